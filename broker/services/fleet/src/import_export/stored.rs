//! Reads the stored identities that lines refer to, for the preview and for lines that merge a thumbprint.

use fleetline_devices::{Ask, AuthKind, Condition, DeviceKey, DeviceView, Op, Request};
use fleetline_hub::devices::hub::{AskError, answered};
use fleetline_iothub::model::ImportMode;
use fleetline_runtime::retry::retry;
use futures::future::try_join_all;

use super::parse::Line;
use crate::fleet::Fleet;

/// How many identities are read at the same time.
pub(super) const READS_AT_ONCE: usize = 128;
/// How often a read is repeated while its partition has no leader.
const RETRIES: u32 = 20;

/// The identity with its twin, if it exists.
pub(super) async fn find(fleet: &Fleet, key: &DeviceKey) -> Result<Option<DeviceView>, AskError> {
    let request = Request::Get(Ask { key: key.clone(), epoch: 0, after: 0, limit: 1 });
    let ask = || fleet.devices.ask(fleet.partition_of(&key.device), request.clone());
    match answered(retry(RETRIES, ask).await?) {
        Err(AskError::Refused(refusal)) if refusal.code / 1000 == 404 => Ok(None),
        answer => Ok(answer?.views.into_iter().next()),
    }
}

/// Completes each merging line that has only one thumbprint, because an operation replaces both.
///
/// Such a line then depends on the identity's ETag. So it fails instead of undoing a concurrent change.
pub(super) async fn keep_thumbprints(fleet: &Fleet, lines: &mut [Line]) -> Result<(), AskError> {
    for lines in lines.chunks_mut(READS_AT_ONCE) {
        let mut reads = Vec::new();
        for line in lines {
            reads.push(keep_thumbprint(fleet, line));
        }
        try_join_all(reads).await?;
    }
    Ok(())
}

async fn keep_thumbprint(fleet: &Fleet, line: &mut Line) -> Result<(), AskError> {
    let Some(Op::ImportDevice(update)) = line.ops.first_mut() else { return Ok(()) };
    let auth = &mut update.put.spec.auth;
    let is_complete = !auth.primary_thumbprint.is_empty() && !auth.secondary_thumbprint.is_empty();
    let merges = matches!(line.mode, ImportMode::CreateOrMerge | ImportMode::Merge);
    if !merges || auth.kind != AuthKind::SelfSigned as i32 || is_complete {
        return Ok(());
    }
    if let Some(DeviceView { device, .. }) = find(fleet, &line.key).await? {
        if auth.primary_thumbprint.is_empty() {
            auth.primary_thumbprint = device.spec.auth.primary_thumbprint;
        } else {
            auth.secondary_thumbprint = device.spec.auth.secondary_thumbprint;
        }
        update.put.condition = Condition::tag(device.etag);
    }
    Ok(())
}

//! A device with a twin of the maximum size. The twin's change event is too large for a record.

use std::fmt::Write;

use bytes::Bytes;
use fleetline_devices::{
    Condition, ConnectionPlace, DeviceKey, DeviceReply, DeviceSpec, Op, OpenSession, PatchReported, PutDevice,
};
use fleetline_iothub::errors::ErrorCode;
use fleetline_types::situation;

use super::{Answer, Clients};
use crate::account::DEVICE_PREFIX;
use crate::rng::Rng;

/// The number of twin properties. Each has a one-character name and an empty value, so their timestamps make up most of
/// the event.
const VALUES: u32 = 17_000;
const FIRST_NAME: u32 = 0x0800;

/// Creates the device, opens a session, and reports the properties once.
pub(super) async fn run(clients: Clients) {
    let mut rng = clients.rng(2500);
    let key = DeviceKey::device(format!("{DEVICE_PREFIX}large"));
    let put = PutDevice {
        key: key.clone(),
        spec: DeviceSpec::default(),
        condition: Condition::absent(),
        new_primary_key: "a2V5".to_owned(),
        new_secondary_key: "a2V5Mg==".to_owned(),
        ..PutDevice::default()
    };
    // The request is refused if an earlier attempt with an unknown outcome has created the device.
    while let Answer::NotDone | Answer::Unknown = clients.change(&mut rng, Op::PutDevice(put.clone())).await {
        if clients.stopped() {
            return;
        }
    }
    let Some(partition) = clients.up_to_date_replica(&mut rng).await else { return };
    let Ok(Some(row)) = partition.devices().device(&key) else { return };
    let open = OpenSession {
        key: key.clone(),
        auth_version: row.auth_version,
        place: ConnectionPlace { node: 9, incarnation: 1, connection: 1 },
        clean: true,
        ..OpenSession::default()
    };
    let Some(opened) = retry_until_done(&clients, &mut rng, Op::OpenSession(open)).await else { return };
    let mut patch = String::new();
    for name in (FIRST_NAME..FIRST_NAME + VALUES).filter_map(char::from_u32) {
        let comma = if patch.is_empty() { '{' } else { ',' };
        // Writing to a `String` can't fail.
        let _written = write!(patch, "{comma}\"{name}\":\"\"");
    }
    patch.push('}');
    let epoch = opened.opened.map_or(0, |opened| opened.session.epoch);
    let report = PatchReported { key, epoch, patch: Bytes::from(patch), if_version: 0 };
    if retry_until_done(&clients, &mut rng, Op::PatchReported(report)).await.is_some() {
        situation("a twin is as large as it may be");
    }
}

/// Retries an operation until it succeeds. Returns `None` if the run ends first or the operation is refused.
async fn retry_until_done(clients: &Clients, rng: &mut Rng, op: Op) -> Option<DeviceReply> {
    while !clients.stopped() {
        match clients.change(rng, op.clone()).await {
            Answer::Done { reply, .. } => return Some(*reply),
            Answer::Refused(why) if why != ErrorCode::ServerBusy => {
                clients.cluster.watch.fail(format!("P9: the largest twin is refused: {why:?}"));
                return None;
            }
            Answer::Refused(_) | Answer::NotDone | Answer::Unknown => {}
        }
    }
    None
}

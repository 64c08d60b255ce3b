//! Tracks which uploads of a file are unfinished, so that every node knows whether a signed URL may still write.
//!
//! Each upload has a random ID, which is part of its URL and of its correlation ID. Finishing an upload closes only its own
//! URL, and no later upload opens that URL again. The expiry times order a file's uploads: once an upload writes, the
//! earlier ones are closed. Each write of the whole file also adds a millisecond to them. So an upload's time is the *turn* of
//! its latest write, and a slow write can tell that another write has followed it.

use std::collections::BTreeMap;

use fleetline_hub::devices::hub::{AskError, DeviceHub};

use super::digest;
use super::documents::{OPEN_UPLOADS, partition_of};

/// Lets the URL of an upload write.
pub(crate) async fn open(
    devices: &dyn DeviceHub,
    blob: &str,
    id: &str,
    expires_ms: u64,
) -> Result<(), AskError> {
    set(devices, blob, id, Some(expires_ms)).await
}

/// Stops the URL of an upload from writing.
pub(crate) async fn close(devices: &dyn DeviceHub, blob: &str, id: &str) -> Result<(), AskError> {
    set(devices, blob, id, None).await
}

/// Stops the uploads of a file that were opened before this one, and advances its turn by `step`. Returns the turn, or `None`
/// if this upload may not write.
pub(super) async fn close_earlier(
    devices: &dyn DeviceHub,
    blob: &str,
    id: &str,
    step: u64,
) -> Result<Option<u64>, AskError> {
    let change = |stored: Option<&BTreeMap<String, u64>>| {
        let mut uploads = stored.cloned().unwrap_or_default();
        if let Some(own_ms) = uploads.get(id).copied() {
            uploads.retain(|_, until_ms| *until_ms >= own_ms);
            uploads.values_mut().for_each(|until_ms| *until_ms += step);
        }
        Ok::<_, AskError>((!uploads.is_empty()).then_some(uploads))
    };
    let updated = OPEN_UPLOADS.update(devices, partition_of(devices, blob), &digest(blob), change).await?;
    Ok(updated.after.and_then(|uploads| uploads.get(id).copied()))
}

/// The turn of an upload's latest write, or `None` if its URL may not write.
pub(super) async fn turn(devices: &dyn DeviceHub, blob: &str, id: &str) -> Result<Option<u64>, AskError> {
    Ok(read(devices, blob).await?.get(id).copied())
}

/// Whether any upload of a file is in progress.
pub(crate) async fn is_any_open(devices: &dyn DeviceHub, blob: &str) -> Result<bool, AskError> {
    let uploads = read(devices, blob).await?;
    Ok(uploads.values().any(|expires_ms| *expires_ms > devices.now_ms()))
}

/// Whether any upload of a file may write. That includes expired uploads, because a request can outlast its URL.
pub(super) async fn can_any_write(devices: &dyn DeviceHub, blob: &str) -> Result<bool, AskError> {
    Ok(!read(devices, blob).await?.is_empty())
}

async fn read(devices: &dyn DeviceHub, blob: &str) -> Result<BTreeMap<String, u64>, AskError> {
    let stored = OPEN_UPLOADS.get(devices, partition_of(devices, blob), &digest(blob)).await?;
    Ok(stored.value.unwrap_or_default())
}

/// Adds or removes an upload, and forgets the expired uploads.
async fn set(devices: &dyn DeviceHub, blob: &str, id: &str, expires_ms: Option<u64>) -> Result<(), AskError> {
    let now_ms = devices.now_ms();
    let change = |stored: Option<&BTreeMap<String, u64>>| {
        let mut uploads = stored.cloned().unwrap_or_default();
        uploads.retain(|other, until_ms| other != id && *until_ms > now_ms);
        // A new upload comes last, even if this node's clock is behind.
        let next_ms = uploads.values().max().map_or(0, |last_ms| last_ms.saturating_add(1));
        uploads.extend(expires_ms.map(|until_ms| (id.to_owned(), until_ms.max(next_ms))));
        Ok::<_, AskError>((!uploads.is_empty()).then_some(uploads))
    };
    OPEN_UPLOADS.update(devices, partition_of(devices, blob), &digest(blob), change).await?;
    Ok(())
}

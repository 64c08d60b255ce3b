//! Removes expired files, and what unfinished uploads and earlier releases have left in the store.
//!
//! Invariant: an object that the store refuses to delete, for example under a legal hold, holds back no other object.

use std::time::Duration;

use fleetline_types::TRANSFER_RECORD_SUFFIX;
use futures::StreamExt;
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStoreExt, Result};

use super::{
    BLOCKS, CONTAINER, FINISHED, Found, ObjectFront, PENDING, PROPERTIES, blob_at, if_present, open_uploads,
};

/// Properties expire with their file. Those that are left behind are removed this much later.
const PROPERTIES_GRACE: Duration = Duration::from_secs(24 * 60 * 60);
/// How long a multipart upload may take. Deleting its record aborts it.
const RECORDS_KEPT: Duration = Duration::from_secs(24 * 60 * 60);

/// The expired objects that a sweep couldn't delete.
#[derive(Clone, Debug)]
pub(super) struct Undeleted {
    pub(super) count: usize,
    pub(super) first: Path,
}

/// Removes all that has expired at this time. Returns the objects that should have gone.
pub(super) async fn sweep(front: &ObjectFront, now_ms: u64) -> Option<Undeleted> {
    let before = |kept: Duration| now_ms.saturating_sub(u64::try_from(kept.as_millis()).unwrap_or(u64::MAX));
    let limits = &front.limits;
    let mut undeleted = None;
    for folder in [BLOCKS, FINISHED] {
        remove(front, folder, |_| before(limits.blocks_kept), &mut undeleted).await;
    }
    match front.spares.list_needed(&*front.store).await {
        Ok(needed) => {
            let before_ms = |location: &Path| {
                if needed.contains(location) {
                    limits.files_kept.map_or(0, before)
                } else if location.as_ref().ends_with(TRANSFER_RECORD_SUFFIX) {
                    before(RECORDS_KEPT)
                } else {
                    before(limits.blocks_kept)
                }
            };
            remove(front, PENDING, before_ms, &mut undeleted).await;
        }
        Err(error) => tracing::warn!(%error, "the data of unfinished writes can't be listed"),
    }
    if let Some(kept) = limits.files_kept {
        remove(front, CONTAINER, |_| before(kept), &mut undeleted).await;
        remove(front, PROPERTIES, |_| before(kept.saturating_add(PROPERTIES_GRACE)), &mut undeleted).await;
    }
    undeleted
}

/// Removes each object in a folder that was last modified before its time.
async fn remove(
    front: &ObjectFront,
    folder: &str,
    before_ms: impl Fn(&Path) -> u64,
    undeleted: &mut Option<Undeleted>,
) {
    let mut first_error = None;
    let mut listed = front.store.list(Some(&Path::from(folder)));
    while let Some(entry) = listed.next().await {
        let error = match entry {
            Ok(meta) => match if_present(expire(front, &meta, before_ms(&meta.location)).await) {
                Ok(_) => continue,
                Err(error) => {
                    undeleted.get_or_insert(Undeleted { count: 0, first: meta.location }).count += 1;
                    error
                }
            },
            // Another node has removed a directory during the listing.
            Err(object_store::Error::NotFound { .. }) => continue,
            Err(error) => error,
        };
        first_error.get_or_insert(error);
    }
    if let Some(error) = first_error {
        tracing::warn!(folder, %error, "expired upload data can't be removed");
    }
}

/// Removes a listed object if it is old. A listing is read in pages, so the object may have been replaced since.
async fn expire(front: &ObjectFront, listed: &ObjectMeta, before_ms: u64) -> Result<()> {
    let is_old = move |found: &Found| found.modified_ms < before_ms;
    let location = &listed.location;
    if !is_old(&Found::from(listed)) {
        return Ok(());
    }
    if let Some(blob) = blob_at(location) {
        if !may_be_written(front, &blob).await {
            front.delete_if(&blob, is_old).await?;
        }
        return Ok(());
    }
    let _lock = front.replacing.lock(location.to_string()).await;
    if is_old(&Found::from(&front.store.head(location).await?)) {
        front.store.delete(location).await?;
    }
    Ok(())
}

/// Whether a file has an upload that can write, or the hub can't say. Another node could replace the file just before this
/// node deletes it.
async fn may_be_written(front: &ObjectFront, blob: &str) -> bool {
    let Some(cluster) = front.cluster.get() else { return false };
    let Some(devices) = cluster.upgrade().map(|cluster| cluster.devices()) else { return true };
    open_uploads::can_any_write(&*devices, blob).await.unwrap_or(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::uploaded_files::file;

    /// Otherwise a device could write a record, and its deletion would abort another upload.
    #[test]
    fn no_file_has_the_name_of_a_record() {
        let location = file(&format!("d/f.0{TRANSFER_RECORD_SUFFIX}"));
        assert!(!location.as_ref().ends_with(TRANSFER_RECORD_SUFFIX));
    }
}

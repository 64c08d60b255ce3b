//! Lets a sweep abort the multipart uploads of a node that was killed. S3 keeps their parts forever, and no listing shows them.
//!
//! An unfinished upload has a *record*: a small object below `pending/` with the upload's name and ID. Deleting a record
//! through the store aborts its upload. Release 0.4.0 wrote the same records for its copies.

use fleetline_types::TRANSFER_RECORD_SUFFIX;
use object_store::multipart::MultipartStore;
use object_store::path::Path;
use object_store::{Error, MultipartId, ObjectStore, ObjectStoreExt, Result};

/// The first line of a record. The second line is the name, and the rest is the ID, which may be empty.
const VERSION: &str = "1\n";

/// Writes a record into a folder, and returns its name.
pub(super) async fn write(
    store: &dyn ObjectStore,
    folder: &Path,
    name: &Path,
    id: &MultipartId,
) -> Result<Path> {
    let number: u64 = rand::random();
    let record = Path::parse(format!("{folder}/upload.{number:016x}{TRANSFER_RECORD_SUFFIX}"))?;
    store.put(&record, format!("{VERSION}{name}\n{id}").into()).await?;
    Ok(record)
}

/// Prepares the deletion of any object. If it is a record, this aborts its upload.
pub(super) async fn before_delete<S: ObjectStore + MultipartStore + ?Sized>(
    store: &S,
    location: &Path,
) -> Result<()> {
    if !location.as_ref().ends_with(TRANSFER_RECORD_SUFFIX) {
        return Ok(());
    }
    let abort = async {
        let bytes = store.get(location).await?.bytes().await?;
        let text = String::from_utf8_lossy(&bytes);
        match text.strip_prefix(VERSION).and_then(|rest| rest.split_once('\n')) {
            Some((name, id)) if !id.is_empty() => {
                store.abort_multipart(&Path::parse(name)?, &id.to_owned()).await
            }
            _ => Ok(()),
        }
    };
    match abort.await {
        // The record is deleted, or the upload has ended.
        Err(Error::NotFound { .. }) => Ok(()),
        outcome => outcome,
    }
}

//! Tries a store with each operation that uploads, firmware updates and backups need (`fleetline store check`).
//!
//! All objects are in a folder with a random name, and the last step deletes them.

use fleetline_config::ObjectPlace;
use futures::TryStreamExt;
use object_store::path::Path;
use object_store::{Error, ObjectMeta, ObjectStore, ObjectStoreExt, PutPayload};

use super::availability::StoreFailure;
use super::cloud::{build_cloud, with_cause};
use super::failure::lacks_permission;
use super::open_directory;
use super::retrying::RetryLimits;
use crate::ArchiveError;

/// The smallest part that S3 accepts before the last part.
const PART_BYTES: usize = 5 << 20;

/// An operation, and the permission that it needs in each kind of store.
#[derive(Clone, Copy)]
struct Operation {
    name: &'static str,
    in_s3: &'static str,
    in_azure: &'static str,
}

const fn operation(name: &'static str, in_s3: &'static str, in_azure: &'static str) -> Operation {
    Operation { name, in_s3, in_azure }
}

const AZURE_READ: &str = "blobs/read (`r` in a SAS)";
const AZURE_WRITE: &str = "blobs/write (`w` in a SAS)";
const WRITE: Operation = operation("write an object", "s3:PutObject", AZURE_WRITE);
const READ: Operation = operation("read an object", "s3:GetObject", AZURE_READ);
const REPLACE: Operation = operation("replace an object", "s3:PutObject", AZURE_WRITE);
// Without the permission to list, S3 answers 403 for a missing object.
const MISS: Operation = operation("look for a missing object", "s3:ListBucket", AZURE_READ);
const LIST: Operation = operation("list objects", "s3:ListBucket", "blobs/read (`l` in a SAS)");
const WRITE_PARTS: Operation =
    operation("write an object in parts", "s3:PutObject, and kms:Decrypt with SSE-KMS", AZURE_WRITE);
const ABORT: Operation = operation("abort a write in parts", "s3:AbortMultipartUpload", AZURE_WRITE);
const DELETE: Operation = operation("delete an object", "s3:DeleteObject", "blobs/delete (`d` in a SAS)");

/// The result of trying one operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrialStep {
    /// The operation, such as `list objects`.
    pub operation: &'static str,
    /// Why it failed.
    pub error: Option<String>,
    /// The permission that the operation needs, if the store has denied it.
    pub missing_permission: Option<&'static str>,
}

/// Why a step has failed.
enum Failure {
    Store(Error),
    Other(String),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure::Store(error)
    }
}

fn expect(is_right: bool, otherwise: &'static str) -> Result<(), Failure> {
    if is_right { Ok(()) } else { Err(Failure::Other(otherwise.to_owned())) }
}

/// Tries each operation in a directory, a bucket or a container. A missing directory is created. If no object can be written,
/// the operations that need an object are left out.
///
/// # Errors
/// If the store's settings are missing or invalid.
pub async fn try_store(place: &ObjectPlace) -> Result<Vec<TrialStep>, ArchiveError> {
    let store = match place {
        ObjectPlace::Folder(path) => match open_directory(path, 0) {
            Ok(store) => store,
            Err(error) => return Ok(vec![step(place, WRITE, Some(Failure::Other(error)))]),
        },
        _ => {
            let built = build_cloud(place, RetryLimits::TRIAL);
            built.map_err(|error| ArchiveError::Unusable(format!("{place}: {error}")))?.0
        }
    };
    let folder = format!("fleetline-trial-{:016x}", rand::random::<u64>());
    let steps = try_operations(&*store, place, &Path::from(folder.as_str())).await;
    if let ObjectPlace::Folder(path) = place {
        drop(std::fs::remove_dir_all(path.join(folder)));
    }
    Ok(steps)
}

pub(super) async fn try_operations(
    store: &dyn ObjectStore,
    place: &ObjectPlace,
    folder: &Path,
) -> Vec<TrialStep> {
    let [small, large, aborted, missing] =
        ["small", "large", "aborted", "missing"].map(|name| folder.clone().join(name));
    let mut steps = Vec::new();
    let mut note = |operation: Operation, outcome: Result<(), Failure>| {
        let has_worked = outcome.is_ok();
        steps.push(step(place, operation, outcome.err()));
        has_worked
    };
    let is_written = note(WRITE, write(store, &small, "first").await);
    if is_written {
        note(READ, read(store, &small).await);
        note(REPLACE, write(store, &small, "second").await);
    }
    note(MISS, look_for(store, &missing).await);
    note(LIST, list(store, folder, is_written.then_some(&small)).await);
    if is_written {
        let has_parts = note(WRITE_PARTS, write_parts(store, &large).await);
        if has_parts {
            note(ABORT, abort(store, &aborted).await);
        }
        let deleted = store.delete(&small).await;
        let deleted = if has_parts { deleted.and(store.delete(&large).await) } else { deleted };
        note(DELETE, deleted.map_err(Failure::Store));
        if let Some(TrialStep { error: Some(error), .. }) = steps.last_mut() {
            error.push_str(&format!(", so objects stay in {folder}/"));
        }
    }
    steps
}

fn step(place: &ObjectPlace, operation: Operation, failure: Option<Failure>) -> TrialStep {
    let is_denied = matches!(&failure, Some(Failure::Store(error)) if lacks_permission(error));
    let needed = match place {
        ObjectPlace::S3 { .. } => Some(operation.in_s3),
        ObjectPlace::Azure { .. } => Some(operation.in_azure),
        ObjectPlace::Data | ObjectPlace::Folder(_) => None,
    };
    let error = failure.map(|failure| match failure {
        Failure::Store(error) => StoreFailure::new(&with_cause(&error)).to_string(),
        Failure::Other(text) => text,
    });
    TrialStep { operation: operation.name, error, missing_permission: needed.filter(|_| is_denied) }
}

async fn write(store: &dyn ObjectStore, path: &Path, content: &'static str) -> Result<(), Failure> {
    store.put(path, content.into()).await?;
    Ok(())
}

/// Reads the object that has the content `first`.
async fn read(store: &dyn ObjectStore, path: &Path) -> Result<(), Failure> {
    expect(store.get(path).await?.bytes().await? == "first", "it returns other bytes than were written")?;
    expect(store.head(path).await?.size == 5, "it reports a wrong size")?;
    expect(store.get_range(path, 1..3).await? == "ir", "it returns a wrong range")
}

async fn look_for(store: &dyn ObjectStore, missing: &Path) -> Result<(), Failure> {
    match store.get(missing).await {
        Err(error @ Error::NotFound { .. }) if !error.to_string().contains("NoSuchBucket") => {
            expect(!error.to_string().contains("ContainerNotFound"), "there is no such container")
        }
        found => expect(found.map(|_| false)?, "it returns an object that doesn't exist"),
    }
}

async fn list(store: &dyn ObjectStore, folder: &Path, written: Option<&Path>) -> Result<(), Failure> {
    let below: Vec<ObjectMeta> = store.list(Some(folder)).try_collect().await?;
    let beside = store.list_with_delimiter(Some(folder)).await?.objects;
    let has_written =
        |listed: &[ObjectMeta]| written.is_none_or(|path| listed.iter().any(|meta| meta.location == *path));
    expect(has_written(&below) && has_written(&beside), "its listing lacks an object that was just written")
}

async fn write_parts(store: &dyn ObjectStore, path: &Path) -> Result<(), Failure> {
    let mut upload = store.put_multipart(path).await?;
    let written = async {
        upload.put_part(vec![0; PART_BYTES].into()).await?;
        upload.put_part(PutPayload::from_static(b"end")).await?;
        upload.complete().await
    };
    let written = written.await;
    if written.is_err() {
        drop(upload.abort().await);
    }
    Ok(written.map(drop)?)
}

async fn abort(store: &dyn ObjectStore, path: &Path) -> Result<(), Failure> {
    Ok(store.put_multipart(path).await?.abort().await?)
}

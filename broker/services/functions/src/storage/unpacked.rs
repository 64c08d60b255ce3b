//! This node's cache of unpacked apps: one directory for each archive, named by its hash.

use std::io;
use std::path::PathBuf;

use fleetline_bindings::blob_store::BlobRef;

use super::archive::{self, Limits};
use super::archive_file::ArchiveFile;
use super::manifest::{self, Manifest};
use crate::context::Core;
use crate::error::FunctionsError;

fn folder_of(core: &Core, sha256: &str) -> PathBuf {
    core.options.scratch.join("apps").join(sha256)
}

/// The directory of a stored archive. Downloads and unpacks the archive if necessary.
pub(crate) async fn fetch(core: &Core, app: &str, blob: &BlobRef) -> Result<PathBuf, FunctionsError> {
    let folder = folder_of(core, &blob.sha256);
    if tokio::fs::try_exists(&folder).await? {
        return Ok(folder);
    }
    let mut file = ArchiveFile::download(core.devices.as_ref(), app, blob, &core.options.scratch).await?;
    unpack(core, &mut file, Limits::new(&core.options)).await
}

/// Unpacks an archive on a blocking thread, and returns its directory.
pub(crate) async fn unpack(
    core: &Core,
    file: &mut ArchiveFile,
    limits: Limits,
) -> Result<PathBuf, FunctionsError> {
    let folder = folder_of(core, &file.sha256);
    let reader = io::BufReader::new(file.open().await?.into_std().await);
    let unpacking =
        tokio::task::spawn_blocking(move || archive::unpack(reader, &folder, &limits).map(|()| folder));
    unpacking.await.map_err(io::Error::other)?
}

/// Removes the directory of an archive, unless an app has that archive.
pub(crate) async fn discard(core: &Core, sha256: &str) {
    let apps = manifest::all(core.cluster.as_ref());
    let is_used = apps.values().flat_map(Manifest::blobs).any(|blob| blob.sha256 == sha256);
    if !is_used {
        let folder = folder_of(core, sha256);
        // If this fails, the directory is removed when an app changes the next time.
        drop(tokio::task::spawn_blocking(move || archive::remove(&folder)).await);
    }
}

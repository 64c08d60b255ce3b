//! An archive in a temporary file, while it is deployed or downloaded. An archive can be larger than the node's memory.
//!
//! The file has no name, so neither a cancelled deployment nor a crash leaves it behind.

use std::io;
use std::path::Path;

use bytes::Bytes;
use fleetline_bindings::blob_store::BlobRef;
use fleetline_hub::devices::hub::DeviceHub;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use ring::digest::{Context, SHA256};
use tokio::fs::File;
use tokio::io::{AsyncSeekExt, AsyncWriteExt};

use super::APP_BLOBS;
use crate::error::FunctionsError;
use crate::ids::hex;

/// A complete archive.
pub(crate) struct ArchiveFile {
    file: File,
    /// In lower-case hex.
    pub(crate) sha256: String,
    pub(crate) size: u64,
}

impl ArchiveFile {
    /// Writes `pieces` to a file in `scratch`. Fails as soon as they exceed `bytes_max`.
    pub(crate) async fn receive<E: From<FunctionsError>>(
        scratch: &Path,
        bytes_max: u64,
        mut pieces: BoxStream<'_, Result<Bytes, E>>,
    ) -> Result<ArchiveFile, E> {
        let mut file = create(scratch).await?;
        let mut hash = Context::new(&SHA256);
        let mut size = 0;
        while let Some(piece) = pieces.try_next().await? {
            size += piece.len() as u64;
            check_size(size, bytes_max)?;
            hash.update(&piece);
            file.write_all(&piece).await.map_err(FunctionsError::from)?;
        }
        file.flush().await.map_err(FunctionsError::from)?;
        Ok(ArchiveFile { file, sha256: hex(hash.finish().as_ref()), size })
    }

    /// Downloads a stored archive into a file in `scratch`, and checks it.
    pub(crate) async fn download(
        devices: &dyn DeviceHub,
        app: &str,
        blob: &BlobRef,
        scratch: &Path,
    ) -> Result<ArchiveFile, FunctionsError> {
        let pages = APP_BLOBS.read_pages(devices, app, blob).err_into::<FunctionsError>().boxed();
        let file = ArchiveFile::receive(scratch, blob.size, pages).await?;
        blob.verify(app, &file.sha256)?;
        Ok(file)
    }

    /// Stores the archive in the cluster.
    pub(crate) async fn store(&mut self, devices: &dyn DeviceHub) -> Result<BlobRef, FunctionsError> {
        let content = self.open().await?;
        Ok(APP_BLOBS.put_from(devices, self.sha256.clone(), self.size, content).await?)
    }

    /// A handle at the start of the file. All handles share one position, so use one at a time.
    pub(crate) async fn open(&mut self) -> io::Result<File> {
        self.file.rewind().await?;
        self.file.try_clone().await
    }
}

async fn create(scratch: &Path) -> Result<File, FunctionsError> {
    tokio::fs::create_dir_all(scratch).await?;
    let scratch = scratch.to_owned();
    let created = tokio::task::spawn_blocking(move || tempfile::tempfile_in(scratch)).await;
    Ok(File::from_std(created.map_err(io::Error::other)??))
}

/// Rejects an archive that has at least `size` bytes, if that is too large.
pub(crate) fn check_size(size: u64, bytes_max: u64) -> Result<(), FunctionsError> {
    if size > bytes_max {
        return Err(FunctionsError::TooLarge(format!(
            "the archive is larger than the limit of {bytes_max} bytes"
        )));
    }
    Ok(())
}

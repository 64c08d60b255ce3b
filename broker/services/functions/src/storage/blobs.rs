//! Blobs, such as the archives of apps, stored in chunks as documents of a partition.
//!
//! ```text
//! fn/a/<sha256>-<8 hex digits>/<number of the part, 4 digits>     at most 60 KiB each
//! ```
//!
//! A blob of more than 10,000 chunks, which needs feature level 3, has more digits in all its numbers, so that they sort.
//!
//! A blob is in the partition of its hash. Its ID has a random suffix, so it belongs to one version of one app, and
//! deleting it can't affect a concurrent deployment of the same bytes. Reads are verified against the hash. An
//! interrupted deployment leaves unreferenced chunks, which `deploy/removal.rs` deletes.

use std::path::Path;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::stream::HubError;
use fleetline_runtime::retry::retry;
use fleetline_runtime::{Codec, Table};
use fleetline_types::{PartitionId, partition_of_key};
use futures::stream::{self, BoxStream, FuturesUnordered};
use futures::{StreamExt, TryStreamExt};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt};

use super::archive_file::ArchiveFile;
use crate::error::FunctionsError;
use crate::ids::{hex, sha256_hex};
use crate::options::{CHUNK_BYTES, CHUNKS_AT_ONCE, REQUEST_RETRIES};

/// The chunks that are written concurrently.
const WRITES_AT_ONCE: usize = 16;
/// The time limit for storing a blob. It is shorter than the age at which `deploy/removal.rs` deletes unreferenced chunks.
const STORE_TIMEOUT: Duration = Duration::from_secs(45 * 60);

/// The chunks of all blobs, by `<blob ID>/<chunk number>`.
pub(crate) const CHUNKS: Table<Bytes> = Table::new("fn/a/", Codec::RAW);

/// A blob's ID, with its expected hash and size.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct BlobRef {
    pub(crate) id: String,
    pub(crate) sha256: String,
    pub(crate) size: u64,
}

impl BlobRef {
    fn partition(&self, devices: &dyn DeviceHub) -> PartitionId {
        partition_of_key(self.sha256.as_bytes(), devices.partitions())
    }

    fn chunks(&self) -> u64 {
        self.size.div_ceil(CHUNK_BYTES as u64)
    }

    fn chunk_key(&self, number: u64) -> String {
        let digits = self.chunks().saturating_sub(1).max(9_999).ilog10() as usize + 1;
        format!("{}/{number:0digits$}", self.id)
    }

    fn verify(&self, app: &str, sha256: &str) -> Result<(), FunctionsError> {
        if sha256 == self.sha256 {
            Ok(())
        } else {
            Err(FunctionsError::Damaged { app: app.to_owned(), reason: "its hash doesn't match".to_owned() })
        }
    }
}

/// Stores bytes.
pub(crate) async fn put(devices: &dyn DeviceHub, bytes: &Bytes) -> Result<BlobRef, FunctionsError> {
    store(devices, sha256_hex(bytes), bytes.len() as u64, std::io::Cursor::new(bytes.clone())).await
}

/// Stores an archive, with only a few chunks in memory.
pub(crate) async fn put_file(
    devices: &dyn DeviceHub,
    file: &mut ArchiveFile,
) -> Result<BlobRef, FunctionsError> {
    let content = file.open().await?;
    store(devices, file.sha256.clone(), file.size, content).await
}

async fn store(
    devices: &dyn DeviceHub,
    sha256: String,
    size: u64,
    content: impl AsyncRead + Unpin,
) -> Result<BlobRef, FunctionsError> {
    let mut random = [0; 4];
    devices.random(&mut random);
    let blob = BlobRef { id: format!("{sha256}-{}", hex(&random)), sha256, size };
    let error = match tokio::time::timeout(STORE_TIMEOUT, write_chunks(devices, &blob, content)).await {
        Ok(Ok(())) => None,
        Ok(Err(error)) => Some(error),
        Err(_) => Some(HubError::Unavailable("the cluster stores the archive too slowly".to_owned()).into()),
    };
    let Some(error) = error else { return Ok(blob) };
    remove(devices, &blob).await;
    Err(error)
}

async fn write_chunks(
    devices: &dyn DeviceHub,
    blob: &BlobRef,
    mut content: impl AsyncRead + Unpin,
) -> Result<(), FunctionsError> {
    let partition = blob.partition(devices);
    let mut writes = FuturesUnordered::new();
    for number in 0..blob.chunks() {
        let left = blob.size - number * CHUNK_BYTES as u64;
        let mut value = vec![0; left.min(CHUNK_BYTES as u64) as usize];
        content.read_exact(&mut value).await?;
        let (key, value) = (blob.chunk_key(number), Bytes::from(value));
        writes.push(async move {
            retry(REQUEST_RETRIES, || CHUNKS.upsert(devices, partition, &key, &value)).await
        });
        if writes.len() == WRITES_AT_ONCE {
            writes.next().await.transpose()?;
        }
    }
    while let Some(written) = writes.next().await {
        written?;
    }
    Ok(())
}

/// Reads a small blob and checks it.
pub(crate) async fn get(devices: &dyn DeviceHub, app: &str, blob: &BlobRef) -> Result<Bytes, FunctionsError> {
    let bytes: BytesMut = read_pages(devices, app, blob).try_collect().await?;
    blob.verify(app, &sha256_hex(&bytes))?;
    Ok(bytes.freeze())
}

/// Downloads a blob into a temporary file in `scratch`, and checks it.
pub(crate) async fn get_file(
    devices: &dyn DeviceHub,
    app: &str,
    blob: &BlobRef,
    scratch: &Path,
) -> Result<ArchiveFile, FunctionsError> {
    let file = ArchiveFile::receive(scratch, blob.size, read_pages(devices, app, blob)).await?;
    blob.verify(app, &file.sha256)?;
    Ok(file)
}

/// The unverified content of a blob, [`CHUNKS_AT_ONCE`] chunks at a time.
fn read_pages<'a>(
    devices: &'a dyn DeviceHub,
    app: &'a str,
    blob: &'a BlobRef,
) -> BoxStream<'a, Result<Bytes, FunctionsError>> {
    let scan = CHUNKS.scan(devices, blob.partition(devices), &format!("{}/", blob.id));
    let scan = scan.page_size(CHUNKS_AT_ONCE as u32).retries(REQUEST_RETRIES);
    let missing = move |number: u64| FunctionsError::Damaged {
        app: app.to_owned(),
        reason: format!("part {number} of {} is missing", blob.chunks()),
    };
    let pages = stream::try_unfold((scan, 0_u64), move |(mut scan, mut number)| async move {
        if number >= blob.chunks() {
            return Ok(None);
        }
        let mut page = BytesMut::new();
        for chunk in scan.next_page().await?.ok_or_else(|| missing(number))? {
            if chunk.key != blob.chunk_key(number) {
                return Err(missing(number));
            }
            page.extend_from_slice(&chunk.value);
            number += 1;
        }
        Ok(Some((page.freeze(), (scan, number))))
    });
    pages.boxed()
}

/// Deletes a blob, on a best-effort basis.
pub(crate) async fn remove(devices: &dyn DeviceHub, blob: &BlobRef) {
    let partition = blob.partition(devices);
    let removals = (0..blob.chunks()).map(|number| {
        let key = blob.chunk_key(number);
        async move { retry(REQUEST_RETRIES, || CHUNKS.delete(devices, partition, &key)).await }
    });
    let mut removals = stream::iter(removals).buffer_unordered(WRITES_AT_ONCE);
    while let Some(removed) = removals.next().await {
        if let Err(error) = removed {
            tracing::warn!(blob = blob.id, %error, "chunks of a function app's archive couldn't be deleted");
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Chunks are read in the order of their keys. The keys are a stored form.
    #[test]
    fn chunk_keys_sort_by_number() {
        for (size, first) in [(1, "b/0000"), (10_000 * CHUNK_BYTES as u64, "b/0000"), (1 << 30, "b/00000")] {
            let blob = BlobRef { id: "b".to_owned(), size, ..BlobRef::default() };
            assert_eq!(blob.chunk_key(0), first);
            assert!((0..blob.chunks()).map(|number| blob.chunk_key(number)).is_sorted());
        }
    }
}

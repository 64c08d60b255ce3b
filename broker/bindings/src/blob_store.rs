//! Blobs, such as the archives of apps, stored in chunks as documents of a partition.
//!
//! ```text
//! <table>/<sha256>-<8 hex digits>/<number of the part, 4 digits>     at most 60 KiB each
//! ```
//!
//! A blob of more than 10,000 chunks has more digits in all its numbers, so that they sort.
//!
//! A blob is in the partition of its hash. Its ID has a random suffix, so it belongs to one version of one app, and
//! deleting it can't affect a concurrent deployment of the same bytes. Reads are verified against the hash. An
//! interrupted deployment leaves unreferenced chunks, which [`BlobStore::remove_orphans`] deletes.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use data_encoding::HEXLOWER;
use fleetline_hub::devices::hub::{AskError, DeviceHub};
use fleetline_hub::stream::HubError;
use fleetline_runtime::Table;
use fleetline_runtime::documents::hub_error;
use fleetline_runtime::retry::retry;
use fleetline_types::{PartitionId, partition_of_key};
use futures::stream::{self, BoxStream, FuturesUnordered};
use futures::{StreamExt, TryStreamExt};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt};

use crate::hashes::sha256_hex;

/// The size of a chunk. A document has at most 64 KiB.
const CHUNK_BYTES: usize = 60 << 10;
/// The chunks that are read at a time. An answer between nodes has at most 4 MiB.
const CHUNKS_AT_ONCE: usize = 32;
/// How often a request is repeated, which lasts through a leader election.
const REQUEST_RETRIES: u32 = 20;
/// The chunks that are written concurrently.
const WRITES_AT_ONCE: usize = 16;
/// The time limit for storing a blob. It is shorter than [`ORPHAN_AGE_MS`].
const STORE_TIMEOUT: Duration = Duration::from_secs(45 * 60);
/// The age at which an unreferenced archive is deleted. It exceeds the duration of any deployment.
const ORPHAN_AGE_MS: u64 = 60 * 60 * 1000;

/// Why a blob can't be stored or read.
#[derive(Debug, thiserror::Error)]
pub enum BlobError {
    /// The blob isn't what was stored.
    #[error("the archive of app {app} is damaged: {reason}")]
    Damaged {
        /// The app that owns the blob.
        app: String,
        /// The damage.
        reason: String,
    },
    /// The cluster did not do it, or its outcome is unknown.
    #[error(transparent)]
    Hub(#[from] HubError),
    /// The content to store can't be read.
    #[error("the content can't be read: {0}")]
    Source(#[from] std::io::Error),
}

impl From<AskError> for BlobError {
    fn from(error: AskError) -> BlobError {
        BlobError::Hub(hub_error(error))
    }
}

/// A blob's ID, with its expected hash and size.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BlobRef {
    /// The hash with a random suffix.
    pub id: String,
    /// The hash, in lower-case hex.
    pub sha256: String,
    /// The size in bytes.
    pub size: u64,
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

    /// Compares the hash of the content that was read with the expected hash.
    ///
    /// # Errors
    /// When they differ.
    pub fn verify(&self, app: &str, sha256: &str) -> Result<(), BlobError> {
        if sha256 == self.sha256 {
            Ok(())
        } else {
            Err(BlobError::Damaged { app: app.to_owned(), reason: "its hash doesn't match".to_owned() })
        }
    }
}

/// Stores blobs in the documents of one table.
#[derive(Clone, Copy)]
pub struct BlobStore {
    chunks: Table<Bytes>,
}

impl BlobStore {
    /// A store that has this table to itself.
    pub const fn new(chunks: Table<Bytes>) -> BlobStore {
        BlobStore { chunks }
    }

    /// Stores bytes.
    ///
    /// # Errors
    /// When the cluster doesn't answer.
    pub async fn put(self, devices: &dyn DeviceHub, bytes: &Bytes) -> Result<BlobRef, BlobError> {
        self.put_from(devices, sha256_hex(bytes), bytes.len() as u64, std::io::Cursor::new(bytes.clone()))
            .await
    }

    /// Stores content with this hash and size, with only a few chunks in memory.
    ///
    /// # Errors
    /// When the content can't be read, or the cluster doesn't answer.
    pub async fn put_from(
        self,
        devices: &dyn DeviceHub,
        sha256: String,
        size: u64,
        content: impl AsyncRead + Unpin,
    ) -> Result<BlobRef, BlobError> {
        let mut random = [0; 4];
        devices.random(&mut random);
        let blob = BlobRef { id: format!("{sha256}-{}", HEXLOWER.encode(&random)), sha256, size };
        let error =
            match tokio::time::timeout(STORE_TIMEOUT, self.write_chunks(devices, &blob, content)).await {
                Ok(Ok(())) => return Ok(blob),
                Ok(Err(error)) => error,
                Err(_) => {
                    HubError::Unavailable("the cluster (it stores the archive too slowly)".to_owned()).into()
                }
            };
        self.remove(devices, &blob).await;
        Err(error)
    }

    async fn write_chunks(
        self,
        devices: &dyn DeviceHub,
        blob: &BlobRef,
        mut content: impl AsyncRead + Unpin,
    ) -> Result<(), BlobError> {
        let partition = blob.partition(devices);
        let mut writes = FuturesUnordered::new();
        for number in 0..blob.chunks() {
            let left = blob.size - number * CHUNK_BYTES as u64;
            let mut value = vec![0; left.min(CHUNK_BYTES as u64) as usize];
            content.read_exact(&mut value).await?;
            let (key, value) = (blob.chunk_key(number), Bytes::from(value));
            writes.push(async move {
                retry(REQUEST_RETRIES, || self.chunks.upsert(devices, partition, &key, &value)).await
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

    /// Reads a small blob of an app and checks it.
    ///
    /// # Errors
    /// When the blob is missing or damaged, or the cluster doesn't answer.
    pub async fn get(self, devices: &dyn DeviceHub, app: &str, blob: &BlobRef) -> Result<Bytes, BlobError> {
        let bytes: BytesMut = self.read_pages(devices, app, blob).try_collect().await?;
        blob.verify(app, &sha256_hex(&bytes))?;
        Ok(bytes.freeze())
    }

    /// The unverified content of a blob, a few chunks at a time. Check it with [`BlobRef::verify`].
    pub fn read_pages<'a>(
        self,
        devices: &'a dyn DeviceHub,
        app: &'a str,
        blob: &'a BlobRef,
    ) -> BoxStream<'a, Result<Bytes, BlobError>> {
        let scan = self.chunks.scan(devices, blob.partition(devices), &format!("{}/", blob.id));
        let scan = scan.page_size(CHUNKS_AT_ONCE as u32).retries(REQUEST_RETRIES);
        let missing = move |number: u64| BlobError::Damaged {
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
    pub async fn remove(self, devices: &dyn DeviceHub, blob: &BlobRef) {
        let partition = blob.partition(devices);
        let removals = (0..blob.chunks()).map(|number| {
            let key = blob.chunk_key(number);
            async move { retry(REQUEST_RETRIES, || self.chunks.delete(devices, partition, &key)).await }
        });
        let mut removals = stream::iter(removals).buffer_unordered(WRITES_AT_ONCE);
        while let Some(removed) = removals.next().await {
            if let Err(error) = removed {
                tracing::warn!(blob = blob.id, %error, "chunks of an app's archive couldn't be deleted");
                return;
            }
        }
    }

    /// Deletes the blobs whose IDs aren't referenced, once they are too old to belong to a deployment in progress. Skips
    /// a partition that doesn't answer.
    pub async fn remove_orphans(self, devices: &dyn DeviceHub, is_referenced: impl Fn(&str) -> bool) {
        let old = devices.now_ms().saturating_sub(ORPHAN_AGE_MS);
        for partition in (0..devices.partitions()).map(PartitionId) {
            let mut from = String::new();
            loop {
                // The first chunk of a blob is enough to tell its ID and its age.
                let mut scan = self.chunks.scan(devices, partition, "").starting_at(&from).page_size(1);
                let Some(chunk) = scan.next_page().await.ok().flatten().and_then(|mut page| page.pop())
                else {
                    break;
                };
                let Some((archive, _)) = chunk.key.rsplit_once('/') else { break };
                if chunk.changed_ms < old && !is_referenced(archive) {
                    tracing::info!(archive, "deleting an archive that no app refers to");
                    remove_below(devices, self.chunks, partition, &format!("{archive}/")).await;
                }
                // `~` sorts after every chunk number.
                from = format!("{archive}/~");
            }
        }
    }
}

/// Deletes the documents whose keys start with `prefix`. Gives up if the partition doesn't answer.
pub async fn remove_below(
    devices: &dyn DeviceHub,
    table: Table<Bytes>,
    partition: PartitionId,
    prefix: &str,
) {
    let mut scan = table.scan(devices, partition, prefix).page_size(CHUNKS_AT_ONCE as u32);
    while let Ok(Some(page)) = scan.next_page().await {
        for entry in page {
            if let Err(error) = table.delete(devices, partition, &entry.key).await {
                tracing::debug!(%error, "a document of a removed app couldn't be deleted");
            }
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

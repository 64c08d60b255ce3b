//! Uploads one piece, in parts.
//!
//! All parts but the last have the same size, as Cloudflare R2 demands. S3 takes 10,000 parts at most, and the size of a
//! piece isn't known in advance, so the part size is chosen for the largest piece that the hub's retention allows.

use bytes::{Bytes, BytesMut};
use data_encoding::HEXLOWER;
use futures::TryStreamExt;
use object_store::path::Path;
use object_store::{MultipartUpload, ObjectStore, ObjectStoreExt};
use ring::digest::{Context, SHA256};

use crate::encryption::Sealing;
use crate::store::failure::may_be_completed;
use crate::{ArchiveError, Sealer, Store};

/// The smallest part. S3 takes none below 5 MiB.
pub(crate) const PART_BYTES_MIN: usize = 8 << 20;
/// The largest part. 10,000 of them are about the largest object that S3 stores.
const PART_BYTES_MAX: usize = 512 << 20;
const PARTS_MAX: u64 = 10_000;
/// Room for the rows of a partition, which retention doesn't limit.
const ROWS_BYTES: u64 = 56 << 30;

/// The part size for a hub that retains this many bytes of each partition.
pub(crate) fn part_bytes(retention_bytes: u64) -> usize {
    // Entries have headers, and retention lags behind: twice the limit covers both.
    let largest = retention_bytes.saturating_mul(2).saturating_add(ROWS_BYTES);
    let mebibytes = largest.div_ceil(PARTS_MAX << 20);
    usize::try_from(mebibytes << 20).unwrap_or(usize::MAX).clamp(PART_BYTES_MIN, PART_BYTES_MAX)
}

/// Uploads an object incrementally.
pub(crate) struct Writer<'a> {
    store: Store,
    path: Path,
    upload: Box<dyn MultipartUpload>,
    sealing: Option<Sealing<'a>>,
    buffer: BytesMut,
    part_bytes: usize,
    hash: Context,
    bytes: u64,
}

impl<'a> Writer<'a> {
    pub(crate) async fn begin(
        store: &Store,
        object: &str,
        key: Option<&'a Sealer>,
        part_bytes: usize,
    ) -> Result<Writer<'a>, ArchiveError> {
        let path = Path::from(object);
        let upload = store.put_multipart_opts(&path, Default::default()).await?;
        let sealing = key.map(|key| Sealing::new(key, object));
        let buffer = BytesMut::new();
        let hash = Context::new(&SHA256);
        Ok(Writer { store: store.clone(), path, upload, sealing, buffer, part_bytes, hash, bytes: 0 })
    }

    pub(crate) async fn write(&mut self, bytes: &Bytes) -> Result<(), ArchiveError> {
        match &mut self.sealing {
            Some(sealing) => {
                let sealed = sealing.take(bytes);
                self.put(&sealed).await
            }
            None => self.put(bytes).await,
        }
    }

    async fn put(&mut self, bytes: &[u8]) -> Result<(), ArchiveError> {
        self.hash.update(bytes);
        self.bytes += bytes.len() as u64;
        self.buffer.extend_from_slice(bytes);
        while self.buffer.len() >= self.part_bytes {
            self.upload.put_part(self.buffer.split_to(self.part_bytes).freeze().into()).await?;
        }
        Ok(())
    }

    /// Completes the upload, and returns the size and the hash.
    pub(crate) async fn end(mut self) -> Result<(u64, String), ArchiveError> {
        if let Err(error) = self.finish().await {
            self.give_up().await;
            return Err(error);
        }
        Ok((self.bytes, hex(self.hash.finish().as_ref())))
    }

    async fn finish(&mut self) -> Result<(), ArchiveError> {
        if let Some(sealing) = self.sealing.take() {
            self.put(&sealing.end()).await?;
        }
        if !self.buffer.is_empty() {
            self.upload.put_part(self.buffer.split().freeze().into()).await?;
        }
        let Err(error) = self.upload.complete().await else { return Ok(()) };
        // If the response to a completion is lost, the store refuses its repetition although it has the piece.
        if may_be_completed(&error) && self.is_stored().await.unwrap_or(false) {
            return Ok(());
        }
        Err(error.into())
    }

    /// Whether the store has exactly the bytes that were written.
    async fn is_stored(&mut self) -> object_store::Result<bool> {
        let mut stored = self.store.get(&self.path).await?.into_stream();
        let mut hash = Context::new(&SHA256);
        while let Some(bytes) = stored.try_next().await? {
            hash.update(&bytes);
        }
        Ok(hash.finish().as_ref() == self.hash.clone().finish().as_ref())
    }

    /// Aborts the upload. Stores keep, and charge for, the parts of an upload until it is completed or aborted.
    pub(crate) async fn give_up(&mut self) {
        if let Err(error) = self.upload.abort().await {
            tracing::warn!(%error, "an incomplete upload is left in the store");
        }
    }
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    HEXLOWER.encode(bytes)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use object_store::memory::InMemory;

    use super::*;

    #[test]
    fn the_largest_piece_fits_into_the_parts_of_one_upload() {
        assert_eq!(part_bytes(10 << 30), PART_BYTES_MIN);
        for retention in [100 << 30, 1 << 40, 2 << 40] {
            assert!(part_bytes(retention) as u64 * PARTS_MAX > 2 * retention, "{retention}");
        }
        assert_eq!(part_bytes(u64::MAX), PART_BYTES_MAX);
    }

    #[tokio::test]
    async fn only_whole_parts_are_sent_before_the_end() {
        let store: Store = Arc::new(InMemory::new());
        let mut writer = Writer::begin(&store, "piece", None, 100).await.unwrap();
        let mut all = Vec::new();
        for size in [30, 99, 1, 250, 20, 7] {
            let bytes = Bytes::from(vec![size; usize::from(size)]);
            all.extend_from_slice(&bytes);
            writer.write(&bytes).await.unwrap();
            assert_eq!(writer.buffer.len(), all.len() % 100);
        }
        writer.end().await.unwrap();
        assert_eq!(store.get(&Path::from("piece")).await.unwrap().bytes().await.unwrap(), all);
    }
}

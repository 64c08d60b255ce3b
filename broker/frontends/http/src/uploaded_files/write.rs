//! Writes a file or a block to its final name, part by part.
//!
//! The store makes an object visible in one step: a single PUT, or the completion of a multipart upload. Just before that
//! step, the writer claims the file in the hub's replicated document (`permit`), so an earlier upload is refused. Afterward,
//! it records where the object is (`directory`).

use std::pin::pin;

use bytes::{Bytes, BytesMut};
use fleetline_types::Feature;
use futures::future::try_join;
use futures::{Stream, StreamExt, TryStreamExt};
use http::StatusCode;
use object_store::path::Path;
use object_store::{Attributes, MultipartUpload, PutPayload};

use super::errors::StorageError;
use super::permit::Permit;
use super::properties::Properties;
use super::quotas::Writing;
use super::{Found, ObjectFront, file};

/// A file or a block that is being written. If the writer is dropped, nothing is stored, and the store discards its parts.
pub(super) struct Writer<'a> {
    front: &'a ObjectFront,
    permit: &'a Permit,
    location: Path,
    attributes: Attributes,
    writing: Writing<'a>,
    buffer: BytesMut,
    upload: Option<Box<dyn MultipartUpload>>,
}

impl<'a> Writer<'a> {
    pub(super) fn new(permit: &'a Permit, location: Path, writing: Writing<'a>) -> Writer<'a> {
        let (front, attributes) = (&*permit.objects, Attributes::new());
        Writer { front, permit, location, attributes, writing, buffer: BytesMut::new(), upload: None }
    }

    /// A writer of the whole file.
    pub(super) async fn of_file(
        permit: &'a Permit,
        properties: &Properties,
        writing: Writing<'a>,
    ) -> Result<Writer<'a>, StorageError> {
        let has_unicode_keys = permit.gateway.hub.supports(Feature::UnicodeFileKeys);
        let location = permit.objects.key_to_write(&permit.blob, has_unicode_keys).await?;
        let mut writer = Writer::new(permit, location, writing);
        // A directory can't hold attributes.
        if writer.front.room.is_none() {
            writer.attributes = properties.attributes();
        }
        Ok(writer)
    }

    /// Announces at least this many bytes, so that an upload without space is refused before it is sent.
    pub(super) async fn expect(&mut self, bytes: u64) -> Result<(), StorageError> {
        self.writing.expect(bytes)?;
        if let Some(room) = &self.front.room {
            drop(room.ask(bytes).await?);
        }
        Ok(())
    }

    /// Adds bytes.
    pub(super) async fn push(&mut self, mut bytes: &[u8]) -> Result<(), StorageError> {
        self.writing.take(bytes.len() as u64)?;
        let part_bytes = self.front.limits.part_bytes;
        while !bytes.is_empty() {
            let fits = (part_bytes - self.buffer.len()).min(bytes.len());
            self.buffer.extend_from_slice(&bytes[..fits]);
            bytes = &bytes[fits..];
            self.flush_if_full().await?;
        }
        Ok(())
    }

    /// Takes all bytes of an empty writer from a stream. The next part is read while the store receives the current part.
    pub(super) async fn copy_from(
        &mut self,
        chunks: impl Stream<Item = Result<Bytes, StorageError>>,
    ) -> Result<(), StorageError> {
        let part_bytes = self.front.limits.part_bytes;
        let mut chunks = pin!(chunks.fuse());
        let mut next = BytesMut::new();
        loop {
            let read = async {
                while next.len() < part_bytes
                    && let Some(chunk) = chunks.try_next().await?
                {
                    next.extend_from_slice(&chunk);
                }
                Ok(())
            };
            try_join(read, self.flush_if_full()).await?;
            if next.is_empty() {
                return Ok(());
            }
            self.permit.check_progress().await?;
            self.buffer = next.split_to(next.len().min(part_bytes));
            self.writing.take(self.buffer.len() as u64)?;
        }
    }

    async fn flush_if_full(&mut self) -> Result<(), StorageError> {
        if self.buffer.len() == self.front.limits.part_bytes { self.flush().await } else { Ok(()) }
    }

    /// Hands the buffer to the store as a part.
    async fn flush(&mut self) -> Result<(), StorageError> {
        let _under_way = match &self.front.room {
            Some(room) => Some(room.ask(self.buffer.len() as u64).await?),
            None => None,
        };
        let part = PutPayload::from(self.buffer.split().freeze());
        let upload = match &mut self.upload {
            Some(upload) => upload,
            none => {
                let begun =
                    self.front.store.put_multipart_opts(&self.location, self.attributes.clone().into());
                none.insert(begun.await.map_err(StorageError::internal)?)
            }
        };
        upload.put_part(part).await.map_err(StorageError::internal)
    }

    /// Makes the written bytes the newest content of the file.
    pub(super) async fn store_file(mut self, properties: &Properties) -> Result<Found, StorageError> {
        let (front, permit) = (self.front, self.permit);
        let write = async move {
            let _lock = front.replacing.lock(file(&permit.blob).to_string()).await;
            permit.take_turn().await?;
            self.commit().await?;
            let size = self.writing.stored();
            front.spares.remove(&*front.store, &self.location).await?;
            if let Err(error) = front.delete_former(&self.location).await {
                tracing::warn!(file = ?permit.blob, %error, "a replaced file stays under its percent-encoded key");
            }
            properties.save(front, &permit.blob).await?;
            let replaced =
                || StorageError::unavailable("another request has changed the file at the same time");
            front.find(&permit.blob).await?.filter(|found| found.size == size).ok_or_else(replaced)
        };
        if let Some(directory) = front.directory() {
            return directory.store_file(permit, write).await;
        }
        let found = write.await?;
        permit.check_after_write().await?;
        Ok(found)
    }

    /// Makes the written bytes the newest block with this ID.
    pub(super) async fn store_block(mut self, id: &[u8]) -> Result<(), StorageError> {
        let (front, permit) = (self.front, self.permit);
        let write = async move {
            let _lock = front.replacing.lock(self.location.to_string()).await;
            self.commit().await?;
            let outcome = permit.check().await;
            // SDKs use the same block IDs for each upload. A late block must not become part of a later upload.
            if outcome.as_ref().is_err_and(|error| error.0.status == StatusCode::FORBIDDEN) {
                front.delete_if_present(&self.location).await?;
            } else {
                self.writing.stored();
            }
            outcome
        };
        match front.directory() {
            Some(directory) => directory.store_block(permit, id, write).await,
            None => write.await,
        }
    }

    /// Makes the object visible, if the upload may still write.
    async fn commit(&mut self) -> Result<(), StorageError> {
        if self.upload.is_some() && !self.buffer.is_empty() {
            self.flush().await?;
        }
        let _under_way = match &self.front.room {
            Some(room) if self.upload.is_none() => Some(room.ask(self.buffer.len() as u64).await?),
            _ => None,
        };
        self.permit.claim().await?;
        let committed = match &mut self.upload {
            Some(upload) => upload.complete().await,
            None => {
                let content = self.buffer.split().freeze().into();
                self.front.store.put_opts(&self.location, content, self.attributes.clone().into()).await
            }
        };
        committed.map(drop).map_err(StorageError::internal)
    }
}

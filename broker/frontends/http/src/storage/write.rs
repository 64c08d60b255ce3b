//! Writing a file part by part: at most one part is in memory.

use bytes::BytesMut;
use object_store::path::Path;
use object_store::{MultipartUpload, ObjectStoreExt, PutPayload};

use super::ObjectFront;
use super::errors::StorageError;
use super::quotas::Writing;

/// A file that is being written. It exists once [`Writer::finish`] has returned. If the writer is dropped before, nothing is
/// stored.
pub(super) struct Writer<'a> {
    front: &'a ObjectFront,
    location: Path,
    writing: Writing<'a>,
    buffer: BytesMut,
    upload: Option<Box<dyn MultipartUpload>>,
}

impl<'a> Writer<'a> {
    pub(super) fn new(front: &'a ObjectFront, location: Path, writing: Writing<'a>) -> Writer<'a> {
        Writer { front, location, writing, buffer: BytesMut::new(), upload: None }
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
            if self.buffer.len() == part_bytes {
                self.flush().await?;
            }
        }
        Ok(())
    }

    /// Hands the full part to the store.
    async fn flush(&mut self) -> Result<(), StorageError> {
        let _under_way = match &self.front.room {
            Some(room) => Some(room.ask(self.buffer.len() as u64).await?),
            None => None,
        };
        let part = PutPayload::from(self.buffer.split().freeze());
        let upload = match &mut self.upload {
            Some(upload) => upload,
            none => none.insert(self.front.store.put_multipart(&self.location).await?),
        };
        upload.put_part(part).await?;
        Ok(())
    }

    /// Completes the file.
    pub(super) async fn finish(mut self) -> Result<(), StorageError> {
        let _lock = self.front.replacing.lock(self.location.to_string()).await;
        match self.put().await {
            Ok(()) => {
                self.writing.stored();
                Ok(())
            }
            Err(error) => {
                self.abort().await;
                Err(error)
            }
        }
    }

    async fn put(&mut self) -> Result<(), StorageError> {
        if self.upload.is_some() {
            if !self.buffer.is_empty() {
                self.flush().await?;
            }
            if let Some(upload) = &mut self.upload {
                upload.complete().await?;
            }
            return Ok(());
        }
        let _under_way = match &self.front.room {
            Some(room) => Some(room.ask(self.buffer.len() as u64).await?),
            None => None,
        };
        let payload = PutPayload::from(self.buffer.split().freeze());
        self.front.store.put(&self.location, payload).await?;
        Ok(())
    }

    /// Aborts the write, and tells the store to discard its parts.
    pub(super) async fn abort(mut self) {
        if let Some(upload) = &mut self.upload
            && let Err(error) = upload.abort().await
        {
            tracing::debug!(%error, "an unfinished upload can't be aborted");
        }
    }
}

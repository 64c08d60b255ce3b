//! Writing a file or a block part by part: at most one part is in memory.
//!
//! The bytes are staged first. Then the writer claims the file (`permit`), publishes the bytes (`fenced_store`), and records
//! where they are (`directory`). In this order, a write of an earlier upload is either refused or seen and stopped.

use bytes::BytesMut;
use object_store::{MultipartUpload, ObjectStoreExt, PutPayload};

use super::directory::Written;
use super::errors::StorageError;
use super::fenced_store::{Object, Staged};
use super::permit::Permit;
use super::properties::Properties;
use super::quotas::Writing;
use super::{Found, ObjectFront};

/// A file or a block that is being written. If the writer is dropped, nothing is stored.
pub(super) struct Writer<'a> {
    front: &'a ObjectFront,
    staged: Staged,
    writing: Writing<'a>,
    buffer: BytesMut,
    upload: Option<Box<dyn MultipartUpload>>,
}

impl<'a> Writer<'a> {
    pub(super) fn new(
        front: &'a ObjectFront,
        object: Object,
        writing: Writing<'a>,
    ) -> Result<Writer<'a>, StorageError> {
        let staged = front.fenced.stage(object)?;
        Ok(Writer { front, staged, writing, buffer: BytesMut::new(), upload: None })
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
            none => none.insert(self.front.store.put_multipart(&self.staged.path).await?),
        };
        upload.put_part(part).await?;
        Ok(())
    }

    /// Makes the written bytes the newest content of a file.
    pub(super) async fn store_file(
        self,
        permit: &Permit<'_>,
        properties: &Properties,
    ) -> Result<Found, StorageError> {
        let directory = self.front.directory();
        let write = self.finish(permit, Some(properties));
        match directory {
            Some(directory) => directory.store_file(permit, write).await,
            None => Ok(write.await?.stored),
        }
    }

    /// Makes the written bytes the newest block with this ID.
    pub(super) async fn store_block(self, permit: &Permit<'_>, id: &[u8]) -> Result<(), StorageError> {
        let directory = self.front.directory();
        let write = self.finish(permit, None);
        match directory {
            Some(directory) => directory.store_block(permit, id, write).await,
            None => write.await.map(drop),
        }
    }

    async fn finish(
        mut self,
        permit: &Permit<'_>,
        properties: Option<&Properties>,
    ) -> Result<Written, StorageError> {
        let front = self.front;
        let object = self.staged.object.clone();
        let _lock = front.replacing.lock(object.location.to_string()).await;
        if let Err(error) = self.put().await {
            self.abort().await;
            return Err(error);
        }
        let staged = Found::from(&front.store.head(&self.staged.path).await.map_err(not_published)?);
        permit.claim().await?;
        let pending =
            front.fenced.stop_writers(&object, Some(&self.staged.path)).await.map_err(not_published)?;
        let mut writes = vec![self.staged];
        if let Some(properties) = properties {
            writes.extend(properties.stage(front, permit.blob).await?);
        }
        front.fenced.publish(writes, &pending, permit.are_all_nodes_fenced()).await.map_err(not_published)?;
        self.writing.stored();
        let found = front.fenced.head(&object).await?.as_ref().map(Found::from);
        let stored = found.filter(|found| found.size == staged.size).ok_or_else(overtaken)?;
        Ok(Written { staged, stored })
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
        self.front.store.put(&self.staged.path, payload).await?;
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

fn not_published(error: object_store::Error) -> StorageError {
    match error {
        object_store::Error::NotFound { .. } => overtaken(),
        error => StorageError::internal(error),
    }
}

fn overtaken() -> StorageError {
    StorageError::unavailable("another request has changed the file at the same time, try again")
}

//! Repeats the failed requests of a bucket or container, and resumes its broken downloads.
//!
//! `object_store` retries for a few seconds, counted from a request's start and with its first signature. This layer adds the
//! longer retries that [`Patience`] asks for. They count from the first failure, and each attempt is signed again.
//!
//! Invariants:
//! 1. A download that has received more bytes gets all its retries again. It never mixes two versions of an object.
//! 2. An upload repeats only the part that has failed.
//!
//! Streamed listings and aborts get only the library's retries.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use object_store::multipart::{MultipartStore, PartId};
use object_store::path::Path;
use object_store::retry::{RetryContext, RetryFailure, RetryPolicy};
use object_store::{
    CopyMode, CopyOptions, Error, GetOptions, GetRange, GetResult, GetResultPayload, ListResult, MultipartId,
    MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt, PutMultipartOptions, PutOptions, PutPayload,
    PutResult, RenameOptions, RenameTargetMode, Result, UploadPart,
};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::copying;
use super::failure::{demands_checksum, is_locked, is_transient};

/// The pause between two attempts grows by a second, up to this length.
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// How long the users of a store can wait for it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Patience {
    /// How long a request is repeated after its first failure.
    period: Duration,
    /// How often a part of an upload is tried at least. One attempt can take longer than the period.
    part_attempts: u32,
}

impl Patience {
    /// A device waits for the response.
    pub(super) const DEVICE: Patience = Patience { period: Duration::ZERO, part_attempts: 1 };
    /// A route has retries of its own and reports its failures, but it starts a failed file over.
    pub(super) const ROUTE: Patience = Patience { period: Duration::ZERO, part_attempts: 3 };
    /// A backup or a restore may have run for hours.
    pub(super) const BACKUP: Patience = Patience { period: Duration::from_secs(300), part_attempts: 5 };

    fn attempts(self, least: u32) -> Attempts {
        Attempts { period: self.period, least, failures: 0, first_failure: None }
    }
}

/// The failures of one request.
struct Attempts {
    period: Duration,
    least: u32,
    failures: u32,
    first_failure: Option<Instant>,
}

impl Attempts {
    /// Waits until the next attempt is due, or returns the error if there is none.
    async fn after(&mut self, error: Error) -> Result<()> {
        self.failures += 1;
        let failing_for = self.first_failure.get_or_insert_with(Instant::now).elapsed();
        if !is_transient(&error) || (failing_for >= self.period && self.failures >= self.least) {
            return Err(error);
        }
        if !self.period.is_zero() && self.failures.is_power_of_two() {
            tracing::warn!("a request to the object store failed, and is retried: {error}");
        }
        sleep(Duration::from_secs(self.failures.into()).min(PAUSE_MAX)).await;
        Ok(())
    }
}

/// A bucket or a container.
pub(super) trait Cloud: ObjectStore + MultipartStore {}

impl<T: ObjectStore + MultipartStore> Cloud for T {}

/// A bucket or container with retries.
#[derive(Clone, Debug)]
pub(super) struct Retrying {
    plain: Arc<dyn Cloud>,
    /// The same bucket with a checksum on each upload. Some stores refuse checksums, so they are sent only on demand.
    with_checksums: Option<Arc<dyn Cloud>>,
    needs_checksums: Arc<AtomicBool>,
    patience: Patience,
    /// Failed parts are repeated one at a time. Together they might never get through a slow link that keeps breaking.
    repeated_part: Arc<tokio::sync::Mutex<()>>,
}

impl Retrying {
    pub(super) fn new(
        plain: Arc<dyn Cloud>,
        with_checksums: Option<Arc<dyn Cloud>>,
        patience: Patience,
    ) -> Retrying {
        Retrying {
            plain,
            with_checksums,
            needs_checksums: Arc::default(),
            patience,
            repeated_part: Arc::default(),
        }
    }

    fn current(&self) -> &dyn Cloud {
        match &self.with_checksums {
            Some(store) if self.needs_checksums.load(Ordering::Relaxed) => store.as_ref(),
            _ => self.plain.as_ref(),
        }
    }

    async fn repeat<T, F>(&self, request: impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let mut attempts = self.patience.attempts(1);
        loop {
            match self.attempt(&request).await {
                Ok(answer) => return Ok(answer),
                Err(error) => attempts.after(error).await?,
            }
        }
    }

    /// Makes a request, and makes it again if the store turns out to demand checksums.
    async fn attempt<T, F>(&self, request: &impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let can_add = self.with_checksums.is_some() && !self.needs_checksums.load(Ordering::Relaxed);
        match request().await {
            Err(error) if can_add && demands_checksum(&error) => {}
            answer => return answer,
        }
        self.needs_checksums.store(true, Ordering::Relaxed);
        request().await
    }

    async fn put_part(
        &self,
        path: &Path,
        id: &MultipartId,
        index: usize,
        data: PutPayload,
    ) -> Result<PartId> {
        let request = || self.current().put_part(path, id, index, data.clone());
        let mut attempts = self.patience.attempts(self.patience.part_attempts);
        let mut answer = self.attempt(&request).await;
        while let Err(error) = answer {
            attempts.after(error).await?;
            let _turn = self.repeated_part.lock().await;
            answer = self.attempt(&request).await;
        }
        answer
    }

    async fn delete_one(self, location: Path) -> Result<Path> {
        let request = || {
            let one = stream::iter([Ok(location.clone())]).boxed();
            self.current().delete_stream(one).try_collect::<Vec<Path>>()
        };
        self.repeat(request).await?;
        Ok(location)
    }
}

impl fmt::Display for Retrying {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.plain, formatter)
    }
}

#[async_trait]
impl ObjectStore for Retrying {
    async fn put_opts(&self, location: &Path, data: PutPayload, options: PutOptions) -> Result<PutResult> {
        self.repeat(|| self.current().put_opts(location, data.clone(), options.clone())).await
    }

    async fn put_multipart_opts(
        &self,
        location: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        let created = self.repeat(|| self.current().create_multipart_opts(location, options.clone())).await;
        if matches!(created, Err(Error::NotSupported { .. })) {
            // In Azure, only the library's own upload can have attributes. It can repeat its parts, but not its completion.
            let options = options.with_retry_policy(Arc::new(self.patience));
            return self.current().put_multipart_opts(location, options).await;
        }
        let upload = Upload {
            store: self.clone(),
            path: location.clone(),
            id: created?,
            begun: 0,
            parts: Arc::default(),
        };
        Ok(Box::new(upload))
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        let mut found = self.repeat(|| self.current().get_opts(location, options.clone())).await?;
        // Without an ETag, a second request might read another version.
        if options.head || found.meta.e_tag.is_none() {
            return Ok(found);
        }
        found.payload = match found.payload {
            GetResultPayload::Stream(body) => {
                let download = Download {
                    store: self.clone(),
                    path: location.clone(),
                    options: GetOptions { if_match: found.meta.e_tag.clone(), ..options },
                    left: found.range.clone(),
                    body,
                };
                GetResultPayload::Stream(stream::try_unfold(download, Download::next_chunk).boxed())
            }
            file => file,
        };
        Ok(found)
    }

    fn delete_stream(&self, locations: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        if self.patience.period.is_zero() {
            return self.current().delete_stream(locations);
        }
        let store = self.clone();
        locations.and_then(move |location| store.clone().delete_one(location)).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.current().list(prefix)
    }

    fn list_with_offset(
        &self,
        prefix: Option<&Path>,
        offset: &Path,
    ) -> BoxStream<'static, Result<ObjectMeta>> {
        self.current().list_with_offset(prefix, offset)
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.repeat(|| self.current().list_with_delimiter(prefix)).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        let response = self.repeat(|| self.current().copy_opts(from, to, options.clone())).await;
        if options.mode == CopyMode::Create {
            return response;
        }
        copying::complete(self, from, to, response).await
    }

    /// A source that a retention policy protects stays.
    async fn rename_opts(&self, from: &Path, to: &Path, options: RenameOptions) -> Result<()> {
        let mode = match options.target_mode {
            RenameTargetMode::Overwrite => CopyMode::Overwrite,
            RenameTargetMode::Create => CopyMode::Create,
        };
        self.copy_opts(from, to, CopyOptions { mode, extensions: options.extensions }).await?;
        match self.delete(from).await {
            Err(error) if is_locked(&error) => Ok(()),
            deleted => deleted,
        }
    }
}

#[async_trait]
impl RetryPolicy for Patience {
    async fn retry(&self, context: RetryContext) -> bool {
        let is_broken = matches!(context.failure, RetryFailure::Transport(_));
        is_broken && context.attempt < self.part_attempts as usize
    }
}

/// A download that continues where it broke.
struct Download {
    store: Retrying,
    path: Path,
    options: GetOptions,
    /// The bytes that haven't arrived yet.
    left: Range<u64>,
    body: BoxStream<'static, Result<Bytes>>,
}

impl Download {
    async fn next_chunk(mut self) -> Result<Option<(Bytes, Download)>> {
        // Even for a waiting device, one more request is quicker than starting over.
        let mut attempts = self.store.patience.attempts(2);
        loop {
            match self.body.next().await {
                Some(Ok(bytes)) => {
                    self.left.start += bytes.len() as u64;
                    return Ok(Some((bytes, self)));
                }
                Some(Err(error)) if !self.left.is_empty() => attempts.after(error).await?,
                _ => return Ok(None),
            }
            let range = Some(GetRange::Bounded(self.left.clone()));
            let options = GetOptions { range, ..self.options.clone() };
            let resumed = self.store.current().get_opts(&self.path, options).await;
            self.body = match resumed {
                Ok(found) => found.into_stream(),
                Err(error) => stream::iter([Err(error)]).boxed(),
            };
        }
    }
}

/// An upload in parts. Unlike the library's, it can repeat its completion.
#[derive(Debug)]
struct Upload {
    store: Retrying,
    path: Path,
    id: MultipartId,
    /// The number of parts that have been begun.
    begun: usize,
    /// The stored parts, by their index.
    parts: Arc<Mutex<BTreeMap<usize, PartId>>>,
}

#[async_trait]
impl MultipartUpload for Upload {
    fn put_part(&mut self, data: PutPayload) -> UploadPart {
        let index = self.begun;
        self.begun += 1;
        let store = self.store.clone();
        let path = self.path.clone();
        let id = self.id.clone();
        let parts = self.parts.clone();
        Box::pin(async move {
            let part = store.put_part(&path, &id, index, data).await?;
            parts.lock().insert(index, part);
            Ok(())
        })
    }

    async fn complete(&mut self) -> Result<PutResult> {
        let parts: Vec<PartId> = self.parts.lock().values().cloned().collect();
        if parts.len() != self.begun {
            return Err(Error::Generic { store: "upload", source: "a part is missing".into() });
        }
        let Upload { store, path, id, .. } = &*self;
        store.repeat(|| store.current().complete_multipart(path, id, parts.clone())).await
    }

    async fn abort(&mut self) -> Result<()> {
        self.store.current().abort_multipart(&self.path, &self.id).await
    }
}

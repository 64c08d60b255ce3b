//! Repeats the failed requests of a bucket or container, and resumes its broken downloads.
//!
//! `object_store` retries for a few seconds, counted from a request's start and with its first signature. This layer adds the
//! longer retries that [`RetryLimits`] asks for. They count from the first failure, and each attempt is signed again.
//!
//! Invariants:
//! 1. A download that has received more bytes gets all its retries again. It never mixes two versions of an object.
//! 2. An upload repeats only the part that has failed.
//! 3. A refused key is retried only if a file can replace it, and the store has accepted a request before.
//! 4. An upload in parts that is dropped before its completion is aborted.
//!
//! Streamed listings and aborts get only the library's retries.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use fleetline_outbound::DRAIN_TIME_MAX;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use object_store::multipart::{MultipartStore, PartId};
use object_store::path::Path;
use object_store::retry::{RetryContext, RetryFailure, RetryPolicy};
use object_store::{
    CopyOptions, Error, GetOptions, GetRange, GetResult, GetResultPayload, ListResult, MultipartId,
    MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt, PutMultipartOptions, PutOptions, PutPayload,
    PutResult, Result, UploadPart,
};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

use super::failure::{demands_checksum, is_key_refused, is_transient};
use super::upload_records;

/// The pause between two attempts grows by a second, up to this length.
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// How long the users of a store can wait for it.
#[derive(Clone, Copy, Debug)]
pub(super) struct RetryLimits {
    /// How long a request is repeated after its first failure.
    period: Duration,
    /// How often a part of an upload is tried at least. One attempt can take longer than the period.
    part_attempts: u32,
    /// The most time that an upload without visible progress gets for the bytes in buffers.
    pub(super) drain_max: Duration,
    /// Whether a sweep looks after unfinished uploads in parts (`upload_records`).
    pub(super) has_sweep: bool,
}

impl RetryLimits {
    /// A device waits for the response.
    pub(super) const DEVICE: RetryLimits = RetryLimits {
        period: Duration::ZERO,
        part_attempts: 1,
        drain_max: Duration::from_secs(30),
        has_sweep: true,
    };
    /// An operator waits for the result of each request.
    pub(super) const TRIAL: RetryLimits = RetryLimits { has_sweep: false, ..RetryLimits::DEVICE };
    /// A route has retries of its own and reports its failures, but it starts a failed file over.
    pub(super) const ROUTE: RetryLimits =
        RetryLimits { period: Duration::ZERO, part_attempts: 3, drain_max: DRAIN_TIME_MAX, has_sweep: false };
    /// A backup or a restore may have run for hours.
    pub(super) const BACKUP: RetryLimits = RetryLimits {
        period: Duration::from_secs(300),
        part_attempts: 5,
        drain_max: DRAIN_TIME_MAX,
        has_sweep: false,
    };
}

/// The failures of one request.
struct Attempts {
    period: Duration,
    least: u32,
    /// Whether a later attempt may be signed with a new key.
    awaits_key: bool,
    failures: u32,
    first_failure: Option<Instant>,
}

impl Attempts {
    /// Waits until the next attempt is due, or returns the error if there is none.
    async fn after(&mut self, error: Error) -> Result<()> {
        self.failures += 1;
        let failing_for = self.first_failure.get_or_insert_with(Instant::now).elapsed();
        let may_pass = is_transient(&error) || (self.awaits_key && is_key_refused(&error));
        if !may_pass || (failing_for >= self.period && self.failures >= self.least) {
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
#[derive(Clone, Debug, derive_more::Display)]
#[display("{plain}")]
pub(super) struct Retrying {
    plain: Arc<dyn Cloud>,
    /// The same bucket with a checksum on each upload. Some stores refuse checksums, so they are sent only on demand.
    with_checksums: Option<Arc<dyn Cloud>>,
    needs_checksums: Arc<AtomicBool>,
    /// The folder for the records of uploads in parts.
    records: Option<Path>,
    has_key_files: bool,
    /// Whether a request has succeeded. Until then, a refused key is more likely wrong than rotated.
    has_succeeded: Arc<AtomicBool>,
    retry_limits: RetryLimits,
    /// Failed parts are repeated one at a time. Together they might never get through a slow link that keeps breaking.
    repeated_part: Arc<tokio::sync::Mutex<()>>,
}

impl Retrying {
    pub(super) fn new(
        plain: Arc<dyn Cloud>,
        with_checksums: Option<Arc<dyn Cloud>>,
        retry_limits: RetryLimits,
    ) -> Retrying {
        Retrying {
            plain,
            with_checksums,
            needs_checksums: Arc::default(),
            records: None,
            has_key_files: false,
            has_succeeded: Arc::default(),
            retry_limits,
            repeated_part: Arc::default(),
        }
    }

    /// Keeps records of unfinished uploads in this folder. Azure needs none, because it discards their blocks after a week.
    pub(super) fn with_records(self, records: Option<Path>) -> Retrying {
        Retrying { records, ..self }
    }

    /// Says whether the keys follow files. A key can be revoked before its successor is written or noticed.
    pub(super) fn with_key_files(self, has_key_files: bool) -> Retrying {
        Retrying { has_key_files, ..self }
    }

    fn attempts(&self, least: u32) -> Attempts {
        let awaits_key = self.has_key_files && self.has_succeeded.load(Ordering::Relaxed);
        Attempts { period: self.retry_limits.period, least, awaits_key, failures: 0, first_failure: None }
    }

    fn current(&self) -> &dyn Cloud {
        match &self.with_checksums {
            Some(store) if self.needs_checksums.load(Ordering::Relaxed) => store.as_ref(),
            _ => self.plain.as_ref(),
        }
    }

    fn can_add_checksums(&self) -> bool {
        self.with_checksums.is_some() && !self.needs_checksums.load(Ordering::Relaxed)
    }

    async fn repeat<T, F>(&self, request: impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let mut attempts = self.attempts(1);
        loop {
            match self.attempt(&request).await {
                Ok(answer) => {
                    self.has_succeeded.store(true, Ordering::Relaxed);
                    return Ok(answer);
                }
                Err(error) => attempts.after(error).await?,
            }
        }
    }

    /// Makes a request, and makes it again if the store turns out to demand checksums.
    async fn attempt<T, F>(&self, request: &impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let can_add = self.can_add_checksums();
        match request().await {
            Err(error) if can_add && demands_checksum(&error) => {}
            answer => return answer,
        }
        self.needs_checksums.store(true, Ordering::Relaxed);
        request().await
    }

    async fn create_upload(&self, path: &Path, options: PutMultipartOptions) -> Result<Created> {
        let lacks_checksums = self.can_add_checksums();
        let id = self.current().create_multipart_opts(path, options).await?;
        Ok(Created { id, lacks_checksums })
    }

    async fn before_delete(self, location: Path) -> Result<Path> {
        upload_records::before_delete(self.current(), &location).await?;
        Ok(location)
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
        let created = self.repeat(|| self.create_upload(location, options.clone())).await;
        if matches!(created, Err(Error::NotSupported { .. })) {
            // In Azure, only the library's own upload can have attributes. It can repeat its parts, but not its completion.
            let options = options.with_retry_policy(Arc::new(self.retry_limits));
            return self.current().put_multipart_opts(location, options).await;
        }
        let state = UploadState {
            store: self.clone(),
            path: location.clone(),
            options,
            created: tokio::sync::Mutex::new(created?),
            parts: Mutex::default(),
            record: Mutex::default(),
        };
        Ok(Box::new(Upload { state: Arc::new(state), begun: 0, is_over: false }))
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
        let store = self.clone();
        let locations = locations.and_then(move |location| store.clone().before_delete(location)).boxed();
        if self.retry_limits.period.is_zero() {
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
        self.repeat(|| self.current().copy_opts(from, to, options.clone())).await
    }
}

#[async_trait]
impl RetryPolicy for RetryLimits {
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
        let mut attempts = self.store.attempts(2);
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
    state: Arc<UploadState>,
    /// The number of parts that have been begun.
    begun: usize,
    /// Whether it is completed or aborted.
    is_over: bool,
}

/// The state that the requests of an upload share.
#[derive(Debug)]
struct UploadState {
    store: Retrying,
    path: Path,
    options: PutMultipartOptions,
    created: tokio::sync::Mutex<Created>,
    /// The stored parts, by their index.
    parts: Mutex<BTreeMap<usize, PartId>>,
    record: Mutex<Option<Path>>,
}

/// An upload as the store knows it.
#[derive(Debug)]
struct Created {
    id: MultipartId,
    /// Whether it was created before the store demanded checksums.
    lacks_checksums: bool,
}

impl UploadState {
    /// S3 accepts a part's checksum only if the upload was created with its algorithm, but demands it only at the first part. Such
    /// an upload is still empty, and is replaced.
    async fn id(&self) -> Result<MultipartId> {
        let mut created = self.created.lock().await;
        let is_empty = self.parts.lock().is_empty();
        if is_empty && created.lacks_checksums && !self.store.can_add_checksums() {
            let new = self.store.create_upload(&self.path, self.options.clone()).await?;
            let old = std::mem::replace(&mut *created, new);
            if let Err(error) = self.store.current().abort_multipart(&self.path, &old.id).await {
                tracing::debug!(%error, "an empty upload is left in the store");
            }
        }
        Ok(created.id.clone())
    }

    async fn send_part(&self, index: usize, data: PutPayload) -> Result<()> {
        let id = self.id().await?;
        if let (0, Some(folder)) = (index, &self.store.records) {
            // An earlier attempt may have had another ID.
            self.delete_record().await;
            match upload_records::write(self.store.current(), folder, &self.path, &id).await {
                Ok(record) => *self.record.lock() = Some(record),
                Err(error) => tracing::debug!(%error, "an upload in parts has no record"),
            }
        }
        let part = self.store.current().put_part(&self.path, &id, index, data).await?;
        self.parts.lock().insert(index, part);
        Ok(())
    }

    async fn abort(&self) -> Result<()> {
        let id = self.created.lock().await.id.clone();
        self.store.current().abort_multipart(&self.path, &id).await?;
        self.delete_record().await;
        Ok(())
    }

    async fn delete_record(&self) {
        let Some(record) = self.record.lock().take() else { return };
        if let Err(error) = self.store.current().delete(&record).await {
            tracing::debug!(%error, "the record of an upload is left for the sweep");
        }
    }

    async fn send_completion(&self, parts: Vec<PartId>) -> Result<PutResult> {
        let id = self.id().await?;
        self.store.current().complete_multipart(&self.path, &id, parts).await
    }

    async fn put_part(&self, index: usize, data: PutPayload) -> Result<()> {
        let store = &self.store;
        let request = || self.send_part(index, data.clone());
        let mut attempts = store.attempts(store.retry_limits.part_attempts);
        let mut answer = store.attempt(&request).await;
        while let Err(error) = answer {
            attempts.after(error).await?;
            let _turn = store.repeated_part.lock().await;
            answer = store.attempt(&request).await;
        }
        Ok(())
    }
}

#[async_trait]
impl MultipartUpload for Upload {
    fn put_part(&mut self, data: PutPayload) -> UploadPart {
        let index = self.begun;
        self.begun += 1;
        let state = self.state.clone();
        Box::pin(async move { state.put_part(index, data).await })
    }

    async fn complete(&mut self) -> Result<PutResult> {
        let state = &*self.state;
        let parts: Vec<PartId> = state.parts.lock().values().cloned().collect();
        if parts.len() != self.begun {
            return Err(Error::Generic { store: "upload", source: "a part is missing".into() });
        }
        let completed = state.store.repeat(|| state.send_completion(parts.clone())).await?;
        self.is_over = true;
        state.delete_record().await;
        Ok(completed)
    }

    async fn abort(&mut self) -> Result<()> {
        self.is_over = true;
        self.state.abort().await
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        if let (false, Ok(runtime)) = (self.is_over, Handle::try_current()) {
            let state = self.state.clone();
            runtime.spawn(async move {
                if let Err(error) = state.abort().await {
                    tracing::debug!(%error, "the parts of an abandoned upload are left in the store");
                }
            });
        }
    }
}

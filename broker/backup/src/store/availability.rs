//! A store that a node can start without, and that can say whether it works (P44).
//!
//! Until [`MonitoredStore::open`] has succeeded, every request fails. [`MonitoredStore::check`] normally only reads. After a
//! failed write it also writes a trial object, which shows when a store that refused all writes is repaired. It also reports
//! the real requests that keep failing (`failed_requests`).
//!
//! Not here: when to check, and the health issue (`broker/node`).

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use fleetline_config::ObjectPlace;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt, future};
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    ObjectStoreExt, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result, UploadPart,
};

use super::cloud::{build_cloud, probe, with_cause};
use super::failed_requests::{FailedRequests, Operation};
use super::failure::is_about_one_name;
use super::retrying::RetryLimits;
use super::{long_names, open_directory};
use crate::Store;

/// The object that shows whether the store accepts writes. It is deleted at once.
const TRIAL_OBJECT: &str = "write-trial";

/// Why a store can't be used. The text quotes no response body, which can repeat the request's credentials.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct StoreFailure(String);

impl StoreFailure {
    pub(super) fn new(text: &str) -> StoreFailure {
        let Some((_, answer)) = text.split_once("status code: ") else {
            return StoreFailure(text.split(" error response: ").next().unwrap_or_default().to_owned());
        };
        let (status, body) = answer.split_once(':').unwrap_or((answer, ""));
        StoreFailure(match body.split_once("<Code>").and_then(|(_, rest)| rest.split_once("</Code>")) {
            Some((code, _)) => format!("it answers {status} ({code})"),
            None => format!("it answers {status}"),
        })
    }
}

/// A directory, bucket or container for uploaded files.
#[derive(Debug, derive_more::Display)]
#[display("{place}")]
pub struct MonitoredStore {
    place: ObjectPlace,
    synced_from: usize,
    store: OnceLock<Store>,
    failed: Arc<FailedRequests>,
    /// Whether the last check has found the whole store failing.
    was_down: AtomicBool,
    /// Whether the last trial object was refused.
    refuses_writes: AtomicBool,
    /// Whether the store refuses long segments in a name (`long_names`). The first successful check finds out.
    splits_names: OnceLock<bool>,
}

impl MonitoredStore {
    /// `opened` is the store at `place`, if the caller has opened it. `synced_from` is that of [`open_directory`].
    pub fn new(place: ObjectPlace, synced_from: usize, opened: Option<Store>) -> MonitoredStore {
        let store = opened.map_or_else(OnceLock::new, OnceLock::from);
        MonitoredStore {
            place,
            synced_from,
            store,
            failed: Arc::default(),
            was_down: AtomicBool::new(false),
            refuses_writes: AtomicBool::new(false),
            splits_names: OnceLock::new(),
        }
    }

    /// Opens the store, unless it is open. No request is sent. A network file system can make this hang.
    ///
    /// # Errors
    /// When the directory can't be written, or the settings of the bucket or container are missing or invalid.
    pub async fn open(&self) -> Result<&Store, StoreFailure> {
        if let Some(store) = self.store.get() {
            return Ok(store);
        }
        let place = self.place.clone();
        let synced_from = self.synced_from;
        let opening = tokio::task::spawn_blocking(move || match &place {
            ObjectPlace::Folder(path) => open_directory(path, synced_from),
            _ => build_cloud(&place, RetryLimits::DEVICE).map(|(store, _)| store),
        });
        let opened = opening.await.unwrap_or_else(|error| Err(error.to_string())).map_err(StoreFailure)?;
        Ok(self.store.get_or_init(|| opened))
    }

    /// Opens the store if necessary, and checks that it works. This can hang like [`MonitoredStore::open`].
    ///
    /// # Errors
    /// Why the store can't be used.
    pub async fn check(&self) -> Result<(), StoreFailure> {
        let store = self.open().await?;
        let outcome = self.try_whole(store).await;
        let was_down = self.was_down.swap(outcome.is_err(), Ordering::Relaxed);
        outcome?;
        if was_down {
            self.failed.clear();
        }
        self.learn_name_limit(store).await;
        let failure = self.failed.describe(|operation, folder, streak| {
            let (count, reason) = (streak.count, StoreFailure::new(&streak.error));
            StoreFailure(format!("the last {count} {operation} below {folder}/ have failed: {reason}"))
        });
        failure.map_or(Ok(()), Err)
    }

    /// Checks that the store works at all.
    async fn try_whole(&self, store: &Store) -> Result<(), StoreFailure> {
        let trial = Path::from(TRIAL_OBJECT);
        let failed = |error: Error| StoreFailure::new(&with_cause(&error));
        if self.failed.take_failed_write() || self.refuses_writes.load(Ordering::Relaxed) {
            let written = store.put(&trial, PutPayload::from_static(b"trial")).await;
            self.refuses_writes.store(written.is_err(), Ordering::Relaxed);
            written.map_err(failed)?;
            // Another node may have deleted it, and a locked bucket keeps it.
            drop(store.delete(&trial).await);
            return Ok(());
        }
        if !matches!(self.place, ObjectPlace::Folder(_)) {
            return probe(store).await.map_err(|text| StoreFailure::new(&text));
        }
        match store.head(&trial).await {
            Ok(_) | Err(Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(failed(error)),
        }
    }

    /// A bucket that refuses long segments has no objects with such names, so splitting them hides nothing.
    async fn learn_name_limit(&self, store: &Store) {
        if matches!(self.place, ObjectPlace::S3 { .. }) && self.splits_names.get().is_none() {
            match store.get(&long_names::long_path()).await {
                Err(error) if is_about_one_name(&error) => drop(self.splits_names.set(true)),
                Err(Error::NotFound { .. }) => drop(self.splits_names.set(false)),
                _ => {}
            }
        }
    }

    fn splits_names(&self) -> bool {
        self.splits_names.get() == Some(&true)
    }

    /// The name of an object in the store.
    fn stored(&self, location: &Path) -> Result<Path> {
        if self.splits_names() { long_names::split(location) } else { Ok(location.clone()) }
    }

    fn opened(&self) -> Result<&Store> {
        self.store
            .get()
            .ok_or_else(|| Error::Generic { store: "upload", source: "the store isn't open".into() })
    }

    fn stream_of<T: Send + 'static>(
        &self,
        request: impl FnOnce(&Store) -> Result<BoxStream<'static, Result<T>>>,
    ) -> BoxStream<'static, Result<T>> {
        self.opened().and_then(request).unwrap_or_else(|error| stream::iter([Err(error)]).boxed())
    }
}

#[async_trait]
impl ObjectStore for MonitoredStore {
    async fn put_opts(&self, location: &Path, data: PutPayload, options: PutOptions) -> Result<PutResult> {
        let written = self.opened()?.put_opts(&self.stored(location)?, data, options).await;
        self.failed.note(Operation::Write, location, written)
    }

    async fn put_multipart_opts(
        &self,
        location: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        match self.opened()?.put_multipart_opts(&self.stored(location)?, options).await {
            Ok(inner) => Ok(Box::new(MonitoredUpload {
                inner,
                location: location.clone(),
                failed: self.failed.clone(),
            })),
            failure => self.failed.note(Operation::WriteParts, location, failure),
        }
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        let found = self.opened()?.get_opts(&self.stored(location)?, options).await;
        let mut found = self.failed.note(Operation::Read, location, found)?;
        found.meta.location = location.clone();
        Ok(found)
    }

    fn delete_stream(&self, locations: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        if !self.splits_names() {
            return self.stream_of(|store| Ok(store.delete_stream(locations)));
        }
        let stored = locations.map(|location| long_names::split(&location?)).boxed();
        self.stream_of(|store| Ok(store.delete_stream(stored))).map_ok(long_names::join).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let listed = self.stream_of(|store| {
            Ok(store.list(prefix.map(|prefix| self.stored(prefix)).transpose()?.as_ref()))
        });
        let (failed, prefix, splits_names) =
            (self.failed.clone(), prefix.cloned().unwrap_or_default(), self.splits_names());
        // `None` marks the end, so that an empty listing counts as a success.
        let entries = listed.map_ok(Some).chain(stream::iter([Ok(None)]));
        let whole = move |meta: ObjectMeta| {
            if splits_names { ObjectMeta { location: long_names::join(meta.location), ..meta } } else { meta }
        };
        let mut has_failed = false;
        let note = move |entry: Result<Option<ObjectMeta>>| {
            let is_news = !has_failed && !matches!(entry, Ok(Some(_)));
            has_failed |= entry.is_err();
            let entry = if is_news { failed.note(Operation::List, &prefix, entry) } else { entry };
            future::ready(entry.transpose())
        };
        entries.filter_map(note).map_ok(whole).boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.opened()?.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.opened()?.copy_opts(&self.stored(from)?, &self.stored(to)?, options).await
    }
}

/// An upload in parts. Only its completion counts as a success.
#[derive(Debug)]
struct MonitoredUpload {
    inner: Box<dyn MultipartUpload>,
    location: Path,
    failed: Arc<FailedRequests>,
}

#[async_trait]
impl MultipartUpload for MonitoredUpload {
    fn put_part(&mut self, data: PutPayload) -> UploadPart {
        let (part, location, failed) =
            (self.inner.put_part(data), self.location.clone(), self.failed.clone());
        Box::pin(async move {
            part.await.or_else(|error| failed.note(Operation::WriteParts, &location, Err(error)))
        })
    }

    async fn complete(&mut self) -> Result<PutResult> {
        let completed = self.inner.complete().await;
        self.failed.note(Operation::WriteParts, &self.location, completed)
    }

    async fn abort(&mut self) -> Result<()> {
        self.inner.abort().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_directory_is_used_once_it_can_be_opened() {
        let root = tempfile::tempdir().unwrap();
        let share = root.path().join("share");
        std::fs::write(&share, "in the way").unwrap();
        let store = MonitoredStore::new(ObjectPlace::Folder(share.clone()), 0, None);
        let file = Path::from("file");
        store.check().await.unwrap_err();
        store.put(&file, "a".into()).await.unwrap_err();

        std::fs::remove_file(&share).unwrap();
        store.check().await.unwrap();
        store.put(&file, "a".into()).await.unwrap();

        // A file can't be a directory too. That says nothing about the store.
        for _ in 0..3 {
            store.put(&Path::from("file/below"), "b".into()).await.unwrap_err();
        }
        store.check().await.unwrap();
        assert!(!share.join(TRIAL_OBJECT).exists());
    }

    #[test]
    fn a_failure_quotes_no_response_body() {
        let text = "Server returned non-2xx status code: 400 Bad Request: \
                    <Error><Code>ExpiredToken</Code><Token-0>secret</Token-0></Error>";
        assert_eq!(StoreFailure::new(text).to_string(), "it answers 400 Bad Request (ExpiredToken)");
    }
}

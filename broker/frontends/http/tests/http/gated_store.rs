//! A store that lists its operations, and can hold one of them or refuse a deletion.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use async_trait::async_trait;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    ObjectStoreExt, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Controls a [`GatedStore`].
#[derive(Debug, Default)]
pub struct Gate {
    /// The operations so far, such as `put uploads/d/f`.
    pub operations: Mutex<Vec<String>>,
    /// The objects that can't be deleted.
    pub protected: Mutex<Vec<Path>>,
    /// The operation that makes this 0 is held.
    countdown: AtomicI64,
    stalled: Notify,
    resumed: Notify,
}

impl Gate {
    /// Holds the operation with this number, counted from now. With 0, none is held.
    pub fn hold(&self, number: i64) {
        self.countdown.store(number, Ordering::Relaxed);
    }

    /// Waits until an operation is held, and returns it.
    pub async fn stalled(&self) -> String {
        self.stalled.notified().await;
        self.operations.lock().last().unwrap().clone()
    }

    pub fn resume(&self) {
        self.resumed.notify_one();
    }

    async fn pass(&self, verb: &str, location: &Path) {
        self.operations.lock().push(format!("{verb} {location}"));
        if self.countdown.fetch_sub(1, Ordering::Relaxed) == 1 {
            self.stalled.notify_one();
            self.resumed.notified().await;
        }
    }
}

#[derive(Clone, Debug)]
pub struct GatedStore {
    pub inner: Arc<dyn ObjectStore>,
    pub gate: Arc<Gate>,
}

impl fmt::Display for GatedStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("gated")
    }
}

impl GatedStore {
    async fn delete_one(self, location: Path) -> Result<Path> {
        self.gate.pass("delete", &location).await;
        if self.gate.protected.lock().contains(&location) {
            return Err(Error::Generic { store: "gated", source: "it has a legal hold".into() });
        }
        self.inner.delete(&location).await?;
        Ok(location)
    }
}

#[async_trait]
impl ObjectStore for GatedStore {
    async fn put_opts(&self, location: &Path, data: PutPayload, options: PutOptions) -> Result<PutResult> {
        self.gate.pass("put", location).await;
        self.inner.put_opts(location, data, options).await
    }

    async fn put_multipart_opts(
        &self,
        location: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.gate.pass("multipart", location).await;
        self.inner.put_multipart_opts(location, options).await
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        self.gate.pass(if options.head { "head" } else { "get" }, location).await;
        self.inner.get_opts(location, options).await
    }

    fn delete_stream(&self, locations: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let this = self.clone();
        locations.and_then(move |location| this.clone().delete_one(location)).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let (this, prefix) = (self.clone(), prefix.cloned().unwrap_or_default());
        let listed = async move {
            this.gate.pass("list", &prefix).await;
            this.inner.list(Some(&prefix))
        };
        stream::once(listed).flatten().boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.inner.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.gate.pass("copy", to).await;
        self.inner.copy_opts(from, to, options).await
    }
}

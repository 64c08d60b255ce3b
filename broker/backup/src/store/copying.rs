//! Completes a copy within a bucket or container that the store hasn't finished when it answers.
//!
//! Azure may answer first and copy later, and `object_store` doesn't tell. The target is empty until then, and stays empty if the
//! source is deleted. Some S3 stores have no copy, or none for encrypted objects. The bytes then pass through this process.
//!
//! Invariant: a copy that succeeds has stored all bytes, so its source may be deleted.

use std::time::Duration;

use object_store::path::Path;
use object_store::{Error, MultipartUpload, ObjectStore, ObjectStoreExt, Result};
use tokio::time::{Instant, sleep};

use super::failure::{is_copy_pending, is_unimplemented};

/// How long a store may take for a copy. It shows no progress meanwhile.
pub(super) const COPY_TIMEOUT: Duration = Duration::from_secs(300);
/// The pause between two checks of a copy that Azure is still making.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The smallest part that S3 accepts.
const PART_BYTES: u64 = 5 << 20;

/// Returns when `to` has the content of `from`. `response` is the store's response to the request for that copy.
pub(super) async fn complete(
    store: &dyn ObjectStore,
    from: &Path,
    to: &Path,
    response: Result<()>,
) -> Result<()> {
    match response {
        Err(error) if is_unimplemented(&error) => return transfer(store, from, to).await,
        response => response?,
    }
    let deadline = Instant::now() + COPY_TIMEOUT;
    while lacks_content(store, from, to).await? {
        // Azure refuses this write while it is still copying, and accepts it if its copy has failed.
        match transfer(store, from, to).await {
            Err(error) if is_copy_pending(&error) && Instant::now() < deadline => {}
            outcome => return outcome,
        }
        sleep(CHECK_INTERVAL).await;
    }
    Ok(())
}

/// Whether the target is empty, although the source is not.
async fn lacks_content(store: &dyn ObjectStore, from: &Path, to: &Path) -> Result<bool> {
    let is_empty = match store.head(to).await {
        Ok(target) => target.size == 0,
        // Another node has deleted the copy.
        Err(Error::NotFound { .. }) => false,
        Err(error) => return Err(error),
    };
    Ok(is_empty && store.head(from).await?.size > 0)
}

/// Downloads and uploads an object, one part at a time.
async fn transfer(store: &dyn ObjectStore, from: &Path, to: &Path) -> Result<()> {
    let size = store.head(from).await?.size;
    if size <= PART_BYTES {
        let bytes = store.get(from).await?.bytes().await?;
        return store.put(to, bytes.into()).await.map(drop);
    }
    let mut upload = store.put_multipart(to).await?;
    let outcome = transfer_parts(store, from, size, upload.as_mut()).await;
    if outcome.is_err()
        && let Err(error) = upload.abort().await
    {
        tracing::debug!(%error, "an unfinished copy can't be aborted");
    }
    outcome
}

async fn transfer_parts(
    store: &dyn ObjectStore,
    from: &Path,
    size: u64,
    upload: &mut dyn MultipartUpload,
) -> Result<()> {
    let mut start = 0;
    while start < size {
        let end = size.min(start + PART_BYTES);
        let part = store.get_range(from, start..end).await?;
        upload.put_part(part.into()).await?;
        start = end;
    }
    // Deleting the source stops a copy.
    store.head(from).await?;
    upload.complete().await.map(drop)
}

#[cfg(test)]
mod tests {
    use object_store::memory::InMemory;

    use super::*;

    #[tokio::test]
    async fn a_copy_that_has_left_an_empty_target_is_made_again() {
        let store = InMemory::new();
        let [from, to] = ["from", "to"].map(Path::from);
        for size in [0, 3, PART_BYTES as usize + 3] {
            let content = vec![7u8; size];
            store.put(&from, content.clone().into()).await.unwrap();
            store.put(&to, "".into()).await.unwrap();
            complete(&store, &from, &to, Ok(())).await.unwrap();
            assert!(store.get(&to).await.unwrap().bytes().await.unwrap() == content, "{size}");
        }
    }
}

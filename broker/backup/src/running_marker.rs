//! A running backup announces itself, so that `prune` leaves its pieces alone.
//!
//! The announcement `running/<time>.json` lists the pieces of the earlier backup that the running one builds on. It is
//! rewritten every hour and removed at the end. An announcement that is a day old was left by a backup that was killed.
//!
//! The two sides need no lock. `create` writes the announcement and then checks that the earlier manifest still exists.
//! `prune` removes manifests and then reads the announcements. So at least one of them notices the other.

use std::convert::Infallible;
use std::time::Duration;

use object_store::path::Path;
use object_store::{Error, ObjectStoreExt};

use crate::manifest::{Backup, Fault, read_file};
use crate::names::{self, RUNNING};
use crate::{ArchiveError, Store};

/// How often an announcement is rewritten.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60 * 60);
/// How long the removal may delay the result of a backup, which may have failed because the store is down.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(60);

/// The announcement of the backup that this process is making.
pub(crate) struct Announcement<'a> {
    store: &'a Store,
    path: Path,
    text: String,
}

impl<'a> Announcement<'a> {
    /// Announces the backup that begins at `made_ms` and builds on `base`.
    pub(crate) async fn write(
        store: &'a Store,
        made_ms: u64,
        base: Option<&Backup>,
    ) -> Result<Announcement<'a>, ArchiveError> {
        let pieces = base.into_iter().flat_map(Backup::pieces).map(|piece| piece.object.as_str());
        let text = pieces.collect::<serde_json::Value>().to_string();
        let announcement = Announcement { store, path: names::json(RUNNING, made_ms), text };
        announcement.put().await?;
        Ok(announcement)
    }

    async fn put(&self) -> Result<(), Error> {
        self.store.put(&self.path, self.text.clone().into()).await.map(drop)
    }

    /// Keeps the announcement fresh until the future is dropped.
    pub(crate) async fn refresh(&self) -> Infallible {
        loop {
            tokio::time::sleep(REFRESH_INTERVAL).await;
            if let Err(error) = self.put().await {
                tracing::warn!(%error, "the announcement of the running backup could not be refreshed");
            }
        }
    }

    /// Removes the announcement. If the store forbids that, a later `prune` removes it.
    pub(crate) async fn remove(self) {
        let removed = tokio::time::timeout(REMOVAL_TIMEOUT, self.store.delete(&self.path)).await;
        if !matches!(removed, Ok(Ok(()))) {
            tracing::debug!(?removed, "the announcement of a finished backup is left in the store");
        }
    }
}

/// The pieces that an announced backup builds on; `None` when the announcement can't be read.
pub(crate) async fn inherited(store: &Store, path: &Path) -> Result<Option<Vec<String>>, ArchiveError> {
    match read_file(store, path).await {
        Ok(Some(text)) => Ok(serde_json::from_slice(&text).ok()),
        Ok(None) => Ok(Some(Vec::new())),
        Err(Fault::File(_)) => Ok(None),
        Err(Fault::Store(error)) => Err(error.into()),
    }
}

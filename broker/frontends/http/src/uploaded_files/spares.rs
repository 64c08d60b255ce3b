//! Reads the spare copies that release 0.4.0 has left below `pending/`. A spare may be the only copy of an object.
//!
//! A spare is named `{hash of the file's name}.{content or properties}.{number}.{random}`. It counts only if an object with
//! the same name and the suffix `.confirmed` exists, and the highest number is the newest. Each sweep lists the spares, so
//! reading a missing file costs no further request.

use std::collections::{BTreeSet, HashMap, HashSet};

use futures::TryStreamExt;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, Result};
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use super::{CONTAINER, PENDING, PROPERTIES, blob_at, digest, if_present};

const CONFIRMED: &str = ".confirmed";

/// The spares and confirmations of each object, as of the last listing.
#[derive(Debug, Default)]
pub(super) struct Spares {
    by_key: Mutex<HashMap<String, BTreeSet<Path>>>,
    is_listed: OnceCell<()>,
}

impl Spares {
    /// The spare that stands in for an object that is missing.
    pub(super) async fn of(&self, store: &dyn ObjectStore, location: &Path) -> Option<Path> {
        newest(&self.all_of(store, location).await)
    }

    /// Deletes the spares of an object that is replaced or deleted.
    pub(super) async fn remove(&self, store: &dyn ObjectStore, location: &Path) -> Result<()> {
        for spare in self.all_of(store, location).await {
            if_present(store.delete(&spare).await)?;
        }
        Ok(())
    }

    /// Lists the spares again, and returns those whose object is missing, with their confirmations.
    pub(super) async fn list_needed(&self, store: &dyn ObjectStore) -> Result<HashSet<Path>> {
        let mut by_key = self.list(store).await?;
        by_key.retain(|_, spares| newest(spares).is_some());
        for folder in [CONTAINER, PROPERTIES] {
            let mut listed = store.list(Some(&Path::from(folder)));
            while !by_key.is_empty()
                && let Some(meta) = listed.try_next().await?
            {
                key_of_object(&meta.location).and_then(|key| by_key.remove(&key));
            }
        }
        Ok(by_key.into_values().flatten().collect())
    }

    async fn all_of(&self, store: &dyn ObjectStore, location: &Path) -> BTreeSet<Path> {
        // A key of release 0.3.0 may lack access to `pending/`. The sweep reports a failure.
        self.is_listed.get_or_init(|| async { drop(self.list(store).await) }).await;
        let by_key = self.by_key.lock();
        key_of_object(location).and_then(|key| by_key.get(&key).cloned()).unwrap_or_default()
    }

    async fn list(&self, store: &dyn ObjectStore) -> Result<HashMap<String, BTreeSet<Path>>> {
        let mut by_key: HashMap<String, BTreeSet<Path>> = HashMap::new();
        let mut listed = store.list(Some(&Path::from(PENDING)));
        while let Some(meta) = listed.try_next().await? {
            let mut words = meta.location.filename().unwrap_or_default().split('.');
            if let (Some(hash), Some(kind @ ("content" | "properties"))) = (words.next(), words.next()) {
                by_key.entry(format!("{hash}.{kind}")).or_default().insert(meta.location.clone());
            }
        }
        self.by_key.lock().clone_from(&by_key);
        // This fails while a reader makes the first listing.
        let _ = self.is_listed.set(());
        Ok(by_key)
    }
}

fn newest(spares: &BTreeSet<Path>) -> Option<Path> {
    let confirmed = spares.iter().filter_map(|name| Path::parse(name.as_ref().strip_suffix(CONFIRMED)?).ok());
    confirmed.filter(|spare| spares.contains(spare)).max()
}

/// The start of the names of an object's spares.
fn key_of_object(location: &Path) -> Option<String> {
    if location.prefix_matches(&Path::from(PROPERTIES)) {
        return Some(format!("{}.properties", location.filename()?));
    }
    Some(format!("{}.content", digest(&blob_at(location)?)))
}

//! The apps that run on this node, by name. Requests and events find their app here, and only the reconciler adds apps.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::{Mutex, RwLock};
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::supervisor::Hosted;
use crate::app::App;
use crate::triggers::stream::{ScalingOrders, hand_over};

/// The running apps of this node.
#[derive(Default)]
pub(crate) struct HostedApps {
    by_name: RwLock<BTreeMap<String, Hosted>>,
    /// The revisions of all apps, in the order of their starts.
    revisions: Mutex<Vec<Started>>,
    /// The node is shutting down.
    is_stopped: AtomicBool,
    /// How many nodes should process each stream function, as other nodes have decided.
    pub(crate) orders: Arc<ScalingOrders>,
}

/// A revision that was started on this node.
struct Started {
    app: String,
    /// It is dropped when the revision's work has ended.
    id: Weak<str>,
    archive: Option<String>,
}

impl Started {
    fn is_running(&self) -> bool {
        self.id.strong_count() > 0
    }
}

impl HostedApps {
    pub(crate) fn all(&self) -> Vec<Arc<App>> {
        self.by_name.read().values().map(|hosted| hosted.app.clone()).collect()
    }

    /// Whether any app satisfies the predicate.
    pub(crate) fn any(&self, predicate: impl Fn(&App) -> bool) -> bool {
        self.by_name.read().values().any(|hosted| predicate(&hosted.app))
    }

    /// The first result that `find` gives for an app. No app is replaced meanwhile.
    pub(crate) fn find_map<T>(&self, find: impl Fn(&Arc<App>) -> Option<T>) -> Option<T> {
        self.by_name.read().values().find_map(|hosted| find(&hosted.app))
    }

    /// The app of this name, as it runs here.
    pub(crate) fn get(&self, name: &str) -> Option<Arc<App>> {
        self.by_name.read().get(name).map(|hosted| hosted.app.clone())
    }

    /// The newest revision of an app, for a request. If that revision is replaced, its workers wait for the token.
    pub(crate) fn for_request(&self, app: &Arc<App>) -> (Arc<App>, Option<TaskTrackerToken>) {
        match self.by_name.read().get(&app.name) {
            Some(hosted) => (hosted.app.clone(), Some(hosted.app.calls.token())),
            None => (app.clone(), None),
        }
    }

    /// The oldest revision of an app whose triggers haven't stopped. The app may be deleted or replaced already.
    pub(crate) fn oldest_revision(&self, name: &str) -> Option<Arc<str>> {
        let revisions = self.revisions.lock();
        revisions.iter().filter(|revision| revision.app == name).find_map(|revision| revision.id.upgrade())
    }

    /// The number of an app's revisions that haven't ended, including the newest.
    pub(super) fn revision_count(&self, name: &str) -> usize {
        self.revisions.lock().iter().filter(|revision| revision.app == name && revision.is_running()).count()
    }

    /// Whether a revision that hasn't ended runs from the archive with this hash.
    pub(super) fn uses_archive(&self, sha256: &str) -> bool {
        let uses = |revision: &Started| revision.is_running() && revision.archive.as_deref() == Some(sha256);
        self.revisions.lock().iter().any(uses)
    }

    /// Starts an app, in place of its previous revision.
    pub(super) fn start(&self, app: Arc<App>) {
        let revision: Arc<str> = app.revision.as_str().into();
        let mut revisions = self.revisions.lock();
        revisions.retain(Started::is_running);
        let archive = app.archive().map(|archive| archive.sha256.clone());
        revisions.push(Started { app: app.name.clone(), id: Arc::downgrade(&revision), archive });
        drop(revisions);
        let mut all = self.by_name.write();
        if let Some(hosted) = all.get_mut(&app.name) {
            hosted.replace((app, revision));
        } else if !self.is_stopped.load(Ordering::Relaxed) {
            all.insert(app.name.clone(), Hosted::new((app, revision), self.orders.clone()));
        }
    }

    /// Stops the apps that aren't wanted, in the background.
    pub(super) fn retain(&self, is_wanted: impl Fn(&str) -> bool) {
        let gone: Vec<String> = self.by_name.read().keys().filter(|name| !is_wanted(name)).cloned().collect();
        for name in gone {
            let Some(hosted) = self.by_name.write().remove(&name) else { continue };
            // Use a task, so that an app that stops slowly doesn't delay the others.
            tokio::spawn(hosted.retire());
        }
    }

    /// Stops all apps gracefully.
    pub(crate) async fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        let all = std::mem::take(&mut *self.by_name.write());
        let handing_over = hand_over(all.values().map(|hosted| hosted.app.clone()).collect());
        tokio::select! {
            biased;
            () = handing_over => {}
            _ = futures::future::join_all(all.into_values().map(Hosted::retire)) => {}
        }
    }

    /// Cancels the tasks of all apps.
    pub(super) fn abort(&self) {
        self.by_name.write().clear();
    }
}

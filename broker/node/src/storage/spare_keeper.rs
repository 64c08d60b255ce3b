//! Creates the spare copy of the state store while a group has no other voter, checks it, and removes it afterwards.
//!
//! Started by `wiring`. The store itself updates the copy with each flush, and drops it when that fails. `spare_state` uses it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use fleetline_health::{Finding, State};
use fleetline_hub::periodic;
use fleetline_raft_driver::Driver;
use fleetline_raft_group::Blocking;
use fleetline_state::rocks::{RocksState, SpareCopy};
use fleetline_types::NodeId;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::data_dir::{DataDir, Identity};
use super::{only_copies, spare_state};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between the checks of two files. A dropped copy is noticed then too.
const WORK_INTERVAL: Duration = Duration::from_secs(60);
/// The shortest and the longest pause after a failed attempt, which may have read the whole store.
const RETRY_INTERVAL: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(300));

/// Looks after the spare copy of a running node.
#[derive(Clone)]
pub(crate) struct SpareKeeper {
    /// Locked during blocking work, which continues when its task is cancelled.
    store: Arc<Mutex<Arc<RocksState>>>,
    owner: String,
    /// Why there is no copy, although it is needed.
    failure: Arc<parking_lot::Mutex<Option<String>>>,
}

impl SpareKeeper {
    pub(crate) fn new(store: Arc<RocksState>, data: &DataDir, identity: &Identity) -> SpareKeeper {
        let owner = spare_state::owner(data, identity);
        SpareKeeper { store: Arc::new(Mutex::new(store)), owner, failure: Arc::default() }
    }

    /// The health issue of a node that lacks its copy.
    pub(crate) fn finding(&self, node: NodeId) -> Option<Finding> {
        let failure = self.failure.lock().clone()?;
        let what = format!(
            "node {} has no spare copy of its state store, so damage would need a backup ({failure})",
            node.0
        );
        let todo = "free disk space, or check the disk; the node writes the copy by itself";
        Some(Finding { node: Some(node.0), ..Finding::new("no-spare-copy", State::Degraded, what, todo) })
    }

    /// Runs until the node stops.
    pub(crate) async fn run(self, driver: Arc<Driver>) {
        let mut was_needed = None;
        let mut due = Instant::now();
        // A node that restarts often still checks all files.
        let mut file = usize::from(rand::random::<u16>());
        loop {
            match is_needed(&driver) {
                Some(true) if was_needed != Some(true) || Instant::now() >= due => {
                    // The first check waits, so that it doesn't compete with the start.
                    let checked = was_needed.replace(true).map(|_| file);
                    file += 1;
                    let pause = self.keep(checked).await;
                    due = Instant::now() + pause;
                }
                Some(false) if was_needed != Some(false) => {
                    was_needed = Some(false);
                    self.failure.lock().take();
                    if let Some(Err(error)) = self.work(|store| store.spare().map(SpareCopy::remove)).await {
                        tracing::warn!(%error, "the spare copy of the state store isn't needed, but can't be deleted");
                    }
                }
                _ => {}
            }
            periodic::tick(POLL_INTERVAL).await;
        }
    }

    /// Waits for the work that the stopped task has begun.
    pub(crate) async fn finish(&self) {
        drop(self.store.lock().await);
    }

    /// Checks a file, and writes the copy if it is missing. Returns the pause before the next call.
    async fn keep(&self, file: Option<usize>) -> Duration {
        let owner = self.owner.clone();
        let kept = self.work(move |store| {
            if let Some(file) = file {
                store.check_spare(file);
            }
            store.create_spare(&owner)
        });
        let begun = Instant::now();
        let Err(error) = kept.await else {
            self.failure.lock().take();
            return WORK_INTERVAL;
        };
        if self.failure.lock().replace(error.to_string()).is_none() {
            tracing::warn!(%error, "the state store has no spare copy, so damage to it would need a backup; trying again later");
        }
        (begun.elapsed() * 20).clamp(RETRY_INTERVAL.0, RETRY_INTERVAL.1)
    }

    async fn work<T: Send + 'static>(&self, work: impl FnOnce(&RocksState) -> T + Send + 'static) -> T {
        let store = self.store.clone().lock_owned().await;
        Blocking::Pool.run(move || work(&store)).await
    }
}

/// `None` while that depends on a replica whose voters are unknown.
fn is_needed(driver: &Driver) -> Option<bool> {
    if !only_copies::current(driver, &BTreeSet::new()).is_empty() {
        return Some(true);
    }
    let groups = driver.log().groups();
    let has_voters =
        |group: &_| driver.group(*group).is_some_and(|running| !running.status().voters.is_empty());
    (!groups.is_empty() && groups.iter().all(has_voters)).then_some(false)
}

//! Deletes an app with all its data. After each deployment, this also deletes unreachable data: the timers, state and
//! checkpoints of functions that no retained version has, and archives of interrupted deployments. The dead letters of
//! such functions stay until they expire (`former_readers`).
//!
//! ```text
//!   setting and archives ─► every node ends the app ─► timers, states, checkpoints, in all partitions
//! ```
//!
//! The setting is deleted first, and from then on the app doesn't exist. A consumer group with the plain name from a binding keeps
//! its checkpoints, because clients may use it too. A later app doesn't start from them (`consumer_groups`).
//!
//! Invariants:
//! 1. An app never starts with the checkpoints, state, timers, dead letters or instances of a deleted app. A deletion can be
//!    interrupted or miss a partition, so the next deployment under that name repeats it, and fails unless it is complete.
//! 2. A node that is slow or behind spares the data of an app that was deployed meanwhile. It first reads the data, then checks
//!    the current settings, and then deletes only the epoch, version or instance that it has read.
//! 3. A node may still run the app after the wait for it has ended. It then takes no partition and gives up no record
//!    (`App::is_deleted`). It can still commit in a group with a name from a binding, but a later app
//!    keeps its state under other keys (`bindings/keyed_state.rs`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use fleetline_devices::{Commit, Condition, Request};
use fleetline_hub::devices::hub::answered;
use fleetline_hub::stream::HubError;
use fleetline_runtime::Table;
use fleetline_runtime::documents::hub_error;
use fleetline_runtime::retry::retry;
use fleetline_types::PartitionId;
use futures::StreamExt;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::consumer_groups::unused_groups;
use super::group_reservations;
use crate::bindings::keyed_state::STATE;
use crate::context::Core;
use crate::error::FunctionsError;
use crate::ids::dead_letter_owner;
use crate::options::REQUEST_RETRIES;
use crate::rpc::{PeerAnswer, PeerCall};
use crate::status::ask_all;
use crate::storage::app_store::AppStore;
use crate::storage::manifest::{self, Manifest};
use crate::triggers::stream::backlogs::BACKLOGS;
use crate::triggers::stream::{group_of, is_group_of_app, private_prefix};
use crate::triggers::timer::{self, TIMERS};

/// Partitions that are asked at once.
const PARTITIONS_AT_ONCE: usize = 16;
/// How long to wait for all nodes to stop an app, and how often to ask them.
const STOP_TIMEOUT_AND_POLL_INTERVAL: (Duration, Duration) =
    (Duration::from_secs(10), Duration::from_millis(50));

/// Deletes apps, and the data of functions that no longer exist.
pub(crate) struct Remover {
    pub(crate) core: Arc<Core>,
    pub(crate) store: Arc<AppStore>,
}

impl Remover {
    /// Deletes an app: its versions, settings and keys, and its functions' timers, state, checkpoints and
    /// orchestration instances.
    pub(crate) async fn delete(&self, app: &str) -> Result<(), FunctionsError> {
        let manifest = self.store.manifest(app)?;
        self.store.change(app, |_| Ok(None), &[]).await?;
        if let Err(error) = self.forget_app(app, !manifest.keys.durable.is_empty()).await {
            tracing::warn!(app, %error, "some data of a deleted app stays until its name is used again");
        }
        group_reservations::release(&self.core, &self.store, app).await;
        Ok(())
    }

    /// Deletes what a deleted app of this name has left. Call this before storing the first version.
    pub(super) async fn forget_predecessor(&self, app: &str) -> Result<(), FunctionsError> {
        // A deleted app leaves an empty setting.
        if self.core.cluster.setting(&format!("{}{app}", manifest::PREFIX)).version == 0 {
            return Ok(());
        }
        // An interrupted deletion may have left nodes that have a settings lease and still know the app.
        self.core.devices.complete_revocation().await?;
        self.forget_app(app, true).await.map_err(|error| {
            tracing::warn!(app, %error, "the data of a deleted app must be removed before its name is used again");
            FunctionsError::Hub(HubError::Unavailable(format!("a partition with data of the deleted app {app}")))
        })
    }

    fn is_deleted(&self, app: &str) -> bool {
        matches!(self.store.manifest(app), Err(FunctionsError::NotFound(_)))
    }

    /// Whether the cluster's current settings lack the app, or all its retained versions lack the `function`.
    async fn is_gone(&self, app: &str, function: Option<&str>) -> Result<bool, HubError> {
        self.core.devices.latest_settings().await?;
        let (Ok(manifest), Some(function)) = (self.store.manifest(app), function) else {
            return Ok(self.is_deleted(app));
        };
        let (functions, is_whole) = self.functions_ever(app, &manifest).await;
        Ok(is_whole && !functions.contains(function))
    }

    /// Deletes the data of a deleted app. It is found by prefixes, because the app's functions may be unknown.
    async fn forget_app(&self, app: &str, has_instances: bool) -> Result<(), FunctionsError> {
        self.until_run(app, "").await;
        let groups = self.forget_groups(app, &|group: &str| is_group_of_app(app, group)).await;
        let state = self.forget_documents(STATE, app, None).await;
        let state = state.and(self.forget_documents(BACKLOGS, app, None).await);
        let timers = self.forget_documents(TIMERS, app, None).await;
        let letters = self.forget_dead_letters(app).await;
        let instances = if has_instances { self.forget_instances(app).await } else { Ok(()) };
        groups.and(state.and(timers).and(letters).and(instances).map_err(FunctionsError::Hub))
    }

    async fn forget_instances(&self, app: &str) -> Result<(), HubError> {
        let Some(api) = self.core.durable.api() else { return Ok(()) };
        // A task, because this may take longer than the caller waits.
        let app = app.to_owned();
        let purge = tokio::spawn(async move { api.try_forget_app(&app).await });
        purge.await.map_err(|error| HubError::Unavailable(format!("the purge of instances ({error})")))?
    }

    /// The functions of all versions, if storing another version will drop one of them. Call this before storing it.
    pub(super) async fn functions_before(&self, app: &str) -> BTreeSet<String> {
        match self.store.manifest(app) {
            Ok(manifest) if manifest.versions.len() >= self.core.options.versions_kept => {
                self.functions_ever(app, &manifest).await.0
            }
            _ => BTreeSet::new(),
        }
    }

    /// Deletes, in the background, the data that a new version has made unreachable. `before` are the app's previous
    /// functions.
    pub(super) fn forget_left(self: &Arc<Self>, app: &str, before: BTreeSet<String>, after: Manifest) {
        let this = self.clone();
        let app = app.to_owned();
        tokio::spawn(async move {
            let (kept, is_whole) = this.functions_ever(&app, &after).await;
            let gone: BTreeSet<String> = before.difference(&kept).cloned().collect();
            if is_whole && !gone.is_empty() {
                this.until_run(&app, &after.revision()).await;
                for function in &gone {
                    if let Err(error) = this.forget_function(&app, function).await {
                        tracing::warn!(app, function, %error, "some data of a removed function couldn't be deleted");
                    }
                }
            }
            this.store.remove_left_archives().await;
        });
    }

    /// Deletes the documents of an app or of one function in all partitions, as long as their owner is gone.
    async fn forget_documents<T: Send + Sync>(
        &self,
        table: Table<T>,
        app: &str,
        function: Option<&str>,
    ) -> Result<(), HubError> {
        let prefix = function.map_or_else(|| format!("{app}/"), |function| format!("{app}/{function}/"));
        let prefix = prefix.as_str();
        let devices = self.core.devices.as_ref();
        let forget = |partition: PartitionId| async move {
            let mut scan = table.scan(devices, partition, prefix);
            while let Some(page) = scan.next_page().await.map_err(hub_error)? {
                if page.is_empty() {
                    continue;
                }
                if !self.is_gone(app, function).await? {
                    break;
                }
                for entry in page {
                    let unchanged = Condition::tag(entry.version);
                    table.write(devices, partition, &entry.key, unchanged, None).await.map_err(hub_error)?;
                }
            }
            Ok::<_, HubError>(())
        };
        in_all(self.core.all_partitions().into_iter().map(forget).collect()).await
    }

    /// Deletes the timer, checkpoints and state of a function, unless it has been deployed again.
    async fn forget_function(&self, app: &str, function: &str) -> Result<(), FunctionsError> {
        let timer = self.forget_timer(app, function).await;
        let (plain, private) = (group_of(app, function), private_prefix(app, function));
        let is_own = |group: &str| group == plain || group.starts_with(&private);
        let groups = self.forget_groups(app, &is_own).await;
        let state = self.forget_documents(STATE, app, Some(function)).await;
        let state = state.and(self.forget_documents(BACKLOGS, app, Some(function)).await);
        groups.and(timer.and(state).map_err(FunctionsError::Hub))
    }

    async fn forget_timer(&self, app: &str, function: &str) -> Result<(), HubError> {
        let (devices, table) = (self.core.devices.as_ref(), TIMERS.raw());
        let (partition, key) = timer::locate(app, function, devices.partitions());
        let version = table.get(devices, partition, &key).await.map_err(hub_error)?.version;
        if version != 0 && self.is_gone(app, Some(function)).await? {
            table.write(devices, partition, &key, Condition::tag(version), None).await.map_err(hub_error)?;
        }
        Ok(())
    }

    async fn forget_dead_letters(&self, app: &str) -> Result<(), HubError> {
        let prefix = dead_letter_owner(app, "");
        let is_gone = || self.is_deleted(app);
        let mut work = Vec::new();
        for partition in self.core.all_partitions() {
            work.push(self.core.dead_letters.delete_dead_letters(&prefix, partition, &is_gone));
        }
        in_all(work).await
    }

    /// The functions of all retained versions, and whether every version could be read.
    async fn functions_ever(&self, app: &str, manifest: &Manifest) -> (BTreeSet<String>, bool) {
        let mut names = BTreeSet::new();
        let mut is_whole = true;
        for version in &manifest.versions {
            match self.store.read(app, version).await {
                Ok(stored) => names.extend(stored.functions().into_iter().map(|(metadata, _)| metadata.name)),
                Err(error) => {
                    is_whole = false;
                    tracing::warn!(app, %error, "the data of an old version can't be found for deletion");
                }
            }
        }
        (names, is_whole)
    }

    /// Waits until no node runs another revision of the app, because such a node would write new data. An empty
    /// `revision` waits until no node runs the app. Skips silent nodes, and gives up after a time (see invariant 3).
    async fn until_run(&self, app: &str, revision: &str) {
        let (limit, pause) = STOP_TIMEOUT_AND_POLL_INTERVAL;
        let give_up = Instant::now() + limit;
        let call = PeerCall::Numbers(app.to_owned());
        while Instant::now() < give_up {
            let answers = ask_all(&self.core, &call).await;
            let mut numbers = answers.iter().filter_map(|(_, answer)| match answer {
                Some(PeerAnswer::Numbers(numbers)) => Some(numbers),
                _ => None,
            });
            if numbers.all(|numbers| numbers.revision.is_empty() || numbers.revision == revision) {
                return;
            }
            sleep(pause).await;
        }
    }

    /// Removes the checkpoints of the app's groups that `is_gone` selects, unless a function of any app may read with them.
    async fn forget_groups(
        &self,
        app: &str,
        is_gone: &(impl Fn(&str) -> bool + Sync),
    ) -> Result<(), FunctionsError> {
        let claims = Mutex::new(Vec::<(PartitionId, String, u64)>::new());
        let found = &claims;
        let find = |partition: PartitionId| async move {
            for group in retry(REQUEST_RETRIES, move || self.core.hub.group_list(partition)).await? {
                if is_gone(&group) && !self.core.plain_groups.is_used_outside(app, &group) {
                    let epoch = self.core.hub.checkpoint_read(partition, &group).await?.epoch;
                    found.lock().push((partition, group, epoch));
                }
            }
            Ok::<_, HubError>(())
        };
        let listed = in_all(self.core.all_partitions().into_iter().map(find).collect()).await;
        let mut claims = std::mem::take(&mut *claims.lock());
        if claims.is_empty() {
            return Ok(listed?);
        }
        let groups: BTreeSet<String> = claims.iter().map(|(_, group, _)| group.clone()).collect();
        let unused = unused_groups(&self.core, &self.store, groups).await?;
        claims.retain(|(_, group, _)| unused.contains(group));
        let forget = |(partition, group, epoch): (PartitionId, String, u64)| async move {
            let commit = Commit::forget(&group, epoch);
            let answer = self.core.devices.ask(partition, Request::Commit(commit)).await?;
            answered(answer).map_err(|error| HubError::Invalid(error.to_string()))?;
            Ok::<_, HubError>(())
        };
        let forgotten = in_all(claims.into_iter().map(forget).collect()).await;
        Ok(listed.and(forgotten)?)
    }
}

/// Does the work of all partitions, also after a failure, and returns the first error.
async fn in_all<F: Future<Output = Result<(), HubError>>>(work: Vec<F>) -> Result<(), HubError> {
    let mut all = futures::stream::iter(work).buffer_unordered(PARTITIONS_AT_ONCE);
    let mut outcome = Ok(());
    while let Some(done) = all.next().await {
        outcome = outcome.and(done);
    }
    outcome
}

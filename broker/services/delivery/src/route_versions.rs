//! Records which version of the routes applies to which records of a partition.
//!
//! The leader keeps one [`History`] for each partition, which all endpoints share. It *seals* the records that were stored while
//! the known setting was confirmed. When the routes change, it stores them as a new version that starts after the sealed records.
//! A new leader seals all earlier records, because it doesn't know how far its predecessor has got.
//!
//! Invariants:
//! 1. The version of a sealed record never changes, so all endpoints evaluate it with the same routes.
//! 2. A version is stored before any record is evaluated with it, in the same entry as the twin paths that it reads.
//! 3. A version is deleted when retention has deleted its records, or when the history exceeds its size limit.
//!
//! Not here: the history of twins, which `fleetline_devices::twin_history` keeps.

pub(crate) mod index;
pub(crate) mod parsed;
pub(crate) mod reader;

use std::sync::Arc;
use std::time::Duration;

use fleetline_devices::{Condition, PutDocument, twin_history};
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::stream::{HubError, ReadFrom};
use fleetline_routes::Origin;
use fleetline_routes::setting::ROUTING;
use fleetline_runtime::documents::hub_error;
use fleetline_runtime::health::Outages;
use fleetline_runtime::leader::{leading_term, wait_for};
use fleetline_runtime::page::Page;
use fleetline_runtime::retry::Retry;
use fleetline_types::{Offset, PartitionId, Term};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use self::index::{INDEX, INDEX_KEY, Index, PART_BYTES, PARTS, Version};
use self::parsed::{ParsedRoutes, StoredRoutes};
use crate::guarded_write::write_guarded;
use crate::sparkplug_births::Births;

/// The least time between two looks at the end of the stream. A change of the setting takes longer.
const SEAL_INTERVAL: Duration = Duration::from_millis(2);
/// That time while the setting can't be confirmed.
const UNCONFIRMED_INTERVAL: Duration = Duration::from_millis(250);
/// The longest time that a read waits for records.
const IDLE_READ_TIMEOUT: Duration = Duration::from_secs(5);
/// How often versions are compared with the start of the stream.
const PRUNE_INTERVAL: Duration = Duration::from_secs(60);
const RETRY: Retry = Retry::backoff(Duration::from_millis(100), Duration::from_secs(2));

#[derive(Default)]
struct State {
    index: Arc<Index>,
    /// The version of the index's document; `None` if the document must be read.
    stored: Option<u64>,
    /// The first record that isn't sealed; `None` until the index was read.
    sealed: Option<Offset>,
    /// The routes of the version that was last added or compared.
    newest: Option<(Version, Arc<StoredRoutes>)>,
}

/// The versions of the routes in a partition that this node leads.
pub(crate) struct History {
    cluster: Arc<dyn Cluster>,
    devices: Arc<dyn DeviceHub>,
    parsed: Arc<ParsedRoutes>,
    pub(crate) partition: PartitionId,
    pub(crate) origin: Origin,
    pub(crate) term: Term,
    /// Only a topic partition has these.
    pub(crate) births: Option<Births>,
    state: Mutex<State>,
    /// Held while the index is read or written.
    updating: tokio::sync::Mutex<()>,
    /// Notified when the index lists other endpoints.
    pub(crate) changes: watch::Sender<()>,
}

impl History {
    pub(crate) fn new(
        cluster: Arc<dyn Cluster>,
        parsed: Arc<ParsedRoutes>,
        partition: PartitionId,
        origin: Origin,
        term: Term,
    ) -> Arc<History> {
        let (devices, state, updating) = (cluster.devices(), Mutex::default(), tokio::sync::Mutex::new(()));
        let births = (origin == Origin::Topics).then(|| Births::new(cluster.clone(), partition, term));
        Arc::new(History {
            cluster,
            devices,
            parsed,
            partition,
            origin,
            term,
            births,
            state,
            updating,
            changes: watch::Sender::new(()),
        })
    }

    /// The index as it was last read or written.
    pub(crate) fn index(&self) -> Arc<Index> {
        self.state.lock().index.clone()
    }

    /// Seals new records, also while all endpoints wait, and deletes the versions that have expired. Never returns.
    pub(crate) async fn run(&self, outages: &Outages) {
        let mut pruned_at = Instant::now();
        loop {
            let mut attempts = outages.attempts(self.partition);
            let mut retry = RETRY;
            while let Err(error) = self.step(&mut pruned_at).await {
                attempts.failed(error);
                retry.wait().await;
            }
        }
    }

    async fn step(&self, pruned_at: &mut Instant) -> Result<(), HubError> {
        self.seal(None).await?;
        let index = self.index();
        let hub = self.cluster.hub();
        if pruned_at.elapsed() >= PRUNE_INTERVAL && index.versions.len() > usize::from(index.is_read()) {
            let start = hub.resolve(self.partition, ReadFrom::Earliest).await?;
            if index.can_prune(start) {
                return self.update(Some(start)).await;
            }
            *pruned_at = Instant::now();
        }
        let is_changed = || (self.setting_version() > index.setting).then_some(());
        let changed = wait_for(&*self.cluster, is_changed);
        if !index.is_read() && index.versions.is_empty() {
            changed.await;
            return Ok(());
        }
        let sealed = self.state.lock().sealed.unwrap_or_default();
        let page = tokio::select! {
            biased;
            () = changed => return Ok(()),
            page = Page::read(&*hub, self.partition, sealed, 1, IDLE_READ_TIMEOUT) => page?,
        };
        let end = page.end;
        drop(page);
        let is_sealed = end <= sealed || self.confirm(end).await?;
        sleep(if is_sealed { SEAL_INTERVAL } else { UNCONFIRMED_INTERVAL }).await;
        Ok(())
    }

    fn setting_version(&self) -> u64 {
        self.cluster.setting(ROUTING.name).version
    }

    fn is_current(&self, state: &State) -> bool {
        state.stored.is_some() && self.setting_version() <= state.index.setting
    }

    /// Brings the index up to date. If the setting is confirmed, seals the records before `end`, which the caller has already
    /// seen in the log, and returns `true`.
    pub(crate) async fn confirm(&self, end: Offset) -> Result<bool, HubError> {
        let is_confirmed = self.devices.try_leased_settings().await.is_some();
        self.seal(is_confirmed.then_some(end)).await?;
        Ok(is_confirmed)
    }

    async fn seal(&self, end: Option<Offset>) -> Result<(), HubError> {
        while !self.try_seal(end) {
            self.update(None).await?;
        }
        Ok(())
    }

    /// The setting is read under the lock, so nothing is sealed after an update has seen a newer setting.
    fn try_seal(&self, end: Option<Offset>) -> bool {
        let mut state = self.state.lock();
        let is_current = self.is_current(&state);
        if is_current {
            state.sealed = state.sealed.max(end);
        }
        is_current
    }

    /// An index for the records before `end`.
    async fn index_for(&self, end: Offset) -> Result<Arc<Index>, HubError> {
        let is_sealed = {
            let state = self.state.lock();
            self.is_current(&state) && state.sealed >= Some(end)
        };
        if !is_sealed {
            self.confirm(end).await?;
        }
        Ok(self.index())
    }

    /// The index and the version of its document.
    async fn load(&self) -> Result<(Arc<Index>, u64), HubError> {
        let (stored, sealed) = {
            let state = self.state.lock();
            (state.stored, state.sealed)
        };
        if let Some(stored) = stored {
            return Ok((self.index(), stored));
        }
        let sealed = match sealed {
            Some(sealed) => sealed,
            None => self.cluster.hub().resolve(self.partition, ReadFrom::Latest).await?,
        };
        let read = INDEX.get(&*self.devices, self.partition, INDEX_KEY).await.map_err(hub_error)?;
        self.state.lock().sealed = Some(sealed);
        self.state.lock().newest = None;
        self.publish(read.value.unwrap_or_default(), read.version);
        Ok((self.index(), read.version))
    }

    fn publish(&self, index: Index, stored: u64) {
        let mut state = self.state.lock();
        if state.index.readers != index.readers {
            self.changes.send_replace(());
        }
        state.index = Arc::new(index);
        state.stored = Some(stored);
    }

    /// Adds the current setting to the history. With `start`, also deletes the versions that end before that record.
    async fn update(&self, start: Option<Offset>) -> Result<(), HubError> {
        let _updating = self.updating.lock().await;
        let (index, stored) = self.load().await?;
        let setting = self.parsed.setting(&*self.cluster)?;
        if setting.version <= index.setting && start.is_none() {
            return Ok(());
        }
        if setting.version < index.setting {
            return Err(HubError::Unavailable("the routes that the previous leader knew".to_owned()));
        }
        let routes = self.parsed.current(&setting, &self.origin);
        let encoded = &routes.stored.encoded;
        let last = index.versions.last().copied();
        let is_same = match last {
            Some(last) => self.read(last).await?.is_some_and(|known| Arc::ptr_eq(&known, &routes.stored)),
            None => false,
        };
        let number = last.map_or(1, |last| last.number + u64::from(!is_same));
        let mut next = Index::clone(&index);
        next.list_readers(&setting.routing, &self.origin, number);
        let mut writes = Vec::new();
        if next.is_read() && !is_same {
            let from = self.state.lock().sealed.unwrap_or_default().0;
            let version = Version { number, from, parts: encoded.len().div_ceil(PART_BYTES) };
            for (key, part) in version.keys().zip(encoded.chunks(PART_BYTES)) {
                writes.push(PARTS.operation(&key, Condition::upsert(), Some(&encoded.slice_ref(part))));
            }
            next.versions.push(version);
        }
        for key in next.prune(start.unwrap_or_default()).into_iter().flat_map(Version::keys) {
            writes.push(PARTS.operation(&key, Condition::upsert(), None));
        }
        if self.origin == Origin::Devices {
            next.watch_twins(&routes.twin_paths);
        }
        if next.twin_paths != index.twin_paths {
            writes.push(twin_history::watch(&next.twin_paths));
        }
        let is_changed = next != *index;
        next.setting = setting.version;
        let stored = if is_changed { self.write(&next, stored, writes).await? } else { stored };
        let newest = next.versions.last().filter(|newest| newest.number == number);
        self.state.lock().newest = newest.map(|newest| (*newest, routes.stored.clone()));
        self.publish(next, stored);
        Ok(())
    }

    /// Stores the index and `writes` in one entry, if its document has the version `stored`. Returns the new version.
    async fn write(&self, index: &Index, stored: u64, writes: Vec<PutDocument>) -> Result<u64, HubError> {
        if leading_term(&*self.devices, self.partition) != Some(self.term) {
            return Err(HubError::Unavailable("the leadership of the partition".to_owned()));
        }
        // If the write fails or is cancelled, only a read can tell its outcome.
        self.state.lock().stored = None;
        let condition = Condition::at_version(stored);
        let guard = INDEX.operation(INDEX_KEY, condition, (!index.versions.is_empty()).then_some(index));
        write_guarded(&*self.devices, self.partition, guard, writes).await
    }

    /// The stored routes of a version; `None` if it was deleted.
    async fn read(&self, version: Version) -> Result<Option<Arc<StoredRoutes>>, HubError> {
        let newest = self.state.lock().newest.clone();
        if let Some((_, routes)) = newest.filter(|(newest, _)| *newest == version) {
            return Ok(Some(routes));
        }
        let mut encoded = Vec::new();
        for key in version.keys() {
            let part = PARTS.get(&*self.devices, self.partition, &key).await.map_err(hub_error)?;
            let Some(part) = part.value else { return Ok(None) };
            encoded.extend_from_slice(&part);
        }
        Ok(Some(self.parsed.stored(encoded.into())))
    }
}

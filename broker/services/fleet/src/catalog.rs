//! A catalog holds the items of one feature, such as all jobs. Each item is a document in the catalog partition, and every
//! node has a copy of all items.
//!
//! Each change also writes the catalog's *head*, in the same log entry and on the condition of the head's version. So changes
//! are serializable, and a node needs one small read to see whether its copy is current. The head lists the latest changes, so
//! a node that is slightly behind reads only the changed items.
//!
//! Nodes poll the head without a read barrier, which doesn't wake a resting partition. A notification only shortens the wait.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fleetline_devices::{Condition, DeviceReply, GuardedBulk, Op};
use fleetline_hub::devices::hub::AskError;
use fleetline_hub::stream::HubError;
use fleetline_runtime::documents::Updated;
use fleetline_runtime::leader::{leading_term, supervise_on};
use fleetline_runtime::retry::retry;
use fleetline_runtime::{Codec, Table};
use fleetline_types::{PartitionId, Term};
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, watch};
use tokio::time::{sleep, timeout};

use crate::fleet::Fleet;
use crate::partition_pass::commit_guarded;

/// The head of each catalog, by its kind.
pub(crate) const HEADS: Table<Head> = Table::new("fleet/catalog/", Codec::json());

/// How many changes a head lists.
const RECENT_MAX: usize = 32;
/// How often a node polls the head of a catalog with items, and of an empty catalog.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const EMPTY_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// How often a change starts again because another node was faster.
const UPDATE_ATTEMPTS: u64 = 64;
/// How long a change waits for this node's earlier changes.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(60);
/// How often a write or a read is repeated to establish the outcome of a change.
const SETTLE_RETRIES: u32 = 3;

/// The stored state of a catalog as a whole.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Head {
    /// The number of changes so far.
    sequence: u64,
    /// The latest changes, the oldest first.
    recent: Vec<Change>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Change {
    id: String,
    /// A random number, by which the writer recognizes its change after a lost answer.
    writer: u64,
}

impl Head {
    /// The changes after a sequence number, if they are all listed.
    fn since(&self, sequence: u64) -> Option<&[Change]> {
        let count = usize::try_from(self.sequence.checked_sub(sequence)?).ok()?;
        self.recent.get(self.recent.len().checked_sub(count)?..)
    }

    fn followed_by(&self, change: Change) -> Head {
        let kept = &self.recent[self.recent.len().saturating_sub(RECENT_MAX - 1)..];
        Head { sequence: self.sequence + 1, recent: [kept, &[change]].concat() }
    }
}

/// A node's copy of a catalog.
#[derive(Debug)]
pub(crate) struct Snapshot<T> {
    /// False until the node has read the catalog for the first time.
    pub(crate) is_loaded: bool,
    /// Increases by 1 with each change.
    pub(crate) sequence: u64,
    /// The items by their IDs.
    pub(crate) items: BTreeMap<String, Arc<T>>,
}

/// The items of one kind.
pub(crate) struct Catalog<T> {
    fleet: Arc<Fleet>,
    kind: &'static str,
    table: Table<T>,
    snapshot: watch::Sender<Arc<Snapshot<T>>>,
    /// Keeps this node's changes from conflicting with each other.
    writing: Mutex<()>,
}

impl<T: Clone + PartialEq + Send + Sync + 'static> Catalog<T> {
    /// `kind` names the head, and `table` stores the items.
    pub(crate) fn new(fleet: &Arc<Fleet>, kind: &'static str, table: Table<T>) -> Arc<Catalog<T>> {
        let empty = Snapshot { is_loaded: false, sequence: 0, items: BTreeMap::new() };
        let snapshot = watch::Sender::new(Arc::new(empty));
        Arc::new(Catalog { fleet: fleet.clone(), kind, table, snapshot, writing: Mutex::new(()) })
    }

    /// This node's copy, which may be behind.
    pub(crate) fn current(&self) -> Arc<Snapshot<T>> {
        self.snapshot.borrow().clone()
    }

    /// Follows this node's copy.
    pub(crate) fn watch(&self) -> watch::Receiver<Arc<Snapshot<T>>> {
        self.snapshot.subscribe()
    }

    /// Keeps this node's copy current. Never returns.
    pub(crate) async fn follow(&self) {
        let mut notifications = self.fleet.catalog_changes.subscribe();
        loop {
            notifications.mark_unchanged();
            let polled = self.poll().await;
            if let Err(error) = &polled {
                tracing::debug!(catalog = self.kind, %error, "the catalog can't be read");
            }
            let is_empty = polled.is_ok() && self.current().items.is_empty();
            let interval = if is_empty { EMPTY_POLL_INTERVAL } else { POLL_INTERVAL };
            drop(timeout(interval, notifications.changed()).await);
        }
    }

    async fn poll(&self) -> Result<(), AskError> {
        let known = self.current();
        if known.is_loaded {
            let partition = self.fleet.catalog_partition();
            let head = HEADS.get_unconfirmed(&*self.fleet.devices, partition, self.kind).await?;
            if head.value.is_none_or(|head| head.sequence <= known.sequence) {
                return Ok(());
            }
        }
        self.read().await.map(drop)
    }

    /// A copy with every change that was acknowledged before this call. It also becomes this node's copy.
    pub(crate) async fn read(&self) -> Result<Arc<Snapshot<T>>, AskError> {
        let (_, head) = self.read_head().await?;
        self.catch_up(&head).await
    }

    /// The head, and the version of its document.
    async fn read_head(&self) -> Result<(u64, Head), AskError> {
        let stored = HEADS.get(&*self.fleet.devices, self.fleet.catalog_partition(), self.kind).await?;
        Ok((stored.version, stored.value.unwrap_or_default()))
    }

    /// A copy that is at least as new as `head`.
    async fn catch_up(&self, head: &Head) -> Result<Arc<Snapshot<T>>, AskError> {
        let known = self.current();
        if known.is_loaded && known.sequence >= head.sequence {
            return Ok(known);
        }
        let devices = &*self.fleet.devices;
        let partition = self.fleet.catalog_partition();
        let mut items = BTreeMap::new();
        if let Some(changes) = head.since(known.sequence) {
            items.clone_from(&known.items);
            let ids: BTreeSet<&String> = changes.iter().map(|change| &change.id).collect();
            for id in ids {
                set(&mut items, id, self.table.get(devices, partition, id).await?.value);
            }
        } else {
            for entry in self.table.scan(devices, partition, "").all().await? {
                items.insert(entry.key, Arc::new(entry.value));
            }
        }
        Ok(self.publish(head.sequence, items))
    }

    /// Replaces this node's copy, unless it is newer already. Returns the newer copy.
    fn publish(&self, sequence: u64, items: BTreeMap<String, Arc<T>>) -> Arc<Snapshot<T>> {
        self.snapshot.send_if_modified(|known| {
            let is_newer = !known.is_loaded || sequence > known.sequence;
            if is_newer {
                *known = Arc::new(Snapshot { is_loaded: true, sequence, items });
            }
            is_newer
        });
        self.current()
    }

    /// Changes one item. `None` means no item, in both directions. The change is stored only if no item of the snapshot has
    /// changed in the meantime. Otherwise `change` runs again.
    pub(crate) async fn update<E: From<AskError>>(
        &self,
        id: &str,
        mut change: impl FnMut(Option<&T>, &Snapshot<T>) -> Result<Option<T>, E>,
    ) -> Result<Updated<T>, E> {
        let _writing = timeout(QUEUE_TIMEOUT, self.writing.lock()).await.map_err(|_| self.busy())?;
        for attempt in 0..UPDATE_ATTEMPTS {
            let (version, head) = self.read_head().await?;
            let snapshot = self.catch_up(&head).await?;
            let before = snapshot.items.get(id).map(|item| T::clone(item));
            let after = change(before.as_ref(), &snapshot)?;
            if after == before {
                return Ok(Updated { before, after });
            }
            if self.write(version, &head, id, after.as_ref(), before.is_none()).await? {
                let mut items = snapshot.items.clone();
                set(&mut items, id, after.clone());
                self.publish(head.sequence + 1, items);
                self.fleet.notify_others();
                return Ok(Updated { before, after });
            }
            sleep(Duration::from_millis(self.fleet.new_number() % (5 * attempt + 5))).await;
        }
        Err(self.busy().into())
    }

    /// Stores an item if the head still has this version. Returns whether it has done so.
    async fn write(
        &self,
        version: u64,
        head: &Head,
        id: &str,
        item: Option<&T>,
        is_new: bool,
    ) -> Result<bool, AskError> {
        let change = Change { id: id.to_owned(), writer: self.fleet.new_number() };
        let next = head.followed_by(change.clone());
        let guard = Op::PutDocument(HEADS.operation(self.kind, Condition::at_version(version), Some(&next)));
        let item = self.table.operation(id, Condition::upsert(), item);
        let bulk = GuardedBulk::new(guard, [Op::PutDocument(item)]);
        let partition = self.fleet.catalog_partition();
        let send = || commit_guarded(&self.fleet, partition, bulk.clone());
        let outcome = |mut replies: Vec<DeviceReply>| {
            let refusal = replies.pop().and_then(|reply| reply.error);
            refusal.map_or(Ok(true), |refusal| Err(AskError::Refused(refusal)))
        };
        match send().await {
            Ok(replies) => return replies.map_or(Ok(false), outcome),
            Err(AskError::Hub(error)) if !error.is_definite() => {}
            Err(error) => return Err(error),
        }
        // After any answer to a repetition, the head has moved on, so the lost attempt can't arrive later.
        let unknown = || HubError::Unknown(format!("the {} {id:?} may have been changed", self.kind));
        if let Some(replies) = retry(SETTLE_RETRIES, send).await.map_err(|_| unknown())? {
            return outcome(replies);
        }
        // A full partition advances the head but refuses a new item. The item is read first, so the head lists all its writers.
        let read_item = || self.table.get(&*self.fleet.devices, partition, id);
        let exists = retry(SETTLE_RETRIES, read_item).await.map_err(|_| unknown())?.value.is_some();
        let (_, now) = retry(SETTLE_RETRIES, || self.read_head()).await.map_err(|_| unknown())?;
        let listed = now.since(head.sequence).ok_or_else(unknown)?;
        if listed.first() != Some(&change) {
            return Ok(false);
        }
        if is_new && listed.iter().skip(1).any(|later| later.id == id) {
            return Err(unknown().into());
        }
        Ok(exists || !is_new)
    }

    fn busy(&self) -> AskError {
        let reason = format!("too many requests change the {} catalog at the same time", self.kind);
        HubError::Busy { reason, retry_after_ms: 1000 }.into()
    }

    /// Keeps one task running for each entry of `wanted`, in each partition of devices that this node leads. A task is replaced
    /// when its value or the term changes. A task that returns isn't started again. Never returns.
    pub(crate) async fn on_each_partition<K, V, F>(
        &self,
        wanted: impl FnMut(&Snapshot<T>) -> BTreeMap<K, V>,
        task: impl FnMut(PartitionId, Term, &K, &V) -> F,
    ) where
        K: Ord + Clone,
        V: PartialEq + Clone,
        F: Future<Output = ()> + Send + 'static,
    {
        self.on_partitions(self.fleet.partitions().collect(), wanted, task).await;
    }

    /// Like [`Catalog::on_each_partition`], for the catalog partition only.
    pub(crate) async fn on_leader<K, V, F>(
        &self,
        wanted: impl FnMut(&Snapshot<T>) -> BTreeMap<K, V>,
        mut task: impl FnMut(&K, &V) -> F,
    ) where
        K: Ord + Clone,
        V: PartialEq + Clone,
        F: Future<Output = ()> + Send + 'static,
    {
        self.on_partitions(vec![self.fleet.catalog_partition()], wanted, |_, _, key, value| task(key, value))
            .await;
    }

    async fn on_partitions<K, V, F>(
        &self,
        partitions: Vec<PartitionId>,
        mut wanted: impl FnMut(&Snapshot<T>) -> BTreeMap<K, V>,
        mut task: impl FnMut(PartitionId, Term, &K, &V) -> F,
    ) where
        K: Ord + Clone,
        V: PartialEq + Clone,
        F: Future<Output = ()> + Send + 'static,
    {
        let entries = || {
            let snapshot = self.current();
            let wanted = if snapshot.is_loaded { wanted(&snapshot) } else { BTreeMap::new() };
            let mut entries = BTreeMap::new();
            for &partition in &partitions {
                let Some(term) = leading_term(&*self.fleet.devices, partition) else { continue };
                entries.extend(
                    wanted.iter().map(|(key, value)| ((partition, key.clone()), (term, value.clone()))),
                );
            }
            entries
        };
        let start = |key: &(PartitionId, K), value: &(Term, V)| task(key.0, value.0, &key.1, &value.1);
        supervise_on(&*self.fleet.cluster, self.watch(), entries, start).await;
    }
}

fn set<T>(items: &mut BTreeMap<String, Arc<T>>, id: &str, item: Option<T>) {
    match item {
        Some(item) => items.insert(id.to_owned(), Arc::new(item)),
        None => items.remove(id),
    };
}

#[cfg(test)]
mod tests;

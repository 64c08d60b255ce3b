//! Finds the Sparkplug birth message that applies to a record, for routes with `decode: sparkplug`.
//!
//! The births and the data of an edge node are in one topic partition, in order. Its leader follows that log apart from all
//! endpoints (`recorder`), and stores what each birth message declares (`stored`). A test of routes records nothing (`trial`).
//!
//! Invariants:
//! 1. A record gets the latest birth message before it, however late and on whichever node it is evaluated.
//! 2. If that birth message isn't known, the record gets none. It never gets an earlier or a later one. Nor does
//!    it get a birth message whose successor a restore or a recovery may have lost (`losses`).
//! 3. A lookup waits until the earlier birth messages are stored, so its result doesn't depend on a leader's memory.
//!
//! Not here: the payloads (`protocol/routes`).

pub(crate) mod losses;
mod recorder;
pub(crate) mod stored;
mod trial;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::stream::HubError;
use fleetline_routes::{Birth, Message, Rules};
use fleetline_runtime::health::Outages;
use fleetline_runtime::retry::Retry;
use fleetline_topics::sparkplug::birth_topic;
use fleetline_types::{Offset, PartitionId, Term};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;

use self::losses::Losses;
use self::recorder::{Recorder, has_route, wait_until_needed};
use self::stored::{Sender, digest};
pub(crate) use self::trial::TrialBirths;

/// How long a lookup waits for the recorder. Its caller then releases its records, and tries again.
const WAIT: Duration = Duration::from_secs(5);
/// The stored size of the birth messages that a [`Cache`] keeps.
const CACHE_BYTES_MAX: usize = 2 << 20;
const RETRY: Retry = Retry::backoff(Duration::from_millis(100), Duration::from_secs(2));

/// Where a selection gets its birth messages.
#[derive(Clone, Copy)]
pub(crate) enum BirthSource<'a> {
    /// The partition has no MQTT topics, or the selection has no reader.
    Unavailable,
    Recorded(&'a Births),
    Trial(&'a TrialBirths),
}

impl BirthSource<'_> {
    /// Must get the messages of a partition in order. It may get them again.
    pub(crate) fn observe(self, message: &Message) {
        if let BirthSource::Trial(trial) = self {
            trial.observe(message);
        }
    }

    /// Like [`BirthSource::find`], if a route reads the message as a Sparkplug payload.
    pub(crate) async fn needed_by(
        self,
        rules: &Rules,
        message: &Message,
    ) -> Result<Option<Arc<Birth>>, HubError> {
        if rules.needs_birth(message) { self.find(message).await } else { Ok(None) }
    }

    /// The birth message that applies to a message, if it has one and that is known.
    pub(crate) async fn find(self, message: &Message) -> Result<Option<Arc<Birth>>, HubError> {
        let Some(topic) = message.topic().and_then(birth_topic) else { return Ok(None) };
        match self {
            BirthSource::Unavailable => Err(not_recorded()),
            BirthSource::Recorded(births) => births.find(&topic, message.offset).await,
            BirthSource::Trial(trial) => trial.find(&topic, message).await,
        }
    }
}

fn not_recorded() -> HubError {
    HubError::Unavailable("the Sparkplug birth messages of the partition".to_owned())
}

/// The recorded birth messages of a topic partition that this node leads.
pub(crate) struct Births {
    cluster: Arc<dyn Cluster>,
    devices: Arc<dyn DeviceHub>,
    partition: PartitionId,
    term: Term,
    /// The stored senders, by their keys.
    senders: Mutex<BTreeMap<String, Sender>>,
    /// Read together with `senders`.
    losses: Mutex<Losses>,
    /// `senders` has all birth messages before this record. It is `None` while nothing is recorded.
    recorded: watch::Sender<Option<Offset>>,
    /// Whether a lookup has had to wait. A backlog can need birth messages after its route was deleted.
    is_demanded: watch::Sender<bool>,
    /// By the digests of their stored forms, so that devices of one model share an entry.
    cache: Mutex<Cache>,
}

impl Births {
    pub(crate) fn new(cluster: Arc<dyn Cluster>, partition: PartitionId, term: Term) -> Births {
        Births {
            devices: cluster.devices(),
            cluster,
            partition,
            term,
            senders: Mutex::default(),
            losses: Mutex::default(),
            recorded: watch::Sender::new(None),
            is_demanded: watch::Sender::new(false),
            cache: Mutex::default(),
        }
    }

    /// Records birth messages while a route or a backlog needs them, and deletes them afterwards. Never returns.
    pub(crate) async fn run(&self, outages: &Outages) {
        let mut recorder = None;
        loop {
            let mut attempts = outages.attempts(self.partition);
            let mut retry = RETRY;
            while let Err(error) = self.step(&mut recorder).await {
                if has_route(self) {
                    attempts.failed(error);
                }
                retry.wait().await;
            }
            drop(attempts);
            if recorder.is_none() {
                wait_until_needed(self).await;
            }
            tokio::task::yield_now().await;
        }
    }

    /// After an error, `slot` is empty: only a read can tell the outcome of a write.
    async fn step<'a>(&'a self, slot: &mut Option<Recorder<'a>>) -> Result<(), HubError> {
        *slot = match slot.take() {
            Some(recorder) => recorder.step().await?,
            None => Recorder::start(self).await?,
        };
        Ok(())
    }

    async fn find(&self, topic: &str, offset: Offset) -> Result<Option<Arc<Birth>>, HubError> {
        self.wait_for(offset).await?;
        let key = digest(topic.as_bytes());
        let version = self.senders.lock().get(&key).and_then(|sender| sender.at(offset).cloned());
        let Some(version) = version else { return Ok(None) };
        if self.losses.lock().outdate(version.from, offset) {
            return Ok(Some(Arc::new(Birth::outdated())));
        }
        let cached = self.cache.lock().get(&version.digest);
        if let Some(birth) = cached {
            return Ok(birth);
        }
        let birth = version.read(&*self.devices, self.partition, &key).await?;
        if birth.is_some() {
            self.cache.lock().insert(version.digest, birth.clone(), version.bytes);
        }
        Ok(birth)
    }

    async fn wait_for(&self, offset: Offset) -> Result<(), HubError> {
        let covers = move |recorded: &Option<Offset>| *recorded >= Some(offset);
        if covers(&self.recorded.borrow()) {
            return Ok(());
        }
        self.is_demanded.send_replace(true);
        let mut recorded = self.recorded.subscribe();
        let is_covered = async { recorded.wait_for(covers).await.is_ok() };
        if timeout(WAIT, is_covered).await == Ok(true) { Ok(()) } else { Err(not_recorded()) }
    }
}

/// Parsed birth messages with their sizes. `None` stands for a birth message that isn't known.
#[derive(Default)]
struct Cache<T = Option<Arc<Birth>>> {
    entries: BTreeMap<String, (T, usize)>,
    bytes: usize,
}

impl<T: Clone> Cache<T> {
    fn get(&self, key: &str) -> Option<T> {
        self.entries.get(key).map(|(birth, _)| birth.clone())
    }

    /// The keys are hashes, so it removes arbitrary entries. That suits senders that report in turn better than removing the oldest.
    fn insert(&mut self, key: String, birth: T, bytes: usize) {
        self.bytes -= self.entries.remove(&key).map_or(0, |(_, bytes)| bytes);
        while self.bytes + bytes > CACHE_BYTES_MAX
            && let Some((_, (_, removed))) = self.entries.pop_first()
        {
            self.bytes -= removed;
        }
        self.bytes += bytes;
        self.entries.insert(key, (birth, bytes));
    }
}

//! [`Recorder`], which follows the log of a topic partition and stores its Sparkplug birth messages.
//!
//! Invariants:
//! 1. Reading a record again changes nothing, so the position is saved only now and then.
//! 2. Records that it has missed may have been birth messages. After them, only the broker's retained copies are believed,
//!    unless a later birth message was recorded. A birth message that a bridge imports has no copy.
//! 3. A version is deleted when retention has deleted its records. The latest version stays while a route decodes Sparkplug.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use fleetline_devices::{Condition, PutDocument};
use fleetline_hub::log_limit::LogLimit;
use fleetline_hub::stream::{HubError, ReadFrom};
use fleetline_routes::Birth;
use fleetline_routes::setting::{Decode, ROUTING};
use fleetline_runtime::documents::hub_error;
use fleetline_runtime::leader::{leading_term, wait_for};
use fleetline_runtime::page::Page;
use fleetline_topics::message::of_document;
use fleetline_topics::sparkplug::CERTIFICATES;
use fleetline_types::Offset;
use metrics::counter;
use tokio::time::Instant;

use super::Births;
use super::losses::Losses;
use super::stored::{
    PART_BYTES, PARTS, POSITION, POSITION_KEY, RETAINED_MESSAGES, SENDERS, Sender, Version, birth_in, digest,
};
use crate::guarded_write::write_guarded;

static LOG: LogLimit = LogLimit::new();

const READ_BYTES: u64 = 256 << 10;
/// The longest time that a read waits for records.
const IDLE_READ_TIMEOUT: Duration = Duration::from_secs(5);
const SAVE_INTERVAL: Duration = Duration::from_secs(10);
/// How often versions are compared with the start of the log.
const PRUNE_INTERVAL: Duration = Duration::from_secs(60);
/// The stored form of one birth message, and those of a whole partition.
const BIRTH_BYTES_MAX: usize = 1 << 20;
const PARTITION_BYTES_MAX: usize = 64 << 20;
/// The senders of a partition.
const SENDERS_MAX: usize = 50_000;
/// The versions of a sender. A further version replaces the oldest.
const VERSIONS_MAX: usize = 64;

pub(super) struct Recorder<'a> {
    births: &'a Births,
    next: Offset,
    /// The value and the version of the position's document.
    saved: Option<Offset>,
    guard: u64,
    saved_at: Instant,
    pruned_at: Instant,
    /// The records from this offset on were stored while no route decoded Sparkplug.
    needed_until: Offset,
    /// The size of all stored versions.
    bytes: usize,
}

pub(super) fn has_route(births: &Births) -> bool {
    let settings = births.devices.settings();
    settings.get(&ROUTING).routes.iter().any(|route| route.decode == Some(Decode::Sparkplug))
}

/// Waits until a route or a lookup needs birth messages.
pub(super) async fn wait_until_needed(births: &Births) {
    let mut is_demanded = births.is_demanded.subscribe();
    tokio::select! {
        biased;
        () = wait_for(&*births.cluster, || has_route(births).then_some(())) => {}
        _ = async { is_demanded.wait_for(|is_demanded| *is_demanded).await.is_ok() } => {}
    }
}

impl<'a> Recorder<'a> {
    /// Continues at the stored position. Returns `None` if there is none, and nothing needs birth messages.
    pub(super) async fn start(births: &'a Births) -> Result<Option<Recorder<'a>>, HubError> {
        let (devices, partition) = (&*births.devices, births.partition);
        let position = POSITION.get(devices, partition, POSITION_KEY).await.map_err(hub_error)?;
        if position.value.is_none() && !has_route(births) && !*births.is_demanded.borrow() {
            births.recorded.send_replace(None);
            return Ok(None);
        }
        let entries = SENDERS.scan(devices, partition, "").all().await.map_err(hub_error)?;
        let senders: BTreeMap<_, _> = entries.into_iter().map(|entry| (entry.key, entry.value)).collect();
        let bytes = senders.values().flat_map(|sender| &sender.versions).map(|version| version.bytes).sum();
        let needed_until = births.cluster.hub().resolve(partition, ReadFrom::Latest).await?;
        let losses = Losses::read(devices, partition).await?;
        let (saved, now) = (position.value.map(Offset), Instant::now());
        *births.senders.lock() = senders;
        *births.losses.lock() = losses;
        births.recorded.send_replace(saved);
        Ok(Some(Recorder {
            births,
            next: saved.unwrap_or_default(),
            saved,
            guard: position.version,
            saved_at: now,
            pruned_at: now,
            needed_until,
            bytes,
        }))
    }

    /// Reads one page. Returns `None` after it has deleted all documents, because nothing needs them.
    pub(super) async fn step(mut self) -> Result<Option<Recorder<'a>>, HubError> {
        let (births, hub) = (self.births, self.births.cluster.hub());
        let page = Page::read(&*hub, births.partition, self.next, READ_BYTES, IDLE_READ_TIMEOUT).await?;
        if page.skipped > 0 {
            self.restart_at(page.first).await?;
        }
        let mut found = Vec::new();
        for record in page.records() {
            if let Some(topic) = birth_in(&record.view) {
                found.push((topic.to_owned(), Offset(record.offset.0 + 1), record.view.body.clone()));
            }
        }
        for (topic, from, payload) in found {
            self.record(&topic, from, &payload).await?;
            // A page can hold hundreds of compressed birth messages, and each can take milliseconds.
            tokio::task::yield_now().await;
        }
        self.next = page.next;
        births.recorded.send_replace(Some(self.next));
        let is_needed = births.is_demanded.send_replace(false) || has_route(births);
        if is_needed {
            self.needed_until = page.end;
        }
        if self.saved != Some(self.next) && self.saved_at.elapsed() >= SAVE_INTERVAL {
            self.write(Some(self.next), Vec::new()).await?;
        }
        if self.pruned_at.elapsed() >= PRUNE_INTERVAL {
            self.pruned_at = Instant::now();
            let start = hub.resolve(births.partition, ReadFrom::Earliest).await?;
            if !is_needed
                && start >= self.needed_until
                && births.devices.try_leased_settings().await.is_some()
                && !has_route(births)
            {
                return self.delete_all().await.map(|()| None);
            }
            self.prune(|sender| sender.has_expired_version(start)).await?;
        }
        Ok(Some(self))
    }

    /// Continues after records that are gone.
    async fn restart_at(&mut self, first: Offset) -> Result<(), HubError> {
        let births = self.births;
        let mut doubtful: BTreeSet<String> = births.senders.lock().keys().cloned().collect();
        let mut scan = RETAINED_MESSAGES.scan(&*births.devices, births.partition, CERTIFICATES);
        while let Some(entries) = scan.next_page().await.map_err(hub_error)? {
            for entry in entries {
                let Some(copy) = of_document(&entry.value).filter(|copy| copy.offset < first) else {
                    continue;
                };
                let Some(topic) = birth_in(copy.record()) else { continue };
                if births.losses.lock().outdate(copy.offset.0 + 1, first) {
                    continue;
                }
                let key = digest(topic.as_bytes());
                if let Some(last) = self.sender(&key).versions.pop() {
                    if last.from > copy.offset.0 + 1 && !last.is_declared_by(copy.payload()) {
                        continue;
                    }
                    let unknown_from = self.unknown_from(&last);
                    if unknown_from.0 <= copy.offset.0 + 1 && unknown_from < first {
                        self.add_version(&key, unknown_from, Bytes::new()).await?;
                    }
                }
                doubtful.remove(&key);
                self.record(topic, first, copy.payload()).await?;
            }
        }
        for key in doubtful {
            let from = self.sender(&key).versions.last().map_or(first, |last| self.unknown_from(last));
            self.add_version(&key, from.min(first), Bytes::new()).await?;
        }
        Ok(())
    }

    /// The first record to which a missed successor of `last` can apply. An endpoint may have read it before it was gone.
    fn unknown_from(&self, last: &Version) -> Offset {
        Offset(self.next.0.max(last.from) + 1)
    }

    /// A birth message that can't be stored still ends the previous version.
    async fn record(&mut self, topic: &str, from: Offset, payload: &Bytes) -> Result<(), HubError> {
        let key = digest(topic.as_bytes());
        let sender = self.sender(&key);
        let last = sender.versions.last();
        if last.is_some_and(|last| last.from >= from.0) {
            return Ok(());
        }
        let has_room = last.is_some() || self.births.senders.lock().len() < SENDERS_MAX;
        let refusal = match Birth::of_payload(payload).map(|birth| birth.encode()) {
            Ok(encoded) if last.is_some_and(|last| self.continues(last, &digest(&encoded), from)) => {
                return Ok(());
            }
            Ok(encoded) if encoded.len() > BIRTH_BYTES_MAX => {
                format!("the names of its metrics take more than {BIRTH_BYTES_MAX} bytes")
            }
            Ok(encoded) if !has_room || self.bytes + encoded.len() > PARTITION_BYTES_MAX => {
                format!(
                    "the partition has {SENDERS_MAX} senders or {PARTITION_BYTES_MAX} bytes of birth messages"
                )
            }
            Ok(encoded) => {
                self.add_version(&key, from, encoded).await?;
                counter!("fleetline_routing_births_stored_total").increment(1);
                return Ok(());
            }
            Err(reason) => reason,
        };
        counter!("fleetline_routing_births_refused_total").increment(1);
        if let Some(suppressed) = LOG.allow(self.births.partition.0) {
            tracing::warn!(?topic, reason = %refusal, suppressed, "a Sparkplug birth message can't be recorded");
        }
        if last.is_some() { self.add_version(&key, from, Bytes::new()).await } else { Ok(()) }
    }

    /// Whether `last` has the metrics with this digest, and still applies at `from`.
    fn continues(&self, last: &Version, digest: &str, from: Offset) -> bool {
        last.digest == digest && !self.births.losses.lock().outdate(last.from, from)
    }

    fn sender(&self, key: &str) -> Sender {
        self.births.senders.lock().get(key).cloned().unwrap_or_default()
    }

    /// Empty bytes mean that the metrics aren't known.
    async fn add_version(&mut self, key: &str, from: Offset, encoded: Bytes) -> Result<(), HubError> {
        let (mut sender, digest) = (self.sender(key), digest(&encoded));
        let number = match sender.versions.last() {
            Some(last) if last.from >= from.0 || self.continues(last, &digest, from) => return Ok(()),
            last => last.map_or(1, |last| last.number + 1),
        };
        let version = Version { number, from: from.0, bytes: encoded.len(), digest };
        let mut writes = Vec::new();
        for (key, part) in version.keys(key).iter().zip(encoded.chunks(PART_BYTES)) {
            writes.push(PARTS.operation(key, Condition::upsert(), Some(&encoded.slice_ref(part))));
        }
        self.bytes += version.bytes;
        sender.versions.push(version);
        if sender.versions.len() > VERSIONS_MAX {
            writes.extend(self.remove_oldest(key, &mut sender));
        }
        self.store(key, sender, writes).await
    }

    /// Returns the deletions of the version's documents.
    fn remove_oldest(&mut self, key: &str, sender: &mut Sender) -> Vec<PutDocument> {
        let oldest = sender.versions.remove(0);
        self.bytes -= oldest.bytes;
        oldest.keys(key).iter().map(|key| PARTS.operation(key, Condition::upsert(), None)).collect()
    }

    /// Deletes the oldest version of each sender while `is_expired` holds.
    async fn prune(&mut self, is_expired: impl Fn(&Sender) -> bool) -> Result<(), HubError> {
        let keys: Vec<String> = {
            let senders = self.births.senders.lock();
            senders.iter().filter(|(_, sender)| is_expired(sender)).map(|(key, _)| key.clone()).collect()
        };
        for key in keys {
            let mut sender = self.sender(&key);
            while !sender.versions.is_empty() && is_expired(&sender) {
                let deletions = self.remove_oldest(&key, &mut sender);
                self.store(&key, sender.clone(), deletions).await?;
            }
        }
        Ok(())
    }

    async fn delete_all(&mut self) -> Result<(), HubError> {
        self.births.recorded.send_replace(None);
        // If this is interrupted, the next recorder starts from the retained copies.
        self.next = Offset(0);
        self.prune(|_| true).await?;
        self.write(None, Vec::new()).await
    }

    /// Stores a sender and `writes` in one entry. A sender without versions is deleted.
    async fn store(
        &mut self,
        key: &str,
        sender: Sender,
        mut writes: Vec<PutDocument>,
    ) -> Result<(), HubError> {
        let is_kept = !sender.versions.is_empty();
        writes.push(SENDERS.operation(key, Condition::upsert(), is_kept.then_some(&sender)));
        self.write(Some(self.next), writes).await?;
        let mut senders = self.births.senders.lock();
        if is_kept {
            senders.insert(key.to_owned(), sender);
        } else {
            senders.remove(key);
        }
        Ok(())
    }

    /// Stores the position and `writes` in one entry, unless another recorder has written since.
    async fn write(&mut self, position: Option<Offset>, writes: Vec<PutDocument>) -> Result<(), HubError> {
        let births = self.births;
        if leading_term(&*births.devices, births.partition) != Some(births.term) {
            return Err(HubError::Unavailable("the leadership of the partition".to_owned()));
        }
        let value = position.map(|position| position.0);
        let guard = POSITION.operation(POSITION_KEY, Condition::at_version(self.guard), value.as_ref());
        self.guard = write_guarded(&*births.devices, births.partition, guard, writes).await?;
        (self.saved, self.saved_at) = (position, Instant::now());
        Ok(())
    }
}

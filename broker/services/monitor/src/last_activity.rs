//! [`Activity`], the times of the last messages that a monitor has read, and the order in which they are stored.
//!
//! Invariant: each sender is in exactly one queue. It is forgotten only after its time is stored, so the later of the stored time
//! and the time here is exact.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use fleetline_devices::level_limits::BULK_MAX;
use fleetline_devices::{ActivityTime, DeviceKey};
use fleetline_types::Offset;
use tokio::time::Instant;

use crate::sources::Sent;

/// The time between two commands that store times.
const STORE_INTERVAL: Duration = Duration::from_secs(5);
/// A monitor's ticks are late by varying times. That mustn't postpone a command by a whole tick.
const TICK_JITTER: Duration = Duration::from_millis(100);
/// A sender's time is stored at most once in this time.
const SENDER_INTERVAL: Duration = Duration::from_secs(60);

/// The estimated memory of a sender with a typical name, and of its place in a queue.
const SENDER_BYTES: usize = 128;

#[derive(Debug, PartialEq, Eq)]
struct Sender {
    last_ms: u64,
    /// The offset of its last message, unless that time is stored.
    unstored: Option<Offset>,
}

#[derive(Default)]
pub(crate) struct Activity {
    /// By the ID of the device, which is followed by a slash and the ID of the module for a module.
    senders: HashMap<Arc<str>, Sender>,
    /// The senders whose times may be stored, in the order of their arrival.
    waiting: VecDeque<Arc<str>>,
    /// The senders whose times were stored recently, each with the end of its pause.
    pausing: VecDeque<(Instant, Arc<str>)>,
    next_store: Option<Instant>,
    /// A reused buffer for a module's name.
    module_name: String,
}

impl Activity {
    /// A module's message also counts for its device. The messages of one batch may come in any order.
    pub(crate) fn note(&mut self, sent: &Sent) {
        let (at_ms, offset) = (sent.message.enqueued.0, sent.message.offset);
        self.note_sender(sent.device(), at_ms, offset);
        if let Some(module) = sent.module() {
            let mut name = std::mem::take(&mut self.module_name);
            name.clear();
            name.extend([sent.device(), "/", module]);
            self.note_sender(&name, at_ms, offset);
            self.module_name = name;
        }
    }

    fn note_sender(&mut self, name: &str, last_ms: u64, offset: Offset) {
        let sender = Sender { last_ms, unstored: Some(offset) };
        if let Some(known) = self.senders.get_mut(name) {
            *known = Sender { last_ms, unstored: known.unstored.max(sender.unstored) };
        } else {
            let name: Arc<str> = name.into();
            self.waiting.push_back(name.clone());
            self.senders.insert(name, sender);
        }
    }

    /// The time of a device's last message, or 0 if the stored time is exact.
    pub(crate) fn last_ms(&self, device: &str) -> u64 {
        self.senders.get(device).map_or(0, |sender| sender.last_ms)
    }

    /// The estimated memory.
    pub(crate) fn bytes(&self) -> usize {
        self.senders.len() * SENDER_BYTES
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.senders.is_empty()
    }

    /// The offset from which a new monitor must read to recover all times.
    pub(crate) fn first_unstored(&self) -> Option<Offset> {
        self.senders.values().filter_map(|sender| sender.unstored).min()
    }

    /// The times to store now. They count as stored, so the monitor must be reloaded if that fails.
    pub(crate) fn take_due(&mut self, now: Instant) -> Vec<ActivityTime> {
        while self.pausing.front().is_some_and(|(end, _)| *end <= now) {
            let Some((_, name)) = self.pausing.pop_front() else { break };
            if self.senders.get(&name).is_some_and(|sender| sender.unstored.is_some()) {
                self.waiting.push_back(name);
            } else {
                self.senders.remove(&name);
            }
        }
        let mut times = Vec::new();
        if self.waiting.is_empty() || self.next_store.is_some_and(|next| now < next) {
            return times;
        }
        self.next_store = Some(now + STORE_INTERVAL - TICK_JITTER);
        for name in self.waiting.drain(..self.waiting.len().min(BULK_MAX)) {
            let Some(sender) = self.senders.get_mut(&name) else { continue };
            sender.unstored = None;
            let (device, module) = name.split_once('/').unwrap_or((&*name, ""));
            times.push(ActivityTime { key: DeviceKey::module(device, module), message_ms: sender.last_ms });
            self.pausing.push_back((now + SENDER_INTERVAL, name));
        }
        times
    }
}

#[cfg(test)]
mod tests {
    use fleetline_batch::{BatchBuilder, Compression, Producer, RecordRef};
    use fleetline_hub::stream::StoredBatch;
    use fleetline_iothub::bag::SystemProperty::{
        self, ConnectionAuthMethod, ConnectionDeviceId, ConnectionModuleId, MessageSource,
    };
    use fleetline_runtime::page::Page;
    use fleetline_types::{Gaps, PartitionId, TimestampMs};

    use super::*;
    use crate::sources::{last_messages, messages};
    use crate::tests::model::Random;

    const STAMPS: [&[(SystemProperty, &str)]; 7] = [
        &[],
        &[(ConnectionAuthMethod, "s")],
        &[(ConnectionAuthMethod, "s"), (ConnectionModuleId, "m")],
        &[(ConnectionAuthMethod, "s"), (ConnectionModuleId, "n")],
        &[(ConnectionDeviceId, "a")],
        &[(MessageSource, "Telemetry")],
        &[(MessageSource, "twinChangeEvents")],
    ];
    const WILL: &[(&[u8], &[u8])] = &[(b"iothub-MessageType", b"Will")];

    /// Three batches of 30 records. The page starts in the first batch, and ends in the last.
    fn random_page(random: &mut Random) -> Page {
        let (mut builder, mut batches, mut stamps) = (BatchBuilder::default(), Vec::new(), STAMPS[1]);
        for base in [0, 30, 60] {
            for _ in 0..30 {
                if random.below(8) == 0 {
                    stamps = STAMPS[random.below(7) as usize];
                }
                let system: Vec<(u8, &[u8])> =
                    stamps.iter().map(|(property, value)| (property.number(), value.as_bytes())).collect();
                let device = ["a", "b", "c", "app/function"][random.below(4) as usize].as_bytes();
                let properties = &WILL[..usize::from(random.below(10) == 0)];
                builder
                    .push(&RecordRef { device, system: &system, properties, ..RecordRef::default() })
                    .unwrap();
            }
            let compression = [Compression::None, Compression::Lz4][random.below(2) as usize];
            let batch = builder.finish(Producer::default(), compression).unwrap();
            batches.push(StoredBatch { base_offset: Offset(base), enqueued: TimestampMs(base + 1), batch });
        }
        let (first, next) = (Offset(random.below(30)), Offset(90 - random.below(30)));
        let (partition, gaps) = (PartitionId(0), Gaps::default());
        Page { partition, asked: first, first, next, end: next, gaps, skipped: 0, lag: 0, batches }
    }

    #[test]
    fn the_last_messages_give_the_same_activity_as_all_messages() {
        let (mut random, mut omitted) = (Random(1), 0);
        for case in 0..500 {
            let (page, end) = (random_page(&mut random), Offset(random.below(150)));
            let (mut all, last) = (messages(&page), last_messages(&page, end));
            all.retain(|sent| sent.message.offset < end);
            omitted += all.len() - last.len();
            let [expected, found] = [all, last].map(|noted| {
                let mut activity = Activity::default();
                noted.iter().for_each(|sent| activity.note(sent));
                (activity.senders, activity.waiting)
            });
            assert_eq!(found, expected, "case {case}");
        }
        assert!(omitted > 1000, "{omitted}");
    }
}

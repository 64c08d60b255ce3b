//! Separate limits for the documents of a partition of topics, from feature level 3 on.
//!
//! | documents | limit |
//! |---|---|
//! | retained messages | in count and in bytes; the leader copies them from the hub's settings into the log ([`Upkeep`]) |
//! | names that prevent duplicates | a multiple of `documents_max` that depends on their [`Purpose`] |
//! | backlogs, from feature level 4 on | in bytes (`backlogs`) |
//! | the hub's own, from feature level 4 on | set by their writers (`bookkeeping` in `fleetline-devices`) |
//! | all others: sessions, clients, shares | `documents_max` |
//!
//! Invariants:
//! 1. The counters are a document that is written by the entry that changes them, so all replicas have the same.
//! 2. The counters and the expiry index cover exactly the documents before `Usage::uncounted_from`. Documents from an earlier
//!    release or a backup are counted in small steps, so that no entry takes long.

use std::collections::BTreeSet;

use bytes::Bytes;
use fleetline_codec::{DecodeError, Reader};
use fleetline_devices::{Condition, DeviceCommand, DeviceLimits, DeviceReply, DeviceState, Op, PutDocument};
use fleetline_native::HubError;
use fleetline_raft_group::Command;
use fleetline_state::{KeyKind, StateBatch, StateError};
use fleetline_topics::Message;
use fleetline_topics::message::{self, ONCE, RETAINED};
use fleetline_topics::quota::{EXPIRES, RetainedLimits, USAGE, Usage, expiry_name, parse_expiry_name};
use fleetline_types::{LogId, PartitionId};

use crate::backlogs;
use crate::partition::{Partition, state_error};

#[cfg(test)]
mod tests;

/// The first two bytes of an [`Upkeep`] entry: its kind and its version.
const HEAD: [u8; 2] = [0x43, 1];
/// One entry counts, and removes, about so many documents or bytes.
const STEP: usize = 1024;
const STEP_BYTES: usize = 8 << 20;
/// Documents that are read at a time. A retained message may have megabytes.
const PAGE: usize = 16;
/// Between two log lines about messages that aren't retained.
const LOG_EVERY_MS: u64 = 10_000;

/// Why a name is stored. The less important names stop earlier, so that QoS 2 always has room of its own.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Purpose {
    /// It keeps a late message from undoing the removal of a retained message.
    Removal = 1,
    /// It identifies the output of a function, or a will.
    Output = 2,
    /// It is a packet id of QoS 2.
    PacketId = 4,
}

/// The entry that sets the limits, counts more documents, and removes expired retained messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Upkeep {
    limits: RetainedLimits,
    now_ms: u64,
}

impl Upkeep {
    pub(crate) fn is_head(head: &[u8]) -> bool {
        head.first() == Some(&HEAD[0])
    }

    fn encode(&self) -> Bytes {
        let numbers = [self.limits.messages, self.limits.bytes, self.now_ms].map(u64::to_le_bytes);
        [&HEAD[..], numbers.as_flattened()].concat().into()
    }

    pub(crate) fn decode(head: &[u8]) -> Result<Upkeep, DecodeError> {
        let what = "upkeep of retained messages";
        let mut reader = Reader::new(head);
        let _kind = reader.u8(what)?;
        reader.version(what, what, HEAD[1])?;
        let limits = RetainedLimits { messages: reader.u64(what)?, bytes: reader.u64(what)? };
        let now_ms = reader.u64(what)?;
        reader.finish(what)?;
        Ok(Upkeep { limits, now_ms })
    }
}

/// A retained message's contribution to the counters.
#[derive(Clone, Copy, Default)]
struct Footprint {
    size: u64,
    expires_ms: Option<u64>,
}

impl Footprint {
    fn of(message: &Message) -> Footprint {
        Footprint { size: message.size() as u64, expires_ms: message.expires().map(|time| time.0) }
    }

    fn of_document(value: &Bytes) -> Footprint {
        message::of_document(value).as_ref().map(Footprint::of).unwrap_or_default()
    }
}

/// The documents of a partition while one entry is applied.
pub(crate) struct Documents<'a> {
    pub(crate) devices: &'a mut DeviceState,
    pub(crate) id: LogId,
    pub(crate) out: &'a mut StateBatch,
}

impl Documents<'_> {
    /// Stores or deletes a document. `false` when a limit refuses it.
    pub(crate) fn put(
        &mut self,
        name: String,
        value: Option<Bytes>,
        now_ms: u64,
    ) -> Result<bool, StateError> {
        let delete = value.is_none();
        let condition = Condition::upsert();
        let put = PutDocument { name, delete, value: value.unwrap_or_default(), condition };
        let command = DeviceCommand { now_ms, op: Some(Op::PutDocument(put)) };
        Ok(self.apply(&command)?.error.is_none())
    }

    pub(crate) fn apply(&mut self, command: &DeviceCommand) -> Result<DeviceReply, StateError> {
        self.devices.apply(self.id, command, self.out)
    }

    /// Runs `work` with another limit for the number of all documents.
    pub(crate) fn with_limit<T>(&mut self, documents_max: u64, work: impl FnOnce(&mut Self) -> T) -> T {
        let limits = self.devices.limits();
        // A QoS 2 entry may create and release more documents than other entries may change.
        self.devices.set_limits(DeviceLimits { documents_max, bulk_max: usize::MAX, ..limits });
        let result = work(self);
        self.devices.set_limits(limits);
        result
    }

    pub(crate) fn put_unlimited(
        &mut self,
        name: String,
        value: Option<Bytes>,
        now_ms: u64,
    ) -> Result<bool, StateError> {
        self.with_limit(u64::MAX, |documents| documents.put(name, value, now_ms))
    }

    pub(crate) fn value(&self, name: &str) -> Result<Option<Bytes>, StateError> {
        Ok(self.devices.document(name)?.map(|row| row.value))
    }
}

/// The counters of a partition, as of the last applied entry.
pub(crate) struct Quota {
    partition: PartitionId,
    usage: Usage,
    /// As the document has it.
    stored: Usage,
    /// The number of documents that belong to backlogs.
    pub(crate) backlog_documents: u64,
    /// When the next log line may be written, by the time of the entries.
    quiet_until_ms: u64,
}

fn decode_usage(value: Option<Bytes>) -> Result<Usage, StateError> {
    let Some(value) = value else { return Ok(Usage::default()) };
    Usage::decode(&value).ok_or_else(|| malformed("retained messages"))
}

pub(crate) fn malformed(counted: &str) -> StateError {
    StateError::Malformed {
        kind: KeyKind::Document as u8,
        reason: format!("the counters of {counted} can't be read"),
    }
}

/// Collects the names in `op` that have a limit of their own.
fn counted_names<'a>(op: &'a Op, names: &mut BTreeSet<&'a str>) {
    match op {
        Op::PutDocument(put) if put.name.starts_with(ONCE) || put.name.starts_with(RETAINED) => {
            names.insert(&put.name);
        }
        _ => op.items().iter().filter_map(|item| item.op.as_ref()).for_each(|op| counted_names(op, names)),
    }
}

impl Quota {
    pub(crate) fn load(partition: PartitionId, devices: &DeviceState) -> Result<Quota, StateError> {
        let usage = decode_usage(devices.document(USAGE)?.map(|row| row.value))?;
        let backlog_documents = backlogs::usage(devices)?.documents;
        Ok(Quota { partition, stored: usage.clone(), usage, backlog_documents, quiet_until_ms: 0 })
    }

    /// Writes the counters if the entry has changed them.
    pub(crate) fn store(&mut self, documents: &mut Documents<'_>) -> Result<(), StateError> {
        if self.usage != self.stored {
            documents.put_unlimited(USAGE.to_owned(), Some(self.usage.encode()), 0)?;
            self.stored = self.usage.clone();
        }
        Ok(())
    }

    pub(crate) fn has_room_for(&self, purpose: Purpose, devices: &DeviceState) -> bool {
        self.usage.names < devices.limits().documents_max.saturating_mul(purpose as u64)
    }

    /// Applies a command. Only documents without their own limit count against `documents_max`. The caller checks the
    /// limits of the others.
    pub(crate) fn apply(
        &mut self,
        documents: &mut Documents<'_>,
        command: &DeviceCommand,
    ) -> Result<DeviceReply, StateError> {
        let mut names = BTreeSet::new();
        command.op.iter().for_each(|op| counted_names(op, &mut names));
        let Usage { messages, expiring, names: once, .. } = self.usage;
        let limit = if names.is_empty() && self.usage.uncounted_from.is_none() {
            // One more document holds the counters.
            let others = messages + expiring + once + self.backlog_documents + 1;
            documents.devices.limits().documents_max.saturating_add(others)
        } else {
            u64::MAX
        };
        let before: Vec<_> = names.iter().map(|name| documents.value(name)).collect::<Result<_, _>>()?;
        let reply = documents.with_limit(limit, |documents| documents.apply(command))?;
        for (name, before) in names.into_iter().zip(before) {
            if self.usage.covers(name) {
                let after = documents.value(name)?;
                self.count(documents, name, before.as_ref(), after.as_ref())?;
            }
        }
        Ok(reply)
    }

    /// Stores the marker of a removal, if there is room for it.
    pub(crate) fn mark_removal(
        &mut self,
        documents: &mut Documents<'_>,
        (name, value): (String, Bytes),
        now_ms: u64,
    ) -> Result<(), StateError> {
        let is_new = documents.value(&name)?.is_none();
        if !is_new || self.has_room_for(Purpose::Removal, documents.devices) {
            let is_counted = is_new && self.usage.covers(&name);
            let is_stored = documents.put_unlimited(name, Some(value), now_ms)?;
            self.usage.names += u64::from(is_counted && is_stored);
        }
        Ok(())
    }

    /// Makes `message` the retained one of its topic, whose document has the value `before`. A message without a payload removes
    /// the document. Returns `false` if a limit refuses the message.
    pub(crate) fn retain(
        &mut self,
        documents: &mut Documents<'_>,
        name: &str,
        before: Option<&Bytes>,
        message: &Message,
    ) -> Result<bool, StateError> {
        let before = before.map(Footprint::of_document);
        let new = Footprint::of(message);
        let now_ms = message.enqueued.0;
        let is_removal = message.payload().is_empty();
        let is_stored = !is_removal
            && self.usage.admits(before.map(|before| before.size), new.size)
            && match message.document() {
                Some(value) => documents.put_unlimited(name.to_owned(), Some(value), now_ms)?,
                None => false,
            };
        if !is_stored && before.is_some() {
            // Also after a refusal: new subscribers must not get an outdated value.
            documents.put_unlimited(name.to_owned(), None, now_ms)?;
        }
        if self.usage.covers(name) {
            self.count_retained(documents, message.topic(), before, is_stored.then_some(new))?;
        }
        if !is_stored && !is_removal && now_ms >= self.quiet_until_ms {
            self.quiet_until_ms = now_ms + LOG_EVERY_MS;
            let Usage { messages, bytes, .. } = self.usage;
            tracing::warn!(
                partition = %self.partition,
                topic = ?message.topic(),
                messages,
                bytes,
                "a message is delivered but not retained: the partition has reached maxRetainedMessages or maxRetainedBytes"
            );
        }
        Ok(is_stored || is_removal)
    }

    /// Counts the change of a document.
    fn count(
        &mut self,
        documents: &mut Documents<'_>,
        name: &str,
        before: Option<&Bytes>,
        after: Option<&Bytes>,
    ) -> Result<(), StateError> {
        if let Some(topic) = name.strip_prefix(RETAINED) {
            let [before, after] = [before, after].map(|value| value.map(Footprint::of_document));
            return self.count_retained(documents, topic, before, after);
        }
        let names = self.usage.names + u64::from(after.is_some());
        self.usage.names = names.saturating_sub(before.is_some().into());
        Ok(())
    }

    fn count_retained(
        &mut self,
        documents: &mut Documents<'_>,
        topic: &str,
        before: Option<Footprint>,
        after: Option<Footprint>,
    ) -> Result<(), StateError> {
        let usage = &mut self.usage;
        if let Some(Footprint { size, expires_ms }) = before {
            (usage.messages, usage.bytes) =
                (usage.messages.saturating_sub(1), usage.bytes.saturating_sub(size));
            if let Some(time) = expires_ms {
                usage.expiring = usage.expiring.saturating_sub(1);
                documents.put_unlimited(expiry_name(time, topic), None, 0)?;
            }
        }
        if let Some(Footprint { size, expires_ms }) = after {
            (usage.messages, usage.bytes) = (usage.messages + 1, usage.bytes + size);
            if let Some(time) = expires_ms {
                usage.expiring += 1;
                documents.put_unlimited(expiry_name(time, topic), Some(Bytes::new()), 0)?;
            }
        }
        Ok(())
    }

    pub(crate) fn upkeep(&mut self, documents: &mut Documents<'_>, upkeep: Upkeep) -> Result<(), StateError> {
        self.usage.limits = upkeep.limits;
        self.count_more(documents)?;
        self.remove_expired(documents, upkeep.now_ms)
    }

    fn count_more(&mut self, documents: &mut Documents<'_>) -> Result<(), StateError> {
        let mut count = 0;
        let mut bytes = 0;
        while let Some(from) = self.usage.uncounted_from.clone()
            && count < STEP
            && bytes < STEP_BYTES
        {
            // The names come before the retained messages.
            let (prefix, then) =
                if from.as_str() < RETAINED { (ONCE, Some(RETAINED)) } else { (RETAINED, None) };
            let page = documents.devices.documents(prefix, &from, PAGE)?;
            for (name, row) in &page {
                self.count(documents, name, None, Some(&row.value))?;
                (count, bytes) = (count + 1, bytes + row.value.len());
            }
            self.usage.uncounted_from = match page.get(PAGE - 1) {
                Some((last, _)) => Some(format!("{last}\0")),
                None => then.map(str::to_owned),
            };
        }
        Ok(())
    }

    fn remove_expired(&mut self, documents: &mut Documents<'_>, now_ms: u64) -> Result<(), StateError> {
        let mut bytes = 0;
        let mut removed = 0;
        for (entry, _) in documents.devices.documents(EXPIRES, "", STEP)? {
            let due = parse_expiry_name(&entry).filter(|(time, _)| *time <= now_ms && bytes < STEP_BYTES);
            let Some((time, topic)) = due else { break };
            let name = format!("{RETAINED}{topic}");
            let found = documents.value(&name)?.map(|value| Footprint::of_document(&value));
            match found.filter(|found| found.expires_ms == Some(time)) {
                Some(found) => {
                    documents.put_unlimited(name, None, now_ms)?;
                    self.count_retained(documents, topic, Some(found), None)?;
                    (bytes, removed) = (bytes + found.size as usize, removed + 1);
                }
                // An entry without its message would block the entries behind it.
                None => {
                    documents.put_unlimited(entry.clone(), None, now_ms)?;
                }
            }
        }
        metrics::counter!("fleetline_topics_retained_expired_total").increment(removed);
        Ok(())
    }
}

impl Partition {
    /// The limits and counters of a partition of topics, as of the last round. `None` for other partitions.
    ///
    /// # Errors
    /// When rows can't be read.
    pub fn retained_usage(&self) -> Result<Option<Usage>, HubError> {
        if self.id().number_of_topics().is_none() {
            return Ok(None);
        }
        let row = self.devices().document(USAGE).map_err(state_error)?;
        decode_usage(row.map(|row| row.value)).map(Some).map_err(state_error)
    }

    /// On the leader: sets these limits, counts uncounted documents, and removes expired retained messages. Does one step, and
    /// returns whether there was anything to do.
    ///
    /// # Errors
    /// Those of a proposal.
    pub async fn keep_retained(&self, limits: RetainedLimits) -> Result<bool, HubError> {
        let Some(usage) = self.retained_usage()? else { return Ok(false) };
        let now_ms = self.parts.clock.wall().0;
        let mut is_due = usage.limits != limits || usage.uncounted_from.is_some();
        if !is_due && usage.expiring > 0 {
            let first = self.devices().documents(EXPIRES, "", 1).map_err(state_error)?;
            let first = first.first().and_then(|(name, _)| parse_expiry_name(name));
            is_due = first.is_some_and(|(time, _)| time <= now_ms);
        }
        if is_due {
            self.propose_entry(Command { head: Upkeep { limits, now_ms }.encode(), body: Bytes::new() })
                .await?;
        }
        Ok(is_due)
    }
}

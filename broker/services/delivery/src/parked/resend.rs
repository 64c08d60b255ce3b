//! Resends and deletes parked messages for an operator. Any node does this, by reading and changing the documents.
//!
//! A resend is one operation with a number. Each of its letters stores that number, and each partition stores how many letters it
//! has contributed. The progress follows from the letters that are left, so it outlasts every node.
//!
//! Invariants:
//! 1. A letter that waits already isn't written. The scheduler may be sending it, and can delete only the version that it has read.
//! 2. A partition's total changes in the same log entry as its letters.

use std::collections::BTreeSet;

use fleetline_devices::{Condition, GuardedBulk, Op, PutDocument};
use fleetline_hub::devices::hub::{AskError, DeviceHub};
use fleetline_iothub::errors::ErrorCode;
use fleetline_runtime::documents::{Entry, Versioned};
use fleetline_runtime::retry::retry;
use fleetline_runtime::{Codec, Table};
use fleetline_types::{Feature, PartitionId};
use futures::future::try_join_all;
use serde::{Deserialize, Serialize};

use super::store::{BULK_DOCUMENTS, first_bulk};
use super::{Outline, PARKED, Parked, ParkedId, decode, key_prefix};

/// The key is `<owner>/latest`. From feature level 6 on.
pub(crate) const RESENDS: Table<Resend> = Table::new("route/resend/", Codec::json());
/// How often a read is repeated while a partition has no leader.
pub(crate) const READ_RETRIES: u32 = 4;

/// A partition's share of the latest resend that has included any of its letters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Resend {
    number: u64,
    /// Its letters, without those that an operator has deleted.
    total: u64,
}

/// The state of a resend in all partitions.
#[derive(Debug, Default, Serialize)]
pub(crate) struct ResendProgress {
    total: u64,
    delivered: u64,
    /// These are dead letters again.
    refused: u64,
    waiting: u64,
    #[serde(skip)]
    number: u64,
}

/// An operator's action on parked messages.
#[derive(Clone, Copy)]
pub(crate) enum Action {
    /// The number of the resend, unless it records no progress.
    Resend(Option<u64>),
    Delete,
}

/// The result of an action so far.
#[derive(Default)]
pub(crate) struct Outcome {
    /// The messages that it has applied to.
    pub(crate) count: u64,
    /// Those among them that an earlier request has resent, and that are still waiting.
    pub(crate) joined: u64,
    /// Those among them that are retried anyway, and so belong to no resend.
    pub(crate) retrying: u64,
    /// The chosen IDs that weren't found.
    pub(crate) not_found: BTreeSet<ParkedId>,
}

/// The parked messages of one owner.
pub(crate) struct StoredLetters<'a> {
    pub(crate) devices: &'a dyn DeviceHub,
    pub(crate) owner: &'a str,
    pub(crate) partitions: Vec<PartitionId>,
}

impl StoredLetters<'_> {
    fn resend_key(&self) -> String {
        format!("{}/latest", self.owner)
    }

    async fn share(&self, partition: PartitionId) -> Result<Versioned<Resend>, AskError> {
        let key = self.resend_key();
        retry(READ_RETRIES, || RESENDS.get(self.devices, partition, &key)).await
    }

    /// The progress of the latest resend, if there has been any.
    pub(crate) async fn progress(&self) -> Result<Option<ResendProgress>, AskError> {
        let mut reads = Vec::with_capacity(self.partitions.len());
        for partition in &self.partitions {
            reads.push(self.share(*partition));
        }
        let shares: Vec<Resend> =
            try_join_all(reads).await?.into_iter().map(|share| share.value.unwrap_or_default()).collect();
        let Some(number @ 1..) = shares.iter().map(|share| share.number).max() else { return Ok(None) };
        let mut progress = ResendProgress { number, ..ResendProgress::default() };
        for (partition, share) in self.partitions.iter().zip(shares) {
            if share.number != number {
                continue;
            }
            progress.total += share.total;
            let mut scan =
                PARKED.raw().scan(self.devices, *partition, &key_prefix(self.owner)).retries(READ_RETRIES);
            while let Some(page) = scan.next_page().await? {
                for entry in page {
                    let letter: Outline = decode(&entry.key, &entry.value)?;
                    if letter.resend == Some(number) {
                        progress.waiting += u64::from(letter.next_attempt_ms.is_some());
                        progress.refused += u64::from(letter.next_attempt_ms.is_none());
                    }
                }
            }
        }
        // A running request may have added letters since the totals were read.
        progress.total = progress.total.max(progress.waiting + progress.refused);
        progress.delivered = progress.total - progress.waiting - progress.refused;
        Ok(Some(progress))
    }

    /// The number of the running resend, or else that of a new resend. Requests at the same time get the same number.
    pub(crate) async fn resend_number(&self) -> Result<Option<u64>, AskError> {
        if !self.devices.supports(Feature::WholeDeadLetters) {
            return Ok(None);
        }
        let latest = self.progress().await?.unwrap_or_default();
        Ok(Some(latest.number + u64::from(latest.waiting == 0)))
    }

    /// Applies an action to the chosen messages, or to all messages.
    pub(crate) async fn apply(
        &self,
        action: Action,
        chosen: Option<&BTreeSet<ParkedId>>,
    ) -> Result<Outcome, AskError> {
        let mut outcome = Outcome { not_found: chosen.cloned().unwrap_or_default(), ..Outcome::default() };
        for partition in &self.partitions {
            let mut next = Some(ParkedId { partition: *partition, offset: 0, index: 0 });
            while let Some(from) = next {
                let first = chosen.map_or(Some(from), |chosen| chosen.range(from..).next().copied());
                let Some(first) = first.filter(|first| first.partition == *partition) else { break };
                next = self.apply_from(first, action, chosen, &mut outcome).await?;
            }
        }
        Ok(outcome)
    }

    /// Does the work of one log entry, and returns where to continue.
    async fn apply_from(
        &self,
        first: ParkedId,
        action: Action,
        chosen: Option<&BTreeSet<ParkedId>>,
        outcome: &mut Outcome,
    ) -> Result<Option<ParkedId>, AskError> {
        let partition = first.partition;
        // This is read first, so that the guard notices any request that changes the page.
        let Versioned { version, value: stored } = self.share(partition).await?;
        let scan = PARKED.scan(self.devices, partition, &key_prefix(self.owner)).retries(READ_RETRIES);
        let mut scan = scan.starting_at(&first.key(self.owner)).page_size(BULK_DOCUMENTS as u32);
        let page = with_ids(partition, scan.next_page().await?.unwrap_or_default());
        let Some(mut last) = page.last().map(|(id, _)| *id) else { return Ok(None) };

        let mut share = match action {
            // A later request may have started a new resend while this request was between two pages.
            Action::Resend(Some(number)) => {
                stored.filter(|stored| stored.number >= number).or(Some(Resend { number, total: 0 }))
            }
            Action::Resend(None) => None,
            Action::Delete => stored,
        };
        let number = share.map(|share| share.number);
        let (mut found, mut written, mut writes) = (Vec::new(), Vec::new(), Vec::new());
        for (id, Entry { key, version, value: mut letter, .. }) in page {
            // A message in its sender's queue may not have been tried yet, so only its ID deletes it.
            let is_spared = letter.is_held && matches!(action, Action::Delete);
            if !chosen.map_or(!is_spared, |chosen| chosen.contains(&id)) {
                continue;
            }
            let is_counted = number.is_some() && letter.resend == number;
            let is_waiting = letter.next_attempt_ms.is_some() && matches!(action, Action::Resend(_));
            found.push((id, is_waiting, letter.resend.is_some()));
            match action {
                Action::Delete => writes.push(PARKED.operation(&key, Condition::upsert(), None)),
                Action::Resend(_) if letter.next_attempt_ms.is_some() => continue,
                Action::Resend(_) => {
                    letter.requeue(number, self.devices.now_ms());
                    writes.push(PARKED.operation(&key, Condition::tag(version), Some(&letter)));
                }
            }
            written.push((id, is_counted));
        }
        let bulk = first_bulk(writes);
        if bulk.len() < written.len() {
            written.truncate(bulk.len());
            last = written[bulk.len() - 1].0;
        }
        if let Some(share) = &mut share {
            let counted = written.iter().filter(|(_, is_counted)| *is_counted).count() as u64;
            share.total = match action {
                Action::Resend(_) => share.total + written.len() as u64 - counted,
                Action::Delete => share.total.saturating_sub(counted),
            };
        }
        let guard = share
            .map(|share| RESENDS.operation(&self.resend_key(), Condition::at_version(version), Some(&share)));
        if !bulk.is_empty() && !self.write(partition, guard, bulk).await? {
            return Ok(Some(first));
        }
        for (id, is_waiting, was_resent) in found.into_iter().filter(|(id, ..)| *id <= last) {
            outcome.count += 1;
            outcome.joined += u64::from(is_waiting && was_resent);
            outcome.retrying += u64::from(is_waiting && !was_resent);
            outcome.not_found.remove(&id);
        }
        Ok(Some(ParkedId { index: last.index + 1, ..last }))
    }

    /// Returns false if another request was faster. Nothing has changed then.
    async fn write(
        &self,
        partition: PartitionId,
        guard: Option<PutDocument>,
        writes: Vec<PutDocument>,
    ) -> Result<bool, AskError> {
        let writes: Vec<Op> = writes.into_iter().map(Op::PutDocument).collect();
        let op = match guard {
            Some(guard) => Op::GuardedBulk(GuardedBulk::new(Op::PutDocument(guard), writes)),
            None => Op::bulk(writes),
        };
        match self.devices.change(partition, op).await {
            Err(AskError::Refused(error)) if error.code == ErrorCode::PreconditionFailed.number() => {
                Ok(false)
            }
            outcome => outcome.map(|_| true),
        }
    }
}

/// The documents of a page with their IDs.
pub(crate) fn with_ids(partition: PartitionId, page: Vec<Entry<Parked>>) -> Vec<(ParkedId, Entry<Parked>)> {
    page.into_iter().filter_map(|entry| Some((ParkedId::of_key(partition, &entry.key)?, entry))).collect()
}

//! The records that the hub's own [readers](crate::readers) have missed, because of the retention size, a short disk, a deletion
//! or damage. Messages from a reader that the hub has rejected, and can't keep as dead letters, are losses too.
//!
//! Each reader has one document for each partition in which it has missed records. All these documents are in the first device
//! partition, so they outlast a deleted stream. [`LossReport`] shows them until an operator acknowledges them.
//!
//! Invariant: a record is counted once, however often its loss is reported. So a reader reports a loss before it passes it.
//!
//! A deleted record is no loss if the reader has processed it. A reader therefore names the records that it has finished ahead of its
//! position ([`record_except`]), and reports the records that it has processed from memory ([`withdraw`]).

mod report;
#[cfg(test)]
pub(crate) mod samples;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use fleetline_devices::after_restore::documents::{AfterRestore, DocumentKind, Offsets};
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::{AskError, DeviceHub};
use fleetline_hub::log_limit::LogLimit;
use fleetline_hub::stream::HubError;
use fleetline_types::{Feature, Gaps, Offset, PartitionId};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

pub use self::report::LossReport;
use crate::codec::Codec;
use crate::documents::{Table, hub_error};
use crate::readers::ReaderId;

const CODEC: Codec<Loss> = Codec::json();
/// The key is `<partition>/<reader>`, or `rejected/<reader>`.
const LOSSES: Table<Loss> = Table::new("losses/", CODEC).ignoring_undecodable();
/// The partition that has the documents.
const HOME: PartitionId = PartitionId(0);
/// How many reports about senders a document remembers. A failover repeats only the latest reports.
const SENDER_REPORTS_MAX: usize = 512;
/// No loss is assumed for a reader that passes its records within this time of reading them.
pub(crate) const ASSUMED_AFTER: Duration = Duration::from_secs(5);

/// All kinds of documents that losses are stored in.
pub const DOCUMENTS: &[DocumentKind] = &[LOSSES.after_restore(AfterRestore::Rewrite(after_restore))];

/// What one reader has missed in one partition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Loss {
    reader: String,
    partition: u32,
    /// It counts rejected messages, which belong to no partition.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    is_rejected: bool,
    /// The records since the last acknowledgement, and when the first and the last of them were counted.
    records: u64,
    first_ms: u64,
    last_ms: u64,
    /// The losses before this offset are counted.
    until: u64,
    /// From here up to `until`, the reader hasn't confirmed the loss. It may have had those records in memory.
    #[serde(skip_serializing_if = "Option::is_none")]
    assumed_from: Option<u64>,
    /// For the latest reports about senders: a hash of the sender, the start of its range, and the counted messages.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    senders: Vec<(u64, u64, u64)>,
}

impl Loss {
    fn of(reader: &ReaderId, partition: PartitionId) -> Loss {
        Loss { reader: reader.to_string(), partition: partition.0, ..Loss::default() }
    }

    fn key(&self) -> String {
        let Loss { reader, partition, .. } = self;
        if self.is_rejected { format!("rejected/{reader}") } else { format!("{partition}/{reader}") }
    }

    /// Counts the records of a range that aren't counted yet, and returns their number. The reader has `finished` some records ahead
    /// of its position, and these are no loss.
    fn add_range(
        &mut self,
        gaps: &Gaps,
        missed: &Range<Offset>,
        finished: &BTreeSet<u64>,
        is_assumed: bool,
    ) -> u64 {
        let until = Offset(self.until);
        if missed.start >= until {
            // An operator may have moved the reader past the assumed loss.
            self.assumed_from = None;
        }
        self.withdraw_before(gaps, missed.start);
        let finished_in = |from: Offset, end: Offset| finished.range(from.0..end.max(from).0).count() as u64;
        let first_new = missed.start.max(until);
        if is_assumed {
            self.assumed_from = self.assumed_from.or(Some(first_new.0));
        } else if let Some(from) = self.assumed_from {
            self.records = self.records.saturating_sub(finished_in(Offset(from), missed.end.min(until)));
            self.assumed_from = Some(from.max(missed.end.0)).filter(|from| *from < self.until);
        }
        self.until = until.max(missed.end).0;
        gaps.count(first_new..missed.end.max(first_new)).saturating_sub(finished_in(first_new, missed.end))
    }

    /// Takes back the assumed loss before `next`, because the reader has processed these records after all.
    fn withdraw_before(&mut self, gaps: &Gaps, next: Offset) {
        let end = next.0.min(self.until);
        if let Some(from) = self.assumed_from.filter(|from| *from < end) {
            self.records = self.records.saturating_sub(gaps.count(Offset(from)..Offset(end)));
            self.assumed_from = (end < self.until).then_some(end);
        }
    }

    /// Counts the messages that no earlier report about the same range had, and returns their number.
    fn add_of_sender(&mut self, sender: &str, from: Offset, messages: u64) -> u64 {
        // FNV-1a, which is the same in every release.
        let hash = sender.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
        });
        if let Some((_, _, counted)) =
            self.senders.iter_mut().find(|known| (known.0, known.1) == (hash, from.0))
        {
            let added = messages.saturating_sub(*counted);
            *counted += added;
            return added;
        }
        self.senders.push((hash, from.0, messages));
        self.senders.drain(..self.senders.len().saturating_sub(SENDER_REPORTS_MAX));
        messages
    }
}

fn after_restore(value: &Bytes, _: PartitionId, offsets: &dyn Offsets) -> Option<Bytes> {
    let loss = CODEC.decode(value.clone()).ok()?;
    let until = offsets.position(loss.partition, loss.until);
    Some(CODEC.encode(&Loss { until, assumed_from: None, senders: Vec::new(), ..loss }))
}

/// Stores that a reader will never get the records in `missed`. Call this before the reader's position passes them.
///
/// # Errors
/// The loss may not be stored. The reader must stay at its position, and call this again.
pub async fn record(
    cluster: &dyn Cluster,
    reader: &ReaderId,
    partition: PartitionId,
    missed: Range<Offset>,
) -> Result<(), HubError> {
    record_except(cluster, reader, partition, missed, &BTreeSet::new()).await
}

/// Like [`record`], for a reader that has `finished` the records at these offsets ahead of its position.
///
/// # Errors
/// As [`record`].
pub async fn record_except(
    cluster: &dyn Cluster,
    reader: &ReaderId,
    partition: PartitionId,
    missed: Range<Offset>,
    finished: &BTreeSet<u64>,
) -> Result<(), HubError> {
    if missed.is_empty() {
        return Ok(());
    }
    let gaps = cluster.hub().gaps(partition, missed.end).await?;
    if gaps.count(missed.clone()) == 0 {
        return Ok(());
    }
    store(cluster, Loss::of(reader, partition), |loss| loss.add_range(&gaps, &missed, finished, false)).await
}

/// Reports that a reader has processed records that it had read at `read_at`. If they were deleted meanwhile, the partition's leader
/// may have counted them as lost, and this corrects the count. It costs nothing unless the reader has taken several seconds.
///
/// If the correction can't be stored, the count stays too high, and the reader continues.
pub async fn withdraw(
    cluster: &dyn Cluster,
    reader: impl FnOnce() -> ReaderId + Send,
    partition: PartitionId,
    processed: Range<Offset>,
    read_at: Instant,
) {
    if processed.is_empty()
        || read_at.elapsed() < ASSUMED_AFTER
        || !cluster.devices().supports(Feature::StoredLosses)
    {
        return;
    }
    let reader = reader();
    if let Err(error) = Box::pin(store_withdrawal(cluster, &reader, partition, processed)).await {
        tracing::debug!(%reader, %partition, %error, "the stored loss of a reader may include processed records");
    }
}

async fn store_withdrawal(
    cluster: &dyn Cluster,
    reader: &ReaderId,
    partition: PartitionId,
    processed: Range<Offset>,
) -> Result<(), HubError> {
    let hub = cluster.hub();
    let deleted_until = hub.partition_info(partition).await?.start.min(processed.end);
    if deleted_until <= processed.start {
        return Ok(());
    }
    let gaps = hub.gaps(partition, deleted_until).await?;
    let correct = |loss: &mut Loss| {
        if processed.start.0 < loss.until {
            loss.withdraw_before(&gaps, deleted_until);
        } else {
            loss.assumed_from = None;
        }
        // The leader may be about to count them.
        loss.until = loss.until.max(deleted_until.0);
        0
    };
    store(cluster, Loss::of(reader, partition), correct).await
}

/// Stores that messages of one sender are gone from the range of the log in which they waited. That range started at `from`.
/// Call this before the shortened range is stored. A repeated call for the same range adds only what exceeds its earlier count.
///
/// # Errors
/// As [`record`].
pub async fn record_of_sender(
    cluster: &dyn Cluster,
    reader: &ReaderId,
    partition: PartitionId,
    sender: &str,
    from: Offset,
    messages: u64,
) -> Result<(), HubError> {
    if messages == 0 {
        return Ok(());
    }
    store(cluster, Loss::of(reader, partition), |loss| loss.add_of_sender(sender, from, messages)).await
}

/// Stores that the hub has rejected messages from a reader, such as the imports of a bridge, and keeps them nowhere. The caller logs
/// the reasons. No log has these messages, so a repeated call counts them again.
///
/// # Errors
/// The loss may not be stored.
pub async fn record_rejected(
    cluster: &dyn Cluster,
    reader: &ReaderId,
    messages: u64,
) -> Result<(), HubError> {
    if messages == 0 {
        return Ok(());
    }
    store(cluster, Loss { is_rejected: true, ..Loss::of(reader, HOME) }, |_| messages).await
}

/// Like [`record`], on behalf of a reader that doesn't read. Returns false if the hub's feature level can't store losses yet.
pub(crate) async fn assume(
    cluster: &dyn Cluster,
    reader: &ReaderId,
    partition: PartitionId,
    missed: Range<Offset>,
) -> Result<bool, HubError> {
    if !cluster.devices().supports(Feature::StoredLosses) {
        return Ok(false);
    }
    let gaps = cluster.hub().gaps(partition, missed.end).await?;
    store(cluster, Loss::of(reader, partition), |loss| loss.add_range(&gaps, &missed, &BTreeSet::new(), true))
        .await
        .map(|()| true)
}

/// `new` stands in for a missing document. `add` changes the loss, and returns the number of newly lost records.
async fn store(
    cluster: &dyn Cluster,
    new: Loss,
    add: impl Fn(&mut Loss) -> u64 + Send + Sync,
) -> Result<(), HubError> {
    static LOG: LogLimit = LogLimit::new();
    let devices = cluster.devices();
    let mut added = 0;
    let mut change = |stored: Option<&Loss>| {
        let mut loss = stored.unwrap_or(&new).clone();
        added = add(&mut loss);
        if added > 0 {
            loss.last_ms = devices.now_ms();
            if loss.records == 0 {
                loss.first_ms = loss.last_ms;
            }
            loss.records += added;
        }
        loss
    };
    if devices.supports(Feature::StoredLosses) {
        let key = new.key();
        let update = LOSSES.update(&*devices, HOME, &key, |stored| Ok::<_, AskError>(Some(change(stored))));
        update.await.map_err(hub_error)?;
    } else {
        change(None);
    }
    if added > 0 {
        let Loss { reader, partition, is_rejected, .. } = new;
        if !is_rejected && let Some(suppressed) = LOG.allow(reader.as_str()) {
            tracing::warn!(?reader, %partition, records = added, suppressed, "records were deleted or lost before a reader got them");
        }
        metrics::counter!("fleetline_reader_lost_records_total", "reader" => reader).increment(added);
    }
    Ok(())
}

/// The number of missed records that nobody has acknowledged, by the text of each reader's ID.
///
/// # Errors
/// The first device partition doesn't answer.
pub async fn unacknowledged(devices: &dyn DeviceHub) -> Result<BTreeMap<String, u64>, HubError> {
    let mut counts = BTreeMap::new();
    for entry in LOSSES.scan(devices, HOME, "").unconfirmed().all().await.map_err(hub_error)? {
        if entry.value.records > 0 {
            *counts.entry(entry.value.reader).or_default() += entry.value.records;
        }
    }
    Ok(counts)
}

#[cfg(test)]
mod tests {
    use fleetline_devices::Condition;

    use super::*;

    #[test]
    fn the_stored_form_is_pinned() {
        let mut loss = Loss {
            reader: "endpoint:db".to_owned(),
            partition: 3,
            first_ms: 1,
            last_ms: 2,
            ..Loss::default()
        };
        loss.records = loss.add_range(&Gaps::default(), &(Offset(4)..Offset(9)), &BTreeSet::new(), true);
        loss.records += loss.add_of_sender("a", Offset(2), 1);
        let put = LOSSES.operation(&loss.key(), Condition::upsert(), Some(&loss));
        assert_eq!((put.name.as_str(), str::from_utf8(&put.value).unwrap()), samples::DOCUMENTS[0]);
    }
}

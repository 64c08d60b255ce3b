//! The records that the hub's own [readers](crate::readers) have missed, because of the retention size, a short disk, a deletion
//! or damage. Messages from a reader that the hub has rejected, and can't keep as dead letters, are losses too.
//!
//! Each reader has one document for each partition in which it has missed records. All these documents are in the first device
//! partition, so they outlast a deleted stream. [`LossReport`] shows them until an operator acknowledges them.
//!
//! Invariant: a record is counted once, however often its loss is reported. So a reader reports a loss before it passes it.

mod report;
#[cfg(test)]
pub(crate) mod samples;

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use fleetline_devices::after_restore::documents::{AfterRestore, DocumentKind, Offsets};
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::{AskError, DeviceHub};
use fleetline_hub::log_limit::LogLimit;
use fleetline_hub::stream::HubError;
use fleetline_types::{Feature, Gaps, Offset, PartitionId};
use serde::{Deserialize, Serialize};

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

    /// Counts the records of a range that aren't counted yet, and returns their number.
    fn add_range(&mut self, gaps: &Gaps, missed: &Range<Offset>, is_assumed: bool) -> u64 {
        let (until, mut assumed_from) = (Offset(self.until), self.assumed_from.map(Offset));
        if missed.start >= until {
            assumed_from = None;
        } else if let Some(from) = assumed_from.filter(|from| *from < missed.start) {
            // The reader has processed these records after all.
            self.records = self.records.saturating_sub(gaps.count(from..missed.start));
            assumed_from = Some(missed.start);
        }
        let first_new = missed.start.max(until);
        self.assumed_from = is_assumed.then(|| assumed_from.unwrap_or(first_new).0);
        self.until = until.max(missed.end).0;
        gaps.count(first_new..Offset(self.until).max(first_new))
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
    if missed.is_empty() {
        return Ok(());
    }
    let gaps = cluster.hub().gaps(partition, missed.end).await?;
    if gaps.count(missed.clone()) == 0 {
        return Ok(());
    }
    store(cluster, Loss::of(reader, partition), |loss| loss.add_range(&gaps, &missed, false)).await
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
    store(cluster, Loss::of(reader, partition), |loss| loss.add_range(&gaps, &missed, true))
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
        loss.records = loss.add_range(&Gaps::default(), &(Offset(4)..Offset(9)), true);
        loss.records += loss.add_of_sender("a", Offset(2), 1);
        let put = LOSSES.operation(&loss.key(), Condition::upsert(), Some(&loss));
        assert_eq!((put.name.as_str(), str::from_utf8(&put.value).unwrap()), samples::DOCUMENTS[0]);
    }
}

//! [`Amount`], the data that one item would lose, and its measurement in many partitions.

use std::ops::AddAssign;
use std::time::Duration;

use fleetline_hub::stream::{Hub, HubError};
use fleetline_types::PartitionId;
use fleetline_types::cause::without_tags;
use futures::StreamExt;
use tokio::time::{Instant, timeout_at};

/// How long all partitions together may take to answer.
const TIMEOUT: Duration = Duration::from_secs(10);
const PARTITIONS_AT_ONCE: usize = 64;

/// The data that one item would lose.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Amount {
    /// The records that wait for a reader. Its conditions may not select all of them.
    pub waiting: u64,
    /// Dead letters.
    pub dead_letters: u64,
    /// There are more dead letters than were counted.
    pub has_more_letters: bool,
    /// Stored records.
    pub records: u64,
    /// Stored records, some of which compaction keeps or has deleted already.
    pub records_max: u64,
    /// The bytes of the records beyond a size limit.
    pub bytes: u64,
    /// Workflow runs that would be cancelled.
    pub live_runs: u64,
    /// Instances of Durable Functions that would be terminated.
    pub live_instances: u64,
    /// Why a part of the amount isn't known.
    pub unknown: Option<String>,
}

impl AddAssign for Amount {
    fn add_assign(&mut self, other: Amount) {
        self.waiting += other.waiting;
        self.dead_letters += other.dead_letters;
        self.has_more_letters |= other.has_more_letters;
        self.records += other.records;
        self.records_max += other.records_max;
        self.bytes += other.bytes;
        self.live_runs += other.live_runs;
        self.live_instances += other.live_instances;
        self.unknown = self.unknown.take().or(other.unknown);
    }
}

impl Amount {
    /// An amount that can't be measured, for this reason.
    pub fn unknown(reason: impl ToString) -> Amount {
        Amount { unknown: Some(without_tags(&reason.to_string())), ..Amount::default() }
    }

    /// A phrase such as "2 dead letters of the endpoint db". `None` if nothing is lost.
    pub(super) fn describe(&self, subject: &str) -> Option<String> {
        let counts = [
            ("up to ", self.waiting, "waiting message"),
            (if self.has_more_letters { "at least " } else { "" }, self.dead_letters, "dead letter"),
            ("", self.live_runs, "live run"),
            ("", self.live_instances, "unfinished Durable instance"),
            ("", self.records, "record"),
            ("up to ", self.records_max, "record"),
        ];
        let phrase = |(bound, count, noun): (&str, u64, &str)| match count {
            0 => None,
            1 => Some(format!("{bound}1 {noun}")),
            count => Some(format!("{bound}{count} {noun}s")),
        };
        let mut parts: Vec<String> = counts.into_iter().filter_map(phrase).collect();
        parts.extend((self.bytes > 0).then(|| format!("the oldest {}", size(self.bytes))));
        parts.extend(self.unknown.is_some().then(|| "an unknown amount of data".to_owned()));
        let reason = self.unknown.as_ref().map(|reason| format!(" ({reason})")).unwrap_or_default();
        (!parts.is_empty()).then(|| format!("{} of {subject}{reason}", parts.join(" and ")))
    }
}

/// Bytes in the largest unit that leaves two digits, rounded up.
fn size(bytes: u64) -> String {
    let units = [("TiB", 40), ("GiB", 30), ("MiB", 20)];
    let (unit, shift) = units.into_iter().find(|(_, shift)| bytes >> shift >= 10).unwrap_or(("KiB", 10));
    format!("{} {unit}", bytes.div_ceil(1 << shift))
}

/// The partitions of devices, of MQTT topics and of named streams.
pub fn all_partitions(hub: &dyn Hub) -> Vec<PartitionId> {
    hub.metadata().leaders.into_iter().map(|(partition, ..)| partition).collect()
}

/// The sum of the amounts in these partitions. A partition that fails or doesn't answer makes the sum unknown.
pub fn measure<F>(
    partitions: impl IntoIterator<Item = PartitionId>,
    in_partition: impl Fn(PartitionId) -> F,
) -> impl Future<Output = Amount> + Send
where
    F: Future<Output = Result<Amount, HubError>> + Send,
{
    let deadline = Instant::now() + TIMEOUT;
    let mut measurements = Vec::new();
    for partition in partitions {
        let measurement = Box::pin(in_partition(partition));
        measurements.push(async move {
            match timeout_at(deadline, measurement).await {
                Ok(measured) => measured.unwrap_or_else(Amount::unknown),
                Err(_) => Amount::unknown(format!("partition {} doesn't answer", partition.index())),
            }
        });
    }
    async move {
        let mut sum = Amount::default();
        let mut amounts = futures::stream::iter(measurements).buffer_unordered(PARTITIONS_AT_ONCE);
        while let Some(amount) = amounts.next().await {
            sum += amount;
        }
        sum
    }
}

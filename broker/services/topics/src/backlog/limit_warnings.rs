//! Warns of the limits that backlogs would reach if retention deleted the whole log. It runs on the leaders of the partitions.
//!
//! The review sees only copies, so a burst that leaves the log at once would exceed a limit without a warning. The forecast reads
//! all sessions and searches the log, so its pauses grow with its duration.
//!
//! Not here: connected clients that are slow (`delivery::slow_subscribers`).

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::time::Duration;

use fleetline_hub::stream::{HubError, ReadFrom};
use fleetline_runtime::leader::leading_term;
use fleetline_settings::definitions::mqtt::MQTT;
use fleetline_topics::Message;
use fleetline_types::{Offset, PartitionId};
use tokio::task::coop::consume_budget;
use tokio::time::{Instant, sleep};

use super::count::search;
use super::matcher::Wanted;
use super::scan::WaiterScan;
use super::store::Backlogs;
use super::telemetry::may_wait;
use super::trim::{BacklogIssues, Findings, Owners, is_near, issues_of};
use super::waiter::Waiter;

/// The shortest pause between forecasts, unless there is a warning that may have to end.
const PAUSE_MIN: Duration = Duration::from_secs(45);
/// A pause is also this many times as long as the forecast before it, up to [`PAUSE_MAX`].
const PAUSE_FACTOR: u32 = 50;
const PAUSE_MAX: Duration = Duration::from_secs(3600);
/// Only messages of this age count. A shared subscription that keeps up has saved its progress by then.
const AGE_MIN: Duration = Duration::from_secs(15);
/// A partition's byte limit is divided into this many samples.
const SAMPLES: u64 = 4096;
/// About how much larger a copy is than [`Message::size`].
const COPY_BYTES: u64 = 86;

/// Makes forecasts until it is cancelled.
pub(crate) async fn run_forecasts(backlogs: &Backlogs, issues: &BacklogIssues) {
    let mut pause = PAUSE_MIN;
    loop {
        sleep(pause).await;
        let ends = ends_of_logs(backlogs).await;
        sleep(AGE_MIN).await;
        let begun = Instant::now();
        let mut pause_min = PAUSE_MIN;
        match forecast(backlogs, &ends).await {
            Ok(found) => {
                if !found.is_empty() {
                    pause_min = Duration::ZERO;
                }
                *issues.forecast.lock() = found;
            }
            Err(error) => tracing::debug!(%error, "the backlogs in the log can't be counted now"),
        }
        pause = (begun.elapsed() * PAUSE_FACTOR).clamp(pause_min, PAUSE_MAX);
    }
}

/// The ends of the logs that this node leads, and in which a message may wait. This wakes no idle partition.
pub(super) async fn ends_of_logs(backlogs: &Backlogs) -> BTreeMap<PartitionId, u64> {
    let mut ends = BTreeMap::new();
    for partition in backlogs.documents.all_partitions() {
        if leading_term(&*backlogs.devices, partition).is_none() {
            continue;
        }
        if partition.is_of_devices() && !may_wait(&*backlogs.devices, partition, Offset(u64::MAX)).await {
            continue;
        }
        match end_of_log(backlogs, partition).await {
            Ok(end) => ends.extend(end.map(|end| (partition, end.0))),
            Err(error) => tracing::debug!(%partition, %error, "the end of the log can't be read now"),
        }
    }
    ends
}

/// The end of a log as this node's replica knows it; `None` if the log is empty.
async fn end_of_log(backlogs: &Backlogs, partition: PartitionId) -> Result<Option<Offset>, HubError> {
    let start = backlogs.hub.resolve(partition, ReadFrom::Earliest).await?;
    let end = backlogs.hub.read(partition, start, 1, Duration::ZERO).await?.high_watermark;
    Ok((start < end).then_some(end))
}

/// The warnings of the partitions that have any, for the messages before these ends.
pub(super) async fn forecast(
    backlogs: &Backlogs,
    ends: &BTreeMap<PartitionId, u64>,
) -> Result<Findings, HubError> {
    let mut found = Findings::new();
    if ends.is_empty() {
        return Ok(found);
    }
    let bytes_max = backlogs.devices.settings().get(&MQTT).max_queued_bytes;
    let mut logs: Vec<Log> =
        ends.iter().map(|(partition, end)| Log::new(*partition, *end, bytes_max)).collect();
    let mut memory = backlogs.memory.charge(0);
    for home in backlogs.documents.partitions() {
        let mut scan = WaiterScan::new(backlogs, home);
        while let Some(waiters) = scan.next_waiters().await? {
            for waiter in waiters {
                let may_lose = !waiter.is_unsaved && (!waiter.is_connected || waiter.awaits_permission());
                let log = logs.iter_mut().find(|log| log.partition == waiter.partition);
                if let Some(log) = log.filter(|log| may_lose && waiter.first() < log.end) {
                    memory.grow(waiter.memory());
                    log.group.push(waiter);
                }
            }
            if memory.bytes() >= backlogs.memory.limit() {
                for log in &mut logs {
                    log.count_group(backlogs).await?;
                }
                memory.resize(0);
            }
        }
    }
    for mut log in logs {
        log.count_group(backlogs).await?;
        // Without messages in the log, the review has the same number, and a newer one.
        let bytes = match log.volume.bytes {
            0 => 0,
            bytes => bytes + backlogs.usage(log.partition).await?.bytes,
        };
        let issues = issues_of(log.partition, &log.nearly_full, &Owners::default(), (bytes, bytes_max));
        if !issues.is_empty() {
            found.insert(log.partition, issues);
        }
    }
    Ok(found)
}

/// Estimates the size of the distinct messages in constant memory. It counts large messages exactly, and samples the others.
struct Volume {
    /// The bytes that one sampled message stands for.
    unit: u64,
    sampled: BTreeSet<Offset>,
    bytes: u64,
}

impl Volume {
    fn add(&mut self, message: &Message) {
        let size = message.size() as u64 + COPY_BYTES;
        // Multiplying by the golden ratio spreads the offsets evenly.
        let draw =
            (u128::from(message.offset.0.wrapping_mul(0x9e37_79b9_7f4a_7c15)) * u128::from(self.unit)) >> 64;
        let has_room = self.sampled.len() as u64 <= SAMPLES;
        if has_room && draw < u128::from(size) && self.sampled.insert(message.offset) {
            self.bytes += size.max(self.unit);
        }
    }
}

/// The forecast for one partition.
struct Log {
    partition: PartitionId,
    end: u64,
    /// The waiters that aren't counted yet.
    group: Vec<Waiter>,
    nearly_full: Owners,
    volume: Volume,
}

impl Log {
    fn new(partition: PartitionId, end: u64, bytes_max: u64) -> Log {
        let volume = Volume { unit: bytes_max / SAMPLES, sampled: BTreeSet::new(), bytes: 0 };
        Log { partition, end, group: Vec::new(), nearly_full: Owners::default(), volume }
    }

    async fn count_group(&mut self, backlogs: &Backlogs) -> Result<(), HubError> {
        let (partition, end, waiters) = (self.partition, self.end, take(&mut self.group));
        if waiters.is_empty() {
            return Ok(());
        }
        let start = backlogs.hub.resolve(partition, ReadFrom::Earliest).await?.0;
        // For each waiter, as in `Waiter::lengths`.
        let mut in_log = vec![[0_usize; 2]; waiters.len()];
        let volume = &mut self.volume;
        let add = |position: usize, wanted: &[Wanted<'_>]| {
            for one in wanted.iter().filter(|one| one.message.offset.0 < end) {
                in_log[position][usize::from(one.is_suspended)] += 1;
                volume.add(one.message);
            }
        };
        search(backlogs, partition, &waiters, start..end, None, add).await?;
        let messages_max = u64::from(backlogs.devices.settings().get(&MQTT).max_queued_messages);
        for (waiter, in_log) in waiters.iter().zip(in_log) {
            if in_log == [0, 0] && waiter.withheld_in_all == 0 {
                continue;
            }
            let mut copied = [0_usize; 2];
            if waiter.first() < start {
                let mut queue = backlogs.recent_queue(&waiter.owner, partition).await?;
                waiter.prune(&mut queue, backlogs.devices.now_ms());
                queue.messages.retain(|queued| queued.offset < start);
                copied = waiter.lengths(&queue);
                consume_budget().await;
            }
            let longest = (copied[0] + in_log[0]).max(copied[1] + in_log[1]).max(waiter.withheld_in_all);
            if is_near(longest as u64, messages_max) {
                self.nearly_full.add(&waiter.owner);
            }
        }
        Ok(())
    }
}

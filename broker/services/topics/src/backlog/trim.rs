//! Reviews the backlogs of the partitions that this node leads: deletes unneeded messages, and finds the health issues.
//!
//! The issues follow from the documents alone, so they outlast restarts and changes of the leader. A review that changes nothing
//! reads its partition without confirmation, so an idle partition stays quiescent.

use std::collections::BTreeMap;
use std::mem::replace;
use std::time::Duration;

use fleetline_devices::Condition;
use fleetline_hub::memory_pool::Reservation;
use fleetline_hub::stream::{HubError, ReadFrom};
use fleetline_runtime::documents::Entry;
use fleetline_runtime::health::{Finding, issue};
use fleetline_runtime::leader::leading_term;
use fleetline_settings::definitions::mqtt::MQTT;
use fleetline_topics::backlog::BacklogUsage;
use fleetline_types::PartitionId;
use futures::future::try_join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::missed;
use super::rows::{COPIES, Owner, QUEUES, Queue, offset_of_copy};
use super::store::{Backlogs, DOCUMENTS_PER_BATCH};
use super::waiter::Waiter;
use crate::error::hub_error;

/// The shortest pause between reviews.
const INTERVAL: Duration = Duration::from_secs(10);
/// A pause is also this many times as long as the review before it, up to [`INTERVAL_MAX`].
const PAUSE_FACTOR: u32 = 10;
const INTERVAL_MAX: Duration = Duration::from_secs(300);
/// The search for missed messages reads all sessions, so only one in this many reviews includes it.
const REVIEWS_PER_SEARCH: u64 = 6;
/// Health warns at this percentage of a limit.
const WARNING_PERCENT: u64 = 80;

/// The health issues of each partition.
pub(super) type Findings = BTreeMap<PartitionId, Vec<Finding>>;

/// The results of the last review and of the last forecast.
#[derive(Default)]
pub(crate) struct BacklogIssues {
    /// It has an entry for each partition that this node leads.
    reviewed: Mutex<Findings>,
    pub(super) forecast: Mutex<Findings>,
}

impl BacklogIssues {
    pub(crate) fn all(&self) -> Vec<Finding> {
        let (reviewed, forecast) = (self.reviewed.lock(), self.forecast.lock());
        let mut all = Vec::new();
        for (partition, found) in &*reviewed {
            all.extend_from_slice(found);
            let expected = forecast.get(partition).into_iter().flatten();
            all.extend(expected.filter(|new| found.iter().all(|known| known.id != new.id)).cloned());
        }
        all
    }
}

/// Reviews the backlogs until it is cancelled.
pub(crate) async fn run_reviews(backlogs: &Backlogs, issues: &BacklogIssues) {
    let mut pause = INTERVAL;
    let mut history: BTreeMap<PartitionId, ReviewHistory> = BTreeMap::new();
    loop {
        sleep(pause).await;
        let begun = Instant::now();
        for partition in backlogs.documents.all_partitions() {
            if leading_term(&*backlogs.devices, partition).is_none() {
                history.remove(&partition);
                if issues.reviewed.lock().remove(&partition).is_some() {
                    set_gauges(partition, BacklogUsage::default());
                }
                continue;
            }
            match review(backlogs, partition, history.entry(partition).or_default()).await {
                Ok(found) => {
                    issues.reviewed.lock().insert(partition, found);
                }
                Err(error) => tracing::debug!(%partition, %error, "the backlogs can't be reviewed now"),
            }
        }
        pause = (begun.elapsed() * PAUSE_FACTOR).clamp(INTERVAL, INTERVAL_MAX);
    }
}

/// A count of owners, with the first owner as an example.
#[derive(Default)]
pub(super) struct Owners {
    count: u64,
    first: Option<Owner>,
}

impl Owners {
    pub(super) fn add(&mut self, owner: &Owner) {
        self.count += 1;
        self.first.get_or_insert_with(|| owner.clone());
    }

    fn describe(&self) -> Option<String> {
        let first = self.first.as_ref()?;
        Some(if self.count == 1 { first.to_string() } else { format!("{first} and {} more", self.count - 1) })
    }
}

/// The results of a partition's earlier reviews.
#[derive(Default)]
pub(super) struct ReviewHistory {
    reviews: u64,
    /// The start of the log at the last review.
    start: u64,
    /// The result of the last search for missed messages.
    missed: Option<Finding>,
}

/// Reviews one partition, and returns its health issues.
pub(super) async fn review(
    backlogs: &Backlogs,
    partition: PartitionId,
    history: &mut ReviewHistory,
) -> Result<Vec<Finding>, HubError> {
    let mut found = review_queues(backlogs, partition, &mut history.start).await?;
    // Device partitions store no sessions.
    if !partition.is_of_devices() && history.reviews.is_multiple_of(REVIEWS_PER_SEARCH) {
        match missed_issue(backlogs, partition).await {
            Ok(missed) => history.missed = missed,
            Err(error) => tracing::debug!(%partition, %error, "the search for missed messages has failed"),
        }
    }
    history.reviews += 1;
    found.extend(history.missed.clone());
    Ok(found)
}

async fn missed_issue(backlogs: &Backlogs, home: PartitionId) -> Result<Option<Finding>, HubError> {
    let mut owners = Owners::default();
    missed::search(backlogs, home, |owner| owners.add(owner)).await?;
    Ok(owners.describe().map(|owners| {
        issue(
            "mqtt-backlog-missed",
            &home.to_string(),
            format!(
                "retention has deleted records that {owners} had yet to read, without a copy; that happens on a nearly full \
                 disk, and to device telemetry if the copying fails for five minutes"
            ),
            "connect the clients, or delete unused sessions (`fleetline mqtt sessions` lists them); to keep more, raise the \
             retention or add disk space",
        )
    }))
}

/// Prunes the queues and the copies, and returns their health issues. `last_start` is the start of the log at the last call.
async fn review_queues(
    backlogs: &Backlogs,
    partition: PartitionId,
    last_start: &mut u64,
) -> Result<Vec<Finding>, HubError> {
    let mut usage = backlogs.usage(partition).await?;
    if usage == BacklogUsage::default() {
        return Ok(Vec::new());
    }
    let start = backlogs.hub.resolve(partition, ReadFrom::Earliest).await?.0;
    let earlier_start = replace(last_start, start);
    let messages_max = u64::from(backlogs.devices.settings().get(&MQTT).max_queued_messages);
    let (mut nearly_full, mut losing) = (Owners::default(), Owners::default());
    let mut listed = Listed::new(backlogs);
    let mut scan =
        QUEUES.scan(&*backlogs.devices, partition, "").page_size(DOCUMENTS_PER_BATCH as u32).unconfirmed();
    while let Some(page) = scan.next_page().await.map_err(hub_error)? {
        let prunings: Vec<_> =
            page.into_iter().map(|entry| prune(backlogs, partition, entry, earlier_start)).collect();
        for (queue, length) in try_join_all(prunings).await? {
            listed.add(&queue);
            let Some(length) = length else { continue };
            if (1..=start).contains(&queue.lost_before) {
                losing.add(&queue.owner);
            } else if is_near(length as u64, messages_max) {
                nearly_full.add(&queue.owner);
            }
        }
    }
    if listed.sort() as u64 != usage.messages {
        drop(listed);
        delete_unlisted(backlogs, partition, start).await?;
        usage = backlogs.usage(partition).await?;
    }
    set_gauges(partition, usage);
    let bytes_max = backlogs.devices.settings().get(&MQTT).max_queued_bytes;
    Ok(issues_of(partition, &nearly_full, &losing, (usage.bytes, bytes_max)))
}

fn set_gauges(partition: PartitionId, usage: BacklogUsage) {
    let partition = partition.0.to_string();
    metrics::gauge!("fleetline_topics_backlog_bytes", "partition" => partition.clone())
        .set(usage.bytes as f64);
    metrics::gauge!("fleetline_topics_backlog_messages", "partition" => partition).set(usage.messages as f64);
}

pub(super) fn is_near(used: u64, limit: u64) -> bool {
    used > 0 && used.saturating_mul(100) >= limit.saturating_mul(WARNING_PERCENT)
}

/// The offsets that queues list.
struct Listed {
    offsets: Vec<u64>,
    /// The length of the prefix of `offsets` that is sorted and has no duplicates.
    distinct: usize,
    memory: Reservation,
}

impl Listed {
    fn new(backlogs: &Backlogs) -> Listed {
        Listed { offsets: Vec::new(), distinct: 0, memory: backlogs.memory.charge(0) }
    }

    fn add(&mut self, queue: &Queue) {
        self.offsets.extend(queue.messages.iter().map(|queued| queued.offset));
        if self.offsets.len() > 2 * self.distinct {
            self.sort();
        }
        self.memory.resize(self.offsets.capacity() * size_of::<u64>());
    }

    /// Sorts the offsets and removes duplicates. Returns how many are left.
    fn sort(&mut self) -> usize {
        self.offsets.sort_unstable();
        self.offsets.dedup();
        self.distinct = self.offsets.len();
        self.distinct
    }
}

/// Removes the messages that a queue's owner no longer needs. Returns the queue and, if its owner is certainly behind, the
/// length that counts toward the limit.
async fn prune(
    backlogs: &Backlogs,
    partition: PartitionId,
    entry: Entry<Queue>,
    earlier_start: u64,
) -> Result<(Queue, Option<usize>), HubError> {
    let Entry { key, version, value: stored, .. } = entry;
    let waiters = Waiter::find(backlogs, &stored.owner).await?;
    let waiter = waiters.iter().find(|waiter| waiter.partition == partition);
    let mut queue = stored.clone();
    match waiter {
        Some(waiter) => waiter.prune(&mut queue, backlogs.devices.now_ms()),
        None => queue = Queue::new(stored.owner.clone()),
    }
    // A connected client may be further than its session says, but it saves its progress between two reviews.
    let is_old = queue.messages.first().is_some_and(|first| first.offset < earlier_start)
        || (1..=earlier_start).contains(&queue.lost_before);
    let length = waiter
        .filter(|waiter| !waiter.is_connected || is_old && !waiter.is_unsaved)
        .and_then(|waiter| waiter.lengths(&queue).into_iter().max());
    if queue == stored && !queue.is_empty() {
        return Ok((stored, length));
    }
    let value = (!queue.is_empty()).then_some(&queue);
    let written = QUEUES.put(&*backlogs.devices, partition, &key, version, value).await.map_err(hub_error)?;
    Ok((if written.version().is_some() { queue } else { stored }, length))
}

/// Deletes the copies before `start` that no queue lists. It reads the queues again, because a stale listing may lack a queue.
async fn delete_unlisted(backlogs: &Backlogs, partition: PartitionId, start: u64) -> Result<(), HubError> {
    let mut listed = Listed::new(backlogs);
    let mut queues = QUEUES.scan(&*backlogs.devices, partition, "").page_size(DOCUMENTS_PER_BATCH as u32);
    while let Some(page) = queues.next_page().await.map_err(hub_error)? {
        page.iter().for_each(|entry| listed.add(&entry.value));
    }
    listed.sort();
    let mut scan = COPIES.scan(&*backlogs.devices, partition, "");
    while let Some(parts) = scan.next_page().await.map_err(hub_error)? {
        let mut deletions = Vec::new();
        for part in parts {
            if offset_of_copy(&part.key)
                .is_some_and(|offset| offset < start && listed.offsets.binary_search(&offset).is_err())
            {
                deletions.push(COPIES.operation(&part.key, Condition::upsert(), None));
            }
        }
        backlogs.write(partition, deletions).await?;
    }
    Ok(())
}

pub(super) fn issues_of(
    partition: PartitionId,
    nearly_full: &Owners,
    losing: &Owners,
    (bytes, bytes_max): (u64, u64),
) -> Vec<Finding> {
    let subject = partition.to_string();
    let remedy = |limit: &str| {
        format!(
            "connect the clients, or delete unused sessions (`fleetline mqtt sessions` lists them); to keep more, raise {limit} \
             in the setting `mqtt`, or the retention"
        )
    };
    let mut found = Vec::new();
    if let Some(owners) = losing.describe() {
        let what =
            format!("retention has deleted MQTT messages of partition {partition} that waited for {owners}");
        found.push(issue("mqtt-backlog-lost", &subject, what, remedy("maxQueuedMessages or maxQueuedBytes")));
    }
    if let Some(owners) = nearly_full.describe() {
        let what = format!(
            "the MQTT messages of partition {partition} that wait for {owners} have reached {WARNING_PERCENT}% of the limit"
        );
        found.push(issue("mqtt-backlog-limit", &subject, what, remedy("maxQueuedMessages")));
    }
    if is_near(bytes, bytes_max) {
        let what = format!(
            "partition {partition} has about {bytes} bytes of waiting MQTT messages, and the limit is {bytes_max}"
        );
        found.push(issue("mqtt-backlog-bytes", &subject, what, remedy("maxQueuedBytes")));
    }
    found
}

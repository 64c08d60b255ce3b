//! Runs the compaction of the named streams that have a replica on this node.
//!
//! Compaction deletes records, so the stream's policy is confirmed before each step, as it is before a trim. An idle stream has
//! no steps, and wakes no group. `broker/state/partition` decides what is due, and `retention` frees the log.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::log_limit::LogLimit;
use fleetline_hub::periodic;
use fleetline_native::HubError;
use fleetline_partition::{CompactionPolicy, Compactor};
use fleetline_types::PartitionId;
use futures::future::join_all;
use tokio::time::{Instant, timeout};

use crate::control_group::Control;
use crate::maintenance::holds::RetentionHolds;
use crate::replicas::LocalReplicas;
use crate::settings_lease::SettingsLease;
use crate::settings_lease::retention_poll::RetentionSettings;

/// How often the sizes of the logs are checked. A stream that outgrows its limit meanwhile makes its producers wait.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// How often the ages of records and tombstones are checked.
const AGE_INTERVAL: Duration = Duration::from_secs(5);
/// The partitions that are compacted at the same time. A step takes a few tens of MiB at most.
const CONCURRENCY: usize = 2;
/// How long a partition without a majority may delay the others.
const RUN_TIMEOUT: Duration = Duration::from_secs(60);

struct Replica {
    compactor: Compactor,
    /// When it runs again, even if its log is small.
    due: Instant,
    /// Its last run has failed, so it waits until it is due.
    has_failed: bool,
}

fn policy_of(settings: &RetentionSettings, partition: PartitionId) -> Option<CompactionPolicy> {
    let stream = settings.streams.of_partition(partition)?;
    Some(CompactionPolicy::new(&settings.streams, stream, settings.hub, settings.level))
}

/// Settings that have every change that was committed before the call.
async fn current_settings(control: &Control, lease: &SettingsLease) -> Option<RetentionSettings> {
    if control.is_alone() || control.refresh().await.is_ok() {
        return Some(RetentionSettings::applied(control));
    }
    lease.poll_retention().await
}

/// Runs until the node stops.
pub(crate) async fn run(
    control: Control,
    lease: Arc<SettingsLease>,
    hosting: Arc<LocalReplicas>,
    holds: RetentionHolds,
) {
    let mut replicas: BTreeMap<PartitionId, Replica> = BTreeMap::new();
    loop {
        let mut known = std::mem::take(&mut replicas);
        let mut due = Vec::new();
        let settings = RetentionSettings::applied(&control);
        for partition in hosting.all() {
            let id = partition.id();
            let Some(policy) = policy_of(&settings, id) else { continue };
            let head = partition.head();
            if policy.compaction.is_none() && head.compacted.bytes == 0 && head.log_start() == head.start {
                continue;
            }
            let is_urgent = policy.is_urgent(&head) && partition.group().is_leader();
            let replica =
                known.remove(&id).filter(|known| Arc::ptr_eq(known.compactor.partition(), &partition));
            let replica = replica.unwrap_or_else(|| Replica {
                compactor: Compactor::new(partition),
                due: Instant::now(),
                has_failed: false,
            });
            if replica.due <= Instant::now() || (is_urgent && !replica.has_failed) {
                due.push((replica, policy));
            } else {
                replicas.insert(id, replica);
            }
        }
        drop(known);
        let mut has_more = false;
        for chunk in due.chunks_mut(CONCURRENCY) {
            let mut runs = Vec::with_capacity(chunk.len());
            for (replica, policy) in chunk {
                runs.push(compact(&control, &lease, &holds, replica, *policy));
            }
            has_more |= join_all(runs).await.contains(&true);
        }
        for (replica, _) in due {
            replicas.insert(replica.compactor.partition().id(), replica);
        }
        if has_more {
            tokio::task::yield_now().await;
        } else {
            periodic::tick(CHECK_INTERVAL).await;
        }
    }
}

/// Returns whether more is due at once.
async fn compact(
    control: &Control,
    lease: &SettingsLease,
    holds: &RetentionHolds,
    replica: &mut Replica,
    policy: CompactionPolicy,
) -> bool {
    static LOG: LogLimit = LogLimit::new();
    let id = replica.compactor.partition().id();
    let is_current = move || async move {
        current_settings(control, lease)
            .await
            .is_some_and(|settings| policy_of(&settings, id) == Some(policy))
    };
    let held_from = holds.held_from(replica.compactor.partition());
    let result = timeout(RUN_TIMEOUT, replica.compactor.run(policy, is_current, held_from)).await;
    let result = result.unwrap_or_else(|_| Err(HubError::Unavailable(format!("partition {}", id.0))));
    replica.has_failed = result.is_err();
    let has_more = result.unwrap_or_else(|error| {
        if let Some(suppressed) = LOG.allow(id) {
            tracing::warn!(partition = %id, %error, suppressed, "the stream was not compacted; trying again");
        }
        false
    });
    replica.due = Instant::now() + if has_more { Duration::ZERO } else { AGE_INTERVAL };
    has_more
}

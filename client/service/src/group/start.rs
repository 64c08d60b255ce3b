//! Makes `join` wait until a group that starts at `Latest` has a checkpoint in every partition.
//!
//! Only a partition's owner can store its start, and owners change while members join or die. So every member waits for all
//! partitions, whoever owns them. After that, no owner looks for the end again.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use fleetline_native::model::{CheckpointInfo, ReadFrom};
use fleetline_native::{Reply, Request};
use fleetline_types::{PartitionId, TimestampMs};
use futures::future::join_all;
use tokio::time::{sleep, timeout};

use super::context::{CLAIMS, Context};
use crate::cluster::wrong_reply;
use crate::error::ClientError;

/// How far the clock of a node may be behind the clock of the client.
const CLOCK_MARGIN: Duration = Duration::from_secs(60);

/// Waits for up to `request_timeout`. `MemberOptions::require_start` decides what happens if a start is still missing.
pub(super) async fn settle(context: &Context) -> Result<(), ClientError> {
    let _inside = context.ownership.enter();
    let mut last_error = None;
    let mut unclaimed: BTreeSet<PartitionId> =
        context.scope.partitions(&context.cluster).into_iter().collect();
    let stored = wait_until_stored(context, &mut unclaimed, &mut last_error);
    if timeout(context.cluster.options.request_timeout, stored).await.unwrap_or(false) {
        return Ok(());
    }
    // A member of client 0.3.0 can own a partition without a start for as long as it runs. That must not stop a deployment.
    if context.options.require_start && (context.ownership.has_failed() || !unclaimed.is_empty()) {
        let cause = last_error.map_or(String::new(), |error| format!(": {error}"));
        let partition = unclaimed.first().map_or(0, |partition| partition.index());
        let reason =
            format!("the group's start in partition {partition} is unknown (see `require_start`){cause}");
        let late = ClientError::Unreachable { what: "joining", reason };
        return Err(context.ownership.take_failure().unwrap_or(late));
    }
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let time = TimestampMs(now.saturating_sub(CLOCK_MARGIN).as_millis() as u64);
    let _ = context.late_start.set(ReadFrom::Time(time));
    Ok(())
}

/// Returns `false` if the member meets a permanent failure first. Removes from `unclaimed` the partitions that have a start
/// or another owner.
async fn wait_until_stored(
    context: &Context,
    unclaimed: &mut BTreeSet<PartitionId>,
    last_error: &mut Option<ClientError>,
) -> bool {
    let mut missing = context.scope.partitions(&context.cluster);
    let mut backoff = context.cluster.backoff();
    while !missing.is_empty() {
        if context.ownership.has_failed() {
            return false;
        }
        let asked = missing.split_off(missing.len().saturating_sub(CLAIMS));
        let unasked = missing.len();
        let questions: Vec<_> = asked.iter().map(|partition| checkpoint(context, *partition)).collect();
        let answers = join_all(questions).await;
        let own = context.ownership.state.lock().member;
        for (partition, answer) in asked.into_iter().zip(answers) {
            match answer {
                Ok(found) if found.next.is_some() => {
                    unclaimed.remove(&partition);
                    continue;
                }
                Ok(found) if found.epoch > 0 && found.member != own => {
                    unclaimed.remove(&partition);
                }
                Ok(_) => {}
                Err(error) => *last_error = Some(error),
            }
            missing.push(partition);
        }
        if missing.len() > unasked {
            sleep(backoff.next()).await;
        }
    }
    true
}

async fn checkpoint(context: &Context, partition: PartitionId) -> Result<CheckpointInfo, ClientError> {
    let request = Request::CheckpointRead { partition, group: context.group.clone() };
    match context.call(partition, request).await? {
        Reply::Checkpoint(found) => Ok(found),
        _ => Err(wrong_reply().into()),
    }
}

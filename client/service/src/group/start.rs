//! Makes `join` wait until a group that starts at `Latest` has a checkpoint in every partition.
//!
//! Only a partition's owner can store its start, and owners change while members join or die. So every member waits for all
//! partitions, whoever owns them. After that, no owner looks for the end again.
//!
//! If a join returns without that, it first stores the time in the coordinating partition, as a [`start_marker`]. Every later
//! owner of a partition without a checkpoint starts at that time. A join that can't store the time fails.
//!
//! A restore of an older backup removes checkpoints and markers while members run. So each member also remembers when it joined.

use std::collections::BTreeSet;
use std::time::{SystemTime, UNIX_EPOCH};

use fleetline_native::model::{CheckpointInfo, ReadFrom};
use fleetline_native::{HubError, Reply, Request};
use fleetline_types::streams::{start_marker, start_marker_time};
use fleetline_types::{MemberId, Offset, PartitionId, TimestampMs};
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use super::context::{CLAIMS, Context};
use crate::cluster::expect_reply;
use crate::error::ClientError;

/// Waits for up to `request_timeout`. `MemberOptions::require_start` decides what happens if a start is still missing.
pub(super) async fn settle(context: &Context) -> Result<(), ClientError> {
    store_starts(context).await?;
    context.joined_at.get_or_init(|| TimestampMs(marker_time().0));
    Ok(())
}

fn marker_time() -> MemberId {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    start_marker_time(TimestampMs(now.as_millis() as u64))
}

async fn store_starts(context: &Context) -> Result<(), ClientError> {
    let _inside = context.ownership.enter();
    let mut last_error = None;
    let mut unclaimed: BTreeSet<PartitionId> =
        context.scope.partitions(&context.cluster).into_iter().collect();
    let stored = wait_until_stored(context, &mut unclaimed, &mut last_error);
    if timeout(context.cluster.options.request_timeout, stored).await.unwrap_or(false) {
        return Ok(());
    }
    // Another member can own a partition without a start until its session expires. That must not stop a deployment.
    if context.options.require_start && (context.ownership.has_failed() || !unclaimed.is_empty()) {
        let cause = last_error.map_or(String::new(), |error| format!(": {error}"));
        let partition = unclaimed.first().map_or(0, |partition| partition.index());
        let reason =
            format!("the group's start in partition {partition} is unknown (see `require_start`){cause}");
        let late = ClientError::Unreachable { what: "joining", reason };
        return Err(context.ownership.take_failure().unwrap_or(late));
    }
    store_marker(context).await
}

async fn store_marker(context: &Context) -> Result<(), ClientError> {
    let partition = context.cluster.coordinator(&context.coordinated);
    // A marker is deleted with its group, so a group that is refused must leave none behind.
    if context.ownership.has_failed()
        && !checkpoint(context, partition, &context.group).await.is_ok_and(|found| found.epoch > 0)
        && let Some(failure) = context.ownership.take_failure()
    {
        return Err(failure);
    }
    let group = start_marker(&context.group);
    let claim = Request::Claim { partition, group, member: marker_time(), epoch: 1 };
    match context.call(partition, claim).await {
        // An earlier marker fences this one, and stays valid.
        Ok(_) | Err(ClientError::Hub(HubError::Fenced { .. })) => Ok(()),
        // The group's name is too long for a marker.
        Err(ClientError::Hub(error @ HubError::Invalid(_))) => {
            let reason =
                format!("a partition has no start yet, and the time of the join can't be stored: {error}");
            Err(ClientError::Unreachable { what: "joining", reason })
        }
        Err(error) => Err(error),
    }
}

/// Where to start in a partition that has no checkpoint. `end` is the end that the claim has found.
///
/// Call it after the claim. If there is no marker then, `end` precedes the return of every join, unless the hub has lost the group.
pub(super) async fn position(
    context: &Context,
    partition: PartitionId,
    end: Offset,
) -> Result<ReadFrom, ClientError> {
    let start = context.options.group.start;
    if start != ReadFrom::Latest {
        return Ok(start);
    }
    let coordinator = context.cluster.coordinator(&context.coordinated);
    let offset = match checkpoint(context, coordinator, &start_marker(&context.group)).await {
        Ok(marker) if marker.member.0 > 0 => {
            first_since(context, partition, TimestampMs(marker.member.0)).await?
        }
        // A name that is too long has no marker.
        Ok(_) | Err(ClientError::Hub(HubError::Invalid(_))) => match context.joined_at.get().copied() {
            Some(time) => first_since(context, partition, time).await?,
            None => end,
        },
        Err(error) => return Err(error),
    };
    Ok(ReadFrom::Offset(offset.min(end)))
}

/// The first record at or after `time`. If retention may have deleted it, the result is offset 0, which causes a `Gap`.
async fn first_since(
    context: &Context,
    partition: PartitionId,
    time: TimestampMs,
) -> Result<Offset, ClientError> {
    let resolve = Request::Resolve { partition, from: ReadFrom::Time(time) };
    let first = expect_reply!(Reply::Offset, context.call(partition, resolve).await?)?;
    let info = expect_reply!(
        Reply::PartitionInfo,
        context.call(partition, Request::PartitionInfo(partition)).await?
    )?;
    // Times grow with offsets, so an older record that is still retained proves that only older records are gone.
    let is_complete = first > info.start || info.last_enqueued < time;
    Ok(if is_complete { first } else { Offset(0) })
}

/// Returns `false` if the member meets a permanent failure first, or `MemberOptions::start_wait` ends the wait. Removes from
/// `unclaimed` the partitions that have a start or another owner.
async fn wait_until_stored(
    context: &Context,
    unclaimed: &mut BTreeSet<PartitionId>,
    last_error: &mut Option<ClientError>,
) -> bool {
    let mut missing = context.scope.partitions(&context.cluster);
    let mut backoff = context.cluster.backoff();
    let began = Instant::now();
    while !missing.is_empty() {
        if context.ownership.has_failed() {
            return false;
        }
        let asked = missing.split_off(missing.len().saturating_sub(CLAIMS));
        let unasked = missing.len();
        let questions: Vec<_> =
            asked.iter().map(|partition| checkpoint(context, *partition, &context.group)).collect();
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
            let may_return = !context.options.require_start || unclaimed.is_empty();
            if may_return && context.options.start_wait.is_some_and(|wait| began.elapsed() >= wait) {
                return false;
            }
            sleep(backoff.next()).await;
        }
    }
    true
}

async fn checkpoint(
    context: &Context,
    partition: PartitionId,
    group: &str,
) -> Result<CheckpointInfo, ClientError> {
    let request = Request::CheckpointRead { partition, group: group.to_owned() };
    expect_reply!(Reply::Checkpoint, context.call(partition, request).await?)
}

//! Resets the offsets of a consumer group, or deletes the group.
//!
//! The console joins the group as its only member. It then owns every partition, and a consumer that starts meanwhile
//! waits until the console has left. A group that has other members is refused, as in Kafka.
//!
//! A checkpoint never moves back, so a rewind deletes the checkpoint and stores a new one. If a partition fails between
//! those steps, it has no checkpoint until the reset is repeated. The error names that partition.

use std::sync::Arc;
use std::time::Duration;

use fleetline_devices::{Commit, Request};
use fleetline_hub::devices::hub::{DeviceHub, answered};
use fleetline_hub::stream::{GroupAssignment, Hub, HubError, ReadFrom};
use fleetline_runtime::ownership;
use fleetline_runtime::resources::hub_file::messaging::CONSUMER_GROUPS;
use fleetline_types::{MemberId, Offset, PartitionId, TimestampMs};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{concurrent, records};
use crate::call::Call;
use crate::console::Console;
use crate::error::ConsoleError;

/// The console's name among the members of a group.
const MEMBER_NAME: &str = "console";
/// How long consumers wait for their partitions if this node stops during a change.
const SESSION_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Reset {
    to: Target,
    /// Without it, all partitions are reset.
    partition: Option<u64>,
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Target {
    Earliest,
    Latest,
    /// Milliseconds since 1970.
    Time(u64),
    Offset(u64),
}

/// Whether the group belongs to a service of the hub. Their checkpoints make outputs exactly-once, and they choose their
/// own epochs. `$Default` is the default group of Azure's clients.
pub(super) fn is_internal(group: &str) -> bool {
    group.starts_with('$') && !group.eq_ignore_ascii_case("$Default")
}

/// `PATCH groups/{group}/offsets` with `{"to": "earliest" | "latest" | {"time": ms} | {"offset": n}, "partition"?: n}`.
/// Answers with the new offsets.
pub(crate) async fn reset(console: &Console, call: &Call, group: String) -> Result<Value, ConsoleError> {
    let Reset { to, partition } = serde_json::from_slice(&call.body)
        .map_err(|error| ConsoleError::Invalid(format!("invalid request body: {error}")))?;
    let partitions = match (partition, to) {
        (Some(number), _) => vec![records::partition(console, number)?],
        (None, Target::Offset(_)) => {
            return Err(ConsoleError::Invalid("a reset to an offset needs a partition".to_owned()));
        }
        (None, _) => (0..console.devices.partitions()).map(PartitionId).collect(),
    };
    let from = match to {
        Target::Earliest => ReadFrom::Earliest,
        Target::Latest => ReadFrom::Latest,
        Target::Time(time) => ReadFrom::Time(TimestampMs(time)),
        Target::Offset(offset) => ReadFrom::Offset(Offset(offset)),
    };
    // All offsets are resolved first, so that a wrong target changes nothing.
    let resolved = concurrent::all(partitions, |id| async move {
        match console.hub.resolve(id, from).await {
            Ok(offset) => Ok((id, Some(offset))),
            Err(error @ (HubError::OffsetGone { .. } | HubError::OffsetBeyondEnd { .. })) => {
                Err(ConsoleError::Invalid(error.to_string()))
            }
            Err(error) => Err(error.into()),
        }
    });
    let targets = resolved.await.into_iter().collect::<Result<Vec<_>, _>>()?;
    let row = |(id, next): &(PartitionId, Option<Offset>)| json!({ "partition": id.0, "next": next.map(|next| next.0) });
    let rows: Vec<Value> = targets.iter().map(row).collect();
    change(console, group, targets).await?;
    Ok(json!({ "partitions": rows }))
}

/// `DELETE groups/{group}`: deletes the group's checkpoint in every partition.
pub(crate) async fn delete(console: &Console, group: String) -> Result<Value, ConsoleError> {
    let targets = (0..console.devices.partitions()).map(|number| (PartitionId(number), None)).collect();
    change(console, group.clone(), targets).await?;
    ownership::release(&*console.devices, CONSUMER_GROUPS.name, &group).await;
    Ok(json!({}))
}

/// Gives each partition its new checkpoint; `None` deletes the checkpoint.
async fn change(
    console: &Console,
    group: String,
    targets: Vec<(PartitionId, Option<Offset>)>,
) -> Result<(), ConsoleError> {
    if is_internal(&group) {
        return Err(ConsoleError::Invalid(format!("the consumer group {group} is managed by the hub")));
    }
    check_exists(console, &group).await?;
    store(console, group, targets).await
}

/// Like [`change`], but creates a group that doesn't exist.
pub(super) async fn store(
    console: &Console,
    group: String,
    targets: Vec<(PartitionId, Option<Offset>)>,
) -> Result<(), ConsoleError> {
    let change = Change { hub: console.hub.clone(), devices: console.devices.clone(), group };
    // In its own task, so that a browser that disconnects doesn't stop the change half way.
    let task = tokio::spawn(change.run(targets));
    task.await.map_err(|error| HubError::Unknown(error.to_string()))?
}

/// Checks that a partition lists the group, because joining an unknown group would create it.
async fn check_exists(console: &Console, group: &str) -> Result<(), ConsoleError> {
    let partitions: Vec<PartitionId> = (0..console.devices.partitions()).map(PartitionId).collect();
    let lists = concurrent::all(partitions, |id| async move { console.hub.group_list(id).await }).await;
    if lists.iter().flatten().flatten().any(|name| name == group) {
        return Ok(());
    }
    // A partition that didn't answer may have the group.
    match lists.into_iter().find_map(Result::err) {
        Some(error) => Err(error.into()),
        None => Err(ConsoleError::NotFound(format!("the consumer group {group:?}"))),
    }
}

struct Change {
    hub: Arc<dyn Hub>,
    devices: Arc<dyn DeviceHub>,
    group: String,
}

impl Change {
    async fn run(self, targets: Vec<(PartitionId, Option<Offset>)>) -> Result<(), ConsoleError> {
        // Joining would make running consumers rebalance, so they are looked for first.
        match self.hub.group_describe(&self.group).await {
            Ok(description) if !description.members.is_empty() => return Err(self.in_use()),
            Ok(_) | Err(HubError::NotFound(_)) => {}
            Err(error) => return Err(error.into()),
        }
        let assignment = self.hub.group_join(&self.group, None, MEMBER_NAME, SESSION_TIMEOUT).await?;
        let result = self.store_all(&assignment, targets).await;
        if let Err(error) = self.hub.group_leave(&self.group, assignment.member).await {
            tracing::warn!(group = ?self.group, %error, "the console stays in a consumer group until its session expires");
        }
        result
    }

    fn in_use(&self) -> ConsoleError {
        ConsoleError::Conflict(format!("the consumer group {} has members; stop them first", self.group))
    }

    async fn store_all(
        &self,
        assignment: &GroupAssignment,
        targets: Vec<(PartitionId, Option<Offset>)>,
    ) -> Result<(), ConsoleError> {
        let with_epoch = |(partition, next): (PartitionId, Option<Offset>)| {
            let (_, epoch) = assignment.owned.iter().find(|(owned, _)| *owned == partition)?;
            Some((partition, *epoch, next))
        };
        let steps: Option<Vec<_>> = targets.into_iter().map(with_epoch).collect();
        let results = concurrent::all(steps.ok_or_else(|| self.in_use())?, |(id, epoch, next)| async move {
            self.store(id, assignment.member, epoch, next).await.map_err(|error| (id, error))
        });
        let failed: Vec<(PartitionId, ConsoleError)> =
            results.await.into_iter().filter_map(Result::err).collect();
        let Some((_, cause)) = failed.first() else { return Ok(()) };
        let numbers: Vec<String> = failed.iter().map(|(id, _)| id.0.to_string()).collect();
        Err(ConsoleError::Incomplete(format!(
            "the change failed in these partitions: {} ({cause}). They may have no offset now. Repeat the change before you \
             start a consumer",
            numbers.join(", ")
        )))
    }

    async fn store(
        &self,
        partition: PartitionId,
        member: MemberId,
        epoch: u64,
        next: Option<Offset>,
    ) -> Result<(), ConsoleError> {
        let stored = self.hub.claim(partition, &self.group, member, epoch).await?.next;
        let Some(next) = next else { return self.delete_checkpoint(partition, epoch).await };
        if stored.is_some_and(|stored| stored > next) {
            self.delete_checkpoint(partition, epoch).await?;
            self.hub.claim(partition, &self.group, member, epoch).await?;
        }
        Ok(self.hub.checkpoint(partition, &self.group, epoch, next).await?)
    }

    async fn delete_checkpoint(&self, partition: PartitionId, epoch: u64) -> Result<(), ConsoleError> {
        let commit = Request::Commit(Commit::forget(&self.group, epoch));
        answered(self.devices.ask(partition, commit).await?)?;
        Ok(())
    }
}

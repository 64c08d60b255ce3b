//! Lists, resets and deletes the consumer groups of any stream, for the REST API, the console and the hub file.
//!
//! A group that has members is never changed, as in Kafka.
//!
//! - A reset joins the group as its only member. It then owns every partition, and a consumer that starts meanwhile waits.
//!   A checkpoint never moves back, so a rewind deletes the checkpoint and stores a new one. If a partition fails between
//!   those steps, it has no checkpoint until the reset is repeated. The error names that partition.
//! - A deletion neither joins nor claims, because it must work in full partitions. It deletes each checkpoint with the epoch
//!   that it has read, so a consumer that starts meanwhile keeps the partitions that it has claimed.
//!
//! Not here: authorization, and the groups of Kafka clients.

mod expiry;
#[cfg(test)]
pub(crate) mod samples;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use fleetline_devices::{Commit, Request};
use fleetline_hub::devices::hub::{DeviceHub, answered};
use fleetline_hub::http::rest::RestError;
use fleetline_hub::http::rest::from_json;
use fleetline_hub::named_streams::{Source, is_hub_group};
use fleetline_hub::stream::{CheckpointInfo, GroupAssignment, Hub, HubError, ReadFrom};
use fleetline_types::streams::{
    group_coordinator, group_of_start_marker, is_service_group, split_group, start_marker,
};
use fleetline_types::{MemberId, Offset, PartitionId, TimestampMs};
use futures::StreamExt;
use http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};

pub use self::expiry::{DOCUMENTS, GroupExpiry};
use crate::documents::hub_error;
use crate::ownership;
use crate::resources::hub_file::messaging::CONSUMER_GROUPS;

/// The name of a reset among the members of a group.
const MEMBER_NAME: &str = "reset";
/// How long consumers wait for their partitions if this node stops during a reset.
const SESSION_TIMEOUT: Duration = Duration::from_secs(60);
/// How many partitions are asked at a time.
const REQUESTS_AT_ONCE: usize = 16;

/// Why a consumer group wasn't changed completely.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::From)]
#[allow(clippy::exhaustive_enums, reason = "each caller maps every case to its own error")]
pub enum ChangeError {
    /// The group has members. Nothing was changed.
    InUse(String),
    /// The change has failed in some partitions.
    Incomplete(String),
    /// The request is invalid, the group doesn't exist, or a partition didn't answer. Nothing was changed.
    #[from]
    Hub(HubError),
}

impl From<ChangeError> for RestError {
    fn from(error: ChangeError) -> RestError {
        match error {
            ChangeError::InUse(text) => RestError::new(StatusCode::CONFLICT, text),
            // A 503 would say that nothing was changed.
            ChangeError::Incomplete(text) => RestError::internal(text),
            ChangeError::Hub(error) => error.into(),
        }
    }
}

fn invalid(text: String) -> ChangeError {
    HubError::Invalid(text).into()
}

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

/// The state of a group at one time.
struct Snapshot {
    checkpoints: Vec<(PartitionId, CheckpointInfo)>,
    generation: u64,
    has_members: bool,
}

/// The consumer groups of one stream.
#[derive(Clone)]
pub struct ConsumerGroups {
    hub: Arc<dyn Hub>,
    devices: Arc<dyn DeviceHub>,
    stream: Source,
}

/// Sends a request for each item. The results have the order of the items.
async fn each<I, T, F: Future<Output = T>>(items: Vec<I>, request: impl Fn(I) -> F) -> Vec<T> {
    futures::stream::iter(items.into_iter().map(request)).buffered(REQUESTS_AT_ONCE).collect().await
}

/// Fails with the list of the partitions in which a change has failed.
fn check_complete(results: Vec<(PartitionId, Result<(), HubError>)>) -> Result<(), ChangeError> {
    let failed: Vec<_> = results.into_iter().filter_map(|(id, result)| Some((id, result.err()?))).collect();
    let Some((_, cause)) = failed.first() else { return Ok(()) };
    let indexes: Vec<String> = failed.iter().map(|(id, _)| id.index().to_string()).collect();
    Err(ChangeError::Incomplete(format!(
        "the change failed in these partitions: {} ({cause}). They may have no offset now. Repeat the change before you \
         start a consumer",
        indexes.join(", ")
    )))
}

fn offsets_json(offsets: &[(PartitionId, Offset)]) -> Value {
    let row = |(id, next): &(PartitionId, Offset)| json!({ "partition": id.index(), "next": next.0 });
    json!({ "partitions": offsets.iter().map(row).collect::<Vec<_>>() })
}

fn in_use(group: &str) -> ChangeError {
    ChangeError::InUse(format!("the consumer group {group} has members; stop them first"))
}

impl ConsumerGroups {
    /// The groups of `stream`.
    pub fn new(hub: Arc<dyn Hub>, devices: Arc<dyn DeviceHub>, stream: Source) -> ConsumerGroups {
        ConsumerGroups { hub, devices, stream }
    }

    fn partitions(&self) -> Vec<PartitionId> {
        (0..).map_while(|index| self.stream.partition(index, self.devices.partitions())).collect()
    }

    /// The name of a group at its coordinator.
    fn coordinated(&self, group: &str) -> String {
        match &self.stream {
            Source::Devices => group.to_owned(),
            Source::Named(stream) => stream.group_name(group),
        }
    }

    /// The groups of applications that have a checkpoint in any partition.
    ///
    /// # Errors
    /// A partition doesn't answer.
    pub async fn names(&self) -> Result<BTreeSet<String>, HubError> {
        let mut names = BTreeSet::new();
        for list in each(self.partitions(), |id| self.hub.group_list(id)).await {
            names.extend(list?.into_iter().filter(|name| !is_hub_group(name)));
        }
        Ok(names)
    }

    /// Refuses unknown groups, and the hub's own. Their checkpoints make outputs exactly-once, and they choose their own
    /// epochs.
    async fn check_changeable(&self, group: &str) -> Result<(), ChangeError> {
        if is_service_group(group) || split_group(group).is_some() || group_of_start_marker(group).is_some() {
            return Err(invalid(format!("the consumer group {group} is managed by the hub")));
        }
        let lists = each(self.partitions(), |id| self.hub.group_list(id)).await;
        if lists.iter().flatten().flatten().any(|name| name == group) {
            return Ok(());
        }
        // A partition that didn't answer may have the group.
        let error = lists.into_iter().find_map(Result::err);
        Err(error.unwrap_or_else(|| HubError::NotFound(format!("the consumer group {group:?}"))).into())
    }

    /// The generation of a group, and whether it has members.
    async fn membership(&self, group: &str) -> Result<(u64, bool), HubError> {
        match self.hub.group_describe(&self.coordinated(group)).await {
            Ok(description) => Ok((description.generation, !description.members.is_empty())),
            Err(HubError::NotFound(_)) => Ok((0, false)),
            Err(error) => Err(error),
        }
    }

    /// Checks that a group has no members.
    ///
    /// # Errors
    /// [`ChangeError::InUse`], or the group's coordinator doesn't answer.
    pub async fn check_unused(&self, group: &str) -> Result<(), ChangeError> {
        if self.membership(group).await?.1 { Err(in_use(group)) } else { Ok(()) }
    }

    /// Reads the members last. So a snapshot without members has no epoch of a member that is still running.
    async fn snapshot(&self, group: &str) -> Result<Snapshot, HubError> {
        let read = |id| async move { self.hub.checkpoint_read(id, group).await.map(|info| (id, info)) };
        let checkpoints = each(self.partitions(), read).await.into_iter().collect::<Result<_, _>>()?;
        let (generation, has_members) = self.membership(group).await?;
        Ok(Snapshot { checkpoints, generation, has_members })
    }

    /// Moves the checkpoints of a group. `request` is the JSON text
    /// `{"to": "earliest" | "latest" | {"time": ms} | {"offset": n}, "partition"?: n}`. Returns the new offsets as JSON.
    ///
    /// # Errors
    /// See [`ChangeError`].
    pub async fn reset(&self, group: &str, request: &[u8]) -> Result<Value, ChangeError> {
        let (partitions, from) = self.read_reset(request)?;
        self.check_changeable(group).await?;
        Ok(offsets_json(&self.move_to(group, partitions, from).await?))
    }

    /// Like [`ConsumerGroups::reset`], for the service whose members use the group. The group may be one of the hub's own, and
    /// needs no checkpoints yet.
    ///
    /// # Errors
    /// See [`ChangeError`].
    pub async fn reset_own(&self, group: &str, request: &[u8]) -> Result<Value, ChangeError> {
        let (partitions, from) = self.read_reset(request)?;
        Ok(offsets_json(&self.move_to(group, partitions, from).await?))
    }

    /// The partitions and the target of a request for [`ConsumerGroups::reset`].
    ///
    /// # Errors
    /// The request is invalid.
    pub fn read_reset(&self, request: &[u8]) -> Result<(Vec<PartitionId>, ReadFrom), ChangeError> {
        let Reset { to, partition } =
            from_json(request).map_err(|error| invalid(format!("invalid request body: {error}")))?;
        let mut partitions = self.partitions();
        match (partition, to) {
            (Some(index), _) => {
                partitions.retain(|id| u64::from(id.index()) == index);
                if partitions.is_empty() {
                    return Err(HubError::NotFound(format!("partition {index}")).into());
                }
            }
            (None, Target::Offset(_)) => {
                return Err(invalid("a reset to an offset needs a partition".to_owned()));
            }
            (None, _) => {}
        }
        let from = match to {
            Target::Earliest => ReadFrom::Earliest,
            Target::Latest => ReadFrom::Latest,
            Target::Time(time) => ReadFrom::Time(TimestampMs(time)),
            Target::Offset(offset) => ReadFrom::Offset(Offset(offset)),
        };
        Ok((partitions, from))
    }

    /// Gives a group a checkpoint at `from` in every partition, whether it exists or not.
    ///
    /// # Errors
    /// See [`ChangeError`].
    pub async fn create(&self, group: &str, from: ReadFrom) -> Result<(), ChangeError> {
        self.move_to(group, self.partitions(), from).await.map(drop)
    }

    async fn move_to(
        &self,
        group: &str,
        partitions: Vec<PartitionId>,
        from: ReadFrom,
    ) -> Result<Vec<(PartitionId, Offset)>, ChangeError> {
        // All offsets are resolved first, so that a wrong target changes nothing.
        let resolve = |id| async move {
            match self.hub.resolve(id, from).await {
                Ok(offset) => Ok((id, offset)),
                Err(error @ (HubError::OffsetGone { .. } | HubError::OffsetBeyondEnd { .. })) => {
                    Err(invalid(error.to_string()))
                }
                Err(error) => Err(error.into()),
            }
        };
        let offsets = each(partitions, resolve).await.into_iter().collect::<Result<Vec<_>, _>>()?;
        // Joining would make running consumers rebalance, so they are looked for first.
        self.check_unused(group).await?;
        // In its own task, so that a caller that disconnects doesn't stop the change half way.
        let task = tokio::spawn(self.clone().store_as_member(group.to_owned(), offsets.clone()));
        task.await.map_err(|error| HubError::Unknown(error.to_string()))??;
        Ok(offsets)
    }

    async fn store_as_member(
        self,
        group: String,
        offsets: Vec<(PartitionId, Offset)>,
    ) -> Result<(), ChangeError> {
        let coordinated = self.coordinated(&group);
        let assignment = self.hub.group_join(&coordinated, None, MEMBER_NAME, SESSION_TIMEOUT).await?;
        let result = self.store_all(&group, &assignment, offsets).await;
        if let Err(error) = self.hub.group_leave(&coordinated, assignment.member).await {
            tracing::warn!(?group, %error, "a reset stays a member of a consumer group until its session expires");
        }
        result
    }

    async fn store_all(
        &self,
        group: &str,
        assignment: &GroupAssignment,
        offsets: Vec<(PartitionId, Offset)>,
    ) -> Result<(), ChangeError> {
        let with_epoch = |(partition, next): (PartitionId, Offset)| {
            let (_, epoch) = assignment.owned.iter().find(|(owned, _)| *owned == partition)?;
            Some((partition, *epoch, next))
        };
        let steps: Option<Vec<_>> = offsets.into_iter().map(with_epoch).collect();
        let store = |(id, epoch, next)| async move {
            (id, self.store(id, group, assignment.member, epoch, next).await)
        };
        check_complete(each(steps.ok_or_else(|| in_use(group))?, store).await)
    }

    async fn store(
        &self,
        partition: PartitionId,
        group: &str,
        member: MemberId,
        epoch: u64,
        next: Offset,
    ) -> Result<(), HubError> {
        let stored = self.hub.claim(partition, group, member, epoch).await?.next;
        if stored.is_some_and(|stored| stored > next) {
            self.delete_checkpoint(partition, group, epoch).await?;
            self.hub.claim(partition, group, member, epoch).await?;
        }
        self.hub.checkpoint(partition, group, epoch, next).await
    }

    /// Deletes the checkpoints of a group in every partition.
    ///
    /// # Errors
    /// See [`ChangeError`].
    pub async fn delete(&self, group: &str) -> Result<(), ChangeError> {
        self.check_changeable(group).await?;
        let snapshot = self.snapshot(group).await?;
        // In its own task, so that a caller that disconnects doesn't stop the change half way.
        let task = tokio::spawn(self.clone().delete_as_of(group.to_owned(), snapshot));
        task.await.map_err(|error| HubError::Unknown(error.to_string()))?
    }

    /// Deletes the checkpoints that nobody has claimed since `snapshot`.
    async fn delete_as_of(self, group: String, snapshot: Snapshot) -> Result<(), ChangeError> {
        if snapshot.has_members {
            return Err(in_use(&group));
        }
        let (this, group) = (&self, group.as_str());
        self.delete_start_marker(group).await?;
        let delete = |(id, info): (PartitionId, CheckpointInfo)| async move {
            (id, this.delete_checkpoint(id, group, info.epoch).await)
        };
        check_complete(each(snapshot.checkpoints, delete).await)?;
        if self.stream == Source::Devices {
            ownership::release(&*self.devices, CONSUMER_GROUPS.name, group).await;
        }
        Ok(())
    }

    /// A later group of the same name must not inherit the start of this group.
    async fn delete_start_marker(&self, group: &str) -> Result<(), HubError> {
        let coordinator = group_coordinator(&self.coordinated(group), self.devices.partitions());
        let marker = start_marker(group);
        if self.hub.group_list(coordinator).await?.contains(&marker) {
            let epoch = self.hub.checkpoint_read(coordinator, &marker).await?.epoch;
            self.delete_checkpoint(coordinator, &marker, epoch).await?;
        }
        Ok(())
    }

    async fn delete_checkpoint(
        &self,
        partition: PartitionId,
        group: &str,
        epoch: u64,
    ) -> Result<(), HubError> {
        let commit = Request::Commit(Commit::forget(group, epoch));
        answered(self.devices.ask(partition, commit).await?).map(drop).map_err(hub_error)
    }
}

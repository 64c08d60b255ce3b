//! Serves the consumer group requests of members and operators.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use fleetline_native::HubError;
use fleetline_native::model::{CheckpointInfo, GroupAssignment, GroupDescription};
use fleetline_state::StateError;
use fleetline_streams::{
    Assignment, Claimed, ConsumerGroup, StreamCommand, StreamLimits, StreamQuery, StreamReply, no_room_for,
};
use fleetline_types::streams::{group_of_start_marker, split_group, start_marker_time};
use fleetline_types::{MemberId, Offset, PartitionId};

use crate::member_liveness::MemberSession;
use crate::partition::{Partition, state_error, stream_error, unexpected};

/// The shortest silence that a member may ask for.
const SESSION_MIN: Duration = Duration::from_secs(1);
/// The maximum bytes of a member's client name. A longer name is truncated.
const CLIENT_NAME_MAX: usize = 200;
/// The longest.
const SESSION_MAX: Duration = Duration::from_secs(30 * 60);

/// Converts a member's assignment to its protocol form.
pub fn assigned(assignment: Assignment) -> GroupAssignment {
    GroupAssignment {
        member: assignment.member,
        generation: assignment.generation,
        owned: assignment.owned,
        revoking: assignment.revoking,
        session_timeout: Duration::from_millis(assignment.session_timeout_ms),
    }
}

/// A checkpoint, for those who ask from outside.
pub fn claimed(claimed: Claimed) -> CheckpointInfo {
    CheckpointInfo {
        epoch: claimed.epoch,
        member: claimed.member,
        next: claimed.next,
        high_watermark: claimed.end,
    }
}

/// The command by which a member joins a consumer group. Its name and its time are cut to what is allowed.
pub fn joining(
    group: &str,
    member: Option<MemberId>,
    client_name: &str,
    session_timeout: Duration,
) -> StreamCommand {
    StreamCommand::GroupJoin {
        group: group.to_owned(),
        member,
        client_name: client_name[..client_name.floor_char_boundary(CLIENT_NAME_MAX)].to_owned(),
        session_timeout_ms: session_timeout.clamp(SESSION_MIN, SESSION_MAX).as_millis() as u64,
    }
}

/// Describes a consumer group from its coordinator's rows.
///
/// # Errors
/// `NotFound`.
pub fn described(query: StreamQuery<'_>, group: &str) -> Result<GroupDescription, HubError> {
    let state = query.consumer_group(group).map_err(state_error)?;
    let state = state.ok_or_else(|| HubError::NotFound(format!("consumer group {group}")))?;
    let members =
        state.members().map(|(id, info)| (id, info.client_name.clone(), state.owned_by(id).collect()));
    let members = members.collect();
    Ok(GroupDescription { group: group.to_owned(), generation: state.generation(), members })
}

impl Partition {
    /// The consumer groups as they were read last, if none has changed since; and the number of changes now.
    fn known_groups(&self) -> (u64, Option<Arc<BTreeMap<String, ConsumerGroup>>>) {
        let changes = self.parts.published.group_changes.load(Ordering::Acquire);
        let known =
            self.groups.lock().as_ref().filter(|(at, _)| *at == changes).map(|(_, groups)| groups.clone());
        (changes, known)
    }

    /// All consumer groups. Their rows are read only when one of them has changed.
    fn all_groups(&self) -> Result<Arc<BTreeMap<String, ConsumerGroup>>, StateError> {
        let (changes, known) = self.known_groups();
        if let Some(known) = known {
            return Ok(known);
        }
        let groups = Arc::new(self.query().consumer_groups()?.into_iter().collect::<BTreeMap<_, _>>());
        *self.groups.lock() = Some((changes, groups.clone()));
        Ok(groups)
    }

    fn heard(&self, group: &str, member: MemberId) {
        self.liveness.lock().heard(group, member, self.parts.clock.monotonic());
    }

    /// How many checkpoints count toward the limit that applies to `group`, and that limit.
    ///
    /// # Errors
    /// When the rows can't be read.
    pub fn checkpoint_usage(&self, group: &str) -> Result<(usize, usize), HubError> {
        let used = self.query().checkpoints_beside(group).map_err(state_error)?;
        Ok((used, StreamLimits::default().groups_max))
    }

    /// Refuses a new group whose claim this partition would refuse. The client then learns the reason when it joins.
    fn check_room_for(&self, group: &str) -> Result<(), HubError> {
        let plain = split_group(group).map_or(group, |(_, plain)| plain);
        let query = self.query();
        let has_claimed = query.checkpoint(plain).map_err(state_error)?.epoch > 0;
        if has_claimed || query.consumer_group(group).map_err(state_error)?.is_some() {
            return Ok(());
        }
        let (used, limit) = self.checkpoint_usage(plain)?;
        if used < limit { Ok(()) } else { Err(stream_error(no_room_for(plain, limit))) }
    }

    /// Joins a consumer group that this partition coordinates.
    ///
    /// # Errors
    /// `NotLeader`, `Invalid` without room for a new group, `Busy` at another limit, `Unknown`.
    pub async fn group_join(
        &self,
        group: &str,
        member: Option<MemberId>,
        client_name: &str,
        session_timeout: Duration,
    ) -> Result<GroupAssignment, HubError> {
        if self.check_room_for(group).is_err() {
            // A refusal is final, so it must not come from rows that are out of date.
            self.read_barrier().await?;
            self.check_room_for(group)?;
        }
        let command = joining(group, member, client_name, session_timeout);
        match self.command(&command).await? {
            StreamReply::Assigned(assignment) => {
                self.heard(group, assignment.member);
                Ok(assigned(assignment))
            }
            reply => Err(unexpected(&reply)),
        }
    }

    /// A sign of life of a member, with what it has released since. Without a release it costs no
    /// entry: only that this node still leads is confirmed.
    ///
    /// # Errors
    /// `NotFound` when it is no member (any more): it must join again.
    pub async fn group_heartbeat(
        &self,
        group: &str,
        member: MemberId,
        released: &[PartitionId],
    ) -> Result<GroupAssignment, HubError> {
        if !released.is_empty() {
            let group_name = group.to_owned();
            let released = released.to_vec();
            let command = StreamCommand::GroupRelease { group: group_name, member, released };
            let StreamReply::Assigned(assignment) = self.command(&command).await? else {
                return Err(HubError::Internal("unexpected reply to a release".to_owned()));
            };
            self.heard(group, member);
            return Ok(assigned(assignment));
        }
        self.read_barrier().await?;
        let ask = |state: &ConsumerGroup| state.assignment(member);
        let assignment = match self.known_groups().1 {
            Some(groups) => groups.get(group).map(ask),
            None => self.query().consumer_group(group).map_err(state_error)?.as_ref().map(ask),
        };
        let assignment = assignment.ok_or_else(|| HubError::NotFound(format!("consumer group {group}")))?;
        let assignment = assignment.map_err(stream_error)?;
        self.heard(group, member);
        Ok(assigned(assignment))
    }

    /// A member leaves.
    ///
    /// # Errors
    /// `NotLeader`, `NotFound`, `Unknown`.
    pub async fn group_leave(&self, group: &str, member: MemberId) -> Result<(), HubError> {
        let command = StreamCommand::GroupRemove { group: group.to_owned(), members: vec![member] };
        self.command(&command).await.map(drop)
    }

    /// Removes members that have been silent for too long. To be called about once a second; does
    /// nothing on a node that doesn't lead.
    pub async fn expire_members(&self) {
        if !self.parts.group.is_leader() {
            return;
        }
        let (_, term) = self.parts.group.leader();
        let groups = match self.all_groups() {
            Ok(groups) => groups,
            Err(error) => {
                tracing::error!(partition = %self.id(), %error, "consumer groups can't be read");
                return;
            }
        };
        let sessions = groups.iter().flat_map(|(name, group)| {
            group.members().map(move |(member, info)| MemberSession {
                group: name.clone(),
                member,
                timeout: Duration::from_millis(info.session_timeout_ms),
            })
        });
        let now = self.parts.clock.monotonic();
        let expired = self.liveness.lock().expired(term, sessions.collect(), now);
        for (group, members) in expired {
            tracing::info!(partition = %self.id(), group, ?members, "consumer group members missed their heartbeats and expire");
            if let Err(error) = self.command(&StreamCommand::GroupRemove { group, members }).await {
                tracing::debug!(partition = %self.id(), %error, "could not expire members; the next leader continues");
            }
        }
    }

    /// Describes a consumer group (linearizable).
    ///
    /// # Errors
    /// `NotLeader`, `NotFound`.
    pub async fn group_describe(&self, group: &str) -> Result<GroupDescription, HubError> {
        self.read_barrier().await?;
        described(self.query(), group)
    }

    /// Names of the consumer groups that have claimed this partition.
    ///
    /// # Errors
    /// When the rows can't be read.
    pub fn group_list(&self) -> Result<Vec<String>, HubError> {
        self.query().checkpoint_names().map_err(state_error)
    }

    /// Takes this partition for a consumer group; lower epochs are fenced once this returns.
    ///
    /// # Errors
    /// `Fenced`, `Invalid` without room for a new group, `NotLeader`, `Unknown`.
    pub async fn claim(&self, group: &str, member: MemberId, epoch: u64) -> Result<CheckpointInfo, HubError> {
        // A client whose clock is ahead must not make its group skip records.
        let member = if group_of_start_marker(group).is_some() {
            member.min(start_marker_time(self.parts.clock.wall()))
        } else {
            member
        };
        match self.command(&StreamCommand::Claim { group: group.to_owned(), member, epoch }).await? {
            StreamReply::Claimed(reply) => Ok(claimed(reply)),
            reply => Err(unexpected(&reply)),
        }
    }

    /// Stores a checkpoint.
    ///
    /// # Errors
    /// `Fenced`, `NotFound` without a claim, `Invalid` behind the end, `NotLeader`, `Unknown`.
    pub async fn checkpoint(&self, group: &str, epoch: u64, next: Offset) -> Result<(), HubError> {
        self.command(&StreamCommand::Checkpoint { group: group.to_owned(), epoch, next }).await.map(drop)
    }

    /// Reads a checkpoint (linearizable).
    ///
    /// # Errors
    /// `NotLeader`.
    pub async fn checkpoint_read(&self, group: &str) -> Result<CheckpointInfo, HubError> {
        self.read_barrier().await?;
        self.query().checkpoint(group).map(claimed).map_err(state_error)
    }
}

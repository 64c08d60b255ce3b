//! The handle of a partition's replica on this node.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use fleetline_batch::BatchHeader;
use fleetline_env::Clock;
use fleetline_log::{LogError, NodeLog, Purpose};
use fleetline_native::HubError;
use fleetline_native::model::{Appended, PartitionInfo};
use fleetline_raft_group::{Blocking, Command, Group, ProposeError, Reply};
use fleetline_state::{StateError, StateStore};
use fleetline_streams::{ConsumerGroup, Head, StreamCommand, StreamError, StreamQuery, StreamReply};
use fleetline_types::cause::Cause;
use fleetline_types::{Gaps, GroupId, Offset, PartitionId, mutant};
use parking_lot::Mutex;

use crate::level_guard::LevelGuard;
use crate::log_retention::LogRetention;
use crate::member_liveness::Liveness;
use crate::published::Published;
use crate::record_age::Ages;
use crate::repairs::Repairs;
use crate::time::stamp;

/// Consumer groups by name, and the value of `Published::group_changes` before they were read.
pub(crate) type KnownGroups = Option<(u64, Arc<BTreeMap<String, ConsumerGroup>>)>;

/// The components of a partition's replica.
pub struct PartitionParts {
    /// Which partition.
    pub partition: PartitionId,
    /// How many the hub has.
    pub partitions: u32,
    /// Its group.
    pub group: Group,
    /// The node's log.
    pub log: Arc<dyn NodeLog>,
    /// The node's state store.
    pub store: Arc<dyn StateStore>,
    /// The node's clock.
    pub clock: Arc<dyn Clock>,
    /// The values that the state machine publishes.
    pub published: Published,
    /// How calls run that wait for the disk.
    pub blocking: Blocking,
}

/// A partition's replica on this node.
#[derive(derive_more::Debug)]
#[debug("Partition({})", parts.partition)]
pub struct Partition {
    pub(crate) parts: PartitionParts,
    pub(crate) level: LevelGuard,
    pub(crate) liveness: Mutex<Liveness>,
    pub(crate) repairs: Arc<Repairs>,
    pub(crate) ages: Mutex<Ages>,
    pub(crate) log_retention: Mutex<LogRetention>,
    pub(crate) groups: Mutex<KnownGroups>,
}

impl Partition {
    /// A handle of these parts.
    pub fn new(parts: PartitionParts) -> Arc<Partition> {
        Arc::new(Partition {
            parts,
            level: LevelGuard::default(),
            liveness: Mutex::default(),
            repairs: Arc::default(),
            ages: Mutex::default(),
            log_retention: Mutex::default(),
            groups: Mutex::default(),
        })
    }

    /// Which partition this is.
    pub fn id(&self) -> PartitionId {
        self.parts.partition
    }

    /// Its group.
    pub fn group(&self) -> &Group {
        &self.parts.group
    }

    /// The ends of the stream that readers may see here.
    pub fn head(&self) -> Head {
        *self.parts.published.head.borrow()
    }

    /// The offsets that restores and recoveries have left unused.
    pub fn gaps(&self) -> Gaps {
        self.parts.published.gaps.borrow().clone()
    }

    /// When the oldest record was enqueued, if the partition has a record and the store can be read.
    pub fn oldest_enqueued(&self) -> Option<fleetline_types::TimestampMs> {
        self.query().locate(self.head().start).ok()?.first().map(|place| place.time)
    }

    pub(crate) fn query(&self) -> StreamQuery<'_> {
        StreamQuery::new(self.parts.store.as_ref(), self.parts.partition)
    }

    /// Runs `scan` on a blocking thread. Use it for every read of rows whose number has no small limit.
    pub(crate) async fn scan_rows<T: Send + 'static>(
        &self,
        scan: impl FnOnce(&dyn StateStore, PartitionId) -> T + Send + 'static,
    ) -> T {
        let (store, partition) = (self.parts.store.clone(), self.parts.partition);
        self.parts.blocking.run(move || scan(store.as_ref(), partition)).await
    }

    /// [`Partition::scan_rows`] for the rows of the stream.
    pub(crate) async fn scan_stream<T: Send + 'static>(
        &self,
        scan: impl FnOnce(StreamQuery<'_>) -> T + Send + 'static,
    ) -> T {
        self.scan_rows(|store, partition| scan(StreamQuery::new(store, partition))).await
    }

    /// Appends one batch, and answers when a quorum has it on disk and it is applied here.
    ///
    /// # Errors
    /// `Invalid` for bytes that aren't an undamaged batch, `DiskFull` and `Busy` from the log,
    /// `NotLeader`, `Fenced`, `OutOfSequence`; `Unknown` once it was proposed.
    pub async fn append(&self, batch: Bytes) -> Result<Appended, HubError> {
        BatchHeader::verify(&batch).map_err(|error| HubError::Invalid(error.to_string()))?;
        self.parts.log.admit(batch.len() as u64).map_err(log_error)?;
        let time = stamp(self.parts.clock.as_ref(), self.head().last_enqueued).await;
        let head = StreamCommand::Append { time }.encode();
        let command = Command { head, body: batch };
        match accepted(&self.submit(|| self.parts.group.propose_records(command)).await?)? {
            StreamReply::Appended { base_offset, enqueued, duplicate } => {
                Ok(Appended { base_offset, enqueued, duplicate })
            }
            reply => Err(unexpected(&reply)),
        }
    }

    /// On the leader: makes a partition that has never had a record leave a gap up to `first`.
    ///
    /// # Errors
    /// Those of a proposal.
    pub async fn start_at(&self, first: Offset) -> Result<(), HubError> {
        if self.head().next > Offset(0) || self.gaps().skip(Offset(0)) >= first {
            return Ok(());
        }
        self.command(&StreamCommand::StartAt { first }).await.map(drop)
    }

    /// Validates and proposes a command without a batch. On a full disk, consumers' commands are accepted for some
    /// time longer, and a trim is never refused because it frees space.
    pub(crate) async fn command(&self, command: &StreamCommand) -> Result<StreamReply, HubError> {
        command.check().map_err(stream_error)?;
        let head = command.encode();
        if !matches!(command, StreamCommand::Trim { .. } | StreamCommand::Compact(_)) {
            self.parts.log.admit_for(Purpose::Readers, head.len() as u64).map_err(log_error)?;
        }
        self.propose(Command { head, body: Bytes::new() }).await
    }

    pub(crate) async fn propose_entry(&self, command: Command) -> Result<Bytes, HubError> {
        self.submit(|| self.parts.group.propose(command)).await
    }

    /// Makes a proposal once the partition is at the lowest supported level. All proposals except rises take this path.
    async fn submit<F>(&self, propose: impl FnOnce() -> F) -> Result<Bytes, HubError>
    where
        F: Future<Output = Result<Reply, ProposeError>>,
    {
        // Boxed, because only the first proposals need it.
        let mut turn = if self.level.is_open() { None } else { Some(Box::pin(self.reach_floor()).await?) };
        let mut proposal = pin!(propose());
        let reply = poll_fn(|context| {
            // The first poll gives the proposal its place in the group's order.
            let reply = proposal.as_mut().poll(context);
            drop(turn.take());
            reply
        });
        reply.await.map(|reply| reply.0).map_err(|error| self.propose_error(error))
    }

    pub(crate) async fn propose(&self, command: Command) -> Result<StreamReply, HubError> {
        accepted(&self.propose_entry(command).await?)
    }

    /// Waits until everything committed before the call is applied here. Leader only.
    ///
    /// # Errors
    /// `NotLeader` on a follower; `Unavailable` when no majority answers.
    pub async fn read_barrier(&self) -> Result<(), HubError> {
        if mutant("any replica answers as if it led") {
            return Ok(());
        }
        // Large, and part of what answers every question about devices, also of those that need none.
        Box::pin(self.parts.group.read_barrier()).await.map_err(|error| self.propose_error(error))
    }

    /// This node's view of the partition. Its end offset can lag behind acknowledged records unless a read barrier
    /// came first.
    pub fn info(&self) -> PartitionInfo {
        let status = self.parts.group.status();
        let head = self.head();
        let group = GroupId::of_partition(self.parts.partition);
        let behind = |matched: Option<fleetline_types::LogIndex>| {
            let last = status.last.map_or(0, |index| index.0 + 1);
            last.saturating_sub(matched.map_or(0, |index| index.0 + 1))
        };
        let is_installing = self.parts.group.snapshots().is_installing();
        let voters = status.replicas.iter().filter(|lag| status.voters.contains(&lag.node));
        let log_bytes = if head.log_start() < head.next {
            self.parts.log.bytes_in(group, head.first_entry..fleetline_types::LogIndex(u64::MAX))
        } else {
            0
        };
        PartitionInfo {
            partition: self.parts.partition,
            leader: status.leader,
            term: status.term,
            start: head.start,
            high_watermark: head.next,
            last_enqueued: head.last_enqueued,
            bytes: head.stored_bytes(),
            log_bytes,
            replication_lag: voters.map(|lag| behind(lag.matched)).max().unwrap_or(0),
            apply_lag: behind(status.applied),
            damaged: if is_installing { 0 } else { self.parts.log.damaged(group, 10_000).len() as u64 },
            voters: status.voters.into_iter().collect(),
            learners: status.learners.into_iter().collect(),
        }
    }

    pub(crate) fn propose_error(&self, error: ProposeError) -> HubError {
        let what = format!("partition {}", self.parts.partition.0);
        match error {
            ProposeError::NotLeader { leader: Some(leader), .. } => {
                HubError::NotLeader { what, leader: Some(leader) }
            }
            ProposeError::NotLeader { leader: None, .. } => HubError::Unavailable(what),
            ProposeError::Unknown { .. } if mutant("an unknown outcome is called not done") => {
                HubError::Unavailable(what)
            }
            ProposeError::Unknown { reason, .. } => HubError::Unknown(reason),
            ProposeError::Stopped { reason, .. } => HubError::Unavailable(format!("{what} ({reason})")),
            ProposeError::Refused { reason, .. } => HubError::Invalid(reason),
        }
    }
}

/// Decodes a reply, and turns a refusal into an error.
fn accepted(reply: &[u8]) -> Result<StreamReply, HubError> {
    match StreamReply::decode(reply).map_err(|error| HubError::Internal(error.to_string()))? {
        StreamReply::Refused(error) => Err(stream_error(error)),
        reply => Ok(reply),
    }
}

pub(crate) fn log_error(error: LogError) -> HubError {
    match error {
        LogError::DiskFull { .. } => HubError::DiskFull(error.to_string()),
        // This replica is unusable until its node restarts. The other replicas continue under another leader.
        LogError::Poisoned { .. } => HubError::Unavailable(format!("this replica ({error})")),
        error if error.is_retryable() => HubError::Busy { reason: error.to_string(), retry_after_ms: 20 },
        error => HubError::Internal(error.to_string()),
    }
}

pub(crate) fn state_error(error: StateError) -> HubError {
    HubError::Internal(error.to_string())
}

pub(crate) fn unexpected(reply: &StreamReply) -> HubError {
    HubError::Internal(format!("state machine answered {reply:?}"))
}

/// A refusal by the stream's state, for those who ask from outside.
pub fn stream_error(error: StreamError) -> HubError {
    match error {
        StreamError::Fenced { what, current, given } => HubError::Fenced { what, current, given },
        StreamError::OutOfSequence { expected, given } => HubError::OutOfSequence { expected, given },
        StreamError::NotFound(what) => HubError::NotFound(what),
        StreamError::Invalid(what) => HubError::Invalid(what),
        StreamError::Limit(reason) => {
            HubError::Busy { reason: Cause::GroupLimit.attach(reason), retry_after_ms: 1000 }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A replica whose disk has failed took nothing, and sends clients elsewhere instead of refusing for good.
    #[test]
    fn a_failed_log_sends_clients_elsewhere() {
        let error = log_error(LogError::Poisoned { reason: "sync failed".to_owned() });
        assert!(error.is_retryable() && error.is_definite(), "{error}");
    }
}

//! The values of requests and answers: what a stream, a partition, a group and a cluster look like
//! to a client.
//!
//! Plain data without a wire form of its own (`convert` holds that). The broker's `Hub` trait
//! (`broker/frontends/native`) and the client crate are written in these types.

use std::time::Duration;

use bytes::Bytes;
use fleetline_types::{GroupId, LogId, LogIndex, MemberId, NodeId, Offset, PartitionId, Term, TimestampMs};

/// Where in a partition to begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadFrom {
    /// The oldest record that retention has left.
    Earliest,
    /// Behind the newest committed record.
    Latest,
    /// This record (it may be gone: then the answer is [`HubError::OffsetGone`]).
    Offset(Offset),
    /// The first record enqueued at or after this time.
    Time(TimestampMs),
}

/// A batch was committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Appended {
    /// Offset of the batch's first record.
    pub base_offset: Offset,
    /// When the leader took it.
    pub enqueued: TimestampMs,
    /// The batch had been stored before; this is where.
    pub duplicate: bool,
}

/// One stored batch: the producer's bytes, and what the partition added.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredBatch {
    /// Offset of its first record.
    pub base_offset: Offset,
    /// When the leader took it.
    pub enqueued: TimestampMs,
    /// The batch as the producer built it (`fleetline-batch`). Its first records may precede the requested offset,
    /// and readers skip them.
    pub batch: Bytes,
}

/// Committed batches from a position on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadReply {
    /// In offset order, without a hole. Empty when nothing new came in time. After a restore or a recovery, the first batch
    /// can start far above the requested offset.
    pub batches: Vec<StoredBatch>,
    /// Where to read on.
    pub next: Offset,
    /// One behind the last committed record known here.
    pub high_watermark: Offset,
    /// The first record still retained.
    pub start: Offset,
}

/// A partition as the responding node sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionInfo {
    /// Which partition.
    pub partition: PartitionId,
    /// The leader that this node knows.
    pub leader: Option<NodeId>,
    /// Its term.
    pub term: Term,
    /// Nodes with a voting replica.
    pub voters: Vec<NodeId>,
    /// Nodes with a replica that is being filled.
    pub learners: Vec<NodeId>,
    /// First retained record.
    pub start: Offset,
    /// One behind the last committed record.
    pub high_watermark: Offset,
    /// When the last record was enqueued.
    pub last_enqueued: TimestampMs,
    /// Bytes of retained batches.
    pub bytes: u64,
    /// Bytes of the log from the first retained record on, including the entries without records. The size limit of
    /// retention applies to them too. Nodes of 0.5.0 and earlier report 0.
    pub log_bytes: u64,
    /// For the leader: entries that the slowest voter is behind.
    pub replication_lag: u64,
    /// Entries accepted here and not yet applied.
    pub apply_lag: u64,
    /// Entries of this replica known as damaged.
    pub damaged: u64,
}

/// A member's view of its consumer group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupAssignment {
    /// The member.
    pub member: MemberId,
    /// The group's current generation.
    pub generation: u64,
    /// Partitions that the member owns now, each with the epoch to claim it by.
    pub owned: Vec<(PartitionId, u64)>,
    /// Partitions that it should give up: finish, checkpoint, then report as released.
    pub revoking: Vec<PartitionId>,
    /// The longest allowed time between the member's heartbeats.
    pub session_timeout: Duration,
}

/// A consumer group from outside.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupDescription {
    /// Its name.
    pub group: String,
    /// Its generation.
    pub generation: u64,
    /// Members: id, the name that the client gave, owned partitions.
    pub members: Vec<(MemberId, String, Vec<PartitionId>)>,
}

/// A consumer group's checkpoint in a partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CheckpointInfo {
    /// Epoch of the last claim.
    pub epoch: u64,
    /// The member that made it.
    pub member: MemberId,
    /// The next record to read; `None` before the first checkpoint.
    pub next: Option<Offset>,
    /// One behind the last committed record, for the lag.
    pub high_watermark: Offset,
}

/// A node as clients and operators see it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeInfo {
    /// Its id.
    pub node: NodeId,
    /// `host:port` of the node's native (QUIC) listener.
    pub client_address: String,
    /// `host:port` that other nodes reach it by.
    pub peer_address: String,
    /// Failure zone, or empty.
    pub zone: String,
    /// It takes no new replicas and loses those it has.
    pub draining: bool,
    /// The asked node has a live connection to it (or is it).
    pub alive: bool,
}

/// The cluster as clients need it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Metadata {
    /// The cluster's id.
    pub cluster: String,
    /// The asked node.
    pub node: NodeId,
    /// How many partitions the hub has.
    pub partitions: u32,
    /// All nodes.
    pub nodes: Vec<NodeInfo>,
    /// Per partition: the leader as far as known, and the nodes that hold a replica.
    pub leaders: Vec<(PartitionId, Option<NodeId>, Vec<NodeId>)>,
    /// The control group's leader as far as known.
    pub control_leader: Option<NodeId>,
    /// The responding node's release, and the progress of the cluster's upgrade.
    pub release: Release,
    /// The retention of each partition's stream, in milliseconds and bytes.
    pub retention: Option<(u64, u64)>,
    /// Increases with each recovery from a lost majority and each restore from a backup. Earlier entries may be gone,
    /// and their indexes may have been reused.
    pub era: u32,
    /// The maximum bytes per second that a node sends to fill replicas on other nodes; 0: no limit.
    pub move_rate: u64,
}

/// A part of a backup that is asked for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ArchiveRequest {
    /// The group: rows and log of a partition, or of the control group.
    pub group: GroupId,
    /// Entries behind this one; all that are kept, when the asked node's log doesn't have it.
    pub after: Option<LogId>,
    /// Empty to start at the current state. Otherwise an id from an earlier reply, to continue that transfer.
    pub id: String,
    /// From this byte on.
    pub offset: u64,
}

/// A part of a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ArchivePiece {
    /// The id with which to continue.
    pub id: String,
    /// The last entry that is in it.
    pub last: LogId,
    /// The first one.
    pub first: LogIndex,
    /// The first entry that the log still has.
    pub kept_from: LogIndex,
    /// Some of the bytes of `storage/snapshot`.
    pub bytes: Bytes,
    /// Nothing follows.
    pub is_last: bool,
}

/// A node's release and feature levels.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Release {
    /// The asked node's version.
    pub version: String,
    /// The cluster's feature level, which determines the rules and formats that replicas use.
    pub level: u32,
    /// The highest feature level that each node knows.
    pub known: Vec<(NodeId, u32)>,
}

/// A change that an operator asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClusterChange {
    /// Move all replicas and leaders off the node, take no new ones.
    Drain {
        /// The node to empty.
        node: NodeId,
        /// The operator accepts that copies are deleted. Otherwise a drain that would cost copies is refused.
        fewer_replicas: bool,
    },
    /// End a drain that was begun.
    Undrain(NodeId),
    /// Forget a drained (or, with `force`, a lost) node.
    Remove {
        /// Which.
        node: NodeId,
        /// The node is permanently lost and cannot be drained.
        force: bool,
    },
    /// Give all replicas of a lost node to another one.
    Replace {
        /// The lost node.
        old: NodeId,
        /// The node that takes its place; it has joined already.
        new: NodeId,
    },
    /// Make `to` the leader of `partition`.
    TransferLeader {
        /// Which partition.
        partition: PartitionId,
        /// The new leader; a voter.
        to: NodeId,
    },
    /// Sets the retention time and size of each partition's stream. Records beyond either limit are deleted.
    Retention {
        /// Milliseconds; at least a second.
        time_ms: u64,
        /// Bytes per partition; at least 1 MiB, or 0 to follow the disks. `None` keeps the current size.
        bytes: Option<u64>,
        /// Without this, the hub refuses limits that would delete records.
        is_confirmed: bool,
    },
    /// Each node sends so many bytes a second at the most to fill replicas at others; 0: as many as go.
    MoveRate(u64),
    /// Go to the highest feature level that all nodes know, now instead of a day after they do. There is no way back
    /// to the release before from then on.
    FinishUpgrade,
    /// Allow outbound activity, which is paused after a restore.
    Resume,
    /// Removes an untrusted node from all groups, and then revokes its access permanently. The node may be running.
    Expel(NodeId),
    /// Revokes the certificate of a node or native client. The text is its serial number in hexadecimal.
    RevokeCertificate(String),
    /// End a join token, by its id.
    RevokeToken(String),
    /// Performs a step of the cluster CA's rotation.
    RenewAuthority(RenewalStep),
    /// Take or renew the cluster's only turn to stop a node.
    Turn {
        /// The holder of the lock.
        holder: String,
        /// For how long, unless it is renewed; zero gives it back.
        valid_for: Duration,
    },
    /// Record that a backup has succeeded.
    BackupMade {
        /// How long ago the backup began.
        took: Duration,
        /// The age from which the last backup is a health issue. Zero: never. `None`: the limit stays as it is.
        warn_after: Option<Duration>,
    },
    /// Begins or ends a node's maintenance. In maintenance, it keeps its replicas but leads only if no other node can.
    Maintenance {
        /// The node.
        node: NodeId,
        /// Whether the maintenance begins.
        is_on: bool,
    },
    /// Lets balancing move the leaders that [`ClusterChange::TransferLeader`] has pinned.
    UnpinLeaders,
}

/// A step of the cluster CA's rotation. Clients learn the new CA between the steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RenewalStep {
    /// Creates the new CA. Both CAs are trusted from then on.
    Begin,
    /// Show certificates of the next one.
    Use,
    /// Stops trusting the old CA.
    Finish,
}

impl RenewalStep {
    /// All steps, in order; the first one is number 1.
    pub const ALL: [RenewalStep; 3] = [RenewalStep::Begin, RenewalStep::Use, RenewalStep::Finish];
}

/// A report that an operator can request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Report {
    /// The certificates that the cluster CA issued to clients and administrators.
    Certificates,
    /// Join tokens that are still good.
    JoinTokens,
    /// The progress of the cluster CA's rotation.
    Authority,
    /// The health issues that the responding node sees (`fleetline-health`).
    Findings,
    /// Replicas that the asked node is filling.
    Moves,
    /// The latest replica comparison results for the partitions that the responding node leads. Partitions that were
    /// not compared in this round yet are compared again.
    Replicas {
        /// Any number; 0 asks for nothing new.
        round: u64,
    },
    /// How often the asked node has started (`starts`), why it isn't ready (`notReady`, null when it is ready), and the
    /// hub's time (`timeMs`).
    Readiness,
    /// The certificate and private key of the CA that currently signs, in the format of `cluster_key`.
    ClusterKey,
    /// The id that the hub drew when it was founded; empty if that was below feature level 3.
    Origin,
    /// The named streams, in the form of [`crate::stream_catalog`]. Every client may ask for this report.
    Streams,
}

/// Asks for a certificate of a client or an administrator.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CertifyRequest {
    /// Certificate signing request, PEM: the key stays with who asks.
    pub csr_pem: String,
    /// The name.
    pub name: String,
    /// It may do everything.
    pub admin: bool,
    /// It may read. Neither this nor `produce`: it may do both.
    pub read: bool,
    /// It may produce.
    pub produce: bool,
    /// The only consumer group that it may use; empty: any.
    pub group: String,
}

/// A new certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CertifyReply {
    /// PEM.
    pub certificate_pem: String,
    /// The CA certificates to trust, as PEM.
    pub authority_pem: String,
    /// By which it can be revoked.
    pub serial: String,
}

/// A new node asks to become a member.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinRequest {
    /// The secret part of the join token.
    pub secret: String,
    /// Certificate signing request, PEM.
    pub csr_pem: String,
    /// `host:port` of the new node's native protocol listener.
    pub client_address: String,
    /// `host:port` that other nodes will reach it by.
    pub peer_address: String,
    /// Failure zone, or empty.
    pub zone: String,
    /// The random id of the new node's data directory, so that a repeated request gives the same id.
    pub disk_id: String,
    /// The highest format level that the new node knows.
    pub feature_level: u32,
}

fleetline_types::debug_without_secrets!(JoinRequest {
    client_address,
    peer_address,
    zone,
    disk_id,
    feature_level
});

/// The data that a new node needs to start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinReply {
    /// Its id.
    pub node: NodeId,
    /// The cluster's id.
    pub cluster: String,
    /// Its certificate, PEM.
    pub certificate_pem: String,
    /// The CA certificate, as PEM.
    pub authority_pem: String,
    /// The nodes it can reach.
    pub nodes: Vec<NodeInfo>,
    /// How many partitions the hub has.
    pub partitions: u32,
    /// How often the cluster was recovered after it had lost a majority.
    pub era: u32,
}

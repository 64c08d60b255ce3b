//! Typed requests and replies, and their conversion to and from protobuf heads.
//!
//! Only this module builds and parses the messages of calls. The client turns a [`Request`] into a head and a head
//! into a [`Reply`], and the server does the reverse. Input from the wire is validated here, including the limits of
//! names and lists, so the broker sees only valid values.

use std::time::Duration;

use fleetline_types::{Gaps, MemberId, NodeId, Offset, PartitionId};

use crate::error::ProtocolError;
use crate::model::{
    ArchivePiece, ArchiveRequest, CertifyReply, CertifyRequest, CheckpointInfo, ClusterChange,
    GroupAssignment, GroupDescription, JoinReply, JoinRequest, Metadata, PartitionInfo, ReadFrom, Report,
};
use crate::proto;
use crate::proto::answer::Reply as WireReply;
use crate::proto::call::Request as WireRequest;

mod parts;

pub(crate) use parts::read_from;
use parts::{archive, change, join, leader_change, millis, name, report};

/// One call: a request of the broker that is answered once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// The cluster as the asked node knows it.
    Metadata,
    /// Turns a starting place into an offset.
    Resolve {
        /// Where.
        partition: PartitionId,
        /// The place.
        from: ReadFrom,
    },
    /// The node's view of a partition that it holds.
    PartitionInfo(PartitionId),
    /// The offsets of a partition that hold no records.
    Gaps(PartitionId),
    /// All partitions that the asked node holds.
    LocalPartitions,
    /// Joins a consumer group.
    GroupJoin {
        /// The group.
        group: String,
        /// The member that joins again; `None` for a new one.
        member: Option<MemberId>,
        /// The client's self-reported name.
        client_name: String,
        /// How long the member may be silent.
        session_timeout: Duration,
    },
    /// Tells that a member lives.
    GroupHeartbeat {
        /// The group.
        group: String,
        /// The member.
        member: MemberId,
        /// The generation that the member knows.
        generation: u64,
        /// Partitions released since the last heartbeat.
        released: Vec<PartitionId>,
    },
    /// Leaves a consumer group.
    GroupLeave {
        /// The group.
        group: String,
        /// The member.
        member: MemberId,
    },
    /// Describes a consumer group.
    GroupDescribe {
        /// The group.
        group: String,
    },
    /// Names of the groups with a checkpoint in a partition.
    GroupList(PartitionId),
    /// Takes a partition for a group's member.
    Claim {
        /// Which partition.
        partition: PartitionId,
        /// The group.
        group: String,
        /// The member.
        member: MemberId,
        /// The epoch of its ownership.
        epoch: u64,
    },
    /// Stores a checkpoint.
    Checkpoint {
        /// Which partition.
        partition: PartitionId,
        /// The group.
        group: String,
        /// The epoch of the ownership.
        epoch: u64,
        /// The first record not yet processed.
        next: Offset,
    },
    /// Reads a checkpoint.
    CheckpointRead {
        /// Which partition.
        partition: PartitionId,
        /// The group.
        group: String,
    },
    /// Asks for a change of the cluster.
    Change(ClusterChange),
    /// Shows or changes the replication factor. The answer is a [`Reply::Report`] with the factor as a decimal number.
    ReplicationFactor {
        /// The new factor; `None` changes nothing.
        set: Option<u32>,
        /// The operator accepts that copies are deleted.
        fewer_replicas: bool,
    },
    /// Reports the partitions that have lost their majority, or begins their recovery. The answer is a [`Reply::Report`].
    RecoverPartitions {
        /// The partitions of the report that the operator has agreed to. If it is empty, nothing changes.
        partitions: Vec<PartitionId>,
        /// The lost nodes of that report, which are given up permanently.
        lost: Vec<NodeId>,
    },
    /// Searches the audit logs of all nodes. It has the query string of `GET /hub/audit`, and the answer is a [`Reply::Report`] with that
    /// route's response.
    SearchAuditLog(String),
    /// Reads or replaces the hub setting `access`, whose IP rules can block every request over HTTPS. The answer is a
    /// [`Reply::Report`] with its `version` and `value`.
    AccessSetting {
        /// The new value as JSON; `None` changes nothing.
        set: Option<String>,
        /// The version that the new value replaces.
        version: u64,
    },
    /// Makes a join token.
    CreateJoinToken {
        /// Until it expires.
        valid_for: Duration,
        /// How many nodes may join by it; 0: as many as the cluster gives by default.
        uses: u32,
    },
    /// Admits a new node.
    Join(JoinRequest),
    /// Shows an operator something.
    Report(Report),
    /// Gives a client its certificate.
    Certify(CertifyRequest),
    /// Gives a part of a backup.
    Archive(ArchiveRequest),
}

/// The answer to a [`Request`] that was done.
#[derive(Clone, PartialEq, Eq)]
pub enum Reply {
    /// To [`Request::Metadata`].
    Metadata(Metadata),
    /// To [`Request::Resolve`].
    Offset(Offset),
    /// To [`Request::PartitionInfo`].
    PartitionInfo(PartitionInfo),
    /// To [`Request::Gaps`].
    Gaps(Gaps),
    /// To [`Request::LocalPartitions`].
    Partitions(Vec<PartitionInfo>),
    /// To [`Request::GroupJoin`] and [`Request::GroupHeartbeat`].
    Assignment(GroupAssignment),
    /// To [`Request::GroupDescribe`].
    Group(GroupDescription),
    /// To [`Request::GroupList`].
    GroupNames(Vec<String>),
    /// To [`Request::Claim`] and [`Request::CheckpointRead`].
    Checkpoint(CheckpointInfo),
    /// To [`Request::CreateJoinToken`].
    Token(String),
    /// To [`Request::Join`].
    Joined(JoinReply),
    /// To [`Request::Report`]: JSON.
    Report(String),
    /// To [`Request::Certify`].
    Certified(CertifyReply),
    /// To [`Request::Archive`].
    Archived(ArchivePiece),
    /// The reply to requests that return no data.
    Done,
}

fleetline_types::debug_without_secrets!(
    enum Reply {
        Metadata(metadata),
        Offset(offset),
        PartitionInfo(info),
        Gaps(gaps),
        Partitions(infos),
        Assignment(assignment),
        Group(group),
        GroupNames(names),
        Checkpoint(checkpoint),
        Token {},
        Joined(reply),
        Report {},
        Certified(reply),
        Archived {},
        Done,
    }
);

impl Request {
    /// A short stable name, for metric labels and messages.
    pub fn name(&self) -> &'static str {
        match self {
            Request::Metadata => "metadata",
            Request::Resolve { .. } => "resolve",
            Request::PartitionInfo(_) => "partition_info",
            Request::Gaps(_) => "gaps",
            Request::LocalPartitions => "local_partitions",
            Request::GroupJoin { .. } => "group_join",
            Request::GroupHeartbeat { .. } => "group_heartbeat",
            Request::GroupLeave { .. } => "group_leave",
            Request::GroupDescribe { .. } => "group_describe",
            Request::GroupList(_) => "group_list",
            Request::Claim { .. } => "claim",
            Request::Checkpoint { .. } => "checkpoint",
            Request::CheckpointRead { .. } => "checkpoint_read",
            Request::Change(ClusterChange::Drain { .. }) => "drain_node",
            Request::Change(ClusterChange::Maintenance { .. } | ClusterChange::UnpinLeaders) => {
                "change leaders"
            }
            Request::Change(_) => "change",
            Request::ReplicationFactor { .. } => "replication_factor",
            Request::RecoverPartitions { .. } => "recover_partitions",
            Request::SearchAuditLog(_) => "search_audit_log",
            Request::AccessSetting { .. } => "access_setting",
            Request::CreateJoinToken { .. } => "create_join_token",
            Request::Join(_) => "join",
            Request::Report(_) => "report",
            Request::Certify(_) => "certify",
            Request::Archive(_) => "archive",
        }
    }

    /// The request as a head.
    pub fn into_wire(self) -> proto::Call {
        let request = match self {
            Request::Metadata => WireRequest::Metadata(proto::call::Metadata {}),
            Request::Resolve { partition, from } => {
                WireRequest::Resolve(proto::Resolve { partition: partition.0, from: Some(from.into()) })
            }
            Request::PartitionInfo(p) => WireRequest::PartitionInfo(proto::PartitionRef { partition: p.0 }),
            Request::Gaps(p) => WireRequest::Gaps(proto::PartitionRef { partition: p.0 }),
            Request::LocalPartitions => WireRequest::LocalPartitions(proto::call::LocalPartitions {}),
            Request::GroupJoin { group, member, client_name, session_timeout } => {
                WireRequest::GroupJoin(proto::GroupJoin {
                    group,
                    member: member.map(|m| m.0),
                    client_name,
                    session_timeout_ms: millis(session_timeout),
                })
            }
            Request::GroupHeartbeat { group, member, generation, released } => {
                let released = released.into_iter().map(|p| p.0).collect();
                WireRequest::GroupHeartbeat(proto::GroupHeartbeat {
                    group,
                    member: member.0,
                    generation,
                    released,
                })
            }
            Request::GroupLeave { group, member } => {
                WireRequest::GroupLeave(proto::GroupLeave { group, member: member.0 })
            }
            Request::GroupDescribe { group } => WireRequest::GroupDescribe(proto::GroupRef { group }),
            Request::GroupList(p) => WireRequest::GroupList(proto::PartitionRef { partition: p.0 }),
            Request::Claim { partition, group, member, epoch } => {
                WireRequest::Claim(proto::Claim { partition: partition.0, group, member: member.0, epoch })
            }
            Request::Checkpoint { partition, group, epoch, next } => {
                WireRequest::Checkpoint(proto::Checkpoint {
                    partition: partition.0,
                    group,
                    epoch,
                    next: next.0,
                })
            }
            Request::CheckpointRead { partition, group } => {
                WireRequest::CheckpointRead(proto::CheckpointRef { partition: partition.0, group })
            }
            Request::Change(change) => change.into(),
            Request::ReplicationFactor { set, fewer_replicas } => {
                WireRequest::ReplicationFactor(proto::ReplicationFactor { set, fewer_replicas })
            }
            Request::CreateJoinToken { valid_for, uses } => {
                WireRequest::CreateJoinToken(proto::CreateJoinToken { valid_for_ms: millis(valid_for), uses })
            }
            Request::RecoverPartitions { partitions, lost } => {
                WireRequest::RecoverPartitions(proto::RecoverPartitions {
                    partitions: partitions.iter().map(|partition| partition.0).collect(),
                    lost: lost.iter().map(|node| node.0).collect(),
                })
            }
            Request::SearchAuditLog(search) => WireRequest::SearchAuditLog(search),
            Request::AccessSetting { set, version } => {
                WireRequest::AccessSetting(proto::AccessSetting { set, version })
            }
            Request::Join(join) => WireRequest::Join(join.into()),
            Request::Report(report) => WireRequest::Report(report.into()),
            Request::Certify(certify) => WireRequest::Certify(certify.into()),
            Request::Archive(archive) => WireRequest::Archive(archive.into()),
        };
        proto::Call { request: Some(request) }
    }

    /// Decodes a request from its head.
    ///
    /// # Errors
    /// [`ProtocolError`] when it is none that this version knows, or a value is out of bounds.
    pub fn from_wire(call: proto::Call) -> Result<Request, ProtocolError> {
        Ok(match call.request.ok_or(ProtocolError::Missing { what: "request" })? {
            WireRequest::Metadata(_) => Request::Metadata,
            WireRequest::Resolve(w) => {
                Request::Resolve { partition: PartitionId(w.partition), from: read_from(w.from)? }
            }
            WireRequest::PartitionInfo(w) => Request::PartitionInfo(PartitionId(w.partition)),
            WireRequest::Gaps(w) => Request::Gaps(PartitionId(w.partition)),
            WireRequest::LocalPartitions(_) => Request::LocalPartitions,
            WireRequest::GroupJoin(w) => Request::GroupJoin {
                group: name(w.group, "group name")?,
                member: w.member.map(MemberId),
                client_name: name(w.client_name, "client name")?,
                session_timeout: Duration::from_millis(w.session_timeout_ms),
            },
            WireRequest::GroupHeartbeat(w) => Request::GroupHeartbeat {
                group: name(w.group, "group name")?,
                member: MemberId(w.member),
                generation: w.generation,
                released: w.released.into_iter().map(PartitionId).collect(),
            },
            WireRequest::GroupLeave(w) => {
                Request::GroupLeave { group: name(w.group, "group name")?, member: MemberId(w.member) }
            }
            WireRequest::GroupDescribe(w) => Request::GroupDescribe { group: name(w.group, "group name")? },
            WireRequest::GroupList(w) => Request::GroupList(PartitionId(w.partition)),
            WireRequest::Claim(w) => Request::Claim {
                partition: PartitionId(w.partition),
                group: name(w.group, "group name")?,
                member: MemberId(w.member),
                epoch: w.epoch,
            },
            WireRequest::Checkpoint(w) => Request::Checkpoint {
                partition: PartitionId(w.partition),
                group: name(w.group, "group name")?,
                epoch: w.epoch,
                next: Offset(w.next),
            },
            WireRequest::CheckpointRead(w) => Request::CheckpointRead {
                partition: PartitionId(w.partition),
                group: name(w.group, "group name")?,
            },
            WireRequest::Change(w) => Request::Change(change(w)?),
            WireRequest::ChangeLeaders(w) => Request::Change(leader_change(w)?),
            WireRequest::ReplicationFactor(w) => {
                Request::ReplicationFactor { set: w.set, fewer_replicas: w.fewer_replicas }
            }
            WireRequest::DrainNode(w) => Request::Change(ClusterChange::Drain {
                node: NodeId(w.node),
                fewer_replicas: w.fewer_replicas,
            }),
            WireRequest::CreateJoinToken(w) => {
                Request::CreateJoinToken { valid_for: Duration::from_millis(w.valid_for_ms), uses: w.uses }
            }
            WireRequest::RecoverPartitions(w) => Request::RecoverPartitions {
                partitions: w.partitions.into_iter().map(PartitionId).collect(),
                lost: w.lost.into_iter().map(NodeId).collect(),
            },
            WireRequest::SearchAuditLog(search) => Request::SearchAuditLog(search),
            WireRequest::AccessSetting(w) => Request::AccessSetting { set: w.set, version: w.version },
            WireRequest::Join(w) => Request::Join(join(w)?),
            WireRequest::Report(w) => Request::Report(report(w)?),
            WireRequest::Certify(w) => Request::Certify(CertifyRequest {
                csr_pem: w.csr_pem,
                name: name(w.name, "client name")?,
                admin: w.admin,
                read: w.read,
                produce: w.produce,
                group: name(w.group, "group name")?,
            }),
            WireRequest::Archive(w) => Request::Archive(archive(w)?),
        })
    }
}

impl Reply {
    /// The reply as a head.
    pub fn into_wire(self) -> proto::Answer {
        let reply = match self {
            Reply::Metadata(v) => WireReply::Metadata(v.into()),
            Reply::Offset(v) => WireReply::Offset(v.0),
            Reply::PartitionInfo(v) => WireReply::PartitionInfo(v.into()),
            Reply::Gaps(v) => WireReply::Gaps(proto::Gaps {
                gaps: v.iter().map(|gap| proto::gaps::Gap { start: gap.start.0, end: gap.end.0 }).collect(),
            }),
            Reply::Partitions(v) => WireReply::Partitions(proto::PartitionInfos {
                partitions: v.into_iter().map(Into::into).collect(),
            }),
            Reply::Assignment(v) => WireReply::Assignment(v.into()),
            Reply::Group(v) => WireReply::Group(v.into()),
            Reply::GroupNames(names) => WireReply::GroupNames(proto::GroupNames { names }),
            Reply::Checkpoint(v) => WireReply::Checkpoint(v.into()),
            Reply::Token(token) => WireReply::Token(token),
            Reply::Joined(v) => WireReply::Joined(v.into()),
            Reply::Report(text) => WireReply::Report(text),
            Reply::Certified(v) => WireReply::Certified(proto::Certified {
                certificate_pem: v.certificate_pem,
                authority_pem: v.authority_pem,
                serial: v.serial,
            }),
            Reply::Archived(piece) => WireReply::Archived(piece.into()),
            Reply::Done => WireReply::Done(proto::answer::Done {}),
        };
        proto::Answer { reply: Some(reply) }
    }

    /// Decodes a reply from its head.
    ///
    /// # Errors
    /// [`ProtocolError::Missing`] when it is none that this version knows.
    pub fn from_wire(answer: proto::Answer) -> Result<Reply, ProtocolError> {
        Ok(match answer.reply.ok_or(ProtocolError::Missing { what: "reply" })? {
            WireReply::Metadata(w) => Reply::Metadata(w.into()),
            WireReply::Offset(w) => Reply::Offset(Offset(w)),
            WireReply::PartitionInfo(w) => Reply::PartitionInfo(w.into()),
            WireReply::Gaps(w) => {
                Reply::Gaps(w.gaps.iter().map(|gap| Offset(gap.start)..Offset(gap.end)).collect())
            }
            WireReply::Partitions(w) => Reply::Partitions(w.partitions.into_iter().map(Into::into).collect()),
            WireReply::Assignment(w) => Reply::Assignment(w.into()),
            WireReply::Group(w) => Reply::Group(w.into()),
            WireReply::GroupNames(w) => Reply::GroupNames(w.names),
            WireReply::Checkpoint(w) => Reply::Checkpoint(w.into()),
            WireReply::Token(token) => Reply::Token(token),
            WireReply::Joined(w) => Reply::Joined(w.into()),
            WireReply::Report(text) => Reply::Report(text),
            WireReply::Certified(w) => Reply::Certified(CertifyReply {
                certificate_pem: w.certificate_pem,
                authority_pem: w.authority_pem,
                serial: w.serial,
            }),
            WireReply::Archived(w) => Reply::Archived(w.into()),
            WireReply::Done(_) => Reply::Done,
        })
    }
}

#[cfg(test)]
mod tests {
    use fleetline_types::{GroupId, LogId, LogIndex, Term, TimestampMs};
    use prost::Message;

    use super::*;
    use crate::limits::NAME_BYTES_MAX;
    use crate::model::{NodeInfo, Release, RenewalStep};

    fn requests() -> Vec<Request> {
        let group = "readers".to_owned();
        let partition = PartitionId(3);
        let member = MemberId(9);
        vec![
            Request::Metadata,
            Request::Resolve { partition, from: ReadFrom::Earliest },
            Request::Resolve { partition, from: ReadFrom::Latest },
            Request::Resolve { partition, from: ReadFrom::Offset(Offset(0)) },
            Request::Resolve { partition, from: ReadFrom::Time(TimestampMs(77)) },
            Request::PartitionInfo(partition),
            Request::Gaps(partition),
            Request::LocalPartitions,
            Request::Archive(ArchiveRequest::default()),
            Request::Archive(ArchiveRequest {
                group: GroupId(3),
                after: Some(LogId::new(2, 77)),
                id: "3-2-77".into(),
                offset: 9,
            }),
            Request::GroupJoin {
                group: group.clone(),
                member: None,
                client_name: "c".into(),
                session_timeout: Duration::from_secs(10),
            },
            Request::GroupJoin {
                group: group.clone(),
                member: Some(MemberId(0)),
                client_name: String::new(),
                session_timeout: Duration::ZERO,
            },
            Request::GroupHeartbeat {
                group: group.clone(),
                member,
                generation: 4,
                released: vec![PartitionId(0), PartitionId(7)],
            },
            Request::GroupLeave { group: group.clone(), member },
            Request::GroupDescribe { group: group.clone() },
            Request::GroupList(partition),
            Request::Claim { partition, group: group.clone(), member, epoch: 5 },
            Request::Checkpoint { partition, group: group.clone(), epoch: 5, next: Offset(100) },
            Request::CheckpointRead { partition, group },
            Request::Change(ClusterChange::Drain { node: NodeId(1), fewer_replicas: false }),
            Request::Change(ClusterChange::Undrain(NodeId(1))),
            Request::Change(ClusterChange::Remove { node: NodeId(1), force: true }),
            Request::Change(ClusterChange::Replace { old: NodeId(1), new: NodeId(2) }),
            Request::Change(ClusterChange::TransferLeader { partition, to: NodeId(2) }),
            Request::Change(ClusterChange::Retention { time_ms: 1000, bytes: Some(0), is_confirmed: true }),
            Request::Change(ClusterChange::Retention { time_ms: 1000, bytes: None, is_confirmed: false }),
            Request::Change(ClusterChange::MoveRate(1 << 33)),
            Request::Change(ClusterChange::FinishUpgrade),
            Request::Change(ClusterChange::Resume),
            Request::Change(ClusterChange::Maintenance { node: NodeId(2), is_on: true }),
            Request::Change(ClusterChange::Maintenance { node: NodeId(2), is_on: false }),
            Request::Change(ClusterChange::UnpinLeaders),
            Request::Change(ClusterChange::Expel(NodeId(1))),
            Request::Change(ClusterChange::RevokeCertificate("4a0b".into())),
            Request::Change(ClusterChange::BackupMade { took: Duration::from_secs(3), warn_after: None }),
            Request::Change(ClusterChange::BackupMade {
                took: Duration::ZERO,
                warn_after: Some(Duration::ZERO),
            }),
            Request::Report(Report::Origin),
            Request::Report(Report::Streams),
            Request::Change(ClusterChange::RevokeToken("0012".into())),
            Request::Change(ClusterChange::Turn {
                holder: "node 2".into(),
                valid_for: Duration::from_secs(9),
            }),
            Request::Change(ClusterChange::RenewAuthority(RenewalStep::Begin)),
            Request::Change(ClusterChange::RenewAuthority(RenewalStep::Finish)),
            Request::ReplicationFactor { set: Some(1), fewer_replicas: true },
            Request::ReplicationFactor { set: None, fewer_replicas: false },
            Request::Change(ClusterChange::Drain { node: NodeId(2), fewer_replicas: true }),
            Request::CreateJoinToken { valid_for: Duration::from_secs(60), uses: 3 },
            Request::RecoverPartitions { partitions: vec![partition], lost: vec![NodeId(2), NodeId(4)] },
            Request::SearchAuditLog("{}".into()),
            Request::AccessSetting { set: Some("{}".into()), version: 3 },
            Request::Report(Report::Certificates),
            Request::Report(Report::JoinTokens),
            Request::Report(Report::Authority),
            Request::Report(Report::Findings),
            Request::Report(Report::Moves),
            Request::Report(Report::Readiness),
            Request::Report(Report::ClusterKey),
            Request::Report(Report::Replicas { round: 5 }),
            Request::Certify(CertifyRequest {
                csr_pem: "csr".into(),
                name: "line-4".into(),
                admin: true,
                read: true,
                produce: true,
                group: "g".into(),
            }),
            Request::Join(JoinRequest {
                secret: "s".into(),
                csr_pem: "csr".into(),
                client_address: "a:1".into(),
                peer_address: "a:2".into(),
                zone: "z".into(),
                disk_id: "d".into(),
                feature_level: 3,
            }),
        ]
    }

    fn replies() -> Vec<Reply> {
        let node = NodeInfo {
            node: NodeId(1),
            client_address: "a:1".into(),
            peer_address: "a:2".into(),
            zone: "z".into(),
            draining: true,
            alive: true,
        };
        let info = PartitionInfo {
            partition: PartitionId(3),
            leader: Some(NodeId(1)),
            term: Term(2),
            voters: vec![NodeId(1), NodeId(2)],
            learners: vec![NodeId(3)],
            start: Offset(4),
            high_watermark: Offset(5),
            last_enqueued: TimestampMs(6),
            bytes: 7,
            log_bytes: 11,
            replication_lag: 8,
            apply_lag: 9,
            damaged: 10,
        };
        let checkpoint = CheckpointInfo {
            epoch: 1,
            member: MemberId(2),
            next: Some(Offset(0)),
            high_watermark: Offset(4),
        };
        vec![
            Reply::Metadata(Metadata {
                cluster: "c".into(),
                node: NodeId(1),
                partitions: 2,
                nodes: vec![node.clone()],
                leaders: vec![
                    (PartitionId(0), Some(NodeId(1)), vec![NodeId(1), NodeId(2)]),
                    (PartitionId(1), None, vec![]),
                ],
                control_leader: Some(NodeId(1)),
                release: Release { version: "0.2.0".into(), level: 1, known: vec![(NodeId(1), 2)] },
                retention: Some((1000, 1 << 40)),
                era: 3,
                move_rate: 1 << 33,
            }),
            Reply::Offset(Offset(12)),
            Reply::Gaps(Gaps::default().with(Offset(3)..Offset(9))),
            Reply::PartitionInfo(info.clone()),
            Reply::Partitions(vec![info.clone(), PartitionInfo { leader: None, ..info }]),
            Reply::Assignment(GroupAssignment {
                member: MemberId(1),
                generation: 2,
                owned: vec![(PartitionId(0), 2), (PartitionId(5), 1)],
                revoking: vec![PartitionId(7)],
                session_timeout: Duration::from_secs(9),
            }),
            Reply::Group(GroupDescription {
                group: "g".into(),
                generation: 2,
                members: vec![(MemberId(1), "c".into(), vec![PartitionId(0)])],
            }),
            Reply::GroupNames(vec!["a".into(), "b".into()]),
            Reply::Checkpoint(checkpoint),
            Reply::Checkpoint(CheckpointInfo { next: None, ..checkpoint }),
            Reply::Token("t".into()),
            Reply::Joined(JoinReply {
                node: NodeId(4),
                cluster: "c".into(),
                certificate_pem: "p".into(),
                authority_pem: "a".into(),
                nodes: vec![node],
                partitions: 16,
                era: 2,
            }),
            Reply::Report("[]".into()),
            Reply::Certified(CertifyReply {
                certificate_pem: "p".into(),
                authority_pem: "a".into(),
                serial: "4a0b".into(),
            }),
            Reply::Archived(ArchivePiece {
                id: "3-2-77".into(),
                last: LogId::new(2, 90),
                first: LogIndex(78),
                kept_from: LogIndex(12),
                bytes: vec![7; 100].into(),
                is_last: true,
            }),
            Reply::Done,
        ]
    }

    /// Every request and every reply comes back equal through real wire bytes.
    #[test]
    fn calls_round_trip() {
        for request in requests() {
            let bytes = request.clone().into_wire().encode_to_vec();
            let back = Request::from_wire(proto::Call::decode(&bytes[..]).unwrap()).unwrap();
            assert_eq!(back, request);
        }
        for reply in replies() {
            let bytes = reply.clone().into_wire().encode_to_vec();
            let back = Reply::from_wire(proto::Answer::decode(&bytes[..]).unwrap()).unwrap();
            assert_eq!(back, reply);
        }
    }

    #[test]
    fn a_drain_without_the_consent_field_may_delete_copies() {
        let change = proto::Change { change: Some(proto::change::Change::Drain(2)) };
        assert_eq!(
            Request::from_wire(proto::Call { request: Some(WireRequest::Change(change)) }),
            Ok(Request::Change(ClusterChange::Drain { node: NodeId(2), fewer_replicas: true }))
        );
    }

    /// Names of requests are distinct, as metric labels need.
    #[test]
    fn names_are_distinct() {
        let names: std::collections::BTreeSet<_> = requests().iter().map(Request::name).collect();
        assert_eq!(names.len(), 25);
    }

    /// A missing, unknown or overlong field is refused, and the error names it.
    #[test]
    fn bad_calls_are_refused() {
        assert_eq!(
            Request::from_wire(proto::Call { request: None }),
            Err(ProtocolError::Missing { what: "request" })
        );
        let empty = proto::Resolve { partition: 0, from: None };
        assert_eq!(
            Request::from_wire(proto::Call { request: Some(WireRequest::Resolve(empty)) }),
            Err(ProtocolError::Missing { what: "place to read from" })
        );
        let long = Request::GroupDescribe { group: "g".repeat(NAME_BYTES_MAX + 1) }.into_wire();
        assert!(matches!(
            Request::from_wire(long),
            Err(ProtocolError::OverLimit { what: "group name", found: 1025, max: 1024 })
        ));
    }
}

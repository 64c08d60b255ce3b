//! Converts the components of requests and replies to and from the wire format.
//!
//! Used only by `convert.rs`, except for [`read_from`]. The lengths of names from the wire are checked here.

use std::time::Duration;

use fleetline_types::{GroupId, LogId, LogIndex, MemberId, NodeId, Offset, PartitionId, Term, TimestampMs};

use crate::error::ProtocolError;
use crate::limits::NAME_BYTES_MAX;
use crate::model::{
    Appended, ArchivePiece, ArchiveRequest, CertifyRequest, CheckpointInfo, ClusterChange, GroupAssignment,
    GroupDescription, JoinReply, JoinRequest, Metadata, NodeInfo, PartitionInfo, ReadFrom, Release,
    RenewalStep, Report,
};
use crate::proto;
use crate::proto::call::Request as WireRequest;
use crate::proto::change::Change as WireChange;
use crate::proto::leader_change::Change as WireLeaderChange;
use crate::proto::read_from::Place;
use crate::proto::report::Of as WireReport;

/// Decodes a read position.
///
/// # Errors
/// [`ProtocolError::Missing`] when it is none that this version knows.
pub(crate) fn read_from(wire: Option<proto::ReadFrom>) -> Result<ReadFrom, ProtocolError> {
    match wire.and_then(|w| w.place) {
        Some(Place::Earliest(_)) => Ok(ReadFrom::Earliest),
        Some(Place::Latest(_)) => Ok(ReadFrom::Latest),
        Some(Place::Offset(offset)) => Ok(ReadFrom::Offset(Offset(offset))),
        Some(Place::TimeMs(ms)) => Ok(ReadFrom::Time(TimestampMs(ms))),
        None => Err(ProtocolError::Missing { what: "place to read from" }),
    }
}

impl proto::ReadOpen {
    /// Where the stream is to begin.
    ///
    /// # Errors
    /// [`ProtocolError::Missing`] when it is no place that this version knows.
    pub fn place(&self) -> Result<ReadFrom, ProtocolError> {
        read_from(self.from)
    }
}

impl From<ReadFrom> for proto::ReadFrom {
    fn from(from: ReadFrom) -> proto::ReadFrom {
        let place = match from {
            ReadFrom::Earliest => Place::Earliest(true),
            ReadFrom::Latest => Place::Latest(true),
            ReadFrom::Offset(offset) => Place::Offset(offset.0),
            ReadFrom::Time(time) => Place::TimeMs(time.0),
        };
        proto::ReadFrom { place: Some(place) }
    }
}

impl proto::Appended {
    /// The answer to the append frame with this sequence number.
    pub fn of(sequence: u64, appended: Appended) -> proto::Appended {
        proto::Appended {
            sequence,
            base_offset: appended.base_offset.0,
            enqueued_ms: appended.enqueued.0,
            duplicate: appended.duplicate,
        }
    }
}

impl From<proto::Appended> for Appended {
    fn from(wire: proto::Appended) -> Appended {
        Appended {
            base_offset: Offset(wire.base_offset),
            enqueued: TimestampMs(wire.enqueued_ms),
            duplicate: wire.duplicate,
        }
    }
}

pub(super) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

pub(super) fn name(name: String, what: &'static str) -> Result<String, ProtocolError> {
    if name.len() > NAME_BYTES_MAX {
        return Err(ProtocolError::OverLimit { what, found: name.len() as u64, max: NAME_BYTES_MAX as u64 });
    }
    Ok(name)
}

pub(super) fn change(wire: proto::Change) -> Result<ClusterChange, ProtocolError> {
    Ok(match wire.change.ok_or(ProtocolError::Missing { what: "change" })? {
        WireChange::Drain(node) => ClusterChange::Drain { node: NodeId(node), fewer_replicas: true },
        WireChange::Undrain(node) => ClusterChange::Undrain(NodeId(node)),
        WireChange::Remove(w) => ClusterChange::Remove { node: NodeId(w.node), force: w.force },
        WireChange::Replace(w) => ClusterChange::Replace { old: NodeId(w.old), new: NodeId(w.new) },
        WireChange::TransferLeader(w) => {
            ClusterChange::TransferLeader { partition: PartitionId(w.partition), to: NodeId(w.to) }
        }
        WireChange::Retention(w) => {
            ClusterChange::Retention { time_ms: w.time_ms, bytes: w.bytes, is_confirmed: w.is_confirmed }
        }
        WireChange::MoveRate(rate) => ClusterChange::MoveRate(rate),
        WireChange::FinishUpgrade(_) => ClusterChange::FinishUpgrade,
        WireChange::Resume(_) => ClusterChange::Resume,
        WireChange::Expel(node) => ClusterChange::Expel(NodeId(node)),
        WireChange::RevokeCertificate(serial) => {
            ClusterChange::RevokeCertificate(name(serial, "serial number")?)
        }
        WireChange::BackupMade(w) => ClusterChange::BackupMade {
            took: Duration::from_millis(w.took_ms),
            warn_after: w.warn_after_ms.map(Duration::from_millis),
        },
        WireChange::RevokeToken(id) => ClusterChange::RevokeToken(name(id, "token id")?),
        WireChange::Turn(w) => ClusterChange::Turn {
            holder: name(w.holder, "holder of a turn")?,
            valid_for: Duration::from_millis(w.valid_for_ms),
        },
        WireChange::RenewAuthority(step) => {
            let step = (step as usize).checked_sub(1).and_then(|at| RenewalStep::ALL.get(at));
            ClusterChange::RenewAuthority(*step.ok_or(ProtocolError::Missing { what: "step of a renewal" })?)
        }
    })
}

pub(super) fn leader_change(wire: proto::LeaderChange) -> Result<ClusterChange, ProtocolError> {
    let maintenance = |node, is_on| ClusterChange::Maintenance { node: NodeId(node), is_on };
    Ok(match wire.change.ok_or(ProtocolError::Missing { what: "change" })? {
        WireLeaderChange::BeginMaintenance(node) => maintenance(node, true),
        WireLeaderChange::EndMaintenance(node) => maintenance(node, false),
        WireLeaderChange::Unpin(_) => ClusterChange::UnpinLeaders,
    })
}

pub(super) fn report(wire: proto::Report) -> Result<Report, ProtocolError> {
    Ok(match wire.of.ok_or(ProtocolError::Missing { what: "report" })? {
        WireReport::Certificates(_) => Report::Certificates,
        WireReport::JoinTokens(_) => Report::JoinTokens,
        WireReport::Origin(_) => Report::Origin,
        WireReport::Streams(_) => Report::Streams,
        WireReport::Authority(_) => Report::Authority,
        WireReport::Findings(_) => Report::Findings,
        WireReport::Moves(_) => Report::Moves,
        WireReport::Readiness(_) => Report::Readiness,
        WireReport::ClusterKey(_) => Report::ClusterKey,
        WireReport::Replicas(round) => Report::Replicas { round },
    })
}

impl From<Report> for proto::Report {
    fn from(report: Report) -> proto::Report {
        let nothing = proto::report::Nothing {};
        let of = match report {
            Report::Certificates => WireReport::Certificates(nothing),
            Report::JoinTokens => WireReport::JoinTokens(nothing),
            Report::Origin => WireReport::Origin(nothing),
            Report::Streams => WireReport::Streams(nothing),
            Report::Authority => WireReport::Authority(nothing),
            Report::Findings => WireReport::Findings(nothing),
            Report::Moves => WireReport::Moves(nothing),
            Report::Readiness => WireReport::Readiness(nothing),
            Report::ClusterKey => WireReport::ClusterKey(nothing),
            Report::Replicas { round } => WireReport::Replicas(round),
        };
        proto::Report { of: Some(of) }
    }
}

impl From<CertifyRequest> for proto::Certify {
    fn from(v: CertifyRequest) -> proto::Certify {
        proto::Certify {
            csr_pem: v.csr_pem,
            name: v.name,
            admin: v.admin,
            read: v.read,
            produce: v.produce,
            group: v.group,
        }
    }
}

impl From<ClusterChange> for WireRequest {
    fn from(change: ClusterChange) -> WireRequest {
        let leaders = |change| WireRequest::ChangeLeaders(proto::LeaderChange { change: Some(change) });
        let change = match change {
            ClusterChange::Drain { node, fewer_replicas } => {
                return WireRequest::DrainNode(proto::DrainNode { node: node.0, fewer_replicas });
            }
            ClusterChange::Maintenance { node, is_on: true } => {
                return leaders(WireLeaderChange::BeginMaintenance(node.0));
            }
            ClusterChange::Maintenance { node, is_on: false } => {
                return leaders(WireLeaderChange::EndMaintenance(node.0));
            }
            ClusterChange::UnpinLeaders => {
                return leaders(WireLeaderChange::Unpin(proto::leader_change::Unpin {}));
            }
            ClusterChange::Undrain(node) => WireChange::Undrain(node.0),
            ClusterChange::Remove { node, force } => {
                WireChange::Remove(proto::change::Remove { node: node.0, force })
            }
            ClusterChange::Replace { old, new } => {
                WireChange::Replace(proto::change::Replace { old: old.0, new: new.0 })
            }
            ClusterChange::TransferLeader { partition, to } => {
                WireChange::TransferLeader(proto::change::TransferLeader { partition: partition.0, to: to.0 })
            }
            ClusterChange::Retention { time_ms, bytes, is_confirmed } => {
                WireChange::Retention(proto::change::Retention { time_ms, bytes, is_confirmed })
            }
            ClusterChange::MoveRate(rate) => WireChange::MoveRate(rate),
            ClusterChange::FinishUpgrade => WireChange::FinishUpgrade(proto::change::FinishUpgrade {}),
            ClusterChange::Resume => WireChange::Resume(proto::change::Resume {}),
            ClusterChange::Expel(node) => WireChange::Expel(node.0),
            ClusterChange::RevokeCertificate(serial) => WireChange::RevokeCertificate(serial),
            ClusterChange::BackupMade { took, warn_after } => {
                WireChange::BackupMade(proto::change::BackupMade {
                    took_ms: millis(took),
                    warn_after_ms: warn_after.map(millis),
                })
            }
            ClusterChange::RevokeToken(id) => WireChange::RevokeToken(id),
            ClusterChange::Turn { holder, valid_for } => {
                WireChange::Turn(proto::change::Turn { holder, valid_for_ms: millis(valid_for) })
            }
            ClusterChange::RenewAuthority(step) => WireChange::RenewAuthority(step as u32 + 1),
        };
        WireRequest::Change(proto::Change { change: Some(change) })
    }
}

pub(super) fn join(wire: proto::Join) -> Result<JoinRequest, ProtocolError> {
    Ok(JoinRequest {
        secret: name(wire.secret, "join secret")?,
        csr_pem: wire.csr_pem,
        client_address: name(wire.client_address, "client address")?,
        peer_address: name(wire.peer_address, "peer address")?,
        zone: name(wire.zone, "zone")?,
        disk_id: name(wire.disk_id, "disk id")?,
        feature_level: wire.feature_level,
    })
}

impl From<JoinRequest> for proto::Join {
    fn from(join: JoinRequest) -> proto::Join {
        proto::Join {
            secret: join.secret,
            csr_pem: join.csr_pem,
            client_address: join.client_address,
            peer_address: join.peer_address,
            zone: join.zone,
            disk_id: join.disk_id,
            feature_level: join.feature_level,
        }
    }
}

impl From<NodeInfo> for proto::NodeInfo {
    fn from(v: NodeInfo) -> proto::NodeInfo {
        proto::NodeInfo {
            node: v.node.0,
            client_address: v.client_address,
            peer_address: v.peer_address,
            zone: v.zone,
            draining: v.draining,
            alive: v.alive,
        }
    }
}

impl From<proto::NodeInfo> for NodeInfo {
    fn from(w: proto::NodeInfo) -> NodeInfo {
        NodeInfo {
            node: NodeId(w.node),
            client_address: w.client_address,
            peer_address: w.peer_address,
            zone: w.zone,
            draining: w.draining,
            alive: w.alive,
        }
    }
}

impl From<Metadata> for proto::Metadata {
    fn from(v: Metadata) -> proto::Metadata {
        let leaders = v.leaders.into_iter().map(|(partition, leader, replicas)| proto::metadata::Leader {
            partition: partition.0,
            leader: leader.map(|n| n.0),
            replicas: replicas.into_iter().map(|n| n.0).collect(),
        });
        proto::Metadata {
            cluster: v.cluster,
            node: v.node.0,
            partitions: v.partitions,
            nodes: v.nodes.into_iter().map(Into::into).collect(),
            leaders: leaders.collect(),
            control_leader: v.control_leader.map(|n| n.0),
            release: Some(v.release.into()),
            retention: v.retention.map(|(time_ms, bytes)| proto::Retention { time_ms, bytes }),
            era: v.era,
            move_rate: v.move_rate,
        }
    }
}

impl From<proto::Metadata> for Metadata {
    fn from(w: proto::Metadata) -> Metadata {
        let leaders = w.leaders.into_iter().map(|l| {
            let replicas = l.replicas.into_iter().map(NodeId).collect();
            (PartitionId(l.partition), l.leader.map(NodeId), replicas)
        });
        Metadata {
            cluster: w.cluster,
            node: NodeId(w.node),
            partitions: w.partitions,
            nodes: w.nodes.into_iter().map(Into::into).collect(),
            leaders: leaders.collect(),
            control_leader: w.control_leader.map(NodeId),
            release: w.release.map(Release::from).unwrap_or_default(),
            retention: w.retention.map(|kept| (kept.time_ms, kept.bytes)),
            era: w.era,
            move_rate: w.move_rate,
        }
    }
}

impl From<Release> for proto::Release {
    fn from(v: Release) -> proto::Release {
        let known = v.known.into_iter().map(|(node, level)| proto::release::Known { node: node.0, level });
        proto::Release { version: v.version, level: v.level, known: known.collect() }
    }
}

impl From<proto::Release> for Release {
    fn from(w: proto::Release) -> Release {
        let known = w.known.into_iter().map(|known| (NodeId(known.node), known.level));
        Release { version: w.version, level: w.level, known: known.collect() }
    }
}

impl From<PartitionInfo> for proto::PartitionInfo {
    fn from(v: PartitionInfo) -> proto::PartitionInfo {
        proto::PartitionInfo {
            partition: v.partition.0,
            leader: v.leader.map(|n| n.0),
            term: v.term.0,
            voters: v.voters.into_iter().map(|n| n.0).collect(),
            learners: v.learners.into_iter().map(|n| n.0).collect(),
            start: v.start.0,
            high_watermark: v.high_watermark.0,
            last_enqueued_ms: v.last_enqueued.0,
            bytes: v.bytes,
            log_bytes: v.log_bytes,
            replication_lag: v.replication_lag,
            apply_lag: v.apply_lag,
            damaged: v.damaged,
        }
    }
}

impl From<proto::PartitionInfo> for PartitionInfo {
    fn from(w: proto::PartitionInfo) -> PartitionInfo {
        PartitionInfo {
            partition: PartitionId(w.partition),
            leader: w.leader.map(NodeId),
            term: Term(w.term),
            voters: w.voters.into_iter().map(NodeId).collect(),
            learners: w.learners.into_iter().map(NodeId).collect(),
            start: Offset(w.start),
            high_watermark: Offset(w.high_watermark),
            last_enqueued: TimestampMs(w.last_enqueued_ms),
            bytes: w.bytes,
            log_bytes: w.log_bytes,
            replication_lag: w.replication_lag,
            apply_lag: w.apply_lag,
            damaged: w.damaged,
        }
    }
}

impl From<GroupAssignment> for proto::GroupAssignment {
    fn from(v: GroupAssignment) -> proto::GroupAssignment {
        let owned = v.owned.into_iter();
        proto::GroupAssignment {
            member: v.member.0,
            generation: v.generation,
            owned: owned.map(|(p, epoch)| proto::group_assignment::Owned { partition: p.0, epoch }).collect(),
            revoking: v.revoking.into_iter().map(|p| p.0).collect(),
            session_timeout_ms: millis(v.session_timeout),
        }
    }
}

impl From<proto::GroupAssignment> for GroupAssignment {
    fn from(w: proto::GroupAssignment) -> GroupAssignment {
        GroupAssignment {
            member: MemberId(w.member),
            generation: w.generation,
            owned: w.owned.into_iter().map(|o| (PartitionId(o.partition), o.epoch)).collect(),
            revoking: w.revoking.into_iter().map(PartitionId).collect(),
            session_timeout: Duration::from_millis(w.session_timeout_ms),
        }
    }
}

impl From<GroupDescription> for proto::GroupDescription {
    fn from(v: GroupDescription) -> proto::GroupDescription {
        let members = v.members.into_iter().map(|(member, client_name, partitions)| {
            let partitions = partitions.into_iter().map(|p| p.0).collect();
            proto::group_description::Member { member: member.0, client_name, partitions }
        });
        proto::GroupDescription { group: v.group, generation: v.generation, members: members.collect() }
    }
}

impl From<proto::GroupDescription> for GroupDescription {
    fn from(w: proto::GroupDescription) -> GroupDescription {
        let members = w.members.into_iter().map(|m| {
            let partitions = m.partitions.into_iter().map(PartitionId).collect();
            (MemberId(m.member), m.client_name, partitions)
        });
        GroupDescription { group: w.group, generation: w.generation, members: members.collect() }
    }
}

impl From<CheckpointInfo> for proto::CheckpointInfo {
    fn from(v: CheckpointInfo) -> proto::CheckpointInfo {
        proto::CheckpointInfo {
            epoch: v.epoch,
            member: v.member.0,
            next: v.next.map(|o| o.0),
            high_watermark: v.high_watermark.0,
        }
    }
}

impl From<proto::CheckpointInfo> for CheckpointInfo {
    fn from(w: proto::CheckpointInfo) -> CheckpointInfo {
        CheckpointInfo {
            epoch: w.epoch,
            member: MemberId(w.member),
            next: w.next.map(Offset),
            high_watermark: Offset(w.high_watermark),
        }
    }
}

impl From<JoinReply> for proto::JoinReply {
    fn from(v: JoinReply) -> proto::JoinReply {
        proto::JoinReply {
            node: v.node.0,
            cluster: v.cluster,
            certificate_pem: v.certificate_pem,
            authority_pem: v.authority_pem,
            nodes: v.nodes.into_iter().map(Into::into).collect(),
            partitions: v.partitions,
            era: v.era,
        }
    }
}

impl From<proto::JoinReply> for JoinReply {
    fn from(w: proto::JoinReply) -> JoinReply {
        JoinReply {
            node: NodeId(w.node),
            cluster: w.cluster,
            certificate_pem: w.certificate_pem,
            authority_pem: w.authority_pem,
            nodes: w.nodes.into_iter().map(Into::into).collect(),
            partitions: w.partitions,
            era: w.era,
        }
    }
}

pub(super) fn archive(wire: proto::Archive) -> Result<ArchiveRequest, ProtocolError> {
    Ok(ArchiveRequest {
        group: GroupId(wire.group),
        after: wire.after.map(Into::into),
        id: name(wire.id, "id of a backup")?,
        offset: wire.offset,
    })
}

impl From<ArchiveRequest> for proto::Archive {
    fn from(v: ArchiveRequest) -> proto::Archive {
        proto::Archive { group: v.group.0, after: v.after.map(Into::into), id: v.id, offset: v.offset }
    }
}

impl From<LogId> for proto::EntryId {
    fn from(id: LogId) -> proto::EntryId {
        proto::EntryId { term: id.term.0, index: id.index.0 }
    }
}

impl From<proto::EntryId> for LogId {
    fn from(w: proto::EntryId) -> LogId {
        LogId::new(w.term, w.index)
    }
}

impl From<ArchivePiece> for proto::Archived {
    fn from(v: ArchivePiece) -> proto::Archived {
        proto::Archived {
            id: v.id,
            last: Some(v.last.into()),
            first: v.first.0,
            kept_from: v.kept_from.0,
            bytes: v.bytes,
            is_last: v.is_last,
        }
    }
}

impl From<proto::Archived> for ArchivePiece {
    fn from(w: proto::Archived) -> ArchivePiece {
        ArchivePiece {
            id: w.id,
            last: w.last.map(Into::into).unwrap_or_default(),
            first: LogIndex(w.first),
            kept_from: LogIndex(w.kept_from),
            bytes: w.bytes,
            is_last: w.is_last,
        }
    }
}

//! The stored forms of consumer groups, and what a restore does with them.
//!
//! All documents of a group lie in the group's partition. The keys of members and offsets start with the length of the
//! group's name, because the name can contain any character.

#[cfg(test)]
mod samples;

use bytes::Bytes;
use fleetline_devices::after_restore::documents::{AfterRestore, DocumentKind, Offsets};
use fleetline_runtime::{Codec, Table};
use fleetline_types::PartitionId;
use prost::Message;

/// A group, by its name. Every write of the group is conditional on this document.
pub(super) const GROUPS: Table<GroupRow> = Table::new("kafka/g/", Codec::protobuf());
/// The encoded [`MembersRow`] of a group, cut into numbered parts that each fit into a document.
pub(super) const MEMBERS: Table<Bytes> = Table::new("kafka/m/", Codec::RAW);
/// A committed offset, by group, topic and partition index.
pub(super) const OFFSETS: Table<OffsetRow> = Table::new("kafka/o/", Codec::protobuf());
/// An upper estimate of the number of groups in the partition, under the key `groups`.
pub(super) const COUNTS: Table<u64> = Table::new("kafka/count/", Codec::json());

/// The documents of the Kafka front end, and how a restore treats them.
pub const DOCUMENTS: &[DocumentKind] = &[
    GROUPS.after_restore(AfterRestore::Rewrite(restart_retention)),
    MEMBERS.after_restore(AfterRestore::Delete),
    OFFSETS.after_restore(AfterRestore::Rewrite(convert_offset)),
    COUNTS.after_restore(AfterRestore::Keep),
    fleetline_runtime::visible_start::DOCUMENT,
];

/// The start of the keys of a group's members and offsets.
pub(super) fn key_prefix(group: &str) -> String {
    format!("{}:{group}/", group.len())
}

/// A group.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct GroupRow {
    /// Empty for a group that has only committed offsets.
    #[prost(string, tag = "1")]
    pub(super) protocol_type: String,
    #[prost(int32, tag = "2")]
    pub(super) generation: i32,
    /// The number of the group's documents in [`MEMBERS`]. After a restore it is at least 1, and the documents are missing.
    #[prost(uint32, tag = "3")]
    pub(super) member_parts: u32,
    /// The time of the last commit or change of members, in milliseconds since 1970.
    #[prost(uint64, tag = "4")]
    pub(super) updated_ms: u64,
    /// The name of the policy that created the group or last joined it.
    #[prost(string, tag = "5")]
    pub(super) owner: String,
    /// The last retention time that a commit has asked for, or 0.
    #[prost(uint64, tag = "6")]
    pub(super) retention_ms: u64,
}

/// The members of a group.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct MembersRow {
    #[prost(message, repeated, tag = "1")]
    pub(super) members: Vec<MemberRow>,
    /// The name of the selected protocol.
    #[prost(string, tag = "2")]
    pub(super) protocol: String,
    /// The id of the member that computes the assignments.
    #[prost(string, tag = "3")]
    pub(super) leader: String,
    /// Whether the assignments are those of the group's generation. Otherwise a new coordinator starts a rebalance.
    #[prost(bool, tag = "4")]
    pub(super) is_stable: bool,
}

/// A member of a group.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct MemberRow {
    #[prost(string, tag = "1")]
    pub(super) id: String,
    /// The name of a static member.
    #[prost(string, optional, tag = "2")]
    pub(super) instance_id: Option<String>,
    #[prost(string, tag = "3")]
    pub(super) client_id: String,
    #[prost(string, tag = "4")]
    pub(super) client_host: String,
    #[prost(uint32, tag = "5")]
    pub(super) session_timeout_ms: u32,
    #[prost(uint32, tag = "6")]
    pub(super) rebalance_timeout_ms: u32,
    /// The preferred protocol comes first.
    #[prost(message, repeated, tag = "7")]
    pub(super) protocols: Vec<ProtocolRow>,
    #[prost(bytes = "bytes", tag = "8")]
    pub(super) assignment: Bytes,
}

/// An assignment protocol that a member supports.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct ProtocolRow {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) metadata: Bytes,
}

/// A committed offset.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct OffsetRow {
    /// The id of the partition that the offset refers to.
    #[prost(uint32, tag = "1")]
    pub(super) partition: u32,
    /// Clients can commit a negative offset, which means no position.
    #[prost(int64, tag = "2")]
    pub(super) offset: i64,
    #[prost(string, tag = "3")]
    pub(super) metadata: String,
}

/// Marks a group as one whose members the restore has deleted, so that its retention time starts again when it is next loaded.
/// Otherwise the offsets in an old backup would expire within an hour, and their consumers would jump to the end.
fn restart_retention(value: &Bytes, _: PartitionId, _: &dyn Offsets) -> Option<Bytes> {
    let mut row = GroupRow::decode(value.clone()).ok()?;
    row.member_parts = row.member_parts.max(1);
    Some(row.encode_to_vec().into())
}

/// Without this conversion, consumers would find their offsets out of range, jump to the end and skip records.
fn convert_offset(value: &Bytes, _: PartitionId, offsets: &dyn Offsets) -> Option<Bytes> {
    let mut row = OffsetRow::decode(value.clone()).ok()?;
    let offset = u64::try_from(row.offset).ok()?;
    // If only hidden records have moved, the topic still ends before the gap.
    let stays = offsets.gap(row.partition).is_some_and(|gap| gap.start.0 == offset);
    let position = if stays { offset } else { offsets.position(row.partition, offset) };
    row.offset = i64::try_from(position).ok()?;
    Some(row.encode_to_vec().into())
}

#[cfg(test)]
mod tests {
    use fleetline_devices::Condition;

    use super::*;

    #[test]
    fn the_stored_forms_match_their_samples() {
        let group = GroupRow {
            protocol_type: "consumer".into(),
            generation: 2,
            member_parts: 1,
            updated_ms: 9,
            owner: "o".into(),
            retention_ms: 0,
        };
        let member = MemberRow {
            id: "m".into(),
            instance_id: Some("i".into()),
            client_id: "c".into(),
            client_host: "h".into(),
            session_timeout_ms: 5,
            rebalance_timeout_ms: 6,
            protocols: vec![ProtocolRow { name: "p".into(), metadata: "x".into() }],
            assignment: "y".into(),
        };
        let members =
            MembersRow { members: vec![member], protocol: "p".into(), leader: "m".into(), is_stable: true };
        let offset = OffsetRow { partition: 1, offset: 7, metadata: "z".into() };
        let (prefix, always) = (key_prefix("app"), Condition::upsert);
        let written = [
            GROUPS.operation("app", always(), Some(&group)),
            MEMBERS.operation(&format!("{prefix}00"), always(), Some(&Bytes::from(members.encode_to_vec()))),
            OFFSETS.operation(&format!("{prefix}devices/1"), always(), Some(&offset)),
            COUNTS.operation("groups", always(), Some(&1)),
            GROUPS.operation("app-5", always(), Some(&GroupRow { retention_ms: 8, ..group })),
        ];
        let written: Vec<_> = written.iter().map(|put| (put.name.as_str(), &put.value[..])).collect();
        // `fleetline_runtime` writes that document, and pins the same bytes.
        let is_own =
            |(name, _): &&(&str, &str)| !name.starts_with(fleetline_runtime::visible_start::DOCUMENT.prefix);
        let samples: Vec<_> =
            samples::DOCUMENTS.iter().filter(is_own).map(|(name, value)| (*name, value.as_bytes())).collect();
        assert_eq!(written, samples);
    }
}

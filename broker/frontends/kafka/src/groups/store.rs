//! Loads and writes the documents of one group.
//!
//! Every write is a guarded bulk whose guard is a compare-and-set on the group's document.

use std::sync::Arc;

use bytes::Bytes;
use fleetline_devices::{Condition, GuardedBulk, Op, PutDocument, level_limits};
use fleetline_hub::devices::hub::{AskError, DeviceHub};
use fleetline_runtime::documents::Entry;
use fleetline_types::PartitionId;
use prost::Message;

use super::documents::{COUNTS, GROUPS, GroupRow, MEMBERS, MembersRow, OFFSETS, key_prefix};

/// The most groups that one partition stores.
pub(crate) const GROUPS_PER_PARTITION_MAX: u64 = 10_000;
/// How long a group without members is kept after its last commit or its last member, unless a commit asks for longer.
const RETENTION_MS: u64 = 7 * 24 * 60 * 60 * 1000;
/// The key of the only document in [`COUNTS`].
const COUNT_KEY: &str = "groups";
/// The changes that fit into one bulk beside the guard.
const CHANGES_MAX: usize = level_limits::BULK_MAX - 1;

/// A group's documents, as its coordinator last read or wrote them.
pub(super) struct Store {
    devices: Arc<dyn DeviceHub>,
    partition: PartitionId,
    group: String,
    /// The version of the group's document, or 0 if the group isn't stored.
    version: u64,
    row: GroupRow,
}

impl Store {
    /// Reads a group and its members. After a restore, the members are missing.
    pub(super) async fn load(
        devices: Arc<dyn DeviceHub>,
        partition: PartitionId,
        group: String,
    ) -> Result<(Store, MembersRow), AskError> {
        let stored = GROUPS.get(&*devices, partition, &group).await?;
        let row = stored.value.unwrap_or_default();
        let mut members = MembersRow::default();
        if row.member_parts > 0 {
            let parts = MEMBERS.scan(&*devices, partition, &key_prefix(&group)).all().await?;
            let parts: Vec<&[u8]> = parts.iter().map(|part| &part.value[..]).collect();
            // Parts of different writes are read only if `stored` is out of date, and then the next write fails.
            members = MembersRow::decode(parts.concat().as_slice()).unwrap_or_default();
        }
        Ok((Store { devices, partition, group, version: stored.version, row }, members))
    }

    pub(super) fn exists(&self) -> bool {
        self.version != 0
    }

    pub(super) fn row(&self) -> &GroupRow {
        &self.row
    }

    pub(super) fn has_expired(&self) -> bool {
        is_unused(&self.row, self.devices.now_ms())
    }

    /// Counts this group before it is first written. Returns false if the partition has too many groups.
    ///
    /// Deleting a group doesn't lower the count. Instead, the groups are counted again when the count reaches the limit.
    pub(super) async fn reserve(&self) -> Result<bool, AskError> {
        let devices = &*self.devices;
        let increment = |count: Option<&u64>| Ok::<_, AskError>(Some(count.copied().unwrap_or(0) + 1));
        let counted = COUNTS.update(devices, self.partition, COUNT_KEY, increment).await?;
        if counted.before.unwrap_or(0) < GROUPS_PER_PARTITION_MAX {
            return Ok(true);
        }
        let count = groups(devices, self.partition).await?.len() as u64 + 1;
        COUNTS.upsert(devices, self.partition, COUNT_KEY, &count).await?;
        Ok(count <= GROUPS_PER_PARTITION_MAX)
    }

    /// Gives the group to a policy. A new group stores its owner with its first write.
    pub(super) async fn set_owner(&mut self, policy: &str) -> Result<(), AskError> {
        if self.row.owner == policy {
            return Ok(());
        }
        policy.clone_into(&mut self.row.owner);
        if self.exists() { self.write(Some(self.row.clone()), Vec::new()).await } else { Ok(()) }
    }

    /// Sets the retention time of an OffsetCommit, which the next write stores. A negative time means that it has none.
    pub(super) fn set_retention(&mut self, retention_ms: i64) {
        if let Ok(retention_ms) = u64::try_from(retention_ms) {
            self.row.retention_ms = retention_ms;
        }
    }

    /// Replaces the generation and the members in one log entry.
    pub(super) async fn write_members(
        &mut self,
        protocol_type: &str,
        generation: i32,
        members: &MembersRow,
    ) -> Result<(), AskError> {
        let encoded = if members.members.is_empty() { Bytes::new() } else { members.encode_to_vec().into() };
        let parts: Vec<Bytes> =
            encoded.chunks(level_limits::DOCUMENT_BYTES_MAX).map(|part| encoded.slice_ref(part)).collect();
        let changes = self.part_changes(&parts);
        let row = GroupRow {
            protocol_type: protocol_type.to_owned(),
            generation,
            member_parts: parts.len() as u32,
            updated_ms: self.devices.now_ms(),
            ..self.row.clone()
        };
        self.write(Some(row), changes).await
    }

    /// Writes or deletes offsets. A long list takes several log entries, so a failure can leave it partly applied.
    pub(super) async fn write_offsets(&mut self, changes: Vec<PutDocument>) -> Result<(), AskError> {
        for changes in changes.chunks(CHANGES_MAX) {
            let row = GroupRow { updated_ms: self.devices.now_ms(), ..self.row.clone() };
            self.write(Some(row), changes.to_vec()).await?;
        }
        Ok(())
    }

    /// Deletes the offsets, and then the group. An interrupted deletion leaves the group, so it can be repeated.
    pub(super) async fn delete(&mut self) -> Result<(), AskError> {
        let offsets = OFFSETS.scan(&*self.devices, self.partition, &key_prefix(&self.group)).all().await?;
        for offsets in offsets.chunks(CHANGES_MAX) {
            let deletions: Vec<PutDocument> = offsets
                .iter()
                .map(|offset| OFFSETS.operation(&offset.key, Condition::upsert(), None))
                .collect();
            self.write(Some(self.row.clone()), deletions).await?;
        }
        let deletions = self.part_changes(&[]);
        self.write(None, deletions).await
    }

    /// The changes that write these parts of the members, and delete the parts after them.
    fn part_changes(&self, parts: &[Bytes]) -> Vec<PutDocument> {
        let prefix = key_prefix(&self.group);
        let change = |index: usize| {
            MEMBERS.operation(&format!("{prefix}{index:02}"), Condition::upsert(), parts.get(index))
        };
        (0..parts.len().max(self.row.member_parts as usize)).map(change).collect()
    }

    /// The number of new documents that must fit, so that `row` isn't stored with only some parts of its members.
    fn room_for_members(&self, row: &GroupRow) -> u32 {
        let new_parts = row.member_parts.saturating_sub(self.row.member_parts);
        if new_parts == 0 {
            return 0;
        }
        new_parts + u32::from(!self.exists())
    }

    async fn write(&mut self, row: Option<GroupRow>, changes: Vec<PutDocument>) -> Result<(), AskError> {
        let condition = if self.exists() { Condition::tag(self.version) } else { Condition::absent() };
        let guard = Op::PutDocument(GROUPS.operation(&self.group, condition, row.as_ref()));
        let bulk = GuardedBulk::new(guard, changes.into_iter().map(Op::PutDocument));
        let new_documents = row.as_ref().map_or(0, |row| self.room_for_members(row));
        let bulk = GuardedBulk { new_documents, ..bulk };
        let replies = self.devices.change(self.partition, Op::GuardedBulk(bulk)).await?.replies;
        self.version = replies.first().map_or(0, |guard| guard.number);
        self.row = row.unwrap_or_default();
        match replies.into_iter().find_map(|reply| reply.error) {
            Some(error) => Err(AskError::Refused(error)),
            None => Ok(()),
        }
    }
}

/// All groups of a partition.
pub(super) async fn groups(
    devices: &dyn DeviceHub,
    partition: PartitionId,
) -> Result<Vec<Entry<GroupRow>>, AskError> {
    GROUPS.scan(devices, partition, "").all().await
}

/// The groups that haven't been written for the retention time. Some of them may still have members.
///
/// This doesn't wake an idle partition that has never had a group, because the count is read without a quorum.
pub(super) async fn unused_groups(
    devices: &dyn DeviceHub,
    partition: PartitionId,
) -> Result<Vec<String>, AskError> {
    if COUNTS.get_unconfirmed(devices, partition, COUNT_KEY).await?.value.is_none() {
        return Ok(Vec::new());
    }
    let groups = groups(devices, partition).await?;
    let now_ms = devices.now_ms();
    Ok(groups.into_iter().filter(|group| is_unused(&group.value, now_ms)).map(|group| group.key).collect())
}

fn is_unused(row: &GroupRow, now_ms: u64) -> bool {
    now_ms.saturating_sub(row.updated_ms) >= RETENTION_MS.max(row.retention_ms)
}

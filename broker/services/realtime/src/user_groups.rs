//! The stored groups of users, which outlive their connections: one document for each user.
//!
//! The document is in the partition of the key `hub/user`, and is changed with compare-and-set. As in Azure, only a
//! user's newest groups are kept ([`USER_GROUPS_MAX`]). Fewer are kept if their names are long, because a document has
//! a size limit.

use std::sync::Arc;
use std::time::Duration;

use data_encoding::HEXLOWER;
use fleetline_hub::devices::hub::{AskError, DeviceHub};
use fleetline_realtime_protocol::limits::{USER_GROUP_TTL_SECS_DEFAULT, USER_GROUPS_MAX};
use fleetline_runtime::{Codec, Table};
use fleetline_types::PartitionId;
use prost::Message;
use ring::digest::{SHA256, digest};

use crate::key::Key;

/// The groups of users, by `hub/user`.
pub(crate) const BY_NAME: Table<Memberships> = Table::new("rt/u/", Codec::protobuf()).ignoring_undecodable();
/// The groups of users whose IDs are too long for a document's name, by `hub/` and the SHA-256 hash of the ID.
pub(crate) const BY_HASH: Table<Memberships> = Table::new("rt/h/", Codec::protobuf()).ignoring_undecodable();
/// Bytes of a document's name, as the devices' crate has it.
const NAME_MAX: usize = fleetline_devices::level_limits::DOCUMENT_NAME_MAX;
/// Bytes that a user's groups take at most: a little less than a document may have.
const BYTES_MAX: usize = fleetline_devices::level_limits::DOCUMENT_BYTES_MAX - 1_024;

/// The groups of a user, the newest last.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Memberships {
    #[prost(message, repeated, tag = "1")]
    pub(crate) groups: Vec<Membership>,
}

/// One group.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Membership {
    #[prost(string, tag = "1")]
    pub(crate) group: String,
    /// Wall time in milliseconds.
    #[prost(uint64, tag = "2")]
    pub(crate) until_ms: u64,
}

impl Memberships {
    fn put(&mut self, group: &str, until_ms: u64) {
        self.groups.retain(|membership| membership.group != group);
        self.groups.push(Membership { group: group.to_owned(), until_ms });
        while self.groups.len() > USER_GROUPS_MAX || self.encoded_len() > BYTES_MAX {
            self.groups.remove(0);
        }
    }

    fn drop_ended(&mut self, now_ms: u64) {
        self.groups.retain(|membership| membership.until_ms > now_ms);
    }

    /// Whether the user is in the group.
    pub(crate) fn has(&self, group: &str) -> bool {
        self.groups.iter().any(|membership| membership.group == group)
    }
}

/// A change of a user's groups.
#[derive(Clone, Debug)]
pub(crate) enum MembershipChange<'a> {
    Put { group: &'a str, until_ms: u64 },
    Remove { group: &'a str },
    RemoveAll,
}

/// Reads and changes users' groups.
pub(crate) struct Store {
    devices: Arc<dyn DeviceHub>,
}

impl Store {
    pub(crate) fn new(devices: Arc<dyn DeviceHub>) -> Store {
        Store { devices }
    }

    /// Until when a user is in a group that is put into it now (wall time in milliseconds).
    pub(crate) fn until(&self, ttl: Option<Duration>) -> u64 {
        let default = Duration::from_secs(USER_GROUP_TTL_SECS_DEFAULT);
        match ttl {
            Some(Duration::ZERO) => u64::MAX,
            // Members of a group stay for a year at the most.
            ttl => {
                let ttl = ttl.unwrap_or(default).min(default);
                self.devices.now_ms().saturating_add(ttl.as_millis() as u64)
            }
        }
    }

    /// The groups of a user that haven't ended.
    pub(crate) async fn read(&self, hub: &str, user: &str) -> Result<Memberships, AskError> {
        let (table, key) = locate(hub, user);
        let stored = table.get(self.devices.as_ref(), self.partition(hub, user), &key).await?;
        Ok(self.unexpired(stored.value))
    }

    /// Changes a user's groups, and returns the previous groups.
    pub(crate) async fn change(
        &self,
        hub: &str,
        user: &str,
        change: MembershipChange<'_>,
    ) -> Result<Memberships, AskError> {
        let apply = |before: Option<&Memberships>| {
            let mut after = self.unexpired(before.cloned());
            match &change {
                MembershipChange::Put { group, until_ms } => after.put(group, *until_ms),
                MembershipChange::Remove { group } => after.groups.retain(|one| one.group != *group),
                MembershipChange::RemoveAll => after.groups.clear(),
            }
            Ok::<_, AskError>((!after.groups.is_empty()).then_some(after))
        };
        let (table, key) = locate(hub, user);
        let updated = table.update(self.devices.as_ref(), self.partition(hub, user), &key, apply).await?;
        Ok(self.unexpired(updated.before))
    }

    fn partition(&self, hub: &str, user: &str) -> PartitionId {
        Key::user(hub, user).partition(self.devices.partitions())
    }

    fn unexpired(&self, stored: Option<Memberships>) -> Memberships {
        let mut memberships = stored.unwrap_or_default();
        memberships.drop_ended(self.devices.now_ms());
        memberships
    }
}

/// The table and the key of a user's document.
fn locate(hub: &str, user: &str) -> (Table<Memberships>, String) {
    let key = format!("{hub}/{user}");
    if BY_NAME.name(&key).len() <= NAME_MAX {
        return (BY_NAME, key);
    }
    let digest = digest(&SHA256, user.as_bytes());
    let hex = HEXLOWER.encode(digest.as_ref());
    (BY_HASH, format!("{hub}/{hex}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_are_kept() {
        let mut memberships = Memberships::default();
        for number in 0..USER_GROUPS_MAX + 3 {
            memberships.put(&number.to_string(), 10);
        }
        assert_eq!(memberships.groups.len(), USER_GROUPS_MAX);
        assert!(!memberships.has("2") && memberships.has("3"));
        memberships.put("3", 20);
        memberships.put("new", 20);
        assert!(memberships.has("3") && !memberships.has("4"));
        memberships.drop_ended(10);
        assert_eq!(memberships.groups.len(), 2);
    }

    #[test]
    fn long_names_fit() {
        let mut memberships = Memberships::default();
        for number in 0..90 {
            memberships.put(&format!("{number}{}", "é".repeat(1_000)), 10);
        }
        assert!(memberships.encoded_len() <= BYTES_MAX && memberships.groups.len() > 20);
        let name = |hub, user: &str| {
            let (table, key) = locate(hub, user);
            table.name(&key)
        };
        assert!(name("chat", &"é".repeat(1_024)).len() <= NAME_MAX);
        assert_eq!(name("chat", "alice"), "rt/u/chat/alice");
    }
}

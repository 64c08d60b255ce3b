//! Applies the changes of users' groups that this node has missed (P36).
//!
//! A change is written to the user's document, and then sent to the reachable nodes (`groups.rs`). A node that the directory
//! leaves out must register all its keys again (`key_registration.rs`). After each such registration, this task compares the connections
//! of the partition's users with their documents.
//!
//! Invariant: a connection that has left a group of its user by itself stays out (P21).
//!
//! Not here: memberships that aren't stored, because they last only as long as the user's present connections.

use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::devices::hub::AskError;
use fleetline_types::PartitionId;
use futures::{StreamExt, TryStreamExt, stream};

use crate::key::Key;
use crate::key_registration::Interest;
use crate::member::Member;
use crate::presence::Presence;
use crate::registry::{Cause, Leave, Registry};
use crate::user_groups::{Membership, Memberships, Store};

/// The documents of one partition that are read at the same time.
const READS_AT_ONCE: usize = 32;
/// The delay before a partition that didn't answer is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The end of a membership that isn't stored (see [`Store::until`]).
const NOT_STORED: u64 = u64::MAX;

/// Compares this node's connections with the stored groups of their users.
pub(crate) struct GroupRepair {
    pub(crate) registry: Arc<Registry>,
    pub(crate) interest: Arc<Interest>,
    pub(crate) presence: Arc<Presence>,
    pub(crate) memberships: Arc<Store>,
}

impl GroupRepair {
    /// Runs until it is dropped.
    pub(crate) async fn run(&self) {
        loop {
            let partitions = self.interest.take_rejoined().await;
            let repairs: Vec<_> =
                partitions.into_iter().map(|partition| self.repair_partition(partition)).collect();
            futures::future::join_all(repairs).await;
        }
    }

    async fn repair_partition(&self, partition: PartitionId) {
        let mut users = self.registry.keys(partition);
        users.retain(Key::is_user);
        let repairs = stream::iter(users).map(|user| self.repair_user(user)).buffer_unordered(READS_AT_ONCE);
        if let Err(error) = repairs.try_collect::<()>().await {
            tracing::debug!(%partition, %error, "the groups of users can't be checked now");
            tokio::time::sleep(RETRY_DELAY).await;
            self.interest.mark_rejoined(partition);
        }
    }

    /// A change can arrive while the document is read. So after any repair the document is read again, until they agree.
    async fn repair_user(&self, user: Key) -> Result<(), AskError> {
        loop {
            let Some(members) = self.registry.members(&user).map(|set| set.all()) else { return Ok(()) };
            let held: Vec<_> = members.iter().map(|member| stored_groups_of(member)).collect();
            let stored = self.memberships.read(user.hub_name(), user.name()).await?;
            let mut is_changed = false;
            for (member, held) in members.iter().zip(&held) {
                is_changed |= self.repair_member(member, held, &stored);
            }
            if !is_changed {
                return Ok(());
            }
        }
    }

    /// Returns whether it has changed a membership. `held` was taken before `stored` was read.
    fn repair_member(&self, member: &Arc<Member>, held: &[Key], stored: &Memberships) -> bool {
        let mut is_changed = false;
        // A group that the document has dropped for lack of room still counts for open connections.
        if !member.places.lock().exceeds_document {
            for key in held.iter().filter(|key| !stored.has(key.name())) {
                self.presence.take_out(member, key, Leave::User);
                is_changed = true;
            }
        }
        for Membership { group, until_ms } in &stored.groups {
            let key = Key::group(member.hub.as_str(), group);
            // A group that it has lost during the read was removed by a later change.
            let is_outdated = held.contains(&key) && !member.is_in(&key);
            if !is_outdated && lacks(member, &key, *until_ms) {
                is_changed |= self.presence.join(member, &key, Cause::User { until: *until_ms }).is_ok();
            }
        }
        is_changed
    }
}

/// The groups that a connection is in because of a stored membership of its user.
fn stored_groups_of(member: &Member) -> Vec<Key> {
    let places = member.places.lock();
    let stored =
        places.sets.iter().filter(|place| place.by_user_until.is_some_and(|until| until != NOT_STORED));
    stored.map(|place| place.key.clone()).collect()
}

/// Whether a connection has neither this membership of its user, nor has left it.
fn lacks(member: &Member, key: &Key, until: u64) -> bool {
    let places = member.places.lock();
    let known = places.sets.iter().find(|place| place.key == *key).and_then(|place| place.by_user_until);
    let has_left = places.left.as_ref().is_some_and(|left| left.has(key, until) || left.has(key, NOT_STORED));
    !has_left && known != Some(until) && known != Some(NOT_STORED)
}

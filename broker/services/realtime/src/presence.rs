//! Adds this node's connections to their hub, their user's set and their groups, and removes them.
//!
//! Each change is made in the registry. The directory is updated when a key gets its first member here or loses its
//! last member. A connection does this for itself (`connection.rs`), and `groups.rs` does it on request.
//!
//! Invariant: once [`Presence::join_hub`] or [`Presence::ensure`] has returned, publishers find the member.
//!
//! Not here: the stored groups of a user (`user_groups.rs`), and members on other nodes (`lookup.rs`).

use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::devices::hub::DeviceHub;
use futures::future::join_all;

use crate::key::Key;
use crate::key_registration::Interest;
use crate::lookup::Lookup;
use crate::member::Member;
use crate::membership_expiry::Endings;
use crate::registry::{Cause, JoinError, Leave, Registry};
use crate::user_groups::{Memberships, Store};

/// The connection could not join its hub, or a group: directories don't answer, or there are too many.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct JoinFailed(pub(crate) String);

/// Joins and leaves of this node's members.
pub(crate) struct Presence {
    registry: Arc<Registry>,
    interest: Arc<Interest>,
    lookup: Arc<Lookup>,
    memberships: Arc<Store>,
    /// The wall clock, by which memberships end.
    devices: Arc<dyn DeviceHub>,
    endings: Endings,
    join_wait: Duration,
}

impl Presence {
    /// `join_wait` is how long directories may take to learn of a member.
    pub(crate) fn new(
        registry: Arc<Registry>,
        interest: Arc<Interest>,
        lookup: Arc<Lookup>,
        memberships: Arc<Store>,
        devices: Arc<dyn DeviceHub>,
        join_wait: Duration,
    ) -> Presence {
        let endings = Endings::default();
        Presence { registry, interest, lookup, memberships, devices, endings, join_wait }
    }

    /// Puts a connection whose handshake is good into its hub, and into its user's groups.
    pub(crate) async fn join_hub(&self, member: &Arc<Member>) -> Result<(), JoinFailed> {
        let mut keys = vec![member.hub_key()];
        keys.extend(member.user_key());
        for key in &keys {
            let joined = self.join(member, key, Cause::Own);
            joined.map_err(|error| JoinFailed(format!("the connection can't join its hub: {error}")))?;
        }
        self.ensure(&keys).await?;
        let Some(user) = &member.client.user else { return Ok(()) };
        // A group that the user is put into from now on finds the connection by its user.
        let memberships = self.memberships_of(member, user).await?;
        let mut groups = Vec::new();
        for membership in memberships.groups {
            let key = Key::group(member.hub.as_str(), &membership.group);
            let cause = Cause::User { until: membership.until_ms };
            match self.join(member, &key, cause) {
                Ok(()) => groups.push((key, membership.group)),
                Err(error) => tracing::debug!(?error, ?key, "a connection is not in a group of its user"),
            }
        }
        if groups.is_empty() {
            return Ok(());
        }
        let keys: Vec<Key> = groups.iter().map(|(key, _)| key.clone()).collect();
        self.ensure(&keys).await?;
        // A removal between the read and the join didn't find the connection in the group, so read again.
        let now = self.memberships_of(member, user).await?;
        for (key, _) in groups.iter().filter(|(_, group)| !now.has(group)) {
            self.take_out(member, key, Leave::User);
        }
        Ok(())
    }

    async fn memberships_of(&self, member: &Member, user: &str) -> Result<Memberships, JoinFailed> {
        self.memberships.read(member.hub.as_str(), user).await.map_err(|error| {
            tracing::debug!(%error, hub = member.hub.as_str(), "groups of a user can't be read");
            JoinFailed("the user's groups can't be read now, try again".to_owned())
        })
    }

    /// Adds a member to a set, here.
    pub(crate) fn join(&self, member: &Arc<Member>, key: &Key, cause: Cause) -> Result<(), JoinError> {
        if let Cause::User { until } = cause {
            self.endings.watch(member, key, until, self.devices.now_ms());
        }
        if self.registry.join(member, key.clone(), cause)? {
            self.interest.on_change(key.clone());
        }
        Ok(())
    }

    /// Waits until the directories know that these keys have members here.
    pub(crate) async fn ensure(&self, keys: &[Key]) -> Result<(), JoinFailed> {
        let known = join_all(keys.iter().map(|key| self.interest.ensure(key, self.join_wait))).await;
        if known.into_iter().all(|known| known.is_ok()) {
            Ok(())
        } else {
            Err(JoinFailed("the hub's directory doesn't answer now, try again".to_owned()))
        }
    }

    /// Removes a member from a set, or removes one of its reasons for being in the set.
    pub(crate) fn take_out(&self, member: &Member, key: &Key, which: Leave) {
        if let Some(gone) = self.registry.leave(member, key, which) {
            self.interest.on_change(gone);
        }
    }

    /// Takes a connection out of everything; does nothing the second time.
    pub(crate) fn leave(&self, member: &Member) {
        let Some(gone) = self.registry.remove(member) else { return };
        for key in gone {
            self.interest.on_change(key);
        }
        self.lookup.on_left(&member.id);
    }

    /// Remembers that a connection has closed, so that its client isn't taken for a new client.
    pub(crate) fn bury(&self, member: &Member) {
        self.lookup.bury(&member.id);
    }

    /// Lets the next poll of a buried connection end normally.
    pub(crate) fn expect_last_poll(&self, member: &Member) {
        self.lookup.closed().expect_last_poll(member.id.as_str());
    }

    /// Ends expired memberships, and checks `members` for memberships that expire soon.
    pub(crate) fn end_memberships(&self, members: &[Arc<Member>]) {
        let now = self.devices.now_ms();
        for member in members {
            self.endings.watch_all(member, now);
        }
        for (member, key) in self.endings.take(now) {
            self.take_out(&member, &key, Leave::UserUntil(now));
        }
    }
}

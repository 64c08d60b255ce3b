//! Which consumer group a function reads with.
//!
//! Members of a group divide its partitions and share its checkpoints, so two functions in one group would skip each
//! other's records. A function therefore has two possible group names:
//!
//! ```text
//! plain     the `consumerGroup` of its binding, or `$fn-APP-FUNCTION`
//! private   `$fn-APP/FUNCTION/` followed by the plain name
//! ```
//!
//! It uses the plain name while no other function does, so operators find its lag under the name that they chose.
//!
//! - A function that is deployed with a name that is ambiguous, in use or `$Default` starts in its private group
//!   (`deploy/consumer_groups.rs` decides that, and the app's manifest records it).
//! - Any other function moves there when it turns out to share its name, and takes the plain group's checkpoints along.
//!   This is how apps that were stored without private groups carry over.
//!
//! Invariant: a function never commits the same record in both groups. A run of the private group claims its partition
//! and then fences the plain group. A run of the plain group claims its partition and then looks for a private claim.
//! Whichever comes second notices the other.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use fleetline_hub::stream::HubError;
use fleetline_types::{MemberId, Offset, PartitionId};

use super::StreamFunction;
use crate::config::spec::{FunctionSpec, Trigger};
use crate::ids::sha256_hex;

/// The prefix of the client names of functions' members.
pub(super) const MEMBER_PREFIX: &str = "functions@";
/// A longer plain name is hashed, so that the private name stays within the 256 bytes of a group name.
const SPELLED_BYTES_MAX: usize = 64;
/// The member of a claim that only fences. No real member has this id.
pub(super) const NO_MEMBER: MemberId = MemberId(0);

/// The plain group of a function whose binding names none.
pub(crate) fn group_of(app: &str, function: &str) -> String {
    format!("$fn-{app}-{function}")
}

/// The prefix of the names of a function's private groups.
pub(crate) fn private_prefix(app: &str, function: &str) -> String {
    format!("$fn-{app}/{function}/")
}

/// Whether the hub may have generated this group name for a function of the app. Another app can have the same plain name.
pub(crate) fn is_group_of_app(app: &str, group: &str) -> bool {
    let is_plain = group.starts_with(&group_of(app, "")) && !group.contains('/');
    is_plain || group.starts_with(&format!("$fn-{app}/"))
}

/// The two group names of a function.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct GroupNames {
    pub(crate) plain: String,
    pub(crate) private: String,
    /// The binding has a `consumerGroup`.
    pub(crate) is_named: bool,
}

impl GroupNames {
    /// `None` when the function doesn't read the stream. A disabled function has names too.
    pub(crate) fn of(app: &str, spec: &FunctionSpec) -> Option<GroupNames> {
        let Ok(Trigger::Stream(trigger)) = &spec.trigger else { return None };
        Some(GroupNames::new(app, &spec.name, trigger.group.as_deref()))
    }

    /// The names of a function whose binding has this `consumerGroup`.
    pub(crate) fn new(app: &str, function: &str, named: Option<&str>) -> GroupNames {
        let plain = named.map_or_else(|| group_of(app, function), str::to_owned);
        let suffix =
            if plain.len() > SPELLED_BYTES_MAX { sha256_hex(plain.as_bytes()) } else { plain.clone() };
        let private = private_prefix(app, function) + &suffix;
        GroupNames { plain, private, is_named: named.is_some() }
    }

    /// Identifies the trigger among those of all versions of its app, if it reads the named stream `stream`.
    pub(crate) fn on_stream(&self, stream: &str) -> String {
        format!("{stream}/{}", self.private)
    }

    /// Whether the binding names the group that templates and client libraries use by default.
    pub(crate) fn is_default(&self) -> bool {
        self.plain.eq_ignore_ascii_case("$Default")
    }
}

impl StreamFunction {
    /// The same function in its private group, if it has to move there now.
    pub(super) fn moved(&self) -> Option<Arc<StreamFunction>> {
        let moves = self.group == self.names.plain && self.must_move();
        moves.then(|| Arc::new(StreamFunction { group: self.names.private.clone(), ..self.clone() }))
    }

    fn must_move(&self) -> bool {
        self.has_moved.load(Ordering::Relaxed)
            || self.names.is_default()
            || self.core.plain_groups.is_shared(&self.names.plain)
    }

    /// Whether a run that has just claimed `partition` must give it up, because the function has left this group.
    pub(super) async fn has_left_group(&self, partition: PartitionId) -> Result<bool, HubError> {
        if self.group != self.names.plain {
            return Ok(false);
        }
        let private = self.core.hub.checkpoint_read(partition, &self.names.private).await?;
        if private.epoch > 0 || private.next.is_some() {
            self.has_moved.store(true, Ordering::Relaxed);
        }
        Ok(self.must_move())
    }

    /// For a function that has moved: ends its commits to the plain group in `partition`, and returns that checkpoint.
    pub(super) async fn inherit(&self, partition: PartitionId) -> Result<Option<Offset>, HubError> {
        let hub = &self.core.hub;
        let plain = &self.names.plain;
        if self.group == *plain || self.app.private_groups.contains(&self.group) {
            return Ok(None);
        }
        let found = hub.checkpoint_read(partition, plain).await?;
        // A fence would also stop a client that reads with the same group name.
        if found.member == NO_MEMBER || self.plain_group_has_clients().await? {
            return Ok(found.next);
        }
        Ok(hub.claim(partition, plain, NO_MEMBER, found.epoch.saturating_add(1)).await?.next)
    }

    async fn plain_group_has_clients(&self) -> Result<bool, HubError> {
        match self.core.hub.group_describe(&self.coordinated(&self.names.plain)).await {
            Ok(group) => Ok(group.members.iter().any(|(_, name, _)| !name.starts_with(MEMBER_PREFIX))),
            Err(HubError::NotFound(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }
}

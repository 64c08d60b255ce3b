//! Invariants that are checked during the run. The first violation ends the run.
//!
//! - Each term has at most one leader, and each node votes for one candidate per term ([`peers`]).
//! - An acknowledged vote or entry is on disk when it is acknowledged ([`peers`]), and after every start. Otherwise the
//!   replica must detect its loss, and must not vote until it has caught up ([`log`]).
//! - All replicas apply the same entries in the same order with the same replies, also during a replay after a start.
//!   No replica applies an entry that isn't on its disk ([`machine`]).
//! - Indexes and counts agree with the twins and job results ([`fleet`]).
//!
//! Not here: the guarantees to clients (`account.rs`, `journal.rs`, `devices/check.rs`).

pub(crate) mod fleet;
pub(crate) mod log;
pub(crate) mod machine;
pub(crate) mod peers;

use std::collections::BTreeMap;

use fleetline_types::{GroupId, LogId, NodeId};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::fault_record::Done;

/// The invariant checker of a run.
#[derive(Debug, Default)]
pub(crate) struct Watch {
    seen: Mutex<Seen>,
    violation_found: Notify,
    /// The node that has just made several changes that must be durable atomically, until a fault uses that.
    vulnerable_node: Mutex<Option<NodeId>>,
    vulnerable_changed: Notify,
    /// The injected faults, in order.
    faults: Mutex<Vec<Done>>,
}

#[derive(Debug, Default)]
struct Seen {
    violation: Option<String>,
    /// Why a node has refused a snapshot after it had accepted its transfer.
    refused_transfer: Option<String>,
    leaders: BTreeMap<(GroupId, u64), NodeId>,
    votes: BTreeMap<(GroupId, u64, NodeId), NodeId>,
    /// The entry at an index when it was first applied: its id, and a hash of content and answer.
    applied: BTreeMap<(GroupId, u64), (LogId, u64)>,
}

impl Watch {
    /// Reports a violation. Only the first violation is kept.
    pub(crate) fn fail(&self, what: String) {
        self.seen.lock().violation.get_or_insert(what);
        self.violation_found.notify_one();
    }

    /// The violation found so far, if any.
    pub(crate) fn violation(&self) -> Option<String> {
        self.seen.lock().violation.clone()
    }

    /// Waits for the first violation.
    pub(crate) async fn wait_for_violation(&self) -> String {
        loop {
            if let Some(found) = self.violation() {
                return found;
            }
            self.violation_found.notified().await;
        }
    }

    /// Records a fault that is injected now.
    pub(crate) fn record_fault(&self, fault: Done) {
        self.faults.lock().push(fault);
    }

    /// The faults so far.
    pub(crate) fn faults(&self) -> Vec<Done> {
        self.faults.lock().clone()
    }

    /// Why a node has refused a snapshot after it had accepted its transfer, if that has happened.
    pub(crate) fn refused_transfer(&self) -> Option<String> {
        self.seen.lock().refused_transfer.clone()
    }

    /// Marks a node as a good target for a crash, because it is making changes that must be atomic.
    fn mark_vulnerable(&self, node: NodeId) {
        *self.vulnerable_node.lock() = Some(node);
        self.vulnerable_changed.notify_one();
    }

    /// Waits until a node is marked as vulnerable, and clears the mark.
    pub(crate) async fn vulnerable_node(&self) -> NodeId {
        loop {
            if let Some(node) = self.vulnerable_node.lock().take() {
                return node;
            }
            self.vulnerable_changed.notified().await;
        }
    }

    /// Records that `leader` acts as the leader of a term.
    fn record_leader(&self, group: GroupId, term: u64, leader: NodeId) {
        let known = *self.seen.lock().leaders.entry((group, term)).or_insert(leader);
        if known != leader {
            self.fail(format!("P3: {known} and {leader} both lead group {group} in term {term}"));
        }
    }

    /// Records that `voter` has voted for `candidate`.
    fn record_vote(&self, group: GroupId, term: u64, voter: NodeId, candidate: NodeId) {
        let known = *self.seen.lock().votes.entry((group, term, voter)).or_insert(candidate);
        if known != candidate {
            self.fail(format!(
                "P3: {voter} votes for {known} and for {candidate} in term {term} of group {group}"
            ));
        }
    }

    /// Records that a replica has applied an entry.
    fn record_applied(&self, group: GroupId, node: NodeId, id: LogId, hash: u64) {
        let known = *self.seen.lock().applied.entry((group, id.index.0)).or_insert((id, hash));
        if known.0 != id {
            self.fail(format!(
                "P3: {node} applies entry {id} of group {group}, another replica had {}",
                known.0
            ));
        } else if known.1 != hash {
            self.fail(format!(
                "P3: {node} applies entry {id} of group {group} and its reply differs from that of another replica"
            ));
        }
    }
}

//! Which nodes have members of which keys. This is soft state on the leader of each key's partition.
//!
//! Each other node registers its keys with the leader (`key_registration.rs`): all keys once per term, and then numbered
//! changes. A node counts as interested in every key if it hasn't registered in this term, hasn't refreshed for too
//! long, or has restarted. So a new leader needs no handover, and misses no member while it learns.
//!
//! The leader's own members are in its registry. Nothing here survives a restart or a change of leader.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use fleetline_types::{NodeId, PartitionId, Term};
use parking_lot::Mutex;

use crate::peer_messages::InterestUpdate;

/// The registration of one node.
#[derive(Debug, Default)]
struct Registration {
    incarnation: u64,
    next_number: u64,
    is_complete: bool,
    expires_ms: u64,
    keys: HashSet<Box<str>>,
}

#[derive(Debug, Default)]
struct Shard {
    term: Term,
    nodes: BTreeMap<NodeId, Registration>,
}

impl Shard {
    /// Discards the registrations of earlier terms.
    fn enter(&mut self, term: Term) {
        if self.term != term {
            self.term = term;
            self.nodes.clear();
        }
    }
}

/// The result of an update.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Noted {
    Done,
    /// The update isn't the next in sequence, so the node must register all keys again.
    Again,
}

/// The directories that this node may keep: one per partition, used while it leads it.
pub(crate) struct Directory {
    shards: Vec<Mutex<Shard>>,
    expiry_ms: u64,
}

impl Directory {
    pub(crate) fn new(partitions: u32, expiry: Duration) -> Directory {
        let shards = (0..partitions.max(1)).map(|_| Mutex::default()).collect();
        Directory { shards, expiry_ms: u64::try_from(expiry.as_millis()).unwrap_or(u64::MAX) }
    }

    fn shard(&self, partition: PartitionId) -> &Mutex<Shard> {
        &self.shards[partition.0 as usize % self.shards.len()]
    }

    /// Applies a node's update. This node is the leader in `term`.
    pub(crate) fn note(&self, from: NodeId, term: Term, update: &InterestUpdate, now_ms: u64) -> Noted {
        let mut shard = self.shard(PartitionId(update.partition)).lock();
        shard.enter(term);
        let registration = shard.nodes.entry(from).or_default();
        if update.number == 0 {
            *registration = Registration { incarnation: update.incarnation, ..Registration::default() };
        } else if registration.incarnation != update.incarnation || registration.next_number != update.number
        {
            return Noted::Again;
        }
        registration.next_number = update.number + 1;
        registration.is_complete |= update.is_complete;
        registration.expires_ms = now_ms.saturating_add(self.expiry_ms);
        for key in &update.removed {
            registration.keys.remove(key.as_str());
        }
        registration.keys.extend(update.added.iter().map(|key| key.as_str().into()));
        Noted::Done
    }

    /// Removes a node's registration.
    pub(crate) fn forget(&self, from: NodeId, partition: PartitionId) {
        self.shard(partition).lock().nodes.remove(&from);
    }

    /// Whether a node may have members of a key, as the leader of `term` knows.
    pub(crate) fn may_have(
        &self,
        node: NodeId,
        partition: PartitionId,
        term: Term,
        key: &str,
        now_ms: u64,
    ) -> bool {
        let mut shard = self.shard(partition).lock();
        shard.enter(term);
        match shard.nodes.get(&node) {
            Some(registration) if registration.is_complete && registration.expires_ms > now_ms => {
                registration.keys.contains(key)
            }
            _ => true,
        }
    }

    /// Drops the registrations of disconnected nodes, which may have more keys when they return.
    pub(crate) fn keep_only(&self, alive: &[NodeId]) {
        for shard in &self.shards {
            shard.lock().nodes.retain(|node, _| alive.contains(node));
        }
    }

    /// The same for one partition.
    pub(crate) fn keep_only_in(&self, partition: PartitionId, alive: &[NodeId]) {
        self.shard(partition).lock().nodes.retain(|node, _| alive.contains(node));
    }

    /// Keys of all nodes.
    pub(crate) fn keys(&self) -> usize {
        let keys = |shard: &Mutex<Shard>| {
            shard.lock().nodes.values().map(|registration| registration.keys.len()).sum::<usize>()
        };
        self.shards.iter().map(keys).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const P: PartitionId = PartitionId(3);
    const N: NodeId = NodeId(2);

    fn update(number: u64, added: &[&str], removed: &[&str]) -> InterestUpdate {
        let own = |keys: &[&str]| keys.iter().map(|key| (*key).to_owned()).collect();
        let added = own(added);
        let removed = own(removed);
        InterestUpdate { partition: P.0, term: 5, incarnation: 9, number, is_complete: true, added, removed }
    }

    #[test]
    fn an_unregistered_node_may_have_everything() {
        let directory = Directory::new(4, Duration::from_millis(100));
        let may_have = |key, now| directory.may_have(N, P, Term(5), key, now);
        assert!(may_have("h/a", 0));
        let begin = InterestUpdate { is_complete: false, ..update(0, &["h/b"], &[]) };
        assert_eq!(directory.note(N, Term(5), &begin, 0), Noted::Done);
        assert!(may_have("h/a", 0), "the registration is incomplete");
        assert_eq!(directory.note(N, Term(5), &update(1, &["h/c"], &[]), 0), Noted::Done);
        assert!(!may_have("h/a", 0) && may_have("h/b", 0) && may_have("h/c", 0));
        assert_eq!(directory.note(N, Term(5), &update(2, &["h/a"], &["h/b"]), 50), Noted::Done);
        assert!(may_have("h/a", 149) && !may_have("h/b", 149));
        assert!(may_have("h/b", 150), "expired");
        assert_eq!(directory.keys(), 2);
    }

    #[test]
    fn holes_and_strangers_tell_again() {
        let directory = Directory::new(4, Duration::from_secs(1));
        assert_eq!(directory.note(N, Term(5), &update(1, &[], &[]), 0), Noted::Again);
        assert_eq!(directory.note(N, Term(5), &update(0, &[], &[]), 0), Noted::Done);
        assert_eq!(directory.note(N, Term(5), &update(2, &[], &[]), 0), Noted::Again);
        let other = InterestUpdate { incarnation: 10, ..update(1, &[], &[]) };
        assert_eq!(directory.note(N, Term(5), &other, 0), Noted::Again);
        assert_eq!(directory.note(N, Term(5), &update(1, &[], &[]), 0), Noted::Done);
    }

    #[test]
    fn terms_and_absences_forget() {
        let directory = Directory::new(4, Duration::from_secs(1));
        directory.note(N, Term(5), &update(0, &[], &[]), 0);
        assert!(!directory.may_have(N, P, Term(5), "h/a", 0));
        assert!(directory.may_have(N, P, Term(6), "h/a", 0));
        assert!(directory.may_have(N, P, Term(5), "h/a", 0), "the earlier registration is void");
        directory.note(N, Term(5), &update(0, &[], &[]), 0);
        directory.keep_only(&[NodeId(1)]);
        assert!(directory.may_have(N, P, Term(5), "h/a", 0));
        directory.note(N, Term(5), &update(0, &[], &[]), 0);
        directory.forget(N, P);
        assert!(directory.may_have(N, P, Term(5), "h/a", 0));
    }
}

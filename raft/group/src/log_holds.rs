//! Keeps retention from deleting log entries that a transfer, a backup or a slow follower still needs.
//!
//! [`Group::release`](crate::Group::release) asks how far it may go. Only the bytes stay: the stream is trimmed as usual.
//!
//! | Holder | Keeps | Until |
//! |---|---|---|
//! | A running transfer or backup | its entries, and all later ones | its [`LogHold`] is dropped |
//! | An interrupted transfer | the same, so that it can resume | [`TRANSFER_TIMEOUT`] after its last progress |
//! | A follower | the entries that it lacks | [`FOLLOWER_TIMEOUT`] after its last progress |
//!
//! Invariant: no hold counts while the disk is close to its reserve, so a hold never stops writes.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use fleetline_types::{LogIndex, NodeId};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::clock::real_now;

/// Long enough for the receiver's machine to restart.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(600);
/// Many times as long as an append may take.
const FOLLOWER_TIMEOUT: Duration = Duration::from_secs(120);

/// Keeps the log from an entry on, until it is dropped or the disk is nearly full.
#[derive(Debug)]
pub struct LogHold {
    _first: Arc<LogIndex>,
}

#[derive(Clone, Copy, Debug)]
struct Lease {
    first: LogIndex,
    until: Instant,
}

#[derive(Debug, Default)]
struct Holders {
    running: Vec<Weak<LogIndex>>,
    transfers: BTreeMap<NodeId, Lease>,
    followers: BTreeMap<NodeId, Lease>,
    /// Where the log would begin without holds.
    wanted: LogIndex,
    /// The size of the node's log when retention was last held back.
    log_bytes: Option<u64>,
}

/// The holds on one group's log.
#[derive(Debug, Default)]
pub struct LogHolds(Mutex<Holders>);

impl LogHolds {
    /// Keeps the entries from `first` on that the log still has.
    pub fn hold(&self, first: LogIndex) -> LogHold {
        let first = Arc::new(first);
        let mut holders = self.0.lock();
        holders.running.retain(|hold| hold.strong_count() > 0);
        holders.running.push(Arc::downgrade(&first));
        LogHold { _first: first }
    }

    /// Notes progress of a transfer to `node`, whose snapshot has the entries from `first` on.
    pub fn transfer_progressed(&self, node: NodeId, first: LogIndex) {
        self.0.lock().transfers.insert(node, Lease { first, until: real_now() + TRANSFER_TIMEOUT });
    }

    /// Notes that `node` has installed a snapshot, and needs the entries from `next` on.
    pub(crate) fn transfer_ended(&self, node: NodeId, next: LogIndex) {
        let mut holders = self.0.lock();
        holders.transfers.remove(&node);
        holders.followers.insert(node, Lease { first: next, until: real_now() + FOLLOWER_TIMEOUT });
    }

    /// Whether a transfer is running or may resume.
    pub(crate) fn has_transfers(&self) -> bool {
        self.0.lock().transfers.values().any(|lease| lease.until > real_now())
    }

    /// Notes that the connection to `node` has ended. The log isn't held for it, unless it was already catching up.
    pub fn peer_is_down(&self, node: NodeId) {
        let mut holders = self.0.lock();
        if holders.followers.get(&node).is_some_and(|lease| lease.first >= holders.wanted) {
            holders.followers.remove(&node);
        }
    }

    /// Notes where retention wants the log to begin, and how far the followers are.
    pub(crate) fn observe(&self, wanted: LogIndex, followers: &[(NodeId, Option<LogIndex>)]) {
        let now = real_now();
        let mut holders = self.0.lock();
        holders.wanted = wanted;
        holders.followers.retain(|node, _| followers.iter().any(|follower| follower.0 == *node));
        for follower in followers {
            let Some(first) = follower.1.map(LogIndex::next) else { continue };
            // The first sight of a follower shows no progress.
            let lease = holders.followers.entry(follower.0).or_insert(Lease { first, until: now });
            if first > lease.first {
                *lease = Lease { first, until: now + FOLLOWER_TIMEOUT };
            }
        }
    }

    /// Where the log would begin without holds.
    pub(crate) fn wanted(&self) -> LogIndex {
        self.0.lock().wanted
    }

    /// The first entry that is held. A follower that lacks entries before `retained` can't use the log, and holds none.
    pub(crate) fn first_held(&self, retained: LogIndex) -> Option<LogIndex> {
        let now = real_now();
        let mut holders = self.0.lock();
        holders.transfers.retain(|_, lease| lease.until > now);
        let running = holders.running.iter().filter_map(Weak::upgrade).map(|first| *first);
        let followers =
            holders.followers.values().filter(|lease| lease.until > now && lease.first >= retained);
        running.chain(holders.transfers.values().chain(followers).map(|lease| lease.first)).min()
    }

    /// How much the node's log has grown since the previous call. `None` says that retention isn't held back now.
    pub(crate) fn growth(&self, log_bytes: Option<u64>) -> u64 {
        let before = std::mem::replace(&mut self.0.lock().log_bytes, log_bytes);
        log_bytes.zip(before).map_or(0, |(now, before)| now.saturating_sub(before))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(2);

    fn see(holds: &LogHolds, wanted: u64, matched: u64) -> Option<u64> {
        holds.observe(LogIndex(wanted), &[(NODE, Some(LogIndex(matched)))]);
        holds.first_held(LogIndex(0)).map(|first| first.0)
    }

    #[tokio::test(start_paused = true)]
    async fn a_follower_holds_the_log_only_while_it_advances() {
        let holds = LogHolds::default();
        assert_eq!([see(&holds, 50, 10), see(&holds, 50, 10), see(&holds, 50, 20)], [None, None, Some(21)]);
        holds.peer_is_down(NODE);
        assert_eq!(see(&holds, 50, 20), Some(21), "a broken connection doesn't end its catching up");
        tokio::time::advance(FOLLOWER_TIMEOUT).await;
        assert_eq!([see(&holds, 50, 20), see(&holds, 50, 60)], [None, Some(61)]);
        holds.peer_is_down(NODE);
        assert_eq!(see(&holds, 90, 70), None, "it was up to date when it stopped");
    }

    #[tokio::test(start_paused = true)]
    async fn an_interrupted_transfer_holds_the_log_for_a_limited_time() {
        let holds = LogHolds::default();
        let running = holds.hold(LogIndex(5));
        holds.transfer_progressed(NODE, LogIndex(7));
        assert_eq!(holds.first_held(LogIndex(0)), Some(LogIndex(5)));
        drop(running);
        assert_eq!(holds.first_held(LogIndex(0)), Some(LogIndex(7)));
        tokio::time::advance(TRANSFER_TIMEOUT).await;
        assert_eq!(holds.first_held(LogIndex(0)), None);
    }
}

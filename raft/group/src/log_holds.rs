//! Keeps retention from deleting log entries that a transfer, a backup or a follower still needs.
//!
//! [`Group::release`](crate::Group::release) asks how far it may go. Only the bytes stay: the stream is trimmed as usual.
//!
//! | Holder | Keeps | Until |
//! |---|---|---|
//! | A running transfer or backup | its entries, and all later ones | its [`LogHold`] is dropped |
//! | An interrupted transfer | the same, so that it can resume | [`PROGRESS_TIMEOUT`] after its last progress |
//! | An absent or slow follower | the entries that it lacks | the same, or until they exceed the size limit |
//!
//! A snapshot has the group's rows instead of the held entries. So the size limit is lower for a group with few rows, whose
//! snapshot is the cheaper way to catch up.
//!
//! Invariant: no hold counts while the disk is close to its reserve, so a hold never stops writes.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use fleetline_types::{LogIndex, NodeId};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::clock::real_now;

/// Long enough for a server to restart. Without a time limit, a quiet stream would keep deleted records for a dead node.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(1800);
/// The default of the size limit.
const FOLLOWER_BYTES_MAX: u64 = 1 << 30;
/// Sending and installing a stored byte of rows can cost as much as this many bytes of log. Rows are stored compressed and sent
/// uncompressed, and similar JSON documents compress very well.
const ROWS_COST: u64 = 32;
/// The smallest snapshot costs about as much as this much log.
const SNAPSHOT_COST_MIN: u64 = 1 << 20;

/// Keeps the log from an entry on, until it is dropped or the disk is nearly full.
#[derive(Debug)]
pub struct LogHold {
    _first: Arc<LogIndex>,
}

/// A follower that lacks entries which retention has deleted or wants to delete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeptLog {
    /// The follower.
    pub node: NodeId,
    /// About how much log is kept beyond the retention for it, or for its snapshot.
    pub bytes: u64,
    /// Whether the log no longer has all entries that it lacks.
    pub needs_snapshot: bool,
}

#[derive(Clone, Copy, Debug)]
struct Lease {
    first: LogIndex,
    until: Instant,
    /// The log that was written during the follower's snapshot. It doesn't count toward the limit, or no large snapshot
    /// would ever be enough.
    extra_bytes: u64,
}

impl Lease {
    fn new(first: LogIndex, extra_bytes: u64) -> Lease {
        Lease { first, until: real_now() + PROGRESS_TIMEOUT, extra_bytes }
    }
}

#[derive(Debug, Default)]
struct Holders {
    running: Vec<Weak<LogIndex>>,
    transfers: BTreeMap<NodeId, Lease>,
    followers: BTreeMap<NodeId, Lease>,
    /// The followers that are behind, with the first entries that they lack.
    kept: Vec<(LogIndex, KeptLog)>,
    follower_bytes_max: Option<u64>,
    /// Where the log would begin without holds.
    wanted: LogIndex,
    /// The size of the node's log when retention was last held back.
    log_bytes: Option<u64>,
}

/// The holds on one group's log.
#[derive(Debug, Default)]
pub struct LogHolds {
    holders: Mutex<Holders>,
    /// The followers whose streams the last purge has ended.
    overtaken: watch::Sender<Vec<NodeId>>,
}

impl LogHolds {
    /// Keeps the entries from `first` on that the log still has.
    pub fn hold(&self, first: LogIndex) -> LogHold {
        let first = Arc::new(first);
        let mut holders = self.holders.lock();
        holders.running.retain(|hold| hold.strong_count() > 0);
        holders.running.push(Arc::downgrade(&first));
        LogHold { _first: first }
    }

    /// Notes progress of a transfer to `node`, whose snapshot has the entries from `first` on.
    pub fn transfer_progressed(&self, node: NodeId, first: LogIndex) {
        self.holders.lock().transfers.insert(node, Lease::new(first, 0));
    }

    /// Notes that `node` has installed a snapshot, and needs the entries from `next` on, which have `missing_bytes`.
    pub(crate) fn transfer_ended(&self, node: NodeId, next: LogIndex, missing_bytes: u64) {
        let mut holders = self.holders.lock();
        holders.transfers.remove(&node);
        holders.followers.insert(node, Lease::new(next, missing_bytes));
    }

    /// Whether a transfer is running or may resume.
    pub(crate) fn has_transfers(&self) -> bool {
        self.holders.lock().transfers.values().any(|lease| lease.until > real_now())
    }

    /// Does nothing, because the log is held for absent followers too.
    pub fn peer_is_down(&self, _node: NodeId) {}

    pub(crate) fn limit_followers(&self, bytes: u64) {
        self.holders.lock().follower_bytes_max = Some(bytes);
    }

    /// Decides which followers hold the log. `expired` are the entries that retention wants to delete, and that can still be
    /// sent. `followers` have the first entry that they lack: 0 if that is unknown, and `None` if they are new. `size` measures
    /// the expired entries from an entry on. `rows_bytes` is the size of the group's stored rows, if it is known.
    pub(crate) fn observe(
        &self,
        expired: Range<LogIndex>,
        followers: &[(NodeId, Option<LogIndex>)],
        size: impl Fn(LogIndex) -> u64,
        rows_bytes: Option<u64>,
    ) {
        let mut holders = self.holders.lock();
        let Holders { followers: leases, transfers, kept, follower_bytes_max, wanted, .. } = &mut *holders;
        let snapshot_cost =
            rows_bytes.map_or(u64::MAX, |rows| rows.saturating_mul(ROWS_COST).max(SNAPSHOT_COST_MIN));
        let bytes_max = follower_bytes_max.unwrap_or(FOLLOWER_BYTES_MAX).min(snapshot_cost);
        *wanted = expired.end;
        kept.clear();
        leases.retain(|node, _| followers.iter().any(|follower| follower.0 == *node));
        for &(node, first) in followers {
            let Some(first) = first.or(leases.get(&node).map(|lease| lease.first)) else { continue };
            let lease = leases.entry(node).or_insert_with(|| Lease::new(first.max(expired.start), 0));
            if first >= expired.end {
                *lease = Lease::new(first, 0);
            } else if first > lease.first {
                *lease = Lease::new(first, lease.extra_bytes);
            }
            let is_current = |lease: &&Lease| lease.until > real_now();
            let is_too_old = first.0 > 0 && first.max(lease.first) < expired.start;
            let bytes = (expired.contains(&lease.first) && is_current(&&*lease)).then(|| size(lease.first));
            if let Some(bytes) = bytes.filter(|bytes| *bytes < bytes_max.saturating_add(lease.extra_bytes)) {
                kept.push((lease.first, KeptLog { node, bytes, needs_snapshot: false }));
            } else if is_too_old {
                let bytes =
                    transfers.get(&node).filter(is_current).map_or(0, |transfer| size(transfer.first));
                kept.push((lease.first, KeptLog { node, bytes, needs_snapshot: true }));
            }
        }
    }

    /// The followers that were behind when retention last ran.
    pub fn kept(&self) -> Vec<KeptLog> {
        self.holders.lock().kept.iter().map(|(_, log)| *log).collect()
    }

    /// Where the log would begin without holds.
    pub(crate) fn wanted(&self) -> LogIndex {
        self.holders.lock().wanted
    }

    /// The first entry that is held.
    pub(crate) fn first_held(&self) -> Option<LogIndex> {
        let now = real_now();
        let mut holders = self.holders.lock();
        holders.transfers.retain(|_, lease| lease.until > now);
        let running = holders.running.iter().filter_map(Weak::upgrade).map(|first| *first);
        let transfers = holders.transfers.values().map(|lease| lease.first);
        let followers = holders.kept.iter().filter(|(_, log)| !log.needs_snapshot).map(|(first, _)| *first);
        running.chain(transfers).chain(followers).min()
    }

    /// How much the node's log has grown since the previous call. `None` says that retention isn't held back now.
    pub(crate) fn growth(&self, log_bytes: Option<u64>) -> u64 {
        let before = std::mem::replace(&mut self.holders.lock().log_bytes, log_bytes);
        log_bytes.zip(before).map_or(0, |(now, before)| now.saturating_sub(before))
    }

    /// Ends the running streams to these followers, because a purge waits for them.
    pub(crate) fn overtake(&self, followers: Vec<NodeId>) {
        self.overtaken.send_replace(followers);
    }

    /// Completes when a stream of entries to `node` that begins now has to fail.
    pub fn overtaken(&self, node: NodeId) -> impl Future<Output = ()> + Send + use<> {
        let mut overtaken = self.overtaken.subscribe();
        async move { while overtaken.changed().await.is_ok() && !overtaken.borrow().contains(&node) {} }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(2);

    /// Each entry has one byte, and the limit is 100 bytes.
    fn limited() -> LogHolds {
        let holds = LogHolds::default();
        holds.limit_followers(100);
        holds
    }

    fn see(holds: &LogHolds, expired: Range<u64>, first_missing: u64) -> Option<u64> {
        let size = |first: LogIndex| expired.end - first.0;
        holds.observe(
            LogIndex(expired.start)..LogIndex(expired.end),
            &[(NODE, Some(LogIndex(first_missing)))],
            size,
            None,
        );
        holds.first_held().map(|first| first.0)
    }

    #[tokio::test(start_paused = true)]
    async fn a_follower_holds_the_log_up_to_the_size_limit() {
        let holds = limited();
        assert_eq!(
            [see(&holds, 0..5, 10), see(&holds, 5..50, 10), see(&holds, 10..109, 10)],
            [None, Some(10), Some(10)]
        );
        assert_eq!(holds.kept(), [KeptLog { node: NODE, bytes: 99, needs_snapshot: false }]);
        assert_eq!([see(&holds, 10..110, 10), see(&holds, 110..120, 10)], [None, None]);
        assert_eq!(holds.kept(), [KeptLog { node: NODE, bytes: 0, needs_snapshot: true }]);
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_time_behind_without_progress_counts() {
        let holds = limited();
        see(&holds, 0..5, 10);
        tokio::time::advance(PROGRESS_TIMEOUT).await;
        assert_eq!([see(&holds, 5..5, 10), see(&holds, 5..50, 10)], [None, Some(10)]);
        tokio::time::advance(PROGRESS_TIMEOUT).await;
        assert_eq!(see(&holds, 10..50, 20), Some(20));
        tokio::time::advance(PROGRESS_TIMEOUT).await;
        assert_eq!(see(&holds, 20..50, 20), None);
    }

    #[tokio::test(start_paused = true)]
    async fn the_log_is_held_only_while_a_snapshot_would_cost_more() {
        let is_held = |log_kib: u64, rows_kib: u64| {
            let holds = LogHolds::default();
            let follower = [(NODE, Some(LogIndex(5)))];
            holds.observe(LogIndex(1)..LogIndex(9), &follower, |_| log_kib << 10, Some(rows_kib << 10));
            holds.first_held().is_some()
        };
        assert_eq!([is_held(1000, 0), is_held(1100, 0)], [true, false]);
        assert_eq!(
            [is_held(31_000, 1000), is_held(33_000, 1000), is_held(2 << 20, 9 << 20)],
            [true, false, false]
        );
    }

    /// A new leader doesn't know how far its crashed predecessor is.
    #[tokio::test(start_paused = true)]
    async fn a_follower_at_an_unknown_position_holds_the_whole_log_once() {
        let holds = limited();
        assert_eq!(
            [see(&holds, 5..50, 0), see(&holds, 5..200, 0), see(&holds, 200..210, 0)],
            [Some(5), None, None]
        );
        assert_eq!(holds.kept(), [], "it may not need a snapshot");
    }

    #[tokio::test(start_paused = true)]
    async fn the_log_of_a_long_transfer_does_not_count_until_the_follower_has_caught_up() {
        let holds = limited();
        holds.transfer_ended(NODE, LogIndex(10), 500);
        assert_eq!([see(&holds, 5..550, 0), see(&holds, 10..600, 300)], [Some(10), Some(300)]);
        assert_eq!([see(&holds, 300..600, 600), see(&holds, 600..700, 600)], [None, None]);
    }

    #[tokio::test(start_paused = true)]
    async fn an_interrupted_transfer_holds_the_log_for_a_limited_time() {
        let holds = LogHolds::default();
        let running = holds.hold(LogIndex(5));
        holds.transfer_progressed(NODE, LogIndex(7));
        assert_eq!(holds.first_held(), Some(LogIndex(5)));
        drop(running);
        assert_eq!(holds.first_held(), Some(LogIndex(7)));
        tokio::time::advance(PROGRESS_TIMEOUT).await;
        assert_eq!(holds.first_held(), None);
    }
}

//! Stops openraft's ticks while an active replica doesn't need them.
//!
//! Each tick wakes two tasks of each replica, and most ticks of a leader also start a heartbeat round. A group that stores a few
//! entries per second spends more on that than on its entries. So one task of `raft/driver` looks at all replicas of the node:
//!
//! - A follower needs ticks only to campaign. It campaigns after a lease and an election timeout of silence, so its ticks
//!   stay off until it has missed its leader for `election_min`.
//! - A leader needs ticks only to send heartbeats. While all members answer promptly, it sends a heartbeat only when the
//!   last answer of a member is two heartbeat intervals or a third of the lease old. Answers to appends count too.
//!
//! Invariant: any other state has ticks, so elections, slow links and unreachable members are handled as without this module.
//!
//! Not here: idle groups, which send no heartbeats of their own (`quiesce.rs`).

use std::time::Duration;

use futures::FutureExt;
use openraft::async_runtime::watch::WatchReceiver;

use super::Group;

impl Group {
    /// Stops or restarts the ticks of a replica that is not quiescent, and sends a heartbeat if one is due. Once this has been
    /// called, it must be called again every heartbeat interval. Returns whether a heartbeat was due.
    pub fn supervise_ticks(&self) -> bool {
        if self.rests() {
            return false;
        }
        let config = self.raft.config();
        let election_min = Duration::from_millis(config.election_timeout_min);
        let lease = Duration::from_millis(config.election_timeout_max);
        if !self.is_leader() {
            let has_heard = self.leader_silence().is_some_and(|silence| silence < election_min);
            self.pause_ticks(has_heard && self.leader().0.is_some());
            return false;
        }
        let age =
            self.age_of_oldest_answer().filter(|age| *age < lease * 2 / 3 && self.stretch(lease) == lease);
        let were_paused = self.pause_ticks(age.is_some());
        // While an operator changes the timeouts node by node, a follower can be far less patient than this lease.
        let due_after = (lease / 3).min(self.heartbeat_interval() * 2);
        // Ticks restart with a delay, which a leader whose process has stalled can't afford.
        let is_due = age.map_or(were_paused, |age| age >= due_after);
        if is_due && !self.send_heartbeat() {
            self.pause_ticks(false);
        }
        is_due
    }

    /// How long ago this leader sent the last request that its slowest member has answered. `None` if a member has answered none.
    fn age_of_oldest_answer(&self) -> Option<Duration> {
        let now = self.clock_now();
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let mut others = metrics.heartbeat.as_ref()?.iter().filter(|(node, _)| **node != self.node.0);
        others
            .try_fold(Duration::ZERO, |oldest, (_, sent)| Some(oldest.max(now - sent.as_ref()?.into_inner())))
    }

    /// Returns whether openraft has taken the request.
    fn send_heartbeat(&self) -> bool {
        let sent = tokio::task::unconstrained(self.raft.trigger().heartbeat()).now_or_never();
        matches!(sent, Some(Ok(())))
    }
}

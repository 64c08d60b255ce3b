//! Lets the groups that a node leads share their rounds while many of them store a few records each.
//!
//! A round costs about the same for one record as for fifty. If each group starts its next round as soon as it can, rounds take
//! all CPU time, and every step of a round queues behind the others. Records should wait before their round instead, where later
//! records can join them. So from [`CROWD`] groups with a small round in flight, such rounds start together at an interval. They
//! then also share a sync and the writes to each peer.
//!
//! Slow disks and links keep many rounds in flight too, but waiting doesn't help there. So sharing begins only when commits take
//! much longer than the fastest recent commit. The commits of shared rounds can't show whether the congestion has ended, so
//! sharing stops regularly for a short probe.
//!
//! The interval follows the time that commits take. It ends early when the senders of the previous round have all returned,
//! because senders that wait for each acknowledgement would otherwise lose throughput.
//!
//! Called by `proposal_batching`. Invariants:
//! 1. A round waits for at most [`INTERVAL_MAX`], and never for another group's commit.
//! 2. Only timing changes.

use std::sync::{Arc, Weak};
use std::time::Duration;

use fleetline_types::situation;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::responder::Queue;

/// Sharing begins with this many groups in flight, and ends with a shared round of fewer groups.
const CROWD: usize = 4;
/// Commits are queueing from this multiple of the fastest commit on. Twice is normal, because a commit can just miss a sync.
const QUEUEING: u32 = 2;
/// The interval as a multiple of the commit time.
const INTERVAL_COMMITS: u32 = 3;
const INTERVAL_MAX: Duration = Duration::from_millis(20);
/// A probe begins after this many shared rounds.
const PROBE_AFTER_ROUNDS: usize = 128;
/// The unshared commits that a probe measures.
const PROBE_COMMITS: usize = 32;

/// The schedule of the small rounds of one node.
#[derive(Debug, Default)]
pub struct SharedRounds(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    groups_in_flight: usize,
    /// A moving average.
    commit_time: Duration,
    /// The minimum, which doubles in about 3,000 rounds unless a commit confirms it.
    fastest_commit: Option<Duration>,
    is_sharing: bool,
    /// Sharing can't begin before this many more rounds have ended.
    probe_commits: usize,
    /// The groups of the next shared round, each at most once.
    waiting: Vec<Weak<dyn Queue>>,
    /// Since the last shared round began: the proposals that were sent, and those that arrived after their group's commit.
    sent: usize,
    returned: usize,
    /// Ends the interval when it is dropped.
    interval: Option<oneshot::Sender<()>>,
}

impl State {
    fn is_congested(&self) -> bool {
        self.groups_in_flight >= CROWD
            && self.probe_commits == 0
            && self.fastest_commit.is_some_and(|fastest| self.commit_time > fastest * QUEUEING)
    }

    fn end_interval_if_all_returned(&mut self) {
        if self.returned >= self.sent && self.groups_in_flight == 0 && !self.waiting.is_empty() {
            self.interval = None;
        }
    }
}

impl SharedRounds {
    /// A group that had nothing in flight sends a small round.
    pub(crate) fn note_sent(&self, proposals: usize) {
        let mut state = self.0.lock();
        state.groups_in_flight += 1;
        state.sent = state.sent.saturating_add(proposals);
    }

    /// Such a round no longer counts as in flight. `took` is its duration, unless it is stuck or another round has followed it.
    pub(crate) fn note_ended(&self, took: Option<Duration>) {
        let mut state = self.0.lock();
        state.groups_in_flight -= 1;
        if let Some(took) = took.map(|took| took.min(INTERVAL_MAX)) {
            state.commit_time = (state.commit_time * 15 + took) / 16;
            state.fastest_commit =
                Some(state.fastest_commit.map_or(took, |fastest| took.min(fastest + fastest / 4096)));
        }
        state.probe_commits = state.probe_commits.saturating_sub(1);
        if state.probe_commits == PROBE_COMMITS {
            // The last shared round has ended, and its commits must not count.
            state.commit_time = state.fastest_commit.unwrap_or_default();
        }
        state.end_interval_if_all_returned();
    }

    /// Records have arrived at a group that had nothing in flight.
    pub(crate) fn note_returned(&self) {
        let mut state = self.0.lock();
        state.returned = state.returned.saturating_add(1);
        state.end_interval_if_all_returned();
    }

    pub(crate) fn is_sharing(&self) -> bool {
        self.0.lock().is_sharing
    }

    /// Returns whether a small round must wait for [`Queue::release`].
    pub(crate) fn defer(self: &Arc<Self>, queue: Weak<dyn Queue>) -> bool {
        let mut state = self.0.lock();
        debug_assert!(
            state.is_sharing || state.waiting.is_empty(),
            "invariant: a task releases every round that waits"
        );
        if !state.is_sharing && !state.is_congested() {
            return false;
        }
        let Ok(runtime) = Handle::try_current() else { return false };
        situation("a small round waits for other groups");
        state.waiting.push(queue);
        if !std::mem::replace(&mut state.is_sharing, true) {
            (state.sent, state.returned) = (state.groups_in_flight, 0);
            drop(state);
            runtime.spawn(self.clone().run());
        }
        true
    }

    async fn run(self: Arc<Self>) {
        for count in 1..=PROBE_AFTER_ROUNDS {
            let (interval, all_returned) = oneshot::channel();
            let commit_time = {
                let mut state = self.0.lock();
                state.interval = Some(interval);
                state.end_interval_if_all_returned();
                state.commit_time
            };
            let _early_or_not =
                timeout((commit_time * INTERVAL_COMMITS).min(INTERVAL_MAX), all_returned).await;
            let (round, is_sharing) = {
                let mut state = self.0.lock();
                let groups = state.waiting.len() + state.groups_in_flight;
                state.is_sharing = groups >= CROWD && !state.waiting.is_empty();
                if count == PROBE_AFTER_ROUNDS {
                    (state.is_sharing, state.probe_commits) = (false, groups + PROBE_COMMITS);
                }
                (state.sent, state.returned) = (0, 0);
                (std::mem::take(&mut state.waiting), state.is_sharing)
            };
            round.iter().filter_map(Weak::upgrade).for_each(Queue::release);
            if !is_sharing {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests;

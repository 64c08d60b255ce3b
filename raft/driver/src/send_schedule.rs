//! The send schedule of one follower: an append leaves at once if somebody waits for it, and otherwise travels with later appends.
//!
//! | Append | Who waits for it | It leaves |
//! |---|---|---|
//! | Entries | a commit, a consumer or a leadership transfer | at once |
//! | A few small entries | nobody, because the faster of two followers commits them | at the node's next [moment](Moments) |
//! | Only a commit index | a consumer | at once, or with the next entries while those are frequent |
//! | Only a commit index | nobody | with the next entries or the next heartbeat |
//!
//! A follower without consumers also gets the commit index of frequent small appends only every [`APPLY_INTERVAL`], so that it
//! applies their entries together. If the faster follower stalls, the other follower acknowledges first and takes its place.
//!
//! Called by `network`. Invariants:
//! 1. Entries wait for at most [`INTERVAL`], and keep their order.
//! 2. Only timing changes. An entry is still committed only when a majority has synced it.
//! 3. A commit notice needs no response, because openraft treats each response as covering the earlier appends.

use std::pin::Pin;
use std::time::Duration;

use fleetline_raft_group::{AppendRequest, Entry, log_id_from_raft, vote_parts};
use futures::stream::Peekable;
use futures::{FutureExt, Stream, StreamExt};
use openraft::EntryPayload;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

/// The time between two moments. It is also the longest extra delay of a commit when the faster follower stalls.
const INTERVAL: Duration = Duration::from_millis(50);
/// An append of this many entries or bytes is worth its own round.
const OWN_ROUND: (usize, usize) = (32, 16 << 10);
/// Entries are frequent while the last two appends with entries are at most this old.
const FREQUENT: Duration = Duration::from_millis(10);
/// How long a consumer's commit index waits for frequent entries.
const COMMIT_DELAY: Duration = Duration::from_millis(2);
/// How long a commit index waits without a consumer. A heartbeat carries it earlier.
const UNREAD_COMMIT_DELAY: Duration = Duration::from_secs(1);
/// How often a follower without consumers applies small entries.
const APPLY_INTERVAL: Duration = Duration::from_millis(100);

/// The moments at which all groups of a node send the entries that have waited, so that those share a write and a sync.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Moments {
    pub(crate) origin: Instant,
}

impl Moments {
    pub(crate) fn from_now() -> Moments {
        Moments { origin: Instant::now() }
    }

    fn after(self, now: Instant) -> Instant {
        now + INTERVAL - Duration::from_nanos(((now - self.origin).as_nanos() % INTERVAL.as_nanos()) as u64)
    }
}

/// Who waits for the appends to a follower.
pub(crate) trait Follower: Sync {
    /// Whether its replica has consumers, as it last reported.
    fn has_consumers(&self) -> bool;
    /// Whether the group commits without it, and no leadership transfer has begun.
    fn is_spare(&self) -> bool;
    /// Whether the latest entries are all records. The follower's gateway waits for other changes, such as fences.
    fn gets_only_records(&self) -> bool;
    /// Notified when a consumer arrives, or a leadership transfer begins. That ends every wait.
    fn hurry(&self) -> &Notify;
}

/// The appends of `input`, at the times of the schedule.
pub(crate) fn scheduled<S>(
    input: S,
    moments: Moments,
    follower: &impl Follower,
) -> impl Stream<Item = AppendRequest>
where
    S: Stream<Item = AppendRequest> + Unpin,
{
    let schedule =
        Schedule { input: input.peekable(), moments, follower, entries_sent: [None; 2], commit_sent: None };
    futures::stream::unfold(schedule, |mut schedule| async { Some((schedule.next().await?, schedule)) })
}

struct Schedule<'a, S: Stream, F> {
    input: Peekable<S>,
    moments: Moments,
    follower: &'a F,
    /// When the last append with entries left, and the append before it.
    entries_sent: [Option<Instant>; 2],
    /// When an append last carried the commit index.
    commit_sent: Option<Instant>,
}

impl<S: Stream<Item = AppendRequest> + Unpin, F: Follower> Schedule<'_, S, F> {
    async fn next(&mut self) -> Option<AppendRequest> {
        let follower = self.follower;
        let mut request = self.input.next().await?;
        loop {
            // Created before the follower is asked, so that no notification is missed.
            let hurry = follower.hurry().notified();
            let Some(due) = self.due(&request) else { break };
            tokio::select! {
                biased;
                next = self.input.next(), if request.entries.is_empty() => {
                    if let Some(next) = next {
                        request = next;
                        continue;
                    }
                }
                () = hurry => {}
                () = sleep_until(due) => {}
            }
            self.take_along(&mut request);
            break;
        }
        Some(without_later_commit(self.leaving(request)))
    }

    /// When an append leaves, unless that is now.
    fn due(&self, request: &AppendRequest) -> Option<Instant> {
        let (now, has_consumers) = (Instant::now(), self.follower.has_consumers());
        let [last, previous] = self.entries_sent;
        match request.entries.last() {
            Some(entry) => {
                // An append in a backlog is small if a large entry follows it.
                let has_backlog = request.leader_commit > Some(entry.log_id);
                let may_wait = !has_consumers && !has_backlog && is_small(&request.entries);
                (may_wait && self.follower.is_spare()).then(|| self.moments.after(now))
            }
            None if has_consumers => is_within(previous, FREQUENT, now).then(|| now + COMMIT_DELAY),
            // A later empty append can mean that an entry is lost, which `network` must see.
            None => is_within(last, INTERVAL, now).then(|| now + UNREAD_COMMIT_DELAY),
        }
    }

    /// Adds the entries and the commit index that have followed an append while it waited.
    fn take_along(&mut self, request: &mut AppendRequest) {
        let Some(last) = request.entries.last().map(|entry| entry.log_id) else { return };
        let follows = |next: &AppendRequest| next.prev_log_id == Some(last) && next.vote == request.vote;
        let next = tokio::task::unconstrained(Pin::new(&mut self.input).next_if(follows));
        if let Some(Some(next)) = next.now_or_never() {
            request.entries.extend(next.entries);
            request.leader_commit = next.leader_commit;
        }
    }

    /// Notes that an append leaves now, and removes its commit index if that can wait.
    fn leaving(&mut self, mut request: AppendRequest) -> AppendRequest {
        let now = Instant::now();
        let last = request.entries.last().map(|entry| entry.log_id);
        if last.is_some() {
            self.entries_sent = [Some(now), self.entries_sent[0]];
        }
        // The commit of uncommitted entries is announced later in any case, and that covers the earlier entries.
        let may_wait = request.leader_commit < last
            && is_within(self.commit_sent, APPLY_INTERVAL, now)
            && is_small(&request.entries);
        if may_wait && !self.follower.has_consumers() && self.follower.gets_only_records() {
            request.leader_commit = None;
        } else {
            self.commit_sent = Some(now);
        }
        request
    }
}

fn is_within(at: Option<Instant>, age: Duration, now: Instant) -> bool {
    at.is_some_and(|at| now - at < age)
}

/// Whether an append has only a few small commands. Changes of the leader or the members never wait.
fn is_small(entries: &[Entry]) -> bool {
    let bytes = |entry: &Entry| match &entry.payload {
        EntryPayload::Normal(command) => Some(command.head.len() + command.body.len()),
        EntryPayload::Blank | EntryPayload::Membership(_) => None,
    };
    (1..OWN_ROUND.0).contains(&entries.len())
        && entries.iter().map(bytes).sum::<Option<usize>>().is_some_and(|bytes| bytes < OWN_ROUND.1)
}

/// Removes a commit index that is from a later term than the append.
///
/// openraft 0.10.0-alpha.37 checks that it still leads, and only then reads the commit index (its issue 2245). If the
/// thread pauses in between while the node is deposed and elected again, old entries get the new term's commit index. A
/// receiver that has missed both elections would apply them, although they have been overwritten. Senders and
/// receivers both call this.
pub(crate) fn without_later_commit(mut request: AppendRequest) -> AppendRequest {
    let term = vote_parts(&request.vote).0;
    request.leader_commit = request.leader_commit.filter(|commit| log_id_from_raft(commit).term <= term);
    request
}

#[cfg(test)]
mod tests;

//! Sends small appends to the third replica of a group together, at fixed moments that all groups of the node share.
//!
//! With three voters, the leader and one follower commit an entry. The other follower would cost the same wake-ups, frames
//! and sync for each small entry, although nobody waits for its answer. Its appends therefore wait for the node's next
//! moment. The entries of one group then form one append, and the appends of all groups share a write and a sync.
//!
//! The follower that first acknowledged the group's latest entries gets its appends immediately. If it stalls or becomes
//! slower, the other follower acknowledges first and takes its place. A follower with consumers is never deferred.
//! Neither is a follower with a backlog, nor any follower once a leadership transfer has begun.
//!
//! Called by `network`. Invariants:
//! 1. An append waits for at most [`INTERVAL`], and appends keep their order.
//! 2. Only timing changes. An entry is still committed only when a majority has synced it.

use std::pin::Pin;
use std::time::Duration;

use fleetline_raft_group::{AppendRequest, Entry};
use futures::{FutureExt, Stream, StreamExt};
use openraft::EntryPayload;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

/// The time between two moments. It is also the longest extra delay of a commit when the faster follower stalls.
const INTERVAL: Duration = Duration::from_millis(50);
/// An append of this many entries or bytes is worth its own round.
const OWN_ROUND: (usize, usize) = (32, 16 << 10);

/// The moments at which a node sends its deferred appends.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Moments {
    pub(crate) origin: Instant,
}

impl Moments {
    pub(crate) fn from_now() -> Moments {
        Moments { origin: Instant::now() }
    }

    fn next(self) -> Instant {
        let now = Instant::now();
        now + INTERVAL - Duration::from_nanos(((now - self.origin).as_nanos() % INTERVAL.as_nanos()) as u64)
    }
}

/// Whether an append has only a few small commands. Changes of the leader or the members are never deferred.
pub(crate) fn is_small(entries: &[Entry]) -> bool {
    let bytes = |entry: &Entry| match &entry.payload {
        EntryPayload::Normal(command) => Some(command.head.len() + command.body.len()),
        EntryPayload::Blank | EntryPayload::Membership(_) => None,
    };
    (1..OWN_ROUND.0).contains(&entries.len())
        && entries.iter().map(bytes).sum::<Option<usize>>().is_some_and(|bytes| bytes < OWN_ROUND.1)
}

/// The same appends. While `may_wait`, a small append waits for the next moment, and takes along the entries and the commit
/// index that have followed it. `transfer_began` ends the wait, because the group accepts no writes until its next leader has
/// the whole log.
pub(crate) fn deferred<S>(
    input: S,
    moments: Moments,
    transfer_began: &Notify,
    may_wait: impl Fn() -> bool + Copy,
) -> impl Stream<Item = AppendRequest>
where
    S: Stream<Item = AppendRequest> + Unpin,
{
    futures::stream::unfold(input.peekable(), move |mut input| async move {
        let mut request = input.next().await?;
        let last = request.entries.last().map(|entry| entry.log_id);
        // An append in a backlog is small if a large entry follows it.
        let has_backlog = request.leader_commit > last;
        // Created before `may_wait` is asked, so that no notification is missed.
        let transfer = transfer_began.notified();
        if is_small(&request.entries) && !has_backlog && may_wait() {
            tokio::select! {
                biased;
                () = transfer => {}
                () = sleep_until(moments.next()) => {}
            }
            let follows = |next: &AppendRequest| next.prev_log_id == last && next.vote == request.vote;
            let next = tokio::task::unconstrained(Pin::new(&mut input).next_if(follows));
            if let Some(Some(next)) = next.now_or_never() {
                request.entries.extend(next.entries);
                request.leader_commit = next.leader_commit;
            }
        }
        Some((request, input))
    })
}

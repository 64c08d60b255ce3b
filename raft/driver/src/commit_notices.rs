//! Drops commit-only appends when the next append with entries will carry the commit index anyway.
//!
//! A commit-only append costs one extra call per follower and round. It is sent immediately when nothing else is in
//! flight, because consumers on other nodes wait for it. A follower without consumers reports that, and waits for
//! the next entries or the next heartbeat, which also carries the commit index. Its frequent small appends carry the commit index
//! only every [`APPLY_INTERVAL`], so that it applies their entries together.
//!
//! Called by `network`. A dropped append needs no response, because openraft treats each response as covering the
//! earlier appends.
//!
//! Also removes a commit index that an append must not carry ([`without_later_commit`]).

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fleetline_raft_group::{AppendRequest, log_id_from_raft, vote_parts};
use futures::{Stream, StreamExt};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use crate::deferred_appends::is_small;

/// Entries come again and again when the last ones are no older.
const BUSY_WINDOW: Duration = Duration::from_millis(10);
/// How long a commit-only append waits for entries to travel with.
const COMMIT_DELAY: Duration = Duration::from_millis(2);
/// Both durations for a follower without consumers. The window is short, because an empty append can also mean that an entry is
/// lost, which `network` must see.
const WITHOUT_CONSUMERS: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));
/// How often a follower without consumers applies small entries.
const APPLY_INTERVAL: Duration = Duration::from_millis(100);

/// Whether a follower's replica has consumers, as it last reported. It is assumed to have some until its first report.
#[derive(Debug, Default)]
pub(crate) struct Consumers {
    are_absent: AtomicBool,
    arrived: Notify,
}

impl Consumers {
    pub(crate) fn report(&self, are_absent: bool) {
        if self.are_absent.swap(are_absent, Ordering::Relaxed) && !are_absent {
            self.arrived.notify_waiters();
        }
    }

    pub(crate) fn are_absent(&self) -> bool {
        self.are_absent.load(Ordering::Relaxed)
    }
}

/// Removes a commit index that is from a later term than the append.
///
/// openraft 0.10.0-alpha.37 checks that it still leads, and only then reads the commit index (its issue 2245). If the
/// thread pauses in between while the node is deposed and elected again, old entries get the new term's commit index. A
/// receiver that has missed both elections would apply them, although they have been overwritten. Senders and
/// receivers both call this, because the other node may run an earlier release.
pub(crate) fn without_later_commit(mut request: AppendRequest) -> AppendRequest {
    let term = vote_parts(&request.vote).0;
    request.leader_commit = request.leader_commit.filter(|commit| log_id_from_raft(commit).term <= term);
    request
}

/// The same appends without those that the next one makes needless.
pub(crate) fn with_entries<S>(input: S, consumers: &Consumers) -> impl Stream<Item = AppendRequest>
where
    S: Stream<Item = AppendRequest> + Unpin,
{
    let begun = (input.fuse(), None::<Instant>);
    futures::stream::unfold(begun, move |(mut input, mut last)| async move {
        let mut request = input.next().await?;
        while request.entries.is_empty() {
            let (busy, wait) =
                if consumers.are_absent() { WITHOUT_CONSUMERS } else { (BUSY_WINDOW, COMMIT_DELAY) };
            if last.is_none_or(|last| last.elapsed() >= busy) {
                break;
            }
            tokio::select! {
                biased;
                next = timeout(wait, input.next()) => match next {
                    Ok(Some(next)) => request = next,
                    Ok(None) | Err(_) => break,
                },
                () = consumers.arrived.notified() => break,
            }
        }
        if !request.entries.is_empty() {
            last = Some(Instant::now());
        }
        Some((without_later_commit(request), (input, last)))
    })
}

/// A function that removes the commit index from frequent small appends, while the follower `may_lag`.
pub(crate) fn fewer_commits(may_lag: impl Fn() -> bool) -> impl FnMut(AppendRequest) -> AppendRequest {
    let mut announced = None::<Instant>;
    move |mut request| {
        // The commit of these entries is announced later in any case, and that covers the earlier entries.
        let is_uncommitted = request.leader_commit < request.entries.last().map(|entry| entry.log_id);
        let is_recent = announced.is_some_and(|at| at.elapsed() < APPLY_INTERVAL);
        if is_uncommitted && is_recent && is_small(&request.entries) && may_lag() {
            request.leader_commit = None;
        } else {
            announced = Some(Instant::now());
        }
        request
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use fleetline_raft_group::{Command, Entry, log_id_to_raft, vote_from_parts};
    use fleetline_types::{LogId, NodeId, Term};
    use futures::channel::mpsc::unbounded;
    use openraft::EntryPayload;

    use super::*;

    fn request(commit: u64, has_entry: bool) -> AppendRequest {
        let id = |index| log_id_to_raft(LogId::new(1, index));
        let command = Command { head: Bytes::new(), body: Bytes::new() };
        let entry = Entry { log_id: id(commit + 1), payload: EntryPayload::Normal(command) };
        AppendRequest {
            vote: vote_from_parts(Term(1), NodeId(1), true),
            prev_log_id: Some(id(commit)),
            leader_commit: Some(id(commit)),
            entries: has_entry.then_some(entry).into_iter().collect(),
        }
    }

    #[tokio::test]
    async fn a_commit_of_a_later_term_is_not_sent() {
        let later = Some(log_id_to_raft(LogId::new(3, 13)));
        let input = futures::stream::iter([AppendRequest { leader_commit: later, ..request(8, true) }]);
        let sent: Vec<AppendRequest> = with_entries(input, &Consumers::default()).collect().await;
        assert_eq!((sent[0].leader_commit, sent[0].entries.len()), (None, 1));
    }

    /// While entries come they take commits along; a commit that nothing follows goes by itself, and none is held for long.
    #[tokio::test(start_paused = true)]
    async fn commits_go_with_entries() {
        let (sender, input) = unbounded();
        let consumers = Consumers::default();
        let mut sent = Box::pin(with_entries(input, &consumers));
        let mut next = async || {
            let request = sent.next().await?;
            Some((request.leader_commit?.index, request.entries.len()))
        };
        let give = |commit, has_entry| sender.unbounded_send(request(commit, has_entry)).unwrap();
        give(1, false);
        assert_eq!(next().await, Some((1, 0)), "nothing has come lately");
        give(2, true);
        assert_eq!(next().await, Some((2, 1)));
        give(3, false);
        give(4, false);
        give(5, true);
        assert_eq!(next().await, Some((5, 1)));
        give(6, false);
        let begun = Instant::now();
        assert_eq!(next().await, Some((6, 0)));
        assert!(begun.elapsed() < BUSY_WINDOW);
        consumers.report(true);
        give(6, false);
        let begun = Instant::now();
        assert_eq!(
            (next().await, begun.elapsed()),
            (Some((6, 0)), WITHOUT_CONSUMERS.1),
            "nobody reads there"
        );
        give(6, true);
        assert_eq!(next().await, Some((6, 1)));
        give(7, false);
        let begun = Instant::now();
        let arrive = async {
            tokio::time::sleep(COMMIT_DELAY).await;
            consumers.report(false);
        };
        assert_eq!(tokio::join!(next(), arrive).0, Some((7, 0)));
        assert_eq!(begun.elapsed(), COMMIT_DELAY, "a new consumer ends the wait");
        give(7, true);
        give(8, false);
        drop(sender);
        assert_eq!((next().await, next().await, next().await), (Some((7, 1)), Some((8, 0)), None));
    }

    #[tokio::test(start_paused = true)]
    async fn small_appends_carry_the_commit_once_per_interval_without_consumers() {
        let (sender, input) = unbounded();
        let consumers = Consumers::default();
        consumers.report(true);
        let mut sent = input.map(fewer_commits(|| consumers.are_absent()));
        let mut commit_of = async |request: AppendRequest| {
            sender.unbounded_send(request).unwrap();
            sent.next().await.unwrap().leader_commit.map(|commit| commit.index)
        };
        assert_eq!(commit_of(request(1, true)).await, Some(1));
        let tick = Duration::from_millis(1);
        tokio::time::advance(APPLY_INTERVAL - tick).await;
        assert_eq!(commit_of(request(2, true)).await, None);
        tokio::time::advance(tick).await;
        assert_eq!(commit_of(request(3, true)).await, Some(3));
        assert_eq!(commit_of(request(4, true)).await, None, "the next interval has begun");

        let committed = AppendRequest { leader_commit: request(6, false).leader_commit, ..request(5, true) };
        assert_eq!(commit_of(committed).await, Some(6), "no later notice would follow");
        let mut large = request(6, true);
        let body = Bytes::from(vec![0; 1 << 20]);
        large.entries[0].payload = EntryPayload::Normal(Command { head: Bytes::new(), body });
        assert_eq!(commit_of(large).await, Some(6), "a large append");
        consumers.report(false);
        assert_eq!(commit_of(request(7, true)).await, Some(7), "a consumer waits");
    }
}

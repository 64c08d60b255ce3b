//! Tests of the send schedule, on paused time.

use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use fleetline_raft_group::{Command, log_id_to_raft, vote_from_parts};
use fleetline_types::{LogId, NodeId, Term};
use futures::channel::mpsc::{UnboundedSender, unbounded};
use futures::stream::BoxStream;
use tokio::time::{advance, sleep};

use super::*;

const AT_ONCE: Duration = Duration::ZERO;
const TICK: Duration = Duration::from_millis(1);

#[derive(Default)]
struct Peer {
    is_unread: AtomicBool,
    is_spare: bool,
    gets_only_records: bool,
    hurry: Notify,
}

impl Peer {
    fn unread() -> Peer {
        Peer { is_unread: true.into(), ..Peer::default() }
    }

    async fn gets_consumer_after(&self, time: Duration) {
        sleep(time).await;
        self.is_unread.store(false, Ordering::Relaxed);
        self.hurry.notify_waiters();
    }
}

impl Follower for Peer {
    fn has_consumers(&self) -> bool {
        !self.is_unread.load(Ordering::Relaxed)
    }

    fn is_spare(&self) -> bool {
        self.is_spare
    }

    fn gets_only_records(&self) -> bool {
        self.gets_only_records
    }

    fn hurry(&self) -> &Notify {
        &self.hurry
    }
}

struct Link<'a> {
    input: UnboundedSender<AppendRequest>,
    sent: BoxStream<'a, AppendRequest>,
}

impl Link<'_> {
    fn to(peer: &Peer) -> Link<'_> {
        let (input, appends) = unbounded();
        Link { input, sent: scheduled(appends, Moments::from_now(), peer).boxed() }
    }

    /// Offers appends. Returns the commit index and the number of entries of the next append that leaves, and its wait.
    async fn send<const N: usize>(&mut self, requests: [AppendRequest; N]) -> (Option<u64>, usize, Duration) {
        requests.into_iter().for_each(|request| self.input.unbounded_send(request).unwrap());
        let begun = Instant::now();
        let sent = self.sent.next().await.unwrap();
        (sent.leader_commit.map(|commit| commit.index), sent.entries.len(), begun.elapsed())
    }
}

fn notice(commit: u64) -> AppendRequest {
    let id = Some(log_id_to_raft(LogId::new(1, commit)));
    let vote = vote_from_parts(Term(1), NodeId(1), true);
    AppendRequest { vote, prev_log_id: id, leader_commit: id, entries: Vec::new() }
}

/// The entry that follows `commit`.
fn entry_of(commit: u64, bytes: usize) -> AppendRequest {
    let command = Command { head: Bytes::new(), body: vec![0; bytes].into() };
    let log_id = log_id_to_raft(LogId::new(1, commit + 1));
    AppendRequest {
        entries: vec![Entry { log_id, payload: EntryPayload::Normal(command) }],
        ..notice(commit)
    }
}

fn entry(commit: u64) -> AppendRequest {
    entry_of(commit, 0)
}

#[tokio::test]
async fn a_commit_of_a_later_term_is_not_sent() {
    let later = AppendRequest { leader_commit: Some(log_id_to_raft(LogId::new(3, 13))), ..entry(8) };
    let (commit, entries, _) = Link::to(&Peer::default()).send([later]).await;
    assert_eq!((commit, entries), (None, 1));
}

#[tokio::test(start_paused = true)]
async fn a_consumer_learns_of_a_rare_commit_at_once() {
    let peer = Peer { is_spare: true, ..Peer::default() };
    let mut link = Link::to(&peer);
    for index in 1..4 {
        assert_eq!(link.send([entry(index)]).await, (Some(index), 1, AT_ONCE));
        assert_eq!(link.send([notice(index + 1)]).await, (Some(index + 1), 0, AT_ONCE));
        advance(FREQUENT).await;
    }
}

#[tokio::test(start_paused = true)]
async fn commits_travel_with_frequent_entries() {
    let peer = Peer::default();
    let mut link = Link::to(&peer);
    link.send([entry(1)]).await;
    link.send([entry(2)]).await;
    assert_eq!(link.send([notice(3), notice(4), entry(5)]).await, (Some(5), 1, AT_ONCE));
    assert_eq!(link.send([notice(6)]).await, (Some(6), 0, COMMIT_DELAY));
    link.input.unbounded_send(notice(7)).unwrap();
    link.input.close_channel();
    assert_eq!(link.send([]).await.0, Some(7), "the end of the input loses nothing");
    assert!(link.sent.next().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn a_commit_that_nobody_reads_waits_until_a_consumer_arrives() {
    let peer = Peer::unread();
    let mut link = Link::to(&peer);
    link.send([entry(1)]).await;
    assert_eq!(link.send([notice(2)]).await, (Some(2), 0, UNREAD_COMMIT_DELAY));
    assert_eq!(link.send([notice(2)]).await, (Some(2), 0, AT_ONCE), "an entry may be lost");
    link.send([entry(2)]).await;
    let (sent, ()) = tokio::join!(link.send([notice(3)]), peer.gets_consumer_after(TICK));
    assert_eq!(sent, (Some(3), 0, TICK));
}

#[tokio::test(start_paused = true)]
async fn a_spare_follower_gets_small_entries_together_at_the_next_moment() {
    let peer = Peer { is_spare: true, ..Peer::unread() };
    let mut link = Link::to(&peer);
    advance(TICK).await;
    assert_eq!(link.send([entry(1), entry(2)]).await, (Some(2), 2, INTERVAL - TICK));
    assert_eq!(link.send([entry_of(3, OWN_ROUND.1)]).await, (Some(3), 1, AT_ONCE));
    let backlog = AppendRequest { leader_commit: notice(9).leader_commit, ..entry(4) };
    assert_eq!(link.send([backlog]).await, (Some(9), 1, AT_ONCE));
    let (sent, ()) = tokio::join!(link.send([entry(9)]), peer.gets_consumer_after(TICK));
    assert_eq!(sent, (Some(9), 1, TICK));
}

#[tokio::test(start_paused = true)]
async fn small_appends_carry_the_commit_once_per_interval_without_consumers() {
    let peer = Peer { gets_only_records: true, ..Peer::unread() };
    let mut link = Link::to(&peer);
    let mut commit_of = async |request| link.send([request]).await.0;
    assert_eq!(commit_of(entry(1)).await, Some(1));
    advance(APPLY_INTERVAL - TICK).await;
    assert_eq!(commit_of(entry(2)).await, None);
    advance(TICK).await;
    assert_eq!(commit_of(entry(3)).await, Some(3));
    assert_eq!(commit_of(entry(4)).await, None, "the next interval has begun");

    let committed = AppendRequest { leader_commit: notice(6).leader_commit, ..entry(5) };
    assert_eq!(commit_of(committed).await, Some(6), "no later notice would follow");
    assert_eq!(commit_of(entry_of(6, 1 << 20)).await, Some(6), "a large append");
    peer.gets_consumer_after(AT_ONCE).await;
    assert_eq!(commit_of(entry(7)).await, Some(7), "a consumer waits");
}

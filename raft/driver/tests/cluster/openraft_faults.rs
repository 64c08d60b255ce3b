//! The faults of openraft 0.10.0-alpha.37, and our guards against them.
//!
//! | Fault | Guard |
//! |---|---|
//! | A leader changes the members before its first commit | `Group` waits for that commit |
//! | An old leader's append carries a later commit (issue 2245) | `send_schedule::without_later_commit` |
//! | Apply overtakes a queued snapshot (issue 2116) | `snapshot_receiver` installs one snapshot at a time |
//! | An answer from before a follower's rollback counts | `network` discards it |
//! | An old answer counts for a later commit-only append, and confirms a read | `Group` checks when the request left |
//! | A purge doesn't wait for the stream to such a follower | The log store reads nothing, and `network` ends the stream |
//! | A purge waits for the stream to a slow follower without a limit | `Group::release` has `network` end the stream |
//!
//! Most tests play one of the two nodes themselves, so that they decide the order of the messages.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_log::NodeLog;
use fleetline_log::memory::MemLog;
use fleetline_peer::{MessageKind, pb};
use fleetline_raft_group::{
    AppendRequest, AppendResponse, Command, Entry, Group, GroupConfig, NetworkSnapshot, SnapshotHandle, Vote,
    log_id_to_raft, raft_meta, vote_from_parts,
};
use fleetline_raft_transport::memory::{MemNetwork, MemOptions};
use fleetline_raft_transport::{Lane, PeerAddress, PeerHandler, PeerMessage, PeerTransport, Replier};
use fleetline_snapshot::SnapshotMeta;
use fleetline_types::{LogId, LogIndex, NodeId, Term};
use futures::FutureExt;
use openraft::EntryPayload;
use openraft::errors::Fatal;
use parking_lot::Mutex;
use prost::Message;
use tokio::time::{sleep, timeout};

use super::{GROUP, TestCluster, TestNode, on_virtual_time};
use crate::messages;

const REAL: NodeId = NodeId(1);
const PLAYED: NodeId = NodeId(2);
/// Enough for a few round trips, and much shorter than a heartbeat interval.
const MOMENT: Duration = Duration::from_millis(10);
const WAIT_LIMIT: Duration = Duration::from_secs(20);

async fn until(what: &str, is_met: impl Fn() -> bool) {
    let wait = async {
        while !is_met() {
            sleep(Duration::from_millis(1)).await;
        }
    };
    timeout(WAIT_LIMIT, wait).await.unwrap_or_else(|_| panic!("never happened: {what}"));
}

/// How the played node treats appends.
#[derive(Clone, Copy, Default, PartialEq)]
enum Appends {
    #[default]
    Accept,
    Hold,
    Refuse,
}

#[derive(Default)]
struct Script {
    appends: Appends,
    has_lost_log: bool,
    ignores_heartbeats: bool,
    /// Successful answers that haven't been sent yet. The answer to the end of a snapshot is always held.
    held: Vec<(Replier, PeerMessage)>,
}

impl Script {
    fn answer(&self, append: &pb::AppendRequest) -> pb::AppendResponse {
        let lacks = self.has_lost_log && append.prev.is_some();
        let response = if lacks { AppendResponse::Conflict } else { AppendResponse::Success };
        messages::append_response_to_pb(&response)
    }
}

/// A follower that stores nothing, and answers as its script says.
#[derive(Default)]
struct Played(Mutex<Script>);

impl Played {
    fn join(network: &MemNetwork) -> (Arc<Played>, Arc<dyn PeerTransport>) {
        let played = Arc::new(Played::default());
        let transport = network.endpoint(PLAYED, played.clone());
        transport.set_peer(REAL, PeerAddress { address: "n1".to_owned() });
        (played, transport)
    }

    fn send_held(&self) {
        let held = std::mem::take(&mut self.0.lock().held);
        held.into_iter().for_each(|(replier, answer)| replier.reply(answer));
    }
}

impl PeerHandler for Played {
    fn on_request(&self, _: NodeId, _: Lane, message: PeerMessage, replier: Replier) {
        let mut script = self.0.lock();
        let kind = MessageKind::from_byte(message.kind).unwrap();
        let head = match kind {
            MessageKind::Append if messages::decode::<pb::AppendRequest>(&message).unwrap().one_way => return,
            MessageKind::Append if script.appends == Appends::Refuse => {
                messages::append_refused("busy".to_owned()).encode_to_vec()
            }
            MessageKind::Append => script.answer(&messages::decode(&message).unwrap()).encode_to_vec(),
            MessageKind::Heartbeats if script.ignores_heartbeats => Vec::new(),
            MessageKind::Heartbeats => {
                let frame: pb::Heartbeats = messages::decode(&message).unwrap();
                let answer = |beat: &pb::GroupAppend| pb::GroupAppendResponse {
                    group: beat.group,
                    append: beat.append.as_ref().map(|append| script.answer(append)),
                };
                let groups = frame.groups.iter().map(answer).collect();
                pb::HeartbeatsResponse { groups, ..Default::default() }.encode_to_vec()
            }
            MessageKind::SnapshotChunk => {
                pb::SnapshotChunkResponse { received: u64::MAX, ..Default::default() }.encode_to_vec()
            }
            MessageKind::SnapshotFinish => {
                let finish: pb::SnapshotFinish = messages::decode(&message).unwrap();
                pb::SnapshotFinishResponse { vote: finish.vote, ..Default::default() }.encode_to_vec()
            }
            _ => Vec::new(),
        };
        let answer = PeerMessage { head: head.into(), body: Vec::new(), ..message };
        if kind == MessageKind::SnapshotFinish
            || (kind == MessageKind::Append && script.appends == Appends::Hold)
        {
            script.held.push((replier, answer));
        } else {
            replier.reply(answer);
        }
    }

    fn on_peer_up(&self, _: NodeId) {}

    fn on_peer_down(&self, _: NodeId) {}
}

/// A sole voter with the played node as its learner.
struct Pair {
    cluster: TestCluster,
    leader: Group,
    learner: Arc<Played>,
    _transport: Arc<dyn PeerTransport>,
}

impl Pair {
    async fn start(appends: Appends) -> Pair {
        let config = GroupConfig { append_timeout: WAIT_LIMIT * 10, ..GroupConfig::default() };
        let cluster = TestCluster::start_with(1, &config, MemOptions::default()).await;
        let (learner, _transport) = Played::join(&cluster.network);
        learner.0.lock().appends = appends;
        let pair = Pair { leader: cluster.nodes[&REAL].group(), cluster, learner, _transport };
        pair.write(100).await;
        pair.leader.add_learner(PLAYED).await.unwrap();
        pair
    }

    /// A pair whose leader has sent a full window of appends, and has more to read. Also returns its last entry.
    async fn with_a_waiting_stream() -> (Pair, LogId) {
        let pair = Pair::start(Appends::Accept).await;
        pair.caught_up().await;
        pair.learner.0.lock().appends = Appends::Hold;
        let last = pair.write(30).await;
        assert_eq!(pair.learner.0.lock().held.len(), GroupConfig::default().append_window);
        (pair, last)
    }

    async fn write(&self, entries: usize) -> LogId {
        for _ in 0..entries {
            self.cluster.put("key", "value").await;
            sleep(MOMENT).await;
        }
        self.log().state(GROUP).last.unwrap()
    }

    fn log(&self) -> &MemLog {
        &self.cluster.nodes[&REAL].log
    }

    fn matched(&self) -> Option<LogIndex> {
        self.leader.status().replicas.iter().find(|replica| replica.node == PLAYED)?.matched
    }

    async fn caught_up(&self) {
        let last = self.log().state(GROUP).last.map(|last| last.index);
        until("the learner catches up", || self.matched() == last).await;
    }

    async fn answer_is_held(&self) {
        until("an answer is held", || !self.learner.0.lock().held.is_empty()).await;
    }

    /// The learner loses its log, and a heartbeat tells the leader.
    async fn lose_log(&self) {
        assert!(self.matched().is_some());
        self.learner.0.lock().has_lost_log = true;
        until("the leader notices the loss", || self.matched().is_none()).await;
    }

    /// A pair whose learner has installed a snapshot, and holds back its answer.
    async fn with_an_unanswered_snapshot() -> Pair {
        let pair = Pair::start(Appends::Accept).await;
        pair.caught_up().await;
        pair.learner.0.lock().appends = Appends::Refuse;
        let last = pair.write(10).await;
        pair.leader.compact(last.index, WAIT_LIMIT).await.unwrap();
        pair.answer_is_held().await;
        pair.learner.0.lock().appends = Appends::Accept;
        pair
    }
}

/// The follower may have elected another leader since it sent these answers.
#[test]
fn answers_from_before_a_read_do_not_confirm_it() {
    on_virtual_time(async {
        let pair = Pair::start(Appends::Accept).await;
        pair.caught_up().await;
        pair.leader.change_voters(&BTreeSet::from([REAL, PLAYED])).await.unwrap();
        sleep(MOMENT).await;
        *pair.learner.0.lock() =
            Script { appends: Appends::Hold, ignores_heartbeats: true, ..Script::default() };
        for count in 1..=2 {
            let leader = pair.leader.clone();
            let command = Command { head: Bytes::from_static(b"key"), body: Bytes::from_static(b"new") };
            tokio::spawn(async move { leader.propose(command).await });
            until("the entry arrives", || pair.learner.0.lock().held.len() == count).await;
        }
        let delayed = std::mem::take(&mut pair.learner.0.lock().held);
        let mut read = Box::pin(pair.leader.read_barrier());
        assert!(timeout(MOMENT, &mut read).await.is_err());
        // The first answer causes a commit-only append, which ends at the same entry as the second append.
        for (replier, answer) in delayed {
            replier.reply(answer);
            assert!(timeout(MOMENT, &mut read).await.is_err(), "an old answer has confirmed the read");
        }
        pair.learner.0.lock().appends = Appends::Accept;
        pair.learner.0.lock().ignores_heartbeats = false;
        pair.learner.send_held();
        read.await.unwrap();
    });
}

#[test]
fn a_new_leader_changes_the_voters_only_after_its_first_commit() {
    on_virtual_time(async {
        let network = MemNetwork::new(MemOptions::default());
        let _learner = Played::join(&network);
        let node = TestNode::start_on(&network, REAL.0, MemLog::manual()).await;
        let syncing = || async {
            loop {
                node.log.pump();
                sleep(MOMENT).await;
            }
        };
        let first_term = async {
            let group = node.start_group().await;
            group.initialize(&BTreeSet::from([REAL])).await.unwrap();
            until("the node leads", || group.standing().is_some()).await;
            group.add_learner(PLAYED).await.unwrap();
            node.driver.stop_group(GROUP).await;
            (node.log.state(GROUP).last, node.start_group().await)
        };
        let (before, group) =
            tokio::select! { started = first_term => started, _ = syncing() => unreachable!() };
        // The votes become durable, but not the first entry of the new term.
        while node.log.state(GROUP).last == before {
            node.log.pump_some(1);
            sleep(MOMENT).await;
        }
        let uncommitted = node.log.state(GROUP).last;
        assert!(group.is_leader());

        // A change of learners would leave a joint membership too.
        assert!(timeout(MOMENT * 2, group.add_learner(NodeId(3))).await.is_err());
        assert!(timeout(MOMENT * 2, group.remove_learners(&BTreeSet::from([PLAYED]))).await.is_err());
        let voters = BTreeSet::from([REAL, PLAYED]);
        let mut change = Box::pin(group.change_voters(&voters));
        assert!(timeout(MOMENT * 10, &mut change).await.is_err());
        assert_eq!(node.log.state(GROUP).last, uncommitted, "the change was proposed too early");
        tokio::select! { changed = change => changed.unwrap(), _ = syncing() => unreachable!() }
        assert_eq!(node.log.state(GROUP).last.unwrap().index.0, uncommitted.unwrap().index.0 + 2);
    });
}

#[test]
fn an_old_entry_is_not_applied_for_the_commit_of_a_later_term() {
    on_virtual_time(async {
        let network = MemNetwork::new(MemOptions::default());
        let (_, old_leader) = Played::join(&network);
        let node = TestNode::start(&network, REAL.0).await;
        node.start_group().await;
        let id = |term, index| log_id_to_raft(LogId::new(term, index));
        let send = async |commit| {
            let command = Command { head: Bytes::from_static(b"key"), body: Bytes::from_static(b"old") };
            let request = AppendRequest {
                vote: vote_from_parts(Term(1), PLAYED, true),
                prev_log_id: None,
                leader_commit: Some(commit),
                entries: vec![Entry { log_id: id(1, 0), payload: EntryPayload::Normal(command) }],
            };
            let message = messages::append_to_message(GROUP, request);
            old_leader.send(REAL, Lane::append_of(GROUP), message).await.unwrap().await.unwrap();
            sleep(MOMENT).await;
        };
        send(id(3, 5)).await;
        assert_eq!((node.log.state(GROUP).last, node.value("key")), (Some(LogId::new(1, 0)), None));
        send(id(1, 0)).await;
        assert!(node.value("key").is_some());
    });
}

#[test]
fn an_answer_to_a_probe_from_before_a_rollback_does_not_count() {
    on_virtual_time(async {
        let pair = Pair::start(Appends::Hold).await;
        pair.answer_is_held().await;
        pair.learner.send_held();
        pair.answer_is_held().await;
        pair.lose_log().await;
        pair.learner.send_held();
        sleep(MOMENT).await;
        assert_eq!((pair.matched(), pair.leader.why_stopped()), (None, None));

        *pair.learner.0.lock() = Script::default();
        pair.caught_up().await;
    });
}

#[test]
fn an_answer_to_a_snapshot_from_before_a_rollback_does_not_count() {
    on_virtual_time(async {
        let pair = Pair::with_an_unanswered_snapshot().await;
        pair.lose_log().await;
        pair.learner.send_held();
        sleep(MOMENT).await;
        assert_eq!((pair.matched(), pair.leader.why_stopped()), (None, None));
    });
}

/// The learner holds the answer to any second transfer, so the first must have counted.
#[test]
fn a_snapshot_that_is_installed_after_a_rollback_is_not_sent_again() {
    on_virtual_time(async {
        let pair = Pair::with_an_unanswered_snapshot().await;
        pair.lose_log().await;
        pair.learner.0.lock().has_lost_log = false;
        pair.learner.send_held();
        pair.caught_up().await;
    });
}

#[test]
fn a_purge_after_a_rollback_does_not_stop_the_leader() {
    on_virtual_time(async {
        let (pair, last) = Pair::with_a_waiting_stream().await;
        let mut purge = Box::pin(pair.leader.compact(last.index, WAIT_LIMIT));
        assert!(timeout(MOMENT, &mut purge).await.is_err(), "the purge waits for the stream");
        pair.lose_log().await;
        purge.await.unwrap();
        pair.log().retain_from(GROUP, last.index).unwrap();
        pair.learner.send_held();
        sleep(MOMENT).await;
        assert_eq!(pair.leader.why_stopped(), None);
    });
}

/// The learner has unanswered appends, which would time out only after minutes.
#[test]
fn retention_ends_the_stream_to_a_follower_whose_hold_has_ended() {
    on_virtual_time(async {
        let (pair, last) = Pair::with_a_waiting_stream().await;
        let node = &pair.cluster.nodes[&REAL];
        node.driver.flush_state().await.unwrap();
        pair.leader.release(last.index, WAIT_LIMIT).await.unwrap();
        assert_eq!(Some(pair.log().state(GROUP).first_retained), pair.matched().map(LogIndex::next));
        node.disk.set_capacity(Some(0));
        pair.leader.release(last.index, WAIT_LIMIT).await.unwrap();
        assert_eq!((pair.log().state(GROUP).first_retained, pair.leader.why_stopped()), (last.index, None));
    });
}

/// openraft would repeat the read for as long as the peer accepts empty appends, and never send a snapshot.
#[test]
fn a_stream_whose_entries_are_deleted_ends() {
    on_virtual_time(async {
        let (pair, last) = Pair::with_a_waiting_stream().await;
        pair.log().purge(GROUP, last, Box::new(drop)).unwrap();
        pair.log().retain_from(GROUP, last.index).unwrap();
        pair.learner.0.lock().appends = Appends::Accept;
        pair.learner.send_held();
        // openraft postpones this while the stream runs.
        pair.leader.compact(last.index, WAIT_LIMIT).await.unwrap();
        pair.answer_is_held().await;
    });
}

/// Writes some entries on a sole voter, and returns a snapshot of it.
async fn next_snapshot(cluster: &TestCluster) -> (SnapshotMeta, Bytes) {
    for _ in 0..20 {
        cluster.put("key", "value").await;
    }
    let group = cluster.nodes[&REAL].group();
    let applied = *group.applied().borrow();
    let mut source = group.snapshots().source(applied).await.unwrap();
    let mut bytes = Vec::new();
    loop {
        let piece = source.stream_chunk(bytes.len() as u64, 1 << 20).unwrap();
        bytes.extend_from_slice(&piece.bytes);
        if piece.last {
            return (source.meta().clone(), bytes.into());
        }
    }
}

/// Gives a follower a snapshot while openraft's command queue waits behind appends, and returns the result. With
/// `overlapping`, the installation of an earlier snapshot is still running. This bypasses the driver.
async fn install_behind_waiting_commands(
    overlapping: bool,
) -> Result<(), Fatal<fleetline_raft_group::TypeConfig>> {
    let cluster = TestCluster::start(1).await;
    let earlier = next_snapshot(&cluster).await;
    let later = next_snapshot(&cluster).await;
    let source = &cluster.nodes[&REAL].log;
    let term = later.0.last.term;
    let vote: Vote = vote_from_parts(term, REAL, true);
    // The follower's log ends between the snapshots, and none of it is known to be committed.
    let end = later.0.last.index.0 - 1;
    let log = MemLog::new();
    log.save_vote(GROUP, source.state(GROUP).vote.unwrap(), Box::new(drop)).unwrap();
    log.append(GROUP, source.read(GROUP, LogIndex(0)..LogIndex(end), u64::MAX).unwrap(), Box::new(drop))
        .unwrap();
    let node = TestNode::start_on(&cluster.network, 2, log).await;
    let group = node.start_group().await;
    sleep(MOMENT).await;

    let (meta, bytes) = if overlapping { &earlier } else { &later };
    let mut staging = group.snapshots().begin(meta).unwrap();
    staging.write(0, bytes).unwrap();
    staging.finish().unwrap();
    let install = |meta: &SnapshotMeta| {
        let snapshot = NetworkSnapshot { meta: raft_meta(meta).unwrap(), snapshot: SnapshotHandle::Received };
        let raft = group.raft().clone();
        async move { raft.install_full_snapshot(vote, snapshot).await.map(drop) }.boxed()
    };
    // Each call is polled once, which queues it. openraft runs only when this task waits.
    let mut first = install(&earlier.0);
    if overlapping {
        assert!(first.as_mut().now_or_never().is_none());
    }
    for index in end - 10..end {
        let prev_log_id = Some(log_id_to_raft(LogId::new(term.0, index)));
        let request = AppendRequest { vote, prev_log_id, leader_commit: None, entries: Vec::new() };
        assert!(group.raft().append_entries(request).now_or_never().is_none());
    }
    let mut second = install(&later.0);
    let queue_second = move |_: &_| {
        assert!(second.as_mut().now_or_never().is_none());
        second
    };
    group.raft().with_raft_state(queue_second).await?.await
}

/// Shows why one installation at a time is enough. Any other command waits only for a notification that openraft has
/// sent to itself, and openraft handles all notifications before it takes a snapshot.
#[test]
fn apply_overtakes_a_snapshot_only_if_installations_overlap() {
    on_virtual_time(async {
        assert_eq!(install_behind_waiting_commands(false).await, Ok(()));
        assert_eq!(install_behind_waiting_commands(true).await, Err(Fatal::Panicked));
    });
}

#[test]
fn a_second_snapshot_is_not_taken_while_the_first_is_installed() {
    on_virtual_time(async {
        let cluster = TestCluster::start(1).await;
        let network = MemNetwork::new(MemOptions::default());
        let (_, leader) = Played::join(&network);
        // The first installation never ends, because the leader's vote doesn't become durable.
        let node = TestNode::start_on(&network, REAL.0, MemLog::manual()).await;
        node.start_group().await;
        let vote = Some(messages::vote_to_pb(&vote_from_parts(Term(9), PLAYED, true)));
        let call = async |kind: MessageKind, head: Vec<u8>, body: Vec<Bytes>| {
            let message = PeerMessage { group: GROUP, kind: kind as u8, head: head.into(), body };
            let answer = leader.send(REAL, Lane::Bulk, message).await.unwrap();
            timeout(WAIT_LIMIT, answer).await.ok().map(Result::unwrap)
        };
        let is_taken = async |meta: &SnapshotMeta| {
            let begin = pb::SnapshotBegin { vote, snapshot_id: meta.id.clone(), ..Default::default() };
            let answer =
                call(MessageKind::SnapshotBegin, begin.encode_to_vec(), vec![meta.encode().into()]).await;
            answer.is_some_and(|answer| {
                messages::decode::<pb::SnapshotBeginResponse>(&answer).unwrap().refused.is_empty()
            })
        };

        let (meta, bytes) = next_snapshot(&cluster).await;
        assert!(is_taken(&meta).await);
        let chunk = pb::SnapshotChunk { snapshot_id: meta.id.clone(), offset: 0 };
        call(MessageKind::SnapshotChunk, chunk.encode_to_vec(), vec![bytes]).await.unwrap();
        let finish = pb::SnapshotFinish { vote, snapshot_id: meta.id };
        assert_eq!(call(MessageKind::SnapshotFinish, finish.encode_to_vec(), Vec::new()).await, None);
        assert!(!is_taken(&next_snapshot(&cluster).await.0).await);
    });
}

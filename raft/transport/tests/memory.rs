//! Features of only the in-memory network: faults on purpose, repeatable from a seed.

use std::sync::Arc;
use std::time::Duration;

use fleetline_raft_transport::memory::{CutMode, LinkFaults, MemNetwork, MemOptions, MemTransport};
use fleetline_raft_transport::{Lane, PeerAddress, PeerTransport, ReplyFuture, TransportError};
use fleetline_types::NodeId;
use futures::future::join_all;
use tokio::time::{Instant, timeout};

use crate::integration::common::{ECHO, HOLD, Heard, Recorder, is_pending, message};

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);

struct Nodes {
    network: MemNetwork,
    all: Vec<(Arc<MemTransport>, Arc<Recorder>)>,
}

impl Nodes {
    fn new(options: MemOptions) -> Nodes {
        let network = MemNetwork::new(options);
        let all = (1..=3).map(|node| start(&network, node)).collect();
        Nodes { network, all }
    }

    fn transport(&self, node: NodeId) -> &Arc<MemTransport> {
        &self.all[node.0 as usize - 1].0
    }

    fn recorder(&self, node: NodeId) -> &Arc<Recorder> {
        &self.all[node.0 as usize - 1].1
    }

    async fn send(&self, from: NodeId, to: NodeId, lane: Lane, kind: u8, number: u32) -> ReplyFuture {
        self.transport(from).send(to, lane, message(kind, number, &[])).await.unwrap()
    }
}

fn start(network: &MemNetwork, node: u64) -> (Arc<MemTransport>, Arc<Recorder>) {
    let recorder = Arc::new(Recorder::default());
    let transport = network.endpoint(NodeId(node), recorder.clone());
    for peer in (1..=3).filter(|peer| *peer != node) {
        transport.set_peer(NodeId(peer), PeerAddress { address: "memory".into() });
    }
    (transport, recorder)
}

/// A stormy run: all nodes talk on all lanes while links are cut, broken and healed and a node dies.
async fn storm(seed: u64) -> (Vec<Vec<Heard>>, String, Duration) {
    let start_of_run = Instant::now();
    let faults = LinkFaults { drop: 0.05, duplicate: 0.1, reorder: true, ..LinkFaults::default() };
    let cut_mode = CutMode::HangThenBreak(Duration::from_millis(7));
    let nodes = Arc::new(Nodes::new(MemOptions { seed, faults, cut_mode, ..MemOptions::default() }));
    let talk = [(ONE, TWO), (TWO, THREE), (THREE, ONE), (TWO, ONE)].map(|(from, to)| {
        let nodes = nodes.clone();
        tokio::spawn(async move {
            for number in 0..200 {
                let lane = Lane::ALL[number as usize % 4];
                let sent = nodes.transport(from).send(to, lane, message(ECHO, number, &[])).await;
                if let Ok(reply) = sent {
                    let _ = timeout(Duration::from_millis(5), reply).await;
                }
            }
        })
    });
    for _ in 0..5 {
        tokio::time::sleep(Duration::from_millis(20)).await;
        nodes.network.cut(ONE, TWO);
        nodes.network.isolate(THREE);
        tokio::time::sleep(Duration::from_millis(11)).await;
        nodes.network.heal_all();
        nodes.network.break_connections(TWO, THREE);
    }
    nodes.network.kill(TWO);
    for talk in talk {
        talk.await.unwrap();
    }
    let heard = nodes.all.iter().map(|(_, recorder)| recorder.heard()).collect();
    (heard, format!("{:?}", nodes.network.counters()), start_of_run.elapsed())
}

/// One seed gives one run, to the last event and nanosecond; another seed gives another.
#[test]
fn seeds_repeat() {
    let run = |seed| {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_time().start_paused(true).build().unwrap();
        runtime.block_on(storm(seed))
    };
    let first = run(7);
    for _ in 0..20 {
        assert!(first == run(7), "the same seed gave another run");
    }
    assert!(first != run(8), "another seed gave the same run");
    assert!(first.0.iter().all(|heard| heard.len() > 50), "something happened");
}

/// A cut that hangs loses nothing: messages wait, in order, and arrive when it heals. Only the cut
/// direction waits.
#[tokio::test(start_paused = true)]
async fn cut_and_heal() {
    let nodes = Nodes::new(MemOptions::default());
    nodes.send(ONE, TWO, Lane::Append(0), ECHO, 0).await.await.unwrap();
    nodes.network.cut(ONE, TWO);
    let mut replies = Vec::new();
    for number in 1..50 {
        replies.push(nodes.send(ONE, TWO, Lane::Append(0), ECHO, number).await);
    }
    // The other direction works, but its answers must pass the cut.
    let back = nodes.send(TWO, ONE, Lane::Control, ECHO, 9);
    let _waits = timeout(Duration::from_secs(2), back).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(nodes.recorder(TWO).numbers(1, Lane::Append(0)), [0]);
    assert!(is_pending(&mut replies[0]).await);
    assert!(nodes.transport(ONE).is_up(TWO), "nobody hears of a cut that hangs");
    nodes.network.heal(ONE, TWO);
    for reply in join_all(replies).await {
        reply.unwrap();
    }
    assert_eq!(nodes.recorder(TWO).numbers(1, Lane::Append(0)), (0..50).collect::<Vec<_>>());
}

/// Over a cut link no first connection is made: the send waits for its time, then says so; one that
/// heals in time lets it through.
#[tokio::test(start_paused = true)]
async fn first_connection_over_a_cut() {
    let nodes = Arc::new(Nodes::new(MemOptions::default()));
    nodes.network.cut_both(ONE, TWO);
    let before = Instant::now();
    let sent = nodes.transport(ONE).send(TWO, Lane::Control, message(ECHO, 1, &[])).await;
    assert!(matches!(sent, Err(TransportError::Unreachable { node: TWO, .. })));
    assert_eq!(before.elapsed().as_secs(), 3);
    let waiting = {
        let nodes = nodes.clone();
        tokio::spawn(async move { nodes.send(ONE, TWO, Lane::Control, ECHO, 2).await.await })
    };
    tokio::time::sleep(Duration::from_secs(1)).await;
    nodes.network.heal(ONE, TWO);
    waiting.await.unwrap().unwrap();
}

/// A cut that fails breaks everything at once, both hear it, and sends are refused until it heals.
/// A cut that hangs for too long ends the same way.
#[tokio::test(start_paused = true)]
async fn cuts_that_break() {
    let lasts = Duration::from_secs(10);
    for (mode, after) in [(CutMode::Fail, Duration::ZERO), (CutMode::HangThenBreak(lasts), lasts)] {
        let nodes = Nodes::new(MemOptions { cut_mode: mode, ..MemOptions::default() });
        let reply = nodes.send(ONE, TWO, Lane::Append(1), HOLD, 1).await;
        nodes.recorder(TWO).until(|heard| heard.len() == 2).await;
        let before = Instant::now();
        nodes.network.cut(ONE, TWO);
        assert_eq!(reply.await.unwrap_err(), TransportError::Broken(TWO));
        assert_eq!(before.elapsed().as_secs(), after.as_secs());
        nodes.recorder(ONE).until_heard(Heard::Down(2)).await;
        nodes.recorder(TWO).until_heard(Heard::Down(1)).await;
        let sent = nodes.transport(ONE).send(TWO, Lane::Control, message(ECHO, 1, &[])).await;
        assert!(matches!(sent, Err(TransportError::Unreachable { .. })));
        nodes.network.heal_all();
        nodes.send(ONE, TWO, Lane::Control, ECHO, 2).await.await.unwrap();
    }
}

/// Dropped requests are never answered; with duplication they arrive twice and are answered once.
#[tokio::test(start_paused = true)]
async fn drops_and_duplicates() {
    let nodes = Nodes::new(MemOptions::default());
    nodes.network.set_faults(ONE, TWO, LinkFaults { drop: 1.0, ..LinkFaults::default() });
    let lost = nodes.send(ONE, TWO, Lane::Append(0), ECHO, 1).await;
    timeout(Duration::from_secs(60), lost).await.unwrap_err();
    nodes.network.set_faults(ONE, TWO, LinkFaults { duplicate: 1.0, ..LinkFaults::default() });
    for number in 2..5 {
        nodes.send(ONE, TWO, Lane::Append(0), ECHO, number).await.await.unwrap();
    }
    nodes.recorder(TWO).until(|heard| heard.len() == 7).await;
    assert_eq!(nodes.recorder(TWO).numbers(1, Lane::Append(0)), [2, 2, 3, 3, 4, 4]);
    let counters = nodes.network.counters();
    assert_eq!((counters.dropped, counters.duplicated, counters.answered), (1, 3, 3));
}

/// With reordering, Control is shuffled and appends are not.
#[tokio::test(start_paused = true)]
async fn reordering_spares_appends() {
    let faults = LinkFaults { reorder: true, duplicate: 0.2, ..LinkFaults::default() };
    let nodes = Nodes::new(MemOptions { seed: 3, faults, ..MemOptions::default() });
    let mut replies = Vec::new();
    for number in 0..200 {
        for lane in Lane::ALL {
            replies.push(nodes.send(ONE, TWO, lane, ECHO, number).await);
        }
    }
    join_all(replies).await;
    let in_order = |lane| nodes.recorder(TWO).numbers(1, lane).is_sorted();
    assert_eq!(Lane::ALL.map(in_order), [false, true, true, false]);
}

/// Of what a dying node had sent, a first part arrives and no more, before the others hear of its
/// death and before anything of its next life.
#[tokio::test(start_paused = true)]
async fn last_words() {
    let mut arrived = Vec::new();
    for seed in 0..20 {
        let mut nodes = Nodes::new(MemOptions { seed, ..MemOptions::default() });
        for number in 0..50 {
            nodes.send(TWO, ONE, Lane::Append(0), HOLD, number).await;
        }
        nodes.network.kill(TWO);
        let dead = nodes.transport(TWO).send(ONE, Lane::Control, message(ECHO, 1, &[])).await;
        assert_eq!(dead.unwrap_err(), TransportError::Closed);
        nodes.all[1] = start(&nodes.network, 2);
        for number in 100..110 {
            nodes.send(TWO, ONE, Lane::Append(0), ECHO, number).await.await.unwrap();
        }
        let heard = nodes.recorder(ONE).heard();
        let numbers = nodes.recorder(ONE).numbers(2, Lane::Append(0));
        let count = numbers.iter().filter(|number| **number < 100).count() as u32;
        assert_eq!(numbers, (0..count).chain(100..110).collect::<Vec<_>>());
        let down = heard.iter().position(|heard| *heard == Heard::Down(2)).unwrap() as u32;
        assert_eq!(down, count + 1, "down comes behind the last words");
        assert_eq!(heard[down as usize + 1], Heard::Up(2));
        arrived.push(count);
    }
    assert!(arrived.iter().any(|count| *count > 0) && arrived.iter().any(|count| *count < 50));
}

/// Held messages count against the queue: a cut link makes its senders wait, and healing frees them.
#[tokio::test(start_paused = true)]
async fn a_cut_link_is_bounded() {
    let nodes = Arc::new(Nodes::new(MemOptions { lane_queue_bytes_max: 10_000, ..MemOptions::default() }));
    nodes.send(ONE, TWO, Lane::Bulk, ECHO, 0).await.await.unwrap();
    nodes.network.cut(ONE, TWO);
    let sender = {
        let nodes = nodes.clone();
        tokio::spawn(async move {
            for number in 1..1000 {
                nodes.send(ONE, TWO, Lane::Bulk, ECHO, number).await;
            }
        })
    };
    tokio::time::sleep(Duration::from_secs(3600)).await;
    assert!(!sender.is_finished());
    assert!(nodes.network.counters().held < 100);
    nodes.network.heal(ONE, TWO);
    sender.await.unwrap();
    nodes.recorder(TWO).until(|heard| heard.len() == 1001).await;
}

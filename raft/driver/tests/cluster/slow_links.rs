//! Groups with the default timings of a node, on links whose round trip is far longer than a heartbeat interval.

use std::time::Duration;

use fleetline_raft_group::{Command, GroupConfig};
use fleetline_raft_transport::memory::{LinkFaults, MemOptions};
use fleetline_types::NodeId;
use tokio::time::{Instant, sleep, timeout};

use super::{TestCluster, on_virtual_time};

const ROUND_TRIPS_MS: [u64; 5] = [130, 300, 600, 1200, 2000];
/// Longer than any timeout.
const LONG: Duration = Duration::from_secs(60);

const fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// Links with this round trip, and up to 50 ms of jitter in each direction.
fn links(round_trip_ms: u64) -> LinkFaults {
    let delay_min = ms(round_trip_ms / 2);
    LinkFaults { delay_min, delay_max: delay_min + ms(50), ..LinkFaults::default() }
}

async fn start(count: u64, seed: u64, faults: LinkFaults) -> (TestCluster, NodeId) {
    let config = GroupConfig::of_node(ms(150), (ms(400), ms(600)));
    let network = MemOptions { seed, faults, connect_timeout: LONG, ..MemOptions::default() };
    let cluster = TestCluster::start_with(count, &config, network).await;
    cluster.nodes.values().for_each(|node| node.driver.let_groups_rest(Duration::from_secs(2)));
    timeout(LONG, cluster.put("a", "1")).await.expect("no first write");
    let leader = cluster.leader().await;
    (cluster, leader)
}

/// Reads and writes succeed at the first attempt, after pauses of any length, and the leader stays.
async fn assert_serves(cluster: &TestCluster, leader: NodeId, case: &str) {
    let group = cluster.nodes[&leader].group();
    let term = group.status().term;
    for pause_ms in [0, 10, 170, 450, 900, 2500, 20_000] {
        sleep(ms(pause_ms)).await;
        let write = group.propose(Command { head: "a".into(), body: "2".into() }).await;
        assert!(write.is_ok(), "{case}, after {pause_ms} ms: {write:?}");
        sleep(ms(pause_ms)).await;
        let read = group.read_barrier().await;
        assert!(read.is_ok(), "{case}, after {pause_ms} ms: {read:?}");
        assert_eq!(group.without_majority_for(), None, "{case}");
    }
    assert_eq!(group.leader(), (Some(leader), term), "{case}");
}

/// How long it takes to commit a write after the leader was killed or cut off.
async fn failover(cluster: &mut TestCluster, leader: NodeId, is_killed: bool) -> Duration {
    if is_killed {
        cluster.network.kill(leader);
    } else {
        cluster.network.isolate(leader);
    }
    let lost = cluster.nodes.remove(&leader).unwrap();
    let before = Instant::now();
    timeout(LONG, cluster.put("after", "1")).await.expect("no failover");
    let took = before.elapsed();
    lost.driver.shutdown().await;
    took
}

/// A group elects its first leader on slow links, serves, and rests when it is idle.
#[test]
fn a_group_starts_and_serves() {
    for (count, round_trip) in [3, 5].into_iter().flat_map(|count| ROUND_TRIPS_MS.map(|time| (count, time))) {
        on_virtual_time(async move {
            let case = format!("{count} nodes, {round_trip} ms");
            let (cluster, leader) = start(count, round_trip, links(round_trip)).await;
            assert_serves(&cluster, leader, &case).await;
            sleep(LONG).await;
            assert!(cluster.nodes.values().all(|node| node.group().rests()), "{case}");
        });
    }
}

/// Links that slow down cause no election, and the group serves again after three round trips.
#[test]
fn links_slow_down() {
    for round_trip in &ROUND_TRIPS_MS[..4] {
        on_virtual_time(async move {
            let (cluster, leader) = start(3, 1, LinkFaults::default()).await;
            cluster.network.set_all_faults(links(*round_trip));
            sleep(ms(3 * (round_trip + 100))).await;
            assert_serves(&cluster, leader, &format!("{round_trip} ms")).await;
        });
    }
}

/// A leader whose clock is slowed by one distant follower still sends heartbeats to the near follower in time.
#[test]
fn one_distant_follower() {
    on_virtual_time(async {
        let (cluster, leader) = start(3, 1, LinkFaults::default()).await;
        let followers: Vec<NodeId> = cluster.nodes.keys().copied().filter(|id| *id != leader).collect();
        cluster.network.set_faults(followers[0], leader, links(4000));
        let group = cluster.nodes[&leader].group();
        let near = cluster.nodes[&followers[1]].group();
        for _ in 0..500 {
            sleep(ms(20)).await;
            group.wake();
            near.wake();
            let heard = near.raft().with_raft_state(|state| {
                state.vote_last_modified().map(|at| openraft::Instant::elapsed(&at))
            });
            let silence = heard.await.unwrap().unwrap();
            assert!(silence < ms(600), "{silence:?}");
        }
        assert!(group.stretch(ms(1)) > ms(5), "the leader's clock was not slowed");
    });
}

/// A lost leader is replaced within a few round trips.
#[test]
fn failover_on_slow_links() {
    for (round_trip, seed) in ROUND_TRIPS_MS[..4].iter().flat_map(|time| (1..=6).map(|seed| (*time, seed))) {
        on_virtual_time(async move {
            let (mut cluster, leader) = start(3, seed, links(round_trip)).await;
            let is_killed = seed % 2 == 0;
            let took = failover(&mut cluster, leader, is_killed).await;
            let limit = ms(1500) + ms(round_trip + 100) * 5;
            assert!(took < limit, "{round_trip} ms, seed {seed}: {took:?}");
        });
    }
}

/// Failover on a fast network is quick, also directly after the network was slow.
#[test]
fn failover_on_fast_links() {
    for seed in 1..=12 {
        on_virtual_time(async move {
            let first = if seed % 3 == 0 { links(1200) } else { LinkFaults::default() };
            let (mut cluster, leader) = start(3, seed, first).await;
            cluster.network.set_all_faults(LinkFaults::default());
            sleep(ms(1000 + 400 * seed)).await;
            let is_killed = seed % 2 == 0;
            let took = failover(&mut cluster, leader, is_killed).await;
            assert!(took < ms(if is_killed { 100 } else { 1500 }), "seed {seed}: {took:?}");
        });
    }
}

/// A leader that hears no follower says for how long, whether it was busy or resting. It stops saying so when they are back.
#[test]
fn a_leader_without_a_majority_says_so() {
    for idle in [Duration::ZERO, LONG] {
        on_virtual_time(async move {
            let (cluster, leader) = start(3, 1, LinkFaults::default()).await;
            let group = cluster.nodes[&leader].group();
            sleep(idle).await;
            assert_eq!(group.without_majority_for(), None);
            for follower in cluster.nodes.keys().filter(|id| **id != leader) {
                cluster.network.cut(*follower, leader);
            }
            sleep(ms(5000)).await;
            let time = group.without_majority_for().unwrap();
            assert!((ms(4000)..ms(5500)).contains(&time), "{time:?}");
            cluster.network.heal_all();
            sleep(ms(1000)).await;
            assert!(cluster.nodes.values().all(|node| node.group().without_majority_for().is_none()));
        });
    }
}

/// A proposal doesn't wait for the whole round trip of the proposal before it.
#[test]
fn a_proposal_follows_a_slow_commit_without_waiting_for_it() {
    on_virtual_time(async {
        let (cluster, leader) = start(3, 1, links(2000)).await;
        let group = cluster.nodes[&leader].group();
        let write = async |after| {
            sleep(after).await;
            let before = Instant::now();
            group.propose(Command { head: "a".into(), body: "2".into() }).await.unwrap();
            before.elapsed()
        };
        write(ms(5000)).await;
        let (first, second) = tokio::join!(write(ms(0)), write(ms(100)));
        assert!(second < first + ms(1000), "{first:?}, then {second:?}");
    });
}

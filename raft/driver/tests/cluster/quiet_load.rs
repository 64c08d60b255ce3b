//! Groups that store a few small entries per second, with the default timings of a node: what they send, and how they fail over.

use std::time::Duration;

use fleetline_log::NodeLog;
use fleetline_raft_group::GroupConfig;
use fleetline_raft_transport::memory::MemOptions;
use fleetline_types::{GroupId, NodeId};
use tokio::time::{Instant, advance, sleep};

use super::sharing::start_group;
use super::{GROUP, Register, TestCluster, on_virtual_time};

/// A commit takes one round trip of at most 2 ms, and the timers round up.
const ONE_ROUND: Duration = ms(5);

const fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

fn default_timings() -> GroupConfig {
    GroupConfig::of_node(ms(150), (ms(400), ms(600)))
}

async fn start(nodes: u64, seed: u64) -> (TestCluster, NodeId) {
    start_with(nodes, seed, &default_timings()).await
}

/// A cluster whose followers have reported that they have no consumers, and its leader.
async fn start_with(nodes: u64, seed: u64, config: &GroupConfig) -> (TestCluster, NodeId) {
    let cluster = TestCluster::start_with(nodes, config, MemOptions { seed, ..MemOptions::default() }).await;
    cluster.nodes.values().for_each(|node| node.driver.let_groups_rest(Duration::from_secs(2)));
    for _ in 0..10 {
        cluster.put("a", "0").await;
        sleep(ms(100)).await;
    }
    let leader = cluster.leader().await;
    (cluster, leader)
}

async fn time_of_put(cluster: &TestCluster) -> Duration {
    let begun = Instant::now();
    cluster.put("a", "1").await;
    begun.elapsed()
}

fn followers(cluster: &TestCluster, leader: NodeId) -> Vec<NodeId> {
    cluster.nodes.keys().copied().filter(|node| *node != leader).collect()
}

/// The requests between the nodes for 100 entries with this pause between them.
async fn requests_for_entries(pause: Duration) -> u64 {
    let (cluster, _) = start(3, 1).await;
    let before = cluster.network.counters().requests;
    for _ in 0..100 {
        assert!(time_of_put(&cluster).await <= ONE_ROUND);
        sleep(pause).await;
    }
    cluster.network.counters().requests - before
}

#[test]
fn a_rare_entry_needs_no_heartbeats_and_no_commit_notices() {
    on_virtual_time(async {
        // One request for each follower.
        let requests = requests_for_entries(ms(130)).await;
        assert!((198..=202).contains(&requests), "{requests}");
    });
}

#[test]
fn a_read_does_not_wait_for_the_heartbeats_of_other_groups() {
    on_virtual_time(async {
        let (cluster, leader) = start(3, 1).await;
        let begun = Instant::now();
        for _ in 0..20 {
            cluster.nodes[&leader].group().read_barrier().await.unwrap();
        }
        assert!(begun.elapsed() <= 20 * ONE_ROUND, "{:?}", begun.elapsed());
    });
}

#[test]
fn the_third_replica_gets_frequent_entries_together() {
    on_virtual_time(async {
        let requests = requests_for_entries(ms(3)).await;
        assert!((100..125).contains(&requests), "{requests}");
    });
}

#[test]
fn every_replica_applies_the_last_entry_within_half_a_second() {
    on_virtual_time(async {
        let (cluster, _) = start(3, 1).await;
        cluster.put("a", "last").await;
        sleep(ms(500)).await;
        assert!(cluster.nodes.values().all(|node| node.value("a").is_some_and(|value| value == "last")));
    });
}

/// Followers whose timeouts haven't been raised yet would otherwise depose this leader.
#[test]
fn a_long_lease_does_not_make_heartbeats_rare() {
    on_virtual_time(async {
        let (cluster, _) = start_with(3, 1, &GroupConfig::of_node(ms(150), (ms(3000), ms(6000)))).await;
        cluster.put("a", "last").await;
        sleep(ms(100)).await;
        for _ in 0..3 {
            let before = cluster.network.counters().requests;
            sleep(ms(400)).await;
            assert!(cluster.network.counters().requests >= before + 2);
        }
    });
}

#[test]
fn a_leader_renews_its_lease_at_once_after_a_stall() {
    for seed in 1..=8 {
        on_virtual_time(async {
            let (cluster, leader) = start(3, seed).await;
            advance(ms(700)).await;
            // A heartbeat waits 6 ms for those of other groups.
            sleep(ms(7) + ONE_ROUND).await;
            let group = cluster.nodes[&leader].group();
            assert_eq!((group.is_leader(), group.without_majority_for()), (true, None), "seed {seed}");
        });
    }
}

#[test]
fn a_transfer_does_not_wait_for_deferred_appends() {
    for (place, pause) in (0..2).flat_map(|place| [0, 15, 30].map(|pause| (place, ms(pause)))) {
        on_virtual_time(async {
            let (cluster, leader) = start(3, 1).await;
            let successor = followers(&cluster, leader)[place];
            sleep(pause).await;
            cluster.put("a", "last").await;
            cluster.nodes[&leader].group().transfer_leader(successor).await.unwrap();
            sleep(ONE_ROUND * 3).await;
            assert!(cluster.nodes[&successor].group().is_leader(), "follower {place} after {pause:?}");
        });
    }
}

#[test]
fn a_backlog_of_small_appends_is_not_deferred() {
    on_virtual_time(async {
        let (cluster, leader) =
            start_with(3, 1, &GroupConfig { append_entries_max: 2, ..default_timings() }).await;
        let behind = followers(&cluster, leader)[0];
        cluster.network.isolate(behind);
        for _ in 0..100 {
            cluster.put("a", "1").await;
        }
        cluster.network.heal_all();
        sleep(ms(300)).await;
        let last = |node: NodeId| cluster.nodes[&node].log.state(GROUP).last;
        assert_eq!(last(behind), last(leader));
    });
}

#[test]
fn a_follower_with_consumers_gets_each_entry_at_once() {
    on_virtual_time(async {
        let (cluster, _) = start(3, 1).await;
        cluster.nodes.values().for_each(|node| node.group().note_reader());
        cluster.put("a", "reports the consumers").await;
        sleep(ms(60)).await;
        for number in 0..20 {
            cluster.put("a", &number.to_string()).await;
            sleep(ONE_ROUND * 2).await;
            assert!(cluster.nodes.values().all(|node| node.value("a") == Some(number.to_string().into())));
        }
    });
}

#[test]
fn a_commit_notice_for_consumers_gets_no_response() {
    on_virtual_time(async {
        let (cluster, _) = start(3, 1).await;
        let put = async || {
            cluster.nodes.values().for_each(|node| node.group().note_reader());
            cluster.put("a", "1").await;
            sleep(ms(60)).await;
        };
        put().await;
        let before = cluster.network.counters();
        for _ in 0..20 {
            put().await;
        }
        let after = cluster.network.counters();
        // Each follower gets the entry and then its commit.
        assert_eq!((after.requests - before.requests, after.answered - before.answered), (80, 40));
    });
}

#[test]
fn a_stalled_follower_delays_one_commit_briefly() {
    for place in 0..2 {
        on_virtual_time(async {
            let (cluster, leader) = start(3, 1).await;
            cluster.network.isolate(followers(&cluster, leader)[place]);
            assert!(time_of_put(&cluster).await <= ms(50) + ONE_ROUND);
            for _ in 0..5 {
                assert!(time_of_put(&cluster).await <= ONE_ROUND);
            }
        });
    }
}

#[test]
fn five_replicas_commit_in_one_round() {
    on_virtual_time(async {
        let (cluster, _) = start(5, 1).await;
        for _ in 0..20 {
            assert!(time_of_put(&cluster).await <= ONE_ROUND);
            sleep(ms(7)).await;
        }
    });
}

/// The followers' ticks are off when the leader falls silent, and one of them lacks the last entry.
#[test]
fn a_silent_leader_is_replaced_after_its_lease_and_one_election_timeout() {
    for seed in 1..=8 {
        on_virtual_time(async {
            let (cluster, leader) = start(3, seed).await;
            let index = cluster.put("a", "acknowledged").await;
            cluster.network.isolate(leader);
            let begun = Instant::now();
            let followers = followers(&cluster, leader);
            let successor = loop {
                if let Some(node) = followers.iter().find(|node| cluster.nodes[node].group().is_leader()) {
                    break *node;
                }
                sleep(ms(5)).await;
            };
            assert!(begun.elapsed() <= ms(1400), "seed {seed}: {:?}", begun.elapsed());
            assert!(cluster.nodes[&successor].log.state(GROUP).last.unwrap().index.0 >= index);
            cluster.wait_value(successor, "a", "acknowledged").await;
        });
    }
}

#[test]
fn heartbeats_and_notices_of_quiescent_groups_leave_together() {
    on_virtual_time(async {
        let (cluster, leader) = start(3, 1).await;
        let id = GroupId(2);
        for node in cluster.nodes.values() {
            start_group(node, id, Register(id)).await;
        }
        let idle = cluster.nodes[&leader].driver.group(id).unwrap();
        idle.initialize(&cluster.nodes.keys().copied().collect()).await.unwrap();
        for _ in 0..10 {
            cluster.put("a", "stays active").await;
            sleep(ms(500)).await;
        }
        assert!(idle.is_leader() && idle.rests());
        let mut counts = Vec::new();
        for _ in 0..1000 {
            counts.push(cluster.network.counters().requests);
            sleep(ms(1)).await;
        }
        // Two frames for each follower, in less time than a heartbeat waits for others.
        assert_eq!(counts.windows(4).map(|counts| counts[3] - counts[0]).max(), Some(4));
    });
}

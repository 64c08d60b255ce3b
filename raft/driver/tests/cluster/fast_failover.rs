//! The successor of a leader whose process has died, and the time until it takes over.

use std::time::Duration;

use fleetline_log::NodeLog;
use fleetline_log::memory::MemLog;
use fleetline_raft_group::Command;
use fleetline_raft_transport::memory::LinkFaults;
use fleetline_types::{LogIndex, NodeId};
use tokio::time::Instant;

use super::{GROUP, TestCluster, TestNode, on_virtual_time};

/// How long nobody leads when a leader dies: far below the election time-out.
const GAP_MAX: Duration = Duration::from_millis(250);

/// Kills the leader; gives how long it took until something was committed without it.
async fn gap_without(cluster: &mut TestCluster, dead: NodeId) -> Duration {
    cluster.network.kill(dead);
    let node = cluster.nodes.remove(&dead).unwrap();
    let before = Instant::now();
    cluster.put("after", "1").await;
    let gap = before.elapsed();
    node.driver.shutdown().await;
    gap
}

/// Commits `count` entries that `laggard` doesn't get.
async fn put_without(cluster: &TestCluster, leader: NodeId, laggard: NodeId, count: usize) {
    let deaf = LinkFaults { drop: 1.0, ..LinkFaults::default() };
    cluster.network.set_faults(leader, laggard, deaf);
    for _ in 0..count {
        let command = Command { head: "late".into(), body: "1".into() };
        cluster.nodes[&leader].group().propose(command).await.unwrap();
    }
}

/// A leader whose process dies is replaced far below the election time-out, and nothing that it
/// acknowledged is gone.
#[test]
fn a_dead_leader_is_succeeded_at_once() {
    on_virtual_time(async {
        let mut cluster = TestCluster::start(3).await;
        cluster.put("a", "1").await;
        let dead = cluster.leader().await;
        let gap = gap_without(&mut cluster, dead).await;
        assert!(gap < GAP_MAX, "gap {gap:?}");
        for node in cluster.nodes.keys() {
            cluster.wait_value(*node, "a", "1").await;
        }
    });
}

#[test]
fn a_failover_counts_as_one_unplanned_election_and_a_handover_as_none() {
    on_virtual_time(async {
        let mut cluster = TestCluster::start(3).await;
        cluster.put("a", "1").await;
        let old = cluster.leader().await;
        let new = *cluster.nodes.keys().find(|node| **node != old).unwrap();
        let count = |cluster: &TestCluster, except: Option<NodeId>| -> u64 {
            let nodes = cluster.nodes.iter().filter(|(id, _)| Some(**id) != except);
            nodes.map(|(_, node)| node.driver.unplanned_elections(GROUP)).sum()
        };
        cluster.wait_value(new, "a", "1").await;
        let before = count(&cluster, None);
        cluster.nodes[&old].group().transfer_leader(new).await.unwrap();
        cluster.put("b", "1").await;
        assert_eq!((cluster.leader().await, count(&cluster, None)), (new, before));

        let before = count(&cluster, Some(new));
        gap_without(&mut cluster, new).await;
        assert_eq!(count(&cluster, None), before + 1);
    });
}

/// That holds whichever of its successors has the shorter log: it doesn't take a term from the other one.
#[test]
fn the_longest_log_succeeds() {
    for which in 0..2 {
        on_virtual_time(async move {
            let mut cluster = TestCluster::start(3).await;
            cluster.put("a", "1").await;
            let dead = cluster.leader().await;
            let laggard = *cluster.nodes.keys().filter(|id| **id != dead).nth(which).unwrap();
            put_without(&cluster, dead, laggard, 1).await;
            let gap = gap_without(&mut cluster, dead).await;
            assert!(gap < GAP_MAX, "gap {gap:?} with the shorter log on {laggard}");
            cluster.wait_value(laggard, "late", "1").await;
        });
    }
}

/// Successors that don't hear each other at first try again, long before the election time-out.
#[test]
fn successors_try_again() {
    on_virtual_time(async {
        let mut cluster = TestCluster::start(3).await;
        cluster.put("a", "1").await;
        let dead = cluster.leader().await;
        let deaf = LinkFaults { drop: 1.0, ..LinkFaults::default() };
        cluster.network.set_all_faults(deaf);
        let network = cluster.network.clone();
        tokio::spawn(async move {
            tokio::time::sleep(Duration::from_millis(250)).await;
            network.set_all_faults(LinkFaults::default());
        });
        let gap = gap_without(&mut cluster, dead).await;
        assert!(gap < Duration::from_millis(1000), "gap {gap:?}");
    });
}

/// A replica whose disk has forgotten doesn't succeed anybody: with the vote of one that never had what was
/// forgotten, it would lead without it.
#[test]
fn an_amnesiac_succeeds_nobody() {
    for which in 0..2 {
        on_virtual_time(amnesiac_successor(which));
    }
}

async fn amnesiac_successor(which: usize) {
    let mut cluster = TestCluster::start(3).await;
    cluster.put("a", "1").await;
    let leader = cluster.leader().await;
    let others: Vec<NodeId> = cluster.nodes.keys().copied().filter(|id| *id != leader).collect();
    let forgets = others[which];
    let laggard = others[1 - which];
    cluster.wait_value(laggard, "a", "1").await;
    let both_have = cluster.nodes[&laggard].group().status().last.unwrap();
    // More than go in one append.
    put_without(&cluster, leader, laggard, 1000).await;

    cluster.network.kill(forgets);
    let old = cluster.nodes.remove(&forgets).unwrap();
    old.driver.shutdown().await;
    let state = old.log.state(GROUP);
    let kept = old.log.read(GROUP, LogIndex(0)..LogIndex(both_have.0 + 1), u64::MAX).unwrap();
    let log = MemLog::new();
    log.save_vote(GROUP, state.vote.unwrap(), Box::new(|_| ())).unwrap();
    log.append(GROUP, kept, Box::new(|_| ())).unwrap();
    log.set_amnesia(GROUP);
    let node = TestNode::start_on(&cluster.network, forgets.0, log).await;
    let group = node.start_group().await;

    // The leader dies in the middle of the refill.
    while group.status().last <= Some(both_have) {
        tokio::time::sleep(Duration::from_micros(50)).await;
    }
    cluster.network.kill(leader);
    assert!(node.log.state(GROUP).last < state.last, "refilled already");

    let elected = group.raft().wait(Some(Duration::from_secs(60)));
    let elected = elected.metrics(|m| m.current_leader.is_some_and(|id| id != leader.0), "a leader").await;
    assert!(elected.is_err(), "leads without what was acknowledged: {:?}", group.status());
}

//! Groups with the default timings of a node, on disks whose syncs take far longer than the leader's lease.

use std::collections::BTreeMap;
use std::time::Duration;

use fleetline_log::memory::MemLog;
use fleetline_raft_group::{Command, GroupConfig};
use fleetline_raft_transport::memory::{MemNetwork, MemOptions};
use fleetline_types::{LogId, NodeId, Term};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::{TestCluster, TestNode, on_virtual_time};

const SLOW_SYNC: Duration = Duration::from_secs(2);

const fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// Three nodes whose syncs have just become slow, and their leader.
async fn start(slow_sync: Duration) -> (TestCluster, NodeId) {
    fleetline_raft_group::seed_this_thread(Some(1));
    let network = MemNetwork::new(MemOptions { seed: 1, ..MemOptions::default() });
    let config = GroupConfig::of_node(ms(150), (ms(400), ms(600)));
    let sync_time = watch::Sender::new(ms(1));
    let mut nodes = BTreeMap::new();
    for id in 1..=3 {
        let node = TestNode::start_with(&network, id, MemLog::manual(), config.clone()).await;
        let (log, sync_time) = (node.log.clone(), sync_time.subscribe());
        tokio::spawn(async move {
            loop {
                let time = *sync_time.borrow();
                sleep(time).await;
                log.pump();
            }
        });
        node.start_group().await;
        nodes.insert(NodeId(id), node);
    }
    nodes[&NodeId(1)].group().initialize(&nodes.keys().copied().collect()).await.unwrap();
    let cluster = TestCluster { network, nodes };
    cluster.put("a", "1").await;
    sleep(ms(1000)).await;
    sync_time.send_replace(slow_sync);
    sleep(ms(10)).await;
    let leader = cluster.leader().await;
    (cluster, leader)
}

fn command() -> Command {
    Command { head: "a".into(), body: "2".into() }
}

#[test]
fn a_leader_serves_while_its_followers_sync() {
    on_virtual_time(async {
        let (cluster, leader) = start(SLOW_SYNC).await;
        let group = cluster.nodes[&leader].group();
        let meanwhile = async {
            sleep(SLOW_SYNC / 2).await;
            assert_eq!(group.without_majority_for(), None);
            timeout(SLOW_SYNC / 4, group.read_barrier()).await.unwrap().unwrap();
            group.propose(command()).await.unwrap();
        };
        let (first, ()) = tokio::join!(group.propose(command()), meanwhile);
        first.unwrap();
    });
}

#[test]
fn a_leader_loses_its_majority_to_stalled_disks() {
    on_virtual_time(async {
        let (cluster, leader) = start(Duration::from_secs(3600)).await;
        let group = cluster.nodes[&leader].group();
        assert!(timeout(ms(5000), group.propose(command())).await.is_err());
        assert_eq!(group.without_majority_for(), None);
        sleep(ms(25_000)).await;
        assert!(group.without_majority_for().is_some());
    });
}

#[test]
fn only_the_current_leader_and_synced_entries_are_confirmed() {
    on_virtual_time(async {
        let (cluster, leader) = start(SLOW_SYNC).await;
        let follower = cluster.nodes.iter().find(|(id, _)| **id != leader).unwrap().1.group();
        let status = follower.status();
        let (term, synced) = (status.term, LogId { term: status.term, index: status.last.unwrap() });
        assert!(!follower.may_confirm_before_sync((term, leader), Some(synced)), "no sync is pending");

        drop(timeout(SLOW_SYNC / 4, cluster.nodes[&leader].group().propose(command())).await);
        assert!(follower.may_confirm_before_sync((term, leader), Some(synced)));
        let earlier = Term(term.0 - 1);
        for (asker, named) in [
            ((earlier, leader), synced),
            ((term, NodeId(9)), synced),
            ((term, leader), LogId { term: earlier, ..synced }),
            ((term, leader), LogId { index: synced.index.next(), ..synced }),
        ] {
            assert!(!follower.may_confirm_before_sync(asker, Some(named)), "{asker:?} {named:?}");
        }
    });
}

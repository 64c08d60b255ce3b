//! Groups with the default timings of a node, on disks whose syncs take far longer than the leader's lease.

use std::collections::BTreeMap;
use std::time::Duration;

use fleetline_log::NodeLog;
use fleetline_log::memory::MemLog;
use fleetline_raft_group::{Command, GroupConfig, TypeConfig, log_id_to_raft, vote_from_parts};
use fleetline_raft_transport::memory::{MemNetwork, MemOptions};
use fleetline_types::{LogId, NodeId, Term};
use openraft::raft::VoteRequest;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::{GROUP, TestCluster, TestNode, on_virtual_time};

const SLOW_SYNC: Duration = Duration::from_secs(2);

const fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// Three nodes whose syncs have just become slow, and their leader.
async fn start(slow_sync: Duration) -> (TestCluster, NodeId) {
    start_with(slow_sync, Duration::ZERO).await
}

async fn start_with(slow_sync: Duration, ack_delay: Duration) -> (TestCluster, NodeId) {
    fleetline_raft_group::seed_this_thread(Some(1));
    let network = MemNetwork::new(MemOptions { seed: 1, ..MemOptions::default() });
    let config = GroupConfig { ack_delay, ..GroupConfig::of_node(ms(150), (ms(400), ms(600))) };
    let sync_time = watch::Sender::new(ms(1));
    let mut nodes = BTreeMap::new();
    for id in 1..=3 {
        let node = TestNode::start_with(&network, id, MemLog::manual(), config.clone()).await;
        let (log, sync_time) = (node.log.clone(), sync_time.subscribe());
        tokio::spawn(async move {
            loop {
                // A sync covers only what was queued when it began.
                let queued = usize::try_from(log.stats().queued).unwrap();
                let time = if queued == 0 { ms(1) } else { *sync_time.borrow() };
                sleep(time).await;
                log.pump_some(queued);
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
fn with_an_ack_delay_a_proposal_does_not_wait_for_the_previous_commit() {
    for (ack_delay, expected) in [(Duration::ZERO, 1), (ms(20), 2)] {
        on_virtual_time(async {
            let (cluster, leader) = start_with(ms(100), ack_delay).await;
            let group = cluster.nodes[&leader].group();
            let ends = || {
                cluster.nodes.values().map(|node| node.log.state(GROUP).last.unwrap().index.0).max().unwrap()
            };
            let before = ends();
            for _ in 0..2 {
                timeout(ms(5), group.propose(command())).await.unwrap_err();
            }
            assert_eq!(ends() - before, expected, "{ack_delay:?}");
        });
    }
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
fn a_leader_keeps_leading_while_it_purges() {
    on_virtual_time(async {
        let (cluster, leader) = start(SLOW_SYNC).await;
        let group = cluster.nodes[&leader].group();
        let status = group.status();
        group.compact(status.applied.unwrap(), SLOW_SYNC * 2).await.unwrap();
        sleep(SLOW_SYNC * 3).await;
        for node in cluster.nodes.values() {
            assert_eq!(node.group().leader(), (Some(leader), status.term));
        }
    });
}

/// The old leader returns while the votes are being saved. It and the other voter could then grant each other's pre-votes.
#[test]
fn one_election_replaces_a_silent_leader() {
    on_virtual_time(async {
        let (cluster, leader) = start(SLOW_SYNC).await;
        let term = cluster.nodes[&leader].group().status().term;
        cluster.network.isolate(leader);
        sleep(SLOW_SYNC * 2).await;
        cluster.network.heal_all();
        sleep(SLOW_SYNC * 5).await;
        timeout(SLOW_SYNC * 5, cluster.put("a", "2")).await.expect("no leader");
        for node in cluster.nodes.values() {
            assert_eq!(node.group().status().term, Term(term.0 + 1));
        }
    });
}

/// A candidate's timeout has expired when its own vote is saved, so it sends its next pre-vote together with its vote request.
#[test]
fn a_pre_vote_that_overtakes_its_vote_request_does_not_count() {
    on_virtual_time(async {
        let (cluster, leader) = start(SLOW_SYNC).await;
        let (id, node) = cluster.nodes.iter().find(|(id, _)| **id != leader).unwrap();
        let (voter, candidate) = (node.group(), NodeId(9));
        let term = voter.status().term;
        let (next, after_next) = (Term(term.0 + 1), Term(term.0 + 2));
        cluster.network.isolate(*id);
        sleep(SLOW_SYNC).await;
        assert!(voter.allows_campaign(candidate, after_next, term).await, "no vote request follows");

        let last = node.log.state(GROUP).last.map(log_id_to_raft);
        let request = VoteRequest::<TypeConfig>::new(vote_from_parts(next, candidate, false), last);
        let (is_allowed, answer) =
            tokio::join!(voter.allows_campaign(candidate, after_next, term), voter.raft().vote(request));
        assert!(!is_allowed && answer.unwrap().vote_granted);
        assert!(voter.allows_campaign(candidate, after_next, next).await);
        assert!(!voter.allows_campaign(leader, after_next, next).await);
        sleep(SLOW_SYNC * 4).await;
        assert!(voter.allows_campaign(leader, after_next, next).await);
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

//! Disks that have forgotten: what their replicas may still do, and who notices when they don't know it.

use std::io::IoSlice;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use fleetline_env::{Disk, OpenMode};
use fleetline_log::NodeLog;
use fleetline_log::memory::MemLog;
use fleetline_raft_group::{AppendRequest, Command, GroupError, entry_from_log, is_whole, vote_from_parts};
use fleetline_raft_transport::memory::{LinkFaults, MemNetwork, MemOptions};
use fleetline_state::{StateBatch, StateStore};
use fleetline_types::{LogIndex, NodeId};

use super::{GROUP, TestCluster, TestNode, on_virtual_time, with_a_leaver, without_a_follower};

/// A disk with an old image of its log doesn't know that it has forgotten. The leader that it had answered does: the
/// replica is told, and doesn't vote until it is refilled.
#[test]
fn a_log_that_went_back_is_noticed() {
    on_virtual_time(async {
        let (mut cluster, follower, log) = without_a_follower(10).await;
        log.truncate_after(GROUP, Some(LogIndex(4)), Box::new(|_| ())).unwrap();
        assert!(!log.state(GROUP).amnesia);
        // Slow enough that the refilling can be watched.
        let slow = Duration::from_millis(20);
        cluster.network.set_all_faults(LinkFaults {
            delay_min: slow,
            delay_max: slow,
            ..LinkFaults::default()
        });
        let node = TestNode::start_on(&cluster.network, follower.0, log).await;
        node.start_group().await;
        while !node.log.state(GROUP).amnesia {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        while node.log.state(GROUP).amnesia {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        assert_eq!(node.value("k9").as_deref(), Some(b"v".as_slice()));
        cluster.nodes.insert(follower, node);
        cluster.put("k0", "w").await;
        cluster.wait_value(follower, "k0", "w").await;
    });
}

/// A replica leaves, deletes its log, and returns under the same leader. A notice from that leader would mark the new log.
#[test]
fn a_removed_replica_that_returns_is_not_reported() {
    on_virtual_time(async {
        let (mut cluster, leader, left) = with_a_leaver(false).await;
        let group = cluster.nodes[&leader].group();
        let term = group.status().term;
        cluster.network.kill(left);
        cluster.nodes.remove(&left).unwrap().driver.shutdown().await;
        let slow = Duration::from_millis(20);
        cluster.network.set_all_faults(LinkFaults {
            delay_min: slow,
            delay_max: slow,
            ..LinkFaults::default()
        });
        let node = TestNode::start(&cluster.network, left.0).await;
        node.start_group().await;
        let watching = async {
            for _ in 0..5000 {
                assert!(!node.log.state(GROUP).amnesia, "the leader has reported lost entries");
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        futures::future::join(group.add_learner(left), watching).await.0.unwrap();
        assert_eq!((node.value("a"), group.status().term), (Some("1".into()), term));
    });
}

/// A replica whose disk has forgotten isn't to be handed leadership: it wouldn't take it, and a leader that has offered it
/// leads no more. Others are told that it doesn't vote, until it is refilled.
#[test]
fn who_has_forgotten_says_that_it_does_not_vote() {
    on_virtual_time(async {
        let (mut cluster, follower, log) = without_a_follower(10).await;
        let asked = cluster.leader().await;
        let limit = Duration::from_secs(1);
        assert!(!cluster.nodes[&asked].driver.votes(follower, GROUP, limit).await, "nobody is there");
        log.set_amnesia(GROUP);
        // Deaf to its leader, it stays so.
        let deaf = LinkFaults { drop: 1.0, ..LinkFaults::default() };
        let others: Vec<NodeId> = cluster.nodes.keys().copied().collect();
        let node = TestNode::start_on(&cluster.network, follower.0, log).await;
        let log = node.log.clone();
        let driver = node.driver.clone();
        let third = *others.iter().find(|id| **id != asked).unwrap();
        cluster.network.set_faults(asked, follower, deaf);
        node.start_group().await;
        cluster.nodes.insert(follower, node);
        assert!(!cluster.nodes[&third].driver.votes(follower, GROUP, limit).await);
        assert!(!driver.votes(follower, GROUP, limit).await && driver.votes(third, GROUP, limit).await);
        cluster.network.heal_all();
        cluster.network.set_all_faults(LinkFaults::default());
        while log.state(GROUP).amnesia {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        assert!(cluster.nodes[&asked].driver.votes(follower, GROUP, limit).await);
    });
}

/// A node that isn't reached at once isn't taken for one that doesn't vote.
#[test]
fn who_was_not_reached_is_asked_again() {
    on_virtual_time(async {
        let (mut cluster, follower, log) = without_a_follower(10).await;
        let driver = cluster.nodes[&cluster.leader().await].driver.clone();
        let asked = tokio::spawn(async move { driver.votes(follower, GROUP, Duration::from_secs(5)).await });
        tokio::time::sleep(Duration::from_millis(10)).await;
        let node = TestNode::start_on(&cluster.network, follower.0, log).await;
        node.start_group().await;
        cluster.nodes.insert(follower, node);
        assert!(asked.await.unwrap());
    });
}

/// A state that is lost while the log has let go of what came before: the replica is rebuilt, but not before a leader
/// is there who can refill it. Until then nothing of its log is deleted.
#[test]
fn a_lost_state_comes_from_the_leader() {
    on_virtual_time(async {
        let mut cluster = TestCluster::start(3).await;
        for i in 0..20 {
            cluster.put(&format!("k{i}"), "v").await;
        }
        let leader = cluster.leader().await;
        let victim = *cluster.nodes.keys().find(|id| **id != leader).unwrap();
        cluster.wait_value(victim, "k19", "v").await;
        let node = cluster.nodes.remove(&victim).unwrap();
        node.group().compact(LogIndex(10), Duration::from_secs(60)).await.unwrap();
        node.driver.stop_group(GROUP).await;
        let mut lost = StateBatch::default();
        lost.delete_group(GROUP);
        node.store.write(lost).unwrap();
        assert!(!is_whole(node.log.as_ref(), node.store.as_ref(), GROUP));
        cluster.network.isolate(victim);
        let before = node.log.state(GROUP);
        let refused = node.try_start_group().await.unwrap_err();
        assert!(matches!(refused, GroupError::StateLost { .. }) && refused.waits_for_peers(), "{refused}");
        assert_eq!(node.log.state(GROUP), before);
        cluster.network.heal_all();
        node.start_group().await;
        cluster.nodes.insert(victim, node);
        cluster.wait_value(victim, "k3", "v").await;
        cluster.put("k0", "w").await;
        cluster.wait_value(victim, "k0", "w").await;
    });
}

/// A crash keeps a snapshot from being installed, and the disk damages it: the replica is rebuilt once a leader is
/// there who sends another one. Until then it waits, and nothing of it is deleted.
#[test]
fn a_damaged_snapshot_comes_again() {
    on_virtual_time(async {
        let mut cluster = TestCluster::start(3).await;
        cluster.put("a", "1").await;
        let leader = cluster.leader().await;
        let victim = *cluster.nodes.keys().find(|id| **id != leader).unwrap();
        cluster.wait_value(victim, "a", "1").await;
        let node = cluster.nodes.remove(&victim).unwrap();
        node.driver.stop_group(GROUP).await;
        let path = format!("snapshots/{GROUP}.install");
        let file = node.disk.open(Path::new(&path), OpenMode::OpenOrCreate).unwrap();
        file.write_at(0, &[IoSlice::new(&[7; 5000])]).unwrap();
        cluster.network.isolate(victim);
        let before = node.log.state(GROUP);
        let refused = node.try_start_group().await.unwrap_err();
        assert!(refused.waits_for_peers() && refused.to_string().contains("is damaged at byte"), "{refused}");
        assert_eq!((node.log.state(GROUP), node.value("a")), (before, Some("1".into())));
        cluster.network.heal_all();
        node.start_group().await;
        cluster.nodes.insert(victim, node);
        cluster.put("b", "2").await;
        for (key, value) in [("a", "1"), ("b", "2")] {
            cluster.wait_value(victim, key, value).await;
        }
    });
}

/// A replica that has lost its entries but not its vote gives an earlier leader no majority: what was acknowledged
/// under the later one, whose other holder is away, isn't replaced.
#[test]
fn an_amnesiac_follows_no_earlier_leader() {
    on_virtual_time(async {
        let mut cluster = TestCluster::start(3).await;
        cluster.put("a", "1").await;
        let old = cluster.leader().await;
        for node in cluster.nodes.keys() {
            cluster.wait_value(*node, "a", "1").await;
        }
        cluster.network.isolate(old);
        let others: Vec<NodeId> = cluster.nodes.keys().copied().filter(|id| *id != old).collect();
        let new = loop {
            if let Some(new) = others.iter().find(|id| cluster.nodes[id].group().is_leader()) {
                break *new;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        };
        let command = |head: &'static str| Command { head: head.into(), body: Bytes::from_static(b"2") };
        cluster.nodes[&new].group().propose(command("acknowledged")).await.unwrap();
        let amnesiac = *others.iter().find(|id| **id != new).unwrap();
        for id in [new, amnesiac] {
            cluster.network.kill(id);
        }
        let lost = cluster.nodes.remove(&amnesiac).unwrap();
        lost.driver.shutdown().await;
        let log = MemLog::new();
        log.save_vote(GROUP, lost.log.state(GROUP).vote.unwrap(), Box::new(|_| ())).unwrap();
        log.set_amnesia(GROUP);
        let node = TestNode::start_on(&cluster.network, amnesiac.0, log).await;
        node.start_group().await;
        cluster.network.heal_all();
        let stale = cluster.nodes[&old].group();
        let proposed = tokio::time::timeout(Duration::from_secs(60), stale.propose(command("stale"))).await;
        assert!(!matches!(proposed, Ok(Ok(_))), "{proposed:?}");
        assert!(node.value("stale").is_none() && node.log.state(GROUP).amnesia);
    });
}

/// Otherwise the node would trust its outdated settings, and advise a forced recovery.
#[test]
fn a_first_member_that_gets_its_log_again_is_not_alone() {
    on_virtual_time(async {
        let only = std::collections::BTreeSet::from([NodeId(1)]);
        let cluster = TestCluster::start(1).await;
        cluster.put("a", "1").await;
        let founder = &cluster.nodes[&NodeId(1)];
        assert!(founder.group().is_only_voter() && founder.group().is_only_replica());

        let log = MemLog::new();
        log.set_amnesia(GROUP);
        let network = MemNetwork::new(MemOptions::default());
        let emptied = TestNode::start_on(&network, 1, log).await;
        let group = emptied.start_group().await;
        let first = founder.log.read(GROUP, LogIndex(0)..LogIndex(1), u64::MAX).unwrap();
        let entries = first.into_iter().map(|entry| entry_from_log(entry).unwrap()).collect();
        let vote = vote_from_parts(fleetline_types::Term(5), NodeId(2), true);
        let append = AppendRequest { vote, prev_log_id: None, leader_commit: None, entries };
        group.raft().append_entries(append).await.unwrap();
        while group.status().voters != only {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        assert!(!group.is_only_voter() && !group.is_only_replica());
    });
}

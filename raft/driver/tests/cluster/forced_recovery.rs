//! One replica goes on alone, after a majority was lost for good.

use std::collections::BTreeSet;
use std::time::Duration;

use fleetline_log::NodeLog;
use fleetline_log::memory::MemLog;
use fleetline_raft_group::Remains;
use fleetline_types::{GroupId, LogIndex, NodeId};

use super::torn_write::power_cut;
use super::{GROUP, TestNode, on_virtual_time, without_a_follower};

/// It elects itself and has all that it had stored, and the next replica is filled by it. Without taking over it leads
/// nothing.
#[test]
fn a_survivor_goes_on() {
    on_virtual_time(async {
        let (mut cluster, survivor, log) = without_a_follower(10).await;
        for (id, lost) in std::mem::take(&mut cluster.nodes) {
            cluster.network.kill(id);
            lost.driver.shutdown().await;
        }
        let node = TestNode::start_on(&cluster.network, survivor.0, log).await;
        let remains = Remains::of(node.log.as_ref(), node.store.as_ref(), GROUP).unwrap();
        assert_eq!(remains.voters, (1..=3).map(NodeId).collect::<BTreeSet<_>>());
        assert_eq!((remains.unusable, remains.forgotten), (0, false));
        remains.take_over(node.log.as_ref(), survivor).await.unwrap();
        node.start_group().await;
        cluster.nodes.insert(survivor, node);
        cluster.put("after", "1").await;
        assert_eq!(cluster.nodes[&survivor].value("k9").as_deref(), Some(b"v".as_slice()));
        let group = cluster.nodes[&survivor].group();
        assert_eq!(group.status().voters, BTreeSet::from([survivor]));
        let node = TestNode::start(&cluster.network, 4).await;
        node.start_group().await;
        group.add_learner(NodeId(4)).await.unwrap();
        cluster.nodes.insert(NodeId(4), node);
        cluster.wait_value(NodeId(4), "k9", "v").await;
    });
}

/// Two survive, and one of them lacks what was acknowledged last. The other one goes on, and refills it before it votes.
#[test]
fn the_best_copy_fills_the_other() {
    on_virtual_time(async {
        let (mut cluster, [(best, whole), _, (other, behind)]) = power_cut().await;
        for (id, log) in [(other, behind), (best, whole)] {
            let node = TestNode::start_on(&cluster.network, id.0, log).await;
            let remains = Remains::of(node.log.as_ref(), node.store.as_ref(), GROUP).unwrap();
            if id == best {
                remains.take_over(node.log.as_ref(), id).await.unwrap()
            } else {
                remains.give_way(node.log.as_ref()).await.unwrap()
            }
            assert_eq!(node.log.state(GROUP).amnesia, id == other);
            node.start_group().await;
            cluster.nodes.insert(id, node);
        }
        let group = cluster.nodes[&best].group();
        let log = cluster.nodes[&other].log.clone();
        while group.read_barrier().await.is_err() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        group.add_learner(other).await.unwrap();
        cluster.wait_value(other, "acknowledged", "2").await;
        while log.state(GROUP).amnesia {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        group.change_voters(&BTreeSet::from([best, other])).await.unwrap();
        cluster.put("after", "1").await;
        cluster.wait_value(other, "after", "1").await;
    });
}

/// Entries after a damaged entry are dropped and reported; a replica that has lost its log votes again; a group without
/// local data starts empty.
#[test]
fn what_remains() {
    on_virtual_time(async {
        let (mut cluster, survivor, log) = without_a_follower(10).await;
        cluster.nodes.clear();
        let end = log.state(GROUP).last.unwrap().index.0;
        log.damage(GROUP, LogIndex(end - 2));
        log.set_amnesia(GROUP);
        let node = TestNode::start_on(&cluster.network, survivor.0, log).await;
        let remains = Remains::of(node.log.as_ref(), node.store.as_ref(), GROUP).unwrap();
        assert_eq!((remains.unusable, remains.forgotten), (3, true));
        remains.take_over(node.log.as_ref(), survivor).await.unwrap();
        let state = node.log.state(GROUP);
        assert_eq!((state.last.unwrap().index.0, state.amnesia), (end - 2, false));

        let empty = MemLog::new();
        let group = GroupId(7);
        let remains = Remains::of(&empty, node.store.as_ref(), group).unwrap();
        assert_eq!((remains.last, remains.unusable), (None, 0));
        remains.take_over(&empty, survivor).await.unwrap();
        assert_eq!(empty.state(group).last.unwrap().index, LogIndex(0));
    });
}

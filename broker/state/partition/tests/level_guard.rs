//! A partition below the lowest supported level rises before its leader proposes anything else.

use std::sync::Arc;
use std::time::Duration;

use fleetline_devices::DeviceKey;
use fleetline_log::NodeLog;
use fleetline_log::memory::MemLog;
use fleetline_native::HubError;
use fleetline_partition::RetentionPolicy;
use fleetline_raft_transport::memory::{MemNetwork, MemOptions};
use fleetline_state::memory::MemState;
use fleetline_streams::{StreamCommand, StreamQuery};
use fleetline_types::{FEATURE_LEVEL, GroupId, LEVEL_MIN, NodeId, Offset, PartitionId, TimestampMs};
use futures::future::join_all;
use futures::poll;

use super::damage::{Replica, batch_of, create, elect, propose_unguarded, raise, replica, replica_on};

const P: PartitionId = PartitionId(0);

/// A new partition. The first replica leads.
struct World {
    network: MemNetwork,
    replicas: Vec<Replica>,
    store: Arc<MemState>,
}

impl World {
    async fn new(nodes: u64) -> World {
        let (network, store) = (MemNetwork::new(MemOptions::default()), Arc::new(MemState::new()));
        let mut replicas =
            vec![replica_on(&network, NodeId(1), Arc::new(MemLog::new()), store.clone()).await];
        for node in 2..=nodes {
            replicas.push(replica(&network, NodeId(node)).await);
        }
        elect(&replicas).await;
        World { network, replicas, store }
    }

    fn level(&self) -> u32 {
        StreamQuery::new(self.store.as_ref(), P).level().unwrap()
    }

    /// The index of the leader's last entry.
    fn last(&self) -> u64 {
        self.replicas[0].log.state(GroupId::of_partition(P)).last.unwrap().index.0
    }
}

#[tokio::test(start_paused = true)]
async fn both_kinds_of_proposal_follow_one_rise() {
    for is_append in [false, true] {
        let world = World::new(3).await;
        let (leader, before) = (&world.replicas[0].partition, world.last());
        assert_eq!(world.level(), 1, "a read raises nothing");
        for number in 0..2 {
            if is_append {
                leader.append(batch_of(number)).await.unwrap();
            } else {
                leader.change_devices(create(&format!("edge-{number}"), true)).await.unwrap();
            }
            assert_eq!((world.level(), world.last()), (LEVEL_MIN, before + 2 + number));
        }
        if !is_append {
            assert_eq!(leader.device_head().outbox_next, 6, "level 1 has no events for system modules");
        }
    }
}

/// The second batch arrives after the rise, but before the sender of the first batch has noticed the rise.
#[tokio::test(start_paused = true)]
async fn a_later_proposal_does_not_overtake_one_that_waits_for_the_rise() {
    let world = World::new(3).await;
    let leader = &world.replicas[0].partition;
    let mut appends = Vec::from_iter((0..3).map(|sequence| Box::pin(leader.append(batch_of(sequence)))));
    assert!(poll!(&mut appends[0]).is_pending());
    leader.follow_level(LEVEL_MIN).await.unwrap();
    assert!(poll!(&mut appends[1]).is_pending());
    assert!(poll!(&mut appends[2]).is_pending());
    let appended = join_all(appends.into_iter().rev()).await;
    let offsets = Vec::from_iter(appended.into_iter().map(|appended| appended.unwrap().base_offset.0));
    assert_eq!(offsets, [2, 1, 0]);
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_proposal_does_not_block_the_others() {
    let world = World::new(3).await;
    let leader = &world.replicas[0].partition;
    let mut cancelled = Box::pin(leader.change_devices(create("cancelled", false)));
    let mut next = Box::pin(leader.append(batch_of(0)));
    assert!(poll!(&mut cancelled).is_pending() && poll!(&mut next).is_pending());
    drop(cancelled);
    assert_eq!(next.await.unwrap().base_offset, Offset(0));
    assert_eq!(leader.devices().device(&DeviceKey::device("cancelled")).unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn after_a_failed_rise_the_entry_was_not_proposed() {
    let world = World::new(3).await;
    let (leader, before) = (&world.replicas[0], world.last());
    let on_follower = world.replicas[1].partition.append(batch_of(0)).await;
    assert!(matches!(on_follower, Err(HubError::NotLeader { .. })), "{on_follower:?}");

    [2, 3].into_iter().for_each(|node| world.network.kill(NodeId(node)));
    let stop = async {
        while world.last() == before {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        leader.driver.shutdown().await;
    };
    let (appended, ()) = tokio::join!(leader.partition.append(batch_of(0)), stop);
    assert!(matches!(appended, Err(HubError::Unavailable(_))), "{appended:?}");
    assert_eq!(world.last(), before + 1, "only the rise is in the log");
}

#[tokio::test(start_paused = true)]
async fn a_full_partition_of_an_old_hub_rises_and_trims() {
    let world = World::new(1).await;
    let Replica { log, partition, .. } = &world.replicas[0];
    propose_unguarded(partition, raise(2)).await;
    for sequence in 0..2 {
        let head = StreamCommand::Append { time: TimestampMs(1) }.encode();
        propose_unguarded(partition, (head, batch_of(sequence))).await;
    }
    log.set_full(true);
    assert!(matches!(partition.append(batch_of(2)).await, Err(HubError::DiskFull(_))));
    partition.trim(RetentionPolicy { time: Duration::from_hours(24), bytes: 1 }).await.unwrap();
    assert_eq!((world.level(), partition.head().start), (LEVEL_MIN, Offset(1)));
    partition.follow_level(FEATURE_LEVEL).await.unwrap();
    assert_eq!(world.level(), FEATURE_LEVEL);
}

#[tokio::test(start_paused = true)]
async fn a_partition_follows_its_cluster_and_is_never_ahead() {
    let world = World::new(1).await;
    let (partition, before) = (&world.replicas[0].partition, world.last());
    for (cluster, level) in [(LEVEL_MIN - 1, 1), (FEATURE_LEVEL, FEATURE_LEVEL), (LEVEL_MIN, FEATURE_LEVEL)] {
        partition.follow_level(cluster).await.unwrap();
        assert_eq!(world.level(), level);
    }
    partition.append(batch_of(0)).await.unwrap();
    assert_eq!(world.last(), before + 2, "one rise and the batch");
}

//! Replicas catch up on small disks and over slow links, while retention runs.

use std::io::IoSlice;

use fleetline_env::{Disk, OpenMode};
use tokio::time::{Instant, sleep};

use super::*;

const LEADER: NodeId = NodeId(1);
const LEARNER: NodeId = NodeId(2);
/// The reserve of the test nodes.
const RESERVE: u64 = 256 << 20;
const VALUE_BYTES: usize = 50_000;

/// One node with 1 MB of rows, and a second one that is not a member yet.
async fn leader_and_spare() -> TestCluster {
    let config = GroupConfig { append_bytes_max: 64 << 10, ..GroupConfig::default() };
    let mut cluster = TestCluster::start_with(1, &config, MemOptions::default()).await;
    for i in 0..20 {
        cluster.put(&format!("k{i}"), &"v".repeat(VALUE_BYTES)).await;
    }
    retain(&cluster).await;
    let node = TestNode::start(&cluster.network, LEARNER.0).await;
    node.start_group().await;
    cluster.nodes.insert(LEARNER, node);
    cluster
}

/// Has the leader free all but its newest three entries. Returns the first entry that it keeps.
async fn retain(cluster: &TestCluster) -> LogIndex {
    let leader = &cluster.nodes[&LEADER];
    leader.driver.flush_state().await.unwrap();
    let last = leader.group().flushed().unwrap();
    leader.group().release(LogIndex(last.0 - 2), Duration::from_secs(60)).await.unwrap();
    leader.log.state(GROUP).first_retained
}

/// Writes an entry and runs retention, every ten seconds. Returns the first entry that the leader keeps in the end.
async fn run_for(cluster: &TestCluster, seconds: u64) -> LogIndex {
    for _ in 0..seconds / 10 {
        let command = Command { head: "tick".into(), body: "v".into() };
        cluster.nodes[&LEADER].group().propose(command).await.unwrap();
        retain(cluster).await;
        sleep(Duration::from_secs(10)).await;
    }
    cluster.nodes[&LEADER].log.state(GROUP).first_retained
}

async fn add_learner(cluster: &TestCluster, bytes_per_second: u64) {
    let leader = &cluster.nodes[&LEADER];
    leader.driver.fill_replicas_at(bytes_per_second);
    leader.group().add_learner(LEARNER).await.unwrap();
    sleep(Duration::from_secs(1)).await;
}

fn files(node: &TestNode) -> Vec<String> {
    node.disk.list(Path::new("snapshots")).unwrap()
}

/// Cuts off a learner that is up to date, and runs retention meanwhile. Returns the leader's first entry afterwards.
async fn leave_behind(cluster: &TestCluster, seconds: u64) -> LogIndex {
    add_learner(cluster, 0).await;
    run_for(cluster, 20).await;
    cluster.network.isolate(LEARNER);
    let first = run_for(cluster, seconds).await;
    cluster.network.break_connections(LEADER, LEARNER);
    first
}

#[test]
fn a_replica_returns_from_a_reboot_without_a_snapshot() {
    on_virtual_time(async {
        let cluster = leader_and_spare().await;
        let held = leave_behind(&cluster, 900).await;
        let (leader, learner) = (&cluster.nodes[&LEADER], &cluster.nodes[&LEARNER]);
        let before = learner.log.state(GROUP);
        assert!(held <= before.last.unwrap().index.next());
        let kept = leader.group().snapshots().holds().kept();
        assert!(matches!(kept[..], [kept] if kept.node == LEARNER && kept.bytes > 0), "{kept:?}");
        cluster.network.heal_all();
        assert!(run_for(&cluster, 60).await > held);
        assert_eq!(learner.log.state(GROUP).last, leader.log.state(GROUP).last);
        assert_eq!(learner.log.state(GROUP).purged, before.purged, "a snapshot moves the purge point");
        assert_eq!(leader.group().snapshots().holds().kept(), []);
    });
}

#[test]
fn no_snapshot_is_prepared_for_a_replica_that_stays_away() {
    on_virtual_time(async {
        let cluster = leader_and_spare().await;
        let first = leave_behind(&cluster, 2000).await;
        let (leader, learner) = (&cluster.nodes[&LEADER], &cluster.nodes[&LEARNER]);
        assert!(first > learner.log.state(GROUP).last.unwrap().index.next(), "the hold has ended");
        for _ in 0..600 {
            assert!(leader.driver.transfers().is_empty() && files(leader).is_empty());
            sleep(Duration::from_millis(100)).await;
        }
        cluster.network.heal_all();
        run_for(&cluster, 60).await;
        assert_eq!(learner.log.state(GROUP).last, leader.log.state(GROUP).last);
    });
}

#[test]
fn a_leader_with_a_stalled_state_store_keeps_leading() {
    on_virtual_time(async {
        let cluster = TestCluster::start(3).await;
        cluster.put("key", "old").await;
        let leader = &cluster.nodes[&cluster.leader().await];
        let led = leader.group().leader();
        leader.store.set_stalled(true);
        let group = leader.group();
        let put =
            tokio::spawn(
                async move { group.propose(Command { head: "key".into(), body: "new".into() }).await },
            );
        sleep(Duration::from_secs(20)).await;
        assert!(!put.is_finished() && leader.driver.state_writes().longest_wait() > Duration::from_secs(19));
        assert!(cluster.nodes.values().all(|node| node.group().leader() == led));
        leader.store.set_stalled(false);
        put.await.unwrap().unwrap();
        assert_eq!(leader.value("key").unwrap(), "new");
    });
}

/// The transfer takes 20 minutes, and is interrupted in the middle.
#[test]
fn a_slow_transfer_outlasts_retention() {
    on_virtual_time(async {
        let cluster = leader_and_spare().await;
        add_learner(&cluster, 1000).await;
        let held = run_for(&cluster, 600).await;
        cluster.network.isolate(LEARNER);
        assert_eq!(run_for(&cluster, 400).await, held);
        cluster.network.heal_all();
        let first = run_for(&cluster, 900).await;
        let learner = &cluster.nodes[&LEARNER];
        assert_eq!(learner.log.state(GROUP).first_retained, held, "the first snapshot was enough");
        assert_eq!(learner.log.state(GROUP).last, cluster.nodes[&LEADER].log.state(GROUP).last);
        assert!(first > held);
        assert!(cluster.nodes.values().all(|node| files(node).is_empty()));
    });
}

#[test]
fn an_abandoned_transfer_leaves_neither_a_hold_nor_a_file() {
    on_virtual_time(async {
        let cluster = leader_and_spare().await;
        add_learner(&cluster, 10_000).await;
        let held = run_for(&cluster, 30).await;
        cluster.network.isolate(LEARNER);
        assert_eq!(files(&cluster.nodes[&LEARNER]), ["g1.staging"]);
        assert!(run_for(&cluster, 2000).await > held);
        assert!(files(&cluster.nodes[&LEARNER]).is_empty());
    });
}

#[test]
fn a_nearly_full_disk_ends_the_hold() {
    on_virtual_time(async {
        let cluster = leader_and_spare().await;
        add_learner(&cluster, 1000).await;
        let held = run_for(&cluster, 10).await;
        assert_eq!(run_for(&cluster, 50).await, held);
        cluster.nodes[&LEADER].disk.set_capacity(Some(RESERVE * 3 / 2));
        assert!(run_for(&cluster, 10).await > held);
    });
}

#[test]
fn a_replica_that_does_not_fit_says_so_and_holds_nothing() {
    on_virtual_time(async {
        let cluster = leader_and_spare().await;
        let learner = &cluster.nodes[&LEARNER];
        learner.disk.set_capacity(Some(RESERVE + 500_000));
        add_learner(&cluster, 0).await;
        let first = run_for(&cluster, 30).await;
        assert!(run_for(&cluster, 200).await > first);
        assert!(learner.driver.space_shortages().iter().map(|shortage| shortage.group).eq([GROUP]));
        assert!(files(learner).is_empty());
        learner.disk.set_capacity(Some(RESERVE + 1_800_000));
        run_for(&cluster, 20).await;
        assert!(learner.value("k19").is_some());
        assert_eq!(learner.driver.space_shortages(), []);
    });
}

/// A start finds the whole snapshot on a full disk. Later it installs it, and the leader doesn't send it again.
#[test]
fn a_pending_snapshot_waits_for_space_and_is_not_sent_twice() {
    on_virtual_time(async {
        let cluster = leader_and_spare().await;
        let learner = &cluster.nodes[&LEARNER];
        add_learner(&cluster, 1000).await;
        learner.driver.stop_group(GROUP).await;
        let mut source = cluster.nodes[&LEADER].group().snapshots().source(None).await.unwrap();
        let file = learner.disk.open(Path::new("snapshots/g1.install"), OpenMode::CreateNew).unwrap();
        loop {
            let at = file.len().unwrap();
            let piece = source.stream_chunk(at, usize::MAX).unwrap();
            file.write_at(at, &[IoSlice::new(&piece.bytes)]).unwrap();
            if piece.last {
                break;
            }
        }
        drop(file);
        learner.disk.set_capacity(Some(0));
        assert!(learner.try_start_group().await.unwrap_err().waits_for_space());
        learner.disk.set_capacity(Some(RESERVE));
        learner.start_group().await;
        assert!(learner.value("k19").is_some());
        let begun = Instant::now();
        while learner.value("tick").is_none() {
            run_for(&cluster, 10).await;
            assert!(begun.elapsed() < Duration::from_secs(600), "the leader still sends its snapshot");
        }
    });
}

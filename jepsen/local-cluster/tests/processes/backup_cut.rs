//! A reader works while a backup runs. The restored hub has the result of every record before the reader's checkpoint.

use std::sync::Mutex;

use fleetline_backup::{CreateOptions, Nodes, Refusal, create, open_backups};
use fleetline_client::model::{ArchivePiece, ArchiveRequest, Metadata, NodeInfo, Report};
use fleetline_client::{Admin, PartitionId};
use fleetline_local_cluster::{ClusterOptions, LocalCluster};
use serde_json::Value;
use tokio::sync::Semaphore;

use crate::account::connect;
use crate::after_restore::held;
use crate::spare_state::{start, trim_by_retention};

fn run(cluster: &LocalCluster, line: &str) -> String {
    cluster.fleetline(&line.split(' ').collect::<Vec<_>>()).unwrap()
}

async fn hub_time_ms(admin: &Admin) -> Option<u64> {
    let report: Value = serde_json::from_str(&admin.report(Report::Readiness).await.unwrap()).unwrap();
    report["timeMs"].as_u64()
}

/// A hub whose reader processes a record of `jobs` after each copy of the device partition, and before the copy of `jobs`.
struct Interleaved<'a> {
    cluster: &'a LocalCluster,
    admin: Admin,
    results_copied: Semaphore,
    reports_time: bool,
}

impl Nodes for Interleaved<'_> {
    async fn metadata(&self) -> Result<Metadata, Refusal> {
        Ok(self.admin.metadata().await.unwrap())
    }

    async fn time_ms(&self) -> Result<Option<u64>, Refusal> {
        Ok(hub_time_ms(&self.admin).await.filter(|_| self.reports_time))
    }

    async fn part(&self, node: &NodeInfo, request: ArchiveRequest) -> Result<ArchivePiece, Refusal> {
        let begun = request.group.partition().filter(|_| request.id.is_empty());
        if begun.is_some_and(|partition| partition.stream_number().is_some()) {
            self.results_copied.acquire().await.unwrap().forget();
            run(self.cluster, "stream produce --count 1");
            run(self.cluster, "stream consume --stream jobs --group reader --max 1");
        }
        let piece = self.admin.archive(node, request).await.unwrap();
        if begun == Some(PartitionId(0)) {
            self.results_copied.add_permits(1);
        }
        Ok(piece)
    }
}

/// Makes backups and restores the last one. Returns the reader's checkpoint, the number of results, and the restore's output.
fn restore_after(backups: u64, reports_time: bool, flags: &[&str]) -> (u64, u64, String) {
    let mut cluster = LocalCluster::start(&ClusterOptions { nodes: 1, partitions: 1 }).unwrap();
    let place = format!("file://{}", cluster.root().join("backups").display());
    run(&cluster, "stream create jobs --partitions 1");
    run(&cluster, "stream produce --stream jobs --count 9");
    let before = held(&cluster);
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let client = connect(&cluster.context()).await;
        let results_copied = Semaphore::new(0);
        let nodes = Interleaved { cluster: &cluster, admin: client.admin(), results_copied, reports_time };
        let store = open_backups(&place.parse().unwrap()).await.unwrap();
        for made_ms in 1..=backups {
            create(&nodes, &store, None, made_ms, CreateOptions::default(), drop).await.unwrap();
        }
    });

    cluster.node(0).kill().unwrap();
    let data = cluster.node(0).folder().to_owned();
    std::fs::remove_dir_all(&data).unwrap();
    let restore = ["restore", place.as_str(), "--data", data.to_str().unwrap()];
    let output = cluster.fleetline(&[&restore[..], flags].concat()).unwrap();
    cluster.node(0).start(&[]).unwrap();
    cluster.node(0).wait_ready().unwrap();
    let group = run(&cluster, "stream groups --stream jobs reader");
    let checkpoint = group.lines().last().unwrap().split_whitespace().nth(2).unwrap().parse().unwrap();
    (checkpoint, held(&cluster) - before, output)
}

/// The record of the first round keeps its result. The record of the second round is processed again.
#[test]
fn a_restored_checkpoint_has_its_results() {
    let (checkpoint, results, output) = restore_after(1, true, &[]);
    assert_eq!((checkpoint, results), (1, 1), "{output}");
    assert!(!output.contains("may skip records"), "{output}");
}

#[test]
fn an_incremental_backup_has_its_own_cut() {
    let (checkpoint, results, output) = restore_after(2, true, &[]);
    assert_eq!((checkpoint, results), (3, 3), "{output}");
}

/// The backup began at millisecond 1, and the result was written after the requested time.
#[test]
fn a_time_during_the_backup_does_not_become_the_cut() {
    let (checkpoint, results, output) = restore_after(1, true, &["--at", "2020-01-01T00:00:00Z"]);
    assert_eq!((checkpoint, results), (1, 0), "{output}");
    assert!(output.contains("was running at") && output.contains("may skip records"), "{output}");
}

/// Release 0.3.0 made such backups.
#[test]
fn a_backup_without_a_cut_is_restored_with_a_warning() {
    let (checkpoint, results, output) = restore_after(1, false, &[]);
    assert_eq!((checkpoint, results), (1, 0), "{output}");
    assert!(output.contains("may skip records"), "{output}");
}

/// A hub that writes records between the rounds, and whose retention deletes them again.
struct Overtaking {
    cluster: Mutex<LocalCluster>,
    admin: Admin,
}

impl Nodes for Overtaking {
    async fn metadata(&self) -> Result<Metadata, Refusal> {
        Ok(self.admin.metadata().await.unwrap())
    }

    async fn time_ms(&self) -> Result<Option<u64>, Refusal> {
        let cluster = &self.cluster;
        // Another thread, because the helper starts its own runtime.
        std::thread::scope(|scope| drop(scope.spawn(|| trim_by_retention(&mut cluster.lock().unwrap()))));
        Ok(hub_time_ms(&self.admin).await)
    }

    async fn part(&self, node: &NodeInfo, request: ArchiveRequest) -> Result<ArchivePiece, Refusal> {
        Ok(self.admin.archive(node, request).await.unwrap())
    }

    async fn hold(&self, node: &NodeInfo, request: ArchiveRequest) -> Result<(), Refusal> {
        self.admin.archive(node, request).await.unwrap();
        Ok(())
    }
}

#[test]
fn retention_between_the_rounds_leaves_no_gap() {
    let root = tempfile::tempdir().unwrap();
    let cluster = start(root.path(), "1s");
    let place = format!("file://{}", root.path().join("backups").display());
    let cluster = tokio::runtime::Runtime::new().unwrap().block_on(async {
        let client = connect(&cluster.context()).await;
        let nodes = Overtaking { cluster: Mutex::new(cluster), admin: client.admin() };
        let store = open_backups(&place.parse().unwrap()).await.unwrap();
        let backup = create(&nodes, &store, None, 1, CreateOptions::default(), drop).await.unwrap().backup;
        let (_, later) = backup.second_round().unwrap();
        assert_eq!(later.groups[&1].pieces[0].first, backup.groups[&1].last + 1);
        nodes.cluster.into_inner().unwrap()
    });
    let data = root.path().join("restored");
    let output = cluster.fleetline(&["restore", &place, "--data", data.to_str().unwrap()]).unwrap();
    assert!(!output.contains("may skip records"), "{output}");
}

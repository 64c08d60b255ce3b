//! Damage to the state store of a one-node hub whose log is trimmed. The node continues from the store's spare copy.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use fleetline_local_cluster::{ClusterOptions, Layout, LocalCluster, Place};

use crate::after_restore::offsets;

fn wait_until(cluster: &mut LocalCluster, is_done: impl Fn(&mut LocalCluster) -> bool) {
    while !is_done(cluster) {
        cluster.node(0).check_alive().unwrap();
        std::thread::sleep(Duration::from_millis(100));
    }
}

fn path(cluster: &mut LocalCluster, name: &str) -> PathBuf {
    cluster.node(0).folder().join(name)
}

pub fn start(root: &Path, flush_every: &str) -> LocalCluster {
    let enter = vec!["env".to_owned(), format!("FLEETLINE_FLUSH_EVERY={flush_every}")];
    let places = vec![Place { enter, ..Place::plain(root.join("n0")) }];
    let layout = Layout { binary: fleetline_local_cluster::fleetline_binary().unwrap(), places, replicas: 1 };
    let mut cluster = LocalCluster::start_at(&ClusterOptions { nodes: 1, partitions: 1 }, layout).unwrap();
    cluster.write_endpoints().unwrap();
    wait_until(&mut cluster, |cluster| path(cluster, "spare-state/owner").exists());
    cluster
}

fn restart(cluster: &mut LocalCluster) {
    cluster.node(0).start(&[]).unwrap();
    cluster.node(0).wait_ready().unwrap();
}

fn recover(cluster: &mut LocalCluster) -> std::io::Result<String> {
    let data = cluster.node(0).folder().to_str().unwrap().to_owned();
    cluster.fleetline(&["recover", "--yes", "--data", &data])
}

/// Lets retention delete all but the newest record. Its second round begins after the first round has purged the log.
pub fn trim_by_retention(cluster: &mut LocalCluster) {
    cluster.fleetline(&["cluster", "retention", "5s", "1GiB", "--yes"]).unwrap();
    cluster.fleetline(&["stream", "produce", "--count", "3000"]).unwrap();
    for _ in 0..2 {
        let end = offsets(cluster)[0].1;
        cluster.fleetline(&["stream", "produce", "--count", "1"]).unwrap();
        wait_until(cluster, |cluster| offsets(cluster)[0].0 >= end);
    }
    cluster.fleetline(&["cluster", "retention", "7d", "1GiB"]).unwrap();
}

/// Damages an unflushed record, and runs the recovery, which purges the log. The node stays stopped.
fn trim_by_recovery(cluster: &mut LocalCluster) {
    crate::damage::produce(cluster, &["first", "the-unlucky-record", "third"]);
    cluster.node(0).kill().unwrap();
    crate::damage::damage(cluster, 0, "the-unlucky-record", |bytes, at| bytes[at] ^= 1);
    recover(cluster).unwrap();
}

/// Flips a bit in each file of the store whose name contains `part`. `at` gets the length of the file.
fn flip(cluster: &mut LocalCluster, part: &str, at: fn(usize) -> usize) {
    for entry in fs::read_dir(path(cluster, "state")).unwrap().map(Result::unwrap) {
        let mut bytes = fs::read(entry.path()).unwrap();
        if entry.file_name().to_string_lossy().contains(part) && !bytes.is_empty() {
            let at = at(bytes.len());
            bytes[at] ^= 1;
            fs::write(entry.path(), bytes).unwrap();
        }
    }
}

#[test]
fn a_trimmed_hub_survives_damage_to_each_kind_of_file() {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = start(root.path(), "1s");
    let mut devices = vec!["early".to_owned()];
    for name in ["early", "deleted"] {
        cluster.fleetline(&["device", "create", name]).unwrap();
    }
    trim_by_retention(&mut cluster);
    cluster.fleetline(&["device", "delete", "deleted"]).unwrap();

    let damages: [fn(&mut LocalCluster); 6] = [
        |cluster| flip(cluster, ".sst", |_| 4),
        |cluster| flip(cluster, "MANIFEST", |_| 9),
        |cluster| flip(cluster, "CURRENT", |length| length - 4),
        |cluster| fs::remove_dir_all(path(cluster, "state")).unwrap(),
        |cluster| flip(cluster, ".sst", |length| length - 1),
        |cluster| {
            flip(cluster, "MANIFEST", |_| 9);
            let refused = recover(cluster).unwrap_err().to_string();
            assert!(refused.contains("nothing to recover"), "{refused}");
        },
    ];
    for (round, damage) in (1..).zip(damages) {
        devices.push(format!("device-{round}"));
        cluster.fleetline(&["device", "create", &devices[round]]).unwrap();
        cluster.fleetline(&["stream", "produce", "--count", "10"]).unwrap();
        let before = offsets(&cluster);
        if round % 2 == 0 {
            cluster.node(0).stop().unwrap();
        } else {
            cluster.node(0).kill().unwrap();
        }
        damage(&mut cluster);

        restart(&mut cluster);
        assert!(path(&mut cluster, &format!("state.damaged-{round}")).exists(), "round {round}");
        let listed = cluster.fleetline(&["device", "list"]).unwrap();
        assert!(devices.iter().all(|name| listed.contains(name)) && !listed.contains("deleted"), "{listed}");
        assert_eq!(offsets(&cluster), before);
        let count = before[0].1 - before[0].0;
        let read = cluster.fleetline(&["stream", "consume", "--max", &count.to_string()]).unwrap();
        assert!(count >= 10 * round as u64 && read.lines().count() as u64 == count, "{read}");
    }
}

#[test]
fn a_recovery_updates_the_spare() {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = start(root.path(), "1h");
    cluster.fleetline(&["device", "create", "pump"]).unwrap();
    trim_by_recovery(&mut cluster);
    flip(&mut cluster, "MANIFEST", |_| 9);

    restart(&mut cluster);
    cluster.fleetline(&["device", "show", "pump"]).unwrap();
    // The first record is the device's new twin.
    let read = cluster.fleetline(&["stream", "consume", "--max", "3"]).unwrap();
    assert!(read.contains("first") && read.contains("third"), "{read}");
}

/// The data directory of release 0.3.0 can have a spare copy from before a recovery or a trim.
#[test]
fn a_stale_spare_is_not_used() {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = start(root.path(), "1h");
    cluster.node(0).stop().unwrap();
    let (spare, stale) = (path(&mut cluster, "spare-state"), root.path().join("stale"));
    fs::rename(&spare, &stale).unwrap();
    restart(&mut cluster);
    wait_until(&mut cluster, |_| spare.join("owner").exists());
    trim_by_recovery(&mut cluster);
    fs::remove_dir_all(&spare).unwrap();
    fs::rename(&stale, &spare).unwrap();
    flip(&mut cluster, "MANIFEST", |_| 9);

    cluster.node(0).start(&[]).unwrap();
    let output = cluster.node(0).wait_end().unwrap();
    assert!(output.contains("doesn't continue it") && output.contains("`fleetline restore "), "{output}");
}

#[test]
fn a_hub_that_has_grown_keeps_no_spare() {
    let mut cluster = LocalCluster::start(&ClusterOptions { nodes: 1, partitions: 1 }).unwrap();
    wait_until(&mut cluster, |cluster| path(cluster, "spare-state/owner").exists());
    for _ in 0..2 {
        cluster.add_node().unwrap();
    }
    wait_until(&mut cluster, |cluster| !path(cluster, "spare-state").exists());
}

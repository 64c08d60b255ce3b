//! The remedies for full and failing disks. A small disk is a tmpfs in a mount namespace of the test.

use std::path::Path;
use std::process::Command;
use std::{env, fs};

use fleetline_local_cluster::{LocalCluster, http_get};

use super::{fake_clocks, fault_libraries, restart, start, voters};
use crate::after_restore::offsets;
use crate::damage::{damage, produce};
use crate::issue::Issue;
use crate::spare_state::trim_by_retention;

/// The variable that gives a test its folder when it runs in its namespace.
const ROOT: &str = "REMEDIES_ROOT";
const LOW_RETENTION: [(&str, &str); 2] = [("TIME", "7d"), ("SIZE", "1MiB")];

/// Runs the test `name` again in a new mount namespace, where this function calls `test` with a folder.
fn with_own_mounts(name: &str, test: impl FnOnce(&Path)) {
    if let Some(root) = env::var_os(ROOT) {
        return test(Path::new(&root));
    }
    let root = tempfile::tempdir().unwrap();
    let unshare = || {
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--mount"]);
        command
    };
    let probe = unshare().args(["mount", "-t", "tmpfs", "probe"]).arg(root.path()).status();
    if !probe.is_ok_and(|status| status.success()) {
        return eprintln!("skipped: needs `unshare` and user namespaces that may mount a tmpfs");
    }
    let status = unshare()
        .arg(env::current_exe().unwrap())
        .args(["--exact", &format!("remedies::disks::{name}"), "--nocapture"])
        .env(ROOT, root.path())
        .status();
    assert!(status.unwrap().success());
    assert!(root.path().join("n1.log").exists(), "there is no test {name}");
}

fn mount(folder: &Path, options: &str) {
    fs::create_dir_all(folder).unwrap();
    let status = Command::new("mount").args(["-t", "tmpfs", "-o", options, "disk"]).arg(folder).status();
    assert!(status.unwrap().success());
}

/// Options with which a few MiB fill a disk, and are soon deleted.
fn small_sizes() -> Vec<String> {
    let options = ["DISK_RESERVE=16MiB", "LOG_SEGMENT=1MiB", "FLUSH_EVERY=1s"];
    options.map(|option| format!("FLEETLINE_{option}")).to_vec()
}

fn produce_mib(cluster: &LocalCluster, mib: usize) {
    cluster.fleetline(&["stream", "produce", "--size", "65536", "--count", &(mib * 16).to_string()]).unwrap();
}

/// Shrinks the disk until only 12 MiB are free, which is less than the reserve.
fn fill(folder: &Path) {
    let disk = rustix::fs::statvfs(folder).unwrap();
    let used = (disk.f_blocks - disk.f_bfree) * disk.f_frsize;
    mount(folder, &format!("remount,size={}", used + (12 << 20)));
}

#[test]
fn a_full_disk() {
    with_own_mounts("a_full_disk", |root| {
        let disk = root.join("n1");
        mount(&disk, "size=256m");
        let mut cluster = start(root, 1, |_| small_sizes());
        produce_mib(&cluster, 30);
        fill(&disk);
        let issue = Issue::in_cli(&mut cluster, "disk-full");
        issue.run(&mut cluster, "retention", &LOW_RETENTION);
        issue.wait_end(&mut cluster);

        cluster.node(0).stop().unwrap();
        fs::remove_dir_all(disk.join("spare-state")).unwrap();
        fill(&disk);
        cluster.node(0).start(&[]).unwrap();
        let full = Issue::in_cli(&mut cluster, "disk-full");
        let no_copy = Issue::in_cli(&mut cluster, "no-spare-copy");
        full.advises("enlarge the disk");
        no_copy.advises("free disk space");
        mount(&disk, "remount,size=256m");
        full.wait_end(&mut cluster);
        no_copy.wait_end(&mut cluster);
    });
}

/// All of the node's clocks jump by more than an hour, which is the shortest history for a forecast.
#[test]
fn a_filling_disk() {
    let Some(clocks) = fake_clocks() else { return };
    with_own_mounts("a_filling_disk", |root| {
        mount(&root.join("n1"), "size=256m");
        let mut cluster = start(root, 1, |folder| [clocks(folder), small_sizes()].concat());
        // The first check takes the first sample.
        http_get(cluster.node(0).addresses().ops, "/health").unwrap();
        produce_mib(&cluster, 30);
        fs::write(root.join("n1.clock"), "+3700").unwrap();
        let issue = Issue::in_cli(&mut cluster, "disk-full-soon");
        issue.run(&mut cluster, "retention", &LOW_RETENTION);
        issue.wait_end(&mut cluster);
    });
}

#[test]
fn a_replica_that_is_away_while_retention_runs() {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = start(root.path(), 3, |_| small_sizes());
    cluster.node(2).stop().unwrap();
    cluster.fleetline(&["cluster", "retention", "7d", "1MiB", "--yes"]).unwrap();
    cluster.fleetline(&["stream", "produce", "--size", "65536", "--count", "24"]).unwrap();
    let leader = super::status(&cluster)["partitions"][0]["leader"].as_u64().unwrap();
    let issue = Issue::on_node(&mut cluster, leader as usize - 1, "replica-behind");
    issue.advises("start it again");
    cluster.node(2).start(&[]).unwrap();
    cluster.node(2).wait_ready().unwrap();
    issue.wait_end(&mut cluster);
    assert!(!cluster.node(2).log().contains("snapshot installed"));
}

/// The test lets a day pass by changing the saved age of the first record.
#[test]
fn retention_counts_the_time_before_a_restart() {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = start(root.path(), 1, |_| small_sizes());
    cluster.fleetline(&["cluster", "retention", "1d", "1GiB", "--yes"]).unwrap();
    cluster.fleetline(&["stream", "produce", "--count", "1"]).unwrap();
    restart(&mut cluster, 0, &[]);
    cluster.fleetline(&["stream", "produce", "--count", "1"]).unwrap();
    let file = root.path().join("n1/state/record-ages.json");
    let saved = || serde_json::from_slice::<serde_json::Value>(&fs::read(&file).unwrap()).unwrap();
    while saved()["0"]["records"][0].is_null() {
        std::thread::sleep(std::time::Duration::from_millis(200));
    }
    cluster.node(0).stop().unwrap();
    let mut ages = saved();
    ages["0"]["records"] = serde_json::json!([[1, 24 * 3_600_000]]);
    fs::write(&file, ages.to_string()).unwrap();
    cluster.node(0).start(&[]).unwrap();
    cluster.wait_status(|status| status["partitions"][0]["start"] == 1).unwrap();
}

/// Node 3 needs a snapshot, because retention has deleted the entries that it has missed.
#[test]
fn replicas_that_need_space_and_time() {
    with_own_mounts("replicas_that_need_space_and_time", |root| {
        let disk = root.join("n3");
        mount(&disk, "size=48m");
        let mut cluster = start(root, 3, |_| small_sizes());
        cluster.node(2).stop().unwrap();
        cluster.fleetline(&["cluster", "retention", "7d", "40MiB", "--yes"]).unwrap();
        for _ in 0..3 {
            let first = offsets(&cluster)[0].0;
            produce_mib(&cluster, if first == 0 { 50 } else { 8 });
            cluster.wait_status(|status| status["partitions"][0]["start"].as_u64() > Some(first)).unwrap();
        }
        cluster.node(2).start(&[]).unwrap();
        let issue = Issue::in_cli(&mut cluster, "replica-does-not-fit");
        issue.run(&mut cluster, "retention", &[("TIME", "7d"), ("SIZE", "8MiB")]);
        issue.wait_end(&mut cluster);
        cluster.node(2).wait_ready().unwrap();

        mount(&disk, "remount,size=256m");
        crate::replication_factor::set_factor(&mut cluster, 1);
        cluster.fleetline(&["cluster", "move-rate", "1MiB"]).unwrap();
        crate::replication_factor::request_factor(&cluster, 3);
        let issue = Issue::in_cli(&mut cluster, "replicas-missing");
        issue.advises("wait");
        issue.run(&mut cluster, "moves", &[]);
        issue.wait_end(&mut cluster);
        assert_eq!(voters(&cluster), [1, 2, 3]);
    });
}

#[test]
fn a_failing_disk() {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = start(root.path(), 1, fault_libraries(root.path()));
    produce(&cluster, &["first", "the-unlucky-record", "third"]);
    cluster.node(0).stop().unwrap();
    damage(&mut cluster, 0, "the-unlucky-record", |bytes, at| bytes[at] ^= 1);
    cluster.node(0).start(&[]).unwrap();
    let issue = Issue::in_cli(&mut cluster, "records-lost");
    issue.advises("replace the disk; this issue ends when retention deletes the damaged records");
    cluster.node(0).stop().unwrap();
    let (data, old) = (root.path().join("n1"), root.path().join("old-disk"));
    fs::rename(&data, &old).unwrap();
    assert!(Command::new("cp").arg("-a").args([old, data]).status().unwrap().success());
    cluster.node(0).start(&[]).unwrap();
    cluster.node(0).wait_ready().unwrap();
    trim_by_retention(&mut cluster);
    issue.wait_end(&mut cluster);

    // The sync of the durable mark follows the last write. A write after the failure would end the node.
    fs::write(root.path().join("n1.rule"), "e 1 high_water /\n").unwrap();
    produce(&cluster, &["last"]);
    let issue = Issue::on_node(&mut cluster, 0, "log-stopped");
    issue.advises("restart the node");
    restart(&mut cluster, 0, &[]);
    issue.wait_end(&mut cluster);
    produce(&cluster, &["again"]);
}

//! Restores onto several nodes, and restores of partial backups.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use fleetline_local_cluster::{ClusterOptions, Layout, LocalCluster, fleetline_binary};
use fleetline_types::utc::format_time;
use rumqttc::{Event, Outgoing, Packet, QoS};

use crate::after_restore::{
    PASSWORD, assert_offsets_continue_above, connect, held, next_desired_version, offsets, until,
};

/// Runs a command whose words are separated by spaces. `ROOT` stands for the cluster's folder.
fn try_run(cluster: &LocalCluster, line: &str) -> Result<String, String> {
    let line = line.replace("ROOT", cluster.root().to_str().unwrap());
    cluster.fleetline(&Vec::from_iter(line.split(' '))).map_err(|error| error.to_string())
}

fn run(cluster: &LocalCluster, line: &str) -> String {
    try_run(cluster, line).unwrap()
}

fn produce(cluster: &LocalCluster, count: usize, flags: &str) {
    let summary = run(cluster, &format!("stream produce --count {count} {flags}"));
    assert!(summary.starts_with(&format!("ok {count}  failed 0  unknown 0")), "{summary}");
}

fn records(cluster: &LocalCluster, count: u64, flags: &str) -> BTreeSet<String> {
    let read = run(cluster, format!("stream consume --json --max {count} {flags}").trim_end());
    read.lines().map(str::to_owned).collect()
}

/// A time that is after all changes so far, and before all later changes.
fn moment() -> String {
    std::thread::sleep(Duration::from_millis(20));
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    std::thread::sleep(Duration::from_millis(20));
    format_time(now.as_millis() as u64)
}

fn lose_all_nodes(cluster: &mut LocalCluster) {
    for place in 0..cluster.len() {
        cluster.node(place).kill().unwrap();
        std::fs::remove_dir_all(cluster.node(place).folder()).unwrap();
    }
}

/// Starts to restore one of three parts into the folder of the node at `place`.
fn start_part(cluster: &mut LocalCluster, place: usize, number: usize, flags: &str) -> Child {
    let folder = cluster.node(place).folder().to_owned();
    start_part_in(cluster, place, &folder, number, flags)
}

fn start_part_in(
    cluster: &mut LocalCluster,
    place: usize,
    folder: &Path,
    number: usize,
    flags: &str,
) -> Child {
    let (root, folder, peer) =
        (cluster.root().to_owned(), folder.display(), cluster.node(place).addresses().peer);
    Command::new(fleetline_binary().unwrap())
        .args(
            format!("restore backups --data {folder} --peer-listen {peer} --part {number}/3 {flags}")
                .split(' '),
        )
        .current_dir(root)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap()
}

/// Waits for a part, and gives its standard error.
fn end_of(part: Child, succeeds: bool) -> String {
    let output = part.wait_with_output().unwrap();
    let errors = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.success(), succeeds, "{errors}");
    errors
}

fn kill_after(mut part: Child, text: &str) {
    let mut lines = BufReader::new(part.stderr.as_mut().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap().contains(text)));
    part.kill().unwrap();
    part.wait().unwrap();
}

/// The size of a data directory's log, without the zeros of its preallocated space.
fn log_bytes(folder: &Path) -> usize {
    let files = std::fs::read_dir(folder.join("log")).unwrap();
    let written = |bytes: Vec<u8>| bytes.iter().filter(|byte| **byte != 0).count();
    files.map(|file| written(std::fs::read(file.unwrap().path()).unwrap())).sum()
}

fn start_all(cluster: &mut LocalCluster) {
    (0..cluster.len()).for_each(|place| cluster.node(place).start(&[]).unwrap());
    (0..cluster.len()).for_each(|place| cluster.node(place).wait_ready().unwrap());
}

/// Enough topics to use all partitions of MQTT topics.
const TOPICS: usize = 12;

/// Leaves a session whose document has a position in the middle of partitions that other parts restore.
fn leave_session(cluster: &mut LocalCluster) {
    let publish = |cluster: &LocalCluster, text: &str| {
        for topic in 0..TOPICS {
            run(cluster, &format!("mqtt publish site/{topic} {text}"));
        }
    };
    let password = ["--password", PASSWORD];
    cluster
        .fleetline(&[&["mqtt", "client", "create", "valve", "--subscribe", "site/#"][..], &password].concat())
        .unwrap();
    publish(cluster, "earlier");
    let (client, mut connection) = connect(cluster);
    client.subscribe("site/#", QoS::AtLeastOnce).unwrap();
    until(&mut connection, |event| matches!(event, Event::Incoming(Packet::SubAck(_))).then_some(()));
    client.disconnect().unwrap();
    until(&mut connection, |event| matches!(event, Event::Outgoing(Outgoing::Disconnect)).then_some(()));
    drop((client, connection));
    publish(cluster, "waits");
}

fn assert_session_continues(cluster: &mut LocalCluster) {
    let (_client, mut connection) = connect(cluster);
    for _ in 0..TOPICS {
        let payload = until(&mut connection, |event| match event {
            Event::Incoming(Packet::Publish(message)) => Some(message.payload),
            _ => None,
        });
        assert_eq!(payload, "waits");
    }
}

#[test]
fn three_nodes_restore_a_third_each() {
    let mut cluster = LocalCluster::start(&ClusterOptions { nodes: 3, partitions: 6 }).unwrap();
    cluster.write_endpoints().unwrap();
    std::fs::write(cluster.root().join("key"), "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=").unwrap();
    std::fs::write(cluster.root().join("small.toml"), "disk_reserve = \"1000000 GiB\"").unwrap();
    run(&cluster, "device create pump");
    produce(&cluster, 300, "--size 10000");
    run(&cluster, "backup create ROOT/backups --key ROOT/key");
    // Only the second backup has these partitions.
    run(&cluster, "stream create orders --partitions 3");
    produce(&cluster, 60, "--stream orders");
    let processed = records(&cluster, 60, "--stream orders --group billing");
    run(&cluster, "mqtt publish plant/mode night --retain");
    leave_session(&mut cluster);
    // A checkpoint has no time, so it is restored only if a record follows it.
    produce(&cluster, 100, "--stream orders");
    let version = next_desired_version(&mut cluster, 0);
    let (count, orders) = (held(&cluster), records(&cluster, 160, "--stream orders"));
    let before = offsets(&cluster);
    let device_records = before[..6].iter().map(|(start, end)| end - start).sum();
    let stream = records(&cluster, device_records, "");
    let flags = format!("--key key --at {}", moment());
    produce(&cluster, 50, "--size 10");
    run(&cluster, "backup create ROOT/backups --key ROOT/key");
    lose_all_nodes(&mut cluster);

    let refused = end_of(start_part(&mut cluster, 0, 3, &format!("{flags} --config small.toml")), false);
    assert!(refused.contains("part 3 needs about"), "{refused}");
    let refused = end_of(start_part(&mut cluster, 0, 3, &format!("{flags} --wait 0s")), false);
    assert!(refused.contains("no survey of part 1, part 2"), "{refused}");
    let refused = end_of(start_part(&mut cluster, 1, 1, "--key key"), false);
    assert!(refused.contains("part 3 restores the backup of"), "{refused}");
    // Each node gets another ID than the former node at its address.
    let second = start_part(&mut cluster, 2, 2, &flags);
    kill_after(start_part(&mut cluster, 1, 1, &flags), "to finish");
    let others = [start_part(&mut cluster, 0, 3, &flags), start_part(&mut cluster, 1, 1, &flags)];
    for part in others.into_iter().chain([second]) {
        let progress = end_of(part, true);
        assert!(progress.contains("100%"), "{progress}");
    }
    assert_eq!(std::fs::read_dir(cluster.root().join("backups/restores")).unwrap().count(), 0);
    let sizes = [0, 1, 2].map(|place| log_bytes(cluster.node(place).folder()));
    assert!(sizes.iter().all(|size| size * 2 < sizes.iter().sum()), "{sizes:?}");

    start_all(&mut cluster);
    for _ in 0..2 {
        cluster.add_node().unwrap();
    }
    cluster.wait_replicated(3).unwrap();
    assert_eq!(held(&cluster), count);
    assert_offsets_continue_above(&cluster, &before);
    assert!(records(&cluster, device_records, "") == stream);
    assert_eq!(records(&cluster, 160, "--stream orders"), orders);
    assert_eq!(records(&cluster, 100, "--stream orders --group billing"), &orders - &processed);
    assert!(run(&cluster, "mqtt retained plant/mode").contains("night"));
    assert!(next_desired_version(&mut cluster, 4) > version);
    assert_session_continues(&mut cluster);
}

#[test]
fn a_partial_backup_names_what_it_lacks() {
    let layout = Layout { replicas: 1, ..Layout::plain(fleetline_binary().unwrap()) };
    let mut cluster = LocalCluster::start_at(&ClusterOptions { nodes: 2, partitions: 2 }, layout).unwrap();
    cluster
        .wait_status(|status| {
            let voters = |number: usize| &status["partitions"][number]["voters"];
            voters(0) != voters(1) && [0, 1].iter().all(|number| voters(*number)[1].is_null())
        })
        .unwrap();
    cluster.wait_replicated(1).unwrap();
    produce(&cluster, 100, "--size 10");
    let (count, before) = (held(&cluster), offsets(&cluster));
    let complete = run(&cluster, "backup create ROOT/backups --warn-after 1ms");
    let time = complete.split(' ').next().unwrap();
    cluster.node(1).kill().unwrap();
    cluster.forget(1);

    // Each of them retries for half a minute.
    let [refused, with_copy, without] = std::thread::scope(|scope| {
        let cluster = &cluster;
        ["ROOT/other", "ROOT/backups --skip-unavailable --warn-after 1d", "ROOT/first --skip-unavailable"]
            .map(|words| scope.spawn(move || try_run(cluster, &format!("backup create {words}"))))
            .map(|thread| thread.join().unwrap())
    });
    assert!(refused.unwrap_err().contains("add --skip-unavailable"));
    let older = format!("is as of {time}");
    assert!(with_copy.unwrap().contains(&older) && without.unwrap().contains("is missing"));
    assert!(try_run(&cluster, "cluster health --json").unwrap_err().contains("backup-old"));
    run(&cluster, "backup prune ROOT/backups --keep 1ms");
    let listed = run(&cluster, "backup list ROOT/backups");
    assert!(listed.lines().map(|line| line.contains(&older)).eq([false, true]), "{listed}");

    lose_all_nodes(&mut cluster);
    let printed = run(&cluster, "restore ROOT/backups --data ROOT/n1");
    assert!(printed.contains(&older), "{printed}");
    start_all(&mut cluster);
    assert_eq!(held(&cluster), count);

    lose_all_nodes(&mut cluster);
    let refused = try_run(&cluster, "restore ROOT/first --data ROOT/n1").unwrap_err();
    assert!(refused.contains("has no copy of partition"), "{refused}");
    let printed = run(&cluster, "restore ROOT/first --data ROOT/n1 --allow-empty-partitions");
    assert!(printed.contains("starts empty"), "{printed}");
    start_all(&mut cluster);
    assert!((1..count).contains(&held(&cluster)));
    assert_offsets_continue_above(&cluster, &before);
    produce(&cluster, 100, "--size 10");
}

/// The operator replaces one machine after the other, and starts with the part that has no control state.
#[test]
fn a_restored_part_does_not_stop_the_original_nodes() {
    let mut cluster = LocalCluster::start(&ClusterOptions { nodes: 3, partitions: 3 }).unwrap();
    cluster.write_endpoints().unwrap();
    run(&cluster, "backup create ROOT/backups");
    cluster.node(1).kill().unwrap();
    std::fs::remove_dir_all(cluster.node(1).folder()).unwrap();
    let parts = [0, 1, 2].map(|place| {
        // The running nodes keep their folders.
        let folder = cluster.node(place).folder().with_extension(if place == 1 { "" } else { "restored" });
        start_part_in(&mut cluster, place, &folder, place + 1, "--wait 30m")
    });
    parts.into_iter().for_each(|part| drop(end_of(part, true)));
    cluster.node(1).start(&[]).unwrap();
    for place in [0, 2] {
        while !cluster.node(place).log().contains("belongs to a restored copy") {
            cluster.node(place).check_alive().unwrap();
            std::thread::sleep(Duration::from_millis(100));
        }
    }
    [0, 2].into_iter().for_each(|place| cluster.node(place).check_alive().unwrap());
}

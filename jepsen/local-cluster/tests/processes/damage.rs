//! Damage to a log that has no other replica. It costs only the damaged entries, and no offset is issued twice.

use std::path::{Path, PathBuf};
use std::time::Duration;

use fleetline_local_cluster::{ClusterOptions, Layout, LocalCluster, Place};
use serde_json::Value;

use crate::after_restore::{assert_offsets_continue_above, offsets};
use crate::issue::Issue;

/// A hub whose partitions have one replica, and whose state is flushed only when a node starts or stops.
fn start(nodes: usize, root: &Path) -> LocalCluster {
    let enter = vec!["env".to_owned(), "FLEETLINE_FLUSH_EVERY=1h".to_owned()];
    let place = |number| Place { enter: enter.clone(), ..Place::plain(root.join(format!("n{number}"))) };
    let binary = fleetline_local_cluster::fleetline_binary().unwrap();
    let layout = Layout { binary, places: (0..nodes).map(place).collect(), replicas: 1 };
    let cluster = LocalCluster::start_at(&ClusterOptions { nodes, partitions: 1 }, layout).unwrap();
    cluster.write_endpoints().unwrap();
    cluster
}

/// Sends each body in a batch of its own.
pub fn produce(cluster: &LocalCluster, bodies: &[&str]) {
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let client = crate::account::connect(&cluster.context()).await;
        let producer = client.producer(Default::default()).unwrap();
        for body in bodies {
            producer.send_wait(fleetline_client::Record::new("d", body)).await.unwrap();
        }
    });
}

/// Asserts that the records of [`produce`] begin with exactly these bodies. The hub's own events may stand between them,
/// because a recovered node appends the events of its outbox in the background.
fn assert_stream(cluster: &LocalCluster, bodies: &[&str]) {
    let mut count = bodies.len();
    loop {
        let read = cluster.fleetline(&["stream", "consume", "--max", &count.to_string()]).unwrap();
        assert_eq!(read.lines().count(), count, "{read}");
        let produced: Vec<&str> =
            read.lines().filter_map(|line| line.split_once("  d  ")).map(|(_, body)| body).collect();
        assert!(bodies.starts_with(&produced), "{read}");
        if produced == bodies {
            return;
        }
        count += bodies.len() - produced.len();
    }
}

fn newest_segment(cluster: &mut LocalCluster, place: usize) -> PathBuf {
    let files =
        std::fs::read_dir(cluster.node(place).folder().join("log")).unwrap().map(|file| file.unwrap().path());
    files.filter(|path| path.extension().is_some_and(|extension| extension == "seg")).max().unwrap()
}

/// Changes the newest segment, given the position of the first copy of `text` in it.
pub fn damage(
    cluster: &mut LocalCluster,
    place: usize,
    text: &str,
    change: impl FnOnce(&mut Vec<u8>, usize),
) {
    let segment = newest_segment(cluster, place);
    let mut bytes = std::fs::read(&segment).unwrap();
    let at = bytes.windows(text.len()).position(|window| window == text.as_bytes()).unwrap();
    change(&mut bytes, at);
    std::fs::write(segment, bytes).unwrap();
}

/// Waits until the durable mark covers the frame with `text`. Before that, a log that ends there looks like a torn write.
fn wait_for_mark(cluster: &mut LocalCluster, place: usize, text: &str) {
    let number = |bytes: &[u8]| u64::from_le_bytes(bytes[..8].try_into().unwrap());
    let segment = std::fs::read(newest_segment(cluster, place)).unwrap();
    let at = segment.windows(text.len()).position(|window| window == text.as_bytes()).unwrap();
    let frame = segment[..at].windows(4).rposition(|window| window == b"FLG1").unwrap();
    let sequence = number(&segment[frame + 36..]);
    let mark = cluster.node(place).folder().join("log/high_water");
    while std::fs::read(&mark).unwrap().chunks(512).all(|slot| number(slot) < sequence) {
        cluster.node(place).check_alive().unwrap();
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Simulates that the spare copies of recent changes are damaged too.
fn lose_spares(cluster: &mut LocalCluster, place: usize) {
    std::fs::remove_dir_all(cluster.node(place).folder().join("spare-entries")).unwrap();
}

fn restart(cluster: &mut LocalCluster, place: usize) {
    cluster.node(place).start(&[]).unwrap();
    cluster.node(place).wait_ready().unwrap();
}

/// Waits until `cluster health` reports an issue, and returns all its output.
fn wait_for_issue(cluster: &mut LocalCluster, place: usize, id: &str) -> String {
    loop {
        cluster.node(place).check_alive().unwrap();
        let output =
            cluster.fleetline(&["cluster", "health", "--json"]).unwrap_or_else(|error| error.to_string());
        if output.contains(id) {
            return output;
        }
        std::thread::sleep(Duration::from_millis(200));
    }
}

/// Runs `recover` on a stopped node, starts the node, and returns the report.
fn recover(cluster: &mut LocalCluster, place: usize) -> String {
    let data = cluster.node(place).folder().to_str().unwrap().to_owned();
    let report = cluster.fleetline(&["recover", "--yes", "--data", &data]).unwrap();
    restart(cluster, place);
    report
}

/// Starts a node that needs a recovery, and does what its log and its health issue say.
fn follow_advice(cluster: &mut LocalCluster, place: usize) -> String {
    cluster.node(place).start(&[]).unwrap();
    let command = format!("fleetline recover --data {}", cluster.node(place).folder().display());
    let issue = Issue::in_cli(cluster, "needs-recovery");
    issue.advises(&command);
    assert!(cluster.node(place).log().contains(&command));
    cluster.node(place).stop().unwrap();
    let report = issue.run(cluster, "recover", &[]);
    restart(cluster, place);
    issue.wait_end(cluster);
    report
}

#[test]
fn a_flipped_bit_after_an_orderly_stop_needs_no_operator() {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = start(1, root.path());
    produce(&cluster, &["first", "the-unlucky-record", "third"]);
    let before = offsets(&cluster);
    cluster.node(0).stop().unwrap();
    damage(&mut cluster, 0, "the-unlucky-record", |bytes, at| bytes[at] ^= 1);

    restart(&mut cluster, 0);
    assert_eq!(offsets(&cluster), before);
    produce(&cluster, &["fourth"]);
    assert_stream(&cluster, &["first", "third", "fourth"]);
    wait_for_issue(&mut cluster, 0, "records-lost");
    cluster.node(0).stop().unwrap();
    let data = cluster.node(0).folder().to_str().unwrap().to_owned();
    let refused = cluster.fleetline(&["recover", "--yes", "--data", &data]).unwrap_err().to_string();
    assert!(refused.contains("nothing to recover"), "{refused}");
}

/// The later batches of the same producer and a later device are kept.
#[test]
fn a_flipped_bit_in_an_unflushed_entry_costs_only_that_entry() {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = start(1, root.path());
    produce(&cluster, &["first", "the-unlucky-record", "third", "fourth"]);
    let before = offsets(&cluster);
    cluster.fleetline(&["device", "create", "pump"]).unwrap();
    cluster.node(0).kill().unwrap();
    damage(&mut cluster, 0, "the-unlucky-record", |bytes, at| bytes[at] ^= 1);

    let report = follow_advice(&mut cluster, 0);
    assert!(report.contains("whose records or changes are lost: 1"), "{report}");
    assert_offsets_continue_above(&cluster, &before);
    assert_stream(&cluster, &["first", "third", "fourth"]);
    cluster.fleetline(&["device", "show", "pump"]).unwrap();
}

/// The state has the changes of entries that the log has lost.
#[test]
fn a_lost_tail_keeps_the_flushed_state() {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = start(1, root.path());
    produce(&cluster, &["first"]);
    cluster.node(0).stop().unwrap();
    restart(&mut cluster, 0);
    produce(&cluster, &["the-unlucky-record"]);
    cluster.fleetline(&["device", "create", "pump"]).unwrap();
    let before = offsets(&cluster);
    cluster.node(0).stop().unwrap();
    std::fs::remove_file(newest_segment(&mut cluster, 0)).unwrap();

    follow_advice(&mut cluster, 0);
    assert_offsets_continue_above(&cluster, &before);
    produce(&cluster, &["third"]);
    assert_stream(&cluster, &["first", "third"]);
    cluster.fleetline(&["device", "show", "pump"]).unwrap();
}

/// Creates, changes, deletes and re-creates devices, with a refused request in between. Returns the devices afterwards.
fn change_devices(cluster: &LocalCluster) -> Vec<Value> {
    for command in [
        "device create pump",
        "device create valve",
        "device update pump --disable --reason the-unlucky-change",
        "device update pump --enable",
        "device update valve --disable --reason the-second-unlucky-change",
        "device delete valve",
        "device create valve",
    ] {
        cluster.fleetline(&command.split(' ').collect::<Vec<_>>()).unwrap();
    }
    cluster.fleetline(&["device", "create", "pump"]).unwrap_err();
    identities(cluster)
}

fn identities(cluster: &LocalCluster) -> Vec<Value> {
    let show = |device| {
        let shown = cluster.fleetline(&["device", "show", device, "--json"]).unwrap();
        let shown: Value = serde_json::from_str(&shown).unwrap();
        let fields = ["status", "statusReason", "authentication"];
        assert!(!shown["authentication"].is_null(), "{shown}");
        fields.iter().map(|field| shown[field].clone()).collect()
    };
    ["pump", "valve"].map(show).into()
}

/// Damages the frames of the log's checkpoints after `text`. A node writes a checkpoint three seconds after its start, and
/// repairs the entries before an intact checkpoint without a recovery.
fn lose_later_checkpoints(cluster: &mut LocalCluster, place: usize, text: &str) {
    damage(cluster, place, text, |bytes, from| {
        for at in from..bytes.len() {
            if bytes[at..].starts_with(b"FLG1") && matches!(bytes.get(at + 16), Some(1 | 2)) {
                bytes[at] ^= 1;
            }
        }
    });
}

/// The damaged setting is the last entry of its group, so only its spare shows that it existed.
#[test]
fn damaged_changes_are_repaired_from_their_spares() {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = start(1, root.path());
    cluster.fleetline(&["stream", "create", "the-unlucky-stream"]).unwrap();
    let devices = change_devices(&cluster);
    cluster.node(0).kill().unwrap();
    lose_later_checkpoints(&mut cluster, 0, "the-unlucky-stream");
    for text in ["the-unlucky-stream", "the-unlucky-change", "the-second-unlucky-change"] {
        damage(&mut cluster, 0, text, |bytes, at| bytes[at] ^= 1);
    }

    let report = recover(&mut cluster, 0);
    assert!(!report.contains("damaged entries"), "{report}");
    assert_eq!(identities(&cluster), devices);
    assert!(cluster.fleetline(&["stream", "list"]).unwrap().contains("the-unlucky-stream"));
}

/// The lost end of the log has a flushed change, batches and later changes. No start precedes the recovery.
#[test]
fn the_changes_of_a_lost_end_are_restored() {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = start(1, root.path());
    produce(&cluster, &["first"]);
    cluster.fleetline(&["device", "create", "the-unlucky-device"]).unwrap();
    cluster.node(0).stop().unwrap();
    let flushed = newest_segment(&mut cluster, 0);
    restart(&mut cluster, 0);
    produce(&cluster, &["lost"]);
    let devices = change_devices(&cluster);
    cluster.node(0).kill().unwrap();
    while newest_segment(&mut cluster, 0) > flushed {
        std::fs::remove_file(newest_segment(&mut cluster, 0)).unwrap();
    }
    damage(&mut cluster, 0, "the-unlucky-device", |bytes, at| bytes.truncate(at));

    recover(&mut cluster, 0);
    assert_eq!(identities(&cluster), devices);
    produce(&cluster, &["second"]);
    assert_stream(&cluster, &["first", "second"]);
}

/// The spares show that the lost entry was a batch, so the recovery has no doubt about the later changes.
#[test]
fn a_damaged_batch_alters_no_later_change() {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = start(1, root.path());
    produce(&cluster, &["first", "the-unlucky-record"]);
    let devices = change_devices(&cluster);
    cluster.node(0).kill().unwrap();
    for text in ["the-unlucky-record", "the-unlucky-change"] {
        damage(&mut cluster, 0, text, |bytes, at| bytes[at] ^= 1);
    }

    let report = follow_advice(&mut cluster, 0);
    assert!(report.contains("whose records or changes are lost: 1"), "{report}");
    assert_eq!(identities(&cluster), devices);
}

/// A node can't start without its control state, so its last words name the command. A later change of the damaged setting is kept.
#[test]
fn a_damaged_setting_keeps_later_changes() {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = start(1, root.path());
    for name in ["the-unlucky-stream", "later"] {
        cluster.fleetline(&["stream", "create", name]).unwrap();
    }
    cluster.node(0).kill().unwrap();
    damage(&mut cluster, 0, "the-unlucky-stream", |bytes, at| bytes[at] ^= 1);
    lose_spares(&mut cluster, 0);

    cluster.node(0).start(&[]).unwrap();
    let output = cluster.node(0).wait_end().unwrap();
    assert!(output.contains("fleetline recover --data"), "{output}");
    recover(&mut cluster, 0);
    assert!(cluster.fleetline(&["stream", "list"]).unwrap().contains("later"));
}

/// A later change that expects the ETag of the lost change is kept, because it may revoke access.
#[test]
fn a_conditional_change_after_a_damaged_change_is_kept() {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = start(1, root.path());
    cluster.fleetline(&["device", "create", "pump"]).unwrap();
    cluster.fleetline(&["device", "update", "pump", "--disable", "--reason", "the-unlucky-change"]).unwrap();
    cluster.fleetline(&["device", "update", "pump", "--disable", "--reason", "stolen"]).unwrap();
    cluster.node(0).kill().unwrap();
    damage(&mut cluster, 0, "the-unlucky-change", |bytes, at| bytes[at] ^= 1);
    lose_spares(&mut cluster, 0);

    follow_advice(&mut cluster, 0);
    let device = cluster.fleetline(&["device", "show", "pump"]).unwrap();
    assert!(device.contains("disabled") && device.contains("stolen"), "{device}");
}

/// With two nodes, the first node is the only voter of the control group. The second has applied entries that are lost.
#[test]
fn the_only_voter_of_the_control_group_is_recovered_beside_its_learner() {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = start(2, root.path());
    for name in ["the-unlucky-stream", "later"] {
        cluster.fleetline(&["stream", "create", name]).unwrap();
    }
    let place = cluster.place_of(1).unwrap();
    wait_for_mark(&mut cluster, place, "the-unlucky-stream");
    cluster.node(place).kill().unwrap();
    damage(&mut cluster, place, "the-unlucky-stream", |bytes, at| bytes.truncate(at));
    lose_spares(&mut cluster, place);

    follow_advice(&mut cluster, place);
    cluster.fleetline(&["stream", "create", "afterwards", "--partitions", "2"]).unwrap();
    // The second node starts a partition of the new stream only if it follows the control group again.
    cluster
        .fleetline(&["stream", "produce", "--stream", "afterwards", "--count", "100", "--keys", "50"])
        .unwrap();
    cluster.node(1 - place).stop().unwrap();
    restart(&mut cluster, 1 - place);
}

/// The other nodes keep running, and stay members.
#[test]
fn the_only_replica_in_a_cluster_is_recovered_alone() {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = start(3, root.path());
    cluster.wait_replicated(1).unwrap();
    cluster.wait_control_voters(3).unwrap();
    produce(&cluster, &["first", "the-unlucky-record", "third"]);
    let before = offsets(&cluster);
    let status = |cluster: &LocalCluster| -> Value {
        serde_json::from_str(&cluster.fleetline(&["cluster", "status", "--json"]).unwrap()).unwrap()
    };
    let place = cluster.place_of(status(&cluster)["partitions"][0]["leader"].as_u64().unwrap()).unwrap();
    cluster.node(place).kill().unwrap();
    damage(&mut cluster, place, "the-unlucky-record", |bytes, at| bytes[at] ^= 1);

    let report = follow_advice(&mut cluster, place);
    assert!(!report.contains("removed permanently") && !report.contains("control group"), "{report}");
    produce(&cluster, &["fourth"]);
    assert_offsets_continue_above(&cluster, &before);
    assert_stream(&cluster, &["first", "third", "fourth"]);
    assert_eq!(status(&cluster)["nodes"].as_array().unwrap().len(), 3);
}

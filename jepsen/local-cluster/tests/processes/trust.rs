//! Access is revoked while a cluster runs: a node in the wrong hands, certificates, the cluster's CA.

use std::path::Path;
use std::time::Duration;

use fleetline_local_cluster::{ClusterOptions, LocalCluster};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Runs the tool with the certificates of a folder.
fn with(cluster: &LocalCluster, context: &Path, words: &[&str]) -> Result<String, String> {
    let context = context.to_str().unwrap();
    cluster.fleetline(&[&["--context", context], words].concat()).map_err(|error| error.to_string())
}

/// The files of a client, as a node has written them.
fn copy_client(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for name in ["endpoints", "authority.pem", "client.pem", "client.key"] {
        std::fs::copy(from.join(name), to.join(name)).unwrap();
    }
}

/// Takes all three steps of a CA rotation. From then on, commands use the `client` folder of the node at `place`.
///
/// `finish` waits for that folder's new certificate. With the old certificate, the step would close its own connection.
pub fn rotate_ca(cluster: &mut LocalCluster, place: usize) {
    let written = cluster.node(place).folder().join("client");
    std::fs::remove_dir_all(cluster.context()).unwrap();
    std::os::unix::fs::symlink(&written, cluster.context()).unwrap();
    let key = || std::fs::read_to_string(written.join("client.key")).unwrap();
    let trusted = || std::fs::read_to_string(written.join("authority.pem")).unwrap().matches("BEGIN").count();
    let former_key = key();
    for (step, next) in [("begin", "cluster ca use"), ("use", "cluster ca finish")] {
        cluster.fleetline(&["cluster", "ca", step]).unwrap();
        while trusted() < 2 || (step == "use" && key() == former_key) {
            std::thread::sleep(POLL_INTERVAL);
        }
        while !cluster.fleetline(&["cluster", "ca"]).unwrap().contains(next) {
            std::thread::sleep(POLL_INTERVAL);
        }
    }
    cluster.fleetline(&["cluster", "ca", "finish"]).unwrap();
    while trusted() > 1 {
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// A running node is thrown out: it loses every right at once, and stops; the cluster loses no record, and goes on.
/// Clients do what their certificates say, until these are revoked. The actor is recorded.
#[test]
fn rights_are_taken_back() {
    let mut cluster = LocalCluster::start(&ClusterOptions { nodes: 3, partitions: 2 }).unwrap();
    cluster.write_endpoints().unwrap();
    cluster.fleetline(&["stream", "produce", "--count", "100"]).unwrap();
    let root = cluster.root().to_owned();
    let stolen = root.join("stolen");
    let reader = root.join("reader");
    let other = root.join("other");
    let place = cluster.place_of(3).unwrap();
    copy_client(&cluster.node(place).folder().join("client"), &stolen);
    std::fs::copy(cluster.context().join("endpoints"), stolen.join("endpoints")).unwrap();
    with(&cluster, &stolen, &["cluster", "status"]).unwrap();

    cluster.fleetline(&["cluster", "evict", "3"]).unwrap();
    let output = cluster.node(place).wait_end().unwrap();
    assert!(output.contains("node 3 was removed from cluster"), "{output}");
    cluster.forget(place);
    cluster.write_endpoints().unwrap();
    std::fs::copy(cluster.context().join("endpoints"), stolen.join("endpoints")).unwrap();
    let refused = with(&cluster, &stolen, &["cluster", "status"]).unwrap_err();
    assert!(refused.contains("access"), "{refused}");
    // Both remaining nodes keep their copies.
    cluster.wait_replicated(2).unwrap();
    cluster.fleetline(&["stream", "produce", "--count", "100"]).unwrap();

    let folder = |path: &Path| path.to_str().unwrap().to_owned();
    let create = |words: &[&str]| cluster.fleetline(&[&["client", "create"], words].concat()).unwrap();
    create(&["reader", "--read", "--folder", &folder(&reader)]);
    create(&["other", "--admin", "--folder", &folder(&other)]);
    let read = ["stream", "consume", "--from", "earliest", "--json", "--max", "200"];
    assert_eq!(with(&cluster, &reader, &read).unwrap().lines().count(), 200);
    let refused = with(&cluster, &reader, &["stream", "produce", "--count", "1"]).unwrap_err();
    assert!(refused.contains("may only read"), "{refused}");
    assert!(with(&cluster, &reader, &["cluster", "tokens"]).is_err());
    with(&cluster, &other, &["cluster", "tokens"]).unwrap();
    cluster.fleetline(&["client", "revoke", &folder(&other.join("client.pem"))]).unwrap();
    assert!(with(&cluster, &other, &["cluster", "tokens"]).is_err());

    let log = cluster.fleetline(&["audit"]).unwrap();
    for line in ["expel node node 3", "certify client reader", "revoke certificate"] {
        assert!(log.contains(line), "{line}: {log}");
    }
}

/// Another CA takes the former one's place step by step, and nobody who follows is ever without a node. At last the
/// former one's certificates open nothing; a node that joins then is accepted.
#[test]
fn another_authority() {
    let mut cluster = LocalCluster::start(&ClusterOptions { nodes: 1, partitions: 1 }).unwrap();
    cluster.write_endpoints().unwrap();
    cluster.add_node().unwrap();
    let old = cluster.root().join("old");
    copy_client(&cluster.context(), &old);
    let place = cluster.place_of(1).unwrap();
    let written = cluster.node(place).folder().join("client");
    let authority = || std::fs::read_to_string(written.join("authority.pem")).unwrap();
    // The key is written last.
    let key = |folder: &Path| std::fs::read_to_string(folder.join("client.key")).unwrap();
    let certificates = |text: &str| text.matches("BEGIN CERTIFICATE").count();
    for (step, next, trusted) in
        [("begin", "cluster ca use", 2), ("use", "cluster ca finish", 2), ("finish", "cluster ca begin", 1)]
    {
        cluster.fleetline(&["cluster", "ca", step]).unwrap();
        loop {
            let rotation = cluster.fleetline(&["cluster", "ca"]).unwrap();
            let is_renewed = step == "begin" || key(&written) != key(&old);
            if rotation.contains(next) && certificates(&authority()) == trusted && is_renewed {
                break;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        cluster.fleetline(&["stream", "produce", "--count", "10"]).unwrap();
        copy_client(&written, &cluster.context());
        cluster.write_endpoints().unwrap();
    }
    assert!(with(&cluster, &old, &["cluster", "status"]).is_err());
    cluster.add_node().unwrap();
    (0..3).for_each(|place| cluster.node(place).stop().unwrap());
    (0..3).for_each(|place| cluster.node(place).start(&[]).unwrap());
    (0..3).for_each(|place| cluster.node(place).wait_ready().unwrap());
    cluster.fleetline(&["stream", "consume", "--from", "earliest", "--max", "30"]).unwrap();
}

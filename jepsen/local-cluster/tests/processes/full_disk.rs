//! The emergency commands on a node whose disk is down to its reserve.

use std::fs;
use std::thread::sleep;
use std::time::Duration;

use fleetline_local_cluster::{ClusterOptions, LocalCluster};

const HUB: &str = "devices: { stolen: {}, lost: {}, offered: {} }\nmqtt-clients: { panel: { password: hunter2-hunter2 } }\n";
const PLAN: &str = r#"{"update": "image 1.0.0", "target": "deviceId = 'offered'", "within": "1h", "stages": [{"percent": 100}]}"#;
/// A run of this workflow always has a turn to store.
const WORKFLOW: &str = r#"{"definition": {
    "triggers": {"manual": {"type": "Request", "kind": "Http"}},
    "actions": {"Loop": {"type": "Until", "expression": "@equals(1, 2)", "limit": {"count": 5000, "timeout": "P1D"},
        "actions": {"Wait": {"type": "Wait", "inputs": {"interval": {"count": 1, "unit": "Second"}}}}}}
}}"#;

fn until(mut condition: impl FnMut() -> bool) {
    while !condition() {
        sleep(Duration::from_millis(200));
    }
}

#[test]
fn revocations_stops_and_backups_work_on_a_full_disk() {
    let mut cluster = LocalCluster::start(&ClusterOptions { nodes: 1, partitions: 2 }).unwrap();
    let root = cluster.root().to_owned();
    let try_run = |cluster: &LocalCluster, line: &str| {
        let words: Vec<String> =
            line.split(' ').map(|word| word.replace("ROOT", root.to_str().unwrap())).collect();
        cluster.fleetline(&Vec::from_iter(words.iter().map(String::as_str)))
    };
    let run = |cluster: &LocalCluster, line: &str| try_run(cluster, line).unwrap();
    let has_offer = |cluster: &LocalCluster| run(cluster, "device twin offered").contains("?sig=");
    fs::create_dir_all(root.join("plant/loop")).unwrap();
    for (name, text) in
        [("hub.yaml", HUB), ("plan.json", PLAN), ("image", "1"), ("plant/loop/workflow.json", WORKFLOW)]
    {
        fs::write(root.join(name), text).unwrap();
    }
    for line in [
        "apply ROOT/hub.yaml",
        "update add ROOT/image --name image --version 1.0.0",
        "rollout start ROOT/plan.json",
        "job invoke reboot --where deviceId='offered' --within 8h --id reboot",
        "workflows deploy ROOT/plant",
    ] {
        run(&cluster, line);
    }
    let started = run(&cluster, "workflows start plant/loop");
    until(|| has_offer(&cluster));

    // With a reserve that is larger than the free space, the disk counts as full.
    let disk = rustix::fs::statvfs(&root).unwrap();
    let config = root.join("full.toml");
    fs::write(
        &config,
        format!("disk_reserve = \"{} MiB\"\n", ((disk.f_bavail * disk.f_frsize) >> 20) * 4 / 3),
    )
    .unwrap();
    cluster.node(0).stop().unwrap();
    cluster.node(0).start(&["--config", config.to_str().unwrap()]).unwrap();
    until(|| {
        cluster.node(0).check_alive().unwrap();
        try_run(&cluster, "device twin offered").is_ok()
    });
    assert!(try_run(&cluster, "device create new").is_err());

    // The new key changes the device's listing, for which there is no room.
    let file =
        "devices: { lost: { status: disabled, primaryKey: MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY= } }\n";
    fs::write(root.join("hub.yaml"), file).unwrap();
    for line in [
        "device update stolen --disable",
        "apply ROOT/hub.yaml",
        "device delete lost",
        "mqtt client delete panel",
        "hub settings set policies service.actions=twins/read",
        "job cancel reboot",
        "rollout stop image-1.0.0",
        &format!("workflows cancel {}", started.trim()),
        "workflows disable plant/loop",
        "backup create ROOT/backup",
    ] {
        run(&cluster, line);
    }
    until(|| !has_offer(&cluster));
}

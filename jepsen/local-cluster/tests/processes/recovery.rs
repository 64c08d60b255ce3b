//! Nodes are lost for good: those that are left go on with what they have, by an operator's word.

use fleetline_local_cluster::{ClusterOptions, LocalCluster};

use crate::after_restore::{assert_offsets_continue_above, next_desired_version, offsets};
use crate::issue::Issue;

/// The remaining node doesn't act as a cluster, and says what to do. Recovered, it has all records and takes new ones;
/// a new node fills up from it; the lost ones come back and are kept out, also by two of them together.
#[test]
fn a_lost_majority() {
    let mut cluster = LocalCluster::start(&ClusterOptions { nodes: 3, partitions: 2 }).unwrap();
    cluster.write_endpoints().unwrap();
    let produce = |cluster: &LocalCluster| {
        let summary = cluster.fleetline(&["stream", "produce", "--count", "100"]).unwrap();
        assert!(summary.starts_with("ok 100  failed 0  unknown 0"), "{summary}");
    };
    let read = |cluster: &LocalCluster, count: &str| {
        let read = cluster.fleetline(&["stream", "consume", "--json", "--max", count]).unwrap();
        assert_eq!(read.lines().count().to_string(), count);
    };
    produce(&cluster);
    cluster.fleetline(&["device", "create", "pump"]).unwrap();
    let survivor = cluster.place_of(3).unwrap();
    let data = cluster.node(survivor).folder().to_str().unwrap().to_owned();
    let recover = ["recover", "--yes", "--data", &data];
    let refused = cluster.fleetline(&recover).unwrap_err().to_string();
    assert!(refused.contains("in use by another process"), "{refused}");
    // All records are on all three before two are gone.
    cluster.node(survivor).stop().unwrap();
    let refused = cluster.fleetline(&recover).unwrap_err().to_string();
    assert!(refused.contains("answers at") && refused.contains("nothing may be lost"), "{refused}");
    cluster.node(survivor).start(&[]).unwrap();
    cluster.node(survivor).wait_ready().unwrap();
    cluster
        .wait_status(|status| {
            let partitions = status["partitions"].as_array().cloned().unwrap_or_default();
            partitions.iter().all(|partition| partition["lag"] == 0)
        })
        .unwrap();
    let version = next_desired_version(&mut cluster, survivor);
    let before = offsets(&cluster);
    let lost: Vec<usize> = (0..3).filter(|place| *place != survivor).collect();
    lost.iter().for_each(|place| cluster.node(*place).kill().unwrap());

    let status = cluster.fleetline(&["cluster", "status"]).unwrap();
    assert!(status.contains("2 of 3 nodes are down") && status.contains("`fleetline recover"), "{status}");
    let drained = cluster.fleetline(&["cluster", "retention", "7d", "1GiB"]).unwrap_err().to_string();
    assert!(drained.contains("`fleetline recover"), "{drained}");

    let issue = Issue::in_cli(&mut cluster, "control-without-leader");
    issue.advises("stop node 3,");
    cluster.node(survivor).stop().unwrap();
    let report = issue.run(&mut cluster, "recover", &[("DIR", &data)]);
    assert!(report.contains("node 3 continues alone") && report.contains("node 1, node 2"), "{report}");
    cluster.node(survivor).start(&[]).unwrap();
    cluster.node(survivor).wait_ready().unwrap();
    cluster.wait_status(|status| status["nodes"].as_array().is_some_and(|nodes| nodes.len() == 1)).unwrap();
    issue.wait_end(&mut cluster);
    assert_offsets_continue_above(&cluster, &before);
    assert!(
        next_desired_version(&mut cluster, survivor) > version + 1,
        "the lost nodes may have issued the next version"
    );
    read(&cluster, "100");
    produce(&cluster);

    lost.iter().for_each(|place| cluster.node(*place).start(&[]).unwrap());
    for place in &lost {
        let output = cluster.node(*place).wait_end().unwrap();
        assert!(output.contains("was recovered without node"), "{output}");
    }
    lost.iter().rev().for_each(|place| cluster.forget(*place));
    cluster.write_endpoints().unwrap();
    for _ in 0..2 {
        cluster.add_node().unwrap();
    }
    cluster.write_endpoints().unwrap();
    cluster.wait_replicated(3).unwrap();
    read(&cluster, "200");
}

/// Two nodes are left, and each has what the other may lack: they go on together, with all records and without the third.
#[test]
fn several_survivors() {
    let mut cluster = LocalCluster::start(&ClusterOptions { nodes: 3, partitions: 4 }).unwrap();
    cluster.write_endpoints().unwrap();
    let summary = cluster.fleetline(&["stream", "produce", "--count", "100"]).unwrap();
    assert!(summary.starts_with("ok 100  failed 0  unknown 0"), "{summary}");
    // The nodes are killed right after this, so only their logs know of the partitions of MQTT topics.
    cluster.fleetline(&["mqtt", "publish", "plant/mode", "night", "--retain"]).unwrap();
    cluster.wait_status(|status| status["partitions"].as_array().is_some_and(|all| all.len() == 8)).unwrap();
    cluster.wait_replicated(3).unwrap();
    let before = offsets(&cluster);
    let lost = cluster.place_of(3).unwrap();
    cluster.node(lost).kill().unwrap();
    let left: Vec<usize> = (0..3).filter(|place| *place != lost).collect();
    left.iter().for_each(|place| cluster.node(*place).kill().unwrap());
    let folders: Vec<String> =
        left.iter().map(|place| cluster.node(*place).folder().to_str().unwrap().to_owned()).collect();
    let surveys: Vec<String> = folders.iter().map(|folder| format!("{folder}/survey.json")).collect();
    for (folder, survey) in folders.iter().zip(&surveys) {
        cluster.fleetline(&["recover", "--data", folder, "--survey", survey]).unwrap();
    }
    for folder in &folders {
        let alone = ["recover", "--yes", "--data", folder, "--with", &surveys[0], &surveys[1]];
        let report = cluster.fleetline(&alone).unwrap();
        assert!(report.contains("removed permanently: node 3"), "{report}");
    }
    cluster.forget(lost);
    for place in 0..2 {
        cluster.node(place).start(&[]).unwrap();
    }
    for place in 0..2 {
        cluster.node(place).wait_ready().unwrap();
    }
    cluster.write_endpoints().unwrap();
    cluster.wait_status(|status| status["nodes"].as_array().is_some_and(|nodes| nodes.len() == 2)).unwrap();
    let read = cluster.fleetline(&["stream", "consume", "--json", "--max", "100"]).unwrap();
    assert_eq!(read.lines().count(), 100);
    let summary = cluster.fleetline(&["stream", "produce", "--count", "10"]).unwrap();
    assert!(summary.starts_with("ok 10  failed 0  unknown 0"), "{summary}");
    assert_offsets_continue_above(&cluster, &before);
    assert!(cluster.fleetline(&["mqtt", "retained", "plant/mode"]).unwrap().contains("night"));
    // Replicas that are filled afterwards have the same rows as the ones that were rewritten.
    cluster.add_node().unwrap();
    cluster.write_endpoints().unwrap();
    cluster.wait_replicated(3).unwrap();
    cluster.fleetline(&["cluster", "compare"]).unwrap();
}

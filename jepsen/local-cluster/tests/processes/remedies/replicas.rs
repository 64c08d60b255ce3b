//! The remedies for replicas that are damaged, differ, or lie in too few zones.

use fleetline_state::rocks::{RocksOptions, RocksState};
use fleetline_state::{KeyKind, StateBatch, StateStore};
use fleetline_types::{GroupId, PartitionId};

use super::{restart, start, voters, wait_settled};
use crate::damage::{damage, produce};
use crate::issue::Issue;

#[test]
fn damaged_draining_and_differing_replicas() {
    let root = tempfile::tempdir().unwrap();
    let mut cluster = start(root.path(), 3, |_| Vec::new());
    produce(&cluster, &["first", "the-unlucky-record", "third"]);
    cluster.wait_status(|status| status["partitions"][0]["lag"] == 0).unwrap();
    // While its peers are down, the node can't repair the entry.
    (0..3).for_each(|place| cluster.node(place).stop().unwrap());
    damage(&mut cluster, 0, "the-unlucky-record", |bytes, at| bytes[at] ^= 1);
    cluster.node(0).start(&[]).unwrap();
    let issue = Issue::on_node(&mut cluster, 0, "damaged");
    issue.advises("repaired automatically if another node has them");
    (1..3).for_each(|place| cluster.node(place).start(&[]).unwrap());
    issue.wait_end(&mut cluster);
    (0..3).for_each(|place| cluster.node(place).wait_ready().unwrap());

    cluster.fleetline(&["cluster", "drain", "3", "--fewer-replicas"]).unwrap();
    let issue = Issue::in_cli(&mut cluster, "too-few-replicas");
    issue.run(&mut cluster, "undrain", &[]);
    issue.wait_end(&mut cluster);
    wait_settled(&mut cluster, 3);

    cluster.node(2).kill().unwrap();
    cluster.forget(2);
    cluster.write_endpoints().unwrap();
    while cluster.fleetline(&["cluster", "decommission", "--force", "3"]).is_err() {
        cluster.wait_status(|status| status["control_leader"].is_u64()).unwrap();
    }
    cluster.wait_replicated(2).unwrap();
    let too_few = Issue::in_cli(&mut cluster, "too-few-replicas");
    too_few.advises("add nodes (`fleetline cluster token`)");

    cluster.node(1).stop().unwrap();
    let store = RocksState::open(&RocksOptions::new(cluster.node(1).folder().join("state"))).unwrap();
    let mut batch = StateBatch::default();
    batch.put(GroupId::of_partition(PartitionId(0)), KeyKind::Document, "not from the log", "1");
    store.write(batch).and_then(|()| store.flush()).unwrap();
    drop(store);
    cluster.node(1).start(&[]).unwrap();
    cluster.node(1).wait_ready().unwrap();
    let compared = cluster.fleetline(&["cluster", "compare"]).unwrap_err().to_string();
    assert!(compared.contains("no majority agrees"), "{compared}");

    let issue = Issue::in_cli(&mut cluster, "replicas-differ");
    issue.run(&mut cluster, "backup create", &[("LOCATION", "backup")]);
    issue.advises("add a node for a third replica");
    cluster.add_node().unwrap();
    cluster.wait_replicated(3).unwrap();
    too_few.wait_end(&mut cluster);
    // The node that has found the difference leads no more.
    cluster.fleetline(&["cluster", "transfer-leader", "0", "4"]).unwrap();
    cluster.wait_status(|status| status["partitions"][0]["leader"] == 4).unwrap();
    let compared = issue.try_run(&mut cluster, "compare", &[]).unwrap_err();
    assert!(compared.contains("is being rebuilt"), "{compared}");
    issue.wait_end(&mut cluster);
}

/// Four nodes have four zones. The node without a replica is down when another node moves to the zone of a third.
#[test]
fn a_majority_in_one_zone() {
    let root = tempfile::tempdir().unwrap();
    let zone =
        |folder: &std::path::Path| vec![format!("FLEETLINE_ZONE={}", folder.file_name().unwrap().display())];
    let mut cluster = start(root.path(), 4, zone);
    wait_settled(&mut cluster, 3);
    let holders = voters(&cluster);
    let spare = (1..=4).find(|id| !holders.contains(id)).and_then(|id| cluster.place_of(id)).unwrap();
    cluster.node(spare).stop().unwrap();
    restart(&mut cluster, holders[2] as usize - 1, &["--zone", &format!("n{}", holders[1])]);

    let issue = Issue::in_cli(&mut cluster, "zone-majority");
    issue.advises("start the nodes that are down");
    cluster.node(spare).start(&[]).unwrap();
    issue.run(&mut cluster, "moves", &[]);
    issue.wait_end(&mut cluster);
}

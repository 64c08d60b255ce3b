//! A hub of a release below the lowest supported level is stopped, started with today's binary, and migrates itself.

use std::fs;
use std::net::TcpListener;
use std::path::PathBuf;

use fleetline_local_cluster::{Layout, LocalCluster, Place, fleetline_binary, http_get};
use fleetline_types::LEVEL_MIN;
use serde_json::{Value, json};

use super::traffic::Traffic;
use super::{NODES, level, old_binary, start_old, start_with};
use crate::observe::until;
use crate::remedies::fault_libraries;

const ALL: [usize; NODES] = [0, 1, 2];

/// A hub of the old release with traffic, a twin, and a bridge whose setting a migration may have to change.
struct Upgrade {
    cluster: LocalCluster,
    traffic: Traffic,
    old_level: u32,
    new: PathBuf,
    /// The bridge's remote broker, which never answers.
    _broker: TcpListener,
}

impl Upgrade {
    fn prepare(layout: Layout) -> Upgrade {
        let mut cluster = start_old(layout);
        let traffic = Traffic::start(&mut cluster);
        cluster.fleetline(&["device", "twin", "device-0", "--desired", r#"{"interval": 30}"#]).unwrap();
        let broker = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = format!("mqtt://{}", broker.local_addr().unwrap());
        let file = cluster.root().join("bridges.json");
        let bridges = json!({ "plant": { "address": address, "from": [{ "filter": "down/#" }] } });
        fs::write(&file, bridges.to_string()).unwrap();
        cluster.fleetline(&["hub", "settings", "set", "mqtt-bridges", file.to_str().unwrap()]).unwrap();
        let shown = cluster.fleetline(&["cluster", "upgrade"]).unwrap();
        let old_level = (1..LEVEL_MIN).find(|level| shown.contains(&format!("cluster at level {level}")));
        let new = fleetline_binary().unwrap();
        Upgrade { cluster, traffic, old_level: old_level.expect(&shown), new, _broker: broker }
    }

    fn prepare_plain() -> Upgrade {
        Upgrade::prepare(Layout::plain(old_binary()))
    }

    /// Kills those of the nodes that run.
    fn kill(&mut self, places: &[usize]) {
        for &place in places {
            if self.cluster.node(place).pid().is_some() {
                self.cluster.node(place).kill().unwrap();
            }
        }
    }

    fn start_new(&mut self, places: &[usize], arguments: &[&str]) {
        self.cluster.use_binary(&self.new);
        places.iter().for_each(|&place| start_with(&mut self.cluster, place, &self.new, arguments));
    }

    fn wait_ready(&mut self, places: &[usize]) {
        places.iter().for_each(|&place| self.cluster.node(place).wait_ready().unwrap());
    }

    fn wait_for_progress(&mut self) {
        self.traffic.wait_for_progress(&mut self.cluster);
    }

    /// Runs a command at a node's HTTPS port.
    fn json_at(&mut self, place: usize, line: &str) -> Option<Value> {
        let line = format!("{line} --https {}", self.cluster.node(place).addresses().https);
        self.cluster.fleetline(&Vec::from_iter(line.split(' '))).ok()?.parse().ok()
    }

    /// The hub is migrated, and has lost nothing. The node at `place` must run.
    fn check(mut self, place: usize) {
        assert!(level(&self.cluster) >= LEVEL_MIN);
        let twin = self.json_at(place, "device twin device-0").unwrap();
        assert_eq!(twin["properties"]["desired"]["interval"], 30);
        if self.old_level < 4 {
            let bridges = self.json_at(place, "hub settings show mqtt-bridges").unwrap();
            assert_eq!(bridges["plant"]["clientId"], "fleetline-plant");
        }
        self.traffic.check(&self.cluster);
    }
}

/// The operator first tries a rolling upgrade. The upgraded node says why it waits, and the other nodes keep serving.
#[test]
#[ignore = "needs the binary of an earlier release: `make upgrade` runs this test"]
fn all_nodes_are_stopped_and_started() {
    let mut upgrade = Upgrade::prepare_plain();
    upgrade.cluster.node(0).stop().unwrap();
    upgrade.start_new(&[0], &[]);
    let operations = upgrade.cluster.node(0).addresses().ops;
    let reason = format!("the hub is at feature level {}", upgrade.old_level);
    let is_waiting = || {
        http_get(operations, "/readyz").is_ok_and(|(status, text)| status == 503 && text.contains(&reason))
    };
    until(&reason, is_waiting);
    upgrade.wait_for_progress();
    assert!(is_waiting());

    ALL.into_iter().for_each(|place| upgrade.cluster.node(place).terminate().unwrap());
    ALL.into_iter().for_each(|place| drop(upgrade.cluster.node(place).wait_end().unwrap()));
    upgrade.start_new(&ALL, &[]);
    upgrade.wait_ready(&ALL);
    upgrade.wait_for_progress();
    upgrade.check(0);
}

/// A majority migrates the hub. The third node returns with the old binary and is refused, and then with today's binary.
#[test]
#[ignore = "needs the binary of an earlier release: `make upgrade` runs this test"]
fn one_node_is_absent() {
    let mut upgrade = Upgrade::prepare_plain();
    upgrade.kill(&[2]);
    upgrade.wait_for_progress();
    upgrade.kill(&ALL);
    upgrade.start_new(&[0, 1], &[]);
    upgrade.wait_ready(&[0, 1]);
    upgrade.wait_for_progress();

    let refusals = |cluster: &mut LocalCluster| -> usize {
        (0..2).map(|place| cluster.node(place).log().matches("runs a release before 0.5.0").count()).sum()
    };
    let before = refusals(&mut upgrade.cluster);
    start_with(&mut upgrade.cluster, 2, &old_binary(), &[]);
    until("the refusal of the old node", || refusals(&mut upgrade.cluster) > before);
    upgrade.wait_for_progress();

    upgrade.kill(&[2]);
    upgrade.start_new(&[2], &[]);
    upgrade.wait_ready(&[2]);
    upgrade.cluster.wait_replicated(NODES).unwrap();
    // From here on, each acknowledgement needs the returned node.
    upgrade.cluster.node(0).stop().unwrap();
    upgrade.wait_for_progress();
    upgrade.check(2);
}

/// The hub rises although it refuses new data, so that its operator can use the commands that work on a full disk.
#[test]
#[ignore = "needs the binary of an earlier release: `make upgrade` runs this test"]
fn the_disks_are_full() {
    let mut upgrade = Upgrade::prepare_plain();
    upgrade.cluster.fleetline(&["device", "create", "stolen"]).unwrap();
    upgrade.kill(&ALL);
    // With a reserve that is larger than the free space, the disk counts as full.
    let disk = rustix::fs::statvfs(upgrade.cluster.root()).unwrap();
    let config = upgrade.cluster.root().join("full.toml");
    let reserve_mib = ((disk.f_bavail * disk.f_frsize) >> 20) * 4 / 3;
    fs::write(&config, format!("disk_reserve = \"{reserve_mib} MiB\"\n")).unwrap();
    upgrade.start_new(&ALL, &["--config", config.to_str().unwrap()]);
    until("a hub that serves", || upgrade.json_at(0, "device twin stolen").is_some());
    assert!(level(&upgrade.cluster) >= LEVEL_MIN);
    upgrade.cluster.fleetline(&["device", "create", "new"]).unwrap_err();
    upgrade.cluster.fleetline(&["device", "update", "stolen", "--disable"]).unwrap();
    upgrade.cluster.fleetline(&["cluster", "retention", "7d", "1GiB"]).unwrap();

    upgrade.kill(&ALL);
    upgrade.start_new(&ALL, &[]);
    upgrade.wait_ready(&ALL);
    upgrade.wait_for_progress();
    assert_eq!(upgrade.json_at(0, "device twin stolen").unwrap()["status"], "disabled");
    upgrade.check(0);
}

/// A node is killed at a sync of its log, and the other nodes with it, later in each attempt. That goes on through the elections,
/// the migrations and the rises of the control group and the partitions, until an attempt serves the devices.
#[test]
#[ignore = "needs the binary of an earlier release: `make upgrade` runs this test"]
fn the_nodes_are_killed_during_the_rise() {
    let root = tempfile::tempdir().unwrap();
    let variables = fault_libraries(root.path());
    let folders = ALL.map(|place| root.path().join(format!("n{}", place + 1)));
    let places = folders.iter().map(|folder| Place {
        enter: [vec!["env".to_owned()], variables(folder)].concat(),
        ..Place::plain(folder.clone())
    });
    let mut upgrade = Upgrade::prepare(Layout { places: places.collect(), ..Layout::plain(old_binary()) });
    upgrade.kill(&ALL);
    let has_fired = || folders.iter().any(|folder| folder.with_extension("fired").exists());
    let has_served = |upgrade: &mut Upgrade| {
        ALL.into_iter().any(|place| upgrade.cluster.node(place).log().matches("node is ready").count() > 1)
    };
    let mut kills_before_serving = 0;
    for sync in std::iter::successors(Some(1), |sync| Some(sync + sync / 4 + 1)) {
        for folder in &folders {
            drop(fs::remove_file(folder.with_extension("fired")));
            fs::write(folder.with_extension("rule"), format!("k {sync} .seg {}\n", folder.display()))
                .unwrap();
        }
        upgrade.start_new(&ALL, &[]);
        let has_progressed = upgrade.traffic.progress();
        until(&format!("the kill at sync {sync}"), || has_fired() || has_progressed());
        let is_last = has_progressed();
        drop(has_progressed);
        upgrade.kill(&ALL);
        kills_before_serving += usize::from(!has_served(&mut upgrade));
        if is_last {
            break;
        }
    }
    assert!(kills_before_serving > 1, "the kills have missed the rise");
    folders.iter().for_each(|folder| drop(fs::remove_file(folder.with_extension("rule"))));
    upgrade.start_new(&ALL, &[]);
    upgrade.wait_ready(&ALL);
    upgrade.wait_for_progress();
    upgrade.check(0);
}

/// Today's `recover` takes the old data of the only survivor, which rises at its first start.
#[test]
#[ignore = "needs the binary of an earlier release: `make upgrade` runs this test"]
fn one_survivor_is_recovered() {
    let mut upgrade = Upgrade::prepare_plain();
    upgrade.traffic.stop();
    // A restarted node is ready when it has caught up.
    upgrade.cluster.node(0).stop().unwrap();
    upgrade.cluster.node(0).start(&[]).unwrap();
    upgrade.wait_ready(&[0]);
    let is_caught_up = |status: &Value| {
        status["partitions"].as_array().is_some_and(|all| all.iter().all(|partition| partition["lag"] == 0))
    };
    upgrade.cluster.wait_status(is_caught_up).unwrap();
    upgrade.kill(&ALL);
    upgrade.cluster.use_binary(&upgrade.new);
    let data = upgrade.cluster.node(0).folder().display().to_string();
    upgrade.cluster.fleetline(&["recover", "--yes", "--data", &data]).unwrap();
    upgrade.start_new(&[0], &[]);
    upgrade.wait_ready(&[0]);
    upgrade.check(0);
}

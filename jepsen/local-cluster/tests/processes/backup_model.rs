//! A seeded mix of backups, damage to the backup location, pruning, restores and recoveries on real nodes, against a model.
//!
//! `FLEETLINE_BACKUP_SEEDS=1,2,3` runs other orders of the steps. `broker/backup` runs many more seeds on a stand-in hub.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use fleetline_env::Entropy;
use fleetline_env::memory::SeededEntropy;
use fleetline_local_cluster::{ClusterOptions, LocalCluster};
use serde_json::{Value, json};

/// The device whose twin is changed.
const DEVICE: &str = "pump";

#[derive(Clone, Copy, Debug)]
enum Step {
    Backup,
    Damage,
    Prune,
    Restore,
    Recover,
}

/// The contents of the hub. Each write has a number, which becomes the size of a record and the value of a desired
/// property.
type Writes = Vec<u64>;

/// A backup that reported success.
struct Known {
    time: String,
    /// The manifest first, then the pieces.
    files: Vec<PathBuf>,
    writes: Writes,
}

struct Run {
    cluster: LocalCluster,
    random: SeededEntropy,
    place: String,
    writes: Writes,
    last_write: u64,
    backups: Vec<Known>,
    harmed: BTreeSet<PathBuf>,
    /// The write that each offset has ever held, in any life of the hub.
    offsets: BTreeMap<u64, u64>,
    /// The highest end of the stream and the highest twin version in any life of the hub.
    highest_end: u64,
    highest_version: u64,
}

fn end_of(status: &Value) -> u64 {
    status["partitions"][0]["end"].as_u64().unwrap_or_default()
}

impl Run {
    fn new(seed: u64) -> Run {
        let cluster = LocalCluster::start(&ClusterOptions { nodes: 1, partitions: 1 }).unwrap();
        cluster.fleetline(&["device", "create", DEVICE]).unwrap();
        Run {
            place: cluster.root().join("backups").to_str().unwrap().to_owned(),
            cluster,
            random: SeededEntropy::new(seed),
            writes: Writes::new(),
            last_write: 0,
            backups: Vec::new(),
            harmed: BTreeSet::new(),
            offsets: BTreeMap::new(),
            highest_end: 0,
            highest_version: 0,
        }
    }

    fn below(&self, bound: usize) -> usize {
        (self.random.next_u64() % bound as u64) as usize
    }

    fn json(&self, arguments: &[&str]) -> Value {
        serde_json::from_str(&self.cluster.fleetline(arguments).unwrap()).unwrap()
    }

    fn is_listed(&self, backup: &Known) -> bool {
        !self.harmed.contains(&backup.files[0])
    }

    fn is_intact(&self, backup: &Known) -> bool {
        backup.files.iter().all(|file| !self.harmed.contains(file))
    }

    /// Stores a record and changes the twin, through the node at `place`.
    fn write(&mut self, place: usize) {
        self.last_write += 1;
        let context = self.cluster.node(place).folder().join("client");
        let context = context.to_str().unwrap();
        let size = (100 + self.last_write).to_string();
        let produce = ["stream", "produce", "--count", "1", "--size", &size, "--context", context];
        let summary = self.cluster.fleetline(&produce).unwrap();
        assert!(summary.starts_with("ok 1 "), "{summary}");
        let desired = json!({ "write": self.last_write }).to_string();
        let twin = self.json(&["device", "twin", DEVICE, "--desired", &desired, "--context", context]);
        let version = twin["properties"]["desired"]["$version"].as_u64().unwrap();
        assert!(version > self.highest_version, "twin version {version} after {}", self.highest_version);
        self.highest_version = version;
        self.writes.push(self.last_write);
    }

    /// Compares the twin, writes once more, and compares the stream and the list of backups.
    fn write_and_compare(&mut self) {
        let twin = self.json(&["device", "twin", DEVICE]);
        assert_eq!(twin["properties"]["desired"]["write"].as_u64(), self.writes.last().copied());
        self.write(0);
        let status = self.json(&["cluster", "status", "--json"]);
        let count = crate::after_restore::held(&self.cluster).to_string();
        let read = self.cluster.fleetline(&["stream", "consume", "--json", "--max", &count]).unwrap();
        let mut found = Writes::new();
        let mut newest = 0;
        for record in read.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()) {
            // Events of the hub belong to the device. They count as write 0.
            let is_event = record["device"] == DEVICE;
            let write = if is_event { 0 } else { record["body"].as_str().unwrap().len() as u64 - 100 };
            let offset = record["offset"].as_u64().unwrap();
            assert_eq!(
                *self.offsets.entry(offset).or_insert(write),
                write,
                "offset {offset} was given twice"
            );
            if !is_event {
                found.push(write);
                newest = offset;
            }
        }
        assert_eq!(found, self.writes);
        assert!(newest >= self.highest_end, "offset {newest} after the end {}", self.highest_end);
        self.highest_end = end_of(&status);
        if Path::new(&self.place).exists() {
            let listed = self.cluster.fleetline(&["backup", "list", &self.place]).unwrap();
            let listed: Vec<&str> = listed.lines().filter_map(|line| line.split(' ').next()).collect();
            let known = self.backups.iter().filter(|backup| self.is_listed(backup));
            assert_eq!(listed, known.map(|backup| backup.time.as_str()).collect::<Vec<_>>());
        }
    }

    fn back_up(&mut self) {
        let line = self.cluster.fleetline(&["backup", "create", &self.place]).unwrap();
        let time = line.split(' ').next().unwrap().to_owned();
        let place = Path::new(&self.place);
        let made_ms = fleetline_values::parse_time(&time).unwrap();
        let mut files = vec![place.join(format!("backups/{made_ms:014}.json"))];
        let manifest: Value = serde_json::from_slice(&fs::read(&files[0]).unwrap()).unwrap();
        for group in manifest["groups"].as_object().unwrap().values() {
            let pieces = group["pieces"].as_array().unwrap().iter();
            files.extend(pieces.map(|piece| place.join(piece["object"].as_str().unwrap())));
        }
        let backup = Known { time, files, writes: self.writes.clone() };
        assert!(self.is_intact(&backup), "a new backup builds on a damaged piece");
        self.backups.push(backup);
    }

    /// Removes, cuts off or changes one file, and leaves a foreign file beside it.
    fn damage(&mut self) {
        let files =
            self.backups.iter().filter(|backup| self.is_listed(backup)).flat_map(|backup| &backup.files);
        let files: Vec<&PathBuf> = files.filter(|file| !self.harmed.contains(*file)).collect();
        if files.is_empty() {
            return;
        }
        let file = files[self.below(files.len())].clone();
        let mut bytes = fs::read(&file).unwrap();
        let at = self.below(bytes.len());
        match self.below(3) {
            0 => fs::remove_file(&file).unwrap(),
            1 => fs::write(&file, &bytes[..at]).unwrap(),
            _ => {
                bytes[at] ^= 0x80;
                fs::write(&file, bytes).unwrap();
            }
        }
        fs::write(file.with_file_name(".DS_Store"), "foreign").unwrap();
        self.harmed.insert(file);
    }

    /// Only the newest intact backup and later ones stay.
    fn prune(&mut self) {
        self.cluster.fleetline(&["backup", "prune", &self.place, "--keep", "0s"]).unwrap();
        let newest = self.backups.iter().rposition(|backup| self.is_intact(backup));
        self.backups.drain(..newest.unwrap_or(0));
    }

    /// Loses the node, and tries the listed backups in random order. Each can be restored exactly if it is intact.
    fn restore(&mut self) {
        if !self.backups.iter().any(|backup| self.is_intact(backup)) {
            self.back_up();
        }
        self.cluster.node(0).kill().unwrap();
        let data = self.cluster.node(0).folder().to_str().unwrap().to_owned();
        fs::remove_dir_all(&data).unwrap();
        let mut left: Vec<&Known> = self.backups.iter().filter(|backup| self.is_listed(backup)).collect();
        self.writes = loop {
            let backup = left.swap_remove(self.below(left.len()));
            let verified = self.cluster.fleetline(&["backup", "verify", &self.place, "--at", &backup.time]);
            let restored =
                self.cluster.fleetline(&["restore", &self.place, "--at", &backup.time, "--data", &data]);
            assert_eq!([verified.is_ok(), restored.is_ok()], [self.is_intact(backup); 2], "{restored:?}");
            if restored.is_ok() {
                break backup.writes.clone();
            }
        };
        self.start_again();
    }

    /// Adds two nodes, which take a write while the first node is down and are then lost.
    fn recover(&mut self) {
        for _ in 0..2 {
            self.cluster.add_node().unwrap();
        }
        self.cluster.write_endpoints().unwrap();
        self.cluster.wait_replicated(3).unwrap();
        self.cluster.node(0).stop().unwrap();
        let kept = self.writes.clone();
        let end = self.highest_end;
        self.write(1);
        self.cluster.wait_status(|status| end_of(status) > end).unwrap();
        self.highest_end = end_of(&self.json(&["cluster", "status", "--json"])).max(end + 1);
        for place in [2, 1] {
            self.cluster.node(place).kill().unwrap();
            self.cluster.forget(place);
        }
        self.writes = kept;
        let data = self.cluster.node(0).folder().to_str().unwrap().to_owned();
        self.cluster.fleetline(&["recover", "--yes", "--data", &data]).unwrap();
        self.start_again();
    }

    fn start_again(&mut self) {
        self.cluster.node(0).start(&[]).unwrap();
        self.cluster.node(0).wait_ready().unwrap();
        self.cluster.write_endpoints().unwrap();
        self.cluster
            .wait_status(|status| status["nodes"].as_array().is_some_and(|nodes| nodes.len() == 1))
            .unwrap();
    }
}

#[test]
fn backups_restores_and_recoveries_agree_with_the_model() {
    use Step::{Backup, Damage, Prune, Recover, Restore};

    let seeds = std::env::var("FLEETLINE_BACKUP_SEEDS").unwrap_or_else(|_| "1".to_owned());
    for seed in seeds.split(',').map(|seed| seed.trim().parse().unwrap()) {
        let mut run = Run::new(seed);
        let mut steps =
            vec![Backup, Backup, Backup, Backup, Damage, Damage, Prune, Restore, Restore, Restore, Recover];
        run.write_and_compare();
        run.back_up();
        while !steps.is_empty() {
            let step = steps.swap_remove(run.below(steps.len()));
            println!("seed {seed}: {step:?}");
            match step {
                Backup => run.back_up(),
                Damage => run.damage(),
                Prune => run.prune(),
                Restore => run.restore(),
                Recover => run.recover(),
            }
            run.write_and_compare();
        }
    }
}

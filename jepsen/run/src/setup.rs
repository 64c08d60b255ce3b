//! Builds the world of a campaign from what this machine can do, and says what it can't.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use clap::ValueEnum;
use fleetline_local_cluster::{ClusterOptions, Layout, LocalCluster, Place};

use crate::clocks;
use crate::disks::Disk;
use crate::nemesis::Nemesis;
use crate::network::Network;
use crate::sandbox;
use crate::throttle::Throttle;

/// A node joins before another one goes and leaves its place.
const SPARE_NODES: usize = 1;
/// Size of a node's disk; the file only takes what is used.
const DISK_BYTES: u64 = 24 << 30;
/// Small segments and frequent flushes: what is rare in life happens here all the time.
const ODD_SIZES: [&str; 3] = ["env", "FLEETLINE_LOG_SEGMENT=16 MiB", "FLEETLINE_FLUSH_EVERY=5s"];

/// The resources that the machine provides.
pub struct Ground {
    /// A network of their own for the nodes.
    pub network: Option<Network>,
    /// Their disks.
    pub disks: Vec<Disk>,
    /// Nemeses that can run.
    pub nemeses: Vec<Nemesis>,
    /// The others, each with the reason.
    pub not_run: Vec<String>,
    hosts: usize,
    replicas: usize,
    folder: tempfile::TempDir,
}

impl Ground {
    /// Probes every tool that `wanted` needs, and makes network and disks for `nodes`; partitions get so many
    /// `replicas`.
    ///
    /// # Errors
    /// When a temporary folder can't be made.
    pub fn new(
        nodes: usize,
        replicas: usize,
        wanted: &[Nemesis],
        outside: Option<String>,
    ) -> io::Result<Ground> {
        let folder = tempfile::tempdir()?;
        let joins = [Nemesis::Replace, Nemesis::LostDisk].iter().any(|nemesis| wanted.contains(nemesis));
        let hosts = nodes + if joins { SPARE_NODES } else { 0 };
        let inside = sandbox::inside();
        let outside = outside.unwrap_or_else(|| "no namespaces of its own".to_owned());
        let network = if inside {
            Network::new(hosts).map_err(|error| error.to_string())
        } else {
            Err(outside.clone())
        };
        let disks = if inside {
            disks(folder.path(), hosts).map_err(|error| error.to_string())
        } else {
            Err(outside)
        };
        let no_throttle = match &disks {
            Ok(disks) => {
                disks[0].device().and_then(|device| Throttle::probe(&device)).err().map(|e| e.to_string())
            }
            Err(error) => Some(error.clone()),
        };
        let filter = |why: &dyn Fn(&Network) -> Option<String>| match &network {
            Ok(network) => why(network),
            Err(error) => Some(error.clone()),
        };
        let no_switch = filter(&|network| network.no_switch.clone());
        let no_clock = clocks::probe(folder.path()).err().map(|error| error.to_string());
        let no_disks = disks.as_ref().err().cloned();
        let missing: BTreeMap<Nemesis, Option<String>> = [
            (Nemesis::Partition, filter(&|network| network.no_filter.clone())),
            (Nemesis::Loss, filter(&|network| network.no_filter.clone())),
            (Nemesis::Delay, no_switch.clone()),
            (Nemesis::DelayAll, no_switch.clone()),
            (Nemesis::Reorder, no_switch.clone()),
            (Nemesis::Garble, no_switch.clone()),
            (Nemesis::SlowLink, no_switch.clone()),
            (Nemesis::Mtu, no_switch),
            (Nemesis::Power, no_disks.clone()),
            (Nemesis::PowerAll, no_disks.clone()),
            (Nemesis::DiskError, no_disks.clone()),
            (Nemesis::DiskFull, no_disks),
            (Nemesis::Clock, no_clock),
            (Nemesis::SlowDisk, no_throttle),
        ]
        .into();
        let missing = |nemesis: &Nemesis| {
            let alone = nemesis.obstacle_on_one_node().filter(|_| nodes == 1);
            alone.map(str::to_owned).or_else(|| missing.get(nemesis).cloned().flatten())
        };
        let (nemeses, without) = wanted.iter().partition(|nemesis| missing(nemesis).is_none());
        let without: Vec<Nemesis> = without;
        let reason =
            |nemesis| format!("{}: {}", Nemesis::name(nemesis), missing(&nemesis).unwrap_or_default());
        let not_run = without.into_iter().map(reason).collect();
        Ok(Ground {
            network: network.ok(),
            disks: disks.unwrap_or_default(),
            nemeses,
            not_run,
            hosts,
            replicas,
            folder,
        })
    }

    /// Starts a cluster here.
    ///
    /// # Errors
    /// When a node doesn't start.
    pub fn start(&self, binary: PathBuf, options: &ClusterOptions) -> io::Result<LocalCluster> {
        let places = (0..self.hosts).map(|host| self.place(host)).collect::<io::Result<_>>()?;
        LocalCluster::start_at(options, Layout { binary, places, replicas: self.replicas })
    }

    fn place(&self, host: usize) -> io::Result<Place> {
        let mut place = Place::plain(host_folder(self.folder.path(), host));
        place.enter = ODD_SIZES.map(str::to_owned).to_vec();
        if self.nemeses.contains(&Nemesis::Clock) {
            place.enter.extend(clocks::words(&place.folder)?);
        }
        if let Some(network) = &self.network {
            place.addresses = Some(network.addresses(host));
            place.enter.extend(network.enter(host));
            // Ending the campaign early with Ctrl-C doesn't end the nodes.
            place.enter.push("setsid".to_owned());
        }
        Ok(place)
    }

    /// Where a node's log is.
    pub fn logs(&self) -> Vec<PathBuf> {
        self.files("log")
    }

    /// Copies the nodes' logs into a directory.
    ///
    /// # Errors
    /// When a file can't be copied.
    pub fn copy_logs(&self, to: &Path) -> io::Result<()> {
        for log in self.logs() {
            std::fs::copy(&log, to.join(log.file_name().unwrap_or_default()))?;
        }
        Ok(())
    }

    /// The space that the nodes' disk images take. It is 0 where nodes use plain directories.
    pub fn image_bytes(&self) -> u64 {
        self.files("ext4").iter().filter_map(|image| Some(image.metadata().ok()?.blocks() * 512)).sum()
    }

    fn files(&self, extension: &str) -> Vec<PathBuf> {
        let files = std::fs::read_dir(self.folder.path()).into_iter().flatten().flatten();
        files
            .map(|entry| entry.path())
            .filter(|path| path.extension().is_some_and(|e| e == extension))
            .collect()
    }
}

fn host_folder(root: &Path, host: usize) -> PathBuf {
    root.join(format!("n{}", host + 1))
}

fn disks(folder: &Path, hosts: usize) -> io::Result<Vec<Disk>> {
    Disk::probe(folder)?;
    (0..hosts).map(|host| Disk::new(&host_folder(folder, host), DISK_BYTES)).collect()
}

/// Every nemesis.
pub fn all() -> Vec<Nemesis> {
    Nemesis::value_variants().to_vec()
}

//! Measures the memory of an idle replica: many groups of three replicas in one process, on virtual time. Prints KiB a
//! replica right after the groups have a leader, and after each of some virtual minutes: queues of fixed size cost
//! nothing until they have been gone round. An unoptimised build takes a minute for a minute, and its replicas are
//! larger.
//!
//! `cargo run --release -p fleetline-raft-driver --example idle_groups [groups] [minutes]`
#![allow(clippy::unwrap_used)] // a tool for engineers: any failure ends it

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_env::memory::MemDisk;
use fleetline_log::memory::MemLog;
use fleetline_raft_driver::{Driver, DriverOptions};
use fleetline_raft_group::{Blocking, Command, GroupConfig, Machine, MachineError, Reply, SnapshotStore};
use fleetline_raft_transport::memory::{MemNetwork, MemOptions};
use fleetline_raft_transport::{PeerAddress, PeerTransport};
use fleetline_snapshot::{SnapshotDir, SnapshotOptions};
use fleetline_state::memory::MemState;
use fleetline_state::{StateBatch, StateStore};
use fleetline_types::{GroupId, LogId, NodeId};

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

struct Nothing;

impl Machine for Nothing {
    fn load(&mut self, _: &dyn StateStore) -> Result<(), MachineError> {
        Ok(())
    }

    fn apply(&mut self, _: LogId, _: &Command, _: &mut StateBatch) -> Result<Reply, MachineError> {
        Ok(Reply(Bytes::new()))
    }

    fn end_of_round(&mut self, _: &mut StateBatch) -> Result<(), MachineError> {
        Ok(())
    }

    fn published(&mut self, _: LogId) {}
}

/// Resident memory of this process.
fn resident_kib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
    line.trim().trim_end_matches(" kB").parse().unwrap()
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    tokio::time::pause();
    let mut arguments = std::env::args().skip(1).map(|argument| argument.parse::<u32>().unwrap());
    let groups = arguments.next().unwrap_or(16);
    let minutes = arguments.next().unwrap_or(5);
    let network = MemNetwork::new(MemOptions::default());
    let mut drivers = Vec::new();
    for node in NODES {
        let log = Arc::new(MemLog::new());
        let store = Arc::new(MemState::new());
        let config = GroupConfig {
            heartbeat: Duration::from_millis(100),
            election: (Duration::from_millis(400), Duration::from_millis(600)),
            ..GroupConfig::default()
        };
        let options = DriverOptions { node, config, log: log.clone(), store: store.clone() };
        let connect = async |handler| -> Result<Arc<dyn PeerTransport>, Infallible> {
            Ok(network.endpoint(node, handler) as Arc<dyn PeerTransport>)
        };
        let driver = Driver::start(options, connect).await.unwrap();
        for peer in NODES.into_iter().filter(|peer| *peer != node) {
            driver.transport().set_peer(peer, PeerAddress { address: peer.to_string() });
        }
        drivers.push((driver, log, store));
    }
    let before = resident_kib();
    let each = |kib: u64| (kib - before) / u64::from(groups) / NODES.len() as u64;
    for group in (1..=groups).map(GroupId) {
        for (driver, log, store) in &drivers {
            let files = SnapshotOptions::new(Path::new("snapshots"));
            let files = SnapshotDir::open(Arc::new(MemDisk::new()), files).unwrap();
            let snapshots = SnapshotStore::new(group, files, log.clone(), store.clone(), Blocking::Inline);
            driver.start_group(group, Box::new(Nothing), Arc::new(snapshots)).await.unwrap();
        }
        let first = drivers[group.0 as usize % NODES.len()].0.group(group).unwrap();
        first.initialize(&BTreeSet::from(NODES)).await.unwrap();
        first.applied().wait_for(Option::is_some).await.unwrap();
    }
    println!("{groups} groups of {} replicas: {} KiB a replica", NODES.len(), each(resident_kib()));
    for minute in 1..=minutes {
        tokio::time::sleep(Duration::from_secs(60)).await;
        println!("after {minute} min: {} KiB a replica", each(resident_kib()));
    }
}

//! Three nodes with default options whose peer connections pass through relays that delay them.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use fleetline_local_cluster::{
    ClusterOptions, Device, Layout, LocalCluster, NodeAddresses, Place, fleetline_binary, http_get,
};

use crate::issue::Issue;

/// Where the peer ports of the nodes are. The nodes advertise 127.0.0.1, where the relays listen.
const BEHIND_RELAYS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);
const ONE_WAY_MS: u64 = 150;
const JITTER_MS: u64 = 50;

/// Copies one direction of a connection, delayed by `delay_ms` and some jitter.
fn pump(mut from: TcpStream, mut to: TcpStream, delay_ms: Arc<AtomicU64>) {
    let (sender, delayed) = mpsc::sync_channel::<(Instant, Vec<u8>)>(4096);
    thread::spawn(move || {
        let mut buffer = vec![0; 64 << 10];
        for number in 0_u64.. {
            let Ok(count @ 1..) = from.read(&mut buffer) else { return };
            let delay = delay_ms.load(Ordering::Relaxed);
            let jitter = if delay == 0 { 0 } else { number * 17 % JITTER_MS };
            let due = Instant::now() + Duration::from_millis(delay + jitter);
            if sender.send((due, buffer[..count].to_vec())).is_err() {
                return;
            }
        }
    });
    thread::spawn(move || {
        for (due, bytes) in delayed {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            if to.write_all(&bytes).is_err() {
                break;
            }
        }
        // The other side may be gone already.
        drop(to.shutdown(Shutdown::Both));
    });
}

fn relay(peer: SocketAddr, delay_ms: Arc<AtomicU64>) {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, peer.port())).unwrap();
    thread::spawn(move || {
        for near in listener.incoming().flatten() {
            let Ok(far) = TcpStream::connect(peer) else { continue };
            near.set_nodelay(true).and_then(|()| far.set_nodelay(true)).unwrap();
            pump(near.try_clone().unwrap(), far.try_clone().unwrap(), delay_ms.clone());
            pump(far, near, delay_ms.clone());
        }
    });
}

fn gauge(node: NodeAddresses, name: &str) -> f64 {
    let (_, metrics) = http_get(node.ops, "/metrics").unwrap();
    let value = metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value.unwrap().parse().unwrap()
}

/// With a round trip of 300 to 400 ms between nodes, devices connect and send through every node, and the registry takes
/// changes. Nothing is asked twice.
#[test]
fn distant_nodes_serve() {
    let root = tempfile::tempdir().unwrap();
    let delay_ms = Arc::new(AtomicU64::new(0));
    let place = |number: usize| {
        let mut addresses = NodeAddresses::free().unwrap();
        addresses.peer.set_ip(BEHIND_RELAYS.into());
        relay(addresses.peer, delay_ms.clone());
        Place { addresses: Some(addresses), ..Place::plain(root.path().join(format!("n{number}"))) }
    };
    let layout =
        Layout { places: (1..=3).map(place).collect(), ..Layout::plain(fleetline_binary().unwrap()) };
    let mut cluster = LocalCluster::start_at(&ClusterOptions { nodes: 3, partitions: 1 }, layout).unwrap();
    let nodes: Vec<NodeAddresses> = (0..3).map(|place| cluster.node(place).addresses()).collect();

    delay_ms.store(ONE_WAY_MS, Ordering::Relaxed);
    let device = Device::create(&cluster, "far").unwrap();
    for node in &nodes {
        let mut link = device.connect(*node, Duration::from_secs(120)).unwrap();
        let sent = Instant::now();
        link.publish("x").unwrap();
        assert!(sent.elapsed() >= Duration::from_millis(2 * ONE_WAY_MS), "the relays were bypassed");
    }
    assert!(cluster.fleetline(&["device", "twin", "far"]).unwrap().contains("desired"));
    assert!(nodes.iter().any(|node| gauge(*node, "fleetline_groups_slowed") > 0.0));
}

/// A leader whose followers are frozen reports that it has no majority, and stops reporting it when they are back.
#[test]
fn a_leader_without_a_majority_is_reported() {
    let mut cluster = LocalCluster::start(&ClusterOptions { nodes: 3, partitions: 1 }).unwrap();
    let nodes: Vec<NodeAddresses> = (0..3).map(|place| cluster.node(place).addresses()).collect();
    let leads = |place: &usize| gauge(nodes[*place], "fleetline_partition_leads{partition=\"0\"}") > 0.0;
    let leader = loop {
        // Leadership may move while the followers are being frozen.
        let Some(leader) = (0..3).find(leads) else { continue };
        let followers = [(leader + 1) % 3, (leader + 2) % 3];
        followers.into_iter().for_each(|place| cluster.node(place).pause_and_wait().unwrap());
        if leads(&leader) {
            break leader;
        }
        followers.into_iter().for_each(|place| cluster.node(place).resume().unwrap());
    };
    let wait_until = |is_reported: bool| {
        let in_health =
            || http_get(nodes[leader].ops, "/health").unwrap().1.contains("leader-without-majority");
        let in_metrics = || gauge(nodes[leader], "fleetline_groups_without_majority") > 0.0;
        while (in_health(), in_metrics()) != (is_reported, is_reported) {
            thread::sleep(Duration::from_millis(100));
        }
    };
    wait_until(true);
    let issue = Issue::on_node(&mut cluster, leader, "leader-without-majority");
    issue.advises("check that the other nodes run");
    (1..3).for_each(|step| cluster.node((leader + step) % 3).resume().unwrap());
    wait_until(false);
    issue.wait_end(&mut cluster);
}

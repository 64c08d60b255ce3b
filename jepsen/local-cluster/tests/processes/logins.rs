//! Concurrent device logins, which nodes send to their leaders in batches.

use std::time::Duration;

use fleetline_local_cluster::{ClusterOptions, Device, Layout, LocalCluster, fleetline_binary, http_get};

const STEP_TIMEOUT: Duration = Duration::from_secs(120);
const LOGINS_PER_NODE: usize = 40;

/// Each device logs in many times at once, through the leader and both followers. Every login is accepted, and each
/// device ends up with exactly one connection that can send.
#[test]
fn concurrent_logins_leave_one_session_per_device() {
    let options = ClusterOptions { nodes: 3, partitions: 1 };
    let mut cluster = LocalCluster::start_at(&options, Layout::plain(fleetline_binary().unwrap())).unwrap();
    cluster.wait_replicated(3).unwrap();
    cluster.write_endpoints().unwrap();
    let devices = ["even", "odd"].map(|name| Device::create(&cluster, name).unwrap());
    let nodes = [0, 1, 2].map(|place| cluster.node(place).addresses());
    let mut logins = Vec::new();
    for number in 0..3 * LOGINS_PER_NODE {
        let device = devices[number % 2].clone();
        logins.push(std::thread::spawn(move || device.connect(nodes[number % 3], STEP_TIMEOUT)));
    }
    let mut links: Vec<_> = logins.into_iter().map(|login| login.join().unwrap().unwrap()).collect();
    let mut can_send = [0_usize; 2];
    for (number, link) in links.iter_mut().enumerate() {
        can_send[number % 2] += usize::from(link.publish("hello").is_ok());
    }
    assert_eq!(can_send, [1, 1]);
    for node in nodes {
        let (_, metrics) = http_get(node.ops, "/metrics").unwrap();
        let line = metrics.lines().find(|line| line.starts_with("fleetline_gateway_batched_requests_total"));
        let batched: usize = line.unwrap().rsplit(' ').next().unwrap().parse().unwrap();
        assert!(batched >= LOGINS_PER_NODE, "{batched}");
    }
}

//! A planned restart (SIGTERM) harms devices less than a crash.

use std::io::ErrorKind;
use std::time::Duration;

use fleetline_local_cluster::{ClusterOptions, Device, LocalCluster, NodeAddresses, http_get};

/// Longer than anything takes here.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// Devices that connect again and again while the node stops.
const RESTLESS: usize = 4;

/// Logs in again and again until the port is closed. A client that reaches the login gets a response: SDKs take an end
/// within their handshake for the hub's last word, and stay away.
fn log_in_until_closed(device: &Device, node: NodeAddresses) {
    loop {
        match device.connect(node, STEP_TIMEOUT).map(drop).map_err(|error| (error.kind(), error.to_string()))
        {
            Ok(()) => {}
            Err((ErrorKind::ConnectionRefused, _)) => return,
            // The system's own word for a port that closes at this very moment.
            Err((ErrorKind::ConnectionReset | ErrorKind::BrokenPipe, _)) => {}
            // 3: later.
            Err((ErrorKind::PermissionDenied, reason)) if reason.ends_with("code 3") => {}
            Err((kind, reason)) => panic!("{kind:?}: {reason}"),
        }
    }
}

/// Once the first connection ends, the node's ports are closed, it says that it isn't ready, and others lead what it
/// led. Each connection ends in order, and its device is accepted elsewhere at once.
#[test]
fn a_planned_restart() {
    let mut cluster = LocalCluster::start(&ClusterOptions { nodes: 3, partitions: 4 }).unwrap();
    cluster.write_endpoints().unwrap();
    let create = |name: String| Device::create(&cluster, &name).unwrap();
    let devices: Vec<Device> = (0..8).map(|n| create(format!("steady-{n}"))).collect();
    let restless: Vec<Device> = (0..RESTLESS).map(|n| create(format!("restless-{n}"))).collect();
    let status = cluster.fleetline(&["cluster", "status", "--json"]).unwrap();
    let status: serde_json::Value = serde_json::from_str(&status).unwrap();
    let leader = status["partitions"][0]["leader"].as_u64().unwrap();
    let place = cluster.place_of(leader).unwrap();
    let node = cluster.node(place).addresses();
    let other = cluster.node((place + 1) % 3).addresses();
    let mut links: Vec<_> =
        devices.iter().map(|device| device.connect(node, STEP_TIMEOUT).unwrap()).collect();
    links.iter_mut().for_each(|link| link.publish("before").unwrap());

    std::thread::scope(|scope| {
        let trying: Vec<_> =
            restless.iter().map(|device| scope.spawn(|| log_in_until_closed(device, node))).collect();
        cluster.node(place).terminate().unwrap();
        for (device, mut link) in devices.iter().zip(links) {
            link.wait_end().unwrap();
            let again = device.connect(node, STEP_TIMEOUT).map(drop).unwrap_err();
            assert_eq!(again.kind(), ErrorKind::ConnectionRefused);
            assert!(!matches!(http_get(node.ops, "/readyz"), Ok((200, _))));
            device.connect(other, STEP_TIMEOUT).unwrap().publish("after").unwrap();
        }
        trying.into_iter().for_each(|thread| thread.join().unwrap());
    });
    let log = cluster.node(place).wait_end().unwrap();
    assert!(log.contains("node has stopped") && !log.contains("did not end in time"), "{log}");
    // Nobody handed leadership back to it while it was stopping.
    let status = cluster.fleetline(&["cluster", "status", "--json"]).unwrap();
    let status: serde_json::Value = serde_json::from_str(&status).unwrap();
    for partition in status["partitions"].as_array().unwrap() {
        assert!(partition["leader"].as_u64().is_some_and(|now| now != leader), "{partition}");
    }
}

//! The example `service` when the node that it uses is killed, and when a device is broken.

use std::io::{self, BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use fleetline_local_cluster::{ClusterOptions, Device, LocalCluster, NodeAddresses};
use rustix::process::{Pid, Signal, kill_process};

use crate::examples::path_of;

const TIME_LIMIT: Duration = Duration::from_secs(120);

struct Service(Child);

impl Drop for Service {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

/// Answers each direct method with its own payload, until the connection ends.
fn run_fan(fan: &Device, node: NodeAddresses) -> io::Result<()> {
    fan.connect(node, TIME_LIMIT)?.echo_methods()
}

#[test]
fn the_service_survives_a_killed_node() {
    assert!(include_str!("../../../../examples/service.rs").lines().count() < 100);
    let mut cluster = LocalCluster::start(&ClusterOptions { nodes: 3, partitions: 3 }).unwrap();
    cluster.wait_control_voters(3).unwrap();
    let sensor = Device::create(&cluster, "sensor").unwrap();
    let fan = Device::create(&cluster, "fan").unwrap();
    cluster.fleetline(&["device", "twin", "fan", "--tags", r#"{"role":"fan","cools":"sensor"}"#]).unwrap();
    let (second, survivor) = (cluster.node(1).addresses(), cluster.node(2).addresses());
    std::thread::spawn(move || {
        // A failover may end a device's connection. The port closes with the cluster.
        while run_fan(&fan, survivor).is_err_and(|error| error.kind() != io::ErrorKind::ConnectionRefused) {}
    });

    // The context directory is that of the first node, so the service starts with that node's HTTPS address.
    let mut command = Command::new(path_of("service"));
    command.arg(cluster.context()).args([second.https.to_string(), survivor.https.to_string()]);
    let mut service = Service(command.stdout(Stdio::piped()).spawn().unwrap());
    let mut lines = BufReader::new(service.0.stdout.take().unwrap()).lines();
    let mut heat = |temperature: f64| {
        let body = format!(r#"{{"temperature":{temperature}}}"#);
        // A device sends a message again until it is acknowledged, so the service may see it twice.
        while let Err(error) = sensor.connect(survivor, TIME_LIMIT).and_then(|mut link| link.publish(&body)) {
            assert_ne!(error.kind(), io::ErrorKind::ConnectionRefused);
        }
        let expected = format!("fan at {temperature}: 200 {body}");
        assert!(lines.any(|line| line.unwrap() == expected), "the service has ended before: {expected}");
    };
    heat(90.5);
    cluster.node(0).kill().unwrap();
    heat(91.5);
    heat(92.5);
}

#[test]
fn the_service_skips_a_fan_that_disconnects_without_an_answer() {
    let mut cluster = LocalCluster::start(&ClusterOptions { nodes: 1, partitions: 1 }).unwrap();
    let node = cluster.node(0).addresses();
    let [sensor, broken, fan] = ["sensor", "broken", "fan"].map(|id| Device::create(&cluster, id).unwrap());
    for id in ["broken", "fan"] {
        cluster.fleetline(&["device", "twin", id, "--tags", r#"{"role":"fan","cools":"sensor"}"#]).unwrap();
    }
    std::thread::spawn(move || run_fan(&fan, node));
    let (called, calls) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        // The read timeout ends each connection.
        let run =
            || broken.connect(node, Duration::from_secs(2))?.ignore_methods(|| called.send(()).unwrap());
        while run().is_err_and(|error| error.kind() != io::ErrorKind::ConnectionRefused) {}
    });

    let mut command = Command::new(path_of("service"));
    let mut service = Service(command.arg(cluster.context()).stdout(Stdio::piped()).spawn().unwrap());
    let mut lines = BufReader::new(service.0.stdout.take().unwrap()).lines();
    for temperature in [90.5, 91.5] {
        let body = format!(r#"{{"temperature":{temperature}}}"#);
        sensor.connect(node, TIME_LIMIT).unwrap().publish(&body).unwrap();
        assert_eq!(lines.next().unwrap().unwrap(), format!("fan at {temperature}: 200 {body}"));
    }
    assert!(calls.try_recv().is_ok(), "the broken fan was never called");
    kill_process(Pid::from_child(&service.0), Signal::TERM).unwrap();
    assert!(service.0.wait().unwrap().success(), "the service has not left its group");
}

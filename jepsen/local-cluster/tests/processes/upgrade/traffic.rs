//! Devices that send numbered messages over MQTT, which every release speaks, and the account of those messages.

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use fleetline_local_cluster::{Device, LocalCluster, NodeAddresses};

use crate::observe::{bodies_until, until};

/// Each partition has some of these devices.
const DEVICES: usize = 4;
const PAUSE: Duration = Duration::from_millis(20);
/// After this time without an answer, a device sends its message again at the next node.
const ANSWER_TIME: Duration = Duration::from_secs(10);

/// A device sends `NAME/NUMBER`, and repeats each message until it is acknowledged.
struct Sender {
    name: String,
    acknowledged: AtomicUsize,
    is_stopping: AtomicBool,
}

impl Sender {
    fn run(&self, device: &Device, nodes: impl Iterator<Item = NodeAddresses>) {
        for node in nodes {
            std::thread::sleep(PAUSE);
            let Ok(mut link) = device.connect(node, ANSWER_TIME) else { continue };
            while link.publish(&self.body(self.count())).is_ok() {
                self.acknowledged.fetch_add(1, Ordering::SeqCst);
                if self.is_stopping.load(Ordering::SeqCst) {
                    return;
                }
                std::thread::sleep(PAUSE);
            }
        }
    }

    fn body(&self, number: usize) -> String {
        format!("{}/{number}", self.name)
    }

    fn count(&self) -> usize {
        self.acknowledged.load(Ordering::SeqCst)
    }
}

pub struct Traffic {
    senders: Vec<Arc<Sender>>,
    threads: Vec<JoinHandle<()>>,
}

impl Traffic {
    /// Creates the devices, and waits until each has an acknowledged message.
    pub fn start(cluster: &mut LocalCluster) -> Traffic {
        let nodes: Vec<NodeAddresses> =
            (0..cluster.len()).map(|place| cluster.node(place).addresses()).collect();
        let mut traffic = Traffic { senders: Vec::new(), threads: Vec::new() };
        for number in 0..DEVICES {
            let name = format!("device-{number}");
            let device = Device::create(cluster, &name).unwrap();
            let sender = Arc::new(Sender { name, acknowledged: 0.into(), is_stopping: false.into() });
            let nodes = nodes.clone().into_iter().cycle().skip(number);
            traffic.senders.push(sender.clone());
            traffic.threads.push(std::thread::spawn(move || sender.run(&device, nodes)));
        }
        traffic.wait_for_progress(cluster);
        traffic
    }

    /// Returns a condition that holds when each device has an acknowledgement for a message that it has sent after this call.
    pub fn progress(&self) -> impl Fn() -> bool {
        let before: Vec<usize> = self.senders.iter().map(|sender| sender.count()).collect();
        move || self.senders.iter().zip(&before).all(|(sender, before)| sender.count() > before + 1)
    }

    /// Fails if a node ends by itself meanwhile.
    pub fn wait_for_progress(&self, cluster: &mut LocalCluster) {
        let has_progressed = self.progress();
        until("an acknowledgement for each device", || {
            (0..cluster.len()).for_each(|place| cluster.node(place).check_alive().unwrap());
            has_progressed()
        });
    }

    /// Each device stops after its next acknowledgement.
    pub fn stop(&mut self) {
        self.senders.iter().for_each(|sender| sender.is_stopping.store(true, Ordering::SeqCst));
        self.threads.drain(..).for_each(|thread| thread.join().unwrap());
    }

    /// Stops the devices. The stream must have exactly their acknowledged messages, in order, apart from repeated messages.
    pub fn check(mut self, cluster: &LocalCluster) {
        self.stop();
        // A record with a device's key follows that device's messages, so the reader knows when it has seen them all.
        let ends: Vec<String> = self.senders.iter().map(|sender| format!("end of {}", sender.name)).collect();
        for (sender, end) in self.senders.iter().zip(&ends) {
            let file = cluster.root().join("end");
            std::fs::write(&file, end).unwrap();
            let mut produce = command(cluster, &["stream", "produce", "--key", &sender.name]);
            assert!(produce.stdin(std::fs::File::open(file).unwrap()).status().unwrap().success());
        }
        let consume = command(cluster, &["stream", "consume", "--json"]);
        let bodies = bodies_until(consume, &Vec::from_iter(ends.iter().map(String::as_str)));
        for sender in &self.senders {
            let mut stored: Vec<&str> =
                bodies.iter().map(String::as_str).filter(|body| body.starts_with(&sender.name)).collect();
            stored.dedup();
            assert_eq!(stored, Vec::from_iter((0..sender.count()).map(|number| sender.body(number))));
            eprintln!("{}: all {} acknowledged messages are stored", sender.name, stored.len());
        }
    }
}

fn command(cluster: &LocalCluster, arguments: &[&str]) -> Command {
    let mut command = Command::new(cluster.binary());
    command.args(arguments).env("FLEETLINE_CONTEXT", cluster.context());
    command
}

//! The option `ack_delay`, with which the writes of all partitions share their syncs.

use std::time::{Duration, Instant};

use fleetline_local_cluster::{
    ClusterOptions, Device, Layout, LocalCluster, Place, fleetline_binary, http_get,
};

const DELAY_MS: u64 = 50;
const DEVICES: usize = 8;
const MESSAGES: usize = 20;

fn syncs(cluster: &mut LocalCluster, place: usize) -> u64 {
    let (_, metrics) = http_get(cluster.node(place).addresses().ops, "/metrics").unwrap();
    let value = metrics.lines().find_map(|line| line.strip_prefix("fleetline_log_syncs_total "));
    value.unwrap().parse().unwrap()
}

#[test]
fn nodes_sync_once_per_delay_and_lose_nothing_acknowledged() {
    let root = tempfile::tempdir().unwrap();
    let enter = vec!["env".to_owned(), format!("FLEETLINE_ACK_DELAY={DELAY_MS}ms")];
    let place =
        |number| Place { enter: enter.clone(), ..Place::plain(root.path().join(format!("n{number}"))) };
    let layout =
        Layout { places: (1..=3).map(place).collect(), ..Layout::plain(fleetline_binary().unwrap()) };
    let mut cluster = LocalCluster::start_at(&ClusterOptions { nodes: 3, partitions: 4 }, layout).unwrap();
    cluster.wait_replicated(3).unwrap();
    let log_in = |number: usize| {
        let device = Device::create(&cluster, &format!("d{number}")).unwrap();
        device.connect(cluster.node(number % 3).addresses(), Duration::from_secs(120)).unwrap()
    };
    let links: Vec<_> = (0..DEVICES).map(log_in).collect();

    let begun = Instant::now();
    let before = [0, 1, 2].map(|place| syncs(&mut cluster, place));
    std::thread::scope(|scope| {
        for mut link in links {
            scope.spawn(move || (0..MESSAGES).for_each(|_| link.publish("a reading").unwrap()));
        }
    });
    for (place, before) in before.into_iter().enumerate() {
        let syncs = syncs(&mut cluster, place) - before;
        let delays = begun.elapsed().as_millis() as u64 / DELAY_MS;
        // A sync can be under way at the start, and a checkpoint of the log has its own sync.
        assert!(syncs <= delays + delays / 10 + 3, "{syncs} syncs in {delays} times the delay");
    }

    (0..3).for_each(|place| cluster.node(place).kill().unwrap());
    (0..3).for_each(|place| cluster.node(place).start(&[]).unwrap());
    (0..3).for_each(|place| cluster.node(place).wait_ready().unwrap());
    cluster.wait_replicated(3).unwrap();
    let count = (DEVICES * MESSAGES).to_string();
    let stream = cluster.fleetline(&["device", "monitor", "--from", "earliest", "--max", &count]).unwrap();
    assert_eq!(stream.matches("a reading").count(), DEVICES * MESSAGES);
}

//! The live feed.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use fleetline_console::limits::{POSITIONS_MAX, SAMPLE_MAX, TICK_BYTES_MAX};
use fleetline_console::{Console, ConsoleParts, FeedScope};
use fleetline_devices::endpoints;
use fleetline_hub::stream::{Appended, Hub, HubError, Metadata, ReadReply, Reply, Request};
use fleetline_types::{Offset, PartitionId};
use serde_json::{Value, json};

use crate::integration::world::World;

/// The next message to a target.
async fn next(world: &mut World, target: &str) -> Value {
    loop {
        let (found, arguments) = world.published.recv().await.unwrap();
        if found == target {
            assert_eq!(arguments.as_array().unwrap().len(), 1, "one argument each");
            return arguments[0].clone();
        }
    }
}

fn start(world: &World) -> tokio::task::JoinHandle<()> {
    world.live.watchers.store(1, Ordering::SeqCst);
    tokio::spawn(world.console.clone().run())
}

/// The feed reads and publishes only while a console is open.
#[tokio::test(start_paused = true)]
async fn only_while_somebody_watches() {
    let mut world = World::new();
    world.store(PartitionId(0), &[("plane", br#"{"lat":46,"lon":6}"#)]);
    let feed = tokio::spawn(world.console.clone().run());
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(world.hub.counts.reads.load(Ordering::SeqCst), 0);
    assert!(world.published.try_recv().is_err());
    world.live.watchers.store(2, Ordering::SeqCst);
    // Recent records are shown at once, so that the page isn't empty.
    let positions = next(&mut world, "positions").await;
    assert_eq!(positions["rows"][0][0], "plane");
    let all = world.get("positions").await;
    assert_eq!((&all["rows"][0], &all["rows"][1][0]), (&positions["rows"][0], &json!("far")));
    assert_eq!(all["rows"].as_array().unwrap().len(), 2);
    world.live.watchers.store(0, Ordering::SeqCst);
    tokio::time::sleep(Duration::from_secs(5)).await;
    let reads = world.hub.counts.reads.load(Ordering::SeqCst);
    while world.published.try_recv().is_ok() {}
    world.store(PartitionId(0), &[("plane", br#"{"lat":47,"lon":6}"#)]);
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(world.hub.counts.reads.load(Ordering::SeqCst), reads);
    assert!(world.published.try_recv().is_err());
    feed.abort();
}

#[tokio::test(start_paused = true)]
async fn named_streams_are_not_taken_for_telemetry() {
    let mut world = World::new();
    let partitions = world.get("status").await["partitions"].as_array().unwrap().len();
    let copies = world.hub.create_stream("copies", 1).partition(0).unwrap();
    world.store(copies, &[("copy", br#"{"lat":1,"lon":2}"#)]);
    world.store(PartitionId(0), &[("plane", br#"{"lat":46,"lon":6}"#)]);
    let feed = start(&world);
    next(&mut world, "positions").await;
    assert!(world.hub.counts.reading.borrow().iter().all(|(_, partition)| *partition != copies));
    assert_eq!(world.get("status").await["partitions"].as_array().unwrap().len(), partitions);
    feed.abort();
}

/// A rate is the number of new records divided by the elapsed time. No record is published twice.
#[tokio::test(start_paused = true)]
async fn rates_and_records() {
    let mut world = World::new();
    let feed = start(&world);
    let tick = next(&mut world, "tick").await;
    assert_eq!((&tick["in"], &tick["node"], &tick["connections"]), (&json!(0.0), &json!(1), &json!(9)));
    let row = &tick["partitions"][0];
    assert_eq!(*row, json!([0, 0, 0, 0, 1, 2, 3, 0]));
    for _ in 0..10 {
        world.store(PartitionId(0), &[("plane", br#"{"lat":46,"lon":6}"#), ("meter", b"21.5")]);
    }
    let tick = next(&mut world, "tick").await;
    let seconds = tick["seconds"].as_f64().unwrap();
    assert!((tick["in"].as_f64().unwrap() * seconds - 20.0).abs() < 1e-6, "{tick}");
    assert_eq!(tick["bytesOut"], json!(null));
    assert!((tick["out"].as_f64().unwrap() * seconds - 5.0).abs() < 1e-6, "{tick}");
    assert!(tick["bytesIn"].as_f64().unwrap() > tick["in"].as_f64().unwrap() * 10.0, "{tick}");
    let records = next(&mut world, "records").await;
    let rows = records["rows"].as_array().unwrap();
    assert_eq!(rows.len(), SAMPLE_MAX);
    assert_eq!(
        (&rows[19]["device"], &rows[19]["text"], &rows[19]["offset"]),
        (&json!("meter"), &json!("21.5"), &json!(19))
    );
    let tick = next(&mut world, "tick").await;
    assert_eq!(tick["in"], 0.0);
    // The other node leads partition 1, and publishes its records itself.
    world.store(PartitionId(1), &[("meter", b"23")]);
    world.store(PartitionId(0), &[("meter", b"22")]);
    assert_eq!(next(&mut world, "records").await["rows"].as_array().unwrap().len(), 1);
    feed.abort();
}

/// A tick has each device's last position, for a limited number of devices.
#[tokio::test(start_paused = true)]
async fn positions() {
    let mut world = World::new();
    let feed = start(&world);
    next(&mut world, "tick").await;
    world.store(
        PartitionId(0),
        &[
            ("plane", br#"{"latitude":46.0,"longitude":6.0,"heading":90}"#),
            ("plane", br#"{"latitude":46.5,"longitude":6.5,"heading":91,"callsign":"SWR1"}"#),
            ("meter", b"21.5"),
            ("plane", b"not a position"),
        ],
    );
    world.store(PartitionId(0), &[("plane", br#"{"latitude":46.5,"longitude":6.5,"callsign":"SWR1"}"#)]);
    let rows = next(&mut world, "positions").await["rows"].clone();
    assert_eq!(rows.as_array().unwrap().len(), 1, "{rows}");
    assert_eq!((&rows[0][0], &rows[0][1], &rows[0][7]), (&json!("plane"), &json!(46.5), &json!("SWR1")));
    let names: Vec<String> = (0..POSITIONS_MAX + 100).map(|number| format!("plane-{number}")).collect();
    let records: Vec<(&str, &[u8])> =
        names.iter().map(|name| (name.as_str(), &br#"{"lat":1,"lon":2}"#[..])).collect();
    world.store(PartitionId(0), &records);
    assert_eq!(next(&mut world, "positions").await["rows"].as_array().unwrap().len(), POSITIONS_MAX);
    feed.abort();
}

/// A record that a back end sent with a device's id as its key is sampled, but not attributed to the device.
#[tokio::test(start_paused = true)]
async fn keys_are_no_devices() {
    let mut world = World::new();
    let feed = start(&world);
    next(&mut world, "tick").await;
    // The feed's node has no copy of the last partition.
    let partition = PartitionId(0);
    let mut names = (0..).map(|number| format!("plane{number}"));
    let plane = names.find(|name| world.hub.partition_of(name) == partition).unwrap();
    let forged: [(&str, &[u8]); 1] = [(&plane, br#"{"lat":1,"lon":1}"#)];
    world.store_by(None, partition, endpoints::TELEMETRY, &forged);
    let rows = next(&mut world, "records").await["rows"].clone();
    assert_eq!((&rows[0]["device"], &rows[0]["key"]), (&json!(null), &json!(plane)));
    world.store(partition, &[(&plane, br#"{"lat":46,"lon":6}"#)]);
    assert_eq!(next(&mut world, "positions").await["rows"][0][1], json!(46.0), "its first position");
    feed.abort();
}

/// A flood is counted in full, but the feed reads only a limited part near the end.
#[tokio::test(start_paused = true)]
async fn a_flood_is_counted_not_read() {
    let mut world = World::new();
    let feed = start(&world);
    next(&mut world, "tick").await;
    let body = vec![b'x'; 1000];
    let records = vec![("meter", &body[..]); 1000];
    for _ in 0..60 {
        world.store(PartitionId(0), &records);
    }
    let before = world.hub.counts.bytes_read.load(Ordering::SeqCst);
    let tick = next(&mut world, "tick").await;
    let came = tick["in"].as_f64().unwrap() * tick["seconds"].as_f64().unwrap();
    assert!((came - 60_000.0).abs() < 1e-6, "{came}");
    let read = world.hub.counts.bytes_read.load(Ordering::SeqCst) - before;
    assert!(read <= 2 * TICK_BYTES_MAX, "{read}");
    let offset = next(&mut world, "records").await["rows"][0]["offset"].as_u64().unwrap();
    assert!(offset > 50_000, "{offset}");
    feed.abort();
}

/// With `FeedScope::Led`, a node reports only the partitions that it leads.
#[tokio::test(start_paused = true)]
async fn what_it_leads() {
    let mut world = World::with(5, FeedScope::Led, true);
    for number in 0..5 {
        world.store(PartitionId(number), &[("plane", b"1")]);
    }
    let feed = start(&world);
    let tick = next(&mut world, "tick").await;
    let partitions: Vec<&Value> = tick["partitions"].as_array().unwrap().iter().map(|row| &row[0]).collect();
    // 4 is led by this node, and isn't held here in this test.
    assert_eq!(partitions, [0, 2]);
    feed.abort();
}

/// With `FeedScope::Held`, a node reports every partition of which it has a replica.
#[tokio::test(start_paused = true)]
async fn what_it_holds() {
    let mut world = World::with(5, FeedScope::Held, true);
    let feed = start(&world);
    let tick = next(&mut world, "tick").await;
    let partitions: Vec<&Value> = tick["partitions"].as_array().unwrap().iter().map(|row| &row[0]).collect();
    assert_eq!(partitions, [0, 1, 2, 3]);
    feed.abort();
}

/// Busy partitions don't starve the other partitions.
#[tokio::test(start_paused = true)]
async fn every_partition_has_its_turn() {
    let mut world = World::with(129, FeedScope::Led, true);
    let feed = start(&world);
    next(&mut world, "tick").await;
    world.store(PartitionId(126), &[("quiet", b"1")]);
    // Each tick brings more than a tick may read, all of it in partitions that come before.
    let large = vec![b'x'; 200_000];
    let mut seen = false;
    for _ in 0..20 {
        (0..32).for_each(|number| world.store(PartitionId(2 * number), &[("loud", &large)]));
        let records = next(&mut world, "records").await;
        seen = seen || records["rows"].as_array().unwrap().iter().any(|row| row["device"] == "quiet");
    }
    assert!(seen);
    feed.abort();
}

/// A page that opens later gets the last positions from all nodes.
#[tokio::test(start_paused = true)]
async fn positions_of_all_nodes() {
    let mut world = World::with(2, FeedScope::Led, true);
    world.store(PartitionId(0), &[("near", br#"{"lat":46,"lon":6}"#)]);
    let feed = start(&world);
    next(&mut world, "positions").await;
    let all = world.get("positions").await;
    let devices: Vec<&Value> = all["rows"].as_array().unwrap().iter().map(|row| &row[0]).collect();
    assert_eq!(devices, ["near", "far"]);
    feed.abort();
}

/// A hub whose first read takes five seconds and whose later reads take ten milliseconds.
struct SlowStart {
    hub: Arc<dyn Hub>,
    delay_ms: AtomicU64,
}

#[async_trait::async_trait]
impl Hub for SlowStart {
    async fn append(&self, partition: PartitionId, batch: Bytes) -> Result<Appended, HubError> {
        self.hub.append(partition, batch).await
    }

    async fn read(
        &self,
        partition: PartitionId,
        from: Offset,
        max_bytes: u64,
        wait: Duration,
    ) -> Result<ReadReply, HubError> {
        tokio::time::sleep(Duration::from_millis(self.delay_ms.swap(10, Ordering::SeqCst))).await;
        self.hub.read(partition, from, max_bytes, wait).await
    }

    fn metadata(&self) -> Metadata {
        self.hub.metadata()
    }

    async fn call(&self, request: Request) -> Result<Reply, HubError> {
        self.hub.call(request).await
    }
}

/// The records that arrive during a slow tick are divided by the time that it took, so the rate has no spike.
#[tokio::test(start_paused = true)]
async fn a_slow_tick_causes_no_spike() {
    let mut world = World::new();
    world.store(PartitionId(0), &[("meter", b"1")]);
    world.console = Console::new(ConsoleParts {
        hub: Arc::new(SlowStart { hub: world.hub.node(1), delay_ms: AtomicU64::new(5_000) }),
        devices: world.hub.node(1),
        functions: None,
        live: Some(world.live.clone()),
        meters: None,
        scope: FeedScope::Led,
        others: None,
        connect_sources: Vec::new(),
    });
    let feed = start(&world);
    for _ in 0..700 {
        tokio::time::sleep(Duration::from_millis(10)).await;
        world.store(PartitionId(0), &[("meter", b"1")]);
    }
    for _ in 0..3 {
        let tick = next(&mut world, "tick").await;
        assert!((90.0..110.0).contains(&tick["in"].as_f64().unwrap()), "{tick}");
    }
    feed.abort();
}

/// On a saturated node, every device can append a batch while the feed waits for its next turn. A feed that read only
/// one batch per turn would fall further and further behind.
#[tokio::test(start_paused = true)]
async fn small_batches_share_a_turn_of_the_scheduler() {
    let mut world = World::new();
    (0..500).for_each(|_| world.store(PartitionId(0), &[("meter", b"1")]));
    world.live.watchers.store(1, Ordering::SeqCst);
    let mut feed = Box::pin(world.console.clone().run());
    let mut turns = 0;
    let counted = std::future::poll_fn(|context| {
        turns += 1;
        feed.as_mut().poll(context)
    });
    let caught_up =
        async { while next(&mut world, "records").await["rows"][SAMPLE_MAX - 1]["offset"] != 499 {} };
    tokio::select! {
        () = counted => panic!("the feed has ended"),
        () = caught_up => {}
    }
    assert!(turns < 50, "{turns} turns");
}

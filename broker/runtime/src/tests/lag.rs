//! The lag of readers, and its health issues.

use fleetline_hub::named_streams;
use fleetline_hub::stream::Hub;
use fleetline_types::streams::StreamRetention;
use fleetline_types::{MemberId, Offset};

use super::*;
use crate::health::Outages;
use crate::lag::{Lag, LagWatch, Reader};

const HOUR_MS: u64 = 60 * 60 * 1000;

/// A reader with the group `g`, in the second partition of a stream.
struct World {
    hub: Arc<MemoryHub>,
    watch: LagWatch,
    reader: Reader,
}

impl World {
    async fn new(retention: StreamRetention) -> World {
        let hub = hub();
        let stream = named_streams::create(&*hub.node(1), "orders", 2, retention).await.unwrap();
        let partition = stream.partition(1).unwrap();
        let losses = Outages::new("lost", LagWatch::describe_loss);
        let watch =
            LagWatch::new("behind", |name| (format!("the reader {name}"), "hurry".to_owned()), losses);
        let groups = vec!["unused".to_owned(), "g".to_owned()];
        let world =
            World { hub, watch, reader: Reader { name: "r".to_owned(), partition, groups, position: None } };
        world.hub.node(1).claim(partition, "g", MemberId(1), 1).await.unwrap();
        world.checkpoint(0).await;
        world
    }

    async fn with_two_hours() -> World {
        World::new(StreamRetention { time_ms: Some(2 * HOUR_MS), ..StreamRetention::default() }).await
    }

    fn append(&self, records: usize) {
        let record = EventRow { device: "d".into(), body: "1".into(), ..EventRow::default() };
        (0..records)
            .for_each(|_| self.hub.store_records(self.reader.partition, std::slice::from_ref(&record)));
    }

    async fn checkpoint(&self, next: u64) {
        self.hub.node(1).checkpoint(self.reader.partition, "g", 1, Offset(next)).await.unwrap();
    }

    /// The lag and the IDs of the issues, after a new measurement.
    async fn measure(&self) -> (Lag, Vec<String>) {
        self.watch.update(&*self.hub.node(1), std::slice::from_ref(&self.reader)).await;
        settle().await;
        (self.watch.lags_of("r")[0].1, self.watch.issues().into_iter().map(|issue| issue.id).collect())
    }
}

#[tokio::test(start_paused = true)]
async fn a_reader_is_reported_before_and_after_retention_reaches_it() {
    let world = World::with_two_hours().await;
    assert_eq!(world.measure().await, (Lag::default(), vec![]));
    world.append(3);
    world.checkpoint(1).await;
    let (lag, issues) = world.measure().await;
    assert_eq!((lag.waiting, lag.deleted, issues.len()), (2, 0, 0));

    world.hub.advance(HOUR_MS + 1);
    world.append(1);
    let (lag, issues) = world.measure().await;
    assert_eq!((lag.waiting, issues), (3, vec!["behind".to_owned()]));
    assert!(lag.age_ms(world.hub.now_ms()) > Some(HOUR_MS));
    let what = &world.watch.issues()[0].what;
    assert!(
        what.contains("the reader r") && what.contains("partition 1 of the stream orders: 3 records"),
        "{what}"
    );

    world.hub.trim(world.reader.partition.0, 2);
    let (lag, issues) = world.measure().await;
    assert_eq!((lag.waiting, lag.deleted, lag.records()), (2, 1, 3));
    assert_eq!(issues, ["behind", "lost"]);

    world.checkpoint(4).await;
    assert_eq!(world.measure().await, (Lag::default(), vec!["lost".to_owned()]));
    tokio::time::advance(Duration::from_millis(HOUR_MS)).await;
    assert!(world.watch.issues().is_empty());
}

#[tokio::test(start_paused = true)]
async fn the_size_limit_counts_unless_the_stream_keeps_all_records() {
    for keep_all in [false, true] {
        let world = World::new(StreamRetention { time_ms: None, bytes: Some(1 << 20), keep_all }).await;
        let batch = |_| {
            let mut state = 1u64;
            let mut byte = || {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                (state >> 56) as u8
            };
            // Incompressible.
            let body: Vec<u8> = (0..100 << 10).map(|_| byte()).collect();
            let record = EventRow { device: "d".into(), body: body.into(), ..EventRow::default() };
            world.hub.store_records(world.reader.partition, &[record]);
        };
        (0..7).for_each(batch);
        assert_eq!(world.measure().await.1.len(), usize::from(!keep_all));
        world.checkpoint(3).await;
        assert!(world.measure().await.1.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn a_running_reader_may_be_ahead_of_its_checkpoint() {
    let mut world = World::with_two_hours().await;
    world.append(3);
    world.hub.advance(2 * HOUR_MS);
    world.reader.position = Some(Offset(3));
    assert_eq!(world.measure().await, (Lag::default(), vec![]));
    world.append(2);
    let (lag, issues) = world.measure().await;
    assert_eq!((lag.waiting, issues.len()), (2, 0));
    world.checkpoint(4).await;
    assert_eq!(world.measure().await.0.waiting, 1);
}

#[tokio::test(start_paused = true)]
async fn a_partition_without_a_leader_keeps_its_last_lag() {
    let world = World::with_two_hours().await;
    world.append(2);
    world.hub.advance(2 * HOUR_MS);
    let before = world.measure().await;
    assert_eq!(before.1, ["behind"]);
    world.hub.lead(world.reader.partition, None);
    assert_eq!(world.measure().await, before);
}

#[tokio::test(start_paused = true)]
async fn the_checkpoint_of_a_quiet_partition_is_read_again_only_after_a_change_of_settings() {
    let mut world = World::with_two_hours().await;
    world.append(2);
    world.checkpoint(2).await;
    assert_eq!(world.measure().await.0.waiting, 0);
    let (node, partition) = (world.hub.node(1), world.reader.partition);
    node.claim(partition, "rewound", MemberId(1), 1).await.unwrap();
    node.checkpoint(partition, "rewound", 1, Offset(0)).await.unwrap();
    world.reader.groups = vec!["rewound".to_owned()];
    assert_eq!(world.measure().await.0.waiting, 0);
    world.hub.put("any", "1");
    assert_eq!(world.measure().await.0.waiting, 2);
}

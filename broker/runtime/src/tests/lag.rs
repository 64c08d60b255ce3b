//! The lag of readers.

use fleetline_hub::named_streams;
use fleetline_hub::stream::Hub;
use fleetline_types::streams::StreamRetention;
use fleetline_types::{MemberId, Offset};

use super::*;
use crate::lag::{Lag, LagWatch, Reader};

const HOUR_MS: u64 = 60 * 60 * 1000;

/// A reader with the group `g`, in the second partition of a stream.
struct World {
    hub: Arc<MemoryHub>,
    watch: LagWatch,
    reader: Reader,
}

impl World {
    async fn new() -> World {
        let hub = hub();
        let stream =
            named_streams::create(&*hub.node(1), "orders", 2, StreamRetention::default()).await.unwrap();
        let partition = stream.partition(1).unwrap();
        let watch = LagWatch::default();
        let groups = vec!["unused".to_owned(), "g".to_owned()];
        let world =
            World { hub, watch, reader: Reader { name: "r".to_owned(), partition, groups, position: None } };
        world.hub.node(1).claim(partition, "g", MemberId(1), 1).await.unwrap();
        world.checkpoint(0).await;
        world
    }

    fn append(&self, records: usize) {
        let record = EventRow { device: "d".into(), body: "1".into(), ..EventRow::default() };
        (0..records)
            .for_each(|_| self.hub.store_records(self.reader.partition, std::slice::from_ref(&record)));
    }

    async fn checkpoint(&self, next: u64) {
        self.hub.node(1).checkpoint(self.reader.partition, "g", 1, Offset(next)).await.unwrap();
    }

    /// The lag after a new measurement.
    async fn measure(&self) -> Lag {
        self.watch.update(&*self.hub.node(1), std::slice::from_ref(&self.reader)).await;
        self.watch.lags_of("r")[0].1
    }
}

#[tokio::test(start_paused = true)]
async fn the_lag_has_the_waiting_and_the_deleted_records() {
    let world = World::new().await;
    assert_eq!(world.measure().await, Lag::default());
    world.append(3);
    world.checkpoint(1).await;
    world.hub.advance(HOUR_MS + 1);
    world.append(1);
    let lag = world.measure().await;
    assert_eq!((lag.waiting, lag.deleted), (3, 0));
    assert!(lag.age_ms(world.hub.now_ms()) > Some(HOUR_MS));

    world.hub.trim(world.reader.partition.0, 2);
    let lag = world.measure().await;
    assert_eq!((lag.waiting, lag.deleted, lag.records()), (2, 1, 3));
    world.checkpoint(4).await;
    assert_eq!(world.measure().await, Lag::default());
}

#[tokio::test(start_paused = true)]
async fn a_running_reader_may_be_ahead_of_its_checkpoint() {
    let mut world = World::new().await;
    world.append(3);
    world.hub.advance(2 * HOUR_MS);
    world.reader.position = Some(Offset(3));
    assert_eq!(world.measure().await, Lag::default());
    world.append(2);
    assert_eq!(world.measure().await.waiting, 2);
    world.checkpoint(4).await;
    assert_eq!(world.measure().await.waiting, 1);
}

#[tokio::test(start_paused = true)]
async fn a_partition_without_a_leader_keeps_its_last_lag() {
    let world = World::new().await;
    world.append(2);
    world.hub.advance(2 * HOUR_MS);
    let before = world.measure().await;
    assert_eq!(before.waiting, 2);
    world.hub.lead(world.reader.partition, None);
    assert_eq!(world.measure().await, before);
}

#[tokio::test(start_paused = true)]
async fn the_checkpoint_of_a_quiet_partition_is_read_again_only_after_a_change_of_settings() {
    let mut world = World::new().await;
    world.append(2);
    world.checkpoint(2).await;
    assert_eq!(world.measure().await.waiting, 0);
    let (node, partition) = (world.hub.node(1), world.reader.partition);
    node.claim(partition, "rewound", MemberId(1), 1).await.unwrap();
    node.checkpoint(partition, "rewound", 1, Offset(0)).await.unwrap();
    world.reader.groups = vec!["rewound".to_owned()];
    assert_eq!(world.measure().await.waiting, 0);
    world.hub.put("any", "1");
    assert_eq!(world.measure().await.waiting, 2);
}

//! The metric of Event Hubs receivers that continue after deleted or lost records.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};

use crate::integration::consumers::{append_texts, bodies, consumer, reader};
use crate::integration::world::World;

/// Records `fleetline_amqp_skipped_total`.
#[derive(Default)]
struct Skipped(Arc<AtomicU64>);

impl Recorder for Skipped {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        if key.name() == "fleetline_amqp_skipped_total" {
            Counter::from_arc(self.0.clone())
        } else {
            Counter::noop()
        }
    }

    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::noop()
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}

#[tokio::test(start_paused = true)]
async fn an_expired_checkpoint_and_lost_records_are_counted() {
    let skipped = Skipped::default();
    let _guard = metrics::set_default_local_recorder(&skipped);
    let world = World::new().await;
    for text in ["0", "1", "2", "3", "4", "5"] {
        append_texts(&world, &[text]).await;
    }
    world.hub.trim(0, 3);
    let mut client = consumer(&world).await;
    // A receiver that starts at the beginning skips nothing.
    for (checkpoint, total) in [(-1, 0), (0, 2)] {
        let handle = reader(&mut client, &format!("amqp.annotation.x-opt-offset > '{checkpoint}'"), 1).await;
        assert_eq!(bodies(&mut client, handle, 1).await, ["3"]);
        assert_eq!(skipped.0.load(Ordering::Relaxed), total);
        client.detach(handle).await;
    }
    world.hub.lose_records(0, 4..5);
    let handle = reader(&mut client, "amqp.annotation.x-opt-offset > '2'", 2).await;
    assert_eq!(bodies(&mut client, handle, 2).await, ["3", "5"]);
    assert_eq!(skipped.0.load(Ordering::Relaxed), 3);
}

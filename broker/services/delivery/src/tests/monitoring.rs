//! The metrics that show how late the messages of an endpoint are.

use std::sync::atomic::AtomicU64;

use metrics::{Counter, Gauge, Histogram, HistogramFn, Key, KeyName, Metadata, Recorder, SharedString, Unit};

use super::*;

#[derive(Default)]
struct Samples(Mutex<Vec<f64>>);

impl HistogramFn for Samples {
    fn record(&self, value: f64) {
        self.0.lock().push(value);
    }
}

/// Keeps the latencies and the age of the backlog, and ignores all other metrics.
#[derive(Default)]
struct Delays {
    latencies: Arc<Samples>,
    backlog_age: Arc<AtomicU64>,
}

impl Recorder for Delays {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, _: &Key, _: &Metadata<'_>) -> Counter {
        Counter::noop()
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        match key.name() {
            "fleetline_routing_backlog_age_seconds" => Gauge::from_arc(self.backlog_age.clone()),
            _ => Gauge::noop(),
        }
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        match key.name() {
            "fleetline_routing_latency_seconds" => Histogram::from_arc(self.latencies.clone()),
            _ => Histogram::noop(),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_outage_shows_in_the_age_of_the_backlog_and_then_in_the_latency() {
    let delays = Delays::default();
    let _recording = metrics::set_default_local_recorder(&delays);
    let backlog_age = || f64::from_bits(delays.backlog_age.load(Ordering::SeqCst));
    let mock = Mock::new(Limits::default());
    let world = world_with(&mock, 1, 1);
    world.configure(routing(json!({})));
    mock.fail_on("", Failure::endpoint("down"));
    send(&world.hub, "d", "1");
    world.hub.advance(3_600_000);
    until(async || backlog_age() >= 3600.0).await;
    assert!(delays.latencies.0.lock().is_empty());

    mock.accept_all();
    until(async || backlog_age() < 1.0).await;
    let latencies = delays.latencies.0.lock().clone();
    assert!(matches!(latencies[..], [latency] if (3600.0..3700.0).contains(&latency)), "{latencies:?}");
}

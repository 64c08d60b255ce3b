//! Tests of the service on the in-memory hub, with a destination that the test controls. They pause tokio's clock.

mod accounting;
mod api;
mod budget;
mod dead_letters;
mod discards;
mod failures;
mod full_partition;
mod handover;
mod isolation;
mod lifecycle;
mod losses;
mod memory;
mod monitoring;
mod owners;
mod readers;
mod recreation;
mod scheduler_model;
mod shared_reading;
mod sparkplug;
mod window_model;
mod windows;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use fleetline_devices::{Condition, DeviceKey, Op, PutDevice};
use fleetline_hub::memory::MemoryHub;
use fleetline_routes::Output;
use fleetline_routes::setting::EndpointKind;
use fleetline_topics::message::Outgoing;
use fleetline_types::{PartitionId, TimestampMs};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::DeliveryOptions;
use crate::destination::{Batch, Context, Destination, Failure, Limits, Sink};
use crate::testkit::{KEY, World, memory_hub, send, until};

type Verdict = Arc<dyn Fn(&str) -> Result<(), Failure> + Send + Sync>;

/// A destination that stores a batch if it accepts all its bodies.
struct Mock {
    limits: Limits,
    verdict: Mutex<Verdict>,
    /// How long a call takes. The body `lazy` takes three seconds more.
    delay: Mutex<Duration>,
    calls: AtomicUsize,
    received: Mutex<Vec<String>>,
}

impl Mock {
    fn new(limits: Limits) -> Arc<Mock> {
        Arc::new(Mock {
            limits,
            verdict: Mutex::new(Arc::new(|_: &str| Ok(()))),
            delay: Mutex::new(Duration::from_millis(1)),
            calls: AtomicUsize::new(0),
            received: Mutex::default(),
        })
    }

    /// From now on, a batch fails like this if one of its bodies contains `part`.
    fn fail_on(&self, part: &'static str, failure: Failure) {
        self.fail_with(part, move || failure.clone());
    }

    /// Like [`Mock::fail_on`], for a failure that depends on the time of the call.
    fn fail_with(&self, part: &'static str, failure: impl Fn() -> Failure + Send + Sync + 'static) {
        *self.verdict.lock() =
            Arc::new(move |body: &str| if body.contains(part) { Err(failure()) } else { Ok(()) });
    }

    fn accept_all(&self) {
        *self.verdict.lock() = Arc::new(|_: &str| Ok(()));
    }

    fn calls(&self) -> usize {
        self.calls.load(Ordering::SeqCst)
    }

    fn received(&self) -> Vec<String> {
        self.received.lock().clone()
    }

    /// Waits for these bodies, and checks that nothing else has arrived.
    async fn expect(&self, bodies: &[&str]) {
        until(async || self.received().len() >= bodies.len()).await;
        assert_eq!(self.received(), bodies);
    }
}

fn body_of(output: &Output) -> String {
    String::from_utf8(output.body().to_vec()).unwrap()
}

#[async_trait]
impl Destination for Mock {
    fn limits(&self) -> Limits {
        self.limits
    }

    async fn deliver(&self, batch: Batch<'_>) -> Result<(), Failure> {
        self.calls.fetch_add(1, Ordering::SeqCst);
        let delay = *self.delay.lock();
        let bodies: Vec<String> = batch.outputs.iter().map(body_of).collect();
        let is_lazy = bodies.iter().any(|body| body == "lazy");
        sleep(delay + Duration::from_secs(if is_lazy { 3 } else { 0 })).await;
        let verdict = self.verdict.lock().clone();
        bodies.iter().try_for_each(|body| verdict(body))?;
        self.received.lock().extend(bodies);
        Ok(())
    }
}

/// A setting with the endpoint `out` and the route `r`, which has these further fields.
fn routing(mut route: Value) -> Value {
    route["name"] = json!("r");
    route["endpointNames"] = json!(["out"]);
    json!({ "routes": [route], "endpoints": { "out": { "kind": "webhook", "url": "https://mock.example/" } } })
}

/// A hub without routes, whose endpoints are all this mock.
fn world_with(mock: &Arc<Mock>, nodes: u64, partitions: u32) -> World {
    let mock = mock.clone();
    let opener =
        move |_: Context, _: &EndpointKind| -> Result<Sink, String> { Ok(Sink::Batches(mock.clone())) };
    World::with_opener(memory_hub(nodes, partitions), nodes, DeliveryOptions::default(), Arc::new(opener))
}

/// A hub with two nodes that routes all device messages to a mock.
fn start(limits: Limits, partitions: u32) -> (World, Arc<Mock>) {
    let mock = Mock::new(limits);
    let world = world_with(&mock, 2, partitions);
    world.configure(routing(json!({})));
    (world, mock)
}

/// The limits of a webhook that takes one message per request.
fn one_by_one() -> Limits {
    Limits { batch_outputs: 1, lanes: 8, ..Limits::default() }
}

/// Gives each owner room for this many small dead letters in each partition. Call this before anything is parked.
fn set_budget(world: &World, letters: u64) {
    *world.hub.reported_retention.lock() = Some((u64::MAX, letters * (10 << 10)));
}

fn send_all(hub: &MemoryHub, device: &str, bodies: &[&str]) {
    bodies.iter().for_each(|body| send(hub, device, body));
}

/// The IDs of the health issues of node 1.
fn issues(world: &World) -> Vec<String> {
    world.health_issues(1).into_iter().map(|issue| issue.id).collect()
}

/// Calls `/routing/endpoints/out/<action>` on node 2, which leads nothing.
async fn post(world: &World, action: &str, body: Value) -> (u16, Value) {
    world.request(2, "POST", &format!("/routing/endpoints/out/{action}"), body).await
}

async fn parked(world: &World) -> Vec<Value> {
    let (status, page) = world.request(1, "GET", "/routing/endpoints/out/dead-letters", Value::Null).await;
    assert_eq!(status, 200, "{page}");
    page["items"].as_array().unwrap().clone()
}

fn create_device(hub: &MemoryHub, id: &str, tags: &Value) {
    let key = DeviceKey::device(id);
    let put = PutDevice {
        key: key.clone(),
        condition: Condition::absent(),
        new_primary_key: KEY.into(),
        new_secondary_key: KEY.into(),
        tags: tags.to_string().into(),
        ..PutDevice::default()
    };
    hub.apply_to(&key, Op::PutDevice(put));
}

#[tokio::test(start_paused = true)]
async fn conditions_read_bodies_and_twins() {
    let (world, mock) = start(Limits::default(), 1);
    world.configure(routing(json!({ "condition": "$body.t > 80 AND $twin.tags.site = 'b'" })));
    create_device(&world.hub, "a", &json!({ "site": "a" }));
    create_device(&world.hub, "b", &json!({ "site": "b" }));
    send(&world.hub, "a", r#"{"t":91}"#);
    send(&world.hub, "deleted", r#"{"t":92}"#);
    send_all(&world.hub, "b", &[r#"{"t":20}"#, "not JSON", r#"{"t":93}"#]);
    mock.expect(&[r#"{"t":93}"#]).await;

    let (_, status) = world.request(2, "GET", "/routing/status", Value::Null).await;
    let route = &status["routes"][0];
    assert_eq!((&route["matched"], &route["errors"]), (&json!(1), &json!(1)), "{status}");
    let endpoint = &status["endpoints"][0];
    assert_eq!((&endpoint["health"], &endpoint["delivered"]), (&json!("healthy"), &json!(1)), "{status}");
    assert_eq!((&endpoint["backlog"], &status["missingNodes"]), (&json!(0), &json!([])), "{status}");
}

#[tokio::test(start_paused = true)]
async fn a_route_reads_topics() {
    let (world, mock) = start(Limits::default(), 1);
    world
        .configure(routing(json!({ "source": "Topics", "filter": "site/+", "select": "$topic[1] AS site" })));
    send(&world.hub, "d", "{}");
    for topic in ["other/1", "site/2"] {
        let message = Outgoing { topic, payload: b"21", ..Outgoing::default() };
        world.hub.store(PartitionId::of_topics(0), message.batch(TimestampMs(1)).unwrap()).unwrap();
    }
    mock.expect(&[r#"{"site":"2"}"#]).await;
}

#[tokio::test(start_paused = true)]
async fn the_next_leader_continues_at_the_checkpoint() {
    let (world, mock) = start(Limits::default(), 1);
    send(&world.hub, "d", "1");
    mock.expect(&["1"]).await;
    sleep(Duration::from_secs(3)).await;

    // The leader dies during a delivery.
    *mock.delay.lock() = Duration::from_secs(3600);
    send(&world.hub, "d", "2");
    until(async || mock.calls() == 2).await;
    *mock.delay.lock() = Duration::ZERO;
    world.fail_over(1, 2);
    mock.expect(&["1", "2"]).await;
}

/// One lane fails while the others go on, so the cursor stays behind messages that are already delivered.
#[tokio::test(start_paused = true)]
async fn lanes_keep_the_order_of_each_device_and_repeat_nothing() {
    let (world, mock) = start(one_by_one(), 1);
    mock.fail_on("d3:05", Failure::endpoint("down"));
    for number in 0..20 {
        (0..10).for_each(|device| send(&world.hub, &format!("d{device}"), &format!("d{device}:{number:02}")));
    }
    until(async || world.status("out").await["failures"].as_u64() >= Some(3)).await;
    mock.accept_all();
    // The messages of the failing device wait apart, and are no part of the backlog.
    until(async || world.status("out").await["backlog"] == 0 && parked(&world).await.is_empty()).await;
    until(async || mock.received().len() >= 200).await;
    let mut received = mock.received();
    assert!(!received.is_sorted_by_key(|body| body[3..].to_owned()), "the lanes ran at different speeds");
    // This sort is stable, so it keeps the order in which each device's messages arrived.
    received.sort_by_key(|body| body[..2].to_owned());
    let expected: Vec<String> = (0..200).map(|at| format!("d{}:{:02}", at / 20, at % 20)).collect();
    assert_eq!(received, expected);
}

#[tokio::test(start_paused = true)]
async fn the_rate_of_an_endpoint_is_kept() {
    let mock = Mock::new(Limits::default());
    let world = world_with(&mock, 1, 2);
    let mut setting = routing(json!({}));
    setting["endpoints"]["out"]["rate"] = json!(10);
    world.configure(setting);
    let started = Instant::now();
    (0..100).for_each(|number| send(&world.hub, &format!("d{number}"), "{}"));
    until(async || mock.received().len() == 100).await;
    assert!(started.elapsed() >= Duration::from_secs(8), "{:?}", started.elapsed());
}

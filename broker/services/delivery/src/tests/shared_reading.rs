//! Endpoints that are up to date share the reads of a partition, and the parsed messages.

use std::collections::BTreeMap;

use fleetline_hub::cluster::Cluster;
use fleetline_hub::memory_pool::Purpose;
use fleetline_runtime::Service;
use fleetline_types::Offset;

use super::*;
use crate::service::Delivery;

/// A setting in which the endpoint `e<number>` has the route `r<number>`, with these further fields.
fn many(count: usize, fields: impl Fn(usize) -> Value) -> Value {
    let mut setting = json!({ "routes": [], "endpoints": {} });
    for number in 0..count {
        let (mut route, endpoint) = (fields(number), format!("e{number}"));
        (route["name"], route["endpointNames"]) = (json!(format!("r{number}")), json!([endpoint]));
        setting["routes"].as_array_mut().unwrap().push(route);
        setting["endpoints"][endpoint] = json!({ "kind": "webhook", "url": "https://mock.example/" });
    }
    setting
}

fn by_number(number: usize) -> Value {
    json!({ "condition": format!("$body.to = {number}") })
}

/// A hub with two nodes and one partition, whose endpoints are idle. Each has its own mock.
async fn idle_world(count: usize, fields: impl Fn(usize) -> Value) -> (World, Vec<Arc<Mock>>) {
    let mocks: Vec<Arc<Mock>> = (0..count).map(|_| Mock::new(Limits::default())).collect();
    let opened = mocks.clone();
    let opener = move |context: Context, _: &EndpointKind| -> Result<Sink, String> {
        Ok(Sink::Batches(opened[context.name[1..].parse::<usize>().unwrap()].clone()))
    };
    let world = World::with_opener(memory_hub(2, 1), 2, DeliveryOptions::default(), Arc::new(opener));
    world.configure(many(count, fields));
    sleep(Duration::from_secs(1)).await;
    (world, mocks)
}

/// Sends messages that match no route, one at a time.
async fn send_unmatched(world: &World, count: usize) {
    for _ in 0..count {
        send(&world.hub, "d", r#"{"to":-1}"#);
        sleep(Duration::from_millis(10)).await;
    }
}

/// The reads of the log during `work`, and their bytes.
async fn reads_of(world: &World, work: impl Future<Output = ()>) -> (u64, u64) {
    let counts = &world.hub.counts;
    let now = || (counts.reads.load(Ordering::SeqCst), counts.bytes_read.load(Ordering::SeqCst));
    let before = now();
    work.await;
    (now().0 - before.0, now().1 - before.1)
}

#[tokio::test(start_paused = true)]
async fn sixty_endpoints_without_matches_read_as_much_as_one() {
    let mut reads = Vec::new();
    for count in [1, 60] {
        let (world, _) = idle_world(count, by_number).await;
        let work = async {
            send_unmatched(&world, 50).await;
            sleep(Duration::from_secs(61)).await;
        };
        reads.push(reads_of(&world, work).await);

        // Retention follows the checkpoints.
        let groups = world.groups(0).await;
        assert_eq!(groups.len(), count);
        for group in groups {
            let stored = world.hub.node(1).hub().checkpoint_read(PartitionId(0), &group).await.unwrap();
            assert_eq!(stored.next, Some(Offset(50)), "{group}");
        }
        let status = world.status(&format!("e{}", count - 1)).await;
        assert_eq!((&status["unmatched"], &status["backlog"]), (&json!(50), &json!(0)), "{status}");
    }
    assert_eq!(reads[0].1, reads[1].1);
    assert!(reads[1].0 <= reads[0].0 + 10, "{reads:?}");
}

#[tokio::test(start_paused = true)]
async fn endpoints_share_the_backlog_after_a_failover() {
    let (world, mocks) = idle_world(60, by_number).await;
    let (_, once) = reads_of(&world, send_unmatched(&world, 50)).await;
    let work = async {
        world.fail_over(1, 2);
        send(&world.hub, "d", r#"{"to":7}"#);
        mocks[7].expect(&[r#"{"to":7}"#]).await;
        sleep(Duration::from_secs(1)).await;
    };
    let (_, bytes) = reads_of(&world, work).await;
    // Two followers start at a time, and each pair can miss the read of the previous pair.
    assert!(bytes <= 15 * once, "{bytes} bytes, and {once} before");
    assert_eq!(mocks.iter().map(|mock| mock.calls()).sum::<usize>(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_hanging_endpoint_and_a_failing_endpoint_delay_no_other_endpoint_and_join_again() {
    let (world, mocks) = idle_world(3, |_| json!({ "condition": "$body.to >= 0" })).await;
    let (_, shared) = reads_of(&world, send_unmatched(&world, 20)).await;
    *mocks[0].delay.lock() = Duration::from_secs(8);
    mocks[1].fail_on("", Failure::endpoint("down"));
    let bodies: Vec<String> = (0..20).map(|number| format!(r#"{{"to":{number}}}"#)).collect();
    for (at, body) in bodies.iter().enumerate() {
        send(&world.hub, "d", body);
        sleep(Duration::from_millis(100)).await;
        assert_eq!(mocks[2].received(), bodies[..=at]);
    }
    assert!(mocks[0].received().is_empty() && mocks[1].received().is_empty());

    *mocks[0].delay.lock() = Duration::ZERO;
    mocks[1].accept_all();
    for mock in &mocks {
        mock.expect(&bodies.iter().map(String::as_str).collect::<Vec<_>>()).await;
    }
    for name in ["e0", "e1", "e2"] {
        assert_eq!(world.status(name).await["matched"], 20, "{name}");
    }
    sleep(Duration::from_secs(60)).await;
    assert_eq!(reads_of(&world, send_unmatched(&world, 20)).await.1, shared);
}

#[derive(Default)]
struct Collector(Mutex<Vec<Output>>);

#[async_trait]
impl Destination for Collector {
    fn limits(&self) -> Limits {
        Limits::default()
    }

    async fn deliver(&self, batch: Batch<'_>) -> Result<(), Failure> {
        self.0.lock().extend_from_slice(batch.outputs);
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn a_message_is_decoded_once_for_all_endpoints_that_it_matches() {
    let collector = Arc::new(Collector::default());
    let opened = collector.clone();
    let opener =
        move |_: Context, _: &EndpointKind| -> Result<Sink, String> { Ok(Sink::Batches(opened.clone())) };
    let world = World::with_opener(memory_hub(1, 1), 1, DeliveryOptions::default(), Arc::new(opener));
    world.configure(many(5, |_| json!({ "decode": "cbor" })));
    for round in 1..=4 {
        sleep(Duration::from_secs(1)).await;
        // The text `x` in CBOR.
        send(&world.hub, "d", "ax");
        until(async || collector.0.lock().len() == 5 * round).await;
    }
    // Each follower has read its first output by itself.
    let outputs = collector.0.lock();
    let mut texts: Vec<_> =
        outputs[5..].iter().map(|output| output.decoded.as_ref().unwrap().as_ptr()).collect();
    texts.dedup();
    assert_eq!(texts.len(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_body_that_exceeds_the_shared_budget_is_evaluated_and_counted_once() {
    let conditions = ["$body[0] = 0", "", "$body[0] = 1"];
    let (world, mocks) = idle_world(3, |number| json!({ "condition": conditions[number] })).await;
    let pool = world.cluster(1).devices().memory_pool();
    pool.set_limit(Purpose::RouteBodies, 1024);
    // Its values take half of the whole budget.
    let large = json!(vec![0; pool.parse_limit() / 100]).to_string();
    send_all(&world.hub, "d", &["[0]", &large, "[1]"]);
    mocks[0].expect(&["[0]", &large]).await;
    mocks[1].expect(&["[0]", &large, "[1]"]).await;
    mocks[2].expect(&["[1]"]).await;
    for (name, matched) in [("e0", 2), ("e1", 3), ("e2", 1)] {
        let status = world.status(name).await;
        assert_eq!(
            (&status["matched"], &status["unmatched"]),
            (&json!(matched), &json!(3 - matched)),
            "{name}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn the_series_of_deleted_endpoints_and_routes_are_obsolete() {
    let (world, _) = idle_world(2, by_number).await;
    let delivery = Delivery::new(world.hub.node(2), DeliveryOptions::default());
    for (labels, is_obsolete) in [
        (vec![("endpoint", "e0")], false),
        (vec![("endpoint", "e0"), ("route", "r0")], false),
        (vec![("endpoint", "e0"), ("route", "r1")], true),
        (vec![("endpoint", "e2")], true),
        (vec![("rule", "hot")], false),
    ] {
        let labels: BTreeMap<&str, &str> = labels.into_iter().collect();
        assert_eq!(delivery.is_series_obsolete(&labels), is_obsolete, "{labels:?}");
    }
}

//! Outputs that the hub can't take at once: waiting for a device, dead letters of outputs, and errors for direct callers.

use std::sync::Arc;
use std::time::Duration;

use fleetline_delivery::{Delivery, DeliveryOptions};
use fleetline_devices::{Condition, DeleteDevice, DeviceKey, Op, OpenSession, SettleCommand};
use fleetline_runtime::{Service, losses};
use fleetline_types::PartitionId;
use serde_json::{Value as Json, json};

use super::dead_letters::request;
use super::external::status_with;
use super::fakes::{Rig, bodies, handler, outputs, throws};

const GROUP: &str = "$fn-app-f";
const LETTERS: &str = "/routing/endpoints/function:app.f/dead-letters";
const DOCUMENTS: &str = "route/parked/function:app.f/";
const QUEUE_MAX: usize = 50;

/// A hub with two partitions. The records are in partition 0.
struct Hub {
    rig: Rig,
    delivery: Arc<Delivery>,
    valve: String,
}

impl Hub {
    /// The function sends each record's body as a command to the valve, which is in `partition`. It also appends one record.
    fn new(partition: u32) -> Hub {
        let rig = Rig::new(1, 2, handler(|_, _| throws("no handler")));
        let valve = rig.world.device_in(partition, 1);
        let target = valve.clone();
        *rig.workers.handler.lock() = handler(move |_, invocation| {
            let mut bodies = bodies(&invocation.inputs[0].1);
            bodies.retain(|body| body != "\"quiet\"");
            if bodies == ["\"bad\""] {
                return throws("bad");
            }
            let commands: Json =
                bodies.iter().map(|body| json!({ "deviceId": target, "body": body })).collect();
            outputs(&[("commands", commands), ("stream", json!({ "made": 1 }))])
        });
        let delivery = Delivery::new(rig.world.node(1), DeliveryOptions::default());
        delivery.add_owners(rig.services[0].dead_letter_owners());
        Hub { rig, delivery, valve }
    }

    fn answer_with(&self, name: &'static str, value: Json) {
        *self.rig.workers.handler.lock() = handler(move |_, _| outputs(&[(name, value.clone())]));
    }

    async fn deploy_with(&self, trigger: Json, retry: Json) {
        let mut function = json!({ "name": "f", "bindings": [
            trigger,
            { "type": "command", "direction": "out", "name": "commands" },
            { "type": "twin", "direction": "out", "name": "twins" },
            { "type": "eventHub", "direction": "out", "name": "stream" },
        ] });
        if !retry.is_null() {
            function["retry"] = retry;
        }
        self.rig.deploy("app", json!([function])).await;
    }

    async fn deploy(&self, cardinality: &str) {
        self.deploy_with(stream_trigger(cardinality), Json::Null).await;
    }

    /// Returns the offset after the records.
    fn send(&self, numbers: std::ops::Range<usize>) -> u64 {
        let sensor = self.rig.world.device_in(0, 0);
        numbers.for_each(|number| self.rig.world.send(&sensor, &number.to_string()));
        self.rig.world.end(0)
    }

    /// Another sender's record, for which the function sends no command.
    fn send_other(&self) {
        self.rig.world.send(&self.rig.world.device_in(0, 3), "\"quiet\"");
    }

    /// Creates the valve and connects it. Returns the epoch of its session.
    fn connect(&self) -> u64 {
        self.rig.world.create_device(&self.valve);
        self.open_session()
    }

    fn open_session(&self) -> u64 {
        let (hub, key) = (&self.rig.world.hub, DeviceKey::device(&self.valve));
        let auth_version = hub.view(&key).device.auth_version;
        hub.apply_to(
            &key,
            Op::OpenSession(OpenSession { key: key.clone(), auth_version, ..OpenSession::default() }),
        );
        hub.view(&key).session.unwrap().epoch
    }

    fn queued(&self) -> Vec<String> {
        let rows = self.rig.world.commands(&self.valve);
        rows.iter().map(|row| String::from_utf8_lossy(&row.body).into_owned()).collect()
    }

    /// The valve completes its oldest command.
    fn take(&self, epoch: u64) -> Option<String> {
        let row = self.rig.world.commands(&self.valve).into_iter().next()?;
        let key = DeviceKey::device(&self.valve);
        let settle =
            SettleCommand { key: key.clone(), epoch, sequence: row.sequence, ..SettleCommand::default() };
        assert_eq!(self.rig.world.hub.apply_to(&key, Op::SettleCommand(settle)).error, None);
        Some(String::from_utf8_lossy(&row.body).into_owned())
    }

    /// Takes commands only from a full queue, until the function has finished. Then takes the rest.
    async fn receive(&self, epoch: u64, is_finished: impl Fn() -> bool) -> Vec<String> {
        let mut received = Vec::new();
        loop {
            self.rig.world.until(|| is_finished() || self.queued().len() == QUEUE_MAX).await;
            let Some(body) = self.take(epoch) else { return received };
            received.push(body);
        }
    }

    fn has_passed(&self, offset: u64) -> bool {
        self.rig.world.checkpoint(0, GROUP).is_some_and(|next| next >= offset)
    }

    async fn letters(&self) -> Vec<Json> {
        let (status, page) = request(self.delivery.clone(), "GET", LETTERS, &Json::Null).await;
        assert_eq!(status, 200, "{page}");
        page["items"].as_array().unwrap().clone()
    }

    async fn resend(&self) {
        let target = format!("{LETTERS}/resend");
        assert_eq!(request(self.delivery.clone(), "POST", &target, &json!({ "all": true })).await.0, 200);
    }

    async fn until_no_letters(&self) {
        self.rig.world.until(|| self.rig.world.documents(DOCUMENTS).is_empty()).await;
    }
}

fn stream_trigger(cardinality: &str) -> Json {
    json!({ "type": "eventHubTrigger", "direction": "in", "name": "e", "cardinality": cardinality })
}

fn texts(numbers: std::ops::Range<usize>) -> Vec<String> {
    numbers.map(|number| number.to_string()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backlog_of_commands_arrives_whole_and_in_order() {
    for (cardinality, partition) in [("one", 0), ("one", 1), ("many", 0), ("many", 1)] {
        let hub = Hub::new(partition);
        let epoch = hub.connect();
        let end = hub.send(0..90);
        hub.deploy(cardinality).await;
        assert_eq!(
            hub.receive(epoch, || hub.has_passed(end)).await,
            texts(0..90),
            "{cardinality} {partition}"
        );
        assert_eq!(hub.letters().await, Vec::<Json>::new());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_function_that_stops_while_it_waits_sends_each_command_once() {
    let hub = Hub::new(0);
    let epoch = hub.connect();
    let end = hub.send(0..60);
    hub.deploy("one").await;
    let world = &hub.rig.world;
    world.until(|| hub.queued().len() == QUEUE_MAX).await;
    hub.rig.services[0].set_enabled("app", "f", false).await.unwrap();
    world.until(|| world.members(GROUP).is_empty()).await;
    assert!(!hub.has_passed(end));
    hub.rig.services[0].set_enabled("app", "f", true).await.unwrap();
    assert_eq!(hub.receive(epoch, || hub.has_passed(end)).await, texts(0..60));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_for_an_absent_device_are_sent_when_its_queue_has_room() {
    for (cardinality, partition) in [("one", 0), ("one", 1), ("many", 0), ("many", 1)] {
        let hub = Hub::new(partition);
        hub.rig.world.create_device(&hub.valve);
        hub.send(0..55);
        hub.send_other();
        hub.deploy(cardinality).await;
        hub.rig.until_processed(GROUP, 2).await;
        let letters = hub.letters().await;
        let bodies: Vec<&str> =
            letters.iter().map(|letter| letter["message"]["body"]["body"].as_str().unwrap()).collect();
        assert_eq!(bodies, texts(50..55), "{cardinality} {partition}");
        assert_eq!((&letters[0]["key"], &letters[0]["route"]), (&json!(hub.valve), &json!("command")));
        assert!(letters[0]["reason"].as_str().unwrap().contains("already has 50 queued"), "{letters:?}");

        let effects = || (hub.rig.workers.calls(), hub.rig.world.records_from("functionOutput").len());
        let before = effects();
        let key = DeviceKey::device(&hub.valve);
        hub.rig.world.hub.apply_to(
            &key,
            Op::PurgeCommands(fleetline_devices::PurgeCommands { key: key.clone(), sequence: None }),
        );
        hub.until_no_letters().await;
        assert_eq!((hub.queued(), effects()), (texts(50..55), before));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_command_overtakes_a_waiting_command() {
    for (cardinality, partition) in [("one", 0), ("one", 1), ("many", 0), ("many", 1)] {
        let hub = Hub::new(partition);
        let world = &hub.rig.world;
        world.create_device(&hub.valve);
        hub.send(0..70);
        hub.deploy(cardinality).await;
        hub.rig.until_processed(GROUP, 2).await;
        // The next run finds room in the queue, a new record, and a resend of the newest waiting command.
        hub.rig.services[0].set_enabled("app", "f", false).await.unwrap();
        world.until(|| world.members(GROUP).is_empty()).await;
        let epoch = hub.open_session();
        let mut received: Vec<String> = (0..10).filter_map(|_| hub.take(epoch)).collect();
        let end = hub.send(70..71);
        let (target, newest) =
            (format!("{LETTERS}/resend"), json!({ "ids": [hub.letters().await[19]["id"]] }));
        assert_eq!(request(hub.delivery.clone(), "POST", &target, &newest).await.0, 200);
        hub.rig.services[0].set_enabled("app", "f", true).await.unwrap();
        world.until(|| hub.has_passed(end)).await;
        hub.resend().await;
        received.extend(hub.receive(epoch, || world.documents(DOCUMENTS).is_empty()).await);
        assert_eq!(
            (received, hub.rig.workers.bodies()),
            (texts(0..71), texts(0..71)),
            "{cardinality} {partition}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_commands_hold_no_later_command() {
    let hub = Hub::new(0);
    let world = &hub.rig.world;
    world.create_device(&hub.valve);
    hub.send(0..55);
    hub.deploy("one").await;
    hub.rig.until_processed(GROUP, 2).await;
    let target = format!("{LETTERS}/delete");
    assert_eq!(request(hub.delivery.clone(), "POST", &target, &json!({ "all": true })).await.0, 200);
    let (epoch, end) = (hub.open_session(), hub.send(55..56));
    let received = hub.receive(epoch, || hub.has_passed(end) && world.documents(DOCUMENTS).is_empty()).await;
    assert_eq!(received, [texts(0..50), texts(55..56)].concat());
}

#[tokio::test(start_paused = true)]
async fn commands_that_fill_the_budget_are_reported_and_end_with_their_lifetime_or_their_device() {
    for outcome in ["expired", "purged"] {
        let recorder = metrics_exporter_prometheus::PrometheusBuilder::new().build_recorder();
        let _recording = metrics::set_default_local_recorder(&recorder);
        let hub = Hub::new(0);
        let (world, key) = (&hub.rig.world, DeviceKey::device(&hub.valve));
        *world.hub.reported_retention.lock() = Some((u64::MAX, 100 << 10));
        world.create_device(&hub.valve);
        let mut end = hub.send(0..50);
        hub.deploy("many").await;
        world.until(|| hub.has_passed(end)).await;
        // The budget has room for at most ten commands.
        while world.documents("fn/w/").is_empty() {
            end = hub.send(0..1);
            tokio::time::sleep(Duration::from_secs(2)).await;
        }
        let waiting = world.documents(DOCUMENTS).len();
        let issue =
            || hub.rig.services[0].health_issues().into_iter().find(|issue| issue.id == "function-waiting");
        world.until(|| issue().is_some()).await;
        let what = issue().unwrap().what;
        assert!(what.contains(&format!("the device {}; connect or delete", hub.valve)), "{what}");

        if outcome == "expired" {
            world.advance(Duration::from_secs(3600));
        } else {
            let deletion = DeleteDevice { key: key.clone(), condition: Condition::any() };
            world.hub.apply_to(&key, Op::DeleteDevice(deletion));
        }
        world.until(|| hub.has_passed(end)).await;
        hub.until_no_letters().await;
        let counted = format!("fleetline_command_outcomes_total{{outcome=\"{outcome}\"}} {waiting}");
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(recorder.handle().render().contains(&counted), "{counted}");
        assert!(issue().is_none());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_progress_of_a_resend_says_that_its_function_is_disabled() {
    let hub = Hub::new(0);
    hub.send(0..1);
    hub.deploy("one").await;
    hub.rig.until_processed(GROUP, 2).await;
    let target = "/hub/routing/endpoints/function:app.f/resend";
    let stopped =
        async || request(hub.delivery.clone(), "GET", target, &Json::Null).await.1["stopped"].clone();
    assert_eq!(stopped().await, false);
    hub.rig.services[0].set_enabled("app", "f", false).await.unwrap();
    hub.rig.world.until(|| hub.rig.world.members(GROUP).is_empty()).await;
    assert_eq!(stopped().await, true);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stuck_device_is_waited_for_once() {
    for partition in [0, 1] {
        let hub = Hub::new(partition);
        let (epoch, world) = (hub.connect(), &hub.rig.world);
        hub.send(0..51);
        hub.send_other();
        hub.deploy("one").await;
        world.until(|| hub.queued().len() == QUEUE_MAX).await;
        world.advance(Duration::from_secs(10));
        hub.rig.until_processed(GROUP, 2).await;
        // A wait for each of these would take longer than a test may run.
        for number in 51..200 {
            hub.send(number..number + 1);
            hub.rig.until_processed(GROUP, 2).await;
        }
        assert_eq!(world.documents(DOCUMENTS).len(), 150);

        let mut received = Vec::from_iter(hub.take(epoch));
        received.extend(hub.receive(epoch, || world.documents(DOCUMENTS).is_empty()).await);
        assert_eq!(received, texts(0..200));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_device_that_has_fallen_far_behind_is_not_waited_for() {
    let hub = Hub::new(0);
    let (epoch, world) = (hub.connect(), &hub.rig.world);
    hub.send(0..50);
    hub.deploy("one").await;
    hub.rig.until_processed(GROUP, 2).await;
    world.advance(Duration::from_secs(120));
    // Each round would wait for the device again, because it has just taken a command.
    for round in 0..150 {
        world.advance(Duration::from_secs(5));
        hub.take(epoch);
        hub.send(50 + round * 2..52 + round * 2);
        hub.send_other();
        hub.rig.until_processed(GROUP, 2).await;
    }
    world.until(|| hub.queued().len() == QUEUE_MAX).await;
    assert!(world.documents(DOCUMENTS).len() >= 150);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_device_that_is_always_too_slow_delays_its_partition_only_so_far() {
    let hub = Hub::new(0);
    let (epoch, world) = (hub.connect(), &hub.rig.world);
    hub.send(0..54);
    hub.deploy("one").await;
    // The valve takes one of every four commands, and none of them stays in its queue for two minutes.
    let mut rounds = 0;
    while world.documents(DOCUMENTS).is_empty() {
        assert!(rounds < 500, "the partition still waits");
        world.until(|| hub.queued().len() == QUEUE_MAX).await;
        // Only the time after the function has begun its next wait counts. A slow machine gets more time with each round.
        tokio::time::sleep(Duration::from_millis(5 + rounds / 4)).await;
        world.advance(Duration::from_secs(2));
        hub.take(epoch);
        hub.send(0..4);
        hub.send_other();
        rounds += 1;
    }
    assert!(rounds >= 60, "{rounds}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_twin_patch_for_an_unknown_device_is_kept_until_the_device_exists() {
    for partition in [0, 1] {
        let hub = Hub::new(partition);
        hub.answer_with("twins", json!({ "deviceId": hub.valve, "tags": { "open": true } }));
        let end = hub.send(0..1);
        hub.deploy("one").await;
        let world = &hub.rig.world;
        world.until(|| hub.has_passed(end) && world.documents(DOCUMENTS).len() == 1).await;
        assert_eq!(hub.letters().await[0]["message"]["body"]["tags"], json!({ "open": true }));
        hub.resend().await;
        while !hub.letters().await[0]["nextAttemptTime"].is_null() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        world.create_device(&hub.valve);
        hub.resend().await;
        hub.until_no_letters().await;
        assert_eq!((world.twin(&hub.valve).1, hub.rig.workers.calls()), (json!({ "open": true }), 1));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_record_is_kept_if_its_output_cannot_be() {
    // A large output doesn't fit into a dead letter.
    let body = "x".repeat(60_000);
    let hub = Hub::new(0);
    hub.answer_with("commands", json!({ "deviceId": hub.valve, "body": body }));
    hub.send(7..8);
    hub.deploy("one").await;
    hub.rig.until_processed(GROUP, 2).await;
    hub.resend().await;
    while !hub.letters().await[0]["nextAttemptTime"].is_null() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let letters = hub.letters().await;
    assert_eq!((letters.len(), &letters[0]["message"]["body"]), (1, &json!(7)));
    assert!(letters[0]["reason"].as_str().unwrap().contains("is not registered"), "{letters:?}");
    hub.rig.world.create_device(&hub.valve);
    hub.resend().await;
    hub.until_no_letters().await;
    assert_eq!((hub.queued(), hub.rig.workers.calls()), (vec![body], 3));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_finished_command_does_not_wait_for_the_retries_of_a_later_record() {
    let hub = Hub::new(0);
    hub.rig.world.create_device(&hub.valve);
    let end = hub.send(0..2);
    hub.rig.world.send(&hub.rig.world.device_in(0, 2), "\"bad\"");
    hub.deploy_with(stream_trigger("one"), json!({ "max": 1_000_000_000 })).await;
    hub.rig.world.until(|| hub.has_passed(end)).await;
    assert_eq!((hub.queued(), hub.rig.world.documents(DOCUMENTS).len()), (texts(0..2), 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_http_caller_waits_for_a_device_or_gets_an_error() {
    let hub = Hub::new(0);
    let commands =
        texts(0..90).into_iter().map(|body| json!({ "deviceId": hub.valve, "body": body })).collect();
    hub.answer_with("commands", commands);
    hub.deploy_with(json!({ "type": "httpTrigger", "name": "r", "authLevel": "anonymous" }), Json::Null)
        .await;
    let call = || {
        let mount = hub.rig.services[0].http.clone();
        tokio::spawn(async move { request(mount, "GET", "/apps/app/api/f", &Json::Null).await.0 })
    };
    status_with(&hub.rig, "name", "f").await;
    assert_eq!(call().await.unwrap(), 424);
    status_with(&hub.rig, "lastError", &format!("the command for {}", hub.valve)).await;
    status_with(&hub.rig, "lastError", "is not registered").await;

    let (epoch, response) = (hub.connect(), call());
    assert_eq!(hub.receive(epoch, || response.is_finished()).await, texts(0..90));
    assert!(response.await.unwrap() < 300);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_rejected_output_of_a_timer_is_reported_and_not_retried() {
    let hub = Hub::new(0);
    hub.answer_with("commands", json!({ "deviceId": hub.valve, "body": "tick" }));
    let timer =
        json!({ "type": "timerTrigger", "name": "t", "schedule": "0 0 0 1 1 *", "runOnStartup": true });
    hub.deploy_with(timer, json!({ "max": 3 })).await;
    status_with(&hub.rig, "lastError", "is not registered").await;
    let is_done = |partition| {
        let row = hub.rig.world.hub.devices(PartitionId(partition)).document("fn/t/app/f").unwrap();
        row.is_some_and(|row| serde_json::from_slice::<Json>(&row.value).unwrap()["done"] == true)
    };
    hub.rig.world.until(|| (0..2).any(is_done)).await;
    assert_eq!(hub.rig.workers.calls(), 1);
    let lost = losses::unacknowledged(&*hub.rig.services[0].core.devices).await.unwrap();
    assert_eq!(Vec::from_iter(lost), [("function:app/f".to_owned(), 1)]);
}

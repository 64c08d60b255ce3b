//! Functions that read and write named streams.

use std::collections::BTreeMap;

use bytes::Bytes;
use fleetline_devices::{EventRow, Property};
use fleetline_hub::named_streams::{self, NamedStream, StreamRetention};
use fleetline_hub::stream::Hub;
use fleetline_types::MemberId;
use fleetline_worker::{Invocation, Value};
use serde_json::{Value as Json, json};

use super::external::status_with;
use super::fakes::{Rig, bodies, classic, handler, outputs, throws};

/// Each function passes its record on with its own name in front, and fails for the record `bad`.
fn rig() -> Rig {
    let forward = handler(|function, invocation| match bodies(&invocation.inputs[0].1).remove(0) {
        body if body.contains("bad") => throws("can't be"),
        body => outputs(&[("out", json!(format!("{function}:{body}")))]),
    });
    Rig::new(1, 2, forward)
}

fn function(name: &str, from: &str, to: &str) -> Json {
    json!({ "name": name, "bindings": [
        { "type": "eventHubTrigger", "direction": "in", "name": "e", "eventHubName": from, "dataType": "string" },
        { "type": "eventHub", "direction": "out", "name": "out", "eventHubName": to },
    ] })
}

async fn create(rig: &Rig, name: &str, partitions: u32) -> NamedStream {
    named_streams::create(rig.world.node(1).as_ref(), name, partitions, StreamRetention::default())
        .await
        .unwrap()
}

fn send(rig: &Rig, stream: &NamedStream, index: u32, body: &'static str) {
    let event = EventRow { body: Bytes::from_static(body.as_bytes()), ..EventRow::default() };
    rig.world.hub.store_records(stream.partition(index).unwrap(), &[event]);
}

fn stored(rig: &Rig, stream: &NamedStream) -> Vec<String> {
    let records = stream.partition_ids().flat_map(|partition| rig.world.hub.records_in(partition));
    records.map(|record| String::from_utf8_lossy(&record.body).into_owned()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_function_moves_records_between_streams_and_keeps_a_bad_record() {
    let rig = rig();
    let (input, output) = (create(&rig, "input", 3).await, create(&rig, "Output", 1).await);
    rig.world.send("pump", "telemetry");
    ["one", "bad", "two"].into_iter().for_each(|body| send(&rig, &input, 2, body));
    let mut forward = function("f", "INPUT", "output");
    forward["retry"] = json!({ "max": 0 });
    rig.deploy("app", json!([forward])).await;
    rig.world.until(|| stored(&rig, &output).len() >= 2).await;
    assert_eq!(stored(&rig, &output), ["f:one", "f:two"]);
    assert_eq!(stored(&rig, &input), ["one", "bad", "two"]);
    let letters = super::dead_letters::letters(&rig).await;
    assert_eq!((letters.len(), &letters[0]["reason"]), (1, &json!("can't be")));

    // The function follows the name to a stream that is created again.
    named_streams::delete(rig.world.node(1).as_ref(), "input").await.unwrap();
    let input = create(&rig, "input", 1).await;
    send(&rig, &input, 0, "three");
    rig.world.until(|| stored(&rig, &output).contains(&"f:three".to_owned())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_stream_does_not_replace_a_private_step() {
    let rig = rig();
    let output = create(&rig, "output", 1).await;
    let marker = json!({ "name": "marker", "bindings": [{ "type": "httpTrigger", "name": "r" }] });
    rig.deploy("app", json!([marker, function("f", "hub", "step"), function("g", "step", "output")])).await;
    let step = create(&rig, "step", 1).await;
    let settings = BTreeMap::from([("AzureWebJobs.marker.Disabled".to_owned(), "true".to_owned())]);
    rig.services[0].set_settings("app", settings).await.unwrap();
    // The marker shows that the app runs with its new settings.
    while !rig.services[0]
        .status("app")
        .await
        .is_ok_and(|status| status["functions"][0]["state"] == "disabled")
    {
        tokio::task::yield_now().await;
    }
    rig.world.send("pump", "x");
    rig.world.until(|| !stored(&rig, &output).is_empty()).await;
    assert_eq!(stored(&rig, &output)[0], "g:f:x");
    assert!(stored(&rig, &step).is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_stream_is_reported_and_its_successor_is_read_from_the_start() {
    let rig = rig();
    let (input, output) = (create(&rig, "input", 1).await, create(&rig, "output", 1).await);
    let host = json!({ "extensions": { "eventHubs": { "initialOffsetOptions": { "type": "fromEnd" } } } });
    rig.deploy_with("app", json!([function("f", "input", "output")]), host).await;
    let partition = input.partition(0).unwrap();
    rig.world.until(|| rig.world.checkpoint(partition.0, "$fn-app-f").is_some()).await;
    named_streams::delete(rig.world.node(1).as_ref(), "input").await.unwrap();
    status_with(&rig, "lastError", "doesn't exist").await;
    let input = create(&rig, "input", 1).await;
    send(&rig, &input, 0, "first");
    rig.world.until(|| !stored(&rig, &output).is_empty()).await;
    assert_eq!(stored(&rig, &output)[0], "f:first");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_was_created_again_while_the_function_was_stopped_is_read_from_the_start() {
    let rig = rig();
    let (input, output) = (create(&rig, "input", 1).await, create(&rig, "output", 1).await);
    send(&rig, &input, 0, "before the deployment");
    let host = json!({ "extensions": { "eventHubs": { "initialOffsetOptions": { "type": "fromEnd" } } } });
    rig.deploy_with("app", json!([function("f", "input", "output")]), host).await;
    let partition = input.partition(0).unwrap();
    rig.world.until(|| rig.world.checkpoint(partition.0, "$fn-app-f").is_some()).await;
    let disabled = BTreeMap::from([("AzureWebJobs.f.Disabled".to_owned(), "true".to_owned())]);
    rig.services[0].set_settings("app", disabled).await.unwrap();
    status_with(&rig, "state", "disabled").await;

    named_streams::delete(rig.world.node(1).as_ref(), "input").await.unwrap();
    let input = create(&rig, "input", 1).await;
    send(&rig, &input, 0, "first");
    rig.services[0].set_settings("app", BTreeMap::new()).await.unwrap();
    let partition = input.partition(0).unwrap();
    rig.world.until(|| rig.world.checkpoint(partition.0, "$fn-app-f") == Some(1)).await;
    assert_eq!(stored(&rig, &output).first().map(String::as_str), Some("f:first"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partition_without_room_for_the_group_is_reported() {
    let rig = rig();
    let input = create(&rig, "input", 1).await;
    create(&rig, "output", 1).await;
    let (node, partition) = (rig.world.node(1), input.partition(0).unwrap());
    for number in 0..1000 {
        Hub::claim(node.as_ref(), partition, &format!("$other-{number}"), MemberId(1), 1).await.unwrap();
    }
    rig.deploy("app", json!([function("f", "input", "output")])).await;
    status_with(&rig, "lastError", "consumer groups").await;
}

fn service_bus(mut trigger: Json) -> Json {
    trigger["type"] = json!("serviceBusTrigger");
    trigger["name"] = json!("m");
    json!([{ "name": "f", "bindings": [trigger] }])
}

fn metadata(invocation: &Invocation, name: &str) -> Json {
    match invocation.metadata.iter().find(|(found, _)| found == name) {
        Some((_, Value::Json(text))) => serde_json::from_slice(text).unwrap(),
        _ => Json::Null,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_bus_trigger_reads_the_stream_of_its_queue_and_delivers_a_message_again() {
    let fails_once = |_: &str, call: &Invocation| {
        if metadata(call, "DeliveryCount") == 1 { throws("not yet") } else { outputs(&[]) }
    };
    let rig = Rig::new(1, 1, handler(fails_once));
    let partition = create(&rig, "orders", 1).await.partition(0).unwrap();
    let properties = vec![Property { name: "kind".into(), value: "rush".into() }];
    rig.world
        .hub
        .store_records(partition, &[EventRow { body: "one".into(), properties, ..EventRow::default() }]);
    rig.world.send("pump", "telemetry");
    let host = json!({ "extensions": { "eventHubs": { "initialOffsetOptions": { "type": "fromEnd" } } } });
    rig.deploy_with("app", service_bus(json!({ "queueName": "Orders" })), host).await;
    rig.world.until(|| rig.world.checkpoint(partition.0, "$fn-app-f") == Some(1)).await;
    assert_eq!(rig.workers.bodies(), ["one", "one"]);
    let (_, _, last) = rig.workers.seen.lock()[1].clone();
    assert_eq!((metadata(&last, "DeliveryCount"), metadata(&last, "SequenceNumber")), (json!(2), json!(0)));
    assert_eq!(metadata(&last, "UserProperties")["kind"], "rush");
    assert!(
        metadata(&last, "MessageId").is_string() && last.metadata.iter().all(|(name, _)| name != "SessionId")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_bus_trigger_needs_a_deployment_after_the_upgrade_and_a_stream_that_a_setting_can_name() {
    let rig = Rig::new(1, 1, handler(|_, _| outputs(&[])));
    let stream = create(&rig, "imported", 1).await;
    ["one", "two"].into_iter().for_each(|body| send(&rig, &stream, 0, body));
    let functions =
        service_bus(json!({ "topicName": "alarms", "subscriptionName": "all", "isBatched": true }));
    rig.store_old("app", &functions, classic(), &[]).await;
    status_with(&rig, "lastError", "deploy it again").await;
    rig.deploy("app", functions).await;
    status_with(&rig, "lastError", "\"alarms\", which doesn't exist").await;
    let settings = BTreeMap::from([("AzureWebJobs.f.Stream".to_owned(), "imported".to_owned())]);
    rig.services[0].set_settings("app", settings).await.unwrap();
    rig.world.until(|| rig.workers.bodies().len() >= 2).await;
    assert_eq!(rig.workers.bodies(), ["one", "two"]);
    let (_, _, first) = rig.workers.seen.lock()[0].clone();
    assert_eq!(metadata(&first, "DeliveryCountArray")[0], 1);
    assert!(metadata(&first, "UserPropertiesArray").is_array());
}

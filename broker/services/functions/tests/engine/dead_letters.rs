//! Failed records as dead letters, through the REST API of the delivery service.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use fleetline_delivery::{Delivery, DeliveryOptions};
use fleetline_devices::{EventRow, Property, SystemPropertyRow, endpoints};
use fleetline_functions::Functions;
use fleetline_hub::http::mount::{HttpMount, PeerInfo};
use fleetline_iothub::bag::SystemProperty;
use fleetline_iothub::sas::{SasKey, generate_token};
use fleetline_types::{MemberId, PartitionId};
use fleetline_worker::{Invocation, Value};
use futures::FutureExt;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde_json::{Value as Json, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::external::status_with;
use super::fakes::{Handler, Rig, bodies, handler, options, outputs, throws};
use super::world::{HOST, KEY};

const GROUP: &str = "$fn-app-f";
const LETTERS: &str = "/routing/endpoints/function:app.f/dead-letters";
const DOCUMENTS: &str = "route/parked/function:app.f/";

/// Sends a request as `iothubowner`, and returns the status and the body. The request may discard data.
pub async fn request(mount: Arc<dyn HttpMount>, method: &str, target: &str, body: &Json) -> (u16, Json) {
    request_with(mount, method, target, "fleetline-confirm: discard\r\n", body).await
}

/// Like [`request`], with these header lines in place of the confirmation.
pub async fn request_with(
    mount: Arc<dyn HttpMount>,
    method: &str,
    target: &str,
    headers: &str,
    body: &Json,
) -> (u16, Json) {
    let address = "127.0.0.1:1".parse().unwrap();
    let peer = PeerInfo { address, certificate: None, chained: Arc::new(|_| false) };
    let answer = move |request| mount.clone().answer(request, peer.clone()).map(Ok::<_, Infallible>);
    let token = generate_token(HOST, &SasKey::from_base64(KEY).unwrap(), 9_999_999_999, Some("iothubowner"));
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let length = body.len();
    let request = format!(
        "{method} {target} HTTP/1.0\r\n{headers}authorization: {token}\r\ncontent-length: {length}\r\n\r\n{body}"
    );
    let (mut client, server) = tokio::io::duplex(1 << 20);
    client.write_all(request.as_bytes()).await.unwrap();
    http1::Builder::new().serve_connection(TokioIo::new(server), service_fn(answer)).await.unwrap();
    let mut text = String::new();
    client.read_to_string(&mut text).await.unwrap();
    let (head, body) = text.split_once("\r\n\r\n").unwrap();
    (head[9..12].parse().unwrap(), serde_json::from_str(body).unwrap_or(Json::Null))
}

/// Sends a request about the dead letters of the function `app.f`.
pub async fn call(rig: &Rig, method: &str, rest: &str, body: Json) -> Json {
    let delivery = Delivery::new(rig.world.node(1), DeliveryOptions::default());
    delivery.add_owners(rig.services[0].dead_letter_owners());
    let (status, answer) = request(delivery, method, &format!("{LETTERS}{rest}"), &body).await;
    assert!(status < 300, "{answer}");
    answer
}

/// The dead letters of the function `app.f`.
pub async fn letters(rig: &Rig) -> Vec<Json> {
    call(rig, "GET", "", Json::Null).await["items"].as_array().unwrap().clone()
}

/// A hub whose function throws for every record except `0`.
struct Hub {
    rig: Rig,
    delivery: Arc<Delivery>,
}

impl Hub {
    fn new(kind: &'static str) -> Hub {
        let broken =
            handler(
                |_, call| if bodies(&call.inputs[0].1) == ["0"] { outputs(&[]) } else { throws("broken") },
            );
        let rig = Rig::with(1, 1, kind, broken, |options| options);
        rig.world.create_device("d");
        let delivery = Delivery::new(rig.world.node(1), DeliveryOptions::default());
        delivery.add_owners(rig.services[0].dead_letter_owners());
        Hub { rig, delivery }
    }

    /// Another device's record shows that the function works.
    async fn deploy(&self, cardinality: &str) {
        self.rig.world.send("other", "0");
        let functions = json!([{ "name": "f", "bindings": [
            { "type": "eventHubTrigger", "direction": "in", "name": "e", "cardinality": cardinality },
            { "type": "command", "direction": "out", "name": "commands" },
        ] }]);
        self.rig.deploy("app", functions).await;
    }

    fn repair(&self, handler: Handler) {
        *self.rig.workers.handler.lock() = handler;
    }

    async fn call(&self, method: &str, target: &str, body: Json) -> Json {
        let (status, answer) = request(self.delivery.clone(), method, target, &body).await;
        assert_eq!(status, 200, "{answer}");
        answer
    }

    /// Waits until the status of routing counts this many dead letters, and no resent ones.
    async fn until_counted(&self, letters: u64) -> Json {
        loop {
            let status = self.call("GET", "/routing/status", Json::Null).await;
            let entry = &status["endpoints"][0];
            if entry["deadLetters"].as_u64().unwrap_or(0) == letters
                && entry["retrying"].as_u64().unwrap_or(0) == 0
            {
                return status;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    async fn until_stored(&self, letters: usize) {
        self.rig.world.until(|| self.rig.world.documents(DOCUMENTS).len() == letters).await;
    }

    fn commands(&self) -> Vec<String> {
        let rows = self.rig.world.commands("d");
        rows.iter().map(|row| String::from_utf8_lossy(&row.body).into_owned()).collect()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_batch_is_listed_and_its_records_are_resent_one_by_one() {
    let hub = Hub::new("fake");
    for body in ["1", "2", "3"] {
        let property = |name: &str, value: &str| Property { name: name.into(), value: value.into() };
        let id = SystemProperty::ConnectionAuthMethod.number().into();
        hub.rig.world.send_event(&EventRow {
            device: "d".into(),
            body: body.into(),
            endpoints: endpoints::TELEMETRY,
            system: vec![SystemPropertyRow { id, value: "s".into() }],
            properties: vec![property("unit", "bar")],
            ..EventRow::default()
        });
    }
    let end = hub.rig.world.end(0) + 1;
    hub.deploy("many").await;
    hub.rig.until_processed(GROUP, 1).await;
    let status = hub.until_counted(3).await;
    let entry = &status["endpoints"][0];
    assert_eq!((&entry["name"], &entry["lastError"]), (&json!("function:app.f"), &Json::Null));
    let first = hub.call("GET", LETTERS, Json::Null).await["items"][0].clone();
    assert_eq!(
        (&first["reason"], &first["message"]["properties"]["unit"]),
        (&json!("broken"), &json!("bar"))
    );

    hub.repair(handler(|_, invocation| match &*bodies(&invocation.inputs[0].1).join("+") {
        "2" => throws("still broken"),
        body => outputs(&[("commands", json!({ "deviceId": "d", "body": body }))]),
    }));
    assert_eq!(hub.call("POST", &format!("{LETTERS}/resend"), json!({ "all": true })).await["count"], 3);
    hub.until_stored(1).await;
    assert_eq!(hub.commands(), ["1", "3"]);
    let (_, _, last) = hub.rig.workers.seen.lock().last().cloned().unwrap();
    let metadata: BTreeMap<String, Value> = last.metadata.into_iter().collect();
    let Value::Json(properties) = &metadata["PropertiesArray"] else { panic!("{metadata:?}") };
    assert_eq!(serde_json::from_slice::<Json>(properties).unwrap()[0]["unit"], "bar");
    let left = hub.call("GET", LETTERS, Json::Null).await["items"][0].clone();
    assert_eq!((&left["reason"], &left["nextAttemptTime"]), (&json!("still broken"), &Json::Null));
    assert_eq!(hub.rig.world.end(0), end, "the stream gets no copies");

    hub.call("POST", &format!("{LETTERS}/delete"), json!({ "ids": [left["id"]] })).await;
    assert_eq!(hub.until_counted(0).await["endpoints"], json!([]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resent_record_changes_the_keyed_state() {
    let hub = Hub::new("wasm");
    ["1", "2"].into_iter().for_each(|body| hub.rig.world.send("d", body));
    hub.deploy("one").await;
    hub.rig.until_processed(GROUP, 1).await;
    hub.until_counted(2).await;
    hub.repair(handler(|_, invocation| {
        let Some((_, Value::Json(state))) = invocation.inputs.last() else { panic!("{invocation:?}") };
        let state: Json = serde_json::from_slice(state).unwrap();
        let mut all = BASE64.decode(state["all"].as_str().unwrap_or_default()).unwrap();
        all.extend(bodies(&invocation.inputs[0].1).remove(0).into_bytes());
        outputs(&[("$state", json!({ "all": BASE64.encode(all) }))])
    }));
    hub.call("POST", &format!("{LETTERS}/resend"), json!({ "all": true })).await;
    hub.until_stored(0).await;
    hub.rig.world.send("d", "3");
    hub.rig.until_processed(GROUP, 1).await;
    assert_eq!(hub.rig.world.document("fn/s/app/f/0/all", 0), b"123");
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_outlast_their_function_and_go_with_their_app() {
    let hub = Hub::new("fake");
    hub.rig.world.send("d", "1");
    hub.deploy("one").await;
    hub.rig.until_processed(GROUP, 1).await;
    // These replace all stored versions, so the function's checkpoint is deleted.
    for _ in 0..5 {
        let other = json!([{ "name": "g", "bindings": [{ "type": "httpTrigger", "name": "r" }] }]);
        hub.rig.deploy("app", other).await;
    }
    status_with(&hub.rig, "name", "g").await;
    hub.rig.world.until(|| hub.rig.world.checkpoint(0, GROUP).is_none()).await;
    assert_eq!(hub.call("GET", LETTERS, Json::Null).await["items"][0]["reason"], "broken");
    hub.until_counted(1).await;

    // The cleanup has passed the function's document when it deletes that of a later name.
    let leftover = "route/parked/function:gone.f/00000000000000000000-0000000";
    hub.rig.world.put_document(leftover, b"{}");
    let cleanup = tokio::spawn(fleetline_runtime::Service::run(hub.delivery.clone()));
    hub.rig.world.until(|| hub.rig.world.documents(leftover).is_empty()).await;
    cleanup.abort();
    assert_eq!(hub.rig.world.documents(DOCUMENTS).len(), 1);

    hub.rig.services[0].delete("app").await.unwrap();
    assert!(hub.rig.world.documents(DOCUMENTS).is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_dead_letters_of_a_disabled_function_are_counted_and_wait_for_it() {
    let hub = Hub::new("fake");
    hub.rig.world.send("d", "1");
    hub.deploy("one").await;
    hub.rig.until_processed(GROUP, 1).await;
    hub.rig.services[0].set_enabled("app", "f", false).await.unwrap();
    // The request returns when the function's run has ended.
    let (mount, target) = (hub.rig.services[0].clone(), "/hub/functions/app/f/checkpoints");
    let mount = fleetline_runtime::Service::http_routes(mount).unwrap();
    assert_eq!(request(mount, "PATCH", target, &json!({ "to": "latest" })).await.0, 200);
    hub.until_counted(1).await;

    hub.repair(handler(|_, _| outputs(&[])));
    hub.call("POST", &format!("{LETTERS}/resend"), json!({ "all": true })).await;
    hub.rig.services[0].set_enabled("app", "f", true).await.unwrap();
    hub.until_stored(0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_node_keeps_the_dead_letters_of_its_local_app() {
    let hub = Hub::new("fake");
    let (world, scratch, folder) =
        (&hub.rig.world, tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let start =
        || Functions::new(world.node(1), hub.rig.realtime.clone(), Vec::new(), options(scratch.path()));
    // Without a worker, the first line is the error of loading the app.
    let (sender, mut lines) = tokio::sync::mpsc::unbounded_channel();
    let print = Arc::new(move |_: &fleetline_functions::KeptLine| sender.send(()).unwrap_or_default());
    let running = tokio::spawn(start().run_local("app", folder.path().to_owned(), Default::default(), print));
    lines.recv().await.unwrap();
    running.abort();

    let leftover = "route/parked/function:gone.f/00000000000000000000-0000000";
    world.put_document(&format!("{DOCUMENTS}00000000000000000000-0000000"), b"{}");
    world.put_document(leftover, b"{}");
    let delivery = Delivery::new(world.node(1), DeliveryOptions::default());
    delivery.add_owners(start().dead_letter_owners());
    let cleanup = tokio::spawn(fleetline_runtime::Service::run(delivery));
    world.until(|| world.documents(leftover).is_empty()).await;
    cleanup.abort();
    assert_eq!(world.documents(DOCUMENTS).len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_run_that_has_lost_its_partition_stores_no_dead_letter() {
    let hub = Hub::new("fake");
    let (world, partition) = (&hub.rig.world, PartitionId(0));
    let node = world.node(1);
    hub.repair(Arc::new(move |_: u64, _: String, call: Invocation| {
        let node = node.clone();
        let losing = async move {
            if bodies(&call.inputs[0].1) == ["0"] {
                return outputs(&[]);
            }
            fleetline_hub::stream::Hub::claim(node.as_ref(), partition, GROUP, MemberId(77), 1000)
                .await
                .unwrap();
            throws("broken")
        };
        losing.boxed()
    }));
    world.send("d", "1");
    hub.deploy("one").await;
    // The record, the witness, and the seven attempts that confirm the failure.
    world.until(|| hub.rig.workers.calls() >= 9).await;
    hub.rig.services[0].set_enabled("app", "f", false).await.unwrap();
    world.until(|| world.members(GROUP).is_empty()).await;
    assert!(world.documents(DOCUMENTS).is_empty());
}

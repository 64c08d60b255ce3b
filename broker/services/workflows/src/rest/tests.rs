//! Requests to signed URLs: revoked keys, repeated events, and approvals without an engine.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use fleetline_functions::{
    ConnectionInfo, Destination, Functions, FunctionsOptions, GroupAction, RealtimeError, RealtimeOut,
};
use fleetline_hub::cluster::Cluster;
use fleetline_hub::http::mount::{HttpMount, PeerInfo};
use fleetline_hub::memory::{MemoryHub, MemoryOptions};
use futures::FutureExt;
use http::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde_json::{Value as Json, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

use super::api::Api;
use crate::apps::tests::deploy;
use crate::apps::{App, Apps, Edit, KeyType};
use crate::calls::Connectors;
use crate::durable::Durable;
use crate::engine::{Engine, Handle};

struct NoRealtime;

fn refused<T>() -> Result<T, RealtimeError> {
    Err(RealtimeError::Refused("these tests run no function".to_owned()))
}

#[async_trait]
impl RealtimeOut for NoRealtime {
    async fn send(
        &self,
        _hub: &str,
        _destination: Destination,
        _target: &str,
        _arguments: Bytes,
    ) -> Result<(), RealtimeError> {
        refused()
    }

    async fn group(&self, _hub: &str, _action: GroupAction) -> Result<(), RealtimeError> {
        refused()
    }

    fn negotiate(
        &self,
        _hub: &str,
        _user: Option<&str>,
        _claims: &[(String, String)],
        _ttl: Duration,
    ) -> Result<ConnectionInfo, RealtimeError> {
        refused()
    }

    fn negotiate_until(
        &self,
        _hub: &str,
        _user: Option<&str>,
        _claims: &[(String, String)],
        _ttl: Duration,
        _close_at_secs: u64,
    ) -> Result<ConnectionInfo, RealtimeError> {
        refused()
    }
}

/// The API of a node without an engine, and its app. Signed URLs have no origin.
async fn start() -> (Arc<Api>, Arc<App>) {
    start_in(&MemoryHub::new(MemoryOptions::default()), json!({ "type": "Request" })).await
}

async fn start_in(hub: &Arc<MemoryHub>, trigger: Json) -> (Arc<Api>, Arc<App>) {
    let node: Arc<dyn Cluster> = hub.node(1);
    let apps = Apps::new(node.clone(), Box::new(|_| String::new()));
    let running = apps.clone();
    tokio::spawn(async move { running.run().await });
    let definition = json!({ "triggers": { "manual": trigger }, "actions": {} }).to_string();
    let app = deploy(&apps, "plant", &[("order", &definition)]).await;
    let options = FunctionsOptions::new("unused");
    let functions = Functions::new(node.clone(), Arc::new(NoRealtime), Vec::new(), options);
    (Arc::new(Api::new(node.clone(), apps, Handle::new(node), functions)), app)
}

fn connect(api: &Arc<Api>) -> DuplexStream {
    let peer = PeerInfo { address: PeerInfo::IN_PROCESS, certificate: None, chained: Arc::new(|_| false) };
    let mount: Arc<dyn HttpMount> = api.clone();
    let answer = move |request: Request<Incoming>| {
        mount.clone().answer(request, peer.clone()).map(Ok::<_, Infallible>)
    };
    let (client, server) = tokio::io::duplex(64 << 10);
    tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(server), service_fn(answer)));
    client
}

/// Sends a request's head, replaces a key when the node asks for the body, and returns the status.
async fn send_late(api: &Arc<Api>, url: &str, headers: &str, body: &str, replaced: KeyType) -> u16 {
    let mut client = connect(api);
    let head = format!(
        "POST {url} HTTP/1.1\r\nhost: hub\r\n{headers}\r\nexpect: 100-continue\r\ncontent-length: {}\r\n\r\n",
        body.len()
    );
    client.write_all(head.as_bytes()).await.unwrap();
    let mut interim = [0; 25];
    client.read_exact(&mut interim).await.unwrap();
    assert_eq!(&interim, b"HTTP/1.1 100 Continue\r\n\r\n");

    let mut edit = Edit::existing(&api.apps, "plant").await.unwrap();
    match replaced {
        KeyType::Primary => edit.manifest.keys.primary.clear(),
        KeyType::Secondary => edit.manifest.keys.secondary.clear(),
    }
    edit.save().await.unwrap();

    client.write_all(body.as_bytes()).await.unwrap();
    let mut line = [0; 12];
    client.read_exact(&mut line).await.unwrap();
    String::from_utf8_lossy(&line[9..]).parse().unwrap()
}

/// Event Grid's validation of a trigger starts no run, so it needs no engine.
#[tokio::test]
async fn a_late_body_of_a_trigger_is_refused_if_its_key_was_replaced() {
    let (api, app) = start().await;
    let url = app.urls.trigger("order", "manual");
    let headers = "content-type: application/json\r\naeg-event-type: SubscriptionValidation";
    let body = r#"[{"data":{"validationCode":"c"}}]"#;
    assert_eq!(send_late(&api, &url, headers, body, KeyType::Secondary).await, 200);
    assert_eq!(send_late(&api, &url, headers, body, KeyType::Primary).await, 401);
}

/// Together with its headers, the body exceeds the limit that is checked just before the engine gets the callback.
#[tokio::test]
async fn a_late_body_of_a_callback_is_refused_if_its_key_was_replaced() {
    let (api, app) = start().await;
    let url = app.urls.callback("order", &"0".repeat(36), "1");
    let (headers, body) = ("content-type: text/plain", "x".repeat((1 << 20) - 1));
    assert_eq!(send_late(&api, &url, headers, &body, KeyType::Secondary).await, 413);
    assert_eq!(send_late(&api, &url, headers, &body, KeyType::Primary).await, 401);
}

/// Returns the response with its head.
async fn post(api: &Arc<Api>, url: &str, headers: &str, body: &str) -> String {
    let mut client = connect(api);
    let head =
        format!("POST {url} HTTP/1.1\r\nhost: hub\r\nconnection: close\r\ncontent-type: application/json");
    let request = format!("{head}\r\n{headers}content-length: {}\r\n\r\n{body}", body.len());
    client.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    client.read_to_string(&mut response).await.unwrap();
    response
}

#[tokio::test(start_paused = true)]
async fn an_approver_gets_a_page_while_no_engine_answers() {
    let (api, app) = start().await;
    let url = app.urls.callback("order", &"0".repeat(36), "1");
    let page = post(&api, &url.replace('?', "?approval=Approve&"), "", "").await;
    assert!(page.starts_with("HTTP/1.1 5") && page.contains("text/html"), "{page}");
    assert!(page.contains("<button>Send again</button>"), "{page}");
    assert!(post(&api, &url, "", "").await.contains("application/json"));
}

/// A node with an engine.
struct Receiver {
    api: Arc<Api>,
    url: String,
}

impl Receiver {
    async fn new(split_on: Option<&str>) -> Receiver {
        let hub = MemoryHub::new(MemoryOptions { partitions: 4, ..MemoryOptions::default() });
        let trigger =
            split_on.map_or(json!({ "type": "Request" }), |on| json!({ "type": "Request", "splitOn": on }));
        let (api, app) = start_in(&hub, trigger).await;
        let connectors = Arc::new(Connectors::new(api.cluster.clone(), api.functions.clone()));
        let durable = Durable::new(api.cluster.clone(), api.functions.clone());
        let engine = Engine::new(api.cluster.clone(), api.apps.clone(), connectors, durable, 1);
        tokio::spawn(async move { engine.run().await });
        Receiver { api, url: app.urls.trigger("order", "manual") }
    }

    /// Returns the numbers of all runs and of all repeats.
    async fn deliver(&self, headers: &str, body: &str) -> (u64, u64) {
        let response = post(&self.api, &self.url, headers, body).await;
        assert!(response.starts_with("HTTP/1.1 202"), "{response}");
        let status = &self.api.runs.status().await.workflows["plant/order"];
        (status.live + status.ended, status.repeats)
    }

    async fn notify(&self, body: impl ToString) -> (u64, u64) {
        self.deliver("aeg-event-type: Notification\r\n", &body.to_string()).await
    }

    /// Uses the key that release 0.4.0 gives to an event of [`grid_event`].
    async fn notify_with_id_key(&self, body: impl ToString) -> (u64, u64) {
        self.deliver("idempotency-key: \"/faults\"\"1\"\r\n", &body.to_string()).await
    }
}

fn grid_event(subject: &str, data: Json) -> Json {
    json!({ "id": "1", "topic": "/faults", "eventType": "Fault", "subject": subject, "data": data })
}

#[tokio::test]
async fn an_event_is_a_repeat_only_with_the_same_content() {
    let event = |fields: &str| format!(r#"{{"specversion":"1.0","id":"1","source":"/faults",{fields}}}"#);
    let receiver = Receiver::new(None).await;
    for (fields, expected) in [
        (
            r#""type":"Fault","subject":"a","time":"2026-01-01T00:00:00Z","data":{"x":1,"y":[{"a":"é","b":2}]}"#,
            (1, 0),
        ),
        (
            r#""data": {"y": [{"b": 2.0, "a": "\u00e9"}], "x": 1}, "subject": "a", "type": "Fault", "traceparent": "t""#,
            (1, 1),
        ),
        (r#""type":"Fault","subject":"b","data":{"x":1,"y":[{"a":"é","b":2}]}"#, (2, 1)),
        (r#""type":"Fault","subject":"a","data":{"x":"1","y":[{"a":"é","b":2}]}"#, (3, 1)),
        (r#""type":"Fault","data_base64":"AA==""#, (4, 1)),
        (r#""type":"Fault","data_base64":"AQ==""#, (5, 1)),
        (r#""type":"Fault","data_base64":"AQ==","time":"2026-01-02T00:00:00Z""#, (5, 2)),
        (r#""type":"Repair","data_base64":"AQ==""#, (6, 2)),
    ] {
        assert_eq!(receiver.notify(event(fields)).await, expected, "{fields}");
    }
}

#[tokio::test]
async fn an_event_whose_run_has_an_id_key_is_not_repeated() {
    for split_on in [None, Some("@triggerBody()")] {
        let receiver = Receiver::new(split_on).await;
        let [old, other, new] = [1, 2, 3].map(|code| grid_event("line", json!({ "code": code })));
        assert_eq!(receiver.notify_with_id_key(json!([old])).await, (1, 0));
        assert_eq!(receiver.notify(json!([old, other])).await, (2, 1));
        assert_eq!(receiver.notify(json!([old, other, new, new])).await, (3, 4));
    }
}

#[tokio::test]
async fn a_routed_message_starts_one_run_however_its_batches_are_grouped() {
    let message = |offset: u32| json!({ "id": format!("0-{offset}-0"), "route": "hot", "enqueuedTime": "2026-01-01T00:00:00Z", "systemProperties": {} });
    for split_on in [None, Some("@triggerBody()")] {
        let receiver = Receiver::new(split_on).await;
        for (id, offsets, expected) in [("a", 0..3, (3, 0)), ("b", 2..4, (4, 1)), ("c", 0..4, (4, 5))] {
            let batch: Json = offsets.map(message).collect();
            assert_eq!(
                receiver.deliver(&format!("webhook-id: {id}\r\n"), &batch.to_string()).await,
                expected
            );
        }
    }
    let other_sender = Receiver::new(None).await;
    assert_eq!(other_sender.deliver("webhook-id: a\r\n", r#"[{"id":"1"},{"id":"2"}]"#).await, (1, 0));
}

#[tokio::test]
async fn the_events_of_a_batch_with_one_id_start_one_run_each() {
    let receiver = Receiver::new(Some("@triggerBody()")).await;
    let events = ["a", "b", "c"].map(|subject| grid_event(subject, json!(1)));
    assert_eq!(receiver.notify(json!(events)).await.0, 3);
    assert_eq!(receiver.notify(json!(events)).await.0, 3);
}

#[tokio::test]
async fn an_earlier_run_with_only_a_part_of_its_event_is_not_repeated() {
    let receiver = Receiver::new(Some("@triggerBody()[0].data")).await;
    let event = grid_event("line", json!([{ "id": "1", "topic": "/faults" }]));
    assert_eq!(receiver.notify_with_id_key(json!([event])).await, (1, 0));
    assert_eq!(receiver.notify(json!([event])).await, (1, 1));
}

#[tokio::test(start_paused = true)]
async fn a_change_names_the_waiting_records_that_it_skips() {
    let on = |operation: &str| {
        let provider = json!({ "serviceProviderId": "/serviceProviders/iotHub", "operationId": operation });
        json!({ "type": "ServiceProvider", "inputs": { "serviceProviderConfiguration": provider, "parameters": {} } })
    };
    let hub = MemoryHub::new(MemoryOptions::default());
    let (api, _) = start_in(&hub, on("telemetry")).await;
    let discards_of_triggers = async |triggers: Json| {
        let mut edit = Edit::existing(&api.apps, "plant").await.unwrap();
        let text = json!({ "definition": { "triggers": triggers, "actions": {} } }).to_string();
        let files = vec![fleetline_workflow::project::File { path: "order/workflow.json".to_owned(), text }];
        edit.replace(files, Default::default(), Default::default(), None).await.unwrap();
        super::discards::of_change(&api, &mut edit).await.0
    };
    let discards_of_enabling = async |from_ms: Option<u64>| {
        let mut edit = Edit::existing(&api.apps, "plant").await.unwrap();
        edit.set_enabled("order", true, from_ms).unwrap();
        super::discards::of_change(&api, &mut edit).await.0
    };
    let request = json!({ "manual": { "type": "Request" } });
    assert_eq!(discards_of_triggers(request.clone()).await, [""; 0]);

    let mut edit = Edit::existing(&api.apps, "plant").await.unwrap();
    edit.set_enabled("order", false, None).unwrap();
    edit.save().await.unwrap();
    let mut times = Vec::new();
    for _ in 0..3 {
        hub.advance(60_000);
        times.push(hub.now_ms());
        hub.store_records(fleetline_types::PartitionId(0), &[Default::default()]);
    }
    let all = ["up to 3 waiting messages of the workflow plant/order"];
    assert_eq!(discards_of_triggers(request).await, all);
    assert_eq!(discards_of_triggers(json!({ "manual": on("twinChanged") })).await, all);
    assert_eq!(
        discards_of_triggers(json!({ "renamed": on("telemetry"), "added": on("twinChanged") })).await,
        [""; 0]
    );
    assert_eq!(discards_of_enabling(None).await, [""; 0]);
    assert_eq!(discards_of_enabling(Some(times[0] - 1000)).await, [""; 0]);
    assert_eq!(
        discards_of_enabling(Some(times[2] - 1000)).await,
        ["up to 2 waiting messages of the workflow plant/order"]
    );
    let edit = Edit::existing(&api.apps, "plant").await.unwrap();
    assert_eq!(super::discards::of_deletion(&api, &edit).await.0[0], all[0]);
}

#[test]
fn a_trial_refuses_unknown_fields() {
    let check = |body: Json| super::deployment::check_trial_fields(&body.into());
    assert_eq!(check(json!({ "properties": {}, "name": "w", "input": { "any": 1 }, "mocks": {} })), Ok(()));
    assert!(check(json!({ "properties": {}, "mock": {} })).unwrap_err().contains("do you mean mocks?"));
}

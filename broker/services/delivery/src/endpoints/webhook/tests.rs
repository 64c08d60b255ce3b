//! Webhooks against an HTTP server on loopback.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use fleetline_batch::RecordRef;
use fleetline_hub::memory::MemoryHub;
use fleetline_iothub::bag::SystemProperty;
use fleetline_routes::{Origin, Output};
use http::{Method, Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use ring::hmac;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::time::Instant;

use super::handshake::{VALIDATIONS, validate_manually};
use super::{BODY_BYTES_MAX, WebhookDestination, outcome};
use crate::destination::{Destination, Failure};
use crate::testkit::{KEY, World, batch, context, memory_hub, output, send, until};

/// A server that records its requests. It ends with the test's runtime.
pub(crate) struct Receiver {
    pub(crate) url: String,
    requests: Arc<Mutex<Vec<Request<Bytes>>>>,
}

impl Receiver {
    pub(crate) async fn start(answer: fn(&Request<Bytes>) -> Response<Bytes>) -> Receiver {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/hook?code=secret", listener.local_addr().unwrap());
        let requests = Arc::new(Mutex::new(Vec::new()));
        let recorded = requests.clone();
        let serve = move |request: Request<Incoming>| {
            let recorded = recorded.clone();
            async move {
                let (parts, body) = request.into_parts();
                let request = Request::from_parts(parts, body.collect().await.unwrap().to_bytes());
                let response = answer(&request);
                recorded.lock().push(request);
                Ok::<_, Infallible>(response.map(Full::new))
            }
        };
        tokio::spawn(async move {
            loop {
                let stream = TokioIo::new(listener.accept().await.unwrap().0);
                tokio::spawn(http1::Builder::new().serve_connection(stream, service_fn(serve.clone())));
            }
        });
        Receiver { url, requests }
    }

    fn webhook(&self, hub: &Arc<MemoryHub>, mut fields: Value) -> WebhookDestination {
        fields["url"] = self.url.as_str().into();
        WebhookDestination::new(context(hub, "hook"), &serde_json::from_value(fields).unwrap()).unwrap()
    }

    pub(crate) fn take(&self) -> Vec<Request<Bytes>> {
        std::mem::take(&mut *self.requests.lock())
    }
}

fn reply(status: u16, headers: &[(&str, &str)], body: impl Into<Bytes>) -> Response<Bytes> {
    let mut response = Response::builder().status(status);
    for (name, value) in headers {
        response = response.header(*name, *value);
    }
    response.body(body.into()).unwrap()
}

fn accept(_: &Request<Bytes>) -> Response<Bytes> {
    reply(200, &[], "")
}

/// Agrees in both handshakes.
fn agree(request: &Request<Bytes>) -> Response<Bytes> {
    let code = &body(request)[0]["data"]["validationCode"];
    reply(
        200,
        &[("webhook-allowed-origin", "hub.example")],
        json!({ "ValidationResponse": code }).to_string(),
    )
}

fn body(request: &Request<Bytes>) -> Value {
    serde_json::from_slice(request.body()).unwrap_or_default()
}

fn header<'a>(request: &'a Request<Bytes>, name: &str) -> &'a str {
    request.headers()[name].to_str().unwrap()
}

/// An output for a record with these system and application properties.
fn record(
    origin: Origin,
    system: &[(SystemProperty, &str)],
    properties: &[(&str, &str)],
    body: &Value,
) -> Output {
    let system: Vec<_> =
        system.iter().map(|(property, value)| (property.number(), value.as_bytes())).collect();
    let properties: Vec<_> =
        properties.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes())).collect();
    let body = body.to_string();
    let record = RecordRef {
        device: b"pump",
        system: &system,
        properties: &properties,
        body: body.as_bytes(),
        ..RecordRef::default()
    };
    let mut made = output(0, "pump", "");
    made.message.origin = origin;
    made.message.record = record.alone().unwrap();
    made
}

/// The bodies of the requests that deliver these outputs one by one in a format with a handshake.
async fn events(format: &str, outputs: &[Output]) -> Vec<Value> {
    let receiver = Receiver::start(agree).await;
    let webhook = receiver.webhook(&memory_hub(1, 1), json!({ "format": format }));
    webhook.prepare().await.unwrap();
    for one in outputs.chunks(1) {
        webhook.deliver(batch(one)).await.unwrap();
    }
    receiver.take()[1..].iter().map(body).collect()
}

#[tokio::test]
async fn a_request_is_signed_with_both_secrets_and_keeps_its_id() {
    let receiver = Receiver::start(accept).await;
    let fields = json!({
        "secret": format!("whsec_{KEY}"), "previousSecret": STANDARD.encode([7; 24]), "token": "t", "headers": { "X-Site": "b" },
    });
    let webhook = receiver.webhook(&memory_hub(1, 1), fields);
    for offset in [5, 5, 6] {
        webhook.deliver(batch(&[output(offset, "pump", r#"{"n":12345678901234567890123}"#)])).await.unwrap();
    }
    let requests = receiver.take();
    let [first, again, next] = &requests[..] else { panic!("{requests:?}") };
    assert_eq!(first.uri(), "/hook?code=secret");
    assert_eq!([header(first, "authorization"), header(first, "x-site")], ["Bearer t", "b"]);
    assert_eq!(body(first)["deviceId"], "pump");
    assert!(first.body().ends_with(br#""body":{"n":12345678901234567890123}}"#));
    assert_eq!(header(first, "webhook-id"), header(again, "webhook-id"));
    assert_ne!(header(first, "webhook-id"), header(next, "webhook-id"));
    let prefix = format!("{}.{}.", header(first, "webhook-id"), header(first, "webhook-timestamp"));
    let signed = [prefix.as_bytes(), &first.body()[..]].concat();
    let sign = |key: &[u8]| STANDARD.encode(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), &signed));
    let expected = format!("v1,{} v1,{}", sign(&STANDARD.decode(KEY).unwrap()), sign(&[7; 24]));
    assert_eq!(header(first, "webhook-signature"), expected);
}

#[tokio::test(start_paused = true)]
async fn only_some_statuses_refuse_a_message() {
    let kind = |status, headers: &[(&str, &str)]| match outcome(&reply(status, headers, "why")) {
        Ok(()) => "delivered".to_owned(),
        Err(Failure::Refused { reason, .. }) => format!("refused {}", reason.ends_with(": why")),
        Err(Failure::Endpoint { .. } | Failure::TimedOut(_)) => "endpoint".to_owned(),
        Err(failure @ Failure::Overloaded { .. }) => format!("overloaded {:?}", failure.retry_after()),
        Err(Failure::Gone(_)) => "gone".to_owned(),
        Err(Failure::Suspect(_)) => "suspect".to_owned(),
    };
    for (statuses, expected) in [
        (&[200_u16, 202, 204][..], "delivered"),
        (&[400, 413, 422][..], "refused true"),
        (&[302, 401, 403, 404][..], "endpoint"),
        (&[429, 503][..], "overloaded None"),
        (&[410][..], "gone"),
        (&[500, 502][..], "suspect"),
    ] {
        for status in statuses {
            assert_eq!(kind(*status, &[]), expected, "{status}");
        }
    }
    assert_eq!([429, 500].map(|status| kind(status, &[("retry-after", "7")])), ["overloaded Some(7s)"; 2]);
}

#[tokio::test]
async fn a_long_response_counts_as_delivered() {
    let receiver = Receiver::start(|_| reply(200, &[], vec![b'x'; 100_000])).await;
    let webhook = receiver.webhook(&memory_hub(1, 1), json!({}));
    assert_eq!(webhook.deliver(batch(&[output(0, "pump", "1")])).await, Ok(()));
}

#[tokio::test]
async fn a_batch_is_split_where_its_events_exceed_the_size_of_a_request() {
    let receiver = Receiver::start(accept).await;
    let webhook = receiver.webhook(&memory_hub(1, 1), json!({ "maxEventsPerBatch": 10 }));
    // JSON doubles the size of these bodies.
    let outputs = [0, 1, 2].map(|offset| output(offset, "pump", &"\\".repeat(200_000)));
    webhook.deliver(batch(&outputs)).await.unwrap();
    let requests = receiver.take();
    let ids = |request: &Request<Bytes>| {
        body(request).as_array().unwrap().iter().map(|event| event["id"].clone()).collect::<Value>()
    };
    assert_eq!(requests.iter().map(ids).collect::<Value>(), json!([["0-0-0", "0-1-0"], ["0-2-0"]]));
    assert!(requests.iter().all(|request| request.body().len() <= BODY_BYTES_MAX));
}

#[tokio::test]
async fn nothing_is_sent_until_the_receiver_agrees() {
    for (format, reason) in
        [("cloudevents", "WebHook-Allowed-Origin: hub.example"), ("eventgrid", "without its code")]
    {
        let hub = memory_hub(1, 1);
        let messages = [output(0, "pump", "1")];
        let (willing, silent) = (Receiver::start(agree).await, Receiver::start(accept).await);
        willing.webhook(&hub, json!({ "format": format })).prepare().await.unwrap();
        // Another node, or this node after a restart, doesn't ask again.
        let restarted = willing.webhook(&hub, json!({ "format": format }));
        restarted.deliver(batch(&messages)).await.unwrap();
        restarted.prepare().await.unwrap();
        assert_eq!(willing.take().len(), 2, "{format}");
        // The agreement doesn't apply to another URL of the same endpoint.
        let moved = silent.webhook(&hub, json!({ "format": format }));
        assert!(moved.deliver(batch(&messages)).await.is_err());
        assert!(moved.prepare().await.unwrap_err().reason().contains(reason), "{format}");
        assert!(moved.deliver(batch(&messages)).await.unwrap_err().reason().contains(reason), "{format}");
        assert_eq!(silent.take().len(), 1, "{format}");
    }
}

#[tokio::test]
async fn the_allowed_rate_is_kept() {
    let receiver = Receiver::start(|_| {
        reply(200, &[("webhook-allowed-origin", "*"), ("webhook-allowed-rate", "2")], "")
    })
    .await;
    let webhook = receiver.webhook(&memory_hub(1, 1), json!({ "format": "cloudevents" }));
    webhook.prepare().await.unwrap();
    let before = Instant::now();
    webhook.deliver(batch(&[output(0, "pump", "1")])).await.unwrap();
    assert!(*webhook.next_request.lock().await >= before + Duration::from_secs(30));
    let requests = receiver.take();
    assert_eq!(requests[0].method(), Method::OPTIONS);
    assert!(requests.iter().all(|request| header(request, "webhook-request-origin") == "hub.example"));
}

#[tokio::test]
async fn opening_the_validation_url_starts_the_deliveries() {
    let receiver = Receiver::start(accept).await;
    let world = World::new(1, 1);
    world.configure(json!({
        "routes": [{ "name": "all", "endpointNames": ["hook"] }],
        "endpoints": { "hook": { "kind": "webhook", "format": "eventgrid", "url": receiver.url } },
    }));
    send(&world.hub, "pump", "1");
    let last = |purpose: &str| {
        receiver
            .requests
            .lock()
            .iter()
            .rfind(|request| header(request, "aeg-event-type") == purpose)
            .map(body)
    };
    until(async || last("SubscriptionValidation").is_some()).await;
    let event = last("SubscriptionValidation").unwrap();
    let target =
        event[0]["data"]["validationUrl"].as_str().unwrap().strip_prefix("https://hub.example").unwrap();
    assert_eq!(world.request(1, "GET", &format!("{target}x"), Value::Null).await.0, 401);
    assert_eq!(last("Notification"), None);
    assert_eq!(world.request(1, "GET", target, Value::Null).await.0, 200);
    until(async || last("Notification").is_some()).await;
    assert_eq!(last("Notification").unwrap()[0]["data"]["body"], 1);
}

#[tokio::test]
async fn an_expired_validation_url_is_refused_and_replaced() {
    let receiver = Receiver::start(accept).await;
    let hub = memory_hub(1, 1);
    let endpoint = json!({ "kind": "webhook", "format": "eventgrid", "url": receiver.url });
    hub.put("routing", json!({ "endpoints": { "hook": endpoint } }).to_string());
    let webhook = receiver.webhook(&hub, json!({ "format": "eventgrid" }));
    let next_code = async || {
        webhook.prepare().await.unwrap_err();
        body(&receiver.take()[0])[0]["data"]["validationCode"].as_str().unwrap().to_owned()
    };
    let code = next_code().await;
    let (devices, partition) = (webhook.context.cluster.devices(), hub.partition_of("hook"));
    let mut stored = json!(VALIDATIONS.get(&*devices, partition, "hook").await.unwrap().value);
    stored["expiresMs"] = json!(hub.now_ms() - 1);
    VALIDATIONS.upsert(&*devices, partition, "hook", &serde_json::from_value(stored).unwrap()).await.unwrap();
    assert!(!validate_manually(&*devices, "hook", &code).await.unwrap());
    let replacement = next_code().await;
    assert_ne!(replacement, code);
    assert!(validate_manually(&*devices, "hook", &replacement).await.unwrap());
}

#[tokio::test]
async fn telemetry_and_hub_events_have_the_form_of_event_grid() {
    let stamps = [(SystemProperty::MessageSource, "deviceLifecycleEvents")];
    let created =
        record(Origin::Devices, &stamps, &[("opType", "createDeviceIdentity")], &json!({ "version": 1 }));
    // A device can't make its message look like an event of the hub.
    let stamps = [(SystemProperty::ConnectionAuthMethod, "s")];
    let posing = record(Origin::Devices, &stamps, &[("opType", "createDeviceIdentity")], &json!({ "t": 1 }));
    let found = events("eventgrid", &[created, posing, output(1, "pump", "ON")]).await;
    let [created, posing, text] = [0, 1, 2].map(|index| &found[index][0]);
    assert_eq!(
        [&created["eventType"], &created["subject"], &created["topic"]],
        ["Microsoft.Devices.DeviceCreated", "devices/pump", "/hubs/hub.example"]
    );
    assert_eq!(created["data"], json!({ "hubName": "hub", "deviceId": "pump", "twin": { "version": 1 } }));
    assert_eq!(posing["eventType"], "Microsoft.Devices.DeviceTelemetry");
    assert_eq!(posing["data"]["body"], json!({ "t": 1 }));
    assert_eq!(posing["data"]["properties"], json!({ "opType": "createDeviceIdentity" }));
    let system = &text["data"]["systemProperties"];
    assert_eq!(
        [&text["data"]["body"], &system["iothub-connection-device-id"], &system["iothub-message-source"]],
        ["T04=", "pump", "Telemetry"]
    );
    assert_eq!(
        [&created["dataVersion"], &text["dataVersion"], &text["data"]["bodyEncoding"]],
        ["1", "", "base64"]
    );
    assert_eq!(text["eventTime"], system["iothub-enqueuedtime"]);
}

#[tokio::test]
async fn requests_have_the_headers_of_event_grid() {
    let receiver = Receiver::start(|request| {
        let is_first = header(request, "aeg-event-type") == "Notification"
            && header(request, "aeg-delivery-count") == "0";
        if is_first { reply(503, &[], "") } else { agree(request) }
    })
    .await;
    let webhook = receiver.webhook(&memory_hub(1, 1), json!({ "format": "eventgrid" }));
    webhook.prepare().await.unwrap();
    let schema = [("eventSchema", "EventGridSchema")];
    let outputs = [record(Origin::Stream("orders".into()), &[], &schema, &json!({ "dataVersion": "2.0" }))];
    assert!(webhook.deliver(batch(&outputs)).await.is_err());
    webhook.deliver(batch(&outputs)).await.unwrap();
    let requests = receiver.take();
    let names = ["aeg-delivery-count", "aeg-data-version", "aeg-metadata-version"];
    let found: Vec<_> = requests.iter().map(|request| names.map(|name| header(request, name))).collect();
    assert_eq!(found, [["0", "", "1"], ["0", "2.0", "1"], ["1", "2.0", "1"]]);
}

#[tokio::test]
async fn published_events_are_forwarded_or_converted() {
    let time = "2026-01-02T03:04:05Z";
    let cloud = json!({ "specversion": "1.0", "id": "1", "source": "/s", "type": "T", "time": time, "extension": "e", "data": [1] });
    let grid =
        json!({ "id": "2", "topic": "/t", "subject": "s", "eventType": "T", "eventTime": time, "data": [2] });
    let stream = || Origin::Stream("orders".into());
    let outputs = [
        record(stream(), &[], &[("eventSchema", "CloudEventSchemaV1_0")], &cloud),
        record(stream(), &[], &[("eventSchema", "EventGridSchema")], &grid),
        record(
            stream(),
            &[(SystemProperty::ConnectionAuthMethod, "s")],
            &[("eventSchema", "CloudEventSchemaV1_0")],
            &cloud,
        ),
    ];
    let found = events("cloudevents", &outputs).await;
    assert_eq!(found[0], cloud);
    let converted = json!({
        "specversion": "1.0", "id": "2", "source": "/t", "subject": "s", "type": "T", "time": time,
        "datacontenttype": "application/json", "data": [2],
    });
    assert_eq!(found[1], converted);
    assert_eq!(
        [&found[2]["type"], &found[2]["source"]],
        ["Fleetline.StreamRecord", "/hubs/hub.example/streams/orders"]
    );
    let converted = json!({
        "id": "1", "topic": "/s", "subject": "", "eventType": "T", "eventTime": time, "data": [1],
        "dataVersion": "", "metadataVersion": "1",
    });
    assert_eq!(events("eventgrid", &outputs[..2]).await, [json!([converted]), json!([grid])]);
}

#[tokio::test]
async fn templates_make_the_url_and_the_body() {
    let receiver = Receiver::start(accept).await;
    let fields = json!({ "urlSuffix": "/${$body.room}?n=${$body.n}", "body": "n is ${$body.n}", "contentType": "text/plain" });
    let webhook = receiver.webhook(&memory_hub(1, 1), fields);
    webhook.deliver(batch(&[output(0, "pump", r#"{"room":"a b","n":1.10}"#)])).await.unwrap();
    let climbing = [output(1, "pump", r#"{"room":"..","n":2}"#)];
    assert!(matches!(webhook.deliver(batch(&climbing)).await, Err(Failure::Refused { .. })));
    assert!(webhook.inspect(&climbing[0]).is_err());
    let requests = receiver.take();
    assert_eq!(requests.len(), 1);
    assert_eq!(requests[0].uri().to_string(), "/hook/a%20b?code=secret&n=1.10");
    assert_eq!(
        (header(&requests[0], "content-type"), &requests[0].body()[..]),
        ("text/plain", &b"n is 1.10"[..])
    );
}

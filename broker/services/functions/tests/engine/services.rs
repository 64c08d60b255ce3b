//! The requests that bindings send to external services, as a scripted server sees them.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::{Value as Json, json};
use tokio::net::TcpListener;

use super::fakes::{Rig, handler, outputs};

type Requests = Vec<(Instant, Request<String>)>;
/// Answers a request, and gets the number of earlier requests.
type Script = fn(&Request<String>, usize) -> Response<Full<Bytes>>;

fn respond(status: u16, headers: &[(&str, &str)], body: &str) -> Response<Full<Bytes>> {
    let head = headers
        .iter()
        .fold(Response::builder().status(status), |head, (name, value)| head.header(*name, *value));
    head.body(Full::new(Bytes::from(body.to_owned()))).unwrap()
}

async fn serve(listener: TcpListener, requests: Arc<Mutex<Requests>>, script: Script) {
    while let Ok((socket, _)) = listener.accept().await {
        let requests = requests.clone();
        let answer = service_fn(move |request: Request<Incoming>| {
            let requests = requests.clone();
            async move {
                let (head, body) = request.into_parts();
                let body = body.collect().await.unwrap().to_bytes();
                let request = Request::from_parts(head, String::from_utf8_lossy(&body).into_owned());
                let mut requests = requests.lock();
                let response = script(&request, requests.len());
                requests.push((Instant::now(), request));
                Ok::<_, Infallible>(response)
            }
        });
        tokio::spawn(
            hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(socket), answer),
        );
    }
}

/// Runs a function with these bindings for `records` records. It gives `value` to its output `out`. Returns the requests
/// to the service, and the reasons of the dead letters.
async fn run(bindings: &[Json], value: Json, records: usize, script: Script) -> (Requests, Vec<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let requests = Arc::new(Mutex::new(Requests::new()));
    let server = tokio::spawn(serve(listener, requests.clone(), script));
    let rig = Rig::new(1, 1, handler(move |_, _| outputs(&[("out", value.clone())])));
    let settings = [
        ("AzureWebJobsStorage", format!("TableEndpoint={url};SharedAccessSignature=sig=x")),
        ("CosmosDB", format!("AccountEndpoint={url};AccountKey=a2V5")),
        ("Topic", url.clone()),
        ("Key", "key".to_owned()),
    ];
    let settings = BTreeMap::from(settings.map(|(name, value)| (name.to_owned(), value)));
    let mut all = vec![json!({ "type": "eventHubTrigger", "name": "e" })];
    all.extend_from_slice(bindings);
    let archive = rig.archive(&json!([{ "name": "f", "bindings": all }]), &json!({}));
    (0..records).for_each(|_| rig.world.send("d", "1"));
    rig.services[0].deploy("app", archive, settings).await.unwrap();
    rig.until_processed("$fn-app-f", 1).await;
    server.abort();
    let reason = |letter: &Json| letter["reason"].as_str().unwrap().to_owned();
    let reasons = super::dead_letters::letters(&rig).await.iter().map(reason).collect();
    (std::mem::take(&mut *requests.lock()), reasons)
}

fn paths(requests: &Requests) -> Vec<&str> {
    requests.iter().map(|(_, request)| request.uri().path()).collect()
}

fn table() -> Json {
    json!({ "type": "table", "direction": "out", "name": "out", "tableName": "rows", "partitionKey": "p" })
}

fn cosmos(name: &str, direction: &str) -> Json {
    json!({ "type": "cosmosDB", "direction": direction, "name": name, "databaseName": "d", "containerName": "c" })
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_are_written_in_transactions_and_singly_after_a_failure() {
    let rows: Json = (0..102).map(|number| json!({ "RowKey": number.to_string() })).collect();
    let (requests, poison) = run(&[table()], rows, 1, |_, before| match before {
        0 => respond(202, &[], &"HTTP/1.1 204 No Content\r\n".repeat(100)),
        1 => respond(202, &[], "HTTP/1.1 409 Conflict\r\n"),
        _ => respond(204, &[], ""),
    })
    .await;
    assert_eq!((paths(&requests), poison.len()), (vec!["/$batch", "/$batch", "/rows", "/rows"], 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_whose_etag_has_no_match_is_rejected() {
    let (requests, poison) =
        run(&[table()], json!({ "RowKey": "r", "etag": "W/1" }), 1, |_, _| respond(404, &[], "")).await;
    assert_eq!(requests[0].1.headers()["if-match"], "W/1");
    assert!(poison[0].contains("has no row"), "{poison:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_http_caller_is_told_not_to_repeat_the_rows_beside_a_rejected_row() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let storage =
        format!("TableEndpoint=http://{};SharedAccessSignature=sig=x", listener.local_addr().unwrap());
    let script: Script =
        |request, _| respond(if request.uri().path() == "/rows" { 204 } else { 404 }, &[], "");
    let server = tokio::spawn(serve(listener, Arc::default(), script));
    let rows = json!([{ "PartitionKey": "a", "RowKey": "r" }, { "PartitionKey": "b", "RowKey": "r", "etag": "W/1" }]);
    let rig = Rig::new(1, 1, handler(move |_, _| outputs(&[("out", rows.clone())])));
    let trigger = json!({ "type": "httpTrigger", "name": "r", "authLevel": "anonymous" });
    let table = json!({ "type": "table", "direction": "out", "name": "out", "tableName": "rows" });
    let archive = rig.archive(&json!([{ "name": "f", "bindings": [trigger, table] }]), &json!({}));
    let service = &rig.services[0];
    service.deploy("app", archive, [("AzureWebJobsStorage".to_owned(), storage)].into()).await.unwrap();
    rig.world.until(|| service.has_http_function("app", "f")).await;
    let (status, _) =
        super::dead_letters::request(service.http.clone(), "GET", "/apps/app/api/f", &Json::Null).await;
    assert_eq!(status, 424);
    server.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn events_share_a_request() {
    let topic = json!({ "type": "eventGrid", "direction": "out", "name": "out", "topicEndpointUri": "Topic", "topicKeySetting": "Key" });
    let (requests, _) =
        run(&[topic], json!(vec![json!({ "subject": "s" }); 100]), 1, |_, _| respond(200, &[], "")).await;
    let events: Vec<Json> = serde_json::from_str(requests[0].1.body()).unwrap();
    assert_eq!((requests.len(), events.len()), (1, 100));
}

#[tokio::test(flavor = "multi_thread")]
async fn cosmos_db_is_given_its_time_and_a_full_partition_key_is_poison() {
    let (requests, poison) =
        run(&[cosmos("out", "out")], json!({ "id": "a" }), 1, |_, before| match before {
            0 => respond(200, &[], "{}"),
            1 => respond(429, &[("x-ms-retry-after-ms", "400")], "{}"),
            _ => respond(
                403,
                &[("x-ms-substatus", "1014")],
                r#"{"message":"Partition key reached maximum size"}"#,
            ),
        })
        .await;
    assert!(requests[2].0 - requests[1].0 >= Duration::from_millis(400));
    assert!(poison[0].contains("reached maximum size"), "{poison:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn cosmos_db_queries_have_the_session_and_reuse_the_ranges() {
    let bindings = [cosmos("found", "in"), cosmos("out", "out")];
    let (requests, _) = run(&bindings, json!({ "id": "a" }), 2, |request, _| {
        let is_write = request.headers().contains_key("x-ms-documentdb-is-upsert");
        let token = if is_write { "0:-1#9" } else { "0:-1#1" };
        respond(
            200,
            &[("x-ms-session-token", token)],
            r#"{"PartitionKeyRanges":[{"id":"0"}],"Documents":[]}"#,
        )
    })
    .await;
    assert_eq!(paths(&requests).iter().filter(|path| path.ends_with("/pkranges")).count(), 1);
    let is_query = |request: &Request<String>| request.headers().contains_key("x-ms-documentdb-isquery");
    let (_, last) = requests.iter().rfind(|(_, request)| is_query(request)).unwrap();
    assert_eq!(last.headers()["x-ms-session-token"], "0:-1#9");
}

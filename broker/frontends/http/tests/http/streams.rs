//! The REST API for named streams.

use std::sync::Arc;

use fleetline_devices::EventRow;
use fleetline_http_front::StreamsApi;
use serde_json::json;
use tokio::io::AsyncWriteExt;

use crate::integration::client::read_reply;
use crate::integration::world::{POLICY_KEY, World};

const ALARMS: &str = "/hub/streams/alarms";

fn world() -> World {
    let mut world = World::new();
    let streams = StreamsApi::new(world.hub.node(1), world.discards());
    Arc::get_mut(&mut world.context).unwrap().mounts.push(streams);
    world
}

#[tokio::test]
async fn a_stream_is_created_changed_and_deleted() {
    let world = world();
    let created = world.owner("PUT", ALARMS, &[], r#"{"partitions":2,"retentionMs":60000}"#).await;
    assert_eq!((created.status, &created.json()["effectiveRetentionMs"]), (201, &json!(60_000)));
    let partition = world.hub.settings().streams().get("alarms").unwrap().partition(1).unwrap();
    world.hub.store_records(partition, &[EventRow::default()]);
    let shown = world.owner("GET", "/hub/streams/ALARMS", &[], "").await.json();
    let details = shown["partitionDetails"].as_array().unwrap();
    assert_eq!((&details[0]["nextOffset"], &details[1]["nextOffset"]), (&json!(0), &json!(1)));

    let retention = async |method: &str, body: &str| {
        let stream = world.owner(method, ALARMS, &[], body).await.json();
        json!([stream["retentionMs"], stream["retentionBytes"], stream["keepAll"]])
    };
    assert_eq!(retention("PATCH", r#"{"retentionBytes":2000000}"#).await, json!([60_000, 2_000_000, false]));
    assert_eq!(retention("PATCH", r#"{"retentionMs":null}"#).await, json!([null, 2_000_000, false]));
    assert_eq!(retention("PUT", "\u{feff}{\"keepAll\":true}\r\n").await, json!([null, null, true]));

    assert_eq!(world.owner("DELETE", ALARMS, &["fleetline-confirm: discard"], "").await.status, 204);
    for method in ["GET", "PATCH", "DELETE"] {
        assert_eq!(world.owner(method, ALARMS, &[], "").await.status, 404, "{method}");
    }
    assert_eq!(world.owner("GET", "/hub/streams", &[], "").await.json(), json!([]));
}

/// `broker/server/src/spelling_tests.rs` gives the same table to flags, node options and the hub file.
#[tokio::test]
async fn streams_and_settings_take_the_same_spellings_as_flags() {
    let world = world();
    let table: serde_json::Value =
        serde_json::from_str(include_str!("../../../../../protocol/values/spellings.json")).unwrap();
    for (kind, path, field) in [
        ("duration", ALARMS, "retentionMs"),
        ("size", ALARMS, "retentionBytes"),
        ("boolean", ALARMS, "keepAll"),
        ("size", "/hub/settings/mqtt", "maxRetainedBytes"),
        ("boolean", "/hub/settings/access", "tls13Only"),
    ] {
        let headers: &[&str] = if path == ALARMS { &[] } else { &["If-Match: *"] };
        for (text, expected) in table[kind].as_object().unwrap() {
            let reply = world.owner("PUT", path, headers, &json!({ field: text }).to_string()).await;
            if expected.is_null() {
                assert!(reply.status == 400 && reply.json().to_string().contains(text.as_str()), "{reply:?}");
            } else {
                assert!(reply.status < 300, "{field}: {text}: {reply:?}");
                assert_eq!(&world.owner("GET", path, &[], "").await.json()[field], expected, "{text}");
            }
        }
    }
}

#[tokio::test]
async fn a_wrong_request_names_its_cause_and_changes_nothing() {
    let world = world();
    assert_eq!(world.owner("PUT", ALARMS, &[], "").await.json()["partitions"], 4);
    let before = world.hub.settings().streams().clone();
    let cases: [(&str, &[&str], &str, u16, &str); 8] = [
        (ALARMS, &["If-None-Match: *"], "", 409, "already exists"),
        (ALARMS, &["If-Match: \"1\""], "", 412, "no ETag"),
        (ALARMS, &[], r#"{"partitions":5,"keepAll":true}"#, 409, "4 partitions"),
        (ALARMS, &[], r#"{"retentionMs":5}"#, 400, "1 second"),
        (ALARMS, &[], r#"{"retention":5}"#, 400, "unknown field"),
        ("/hub/streams/new", &[], r#"{"partitions":65}"#, 400, "1 to 64"),
        ("/hub/streams/a%20b", &[], "", 400, "not a stream name"),
        ("/hub/streams/hub", &[], "", 400, "the hub itself"),
    ];
    for (path, headers, body, status, cause) in cases {
        let reply = world.owner("PUT", path, headers, body).await;
        assert_eq!(reply.status, status, "{cause}");
        assert!(reply.json()["Message"].as_str().unwrap().contains(cause), "{}", reply.json());
    }
    assert_eq!(world.hub.settings().streams(), &before);
    let shadowing = r#"{"alarms":["a/+"]}"#;
    assert_eq!(
        world.owner("PUT", "/hub/settings/topic-streams", &["If-Match: *"], shadowing).await.status,
        400
    );
}

#[tokio::test]
async fn a_policy_for_some_streams_sees_only_those() {
    let world = world();
    world.hub.create_stream("alarms", 1);
    world.hub.create_stream("secret", 1);
    let policy = json!({
        "rights": ["serviceConnect"], "streams": ["alarms"], "primaryKey": POLICY_KEY, "secondaryKey": POLICY_KEY,
    });
    world.hub.put("policies", json!({ "limited": policy }).to_string());
    let token = world.policy("limited");
    let listed = world.request(&token, "GET", "/hub/streams", &[], b"").await.json();
    assert_eq!((listed.as_array().unwrap().len(), &listed[0]["name"]), (1, &json!("alarms")));
    for (method, path, status) in
        [("GET", ALARMS, 200), ("GET", "/hub/streams/secret", 401), ("DELETE", ALARMS, 401)]
    {
        assert_eq!(world.request(&token, method, path, &[], b"").await.status, status, "{method} {path}");
    }
}

#[tokio::test]
async fn only_a_patch_keeps_the_compaction() {
    let world = world();
    for (method, body, is_compacted) in
        [("PUT", r#"{"compact":true}"#, true), ("PATCH", r#"{"keepAll":true}"#, true), ("PUT", "{}", false)]
    {
        assert_eq!(
            world.owner(method, ALARMS, &[], body).await.json()["compact"],
            is_compacted,
            "{method} {body}"
        );
    }
}

/// Like Python's client, this client reads nothing until it has sent the whole body.
#[tokio::test(start_paused = true)]
async fn a_refusal_reaches_a_client_that_is_still_sending() {
    let world = world();
    let body = "x".repeat(5 << 20);
    let sized = format!("content-length: {}\r\n\r\n{body}", body.len());
    let chunked = format!("transfer-encoding: chunked\r\n\r\n{:x}\r\n{body}\r\n0\r\n\r\n", body.len());
    let owner = world.policy("iothubowner");
    for (path, login, status) in [
        (ALARMS, owner.as_str(), 413),
        ("/devices/d?api-version=2021-04-12", owner.as_str(), 413),
        (ALARMS, "accept: */*", 401),
    ] {
        for rest in [&sized, &chunked] {
            let mut client = world.connect();
            let request = format!("PUT {path} HTTP/1.1\r\nhost: hub.example\r\n{login}\r\n{rest}");
            client.io.write_all(request.as_bytes()).await.unwrap();
            let reply = read_reply(&mut client.io, false).await;
            assert_eq!((reply.status, reply.header("connection")), (status, Some("close")), "{path}");
        }
    }
}

//! Messages as readings: fields, series, items, decoders, device times, lists of fields, and exports for spreadsheets.

use std::io::Write as _;
use std::sync::atomic::Ordering;

use flate2::Compression;
use flate2::write::GzEncoder;
use fleetline_devices::{EventRow, Property};
use fleetline_env::memory::MemDisk;
use fleetline_hub::memory::MemoryHub;
use fleetline_iothub::bag::SystemProperty::{
    self, Component, ConnectionModuleId, ContentEncoding, ContentType, CreationTime,
};
use fleetline_topics::message::Outgoing;
use fleetline_types::utc::format_time;
use fleetline_types::{PartitionId, TimestampMs};
use fleetline_values::parse_time;
use serde_json::{Value, json};

use super::kit::{Node, PARTITION, hub, message, send, stamp};
use super::rest::{node, restrict};
use crate::limits::Limits;
use crate::query::Query;

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;

/// Stores a message of the device `a`.
fn send_with(hub: &MemoryHub, body: impl AsRef<[u8]>, system: &[(SystemProperty, &str)]) {
    let mut row = message("a", body);
    row.system.extend(system.iter().map(|(property, value)| stamp(*property, value)));
    hub.store_records(PARTITION, &[row]);
}

fn gzip(text: &str) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(text.as_bytes()).unwrap();
    encoder.finish().unwrap()
}

/// The values at these JSON pointers, for each row.
fn cells(rows: &[Value], pointers: &[&str]) -> Value {
    let cells = |row: &Value| {
        pointers.iter().map(|at| row.pointer(at).cloned().unwrap_or_default()).collect::<Value>()
    };
    rows.iter().map(cells).collect()
}

#[tokio::test(start_paused = true)]
async fn fields_keep_their_text() {
    let body = r#"{"t": 0, "t": 1.10, "id": 8944500102198304826, "gps": {"at": [46.5, 7]}, "a.b": {"c": "x"},
        "\u00e4": null, "$version": 3, "huge": 1e999, "n": 5, "x[0]": 8}"#;
    for (body, field, expected) in [
        (body, "t", Some("1.10")),
        (body, "$body.id", Some("8944500102198304826")),
        (body, "gps.at.1", Some("7")),
        (body, "$body.gps.at[1]", Some("7")),
        (body, "gps.at", Some("[46.5, 7]")),
        (body, "a.b", Some(r#"{"c": "x"}"#)),
        (body, "a.b.c", Some(r#""x""#)),
        (body, "x[0]", Some("8")),
        (body, "%C3%A4", Some("null")),
        (body, "$version", Some("3")),
        (body, "huge", Some("1e999")),
        (body, "gps.at.2", None),
        (body, "t.x", None),
        (r#"{"n": 5}"#, "$body.n-1", None),
        (r#"{"n": 5}"#, "$body.n+*+2", Some("10")),
        ("\u{feff} 21.50\n\0", "$body", Some("21.50")),
        ("on", "$body", None),
        ("on", "$dt-subject", Some(r#""pump""#)),
    ] {
        // A path ignores the content type.
        let content_type = if field.contains('*') { "application/json" } else { "text/plain" };
        for content_type in [content_type, ""] {
            let node = node();
            send_with(&node.hub, body, &[(ContentType, content_type), (Component, "pump")]);
            let text = node.get("a", &format!("field={field}")).await.text;
            let end = expected.map_or(r#""rows":[]}"#.to_owned(), |json| format!("\":{json}}}}}]}}"));
            assert!(text.ends_with(&end), "{field}: {text}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn each_series_has_its_own_steps_which_stay_on_one_page() {
    let node = node();
    for _ in 0..2 {
        send_with(&node.hub, r#"{"t":95}"#, &[(Component, "one")]);
        send_with(&node.hub, r#"{"t":20,"tag":"x"}"#, &[(Component, "two"), (ConnectionModuleId, "m")]);
        send(&node.hub, "a", r#"{"t":5}"#);
        node.hub.advance(MINUTE_MS);
    }
    let columns = ["/series", "/values/t/avg"];
    assert_eq!(cells(&node.pages("a", "field=t&step=1h").await.0, &columns), json!([[null, 40.0]]));
    let (rows, _) = node.pages("a", "field=t&step=1h&bySeries=true").await;
    assert_eq!(cells(&rows, &columns), json!([["", 5.0], ["m/two", 20.0], ["one", 95.0]]));
    for limit in [1, 4] {
        let (rows, pages) = node.pages("a", &format!("field=t&step=1m&bySeries&limit={limit}")).await;
        assert_eq!((rows.len(), pages), (6, 2));
    }
    let keyed = node.get("a", "field=t&series=$body.tag&limit=3").await;
    assert_eq!(keyed.column("series"), json!(["one", "m/two/x", ""]));
    let csv = node.get("a", "field=t&bySeries=true&format=csv&limit=1").await.text;
    assert!(csv.starts_with("time,series,t\r\n") && csv.ends_with("Z,one,95\r\n"), "{csv}");
}

#[tokio::test(start_paused = true)]
async fn each_item_of_a_decoded_body_is_a_row() {
    let node = node();
    for body in [r#"{"site":"b","r":[{"t":1.0},{"t":2},{"u":0}]}"#, r#"{"r":[{"t":3},{"t":4}]}"#, "{}"] {
        send(&node.hub, "a", gzip(body));
    }
    send(&node.hub, "a", b"\xa1\x61t\x07");
    let items = "decode=gzip&each=$body.r";
    for limit in [1, 3, 9] {
        let (rows, _) = node.pages("a", &format!("{items}&field=t&limit={limit}")).await;
        assert_eq!(cells(&rows, &["/offset", "/values/t"]), json!([[0, 1.0], [0, 2], [1, 3], [1, 4]]));
    }
    let of_message = node.get("a", &format!("{items}&field=$body.site&field=$item.u")).await;
    assert_eq!(of_message.column("values")[2], json!({ "$body.site": "b", "$item.u": 0 }));
    assert_eq!(node.get("a", items).await.column("body")[0], r#"{"t":1.0}"#);
    assert_eq!(node.get("a", &format!("{items}&step=1h")).await.column("count"), json!([5]));
    assert_eq!(node.get("a", "decode=cbor&field=t").await.column("values"), json!([{ "t": 7 }]));
    // A body that can't be decoded is shown as it is stored.
    assert_eq!(node.get("a", "decode=gzip").await.column("base64"), json!([null, null, null, "oWF0Bw=="]));
}

#[tokio::test(start_paused = true)]
async fn a_message_with_too_many_or_too_large_readings_is_refused() {
    let node = node();
    send(&node.hub, "many", json!(vec![1; 25_001]).to_string());
    send(&node.hub, "large", json!(vec![1; 20_000]).to_string());
    for (device, parameters) in [("many", "each=$body&step=1h"), ("large", "each=$body&field=$body")] {
        let refused = node.get(device, parameters).await;
        assert!(refused.status == 400 && refused.text.contains("too many readings"), "{}", refused.text);
    }
}

#[tokio::test(start_paused = true)]
async fn steps_count_booleans_and_quoted_numbers_on_request() {
    let node = node();
    for value in ["true", "false", r#""+3.50""#, "1.5", r#""off""#, "null"] {
        send(&node.hub, "a", format!(r#"{{"t":{value}}}"#));
    }
    for (numbers, expected) in [
        ("", json!({ "count": 1, "min": 1.5, "avg": 1.5, "max": 1.5, "skipped": 5 })),
        ("all", json!({ "count": 4, "min": 0, "avg": 1.5, "max": 3.5, "skipped": 2 })),
    ] {
        let steps = node.get("a", &format!("field=t&step=1h&numbers={numbers}")).await;
        assert_eq!(steps.column("values")[0]["t"], expected);
    }
}

/// Uploads a reading for each minute of the last six hours, out of order. Its value is its hour. Returns the first time.
fn upload_six_hours(hub: &MemoryHub) -> u64 {
    let start_ms = hub.now_ms() - 6 * HOUR_MS;
    for minute in (0..360).map(|turn| turn * 77 % 360) {
        let created = format_time(start_ms + minute * MINUTE_MS);
        send_with(hub, json!({ "t": minute / 60 }).to_string(), &[(CreationTime, &created)]);
    }
    start_ms
}

#[tokio::test(start_paused = true)]
async fn six_buffered_hours_are_six_hours_of_steps() {
    let hub = hub();
    let start_ms = upload_six_hours(&hub);
    let columns = ["/time", "/count", "/values/t/min", "/values/t/max"];
    let hour = |hour: u64| json!([format_time(start_ms + hour * HOUR_MS), 60, hour, hour]);
    let few_bytes = Limits { response_bytes: 300, ..Limits::default() };
    for (limits, limit, page_count) in
        [(Limits::default(), 100, 1), (Limits::default(), 2, 3), (few_bytes, 100, 3)]
    {
        let node = Node::start(&hub, &MemDisk::new(), limits);
        let steps = format!("field=t&step=1h&time=device&since=1d&limit={limit}");
        let (rows, pages) = node.pages("a", &steps).await;
        assert_eq!((cells(&rows, &columns), pages), ((0..6).map(hour).collect::<Value>(), page_count));
        let (rows, _) = node.pages("a", &format!("{steps}&order=newest")).await;
        assert_eq!(cells(&rows, &columns), (0..6).rev().map(hour).collect::<Value>());
    }
    let node = Node::start(&hub, &MemDisk::new(), Limits::default());
    assert_eq!(node.get("a", "step=1h").await.column("count"), json!([360]));
    // The range ended before the upload.
    let (rows, _) = node.pages("a", "field=t&step=1h&time=device&since=5h&until=3h").await;
    assert_eq!(cells(&rows, &columns), json!([hour(1), hour(2)]));
}

#[tokio::test(start_paused = true)]
async fn pages_of_device_times_keep_the_range_of_the_first_page() {
    let node = node();
    upload_six_hours(&node.hub);
    let parameters = "field=t&time=device&since=2h&until=1h&limit=40";
    let first = node.get("a", parameters).await.json();
    node.hub.advance(HOUR_MS);
    let next = format!("{parameters}&continuation={}", first["continuation"].as_str().unwrap());
    assert_eq!(node.get("a", &next).await.column("values"), json!(vec![json!({ "t": 4 }); 20]));
}

#[tokio::test(start_paused = true)]
async fn steps_of_device_times_are_never_computed_from_a_part_of_the_messages() {
    let node =
        Node::start(&hub(), &MemDisk::new(), Limits { scan_bytes: 9000, read_bytes: 1, ..Limits::default() });
    upload_six_hours(&node.hub);
    let refused = node.get("a", "time=device&step=1m&limit=5").await;
    assert!(refused.status == 400 && refused.text.contains("choose a later since"), "{}", refused.text);
    assert_eq!(node.pages("a", "time=device&limit=1000").await.0.len(), 360);
}

#[tokio::test(start_paused = true)]
async fn a_wrong_clock_hides_no_reading() {
    let node = node();
    let now_ms = node.hub.now_ms();
    let ahead_ms = now_ms + 2 * MINUTE_MS;
    let times =
        [json!(17), json!("2106-02-07T06:28:15Z"), json!("soon"), json!(null), json!(ahead_ms / 1000)];
    send(&node.hub, "a", times.iter().map(|time| json!({ "ts": time })).collect::<Value>().to_string());
    let items = "each=$body&time=$item.ts";
    let expected = [now_ms, now_ms, now_ms, now_ms, ahead_ms].map(format_time);
    assert_eq!(node.get("a", &format!("{items}&since=1m")).await.column("time"), json!(expected));
    // The last reading was enqueued before this range.
    node.hub.advance(2 * MINUTE_MS);
    assert_eq!(node.get("a", &format!("{items}&since=1m")).await.column("time"), json!([expected[4]]));
}

#[tokio::test(start_paused = true)]
async fn the_fields_of_the_newest_messages_are_listed() {
    let node = node();
    send(&node.hub, "a", r#"{"old":1}"#);
    (0..198).for_each(|_| send(&node.hub, "a", r#"{"z":1}"#));
    send(&node.hub, "a", r#"{"in":{"order":[{"t":1}],"a b":[{"u":2}]}}"#);
    let created = format_time(node.hub.now_ms());
    let body = r#"{"z":"fault","on":true,"q":"1.5","s":"x","x":[1,2],"none":null}"#;
    send_with(&node.hub, body, &[(Component, "one"), (CreationTime, &created)]);
    let mut listed = node.get("a", "listFields=true").await.json();
    let expected = json!([
        ["z", "number"],
        ["on", "boolean"],
        ["q", "numericText"],
        ["s", "text"],
        ["x.0", "number"],
        ["x.1", "number"],
        ["in.order.0.t", "number"],
        ["in.a b.0.u", "number"]
    ]);
    assert_eq!(cells(listed["fields"].take().as_array().unwrap(), &["/name", "/type"]), expected);
    let arrays = ["$body.in.[[a b]]", "$body.in.order"];
    assert_eq!(
        listed,
        json!({ "fields": null, "series": ["", "one"], "hasDeviceTime": true, "arrays": arrays })
    );
    for (each, name) in arrays.into_iter().zip(["u", "t"]) {
        let listed =
            node.get("a", &format!("listFields=true&each={}", each.replace(' ', "%20"))).await.json();
        let fields = json!([{ "name": name, "type": "number" }]);
        assert_eq!(
            listed,
            json!({ "fields": fields, "series": [""], "hasDeviceTime": false, "arrays": arrays })
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_topic_has_readings_too() {
    let node = node();
    let outgoing = Outgoing { topic: "site/b", qos: 1, payload: b"21.50", ..Outgoing::default() };
    node.hub.store(PartitionId::of_topics(0), outgoing.batch(TimestampMs(0)).unwrap()).unwrap();
    let target = "/hub/mqtt/history?topic=site/b&series=$topic[1]";
    assert_eq!(node.get_as("service", &format!("{target}&field=$body")).await.column("series"), json!(["b"]));
    let listed = node.get_as("service", &format!("{target}&listFields")).await.json();
    assert_eq!(listed["fields"], json!([{ "name": "$body", "type": "number" }]));
}

#[tokio::test(start_paused = true)]
async fn csv_says_when_and_where_a_message_was_measured() {
    let node = node();
    node.hub.advance(parse_time("2090-01-11T23:30:00.25Z").unwrap() - node.hub.now_ms());
    send_with(&node.hub, "grün", &[(CreationTime, "2090-01-11T10:00:00Z"), (Component, "=one")]);
    let header = "time,offset,moduleId,properties,body,base64,creationTime,component\r\n";
    assert_eq!(
        node.get("a", "format=csv").await.text,
        format!("{header}2090-01-11T23:30:00.2500000Z,0,,{{}},grün,,2090-01-11T10:00:00Z,'=one\r\n")
    );
    let local = "format=spreadsheet&timeZone=Europe/Berlin";
    assert_eq!(
        node.get("a", local).await.text,
        format!("\u{feff}{header}2090-01-12T00:30:00.250,0,,{{}},grün,,2090-01-11T11:00:00.000,'=one\r\n")
    );
    let days = node.get("a", &format!("{local}&step=1d")).await.text;
    assert_eq!(days, "\u{feff}time,count\r\n2090-01-12T00:00:00.000,1\r\n");
}

#[tokio::test(start_paused = true)]
async fn a_viewer_gets_no_secret_through_a_decoder_or_an_expression() {
    const URL: &str = "https://hub/updates/7/a?sig=hunter2";
    let text = json!({ "r": [{ "url": URL }], "registryCredentials": { "password": "hunter2" } }).to_string();
    let cbor = [&b"\xa1\x61r\x81\xa1\x63url\x78\x23"[..], URL.as_bytes()].concat();
    let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for (body, decode, encoding) in [
        (text.clone().into_bytes(), "", ""),
        (gzip(&text), "gzip", ""),
        (cbor, "cbor", ""),
        (utf16, "", "utf-16"),
    ] {
        let node = node();
        restrict(&node.hub, "viewer", &[], &["events/read", "twins/read"]);
        let properties = [("url", URL), ("registryCredentials.password", "hunter2")]
            .map(|(name, value)| Property { name: name.into(), value: value.into() });
        let mut row = EventRow { properties: properties.to_vec(), ..message("a", body) };
        row.system.extend([stamp(ContentEncoding, encoding), stamp(Component, URL)]);
        node.hub.store_records(PARTITION, &[row]);
        for parameters in [
            "each=$body.r",
            "each=$body.r&field=url",
            "each=$body.r&series=SUBSTRING($item.url,24)&step=1h",
            "each=$body.r&series=SUBSTRING($item.url,24)&listFields=true",
            "field=$body.r[0].url&field=$body.registryCredentials.password",
            "field=$to??SUBSTRING($body.r[0].url,24)",
            "field=$to??SUBSTRING(url,24)&field=$to??registryCredentials.password",
            "field=$dt-subject",
        ] {
            let target = format!("/hub/devices/a/history?includeDeleted=true&decode={decode}&{parameters}");
            assert!(node.get_as("service", &target).await.text.contains("hunter2"), "{target}");
            let text = node.get_as("viewer", &target).await.text;
            assert!(text.contains("sig=REDACTED") && !text.contains("hunter2"), "{target}: {text}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_bad_option_is_refused_with_its_cause() {
    let node = node();
    for (parameters, cause) in [
        ("decode=zip", "cbor or gzip or sparkplug"),
        ("decode=sparkplug", "only for a topic"),
        ("each=$body.", "parameter each is invalid"),
        ("series=$item.tag", "parameter series is invalid"),
        ("time=$twin.tags.t", "parameter time can't read $twin"),
        ("timeZone=Mars/Olympus", "parameter timeZone"),
        ("numbers=some", "strict or all"),
        ("bySeries=maybe", "parameter bySeries"),
        ("time=device&continuation=1-3", "parameter continuation"),
        ("continuation=1-3-0-9", "parameter continuation"),
    ] {
        let response = node.get("a", parameters).await;
        assert!(response.status == 400 && response.text.contains(cause), "{parameters}: {}", response.text);
    }
}

#[test]
fn a_query_from_another_node_may_lack_its_options() {
    let sent = json!({
        "subject": { "Topic": "a" }, "since_ms": null, "until_ms": null, "rest": null, "order": "Oldest",
        "limit": null, "fields": ["t"], "step_ms": 60_000, "is_csv": true
    });
    assert!(serde_json::from_value::<Query>(sent).unwrap().options.is_default());
}

#[tokio::test(start_paused = true)]
async fn a_query_with_options_goes_to_a_node_with_a_replica() {
    let hub = hub();
    send_with(&hub, "{}", &[(Component, "one")]);
    let asked = Node::start_as(2, true, &hub, &MemDisk::new(), Limits::default());
    asked.local.is_hosting.store(false, Ordering::SeqCst);
    // The holder refuses every query that reaches it.
    let _holder = Node::start(&hub, &MemDisk::new(), Limits { response_bytes: 1, ..Limits::default() });
    assert_eq!(asked.get("a", "").await.status, 400);
    assert_eq!(asked.get("a", "bySeries=true").await.status, 400);
}

//! The two routes: rows, downsampling, limits, bad requests and permissions.

use std::time::Duration;

use fleetline_devices::{
    Condition, DeleteDevice, DeviceKey, EventRow, Op, PatchTwin, Property, PutDevice, endpoints,
};
use fleetline_env::memory::MemDisk;
use fleetline_hub::alarm_events::{AlarmChange, AlarmEvent, sample};
use fleetline_hub::http::rest::RestApi;
use fleetline_hub::memory::MemoryHub;
use fleetline_hub::memory_pool::Purpose;
use fleetline_iothub::bag::SystemProperty;
use fleetline_topics::message::Outgoing;
use fleetline_types::utc::format_time;
use fleetline_types::{PartitionId, TimestampMs};
use serde_json::{Value, json};

use super::kit::{Node, PARTITION, emit, hub, message, send, stamp};
use crate::History;
use crate::limits::{ADMITTED_MAX, Limits};

pub(super) fn node() -> Node {
    Node::start(&hub(), &MemDisk::new(), Limits::default())
}

fn create(hub: &MemoryHub, device: &str) {
    let key = DeviceKey::device(device);
    let [new_primary_key, new_secondary_key] = ["AAECAwQFBgcICQoLDA0ODw=="; 2].map(String::from);
    let put = PutDevice { key: key.clone(), new_primary_key, new_secondary_key, ..PutDevice::default() };
    hub.apply_to(&key, Op::PutDevice(put));
}

/// Adds a copy of the policy `service` with restrictions.
pub(super) fn restrict(hub: &MemoryHub, name: &str, devices: &[&str], actions: &[&str]) {
    hub.set(|settings| {
        let mut policy = settings.policies["service"].clone();
        policy.devices = devices.iter().copied().map(String::from).collect();
        policy.actions = actions.iter().copied().map(String::from).collect();
        settings.policies.insert(name.to_owned(), policy);
    });
}

#[test]
fn the_manual_has_all_routes() {
    fleetline_hub::manual::check_routes("history", History::ROUTES.iter().map(|endpoint| &endpoint.0));
}

#[tokio::test(start_paused = true)]
async fn telemetry_is_what_the_device_and_its_modules_have_sent() {
    let node = node();
    let hub = &node.hub;
    send(hub, "a", r#"{"id": 8944500102198304826}"#);
    send(hub, "a", b"\xff\x00");
    let mut of_module = message("a", "module");
    of_module.system.push(stamp(SystemProperty::ConnectionModuleId, "m"));
    let unstamped = EventRow { system: Vec::new(), ..message("a", "another producer") };
    hub.store_records(PARTITION, &[of_module, unstamped, message("b", "another device")]);
    emit(hub, "a", "functionOutput", endpoints::TELEMETRY);
    emit(hub, "a", "alarmEvents", endpoints::EVENTS);
    emit(hub, "a", "fileNotifications", endpoints::EVENTS);

    let all = node.get("a", "").await;
    assert_eq!(all.column("body"), json!([r#"{"id": 8944500102198304826}"#, null, "module"]));
    assert_eq!(all.column("base64"), json!([null, "/wA=", null]));
    assert_eq!(node.get("a", "module=m").await.column("moduleId"), json!(["m"]));
    assert_eq!(node.get("a", "module=").await.column("offset"), json!([0, 1]));
    assert_eq!(node.get("a", "kind=events").await.column("kind"), json!(["alarm"]));
    assert!(node.get("a", "field=id").await.text.ends_with(r#""values":{"id":8944500102198304826}}]}"#));
}

#[tokio::test(start_paused = true)]
async fn the_outcomes_of_commands_are_events() {
    let node = node();
    emit(&node.hub, "a", "commandEvents", endpoints::EVENTS);
    for query in ["kind=events", "kind=command"] {
        assert_eq!(node.get("a", query).await.column("kind"), json!(["command"]));
    }
    assert_eq!(node.get("a", "").await.column("kind"), json!([]));
}

#[tokio::test(start_paused = true)]
async fn downsampling_skips_and_counts_other_values() {
    let node = node();
    let start = node.hub.now_ms();
    for body in [r#"{"t":1.50}"#, r#"{"t":"off"}"#, r#"{"t":-0.5}"#, r#"{"u":1}"#, "text", r#"{"t":7}"#] {
        send(&node.hub, "a", body);
        node.hub.advance(20_000);
    }
    let [first, second] = [start, start + 60_000].map(format_time);
    let steps = node.get("a", "field=t&step=1m").await;
    assert_eq!((steps.column("time"), steps.column("count")), (json!([first, second]), json!([3, 1])));
    assert!(steps.text.contains(r#"{"t":{"count":2,"min":-0.5,"avg":0.5,"max":1.50,"skipped":1}}"#));
    assert_eq!(
        node.get("a", "field=t&step=1m&format=csv&order=newest").await.text,
        format!("time,t.count,t.min,t.avg,t.max\r\n{second},1,7,7.0,7\r\n{first},2,-0.5,0.5,1.50\r\n")
    );
    assert_eq!(node.get("a", "step=1m&since=80s").await.column("count"), json!([1, 3]));
}

#[tokio::test(start_paused = true)]
async fn csv_escapes_bodies_fields_and_their_names() {
    let node = node();
    send(&node.hub, "a", "=1+1");
    send(&node.hub, "a", r#"{"=n":"@x,y","t":-3}"#);
    let time = format_time(node.hub.now_ms());
    let whole = node.get("a", "format=csv&limit=1").await;
    assert_eq!(
        whole.text,
        format!(
            "time,offset,moduleId,properties,body,base64,creationTime,component\r\n{time},0,,{{}},'=1+1,,,\r\n"
        )
    );
    assert_eq!(whole.headers["content-type"], "text/csv; charset=utf-8");
    assert_eq!(whole.headers["x-ms-continuation"], "1-2");
    assert_eq!(whole.headers["x-retained-from"], time);
    let fields = node.get("a", "format=csv&field=%3Dn&field=t&field=u").await;
    assert_eq!(fields.text, format!("time,'=n,t,u\r\n{time},\"'@x,y\",-3,\r\n"));
}

#[tokio::test(start_paused = true)]
async fn a_result_beyond_a_limit_is_refused_or_paged() {
    let hub = hub();
    for _ in 0..60 {
        send(&hub, "a", r#"{"t":1}"#);
        hub.advance(1000);
    }
    let few_bytes = Limits { response_bytes: 1000, ..Limits::default() };
    let few_reads = Limits { scan_bytes: 9000, read_bytes: 1, ..Limits::default() };
    for limits in [few_bytes, few_reads] {
        let node = Node::start(&hub, &MemDisk::new(), limits);
        for order in ["order=oldest", "order=newest"] {
            let refused = node.get("a", order).await;
            assert!(refused.status == 400 && refused.text.contains("parameter limit"), "{}", refused.text);
            let (rows, pages) = node.pages("a", &format!("{order}&limit=100")).await;
            assert!(rows.len() == 60 && pages > 1);
            let (steps, pages) = node.pages("a", &format!("{order}&limit=100&field=t&step=4s")).await;
            let counts: Value = steps.iter().map(|step| step["count"].clone()).collect();
            assert_eq!((counts, pages > 1), (Value::from(vec![4; 15]), true));
        }
    }
    let node = Node::start(&hub, &MemDisk::new(), few_reads);
    assert!(node.get("a", "limit=5&step=1m").await.text.contains("use a shorter step"));
}

#[tokio::test(start_paused = true)]
async fn large_batches_of_a_busy_hub_count_only_against_the_time_limit() {
    let node = Node::start(&hub(), &MemDisk::new(), Limits { scan_bytes: 9000, ..Limits::default() });
    let batch: Vec<EventRow> = (0..200).map(|number| message(&format!("d{number}"), "{}")).collect();
    (0..60).for_each(|_| node.hub.store_records(PARTITION, &batch));
    node.round().await;
    for order in ["order=oldest", "order=newest"] {
        assert_eq!(node.get("d7", order).await.json()["rows"].as_array().unwrap().len(), 60);
    }

    *node.hub.reads.delay_max.lock() = Duration::from_secs(4);
    assert!(node.get("d7", "").await.text.contains("needs more than 20 s"));
    let (rows, pages) = node.pages("d7", "limit=100").await;
    assert!(rows.len() == 60 && pages > 1);
}

#[tokio::test(start_paused = true)]
async fn a_response_needs_room_in_the_memory_pool() {
    let node = node();
    node.pool.set_limit(Purpose::Queries, 1);
    let account = node.pool.account(Purpose::Queries);
    let unread_response = account.charge(1);
    assert_eq!(node.get("a", "").await.status, 429);
    drop(unread_response);
    assert_eq!((node.get("a", "").await.status, account.used()), (200, 0));
}

#[tokio::test(start_paused = true)]
async fn more_than_ten_thousand_rows_need_paging() {
    let node = node();
    node.hub.store_records(PARTITION, &vec![message("a", "1"); 10_000]);
    assert_eq!(node.get("a", "field=$body&format=csv").await.text.lines().count(), 10_001);
    send(&node.hub, "a", "1");
    assert!(node.get("a", "field=$body&format=csv").await.text.contains("more than 10000 rows"));
}

#[tokio::test(start_paused = true)]
async fn a_response_says_where_retention_has_cut_the_range() {
    let node = node();
    send(&node.hub, "a", "old");
    node.hub.advance(60_000);
    send(&node.hub, "a", "new");
    assert_eq!(node.get("a", "since=1h").await.json()["partlyExpired"], false);
    node.hub.trim(0, 1);
    let cut = node.get("a", "since=1h").await.json();
    assert_eq!(cut["retainedFrom"], format_time(node.hub.now_ms()));
    assert_eq!(cut["partlyExpired"], true);
    assert_eq!(node.get("a", "since=1h&format=csv").await.headers["x-partly-expired"], "true");
    node.hub.advance(60_000);
    assert_eq!(node.get("a", "since=30s").await.json()["partlyExpired"], false);
}

#[tokio::test(start_paused = true)]
async fn a_response_says_that_records_are_lost_or_have_expired_between_pages() {
    let node = node();
    for body in ["first", "second", "third"] {
        node.hub.advance(60_000);
        send(&node.hub, "a", body);
    }
    let first = node.get("a", "since=3m&limit=1").await.json();
    assert_eq!((&first["continuation"], &first["partlyExpired"]), (&json!("1-3"), &json!(false)));

    node.hub.lose_records(0, 1..2);
    let damaged = node.get("a", "since=3m").await;
    assert_eq!(damaged.column("body"), json!(["first", "third"]));
    assert_eq!(damaged.json()["partlyExpired"], true);

    node.hub.advance(181_000);
    node.hub.trim(0, 2);
    let second = node.get("a", "since=3m&limit=1&continuation=1-3").await;
    assert_eq!(second.column("body"), json!(["third"]));
    assert_eq!(second.json()["partlyExpired"], true);
}

#[tokio::test(start_paused = true)]
async fn a_bad_request_is_refused_with_its_cause() {
    let node = node();
    for (parameters, cause) in [
        ("since=1h&until=2h", "the range is reversed"),
        ("since=soon", "parameter since"),
        ("until=3600", "parameter until"),
        ("step=0s", "parameter step"),
        ("step=5", "parameter step"),
        ("limit=0", "parameter limit"),
        ("limit=10001", "parameter limit"),
        ("order=up", "oldest or newest"),
        ("format=xml", "json or csv"),
        ("kind=telemetry,twin", "parameter kind"),
        ("field=", "parameter field"),
        ("continuation=9-3", "parameter continuation"),
    ] {
        let response = node.get("a", parameters).await;
        assert!(response.status == 400 && response.text.contains(cause), "{parameters}: {}", response.text);
    }
    for parameters in ["", "topic=a/+/b", "topic=a/%23", "topic=$hub/devices/a/messages"] {
        assert_eq!(node.get_as("service", &format!("/hub/mqtt/history?{parameters}")).await.status, 400);
    }
}

#[tokio::test(start_paused = true)]
async fn a_full_queue_answers_429() {
    let node = node();
    let others = node.history.admitted.try_acquire_many(ADMITTED_MAX as u32).unwrap();
    let refused = node.get("a", "").await;
    assert_eq!((refused.status, refused.headers["retry-after"].as_str()), (429, "1"));
    drop(others);
    assert_eq!(node.get("a", "").await.status, 200);
}

#[tokio::test(start_paused = true)]
async fn a_recreated_device_starts_with_an_empty_history() {
    let node = node();
    let (hub, key) = (&node.hub, DeviceKey::device("a"));
    create(hub, "a");
    send(hub, "a", "first");
    let condition = Condition { kind: Condition::ANY, tag: 0 };
    hub.apply_to(&key, Op::DeleteDevice(DeleteDevice { key: key.clone(), condition }));
    assert_eq!(node.get_as("service", "/hub/devices/a/history").await.status, 404);
    hub.advance(1);
    create(hub, "a");
    send(hub, "a", "second");
    assert_eq!(node.get_as("service", "/hub/devices/a/history").await.column("body"), json!(["second"]));
    let events = node.get_as("service", "/hub/devices/a/history?kind=lifecycle").await;
    assert_eq!(events.column("type"), json!(["createDeviceIdentity"]));
    assert_eq!(node.get("a", "").await.column("body"), json!(["first", "second"]));
    assert_eq!(
        node.get("a", "kind=lifecycle").await.column("type"),
        json!(["createDeviceIdentity", "deleteDeviceIdentity", "createDeviceIdentity"])
    );
}

#[tokio::test(start_paused = true)]
async fn a_replacement_does_not_show_the_end_of_its_predecessors_alarm() {
    let node = node();
    create(&node.hub, "a");
    for reason in ["deviceDeleted", "resolved"] {
        let body = json!({ "clearReason": reason }).to_string().into();
        let event = AlarmEvent { time_ms: node.hub.now_ms(), body, ..sample(AlarmChange::Cleared, "a") };
        node.hub.apply_to(&DeviceKey::device("a"), Op::Emit(event.into_emit()));
    }
    let own = node.get_as("service", "/hub/devices/a/history?kind=alarm").await;
    assert_eq!(own.column("body"), json!([r#"{"clearReason":"resolved"}"#]));
    assert_eq!(node.get("a", "kind=alarm").await.column("type"), json!(["alarmCleared", "alarmCleared"]));
}

#[tokio::test(start_paused = true)]
async fn a_policy_sees_only_its_devices_and_twins_only_with_that_permission() {
    let node = node();
    let (hub, key) = (&node.hub, DeviceKey::device("a"));
    restrict(hub, "site", &["a*"], &[]);
    restrict(hub, "events", &[], &["events/read"]);
    restrict(hub, "viewer", &[], &["events/read", "twins/read"]);
    create(hub, "a");
    let desired = r#"{"registryCredentials":{"r":{"username":"someone","password":"hidden"}}}"#.into();
    let condition = Condition { kind: Condition::ANY, tag: 0 };
    hub.apply_to(
        &key,
        Op::PatchTwin(PatchTwin { key: key.clone(), desired, condition, ..PatchTwin::default() }),
    );

    for (policy, target, status) in [
        ("site", "/hub/devices/a/history", 200),
        ("site", "/hub/devices/b/history?includeDeleted=true", 401),
        ("site", "/hub/mqtt/history?topic=a", 401),
        ("registryRead", "/hub/devices/a/history", 401),
        ("events", "/hub/mqtt/history?topic=a", 401),
        ("events", "/hub/devices/a/history?kind=twin", 403),
    ] {
        assert_eq!(node.get_as(policy, target).await.status, status, "{policy} {target}");
    }
    let target = "/hub/devices/a/history?kind=events";
    let without_twins = node.get_as("events", target).await;
    assert_eq!(without_twins.json()["kinds"], json!(["connection", "lifecycle", "alarm", "command"]));
    assert_eq!(without_twins.column("body"), json!([""]));
    let redacted = node.get_as("viewer", target).await.text;
    assert!(redacted.contains("someone") && !redacted.contains("hidden"), "{redacted}");
    assert!(node.get_as("service", target).await.text.contains("hidden"));
}

#[tokio::test(start_paused = true)]
async fn a_viewer_sees_no_secret_that_telemetry_repeats() {
    const URL: &str = "https://hub/updates/7/a?sig=hunter2";
    const HIDDEN: &str = "https://hub/updates/7/a?sig=REDACTED";
    let node = node();
    restrict(&node.hub, "viewer", &[], &["events/read", "twins/read"]);
    let [secret, hidden] = [URL, HIDDEN].map(|url| json!({ "url": url }).to_string());
    let unchanged = |body: &str| (body.to_owned(), body.to_owned());
    let (sent, shown): (Vec<String>, Vec<String>) = [
        (format!("\u{feff}{secret}\0"), hidden.clone()),
        (secret.replace('/', "\\/").replace('=', "\\u003d"), hidden.clone()),
        (secret, hidden),
        (format!("failed: {URL}"), format!("failed: {HIDDEN}")),
        unchanged("no registryCredentials"),
        unchanged(r#"{"t": 1.10, "missing": "registryCredentials"}"#),
    ]
    .into_iter()
    .unzip();
    for body in &sent {
        let properties = vec![Property { name: "url".into(), value: URL.into() }];
        node.hub.store_records(PARTITION, &[EventRow { properties, ..message("a", body) }]);
    }
    let target = "/hub/devices/a/history?includeDeleted=true";
    assert_eq!(node.get_as("service", target).await.column("body"), json!(sent));
    assert_eq!(node.get_as("viewer", target).await.column("body"), json!(shown));
    for parameters in ["format=json", "format=csv", "field=url"] {
        let text = node.get_as("viewer", &format!("{target}&{parameters}")).await.text;
        assert!(text.contains(HIDDEN) && !text.contains("hunter2"), "{text}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_topic_has_the_messages_of_exactly_that_topic() {
    let node = node();
    node.round().await;
    for (topic, payload) in [("site/a b", "21.50"), ("site/a b/c", "1"), ("site/a b", "on")] {
        let outgoing = Outgoing { topic, qos: 1, payload: payload.as_bytes(), ..Outgoing::default() };
        node.hub.store(PartitionId::of_topics(0), outgoing.batch(TimestampMs(0)).unwrap()).unwrap();
    }
    node.round().await;
    let all = node.get_as("service", "/hub/mqtt/history?topic=site/a+b").await;
    assert_eq!((all.column("body"), all.column("qos")), (json!(["21.50", "on"]), json!([1, 1])));
    assert!(all.json()["note"].as_str().unwrap().contains("QoS 0"));
    let numbers = node.get_as("service", "/hub/mqtt/history?topic=site/a%20b&field=$body").await;
    assert!(numbers.text.ends_with(r#""values":{"$body":21.50}}]}"#), "{}", numbers.text);
}

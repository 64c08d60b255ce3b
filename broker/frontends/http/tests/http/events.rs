//! Sending to streams with the APIs of Event Hubs and Event Grid.

use fleetline_batch::RecordView;
use fleetline_hub::named_streams::{self, NamedStream, StreamRetention};
use fleetline_iothub::sas::{SasKey, generate_token};
use serde_json::json;

use crate::integration::world::{POLICY_KEY, World};

const BATCH: &str = "Content-Type: application/vnd.microsoft.servicebus.json";

async fn create(world: &World, name: &str) -> NamedStream {
    named_streams::create(world.hub.node(1).as_ref(), name, 4, StreamRetention::default()).await.unwrap()
}

/// A token as the samples of Event Hubs sign it: with the text of the key.
fn token(world: &World, resource: &str, policy: &str) -> String {
    let key = SasKey::new(POLICY_KEY.as_bytes()).unwrap();
    format!(
        "Authorization: {}",
        generate_token(resource, &key, world.hub.now_ms() / 1000 + 3600, Some(policy))
    )
}

async fn post(world: &World, path: &str, headers: &[&str], body: &str) -> u16 {
    world.connect().call("POST", path, headers, body.as_bytes()).await.status
}

/// A record as `key body name=value …`.
fn summary(record: &RecordView) -> String {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let properties = record.properties().map(|(name, value)| format!("{}={}", text(&name), text(&value)));
    [text(&record.device), text(&record.body)].into_iter().chain(properties).collect::<Vec<_>>().join(" ")
}

fn stored(world: &World, stream: &NamedStream, index: u32) -> Vec<String> {
    world.hub.records_in(stream.partition(index).unwrap()).iter().map(summary).collect()
}

#[tokio::test]
async fn events_go_to_the_partition_of_their_key() {
    let world = World::new();
    let stream = create(&world, "alarms").await;
    let login = token(&world, "https://hub.example/alarms", "service");
    let login = login.as_str();
    let keyed = r#"BrokerProperties: {"PartitionKey":"machine-2"}"#;
    let headers = [login, keyed, "Priority: \"High\"", "X-Forwarded-For: 10.0.0.1", "Cookie: a=b"];
    assert_eq!(post(&world, "/alarms/messages?timeout=60&api-version=2014-01", &headers, "one").await, 201);
    let batch = json!([
        { "Body": "two", "UserProperties": { "iothub-connection-device-id": "pump", "n": 7 } },
        { "Body": { "a": 1 }, "BrokerProperties": { "PartitionKey": "machine-0" } },
    ]);
    assert_eq!(post(&world, "/Alarms/messages", &[login, keyed, BATCH], &batch.to_string()).await, 201);
    assert_eq!(
        post(&world, "/alarms/partitions/1/messages", &[login, "iothub-app-Room: 4"], "three").await,
        201
    );
    assert_eq!(post(&world, "/alarms/publishers/machine-9/messages", &[login, keyed], "four").await, 201);
    let last = ["machine-2 one priority=High", "machine-2 two iothub-connection-device-id=pump n=7"];
    assert_eq!(stored(&world, &stream, 3), last);
    assert_eq!(stored(&world, &stream, 0), [r#"machine-0 {"a":1}"#]);
    assert_eq!(stored(&world, &stream, 1), [" three Room=4"]);
    assert_eq!(stored(&world, &stream, 2), ["machine-9 four"]);
}

#[tokio::test]
async fn a_node_that_is_behind_finds_a_new_stream() {
    let world = World::new();
    world.node.fall_behind();
    let stream = create(&world, "alarms").await;
    assert_eq!(post(&world, "/alarms/partitions/0/messages", &[&world.policy("service")], "x").await, 201);
    assert_eq!(stored(&world, &stream, 0), [" x"]);
}

#[tokio::test]
async fn the_device_stream_drops_the_names_of_stamps() {
    let world = World::new();
    let login = world.policy("service");
    let headers = [login.as_str(), "iothub-connection-device-id: pump", "level: 2"];
    assert_eq!(post(&world, "/hub/partitions/2/messages", &headers, "x").await, 201);
    let records = world.hub.records_in(fleetline_types::PartitionId(2));
    assert_eq!(records.iter().map(summary).collect::<Vec<_>>(), [" x level=2"]);
}

#[tokio::test]
async fn refused_requests_store_nothing() {
    let world = World::new();
    let stream = create(&world, "alarms").await;
    let (login, other) = (world.policy("service"), token(&world, "sb://hub.example/orders", "service"));
    let (reader, publisher) =
        (world.policy("registryRead"), token(&world, "sb://hub.example/alarms/publishers/a", "service"));
    let long_key =
        json!([{ "Body": "a" }, { "Body": "b", "BrokerProperties": { "PartitionKey": "k".repeat(129) } }]);
    let good = json!({ "specversion": "1.0", "id": "1", "source": "/s", "type": "T" });
    let (long_key, half_good) = (long_key.to_string(), json!([good, { "id": "2" }]).to_string());
    let large = "x".repeat((1 << 20) + 1);
    let rows: [(&str, &[&str], &str, u16); 12] = [
        ("/alarms/messages", &[], "x", 401),
        ("/alarms/messages", &[&other], "x", 401),
        ("/alarms/messages", &[&reader], "x", 401),
        ("/alarms/publishers/b/messages", &[&publisher], "x", 401),
        ("/streams/alarms/api/events", &["aeg-sas-key: b3RoZXI="], "[]", 401),
        ("/orders/messages", &[&login], "x", 404),
        ("/alarms/partitions/4/messages", &[&login], "x", 400),
        ("/alarms/messages", &[&login, "BrokerProperties: {"], "x", 400),
        ("/alarms/messages", &[&login, BATCH], &long_key, 400),
        ("/alarms/messages", &[&login], &large, 413),
        ("/streams/alarms/api/events", &[&login], &half_good, 400),
        ("/streams/hub/api/events", &[&login], "[]", 404),
    ];
    for (path, headers, body, status) in rows {
        assert_eq!(post(&world, path, headers, body).await, status, "{path} {headers:?}");
    }
    assert!((0..4).all(|index| stored(&world, &stream, index).is_empty()));
}

#[tokio::test]
async fn a_key_for_one_stream_publishes_only_there() {
    let world = World::new();
    let stream = create(&world, "alarms").await;
    create(&world, "orders").await;
    let app = json!({ "rights": ["serviceConnect"], "primaryKey": "b25l", "secondaryKey": "dHdv", "streams": ["al*"] });
    world.hub.put("policies", json!({ "app": app }).to_string());
    let event = r#"{"specversion":"1.0","id":"1","source":"/s","type":"Overheated","subject":"machine-2"}"#;
    for (path, status) in [
        ("/streams/alarms/api/events/api/events?api-version=2018-01-01", 200),
        ("/streams/orders/api/events", 401),
        ("/hub/messages", 401),
    ] {
        assert_eq!(post(&world, path, &["aeg-sas-key: dHdv"], event).await, status, "{path}");
    }
    let properties = "eventSchema=CloudEventSchemaV1_0 eventType=Overheated subject=machine-2";
    assert_eq!(stored(&world, &stream, 3), [format!("machine-2 {event} {properties}")]);
}

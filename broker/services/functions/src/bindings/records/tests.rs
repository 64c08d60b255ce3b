//! Goldens of what functions get.

use std::sync::LazyLock;

use fleetline_batch::{BatchBuilder, BatchReader, Compression, Producer, RecordRef};
use fleetline_devices::endpoints;
use fleetline_types::TimestampMs;
use fleetline_worker::Event;
use serde_json::json;

use super::*;
use crate::config::expression::Scope;

static ORIGIN: LazyLock<Origin> = LazyLock::new(|| Origin {
    partition: 3,
    group: "$fn-a-f".into(),
    hub: "hub".into(),
    host: "hub.example".into(),
});

type Pairs<'a> = &'a [(&'a str, &'a str)];

fn record(
    offset: u64,
    bits: u64,
    system: &[(SystemProperty, &str)],
    properties: Pairs<'_>,
    body: &[u8],
) -> StreamRecord {
    let system: Vec<(u8, &[u8])> = system.iter().map(|(id, value)| (id.number(), value.as_bytes())).collect();
    let properties: Vec<(&[u8], &[u8])> =
        properties.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes())).collect();
    let mut builder = BatchBuilder::new(1 << 20);
    builder
        .push(&RecordRef {
            device: b"pump-7",
            time: TimestampMs(1_795_500_938_000),
            endpoints: bits,
            system: &system,
            properties: &properties,
            body,
        })
        .unwrap();
    let batch = builder.finish(Producer::default(), Compression::None).unwrap();
    let view = BatchReader::new(batch).unwrap().next().unwrap().unwrap();
    StreamRecord { offset, enqueued_ms: 1_795_500_938_123, view }
}

fn telemetry(offset: u64, body: &str) -> StreamRecord {
    let system = [
        (SystemProperty::MessageId, "m1"),
        (SystemProperty::ContentType, "application/json"),
        (SystemProperty::ConnectionGenerationId, "637"),
        (SystemProperty::ConnectionAuthMethod, "s"),
    ];
    record(offset, endpoints::TELEMETRY, &system, &[("level", "high")], body.as_bytes())
}

fn lifecycle(operation: &str, source: &str) -> StreamRecord {
    let system = [(SystemProperty::MessageSource, source)];
    record(9, endpoints::EVENTS, &system, &[("opType", operation)], br#"{"deviceId":"pump-7"}"#)
}

fn trigger(kind: StreamKind, data_type: DataType) -> StreamTrigger {
    StreamTrigger {
        kind,
        many: false,
        data_type,
        group: None,
        sources: Vec::new(),
        types: Vec::new(),
        own: false,
        hub_name: "hub".into(),
        event_hub: None,
        named_stream: None,
    }
}

fn system() -> Json {
    json!({
        "SequenceNumber": 41, "Offset": "41", "PartitionKey": "pump-7",
        "EnqueuedTimeUtc": "2026-11-24T06:15:38.1230000Z",
        "x-opt-sequence-number": 41, "x-opt-offset": "41",
        "x-opt-enqueued-time": "2026-11-24T06:15:38.1230000Z",
        "iothub-connection-device-id": "pump-7",
        "iothub-connection-auth-method":
            r#"{"scope":"device","type":"sas","issuer":"iothub","acceptingIpFilterRule":null}"#,
        "iothub-connection-auth-generation-id": "637",
        "iothub-enqueuedtime": "2026-11-24T06:15:38.1230000Z",
        "iothub-message-source": "Telemetry",
        "message-id": "m1", "content-type": "application/json",
    })
}

fn context_json() -> Json {
    json!({
        "ConsumerGroupName": "$fn-a-f", "EventHubPath": "hub", "EventHubName": "hub",
        "FullyQualifiedNamespace": "hub.example", "Owner": "", "PartitionId": "3",
        "RuntimeInformation": {
            "PartitionId": "3", "LastEnqueuedOffset": "41", "LastSequenceNumber": 41,
            "LastEnqueuedTimeUtc": "2026-11-24T06:15:38.1230000Z",
        },
    })
}

#[test]
fn one_record() {
    let data = one(&trigger(StreamKind::Events, DataType::Any), &ORIGIN, &telemetry(41, r#"{"t":1.50}"#));
    // As it came: the digits are the sender's.
    assert_eq!(data.value, Value::Json(r#"{"t":1.50}"#.into()));
    let expected = json!({
        "PartitionContext": context_json(),
        "EnqueuedTimeUtc": "2026-11-24T06:15:38.1230000Z",
        "Offset": "41", "PartitionKey": "pump-7", "SequenceNumber": 41,
        "Properties": { "level": "high" },
        "SystemProperties": system(),
    });
    assert_eq!(Json::Object(data.fields.get().clone()), expected);
    let of_metadata = |name: &str| data.metadata.iter().find(|(found, _)| found == name).unwrap().1.clone();
    assert_eq!(of_metadata("Offset"), Value::Json(r#""41""#.into()));
    assert!(data.metadata.iter().all(|(_, value)| matches!(value, Value::Json(_))));
}

/// Functions follow the trace of who has sent a record.
#[test]
fn traces_go_on() {
    let parent = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
    let parent_of = |properties: &[(&str, &str)]| {
        let sent = record(1, endpoints::TELEMETRY, &[], properties, b"{}");
        let data = one(&trigger(StreamKind::Events, DataType::Any), &ORIGIN, &sent);
        data.trace_parent
    };
    assert_eq!(parent_of(&[("Diagnostic-Id", parent)]).as_deref(), Some(parent));
    assert_eq!(parent_of(&[("Diagnostic-Id", "other"), ("traceparent", parent)]).as_deref(), Some(parent));
    assert_eq!(parent_of(&[("level", "high")]), None);
}

/// A back end may choose a device's id as its key: the metadata names no device then.
#[test]
fn a_key_is_no_device() {
    let sent = record(1, endpoints::TELEMETRY, &[(SystemProperty::MessageId, "m")], &[], b"{}");
    let data = one(&trigger(StreamKind::Events, DataType::Any), &ORIGIN, &sent);
    assert_eq!((&data.fields.get()["PartitionKey"], sent.device()), (&json!("pump-7"), None));
    let system = data.fields.get()["SystemProperties"].as_object().unwrap();
    assert!(
        !system.contains_key("iothub-connection-device-id") && !system.contains_key("iothub-message-source")
    );
}

#[test]
fn many_records() {
    let records = [telemetry(40, "1"), telemetry(41, r#"{"t":2}"#)];
    let data = many(&trigger(StreamKind::Events, DataType::Any), &ORIGIN, &records);
    assert_eq!(data.value, Value::Json(r#"[1,{"t":2}]"#.into()));
    assert_eq!(data.fields.get()["SystemPropertiesArray"][1], system());
    assert_eq!(data.fields.get()["PartitionContext"], context_json());
    assert_eq!(data.fields.get()["SequenceNumberArray"], json!([40, 41]));
    assert_eq!(data.fields.get()["OffsetArray"], json!(["40", "41"]));
    assert_eq!(data.fields.get()["PartitionKeyArray"], json!(["pump-7", "pump-7"]));
    assert_eq!(data.fields.get()["PropertiesArray"], json!([{ "level": "high" }, { "level": "high" }]));
    assert_eq!(data.fields.get()["EnqueuedTimeUtcArray"].as_array().unwrap().len(), 2);
    assert_eq!(data.fields.get().len(), 7);
}

/// Workers inside the node get the same, and no text of it.
#[test]
fn records_as_they_are() {
    let records = [telemetry(40, "1"), telemetry(41, r#"{"t":2}"#)];
    let of = |many| StreamTrigger { many, ..trigger(StreamKind::Events, DataType::Any) };
    let data = events(&of(true), &ORIGIN, &records).unwrap();
    let batch = data.events.unwrap();
    assert_eq!((batch.partition, batch.events.len()), (3, 2));
    let Event { offset, enqueued_ms, system, properties, body } = &batch.events[1];
    assert_eq!((*offset, *enqueued_ms, body.as_ref()), (41, 1_795_500_938_123, &br#"{"t":2}"#[..]));
    assert_eq!(properties, &[("level".into(), "high".into())]);
    let Json::Object(expected) = self::system() else { panic!() };
    let places = ["SequenceNumber", "Offset", "PartitionKey", "EnqueuedTimeUtc"];
    let expected =
        expected.iter().filter(|(name, _)| !places.contains(&name.as_str()) && !name.starts_with("x-opt"));
    let expected: Vec<(&str, &str)> =
        expected.map(|(name, value)| (name.as_str(), value.as_str().unwrap())).collect();
    let mut found: Vec<(&str, &str)> =
        system.iter().map(|(name, value)| (*name, std::str::from_utf8(value).unwrap())).collect();
    found.sort_unstable();
    let mut sorted = expected.clone();
    sorted.sort_unstable();
    assert_eq!(found, sorted);
    // Expressions find the same as ever.
    let fields = |data: &TriggerData| data.fields.get().clone();
    assert_eq!(
        fields(&events(&of(true), &ORIGIN, &records).unwrap()),
        fields(&many(&of(true), &ORIGIN, &records))
    );
    let single = events(&of(false), &ORIGIN, &records[1..]).unwrap();
    assert_eq!(fields(&single), fields(&one(&of(false), &ORIGIN, &records[1])));
    assert_eq!(single.body.get()["t"], 2);
    assert!(events(&trigger(StreamKind::Twins, DataType::Any), &ORIGIN, &records).is_none());
}

#[test]
fn values_by_type() {
    let bytes = record(1, 1, &[], &[], &[0xff]);
    let text = record(1, 1, &[], &[], b"hi");
    let value = |data_type, record| one(&trigger(StreamKind::Events, data_type), &ORIGIN, record).value;
    assert_eq!(value(DataType::Any, &text), Value::Text("hi".into()));
    assert_eq!(value(DataType::Any, &bytes), Value::Bytes(Bytes::from_static(&[0xff])));
    assert_eq!(value(DataType::Binary, &text), Value::Bytes("hi".into()));
    assert_eq!(value(DataType::Text, &telemetry(1, "{}")), Value::Text("{}".into()));
    let values = |data_type, records: &[StreamRecord]| {
        many(&trigger(StreamKind::Events, data_type), &ORIGIN, records).value
    };
    let both = [telemetry(1, "{}"), text.clone()];
    assert_eq!(values(DataType::Any, &both), Value::TextList(vec!["{}".into(), "hi".into()]));
    assert_eq!(values(DataType::Text, &both[..1]), Value::TextList(vec!["{}".into()]));
    let mixed = [text, bytes];
    assert_eq!(
        values(DataType::Any, &mixed),
        Value::BytesList(vec!["hi".into(), Bytes::from_static(&[0xff])])
    );
}

#[test]
fn hub_events_in_event_grid_form() {
    let data = one(
        &trigger(StreamKind::HubEvents, DataType::Any),
        &ORIGIN,
        &lifecycle("createDeviceIdentity", "deviceLifecycleEvents"),
    );
    let Value::Json(text) = data.value else { panic!() };
    let event: Json = serde_json::from_slice(&text).unwrap();
    assert_eq!(
        event,
        json!({
            "id": event["id"], "topic": "/hubs/hub.example", "subject": "devices/pump-7",
            "eventType": "Microsoft.Devices.DeviceCreated", "eventTime": "2026-11-24T06:15:38.0000000Z",
            "data": { "hubName": "hub", "deviceId": "pump-7", "twin": { "deviceId": "pump-7" } },
            "dataVersion": "1", "metadataVersion": "1",
        })
    );
    let record = lifecycle("deviceConnected", "deviceConnectionStateEvents");
    let connected = grid::event_data(&ORIGIN.host, &record.view);
    assert_eq!(connected["deviceConnectionStateEventInfo"], json!({ "deviceId": "pump-7" }));
}

#[test]
fn who_gets_what() {
    let created = lifecycle("createDeviceIdentity", "deviceLifecycleEvents");
    let twin = lifecycle("updateTwin", "twinChangeEvents");
    let poison = lifecycle("x", POISON_SOURCE);
    let output = record(
        1,
        endpoints::TELEMETRY,
        &[(SystemProperty::MessageSource, OUTPUT_SOURCE)],
        &[(ORIGIN_PROPERTY, "a/f")],
        b"1",
    );
    // A record of a client that isn't a device has no bits at all.
    let foreign = record(1, 0, &[], &[], b"1");
    let all = [&telemetry(1, "1"), &created, &twin, &poison, &output, &foreign];
    let found =
        |trigger: &StreamTrigger, origin: &str| all.map(|record| u8::from(wanted(trigger, origin, record)));
    let events = trigger(StreamKind::Events, DataType::Any);
    assert_eq!(found(&events, "a/f"), [1, 0, 0, 0, 0, 1]);
    assert_eq!(found(&events, "a/g"), [1, 0, 0, 0, 1, 1]);
    assert_eq!(found(&StreamTrigger { own: true, ..events.clone() }, "a/f"), [1, 0, 0, 0, 1, 1]);
    let named = StreamTrigger { sources: vec!["twinchangeevents".into(), "functionpoison".into()], ..events };
    assert_eq!(found(&named, "a/g"), [1, 0, 1, 0, 1, 1]);
    assert_eq!(found(&trigger(StreamKind::Twins, DataType::Any), "a/f"), [0, 0, 1, 0, 0, 0]);
    let grid = trigger(StreamKind::HubEvents, DataType::Any);
    assert_eq!(found(&grid, "a/f"), [0, 1, 0, 0, 0, 0]);
    let types = vec!["microsoft.devices.devicedeleted".to_owned()];
    assert_eq!(found(&StreamTrigger { types, ..grid }, "a/f"), [0; 6]);
}

#[test]
fn only_triggers_that_ask_get_alarm_events_and_a_device_forges_none() {
    use fleetline_hub::alarm_events::{AlarmChange, sample_record};
    let event =
        |change| StreamRecord { offset: 1, enqueued_ms: 0, view: sample_record(change, "d").unwrap() };
    let claims = [("opType", "alarmRaised"), ("iothub-message-source", ALARM_SOURCE)];
    let forged =
        record(2, endpoints::TELEMETRY, &[(SystemProperty::ConnectionAuthMethod, "s")], &claims, b"{}");
    let all = [event(AlarmChange::Raised), event(AlarmChange::Cleared), forged];
    let (by_source, by_type) = (&["alarmevents"][..], &["fleetline.alarmraised"][..]);
    let none: &[&str] = &[];
    let owned = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
    for (kind, sources, types, expected) in [
        (StreamKind::Events, none, none, [false, false, true]),
        (StreamKind::Events, by_source, none, [true, true, true]),
        (StreamKind::Twins, none, none, [false, false, false]),
        (StreamKind::HubEvents, none, none, [false, false, false]),
        (StreamKind::HubEvents, none, &["microsoft.devices.devicecreated"][..], [false, false, false]),
        (StreamKind::HubEvents, by_source, none, [true, true, false]),
        (StreamKind::HubEvents, none, by_type, [true, false, false]),
    ] {
        let asking =
            StreamTrigger { sources: owned(sources), types: owned(types), ..trigger(kind, DataType::Any) };
        assert_eq!(
            all.each_ref().map(|record| wanted(&asking, "a/f", record)),
            expected,
            "{sources:?} {types:?}"
        );
    }
}

#[test]
fn event_grid_triggers_get_telemetry_on_request() {
    let default = trigger(StreamKind::HubEvents, DataType::Any);
    let asking = StreamTrigger { types: vec![TELEMETRY_TYPE.to_ascii_lowercase()], ..default.clone() };
    let sent = telemetry(7, r#"{"t":21}"#);
    let written =
        record(8, endpoints::TELEMETRY, &[(SystemProperty::MessageSource, OUTPUT_SOURCE)], &[], b"{}");
    assert!(wanted(&asking, "a/f", &sent));
    assert!(!wanted(&default, "a/f", &sent) && !wanted(&asking, "a/f", &written));
    for (body, expected) in
        [(r#"{"t":21}"#, json!({ "t": 21 })), ("on", json!("b24=")), ("1e999", json!("MWU5OTk="))]
    {
        let Value::Json(event) = one(&asking, &ORIGIN, &telemetry(7, body)).value else { panic!("{body}") };
        let event: Json = serde_json::from_slice(&event).unwrap();
        assert_eq!((&event["eventType"], &event["data"]["body"]), (&json!(TELEMETRY_TYPE), &expected));
    }
}

#[test]
fn a_body_can_not_replace_the_sender_of_an_event_or_of_a_service_bus_message() {
    let body = r#"{"deviceId":"other","SystemProperties":{"iothub-connection-module-id":"forged"},
        "ApplicationProperties":{"iothub-connection-module-id":"forged"}}"#;
    for kind in [StreamKind::Events, StreamKind::ServiceBus] {
        let given = one(&trigger(kind, DataType::Any), &ORIGIN, &telemetry(0, body));
        let scope = Scope { metadata: given.fields, body: given.body, ..Scope::default() };
        assert_eq!(
            scope.expand("{deviceId} {SystemProperties.iothub-connection-device-id}").unwrap(),
            "pump-7 pump-7"
        );
        assert!(scope.expand("{SystemProperties.iothub-connection-module-id}").is_err());
        assert!(scope.expand("{ApplicationProperties.iothub-connection-module-id}").is_err());
    }
}

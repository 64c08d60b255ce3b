//! Evaluation of routes, from the JSON of the setting to the outputs.

mod alarms;
mod azure;
mod decoders;
mod endpoints;
mod memory;
mod values;
mod windows;

use fleetline_batch::RecordRef;
use fleetline_iothub::bag::SystemProperty;
use fleetline_topics::message::{Outgoing, property};
use fleetline_types::{Offset, PartitionId, TimestampMs};
use serde_json::{Value, json};

use crate::setting::Routing;
use crate::{
    Counts, Inputs, Message, Origin, Output, Position, RouteCount, Rules, Scope, SharedMessage, Template,
};

fn message(origin: Origin, record: &RecordRef<'_>) -> Message {
    let record = record.alone().unwrap();
    Message { origin, partition: PartitionId(3), offset: Offset(7), enqueued: TimestampMs(1500), record }
}

fn from_device(system: &[(SystemProperty, &str)], properties: &[(&str, &str)], body: &[u8]) -> Message {
    let system = system.iter().chain(&[(SystemProperty::ConnectionAuthMethod, "s")]);
    let system: Vec<_> = system.map(|(property, value)| (property.number(), value.as_bytes())).collect();
    let properties: Vec<_> =
        properties.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes())).collect();
    let record =
        RecordRef { device: b"pump", system: &system, properties: &properties, body, ..RecordRef::default() };
    message(Origin::Devices, &record)
}

fn telemetry(body: &str) -> Message {
    from_device(&[], &[], body.as_bytes())
}

fn published(topic: &str, payload: &str) -> Message {
    let system: [(u8, &[u8]); 1] = [(property::CLIENT, b"meter")];
    let outgoing =
        Outgoing { topic, qos: 1, system: &system, payload: payload.as_bytes(), ..Outgoing::default() };
    message(Origin::Topics, &outgoing.record(TimestampMs(0)))
}

fn rules(routing: Value, endpoint: &str) -> Rules {
    Rules::new(&serde_json::from_value::<Routing>(routing).unwrap(), endpoint, "plant").unwrap()
}

/// The rules of an endpoint with these routes, which are named `0`, `1` and so on.
fn routes(mut routes: Value) -> Rules {
    for (number, route) in routes.as_array_mut().unwrap().iter_mut().enumerate() {
        route["name"] = number.to_string().into();
        route["endpointNames"] = json!(["e"]);
    }
    rules(json!({ "routes": routes }), "e")
}

fn twin() -> Value {
    json!({ "tags": { "site": "b", "floor": 2 }, "properties": { "desired": { "limit": 80 } } })
}

/// Supplies the twin only if the rules ask for it, as the delivery service does.
fn evaluate(rules: &Rules, message: &Message) -> (Vec<Output>, Vec<(String, RouteCount)>) {
    let (mut outputs, mut counts) = (Vec::new(), Counts::default());
    let twin = rules.needs_twin(message).then(twin);
    rules.evaluate(message, Inputs { twin: twin.as_ref(), ..Inputs::default() }, &mut outputs, &mut counts);
    (outputs, counts.iter().map(|(name, count)| (name.to_owned(), count)).collect())
}

fn bodies(rules: &Rules, message: &Message) -> Vec<String> {
    evaluate(rules, message)
        .0
        .iter()
        .map(|output| String::from_utf8_lossy(output.body()).into_owned())
        .collect()
}

fn holds(condition: &str, message: &Message) -> bool {
    !bodies(&routes(json!([{ "condition": condition }])), message).is_empty()
}

#[test]
fn conditions_read_properties_the_body_and_the_twin() {
    let system = [
        (SystemProperty::ContentType, "Application/JSON; charset=utf-8"),
        (SystemProperty::Component, "motor"),
    ];
    let properties = [("Level", "high"), ("processing-path", "hot"), ("a.b", "7")];
    let message = from_device(&system, &properties, br#"{"temp":81,"history":[{"month":"Feb"}]}"#);
    for condition in [
        "",
        "level = 'high' AND processing-path = 'hot' AND as_number(a.b) = 7 AND $level = 'high'",
        "$connectionDeviceId = 'pump' AND $iothub-connection-device-id = 'pump' AND {$dt-subject} = 'motor'",
        "$enqueuedTime = '1970-01-01T00:00:01.5000000Z' AND contains($connectionAuthMethod, 'sas')",
        "$body.temp > $twin.properties.desired.limit AND $twin.tags.site = 'b'",
        "$Body.history[0].month = 'Feb'",
    ] {
        assert!(holds(condition, &message), "{condition}");
    }
    for condition in
        ["level = 'HIGH'", "$body.Temp = 81", "missing != 'a'", "null", "$body.temp", "is_defined($topic)"]
    {
        assert!(!holds(condition, &message), "{condition}");
    }
}

#[test]
fn a_producer_cannot_pose_as_a_device() {
    let properties: [(&[u8], &[u8]); 2] =
        [(b"connectionDeviceId", b"pump"), (b"$connectionDeviceId", b"pump")];
    let forged = message(
        Origin::Devices,
        &RecordRef { device: b"pump", properties: &properties, ..RecordRef::default() },
    );
    assert!(!holds("$connectionDeviceId = 'pump'", &forged));
    assert!(holds("$partitionKey = 'pump'", &forged));
    assert_eq!(forged.sender(), None);
}

#[test]
fn bodies_are_json_unless_they_declare_another_type() {
    let text = "\u{feff}{\"a\":\"é\"}";
    let little: Vec<u8> = text.encode_utf16().skip(1).flat_map(u16::to_le_bytes).collect();
    let big: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
    let wide: Vec<u8> = text.chars().flat_map(|c| u32::from(c).to_le_bytes()).collect();
    for (encoding, body) in
        [("utf-8", text.as_bytes()), ("UTF-16", &little[..]), ("utf-16", &big[..]), ("utf-32", &wide[..])]
    {
        let message = from_device(&[(SystemProperty::ContentEncoding, encoding)], &[], body);
        assert!(holds("$body.a = 'é'", &message), "{encoding}");
    }
    let plain = from_device(&[(SystemProperty::ContentType, "text/plain")], &[], br#"{"a":1}"#);
    let (outputs, counts) =
        evaluate(&routes(json!([{ "condition": "$body.a = 1" }, { "condition": "x = 'y'" }])), &plain);
    assert!(outputs.is_empty());
    assert_eq!(counts, [("0".to_owned(), RouteCount { matched: 0, errors: 1 })]);
    assert!(holds("$body = 'ON'", &telemetry("ON")));
}

#[test]
fn content_types_that_end_in_json_are_json() {
    for content_type in
        ["application/JSON; charset=utf-8", "application/senml+json", "application/opcua+uajson"]
    {
        let message = from_device(&[(SystemProperty::ContentType, content_type)], &[], br#"{"a":1}"#);
        assert!(holds("$body.a = 1", &message), "{content_type}");
    }
}

#[test]
fn nul_bytes_are_ignored_only_after_an_object_or_an_array() {
    let terminated = telemetry("{\"a\":1}\0\0");
    assert!(holds("$body.a = 1", &terminated));
    assert_eq!(crate::body::raw(&terminated).unwrap().get(), r#"{"a":1}"#);
    assert!(holds("$body[0] = 1", &telemetry("[1]\n\0")));
    assert!(crate::body::raw(&telemetry("1\0")).is_none());
}

#[test]
fn each_source_reads_only_its_messages() {
    let rules = routes(json!([
        { "source": "DeviceMessages" },
        { "source": "TwinChangeEvents" },
        { "source": "Topics", "filter": "site/+" },
        { "source": "Stream", "stream": "Alarms" },
        { "source": "DeviceLifecycleEvents", "isEnabled": false },
    ]));
    assert_eq!(rules.origins(), [Origin::Devices, Origin::Topics, Origin::Stream("alarms".into())]);
    let event = |source| from_device(&[(SystemProperty::MessageSource, source)], &[], b"{}");
    let in_stream = |name: &str| Message { origin: Origin::Stream(name.into()), ..telemetry("") };
    for (message, route) in [
        (telemetry(""), Some("0")),
        (event("twinChangeEvents"), Some("1")),
        (published("site/a", ""), Some("2")),
        (in_stream("ALARMS"), Some("3")),
        (event("deviceLifecycleEvents"), None),
        (event("functionOutput"), None),
        (event("Topics"), None),
        (published("site/a/b", ""), None),
        (in_stream("other"), None),
    ] {
        let (outputs, _) = evaluate(&rules, &message);
        assert_eq!(outputs.iter().map(|output| &*output.route).collect::<Vec<_>>(), Vec::from_iter(route));
    }
}

#[test]
fn routes_without_select_share_one_output() {
    let rules = routes(json!([{}, { "select": "$body.a AS b" }, {}, { "select": "$connectionDeviceId" }]));
    let message = telemetry(r#"{"a":1}"#);
    assert_eq!(bodies(&rules, &message), [r#"{"a":1}"#, r#"{"b":1}"#, r#"{"connectionDeviceId":"pump"}"#]);
    let (outputs, counts) = evaluate(&rules, &message);
    assert_eq!(
        outputs.iter().map(Output::id).collect::<Vec<_>>(),
        ["3-7-0-44f70edc", "3-7-1-44f70edc", "3-7-2-44f70edc"]
    );
    assert_eq!(counts.iter().map(|(_, count)| count.matched).collect::<Vec<_>>(), [1; 4]);
}

#[test]
fn each_makes_one_output_for_each_matching_element() {
    let rules = routes(json!([{
        "source": "Topics", "filter": "site/+/meter", "each": "$body.readings", "condition": "$item.kw > 0",
        "select": "$topic[1] AS site, $item.kw, $clientId, $qos",
    }]));
    let message = published("site/b/meter", r#"{"readings":[{"kw":1.5},{"kw":0},{"kw":3}]}"#);
    assert_eq!(
        bodies(&rules, &message),
        [
            r#"{"site":"b","kw":1.5,"clientId":"meter","qos":1}"#,
            r#"{"site":"b","kw":3,"clientId":"meter","qos":1}"#
        ]
    );
    let (outputs, counts) = evaluate(&rules, &published("site/b/meter", r#"{"readings":7}"#));
    assert_eq!((outputs.len(), counts[0].1), (0, RouteCount { matched: 0, errors: 1 }));
}

#[test]
fn a_message_over_a_limit_has_one_output_with_a_defect() {
    let rules = routes(json!([{ "each": "$body.list", "select": "$item AS n, $body.text" }]));
    let outputs = |count: usize, text_bytes: usize| {
        let body = json!({ "list": vec![0; count], "text": "x".repeat(text_bytes) });
        evaluate(&rules, &telemetry(&body.to_string())).0
    };
    let allowed = outputs(25_000, 0);
    assert!(allowed.len() == 25_000 && allowed.iter().all(|output| output.defect.is_none()));
    for (outputs, reason) in [
        (outputs(25_001, 0), "more than 25000 outputs"),
        (outputs(140, 60_000), "more than 8388608 bytes"),
        (outputs(1, 1 << 20), "more than 1048576 bytes"),
    ] {
        assert_eq!(outputs.len(), 1);
        assert!(outputs[0].defect.as_ref().unwrap().contains(reason), "{:?}", outputs[0].defect);
    }
}

#[test]
fn the_outputs_of_all_routes_for_one_message_are_limited() {
    let message = telemetry(&json!({ "list": vec![0; 1000], "text": "x".repeat(200_000) }).to_string());
    let copies = |count: usize| routes(vec![json!({ "select": "$body.text" }); count].into());
    assert_eq!(evaluate(&copies(120), &message).0.len(), 120);
    let (mut outputs, inputs) = (Vec::new(), Inputs { parse_bytes_max: 16 << 20, ..Inputs::default() });
    copies(50).evaluate(&message, inputs, &mut outputs, &mut Counts::default());
    assert!(outputs[0].defect.as_ref().unwrap().contains("more than 8388608 bytes"));

    let enrichment = |key| json!({ "key": key, "value": "x".repeat(4096), "endpointNames": ["e"] });
    let route = json!({ "name": "r", "each": "$body.list", "select": "$item AS n", "endpointNames": ["e"] });
    let enrichments = ["a", "b", "c", "d", "e", "f", "g"].map(enrichment);
    for rules in [copies(130), rules(json!({ "routes": [route], "enrichments": enrichments }), "e")] {
        let outputs = evaluate(&rules, &message).0;
        assert_eq!((outputs.len(), outputs[0].index, outputs[0].scope), (1, 0, Scope::Message));
        assert!(outputs[0].defect.as_ref().unwrap().contains("more than 25165824 bytes"));
    }
}

#[test]
fn the_fallback_route_takes_device_messages_that_match_no_route() {
    let mut routing = json!({
        "builtIn": "routed",
        "routes": [
            { "name": "site", "condition": "$body.site = $twin.tags.site", "endpointNames": ["other"] },
            { "name": "own", "condition": "$body.own", "endpointNames": ["events"] },
        ],
    });
    let routes_of = |routing: &Value, message: &Message| -> Vec<String> {
        evaluate(&rules(routing.clone(), "events"), message)
            .0
            .iter()
            .map(|output| output.route.to_string())
            .collect()
    };
    assert_eq!(routes_of(&routing, &telemetry("{}")), ["$fallback"]);
    assert_eq!(routes_of(&routing, &telemetry(r#"{"own":true}"#)), ["own"]);
    assert!(routes_of(&routing, &telemetry(r#"{"site":"b"}"#)).is_empty());
    let event = from_device(&[(SystemProperty::MessageSource, "twinChangeEvents")], &[], b"{}");
    assert!(routes_of(&routing, &event).is_empty());
    routing["fallbackRoute"] = json!({ "isEnabled": false });
    assert!(routes_of(&routing, &telemetry("{}")).is_empty());
}

#[test]
fn enrichments_replace_properties_and_count_towards_the_size() {
    let enrichment = |key: &str, value: &str| json!({ "key": key, "value": value, "endpointNames": ["e"] });
    let enrichments = [
        enrichment("site", "$twin.tags.site"),
        enrichment("floor", "$twin.tags.floor"),
        enrichment("room", "$twin.tags.room"),
        enrichment("hub", "$iothubname"),
        json!({ "key": "other", "value": "x", "endpointNames": ["f"] }),
    ];
    let rules = rules(
        json!({ "routes": [{ "name": "r", "endpointNames": ["e"] }], "enrichments": enrichments }),
        "e",
    );
    let (outputs, _) = evaluate(&rules, &from_device(&[], &[("SITE", "forged"), ("own", "1")], b""));
    let expected =
        json!({ "own": "1", "site": "b", "floor": "2", "room": "$twin.tags.room", "hub": "plant" });
    assert_eq!((&outputs[0].to_json()["properties"], &outputs[0].defect), (&expected, &None));
    let (outputs, _) = evaluate(&rules, &telemetry(&"x".repeat((256 << 10) - 10)));
    assert!(outputs[0].defect.as_ref().unwrap().ends_with("with its enrichments"));
}

#[test]
fn the_json_form_has_one_of_three_body_fields() {
    let expected = json!({
        "id": "3-7-0", "route": "", "enqueuedTime": "1970-01-01T00:00:01.5000000Z", "topic": "a/b", "properties": {},
        "systemProperties": {
            "enqueuedTime": "1970-01-01T00:00:01.5000000Z", "topic": "a/b", "clientId": "meter", "qos": "1", "retain": "false",
        },
        "body": { "a": 1 },
    });
    assert_eq!(Output::new(published("a/b", r#"{"a":1}"#)).to_json(), expected);
    assert_eq!(Output::new(telemetry("ON")).to_json()["bodyText"], "ON");
    let binary =
        Output::new(from_device(&[(SystemProperty::ConnectionModuleId, "m")], &[], b"\xff")).to_json();
    assert_eq!([&binary["bodyBase64"], &binary["deviceId"], &binary["moduleId"]], ["/w==", "pump", "m"]);
}

#[test]
fn templates_keep_values_within_their_topic_level() {
    let selected = r#"{"site":"b","n":2,"deep":"x/y","any":"+","system":"$SYS","list":[]}"#;
    let output = Output { selected: Some(selected.into()), ..Output::new(published("site/7", "")) };
    let topic = |template: &str| Template::parse(template).unwrap().render_topic(&output);
    assert_eq!(topic("a/${site}-${n + 1}/${$topic[1]}/${$topic}").as_deref(), Ok("a/b-3/7/site/7"));
    for template in ["a/${deep}", "a/${any}", "${system}/a", "a/${list}", "a/${missing}"] {
        assert!(topic(template).is_err(), "{template}");
    }
    assert_eq!(Template::parse("${deep}").unwrap().render(&output).as_deref(), Ok("x/y"));
}

#[test]
fn a_property_never_stands_in_for_a_name_that_select_declares() {
    let rules = routes(json!([{ "select": "$twin.tags.room AS room, $twin.tags.place AS place, $body.n" }]));
    let properties = [("ROOM", "forged"), ("place.floor", "forged"), ("line", "7")];
    let output = evaluate(&rules, &from_device(&[], &properties, b"{}")).0.remove(0);
    let stored = serde_json::to_value(&output).unwrap();
    assert_eq!(stored["declared"], json!(["room", "place"]));
    for output in [output, serde_json::from_value(stored).unwrap()] {
        let render = |template: &str| Template::parse(template).unwrap().render(&output);
        assert!(render("${room}").is_err() && render("${place.floor}").is_err());
        assert_eq!(render("${room ?? 'none'}/${line}").as_deref(), Ok("none/7"));
    }
}

#[test]
fn payload_is_the_body_in_a_template_unless_select_declares_it() {
    let template = Template::parse("${payload.temp}/${payload.list[0]}").unwrap();
    let render = |select: &str| {
        let message = telemetry(r#"{"temp":1.10,"list":[2],"inner":{"temp":3,"list":[4]}}"#);
        template.render(&evaluate(&routes(json!([{ "select": select }])), &message).0[0]).ok()
    };
    let found = ["", "$body.inner AS payload", "$body.missing AS payload"].map(render);
    assert_eq!(found, [Some("1.10/2".to_owned()), Some("3/4".to_owned()), None]);
}

#[test]
fn the_stored_form_of_an_output_is_pinned() {
    let stored = concat!(
        r#"{"origin":{"stream":"s"},"partition":3,"offset":7,"enqueuedMs":1500,"key":"cHVtcA==","timeMs":0,"flags":0,"#,
        r#""system":[[21,"cw=="]],"properties":[["YQ==","Yg=="]],"body":"/w==","index":2,"fingerprint":9,"route":"r","selected":"e30=","#,
        r#""enrichments":[["k","v"]],"defect":"why"}"#,
    );
    let output = Output {
        message: Message { origin: Origin::Stream("s".into()), ..from_device(&[], &[("a", "b")], b"\xff") },
        index: 2,
        fingerprint: 9,
        is_last: true,
        scope: Scope::Route,
        route: "r".into(),
        selected: Some("{}".into()),
        declared: ["other".to_owned()].into(),
        decode: None,
        decoded: None,
        parse_bytes_max: usize::MAX,
        needs_body: true,
        enrichments: vec![("k".to_owned(), "v".to_owned())],
        tags: Vec::new(),
        replaces_point: false,
        has_twin_values: false,
        defect: Some("why".to_owned()),
    };
    assert_eq!(serde_json::to_string(&output).unwrap(), stored);
    assert_eq!(serde_json::to_string(&serde_json::from_str::<Output>(stored).unwrap()).unwrap(), stored);
}

#[test]
fn a_position_inside_a_message_applies_only_to_the_same_outputs() {
    let outputs = |condition: &str, select: &str| {
        let rules = routes(json!([{ "each": "$body.all", "condition": condition, "select": select }]));
        evaluate(&rules, &telemetry(r#"{"all":[1,2,3]}"#)).0
    };
    let first = outputs("$item < 3", "$item AS a");
    let renamed = outputs("$item < 3", "$item AS b");
    let shifted = outputs("$item > 1", "$item AS a");
    let inside = Position::after(&first[0]);
    assert!(inside.covers(&renamed[0]) && !inside.covers(&renamed[1]));
    assert_eq!(first[0].id(), renamed[0].id());
    assert!(!inside.covers(&shifted[0]));
    assert_ne!(first[0].id(), shifted[0].id());
    assert!(inside.advanced_to(Position::after(&shifted[0])).covers(&shifted[0]));
    assert_eq!(inside.advanced_to(Position::at(inside.offset)), inside);

    let complete = Position::after(&first[1]);
    assert!(outputs("true", "$item AS a").iter().all(|output| complete.covers(output)));
    assert_eq!(complete.advanced_to(inside), complete);
}

#[test]
fn a_message_depends_on_the_twin_only_if_its_evaluation_reads_it() {
    for (route, expected) in [
        (json!({ "condition": "$body.t > 80 AND $twin.tags.site = 'b'" }), [false, true]),
        (json!({ "condition": "$body.t > 80", "select": "$twin.tags.site AS site" }), [false, true]),
        (json!({ "condition": "NOT IS_DEFINED($twin.tags.site)" }), [true, true]),
        (json!({ "condition": "$body.t > 80" }), [false, false]),
    ] {
        let rules = routes(json!([route]));
        let found = [r#"{"t":20}"#, r#"{"t":90}"#]
            .map(|body| rules.depends_on_twin(&telemetry(body), Inputs::default()));
        assert_eq!(found, expected, "{route}");
    }
}

#[test]
fn endpoints_that_share_a_message_get_their_own_results() {
    let endpoints = [
        routes(json!([{ "condition": "$body.t > 1" }])),
        routes(json!([{ "condition": "level = 'high'" }])),
        routes(json!([{ "select": "$body.t AS t" }, { "condition": "$body.t = 0" }])),
        routes(json!([{}])),
    ];
    for message in [telemetry(r#"{"t":2}"#), telemetry("not JSON")] {
        SharedMessage::with(&message, Inputs::default(), |shared| {
            for rules in &endpoints {
                let (mut outputs, mut counts) = (Vec::new(), Counts::default());
                assert_eq!(shared.try_match(rules, &mut outputs, &mut counts), Some(true));
                let counts: Vec<_> = counts.iter().map(|(name, count)| (name.to_owned(), count)).collect();
                assert_eq!(format!("{:?}", (outputs, counts)), format!("{:?}", evaluate(rules, &message)));
            }
        });
    }
}

#[test]
fn a_shared_message_that_exceeds_the_small_budget_changes_nothing() {
    let rules = routes(json!([{}, { "condition": "$body[0] = 0" }]));
    let message = telemetry(&json!(vec![0; 10_000]).to_string());
    let (mut outputs, mut counts) = (Vec::new(), Counts::default());
    let inputs = Inputs { parse_bytes_max: 1 << 20, ..Inputs::default() };
    let outcome =
        SharedMessage::with(&message, inputs, |shared| shared.try_match(&rules, &mut outputs, &mut counts));
    assert_eq!((outcome, outputs.len(), counts.iter().count()), (None, 0, 0));
}

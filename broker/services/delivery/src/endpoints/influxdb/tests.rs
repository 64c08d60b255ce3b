//! Lines and responses. The case `routing.influxdb.points` of `jepsen/interop` uses a real server.

use std::collections::BTreeSet;

use fleetline_routes::Output;
use fleetline_routes::setting::Decode;
use fleetline_types::{PartitionId, TimestampMs};
use serde_json::{Value, json};

use super::*;
use crate::endpoints::webhook::tests::Receiver;
use crate::testkit::{batch, context, memory_hub, output};

fn setting(fields: Value) -> Influxdb {
    serde_json::from_value(fields).unwrap()
}

/// An output at offset 7, enqueued one second after 1970.
fn message(body: &Value) -> Output {
    let mut output = output(7, "pump 1", &body.to_string());
    output.message.enqueued = TimestampMs(1000);
    output
}

fn selected(fields: &Value) -> Output {
    Output { selected: Some(Bytes::from(fields.to_string())), ..message(&json!({})) }
}

fn format_of(fields: Value) -> LineFormat {
    LineFormat::new(&setting(fields)).unwrap()
}

fn line_of(fields: Value, output: &Output) -> Result<String, String> {
    let mut lines = Lines::default();
    format_of(fields).write(output, &mut lines).map(|()| lines.text)
}

fn time_of(line: &str) -> i64 {
    line.trim_end().rsplit(' ').next().unwrap().parse().unwrap()
}

#[test]
fn a_body_is_flattened_and_tagged_with_its_sender() {
    let body = json!({"kw": 2, "pump": {"on": true, "rpm": [900.5]}, "none": null});
    let expected = "telemetry,sender=pump\\ 1 kw=2,pump_on=true,pump_rpm_0=900.5 1000000007\n";
    assert_eq!(line_of(json!({}), &message(&body)).unwrap(), expected);
}

#[test]
fn text_is_escaped_in_every_part_of_the_line() {
    let format = json!({"measurement": "${site}", "tags": ["site", "empty", "absent"], "integers": ["n"]});
    let fields = json!({"site": "a b,c=d", "empty": "", "n": 3.0, "my note": "\"x\\ other v=1"});
    let expected = concat!(r#"a\ b\,c=d,site=a\ b\,c\=d my\ note="\"x\\ other v=1",n=3i 1000000007"#, "\n");
    assert_eq!(line_of(format, &selected(&fields)).unwrap(), expected);
}

#[test]
fn values_keep_their_text_and_none_is_dropped() {
    let format = json!({"tags": ["version", "sim", "site"], "integers": ["n"]});
    let fields = r#"{"version":1.10,"sim":89490200001234567890,"n":9007199254740993.0,"time":"noon","v":100000000000000000000}"#;
    let enrichments = vec![("site".to_owned(), "b".to_owned())];
    let output = Output { selected: Some(fields.into()), enrichments, ..message(&json!({})) };
    let expected = "telemetry,sim=89490200001234567890,site=b,version=1.10 \
        n=9007199254740993i,time_=\"noon\",v=100000000000000000000 1000000007\n";
    assert_eq!(line_of(format, &output).unwrap(), expected);
}

#[test]
fn a_float_rounds_only_the_fields_that_allow_it() {
    let line = |floats: &str, fields: &'static str| {
        line_of(
            json!({ "floats": [floats] }),
            &Output { selected: Some(fields.into()), ..message(&json!({})) },
        )
    };
    let long = r#"{"t":"x","v":1767225600123456789}"#;
    assert!(line("w", long).unwrap_err().contains("a float can't hold"));
    for floats in ["v", "*"] {
        assert_eq!(line(floats, long).unwrap(), "telemetry t=\"x\",v=1767225600123456789 1000000007\n");
    }
    assert_eq!(line("v", r#"{"v":"2.50"}"#).unwrap(), "telemetry v=2.5 1000000007\n");
    assert!(line("v", r#"{"v":"unavailable"}"#).unwrap_err().contains("is not a number"));
}

#[tokio::test]
async fn a_text_is_refused_after_the_database_has_accepted_a_number() {
    let (hub, receiver) = (memory_hub(1, 1), Receiver::start(|_| Response::new(Bytes::new())).await);
    let writer = InfluxWriter::new(&context(&hub, "db"), &setting(json!({ "url": receiver.url }))).unwrap();
    let text = [message(&json!({ "kw": "unavailable" }))];
    let number =
        Output { tags: vec![("module".to_owned(), "m".to_owned())], ..message(&json!({ "kw": 1.5 })) };
    assert_eq!(writer.deliver(batch(&[number])).await, Ok(()));
    assert!(writer.deliver(batch(&text)).await.unwrap_err().reason().contains(r#""kw" is a text"#));
    let sent: Vec<Bytes> = receiver.take().into_iter().map(Request::into_body).collect();
    assert_eq!(sent, ["telemetry,module=m,sender=pump\\ 1 kw=1.5 1000000007\n"]);
}

/// The results of writing each body in turn, as the message of its sender at its offset.
fn written(setting: Value, messages: &[(u64, &str, Value)]) -> Vec<Result<(), String>> {
    let format = format_of(setting);
    let write = |(offset, sender, body): &(u64, &str, Value)| {
        format.write(&output(*offset, sender, &body.to_string()), &mut Lines::default())
    };
    messages.iter().map(write).collect()
}

#[test]
fn without_tags_a_point_overwrites_no_value_of_another_message() {
    let (noon, later) = ("2026-07-01T12:00:00Z", "2026-07-01T12:00:01Z");
    for (one, other) in [(json!("s1"), json!("s2")), (json!(1), json!(2))] {
        let messages = [
            (1, "gw", json!({ "t": noon, "id": one, "v": 20 })),
            (2, "gw", json!({ "t": "2026-07-01T14:00:00+02:00", "id": other, "v": 20 })),
            // A repeated request, a duplicate, another field, another time, another sender, and no time.
            (1, "gw", json!({ "t": noon, "id": one, "v": 21 })),
            (3, "gw", json!({ "t": noon, "id": one, "v": 21 })),
            (4, "gw", json!({ "t": noon, "w": 5 })),
            (5, "gw", json!({ "t": later, "id": other, "v": 22 })),
            (6, "gw2", json!({ "t": noon, "id": other, "v": 23 })),
            (7, "gw", json!({ "id": other, "v": 24 })),
        ];
        let mut results = written(json!({ "timeField": "t" }), &messages);
        let refusal = results.remove(1).unwrap_err();
        assert!(refusal.contains(r#"overwrite "id" of another message"#), "{refusal}");
        assert!(results.iter().all(Result::is_ok), "{results:?}");
    }
}

#[test]
fn with_tags_a_later_message_corrects_its_point() {
    let messages = [1, 2].map(|offset| (offset, "meter", json!({ "t": 1_782_907_200, "kwh": offset })));
    assert!(written(json!({ "timeField": "t" }), &messages)[1].is_err());
    let format = format_of(json!({ "timeField": "t" }));
    for (offset, sender, body) in &messages {
        let result = Output { replaces_point: true, ..output(*offset, sender, &body.to_string()) };
        assert_eq!(format.write(&result, &mut Lines::default()), Ok(()));
    }
    for setting in
        [json!({ "timeField": "t", "tags": ["sender"] }), json!({ "timeField": "t", "senderTag": false })]
    {
        assert_eq!(written(setting, &messages), [Ok(()), Ok(())]);
    }
}

#[test]
fn a_body_whose_fields_exceed_the_memory_limit_is_refused() {
    let output = message(&json!({ "v": vec![0; 10_000] }));
    assert!(line_of(json!({}), &output).is_ok());
    let output = Output { parse_bytes_max: 1 << 20, ..output };
    assert!(line_of(json!({}), &output).unwrap_err().contains("memory limit"));
}

#[test]
fn repeated_names_count_against_the_memory_limit() {
    let output = message(&json!({ "a_long_name_that_each_element_repeats": vec![0; 1000] }));
    assert!(line_of(json!({}), &output).is_ok());
    let output = Output { parse_bytes_max: 1 << 20, ..output };
    assert!(line_of(json!({}), &output).unwrap_err().contains("too long for the node's memory limit"));
}

#[tokio::test]
async fn a_batch_with_large_lines_is_sent_in_several_requests() {
    let (hub, receiver) = (memory_hub(1, 1), Receiver::start(|_| Response::new(Bytes::new())).await);
    let writer = InfluxWriter::new(&context(&hub, "db"), &setting(json!({ "url": receiver.url }))).unwrap();
    let output = |value: usize| message(&json!({ "v": value }));
    let lines: Vec<String> = (0..5).map(|value| line_of(json!({}), &output(value)).unwrap()).collect();
    for (parse_bytes_max, per_request) in [(usize::MAX, 5), (lines[0].len() * MEMORY_DIVISOR, 2)] {
        let outputs: Vec<Output> = (0..5).map(|value| Output { parse_bytes_max, ..output(value) }).collect();
        assert!(writer.deliver(batch(&outputs)).await.is_ok());
        let sent: Vec<Bytes> = receiver.take().into_iter().map(Request::into_body).collect();
        let expected: Vec<Bytes> = lines.chunks(per_request).map(|part| part.concat().into()).collect();
        assert_eq!(sent, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_large_body_awaits_its_turn() {
    let hub = memory_hub(1, 1);
    let writer =
        InfluxWriter::new(&context(&hub, "db"), &setting(json!({ "url": "http://127.0.0.1/" }))).unwrap();
    let pool = writer.devices.memory_pool();
    pool.set_limit(Purpose::RouteBodies, 1024);
    // This body is no object, so it is refused without a request.
    let outputs = [message(&json!("x".repeat(SMALL_BODY_BYTES_MAX)))];
    let other = pool.account(Purpose::RouteBodies).reserve(1024).await;
    assert!(tokio::time::timeout(Duration::from_secs(60), writer.deliver(batch(&outputs))).await.is_err());
    drop(other);
    assert!(matches!(writer.deliver(batch(&outputs)).await, Err(Failure::Refused { .. })));
}

#[test]
fn a_decoded_nan_does_not_make_its_field_a_string() {
    let format = json!({"tags": ["t"]});
    let fields = json!({"t": "Infinity", "a": "NaN", "b": ["Infinity", "-Infinity"], "v": 1});
    for decode in [Some(Decode::Cbor), Some(Decode::Sparkplug)] {
        let mixed = Output { decode, ..selected(&fields) };
        assert_eq!(line_of(format.clone(), &mixed).unwrap(), "telemetry,t=Infinity v=1 1000000007\n");
        let alone = Output { decode, ..selected(&json!({"t": "x", "a": "NaN"})) };
        assert_eq!(format_of(format.clone()).inspect(&alone), Err(Unfit::Empty));
    }
    assert!(line_of(format, &selected(&fields)).unwrap().contains(r#"a="NaN""#));
}

#[test]
fn a_binary_body_is_refused() {
    let mut output = selected(&json!({"v": {"base64": "/w=="}}));
    output.message.record.body = Bytes::from_static(b"\xff");
    assert!(line_of(json!({}), &output).unwrap_err().contains("binary"));
}

#[test]
fn what_the_protocol_cannot_express_is_refused() {
    let format = json!({"measurement": "${m}", "tags": ["m", "t"], "integers": ["n"], "timeField": "at"});
    let long_name = "x".repeat(1000);
    for (fields, reason) in [
        (json!({"m": "a", "t": "x\nother v=1", "v": 1}), "control character"),
        (json!({"m": "a", "t": "x\\", "v": 1}), "backslash"),
        (json!({"m": "a", "v": "x\nother v=1"}), "line break"),
        (json!({"m": "#a", "v": 1}), "starts with #"),
        (json!({"m": "", "v": 1}), "is empty"),
        (json!({"m": "a", "v": null}), "no value"),
        (json!({"m": "a", "n": 1.5}), "not a 64-bit integer"),
        (json!({"m": "a", "v": 1, "at": "noon"}), "time field"),
        (json!({"m": "a", "v": 1, "at": "07/01/2026"}), "ambiguous"),
        (json!({"m": "a", "v": 1, "at": 86_400}), "not a Unix time"),
        (json!({"m": "a", long_name: vec![0; 1000]}), "too long"),
        (json!({"m": "a", "color": {"temp": 1}, "color_temp": 2}), "two values"),
        (json!({"m": "a", "time": 1, "time_": 2}), "two values"),
        (json!({"m": "a", "v": 9_007_199_254_740_993_u64}), "a float can't hold"),
        (json!([1]), "not a JSON object"),
    ] {
        let error = line_of(format.clone(), &selected(&fields)).unwrap_err();
        assert!(error.contains(reason), "{fields}: {error}");
    }
}

#[test]
fn a_message_without_any_field_is_empty() {
    let format = format_of(json!({"tags": ["device"], "integers": ["kw"]}));
    let inspect = |fields: Value| format.inspect(&selected(&fields));
    assert_eq!(inspect(json!({"device": "meter", "kw": 1})), Ok(()));
    assert_eq!(inspect(json!({"device": "gate", "kw": null})), Err(Unfit::Empty));
    assert!(matches!(inspect(json!({"device": "meter", "kw": 1.5})), Err(Unfit::Refused(_))));
}

#[test]
fn outputs_of_one_millisecond_get_different_times_in_it() {
    let format = format_of(json!({}));
    let mut output = selected(&json!({"v": 1}));
    let mut times = BTreeSet::new();
    for (partitions, offsets, indexes) in [(1, 2000, 1), (1, 2, 1000), (4, 50, 10)] {
        times.clear();
        for number in 0..partitions * offsets * indexes {
            output.message.partition = PartitionId(number % partitions);
            output.message.offset.0 = u64::from(999_990 + number / partitions % offsets);
            output.index = number / partitions / offsets;
            let mut lines = Lines::default();
            format.write(&output, &mut lines).unwrap();
            assert!(times.insert(time_of(&lines.text)), "{}", lines.text);
        }
        assert!(times.iter().all(|time| time / 1_000_000 == 1000));
    }
}

#[test]
fn the_time_field_takes_iso_times_and_unix_times() {
    for (at, expected) in [
        (json!("2023-11-14T23:13:20.000000123+01:00"), 1_700_000_000_000_000_123_i64),
        (json!("2023-11-14T22:13:20"), 1_700_000_000_000_000_000),
        (json!("2023-11-14 22:13:20"), 1_700_000_000_000_000_000),
        (json!("1700207501"), 1_700_207_501_000_000_000),
        (json!(1_700_000_000.5), 1_700_000_000_500_000_000),
        (json!(1_700_000_000_123_u64), 1_700_000_000_123_000_000),
        (json!(1_700_000_000_123_456_u64), 1_700_000_000_123_456_000),
        (json!(1_700_000_000_123_456_789_u64), 1_700_000_000_123_456_789),
        (Value::Null, 1_000_000_007),
    ] {
        let text = line_of(json!({"timeField": "at"}), &selected(&json!({"v": 1, "at": at}))).unwrap();
        assert_eq!(text, format!("telemetry v=1 {expected}\n"));
    }
    let local =
        json!({"timeField": "at", "dateOrder": "monthFirst", "timeZone": "+02:00", "integers": ["v"]});
    let text = line_of(local, &selected(&json!({"v": "1", "at": "07/01/2026 02:00"}))).unwrap();
    assert_eq!(text, "telemetry v=1i 1782864000000000000\n");
}

#[tokio::test(start_paused = true)]
async fn only_bad_points_are_refused() {
    let outcome_of = |status: u16| {
        let response = Response::builder().status(status).header("retry-after", "7");
        outcome(&response.body(Bytes::from("why")).unwrap())
    };
    assert_eq!(outcome_of(204), Ok(()));
    assert_eq!(outcome_of(400), Err(Failure::refused("the database answered 400 Bad Request: why")));
    for status in [301, 401, 404, 429, 500] {
        assert_eq!(outcome_of(status).unwrap_err().retry_after(), Some(Duration::from_secs(7)), "{status}");
    }
}

#[test]
fn a_token_takes_precedence_over_a_password() {
    let header = |fields: Value| authorization(&setting(fields)).unwrap();
    assert_eq!(header(json!({"token": "t", "username": "a"})).unwrap(), "Token t");
    assert_eq!(header(json!({"username": "a", "password": "b"})).unwrap(), "Basic YTpi");
    assert!(header(json!({})).is_none());
}

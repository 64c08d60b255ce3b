//! Routes with `decode`, and `each` with wildcards. The samples are from the Python packages `pysparkplug` and `cbor2`.

use std::io::Write;

use flate2::Compression;
use flate2::write::GzEncoder;

use super::*;
use crate::{Birth, DECODED_BYTES_MAX, RequestTemplate};

const BIRTH: &str = "0801120a0a01741000200150fb0112140a0362696710012004588080808080808080c001120c0a0166100220\
    09659a99ad41120a0a026f6e1003200b700112110a046c69737410042017820104ffff020012120a04626974\
    731005202082010503000000a0120c0a046e6f6e651006200c38011800";
/// The same values, with aliases and without names and data types.
const DATA: &str = "08021205100050fb01120d1001588080808080808080c00112071002659a99ad411204100370011209100482\
    0104ffff0200120a100582010503000000a01204100638011801";
/// A template's definition, its instance and a data set, compressed with zlib.
const COMPRESSED: &str = "221253504256312e305f434f4d505245535345442a6f789ce3601612e762f5cd2fc92f52109ec4c82dc4cec5\
    5c5490abc0acc12864c0c5946b0812551752858b7a8970b1a7e6a587e66596087172f038b11aeae766e605fc\
    fcffff3fbf90221773716a89824017a3b81063a21063920493048f1237170bc7ffffcc5ccc468c1500267e18\
    d8";
const CBOR: &str = "a5616e220241ff63626967c2494000000000000000006164c48221196aae616c84f6f5fb3ff8000000000000\
    f97e00";

fn hex(text: &str) -> Vec<u8> {
    (0..text.len()).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap()).collect()
}

fn gzip(content: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(content).unwrap();
    encoder.finish().unwrap()
}

/// The decoded body, or the defect.
fn decoded(format: &str, body: &[u8], birth: Option<&Birth>) -> Result<String, String> {
    let rules =
        routes(json!([{ "source": "Topics", "filter": "#", "decode": format, "select": "$body AS b" }]));
    let outgoing = Outgoing { topic: "spBv1.0/g/DDATA/e/d", payload: body, ..Outgoing::default() };
    let message = message(Origin::Topics, &outgoing.record(TimestampMs(0)));
    let mut outputs = Vec::new();
    rules.evaluate(&message, Inputs { birth, ..Inputs::default() }, &mut outputs, &mut Counts::default());
    match outputs[0].defect.clone() {
        Some(defect) => Err(defect),
        None => outputs[0].with_fields(|body| body.unwrap().member("b").unwrap().as_str().to_owned()),
    }
}

#[test]
fn cbor_and_gzip_become_json_with_all_digits() {
    let expected =
        r#"{"n":-3,"2":"/w==","big":1180591620717411303424,"d":27310e-2,"l":[null,true,1.5,"NaN"]}"#;
    assert_eq!(decoded("cbor", &hex(CBOR), None).unwrap(), expected);
    // An array and a text without a length, a float with single precision, and a tagged time.
    assert_eq!(decoded("cbor", &hex("9f7f61616162fffa41ad999ac101ff"), None).unwrap(), r#"["ab",21.7,1]"#);
    let members = [gzip(b"{\"v\": "), gzip(b"1.10}\n")].concat();
    assert_eq!(decoded("gzip", &members, None).unwrap(), r#"{"v": 1.10}"#);
}

#[test]
fn cbor_resolves_string_references_and_joins_array_keys() {
    // `ab` is too short for a number, and the inner namespace has its own numbers.
    let references = hex("d9010085626162a16474656d7001d901008263787978d81900a1d8190002d81900");
    assert_eq!(
        decoded("cbor", &references, None).unwrap(),
        r#"["ab",{"temp":1},["xyx","xyx"],{"temp":2},"temp"]"#
    );
    assert_eq!(decoded("cbor", &hex("a182190ce700a119164415"), None).unwrap(), r#"{"3303/0":{"5700":21}}"#);
}

#[test]
fn a_latin_1_value_keeps_its_bytes_and_its_birth() {
    // The metric `u` with the alias 1 has the text `°C`.
    let payload = hex("120b0a01751001200c7a02b043");
    assert_eq!(Birth::of_payload(&payload.clone().into()).unwrap().encode(), r#"[["u",1,12]]"#);
    let expected = r#"{"metrics":[{"name":"u","dataType":"String","value":{"base64":"sEM="}}]}"#;
    assert_eq!(decoded("sparkplug", &payload, None).unwrap(), expected);
}

#[test]
fn a_flush_of_stored_sparkplug_values_has_an_output_for_each_value() {
    let birth = Birth::decode(json!([["Tank/".repeat(40), 1, 11]]).to_string().as_bytes()).unwrap();
    // A historical boolean with the alias 1.
    let payload = hex("1206100128017001").repeat(20_000);
    let rules = routes(json!([{
        "source": "Topics", "filter": "#", "decode": "sparkplug", "each": "$body.metrics", "select": "$item.name, $item.value",
    }]));
    let outgoing = Outgoing { topic: "spBv1.0/g/DDATA/e/d", payload: &payload, ..Outgoing::default() };
    let (mut outputs, inputs) = (Vec::new(), Inputs { birth: Some(&birth), ..Inputs::default() });
    let message = message(Origin::Topics, &outgoing.record(TimestampMs(0)));
    rules.evaluate(&message, inputs, &mut outputs, &mut Counts::default());
    assert_eq!((outputs.len(), &outputs[0].defect), (20_000, &None));
}

#[test]
fn sparkplug_takes_names_and_types_from_the_birth() {
    let birth = Birth::of_payload(&hex(BIRTH).into()).unwrap();
    let body: Value = serde_json::from_str(&decoded("sparkplug", &hex(DATA), Some(&birth)).unwrap()).unwrap();
    let metrics = body["metrics"].as_array().unwrap();
    assert_eq!(metrics[0], json!({ "name": "t", "timestamp": 2, "dataType": "Int8", "value": -5 }));
    let values: Value = metrics.iter().map(|metric| metric["value"].clone()).collect();
    assert_eq!(values, json!([-5, -(1_i64 << 62), 21.7, true, [-1, 2], [true, false, true], null]));
    assert!(decoded("sparkplug", &hex(DATA), None).unwrap_err().contains("has the alias 0"));

    let expected = concat!(
        r#"{"timestamp":3,"metrics":[{"name":"m1/rpm","timestamp":3,"dataType":"Int32","value":-7,"#,
        r#""isHistorical":true,"properties":{"engUnit":"1/min"}},"#,
        r#"{"name":"set","timestamp":3,"dataType":"DataSet","value":[{"a":-1,"b":"x"}]}]}"#,
    );
    assert_eq!(decoded("sparkplug", &hex(COMPRESSED), None).unwrap(), expected);
}

#[test]
fn the_stored_form_of_a_birth_is_pinned() {
    let birth = Birth::of_payload(&hex(BIRTH).into()).unwrap();
    let stored = r#"[["big",1,4],["bits",5,32],["f",2,9],["list",4,23],["none",6,12],["on",3,11],["t",0,1]]"#;
    assert_eq!(birth.encode(), stored);
    assert_eq!(Birth::decode(stored.as_bytes()), Some(birth));
    let ambiguous = Birth::decode(br#"[["a",0,1],["b",0,1]]"#).unwrap();
    assert!(decoded("sparkplug", &hex(DATA), Some(&ambiguous)).unwrap_err().contains("has the alias 0"));
}

#[test]
fn an_invalid_or_excessive_body_is_a_defect_that_says_why() {
    for (format, body, reason) in [
        ("cbor", hex("a161"), "not valid CBOR: a string is incomplete at byte 2"),
        ("cbor", hex("9bffffffffffffffff"), "malformed or incomplete"),
        ("cbor", hex("0101"), "further bytes follow"),
        ("cbor", hex("8263616263d81900"), "a string reference names no string"),
        ("cbor", hex("82d81c80d81d00"), "a shared value (tag 29)"),
        ("cbor", vec![0x81; 100_000], "nested deeper than 64 levels"),
        ("cbor", [vec![0x9f], vec![0xf4; 400_000]].concat(), "more than 2097152 bytes"),
        ("gzip", b"{}".to_vec(), "not valid gzip"),
        ("gzip", gzip(b"ON"), "not JSON"),
        ("gzip", gzip(&[b'['; 1000]), "recursion limit"),
        ("gzip", gzip(&vec![b' '; 1 << 20]).repeat(3), "more than 2097152 bytes"),
        ("sparkplug", b"{}".to_vec(), "not valid Sparkplug B"),
        ("sparkplug", hex("12050a01745001"), "has the data type of the metric t"),
    ] {
        let defect = decoded(format, &body, None).unwrap_err();
        assert!(defect.contains(reason), "{reason}: {defect}");
    }
}

#[test]
fn a_gigabyte_in_gzip_is_read_only_up_to_the_limit() {
    let bomb = gzip(&vec![b' '; 1 << 20]).repeat(1024);
    assert!(bomb.len() < DECODED_BYTES_MAX);
    // A decoder that reached the end would report the invalid byte.
    let defect = decoded("gzip", &[bomb, vec![1]].concat(), None).unwrap_err();
    assert!(defect.contains("more than 2097152 bytes"), "{defect}");
}

#[test]
fn a_small_body_cannot_expand_to_more_values_than_the_limit() {
    let list = |item: &str, count: usize| gzip(format!("[{}]", vec![item; count].join(",")).as_bytes());
    assert!(decoded("gzip", &list("0", 99_999), None).is_ok());
    // Brackets and commas in strings are no values.
    assert!(decoded("gzip", &list(r#""\"{,[""#, 90_000), None).is_ok());
    for (format, body) in [
        ("gzip", list("0", 100_000)),
        ("gzip", list(r#""\\""#, 100_000)),
        ("gzip", list(r#"{"":0}"#, 20_000)),
        ("cbor", [vec![0x9f], hex("a16000").repeat(20_000), vec![0xff]].concat()),
    ] {
        let defect = decoded(format, &body, None).unwrap_err();
        assert!(defect.contains("more than 100000 values"), "{format}: {defect}");
    }
    let defect = decoded("sparkplug", &hex("12030a0174").repeat(70_000), None).unwrap_err();
    assert!(defect.contains("more than 500000 values"), "{defect}");
}

#[test]
fn gzip_is_checked_and_its_blocks_are_limited() {
    let long = json!((0..50_000).collect::<Vec<u32>>()).to_string();
    assert_eq!(decoded("gzip", &[gzip(long.as_bytes()), vec![0; 9]].concat(), None).unwrap(), long);

    let whole = gzip(b"{}");
    let (header, blocks) = whole.split_at(10);
    // These five bytes are four empty blocks.
    let padded = |times: usize| [header, &hex("0208208000").repeat(times)[..], blocks].concat();
    assert_eq!(decoded("gzip", &padded(2000), None).unwrap(), "{}");
    let mut altered = whole.clone();
    altered[whole.len() - 8] ^= 1;
    for (body, reason) in [
        (padded(400_000), "more than 10000 compressed blocks"),
        (gzip(b" ").repeat(10_001), "more than 10000 compressed blocks"),
        (altered, "a checksum is wrong"),
        (whole[..11].to_vec(), "corrupt or incomplete"),
    ] {
        let defect = decoded("gzip", &body, None).unwrap_err();
        assert!(defect.contains(reason), "{reason}: {defect}");
    }
}

#[test]
fn templates_see_the_decoded_body() {
    let webhook = json!({ "body": r#"{"n":${$body.n},"twice":${$body.n * 2}}"# });
    let request = RequestTemplate::of(&serde_json::from_value(webhook).unwrap()).unwrap().unwrap();
    let topic = Template::parse("n/${$body.n}").unwrap();
    for (format, body) in [("cbor", hex(CBOR)), ("gzip", gzip(br#"{"n":-3}"#))] {
        let rules = routes(json!([{ "decode": format }]));
        let output = evaluate(&rules, &from_device(&[], &[], &body)).0.remove(0);
        let stored = serde_json::to_value(&output).unwrap();
        assert_eq!(stored["decode"], format);
        for output in [output, serde_json::from_value(stored).unwrap()] {
            assert_eq!(request.render(&output).unwrap().body.unwrap(), r#"{"n":-3,"twice":-6}"#);
            assert_eq!(topic.render_topic(&output).unwrap(), "n/-3");
        }
        assert!(evaluate(&rules, &telemetry("{}")).0[0].defect.is_some());
    }
}

#[test]
fn templates_see_the_names_of_sparkplug_aliases() {
    let rules = routes(json!([{ "source": "Topics", "filter": "#", "decode": "sparkplug" }]));
    let (birth, payload) = (Birth::of_payload(&hex(BIRTH).into()).unwrap(), hex(DATA));
    let outgoing = Outgoing { topic: "spBv1.0/g/DDATA/e/d", payload: &payload, ..Outgoing::default() };
    let message = message(Origin::Topics, &outgoing.record(TimestampMs(0)));
    let mut outputs = Vec::new();
    let inputs = Inputs { birth: Some(&birth), ..Inputs::default() };
    rules.evaluate(&message, inputs, &mut outputs, &mut Counts::default());
    let template = Template::parse("${$body.metrics[0].name ?? 'none'}").unwrap();
    assert_eq!(template.render(&outputs[0]).unwrap(), "t");
    // A stored output has no birth message.
    let stored: Output = serde_json::from_value(serde_json::to_value(&outputs[0]).unwrap()).unwrap();
    assert!(template.render(&stored).unwrap_err().contains("has the alias 0"));
}

#[test]
fn only_a_route_that_reads_its_decoded_body_fails_on_it() {
    let rules = routes(json!([
        { "decode": "cbor", "condition": "format = 'cbor' AND $body.n < 0", "select": "$body.n" },
        { "condition": "$body.n = 1", "select": "$body.n" },
    ]));
    assert_eq!(bodies(&rules, &from_device(&[], &[("format", "cbor")], &hex(CBOR))), [r#"{"n":-3}"#]);
    assert_eq!(bodies(&rules, &telemetry(r#"{"n":1}"#)), [r#"{"n":1}"#]);
    let (outputs, counts) = evaluate(&rules, &from_device(&[], &[("format", "cbor")], br#"{"n":1}"#));
    assert_eq!(outputs.iter().map(|output| output.defect.is_some()).collect::<Vec<_>>(), [true, false]);
    assert_eq!((counts[0].1.errors, counts[1].1.errors), (1, 0));
}

#[test]
fn wildcards_walk_objects_and_nested_arrays() {
    let rules = routes(json!([{
        "each": "$body.sets[*].tags.*", "condition": "$key != 'skip'",
        "select": "$parent.id, $parent.$key AS at, $key, AS_STRING($item) AS text, COALESCE($item, 0) AS v",
    }]));
    let body = r#"{"sets":[{"id":7,"tags":{"skip":1,"b":1.10,"a":null}},{"id":8},{"tags":{"c":"x"}}]}"#;
    let expected = [
        r#"{"id":7,"at":0,"key":"a","v":0}"#,
        r#"{"id":7,"at":0,"key":"b","text":"1.10","v":1.10}"#,
        r#"{"at":2,"key":"c","text":"x","v":"x"}"#,
    ];
    assert_eq!(bodies(&rules, &telemetry(body)), expected);
    let scopes: Vec<Scope> = evaluate(&rules, &telemetry(body)).0.iter().map(|output| output.scope).collect();
    assert_eq!(scopes, [0, 1, 3].map(Scope::Element));
    assert_eq!(
        bodies(&rules, &telemetry(r#"{"sets":{"tags":{"a":null}}}"#)),
        [r#"{"at":0,"key":"a","v":0}"#]
    );
    assert_eq!(evaluate(&rules, &telemetry("{}")).1[0].1, RouteCount { matched: 0, errors: 1 });

    // Without wildcards, `$key` is still an application property.
    let plain = routes(json!([{ "each": "$body", "select": "$key" }]));
    assert_eq!(bodies(&plain, &from_device(&[], &[("key", "k")], b"[0]")), [r#"{"key":"k"}"#]);
}

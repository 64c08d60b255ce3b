//! Validation of the setting `routing`, and the fields that the hub sets.

use serde_json::{Value, json};

use super::*;

fn problems(value: &Value) -> Vec<String> {
    ROUTING.problems(value).iter().map(ToString::to_string).collect()
}

fn assert_one_problem(value: &Value, expected: &str) {
    let found = problems(value);
    assert!(matches!(&found[..], [problem] if problem.starts_with(expected)), "{expected}: {found:?}");
}

fn with_route(fields: &Value) -> Value {
    let mut route = json!({ "name": "r", "endpointNames": ["e"] });
    route.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    json!({ "routes": [route], "endpoints": { "e": { "kind": "stream", "stream": "s" } } })
}

#[test]
fn invalid_routes_name_their_field_and_position() {
    for (fields, expected) in [
        (json!({ "condition": "a = 1 AND\n  b =" }), "condition: line 2, column 6: expected a value"),
        (json!({ "condition": "$twin.site = 1" }), "condition: line 1, column 1: a path in the twin must"),
        (json!({ "condition": "a OR $bdy.t > 1" }), "condition: line 1, column 6: $bdy has no fields"),
        (json!({ "select": "$item.a" }), "select: line 1, column 1: $item is available only"),
        (
            json!({ "source": "Topics", "filter": "#", "select": "$twin.tags.a" }),
            "select: line 1, column 1: $twin",
        ),
        (json!({ "each": "$body.list" }), "select: is missing"),
        (json!({ "each": "$body.a[*] + 1", "select": "$item" }), "each: line 1, column 12: expected the end"),
        (json!({ "each": "$body.a", "select": "$parent.b" }), "select: line 1, column 1: $parent has no"),
        (json!({ "decode": "zip" }), "decode: \"zip\" is unknown"),
        (json!({ "source": "Stream", "stream": "s", "decode": "sparkplug" }), "decode: sparkplug needs"),
        (json!({ "source": "Topics" }), "filter: is missing"),
        (json!({ "source": "Topics", "filter": "a/#/b" }), "filter: \"a/#/b\" is not a topic filter"),
        (json!({ "filter": "a" }), "filter: only a route with the source Topics"),
        (json!({ "source": "Stream" }), "stream: is missing"),
        (json!({ "source": "Telemetry" }), "source: \"Telemetry\" is unknown"),
        (json!({ "endpointNames": ["x"] }), "endpointNames: there is no endpoint \"x\""),
        (json!({ "endpointNames": ["events"] }), "endpointNames: the built-in endpoint events already has"),
    ] {
        assert_one_problem(&with_route(&fields), &format!("routes[0].{expected}"));
    }
    let mut twice = with_route(&json!({ "condition": null }));
    twice["routes"].as_array_mut().unwrap().push(json!({ "name": "R", "endpointNames": ["e"] }));
    assert_one_problem(&twice, "routes[1].name: another route has the same name");
}

#[test]
fn conversions_wildcards_and_decoders_are_valid() {
    for value in [
        with_route(&json!({ "condition": "$body.3303.0 > 1" })),
        with_route(&json!({ "condition": "$twin.Tags.a = 1" })),
        with_route(&json!({ "each": "$body.list-01", "select": "$item AS a" })),
        with_route(&json!({ "select": "$body.a ?? 0 AS a" })),
        with_route(&json!({ "select": "FROM_UNIXTIME($body.a) AS a" })),
        with_route(&json!({ "each": "$body.a[*].*", "select": "$key, $parent.b" })),
        with_route(&json!({ "decode": "cbor" })),
        with_route(&json!({ "source": "AlarmEvents" })),
        json!({ "fallbackRoute": { "condition": "a || b = 'ab'" } }),
        json!({ "endpoints": { "e": { "kind": "topic", "topic": "a/${$body.1}" } } }),
    ] {
        assert!(problems(&value).is_empty(), "{value}");
    }
}

#[test]
fn invalid_windows_name_their_cause() {
    let with_window = |fields: Value| {
        let mut route = json!({ "window": "1m", "select": "$windowStart, COUNT(*) AS n" });
        route.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        with_route(&route)
    };
    for (fields, expected) in [
        (json!({ "window": "60" }), "window: \"60\" is not a duration"),
        (json!({ "window": "9s" }), "window: \"9s\" is not a whole number of seconds from 10s to 1h"),
        (json!({ "window": "10.5s" }), "window: \"10.5s\" is not a whole number"),
        (json!({ "window": "61m" }), "window: \"61m\" is not a whole number"),
        (json!({ "window": "" }), "select: line 1, column 15: an aggregate needs a route with a window"),
        (json!({ "select": "" }), "select: a route with a window needs an aggregate"),
        (json!({ "select": "$body.t" }), "select: a route with a window needs an aggregate"),
        (json!({ "select": "AVG($body.t)" }), "select: line 1, column 1: this value needs a name"),
        (json!({ "select": "ABS(AVG($body.t)) AS t" }), "select: line 1, column 5: the function AVG in this"),
        (
            json!({ "select": "MAX($twin.tags.a) AS a" }),
            "select: line 1, column 5: a route with a window can't",
        ),
        (
            json!({ "condition": "$windowEnd > 1" }),
            "condition: line 1, column 1: $windowEnd is available only",
        ),
        (json!({ "each": "$twin.tags.list" }), "each: line 1, column 1: a route with a window can't"),
        (json!({ "groupBy": "a b" }), "groupBy: line 1, column 3: expected a comma or the end"),
        (json!({ "groupBy": "a, $item.b" }), "groupBy: line 1, column 4: $item is available only"),
        (json!({ "groupBy": "$windowStart" }), "groupBy: line 1, column 1: $windowStart is available only"),
        (json!({ "groupBy": "a", "window": "", "select": "a" }), "groupBy: needs a route with a window"),
        (json!({ "source": "Stream", "stream": "s" }), "source: a route with a window can't read"),
    ] {
        assert_one_problem(&with_window(fields), &format!("routes[0].{expected}"));
    }
    for fields in [
        json!({ "groupBy": "$body.sensor, unit" }),
        json!({ "each": "$body.list" }),
        json!({ "source": "Topics", "filter": "#", "decode": "sparkplug" }),
    ] {
        let value = with_window(fields);
        assert_eq!(problems(&value), [""; 0]);
    }
    let valid = with_window(json!({}));
    let beside = |fields: Value| {
        let mut other = with_window(fields)["routes"][0].clone();
        other["name"] = json!("other");
        let mut both = valid.clone();
        both["routes"].as_array_mut().unwrap().push(other);
        both
    };
    assert_eq!(problems(&beside(json!({ "window": "PT60S" }))), [""; 0]);
    assert_eq!(problems(&beside(json!({ "window": "5m", "isEnabled": false }))), [""; 0]);
    let mixed = beside(json!({ "window": "", "select": "" }));
    assert_one_problem(&mixed, "routes[0].window: the routes of the endpoint e must have the same window");
    let mut enriched = valid.clone();
    enriched["enrichments"] = json!([{ "key": "site", "value": "$twin.tags.site", "endpointNames": ["e"] }]);
    assert_one_problem(&enriched, "routes[0].window: windows can't read $twin");
    let mut built_in = with_window(json!({ "endpointNames": ["events"] }));
    built_in["builtIn"] = json!("routed");
    assert_one_problem(&built_in, "routes[0].window: the built-in endpoint can't have windows");
}

#[test]
fn updated_results_of_a_window_must_not_be_skipped() {
    let with = |time: &str, on_conflict: &str| {
        let mut value = with_route(&json!({ "window": "1m", "time": time, "select": "COUNT(*) AS n" }));
        value["endpoints"]["e"] = json!({ "kind": "postgres", "url": "postgres://hub@db/plant", "table": "t", "onConflict": on_conflict });
        value
    };
    assert_eq!([problems(&with("", "ignore")), problems(&with("device", "fail"))].concat(), [""; 0]);
    assert_one_problem(
        &with("device", "ignore"),
        "routes[0].time: the endpoint e would skip the updated results of a window: replace its onConflict with upsertKey",
    );
}

#[test]
fn invalid_endpoints_name_their_field() {
    for (endpoint, expected) in [
        (json!({ "kind": "webhook" }), "url: is missing"),
        (json!({ "kind": "stream", "stream": "s", "timeZone": "UTC" }), "timeZone: an endpoint of the kind"),
        (
            json!({ "kind": "files", "folder": "a", "timeZone": "Berlin" }),
            "timeZone: \"Berlin\" is not a time zone",
        ),
        (
            json!({ "kind": "files", "folder": "a", "dateOrder": "server" }),
            "dateOrder: only a PostgreSQL endpoint",
        ),
        (json!({ "kind": "webhook", "url": "ftp://a" }), "url: use a URL that begins"),
        (json!({ "kind": "webhook", "url": "https://u:p@a" }), "url: remove the user name"),
        (
            json!({ "kind": "webhook", "url": "https://a", "table": "t" }),
            "table: an endpoint of the kind webhook",
        ),
        (json!({ "kind": "webhook", "url": "https://a", "secret": "short" }), "secret: this is not a key"),
        (json!({ "kind": "webhook", "url": "https://a", "token": "a\r\nb" }), "token: use at most"),
        (
            json!({ "kind": "webhook", "url": "https://a", "headers": { "Webhook-Id": "1" } }),
            "headers.Webhook-Id: the hub",
        ),
        (
            json!({ "kind": "postgres", "url": "postgres://u:p@a/d", "table": "t" }),
            "url: remove the password",
        ),
        (json!({ "kind": "postgres", "url": "postgres://u@a/d", "table": "a.b.c" }), "table: use NAME"),
        (json!({ "kind": "influxdb", "url": "http://a/write?db=d&precision=ms" }), "url: remove precision"),
        (json!({ "kind": "files", "bucket": "b", "secretAccessKey": "s" }), "accessKeyId: is missing"),
        (json!({ "kind": "files", "bucket": "b", "accessKeyId": "i" }), "secretAccessKey: is missing"),
        (
            json!({ "kind": "files", "containerName": "a/b", "connectionString": "c" }),
            "containerName: use at most",
        ),
        (json!({ "kind": "files" }), "kind: an endpoint for files needs exactly one"),
        (json!({ "kind": "files", "folder": "a/../b" }), "folder: use a relative path"),
        (
            json!({ "kind": "files", "folder": "a", "fileNameFormat": "{iothub}" }),
            "fileNameFormat: {partition} is",
        ),
        (json!({ "kind": "kafka", "brokers": ["a"], "topic": "t" }), "brokers[0]: use HOST:PORT"),
        (json!({ "kind": "topic", "topic": "a/+" }), "topic: a topic can't contain"),
        (
            json!({ "kind": "topic", "topic": "a/${$twin.tags.b}" }),
            "topic: line 1, column 5: a template can't",
        ),
        (
            json!({ "kind": "stream", "stream": "s", "startTime": "yesterday" }),
            "startTime: \"yesterday\" is not a time",
        ),
    ] {
        assert_one_problem(&json!({ "endpoints": { "e": endpoint } }), &format!("endpoints.e.{expected}"));
    }
}

#[test]
fn two_endpoints_cannot_write_the_same_files() {
    let files = |folder: &str| json!({ "kind": "files", "folder": folder });
    assert_eq!(problems(&json!({ "endpoints": { "a": files("x"), "b": files("y") } })), [""; 0]);
    let same = json!({ "endpoints": { "a": files("x"), "b": files("x/") } });
    assert_one_problem(&same, "endpoints.b.fileNameFormat: another endpoint");
}

/// The schema and the Rust types are declared separately. A field that the schema lacked would be dropped by every write.
#[test]
fn the_schema_has_every_field_of_every_kind() {
    for kind in ["webhook", "postgres", "influxdb", "files", "kafka", "stream", "topic"] {
        let endpoint: Endpoint = serde_json::from_value(json!({ "kind": kind })).unwrap();
        assert_eq!(endpoint.kind.name(), kind);
        let stored = ROUTING.to_stored(json!({ "endpoints": { "e": endpoint } }), &Value::Null);
        assert_eq!(stored["endpoints"]["e"], json!(endpoint));
    }
}

#[test]
fn only_new_endpoints_get_a_generation_and_a_start() {
    let write = |endpoints: Value, current: &Value, now_ms| {
        let mut value = ROUTING.to_stored(json!({ "endpoints": endpoints }), current);
        stamp(&mut value, current, now_ms);
        value
    };
    let first = write(json!({ "a": { "kind": "stream", "stream": "s" } }), &Value::Null, 60_000);
    let changed = json!({
        "a": { "kind": "stream", "stream": "t", "generation": 1, "startMs": 2 },
        "b": { "kind": "stream", "stream": "s", "startTime": "1970-01-01T00:00:01Z" },
    });
    let mut routing = ROUTING.decode(write(changed, &first, 90_000).to_string().as_bytes()).unwrap();
    let stamps = |endpoint: &Endpoint| (endpoint.generation, endpoint.start_ms);
    assert_eq!(
        routing.endpoints.values().map(stamps).collect::<Vec<_>>(),
        [(60_000, 55_000), (90_000, 1000)]
    );
    let endpoint = routing.endpoints.get_mut("b").unwrap();
    // The clock of this node is behind.
    endpoint.replay(7, 80_000);
    assert_eq!(stamps(endpoint), (90_001, 7));
}

#[test]
fn only_new_endpoints_get_a_created_version() {
    let current = json!({ "endpoints": { "old": {}, "known": { "createdVersion": 2 } } });
    let given = json!({ "kind": "stream", "stream": "s", "createdVersion": 99 });
    let mut value = json!({ "endpoints": { "old": given, "known": given, "new": given } });
    assert_eq!(problems(&value), [""; 0]);
    stamp_created(&mut value, &current, 7);
    let routing = ROUTING.decode(value.to_string().as_bytes()).unwrap();
    let created = ["old", "known", "new"].map(|name| routing.endpoints[name].created_version);
    assert_eq!(created, [None, Some(2), Some(8)]);
}

#[test]
fn an_endpoint_stays_paused_until_a_write_says_otherwise() {
    let write = |endpoint: Value, current: &Value| {
        let given = json!({ "endpoints": { "a": endpoint } });
        assert_eq!(problems(&given), [""; 0]);
        let mut value = ROUTING.to_stored(given, current);
        stamp(&mut value, current, 1);
        value
    };
    let paused = write(json!({ "kind": "stream", "stream": "s", "paused": true }), &Value::Null);
    let replaced = write(json!({ "kind": "stream", "stream": "t" }), &paused);
    assert!(ROUTING.decode(replaced.to_string().as_bytes()).unwrap().endpoints["a"].paused);
    let resumed = write(json!({ "kind": "stream", "stream": "t", "paused": false }), &replaced);
    assert_eq!(resumed["endpoints"]["a"].get("paused"), None);
}

#[test]
fn influxdb_refuses_tags_and_times_that_no_route_supplies() {
    let with = |selects: &[&str]| {
        let route =
            |(at, select)| json!({ "name": format!("r{at}"), "select": select, "endpointNames": ["e"] });
        let endpoint = json!({ "kind": "influxdb", "url": "http://a/", "tags": ["site", "pump_id", "sender"], "timeField": "t" });
        json!({
            "routes": selects.iter().enumerate().map(route).collect::<Vec<_>>(),
            "endpoints": { "e": endpoint },
            "enrichments": [{ "key": "Site", "value": "b", "endpointNames": ["e"] }],
        })
    };
    for selects in [&[][..], &["$body.pump, $body.t"], &["$body.pump_id", "$body.t"], &["$body.kw", ""]] {
        assert_eq!(problems(&with(selects)), [""; 0], "{selects:?}");
    }
    assert_one_problem(&with(&["$body.t"]), "endpoints.e.tags: no route of the endpoint selects \"pump_id\"");
    assert_one_problem(&with(&["$body.pump"]), "endpoints.e.timeField: no route");
}

#[test]
fn options_stay_until_a_write_says_otherwise() {
    let current =
        json!({ "endpoints": { "e": { "kind": "files", "folder": "a", "dateOrder": "dayFirst" } } });
    for (endpoint, expected) in [
        (json!({ "kind": "files", "folder": "b" }), json!("dayFirst")),
        (json!({ "kind": "files", "folder": "b", "dateOrder": "unknown" }), Value::Null),
        (json!({ "kind": "stream", "stream": "s" }), Value::Null),
    ] {
        let given = json!({ "endpoints": { "e": endpoint } });
        assert_eq!(problems(&given), [""; 0]);
        let mut value = ROUTING.to_stored(given, &current);
        stamp(&mut value, &current, 1);
        assert_eq!(value["endpoints"]["e"]["dateOrder"], expected, "{endpoint}");
    }
}

#[test]
fn the_built_in_endpoint_exists_only_while_it_is_routed() {
    let mut routed = ROUTING.to_stored(json!({ "builtIn": "routed" }), &Value::Null);
    assert_eq!(routed["endpoints"], json!({ "events": { "kind": "stream", "stream": "events" } }));
    routed["builtIn"] = "all".into();
    assert_eq!(problems(&routed), [""; 0]);
    assert_eq!(ROUTING.to_stored(routed, &Value::Null)["endpoints"], json!({}));
    let taken = json!({ "endpoints": { "events": { "kind": "topic", "topic": "a" } } });
    assert_one_problem(&taken, "endpoints.events: this is the name of the built-in endpoint");
}

/// Stored settings have these names and values, so they must never change.
#[test]
fn the_stored_form_is_pinned() {
    let stored = concat!(
        r#"{"routes":[{"name":"r","source":"Topics","filter":"f","stream":"s","condition":"c","each":"e","select":"s","#,
        r#""endpointNames":["w"],"isEnabled":false}],"endpoints":{"#,
        r#""f":{"kind":"files","folder":"a","bucket":"b","region":"c","url":"d","accessKeyId":"e","secretAccessKey":"f","#,
        r#""containerName":"g","connectionString":"h","encoding":"avroDeflate","fileNameFormat":"i","#,
        r#""batchFrequencyInSeconds":1,"maxChunkSizeInBytes":2,"authority":"j"},"#,
        r#""i":{"kind":"influxdb","url":"a","token":"b","username":"c","password":"d","measurement":"e","tags":["f"],"#,
        r#""integers":["g"],"timeField":"h","authority":"i"},"#,
        r#""k":{"kind":"kafka","brokers":["a"],"topic":"b","tls":false,"mechanism":"SCRAM-SHA-256","username":"c","#,
        r#""password":"d","authority":"e"},"#,
        r#""p":{"kind":"postgres","url":"a","password":"b","table":"c","onConflict":"ignore","authority":"d"},"#,
        r#""s":{"kind":"stream","stream":"a","startTime":"b","rate":1,"generation":2,"startMs":3},"#,
        r#""t":{"kind":"topic","topic":"a","qos":2,"retain":true},"#,
        r#""w":{"kind":"webhook","url":"a","format":"cloudevents","secret":"b","previousSecret":"c","token":"d","#,
        r#""tokenHeader":"e","headers":{"f":"g"},"authority":"h","maxEventsPerBatch":2,"ordered":true}},"#,
        r#""enrichments":[{"key":"a","value":"b","endpointNames":["w"]}],"builtIn":"routed","#,
        r#""fallbackRoute":{"isEnabled":false,"condition":"c"}}"#,
    );
    let mut expected: Value = serde_json::from_str(stored).unwrap();
    for endpoint in expected["endpoints"].as_object_mut().unwrap().values_mut() {
        for (field, default) in
            [("startTime", json!("")), ("rate", json!(0)), ("generation", json!(0)), ("startMs", json!(0))]
        {
            endpoint.as_object_mut().unwrap().entry(field).or_insert(default);
        }
    }
    assert_eq!(json!(ROUTING.decode(stored.as_bytes()).unwrap()), expected);
}

#[test]
fn all_endpoint_kinds_accept_the_same_hosts() {
    let valid = ["db:1", "my_db.example.:1", "127.0.0.1:1", "[::1]:1"];
    let invalid = [
        "a..b:1",
        "a,b:1",
        "{host}:1",
        "<host>:1",
        "300.0.0.1:1",
        "[db]:1",
        "[::1:1",
        "a:0",
        "a:70000",
        ":1",
    ];
    for server in valid.into_iter().chain(invalid) {
        for endpoint in [
            json!({ "kind": "webhook", "url": format!("https://{server}/") }),
            json!({ "kind": "postgres", "url": format!("postgres://u@{server}/d"), "table": "t" }),
            json!({ "kind": "kafka", "brokers": [server], "topic": "t" }),
        ] {
            let found = problems(&json!({ "endpoints": { "e": endpoint } }));
            assert_eq!(found.is_empty(), valid.contains(&server), "{endpoint}: {found:?}");
        }
    }
}

#[test]
fn a_column_name_must_fit_into_postgresql() {
    let routing = |bytes| {
        let mut routing = with_route(&json!({ "select": format!("$body.{}", "a".repeat(bytes)) }));
        assert_eq!(problems(&routing), [""; 0]);
        routing["endpoints"]["e"] = json!({ "kind": "postgres", "url": "postgres://u@a/d", "table": "t" });
        routing
    };
    assert_eq!(problems(&routing(63)), [""; 0]);
    assert_one_problem(&routing(64), "routes[0].select: the name of a PostgreSQL column");
}

#[test]
fn another_spelling_of_a_destination_is_the_same_destination() {
    let azure = |text| json!({ "kind": "files", "containerName": "c", "connectionString": text });
    let s3 = |url| json!({ "kind": "files", "bucket": "b", "url": url, "accessKeyId": "i", "secretAccessKey": "s" });
    let both = |a, b| json!({ "endpoints": { "a": a, "b": b } });
    for (a, b) in [
        (s3("http://localhost"), s3("http://127.0.0.1/")),
        (azure("AccountName=x;AccountKey=1"), azure("AccountKey=2;accountname=x;")),
        (
            azure("AccountName=x;AccountKey=1"),
            azure("BlobEndpoint=https://x.example;SharedAccessSignature=s"),
        ),
    ] {
        assert_one_problem(&both(a, b), "endpoints.b.fileNameFormat: another endpoint");
    }
    assert_eq!(problems(&both(azure("AccountName=x"), azure("AccountName=y"))), [""; 0]);
}

#[test]
fn a_webhook_template_has_values_only_where_they_can_be_escaped() {
    let with = |field: &str, template: &str| {
        let mut value =
            json!({ "endpoints": { "e": { "kind": "webhook", "url": "https://chat.example/" } } });
        value["endpoints"]["e"][field] = template.into();
        value
    };
    for (field, template, expected) in [
        ("urlSuffix", "${host}/a", "begin with / or ?"),
        ("urlSuffix", "/a/../${b}", "a segment of the path"),
        ("urlSuffix", "/%2${a}", "percent-encode"),
        ("urlSuffix", "/a#${b}", "percent-encode"),
        ("urlSuffix", "?a=1&${b}=2", "a value can't be in a parameter's name"),
        ("body", r#"{"${a}": 1}"#, "a value can't be in a member's name"),
        ("body", r#"{"a": "\${a}"}"#, "this is not JSON"),
        ("body", r#"{"a": 1${a}}"#, "this is not JSON"),
        ("contentType", "text/plain", "needs body"),
    ] {
        assert_one_problem(&with(field, template), &format!("endpoints.e.{field}: {expected}"));
    }
    for valid in [with("urlSuffix", "/a/${b}?c=${d}"), with("body", r#"{"a": "\"${a}", "b": [${b}]}"#)] {
        assert!(problems(&valid).is_empty(), "{valid}");
    }
}

#[test]
fn an_upsert_needs_its_key_and_types_need_parquet() {
    let with = |select: &str, endpoint: &Value| {
        let mut value = with_route(&json!({ "select": select }));
        value["endpoints"]["e"] = endpoint.clone();
        value
    };
    let table = json!({ "kind": "postgres", "url": "postgres://hub@db/a", "table": "t", "upsertKey": ["id"], "timeField": "at" });
    assert_one_problem(&with("", &table), "routes[0].select: must have the column \"id\"");
    assert_one_problem(&with("a AS id", &table), "routes[0].select: must have the column \"at\"");
    let mut files = json!({ "kind": "files", "folder": "a", "columnTypes": { "id": "int64" } });
    assert_one_problem(&with("", &files), "endpoints.e.columnTypes: needs the encoding parquet");
    files["encoding"] = "parquet".into();
    for valid in [with("a AS id, b AS at", &table), with("a AS id", &files)] {
        assert!(problems(&valid).is_empty(), "{valid}");
    }
}

#[test]
fn an_existing_endpoint_takes_no_other_start_time() {
    let starting =
        |time: &str| json!({ "endpoints": { "e": { "kind": "stream", "stream": "s", "startTime": time } } });
    let without = json!({ "endpoints": { "e": { "kind": "stream", "stream": "s" } } });
    let stored = starting("2026-01-01T00:00:00Z");
    assert_eq!(ROUTING.new_problems(&stored, &json!({})), []);
    assert_eq!(ROUTING.new_problems(&starting("2026-01-01T01:00:00+01:00"), &stored), []);
    assert_eq!(ROUTING.new_problems(&without, &stored), []);
    for before in [&stored, &without] {
        let problems = ROUTING.new_problems(&starting("2025-01-01T00:00:00Z"), before);
        assert_eq!(problems[0].place, "endpoints.e.startTime");
        assert!(problems[0].text.contains("endpoint replay"), "{problems:?}");
    }
}

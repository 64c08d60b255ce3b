//! The conversion of routing endpoints.

use serde_json::{Value, json};

use super::{notices, read_section, to_store};
use crate::definitions::routing::{ROUTING, stamp};

/// The setting as release 0.5.0 has stored it.
fn former() -> Value {
    let route = |name: &str, select: &str| json!({ "name": name, "select": select, "endpointNames": [name] });
    let influx = json!({ "kind": "influxdb", "url": "http://a/write", "tags": ["id"], "timeField": "t" });
    let mut routing = json!({
        "routes": [
            route("db", "$body.n-1 AS n"),
            route("points", "$connectionDeviceId AS id, $body.t"),
            route("serials", "$body.serial AS id, $body.t"),
            { "name": "shared", "select": "$body.n-1 AS n", "endpointNames": ["db", "new"] },
        ],
        "endpoints": {
            "db": { "kind": "postgres", "url": "postgres://hub@a/b", "table": "t" },
            "points": influx,
            "serials": influx,
            "avro": { "kind": "files", "folder": "a" },
            "parquet": { "kind": "files", "folder": "b", "encoding": "parquet", "columnTypes": { "t": "timestamp" } },
            "new": { "kind": "webhook", "url": "http://a/", "dataRules": "strict" },
        },
    });
    for name in ["db", "points", "avro", "parquet"] {
        routing["endpoints"][name]["dataRules"] = "lenient".into();
        routing["endpoints"][name]["timeRules"] = "lenient".into();
    }
    stamp(&mut routing, &Value::Null, 1);
    routing
}

fn bytes(value: &Value) -> Vec<u8> {
    value.to_string().into_bytes()
}

/// The stored bytes after a user has changed the setting, or the feature level that the change needs.
fn write(stored: &[u8], level: u32, change: impl FnOnce(&mut Value)) -> Result<Vec<u8>, u32> {
    let current = ROUTING.to_json(stored);
    let mut value = current.clone();
    change(&mut value);
    assert!(ROUTING.new_problems(&value, &current).is_empty(), "{:?}", ROUTING.problems(&value));
    let mut value = ROUTING.to_stored(value, &current);
    stamp(&mut value, &current, 2);
    let stored = to_store(ROUTING.name, &value, stored, level).map_err(|required| required.level)?;
    assert_eq!(ROUTING.to_json(&stored), value);
    Ok(stored)
}

fn noticed(stored: &[u8]) -> Vec<String> {
    let all = notices(ROUTING.name, stored).into_iter();
    all.map(|notice| format!("{}: {}", notice.subject, notice.entries.len())).collect()
}

#[test]
fn a_mode_becomes_only_the_options_that_its_destination_needs() {
    let (former, routing) = (former(), ROUTING.to_json(&bytes(&former())));
    let added = |name: &str| {
        let mut fields = routing["endpoints"][name].as_object().unwrap().clone();
        fields.retain(|field, _| former["endpoints"][name].get(field).is_none());
        Value::from(fields)
    };
    let of_db =
        json!({ "timeZone": "server", "dateOrder": "server", "localTimestamps": true, "allowNonJson": true });
    assert_eq!(added("db"), of_db);
    assert_eq!(added("points"), json!({ "dateOrder": "monthFirst", "floats": ["*"], "allowNonJson": true }));
    assert_eq!(added("serials"), json!({ "senderTag": false }));
    assert_eq!(added("avro"), json!({ "requiredBody": true }));
    assert_eq!(added("parquet"), json!({ "dateOrder": "monthFirst", "typedColumnsOnly": true }));
    assert_eq!(added("new"), json!({}));
    assert_eq!([0, 3].map(|at| &routing["routes"][at]["select"]), ["$body.n - 1 AS n", "$body.n-1 AS n"]);
    assert!(ROUTING.problems(&routing).is_empty(), "{:?}", ROUTING.problems(&routing));
}

#[test]
fn nodes_of_the_last_release_keep_their_modes_until_the_level_rises() {
    let former = former();
    let add_route = |routing: &mut Value| {
        let route = json!({ "name": "more", "select": "$body.s-1 AS s", "endpointNames": ["avro"] });
        routing["routes"].as_array_mut().unwrap().push(route);
    };
    let stored = write(&bytes(&former), 5, add_route).unwrap();
    let seen: Value = serde_json::from_slice(&stored).unwrap();
    for (name, endpoint) in former["endpoints"].as_object().unwrap() {
        for mode in ["dataRules", "timeRules"] {
            assert_eq!(seen["endpoints"][name][mode] == "lenient", endpoint[mode] == "lenient", "{name}");
        }
    }
    let set_zone = |routing: &mut Value| routing["endpoints"]["db"]["timeZone"] = "Europe/Berlin".into();
    assert_eq!(write(&stored, 5, set_zone), Err(6));
    let stored = write(&stored, 6, set_zone).unwrap();
    assert!(!String::from_utf8(stored).unwrap().contains("lenient"));

    let clear = |routing: &mut Value| routing["endpoints"]["points"]["dateOrder"] = "unknown".into();
    let seen: Value = serde_json::from_slice(&write(&bytes(&former), 5, clear).unwrap()).unwrap();
    assert_eq!(seen["endpoints"]["points"].get("timeRules"), None);
}

#[test]
fn a_new_influxdb_endpoint_is_not_converted_and_a_change_ends_a_notice() {
    let stored = bytes(&former());
    assert_eq!(noticed(&stored), ["routing/dataRules: 4", "routing/timeRules: 3", "routing/senderTag: 1"]);
    for level in [5, 6] {
        assert_eq!(noticed(&write(&stored, level, |_| {}).unwrap()), noticed(&stored));
        let change = |routing: &mut Value| routing["endpoints"]["serials"]["senderTag"] = true.into();
        let stored = write(&stored, level, change).unwrap();
        assert_eq!(ROUTING.to_json(&stored)["endpoints"]["serials"].get("senderTag"), None);
        assert_eq!(noticed(&stored).len(), 2);
    }
}

#[test]
fn an_old_file_changes_nothing_whether_it_has_the_modes_or_not() {
    let stored = write(&bytes(&former()), 6, |_| {}).unwrap();
    let mut without_modes = former();
    for endpoint in without_modes["endpoints"].as_object_mut().unwrap().values_mut() {
        endpoint.as_object_mut().unwrap().retain(|field, _| !field.ends_with("Rules"));
    }
    for (mut file, edits) in [(former(), 10), (without_modes, 1)] {
        assert_eq!(read_section(ROUTING.name, &mut file, &|_| stored.clone()).len(), edits);
        let applied = write(&stored, 6, |routing| *routing = file).unwrap();
        assert_eq!(ROUTING.to_json(&applied), ROUTING.to_json(&stored));
    }
    let mut strict = former();
    strict["endpoints"]["db"]["timeRules"] = "strict".into();
    read_section(ROUTING.name, &mut strict, &|_| stored.clone());
    let applied = write(&stored, 6, |routing| *routing = strict).unwrap();
    assert_eq!(ROUTING.to_json(&applied)["endpoints"]["db"].get("timeZone"), None);
}

//! Twin documents against a plain merge, and queries over them.

use fleetline_twins::{DocumentLimits, Section, TwinError, counted_size, parse_patch, query};
use serde_json::{Map, Value};

use crate::{Seen, Target};

pub(crate) const DOCUMENTS: Target = Target {
    name: "twin-document",
    about: "patches merge as the standard says, add one to the version, and survive the disk",
    run: documents,
    seeds: document_seeds,
    len_max: 2048,
    quick: 4_000,
};

pub(crate) const QUERIES: Target = Target {
    name: "twin-query",
    about: "queries are refused or evaluated, however deep",
    run: queries,
    seeds: query_seeds,
    len_max: 1024,
    quick: 400_000,
};

/// Patches, one a line.
fn documents(data: &[u8], seen: &mut Seen) {
    let limits = DocumentLimits { bytes_max: 300, ..DocumentLimits::DESIRED };
    let mut section = Section::new(5);
    let mut plain = Map::new();
    for (line, now) in data.split(|byte| *byte == b'\n').zip(10..) {
        let (replace, text) = match line.strip_prefix(b"=") {
            Some(text) => (true, text),
            None => (false, line),
        };
        let before = section.clone();
        let patch = match parse_patch(text, &limits) {
            Ok(patch) => patch,
            Err(error) => {
                seen.note("refused", &error);
                continue;
            }
        };
        let changed = if replace {
            section.replace(&patch, now, &limits, true)
        } else {
            section.merge(&patch, now, &limits, true)
        };
        if let Err(error) = changed {
            assert!(matches!(error, TwinError::TooLarge { .. }), "{error}");
            assert_eq!(section, before, "a refused change has changed something");
            seen.note("refused", &error);
            continue;
        }
        if replace {
            plain.clear();
        }
        for (key, value) in patch.iter().filter(|(key, _)| *key != "$version" && *key != "$metadata") {
            merge(&mut plain, key, value);
        }
        assert_eq!(section.document, plain);
        assert_eq!(section.version, before.version + 1);
        assert!(counted_size(&section.document) <= limits.bytes_max);
        let stored = section.encode();
        let read = Section::decode(&stored).unwrap();
        assert_eq!(read, section);
        assert_eq!(read.encode(), stored);
        shape(&Value::Object(section.service_json()), 0, seen);
    }
}

/// Notes which kinds of values stand how deep.
fn shape(value: &Value, depth: usize, seen: &mut Seen) {
    match value {
        Value::Object(members) => {
            seen.count("object", 1 << depth.min(12));
            members.values().for_each(|value| shape(value, depth + 1, seen));
        }
        Value::Array(items) => {
            seen.count("array", 1 << depth.min(12));
            items.iter().for_each(|value| shape(value, depth + 1, seen));
        }
        Value::Number(number) => seen.note("number", &(number.is_f64(), depth > 3)),
        _ => seen.count("leaf", 1 << depth.min(12)),
    }
}

/// RFC 7396, section 2.
fn merge(target: &mut Map<String, Value>, key: &str, patch: &Value) {
    match patch {
        Value::Null => drop(target.remove(key)),
        Value::Object(members) => {
            if !target.get(key).is_some_and(Value::is_object) {
                target.insert(key.to_owned(), Value::Object(Map::new()));
            }
            let Some(Value::Object(inner)) = target.get_mut(key) else { return };
            members.iter().for_each(|(key, value)| merge(inner, key, value));
        }
        other => drop(target.insert(key.to_owned(), other.clone())),
    }
}

fn document_seeds() -> Vec<Vec<u8>> {
    let texts = [
        "{\"a\":{\"b\":1,\"c\":[1,null,{}]},\"t\":\"x\"}\n{\"a\":{\"b\":null}}\n={\"a\":2,\"n\":null}",
        "{\"$version\":3,\"a\":-1.5}\n{\"a\":{\"a\":{\"a\":{\"a\":{\"a\":{\"a\":{}}}}}}}",
        "{\"ä\":\"\\u0001\"}\n{\"$x\":1}\n{\"a.b\":4503599627370495}",
    ];
    texts.iter().map(|text| text.as_bytes().to_vec()).collect()
}

fn queries(data: &[u8], seen: &mut Seen) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    let row = serde_json::json!({
        "deviceId": "d1", "version": 7, "tags": { "a": { "b": 5 }, "x": null },
        "properties": { "reported": { "t": 20.5, "list": [1, "a"] }, "desired": {} },
    });
    if let Ok(statement) = query::Statement::parse(text) {
        let projected = statement.project(&row);
        assert!(serde_json::from_str::<Value>(&projected).is_ok(), "{text}");
        let mut groups = query::Groups::new(&statement);
        seen.note("statement", &(statement.matches(&row), projected, groups.add(&row)));
    }
    if let Ok(condition) = query::parse_condition(text) {
        let found = condition.matches(&row);
        let negated = query::parse_condition(&format!("NOT ({text})")).map(|other| other.matches(&row));
        // One level deeper may be one too deep, and the longest text has no room.
        assert!(negated.is_err() || negated == Ok(!found), "{text}");
    }
}

fn query_seeds() -> Vec<Vec<u8>> {
    let texts = [
        "SELECT * FROM devices WHERE tags.a.b >= 5 AND (properties.reported.t < 21 OR NOT is_defined(tags.c))",
        "SELECT * FROM devices.modules WHERE deviceId IN ['d1', 'd2'] AND version != 3",
        "SELECT TOP 3 properties.reported.list[1] AS a, SUBSTRING(deviceId, version % 2, -1) FROM devices WHERE 7 / tags.a.b > 1",
        "SELECT tags.a, COUNT() AS n, AVG(version * 2) FROM devices GROUP BY tags.a",
        "tags.a['b'] = 5 OR properties.reported.list = null",
        "STARTS_WITH(deviceId, 'd') AND tags.x = null",
    ];
    texts.iter().map(|text| text.as_bytes().to_vec()).collect()
}

//! Tests of the sections' declarations, of merging and of differences.

use std::collections::BTreeSet;

use super::*;
use crate::definitions::routing::ROUTING;

#[test]
fn every_example_is_valid() {
    for section in sections().filter(|section| !is_setting(section)) {
        assert_eq!(problems(section.name, &serde_json::from_str(section.example).unwrap()), []);
    }
}

#[test]
fn problems_have_their_entry_and_path() {
    let found = problems("devices", &json!({ "a.b": { "edge": 1, "tag": {} }, "c": null, "d e": {} }));
    let places: Vec<_> = found.iter().map(|problem| (&*problem.name, &*problem.place)).collect();
    assert_eq!(places, [("a.b", "edge"), ("a.b", "tag"), ("d e", "")]);
    assert!(problems("device", &json!({}))[0].text.contains("do you mean devices?"));
    assert_eq!(problems("policies", &json!({ "reader": { "rights": ["registryRead"] } })), []);
    assert_eq!(problems("limits", &json!({ "description": "x" })), []);
}

#[test]
fn a_merge_replaces_named_entries_and_keeps_the_rest() {
    let current = json!({
        "builtIn": "routed",
        "routes": [{ "name": "a" }, { "name": "b", "condition": "x" }, { "name": "c" }],
        "endpoints": { "e": { "kind": "topic" }, "f": { "kind": "topic" } },
    });
    let removed = BTreeSet::from(["routes.c", "endpoints.f"].map(str::to_owned));
    let merged = merge(&ROUTING.untyped(), &current, &json!({ "routes": [{ "name": "b" }] }), &removed);
    let expected = json!({
        "builtIn": "routed", "routes": [{ "name": "b" }, { "name": "a" }], "endpoints": { "e": { "kind": "topic" } },
    });
    assert_eq!(merged, expected);
    let changes = difference(&ROUTING.untyped(), &current, &merged);
    let names: Vec<&str> = changes.iter().map(|change| &*change.name).collect();
    assert_eq!(names, ["endpoints.f", "routes.b", "routes.c"]);
}

#[test]
fn a_difference_names_a_secret_without_showing_it() {
    let app = |secret: &str| json!({ "a": { "settings": { "DB": secret }, "keys": { "master": secret } } });
    for old in [json!({}), app("hidden-1")] {
        let changes = difference(&apps::FUNCTION_APPS, &old, &app("hidden-2"));
        let fields: Vec<_> = changes[0].fields.iter().map(|field| (&*field.place, field.secret)).collect();
        assert_eq!(fields, [("keys.master", true), ("settings.DB", true)]);
        assert!(!json!(changes).to_string().contains("hidden"));
    }
    let without_setting = json!({ "a": { "settings": {}, "keys": { "master": "hidden-1" } } });
    let changes = difference(&apps::FUNCTION_APPS, &app("hidden-1"), &without_setting);
    let fields: Vec<_> =
        changes[0].fields.iter().map(|field| (&*field.place, field.secret, &field.new)).collect();
    assert_eq!(fields, [("settings.DB", false, &None)]);
    assert!(!json!(changes).to_string().contains("hidden"));
}

#[test]
fn a_merge_keeps_omitted_revocation_lists_and_disabled_routes() {
    let merged = |name: &str, current: &Value, given: Value| {
        let mut value = merge(section(name).unwrap(), current, &given, &BTreeSet::new());
        section(name).unwrap().restore_omitted(&mut value, current);
        value
    };
    let current = json!({ "ca": { "pem": "a", "crl": "b" } });
    assert_eq!(merged("authorities", &current, json!({ "ca": { "pem": "a" } })), current);
    assert_eq!(merged("authorities", &current, json!({ "ca": { "pem": "a", "crl": "" } }))["ca"]["crl"], "");
    let current = json!({ "routes": [{ "name": "a", "isEnabled": false }] });
    assert_eq!(merged("routing", &current, json!({ "routes": [{ "name": "a" }] })), current);
}

#[test]
fn a_signalr_hub_stays_in_default_mode_until_a_file_names_another_mode() {
    let current = json!({ "hubs": {
        "chat": { "mode": "default", "transports": ["LongPolling"] },
        "news": { "mode": "serverless" },
    } });
    let hubs = |given: Value, removed: &[&str]| {
        let removed: BTreeSet<String> = removed.iter().copied().map(str::to_owned).collect();
        merge(section("signalr").unwrap(), &current, &json!({ "hubs": given }), &removed)["hubs"].take()
    };
    for (given, expected) in [
        (json!({ "transports": ["WebSockets"] }), json!({ "mode": "default", "transports": ["WebSockets"] })),
        (json!({}), json!({ "mode": "default" })),
        (json!({ "mode": "serverless" }), json!({ "mode": "serverless" })),
    ] {
        assert_eq!(hubs(json!({ "chat": given }), &[])["chat"], expected);
    }
    assert_eq!(hubs(json!({}), &["hubs.chat", "hubs.news"]), json!({ "chat": { "mode": "default" } }));
}

#[test]
fn an_omitted_denial_or_edge_gets_no_default() {
    let client = checked_entry(&messaging::MQTT_CLIENTS, "c", json!({ "denySubscribe": [] })).unwrap();
    assert_eq!((client.get("denyPublish"), &client["denySubscribe"]), (None, &json!([])));
    assert_eq!(client["publish"], json!([]));
    let device = checked_entry(&registry::DEVICES, "d", json!({ "parent": "" })).unwrap();
    assert_eq!(device, json!({ "parent": "", "tags": {}, "desired": {} }));
}

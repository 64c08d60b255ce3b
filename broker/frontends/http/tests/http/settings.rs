//! The hub's own settings.

use std::time::Duration;

use fleetline_settings::SETTINGS;
use fleetline_settings::definitions::signalr::SIGNALR;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;

use crate::integration::client::read_reply;
use crate::integration::world::{DEVICE_KEY, POLICY_KEY, VERSION, World};

#[tokio::test(start_paused = true)]
async fn a_late_body_is_refused_if_its_key_was_revoked() {
    for (secondary, status) in [(POLICY_KEY, 204), (DEVICE_KEY, 401)] {
        let world = World::new();
        let login = world.policy("iothubowner");
        let head = format!(
            "PUT /hub/settings/limits?{VERSION} HTTP/1.1\r\nhost: hub.example\r\n{login}\r\nif-match: *\r\ncontent-length: 2\r\n\r\n"
        );
        let mut client = world.connect();
        client.io.write_all(head.as_bytes()).await.unwrap();
        let early = tokio::time::timeout(Duration::from_secs(5), read_reply(&mut client.io, false)).await;
        assert!(early.is_err());
        world.hub.set(|settings| {
            let owner = settings.policies.get_mut("iothubowner").unwrap();
            (owner.primary_key, owner.secondary_key) = (DEVICE_KEY.to_owned(), secondary.to_owned());
        });
        client.io.write_all(b"{}").await.unwrap();
        assert_eq!(read_reply(&mut client.io, false).await.status, status);
    }
}

/// A setting is written under the version that was read, or not at all.
#[tokio::test]
async fn policies_are_compared_and_set() {
    let world = World::new();
    let read = world.owner("GET", "/hub/settings/policies", &[], "").await;
    assert_eq!((read.status, read.header("etag")), (200, Some("\"1\"")));
    let mut policies = read.json();
    assert_eq!(policies["service"]["primaryKey"], json!(POLICY_KEY));
    policies["reader"] =
        json!({"rights": ["registryRead"], "primaryKey": POLICY_KEY, "secondaryKey": POLICY_KEY});
    let text = policies.to_string();
    assert_eq!(world.owner("PUT", "/hub/settings/policies", &[], &text).await.status, 412);
    assert_eq!(world.owner("PUT", "/hub/settings/policies", &["If-Match: \"7\""], &text).await.status, 412);
    assert_eq!(world.owner("PUT", "/hub/settings/policies", &["If-Match: \"1\""], &text).await.status, 204);
    let late = world.owner("PUT", "/hub/settings/policies", &["If-Match: \"1\""], &text).await;
    assert_eq!((late.status, late.error().as_str()), (412, "PreconditionFailed"));
    assert_eq!(world.request(&world.policy("reader"), "GET", "/devices", &[], b"").await.status, 200);
    let lockout = world.owner("PUT", "/hub/settings/policies", &["If-Match: *"], "{}").await;
    assert_eq!(lockout.error(), "ArgumentInvalid");
    assert_eq!(world.owner("GET", "/hub/settings/other", &[], "").await.status, 404);
}

#[tokio::test(start_paused = true)]
async fn a_wildcard_replaces_a_version_that_was_stored_during_the_request() {
    let world = World::new();
    let login = world.policy("iothubowner");
    let head = format!(
        "PUT /hub/settings/routing?{VERSION} HTTP/1.1\r\nhost: hub.example\r\n{login}\r\nif-match: *\r\ncontent-length: 2\r\n\r\n"
    );
    let mut client = world.connect();
    client.io.write_all(head.as_bytes()).await.unwrap();
    let early = tokio::time::timeout(Duration::from_secs(5), read_reply(&mut client.io, false)).await;
    assert!(early.is_err());
    world.hub.put("routing", "{}");
    client.io.write_all(b"{}").await.unwrap();
    assert_eq!(read_reply(&mut client.io, false).await.status, 204);
    assert_eq!(world.owner("GET", "/hub/settings/routing", &[], "").await.header("etag"), Some("\"2\""));
}

#[tokio::test]
async fn a_node_that_is_behind_applies_if_match_to_the_current_version() {
    for (condition, status) in [("If-Match: *", 204), ("If-Match: \"0\"", 412)] {
        let world = World::new();
        world.node.fall_behind();
        let endpoint =
            json!({"kind": "topic", "topic": "s", "generation": 5, "startMs": 4, "createdVersion": 1});
        let routing = json!({"endpoints": {"old": endpoint}}).to_string();
        world.hub.put("routing", routing.clone());
        assert_eq!(world.owner("PUT", "/hub/settings/routing", &[condition], &routing).await.status, status);
        let stored = world.owner("GET", "/hub/settings/routing", &[], "").await.json();
        assert_eq!(stored["endpoints"]["old"], endpoint);
    }
}

#[tokio::test]
async fn a_change_does_not_undo_the_revocation_of_its_caller() {
    for condition in ["If-Match: *", "If-Match: \"2\""] {
        let world = World::new();
        let login = world.policy("iothubowner");
        let path = "/hub/settings/policies";
        let before = world.owner("GET", path, &[], "").await.json().to_string();
        world.node.fall_behind();
        world.hub.put("policies", before.replace(POLICY_KEY, DEVICE_KEY));
        assert_eq!(world.request(&login, "PUT", path, &[condition], before.as_bytes()).await.status, 401);
        assert_eq!(world.hub.settings().policies["iothubowner"].primary_key, DEVICE_KEY);
    }
}

/// An endpoint that is taken for new loses its backlog and its parked messages.
#[tokio::test]
async fn a_node_that_is_behind_does_not_create_an_endpoint_again() {
    let world = World::new();
    world.node.fall_behind();
    let endpoint = json!({"kind": "topic", "topic": "s", "generation": 5, "startMs": 4, "createdVersion": 1});
    world.hub.put("routing", json!({"endpoints": {"old": endpoint}}).to_string());

    let both = json!({"endpoints": {"old": endpoint, "new": endpoint}}).to_string();
    assert_eq!(world.owner("PUT", "/hub/settings/routing", &["If-Match: \"1\""], &both).await.status, 204);
    let stored = world.owner("GET", "/hub/settings/routing", &[], "").await.json();
    assert_eq!(stored["endpoints"]["old"], endpoint);
    assert_eq!(stored["endpoints"]["new"]["createdVersion"], 2);
}

#[tokio::test]
async fn an_option_of_an_endpoint_changes_only_on_request() {
    let world = World::new();
    let path = "/hub/settings/routing";
    for (given, status, stored) in [
        (None, 204, None),
        (Some("dayFirst"), 204, Some("dayFirst")),
        (None, 204, Some("dayFirst")),
        (Some("loose"), 400, Some("dayFirst")),
        (Some("unknown"), 204, None),
    ] {
        let routing =
            json!({"endpoints": {"e": {"kind": "influxdb", "url": "http://db/write", "dateOrder": given}}});
        let reply = world.owner("PUT", path, &["If-Match: *"], &routing.to_string()).await;
        let found = world.owner("GET", path, &[], "").await.json();
        let found = (reply.status, found["endpoints"]["e"]["dateOrder"].as_str());
        assert_eq!(found, (status, stored), "{given:?}");
    }
}

/// The examples in the table of settings are accepted and stored whole, and the hub returns no field that the table
/// doesn't know. An error names its location, and changes nothing.
#[tokio::test]
async fn settings_are_as_taught() {
    let world = World::new();
    for setting in SETTINGS {
        let path = format!("/hub/settings/{}", setting.name);
        let put = async |value: &Value| world.owner("PUT", &path, &["If-Match: *"], &value.to_string()).await;
        let stored = world.owner("GET", &path, &[], "").await.json();
        let mut value: Value = serde_json::from_str(setting.example).unwrap();
        if let Some(pem) = value.pointer_mut("/plant/pem") {
            *pem = include_str!("../../../../../protocol/settings/tests/authority.pem").into();
        }
        setting.complete(&mut value, &stored, &mut || POLICY_KEY.to_owned());
        let answer = put(&value).await;
        assert_eq!(answer.status, 204, "{}: {answer:?}", setting.name);
        let kept = world.owner("GET", &path, &[], "").await.json();
        assert!(has(&kept, &value), "{kept} has not all of {value}");
        assert!(setting.problems(&kept).is_empty(), "{:?}", setting.problems(&kept));
    }
    let before = world.hub.settings().access.clone();
    assert!(!before.ip_rules.is_empty());
    let wrong = json!({"ipRules": [{"mask": "10.0.0.0/8", "allow": "maybe"}]}).to_string();
    let answer = world.owner("PUT", "/hub/settings/access", &["If-Match: *"], &wrong).await;
    assert_eq!(answer.error(), "ArgumentInvalid");
    assert!(answer.error_text().contains("ipRules[0].allow: "), "{answer:?}");
    assert_eq!(world.hub.settings().access, before);
    let misspelled = json!({"tls13Only": true, "ipRule": []}).to_string();
    let answer = world.owner("PUT", "/hub/settings/access", &["If-Match: *"], &misspelled).await;
    assert!(answer.error_text().contains("ipRule: there is no such field"), "{answer:?}");
    assert_eq!(world.hub.settings().access, before);
    let later = json!({"ofALaterRelease": 1}).to_string();
    assert_eq!(world.owner("PUT", "/hub/settings/limits", &["If-Match: *"], &later).await.status, 400);
}

/// The console builds its forms from the schemas, and then uses their names in paths.
#[tokio::test]
async fn schemas_are_served_under_the_documented_names() {
    let world = World::new();
    let schemas = world.owner("GET", "/hub/settings-schema", &[], "").await.json();
    assert_eq!(schemas.as_object().unwrap().len(), SETTINGS.len());
    for name in ["mqtt", "oidc", "access", "mqtt-bridges"] {
        let value = world.owner("GET", &format!("/hub/settings/{name}"), &[], "").await.json();
        assert_eq!(value, schemas[name]["default"], "{name}");
    }
    let oidc = json!({ "issuer": "https://login.example.com" }).to_string();
    assert_eq!(world.owner("PUT", "/hub/settings/oidc", &["If-Match: \"0\""], &oidc).await.status, 204);
    let stored = world.owner("GET", "/hub/settings/sign-in", &[], "").await;
    assert_eq!(stored.header("etag"), Some("\"1\""));
    assert_eq!(world.hub.settings().sign_in.issuer, "https://login.example.com");
}

/// Whether `value` has all that `part` has.
fn has(value: &Value, part: &Value) -> bool {
    match (value, part) {
        (Value::Object(value), Value::Object(part)) => {
            part.iter().all(|(name, part)| value.get(name).is_some_and(|value| has(value, part)))
        }
        (Value::Array(value), Value::Array(part)) => {
            value.len() == part.len() && value.iter().zip(part).all(|(value, part)| has(value, part))
        }
        _ => value == part,
    }
}

/// A caller can't set rules that lock it out.
#[tokio::test]
async fn address_rules() {
    let world = World::new();
    let put = async |rules: serde_json::Value| {
        let body = json!({ "ipRules": rules }).to_string();
        world.owner("PUT", "/hub/settings/access", &["If-Match: *"], &body).await.status
    };
    assert_eq!(put(json!([{"mask": "10.0.0.0/8", "allow": false}])).await, 400);
    assert_eq!(put(json!([{"mask": "ten", "allow": true}])).await, 400);
    assert_eq!(
        put(json!([{"mask": "10.0.0.0/8", "allow": true}, {"mask": "0.0.0.0/0", "allow": false}])).await,
        204
    );
    assert_eq!(world.hub.settings().access.ip_rules.len(), 2);
}

/// The values that SignalR hubs depend on are kept. The SignalR service handles the rest.
#[tokio::test]
async fn realtime() {
    let world = World::new();
    let put = async |body: serde_json::Value| {
        world.owner("PUT", "/hub/settings/realtime", &["If-Match: *"], &body.to_string()).await.status
    };
    assert_eq!(put(json!({ "upstreams": [] })).await, 400);
    assert_eq!(put(json!({ "accessKeys": { "primary": "" }, "connectionSecret": "s" })).await, 400);
    assert_eq!(put(json!({ "accessKeys": { "primary": "k" }, "connectionSecret": POLICY_KEY })).await, 400);
    let whole =
        json!({ "accessKeys": { "primary": POLICY_KEY }, "connectionSecret": POLICY_KEY, "upstreams": [] });
    assert_eq!(put(whole.clone()).await, 204);
    assert_eq!(world.hub.settings().json(&SIGNALR), whole);
    assert_eq!(world.owner("GET", "/hub/settings/realtime", &[], "").await.status, 200);
}

#[tokio::test]
async fn a_request_that_cannot_be_done_as_asked_changes_nothing() {
    let world = World::new();
    let routing = |field: &str, text: &str, endpoint: Value| json!({ "routes": [{ "name": "a", field: text, "endpointNames": ["e"] }], "endpoints": { "e": endpoint } });
    let topic = || json!({ "kind": "topic", "topic": "out" });
    let oidc = json!({ "issuer": "https://login.test", "clientId": "c", "people": { "policies": { "staff": "absent" } } });
    for (target, value, expected) in [
        (
            "routing",
            routing("conditon", "a", topic()),
            "routes[0].conditon: there is no such field: do you mean condition?",
        ),
        (
            "routing",
            routing("note", "", json!({ "kind": "stream", "stream": "absent" })),
            "there is no stream",
        ),
        (
            "routing",
            routing("note", "", json!({ "kind": "webhook", "url": "https://a.test/${b}" })),
            "aren't expanded",
        ),
        ("routing?reports=true", routing("note", "", topic()), "do you mean report?"),
        ("oidc", oidc, "people.policies.staff: there is no policy"),
    ] {
        let before = world.hub.settings();
        let answer = world
            .owner("PUT", &format!("/hub/settings/{target}"), &["If-Match: *"], &value.to_string())
            .await;
        assert!(answer.status == 400 && answer.error_text().contains(expected), "{answer:?}");
        assert_eq!(world.hub.settings(), before);
    }
    let described = routing("description", "for billing", topic()).to_string();
    let answer = world.owner("PUT", "/hub/settings/routing", &["If-Match: *"], &described).await;
    assert_eq!((answer.status, answer.header("warning")), (204, None), "{answer:?}");
}

//! IP rules, app sign-in, device CAs and header values: what a change keeps, what it refuses, and how to lift a restriction.

use fleetline_settings::definitions::app_sign_in::{APP_SETTING_PREFIX, APP_SIGN_IN};
use fleetline_settings::definitions::routing::ROUTING;
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
use serde_json::{Value, json};

use crate::integration::client::Reply;
use crate::integration::hub_file;
use crate::integration::world::{POLICY_KEY, World};

async fn put(world: &World, name: &str, value: Value) -> Reply {
    world.owner("PUT", &format!("/hub/settings/{name}"), &["If-Match: *"], &value.to_string()).await
}

/// Applies a file that prunes and removes its leftovers. Returns its problems.
async fn apply(world: &World, sections: Value) -> String {
    let file = json!({ "sections": sections, "prune": true, "adopt": true });
    let report = world.owner("POST", "/hub/apply", &[], &file.to_string()).await.json();
    report["problems"].as_array().into_iter().flatten().map(Value::to_string).collect()
}

fn rules(rules: &[(&str, bool)]) -> Value {
    json!({ "ipRules": Value::from_iter(rules.iter().map(|(mask, allow)| json!({ "mask": mask, "allow": allow }))) })
}

#[tokio::test]
async fn only_an_explicit_value_lifts_an_allowlist() {
    let world = hub_file::world();
    let is_open = || world.hub.settings().admits("12.0.0.1".parse().unwrap());
    let (denied, allowed) = (("10.66.0.0/16", false), ("10.0.0.0/8", true));
    assert_eq!(apply(&world, json!({ "access": rules(&[denied, allowed]) })).await, "");
    assert!(!is_open());

    assert_eq!(put(&world, "access", json!({ "tls13Only": true })).await.status, 204);
    assert_eq!(apply(&world, json!({ "access": { "hostNames": ["a.test"] } })).await, "");
    assert_eq!(apply(&world, json!({})).await, "");
    assert!(put(&world, "access", rules(&[denied])).await.error_text().contains("0.0.0.0/0"));
    assert!(apply(&world, json!({ "access": rules(&[denied]) })).await.contains("0.0.0.0/0"));
    assert!(!is_open() && world.hub.settings().access.tls13_only);

    for lifted in [rules(&[]), rules(&[denied, ("0.0.0.0/0", true), ("::/0", true)])] {
        put(&world, "access", rules(&[denied, allowed])).await;
        let report = put(&world, "access?report=true", lifted).await.json();
        assert!(is_open() && report["access"].to_string().contains("IPv4 addresses gain access"), "{report}");
    }
    assert_eq!(put(&world, "access", rules(&[denied])).await.status, 204);
}

#[tokio::test]
async fn an_app_keeps_its_sign_in_until_it_is_public_or_deleted() {
    let world = hub_file::world();
    let entry =
        |required: bool| json!({ "shop": { "clientId": "shop", "allow": ["staff"], "required": required } });
    let app = format!("{APP_SETTING_PREFIX}shop");
    world.hub.put(&app, "{}".to_owned());
    assert_eq!(apply(&world, json!({ "app-sign-in": entry(true) })).await, "");
    assert!(put(&world, "app-sign-in", json!({})).await.error_text().contains("open to everyone"));
    assert!(apply(&world, json!({})).await.contains("open to everyone"));
    assert!(world.hub.settings().get(&APP_SIGN_IN)["shop"].required);

    put(&world, "app-sign-in", entry(false)).await;
    assert_eq!(put(&world, "app-sign-in", json!({})).await.status, 204);
    put(&world, "app-sign-in", entry(true)).await;
    world.hub.put(&app, String::new());
    assert_eq!(put(&world, "app-sign-in", json!({})).await.status, 204);
}

#[tokio::test]
async fn a_star_lifts_the_lists_that_cannot_be_emptied() {
    let world = World::new();
    let signalr = |origins: Value| json!({ "accessKeys": { "primary": POLICY_KEY }, "connectionSecret": POLICY_KEY, "allowedOrigins": origins });
    for (origins, status) in
        [(json!([]), 204), (json!(["https://a.test"]), 204), (json!([]), 400), (json!(["*"]), 204)]
    {
        assert_eq!(put(&world, "signalr", signalr(origins)).await.status, status);
    }
    world.hub.put("fleet", json!({ "updateKeys": ["a key"] }).to_string());
    assert_eq!(put(&world, "fleet", json!({ "updateKeys": [] })).await.status, 400);
    assert_eq!(put(&world, "fleet", json!({ "updateKeys": ["*"] })).await.status, 204);
    assert_eq!(world.owner("GET", "/hub/settings/fleet", &[], "").await.json()["updateKeys"], json!([]));
}

fn ca() -> String {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.self_signed(&KeyPair::generate().unwrap()).unwrap().pem()
}

#[tokio::test]
async fn a_ca_is_trusted_when_it_is_stored() {
    let world = World::new();
    let (right, wrong) = (ca(), ca());
    for (pem, warns) in [(&right, false), (&wrong, true), (&right, true)] {
        let reply = put(&world, "authorities", json!({ "root": { "pem": pem } })).await;
        assert_eq!(
            reply.header("warning").is_some_and(|text| text.contains("may refuse its devices")),
            warns
        );
        let stored = world.hub.settings().authorities["root"].clone();
        assert!(!stored.inactive && stored.pem == *pem);
    }
}

#[tokio::test]
async fn an_unverified_ca_of_an_earlier_release_stays_inactive_until_it_is_stored_again() {
    let world = World::new();
    let pem = ca();
    let former =
        |verified: bool| json!({ "pem": pem, "verified": verified, "code": "", "devices": [], "crl": "" });
    world.hub.put("authorities", json!({ "old": former(false), "proved": former(true) }).to_string());
    let inactive = || ["old", "proved"].map(|name| world.hub.settings().authorities[name].inactive);
    assert_eq!(inactive(), [true, false]);

    let mut value = world.owner("GET", "/hub/settings/authorities", &[], "").await.json();
    value["new"] = json!({ "pem": ca() });
    assert_eq!(put(&world, "authorities", value.clone()).await.status, 204);
    assert_eq!(inactive(), [true, false]);

    value["old"] = json!({ "pem": pem });
    assert_eq!(put(&world, "authorities", value).await.status, 204);
    assert_eq!(inactive(), [false, false]);
}

#[tokio::test]
async fn an_export_hides_headers_and_applies_only_to_its_own_hub() {
    let [world, other] = [hub_file::world(), hub_file::world()];
    let hook = json!({ "kind": "webhook", "url": "https://a.test/", "headers": { "X-Api-Key": "hunter2" }, "urlSuffix": "?key=hunter2" });
    assert_eq!(put(&world, "routing", json!({ "endpoints": { "hook": hook } })).await.status, 204);
    let stored = world.hub.settings().json(&ROUTING);
    let routing = world.owner("GET", "/hub/export", &[], "").await.json()["sections"]["routing"].take();
    assert!(
        routing.to_string().contains("X-Api-Key") && !routing.to_string().contains("hunter2"),
        "{routing}"
    );
    assert_eq!(apply(&world, json!({ "routing": routing })).await, "");
    assert_eq!(put(&world, "routing", routing.clone()).await.status, 204);
    assert_eq!(world.hub.settings().json(&ROUTING), stored);
    assert!(apply(&other, json!({ "routing": routing })).await.contains("export --secrets"));
}

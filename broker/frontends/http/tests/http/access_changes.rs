//! Changes of policies and CAs that open or close more than they seem to.

use fleetline_access::audit::Audit;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use serde_json::{Value, json};

use crate::integration::client::Reply;
use crate::integration::hub_file;
use crate::integration::world::{POLICY_KEY, World};

async fn put(world: &World, target: &str, value: &Value) -> Reply {
    world.owner("PUT", &format!("/hub/settings/{target}"), &["If-Match: *"], &value.to_string()).await
}

async fn get(world: &World, name: &str) -> Value {
    world.owner("GET", &format!("/hub/settings/{name}"), &[], "").await.json()
}

/// A hub whose policy `app` has `entries` in the list `field`, and its policies with that list emptied.
async fn hub_with(field: &str, entries: Value) -> (World, Value) {
    let world = hub_file::world();
    let mut policies = get(&world, "policies").await;
    policies["app"] = json!({ "rights": ["serviceConnect"], "primaryKey": POLICY_KEY, "secondaryKey": POLICY_KEY, field: entries });
    let reply = put(&world, "policies", &policies).await;
    assert_eq!(reply.status, 204, "{reply:?}");
    let mut emptied = get(&world, "policies").await;
    emptied["app"][field] = json!([]);
    (world, emptied)
}

async fn apply(world: &World, policies: &Value, allows_all: bool) -> Value {
    let file = json!({ "sections": { "policies": policies }, "allowAll": allows_all });
    world.owner("POST", "/hub/apply", &[], &file.to_string()).await.json()
}

#[tokio::test]
async fn the_last_stream_is_removed_only_on_request() {
    let (world, emptied) = hub_with("streams", json!(["alarms"])).await;
    let before = get(&world, "policies").await;
    let mut absent = emptied.clone();
    absent["app"].as_object_mut().unwrap().remove("streams");
    for policies in [&emptied, &absent] {
        let reply = put(&world, "policies", policies).await;
        assert!(reply.status == 400 && reply.error_text().contains("the whole hub"), "{reply:?}");
        let report = apply(&world, policies, false).await;
        assert!(report["problems"].to_string().contains("the whole hub"), "{report}");
        assert_eq!(get(&world, "policies").await, before);
    }
    let report = put(&world, "policies?allowAll=true&report=true", &emptied).await.json();
    assert!(report["access"].to_string().contains("policy app gains"), "{report}");
    assert!(!get(&world, "policies").await["app"].to_string().contains("alarms"));
}

#[tokio::test]
async fn other_emptied_lists_get_a_warning_a_question_or_a_refusal() {
    for (field, entries) in [("devices", json!(["plant-*"])), ("actions", json!(["twins/read"]))] {
        let (world, emptied) = hub_with(field, entries).await;
        let limited = get(&world, "policies").await;
        assert_eq!(put(&world, "policies?ask=true", &emptied).await.status, 409);
        assert_eq!(get(&world, "policies").await, limited);

        let reply = put(&world, "policies", &emptied).await;
        assert_eq!(reply.status, 204);
        assert!(reply.header("warning").unwrap().contains("policy app gains"), "{reply:?}");
        assert_eq!(put(&world, "policies", &limited).await.header("warning"), None);

        assert_eq!(put(&world, "access", &json!({ "refuseEmptyLists": true })).await.status, 204);
        // A script that knows only the IP rules doesn't turn the option off.
        assert_eq!(put(&world, "access", &json!({})).await.status, 204);
        assert_eq!(put(&world, "policies", &emptied).await.status, 400);
        assert!(apply(&world, &emptied, false).await["problems"].to_string().contains(field));
        assert_eq!(get(&world, "policies").await, limited);
        apply(&world, &emptied, true).await;
        assert_ne!(get(&world, "policies").await, limited);
    }
}

#[tokio::test]
async fn the_audit_log_has_the_difference_without_keys() {
    let folder = tempfile::tempdir().unwrap();
    let (world, mut policies) = hub_with("devices", json!(["plant-*"])).await;
    let audit = Audit::open(folder.path(), false).unwrap();
    *world.hub.audit.lock() = Some(audit.clone());
    let new_key = "bmV3IGtleSBvZiB0aGUgcG9saWN5IGFwcCAxMjM0NTY=";
    policies["app"]["devices"] = json!(["lab-*"]);
    policies["app"]["primaryKey"] = new_key.into();
    assert_eq!(put(&world, "policies", &policies).await.status, 204);
    let line = audit.read(0, 10).await.unwrap().concat();
    for part in ["policy app gains", "lab-*", "policy app loses", "plant-*", "primaryKey"] {
        assert!(line.contains(part), "{part}: {line}");
    }
    assert!(!line.contains(new_key) && !line.contains(POLICY_KEY), "{line}");
}

fn ca(name: &str, serial: u64) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.serial_number = Some(serial.into());
    params
}

#[tokio::test]
async fn a_ca_keeps_its_proof_for_as_long_as_it_keeps_its_key() {
    let world = World::new();
    let (key, other_key) = (KeyPair::generate().unwrap(), KeyPair::generate().unwrap());
    let first = ca("root", 1).self_signed(&key).unwrap().pem();
    let renewed = ca("root", 2).self_signed(&key).unwrap().pem();
    let foreign = ca("root", 3).self_signed(&other_key).unwrap().pem();
    let issuer = Issuer::new(ca("root", 1), key);
    let intermediate = ca("factory", 4).signed_by(&other_key, &issuer).unwrap().pem();
    let rows = [
        (renewed.clone(), true),
        (format!("{renewed}{intermediate}"), true),
        (format!("{renewed}{foreign}"), false),
        (foreign, false),
    ];
    for (pem, keeps_proof) in rows {
        put(&world, "authorities", &json!({})).await;
        put(&world, "authorities", &json!({ "root": { "pem": first } })).await;
        let code = world.owner("POST", "/hub/authorities/root/code", &[], "").await.json();
        let proof = ca(code["code"].as_str().unwrap(), 5).signed_by(&other_key, &issuer).unwrap();
        let proof = json!({ "certificate": proof.pem() }).to_string();
        world
            .owner("POST", "/hub/authorities/root/verify", &["Content-Type: application/json"], &proof)
            .await;
        assert!(world.hub.settings().authorities["root"].verified);

        let reply = put(&world, "authorities", &json!({ "root": { "pem": pem } })).await;
        assert_eq!(world.hub.settings().authorities["root"].verified, keeps_proof);
        let warning = reply.header("warning").unwrap_or_default();
        assert_eq!(warning.contains("no longer verified"), !keeps_proof, "{warning}");
    }
}

#[tokio::test]
async fn a_change_of_a_twin_shows_nothing_to_a_policy_that_excludes_twins() {
    for (actions, shows_twin) in [("twins/write", true), ("!twins/read", false)] {
        let (world, _) = hub_with("actions", json!([actions])).await;
        world.add_device("d").await;
        let twin = json!({ "tags": { "a": "hunter2" }, "properties": { "desired": { "b": "hunter2" } } });
        assert_eq!(world.owner("PATCH", "/twins/d", &[], &twin.to_string()).await.status, 200);
        for method in ["PATCH", "PUT"] {
            let reply = world.request(&world.policy("app"), method, "/twins/d", &[], b"{}").await;
            assert_eq!((reply.status, &reply.json()["deviceId"]), (200, &json!("d")));
            assert_eq!(reply.json().to_string().contains("hunter2"), shows_twin, "{method} with {actions}");
        }
    }
}

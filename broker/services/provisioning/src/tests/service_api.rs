//! The service API.

use std::collections::BTreeSet;

use fleetline_dps::names::is_generated_scope;

use super::*;
use crate::enrollment_groups;

const COLLECTIONS: [(&str, &str); 2] =
    [("enrollments", "registrationId"), ("enrollmentGroups", "enrollmentGroupId")];

/// The values of `field` on all pages of two entries.
async fn listed(world: &World, request: &str, field: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut headers = "x-ms-max-item-count: 2\r\n".to_owned();
    loop {
        let page = world.call(request, &headers, &json!({ "query": "SELECT * FROM enrollments" })).await;
        let entries = page.body.as_array().unwrap();
        assert!(!page.body.to_string().contains("primaryKey") && entries.len() <= 2);
        assert!(found.is_empty() || !entries.is_empty(), "a continuation led to an empty page");
        found.extend(entries.iter().map(|entry| entry[field].as_str().unwrap().to_owned()));
        let Some(token) = page.header("x-ms-continuation") else { break };
        headers = format!("x-ms-max-item-count: 2\r\nx-ms-continuation: {token}\r\n");
    }
    found.sort();
    found
}

#[tokio::test(start_paused = true)]
async fn enrollments_are_changed_by_etag_and_hide_their_keys() {
    let world = World::new();
    for (collection, field) in COLLECTIONS {
        let request = |method: &str| format!("{method} /{collection}/PLANT");
        let created = world.ok(&format!("PUT /{collection}/Plant"), &with_keys("")).await;
        let read = world.ok(&request("GET"), &Value::Null).await;
        assert_eq!((&read[field], &read["attestation"]["symmetricKey"]), (&json!("Plant"), &json!({})));
        let stale = format!("if-match: \"{}\"\r\n", created["etag"].as_str().unwrap());
        let changed = world.call(&request("PUT"), &stale, &read).await.body;
        assert_ne!(changed["etag"], created["etag"]);
        assert_eq!((&changed[field], &changed["attestation"]), (&created[field], &created["attestation"]));
        let keys = world.ok(&format!("POST /{collection}/plant/attestationmechanism"), &Value::Null).await;
        assert_eq!(keys, created["attestation"]);
        assert_eq!(world.call(&request("PUT"), &stale, &read).await.status, 412);
        assert_eq!(world.call(&request("DELETE"), &stale, &Value::Null).await.status, 412);
        assert_eq!(world.call(&request("PUT"), "if-none-match: *\r\n", &read).await.status, 409);
        assert_eq!(world.call(&request("DELETE"), "", &Value::Null).await.status, 204);
        assert_eq!(world.call(&request("DELETE"), "", &Value::Null).await.status, 404);
        assert_eq!(world.call(&request("GET"), "", &Value::Null).await.status, 404);
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_written_status_enables_a_disabled_enrollment() {
    let world = World::new();
    for (collection, field) in COLLECTIONS {
        let put = format!("PUT /{collection}/plant");
        let with_status = |status: Value| with(with_keys(KEY), &json!({ "provisioningStatus": status }));
        assert_eq!(world.ok(&put, &with_keys(KEY)).await["provisioningStatus"], "enabled");
        world.ok(&put, &with_status("disabled".into())).await;
        for omitting in [with_keys(KEY), with_status(Value::Null)] {
            assert_eq!(world.ok(&put, &omitting).await["provisioningStatus"], "disabled");
        }
        let bulk =
            json!({ "mode": "update", "enrollments": [with(with_keys(KEY), &json!({ field: "plant" }))] });
        assert_eq!(world.ok(&format!("POST /{collection}"), &bulk).await["isSuccessful"], true);
        let read = world.ok(&format!("GET /{collection}/plant"), &Value::Null).await;
        assert_eq!(read["provisioningStatus"], "disabled");
        assert_eq!(world.ok(&put, &with_status("enabled".into())).await["provisioningStatus"], "enabled");
    }
}

#[tokio::test(start_paused = true)]
async fn a_writer_without_the_right_to_read_keys_gets_none() {
    let world = World::new();
    world.ok("PUT /enrollments/pump", &with_keys(KEY)).await;
    let restrict = |settings: &mut HubSettings| {
        settings.policies.get_mut("registryReadWrite").unwrap().actions = vec!["!devices/read".into()];
    };
    world.hub.set(restrict);
    let token = world.policy_token("registryReadWrite");
    let changed = world.send(&token, "PUT /enrollments/pump", "", &with_keys("")).await;
    assert_eq!((changed.status, &changed.body["attestation"]["symmetricKey"]), (200, &json!({})));
    assert_eq!(
        world.send(&token, "POST /enrollments/pump/attestationmechanism", "", &Value::Null).await.status,
        401
    );
}

#[tokio::test(start_paused = true)]
async fn resetting_twins_needs_the_action_for_twins() {
    let world = World::new();
    let token = world.policy_token("registryReadWrite");
    let resets = json!({ "registrationId": "pump", "reprovisionPolicy": { "migrateDeviceData": false } });
    let resets = with(with_keys(KEY), &resets);
    let bulk = json!({ "mode": "update", "enrollments": [resets] });
    for (actions, status) in [(vec![], 200), (vec!["!twins/write".to_owned()], 401)] {
        world.hub.set(|settings| settings.policies.get_mut("registryReadWrite").unwrap().actions = actions);
        assert_eq!(world.send(&token, "PUT /enrollments/pump", "", &resets).await.status, status);
        assert_eq!(world.send(&token, "POST /enrollments", "", &bulk).await.status, status);
        let fills = with(with_keys(KEY), &json!({ "initialTwin": { "tags": { "site": "b" } } }));
        assert_eq!(world.send(&token, "PUT /enrollments/pump", "", &fills).await.status, status);
        assert_eq!(world.send(&token, "PUT /enrollments/pump", "", &with_keys(KEY)).await.status, 200);
    }
}

#[tokio::test(start_paused = true)]
async fn an_invalid_enrollment_names_its_fault_and_changes_nothing() {
    let world = World::new();
    let x509 = |value: Value| json!({ "attestation": { "type": "x509", "x509": value } });
    for (change, fault) in [
        (json!({ "registrationId": "valve" }), "differs from the path"),
        (json!({ "deviceId": "a b" }), "deviceId"),
        (json!({ "attestation": null }), "attestation.type"),
        (json!({ "provisioningStatus": "off" }), "column"),
        (with_keys("c2hvcnQ="), "primaryKey must be 16 to 64 bytes"),
        (x509(json!({})), "needs clientCertificates"),
        (
            x509(json!({ "clientCertificates": { "primary": { "certificate": "AAAA" } } })),
            "primary is not a certificate",
        ),
        (
            x509(json!({ "clientCertificates": { "primary": { "info": {} } } })),
            "supply the certificate itself",
        ),
        (json!({ "initialTwin": { "tags": { "a.b": 1 } } }), "initialTwin.tags"),
        (json!({ "iotHubs": ["other.example"] }), "other.example"),
    ] {
        let reply = world.call("PUT /enrollments/pump", "", &with(with_keys(KEY), &change)).await;
        assert!(
            reply.status == 400 && reply.body["message"].as_str().unwrap().contains(fault),
            "{}",
            reply.body
        );
    }
    assert_eq!(world.call("PUT /enrollments/a%2Fb", "", &with_keys(KEY)).await.status, 400);
    assert_eq!(world.ok("POST /enrollments/query", &Value::Null).await, json!([]));
    let condition = json!({ "query": "SELECT * FROM enrollments WHERE deviceId = 'a'" });
    assert_eq!(world.call("POST /enrollments/query", "", &condition).await.status, 400);
    assert_eq!(
        world.call("POST /enrollments/query", "x-ms-continuation: x\r\n", &Value::Null).await.status,
        400
    );
}

#[tokio::test(start_paused = true)]
async fn bulk_operations_report_each_failure() {
    let world = World::new();
    for (collection, field) in COLLECTIONS {
        let bulk = |mode: &str, ids: &[&str]| {
            let entries = ids.iter().map(|id| with(with_keys(""), &json!({ field: id, "etag": "old" })));
            json!({ "mode": mode, collection: entries.collect::<Vec<_>>() })
        };
        let request = format!("POST /{collection}/");
        let all = ["a", "b", "c", "d", "e", "f"];
        assert_eq!(
            world.ok(&request, &bulk("create", &all)).await,
            json!({ "isSuccessful": true, "errors": [] })
        );
        assert_eq!(listed(&world, &format!("POST /{collection}/query"), field).await, all);
        for (mode, ids, failed, status) in [
            ("create", &["a", "g"][..], "a", 409),
            ("update", &["a", "h"], "h", 404),
            ("updateIfMatchETag", &["a"], "a", 412),
            ("delete", &["b", "i"], "i", 404),
        ] {
            let result = world.ok(&request, &bulk(mode, ids)).await;
            let [error] = &result["errors"].as_array().unwrap()[..] else { panic!("{result}") };
            assert_eq!(
                (&error[field], error["errorCode"].as_u64().unwrap() / 1000),
                (&json!(failed), status)
            );
        }
        assert_eq!(world.call(&request, "", &bulk("delete", &["a", "A"])).await.status, 400);
        assert_eq!(
            listed(&world, &format!("POST /{collection}/query"), field).await,
            ["a", "c", "d", "e", "f", "g"]
        );
    }
}

#[tokio::test(start_paused = true)]
async fn registrations_are_listed_by_group_and_can_be_deleted() {
    let world = World::new();
    world.ok("PUT /enrollmentGroups/plant", &with_keys(KEY)).await;
    world.ok("PUT /enrollments/alone", &with_keys(KEY)).await;
    world.register(&world.device("alone", KEY)).await.unwrap();
    let ids = ["p1", "p2", "p3", "p4"];
    for id in ids {
        world.register(&world.device(id, &derived(KEY, id))).await.unwrap();
    }
    assert_eq!(listed(&world, "POST /registrations/Plant/query", "deviceId").await, ids);
    assert_eq!(listed(&world, "GET /hub/provisioning/registrations", "deviceId").await.len(), 5);
    assert_eq!(
        world.ok("GET /enrollments/alone", &Value::Null).await["registrationState"]["status"],
        "assigned"
    );
    assert_eq!(world.call("DELETE /registrations/p1", "if-match: old\r\n", &Value::Null).await.status, 412);
    world.ok("DELETE /registrations/p1", &Value::Null).await;
    assert_eq!(world.call("GET /registrations/p1", "", &Value::Null).await.body["errorCode"], 404_202);
    assert!(world.identity("p1").is_some());
}

#[tokio::test(start_paused = true)]
async fn the_first_enrollment_generates_a_scope() {
    let world = World::without_scope();
    let mut scopes = BTreeSet::new();
    for request in ["PUT /enrollmentGroups/plant", "PUT /enrollments/pump"] {
        world.ok(request, &with_keys(KEY)).await;
        let described = world.ok("GET /hub/provisioning", &Value::Null).await;
        scopes.extend(
            described["scopes"].as_array().unwrap().iter().map(|scope| scope.as_str().unwrap().to_owned()),
        );
    }
    assert!(scopes.len() == 1 && scopes.iter().all(|scope| is_generated_scope(scope)), "{scopes:?}");
}

#[tokio::test(start_paused = true)]
async fn stored_groups_are_read_and_limited() {
    let world = World::new();
    let group = |number| {
        format!(
            r#""g{number}":{{"enrollmentGroupId":"G{number}","attestation":{{"type":"symmetricKey","symmetricKey":{{"primaryKey":"{KEY}","secondaryKey":"{KEY}"}}}}}}"#
        )
    };
    let stored: Vec<String> = (0..enrollment_groups::GROUPS_MAX).map(group).collect();
    world.hub.put(enrollment_groups::SETTING, format!("{{{}}}", stored.join(",")));
    let operation = world.register(&world.device("pump", &derived(KEY, "pump"))).await.unwrap();
    assert_eq!(operation.registration_state.group(), Some("G0"));
    assert_eq!(world.call("PUT /enrollmentGroups/more", "", &with_keys(KEY)).await.status, 403);
    world.ok("PUT /enrollmentGroups/g7", &with_keys(OTHER_KEY)).await;
}

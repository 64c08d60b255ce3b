//! Registrations with symmetric keys, and the rules that all registrations share.

use fleetline_access::ip_filter::Access;
use fleetline_devices::{DeleteDevice, PatchTwin};
use fleetline_dps::DpsCode;
use fleetline_dps::registration::{Status, Substatus};
use fleetline_hub::memory::Fate;
use fleetline_twins::Section;

use super::*;
use crate::registration::REQUESTS_MAX;

fn twin_of(world: &World, id: &str) -> Value {
    let twin = world.identity(id).unwrap().twin;
    json!([
        serde_json::from_slice::<Value>(&twin.tags).unwrap(),
        Section::decode(&twin.desired).unwrap().document
    ])
}

fn initial_twin() -> Value {
    json!({ "initialTwin": { "tags": { "site": "b", "none": null }, "properties": { "desired": { "rate": 5, "$version": 3 } } } })
}

#[tokio::test(start_paused = true)]
async fn a_device_of_a_group_gets_its_derived_keys_and_the_initial_twin() {
    let world = World::new();
    world.ok("PUT /enrollmentGroups/other", &with_keys(OTHER_KEY)).await;
    let group = world.ok("PUT /enrollmentGroups/plant", &with(with_keys(KEY), &initial_twin())).await;
    let secondary = group["attestation"]["symmetricKey"]["secondaryKey"].as_str().unwrap();
    for (id, key) in [("pump-1", KEY), ("Pump-2", secondary)] {
        let device = world.device(id, &derived(key, id));
        let operation = world.register(&device).await.unwrap();
        let state = &operation.registration_state;
        assert_eq!(
            (operation.status, state.substatus),
            (Status::Assigned, Some(Substatus::InitialAssignment))
        );
        assert_eq!(
            (state.device_id.as_deref(), state.assigned_hub.as_deref()),
            (Some(id), Some("hub.example"))
        );
        assert_eq!(state.group(), Some("plant"));
        let auth = world.identity(id).unwrap().device.spec.auth;
        assert_eq!((auth.primary_key, auth.secondary_key), (derived(KEY, id), derived(secondary, id)));
        assert_eq!(twin_of(&world, id), json!([{ "site": "b" }, { "rate": 5 }]));
        assert_eq!(world.first.operation(&device, &operation.operation_id).await, Ok(operation.clone()));
        assert_eq!(
            world.first.operation(&device, "other").await.unwrap_err().code,
            DpsCode::OPERATION_NOT_FOUND
        );
    }
}

#[tokio::test(start_paused = true)]
async fn registering_again_writes_only_what_has_changed() {
    let world = World::new();
    let enrollment = with(with_keys(KEY), &with(initial_twin(), &json!({ "deviceId": "Boiler" })));
    world.ok("PUT /enrollments/serial-7", &enrollment).await;
    let device = world.device("serial-7", KEY);
    let first = world.register(&device).await.unwrap();
    let patch = PatchTwin {
        key: DeviceKey::device("Boiler"),
        tags: r#"{"site":"c"}"#.into(),
        condition: Condition::any(),
        ..PatchTwin::default()
    };
    world.hub.apply_to(&DeviceKey::device("Boiler"), Op::PatchTwin(patch));
    let steps = *world.hub.steps.borrow();
    assert_eq!(world.register(&device).await, Ok(first));
    assert_eq!(*world.hub.steps.borrow(), steps);

    // A new key reaches the identity, and the twin stays.
    let enrollment = with(enrollment, &with_keys(OTHER_KEY));
    world.ok("PUT /enrollments/serial-7", &enrollment).await;
    assert!(world.refusal(&device).await.contains("not signed with a key of the individual enrollment"));
    let device = world.device("SERIAL-7", OTHER_KEY);
    world.register(&device).await.unwrap();
    assert_eq!(world.identity("Boiler").unwrap().device.spec.auth.primary_key, OTHER_KEY);
    assert_eq!(twin_of(&world, "Boiler")[0], json!({ "site": "c" }));

    let reset = json!({ "reprovisionPolicy": { "updateHubAssignment": true, "migrateDeviceData": false } });
    world.ok("PUT /enrollments/serial-7", &with(enrollment, &reset)).await;
    let operation = world.register(&device).await.unwrap();
    assert_eq!(operation.registration_state.substatus, Some(Substatus::DeviceDataReset));
    assert_eq!(twin_of(&world, "Boiler"), json!([{ "site": "b" }, { "rate": 5 }]));
    assert_eq!(world.register(&device).await, Ok(operation));

    // A reset keeps a rollout's offer, but no other value of that property.
    let offer = json!({ "id": 1_000_001, "sha256": "a", "url": "https://hub/updates/1000001/Boiler?sig=b" });
    for (update, kept) in
        [(json!("own"), json!({ "rate": 5 })), (offer.clone(), json!({ "rate": 5, "update": offer }))]
    {
        let key = DeviceKey::device("Boiler");
        let desired = json!({ "rate": 6, "update": update }).to_string().into();
        let patch =
            PatchTwin { key: key.clone(), desired, condition: Condition::any(), ..PatchTwin::default() };
        world.hub.apply_to(&key, Op::PatchTwin(patch));
        let operation = world.register(&device).await.unwrap();
        assert_eq!(twin_of(&world, "Boiler")[1], kept);
        assert_eq!(world.register(&device).await, Ok(operation));
    }
}

#[tokio::test(start_paused = true)]
async fn a_disabled_identity_stays_disabled_and_a_deleted_identity_returns() {
    let world = World::new();
    world.ok("PUT /enrollmentGroups/plant", &with_keys(KEY)).await;
    let device = world.device("pump", &derived(KEY, "pump"));
    world.register(&device).await.unwrap();
    world.disable_identity("pump");
    for id in ["pump", "PUMP"] {
        assert_eq!(
            world.register(&world.device(id, &derived(KEY, id))).await.unwrap().status,
            Status::Disabled
        );
    }
    assert!(world.identity("pump").unwrap().device.spec.disabled && world.identity("PUMP").is_none());
    let delete = DeleteDevice { key: DeviceKey::device("pump"), condition: Condition::any() };
    world.hub.apply_to(&DeviceKey::device("pump"), Op::DeleteDevice(delete));
    assert_eq!(world.register(&device).await.unwrap().status, Status::Assigned);
    assert!(world.identity("pump").is_some());
}

/// The identity is disabled after the registration has read it, and before its write arrives.
#[tokio::test(start_paused = true)]
async fn a_concurrent_disable_wins() {
    let world = World::new();
    world.ok("PUT /enrollments/pump", &with_keys(KEY)).await;
    let first = world.register(&world.device("pump", KEY)).await.unwrap();
    world.ok("PUT /enrollments/pump", &with_keys(OTHER_KEY)).await;
    let release = world.hub.asks.hold(Fate::done());
    let disable = async {
        while world.hub.asks.is_scripted() {
            tokio::task::yield_now().await;
        }
        world.disable_identity("pump");
        drop(release);
    };
    let device = world.device("pump", OTHER_KEY);
    let (operation, ()) = tokio::join!(world.register(&device), disable);
    assert_eq!(operation.unwrap().status, Status::Disabled);
    let spec = world.identity("pump").unwrap().device.spec;
    assert_eq!((spec.disabled, spec.auth.primary_key.as_str()), (true, KEY));
    assert_eq!(world.ok("GET /registrations/pump", &Value::Null).await, json!(first.registration_state));
}

#[tokio::test(start_paused = true)]
async fn a_lost_answer_makes_one_identity() {
    let world = World::new();
    world.ok("PUT /enrollmentGroups/plant", &with_keys(KEY)).await;
    for (id, fate) in [("a", Fate::unheard()), ("b", Fate::lost()), ("C", Fate::unheard())] {
        world.hub.asks.next(fate);
        let operation = world.register(&world.device(id, &derived(KEY, id))).await.unwrap();
        let device = world.identity(id).unwrap().device;
        assert_eq!(device.etag, device.created_ms * 1000, "{id} has the ETag of its creation");
        assert_eq!(
            world.ok(&format!("GET /registrations/{id}"), &Value::Null).await,
            json!(operation.registration_state)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn an_individual_enrollment_wins_over_groups() {
    let world = World::new();
    world.ok("PUT /enrollmentGroups/plant", &with_keys(KEY)).await;
    let disabled = json!({ "provisioningStatus": "disabled" });
    world.ok("PUT /enrollments/stolen", &with(with_keys(OTHER_KEY), &disabled)).await;
    assert!(
        world
            .refusal(&world.device("stolen", &derived(KEY, "stolen")))
            .await
            .contains("individual enrollment")
    );
    assert_eq!(world.register(&world.device("stolen", OTHER_KEY)).await.unwrap().status, Status::Disabled);
    world.ok("PUT /enrollmentGroups/plant", &with(with_keys(""), &disabled)).await;
    let device = world.device("pump", &derived(KEY, "pump"));
    assert_eq!(world.register(&device).await.unwrap().status, Status::Disabled);
    world.ok("DELETE /enrollmentGroups/plant", &Value::Null).await;
    assert!(world.refusal(&device).await.contains("no individual enrollment"));
    assert!(world.identity("stolen").is_none() && world.identity("pump").is_none());
}

#[tokio::test(start_paused = true)]
async fn a_node_that_has_missed_the_disabling_of_a_group_admits_no_device() {
    let world = World::new();
    let node = world.hub.node(2);
    let behind =
        Provisioning::new(node.clone(), Connections::new(1), fleetline_listener::tls::validate_chain);
    world.ok("PUT /enrollmentGroups/plant", &with_keys(KEY)).await;
    node.fall_behind();
    let disabled = json!({ "provisioningStatus": "disabled" });
    world.ok("PUT /enrollmentGroups/plant", &with(with_keys(KEY), &disabled)).await;
    assert!(behind.groups().unwrap().by_key["plant"].is_enabled());

    let device = world.device("pump", &derived(KEY, "pump"));
    let operation = behind.register(&device, RegistrationRequest::default()).await.unwrap();
    assert_eq!(operation.status, Status::Disabled);
    assert!(world.identity("pump").is_none());
}

#[tokio::test(start_paused = true)]
async fn a_node_that_has_missed_the_id_scope_admits_an_enrolled_device() {
    let mut world = World::without_scope();
    world.fall_behind();
    let behind = &world.second;
    world.hub.put("provisioning", json!({ "scopes": [SCOPE] }).to_string());
    world.ok("PUT /enrollments/pump", &with_keys(KEY)).await;
    assert!(!behind.has_scope(SCOPE));

    let operation = behind.register(&world.device("pump", KEY), RegistrationRequest::default()).await;
    assert_eq!(operation.unwrap().status, Status::Assigned);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_learns_the_id_scope_late_applies_the_current_ip_rules() {
    let mut world = World::without_scope();
    world.fall_behind();
    let behind = &world.second;
    world.hub.put("provisioning", json!({ "scopes": [SCOPE] }).to_string());
    world.ok("PUT /enrollments/pump", &with_keys(KEY)).await;
    world.hub.set(|settings| settings.access = Access::nobody());

    let operation = behind.register(&world.device("pump", KEY), RegistrationRequest::default()).await;
    assert_eq!(operation, Err(DpsError::unauthorized()));
    assert!(behind.has_scope(SCOPE));
}

#[tokio::test(start_paused = true)]
async fn operators_learn_why_a_device_was_refused() {
    let world = World::new();
    world.ok("PUT /enrollmentGroups/plant", &with_keys(KEY)).await;
    let good = world.device("pump", &derived(KEY, "pump"));
    let token = |token: Option<&str>| Registrant { token: token.map(str::to_owned), ..good.clone() };
    let other_scope = Address { scope: "0ne00000000".into(), ..good.address.clone() };
    for (device, reason) in [
        (world.device("pump", KEY), "derived from a group's key"),
        (world.device("pump", &derived(KEY, "valve")), "derived from a group's key"),
        (world.device("pump.", &derived(KEY, "pump.")), "not a valid ID"),
        (token(world.device("valve", &derived(KEY, "pump")).token.as_deref()), "not for this registration"),
        (token(Some("secret")), "not a shared access signature"),
        (token(None), "no certificate"),
        (Registrant { address: other_scope, ..good.clone() }, "no ID scope"),
    ] {
        let found = world.refusal(&device).await;
        assert!(found.contains(reason) && found.contains("10.1.2.3"), "{found}");
    }
    let other_id =
        RegistrationRequest { registration_id: Some("valve".into()), ..RegistrationRequest::default() };
    assert_eq!(world.second.register(&good, other_id).await.unwrap_err().code, DpsCode::INVALID);
    world.hub.advance(2 * 3600 * 1000);
    assert!(world.refusal(&good).await.contains("expired"));
    world.hub.set(|settings| settings.access = Access::nobody());
    assert_eq!(
        world.register(&world.device("pump", &derived(KEY, "pump"))).await,
        Err(DpsError::unauthorized())
    );
    assert!(world.identity("pump").is_none());
}

#[tokio::test(start_paused = true)]
async fn an_overloaded_node_spreads_the_retries() {
    let world = World::new();
    world.ok("PUT /enrollments/pump", &with_keys(KEY)).await;
    let device = world.device("pump", KEY);
    let busy = world.second.requests.try_acquire_many(REQUESTS_MAX as u32).unwrap();
    let mut waits = std::collections::BTreeSet::new();
    for _ in 0..20 {
        let error = world.register(&device).await.unwrap_err();
        assert_eq!(error.code.status(), 429);
        waits.insert(error.retry_after.unwrap());
    }
    assert!(waits.len() > 1 && waits.iter().all(|wait| (5..=30).contains(wait)), "{waits:?}");
    drop(busy);
    world.register(&device).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn devices_register_over_https() {
    let world = World::new();
    world
        .ok("PUT /enrollments/pump", &with(with_keys(KEY), &json!({ "capabilities": { "iotEdge": true } })))
        .await;
    let token = world.device("pump", KEY).token.unwrap();
    let path = format!("/{SCOPE}/registrations/pump");
    assert_eq!(world.send(&token, &format!("POST {path}"), "", &Value::Null).await.status, 404);
    let done =
        world.send(&token, &format!("PUT {path}/register"), "", &json!({ "registrationId": "pump" })).await;
    // The .NET SDK accepts only 202 for a registration, although the result is final.
    assert_eq!((done.status, &done.body["status"]), (202, &json!("assigned")));
    assert!(world.identity("pump").unwrap().device.spec.edge);
    let poll = format!("GET {path}/operations/{}", done.body["operationId"].as_str().unwrap());
    let polled = world.send(&token, &poll, "", &Value::Null).await;
    assert_eq!((polled.status, &polled.body), (200, &done.body));
    assert_eq!(
        world.send(&token, &format!("POST {path}"), "", &Value::Null).await.body,
        done.body["registrationState"]
    );
    let refused = world.call(&poll, "", &Value::Null).await;
    assert_eq!((refused.status, &refused.body["errorCode"]), (401, &json!(401_002)));

    let mount = world.first.clone().http_routes().unwrap();
    assert!(!mount.claims(&http::Method::PUT, "/api/registrations/pump/register"));
}

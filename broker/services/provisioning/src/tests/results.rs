//! Polls for the result of a registration, and the deletion of results and records.

use fleetline_devices::DeleteDevice;
use fleetline_dps::registration::{RegistrationState, Status};
use fleetline_types::PartitionId;

use super::*;

async fn clean_up(world: &World) {
    for partition in 0..4 {
        world.first.clean_up(PartitionId(partition)).await.unwrap();
    }
}

async fn listed(world: &World) -> Vec<String> {
    let all = world.ok("GET /hub/provisioning/registrations", &Value::Null).await;
    let id = |state: &Value| state["registrationId"].as_str().unwrap().to_owned();
    let mut ids: Vec<String> = all.as_array().unwrap().iter().map(id).collect();
    ids.sort();
    ids
}

#[tokio::test(start_paused = true)]
async fn another_node_answers_a_poll_with_the_payload_until_it_expires() {
    let world = World::new();
    world.ok("PUT /enrollments/pump", &with_keys(KEY)).await;
    let device = world.device("pump", KEY);
    let plain = world.register(&device).await.unwrap();
    let with_payload = |payload: Value| {
        let state = RegistrationState { payload: Some(payload), ..plain.registration_state.clone() };
        Operation::new(plain.operation_id.clone(), state)
    };
    let too_large =
        world.second.store_result(&device, with_payload(json!("x".repeat(70_000)))).await.unwrap();
    let polled = world.first.operation(&device, &too_large.operation_id).await.unwrap();
    assert!(polled.registration_state.error_message.unwrap().contains("payload"));
    assert!(!world.first.can_be_polled(&too_large), "MQTT must send it with the status 200");

    let result = world.second.store_result(&device, with_payload(json!({ "site": 7 }))).await.unwrap();
    assert!(world.first.can_be_polled(&result));
    clean_up(&world).await;
    assert_eq!(world.first.operation(&device, &result.operation_id).await.unwrap(), result);
    let steps = *world.hub.steps.borrow();
    assert_eq!(world.first.store_result(&device, with_payload(json!({ "site": 7 }))).await.unwrap(), result);
    assert_eq!(*world.hub.steps.borrow(), steps);

    world.hub.advance(5 * 3_600_000);
    clean_up(&world).await;
    let error = world.first.operation(&world.device("pump", KEY), &result.operation_id).await.unwrap_err();
    assert_eq!(error.code.status(), 404);
}

#[tokio::test(start_paused = true)]
async fn a_poll_gets_the_reason_of_a_failed_or_disabled_registration() {
    let world = World::new();
    let disabled = json!({ "provisioningStatus": "disabled" });
    world.hub.put("linked-hubs", json!({ "hubs": { "west": { "host": "west.example" } } }).to_string());
    world
        .ok("PUT /enrollments/homeless", &with(with_keys(KEY), &json!({ "iotHubs": ["west.example"] })))
        .await;
    world.hub.put("linked-hubs", "{}");
    world.ok("PUT /enrollments/locked", &with_keys(KEY)).await;
    world.register(&world.device("locked", KEY)).await.unwrap();
    world.disable_identity("locked");
    world.ok("PUT /enrollments/off", &with(with_keys(KEY), &disabled)).await;
    world.ok("PUT /enrollmentGroups/leaked", &with(with_keys(KEY), &disabled)).await;
    for (device, status) in [
        (world.device("homeless", KEY), Status::Failed),
        (world.device("locked", KEY), Status::Disabled),
        (world.device("off", KEY), Status::Disabled),
        (world.device("anybody", &derived(KEY, "anybody")), Status::Disabled),
    ] {
        let result = world.register(&device).await.unwrap();
        assert!(result.status == status && result.registration_state.error_message.is_some(), "{result:?}");
        assert_eq!(world.first.operation(&device, &result.operation_id).await.unwrap(), result);
    }
    assert_eq!(world.ok("GET /registrations/off", &Value::Null).await["status"], "disabled");
    assert_eq!(listed(&world).await, ["locked", "off"]);
    assert!(
        world
            .hub
            .devices(world.hub.partition_of("anybody"))
            .documents("dps/o/anybody", "", 1)
            .unwrap()
            .is_empty()
    );
}

#[tokio::test(start_paused = true)]
async fn a_record_ends_with_its_device_and_its_enrollment() {
    let world = World::new();
    world.ok("PUT /enrollmentGroups/Plant", &with_keys(KEY)).await;
    world.ok("PUT /enrollments/single", &with_keys(KEY)).await;
    world.register(&world.device("single", KEY)).await.unwrap();
    for id in ["deleted", "kept", "read"] {
        world.register(&world.device(id, &derived(KEY, id))).await.unwrap();
    }
    for key in ["deleted", "read", "single"].map(DeviceKey::device) {
        world
            .hub
            .apply_to(&key, Op::DeleteDevice(DeleteDevice { key: key.clone(), condition: Condition::any() }));
    }
    clean_up(&world).await;
    assert_eq!(listed(&world).await, ["deleted", "kept", "read", "single"]);
    world.ok("DELETE /enrollmentGroups/plant", &Value::Null).await;
    world.ok("DELETE /enrollments/single", &Value::Null).await;
    assert_eq!(world.call("GET /registrations/read", "", &Value::Null).await.status, 404);
    clean_up(&world).await;
    assert_eq!(listed(&world).await, ["kept"]);
}

#[tokio::test]
async fn the_query_of_the_azure_cli_selects_everything() {
    let world = World::new();
    world.ok("PUT /enrollments/pump", &with_keys(KEY)).await;
    let printed =
        |query: &str| json!({ "query": format!("{{'additional_properties': {{}}, 'query': '{query}'}}") });
    assert_eq!(world.ok("POST /enrollments/query", &printed("SELECT *")).await[0]["registrationId"], "pump");
    assert_eq!(
        world.call("POST /enrollments/query", "", &printed("SELECT * FROM e WHERE a")).await.status,
        400
    );
}

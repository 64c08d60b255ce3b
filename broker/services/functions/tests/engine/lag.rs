//! The lag of functions that are blocked or disabled, and their health issues.

use std::collections::BTreeMap;
use std::sync::Arc;

use fleetline_devices::EventRow;
use fleetline_hub::named_streams::{self, StreamRetention};
use fleetline_runtime::Service;
use fleetline_runtime::health::Finding;
use fleetline_types::PartitionId;
use serde_json::{Value as Json, json};

use super::fakes::{Handler, Rig, bodies, outputs};

const HOUR_MS: u64 = 60 * 60 * 1000;

/// Two nodes, on which the function `app/f` reads the stream `orders`. It never finishes the record `hang`.
async fn deployed() -> (Rig, Vec<PartitionId>) {
    let hanging: Handler = Arc::new(|_, _, invocation| {
        let hangs = bodies(&invocation.inputs[0].1) == ["hang"];
        Box::pin(async move { if hangs { std::future::pending().await } else { outputs(&[]) } })
    });
    let rig = Rig::new(2, 1, hanging);
    let retention = StreamRetention { time_ms: Some(2 * HOUR_MS), ..StreamRetention::default() };
    let stream = named_streams::create(rig.world.node(1).as_ref(), "orders", 2, retention).await.unwrap();
    let trigger =
        json!({ "type": "eventHubTrigger", "name": "e", "eventHubName": "orders", "dataType": "string" });
    rig.deploy("app", json!([{ "name": "f", "bindings": [trigger] }])).await;
    let partitions: Vec<PartitionId> = stream.partition_ids().collect();
    partitions.iter().for_each(|partition| send(&rig, *partition, "first"));
    rig.world.until(|| rig.workers.calls() == 2).await;
    until_lag(&rig, 0).await;
    (rig, partitions)
}

fn send(rig: &Rig, partition: PartitionId, body: &'static str) {
    rig.world.hub.store_records(partition, &[EventRow { body: body.into(), ..EventRow::default() }]);
}

/// Waits until both nodes show this lag, and returns the function's status.
async fn until_lag(rig: &Rig, records: u64) -> Json {
    let mut function = Json::Null;
    for service in &rig.services {
        function = Json::Null;
        while function["lag"] != records {
            tokio::task::yield_now().await;
            function = service.status("app").await.unwrap_or_default()["functions"][0].clone();
        }
    }
    function
}

fn issue(rig: &Rig, id: &str) -> Option<Finding> {
    rig.services.iter().flat_map(|service| service.health_issues()).find(|issue| issue.id == id)
}

#[tokio::test(flavor = "multi_thread")]
async fn records_that_arrive_behind_a_blocked_record_are_counted_and_reported() {
    let (rig, partitions) = deployed().await;
    send(&rig, partitions[1], "hang");
    rig.world.until(|| rig.workers.calls() == 3).await;
    (0..30).for_each(|_| send(&rig, partitions[1], "waits"));
    until_lag(&rig, 31).await;
    assert_eq!(issue(&rig, "function-behind"), None);

    rig.world.hub.advance(HOUR_MS + 1);
    send(&rig, partitions[0], "passes");
    assert!(until_lag(&rig, 31).await["lagAgeMs"].as_u64() > Some(HOUR_MS));
    rig.world.until(|| issue(&rig, "function-behind").is_some()).await;
    let what = issue(&rig, "function-behind").unwrap().what;
    assert!(
        what.contains("app/f") && what.contains("in partition 1 of the stream orders: 31 records"),
        "{what}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disabled_function_has_a_lag_and_its_loss_outlasts_a_change_of_settings() {
    let (rig, partitions) = deployed().await;
    rig.services[0].set_enabled("app", "f", false).await.unwrap();
    for service in &rig.services {
        let is_stopped = |function: &Json| function["state"] == "disabled" && function["instances"] == 0;
        while !is_stopped(&service.status("app").await.unwrap()["functions"][0]) {
            tokio::task::yield_now().await;
        }
    }
    (0..5).for_each(|_| send(&rig, partitions[0], "waits"));
    until_lag(&rig, 5).await;
    rig.world.hub.advance(HOUR_MS + 1);
    rig.world.until(|| issue(&rig, "function-behind").is_some()).await;

    rig.world.hub.trim(partitions[0].0, 3);
    rig.world.until(|| issue(&rig, "function-lost-records").is_some()).await;
    rig.services[0].set_settings("app", BTreeMap::from([("A".to_owned(), "1".to_owned())])).await.unwrap();
    rig.services[0].set_enabled("app", "f", true).await.unwrap();
    until_lag(&rig, 0).await;
    rig.world.until(|| issue(&rig, "function-behind").is_none()).await;
    let what = issue(&rig, "function-lost-records").unwrap().what;
    assert!(what.contains("2 records of partition 0 of the stream orders"), "{what}");

    rig.services[0].delete("app").await.unwrap();
    rig.world.until(|| issue(&rig, "function-lost-records").is_none()).await;
}

//! The lag of functions that are blocked or disabled, and what they keep from retention.

use std::sync::Arc;

use fleetline_devices::EventRow;
use fleetline_hub::named_streams::{self, StreamRetention};
use fleetline_runtime::{Service, losses};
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

#[tokio::test(flavor = "multi_thread")]
async fn records_that_arrive_behind_a_blocked_record_are_counted() {
    let (rig, partitions) = deployed().await;
    send(&rig, partitions[1], "hang");
    rig.world.until(|| rig.workers.calls() == 3).await;
    (0..30).for_each(|_| send(&rig, partitions[1], "waits"));
    until_lag(&rig, 31).await;

    rig.world.hub.advance(HOUR_MS + 1);
    send(&rig, partitions[0], "passes");
    assert!(until_lag(&rig, 31).await["lagAgeMs"].as_u64() > Some(HOUR_MS));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disabled_function_has_a_lag_and_is_a_reader_whose_loss_is_stored() {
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
    let readers = rig.services[0].clone().readers().remove(0);
    let found = readers.of_partition(partitions[0]).await.unwrap();
    assert_eq!((found.len(), found[0].name.as_str()), (1, "app/f"));
    assert!(found[0].groups.contains(&"$fn-app-f".to_owned()));
    assert_eq!(readers.of_partition(PartitionId(0)).await.unwrap(), []);

    rig.world.hub.trim(partitions[0].0, 3);
    rig.services[0].set_enabled("app", "f", true).await.unwrap();
    until_lag(&rig, 0).await;
    let lost = losses::unacknowledged(&*rig.services[0].core.devices).await.unwrap();
    assert_eq!(Vec::from_iter(lost), [("function:app/f".to_owned(), 2)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_does_not_host_an_app_knows_its_readers() {
    let (mut rig, partitions) = deployed().await;
    rig.stop_hosting(2);
    rig.services[0].set_enabled("app", "f", false).await.unwrap();
    let readers = rig.services[1].clone().readers().remove(0);
    assert_eq!(readers.of_partition(partitions[0]).await.unwrap()[0].name, "app/f");
    assert_eq!(readers.of_partition(PartitionId(0)).await.unwrap(), []);
}

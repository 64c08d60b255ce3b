//! Moving the checkpoints of a function.

use fleetline_devices::{Commit, Request};
use fleetline_hub::stream::HubError;
use fleetline_types::PartitionId;
use serde_json::{Value as Json, json};

use super::dead_letters::request;
use super::fakes::{Rig, handler, outputs};

async fn move_to(rig: &Rig, function: &str, body: Json) -> (u16, Json) {
    let target = format!("/hub/functions/app/{function}/checkpoints");
    request(rig.services[0].http.clone(), "PATCH", &target, &body).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disabled_function_repeats_or_skips_records() {
    for (named, group) in [("", "$fn-app-f"), ("$Default", "$fn-app/f/$Default")] {
        let rig = Rig::new(1, 1, handler(|_, _| outputs(&[])));
        ["0", "1", "2"].into_iter().for_each(|body| rig.world.send("d", body));
        let functions = json!([
            { "name": "f", "bindings": [{ "type": "eventHubTrigger", "name": "e", "consumerGroup": named }] },
            { "name": "web", "bindings": [{ "type": "httpTrigger", "name": "r" }] },
        ]);
        rig.deploy("app", functions).await;
        rig.until_processed(group, 1).await;
        for (function, status) in [("f", 409), ("web", 400), ("unknown", 404)] {
            assert_eq!(move_to(&rig, function, json!({ "to": "earliest" })).await.0, status, "{function}");
        }

        rig.services[0].set_enabled("app", "f", false).await.unwrap();
        assert_eq!(move_to(&rig, "f", json!({ "to": { "offset": 9 }, "partition": 0 })).await.0, 400);
        let moved = move_to(&rig, "f", json!({ "to": { "offset": 1 }, "partition": 0 })).await;
        assert_eq!(moved, (200, json!({ "partitions": [{ "partition": 0, "next": 1 }] })));
        rig.services[0].set_enabled("app", "f", true).await.unwrap();
        rig.until_processed(group, 1).await;
        assert_eq!(rig.workers.bodies(), ["0", "1", "2", "1", "2"]);

        rig.services[0].set_enabled("app", "f", false).await.unwrap();
        assert_eq!(move_to(&rig, "f", json!({ "to": "earliest" })).await.0, 200);
        assert_eq!(move_to(&rig, "f", json!({ "to": "latest" })).await.0, 200);
        rig.world.send("d", "3");
        rig.services[0].set_enabled("app", "f", true).await.unwrap();
        rig.until_processed(group, 1).await;
        assert_eq!(rig.workers.bodies()[5..], ["3"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_move_does_not_skip_the_backlog() {
    let (rig, group) = (Rig::new(1, 1, handler(|_, _| outputs(&[]))), "$fn-app-f");
    let functions = json!([{ "name": "f", "bindings": [{ "type": "eventHubTrigger", "name": "e" }] }]);
    let host = json!({ "extensions": { "eventHubs": { "initialOffsetOptions": { "type": "fromEnd" } } } });
    rig.deploy_with("app", functions, host).await;
    rig.world.until(|| rig.world.checkpoint(0, group).is_some()).await;
    rig.world.send("d", "0");
    rig.until_processed(group, 1).await;
    rig.services[0].set_enabled("app", "f", false).await.unwrap();
    assert_eq!(move_to(&rig, "f", json!({ "to": "latest" })).await.0, 200);
    rig.world.send("d", "1");

    // The deletion of the checkpoint gets no answer, and takes effect later.
    let hub = &rig.world.hub;
    *hub.asks.failing.lock() = Some(HubError::Unknown("made to fail".into()));
    assert_eq!(move_to(&rig, "f", json!({ "to": "earliest" })).await.0, 500);
    *hub.asks.failing.lock() = None;
    let epoch = hub.streams(PartitionId(0)).checkpoint(group).unwrap().epoch;
    hub.answer(PartitionId(0), Request::Commit(Commit::forget(group, epoch))).unwrap();
    assert_eq!(rig.world.checkpoint(0, group), None);
    rig.services[0].set_enabled("app", "f", true).await.unwrap();
    rig.until_processed(group, 1).await;
    assert_eq!(rig.workers.bodies(), ["0", "1"]);
    assert_eq!(rig.world.checkpoint(0, "$fn-app/f/$fn-app-f/copy"), None);
}

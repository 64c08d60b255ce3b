//! Parked messages are deleted with their endpoint, also if its name is used again at once. No other change deletes them.

use std::future::ready;

use fleetline_hub::cluster::Cluster;
use fleetline_routes::setting::ROUTING;

use super::*;
use crate::parked::takeover::{CREATED_VERSIONS, take_over};

/// A hub in which the message "old" waits for an endpoint. Endpoints that release 0.3.0 stored have no `createdVersion`.
async fn with_waiting_message(has_created_version: bool) -> (World, Arc<Mock>) {
    let mock = Mock::new(Limits::default());
    let world = world_with(&mock, 2, 1);
    world.configure(routing(json!({})));
    if !has_created_version {
        let mut stored = world.hub.settings().json(&ROUTING);
        stored["endpoints"]["out"].as_object_mut().unwrap().remove("createdVersion").unwrap();
        world.hub.put(ROUTING.name, stored.to_string());
    }
    sleep(Duration::from_secs(1)).await;
    mock.fail_on("old", Failure::endpoint("404"));
    send(&world.hub, "odd", "old");
    send(&world.hub, "pump", "good");
    until(async || parked(&world).await.len() == 1).await;
    sleep(Duration::from_secs(3)).await;
    world.hub.advance(60 * 60 * 1000);
    (world, mock)
}

/// Uses the name again before the leader has deleted anything.
fn recreate(world: &World) {
    world.configure(json!({}));
    world.configure(routing(json!({})));
}

/// Replays the endpoint with a single write, so that no follower runs in between.
fn raise_generation(world: &World) {
    let mut stored = world.hub.settings().json(&ROUTING);
    stored["endpoints"]["out"]["generation"] = json!(world.hub.now_ms() + 1);
    stored["endpoints"]["out"]["startMs"] = json!(world.hub.now_ms() - 1000);
    world.hub.put(ROUTING.name, stored.to_string());
}

async fn expect_after_repair(world: &World, mock: &Mock, expected: &[&str]) {
    sleep(Duration::from_secs(3)).await;
    assert_eq!(parked(world).await.len(), usize::from(expected.contains(&"old")));
    mock.accept_all();
    send(&world.hub, "odd", "new");
    mock.expect(expected).await;
}

#[tokio::test(start_paused = true)]
async fn waiting_messages_outlast_replays_and_changes() {
    for has_created_version in [false, true] {
        let (world, mock) = with_waiting_message(has_created_version).await;
        raise_generation(&world);
        sleep(Duration::from_secs(3)).await;
        assert_eq!(post(&world, "replay", json!({ "sinceMs": 1000 })).await.0, 200);
        let mut changed = routing(json!({}));
        changed["endpoints"]["out"]["createdVersion"] = json!(99);
        world.configure(changed);
        expect_after_repair(&world, &mock, &["good", "old", "new"]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_recreated_endpoint_inherits_nothing() {
    for (has_created_version, is_replayed) in [(false, false), (true, false), (true, true)] {
        let (world, mock) = with_waiting_message(has_created_version).await;
        recreate(&world);
        if is_replayed {
            raise_generation(&world);
        }
        expect_after_repair(&world, &mock, &["good", "new"]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_with_outdated_settings_causes_no_deletion() {
    let (world, _mock) = with_waiting_message(true).await;
    let (devices, partition) = (world.hub.node(2).devices(), PartitionId(0));
    let created = world.hub.settings().get(&ROUTING).endpoints["out"].created_version.unwrap();
    // The node froze after its settings were confirmed.
    take_over(&*devices, partition, "out", created - 1, ready(true)).await.unwrap();
    take_over(&*devices, partition, "out", created, ready(true)).await.unwrap();
    assert_eq!(parked(&world).await.len(), 1);

    // A recovery deletes the stored version.
    CREATED_VERSIONS.delete(&*devices, partition, "out").await.unwrap();
    take_over(&*devices, partition, "out", created - 1, ready(false)).await.unwrap();
    take_over(&*devices, partition, "out", created, ready(true)).await.unwrap();
    assert_eq!(parked(&world).await.len(), 1);

    // The node freezes between the confirmation and its write. The new endpoint starts meanwhile, without a confirmation.
    CREATED_VERSIONS.delete(&*devices, partition, "out").await.unwrap();
    let frozen = async {
        take_over(&*devices, partition, "out", created, ready(false)).await.unwrap();
        true
    };
    take_over(&*devices, partition, "out", created - 1, frozen).await.unwrap_err();
    take_over(&*devices, partition, "out", created, ready(true)).await.unwrap();
    assert_eq!(parked(&world).await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_restore_deletes_no_waiting_message() {
    let (world, _mock) = with_waiting_message(true).await;
    // The entry that raised the stored version was lost.
    CREATED_VERSIONS.upsert(&*world.hub.node(1).devices(), PartitionId(0), "out", &0).await.unwrap();
    let world = world.restore();
    sleep(Duration::from_secs(3)).await;
    assert_eq!(parked(&world).await.len(), 1);
}

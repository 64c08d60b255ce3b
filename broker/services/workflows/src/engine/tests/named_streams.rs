//! Service Bus triggers that read named streams.

use fleetline_devices::EventRow;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::named_streams::{self, StreamRetention};
use fleetline_runtime::cursor::{Checkpoint, CursorStore};
use fleetline_runtime::leader::leader_of;
use fleetline_runtime::{Codec, Table};
use fleetline_types::{Offset, PartitionId};
use serde_json::{Value as Json, json};

use super::kit::*;
use crate::apps::Edit;

async fn connect(world: &World, receive_from: &str) {
    let mut edit = Edit::begin(&world.apps, APP).await.unwrap();
    edit.connect("bus", &json!({"kind": "stream", "receiveFrom": receive_from})).unwrap();
    edit.save().await.unwrap();
    pass(1).await;
}

fn receiver(trigger_change: impl FnOnce(Json) -> Json) -> Json {
    let provider = json!({
        "serviceProviderId": "/serviceProviders/serviceBus",
        "operationId": "receiveQueueMessages",
        "connectionName": "bus",
    });
    let inputs = json!({"serviceProviderConfiguration": provider, "parameters": {"queueName": "Orders"}});
    let trigger = trigger_change(json!({"type": "ServiceProvider", "inputs": inputs}));
    chain(trigger, [emit("@triggerBody()[0]['contentData']"), wait(10)])
}

async fn create_orders(world: &World) -> PartitionId {
    let created =
        named_streams::create(world.hub.node(1).as_ref(), "orders", 1, StreamRetention::default()).await;
    created.unwrap().partition(0).unwrap()
}

fn order(world: &World, partition: PartitionId, body: &'static str) {
    world.hub.store_records(partition, &[EventRow { body: body.into(), ..EventRow::default() }]);
}

async fn groups(world: &World, partition: PartitionId) -> Vec<String> {
    world.hub.node(1).hub().group_list(partition).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn each_record_of_the_queues_stream_starts_one_run_in_order() {
    let world = World::with(&[]).await;
    connect(&world, "").await;
    world.deploy(&[("w", receiver(|trigger| limited(trigger, 1, 1)))]).await;
    // This change isn't checked, so the stored app names a missing stream.
    connect(&world, "*").await;
    let issues = world.first_engine().health_issues();
    assert!(matches!(&issues[..], [issue] if issue.id == "workflow-stalled"));

    let partition = create_orders(&world).await;
    world.send("dev-1", json!(0));
    ["1", "2", "3", "4"].into_iter().for_each(|body| order(&world, partition, body));
    pass(5).await;
    // One run executes, and one waits.
    assert_eq!(world.status("w").await.lag, 2);
    pass(120).await;
    assert_eq!(world.emitted(), ["1", "2", "3", "4"]);
    assert_eq!(world.status("w").await.lag, 0);

    // The leader has started the runs, and has crashed before it stored the checkpoint.
    let node = world.hub.node(1);
    let (leader, term) = leader_of(&*node.devices(), partition).unwrap();
    world.stop(leader.0);
    pass(1).await;
    let group = groups(&world, partition).await.remove(0);
    let mut checkpoint = Checkpoint::new(&*world.hub.node(leader.0), &group, partition, term);
    checkpoint.forget(&*node.devices()).await.unwrap();
    checkpoint.load().await.unwrap();
    checkpoint.save(Offset(1)).await.unwrap();
    world.crash(leader.0);
    order(&world, partition, "5");
    pass(120).await;
    assert_eq!(world.emitted(), ["1", "2", "3", "4", "5"]);

    world.deploy(&[("other", chain(request(), []))]).await;
    pass(5).await;
    assert!(groups(&world, partition).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn the_group_of_an_unreadable_app_does_not_keep_other_unused_groups() {
    let world = World::with(&[]).await;
    connect(&world, "*").await;
    let partition = create_orders(&world).await;
    order(&world, partition, "1");
    world.hub.put("workflow-app/broken", "{");
    pass(5).await;
    let (leader, term) = leader_of(&*world.hub.node(1).devices(), partition).unwrap();
    let unused = ["$workflow/broken/w/1", "$workflow/deleted/w/1"];
    for group in unused {
        let mut checkpoint = Checkpoint::new(&*world.hub.node(leader.0), group, partition, term);
        checkpoint.load().await.unwrap();
        checkpoint.save(Offset(1)).await.unwrap();
    }
    // A new subscription starts the deletion.
    world.deploy(&[("w", receiver(|trigger| trigger))]).await;
    pass(60).await;
    let left = groups(&world, partition).await;
    assert_eq!(unused.map(|group| left.iter().any(|name| name == group)), [true, false]);
}

#[tokio::test(start_paused = true)]
async fn a_workflow_that_moves_to_a_stream_begins_at_its_end_and_keeps_a_record_that_its_trigger_fails_on() {
    let world = World::with(&[]).await;
    let partition = create_orders(&world).await;
    connect(&world, "").await;
    let conditions = json!([{"expression": "@greater(triggerBody()[0]['contentData'], 0)"}]);
    world.deploy(&[("w", receiver(|trigger| with(trigger, "conditions", conditions)))]).await;
    pass(1).await;
    let began_ms = world.hub.now_ms();
    world.send("dev-1", json!(1));
    order(&world, partition, "1");
    pass(5).await;
    connect(&world, "orders").await;
    world.send("dev-1", json!(2));
    ["null", "3"].into_iter().for_each(|body| order(&world, partition, body));
    pass(5).await;
    assert_eq!(world.emitted(), ["1", "3"]);
    let status = world.status("w").await;
    assert_eq!((status.trigger_errors, status.last_error.is_some(), status.open), (1, true, 1));

    world.enable("w", true, Some(began_ms)).await;
    pass(5).await;
    assert_eq!((world.emitted().len(), groups(&world, partition).await.len()), (4, 1));
}

#[tokio::test(start_paused = true)]
async fn a_trigger_keeps_its_unread_records_when_other_triggers_come_and_go() {
    let world = World::with(&[]).await;
    let partition = create_orders(&world).await;
    connect(&world, "*").await;
    let alone = receiver(|trigger| limited(trigger, 1, 0));
    world.deploy(&[("w", alone.clone())]).await;
    pass(1).await;
    ["1", "2", "3", "4"].into_iter().for_each(|body| order(&world, partition, body));
    pass(1).await;
    let mut both = alone.clone();
    both["triggers"]["reading"] = telemetry();
    for definition in [both, alone] {
        world.deploy(&[("w", definition)]).await;
        pass(1).await;
    }
    pass(120).await;
    assert_eq!(world.emitted(), ["1", "2", "3", "4"]);
}

#[tokio::test(start_paused = true)]
async fn a_trigger_that_gets_another_queue_reads_none_of_its_earlier_records() {
    let world = World::with(&[]).await;
    let partition = create_orders(&world).await;
    connect(&world, "*").await;
    named_streams::create(world.hub.node(1).as_ref(), "other", 1, StreamRetention::default()).await.unwrap();
    for (queue, body) in [("other", "1"), ("orders", "2")] {
        let mut definition = receiver(|trigger| trigger);
        definition["triggers"]["t"]["inputs"]["parameters"]["queueName"] = json!(queue);
        world.deploy(&[("w", definition)]).await;
        pass(1).await;
        order(&world, partition, body);
        pass(5).await;
    }
    assert_eq!(world.emitted(), ["2"]);
}

#[tokio::test(start_paused = true)]
async fn a_record_after_a_deployment_waits_for_the_new_conditions() {
    let world = World::with(&[]).await;
    let partition = create_orders(&world).await;
    connect(&world, "*").await;
    let conditions = json!([{"expression": "@greater(triggerBody()[0]['contentData'], 5)"}]);
    world.deploy(&[("w", receiver(|trigger| with(trigger, "conditions", conditions)))]).await;
    pass(1).await;
    world.deploy_unloaded("w", receiver(|trigger| trigger)).await;
    order(&world, partition, "1");
    pass(5).await;
    world.resume_loading();
    pass(10).await;
    assert_eq!(world.emitted(), ["1"]);
}

#[tokio::test(start_paused = true)]
async fn a_disabled_workflow_holds_its_records_and_reports_those_that_are_deleted() {
    let world = World::with(&[]).await;
    connect(&world, "*").await;
    let partition = create_orders(&world).await;
    world.deploy(&[("w", receiver(|trigger| trigger))]).await;
    pass(1).await;
    world.enable("w", false, None).await;
    pass(10).await;
    ["1", "2", "3"].into_iter().for_each(|body| order(&world, partition, body));
    pass(100).await;
    let status = world.status("w").await;
    assert!(status.lag == 3 && status.lag_age_ms >= Some(100_000) && world.emitted().is_empty());
    assert_eq!(world.holding_groups(partition).await, groups(&world, partition).await);
    assert!(world.first_engine().health_issues().is_empty());

    world.hub.trim(partition.0, 1);
    world.enable("w", true, None).await;
    pass(5).await;
    assert_eq!((world.emitted(), world.status("w").await.missed), (vec!["2".to_owned(), "3".to_owned()], 1));
}

#[tokio::test(start_paused = true)]
async fn records_that_wait_in_memory_take_back_the_loss_that_the_leader_has_assumed() {
    let world = World::with(&[]).await;
    connect(&world, "*").await;
    let partition = create_orders(&world).await;
    world.deploy(&[("w", receiver(|trigger| limited(trigger, 1, 0)))]).await;
    pass(1).await;
    ["1", "2", "3", "4"].into_iter().for_each(|body| order(&world, partition, body));
    pass(2).await;
    world.hub.trim(partition.0, 3);
    let reader = format!("workflow:{APP}/w");
    let assumed =
        json!({"reader": reader, "partition": partition.0, "records": 2, "until": 3, "assumedFrom": 1});
    let (losses, key) = (Table::new("losses/", Codec::TEXT), format!("{}/{reader}", partition.0));
    losses.upsert(&*world.hub.node(1), PartitionId(0), &key, &assumed.to_string()).await.unwrap();
    assert_eq!(world.status("w").await.missed, 2);
    pass(120).await;
    assert_eq!((world.emitted().len(), world.status("w").await.missed), (4, 0));
}

#[tokio::test(start_paused = true)]
async fn a_connection_to_a_missing_stream_is_refused() {
    let world = World::with(&[]).await;
    create_orders(&world).await;
    connect(&world, "").await;
    world.deploy(&[("w", receiver(|trigger| trigger))]).await;
    for field in ["receiveFrom", "stream"] {
        for (name, problems) in [("Orders", 0), ("events", 0), ("ordres", 1)] {
            let mut edit = Edit::begin(&world.apps, APP).await.unwrap();
            edit.connect("bus", &json!({ "kind": "stream", field: name })).unwrap();
            assert_eq!(edit.check(None, false).await.unwrap().problems.len(), problems, "{field}: {name}");
        }
    }
}

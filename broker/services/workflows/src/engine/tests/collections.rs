//! The trigger `alarm` with `collectFor`, on three partitions with different leaders.

use std::ops::Range;
use std::time::Duration;

use fleetline_hub::alarm_events::{AlarmChange, sample};
use fleetline_types::PartitionId;
use serde_json::{Value as Json, json};

use super::kit::*;
use crate::engine::limits::Limits;

fn collecting() -> Json {
    hub("alarm", json!({ "collectFor": "PT1M" }))
}

async fn world_with(workflows: &[(&str, Json)]) -> World {
    let world = World::new(3, Limits::DEFAULT, &[]).await;
    (0..3).for_each(|number| world.hub.lead(PartitionId(number), Some(u64::from(number) + 1)));
    world.deploy(workflows).await;
    pass(1).await;
    world
}

/// Each device is named after its number, and the devices take turns in the partitions.
fn raise(world: &World, devices: Range<u32>) {
    for number in devices {
        let event = sample(AlarmChange::Raised, &number.to_string()).into_emit().event;
        world.hub.store_records(PartitionId(number % 3), &[event]);
    }
}

/// The count and the sorted devices of each run.
async fn collected(world: &World) -> Vec<(i64, Vec<u32>)> {
    let mut all = Vec::new();
    for run in world.runs("w").await {
        let outputs = world.history(run.id).await.trigger.outputs.unwrap();
        let alarms = outputs["body"]["alarms"].items().iter();
        let mut devices: Vec<u32> =
            alarms.map(|alarm| alarm["deviceId"].to_text().parse().unwrap()).collect();
        devices.sort_unstable();
        all.push((outputs["body"]["count"].as_i64().unwrap(), devices));
    }
    all
}

#[tokio::test(start_paused = true)]
async fn one_run_gets_the_matching_alarms_of_a_period_from_all_partitions() {
    let conditions = json!([{ "expression": "@not(equals(triggerBody().deviceId, '0'))" }]);
    let world = world_with(&[("w", chain(with(collecting(), "conditions", conditions), []))]).await;
    raise(&world, 0..200);
    pass(50).await;
    raise(&world, 200..236);
    pass(5).await;
    assert_eq!(collected(&world).await, []);
    pass(10).await;
    raise(&world, 300..301);
    pass(600).await;
    assert_eq!(collected(&world).await, [(235, (1..236).collect()), (1, vec![300])]);
}

#[tokio::test(start_paused = true)]
async fn an_alarm_whose_condition_fails_is_a_failed_run_between_the_collected_alarms() {
    let conditions = json!([{ "expression": "@less(div(1, sub(int(triggerBody().deviceId), 3)), 9)" }]);
    let world = world_with(&[("w", chain(with(collecting(), "conditions", conditions), []))]).await;
    raise(&world, 0..7);
    pass(200).await;
    let runs = world.runs("w").await;
    let [failed, common] = &runs[..] else { panic!("{runs:?}") };
    assert_eq!(world.history(failed.id).await.error.unwrap().code, "TriggerFailed");
    let outputs = world.history(common.id).await.trigger.outputs.unwrap();
    assert_eq!(outputs["body"]["count"].as_i64(), Some(6));
}

#[tokio::test(start_paused = true)]
async fn a_large_flood_is_counted_and_only_its_beginning_is_listed() {
    let world = world_with(&[("w", chain(collecting(), []))]).await;
    raise(&world, 0..2000);
    pass(70).await;
    let runs = collected(&world).await;
    assert_eq!(runs.iter().map(|(count, list)| (*count, list.len())).collect::<Vec<_>>(), [(2000, 250)]);
}

#[tokio::test(start_paused = true)]
async fn each_alarm_counts_once_while_engines_crash_and_leaders_change() {
    let world = world_with(&[("w", chain(collecting(), []))]).await;
    for round in 0..60 {
        raise(&world, 3 * round..3 * round + 3);
        // A checkpoint is stored up to a second after its alarms.
        tokio::time::sleep(Duration::from_millis([0, 1, 300, 9000][round as usize % 4])).await;
        world.crash(u64::from(round % 3) + 1);
        if round % 7 == 0 {
            world.hub.lead(PartitionId(round % 3), Some(u64::from(round % 2) + 1));
        }
    }
    pass(120).await;
    let (counts, lists): (Vec<_>, Vec<_>) = collected(&world).await.into_iter().unzip();
    let mut devices = lists.concat();
    devices.sort_unstable();
    assert_eq!((counts.iter().sum::<i64>(), devices), (180, (0..180).collect()));
    assert!(counts.len() <= 4, "{counts:?}");
}

#[tokio::test(start_paused = true)]
async fn alarms_wait_for_their_collection_without_delaying_other_workflows() {
    let each = chain(hub("alarm", json!({})), []);
    let world = world_with(&[("w", chain(collecting(), [])), ("each", each)]).await;
    let home = world.handle.home_partition("app/w");
    let node = u64::from(home.0) + 1;
    world.stop(node);
    for round in 0..3 {
        raise(&world, 3 * round..3 * round + 3);
        pass(1).await;
    }
    assert_eq!(world.runs("each").await.len(), 6);
    pass(300).await;
    assert!(world.issues("workflow-failing").iter().any(|what| what.contains("can't be collected")));
    world.crash(node);
    pass(80).await;
    assert_eq!(collected(&world).await, [(9, (0..9).collect())]);
    assert!(world.issues("workflow-failing").is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_collection_keeps_growing_behind_a_concurrency_limit() {
    let world = world_with(&[("w", chain(limited(collecting(), 1, 10), [wait(600)]))]).await;
    for number in 0..5 {
        raise(&world, number..number + 1);
        pass(100).await;
    }
    pass(300).await;
    assert_eq!(collected(&world).await, [(1, vec![0]), (4, vec![1, 2, 3, 4])]);
}

#[tokio::test(start_paused = true)]
async fn collected_alarms_get_their_own_runs_when_the_option_is_removed() {
    let world = world_with(&[("w", chain(collecting(), []))]).await;
    raise(&world, 0..3);
    pass(5).await;
    world.deploy(&[("w", chain(hub("alarm", json!({})), [emit("@triggerBody().deviceId")]))]).await;
    pass(5).await;
    let mut devices = world.emitted();
    devices.sort();
    assert_eq!(devices, ["0", "1", "2"]);
}

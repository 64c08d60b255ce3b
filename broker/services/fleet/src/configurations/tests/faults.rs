//! Changes of leader, lost answers, retention and restores.

use fleetline_devices::assignment_state::APPLIED;
use fleetline_devices::{AssignmentChange, Configure};
use fleetline_hub::memory::Fate;
use fleetline_types::PartitionId;

use super::*;

const PARTITION: PartitionId = PartitionId(0);

#[tokio::test(start_paused = true)]
async fn each_twin_changes_once_while_leaders_change_and_answers_are_lost() {
    let world = World::new(3, 1);
    let ids: Vec<String> = (0..600).map(|number| format!("d{number}")).collect();
    for id in &ids {
        add(&world, id, false, json!({}));
    }
    create(&world, "c", setting("*", 0, "x", json!(1))).await;
    let mut seen = Vec::new();
    for (leader, fate) in [(2, Fate::unheard()), (3, Fate::lost()), (1, Fate::unheard())] {
        // The leadership changes while one change is in flight, and another has just been stored.
        world.hub.asks.next(Fate::done());
        let release = world.hub.asks.hold(fate);
        settle().await;
        seen.push(ids.iter().filter(|id| version(&world, id) > 1).count());
        world.hub.lead(PARTITION, Some(leader));
        release.send(()).ok();
    }
    settle().await;
    assert!(seen.iter().any(|changed| (1..ids.len()).contains(changed)), "no pass was interrupted: {seen:?}");
    for id in &ids {
        assert_eq!((desired(&world, id), version(&world, id)), (json!({ "x": 1 }), 2), "{id}");
    }
    assert_eq!(get(&world, "c").await["systemMetrics"]["results"]["appliedCount"], ids.len());
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_handles_missed_changes_and_delayed_corrections() {
    let world = World::new(2, 1);
    add(&world, "overwritten", false, json!({ "on": true }));
    create(&world, "c", setting("tags.on = true", 0, "x", json!(1))).await;
    for _ in 0..2 {
        settle().await;
        set_desired(&world, "overwritten", json!({ "x": 2 }));
    }
    settle().await;
    world.hub.lead(PARTITION, None);
    settle().await;
    add(&world, "new", false, json!({ "on": true }));
    settle().await;
    assert_eq!([desired(&world, "overwritten"), desired(&world, "new")], [json!({ "x": 2 }), json!({})]);
    world.hub.lead(PARTITION, Some(2));
    settle().await;
    assert_eq!(
        [desired(&world, "overwritten"), desired(&world, "new")],
        [json!({ "x": 1 }), json!({ "x": 1 })]
    );
}

#[tokio::test(start_paused = true)]
async fn changes_whose_events_retention_has_deleted_are_found_by_a_pass() {
    let world = World::new(2, 1);
    add(&world, "leaves", false, json!({ "on": true }));
    create(&world, "c", setting("tags.on = true", 0, "x", json!(1))).await;
    settle().await;
    world.hub.lead(PARTITION, None);
    settle().await;
    set_tags(&world, "leaves", json!({ "on": false }));
    add(&world, "joins", false, json!({ "on": true }));
    add(&world, "last", false, json!({}));
    world.hub.trim(0, world.hub.records_in(PARTITION).len() as u64 - 1);
    world.hub.lead(PARTITION, Some(2));
    settle().await;
    assert_eq!([desired(&world, "leaves"), desired(&world, "joins")], [json!({}), json!({ "x": 1 })]);
}

#[tokio::test(start_paused = true)]
async fn a_twin_that_changes_under_the_pass_of_a_deletion_still_loses_its_properties() {
    let world = World::new(1, 1);
    add(&world, "a", false, json!({}));
    create(&world, "c", setting("*", 0, "x", json!(1))).await;
    settle().await;
    // The first change is the deletion. It replaces the partition's task, and both tasks can begin the step of its pass.
    world.hub.asks.next(Fate::done());
    let held = [Fate::done(), Fate::done()].map(|fate| world.hub.asks.hold(fate));
    delete(&world, "c").await;
    settle().await;
    assert_eq!(desired(&world, "a"), json!({ "x": 1 }));
    set_tags(&world, "a", json!({ "changed": true }));
    drop(held);
    settle().await;
    assert_eq!((desired(&world, "a"), statuses(&world, "a").len()), (json!({}), 0));
}

#[tokio::test(start_paused = true)]
async fn an_assignment_of_an_unknown_configuration_is_dropped_and_its_properties_stay() {
    let world = World::new(1, 1);
    add(&world, "a", false, json!({}));
    let assignments = vec![AssignmentChange::set(7, APPLIED).named("lost")];
    let configure =
        Configure { key: key("a"), desired: "{\"lost\":1}".into(), assignments, ..Configure::default() };
    world.hub.apply_to(&key("a"), Op::Configure(configure));
    create(&world, "c", setting("*", 0, "x", json!(1))).await;
    settle().await;
    assert_eq!(desired(&world, "a"), json!({ "lost": 1, "x": 1 }));
    assert_eq!(statuses(&world, "a"), ["c: Applied"]);
}

#[tokio::test(start_paused = true)]
async fn a_restored_hub_applies_its_configurations_to_twins_of_any_age() {
    let world = World::new(1, 2);
    add(&world, "a", false, json!({}));
    create(&world, "c", setting("*", 0, "x", json!(1))).await;
    settle().await;
    // The second correction is delayed, so the backup has the twin without the value.
    let configure = Configure { key: key("a"), desired: "{\"x\":null}".into(), ..Configure::default() };
    for _ in 0..2 {
        world.hub.apply_to(&key("a"), Op::Configure(configure.clone()));
        settle().await;
    }
    assert_eq!(desired(&world, "a"), json!({}));
    let restored = world.restore();
    settle().await;
    add(&restored, "b", false, json!({}));
    settle().await;
    assert_eq!([desired(&restored, "a"), desired(&restored, "b")], [json!({ "x": 1 }), json!({ "x": 1 })]);
}

//! The effects of configurations on the twins of devices and modules.

use fleetline_devices::assignment_state::OFFERED;
use fleetline_devices::{AssignmentChange, Configure};
use fleetline_hub::stream::Hub;

use super::*;
use crate::configurations::changed_devices::DELAYED_MAX;

#[tokio::test(start_paused = true)]
async fn the_higher_priority_wins_each_path_and_the_lower_takes_over() {
    let world = World::new(1, 2);
    add(&world, "a", false, json!({ "site": "b" }));
    add(&world, "other", false, json!({ "site": "c" }));
    set_desired(&world, "a", json!({ "own": 1, "fan": { "old": true } }));
    create(&world, "high", setting("tags.site = 'b'", 9, "fan.speed", json!(3))).await;
    create(&world, "low", setting("*", 1, "fan", json!({ "speed": 1, "on": true }))).await;
    create(&world, "hidden", setting("*", 0, "fan.on", json!(false))).await;
    settle().await;
    assert_eq!(desired(&world, "a"), json!({ "own": 1, "fan": { "speed": 3, "on": true } }));
    assert_eq!(desired(&world, "other"), json!({ "fan": { "speed": 1, "on": true } }));
    assert_eq!(statuses(&world, "a"), ["hidden: Targeted", "high: Applied", "low: Applied"]);
    assert_eq!(
        get(&world, "hidden").await["systemMetrics"]["results"],
        json!({ "targetedCount": 2, "appliedCount": 0 })
    );

    delete(&world, "low").await;
    settle().await;
    assert_eq!(desired(&world, "a"), json!({ "own": 1, "fan": { "speed": 3, "on": false } }));

    delete(&world, "high").await;
    delete(&world, "hidden").await;
    settle().await;
    assert_eq!(desired(&world, "a"), json!({ "own": 1 }));
    assert_eq!(statuses(&world, "a"), [""; 0]);
    for partition in (0..2).map(fleetline_types::PartitionId) {
        assert_eq!(
            world.hub.node(1).group_list(partition).await.unwrap(),
            [""; 0],
            "the checkpoint is deleted"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn the_newer_of_equal_priorities_wins_until_a_priority_or_target_changes() {
    let world = World::new(1, 1);
    add(&world, "a", false, json!({}));
    create(&world, "z-older", setting("*", 5, "x", json!("older"))).await;
    create(&world, "a-newer", setting("*", 5, "x", json!("newer"))).await;
    for (change, expected) in [(("*", 5), "newer"), (("*", 6), "older"), (("deviceId = 'b'", 6), "newer")] {
        update(&world, "z-older", setting(change.0, change.1, "x", json!("older"))).await;
        settle().await;
        assert_eq!(desired(&world, "a"), json!({ "x": expected }), "{change:?}");
    }
    assert_eq!(statuses(&world, "a"), ["a-newer: Applied"]);
}

#[tokio::test(start_paused = true)]
async fn a_device_gets_and_loses_a_configuration_when_its_twin_changes() {
    let world = World::new(1, 2);
    create(&world, "c", setting("tags.site = 'b' AND properties.reported.version = 2", 0, "x", json!(1.5)))
        .await;
    settle().await;
    add(&world, "a", false, json!({ "site": "b" }));
    report(&world, "a", json!({ "version": 2 }));
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(desired(&world, "a"), json!({ "x": 1.5 }));

    report(&world, "a", json!({ "other": 1 }));
    settle().await;
    assert_eq!(version(&world, "a"), 2, "an unchanged result is not written again");

    set_tags(&world, "a", json!({ "site": "c" }));
    settle().await;
    assert_eq!((desired(&world, "a"), statuses(&world, "a").len()), (json!({}), 0));
}

#[tokio::test(start_paused = true)]
async fn a_module_configuration_changes_only_matching_modules() {
    let world = World::new(1, 1);
    for name in ["a", "a/sensor", "a/other"] {
        add(&world, name, false, json!({}));
    }
    let content = json!({ "moduleContent": { "properties.desired.x": 1 } });
    create(
        &world,
        "c",
        json!({ "content": content, "targetCondition": "FROM devices.modules WHERE moduleId = 'sensor'" }),
    )
    .await;
    settle().await;
    add(&world, "b", false, json!({}));
    add(&world, "b/sensor", false, json!({}));
    settle().await;
    let has_value =
        || ["a", "a/sensor", "a/other", "b/sensor"].map(|name| desired(&world, name) == json!({ "x": 1 }));
    assert_eq!(has_value(), [false, true, false, true]);
    delete(&world, "c").await;
    settle().await;
    assert_eq!(has_value(), [false; 4]);
}

#[tokio::test(start_paused = true)]
async fn an_overwritten_value_is_corrected_at_once_and_then_once_a_minute() {
    let world = World::new(1, 1);
    add(&world, "a", false, json!({ "on": true }));
    create(&world, "c", setting("tags.on = true", 0, "x", json!(1))).await;
    settle().await;
    for expected in [1, 2, 2] {
        set_desired(&world, "a", json!({ "x": 2 }));
        settle().await;
        assert_eq!(desired(&world, "a"), json!({ "x": expected }));
    }
    tokio::time::sleep(Duration::from_secs(40)).await;
    assert_eq!(desired(&world, "a"), json!({ "x": 1 }));

    set_tags(&world, "a", json!({ "on": false }));
    settle().await;
    assert_eq!(desired(&world, "a"), json!({}), "a change of the target isn't delayed");
}

#[tokio::test(start_paused = true)]
async fn a_configuration_of_all_desired_properties_keeps_the_offer_of_a_rollout() {
    let world = World::new(1, 1);
    for name in ["offered", "other"] {
        add(&world, name, false, json!({}));
        set_desired(&world, name, json!({ "own": 1, "update": { "id": 1 } }));
    }
    let offer = Configure {
        key: key("offered"),
        if_version: version(&world, "offered"),
        assignments: vec![AssignmentChange::set(1_000_000, OFFERED)],
        ..Configure::default()
    };
    world.hub.apply_to(&key("offered"), Op::Configure(offer));
    let content = json!({ "deviceContent": { "properties.desired": { "x": 1 } } });
    create(&world, "c", json!({ "targetCondition": "*", "content": content })).await;
    settle().await;
    assert_eq!(desired(&world, "offered"), json!({ "x": 1, "update": { "id": 1 } }));
    assert_eq!(desired(&world, "other"), json!({ "x": 1 }));
}

#[tokio::test(start_paused = true)]
async fn more_delayed_devices_than_a_document_lists_are_all_corrected() {
    let world = World::new(1, 1);
    let ids: Vec<String> = (0..DELAYED_MAX + 5).map(|number| format!("d{number}")).collect();
    for id in &ids {
        add(&world, id, false, json!({}));
    }
    let correct = || ids.iter().filter(|id| desired(&world, id) == json!({ "x": 1 })).count();
    create(&world, "c", setting("*", 0, "x", json!(1))).await;
    settle().await;
    for expected in [ids.len(), 0] {
        for id in &ids {
            set_desired(&world, id, json!({ "x": 2 }));
        }
        settle().await;
        assert_eq!(correct(), expected);
    }
    tokio::time::sleep(Duration::from_secs(70)).await;
    assert_eq!(correct(), ids.len());
}

#[tokio::test(start_paused = true)]
async fn a_configuration_that_does_not_fit_is_refused_until_there_is_room() {
    let world = World::new(1, 1);
    let large = || json!(vec!["x".repeat(4000); 5]);
    add(&world, "a", false, json!({}));
    set_desired(&world, "a", json!({ "own": large() }));
    create(&world, "large", setting("*", 9, "large", large())).await;
    create(&world, "small", setting("*", 1, "small", json!(1))).await;
    settle().await;
    assert_eq!(statuses(&world, "a"), ["large: Targeted", "small: Applied"]);
    assert_eq!(get(&world, "large").await["systemMetrics"]["results"]["refusedCount"], 1);
    assert_eq!(
        Vec::from_iter(world.health_issues(1).into_iter().map(|issue| issue.id)),
        ["configuration-refused"]
    );

    set_desired(&world, "a", json!({ "own": null }));
    tokio::time::sleep(Duration::from_secs(70)).await;
    assert_eq!(desired(&world, "a"), json!({ "large": large(), "small": 1 }));
    assert!(world.health_issues(1).is_empty());
}

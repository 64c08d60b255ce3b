//! Each connection fetches the retained values that the remote broker hasn't queued, and keeps those that the hub has changed.

use fleetline_topics::message::property;

use super::super::context::importing_client;
use super::super::cursors::CURSORS;
use super::*;

impl World {
    async fn retained_here(&self, topic: &str) -> String {
        let message = self.context.retained_message(topic).await.unwrap().unwrap();
        String::from_utf8(message.payload().to_vec()).unwrap()
    }

    /// Both brokers have the hub's value "open" of the two-way topic "valve".
    async fn with_open_valve() -> World {
        let mut world = World::new().await;
        world.configure(&["#"], &["#"]).await;
        world.publish("valve", "open", true).await;
        world.connect().await;
        world
    }
}

#[tokio::test(start_paused = true)]
async fn only_missed_values_are_imported_again() {
    for (is_v311, prefix) in [(false, ""), (true, ""), (false, "edge/"), (false, "site/edge-")] {
        let mut world = World::new().await;
        (world.remote.is_v311, world.import_prefix) = (is_v311, prefix);
        world.configure(&[], &["#"]).await;
        for topic in ["valve", "lamp", "door"] {
            world.remote.retain(topic, "old");
        }
        world.connect().await;

        world.remote.retain("valve", "missed");
        world.remote.retain("pump", "missed");
        world.remote.publish("door", "old");
        world.remote.publish("door", "queued");
        world.connect().await;
        for (topic, value) in [("valve", "missed"), ("pump", "missed"), ("lamp", "old"), ("door", "queued")] {
            assert_eq!(world.retained_here(&format!("{prefix}{topic}")).await, value, "{is_v311} {prefix}");
        }
        assert_eq!(world.stored(), 3 + 4, "{is_v311} {prefix}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_two_way_topic_gets_the_value_of_the_side_that_has_changed_it() {
    for is_v311 in [false, true] {
        let mut world = World::new().await;
        world.remote.is_v311 = is_v311;
        world.configure(&["#"], &["#"]).await;
        for topic in ["both", "deleted", "here", "lost", "there"] {
            world.publish(topic, "agreed", true).await;
        }
        world.connect().await;

        for (topic, payload) in [("both", "hub"), ("deleted", ""), ("here", "hub")] {
            world.publish(topic, payload, true).await;
        }
        for (topic, payload) in [("both", "remote"), ("lost", ""), ("there", "remote")] {
            world.remote.retain(topic, payload);
        }
        assert_eq!(world.connect().await, ["hub", "", "hub", "agreed"]);
        world
            .assert_both_retain(&[("both", "hub"), ("here", "hub"), ("lost", "agreed"), ("there", "remote")])
            .await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_change_that_retention_has_removed_from_the_log_is_not_undone() {
    let mut world = World::with_open_valve().await;
    world.publish("valve", "closed", true).await;
    world.publish("meter", "1", false).await;
    world.trim(2).await;
    world.connect().await;
    world.assert_both_retain(&[("valve", "closed")]).await;
}

#[tokio::test(start_paused = true)]
async fn the_copy_for_an_earlier_connection_does_not_undo_a_change() {
    let mut world = World::with_open_valve().await;
    world.remote.closes_before_copies = true;
    let (exports, error) = world.run_connection(world.open_exports().await, CONNECTION_TIME).await;
    assert!(error.is_some());

    world.publish("valve", "closed", true).await;
    world.run_connection(exports, CONNECTION_TIME).await;
    world.assert_both_retain(&[("valve", "closed")]).await;
}

#[tokio::test(start_paused = true)]
async fn an_added_export_filter_brings_the_value_of_the_hub() {
    let mut world = World::new().await;
    world.configure(&["meter"], &["#"]).await;
    world.remote.retain("valve", "open");
    world.connect().await;
    world.publish("valve", "closed", true).await;
    world.remote.retained.clear();
    world.connect().await;

    world.remote.retain("valve", "open");
    world.configure(&["#"], &["#"]).await;
    world.connect().await;
    world.assert_both_retain(&[("valve", "closed")]).await;
}

impl World {
    /// Runs a connection of a bridge that keeps running between its connections.
    async fn reconnect(&mut self, exports: Exports) -> Exports {
        let (exports, error) = self.run_connection(exports, CONNECTION_TIME).await;
        assert!(error.is_none(), "{error:?}");
        exports
    }
}

#[tokio::test(start_paused = true)]
async fn a_rollback_of_the_remote_broker_does_not_undo_the_changes_of_the_hub() {
    for is_v311 in [false, true] {
        let mut world = World::new().await;
        world.remote.is_v311 = is_v311;
        world.configure(&["#"], &["#"]).await;
        world.remote.retain("imported", "saved");
        for topic in ["changed", "deleted", "missed", "mixed", "queued", "slider"] {
            world.publish(topic, "saved", true).await;
        }
        world.connect().await;
        sleep(Duration::from_secs(60 * 60)).await;
        let mut exports = world.reconnect(world.open_exports().await).await;
        let saved = world.remote.retained.clone();

        world.remote.publish("mixed", "remote");
        exports = world.reconnect(exports).await;
        for number in 0..100 {
            world.publish("slider", &number.to_string(), true).await;
        }
        for topic in ["changed", "deleted", "imported", "missed", "mixed", "queued", "slider"] {
            world.publish(topic, "between", true).await;
            world.publish(topic, if topic == "deleted" { "" } else { "hub" }, true).await;
        }
        exports = world.reconnect(exports).await;
        sleep(Duration::from_secs(24 * 60 * 60)).await;
        world.remote.retained = saved;
        world.remote.retain("missed", "remote");
        world.remote.publish("queued", "saved");
        world.reconnect(exports).await;
        let expected = [
            ("changed", "hub"),
            ("imported", "hub"),
            ("missed", "remote"),
            ("mixed", "hub"),
            ("queued", "saved"),
            ("slider", "hub"),
        ];
        world.assert_both_retain(&expected).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_value_that_the_hub_has_replaced_long_ago_is_a_change() {
    let mut world = World::with_open_valve().await;
    let mut exports = world.reconnect(world.open_exports().await).await;
    world.publish("valve", "closed", true).await;
    exports = world.reconnect(exports).await;
    sleep(Duration::from_secs(60 * 60)).await;
    exports = world.reconnect(exports).await;
    world.remote.retain("valve", "open");
    world.reconnect(exports).await;
    world.assert_both_retain(&[("valve", "open")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_power_failure_of_both_brokers_does_not_undo_the_changes_of_the_hub() {
    // The summary in the cursor has no room for 700 topics.
    for (is_v311, others, outage_hours) in [(false, 0, 0), (true, 0, 24), (false, 700, 24)] {
        let mut world = World::new().await;
        world.remote.is_v311 = is_v311;
        world.configure(&["#"], &["#"]).await;
        let mut changed: Vec<String> = (0..others).map(|number| format!("lamp/{number}")).collect();
        changed.extend(["changed", "slider"].map(str::to_owned));
        for topic in
            changed.iter().map(String::as_str).chain(["deleted", "old", "offline", "removed offline"])
        {
            world.publish(topic, "saved", true).await;
        }
        world.connect().await;
        let saved = world.remote.retained.clone();
        sleep(Duration::from_secs(1)).await;

        world.publish("offline", "hub", true).await;
        world.publish("removed offline", "", true).await;
        let exports = world.reconnect(world.open_exports().await).await;
        for number in 0..10 {
            world.publish("slider", &number.to_string(), true).await;
        }
        for topic in &changed {
            world.publish(topic, "hub", true).await;
        }
        world.publish("deleted", "", true).await;
        drop(world.reconnect(exports).await);

        sleep(Duration::from_secs(outage_hours * 60 * 60)).await;
        world.remote.retained = saved;
        world.remote.retain("old", "remote");
        world.connect().await;
        let mut expected: Vec<_> = changed.iter().map(|topic| (topic.as_str(), "hub")).collect();
        expected.extend([("offline", "hub"), ("old", "remote")]);
        world.assert_both_retain(&expected).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_bridge_that_has_started_again_imports_changes_that_are_no_rollback() {
    let mut world = World::with_open_valve().await;
    let exports = world.reconnect(world.open_exports().await).await;
    for number in 0..10 {
        world.publish("valve", &number.to_string(), true).await;
    }
    drop(world.reconnect(exports).await);
    world.remote.retain("valve", "half");
    let mut exports = world.reconnect(world.open_exports().await).await;
    world.assert_both_retain(&[("valve", "half")]).await;

    world.publish("valve", "closed", true).await;
    exports = world.reconnect(exports).await;
    sleep(Duration::from_secs(60 * 60)).await;
    drop(world.reconnect(exports).await);
    world.remote.retain("valve", "half");
    world.connect().await;
    world.assert_both_retain(&[("valve", "half")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_bridge_that_has_started_again_still_protects_recent_changes() {
    let mut world = World::with_open_valve().await;
    world.publish("valve", "closed", true).await;
    world.connect().await;
    let exports = world.reconnect(world.open_exports().await).await;
    world.remote.retain("valve", "open");
    world.reconnect(exports).await;
    world.assert_both_retain(&[("valve", "closed")]).await;
}

#[tokio::test(start_paused = true)]
async fn without_a_stored_summary_the_recent_changes_of_the_hub_win() {
    let mut world = World::new().await;
    world.configure(&["#"], &["#"]).await;
    world.publish("lamp", "on", true).await;
    world.connect().await;
    sleep(Duration::from_secs(60 * 60)).await;
    world.publish("valve", "closed", true).await;
    world.connect().await;
    let (node, partition) = (world.hub.node(1), PartitionId::of_topics(0));
    let mut cursor = CURSORS.get(&*node, partition, NAME).await.unwrap().value.unwrap();
    assert!(cursor.replaced.take().is_some());
    CURSORS.upsert(&*node, partition, NAME, &cursor).await.unwrap();
    world.remote.retain("lamp", "off");
    world.remote.retain("valve", "open");
    world.connect().await;
    world.assert_both_retain(&[("lamp", "off"), ("valve", "closed")]).await;
}

#[tokio::test(start_paused = true)]
async fn the_values_before_an_import_are_remembered_across_a_restart() {
    let mut world = World::with_open_valve().await;
    let exports = world.reconnect(world.open_exports().await).await;
    world.remote.publish("valve", "half");
    drop(world.reconnect(exports).await);
    let exports = world.reconnect(world.open_exports().await).await;
    world.publish("valve", "closed", true).await;
    drop(world.reconnect(exports).await);
    world.remote.retain("valve", "open");
    world.connect().await;
    world.assert_both_retain(&[("valve", "closed")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_write_that_repeats_an_import_is_a_change_of_the_hub() {
    for (payload, expected) in [("closed", &[("valve", "closed")][..]), ("", &[])] {
        let mut world = World::with_open_valve().await;
        let mut exports = world.reconnect(world.open_exports().await).await;
        world.remote.publish("valve", payload);
        exports = world.reconnect(exports).await;
        world.publish("valve", payload, true).await;
        drop(world.reconnect(exports).await);
        world.remote.retain("valve", "open");
        world.connect().await;
        world.assert_both_retain(expected).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_import_around_a_restart_does_not_hide_the_value_that_it_has_replaced() {
    for (payload, is_queued) in [("half", true), ("", true), ("half", false), ("", false)] {
        let mut world = World::with_open_valve().await;
        if is_queued {
            world.remote.publish("valve", payload);
        } else {
            // The bridge has stored this import, but not its cursor.
            let client = importing_client(NAME);
            let system = [(property::CLIENT, client.as_bytes())];
            let import = Outgoing {
                topic: "valve",
                qos: 1,
                retain: true,
                system: &system,
                properties: &[],
                payload: payload.as_bytes(),
            };
            world.topics.publish("", &import).await.unwrap();
            world.remote.retain("valve", payload);
        }
        let exports = world.reconnect(world.open_exports().await).await;
        world.publish("valve", "closed", true).await;
        drop(world.reconnect(exports).await);
        world.remote.retain("valve", "open");
        world.connect().await;
        world.assert_both_retain(&[("valve", "closed")]).await;
    }
}

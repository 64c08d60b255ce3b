//! Rules on MQTT topics.

use fleetline_devices::EventRow;
use fleetline_runtime::readers::Readers;
use fleetline_topics::partitioning::{PARTITIONS_SETTING, partition_of};
use fleetline_types::{Offset, PartitionId};
use serde_json::{Value, json};

use super::world::{World, pass};
use crate::service::Monitors;

fn world() -> World {
    let world = World::new(2, 1);
    world.hub.put(PARTITIONS_SETTING, "2");
    world
}

fn publish(world: &World, topic: &str, body: &Value) {
    let record = EventRow { device: topic.into(), body: body.to_string().into(), ..EventRow::default() };
    world.hub.store_records(partition_of(topic, 2), &[record]);
}

#[tokio::test(start_paused = true)]
async fn each_topic_gets_its_own_alarm_which_only_callers_of_the_whole_hub_see() {
    let world = world();
    world.hub.set(|settings| settings.policies.get_mut("north").unwrap().devices = vec!["*".to_owned()]);
    world.create("d", &json!({}));
    publish(&world, "tele/old/SENSOR", &json!({ "t": 95 }));
    pass(60).await;
    let rule = json!({ "topic": "tele/+/SENSOR", "when": "$body.t > 80", "for": "10s" });
    world
        .set_rules(json!({ "hot": rule, "named": { "when": "$topic[0] = 'other' AND $body.t > 80" } }))
        .await;
    world.send("d", &json!({ "t": 95 }));
    for (topic, t) in [("other/a", 95), ("tele/boiler/SENSOR", 95), ("tele/fridge/SENSOR", 4)] {
        publish(&world, topic, &json!({ "t": t }));
    }
    pass(5).await;
    world.lead(2);
    pass(15).await;
    assert_eq!(world.history(), ["mqtt/other/a named raised", "mqtt/tele/boiler/SENSOR hot raised"]);
    let listed = world.get("/hub/alarms?deviceId=mqtt/tele/boiler/SENSOR").await;
    assert_eq!((&listed["total"], &listed["alarms"][0]["topic"]), (&json!(1), &json!("tele/boiler/SENSOR")));
    assert_eq!(world.get("/hub/alarm-rules").await["rules"][0]["evaluated"], 2);
    let target = format!("/hub/alarms/{}/ack", listed["alarms"][0]["id"].as_str().unwrap());
    assert_eq!(world.request("north", "GET", "/hub/alarms", &Value::Null).await.1["total"], 0);
    assert_eq!(world.request("north", "POST", &target, &Value::Null).await.0, 404);
    assert_eq!(world.post(&target, &Value::Null).await.0, 200);
    assert_eq!(world.post("/hub/alarm-rules/test", &json!({ "rule": rule })).await.1["total"], 2);

    publish(&world, "tele/boiler/SENSOR", &json!({ "t": 20 }));
    pass(3).await;
    world.set_rules(json!({})).await;
    assert_eq!(
        world.history()[3..],
        ["mqtt/tele/boiler/SENSOR hot resolved", "mqtt/other/a named ruleRemoved"]
    );
}

#[tokio::test(start_paused = true)]
async fn a_silent_topic_gets_its_alarm_after_a_failover_and_a_sending_topic_none() {
    let world = world();
    world.set_rules(json!({ "r": { "topic": "tele/#", "silentFor": "2m", "grace": 0 } })).await;
    for minute in 0..20 {
        publish(&world, "tele/steady", &json!(1));
        if minute < 12 {
            publish(&world, "tele/dying", &json!(1));
        }
        pass(60).await;
        if minute % 4 == 3 {
            world.lead(2 - minute / 4 % 2);
        }
        assert!(minute >= 12 || world.history().is_empty(), "{minute}");
    }
    assert_eq!(world.history(), ["mqtt/tele/dying r raised"]);
    // A topic whose alarm was cleared is forgotten until it sends again.
    let id = world.events()[0].1["id"].as_str().unwrap().to_owned();
    pass(3).await;
    assert_eq!(world.post(&format!("/hub/alarms/{id}/clear"), &Value::Null).await.0, 200);
    pass(900).await;
    publish(&world, "tele/steady", &json!(1));
    pass(3).await;
    assert_eq!(
        world.history()[1..],
        ["mqtt/tele/dying r manual", "mqtt/tele/steady r raised", "mqtt/tele/steady r resolved"]
    );
}

#[tokio::test(start_paused = true)]
async fn a_restored_hub_continues_in_the_log_of_the_topics() {
    let world = world();
    world.set_rules(json!({ "r": { "topic": "#", "when": "$body.on" } })).await;
    for on in [true, false, true] {
        publish(&world, "lamp", &json!({ "on": on }));
    }
    pass(70).await;
    let mut world = world.restore();
    world.start(1);
    pass(10).await;
    publish(&world, "lamp", &json!({ "on": false }));
    pass(10).await;
    assert_eq!(
        world.history(),
        ["raised", "resolved", "raised", "resolved"].map(|what| format!("mqtt/lamp r {what}"))
    );
}

#[tokio::test(start_paused = true)]
async fn rules_hold_only_the_partitions_that_they_read() {
    let mut world = world();
    let topics = partition_of("a", 2);
    // This service has never run.
    let stored = async |world: &World, partition| {
        let readers = Monitors::new(world.hub.node(2)).of_partition(partition).await.unwrap();
        readers.into_iter().map(|reader| reader.stored).collect::<Vec<_>>()
    };
    world.kill(2);
    world.hub.start(2);
    assert_eq!(stored(&world, topics).await, []);
    world.set_rules(json!({ "hot": { "topic": "a", "when": "$body.t > 80" } })).await;
    publish(&world, "a", &json!({ "t": 1 }));
    pass(90).await;
    assert_eq!(stored(&world, topics).await, [Some(Offset(1))]);
    assert_eq!(stored(&world, PartitionId(0)).await, []);
    world.set_rules(json!({ "hot": { "when": "$body.t > 80" } })).await;
    assert_eq!(stored(&world, topics).await, []);
    assert_eq!(stored(&world, PartitionId(0)).await.len(), 1);
}

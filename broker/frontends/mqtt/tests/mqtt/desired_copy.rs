//! P37: a connected device that applies its patches has the hub's desired properties.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use fleetline_devices::{Condition, Configure, DeviceKey, ImportDevice, Op, PatchTwin, PutDevice, Wake};
use fleetline_mqtt::QoS;
use fleetline_twins::Section;
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use serde_json::{Value, json};

use crate::integration::client::Client;
use crate::integration::world::World;

#[derive(Clone, Debug)]
enum Step {
    Patch(Value),
    Replace(Value),
    Configure(Value),
    Import(Value),
    /// The device reads its twin, and continues with that copy.
    Read,
}

/// JSON Merge Patch (RFC 7396).
fn merge(target: &mut Value, patch: &Value) {
    let Some(members) = patch.as_object() else { return target.clone_from(patch) };
    if !target.is_object() {
        *target = json!({});
    }
    for (name, value) in members {
        if value.is_null() {
            target.as_object_mut().unwrap().remove(name);
        } else {
            merge(&mut target[name.as_str()], value);
        }
    }
}

fn desired(world: &World) -> Value {
    Value::Object(Section::decode_device_json(&world.view("a").twin.desired).unwrap())
}

/// Applies to `copy` all that the device receives.
async fn receive(client: &mut Client, copy: &mut Value) {
    while let Some(line) = client.now().await {
        let body: Value = serde_json::from_str(&line[line.find('{').expect(&line)..]).unwrap();
        if line.contains("/twin/res/") {
            copy.clone_from(&body["desired"]);
        } else {
            merge(copy, &body);
        }
    }
}

/// Connects a device that knows `first`. Its node is notified of each burst only after the burst.
async fn run(first: &Value, bursts: &[Vec<Step>]) {
    let world = World::new().await;
    world.desire("a", &first.to_string());
    let mut copy = desired(&world);
    let mut client = world.connect("a").await;
    let filters = ["$iothub/twin/PATCH/properties/desired/#", "$iothub/twin/res/#"];
    client.subscribe(1, &filters.map(|filter| (filter, QoS::AtMostOnce))).await;
    receive(&mut client, &mut copy).await;
    let key = DeviceKey::device("a");
    let text = |document: &Value| Bytes::from(document.to_string());
    for burst in bursts {
        world.hub.silent.store(true, Ordering::SeqCst);
        for step in burst {
            let op = match step {
                Step::Patch(document) | Step::Replace(document) => Op::PatchTwin(PatchTwin {
                    key: key.clone(),
                    desired: text(document),
                    replace: matches!(step, Step::Replace(_)),
                    condition: Condition::any(),
                    ..PatchTwin::default()
                }),
                Step::Configure(document) => Op::Configure(Configure {
                    key: key.clone(),
                    desired: text(document),
                    ..Configure::default()
                }),
                Step::Import(document) => {
                    let put = PutDevice {
                        key: key.clone(),
                        desired: text(document),
                        condition: Condition::any(),
                        ..PutDevice::default()
                    };
                    Op::ImportDevice(Box::new(ImportDevice {
                        put,
                        keeps_auth: true,
                        ..ImportDevice::default()
                    }))
                }
                Step::Read => {
                    client.publish("$iothub/twin/GET/?$rid=1", b"", 0).await;
                    receive(&mut client, &mut copy).await;
                    continue;
                }
            };
            world.hub.apply_to(&key, op);
        }
        world.hub.silent.store(false, Ordering::SeqCst);
        world.hub.wake_again("a", Wake::Desired);
        receive(&mut client, &mut copy).await;
        assert_eq!(copy, desired(&world));
    }
}

/// Documents with few names, so that changes often overlap.
fn document() -> impl Strategy<Value = Value> {
    fn object(member: impl Strategy<Value = Value>) -> impl Strategy<Value = Value> {
        btree_map("[a-e]", member, 0..4).prop_map(|members| Value::Object(members.into_iter().collect()))
    }
    let leaf =
        prop_oneof![Just(Value::Null), Just(json!([null, {"a": null}])), (0..9u8).prop_map(Value::from)];
    object(leaf.prop_recursive(3, 16, 3, |inner| object(inner).boxed()))
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => document().prop_map(Step::Patch),
        2 => document().prop_map(Step::Replace),
        1 => document().prop_map(Step::Configure),
        1 => document().prop_map(Step::Import),
        1 => Just(Step::Read),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn a_device_that_applies_its_patches_has_the_desired_properties(
        first in document(), bursts in vec(vec(step(), 0..20), 1..5)
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        runtime.unwrap().block_on(run(&first, &bursts));
    }
}

/// The leader keeps only one of these changes, and the names are too long for its reply to the login.
#[tokio::test(start_paused = true)]
async fn large_changes_of_a_twin_with_long_names() {
    let large = |name: &str| {
        Value::Object((0..20).map(|n| (format!("{}{n}", name.repeat(1000)), json!(n))).collect())
    };
    run(&large("a"), &[vec![Step::Replace(large("b")), Step::Replace(large("c"))]]).await;
}

#[tokio::test(start_paused = true)]
async fn a_property_that_the_device_has_only_read_is_removed() {
    let mut burst = vec![Step::Patch(json!({"brief": 1})), Step::Read];
    burst.extend((0..9).map(|n| Step::Replace(json!({"n": n}))));
    run(&json!({}), &[burst]).await;
}

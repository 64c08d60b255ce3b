//! Departures and arrivals: scripts, and random moves among other operations. One partition plays both hubs.

use std::collections::BTreeMap;

use fleetline_devices::*;
use fleetline_iothub::errors::ErrorCode;
use fleetline_twins::Section;
use fleetline_types::Feature;
use proptest::prelude::*;
use serde_json::Value;

use crate::integration::kit::*;
use crate::integration::steps::{Step, StepKind, all_commands, resolve, single, target_key, with_setup};

/// The data of an identity that must move.
#[derive(Clone, Debug, PartialEq)]
struct Data {
    disabled: bool,
    auth: AuthRow,
    /// The tags, the desired properties and the reported properties.
    parts: [Value; 3],
    messages: Vec<String>,
}

/// The data of a device and of its modules, by module ID.
fn data_of(hub: &Hub, device: &str) -> BTreeMap<String, Data> {
    let document = |section: &[u8]| Value::Object(Section::decode(section).unwrap().document);
    let rows = hub.query().devices(b"", 100).unwrap().rows;
    let data = |DeviceRow { key, spec, .. }: DeviceRow| {
        let twin = hub.query().twin(&key).unwrap().unwrap();
        let parts = [json(&twin.tags), document(&twin.desired), document(&twin.reported)];
        let messages = all_commands(hub, &key).into_iter().map(|row| row.message_id).collect();
        (key.module, Data { disabled: spec.disabled, auth: spec.auth, parts, messages })
    };
    rows.into_iter().filter(|row| row.key.device == device).map(data).collect()
}

fn hub_with(devices: &[&str]) -> Hub {
    let mut hub = Hub::for_fleet(devices);
    hub.state.set_level(Feature::DeviceMoves.level());
    hub
}

fn reserve(name: &str) -> Op {
    Op::PutDocument(PutDocument {
        name: name.to_owned(),
        condition: Condition::upsert(),
        ..PutDocument::default()
    })
}

fn ticket(hub: &Hub, name: &str) -> Ticket {
    let version = hub.query().document(name).unwrap().map_or(0, |row| row.version);
    Ticket { name: name.to_owned(), version }
}

fn packed(hub: &Hub) -> Option<Parcel> {
    let used = hub.query().document("out").unwrap().filter(|row| !row.value.is_empty())?;
    Some(Parcel::from_bytes(&used.value).unwrap())
}

fn departure(hub: &mut Hub, key: &DeviceKey) -> Parcel {
    hub.ok(reserve("out"));
    let ticket = ticket(hub, "out");
    hub.ok(Op::Depart(Depart { key: key.clone(), ticket, refuses_messages: false }));
    packed(hub).unwrap()
}

fn arrival(hub: &mut Hub, key: &DeviceKey, parcel: &Parcel) -> Op {
    hub.ok(reserve("in"));
    let ticket = ticket(hub, "in");
    Op::Arrive(Box::new(Arrive { key: key.clone(), ticket, parcel: parcel.clone() }))
}

fn arrive(hub: &mut Hub, key: &DeviceKey, parcel: &Parcel) {
    let op = arrival(hub, key, parcel);
    hub.ok(op);
}

/// Whether the ticket for arrivals is reserved and unused.
fn can_arrive(hub: &Hub) -> bool {
    hub.query().document("in").unwrap().is_some_and(|row| row.value.is_empty())
}

/// A step of a move, or any other step but a bulk.
pub(crate) fn move_step() -> impl Strategy<Value = Step> {
    (single(), 0..3u8)
        .prop_map(|(step, kind)| if kind == 0 { Step { action: StepKind::Move, ..step } } else { step })
}

/// The next step that the tickets allow. A parcel may arrive several times, and under any ID.
pub(crate) fn move_op(hub: &Hub, step: &Step) -> Op {
    let (key, old, new) = (target_key(step.target), ticket(hub, "out"), ticket(hub, "in"));
    match packed(hub) {
        _ if !can_arrive(hub) => reserve("in"),
        Some(parcel) if step.a >= 64 => Op::Arrive(Box::new(Arrive { key, ticket: new, parcel })),
        None if old.version != 0 => Op::Depart(Depart { key, ticket: old, refuses_messages: false }),
        _ => reserve("out"),
    }
}

/// The twins and the modules are exactly those of the parcel. Each identity of this hub keeps its messages and stays disabled.
fn check_arrival(
    moved: &BTreeMap<String, Data>,
    before: &BTreeMap<String, Data>,
    after: &BTreeMap<String, Data>,
) {
    assert!(after.keys().eq(moved.keys()), "{after:?} {moved:?}");
    for (module, moved) in moved {
        let now = &after[module];
        let Some(own) = before.get(module) else {
            assert_eq!((&now.parts, &now.messages), (&moved.parts, &moved.messages));
            assert!(!before.is_empty() || now == moved, "{now:?} {moved:?}");
            continue;
        };
        assert_eq!(now.messages, [own.messages.clone(), moved.messages.clone()].concat());
        assert!(now.disabled || !own.disabled);
        assert_eq!(now.parts, moved.parts);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn moves_match_the_model(steps in with_setup(move_step(), 100)) {
        let (mut hub, mut moved) = (hub_with(&[]), BTreeMap::<String, Data>::new());
        for step in &steps {
            let (op, key) = (resolve(&mut hub, step), target_key(step.target));
            let before = data_of(&hub, &key.device);
            let twin = |module: &String| hub.query().twin(&DeviceKey::module(&key.device, module)).unwrap().unwrap();
            let is_copy = before.keys().all(|module| moved.contains_key(module) && !twin(module).has_own_data());
            let is_accepted = hub.apply(op.clone()).error.is_none();
            let after = data_of(&hub, &key.device);
            match &op {
                Op::Depart(_) => {
                    assert_eq!(is_accepted, !key.is_module(), "{op:?}");
                    if is_accepted {
                        assert!(after.is_empty(), "{:?}", packed(&hub));
                        moved = before;
                    }
                }
                Op::Arrive(_) => {
                    assert_eq!(is_accepted, !key.is_module() && !moved.is_empty() && is_copy, "{op:?}");
                    if is_accepted {
                        check_arrival(&moved, &before, &after);
                    } else {
                        assert_eq!(after, before);
                    }
                }
                _ => continue,
            }
            assert!(hub.apply(op).error.is_some(), "a ticket works once");
        }
    }
}

/// The import of a line from an export.
fn import(key: DeviceKey, desired: &'static str) -> Op {
    let Op::PutDevice(device) = put(key, Condition::upsert()) else { unreachable!() };
    let put = PutDevice { desired: desired.into(), ..device };
    Op::ImportDevice(Box::new(ImportDevice { put, reported: "{}".into(), ..ImportDevice::default() }))
}

#[test]
fn an_arrival_replaces_a_copy_unless_the_copy_has_its_own_data() {
    let (device, module) = (DeviceKey::device("d"), DeviceKey::module("d", "m"));
    let mut old = hub_with(&["d"]);
    old.ok(put(module.clone(), Condition::absent()));
    old.ok(tags("d", r#"{"v":1}"#));
    let live = data_of(&old, "d");
    let parcel = departure(&mut old, &device);
    let configure = Configure { key: device.clone(), desired: r#"{"c":1}"#.into(), ..Configure::default() };
    for (change, refusal) in [
        (import(device.clone(), r#"{"deleted":2}"#), None),
        (Op::Configure(configure), None),
        (tags("d", r#"{"own":1}"#), Some("both hubs")),
        (report(&device, None, r#"{"own":1}"#), Some("both hubs")),
        (desired(&module, r#"{"deleted":null}"#, Condition::any()), Some("both hubs")),
        (import(DeviceKey::module("d", "deleted"), "{}"), Some("the module deleted")),
    ] {
        let mut new = hub_with(&[]);
        for key in [&device, &module] {
            new.ok(import(key.clone(), r#"{"deleted":1}"#));
        }
        new.ok(change.clone());
        let mut expected = data_of(&new, "d");
        let op = arrival(&mut new, &device, &parcel);
        if let Some(refusal) = refusal {
            assert!(new.refused(op, ErrorCode::ArgumentInvalid).contains(refusal), "{change:?}");
        } else {
            new.ok(op);
            expected.clone_from(&live);
        }
        assert_eq!(data_of(&new, "d"), expected, "{change:?}");
    }
}

#[test]
fn a_device_from_a_restored_hub_does_not_replace_the_device_that_has_arrived() {
    let (mut hub, device) = (hub_with(&["d"]), DeviceKey::device("d"));
    let parcel = departure(&mut hub, &device);
    arrive(&mut hub, &device, &parcel);
    let again = arrival(&mut hub, &device, &parcel);
    assert!(hub.refused(again, ErrorCode::ArgumentInvalid).contains("both hubs"));
}

#[test]
fn a_restore_disables_the_device_in_a_parcel_and_leaves_its_modules() {
    let (mut hub, device) = (hub_with(&["d"]), DeviceKey::device("d"));
    hub.ok(put(DeviceKey::module("d", "m"), Condition::absent()));
    let parcel = departure(&mut hub, &device).after_restore();
    assert_eq!(parcel.clone().after_restore(), parcel);
    arrive(&mut hub, &device, &parcel);
    assert_eq!(data_of(&hub, "d").values().map(|data| data.disabled).collect::<Vec<_>>(), [true, false]);
}

/// The identity in a hub that had `stored` when `moved` arrived.
fn after_arrival(stored: DeviceSpec, moved: DeviceSpec, token: &'static str) -> DeviceRow {
    let (key, mut old, mut new) = (DeviceKey::device("d"), hub_with(&[]), hub_with(&[]));
    // The device has the system modules of its copy.
    old.ok(put_spec(key.clone(), stored.clone(), Condition::absent()));
    old.ok(put_spec(key.clone(), moved, Condition::any()));
    old.ok(Op::SetUpdateToken(SetUpdateToken { key: key.clone(), hash: token.into() }));
    new.ok(put_spec(key.clone(), stored, Condition::absent()));
    new.ok(Op::SetUpdateToken(SetUpdateToken { key: key.clone(), hash: "own".into() }));
    arrive(&mut new, &key, &departure(&mut old, &key));
    new.device(&key)
}

fn child_of(gateway: &str) -> DeviceSpec {
    let scope = format!("ms-azure-iot-edge://{gateway}");
    DeviceSpec { device_scope: scope.clone(), parent_scopes: vec![scope], ..DeviceSpec::default() }
}

#[test]
fn a_copy_of_the_identity_does_not_undo_revocations() {
    let live = DeviceSpec { auth: auth("a2V5MQ==", "a2V5Mg=="), ..DeviceSpec::default() };
    for copy in [child_of("gateway-1"), DeviceSpec { edge: true, ..DeviceSpec::default() }] {
        let expected = DeviceSpec { update_token_hash: b"live".to_vec(), ..live.clone() };
        assert_eq!(after_arrival(copy, live.clone(), "live").spec, expected);
    }
    let row = after_arrival(child_of("gateway-1"), child_of("other-1"), "");
    assert_eq!(row.parents(), ["ms-azure-iot-edge://other-1"]);
    assert_eq!(row.spec.update_token_hash, b"own");
}

#[test]
fn a_hierarchy_that_was_prepared_in_the_new_hub_keeps_its_scopes() {
    let row = after_arrival(child_of("gateway-1"), child_of("gateway-2"), "");
    assert_eq!(row.scope(), "ms-azure-iot-edge://gateway-1");
    assert_eq!(row.parents(), [row.scope()]);

    let gateway =
        |scope: &str| DeviceSpec { edge: true, device_scope: scope.to_owned(), ..DeviceSpec::default() };
    let row = after_arrival(gateway("ms-azure-iot-edge://d-1"), gateway("ms-azure-iot-edge://d-2"), "");
    assert_eq!(row.scope(), "ms-azure-iot-edge://d-1");
}

#[test]
fn a_status_from_an_operator_is_never_taken_for_an_unfinished_move() {
    let key = DeviceKey::device("d");
    let with_arriving_device = || {
        let mut hub = hub_with(&[]);
        let spec =
            DeviceSpec { disabled: true, status_reason: ARRIVING_REASON.to_owned(), ..DeviceSpec::default() };
        hub.ok(put_spec(key.clone(), spec, Condition::absent()));
        hub
    };
    for (disabled, keeps_status, reason) in
        [(true, false, ""), (false, false, ""), (false, true, ARRIVING_REASON)]
    {
        let mut hub = with_arriving_device();
        hub.ok(Op::PutDevice(PutDevice {
            key: key.clone(),
            spec: DeviceSpec { disabled, ..DeviceSpec::default() },
            condition: Condition::any(),
            keeps_status,
            partial: Some(Box::new(PartialUpdate { keeps_status_reason: true, ..PartialUpdate::default() })),
            ..PutDevice::default()
        }));
        assert_eq!(hub.device(&key).spec.status_reason, reason);
    }

    let mut old = hub_with(&["d"]);
    old.ok(disable(key.clone(), true));
    let mut new = with_arriving_device();
    arrive(&mut new, &key, &departure(&mut old, &key));
    let spec = new.device(&key).spec;
    assert_eq!((spec.disabled, spec.status_reason.as_str()), (true, ""));
}

//! Indexes: what they contain, how they are built and deleted, and their stored keys.

use bytes::Bytes;
use fleetline_devices::*;
use fleetline_iothub::errors::ErrorCode;
use fleetline_state::{KeyKind, StateBatch, StateOp};
use fleetline_types::{Feature, LogId};
use serde_json::{Value, json};

use crate::integration::kit::*;

const FIRMWARE: &str = "properties.reported.fw";

fn reindex(hub: &mut Hub, twins: u32) -> u64 {
    hub.ok(Op::Reindex(Reindex { twins })).number
}

#[test]
fn tags_are_found_by_value() {
    let mut hub = Hub::for_fleet(&["a", "b", "c"]);
    hub.ok(tags("b", r#"{"site":"x","at":{"floor":1.0},"zero":-0.0,"on":true}"#));
    hub.ok(tags("a", r#"{"site":["x","y",["z"]],"at":{"floor":1},"zero":0,"on":"true"}"#));
    hub.ok(tags("c", r#"{"at":"x","atfloor":1}"#));
    let table = [
        ("tags.site", json!("x"), Some("a b")),
        ("tags.site", json!("y"), Some("a")),
        ("tags.site", json!("z"), Some("")),
        ("tags.at.floor", json!(1), Some("a b")),
        ("tags.at.floor", json!("1"), Some("")),
        ("tags.zero", json!(0), Some("a b")),
        ("tags.on", json!(true), Some("b")),
        ("tags.site", json!(null), None),
        ("tags.site", json!(["z"]), None),
        ("modelId", json!(""), None),
        ("status", json!("enabled"), None),
    ];
    for (path, value, expected) in table {
        assert_eq!(hub.lookup(path, &value).as_deref(), expected, "{path} = {value}");
    }
    hub.ok(tags("a", r#"{"site":"y"}"#));
    hub.ok(delete(DeviceKey::device("b"), Condition::any()));
    assert_eq!(hub.lookup("tags.site", &json!("x")).unwrap(), "");
}

#[test]
fn models_modules_and_parents_are_indexed() {
    let mut hub = Hub::for_fleet(&["a"]);
    let key = DeviceKey::device("a");
    let auth_version = hub.auth(&key);
    let open = OpenSession { key: key.clone(), auth_version, model_id: "m".into(), ..OpenSession::default() };
    hub.ok(Op::OpenSession(open));
    let below =
        |scope: &str| DeviceSpec { edge: true, parent_scopes: vec![scope.into()], ..DeviceSpec::default() };
    hub.ok(put_spec(key.clone(), below("first"), Condition::any()));
    hub.ok(put_spec(key.clone(), below("second"), Condition::any()));
    let asked =
        [("modelId", "m"), ("moduleId", "$edgeHub"), ("parentScopes", "first"), ("parentScopes", "second")];
    assert_eq!(
        asked.map(|(path, value)| hub.lookup(path, &json!(value)).unwrap()),
        ["a", "a/$edgeHub", "", "a"]
    );
    hub.ok(delete(key, Condition::any()));
    let left =
        hub.store.rows().into_iter().filter(|(row, _)| row.kind == KeyKind::Index && !row.key.is_empty());
    assert_eq!(left.count(), 0);
}

/// Twins change on both sides of the build's position.
#[test]
fn a_declared_index_is_used_only_once_it_is_complete() {
    let mut hub = Hub::for_fleet(&["a", "b", "c", "d"]);
    let firmware = |device: &str, version: u32| {
        report(&DeviceKey::device(device), None, &json!({ "fw": version }).to_string())
    };
    for device in ["a", "b", "c", "d"] {
        hub.ok(firmware(device, 1));
    }
    hub.ok(set_indexes(&[FIRMWARE, FIRMWARE]));
    assert_eq!(reindex(&mut hub, 2), 1);
    assert_eq!(hub.lookup(FIRMWARE, &json!(1)), None);
    hub.ok(firmware("a", 2));
    hub.ok(firmware("d", 2));
    let building = hub.query().indexes().unwrap();
    hub.ok(set_indexes(&[FIRMWARE]));
    assert_eq!(hub.query().indexes().unwrap(), building, "the same list doesn't restart the build");
    assert!(building.declares(&[index_path(FIRMWARE)]) && !building.declares(&[]));
    hub.state = load_at(&hub.store, Feature::Fleet.level());
    assert_eq!([reindex(&mut hub, 2), reindex(&mut hub, 2), reindex(&mut hub, 2)], [1, 0, 0]);
    assert_eq!([1, 2].map(|version| hub.lookup(FIRMWARE, &json!(version)).unwrap()), ["b c", "a d"]);

    // The new index takes the number of the deleted index, but not its rows.
    hub.ok(set_indexes(&["properties.desired.fw"]));
    assert_eq!((hub.lookup(FIRMWARE, &json!(1)), hub.query().indexes().unwrap().removals), (None, 1));
    assert_eq!(hub.query().indexed(&[16], b"", 9).unwrap(), Vec::<Bytes>::new());
}

#[test]
fn twins_from_before_level_3_are_indexed_by_a_build() {
    let mut hub = Hub::with(&["a", "b", "c"]);
    hub.ok(put(DeviceKey::module("a", "m"), Condition::absent()));
    for device in ["a", "c"] {
        hub.ok(tags(device, r#"{"site":"x"}"#));
    }
    assert!(hub.store.rows().iter().all(|(row, _)| row.kind < KeyKind::Index));
    let text = hub.refused(Op::Reindex(Reindex::default()), ErrorCode::ArgumentInvalid);
    assert!(text.contains("`fleetline cluster upgrade finish`"), "{text}");
    hub.state.set_level(Feature::Fleet.level());
    assert_eq!((reindex(&mut hub, 3), hub.lookup("tags.site", &json!("x"))), (1, None));
    assert_eq!(reindex(&mut hub, 3), 0);
    assert_eq!(hub.lookup("tags.site", &json!("x")).unwrap(), "a c");
    assert_eq!(hub.lookup("moduleId", &json!("m")).unwrap(), "a/m");
}

#[test]
fn a_change_of_other_paths_writes_no_index_rows() {
    let mut hub = Hub::for_fleet(&["a"]);
    let key = DeviceKey::device("a");
    hub.ok(set_indexes(&[FIRMWARE]));
    hub.ok(tags("a", r#"{"site":"x"}"#));
    hub.ok(report(&key, None, r#"{"fw":1}"#));
    let mut index_writes = |patch| {
        let mut out = StateBatch::default();
        hub.state.apply(LogId::new(1, 99), &DeviceCommand::new(report(&key, None, patch)), &mut out).unwrap();
        let is_index = |op: &&StateOp| matches!(op, StateOp::Put(row, _) | StateOp::Delete(row) if row.kind == KeyKind::Index);
        out.ops.iter().filter(is_index).count()
    };
    assert_eq!([index_writes(r#"{"temperature":20}"#), index_writes(r#"{"fw":2}"#)], [0, 2]);
}

#[test]
fn only_properties_can_be_declared() {
    let mut hub = Hub::for_fleet(&[]);
    for path in [
        "tags.site",
        "properties.desired",
        "properties.other.x",
        "properties.desired.$version",
        "properties.desired.",
    ] {
        let text = hub.refused(set_indexes(&[path]), ErrorCode::ArgumentInvalid);
        assert!(text.contains(path), "{text}");
    }
    let paths: Vec<_> = (0..=INDEXES_MAX).map(|n| index_path(&format!("properties.desired.p{n}"))).collect();
    hub.ok(Op::SetIndexes(SetIndexes { paths: paths[1..].to_vec() }));
    hub.refused(Op::SetIndexes(SetIndexes { paths }), ErrorCode::MessageTooLarge);
}

/// The keys are stored, so they must never change. The expected hashes come from another implementation of FNV-1a.
#[test]
fn keys_are_pinned() {
    let mut hub = Hub::for_fleet(&[]);
    hub.ok(set_indexes(&[FIRMWARE]));
    reindex(&mut hub, 0);
    let indexes = hub.query().indexes().unwrap();
    let table: [(&str, Value, &str); 7] = [
        ("tags.site", json!("b"), "007b6de47c989b9fee"),
        ("tags.a.b", json!(1), "00863f9fdd762c183b"),
        ("tags.on", json!(true), "003a579438628ad1ec"),
        ("modelId", json!("m"), "0150168baac00f8b94"),
        ("moduleId", json!("m"), "02556eecea253eb56d"),
        ("parentScopes", json!("s"), "0343fab288ab2761db"),
        (FIRMWARE, json!(2.5), "108d49e826220c2025"),
    ];
    for (path, value, expected) in table {
        assert_eq!(hex(&indexes.prefix(&index_path(path).segments, &value).unwrap()), expected, "{path}");
    }
    assert_eq!(hex(&assignment_prefix(258, 3)), "04000000000000010203");
}

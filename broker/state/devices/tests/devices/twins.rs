//! Twins: versions and compare-and-set (P9), and the changes that subscribers receive.

use bytes::Bytes;
use fleetline_devices::*;
use fleetline_iothub::errors::ErrorCode;
use fleetline_twins::Section;
use serde_json::{Value, json};

use crate::integration::kit::*;

fn d() -> DeviceKey {
    DeviceKey::device("d")
}

fn patch(tags: &str, desired: &str, replace: bool) -> Op {
    let text = |text: &str| Bytes::copy_from_slice(text.as_bytes());
    let condition = Condition::any();
    Op::PatchTwin(PatchTwin { key: d(), tags: text(tags), desired: text(desired), replace, condition })
}

fn twin(hub: &Hub) -> TwinRow {
    hub.query().twin(&d()).unwrap().unwrap()
}

fn document(section: &[u8]) -> (u64, Value) {
    let section = Section::decode(section).unwrap();
    (section.version, Value::Object(section.document))
}

/// A change of tags or desired properties increments the twin's version. A change of desired properties also increments
/// their own version. Null deletes a property, and a replacement replaces only the given parts.
#[test]
fn changes_increment_the_twin_versions() {
    let mut hub = Hub::with(&["d"]);
    let table = [
        (r#"{"t":1}"#, "", false, json!({"t": 1}), (1, json!({}))),
        ("", r#"{"a":{"b":1,"c":2}}"#, false, json!({"t": 1}), (2, json!({"a": {"b": 1, "c": 2}}))),
        (r#"{"u":2}"#, r#"{"a":{"b":null}}"#, false, json!({"t": 1, "u": 2}), (3, json!({"a": {"c": 2}}))),
        ("", r#"{"a":{"c":2}}"#, false, json!({"t": 1, "u": 2}), (4, json!({"a": {"c": 2}}))),
        (r#"{"v":3}"#, "", true, json!({"v": 3}), (4, json!({"a": {"c": 2}}))),
        ("", r#"{"n":1}"#, true, json!({"v": 3}), (5, json!({"n": 1}))),
    ];
    for (version, (tags, desired, replace, tags_after, desired_after)) in (2..).zip(table) {
        let row = hub.ok(patch(tags, desired, replace)).twin.unwrap();
        assert_eq!(row, twin(&hub));
        assert_eq!(
            (row.version, json(&row.tags), document(&row.desired)),
            (version, tags_after, desired_after)
        );
    }
}

/// If-Match is a compare-and-set on the twin's version. A refusal reports the current version.
#[test]
fn if_match_compares_the_twin_version() {
    let mut hub = Hub::with(&["d"]);
    hub.refused(desired(&DeviceKey::device("x"), "{}", Condition::any()), ErrorCode::DeviceNotFound);
    for wrong in [0, 2] {
        let text = hub.refused(desired(&d(), "{}", Condition::tag(wrong)), ErrorCode::PreconditionFailed);
        assert_eq!(text, format!("etag of the twin is 1, the request expects {wrong}"));
    }
    hub.ok(desired(&d(), "{}", Condition::tag(1)));
    hub.refused(desired(&d(), "{}", Condition::tag(1)), ErrorCode::PreconditionFailed);
    hub.refused(desired(&d(), "{}", Condition::absent()), ErrorCode::ArgumentInvalid);
    // The identity's etag is another one.
    hub.ok(put(d(), Condition::any()));
    hub.ok(desired(&d(), "{}", Condition::tag(2)));
    assert_eq!(twin(&hub).version, 3);
}

/// Invalid documents are refused, and change nothing.
#[test]
fn invalid_documents_are_refused() {
    let mut hub = Hub::with(&["d"]);
    let epoch = hub.open(&d(), place(1, 1)).session.epoch;
    let deep = format!("{}1{}", r#"{"a":"#.repeat(12), "}".repeat(12));
    let large = format!(r#"{{"a":"{}"}}"#, "x".repeat(4097));
    for wrong in [
        "1",
        "[]",
        "{",
        r#"{"a":1e400}"#,
        r#"{"a b":1}"#,
        r#"{"$a":1}"#,
        r#"{"a":4503599627370496}"#,
        &deep,
        &large,
    ] {
        for op in [
            patch(wrong, "", false),
            patch("", wrong, false),
            patch("", wrong, true),
            reported(&d(), epoch, wrong, 0),
        ] {
            let reply = hub.apply(op.clone());
            assert!(reply.error.is_some(), "{op:?}");
        }
    }
    // If one part is invalid, the whole change is refused.
    let reply = hub.apply(patch(r#"{"t":1}"#, "[]", false));
    assert!(reply.error.is_some() && json(&twin(&hub).tags) == json!({}));
    let part = |n: usize| format!(r#"{{"k{n}":"{}"}}"#, "x".repeat(4000));
    for n in 0..8 {
        hub.ok(patch("", &part(n), false));
    }
    let reply = hub.apply(patch("", &part(8), false));
    assert!(reply.error.unwrap().text.contains("32768"));
    assert_eq!(twin(&hub).version, 9);
}

/// A device's change increments the version of the reported properties, and can have a condition on that version.
#[test]
fn reported_properties_have_their_own_version() {
    let mut hub = Hub::with(&["d"]);
    let epoch = hub.open(&d(), place(1, 1)).session.epoch;
    assert_eq!(hub.ok(reported(&d(), epoch, r#"{"t":20}"#, 0)).number, 2);
    assert_eq!(hub.ok(reported(&d(), epoch, r#"{"t":21}"#, 2)).number, 3);
    hub.refused(reported(&d(), epoch, r#"{"t":22}"#, 2), ErrorCode::PreconditionFailed);
    assert_eq!(document(&twin(&hub).reported), (3, json!({"t": 21})));
    assert_eq!(twin(&hub).version, 1, "counts changes of tags and desired");
    hub.ok(close(&d(), epoch, true));
    hub.refused(reported(&d(), epoch, "{}", 0), ErrorCode::DeviceConnectionClosedRemotely);
}

/// Each event has a version of its own, and a report doesn't invalidate the ETag that a service has read.
#[test]
fn reports_raise_the_version_but_not_the_etag_from_level_4() {
    for (level, versions) in [(3, [1, 1, 2, 3]), (4, [2, 3, 4, 5])] {
        let mut hub = Hub::with(&["d"]);
        hub.state.set_level(level);
        let epoch = hub.open(&d(), place(1, 1)).session.epoch;
        hub.events();
        hub.ok(reported(&d(), epoch, r#"{"t":20}"#, 0));
        hub.ok(report(&d(), None, r#"{"t":21}"#));
        hub.ok(desired(&d(), "{}", Condition::tag(1)));
        hub.ok(patch("", "{}", true));
        let found: Vec<Value> =
            hub.events().iter().map(|event| json(&event.body)["version"].clone()).collect();
        assert_eq!(found, versions.map(|version: u64| json!(version)));
        let view = DeviceView { twin: twin(&hub), ..DeviceView::default() };
        let shown = fleetline_devices::json::twin(&view).unwrap();
        assert_eq!((&shown["version"], &shown["etag"]), (&found[3], &json!("AAAAAAAAAAM=")));
    }
    let stored = prost::Message::encode_to_vec(&TwinRow { reports: 5, ..TwinRow::default() });
    assert_eq!(hex(&stored), "4005");
}

/// The last eight changes are kept with their resulting versions, and without the fields that only the hub sets. Large
/// changes evict older changes sooner. A subscriber at version v gets v+1, v+2 and so on without a gap, or gets no
/// changes.
#[test]
fn recent_desired_changes_are_kept() {
    let mut hub = Hub::with(&["d"]);
    hub.ok(patch("", r#"{"a":0,"$version":77,"$metadata":{"$lastUpdated":"x"}}"#, false));
    assert_eq!(twin(&hub).recent[0].patch, r#"{"a":0}"#);
    for n in 0..20 {
        hub.ok(patch(&format!(r#"{{"t":{n}}}"#), "", false));
        hub.ok(patch("", &format!(r#"{{"a":{n}}}"#), n % 3 == 0));
        let row = twin(&hub);
        let (current, _) = document(&row.desired);
        let versions: Vec<u64> = row.recent.iter().map(|change| change.version).collect();
        let kept = (n + 2).min(8) as u64;
        assert_eq!(versions, (current + 1 - kept..=current).collect::<Vec<_>>());
        assert_eq!(json(&row.recent.last().unwrap().patch), json!({ "a": n }));
    }
    for n in 0..3 {
        let large: String = (0..7).map(|k| format!(r#""k{k}":"{n}{}","#, "x".repeat(1900))).collect();
        hub.ok(patch("", &format!("{{{}\"z\":1}}", large), true));
    }
    assert_eq!(twin(&hub).recent.len(), 2, "of 13 KiB each");
}

/// Replicas of release 0.3.0 store the new document alone.
#[test]
fn a_replacement_has_its_removals_from_level_4() {
    let new = json!({"a": 1, "c": {"d": 3}, "f": 4});
    for (level, expected) in
        [(3, new.clone()), (4, json!({"a": 1, "b": null, "c": {"d": 3, "e": null}, "f": 4}))]
    {
        let mut hub = Hub::with(&["d"]);
        hub.state.set_level(level);
        hub.ok(patch("", r#"{"a":1,"b":2,"c":{"d":1,"e":{"x":2}},"f":{"g":1}}"#, false));
        hub.ok(patch("", &new.to_string(), true));
        assert_eq!(json(&twin(&hub).recent[1].patch), expected);
        assert_eq!(document(&twin(&hub).desired), (3, new.clone()));
    }
}

/// A connected device is notified of desired properties, but not of tags or reported properties. A disconnected device
/// is not notified.
#[test]
fn only_desired_changes_notify_the_session() {
    let mut hub = Hub::with(&["d"]);
    let woken = |hub: &Hub| {
        hub.effects.iter().any(|effect| matches!(effect, Effect::Wake { wake: Wake::Desired, .. }))
    };
    hub.ok(patch("", r#"{"a":1}"#, false));
    assert!(!woken(&hub));
    let epoch = hub.open(&d(), place(4, 5)).session.epoch;
    hub.ok(patch("", r#"{"a":1}"#, false));
    let wake = Effect::Wake { place: place(4, 5), key: d(), epoch, wake: Wake::Desired };
    assert!(hub.effects.contains(&wake));
    hub.ok(patch(r#"{"t":1}"#, "", false));
    assert!(!woken(&hub));
    hub.ok(reported(&d(), epoch, "{}", 0));
    assert!(!woken(&hub));
    hub.ok(close(&d(), epoch, true));
    hub.ok(patch("", r#"{"a":1}"#, false));
    assert!(!woken(&hub));
}

/// An event has the changed parts with their `$metadata` and `$version`. After a replacement, it has the whole twin.
#[test]
fn twin_events_contain_the_changed_parts() {
    let mut hub = Hub::with(&["d"]);
    hub.ok(patch(r#"{"keep":1}"#, r#"{"keep":{"x":1,"y":2}}"#, false));
    let epoch = hub.open(&d(), place(1, 1)).session.epoch;
    hub.events();
    hub.ok(patch(r#"{"t":1}"#, r#"{"keep":{"x":null,"y":3}}"#, false));
    hub.ok(reported(&d(), epoch, r#"{"r":1}"#, 0));
    hub.ok(patch("", r#"{"n":1}"#, true));
    let events = hub.events();
    let names: Vec<_> = events.iter().map(event_name).collect();
    assert_eq!(names, ["updateTwin d", "updateTwin d", "replaceTwin d"]);
    let updated = "$lastUpdated";
    let time = "2023-11-14T22:13:20.0000000Z";
    let stamp = |more: Value| {
        let mut stamp = json!({ updated: time, "$lastUpdatedVersion": 3 });
        stamp.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        stamp
    };
    let metadata = stamp(json!({ "keep": stamp(json!({ "y": stamp(json!({})) })) }));
    let desired = json!({ "keep": { "x": null, "y": 3 }, "$version": 3, "$metadata": metadata });
    assert_eq!(
        json(&events[0].body),
        json!({ "version": 3, "tags": { "t": 1 }, "properties": { "desired": desired } })
    );
    let body = json(&events[1].body);
    assert_eq!(body["properties"]["reported"]["$version"], 2);
    assert_eq!(body["properties"]["reported"]["$metadata"]["r"][updated], time);
    let body = json(&events[2].body);
    assert_eq!((&body["deviceId"], &body["version"]), (&json!("d"), &json!(4)));
    assert_eq!(body["tags"], json!({"keep": 1, "t": 1}));
    assert_eq!(
        (&body["properties"]["desired"]["n"], &body["properties"]["reported"]["r"]),
        (&json!(1), &json!(1))
    );
}

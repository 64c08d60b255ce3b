//! The identity registry: compare-and-set by ETag (P10), and the state that is created and deleted with an identity.

use bytes::Bytes;
use fleetline_devices::*;
use fleetline_iothub::errors::ErrorCode;
use fleetline_types::Feature;
use serde_json::json;

use crate::integration::kit::*;

fn d() -> DeviceKey {
    DeviceKey::device("d")
}

fn m() -> DeviceKey {
    DeviceKey::module("d", "m")
}

fn spec(edge: bool) -> DeviceSpec {
    DeviceSpec { edge, ..DeviceSpec::default() }
}

/// Covers every condition, for an existing and a missing identity.
#[test]
fn a_put_checks_its_condition() {
    use ErrorCode as E;
    let table = [
        (Condition::absent(), Ok(1), Err((E::DeviceAlreadyExists, E::ModuleAlreadyExistsOnDevice))),
        (Condition::any(), Err((E::DeviceNotFound, E::ModuleNotFound)), Ok(3)),
        (Condition::tag(2), Err((E::DeviceNotFound, E::ModuleNotFound)), Ok(3)),
        (
            Condition::tag(1),
            Err((E::DeviceNotFound, E::ModuleNotFound)),
            Err((E::PreconditionFailed, E::PreconditionFailed)),
        ),
        (
            Condition::tag(3),
            Err((E::DeviceNotFound, E::ModuleNotFound)),
            Err((E::PreconditionFailed, E::PreconditionFailed)),
        ),
        (Condition::upsert(), Ok(1), Ok(3)),
        (
            Condition { kind: 9, tag: 2 },
            Err((E::DeviceNotFound, E::ModuleNotFound)),
            Err((E::ArgumentInvalid, E::ArgumentInvalid)),
        ),
    ];
    for (condition, when_absent, when_there) in table {
        for key in [d(), m()] {
            for (there, expected) in [(false, when_absent), (true, when_there)] {
                let mut hub = if key.is_module() { Hub::with(&["d"]) } else { Hub::new() };
                if there {
                    hub.ok(put(key.clone(), Condition::absent()));
                    hub.ok(put(key.clone(), Condition::any()));
                }
                match expected {
                    Ok(etag) => {
                        let reply = hub.ok(put(key.clone(), condition.clone()));
                        assert_eq!((reply.device.unwrap().etag, reply.created), (etag, !there));
                    }
                    Err((device, module)) => {
                        hub.refused(
                            put(key.clone(), condition.clone()),
                            if key.is_module() { module } else { device },
                        );
                    }
                }
            }
        }
    }
}

/// A deletion is a compare-and-set too. It removes the device's modules, but not a device whose ID has the same prefix.
#[test]
fn a_deletion_removes_all_rows_of_the_identity() {
    let mut hub = Hub::with(&["d", "dd"]);
    hub.refused(delete(DeviceKey::device("x"), Condition::any()), ErrorCode::DeviceNotFound);
    hub.refused(delete(d(), Condition::tag(2)), ErrorCode::PreconditionFailed);
    hub.refused(delete(m(), Condition::any()), ErrorCode::ModuleNotFound);
    hub.ok(put(m(), Condition::absent()));
    for key in [d(), m(), DeviceKey::device("dd")] {
        hub.open(&key, place(1, 1));
        hub.ok(send(&key, command("kept")));
        hub.ok(send(&key, command("ended")));
        hub.ok(lock(&key, hub.auth(&key), "t"));
        hub.ok(settle(&key, hub.auth(&key), "t", Settle::Complete));
        let upload = UploadRow { correlation_id: "u".into(), expires_ms: u64::MAX, ..UploadRow::default() };
        let auth_version = hub.auth(&key);
        hub.ok(Op::BeginUpload(BeginUpload { key: key.clone(), auth_version, upload }));
    }
    assert_eq!(hub.state.head().feedback, 3);
    hub.events();
    hub.ok(delete(d(), Condition::tag(1)));
    assert_eq!(
        hub.event_names(),
        ["deviceDisconnected d", "deviceDisconnected d/m", "deleteDeviceIdentity d"]
    );
    let left = hub.store.rows();
    let of_d = left.iter().filter(|(row, _)| row.key.as_ref() == b"d" || row.key.starts_with(b"d\0"));
    let kinds: Vec<_> = of_d.map(|(row, _)| row.kind).collect();
    // The fence stays, because the device's earlier writes may still be in flight.
    assert_eq!(kinds, [fleetline_state::KeyKind::Fence]);
    assert_eq!((hub.state.head().feedback, hub.state.head().devices, hub.state.head().connected), (1, 1, 1));
    assert_eq!(hub.query().command_count(&DeviceKey::device("dd")).unwrap(), 1);
    // A later identity with the same ID inherits nothing, and has another generation.
    hub.ok(put(d(), Condition::absent()));
    assert_eq!(hub.query().session(&d()).unwrap(), None);
    assert_eq!(hub.query().command_count(&d()).unwrap(), 0);
    assert_eq!(hub.query().modules("d").unwrap(), []);
}

/// Two identities with the same ID never share a generation, even if the clock doesn't advance.
#[test]
fn generations_differ() {
    let mut hub = Hub::with(&["d"]);
    let first = hub.device(&d()).generation;
    hub.ok(delete(d(), Condition::any()));
    // The old form took the entry's number modulo 625.
    hub.index = 625;
    hub.ok(put(d(), Condition::absent()));
    assert_ne!(hub.device(&d()).generation, first);
}

/// `$edgeAgent` and `$edgeHub` are created when a device becomes an Edge device, and are deleted with it. They can't be
/// created or deleted separately.
#[test]
fn edge_devices_get_system_modules() {
    let agent = DeviceKey::module("d", "$edgeAgent");
    let names = |hub: &Hub| -> Vec<_> {
        hub.query().modules("d").unwrap().into_iter().map(|row| row.key.module).collect()
    };
    let mut hub = Hub::with(&["plain"]);
    hub.refused(
        put(DeviceKey::module("plain", "$edgeHub"), Condition::upsert()),
        ErrorCode::SystemModuleModifyUnauthorizedAccess,
    );
    hub.ok(put_spec(d(), spec(true), Condition::absent()));
    assert_eq!(names(&hub), ["$edgeAgent", "$edgeHub"]);
    assert_eq!(hub.query().twin(&agent).unwrap().unwrap().version, 1);
    assert_eq!(hub.device(&agent).spec.auth.kind, AuthKind::None as i32);
    hub.refused(delete(agent.clone(), Condition::any()), ErrorCode::SystemModuleModifyUnauthorizedAccess);
    // The device's own software gives them keys.
    let keys = DeviceSpec { auth: auth("a2V5", "a2V5Mg=="), ..DeviceSpec::default() };
    hub.ok(put_spec(agent, keys, Condition::any()));
    hub.ok(delete(d(), Condition::any()));
    assert_eq!(names(&hub), [""; 0]);

    hub.ok(put(d(), Condition::absent()));
    assert_eq!(names(&hub), [""; 0]);
    hub.ok(put_spec(d(), spec(true), Condition::any()));
    assert_eq!(names(&hub), ["$edgeAgent", "$edgeHub"]);
}

/// A device can have 50 modules. At the limit, an existing module can still be updated, and a deletion makes room.
#[test]
fn modules_are_bounded() {
    let mut hub = Hub::new();
    let module = |n: usize| DeviceKey::module("d", format!("m{n}"));
    hub.refused(put(module(0), Condition::absent()), ErrorCode::DeviceNotFound);
    hub.ok(put(d(), Condition::absent()));
    for n in 0..fleetline_devices::level_limits::MODULES_MAX {
        hub.ok(put(module(n), Condition::absent()));
    }
    hub.refused(put(module(99), Condition::upsert()), ErrorCode::IotHubQuotaExceeded);
    hub.ok(put(module(7), Condition::upsert()));
    hub.ok(delete(module(7), Condition::any()));
    hub.ok(put(module(99), Condition::upsert()));
    assert_eq!(hub.query().modules("d").unwrap().len(), 50);
}

/// An ID is refused if it is empty, too long, or contains a zero byte, which would make it look like a module.
#[test]
fn ids_are_checked() {
    let mut hub = Hub::with(&["d"]);
    let long = "x".repeat(129);
    for id in ["", "a\0b", "a/b", &long] {
        hub.refused(put(DeviceKey::device(id), Condition::absent()), ErrorCode::ArgumentInvalid);
    }
    for id in ["a\0b", "a b", "$x/", &long] {
        hub.refused(put(DeviceKey::module("d", id), Condition::absent()), ErrorCode::ArgumentInvalid);
    }
    hub.ok(put(DeviceKey::device("x".repeat(128)), Condition::absent()));
}

/// Empty keys keep the stored keys. Without stored keys, the generated keys are used. Other authentication types store
/// no keys.
#[test]
fn keys_are_kept_or_generated() {
    let mut hub = Hub::with(&["d"]);
    let keys = |hub: &Hub| {
        let auth = hub.device(&d()).spec.auth;
        (auth.primary_key, auth.secondary_key)
    };
    let with = |auth: AuthRow| put_spec(d(), DeviceSpec { auth, ..DeviceSpec::default() }, Condition::any());
    assert_eq!(keys(&hub), ("ZHJhd24=".to_owned(), "ZHJhd24y".to_owned()));
    hub.ok(with(auth("YQ==", "")));
    assert_eq!(keys(&hub), ("YQ==".to_owned(), "ZHJhd24y".to_owned()));
    let before = hub.device(&d()).auth_version;
    hub.ok(with(auth("", "")));
    assert_eq!(keys(&hub), ("YQ==".to_owned(), "ZHJhd24y".to_owned()));
    assert_eq!(hub.device(&d()).auth_version, before, "the credentials are unchanged");
    let thumbprint = AuthRow {
        kind: AuthKind::SelfSigned as i32,
        primary_thumbprint: "AB".into(),
        ..auth("YQ==", "YQ==")
    };
    hub.ok(with(thumbprint));
    assert_eq!(keys(&hub), (String::new(), String::new()));
    assert_eq!(hub.device(&d()).spec.auth.primary_thumbprint, "AB");
    hub.ok(with(AuthRow { primary_thumbprint: "AB".into(), ..auth("", "") }));
    assert_eq!(keys(&hub), ("ZHJhd24=".to_owned(), "ZHJhd24y".to_owned()));
    assert_eq!(hub.device(&d()).spec.auth.primary_thumbprint, "");
    hub.refused(with(AuthRow { kind: 77, ..AuthRow::default() }), ErrorCode::ArgumentInvalid);
}

/// A creation can set tags and desired properties, and fails if they are invalid. An update of an identity doesn't
/// change its twin.
#[test]
fn a_new_identity_gets_its_initial_twin() {
    let mut hub = Hub::new();
    let with = |tags: &str, desired: &str, condition| {
        let text = |text: &str| Bytes::copy_from_slice(text.as_bytes());
        let key = d();
        let spec = DeviceSpec::default();
        Op::PutDevice(PutDevice {
            key,
            spec,
            condition,
            tags: text(tags),
            desired: text(desired),
            ..PutDevice::default()
        })
    };
    hub.refused(with("[]", "", Condition::absent()), ErrorCode::IotHubFormatError);
    hub.refused(with("", r#"{"a.b":1}"#, Condition::absent()), ErrorCode::ArgumentInvalid);
    assert_eq!(hub.query().twin(&d()).unwrap(), None);
    hub.ok(with(r#"{"floor":2}"#, r#"{"rate":5}"#, Condition::absent()));
    let twin = hub.query().twin(&d()).unwrap().unwrap();
    assert_eq!((json(&twin.tags), twin.version), (json!({"floor": 2}), 1));
    let desired = fleetline_twins::Section::decode(&twin.desired).unwrap();
    assert_eq!(desired.document["rate"], 5);
    hub.ok(with(r#"{"floor":3}"#, "", Condition::any()));
    assert_eq!(hub.query().twin(&d()).unwrap().unwrap(), twin);
}

#[test]
fn lifecycle_events_have_the_status_from_its_feature_level_on() {
    let mut hub = Hub::with(&["d"]);
    hub.state.set_level(Feature::LifecycleStatus.level());
    hub.ok(delete(d(), Condition::any()));
    hub.ok(put(d(), Condition::absent()));
    let statuses: Vec<_> = hub.events().iter().map(|event| json(&event.body)["status"].clone()).collect();
    assert_eq!(statuses, [json!(null), json!("enabled"), json!("enabled")]);
}

/// Modules have the operations of devices with a module id; the body is the twin.
#[test]
fn creations_and_deletions_emit_lifecycle_events() {
    let mut hub = Hub::with(&["d"]);
    hub.ok(put(m(), Condition::absent()));
    hub.ok(put(m(), Condition::any()));
    hub.ok(delete(m(), Condition::any()));
    let events = hub.events();
    let names: Vec<_> = events.iter().map(event_name).collect();
    assert_eq!(names, ["createDeviceIdentity d", "createDeviceIdentity d/m", "deleteDeviceIdentity d/m"]);
    for event in &events {
        assert_eq!(property(event, "iothub-message-schema"), Some("deviceLifecycleNotification"));
        assert_eq!(property(event, "operationTimestamp"), Some("2023-11-14T22:13:20.0000000Z"));
        assert_eq!((event.time_ms, event.endpoints), (START, endpoints::EVENTS));
        let body = json(&event.body);
        assert_eq!(
            (&body["deviceId"], &body["version"], &body["etag"]),
            (&json!("d"), &json!(1), &json!("AAAAAAAAAAE="))
        );
        assert_eq!(body["properties"]["reported"]["$version"], 1);
    }
    assert_eq!(json(&events[0].body).get("moduleId"), None);
    assert_eq!(json(&events[2].body)["moduleId"], "m");
}

/// A put that repeats the status doesn't count as a status change.
#[test]
fn only_a_status_change_is_recorded_and_counted() {
    let mut hub = Hub::with(&["d", "e"]);
    hub.now += 5;
    hub.ok(put(d(), Condition::any()));
    assert_eq!(hub.device(&d()).status_changed_ms, 0);
    hub.ok(disable(d(), true));
    hub.now += 5;
    hub.ok(disable(d(), true));
    assert_eq!((hub.device(&d()).status_changed_ms, hub.state.head().disabled), (START + 5, 1));
    hub.ok(disable(d(), false));
    assert_eq!((hub.device(&d()).status_changed_ms, hub.state.head().disabled), (START + 10, 0));
    hub.ok(put_spec(
        DeviceKey::device("f"),
        DeviceSpec { disabled: true, ..spec(false) },
        Condition::absent(),
    ));
    hub.ok(delete(DeviceKey::device("f"), Condition::any()));
    assert_eq!((hub.state.head().devices, hub.state.head().disabled), (2, 0));
}

/// A failed change doesn't block the other changes. Each change has its own number, so no two sessions share an epoch.
#[test]
fn each_change_of_a_bulk_has_its_own_reply() {
    let mut hub = Hub::new();
    let keys = [d(), DeviceKey::device("e")];
    let item = |op| BulkItem { op: Some(op) };
    let ops = vec![
        item(put(d(), Condition::absent())),
        item(put(d(), Condition::absent())),
        item(put(keys[1].clone(), Condition::absent())),
    ];
    let reply = hub.ok(Op::Bulk(Bulk { ops }));
    let accepted: Vec<bool> = reply.replies.iter().map(|reply| reply.error.is_none()).collect();
    assert_eq!(accepted, [true, false, true]);
    let ops = keys.iter().map(|key| item(open(key, hub.auth(key), place(1, 1)))).collect();
    let reply = hub.ok(Op::Bulk(Bulk { ops }));
    let epochs: Vec<u64> =
        reply.replies.iter().map(|reply| reply.opened.as_ref().unwrap().session.epoch).collect();
    assert_eq!(epochs, [2 << 8, (2 << 8) + 1]);
    let nested = Op::Bulk(Bulk { ops: vec![item(Op::Bulk(Bulk::default()))] });
    hub.refused(nested, ErrorCode::ArgumentInvalid);
    let many = vec![item(put(d(), Condition::any())); fleetline_devices::level_limits::BULK_MAX + 1];
    hub.refused(Op::Bulk(Bulk { ops: many }), ErrorCode::MessageTooLarge);
}

/// Each identity is listed once, in order, and modules follow their device.
#[test]
fn identities_are_listed_in_pages() {
    let mut hub = Hub::with(&["a", "b", "d"]);
    hub.ok(put(m(), Condition::absent()));
    let mut found = Vec::new();
    let mut from = Bytes::new();
    loop {
        let page = hub.query().devices(&from, 2).unwrap();
        found.extend(page.rows.into_iter().map(|row| row.key.text()));
        match page.next {
            Some(next) => from = next,
            None => break,
        }
    }
    assert_eq!(found, ["a", "b", "d", "d/m"]);
}

/// A recovery can't tell whether a conditional change after a lost entry was accepted. It keeps the changes that revoke
/// access, and lets none of them grant access or delete a device.
#[test]
fn conditional_changes_after_a_lost_entry_never_grant_access() {
    let mut hub = Hub::with(&["revoked", "enabled", "rekeyed", "deleted"]);
    let [revoked, enabled, rekeyed, deleted] =
        ["revoked", "enabled", "rekeyed", "deleted"].map(DeviceKey::device);
    hub.ok(disable(enabled.clone(), true));
    hub.state.entries_lost(fleetline_types::LogIndex(100)..fleetline_types::LogIndex(101));

    let disabled = DeviceSpec { disabled: true, ..DeviceSpec::default() };
    hub.refused(put(revoked.clone(), Condition::tag(3)), ErrorCode::PreconditionFailed);
    assert_eq!(hub.ok(put_spec(revoked.clone(), disabled, Condition::tag(2))).device.unwrap().etag, 3);
    hub.refused(put(revoked.clone(), Condition::tag(2)), ErrorCode::PreconditionFailed);
    hub.ok(put(enabled.clone(), Condition::tag(2)));
    let keys = DeviceSpec { auth: auth("b2xk", "b2xkMg=="), ..DeviceSpec::default() };
    hub.ok(put_spec(rekeyed.clone(), keys, Condition::tag(2)));
    hub.ok(delete(deleted.clone(), Condition::tag(2)));
    hub.ok(disable(deleted.clone(), true));
    hub.ok(put(deleted.clone(), Condition::any()));
    for key in [revoked, enabled, rekeyed, deleted] {
        assert!(hub.device(&key).spec.disabled, "{key:?}");
    }
}

/// Creates a device with a module and the system modules, and returns the ETags of the device and two of its modules.
fn create_all(hub: &mut Hub) -> [u64; 3] {
    assert!(hub.ok(put_spec(d(), spec(true), Condition::absent())).created);
    let put = PutDevice { key: m(), condition: Condition::upsert(), ..PutDevice::default() };
    assert!(hub.ok(Op::ImportDevice(Box::new(ImportDevice { put, ..ImportDevice::default() }))).created);
    [d(), m(), DeviceKey::module("d", "$edgeHub")].map(|key| hub.device(&key).etag)
}

#[test]
fn a_successor_has_no_etag_of_a_deleted_identity() {
    for created_again_ms in [START + 5, START, START - 60_000] {
        let mut hub = Hub::new();
        hub.state.set_level(Feature::UniqueEtags.level());
        let old = create_all(&mut hub);
        let changed = hub.ok(put(m(), Condition::any()));
        assert!(!changed.created);
        hub.ok(delete(d(), Condition::any()));
        hub.state = load_at(&hub.store, Feature::UniqueEtags.level());
        hub.now = created_again_ms;
        let highest = changed.device.unwrap().etag;
        assert!(create_all(&mut hub).iter().all(|etag| *etag > highest));
        hub.refused(put(d(), Condition::tag(old[0])), ErrorCode::PreconditionFailed);
        hub.refused(delete(m(), Condition::tag(old[1])), ErrorCode::PreconditionFailed);
    }
}

/// A restored hub doesn't know the identities that were created after its backup.
#[test]
fn a_later_history_issues_other_etags() {
    let [lost, restored] = [START, START + 1].map(|now| {
        let mut hub = Hub::new();
        hub.state.set_level(Feature::UniqueEtags.level());
        hub.now = now;
        create_all(&mut hub)[0]
    });
    assert!(restored > lost + 100);
}

#[test]
fn a_revocation_of_a_lost_successor_is_kept() {
    let mut hub = Hub::new();
    hub.state.set_level(Feature::UniqueEtags.level());
    let etag = create_all(&mut hub)[0];
    let of_successor = Condition::tag(etag + 5_000_000);
    hub.refused(delete(d(), of_successor.clone()), ErrorCode::PreconditionFailed);
    hub.state.entries_lost(fleetline_types::LogIndex(100)..fleetline_types::LogIndex(102));
    // The device stays a gateway. Ending that would be a revocation, which disables the device.
    hub.refused(put_spec(d(), spec(true), Condition::tag(etag - 1)), ErrorCode::PreconditionFailed);
    assert!(!hub.device(&d()).spec.disabled);
    hub.ok(delete(d(), of_successor));
    assert!(hub.device(&d()).spec.disabled);
}

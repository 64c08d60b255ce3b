//! The times of last messages, and the addresses and disconnect reasons of sessions.

use fleetline_devices::after_restore::{Renewal, Wishes};
use fleetline_devices::search::{self, Output, Search};
use fleetline_devices::*;
use fleetline_iothub::errors::ErrorCode;
use fleetline_iothub::model::Timestamp;
use fleetline_types::{Feature, GroupId};
use prost::Message;

use crate::integration::kit::{self, Hub, START, delete, disable, hex, place, property, put, put_spec};

const ADDRESS: &str = "192.0.2.17";

fn d() -> DeviceKey {
    DeviceKey::device("d")
}

fn at_level_4() -> Hub {
    let mut hub = Hub::for_fleet(&["d", "e"]);
    hub.state.set_level(Feature::DeviceActivity.level());
    hub
}

fn note(key: &DeviceKey, message_ms: u64) -> Op {
    Op::NoteActivity(NoteActivity { times: vec![ActivityTime { key: key.clone(), message_ms }] })
}

fn ask(hub: &Hub, request: &Request) -> DeviceAnswer {
    Answers { head: hub.state.head(), query: hub.query(), now_ms: hub.now }.answer(request).unwrap().unwrap()
}

fn view(hub: &Hub, key: &DeviceKey) -> DeviceView {
    ask(hub, &Request::Get(Ask { key: key.clone(), ..Ask::default() })).views.remove(0)
}

fn login(hub: &Hub, place: ConnectionPlace) -> Op {
    let address = ADDRESS.to_owned();
    Op::OpenSession(OpenSession {
        key: d(),
        auth_version: hub.auth(&d()),
        place,
        address,
        ..OpenSession::default()
    })
}

fn login_without(hub: &Hub, place: ConnectionPlace, unreachable: u64) -> Op {
    let Op::OpenSession(open) = login(hub, place) else { unreachable!() };
    Op::OpenSession(OpenSession { unreachable_nodes: vec![unreachable], ..open })
}

fn end(epoch: u64, reason: DisconnectReason) -> Op {
    Op::CloseSession(CloseSession { key: d(), epoch, reason: reason as i32, ..CloseSession::default() })
}

fn disconnects(hub: &mut Hub) -> Vec<EventRow> {
    let mut events = hub.events();
    events.retain(|event| property(event, "opType") == Some("deviceDisconnected"));
    events
}

#[test]
fn the_latest_time_is_kept_and_nothing_else_changes() {
    let mut hub = at_level_4();
    hub.events();
    let before = view(&hub, &d());
    for time in [START + 5, START + 9, START + 7, START + 9] {
        hub.ok(note(&d(), time));
    }
    assert_eq!(view(&hub, &d()), DeviceView { last_message_ms: START + 9, ..before });
    assert!(hub.events().is_empty());
}

#[test]
fn a_recreated_device_inherits_no_time() {
    let mut hub = at_level_4();
    let module = DeviceKey::module("d", "m");
    hub.ok(put(module.clone(), Condition::absent()));
    hub.ok(Op::bulk([note(&d(), START + 1), note(&module, START + 2)]));
    let stored = |hub: &Hub| [&d(), &module].map(|key| hub.query().last_message_ms(key).unwrap());
    assert_eq!(stored(&hub), [START + 1, START + 2]);
    hub.now += 10;
    hub.ok(delete(d(), Condition::any()));
    // A deleted device doesn't keep the times of other devices from being stored.
    let times = [d(), DeviceKey::device("e")].map(|key| ActivityTime { key, message_ms: START + 3 });
    hub.ok(Op::NoteActivity(NoteActivity { times: times.to_vec() }));
    assert_eq!(stored(&hub), [0, 0]);
    assert_eq!(view(&hub, &DeviceKey::device("e")).last_message_ms, START + 3);
    hub.ok(put(d(), Condition::absent()));
    hub.ok(note(&d(), START + 9));
    assert_eq!(stored(&hub), [0, 0]);
    hub.ok(note(&d(), START + 10));
    assert_eq!(stored(&hub), [START + 10, 0]);
}

#[test]
fn identities_twins_lists_and_queries_show_the_later_time() {
    let mut hub = at_level_4();
    let check = |hub: &Hub, ms: u64| {
        let (found, time) = (view(hub, &d()), Timestamp::from_ms(ms));
        let text = serde_json::to_value(time).unwrap();
        assert_eq!(json::device_of(&found).last_activity_time, time);
        assert_eq!(json::twin(&found).unwrap()["lastActivityTime"], text);
        assert_eq!(ask(hub, &Request::List(List { limit: 9, ..List::default() })).views[0], found);
        let text = format!("SELECT * FROM devices WHERE lastActivityTime = '{}'", text.as_str().unwrap());
        let query = Search { text, limit: 9, output: Output::Views as i32, ..Search::default() };
        assert_eq!(search::run(hub.query(), &query).unwrap().found.unwrap().views, [found]);
    };
    hub.ok(note(&d(), START + 1000));
    check(&hub, START + 1000);
    hub.now = START + 2000;
    hub.open(&d(), place(1, 1));
    check(&hub, START + 2000);
    hub.ok(note(&d(), START + 3000));
    check(&hub, START + 3000);
}

#[test]
fn a_restore_keeps_the_time_and_the_address() {
    let mut hub = at_level_4();
    hub.ok(note(&d(), START + 1));
    hub.ok(login(&hub, place(1, 1)));
    let wishes = Wishes { now_ms: START + 9, ..Wishes::default() };
    Renewal::new(GroupId::of_partition(kit::PARTITION), wishes).in_place(&hub.store).unwrap();
    let DeviceView { last_message_ms, session, .. } = view(&hub, &d());
    let session = session.unwrap();
    assert_eq!((last_message_ms, session.connected), (START + 1, false));
    assert_eq!((session.address.as_str(), session.reason()), (ADDRESS, DisconnectReason::Unknown));
}

#[test]
fn too_many_times_are_refused() {
    let times = vec![ActivityTime { key: d(), message_ms: START }; level_limits::BULK_MAX + 1];
    let error = at_level_4().apply(Op::NoteActivity(NoteActivity { times })).error.unwrap();
    assert!(error.text.contains("activity times"), "{}", error.text);
}

#[test]
fn each_reason_reaches_the_session_and_its_event() {
    let mut hub = at_level_4();
    let names = "unknown clientDisconnect connectionLost keepAliveTimeout tokenExpired protocolError takenOver revoked \
                 nodeStopped nodeLost";
    for (number, name) in (0..).zip(names.split(' ')) {
        let reason = DisconnectReason::parse(name).unwrap();
        assert_eq!(reason as i32, number);
        let session = hub.ok(login(&hub, place(1, 1))).opened.unwrap().session;
        assert_eq!((session.address.as_str(), session.reason()), (ADDRESS, DisconnectReason::Unknown));
        let connected = hub.events().pop().unwrap();
        assert_eq!(property(&connected, ADDRESS_PROPERTY), Some(ADDRESS));
        assert_eq!(property(&connected, DisconnectReason::PROPERTY), None);
        hub.ok(end(session.epoch, reason));
        let session = view(&hub, &d()).session.unwrap();
        assert_eq!((session.address.as_str(), session.reason()), (ADDRESS, reason));
        let event = disconnects(&mut hub).remove(0);
        assert_eq!(property(&event, DisconnectReason::PROPERTY), Some(name));
        assert_eq!(property(&event, ADDRESS_PROPERTY), Some(ADDRESS));
        assert_eq!(Vec::from_iter(kit::json(&event.body).as_object().unwrap().keys()), ["sequenceNumber"]);
    }
}

#[test]
fn fences_name_their_reason() {
    let new_keys = DeviceSpec { auth: kit::auth("bmV3", "bmV3Mg=="), ..DeviceSpec::default() };
    let restarted = ConnectionPlace { incarnation: 2, ..place(1, 1) };
    for (op, expected) in [
        (login(&at_level_4(), place(1, 2)), "takenOver"),
        (login(&at_level_4(), place(2, 1)), "takenOver"),
        (login(&at_level_4(), restarted), "nodeLost"),
        (login_without(&at_level_4(), place(2, 1), 1), "nodeLost"),
        (login_without(&at_level_4(), place(2, 1), 3), "takenOver"),
        (disable(d(), true), "revoked"),
        (put_spec(d(), new_keys, Condition::any()), "revoked"),
        (delete(d(), Condition::any()), "revoked"),
    ] {
        let mut hub = at_level_4();
        let epoch = hub.ok(login(&hub, place(1, 1))).opened.unwrap().session.epoch;
        hub.ok(op);
        // The old connection's own report comes too late.
        assert!(hub.apply(end(epoch, DisconnectReason::ConnectionLost)).error.is_some());
        let events = disconnects(&mut hub);
        let reasons = Vec::from_iter(events.iter().map(|event| property(event, DisconnectReason::PROPERTY)));
        assert_eq!(reasons, [Some(expected)]);
    }
}

#[test]
fn level_3_stores_nothing_new() {
    let mut hub = Hub::for_fleet(&["d"]);
    hub.refused(note(&d(), START), ErrorCode::ArgumentInvalid);
    let epoch = hub.open(&d(), place(1, 1)).session.epoch;
    hub.ok(Op::bulk([end(epoch, DisconnectReason::Unknown)]));
    assert_eq!(
        view(&hub, &d()).session.map(|session| (session.address, session.reason)),
        Some((String::new(), 0))
    );
    hub.open(&d(), place(1, 2));
    hub.ok(disable(d(), true));
    assert_eq!(view(&hub, &d()).session.unwrap().reason, 0);
    let events = disconnects(&mut hub);
    assert_eq!(events.len(), 2);
    for name in [DisconnectReason::PROPERTY, ADDRESS_PROPERTY] {
        assert!(events.iter().all(|event| property(event, name).is_none()));
    }
}

/// These bytes are in logs and on disks, and may not change.
#[test]
fn stored_forms_are_pinned() {
    assert_eq!(hex(&DeviceCommand::new(note(&d(), 5)).encode_entry().1), "8a02090a070a030a01641005");
    assert_eq!(hex(&ActivityRow { message_ms: 5 }.encode_to_vec()), "0805");
    let open = OpenSession { unreachable_nodes: vec![2], ..OpenSession::default() };
    assert!(hex(&open.encode_to_vec()).ends_with("1a006a0102"));
    let session = SessionRow { address: "a".into(), reason: 9, ..SessionRow::default() };
    assert_eq!(hex(&session.encode_to_vec()), "1a006201616809");
}

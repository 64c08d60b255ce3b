//! Tests a device session: the packets that it receives and sends, and its requests to the leader.

use fleetline_devices::{ConnectionPlace, ErrorReply, SessionRow, SubscriptionRow};
use fleetline_hub::devices::hub::MethodCall;
use fleetline_hub::session::TwinAnswer;
use fleetline_mqtt::{Limits, Sender, SubscribeOptions, decode, frame_len};
use tokio::sync::oneshot;

use super::*;

const METHODS: &str = "$iothub/methods/POST/#";
const TWIN: &str = "$iothub/twin/res/#";
const DESIRED: &str = "$iothub/twin/PATCH/properties/desired/#";
const COMMANDS: &str = "devices/d/messages/devicebound/#";

fn session(filters: &[(&str, u32)]) -> Session {
    let subscriptions =
        filters.iter().map(|(filter, qos)| SubscriptionRow { filter: (*filter).into(), qos: *qos }).collect();
    let row = SessionRow { epoch: 7, connected: true, subscriptions, ..SessionRow::default() };
    let opened =
        SessionOpened { session: row, present: true, desired_version: 3, ..SessionOpened::default() };
    let limits = SessionLimits {
        in_flight_max: 8,
        deliveries_max: 2,
        packet_bytes_max: None,
        is_sdk: false,
        drops_early_calls: false,
    };
    Session::new(Version::V311, DeviceKey::device("d"), limits, &opened, 0)
}

fn id(value: u16) -> PacketId {
    PacketId::new(value).unwrap()
}

fn publish<'a>(topic: &'a str, payload: &'a [u8], packet_id: Option<u16>) -> Packet<'a> {
    let qos = if packet_id.is_some() { QoS::AtLeastOnce } else { QoS::AtMostOnce };
    let properties = PublishProperties::default();
    let packet_id = packet_id.map(id);
    Packet::Publish(Publish { dup: false, qos, retain: false, topic, packet_id, payload, properties })
}

/// The packets in `bytes` as a client reads them, one line each.
fn read(mut bytes: &[u8]) -> Vec<String> {
    let limits = Limits { sender: Sender::Server, ..Limits::default() };
    let mut lines = Vec::new();
    while let Some(len) = frame_len(bytes, &limits).unwrap() {
        lines.push(match decode(&bytes[..len], Some(Version::V311), &limits).unwrap() {
            Packet::PubAck(ack) => format!("puback {}", ack.packet_id.get()),
            Packet::SubAck(ack) => format!("suback {} {:?}", ack.packet_id.get(), ack.codes),
            Packet::UnsubAck(ack) => format!("unsuback {}", ack.packet_id.get()),
            Packet::PingResp => "pingresp".to_owned(),
            Packet::Publish(p) => {
                let id = p.packet_id.map_or(0, PacketId::get);
                format!("publish {id} {} {}", p.topic, String::from_utf8_lossy(p.payload))
            }
            other => format!("{other:?}"),
        });
        bytes = &bytes[len..];
    }
    lines
}

fn take(session: &mut Session, packet: Packet<'_>) -> Vec<u8> {
    let mut out = Vec::new();
    match session.on_packet(packet, &mut out).unwrap() {
        Step::Telemetry(telemetry) => session.taken(telemetry.ack),
        Step::Go => {}
    }
    out
}

fn request(rid: &str, ack: Option<u16>) -> TwinRequest {
    TwinRequest { rid: rid.into(), ack: ack.map(id) }
}

fn done(session: &mut Session, done: Done) -> Vec<String> {
    let mut out = Vec::new();
    session.on_done(done, &mut out).unwrap();
    read(&out)
}

fn acks(session: &mut Session, stored: u64) -> Vec<String> {
    let mut out = Vec::new();
    session.flush_acks(stored, &mut out);
    read(&out)
}

fn subscribe(session: &mut Session, filter: &str) -> Vec<String> {
    let mut bytes = Vec::new();
    let filters = [(filter, SubscribeOptions::with_qos(QoS::AtMostOnce))];
    encode::subscribe(&mut bytes, Version::V311, id(1), None, &filters).unwrap();
    read(&take(session, decode(&bytes, Some(Version::V311), &Limits::default()).unwrap()))
}

fn unsubscribe(session: &mut Session, filter: &str) {
    let mut bytes = Vec::new();
    encode::unsubscribe(&mut bytes, Version::V311, id(2), &[filter]).unwrap();
    take(session, decode(&bytes, Some(Version::V311), &Limits::default()).unwrap());
}

/// The leader stores the next change of subscriptions. Returns the filters that it has removed.
fn finish_subscribing(session: &mut Session) -> Vec<String> {
    let Some(Work::Subscribe { request, add, remove }) = session.next_work() else { panic!("no work") };
    done(session, Done::Subscribed { request, add, remove: remove.clone() });
    remove
}

/// PUBACKs leave in the order of the PUBLISHes, whichever is ready first. [MQTT-4.6.0-2]
#[test]
fn acknowledgements_keep_their_order() {
    let mut s = session(&[(TWIN, 1)]);
    take(&mut s, publish("devices/d/messages/events/", b"1", Some(10)));
    take(&mut s, publish("$iothub/twin/PATCH/properties/reported/?$rid=1", b"{}", Some(11)));
    take(&mut s, publish("devices/d/messages/events/", b"2", None));
    take(&mut s, publish("devices/d/messages/events/", b"3", Some(12)));
    assert_eq!(acks(&mut s, 0), [""; 0]);
    assert_eq!(acks(&mut s, 3), ["puback 10"]);
    let work = s.next_work().unwrap();
    assert!(matches!(&work, Work::Reported { request, if_version: 0, .. } if request.rid == "1"));
    let answer = TwinAnswer { status: 204, version: Some(5), ..TwinAnswer::default() };
    let answered = Done::Twin { request: request("1", Some(11)), answer };
    assert_eq!(done(&mut s, answered), ["publish 1 $iothub/twin/res/204/?$rid=1&$version=5 "]);
    assert_eq!(acks(&mut s, 3), ["puback 11", "puback 12"]);
    assert!(s.next_work().is_none());
}

/// A device that has filters for twin responses gets only those that match.
#[test]
fn twin_answers_follow_the_filters() {
    for (filters, count) in [(&[][..], 1), (&[("$iothub/twin/res/204/#", 0)], 0)] {
        let mut s = session(filters);
        take(&mut s, publish("$iothub/twin/GET/?$rid=9", b" ", None));
        assert_eq!(s.next_work(), Some(Work::TwinGet { request: request("9", None) }));
        let answer = TwinAnswer { status: 200, body: "{}".into(), ..TwinAnswer::default() };
        assert_eq!(done(&mut s, Done::Twin { request: request("9", None), answer }).len(), count);
    }
}

/// Several filters in one packet get a code each: at most QoS 1, and a failure for another device's filter.
/// [MQTT-3.8.4-5], [MQTT-3.9.3-2]
#[test]
fn each_filter_of_a_subscribe_gets_its_own_code() {
    let mut s = session(&[]);
    let filters = [
        (COMMANDS, SubscribeOptions::with_qos(QoS::ExactlyOnce)),
        ("devices/other/messages/devicebound/#", SubscribeOptions::with_qos(QoS::AtLeastOnce)),
        (METHODS, SubscribeOptions::with_qos(QoS::AtMostOnce)),
    ];
    let mut bytes = Vec::new();
    encode::subscribe(&mut bytes, Version::V311, id(5), None, &filters).unwrap();
    let packet = decode(&bytes, Some(Version::V311), &Limits::default()).unwrap();
    assert!(take(&mut s, packet).is_empty());
    let Some(Work::Subscribe { request, add, remove }) = s.next_work() else { panic!("no work") };
    let added: Vec<(&str, u32)> = add.iter().map(|row| (row.filter.as_str(), row.qos)).collect();
    assert_eq!(added, [(COMMANDS, 1), (METHODS, 0)]);
    assert_eq!(done(&mut s, Done::Subscribed { request, add, remove }), ["suback 5 [1, 128, 0]"]);
    assert_eq!(s.next_work(), Some(Work::Commands { after: 0, limit: 2 }));
}

fn command(sequence: u64) -> CommandRow {
    CommandRow { sequence, body: format!("c{sequence}").into_bytes().into(), ..CommandRow::default() }
}

/// Commands are sent within the window. A PUBACK completes a command, and the session then fetches the next commands.
#[test]
fn commands_are_sent_within_the_window() {
    let mut s = session(&[(COMMANDS, 1)]);
    assert_eq!(s.next_work(), Some(Work::Commands { after: 0, limit: 2 }));
    let sent = done(&mut s, Done::Commands(vec![command(10), command(20)]));
    let topic = "devices/d/messages/devicebound/%24.to=%2Fdevices%2Fd%2Fmessages%2FdeviceBound&%24.exp=1970-01-01T00%3A00%3A00.0000000Z";
    assert_eq!(sent, [format!("publish 1 {topic} c10"), format!("publish 2 {topic} c20")]);
    assert_eq!(s.next_work(), None, "the window is full");
    take(&mut s, Packet::PubAck(fleetline_mqtt::Ack { packet_id: id(1), reason: 0 }));
    let settle = Settle::Complete;
    assert_eq!(s.next_work(), Some(Work::Settle { request: (), sequence: 10, settle }));
    done(&mut s, Done::Settled { request: (), sequence: 10, settle, lost: None });
    assert_eq!(s.next_work(), Some(Work::Commands { after: 20, limit: 1 }));
    done(&mut s, Done::Commands(Vec::new()));
    take(&mut s, Packet::PubAck(fleetline_mqtt::Ack { packet_id: id(77), reason: 0 }));
    assert_eq!(s.next_work(), None, "an unknown packet ID is ignored");
}

/// A command exceeds the device's packet size, is refused by its PUBACK, or has too long a topic.
#[test]
fn a_command_that_the_device_does_not_take_is_rejected() {
    let rejected = |sequence: u64| Some(Work::Settle { request: (), sequence, settle: Settle::Reject });
    let mut s = session(&[(COMMANDS, 1)]);
    s.limits.packet_bytes_max = Some(1000);
    s.next_work();
    let large = CommandRow { body: vec![b'x'; 1000].into(), ..command(10) };
    assert_eq!(done(&mut s, Done::Commands(vec![large, command(20)])).len(), 1);
    assert_eq!(s.next_work(), rejected(10));
    let packet_id = s.deliveries[0].id;
    take(&mut s, Packet::PubAck(fleetline_mqtt::Ack { packet_id, reason: reason::PAYLOAD_FORMAT_INVALID }));
    assert_eq!(s.next_work(), rejected(20));

    let mut s = session(&[(COMMANDS, 0)]);
    s.next_work();
    let property = fleetline_devices::Property { name: "p".to_owned(), value: "&".repeat(30_000) };
    let long = CommandRow { properties: vec![property], ..command(10) };
    assert_eq!(done(&mut s, Done::Commands(vec![long])), [""; 0]);
    assert_eq!(s.next_work(), rejected(10));
}

/// A late PUBACK doesn't complete its command. The command is fetched again, and later commands aren't sent twice.
#[test]
fn a_late_puback_does_not_complete_its_command() {
    let mut s = session(&[(COMMANDS, 1)]);
    s.next_work();
    done(&mut s, Done::Commands(vec![command(10), command(20)]));
    take(&mut s, Packet::PubAck(fleetline_mqtt::Ack { packet_id: id(1), reason: 0 }));
    s.next_work();
    let lost = Some(ErrorReply::default());
    done(&mut s, Done::Settled { request: (), sequence: 10, settle: Settle::Complete, lost });
    assert_eq!(s.next_work(), Some(Work::Commands { after: 9, limit: 2 }));
    let again = done(&mut s, Done::Commands(vec![command(10), command(20)]));
    assert!(matches!(again.as_slice(), [line] if line.ends_with(" c10")), "{again:?}");
}

/// Each desired change is sent once, with its version.
#[test]
fn each_desired_change_is_sent_once() {
    let change = |version| DesiredChange { version, patch: Bytes::from_static(b"{\"a\":1}") };
    let mut s = session(&[(DESIRED, 0)]);
    s.want_desired();
    assert_eq!(s.next_work(), Some(Work::Desired { after: 3 }));
    let sent = done(&mut s, Done::Desired(vec![change(3), change(4), change(5)]));
    let line = |version| {
        format!(
            "publish 0 $iothub/twin/PATCH/properties/desired/?$version={version} {{\"a\":1,\"$version\":{version}}}"
        )
    };
    assert_eq!(sent, [line(4), line(5)]);
    assert_eq!(done(&mut s, Done::Desired(vec![change(5)])), [""; 0]);
    assert!(s.on_done(Done::Forgotten { version: 40 }, &mut Vec::new()).is_err());
}

/// A device may read its twin before it subscribes. It then gets the changes since that read, but no earlier changes.
/// [P9]
#[test]
fn desired_changes_since_a_twin_read_are_sent_after_subscribing() {
    let change = |version| DesiredChange { version, patch: Bytes::from_static(b"{}") };
    let mut s = session(&[]);
    s.want_desired();
    assert_eq!(s.next_work(), None, "the device hasn't subscribed");
    let answer = TwinAnswer { status: 200, desired: Some(5), ..TwinAnswer::default() };
    done(&mut s, Done::Twin { request: request("1", None), answer });
    subscribe(&mut s, DESIRED);
    finish_subscribing(&mut s);
    assert_eq!(s.next_work(), Some(Work::Desired { after: 5 }));
    let sent = done(&mut s, Done::Desired(vec![change(6)]));
    assert_eq!(sent, ["publish 0 $iothub/twin/PATCH/properties/desired/?$version=6 {\"$version\":6}"]);
}

fn method(name: &str) -> (MethodJob, oneshot::Receiver<MethodAnswer>) {
    let (answer, answered) = oneshot::channel();
    let call = MethodCall {
        key: DeviceKey::device("d"),
        place: ConnectionPlace::default(),
        epoch: 7,
        name: name.into(),
        payload: Bytes::from_static(b"null"),
        timeout_ms: 1000,
    };
    (MethodJob { call, answer }, answered)
}

/// A method call goes to a subscribed device, and the response goes to the caller. A second response is ignored.
#[test]
fn a_method_call_gets_the_first_response_of_the_device() {
    let mut s = session(&[(METHODS, 1)]);
    let (job, mut answered) = method("reboot");
    let mut out = Vec::new();
    s.on_method(job, &mut out);
    assert_eq!(read(&out), ["publish 0 $iothub/methods/POST/reboot/?$rid=1 null"]);
    for _ in 0..2 {
        take(&mut s, publish("$iothub/methods/res/-5/?$rid=1", b"{}", Some(3)));
    }
    let answer = answered.try_recv().unwrap();
    assert_eq!(
        (answer.outcome, answer.status, answer.payload.as_ref()),
        (MethodAnswer::DONE, -5, b"{}".as_ref())
    );
    assert_eq!(acks(&mut s, 0), ["puback 3", "puback 3"]);
    let mut unsubscribed = session(&[]);
    let (job, mut answered) = method("reboot");
    unsubscribed.on_method(job, &mut Vec::new());
    assert_eq!(answered.try_recv().unwrap().outcome, MethodAnswer::NOT_ONLINE);
}

#[test]
fn only_a_call_that_has_arrived_before_the_handler_is_sent_again() {
    for drops_early_calls in [true, false] {
        let mut s = session(&[(METHODS, 0)]);
        s.limits.drops_early_calls = drops_early_calls;
        let [mut dropped, _answered, abandoned, _crossing] = ["dropped", "answered", "abandoned", "crossing"]
            .map(|name| {
                let (job, answered) = method(name);
                s.on_method(job, &mut Vec::new());
                if name != "crossing" {
                    s.on_puback(id(s.last_id.max(1)), reason::SUCCESS);
                }
                answered
            });
        take(&mut s, publish("$iothub/methods/res/200/?$rid=2", b"{}", None));
        drop(abandoned);
        assert_eq!(subscribe(&mut s, TWIN), [""; 0]);
        let again = drops_early_calls.then_some("publish 0 $iothub/methods/POST/dropped/?$rid=1 null");
        assert_eq!(subscribe(&mut s, METHODS), again.as_slice());
        assert_eq!(subscribe(&mut s, METHODS), [""; 0]);
        take(&mut s, publish("$iothub/methods/res/200/?$rid=1", b"{}", None));
        assert_eq!(dropped.try_recv().unwrap().outcome, MethodAnswer::DONE);
    }
}

#[test]
fn request_ids_are_positive_and_have_at_most_seven_digits() {
    let mut s = session(&[(METHODS, 0)]);
    s.last_rid = RID_MAX - 1;
    let mut out = Vec::new();
    for _ in 0..2 {
        s.on_method(method("m").0, &mut out);
    }
    let call = |rid: i32| format!("publish 0 $iothub/methods/POST/m/?$rid={rid} null");
    assert_eq!(read(&out), [call(9_999_999), call(1)]);
}

/// A forbidden packet ends the connection, with the reason that MQTT 5 has for it.
#[test]
fn a_forbidden_packet_ends_the_connection() {
    let qos2 = Publish {
        dup: false,
        qos: QoS::ExactlyOnce,
        retain: false,
        topic: "devices/d/messages/events/",
        packet_id: Some(id(1)),
        payload: b"",
        properties: PublishProperties::default(),
    };
    let alias = Publish {
        qos: QoS::AtMostOnce,
        packet_id: None,
        properties: PublishProperties { topic_alias: Some(1), ..PublishProperties::default() },
        ..qos2
    };
    let ack = fleetline_mqtt::Ack { packet_id: id(1), reason: 0 };
    let rows = [
        (Packet::Publish(qos2), reason::QOS_NOT_SUPPORTED),
        (Packet::Publish(alias), reason::TOPIC_ALIAS_INVALID),
        (publish("devices/other/messages/events/", b"", None), reason::TOPIC_NAME_INVALID),
        (publish("free/topic", b"", None), reason::TOPIC_NAME_INVALID),
        (Packet::PubRel(ack), reason::PROTOCOL_ERROR),
        (Packet::PingResp, reason::PROTOCOL_ERROR),
    ];
    for (packet, expected) in rows {
        let close = session(&[]).on_packet(packet, &mut Vec::new()).unwrap_err();
        assert_eq!((close.reason, close.graceful), (expected, false));
    }
    let disconnect = Packet::Disconnect { reason: 0, session_expiry: None };
    assert!(session(&[]).on_packet(disconnect, &mut Vec::new()).unwrap_err().graceful);
}

/// The session stops reading from a client that doesn't wait for responses, so no queue grows without limit.
#[test]
fn pending_acks_and_requests_are_limited() {
    let mut s = session(&[]);
    for n in 1..=8 {
        assert!(s.has_room());
        take(&mut s, publish("devices/d/messages/events/", b"", Some(n)));
    }
    assert!(!s.has_room());
    acks(&mut s, 1);
    assert!(s.has_room());
    for n in 0..WORK_MAX {
        assert!(s.has_room(), "{n}");
        take(&mut s, publish("$iothub/twin/GET/?$rid=1", b"", None));
    }
    assert!(!s.has_room());
}

/// An UNSUBSCRIBE that arrives before the SUBACK of its filter takes effect too.
#[test]
fn unsubscribing_before_the_suback() {
    let mut s = session(&[]);
    subscribe(&mut s, METHODS);
    unsubscribe(&mut s, METHODS);
    assert_eq!(finish_subscribing(&mut s), [""; 0]);
    assert_eq!(finish_subscribing(&mut s), [METHODS]);
    let (job, mut answer) = method("reboot");
    s.on_method(job, &mut Vec::new());
    assert_eq!(answer.try_recv().unwrap().outcome, MethodAnswer::NOT_ONLINE);
}

/// A narrow filter gets only the topics that it matches, also after a wider filter has come and gone.
#[test]
fn narrow_filters() {
    let mut s = session(&[("$iothub/twin/res/200/#", 0), ("$iothub/methods/POST/reboot/#", 0)]);
    let deliveries = |s: &mut Session| {
        let mut out = Vec::new();
        for (status, name) in [(200, "reboot"), (204, "reset")] {
            let answer = TwinAnswer { status, ..TwinAnswer::default() };
            s.on_done(Done::Twin { request: request("1", None), answer }, &mut out).unwrap();
            s.on_method(method(name).0, &mut out);
        }
        read(&out)
    };
    let narrow = deliveries(&mut s);
    assert!(narrow.len() == 2 && narrow[0].contains("/200/") && narrow[1].contains("/reboot/"), "{narrow:?}");
    subscribe(&mut s, "$iothub/#");
    finish_subscribing(&mut s);
    assert_eq!(deliveries(&mut s).len(), 4);
    unsubscribe(&mut s, "$iothub/#");
    assert_eq!(finish_subscribing(&mut s), ["$iothub/#", DESIRED]);
    assert_eq!(deliveries(&mut s).len(), 2);
}

/// When the node can't wait any longer, each open twin request gets an error instead of no answer.
#[test]
fn open_twin_requests_are_answered_at_the_end() {
    let mut s = session(&[(TWIN, 0)]);
    for rid in 1..=3 {
        take(&mut s, publish(&format!("$iothub/twin/GET/?$rid={rid}"), b"", None));
    }
    done(&mut s, Done::Twin { request: request("1", None), answer: TwinAnswer::default() });
    let mut out = Vec::new();
    s.answer_open_requests(&TwinAnswer { status: 503, ..TwinAnswer::default() }, &mut out);
    assert_eq!(read(&out), [2, 3].map(|rid| format!("publish 0 $iothub/twin/res/503/?$rid={rid} ")));
}

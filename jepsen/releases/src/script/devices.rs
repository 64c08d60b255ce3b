//! Devices: identities, twins, sessions, commands, feedback, uploads, documents.

use bytes::Bytes;
use fleetline_devices::*;

use super::{START, Script};

fn key(device: &str) -> DeviceKey {
    DeviceKey::device(device)
}

fn json(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn sas(primary: &str) -> AuthRow {
    AuthRow { primary_key: primary.to_owned(), secondary_key: "c2Vjb25k".to_owned(), ..AuthRow::default() }
}

fn put(key: DeviceKey, condition: Condition, spec: DeviceSpec) -> Op {
    Op::PutDevice(PutDevice {
        key,
        spec,
        condition,
        new_primary_key: "ZHJhd24=".to_owned(),
        new_secondary_key: "ZHJhd24y".to_owned(),
        tags: json("{\"site\":\"a\",\"floor\":{\"n\":3}}"),
        desired: json("{\"interval\":10,\"units\":{\"t\":\"c\"}}"),
        ..PutDevice::default()
    })
}

fn patch(key: DeviceKey, tags: &str, desired: &str, replace: bool, condition: Condition) -> Op {
    Op::PatchTwin(PatchTwin { key, tags: json(tags), desired: json(desired), replace, condition })
}

fn place(node: u64, connection: u64) -> ConnectionPlace {
    ConnectionPlace { node, incarnation: 77, connection }
}

fn command(ack: AckMode, message_id: &str, expires_ms: u64) -> CommandRow {
    CommandRow {
        system: vec![SystemPropertyRow { id: 3, value: "text/plain".to_owned() }],
        properties: vec![
            Property { name: "b".to_owned(), value: "2".to_owned() },
            Property { name: "a".to_owned(), value: String::new() },
        ],
        body: json("open"),
        expires_ms,
        ack: ack as i32,
        message_id: message_id.to_owned(),
        ..CommandRow::default()
    }
}

async fn registry(script: &mut Script<'_>) {
    let spec = DeviceSpec::default;
    for device in ["d0", "d1", "d2", "gone"] {
        script.device(put(key(device), Condition::absent(), spec()), true).await;
    }
    script.device(put(key("d0"), Condition::absent(), spec()), false).await;
    let edge = DeviceSpec { edge: true, device_scope: "scope".to_owned(), ..spec() };
    script.device(put(key("edge"), Condition::upsert(), edge), true).await;
    let thumbprint = AuthRow {
        kind: AuthKind::SelfSigned as i32,
        primary_thumbprint: "AB".repeat(20),
        secondary_thumbprint: "CD".repeat(32),
        ..AuthRow::default()
    };
    let signed = DeviceSpec { auth: thumbprint, parent_scopes: vec!["scope".to_owned()], ..spec() };
    script.device(put(key("signed"), Condition::absent(), signed), true).await;
    let authority = AuthRow { kind: AuthKind::CertificateAuthority as i32, ..AuthRow::default() };
    let disabled = DeviceSpec { auth: authority, disabled: true, status_reason: "lost".to_owned(), ..spec() };
    script.device(put(key("off"), Condition::absent(), disabled), true).await;
    let managed = DeviceSpec { managed_by: "somebody".to_owned(), ..spec() };
    script.device(put(DeviceKey::module("d0", "m"), Condition::absent(), managed), true).await;
    script.device(put(DeviceKey::module("gone", "m"), Condition::absent(), spec()), true).await;

    let new_keys = DeviceSpec { auth: sas("Zmlyc3Q="), ..spec() };
    script.device(put(key("d2"), Condition::tag(1), new_keys.clone()), true).await;
    script.device(put(key("d2"), Condition::tag(1), new_keys), false).await;
    let off = DeviceSpec { disabled: true, ..spec() };
    script.device(put(key("d2"), Condition::any(), off), true).await;
    script.device(put(key("d2"), Condition::any(), spec()), true).await;
    let delete = |condition| Op::DeleteDevice(DeleteDevice { key: key("gone"), condition });
    script.device(delete(Condition::tag(8)), false).await;
    script.device(delete(Condition::any()), true).await;
}

async fn twins(script: &mut Script<'_>) {
    let any = Condition::any;
    // More changes than are remembered.
    for n in 0..12 {
        let desired = format!("{{\"interval\":{n},\"n{n}\":{{\"a\":[1,2.5,\"x\"],\"b\":null}}}}");
        script.device(patch(key("d0"), "", &desired, false, any()), true).await;
    }
    let tags = "{\"floor\":null,\"site\":\"b\",\"new\":{\"deep\":{\"er\":true}}}";
    script.device(patch(key("d0"), tags, "{\"n3\":null}", false, Condition::tag(13)), true).await;
    script.device(patch(key("d0"), tags, "", false, Condition::tag(13)), false).await;
    script.device(patch(key("d0"), "", "{\"a.b\":1}", false, any()), false).await;
    script.device(patch(key("d1"), "{\"only\":1}", "{\"only\":\"2\"}", true, any()), true).await;
    script.device(patch(DeviceKey::module("d0", "m"), "", "{\"x\":1}", false, any()), true).await;
}

async fn sessions(script: &mut Script<'_>) {
    let will = WillRow { bag: "kind=last&%24.ct=text%2Fplain".to_owned(), body: json("bye") };
    let open = |key, auth_version, place, clean| {
        let will = Some(will.clone());
        let model_id = "dtmi:example:thermostat;1".to_owned();
        Op::OpenSession(OpenSession {
            key,
            auth_version,
            place,
            clean,
            will,
            model_id,
            fresh: false,
            expiry_secs: 0,
            ..OpenSession::default()
        })
    };
    let version = script.auth_version("d0");
    script.device(open(key("d0"), 1, place(1, 1), false), false).await;
    let opened = script.device(open(key("d0"), version, place(1, 1), false), true).await;
    let epoch = opened.opened.unwrap().session.epoch;
    let filter = |name: &str, qos| SubscriptionRow { filter: name.to_owned(), qos };
    let subscribe =
        |epoch, add, remove| Op::Subscribe(Subscribe { key: DeviceKey::device("d0"), epoch, add, remove });
    let add = vec![filter("devices/d0/messages/devicebound/#", 1), filter("$iothub/methods/POST/#", 0)];
    script.device(subscribe(epoch, add, vec![]), true).await;
    script.device(subscribe(epoch, vec![], vec!["$iothub/methods/POST/#".to_owned()]), true).await;
    let many = (0..16).map(|n| filter(&format!("f{n}"), 0)).collect();
    script.device(subscribe(epoch, many, vec![]), false).await;
    let reported = |epoch, text: &str, if_version| {
        let key = DeviceKey::device("d0");
        let patch = json(text);
        Op::PatchReported(PatchReported { key, epoch, patch, if_version })
    };
    script.device(reported(epoch, "{\"t\":21.5,\"state\":{\"fan\":\"on\"}}", 0), true).await;
    script.device(reported(epoch, "{\"state\":{\"fan\":null}}", 2), true).await;
    script.device(reported(epoch, "{}", 2), false).await;
    // Another node takes over: a fence, and the will of the first connection.
    let opened = script.device(open(key("d0"), version, place(2, 1), false), true).await.opened.unwrap();
    assert!(opened.present);
    script.device(reported(epoch, "{}", 0), false).await;
    let close = |name: &str, epoch, graceful| {
        Op::CloseSession(CloseSession {
            key: DeviceKey::device(name),
            epoch,
            graceful,
            expiry_secs: None,
            ..CloseSession::default()
        })
    };
    script.device(close("d0", epoch, true), false).await;
    script.device(close("d0", opened.session.epoch, false), true).await;
    let version = script.auth_version("d1");
    let opened = script.device(open(key("d1"), version, place(1, 2), true), true).await.opened.unwrap();
    script.device(close("d1", opened.session.epoch, true), true).await;
    script.device(open(key("d1"), version, place(1, 3), true), true).await;
}

/// Data that is written only when the feature level has risen: how long a session is kept.
pub(super) async fn of_level_2(script: &mut Script<'_>) {
    let auth_version = script.auth_version("d1");
    let key = key("d1");
    let place = place(3, 1);
    let open =
        OpenSession { key: key.clone(), auth_version, place, expiry_secs: 60, ..OpenSession::default() };
    let session = script.device(Op::OpenSession(open), true).await.opened.unwrap().session;
    assert_eq!(session.expiry_secs, 60);
    let close = CloseSession {
        key,
        epoch: session.epoch,
        graceful: true,
        expiry_secs: Some(90),
        ..CloseSession::default()
    };
    script.device(Op::CloseSession(close), true).await;
}

/// A delivery that is reported after its session, and one that is recorded in advance. They need feature level 4.
pub(super) async fn redelivery(script: &mut Script<'_>) {
    let auth_version = script.auth_version("d1");
    let open = OpenSession { key: key("d1"), auth_version, place: place(3, 2), ..OpenSession::default() };
    let epoch = script.device(Op::OpenSession(open), true).await.opened.unwrap().session.epoch;
    let send = SendCommand { key: key("d1"), command: command(AckMode::None, "again", 0) };
    let sequence = script.device(Op::SendCommand(send), true).await.command.unwrap().sequence;
    let note = |epoch, session_ended| {
        Op::NoteDelivery(NoteDelivery { key: key("d1"), epoch, sequence, session_ended })
    };
    script.device(note(epoch - 1, true), true).await;
    assert_eq!(script.device(note(epoch, false), true).await.command.unwrap().deliveries, 1);
    let close = CloseSession {
        key: key("d1"),
        epoch,
        graceful: true,
        expiry_secs: Some(90),
        ..CloseSession::default()
    };
    script.device(Op::CloseSession(close), true).await;
}

/// A device departs with a queued message, and arrives under another ID. This needs feature level 4.
pub(super) async fn moves(script: &mut Script<'_>) {
    let spec = DeviceSpec { auth: sas("bW92ZWQ="), edge: true, ..DeviceSpec::default() };
    script.device(put(key("leaving"), Condition::absent(), spec), true).await;
    let send = SendCommand { key: key("leaving"), command: command(AckMode::None, "moved", 0) };
    script.device(Op::SendCommand(send), true).await;
    let mut tickets = Vec::new();
    for name in ["state/move-out", "state/move-in", "state/move-refused"] {
        let reserve = PutDocument { name: name.to_owned(), ..PutDocument::default() };
        let version = script.device(Op::PutDocument(reserve), true).await.number;
        tickets.push(Ticket { name: name.to_owned(), version });
    }
    let refused = Depart { key: key("leaving"), ticket: tickets[2].clone(), refuses_messages: true };
    script.device(Op::Depart(refused), true).await;
    let depart =
        Op::Depart(Depart { key: key("leaving"), ticket: tickets[0].clone(), refuses_messages: false });
    script.device(depart.clone(), true).await;
    script.device(depart, false).await;
    let (_, stored) = script.query().documents("state/move-out", "", 1).unwrap().remove(0);
    let parcel = Parcel::from_bytes(&stored.value).unwrap();
    let arrive = Op::Arrive(Box::new(Arrive { key: key("arrived"), ticket: tickets[1].clone(), parcel }));
    script.device(arrive.clone(), true).await;
    script.device(arrive, false).await;
}

async fn commands(script: &mut Script<'_>) {
    let send = |name: &str, command| Op::SendCommand(SendCommand { key: key(name), command });
    let version = script.auth_version("d2");
    let lock = |token: &str, lock_ms| {
        let token = token.to_owned();
        Op::LockCommand(LockCommand { key: key("d2"), auth_version: version, token, lock_ms })
    };
    let settle = |token: &str, settle: Settle| {
        Op::SettleCommand(SettleCommand {
            key: key("d2"),
            token: token.to_owned(),
            settle: settle as i32,
            auth_version: version,
            ..SettleCommand::default()
        })
    };
    for (at, ack) in
        [AckMode::Full, AckMode::Positive, AckMode::Negative, AckMode::None].into_iter().enumerate()
    {
        script.device(send("d2", command(ack, &format!("m{at}"), 0)), true).await;
    }
    script.device(lock("a", 60_000), true).await;
    script.device(settle("b", Settle::Complete), false).await;
    script.device(settle("a", Settle::Complete), true).await;
    script.device(lock("a", 60_000), true).await;
    script.device(settle("a", Settle::Reject), true).await;
    // Given back until it has been given out too often.
    for _ in 0..10 {
        script.device(lock("c", 60_000), true).await;
        script.device(settle("c", Settle::Abandon), true).await;
    }
    // One that is too old, and one that is locked when its time comes.
    let soon = script.now + 50;
    script.device(send("d2", command(AckMode::Full, "late", soon)), true).await;
    script.device(lock("d", 5), true).await;
    script.now += 1_000;
    script.device(Op::ExpireCommands(ExpireCommands { keys: vec![key("d2"), key("d1")] }), true).await;
    script.device(send("off", command(AckMode::Full, "", 0)), false).await;
    script.device(send("d2", command(AckMode::Full, "", START)), false).await;

    // By session and number, as MQTT does.
    let live = script.live("d1");
    let sent = script.device(send("d1", command(AckMode::Full, "mqtt", 0)), true).await.command.unwrap();
    let by_number = |settle: Settle| {
        let epoch = live;
        let sequence = sent.sequence;
        let settle = settle as i32;
        Op::SettleCommand(SettleCommand {
            key: key("d1"),
            epoch,
            sequence,
            settle,
            ..SettleCommand::default()
        })
    };
    script.device(by_number(Settle::Abandon), true).await;
    script.device(by_number(Settle::Complete), true).await;
    for _ in 0..50 {
        script.device(send("d1", command(AckMode::Full, "", 0)), true).await;
    }
    script.device(send("d1", command(AckMode::Full, "", 0)), false).await;
    script.device(Op::PurgeCommands(PurgeCommands { key: key("d1"), sequence: None }), true).await;
    for name in ["d0", "d1", "d2"] {
        script.device(send(name, command(AckMode::Full, "waits", 0)), true).await;
    }
    script.device(lock("held", 60_000), true).await;

    let lock = |token: &str| Op::LockFeedback(LockFeedback { token: token.to_owned(), lock_ms: 60_000 });
    let settle = |token: &str, settle: Settle| {
        Op::SettleFeedback(SettleFeedback { token: token.to_owned(), settle: settle as i32 })
    };
    assert_eq!(script.device(lock("f"), true).await.feedback.len(), 54);
    script.device(settle("f", Settle::Abandon), true).await;
    script.device(lock("g"), true).await;
    script.device(settle("g", Settle::Complete), true).await;
    script.device(settle("g", Settle::Complete), false).await;
    script.device(send("d1", command(AckMode::Full, "purged", 0)), true).await;
    script.device(Op::PurgeCommands(PurgeCommands { key: key("d1"), sequence: None }), true).await;
}

async fn uploads_and_documents(script: &mut Script<'_>) {
    let version = script.auth_version("d0");
    let begin = |id: &str, expires_ms| {
        let correlation_id = id.to_owned();
        let blob = format!("d0/{id}.txt");
        let upload = UploadRow { correlation_id, blob, started_ms: 0, expires_ms };
        Op::BeginUpload(BeginUpload { key: key("d0"), auth_version: version, upload })
    };
    let expires = script.now + 100_000;
    for n in 0..10 {
        script.device(begin(&format!("u{n}"), expires), true).await;
    }
    script.device(begin("one-more", expires), false).await;
    let event = EventRow {
        device: "d0".to_owned(),
        time_ms: script.now,
        system: vec![SystemPropertyRow { id: 1, value: "id".to_owned() }],
        properties: vec![Property { name: "opType".to_owned(), value: "fileUpload".to_owned() }],
        body: json("{\"blob\":1}"),
        endpoints: endpoints::EVENTS,
    };
    let finish = |id: &str, event| {
        let correlation_id = id.to_owned();
        Op::FinishUpload(FinishUpload { key: key("d0"), auth_version: version, correlation_id, event })
    };
    script.device(finish("u3", event.clone()), true).await;
    script.device(finish("u3", event.clone()), false).await;
    script.device(finish("u4", EventRow::default()), true).await;

    let put = |name: &str, value: &str, condition, delete| {
        Op::PutDocument(PutDocument { name: name.to_owned(), value: json(value), condition, delete })
    };
    let first = script.device(put("state/a", "1", Condition::absent(), false), true).await.number;
    script.device(put("state/a", "2", Condition::absent(), false), false).await;
    script.device(put("state/a", "2", Condition::tag(first), false), true).await;
    script.device(put("state/b", "", Condition::upsert(), false), true).await;
    script.device(put("state/b", "", Condition::any(), true), true).await;
    script.device(Op::Emit(Emit { event: EventRow { time_ms: 0, ..event } }), true).await;
    let ops = [
        put("state/c", "3", Condition::absent(), false),
        put("state/a", "3", Condition::absent(), false),
        self::put(key("bulk"), Condition::absent(), DeviceSpec::default()),
        self::put(key("bulk2"), Condition::absent(), DeviceSpec::default()),
    ];
    let ops = ops.into_iter().map(|op| BulkItem { op: Some(op) }).collect();
    let replies = script.device(Op::Bulk(Bulk { ops }), true).await.replies;
    let accepted: Vec<bool> = replies.iter().map(|reply| reply.error.is_none()).collect();
    assert_eq!(accepted, [true, false, true, true]);
}

impl Script<'_> {
    fn query(&self) -> DeviceQuery<'_> {
        DeviceQuery::new(self.node.storage.store.as_ref(), super::MAIN)
    }

    fn auth_version(&self, device: &str) -> u64 {
        self.query().device(&key(device)).unwrap().unwrap().auth_version
    }

    fn live(&self, device: &str) -> u64 {
        self.query().session(&key(device)).unwrap().unwrap().epoch
    }
}

pub(super) async fn run(script: &mut Script<'_>) {
    registry(script).await;
    twins(script).await;
    sessions(script).await;
    commands(script).await;
    uploads_and_documents(script).await;
}

/// Updates that keep fields, a session that changes its key and outlasts a rotation, and the ETag of a deleted identity.
pub(super) async fn identities_of_level_4(script: &mut Script<'_>) {
    let with = |primary: &str| DeviceSpec { auth: sas(primary), ..DeviceSpec::default() };
    script.device(put(key("rotated"), Condition::absent(), with("Zmlyc3Q=")), true).await;
    let kept = PutDevice {
        key: key("rotated"),
        condition: Condition::any(),
        keeps_status: true,
        keeps_auth: true,
        partial: Some(Box::new(PartialUpdate {
            edge: Some(false),
            device_scope: Some("scope".to_owned()),
            parent_scopes: vec!["scope".to_owned()],
            keeps_parent_scopes: true,
            keeps_status_reason: true,
            keeps_managed_by: true,
        })),
        auth_version: script.auth_version("rotated"),
        ..PutDevice::default()
    };
    script.device(Op::PutDevice(kept), true).await;
    let auth_version = script.auth_version("rotated");
    for slot in [CredentialSlot::Primary, CredentialSlot::Secondary] {
        let continues = if slot == CredentialSlot::Primary { 0 } else { script.live("rotated") };
        let open = OpenSession {
            key: key("rotated"),
            auth_version,
            credential: slot as i32,
            continues,
            ..OpenSession::default()
        };
        script.device(Op::OpenSession(open), true).await;
    }
    let epoch = script.live("rotated");
    script.device(put(key("rotated"), Condition::any(), with("dGhpcmQ=")), true).await;
    assert_eq!(script.live("rotated"), epoch);
    // The end of a session on a silent node.
    let lost = CloseSession { key: key("rotated"), epoch, fence: true, ..CloseSession::default() };
    script.device(Op::CloseSession(lost), true).await;
    script.device(put(key("retired"), Condition::absent(), DeviceSpec::default()), true).await;
    script
        .device(Op::DeleteDevice(DeleteDevice { key: key("retired"), condition: Condition::any() }), true)
        .await;
}

/// A session that a gateway has opened, and a revocation of the gateway that isn't completed. It needs feature level 4.
pub(super) async fn edge_gateway(script: &mut Script<'_>) {
    let scope = "ms-azure-iot-edge://gateway-1".to_owned();
    let gateway = DeviceSpec { edge: true, device_scope: scope.clone(), ..DeviceSpec::default() };
    script.device(put(key("gateway"), Condition::absent(), gateway.clone()), true).await;
    let child = DeviceSpec { parent_scopes: vec![scope.clone()], ..DeviceSpec::default() };
    script.device(put(key("child"), Condition::absent(), child), true).await;
    let open = OpenSession {
        key: key("child"),
        auth_version: script.auth_version("child"),
        credential: CredentialSlot::Gateway as i32,
        gateway: Some(Box::new(GatewayGrant { scope, auth_version: script.auth_version("gateway") })),
        ..OpenSession::default()
    };
    script.device(Op::OpenSession(open), true).await;
    script
        .device(put(key("gateway"), Condition::any(), DeviceSpec { disabled: true, ..gateway }), true)
        .await;
}

/// A change of a tag that routes read, which keeps the old tags. It needs feature level 4.
pub(super) async fn watched_twin(script: &mut Script<'_>) {
    script.device(put(key("watched"), Condition::absent(), DeviceSpec::default()), true).await;
    let watch = twin_history::watch(&[vec!["tags".to_owned(), "site".to_owned()]]);
    script.device(Op::PutDocument(watch), true).await;
    script.device(patch(key("watched"), "{\"site\":\"b\"}", "", false, Condition::any()), true).await;
    assert_eq!(script.query().documents("twin-history/old/", "", 10).unwrap().len(), 1);
}

/// The time of a message, and a session with an address and a disconnect reason. They need feature level 4.
pub(super) async fn activity(script: &mut Script<'_>) {
    script.device(put(key("active"), Condition::absent(), DeviceSpec::default()), true).await;
    let open = OpenSession {
        key: key("active"),
        auth_version: script.auth_version("active"),
        address: "192.0.2.17".to_owned(),
        ..OpenSession::default()
    };
    let epoch = script.device(Op::OpenSession(open), true).await.opened.unwrap().session.epoch;
    let times = vec![ActivityTime { key: key("active"), message_ms: script.now }];
    script.device(Op::NoteActivity(NoteActivity { times }), true).await;
    let reason = DisconnectReason::KeepAliveTimeout as i32;
    let close = CloseSession { key: key("active"), epoch, reason, ..CloseSession::default() };
    script.device(Op::CloseSession(close), true).await;
}

//! Cloud-to-device messages (P13). Each message ends once, with the correct outcome. A lock token is valid for one
//! delivery.

use bytes::Bytes;
use fleetline_devices::level_limits::{
    COMMAND_MAX, COMMAND_TTL_MS, COMMAND_TTL_MS_MAX, DELIVERIES_MAX, QUEUE_MAX,
};
use fleetline_devices::*;
use fleetline_iothub::errors::ErrorCode;
use fleetline_types::Feature;

use crate::integration::kit::*;

fn d() -> DeviceKey {
    DeviceKey::device("d")
}

/// The feedback that has come since the last call: message id and outcome.
fn outcomes(hub: &mut Hub) -> Vec<(String, Outcome)> {
    let locked = hub.ok(Op::LockFeedback(LockFeedback { token: "f".into(), lock_ms: 1000 })).feedback;
    if !locked.is_empty() {
        hub.ok(Op::SettleFeedback(SettleFeedback { token: "f".into(), settle: Settle::Complete as i32 }));
    }
    locked.into_iter().map(|row| (row.message_id.clone(), row.outcome())).collect()
}

fn waiting(hub: &Hub) -> Vec<String> {
    let rows = hub.query().commands(&d(), 0, hub.now, usize::MAX).unwrap();
    rows.into_iter().map(|row| row.message_id).collect()
}

fn locked(hub: &mut Hub, token: &str) -> Option<CommandRow> {
    let auth = hub.auth(&d());
    hub.ok(lock(&d(), auth, token)).command
}

/// The fields of a sent command that the hub sets, and those that it keeps.
#[test]
fn the_hub_sets_its_fields_of_a_sent_message() {
    let mut hub = Hub::with(&["d"]);
    let given = CommandRow {
        sequence: 9,
        enqueued_ms: 9,
        deliveries: 9,
        lock_token: "x".into(),
        locked_until_ms: u64::MAX,
        ..command("a")
    };
    let row = hub.ok(send(&d(), given)).command.unwrap();
    let expected = CommandRow {
        sequence: 2 << 8,
        enqueued_ms: START,
        expires_ms: START + COMMAND_TTL_MS,
        ..command("a")
    };
    assert_eq!(row, expected);
    assert_eq!(hub.query().commands(&d(), 0, START, 9).unwrap(), [expected]);
}

/// The sender's expiry time is capped at two days. A time in the past is refused.
#[test]
fn expiry_times_are_capped_and_validated() {
    let mut hub = Hub::with(&["d"]);
    let with = |expires_ms| send(&d(), CommandRow { expires_ms, ..command("a") });
    for (given, kept) in [
        (START + 1, START + 1),
        (START + COMMAND_TTL_MS_MAX, START + COMMAND_TTL_MS_MAX),
        (START + COMMAND_TTL_MS_MAX + 1, START + COMMAND_TTL_MS_MAX),
        (u64::MAX, START + COMMAND_TTL_MS_MAX),
    ] {
        assert_eq!(hub.ok(with(given)).command.unwrap().expires_ms, kept);
    }
    for passed in [1, START] {
        hub.refused(with(passed), ErrorCode::ArgumentInvalid);
    }
}

/// A partition at this feature level, with the device `d` and no events.
fn at_level(level: u32) -> Hub {
    let mut hub = Hub::with(&["d"]);
    hub.state.set_level(level);
    hub.state.set_limits(DeviceLimits::at(level));
    hub.events();
    hub
}

#[test]
fn a_message_waits_for_weeks_only_from_level_5_on() {
    const DAY: u64 = 86_400_000;
    let level = Feature::WaitingWork.level();
    for (level, kept) in [(level - 1, vec![]), (level, vec!["a"])] {
        let mut hub = at_level(level);
        hub.ok(send(&d(), CommandRow { expires_ms: START + 30 * DAY, ..command("a") }));
        hub.now += 30 * DAY - 1;
        hub.ok(Op::ExpireCommands(ExpireCommands { keys: vec![d()] }));
        assert_eq!(waiting(&hub), kept);
        assert_eq!(hub.events(), []);
    }
}

#[test]
fn each_outcome_is_one_event() {
    let mut hub = at_level(Feature::WaitingWork.level());
    let auth = hub.auth(&d());
    for (id, how, times) in
        [("a", Settle::Complete, 1), ("b", Settle::Reject, 1), ("c", Settle::Abandon, DELIVERIES_MAX)]
    {
        hub.ok(send(&d(), command(id)));
        for _ in 0..times {
            locked(&mut hub, "t").unwrap();
            hub.ok(settle(&d(), auth, "t", how));
        }
    }
    hub.ok(send(&d(), command("d")));
    hub.ok(Op::PurgeCommands(PurgeCommands { key: d(), sequence: None }));
    hub.ok(send(&d(), command("e")));
    hub.now += COMMAND_TTL_MS;
    hub.ok(Op::ExpireCommands(ExpireCommands { keys: vec![d()] }));
    let events = hub.events();
    let ended =
        events.iter().map(|event| format!("{} {}", event_name(event), json(&event.body)["messageId"]));
    assert_eq!(
        ended.collect::<Vec<_>>(),
        [
            r#"commandCompleted d "a""#,
            r#"commandRejected d "b""#,
            r#"commandDeadLettered d "c""#,
            r#"commandPurged d "d""#,
            r#"commandExpired d "e""#,
        ]
    );
    // Telemetry has another bit, so its consumers don't get these events.
    assert!(events.iter().all(|event| event.endpoints == endpoints::EVENTS));
}

/// "404001: the device either isn't registered or is disabled."
#[test]
fn sends_to_missing_or_disabled_identities_are_refused() {
    let mut hub = Hub::with(&["d"]);
    let m = DeviceKey::module("d", "m");
    hub.refused(send(&DeviceKey::device("x"), command("a")), ErrorCode::DeviceNotFound);
    hub.refused(send(&m, command("a")), ErrorCode::ModuleNotFound);
    hub.ok(put(m.clone(), Condition::absent()));
    hub.ok(send(&m, command("a")));
    assert_eq!(hub.query().command_count(&d()).unwrap(), 0, "a module's queue is its own");
    hub.ok(disable(d(), true));
    for key in [d(), m] {
        hub.refused(send(&key, command("a")), ErrorCode::DeviceNotFound);
    }
}

/// A queue holds 50 messages. Another message is refused until one is settled or expires.
#[test]
fn a_full_queue_refuses_messages() {
    let mut hub = Hub::with(&["d"]);
    for n in 0..QUEUE_MAX {
        let expires_ms = START + if n == 7 { 10 } else { 1000 };
        hub.ok(send(&d(), CommandRow { expires_ms, ..command(&n.to_string()) }));
    }
    hub.refused(send(&d(), command("more")), ErrorCode::DeviceMaximumQueueDepthExceeded);
    assert_eq!(hub.query().command_count(&d()).unwrap(), QUEUE_MAX);
    hub.now += 10;
    hub.ok(send(&d(), command("more")));
    hub.refused(send(&d(), command("again")), ErrorCode::DeviceMaximumQueueDepthExceeded);
    assert_eq!(outcomes(&mut hub), [("7".to_owned(), Outcome::Expired)]);
}

/// A message has at most 65,536 bytes, counting its body and values.
#[test]
fn oversized_messages_are_refused() {
    let mut hub = Hub::with(&["d"]);
    let with = |body: usize, value: usize| {
        let properties = vec![Property { name: "n".into(), value: "v".repeat(value) }];
        send(&d(), CommandRow { body: vec![0; body].into(), properties, ..CommandRow::default() })
    };
    hub.ok(send(&d(), CommandRow { body: vec![0; COMMAND_MAX].into(), ..CommandRow::default() }));
    hub.ok(with(COMMAND_MAX - 10, 9));
    hub.refused(with(COMMAND_MAX - 10, 10), ErrorCode::MessageTooLarge);
    let body = Bytes::from(vec![0; COMMAND_MAX + 1]);
    hub.refused(send(&d(), CommandRow { body, ..CommandRow::default() }), ErrorCode::MessageTooLarge);
    let properties = vec![Property::default(); 101];
    hub.refused(send(&d(), CommandRow { properties, ..CommandRow::default() }), ErrorCode::MessageTooLarge);
}

/// A lock returns nothing if all messages are locked. A locked message is exclusive until its lock expires.
#[test]
fn a_lock_takes_the_oldest_unlocked_message() {
    let mut hub = Hub::with(&["d"]);
    let auth = hub.auth(&d());
    hub.refused(lock(&d(), auth + 1, "t"), ErrorCode::ServerBusy);
    hub.refused(lock(&d(), auth, ""), ErrorCode::ArgumentInvalid);
    assert_eq!(locked(&mut hub, "t0"), None);
    for text in ["a", "b"] {
        hub.ok(send(&d(), command(text)));
    }
    let first = locked(&mut hub, "t1").unwrap();
    assert_eq!((first.message_id.as_str(), first.lock_token.as_str()), ("a", "t1"));
    assert_eq!(first.locked_until_ms, START + 60_000);
    assert_eq!(locked(&mut hub, "t2").unwrap().message_id, "b");
    assert_eq!(locked(&mut hub, "t3"), None);
    assert_eq!(waiting(&hub), [""; 0]);
    assert_eq!(hub.query().command_count(&d()).unwrap(), 2);
    hub.now += 59_999;
    hub.ok(settle(&d(), auth, "t2", Settle::Complete));
    hub.now += 1;
    // The lock has expired. Its token is invalid, and the message is delivered again with a new token.
    hub.refused(settle(&d(), auth, "t1", Settle::Complete), ErrorCode::DeviceMessageLockLost);
    let again = locked(&mut hub, "t4").unwrap();
    assert_eq!((again.message_id.as_str(), again.deliveries), ("a", 0), "a lost lock doesn't count");
    hub.refused(settle(&d(), auth, "t1", Settle::Complete), ErrorCode::DeviceMessageLockLost);
    hub.ok(settle(&d(), auth, "t4", Settle::Complete));
    hub.refused(settle(&d(), auth, "t4", Settle::Complete), ErrorCode::DeviceMessageLockLost);
    assert_eq!(outcomes(&mut hub), [("b".to_owned(), Outcome::Success), ("a".to_owned(), Outcome::Success)]);
}

/// Covers each final outcome, by lock token and by session.
#[test]
fn settling_ends_a_message() {
    for by_session in [false, true] {
        for (how, outcome) in [(Settle::Complete, Outcome::Success), (Settle::Reject, Outcome::Rejected)] {
            let mut hub = Hub::with(&["d"]);
            let epoch = hub.open(&d(), place(1, 1)).session.epoch;
            let sequence = hub.ok(send(&d(), command("a"))).command.unwrap().sequence;
            let auth = hub.auth(&d());
            let op = if by_session {
                settle_in_session(&d(), epoch, sequence, how)
            } else {
                locked(&mut hub, "t").unwrap();
                // Another receiver holds the lock now.
                hub.refused(settle_in_session(&d(), epoch, sequence, how), ErrorCode::DeviceMessageLockLost);
                settle(&d(), auth, "t", how)
            };
            hub.ok(op.clone());
            hub.refused(op, ErrorCode::DeviceMessageLockLost);
            assert_eq!(outcomes(&mut hub), [("a".to_owned(), outcome)]);
            assert_eq!((waiting(&hub).len(), hub.query().command_count(&d()).unwrap()), (0, 0));
        }
    }
}

/// Settling is refused for an ended session, a token with an old proof, a disabled device, and an unknown number.
#[test]
fn invalid_settlements_are_refused() {
    let mut hub = Hub::with(&["d"]);
    let epoch = hub.open(&d(), place(1, 1)).session.epoch;
    let sequence = hub.ok(send(&d(), command("a"))).command.unwrap().sequence;
    hub.refused(
        settle_in_session(&d(), epoch, sequence + 1, Settle::Complete),
        ErrorCode::DeviceMessageLockLost,
    );
    hub.refused(
        settle_in_session(&d(), epoch + 1, sequence, Settle::Complete),
        ErrorCode::DeviceConnectionClosedRemotely,
    );
    let unknown = SettleCommand { key: d(), epoch, sequence, settle: 9, ..SettleCommand::default() };
    hub.refused(Op::SettleCommand(unknown), ErrorCode::ArgumentInvalid);
    let auth = hub.auth(&d());
    locked(&mut hub, "t").unwrap();
    hub.refused(settle(&d(), auth - 1, "t", Settle::Complete), ErrorCode::ServerBusy);
    hub.refused(settle(&d(), auth, "u", Settle::Complete), ErrorCode::DeviceMessageLockLost);
    hub.ok(disable(d(), true));
    let now = hub.auth(&d());
    hub.refused(settle(&d(), now, "t", Settle::Complete), ErrorCode::DeviceDisabled);
    hub.refused(lock(&d(), now, "v"), ErrorCode::DeviceDisabled);
    hub.refused(
        settle_in_session(&d(), epoch, sequence, Settle::Complete),
        ErrorCode::DeviceConnectionClosedRemotely,
    );
    assert_eq!(hub.query().command_count(&d()).unwrap(), 1);
}

/// An abandoned message keeps its position and its delivery count. It ends when it is abandoned for the tenth time.
#[test]
fn an_abandoned_message_is_redelivered() {
    let mut hub = Hub::with(&["d"]);
    let auth = hub.auth(&d());
    for text in ["a", "b"] {
        hub.ok(send(&d(), command(text)));
    }
    for count in 0..DELIVERIES_MAX {
        let row = locked(&mut hub, &format!("t{count}")).unwrap();
        assert_eq!((row.message_id.as_str(), row.deliveries), ("a", count));
        hub.ok(settle(&d(), auth, &format!("t{count}"), Settle::Abandon));
        hub.refused(
            settle(&d(), auth, &format!("t{count}"), Settle::Complete),
            ErrorCode::DeviceMessageLockLost,
        );
    }
    assert_eq!(outcomes(&mut hub), [("a".to_owned(), Outcome::DeliveryCountExceeded)]);
    assert_eq!(locked(&mut hub, "t").unwrap().message_id, "b");
}

/// An expired message is neither listed nor locked, and ends at the next check. While its lock is valid, its receiver
/// can still settle it.
#[test]
fn expired_messages_are_not_delivered() {
    let mut hub = Hub::with(&["d"]);
    let auth = hub.auth(&d());
    for (text, expires_ms) in [("a", START + 10), ("b", START + 20), ("c", START + 30)] {
        hub.ok(send(&d(), CommandRow { expires_ms, ..command(text) }));
    }
    hub.now = START + 5;
    assert_eq!(locked(&mut hub, "t").unwrap().message_id, "a");
    hub.now = START + 19;
    hub.ok(expire(&d()));
    assert_eq!(outcomes(&mut hub), []);
    assert_eq!(hub.query().queues(b"", 9).unwrap().rows, [(d(), START + 10)]);
    hub.now = START + 20;
    assert_eq!(waiting(&hub), ["c"], "b has expired although it is still stored");
    hub.ok(expire(&d()));
    assert_eq!(outcomes(&mut hub), [("b".to_owned(), Outcome::Expired)]);
    hub.ok(settle(&d(), auth, "t", Settle::Complete));
    assert_eq!(outcomes(&mut hub), [("a".to_owned(), Outcome::Success)]);
    assert_eq!(hub.query().queues(b"", 9).unwrap().rows, [(d(), START + 30)]);
    hub.now = START + 30;
    assert_eq!(locked(&mut hub, "u"), None, "locking ends expired messages");
    assert_eq!(outcomes(&mut hub), [("c".to_owned(), Outcome::Expired)]);
    hub.ok(Op::ExpireCommands(ExpireCommands { keys: vec![d(), DeviceKey::device("x")] }));
}

/// A lock that expires after its message doesn't return the message to the queue.
#[test]
fn an_expired_message_ends_when_its_lock_expires() {
    let mut hub = Hub::with(&["d"]);
    hub.ok(send(&d(), CommandRow { expires_ms: START + 10, ..command("a") }));
    locked(&mut hub, "t").unwrap();
    hub.now += 60_000;
    let auth = hub.auth(&d());
    hub.refused(settle(&d(), auth, "t", Settle::Complete), ErrorCode::DeviceMessageLockLost);
    hub.ok(expire(&d()));
    assert_eq!(outcomes(&mut hub), [("a".to_owned(), Outcome::Expired)]);
}

/// A purge also ends locked messages, and returns the count.
#[test]
fn a_purge_ends_all_messages() {
    let mut hub = Hub::with(&["d"]);
    let purge = |key| Op::PurgeCommands(PurgeCommands { key, sequence: None });
    hub.refused(purge(DeviceKey::device("x")), ErrorCode::DeviceNotFound);
    assert_eq!(hub.ok(purge(d())).number, 0);
    for text in ["a", "b", "c"] {
        hub.ok(send(&d(), command(text)));
    }
    locked(&mut hub, "t").unwrap();
    assert_eq!(hub.ok(purge(d())).number, 3);
    let auth = hub.auth(&d());
    hub.refused(settle(&d(), auth, "t", Settle::Complete), ErrorCode::DeviceMessageLockLost);
    let ended: Vec<_> = outcomes(&mut hub).into_iter().map(|(_, outcome)| outcome).collect();
    assert_eq!(ended, [Outcome::Purged; 3]);
}

#[test]
fn a_withdrawal_ends_one_message_and_needs_level_6() {
    let mut hub = at_level(Feature::WaitingWork.level());
    let sent = ["a", "b", "c"].map(|id| hub.ok(send(&d(), command(id))).command.unwrap().sequence);
    let withdraw = || Op::PurgeCommands(PurgeCommands { key: d(), sequence: Some(sent[1]) });
    hub.refused(withdraw(), ErrorCode::ArgumentInvalid);
    hub.state.set_level(Feature::CommandWithdrawal.level());
    assert_eq!([hub.ok(withdraw()).number, hub.ok(withdraw()).number], [1, 0]);
    assert_eq!(waiting(&hub), ["a", "c"]);
    assert_eq!(outcomes(&mut hub), [("b".to_owned(), Outcome::Purged)]);
    check_head(&hub.store);
}

/// The feedback on an earlier message stays too. Release 0.5.0 deletes both without a trace, and replicas must agree with it.
#[test]
fn deleting_a_device_purges_its_messages_and_those_of_its_modules_from_level_6() {
    for (level, expected) in [(5, &[][..]), (6, &["earlier", "module", "device"][..])] {
        let mut hub = at_level(level);
        let module = DeviceKey::module("d", "m");
        hub.ok(put(module.clone(), Condition::absent()));
        hub.ok(send(&d(), command("earlier")));
        hub.ok(Op::PurgeCommands(PurgeCommands { key: d(), sequence: None }));
        hub.ok(send(&d(), command("device")));
        hub.ok(send(&module, command("module")));
        hub.events();
        hub.ok(Op::bulk([Op::DeleteDevice(DeleteDevice { key: d(), condition: Condition::any() })]));
        let events: Vec<_> =
            hub.events().iter().map(|event| json(&event.body)["messageId"].clone()).collect();
        let ended: Vec<&str> = events.iter().filter_map(|id| id.as_str()).collect();
        assert_eq!(ended, expected.get(1..).unwrap_or_default());
        check_head(&hub.store);
        let feedback = hub.ok(Op::LockFeedback(LockFeedback { token: "f".into(), lock_ms: 1000 })).feedback;
        assert!(
            feedback.iter().all(|row| row.outcome == Outcome::Purged as i32 && !row.generation.is_empty())
        );
        let mut ids: Vec<&str> = feedback.iter().map(|row| row.message_id.as_str()).collect();
        ids.sort_by_key(|id| expected.iter().position(|other| other == id));
        assert_eq!(ids, expected);
    }
}

/// Only a connected device is notified.
#[test]
fn new_and_abandoned_messages_notify_the_session() {
    let mut hub = Hub::with(&["d"]);
    hub.ok(send(&d(), command("a")));
    assert_eq!(hub.effects, []);
    let epoch = hub.open(&d(), place(1, 2)).session.epoch;
    let wake = [Effect::Wake { place: place(1, 2), key: d(), epoch, wake: Wake::Commands }];
    let sequence = hub.ok(send(&d(), command("b"))).command.unwrap().sequence;
    assert_eq!(hub.effects, wake);
    hub.ok(settle_in_session(&d(), epoch, sequence, Settle::Abandon));
    assert_eq!(hub.effects, wake);
    hub.ok(settle_in_session(&d(), epoch, sequence, Settle::Complete));
    assert_eq!(hub.effects, []);
}

/// The list starts after the given sequence number, and respects the limit.
#[test]
fn messages_are_listed_after_a_sequence_number() {
    let mut hub = Hub::with(&["d", "dd"]);
    hub.ok(put(DeviceKey::module("d", "m"), Condition::absent()));
    for key in [DeviceKey::module("d", "m"), DeviceKey::device("dd")] {
        hub.ok(send(&key, command("other")));
    }
    let sequences: Vec<u64> =
        (0..4).map(|n| hub.ok(send(&d(), command(&n.to_string()))).command.unwrap().sequence).collect();
    let list = |after, limit| -> Vec<u64> {
        let rows = hub.query().commands(&d(), after, hub.now, limit).unwrap();
        rows.into_iter().map(|row| row.sequence).collect()
    };
    assert_eq!(list(0, 9), sequences);
    assert_eq!(list(sequences[1], 9), sequences[2..]);
    assert_eq!(list(sequences[0] - 1, 2), sequences[..2]);
    assert_eq!(list(u64::MAX, 9), [0; 0]);
}

fn lose_a_change(hub: &mut Hub) {
    hub.state.entries_lost(fleetline_types::LogIndex(1000)..fleetline_types::LogIndex(1001));
}

/// The lost change has sent the message that the device then locked and completed.
#[test]
fn a_recovery_settles_nothing_in_place_of_a_lost_message() {
    let mut hub = Hub::with(&["d"]);
    hub.ok(send(&d(), command("purged")));
    hub.ok(Op::PurgeCommands(PurgeCommands { key: d(), sequence: None }));
    lose_a_change(&mut hub);
    hub.ok(send(&d(), command("unseen")));
    locked(&mut hub, "t");
    let auth = hub.auth(&d());
    hub.apply(settle(&d(), auth, "t", Settle::Complete));
    assert_eq!(waiting(&hub), ["unseen"]);
    assert_eq!(outcomes(&mut hub), []);
    hub.state = load(&hub.store);
    assert_eq!(outcomes(&mut hub), [("purged".to_owned(), Outcome::Purged)]);
}

/// The lost change has purged the queue, and the device has completed one more message.
#[test]
fn a_recovery_keeps_the_messages_for_which_a_lost_change_made_room() {
    let mut hub = Hub::with(&["d"]);
    let fill = |hub: &mut Hub| (0..QUEUE_MAX).for_each(|_| drop(hub.ok(send(&d(), command("a")))));
    fill(&mut hub);
    lose_a_change(&mut hub);
    fill(&mut hub);
    assert!(hub.apply(send(&d(), command("refused"))).error.is_some());
    let auth = hub.auth(&d());
    hub.apply(settle(&d(), auth, "t", Settle::Complete));
    hub.ok(send(&d(), command("a")));
    check_head(&hub.store);
    assert_eq!(
        hub.ok(Op::PurgeCommands(PurgeCommands { key: d(), sequence: None })).number,
        u64::from(2 * QUEUE_MAX + 1)
    );
}

/// Release 0.3.0 sees only the front of a queue that a recovery has left too long.
#[test]
fn a_long_queue_is_seen_completely_only_from_level_4() {
    for (level, seen) in [(3, QUEUE_MAX), (4, QUEUE_MAX + 1)] {
        let mut hub = Hub::with(&["d"]);
        lose_a_change(&mut hub);
        (0..=QUEUE_MAX).for_each(|_| drop(hub.ok(send(&d(), command("a")))));
        hub.state = load(&hub.store);
        hub.state.set_level(level);
        assert_eq!(
            hub.ok(Op::PurgeCommands(PurgeCommands { key: d(), sequence: None })).number,
            u64::from(seen)
        );
    }
}

fn at_level_4(messages: &[&str]) -> (Hub, Vec<u64>) {
    let mut hub = Hub::with(&["d"]);
    hub.state.set_level(Feature::DeliveryCounts.level());
    let sequences =
        messages.iter().map(|text| hub.ok(send(&d(), command(text))).command.unwrap().sequence).collect();
    (hub, sequences)
}

fn note(epoch: u64, sequence: u64, session_ended: bool) -> Op {
    Op::NoteDelivery(NoteDelivery { key: d(), epoch, sequence, session_ended })
}

#[test]
fn expired_locks_count_as_deliveries_from_level_4() {
    let (mut hub, _) = at_level_4(&["poison", "next"]);
    for count in 0..DELIVERIES_MAX {
        let row = locked(&mut hub, &format!("t{count}")).unwrap();
        assert_eq!((row.message_id.as_str(), row.deliveries), ("poison", count));
        hub.now += 60_000;
    }
    let row = locked(&mut hub, "t").unwrap();
    assert_eq!((row.message_id.as_str(), row.deliveries), ("next", 0));
    assert_eq!(hub.discards, [Discard::DeadLettered { key: d(), message_id: "poison".into() }]);
    assert_eq!(outcomes(&mut hub), [("poison".to_owned(), Outcome::DeliveryCountExceeded)]);
}

/// The first session is reported late. Each later session records its delivery in advance, and repeats that request.
#[test]
fn each_session_that_gets_a_message_counts_once() {
    let (mut hub, sequences) = at_level_4(&["poison", "next"]);
    let first = hub.open(&d(), place(1, 0)).session.epoch;
    for count in 1..=DELIVERIES_MAX {
        let epoch = hub.open(&d(), place(1, count.into())).session.epoch;
        if count == 1 {
            hub.refused(note(first, sequences[0], false), ErrorCode::DeviceConnectionClosedRemotely);
            hub.ok(note(first, sequences[0], true));
        }
        for _ in 0..2 {
            let deliveries = hub.ok(note(epoch, sequences[0], false)).command.map(|row| row.deliveries);
            assert_eq!(deliveries, (count < DELIVERIES_MAX).then_some(count));
        }
    }
    assert_eq!(waiting(&hub), ["next"]);
    assert_eq!(outcomes(&mut hub), [("poison".to_owned(), Outcome::DeliveryCountExceeded)]);
}

#[test]
fn a_noted_delivery_is_no_lock_and_needs_level_4() {
    let (mut hub, sequences) = at_level_4(&["a"]);
    let epoch = hub.open(&d(), place(1, 1)).session.epoch;
    let token = hub.ok(note(epoch, sequences[0], false)).command.unwrap().lock_token;
    let auth = hub.auth(&d());
    hub.refused(settle(&d(), auth, &token, Settle::Complete), ErrorCode::DeviceMessageLockLost);
    hub.ok(settle_in_session(&d(), epoch, sequences[0], Settle::Abandon));
    assert_eq!(locked(&mut hub, "t").unwrap().deliveries, 1);
    hub.state.set_level(3);
    hub.refused(note(epoch, sequences[0], true), ErrorCode::ArgumentInvalid);
}

#[test]
fn a_closed_session_withdraws_its_noted_delivery() {
    let (mut hub, sequences) = at_level_4(&["a"]);
    for number in 0..=DELIVERIES_MAX {
        let epoch = hub.open(&d(), place(1, number.into())).session.epoch;
        assert_eq!(hub.ok(note(epoch, sequences[0], false)).command.unwrap().deliveries, 0);
        hub.ok(close(&d(), epoch, true));
    }
    assert_eq!(waiting(&hub), ["a"]);
}

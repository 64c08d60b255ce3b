//! The kinds of documents that MQTT topics store, and what happens to each after a restore or a recovery.
//!
//! Partitions are backed up one after the other, and a recovery's survivor may be behind in any of them. So a document
//! can name messages that their partition no longer has. Its reader then continues at the end of that partition.

use bytes::Bytes;
use fleetline_devices::after_restore::documents::{AfterRestore, DocumentKind, Offsets};
use fleetline_topics::{backlog, message, quota};
use fleetline_types::{Offset, PartitionId};
use prost::Message as _;

use crate::backlog::rows::{CHECKED_NAME, QUEUE, restored_checked, restored_queue};
use crate::bridges::client_id_and_filters::REMOTE_SESSION;
use crate::bridges::cursors;
use crate::bridges::import_writer::LAST_IMPORT;
use crate::bridges::retained_deletions::DELETIONS;
use crate::clients::revocation::JOURNAL;
use crate::clients::rows::{CLIENT, Client};
use crate::positions::{CursorRow, PositionRow, restored_position};
use crate::sessions::rows;
use crate::sessions::rows::{InFlightRow, SESSION, SubscriptionRow};
use crate::sessions::subscription_journal::{SEGMENT, SegmentRow};
use crate::shared_subscriptions::rows::{SHARE, ShareRow};
use crate::topic_streams;

/// All kinds of documents that this crate writes, or that partitions write for it.
pub const DOCUMENTS: &[DocumentKind] = &[
    DocumentKind { prefix: SESSION, after_restore: AfterRestore::Rewrite(session) },
    DocumentKind { prefix: SEGMENT, after_restore: AfterRestore::Rewrite(segment) },
    DocumentKind { prefix: SHARE, after_restore: AfterRestore::Rewrite(share) },
    DocumentKind { prefix: QUEUE, after_restore: AfterRestore::Rewrite(restored_queue) },
    DocumentKind { prefix: CHECKED_NAME, after_restore: AfterRestore::Rewrite(restored_checked) },
    // A copy that no queue lists any more is deleted later.
    DocumentKind { prefix: backlog::COPIES, after_restore: AfterRestore::Keep },
    DocumentKind { prefix: backlog::BACKLOG_USAGE, after_restore: AfterRestore::Keep },
    DocumentKind { prefix: cursors::CURSOR, after_restore: AfterRestore::Rewrite(cursors::after_restore) },
    DocumentKind { prefix: REMOTE_SESSION, after_restore: AfterRestore::Keep },
    // Offsets only move up, so all listed deletions count as lost from the log, and are exported.
    DocumentKind { prefix: DELETIONS, after_restore: AfterRestore::Keep },
    // The numbers of a bridge's connections may restart lower.
    DocumentKind { prefix: LAST_IMPORT, after_restore: AfterRestore::Delete },
    DocumentKind { prefix: topic_streams::CURSOR, after_restore: AfterRestore::Rewrite(feed) },
    DocumentKind { prefix: message::RETAINED, after_restore: AfterRestore::Rewrite(retained) },
    DocumentKind {
        prefix: CLIENT,
        after_restore: AfterRestore::FollowNewerAndAdopt(client, disabled_client),
    },
    // The partition counts its documents again, and its leader sets the limits again.
    DocumentKind { prefix: quota::QUOTA, after_restore: AfterRestore::Delete },
    DocumentKind { prefix: JOURNAL, after_restore: AfterRestore::Delete },
    // Clients may have reused these packet ids since, and connection numbers may restart lower. Either would make the
    // hub discard a new message.
    DocumentKind { prefix: message::ONCE, after_restore: AfterRestore::Delete },
];

fn move_cursors(cursors: &mut [CursorRow], offsets: &dyn Offsets) {
    for CursorRow { partition, next, done } in cursors {
        *next = restored_position(offsets, *partition, *next);
        *done = done.iter().filter_map(|offset| offsets.record(*partition, *offset)).collect();
    }
}

fn move_positions(positions: &mut Vec<PositionRow>, offsets: &dyn Offsets) {
    let moved = |position: &PositionRow| {
        Some(PositionRow { offset: offsets.record(position.partition, position.offset)?, ..*position })
    };
    *positions = positions.iter().filter_map(moved).collect();
}

fn in_flight(row: InFlightRow, offsets: &dyn Offsets) -> Option<InFlightRow> {
    if let Some(offset) = offsets.record(row.partition, row.offset) {
        return Some(InFlightRow { offset, ..row });
    }
    // The message is lost. With QoS 2 the client may still hold its packet id, so it must get the PUBREL. Marking the
    // message as retained keeps its offset out of the session's cursor.
    let is_qos_2 = row.retained != 1 && !row.may_repeat;
    is_qos_2.then_some(InFlightRow { received: true, retained: 2, shared: false, ..row })
}

fn move_subscriptions(subscriptions: &mut [SubscriptionRow], offsets: &dyn Offsets) {
    for subscription in subscriptions {
        move_cursors(&mut subscription.since, offsets);
        move_positions(&mut subscription.taken, offsets);
        if let Some(retained) = &mut subscription.retained {
            move_cursors(&mut retained.until, offsets);
        }
    }
}

fn session(value: &Bytes, _: PartitionId, offsets: &dyn Offsets) -> Option<Bytes> {
    let (mut row, extension) = rows::decode(value)?;
    move_cursors(&mut row.cursors, offsets);
    move_subscriptions(&mut row.subscriptions, offsets);
    if let Some(withheld) = &mut row.withheld {
        move_positions(&mut withheld.messages, offsets);
    }
    row.open = row.open.into_iter().filter_map(|open| in_flight(open, offsets)).collect();
    Some(rows::encode(&row, &extension))
}

fn segment(value: &Bytes, _: PartitionId, offsets: &dyn Offsets) -> Option<Bytes> {
    let mut row = SegmentRow::decode(value.clone()).ok()?;
    move_subscriptions(&mut row.subscriptions, offsets);
    Some(row.encode_to_vec().into())
}

fn share(value: &Bytes, _: PartitionId, offsets: &dyn Offsets) -> Option<Bytes> {
    let mut row = ShareRow::decode(value.clone()).ok()?;
    move_cursors(&mut row.cursors, offsets);
    move_positions(&mut row.open, offsets);
    for parked in &mut row.parked {
        parked.from = restored_position(offsets, parked.partition, parked.from);
    }
    for member in &mut row.members {
        move_positions(&mut member.bound, offsets);
        // The member's next connection may have a lower number, and must not be taken for an old one.
        (member.number, member.subscription) = (0, 0);
    }
    Some(row.encode_to_vec().into())
}

/// The cursor of `topic-streams`. Its field `done` is a flag, not a list of offsets.
fn feed(value: &Bytes, partition: PartitionId, offsets: &dyn Offsets) -> Option<Bytes> {
    let row = CursorRow::decode(value.clone()).ok()?;
    Some(CursorRow { next: offsets.position(partition.0, row.next), ..row }.encode_to_vec().into())
}

fn retained(value: &Bytes, partition: PartitionId, offsets: &dyn Offsets) -> Option<Bytes> {
    let mut stored = message::of_document(value)?;
    let offset = offsets.applied_record(partition.0, stored.offset.0)?;
    let enqueued = stored.enqueued;
    if stored.origin().is_some() {
        // The publisher's next connection may have a lower number, and must still be able to replace the message.
        stored = message::of_document(&message::by_connection(value, 0)?)?;
    }
    message::retained(stored.record(), Offset(offset), enqueued)
}

fn client(restored: &Bytes, newer: Option<&Bytes>) -> Option<(Bytes, &'static str)> {
    let restored = Client::decode(restored).ok()?;
    let (mut client, explanation) = match newer.and_then(|newer| Client::decode(newer).ok()) {
        Some(newer) => (
            newer,
            "this MQTT client was changed after the restored backup, and keeps its newer credentials and rights",
        ),
        None => {
            let mut deleted = restored.clone();
            deleted.row.disabled = true;
            (deleted, "this MQTT client was deleted after the restored backup, and is disabled")
        }
    };
    client.row.disabled |= restored.row.disabled;
    (client != restored).then(|| (client.encode().into(), explanation))
}

/// A disabled client keeps the authentication service from admitting its name. That must still hold after a restore.
fn disabled_client(newer: &Bytes) -> Option<(Bytes, &'static str)> {
    let explanation = "this MQTT client was created after the restored backup, and stays disabled";
    Client::decode(newer).ok()?.row.disabled.then(|| (newer.clone(), explanation))
}

#[cfg(test)]
mod tests {
    use fleetline_topics::message::Outgoing;
    use fleetline_types::TimestampMs;
    use prost::Message;

    use super::*;
    use crate::clients::rows::ClientRow;
    use crate::sessions::rows::{RetainedRow, SessionRow};
    use crate::shared_subscriptions::rows::{MemberRow, ParkedRow};

    const HOME: PartitionId = PartitionId(1);

    /// Each partition has ten records, which move up by 1,000 times the partition's number.
    struct Moved;

    impl Offsets for Moved {
        fn position(&self, partition: u32, offset: u64) -> u64 {
            offset.min(10) + 1_000 * u64::from(partition)
        }

        fn record(&self, partition: u32, offset: u64) -> Option<u64> {
            (offset < 10).then(|| self.position(partition, offset))
        }
    }

    fn rewritten<M: Message + Default>(name: &str, row: &M) -> M {
        let kind = DOCUMENTS.iter().find(|kind| name.starts_with(kind.prefix)).unwrap();
        let AfterRestore::Rewrite(rewrite) = kind.after_restore else { panic!("{name} isn't rewritten") };
        M::decode(rewrite(&row.encode_to_vec().into(), HOME, &Moved).unwrap()).unwrap()
    }

    fn cursor(partition: u32, next: u64, done: &[u64]) -> CursorRow {
        CursorRow { partition, next, done: done.to_vec() }
    }

    fn position_row(partition: u32, offset: u64) -> PositionRow {
        PositionRow { partition, offset }
    }

    #[test]
    fn a_session_continues_where_it_was_in_each_partition() {
        let subscription = |since, until, taken| SubscriptionRow {
            since: vec![since],
            retained: Some(RetainedRow { until: vec![until], ..RetainedRow::default() }),
            taken,
            ..SubscriptionRow::default()
        };
        let open = |id, offset| InFlightRow { id, partition: 2, offset, ..InFlightRow::default() };
        let before = SessionRow {
            cursors: vec![cursor(2, 4, &[6, 12]), cursor(3, 15, &[])],
            subscriptions: vec![subscription(
                cursor(2, 1, &[]),
                cursor(3, 2, &[]),
                vec![position_row(2, 5), position_row(2, 11)],
            )],
            open: vec![open(1, 4), open(2, 11), InFlightRow { may_repeat: true, ..open(3, 13) }],
            ..SessionRow::default()
        };
        let after = SessionRow {
            cursors: vec![cursor(2, 2_004, &[2_006]), cursor(3, 3_010, &[])],
            subscriptions: vec![subscription(
                cursor(2, 2_001, &[]),
                cursor(3, 3_002, &[]),
                vec![position_row(2, 2_005)],
            )],
            open: vec![open(1, 2_004), InFlightRow { received: true, retained: 2, ..open(2, 11) }],
            ..SessionRow::default()
        };
        assert_eq!(rewritten("mqtt/session/valve", &before), after);
    }

    #[test]
    fn a_session_keeps_its_segments_and_their_offsets_move() {
        // The row has no field, and the journal ends at segment 3.
        let with_journal = Bytes::from_static(b"\x78\x03");
        assert_eq!(session(&with_journal, HOME, &Moved), Some(with_journal));
        let row = |next| SegmentRow {
            unsubscribed: vec!["a".to_owned()],
            subscriptions: vec![SubscriptionRow {
                since: vec![cursor(2, next, &[])],
                ..SubscriptionRow::default()
            }],
        };
        assert_eq!(rewritten("mqtt/subscriptions/valve", &row(4)), row(2_004));
    }

    #[test]
    fn a_share_continues_and_accepts_lower_connection_numbers() {
        let row = |next, open, bound, number| {
            let mut member = MemberRow::default();
            (member.bound, member.number) = (bound, number);
            let parked = vec![ParkedRow { partition: 2, topic: 9, from: next - 4 }];
            ShareRow { cursors: vec![cursor(2, next, &[])], members: vec![member], open, parked }
        };
        let before = row(8, vec![position_row(2, 3), position_row(2, 10)], vec![position_row(2, 5)], 77);
        let after = row(2_008, vec![position_row(2, 2_003)], vec![position_row(2, 2_005)], 0);
        assert_eq!(rewritten("mqtt/share/workers/jobs", &before), after);
    }

    #[test]
    fn bridges_and_streams_continue() {
        for name in ["mqtt/bridge/edge", "mqtt/streams"] {
            assert_eq!(rewritten(name, &cursor(1, 7, &[0])), cursor(1, 1_007, &[0]));
        }
    }

    #[test]
    fn a_retained_message_moves_and_forgets_its_connection() {
        let system: [(u8, &[u8]); 1] = [(message::property::CLIENT, b"pump")];
        let outgoing =
            Outgoing { topic: "a", retain: true, payload: b"on", system: &system, ..Outgoing::default() };
        let batch = message::by_connection(&outgoing.batch(TimestampMs(1)).unwrap(), 77).unwrap();
        let record = message::of_document(&batch).unwrap();
        let before = message::retained(record.record(), Offset(4), TimestampMs(9)).unwrap();
        let after = message::of_document(&retained(&before, HOME, &Moved).unwrap()).unwrap();
        assert_eq!((after.offset, after.enqueued), (Offset(1_004), TimestampMs(9)));
        assert_eq!((after.payload().as_ref(), after.origin().unwrap().connection), (&b"on"[..], 0));
    }

    #[test]
    fn a_retained_message_after_a_damaged_entry_moves_too() {
        struct Damaged;
        impl Offsets for Damaged {
            fn position(&self, _: u32, _: u64) -> u64 {
                1_000
            }

            fn record(&self, _: u32, _: u64) -> Option<u64> {
                None
            }

            fn applied_record(&self, partition: u32, offset: u64) -> Option<u64> {
                Moved.record(partition, offset)
            }
        }
        let outgoing = Outgoing { topic: "a", retain: true, payload: b"on", ..Outgoing::default() };
        let record = message::of_document(&outgoing.batch(TimestampMs(1)).unwrap()).unwrap();
        let before = message::retained(record.record(), Offset(4), TimestampMs(9)).unwrap();
        let after = message::of_document(&retained(&before, HOME, &Damaged).unwrap()).unwrap();
        assert_eq!(after.offset, Offset(1_004));
    }

    #[test]
    fn a_disabled_client_that_only_the_newer_backup_has_is_created() {
        let kind = DOCUMENTS.iter().find(|kind| kind.prefix == CLIENT).unwrap();
        let AfterRestore::FollowNewerAndAdopt(_, adopt) = kind.after_restore else {
            panic!("it isn't created")
        };
        let [enabled, disabled] = [false, true]
            .map(|disabled| Bytes::from(ClientRow { disabled, ..ClientRow::default() }.encode_to_vec()));
        assert_eq!(adopt(&enabled), None);
        assert_eq!(adopt(&disabled).unwrap().0, disabled);
    }

    #[test]
    fn revoked_logins_stay_revoked() {
        let row = |password: &str, disabled| -> Bytes {
            ClientRow { password: password.to_owned(), disabled, ..ClientRow::default() }
                .encode_to_vec()
                .into()
        };
        let after = |newer: Option<Bytes>| client(&row("old", false), newer.as_ref()).map(|(value, _)| value);
        assert_eq!(after(Some(row("old", false))), None);
        assert_eq!(after(Some(row("new", false))), Some(row("new", false)));
        assert_eq!(after(Some(row("old", true))), Some(row("old", true)));
        assert_eq!(after(None), Some(row("old", true)));
        let mut denied = Client::decode(&row("old", false)).unwrap();
        denied.denials.publish.push("lock".to_owned());
        assert_eq!(after(Some(denied.encode().into())), Some(denied.encode().into()));
    }
}

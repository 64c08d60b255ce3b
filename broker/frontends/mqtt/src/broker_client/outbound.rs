//! The messages to a client: their packet IDs, the client's window, and its position in each partition.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use fleetline_mqtt::{EncodeError, PacketId, QoS, Version, encode, reason};
use fleetline_topics::Message;
use fleetline_topics::message::TOPIC_BYTES_MAX;
use fleetline_topics_service::sessions::{InFlightRow, SessionRow, SubscriptionRow};
use fleetline_topics_service::wire;
use fleetline_topics_service::wire::PublishHeader;
use fleetline_types::{Offset, PartitionId, TimestampMs, mutant};
use smallvec::SmallVec;

use super::limits::WINDOW_MAX;

/// The window counts as full when the topics of unacknowledged retained messages have more bytes. They are in the session's
/// document.
const RETAINED_TOPICS_BYTES_MAX: usize = WINDOW_MAX as usize * TOPIC_BYTES_MAX;
/// The capacity for in-flight messages that an idle connection keeps.
const IDLE_CAPACITY_MAX: usize = 64;

/// The outcome of sending a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sending {
    /// The client's window is full.
    Full,
    /// The message is written.
    Written,
    /// The QoS 2 message is written, and may be sent only after the session is saved with its packet ID.
    WrittenQos2,
    /// The message is skipped: it isn't for this client, has expired, or is too large.
    Skipped,
}

/// The source of a message that is sent to the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// The next message in the log.
    Live,
    /// A message from the log that has waited for a permission. The cursor may be before the message, and must not
    /// move.
    Withheld,
    /// A retained message.
    Retained,
    /// A message of the shared subscription with this number; 0 if it was given to an earlier connection.
    Shared(u32),
}

/// A message that waits for its acknowledgement.
#[derive(Clone, Copy)]
pub(super) struct InFlight {
    id: PacketId,
    pub(super) partition: PartitionId,
    pub(super) offset: Offset,
    /// QoS 2.
    is_qos2: bool,
    /// The client has sent PUBREC.
    received: bool,
    origin: Origin,
}

impl InFlight {
    fn of(row: &InFlightRow) -> Option<InFlight> {
        Some(InFlight {
            id: PacketId::new(row.id as u16)?,
            partition: PartitionId(row.partition),
            offset: Offset(row.offset),
            is_qos2: row.retained != 1 && !row.may_repeat,
            received: row.received,
            origin: match row.retained {
                _ if row.shared => Origin::Shared(0),
                0 => Origin::Live,
                _ => Origin::Retained,
            },
        })
    }

    /// `None` for a QoS 1 message of a share, which goes to another member after a disconnect.
    fn row(&self) -> Option<InFlightRow> {
        let (retained, may_repeat) = match self.origin {
            Origin::Live | Origin::Withheld => (0, !self.is_qos2),
            Origin::Retained => (u32::from(self.qos().bits()), false),
            Origin::Shared(_) if self.is_qos2 => (0, false),
            Origin::Shared(_) => return None,
        };
        let id = self.number();
        let partition = self.partition.0;
        let offset = self.offset.0;
        let shared = matches!(self.origin, Origin::Shared(_));
        Some(InFlightRow { id, partition, offset, received: self.received, retained, may_repeat, shared })
    }

    /// Its packet ID as a session stores it.
    fn number(&self) -> u32 {
        self.id.get().into()
    }

    fn qos(&self) -> QoS {
        if self.is_qos2 { QoS::ExactlyOnce } else { QoS::AtLeastOnce }
    }

    fn is_live_in(&self, partition: PartitionId) -> bool {
        self.origin == Origin::Live && self.partition == partition
    }
}

/// The progress that a persistent session tracks.
///
/// Its cursors move past unacknowledged messages, because the session lists each of those. So it needn't remember which later
/// messages are done, however many they are.
struct Progress {
    /// In each partition, all earlier messages for the client are done or have a packet ID.
    sent_up_to: BTreeMap<PartitionId, Offset>,
    /// The topics of unacknowledged retained messages, by packet ID.
    retained_topics: BTreeMap<u32, String>,
    /// The bytes of those topics.
    retained_bytes: usize,
    /// The in-flight messages of an earlier connection whose topics are forbidden. They wait for their permission.
    withheld: Vec<InFlight>,
}

impl Progress {
    fn forget_retained(&mut self, id: u32) {
        self.retained_bytes -= self.retained_topics.remove(&id).map_or(0, |topic| topic.len());
    }

    fn sent_up_to(&self, partition: PartitionId) -> Offset {
        self.sent_up_to.get(&partition).copied().unwrap_or(Offset(0))
    }
}

/// The outbound half of a connection.
#[derive(Default)]
pub(super) struct Outbound {
    window: u16,
    packet_bytes_max: Option<u32>,
    /// `None` if no message can be read from the log again, by this connection or the next.
    progress: Option<Box<Progress>>,
    /// The topic aliases that the client knows. It accepts `aliases_max` of them.
    aliases: BTreeMap<Box<str>, u16>,
    pub(super) aliases_max: u16,
    /// Whether the client gets the properties that contain a control character.
    pub(super) allows_control_characters: bool,
    /// A range of unused packet IDs, which are assigned next.
    free_ids: Range<u32>,
    /// The in-flight messages in the order of sending, which is also the usual order of acknowledgements.
    in_flight: VecDeque<InFlight>,
    /// The last message of each partition that was sent, or is done.
    last: BTreeMap<PartitionId, Offset>,
    /// The acknowledged messages after unacknowledged messages, in order.
    done: BTreeMap<PartitionId, VecDeque<Offset>>,
    /// The messages before these offsets were published while the client was offline.
    offline_until: BTreeMap<PartitionId, Offset>,
    /// The in-flight messages of an earlier connection. They are sent again first, in order and with their packet IDs.
    pub(super) to_resend: VecDeque<InFlight>,
    /// The messages that haven't been added to the node's counters.
    pub(super) count: u64,
    /// The finished messages of shared subscriptions, which have to be reported to their coordinators.
    pub(super) shared: Vec<(u32, PartitionId, Offset)>,
}

impl Outbound {
    /// Continues from a stored session.
    pub(super) fn new(window: u16, packet_bytes_max: Option<u32>, row: &SessionRow) -> Outbound {
        let mut outbound = Outbound { window: window.max(1), packet_bytes_max, ..Outbound::default() };
        for cursor in &row.cursors {
            for offset in cursor.done.iter().copied().map(Offset) {
                outbound.note_sent(PartitionId(cursor.partition), offset);
                outbound.remember(PartitionId(cursor.partition), offset);
            }
        }
        for sent in row.open.iter().filter_map(InFlight::of) {
            if sent.received { outbound.add_in_flight(sent) } else { outbound.to_resend.push_back(sent) }
        }
        outbound
    }

    /// Starts to track the progress of a persistent or resumed session. `retained_topics` are those that were saved with the session.
    pub(super) fn track_progress(&mut self, row: &SessionRow, mut retained_topics: BTreeMap<u32, String>) {
        let sent_up_to =
            row.cursors.iter().map(|cursor| (PartitionId(cursor.partition), Offset(cursor.next)));
        // A restore may have dropped some of the messages.
        let resend_ids: BTreeSet<u32> = self.to_resend.iter().map(InFlight::number).collect();
        retained_topics.retain(|id, _| resend_ids.contains(id));
        self.progress = Some(Box::new(Progress {
            sent_up_to: sent_up_to.collect(),
            retained_bytes: retained_topics.values().map(String::len).sum(),
            retained_topics,
            withheld: Vec::new(),
        }));
    }

    /// The topics of unacknowledged retained messages, by packet ID.
    pub(super) fn retained_topics(&self) -> BTreeMap<u32, String> {
        self.progress.as_ref().map(|progress| progress.retained_topics.clone()).unwrap_or_default()
    }

    /// The topic of a message that was sent as a retained message, if it is known.
    pub(super) fn retained_topic(&self, sent: &InFlight) -> Option<&str> {
        self.progress.as_ref()?.retained_topics.get(&sent.number()).map(String::as_str)
    }

    /// All messages whose packet IDs are in use.
    fn all(&self) -> impl Iterator<Item = &InFlight> {
        let withheld = self.progress.iter().flat_map(|progress| &progress.withheld);
        self.in_flight.iter().chain(&self.to_resend).chain(withheld)
    }

    fn add_in_flight(&mut self, sent: InFlight) {
        if sent.origin == Origin::Live {
            self.note_sent(sent.partition, sent.offset);
        }
        self.in_flight.push_back(sent);
    }

    /// Frees the memory that a burst has needed.
    pub(super) fn release_memory(&mut self) {
        if self.in_flight.is_empty() && self.in_flight.capacity() > IDLE_CAPACITY_MAX {
            self.in_flight = VecDeque::new();
            self.to_resend.shrink_to_fit();
        }
    }

    fn note_sent(&mut self, partition: PartitionId, offset: Offset) {
        let last = self.last.entry(partition).or_insert(offset);
        *last = offset.max(*last);
    }

    /// The packet IDs whose PUBREL has to be sent again.
    pub(super) fn to_release(&self) -> Vec<PacketId> {
        self.in_flight.iter().filter(|sent| sent.received).map(|sent| sent.id).collect()
    }

    pub(super) fn has_room(&self) -> bool {
        self.room() > 0
    }

    /// The free part of the client's window.
    pub(super) fn room(&self) -> usize {
        let is_over_limit = |progress: &Progress| progress.retained_bytes > RETAINED_TOPICS_BYTES_MAX;
        if self.progress.as_deref().is_some_and(is_over_limit) && !self.in_flight.is_empty() {
            return 0;
        }
        usize::from(self.window).saturating_sub(self.in_flight.len())
    }

    /// Notes where a partition ended when the client reconnected.
    pub(super) fn set_offline_until(&mut self, partition: PartitionId, end: Offset) {
        let until = self.offline_until.entry(partition).or_insert(end);
        *until = end.max(*until);
    }

    /// Whether the client was offline when this message was published.
    pub(super) fn was_offline(&self, partition: PartitionId, offset: Offset) -> bool {
        self.offline_until.get(&partition).is_some_and(|end| offset < *end)
    }

    /// Whether this message was already sent to the client.
    pub(super) fn is_done(&self, partition: PartitionId, offset: Offset) -> bool {
        // Nearly always the message is newer than all sent messages.
        if self.last.get(&partition).is_none_or(|last| *last < offset) {
            return false;
        }
        self.done.get(&partition).is_some_and(|done| done.binary_search(&offset).is_ok())
            || self.in_flight.iter().any(|sent| sent.is_live_in(partition) && sent.offset == offset)
    }

    /// Writes a message for these subscriptions: one copy, with the highest QoS and all identifiers.
    #[expect(clippy::too_many_arguments, reason = "a message, for whom, and where it goes")]
    pub(super) fn send(
        &mut self,
        version: Version,
        partition: PartitionId,
        message: &Message,
        matched: &[&SubscriptionRow],
        origin: Origin,
        lives: Option<u32>,
        output: &mut Vec<u8>,
    ) -> Sending {
        let highest = matched.iter().map(|row| row.qos).max().unwrap_or_default();
        let qos = match highest.min(u32::from(message.qos())) {
            _ if lives == Some(0) => return Sending::Skipped,
            0 => QoS::AtMostOnce,
            1 => QoS::AtLeastOnce,
            _ => QoS::ExactlyOnce,
        };
        if qos != QoS::AtMostOnce && !self.has_room() {
            return Sending::Full;
        }
        let id = (qos != QoS::AtMostOnce).then(|| self.next_packet_id());
        let head =
            PublishHeader { qos, retain: origin == Origin::Retained, id, lives, ..PublishHeader::default() };
        if !self.write(version, head, message, matched, output) {
            return Sending::Skipped;
        }
        let Some(id) = id else { return Sending::Written };
        let is_qos2 = qos == QoS::ExactlyOnce;
        match (&mut self.progress, origin) {
            (Some(progress), Origin::Live) => {
                progress.sent_up_to.insert(partition, Offset(message.offset.0 + 1));
            }
            (Some(progress), Origin::Retained) => {
                progress.retained_bytes += message.topic().len();
                progress.retained_topics.insert(id.get().into(), message.topic().to_owned());
            }
            _ => {}
        }
        // In flight, it is like any other message of the log.
        let origin = if origin == Origin::Withheld { Origin::Live } else { origin };
        self.add_in_flight(InFlight {
            id,
            partition,
            offset: message.offset,
            is_qos2,
            received: false,
            origin,
        });
        if is_qos2 { Sending::WrittenQos2 } else { Sending::Written }
    }

    /// Completes `head` and encodes the message. `false`: the client wouldn't accept it, and it counts as sent.
    fn write(
        &mut self,
        version: Version,
        head: PublishHeader<'_>,
        message: &Message,
        matched: &[&SubscriptionRow],
        output: &mut Vec<u8>,
    ) -> bool {
        let topic = message.topic();
        // The log of an upgraded hub can have such topics, which no packet may contain.
        if topic.contains('\0') {
            metrics::counter!("fleetline_mqtt_undeliverable_total").increment(1);
            return false;
        }
        // The first topics get the aliases. Further topics are sent by name, and so are long topics, which would cost memory.
        let known_alias = self.aliases.get(topic).copied();
        let next = self.aliases.len() as u16 + 1;
        let alias =
            known_alias.or((next <= self.aliases_max && topic.len() <= TOPIC_BYTES_MAX).then_some(next));
        let mut ids = SmallVec::<u32, 4>::new();
        matched.iter().filter(|row| row.id > 0).for_each(|row| ids.push(row.id));
        let head = PublishHeader {
            retain: head.retain || message.retain() && matched.iter().any(|row| row.retain_as_published),
            topic: if known_alias.is_some() { "" } else { topic },
            alias,
            subscriptions: &ids,
            allows_control_characters: self.allows_control_characters,
            ..head
        };
        if !self.fit(output, |output| wire::publish(output, version, &head, message)) {
            return false;
        }
        self.count += 1;
        if let Some(alias) = alias.filter(|_| known_alias.is_none()) {
            self.aliases.insert(topic.into(), alias);
        }
        true
    }

    /// Writes a packet, unless it is larger than the client takes ([MQTT5-3.1.2-24], [MQTT5-3.1.2-25]).
    pub(super) fn fit(
        &self,
        output: &mut Vec<u8>,
        encode: impl FnOnce(&mut Vec<u8>) -> Result<(), EncodeError>,
    ) -> bool {
        let start = output.len();
        let fits = encode(output).is_ok()
            && self.packet_bytes_max.is_none_or(|max| output.len() - start <= max as usize);
        if !fits {
            output.truncate(start);
            metrics::counter!("fleetline_mqtt_undeliverable_total").increment(1);
        }
        fits
    }

    /// Sends the first of [`Outbound::to_resend`] again, even if it has expired or lost its subscription since ([MQTT-4.4.0-1],
    /// [MQTT5-4.3.3-7], [MQTT-3.10.4-3]). If a QoS 2 message no longer exists, sends its PUBREL to free the packet ID.
    pub(super) fn resend(
        &mut self,
        version: Version,
        message: Option<&Message>,
        matched: &[&SubscriptionRow],
        now: TimestampMs,
        output: &mut Vec<u8>,
    ) {
        let Some(sent) = self.to_resend.pop_front() else { return };
        let is_written = message.is_some_and(|message| {
            let lives = message.lives(now);
            let retain = sent.origin == Origin::Retained;
            let head = PublishHeader {
                dup: true,
                qos: sent.qos(),
                retain,
                id: Some(sent.id),
                lives,
                ..PublishHeader::default()
            };
            self.write(version, head, message, matched, output)
        });
        if !is_written {
            if !sent.is_qos2 {
                if let Some(progress) = &mut self.progress {
                    progress.forget_retained(sent.number());
                }
                return;
            }
            encode::pubrel(output, version, sent.id, reason::SUCCESS);
        }
        self.add_in_flight(InFlight { received: !is_written, ..sent });
    }

    /// Keeps the first of [`Outbound::to_resend`] in the session without sending it. `false`: the session can't keep it.
    pub(super) fn withhold(&mut self) -> bool {
        let Some(progress) = &mut self.progress else { return false };
        let has_room = progress.withheld.len() < usize::from(WINDOW_MAX);
        if has_room {
            progress.withheld.extend(self.to_resend.pop_front());
        }
        has_room
    }

    /// Returns the withheld messages to [`Outbound::to_resend`], because the permissions have changed.
    pub(super) fn resend_withheld(&mut self) {
        let Some(progress) = &mut self.progress else { return };
        for sent in progress.withheld.drain(..).rev() {
            self.to_resend.push_front(sent);
        }
    }

    /// Moves a cursor back over these offsets, for a subscription that resumes. That subscription counts as offline for them.
    pub(super) fn rewind(&mut self, partition: PartitionId, back: Range<Offset>) {
        if let Some(progress) = &mut self.progress {
            progress.sent_up_to.insert(partition, back.start);
        }
        self.set_offline_until(partition, back.end);
    }

    /// [MQTT-2.3.1-4]: a packet ID that isn't in use.
    fn next_packet_id(&mut self) -> PacketId {
        const END: u32 = 1 << 16;
        loop {
            if let Some(id) = self.free_ids.next().and_then(|id| PacketId::new(id as u16)) {
                return id;
            }
            // The next range starts after the used ID that ended this range, and ends at the next used ID.
            let from = self.free_ids.end % END + 1;
            let used = self.all().map(|sent| u32::from(sent.id.get())).filter(|id| *id >= from);
            self.free_ids = from..used.min().unwrap_or(END);
        }
    }

    /// Handles a PUBREC. Returns `false` for a duplicate.
    pub(super) fn received(&mut self, id: PacketId) -> bool {
        if mutant("a packet id is free before its message is released") {
            return self.done(id);
        }
        let sent = self
            .in_flight
            .iter_mut()
            .find(|sent| sent.id == id)
            .filter(|sent| sent.is_qos2 && !sent.received);
        let Some(sent) = sent else { return false };
        sent.received = true;
        if let Origin::Shared(number) = sent.origin {
            self.shared.push((number, sent.partition, sent.offset));
        }
        true
    }

    /// Finishes a message. Returns whether that changes the stored session.
    pub(super) fn done(&mut self, id: PacketId) -> bool {
        let sent = match self.in_flight.iter().position(|sent| sent.id == id) {
            Some(0) => self.in_flight.pop_front(),
            at => at.and_then(|at| self.in_flight.remove(at)),
        };
        let Some(InFlight { partition, offset, origin, is_qos2, received, .. }) = sent else { return false };
        if let Origin::Shared(number) = origin {
            self.shared.extend((!received).then_some((number, partition, offset)));
            return is_qos2;
        }
        if let Some(progress) = &mut self.progress {
            if origin == Origin::Retained {
                progress.forget_retained(id.get().into());
            } else if offset >= progress.sent_up_to(partition) {
                // The cursor lies before a withheld message, and before any in-flight message of a session of release 0.2.0.
                self.remember(partition, offset);
            }
        }
        true
    }

    /// Remembers a finished message.
    fn remember(&mut self, partition: PartitionId, offset: Offset) {
        let done = self.done.entry(partition).or_default();
        if done.back().is_none_or(|last| *last < offset) {
            done.push_back(offset);
        } else if let Err(at) = done.binary_search(&offset) {
            done.insert(at, offset);
        }
    }

    /// Returns the cursor of a partition that is read up to `position`, and forgets the finished messages before it.
    fn forget(&mut self, partition: PartitionId, position: Offset) -> Offset {
        let next =
            self.progress.as_ref().map_or(position, |progress| position.max(progress.sent_up_to(partition)));
        if let Some(done) = self.done.get_mut(&partition) {
            let needless = done.partition_point(|offset| *offset < next);
            done.drain(..needless);
            if done.is_empty() {
                self.done.remove(&partition);
            }
        }
        next
    }

    /// The client's cursor in a partition whose next message is at `position`: the offset at which reading continues, and the
    /// later messages that are finished.
    pub(super) fn cursor(&mut self, partition: PartitionId, position: Offset) -> (Offset, Vec<u64>) {
        let next = self.forget(partition, position);
        // A message that is received and not released isn't sent again either.
        let received = self.in_flight.iter().filter(|sent| sent.is_live_in(partition) && sent.received);
        let received = received.map(|sent| &sent.offset).filter(|offset| **offset >= next);
        let done = self.done.get(&partition).into_iter().flatten();
        (next, done.chain(received).map(|offset| offset.0).collect())
    }

    /// The in-flight messages to store in the session.
    pub(super) fn rows(&self) -> Vec<InFlightRow> {
        self.all().filter_map(InFlight::row).collect()
    }
}

#[cfg(test)]
mod tests {
    use fleetline_batch::BatchReader;
    use fleetline_topics::message::Outgoing;
    use fleetline_topics_service::sessions::CursorRow;

    use super::*;

    const P: PartitionId = PartitionId(PartitionId::TOPICS);

    fn message(offset: u64) -> Message {
        let outgoing = Outgoing { topic: "a", qos: 2, payload: b"1", ..Outgoing::default() };
        let batch = outgoing.batch(TimestampMs(1)).unwrap();
        Message::new(
            Offset(offset),
            TimestampMs(1),
            BatchReader::new(batch).unwrap().next().unwrap().unwrap(),
        )
    }

    fn resumed(row: &SessionRow) -> Outbound {
        let mut outbound = Outbound::new(10, None, row);
        outbound.track_progress(row, BTreeMap::new());
        outbound
    }

    /// Release 0.2.0 stored the cursor at the first unacknowledged message, and listed the later messages as done.
    #[test]
    fn a_cursor_at_an_unacknowledged_message_repeats_no_finished_message() {
        let open =
            InFlightRow { id: 3, partition: P.0, offset: 7, may_repeat: true, ..InFlightRow::default() };
        let cursor = CursorRow { partition: P.0, next: 7, done: vec![8] };
        let mut outbound =
            resumed(&SessionRow { cursors: vec![cursor], open: vec![open], ..SessionRow::default() });
        let row = SubscriptionRow { qos: 1, ..SubscriptionRow::default() };
        outbound.resend(Version::V311, Some(&message(7)), &[&row], TimestampMs(2), &mut Vec::new());
        assert_eq!([7, 8, 9].map(|offset| outbound.is_done(P, Offset(offset))), [true, true, false]);
        assert!(outbound.done(PacketId::new(3).unwrap()));
        assert_eq!(outbound.cursor(P, Offset(7)), (Offset(7), vec![7, 8]));
        assert_eq!(outbound.cursor(P, Offset(9)), (Offset(9), Vec::new()));
    }

    /// The session's next connection sends exactly the unfinished messages, with their packet IDs.
    #[test]
    fn a_resumed_session_resends_its_in_flight_messages() {
        let row = |qos| SubscriptionRow { filter: "a".to_owned(), qos, ..SubscriptionRow::default() };
        let qos2_row = row(2);
        let mut output = Vec::new();
        let mut first = resumed(&SessionRow::default());
        for offset in 5..9 {
            let sent =
                first.send(Version::V311, P, &message(offset), &[&qos2_row], Origin::Live, None, &mut output);
            assert_eq!(sent, Sending::WrittenQos2);
        }
        let id = |number| PacketId::new(number).unwrap();
        // 5 is done, 6 is received, 7 isn't; 8 is done.
        assert!(
            first.received(id(1)) && first.done(id(1)) && first.received(id(2)) && !first.received(id(2))
        );
        assert!(first.received(id(4)) && first.done(id(4)) && !first.done(id(4)));
        let (next, done) = first.cursor(P, Offset(9));
        assert_eq!((next, done.as_slice()), (Offset(9), &[][..]));
        let cursor = CursorRow { partition: P.0, next: next.0, done };
        let pending = SessionRow { cursors: vec![cursor], open: first.rows(), ..SessionRow::default() };

        let mut second = resumed(&pending);
        assert_eq!(second.to_release(), [id(2)]);
        assert_eq!(second.to_resend.iter().map(|sent| sent.offset).collect::<Vec<_>>(), [Offset(7)]);
        output.clear();
        second.resend(Version::V311, Some(&message(7)), &[&qos2_row], TimestampMs(2), &mut output);
        assert_eq!(output[0] & 0b1000, 0b1000, "the DUP flag is set");
        assert_eq!(&output[5..7], &[0, 3], "the packet ID is unchanged");
        second.send(Version::V311, P, &message(9), &[&qos2_row], Origin::Live, None, &mut output);
        assert!(second.done(id(1)), "a new message gets a free packet ID");
    }

    /// A suspended subscription that resumes moves the cursor back, before the withheld messages of other subscriptions.
    #[test]
    fn a_withheld_message_does_not_move_the_cursor() {
        let row = SubscriptionRow { qos: 2, ..SubscriptionRow::default() };
        let mut outbound = Outbound::new(1, None, &SessionRow::default());
        outbound.track_progress(&SessionRow::default(), BTreeMap::new());
        outbound.send(Version::V5, P, &message(8), &[&row], Origin::Withheld, None, &mut Vec::new());
        assert_eq!(outbound.cursor(P, Offset(3)), (Offset(3), Vec::new()));
        assert_eq!(outbound.rows()[0].offset, 8);
        assert!(outbound.done(PacketId::new(1).unwrap()));
        assert_eq!(outbound.cursor(P, Offset(3)), (Offset(3), vec![8]));
    }

    /// Packet IDs wrap around, and skip those that the client never acknowledges.
    #[test]
    fn packet_ids_in_use_are_skipped() {
        let held = [1, 2, 700, 65_535];
        let open = held.map(|id| InFlightRow { id, received: true, ..InFlightRow::default() }).into();
        let mut outbound = Outbound::new(10, None, &SessionRow { open, ..SessionRow::default() });
        let free = (1..=65_535).filter(|id| !held.contains(id));
        assert!(free.clone().chain(free).all(|id| u32::from(outbound.next_packet_id().get()) == id));
    }

    #[test]
    fn long_retained_topics_narrow_the_window() {
        let topic = "t".repeat(8192);
        let outgoing = Outgoing { topic: &topic, qos: 1, ..Outgoing::default() };
        let message = Message::passing(&outgoing, TimestampMs(1)).unwrap();
        let row = SubscriptionRow { qos: 1, ..SubscriptionRow::default() };
        let mut outbound = Outbound::new(WINDOW_MAX, None, &SessionRow::default());
        outbound.track_progress(&SessionRow::default(), BTreeMap::new());
        while outbound.has_room() {
            outbound.send(Version::V5, P, &message, &[&row], Origin::Retained, None, &mut Vec::new());
        }
        assert_eq!(outbound.in_flight.len(), RETAINED_TOPICS_BYTES_MAX / topic.len() + 1);
        assert!(outbound.done(PacketId::new(1).unwrap()) && outbound.has_room());
    }

    /// QoS 1 messages stay within the client's window. QoS 0 messages don't count.
    #[test]
    fn the_window_limits_qos_1_but_not_qos_0() {
        let row = |qos| SubscriptionRow { filter: "a".to_owned(), qos, ..SubscriptionRow::default() };
        let mut outbound = Outbound::new(1, None, &SessionRow::default());
        let mut send = |offset, qos| {
            outbound.send(Version::V5, P, &message(offset), &[&row(qos)], Origin::Live, None, &mut Vec::new())
        };
        assert_eq!([send(1, 1), send(2, 1), send(2, 0)], [Sending::Written, Sending::Full, Sending::Written]);
    }
}

//! [`InFlight`], the exports of one connection from their request to their answer.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use fleetline_mqtt::PacketId;
use fleetline_topics::Message;
use fleetline_types::PartitionId;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::super::connection::WINDOW;
use super::super::link::{Answer, Export, Request};

/// How long the remote broker may leave a message unanswered. Some brokers silently discard what they don't accept.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);

/// One message that waits to be sent or answered.
pub(super) struct Ticket {
    pub(super) partition: PartitionId,
    pub(super) export: Export,
    /// The number of its request, and its index there. `None` for a message of the connection itself.
    request_slot: Option<(u64, usize)>,
}

impl Ticket {
    pub(super) fn is_requested(&self) -> bool {
        self.request_slot.is_some()
    }
}

/// A request that has unanswered messages.
struct Call {
    answers: Vec<Answer>,
    left: usize,
    has_failed: bool,
    reply: oneshot::Sender<Vec<Answer>>,
}

#[derive(Default)]
pub(super) struct InFlight {
    calls: HashMap<u64, Call>,
    last_call: u64,
    waiting: VecDeque<Ticket>,
    /// The messages with QoS 1, by packet ID.
    sent: HashMap<u16, (Ticket, Instant)>,
    /// The messages with QoS 0, each with the number of the PINGREQ that follows it. The PINGRESP replaces the PUBACK.
    unconfirmed: VecDeque<(u64, Ticket, Instant)>,
    last_id: u16,
}

impl InFlight {
    pub(super) fn add(&mut self, request: Request) {
        let Request { partition, exports, reply } = request;
        self.last_call += 1;
        let (number, left) = (self.last_call, exports.len());
        self.calls
            .insert(number, Call { answers: vec![Answer::NotSent; left], left, has_failed: false, reply });
        let tickets = exports.into_iter().enumerate();
        self.waiting.extend(tickets.map(|(at, export)| Ticket {
            partition,
            export,
            request_slot: Some((number, at)),
        }));
    }

    /// Adds a retained message that belongs to no request.
    pub(super) fn add_correction(&mut self, partition: PartitionId, message: Message) {
        self.waiting.push_back(Ticket {
            partition,
            export: Export { message, is_late: true },
            request_slot: None,
        });
    }

    pub(super) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// The next message to send, if the remote broker's window has room. That window doesn't count messages with QoS 0.
    pub(super) fn next_to_send(&mut self, window: u16) -> Option<Ticket> {
        while self.sent.len() < usize::from(window) && self.unconfirmed.len() < usize::from(WINDOW) {
            let ticket = self.waiting.pop_front()?;
            let call = ticket.request_slot.and_then(|(number, _)| self.calls.get(&number));
            let is_abandoned = call.is_some_and(|call| call.has_failed || call.reply.is_closed());
            if !is_abandoned {
                return Some(ticket);
            }
            self.answer(&ticket, Answer::NotSent);
        }
        None
    }

    /// The ID for the next message with QoS 1.
    pub(super) fn free_id(&mut self) -> Option<PacketId> {
        // There are twice as many packet IDs as in-flight messages, so this finds a free ID.
        loop {
            self.last_id = self.last_id % (2 * WINDOW) + 1;
            if !self.sent.contains_key(&self.last_id) {
                return PacketId::new(self.last_id);
            }
        }
    }

    /// Notes a message that is sent with this ID, or without an ID before the PINGREQ with the number `ping`.
    pub(super) fn on_sent(&mut self, ticket: Ticket, id: Option<PacketId>, ping: u64, now: Instant) {
        if let Some(id) = id {
            self.sent.insert(id.get(), (ticket, now));
        } else {
            self.unconfirmed.push_back((ping, ticket, now));
        }
    }

    /// Whether a message waits for the PINGREQ with this number.
    pub(super) fn awaits_ping(&self, ping: u64) -> bool {
        self.unconfirmed.back().is_some_and(|(awaited, ..)| *awaited == ping)
    }

    pub(super) fn take_acknowledged(&mut self, id: PacketId) -> Option<Ticket> {
        self.sent.remove(&id.get()).map(|(ticket, _)| ticket)
    }

    /// A message that was sent before one of the first `answered` PINGREQs.
    pub(super) fn take_confirmed(&mut self, answered: u64) -> Option<Ticket> {
        self.unconfirmed.front().filter(|(ping, ..)| *ping <= answered)?;
        self.unconfirmed.pop_front().map(|(_, ticket, _)| ticket)
    }

    /// Replies to the ticket's request if this is its last answer.
    pub(super) fn answer(&mut self, ticket: &Ticket, answer: Answer) {
        let Some((number, at)) = ticket.request_slot else { return };
        let Some(call) = self.calls.get_mut(&number) else { return };
        call.has_failed |= answer != Answer::Accepted;
        call.answers[at] = answer;
        call.left -= 1;
        if call.left == 0
            && let Some(call) = self.calls.remove(&number)
        {
            // The caller may have given up.
            drop(call.reply.send(call.answers));
        }
    }

    /// The messages that the remote broker hasn't answered, with the times when they were sent.
    pub(super) fn unanswered(&self) -> impl Iterator<Item = (&Ticket, Instant)> {
        let unconfirmed = self.unconfirmed.iter().map(|(_, ticket, sent)| (ticket, *sent));
        self.sent.values().map(|(ticket, sent)| (ticket, *sent)).chain(unconfirmed)
    }

    /// `now` and the times of sending come from the connection's clock.
    pub(super) fn is_overdue(&self, now: Instant) -> bool {
        self.unanswered().any(|(_, sent)| now - sent >= ANSWER_TIMEOUT)
    }

    /// Replies to all requests, because the connection has ended.
    pub(super) fn end(mut self, reason: &str) {
        let mut tickets: Vec<Ticket> = self.sent.drain().map(|(_, (ticket, _))| ticket).collect();
        tickets.extend(self.unconfirmed.drain(..).map(|(_, ticket, _)| ticket));
        for ticket in tickets {
            let topic = ticket.export.message.topic();
            self.answer(&ticket, Answer::Failed(format!("{reason}, after a message of the topic {topic:?}")));
        }
        for call in self.calls.into_values() {
            drop(call.reply.send(call.answers));
        }
    }
}

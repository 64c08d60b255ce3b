//! Sends deliveries. Links with pending messages take turns, a few messages each, while the output buffer has space.

use fleetline_amqp::{Blocked, LinkId};
use fleetline_hub::memory_pool::output::batch_bytes;
use fleetline_hub::memory_pool::{MemoryPool, Purpose};

use super::Front;
use crate::links::Node;

/// The maximum number of messages that a link sends in one turn.
const MESSAGES_PER_TURN: usize = 16;

/// How a turn ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Turn {
    /// There may be more.
    More,
    /// Nothing more to send now.
    Done,
    /// The session's window is full, or too many deliveries are unsettled.
    Blocked,
}

impl Front {
    /// Sends until no link has a message or the output buffer is full. Returns whether it wrote anything.
    pub(crate) fn send_pending(&mut self, pool: &MemoryPool) -> bool {
        let before = self.shared.engine.output_len();
        let bytes_max = self.shared.context.limits.output_bytes_max.min(batch_bytes(pool));
        while self.shared.engine.output_len() < bytes_max {
            let Some(link) = self.shared.send_queue.pop() else { break };
            match self.take_turn(link, bytes_max) {
                Turn::More => self.shared.send_queue.push(link),
                Turn::Done => {}
                Turn::Blocked => self.shared.send_queue.block(link),
            }
        }
        self.shared.engine.output_len() > before
    }

    /// Counts the records that receivers have read and can't send now. Without room, they read them again later.
    pub(crate) fn count_read_ahead(&mut self, pool: &MemoryPool) {
        if !self.has_read_ahead || pool.capacity() == usize::MAX {
            return;
        }
        self.read_ahead = None;
        for node in self.nodes.values_mut() {
            if let Node::EventReceiver(receiver) = node
                && receiver.held_bytes() > 0
            {
                let memory =
                    self.read_ahead.get_or_insert_with(|| pool.account(Purpose::ReadAhead).charge(0));
                if memory.account().has_room() {
                    memory.grow(receiver.held_bytes());
                } else {
                    receiver.drop_read_ahead();
                }
            }
        }
        self.has_read_ahead = self.read_ahead.is_some();
    }

    fn take_turn(&mut self, link: LinkId, bytes_max: usize) -> Turn {
        for _ in 0..MESSAGES_PER_TURN {
            let shared = &mut self.shared;
            let can_send = match shared.engine.can_send(link) {
                Ok(()) => true,
                Err(Blocked::Credit | Blocked::Gone) => false,
                Err(Blocked::Window | Blocked::Unsettled) => return Turn::Blocked,
            };
            let sent = match self.nodes.get_mut(&link) {
                Some(Node::Replies(replies)) => can_send && replies.send_next(shared, link),
                Some(Node::Device(id)) => can_send && self.devices.send_next(shared, *id, link),
                Some(Node::FeedbackReceiver(receiver)) => can_send && receiver.send_next(shared, link),
                Some(Node::NotificationReceiver(receiver)) => can_send && receiver.send_next(shared, link),
                Some(Node::EventReceiver(_)) if !can_send => false,
                Some(Node::EventReceiver(receiver)) => {
                    match receiver.send_next(shared, &self.admission, link) {
                        Ok(sent) => sent,
                        Err(error) => {
                            self.detach_service_link(link, &error);
                            false
                        }
                    }
                }
                _ => return Turn::Done,
            };
            if !sent {
                self.fetch(link);
                return Turn::Done;
            }
            if self.shared.engine.output_len() >= bytes_max {
                break;
            }
        }
        Turn::More
    }

    /// Requests more messages for a link that has none buffered. A draining client gets its response once no message
    /// can be in flight.
    fn fetch(&mut self, link: LinkId) {
        let shared = &mut self.shared;
        let drains = shared.engine.drains(link);
        let expects_more = match self.nodes.get_mut(&link) {
            Some(Node::FeedbackReceiver(receiver)) => return receiver.fetch(shared, link),
            Some(Node::NotificationReceiver(receiver)) => return receiver.fetch(shared, link),
            Some(Node::EventReceiver(receiver)) => return receiver.fetch(shared, link),
            Some(Node::Device(id)) => self.devices.fetch(shared, *id, link),
            _ => false,
        };
        if drains && !expects_more {
            shared.engine.drained(link);
        }
    }
}

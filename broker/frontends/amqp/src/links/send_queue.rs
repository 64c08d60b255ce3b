//! The order in which links get their turn to send. `connection::send` works through it.

use std::collections::{HashSet, VecDeque};

use fleetline_amqp::LinkId;
use foldhash::fast::RandomState;

/// The links that may have something to send.
#[derive(Default)]
pub(crate) struct SendQueue {
    order: VecDeque<LinkId>,
    /// The links in `order`.
    queued: HashSet<LinkId, RandomState>,
    /// The links that wait for their session's window, or for the limit of unsettled deliveries.
    blocked: Vec<LinkId>,
}

impl SendQueue {
    /// Gives a link a turn, unless it already waits for one.
    pub(crate) fn push(&mut self, link: LinkId) {
        if self.queued.insert(link) {
            self.order.push_back(link);
        }
    }

    pub(crate) fn pop(&mut self) -> Option<LinkId> {
        let link = self.order.pop_front()?;
        self.queued.remove(&link);
        Some(link)
    }

    /// Sets a link aside until [`SendQueue::unblock`].
    pub(crate) fn block(&mut self, link: LinkId) {
        self.blocked.push(link);
    }

    /// Retries the blocked links, because the cause may have cleared.
    pub(crate) fn unblock(&mut self) {
        for link in std::mem::take(&mut self.blocked) {
            self.push(link);
        }
    }
}

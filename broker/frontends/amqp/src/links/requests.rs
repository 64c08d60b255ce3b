//! The requests that a connection has in flight. `io_loop` polls them.
//!
//! A request that belongs to a link is counted from [`Requests::begin`] to [`Requests::end`]. The link's detach is confirmed
//! when that count is zero.

use std::collections::HashMap;

use fleetline_amqp::LinkId;
use foldhash::fast::RandomState;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;

use super::Done;

pub(crate) type Request = BoxFuture<'static, Done>;

#[derive(Default)]
pub(crate) struct Requests {
    /// These are cancelled when the connection ends.
    pub(crate) cancellable: FuturesUnordered<Request>,
    /// These are completed even after the connection has ended, for example opening and closing sessions.
    pub(crate) must_finish: FuturesUnordered<Request>,
    by_link: HashMap<LinkId, Pending, RandomState>,
}

/// The requests of a link that haven't ended.
#[derive(Debug, Default)]
struct Pending {
    count: usize,
    /// The client has detached the link and waits for the answer.
    is_detached: bool,
}

impl Requests {
    pub(crate) fn begin(&mut self, link: LinkId) {
        self.by_link.entry(link).or_default().count += 1;
    }

    /// Returns whether the link's detach has waited for this request, and must be completed now.
    #[must_use]
    pub(crate) fn end(&mut self, link: LinkId) -> bool {
        let Some(pending) = self.by_link.get_mut(&link) else { return false };
        pending.count -= 1;
        pending.count == 0 && self.by_link.remove(&link).is_some_and(|ended| ended.is_detached)
    }

    /// Makes the link's detach wait for its requests. Returns `false` if it has none.
    pub(crate) fn defer_detach(&mut self, link: LinkId) -> bool {
        let Some(pending) = self.by_link.get_mut(&link) else { return false };
        pending.is_detached = true;
        true
    }

    pub(crate) fn has_pending(&self, link: LinkId) -> bool {
        self.by_link.contains_key(&link)
    }

    /// The links that have requests in flight.
    pub(crate) fn links(&self) -> impl Iterator<Item = LinkId> {
        self.by_link.keys().copied()
    }
}

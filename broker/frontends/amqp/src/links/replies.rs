//! The reply links of `$cbs`, `$management` and the provisioning service.
//!
//! A client sends requests on one link and receives the responses on another. This module finds the reply link for a response,
//! and queues the response until that link has credit.

use std::collections::{HashSet, VecDeque};

use fleetline_amqp::performative::{Attach, Role};
use fleetline_amqp::terminus::Terminus;
use fleetline_amqp::{Error, LinkId, Send, condition};

use super::shared::Shared;
use super::{Node, Nodes, REQUEST_BYTES_MAX};

/// The maximum number of responses that wait for one link.
const RESPONSES_MAX: usize = 64;

/// The node whose responses a link carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReplyKind {
    Cbs,
    Management,
    Registration,
}

/// A link on which the client receives responses.
#[derive(Debug)]
pub(crate) struct ReplyLink {
    kind: ReplyKind,
    target: Option<String>,
    queue: VecDeque<Vec<u8>>,
}

impl ReplyLink {
    pub(crate) fn has_responses(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Sends the next response. Returns whether it did.
    pub(crate) fn send_next(&mut self, shared: &mut Shared, link: LinkId) -> bool {
        let Some(message) = self.queue.front() else { return false };
        let mut tag = [0; 16];
        shared.hub().random(&mut tag);
        let send = Send { tag: &tag, format: 0, settled: true, parts: &[message] };
        let sent = shared.engine.send(link, &send).is_ok();
        if sent {
            self.queue.pop_front();
        }
        sent
    }
}

/// The reply links of one connection.
#[derive(Default)]
pub(crate) struct Replies {
    /// The links with a [`Node::Replies`], so that a response need not search the links of all devices.
    links: HashSet<LinkId>,
}

impl Replies {
    /// Accepts a link of `$cbs` or `$management`, in either direction.
    pub(crate) fn attach(
        &mut self,
        shared: &mut Shared,
        nodes: &mut Nodes,
        link: LinkId,
        attach: &Attach<'_>,
        kind: ReplyKind,
    ) {
        if attach.role == Role::Sender {
            let node = if kind == ReplyKind::Cbs { Node::CbsRequests } else { Node::ManagementRequests };
            nodes.insert(link, node);
            let window = shared.context.limits.requests_window;
            return shared.accept_incoming(link, window, REQUEST_BYTES_MAX);
        }
        let target = match &attach.target {
            Some(Terminus::Target(target)) => target.address.map(str::to_owned),
            _ => None,
        };
        self.accept(shared, nodes, link, kind, target);
    }

    /// Accepts a reply link.
    pub(crate) fn accept(
        &mut self,
        shared: &mut Shared,
        nodes: &mut Nodes,
        link: LinkId,
        kind: ReplyKind,
        target: Option<String>,
    ) {
        nodes.insert(link, Node::Replies(Box::new(ReplyLink { kind, target, queue: VecDeque::new() })));
        self.links.insert(link);
        shared.accept_outgoing(link, true, &[]);
    }

    pub(crate) fn on_detached(&mut self, link: LinkId) {
        self.links.remove(&link);
    }

    /// Queues the response to a request of the link `request`. It prefers the reply link in the request's session whose target
    /// is `reply_to`, then any reply link in that session, then any reply link at all.
    pub(crate) fn respond(
        &mut self,
        shared: &mut Shared,
        nodes: &mut Nodes,
        request: LinkId,
        kind: ReplyKind,
        reply_to: Option<&str>,
        message: Vec<u8>,
    ) {
        let rank = |link: &LinkId| match nodes.get(link)? {
            Node::Replies(candidate) if candidate.kind == kind => {
                let is_in_session = link.channel == request.channel;
                let is_addressed = reply_to.is_some() && candidate.target.as_deref() == reply_to;
                Some((is_in_session, is_addressed, *link))
            }
            _ => None,
        };
        let Some((_, _, link)) = self.links.iter().filter_map(rank).max() else { return };
        self.respond_on(shared, nodes, link, message);
    }

    /// Queues a response on this reply link. Detaches the link if its queue is full.
    pub(crate) fn respond_on(
        &mut self,
        shared: &mut Shared,
        nodes: &mut Nodes,
        link: LinkId,
        message: Vec<u8>,
    ) {
        let Some(Node::Replies(reply_link)) = nodes.get_mut(&link) else { return };
        if reply_link.queue.len() < RESPONSES_MAX {
            reply_link.queue.push_back(message);
            return shared.send_queue.push(link);
        }
        shared.detach(link, &Error::new(condition::RESOURCE_LIMIT_EXCEEDED, "answers aren't fetched"));
        nodes.remove(&link);
        self.on_detached(link);
        shared.send_queue.unblock();
    }
}

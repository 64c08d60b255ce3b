//! Closes links and connections gracefully.
//!
//! The client gets the response to its detach, end or close only when that has taken effect: its last messages are
//! stored, its outcomes are recorded, its partition is free for the next receiver, and its device's leader has been
//! notified. A stopping node first completes the requests that it has accepted.
//!
//! A detach is confirmed when its link has no more requests in flight, which `links::requests` counts.

use std::time::Duration;

use fleetline_amqp::{Error, LinkId};
use fleetline_devices::DeviceKey;

use super::{CLOSED_BY_PEER, Front};
use crate::links::Node;

/// How long an answer waits for a partition without a leader. The change still takes effect when the partition has one again.
pub(crate) const CONFIRM_WITHIN: Duration = Duration::from_secs(10);

impl Front {
    /// A request of this link has ended. Completes the link's detach if it has waited for that.
    pub(super) fn end_request(&mut self, link: LinkId) {
        if self.shared.requests.end(link) {
            self.on_peer_detached(link);
        }
    }

    /// The client has ended a link, or the engine has because of the client's error. Runs again when the link's requests end.
    pub(super) fn on_peer_detached(&mut self, link: LinkId) {
        match self.nodes.get(&link) {
            // The link's queued messages are stored first.
            Some(node) if node.queues_messages() && self.shared.requests.has_pending(link) => {}
            Some(&Node::Device(id)) => {
                self.devices.begin_detach(&mut self.shared, id, link);
                self.remove_link(link);
                self.devices.start_work(&mut self.shared, id);
            }
            _ => self.remove_link(link),
        }
        if !self.shared.requests.defer_detach(link) {
            self.shared.engine.confirm_detach(link);
        }
    }

    /// Ends a link of a service or an Event Hubs client with an error.
    pub(super) fn detach_service_link(&mut self, link: LinkId, error: &Error) {
        self.shared.detach(link, error);
        self.remove_link(link);
    }

    /// Removes the state of a link that has ended.
    fn remove_link(&mut self, link: LinkId) {
        let (shared, admission) = (&mut self.shared, &mut self.admission);
        admission.remove_grant(link);
        match self.nodes.remove(&link) {
            Some(Node::Device(id)) => self.devices.on_detached(shared, id, link),
            Some(Node::Replies(_)) => self.replies.on_detached(link),
            Some(Node::FeedbackReceiver(_)) => admission.service_links -= 1,
            Some(Node::NotificationReceiver(receiver)) => {
                admission.service_links -= 1;
                receiver.unlock_all(shared, link);
            }
            Some(Node::CommandSender(sender)) => {
                admission.service_links -= 1;
                shared.waiting_bytes -= sender.queued_bytes();
            }
            Some(Node::EventSender(sender)) => {
                admission.service_links -= 1;
                shared.waiting_bytes -= sender.queued_bytes();
            }
            // Its claim is released in `on_receiver_opened`.
            Some(Node::OpeningEventReceiver(_)) => admission.event_receivers -= 1,
            Some(Node::EventReceiver(receiver)) => {
                admission.event_receivers -= 1;
                receiver.release(shared, link);
            }
            _ => {}
        }
        // Its deliveries no longer count against the limit of unsettled deliveries.
        shared.send_queue.unblock();
    }

    // ---- the connection ends

    /// See [`Shared::interrupt`](crate::links::shared::Shared::interrupt).
    pub(super) fn interrupt(&mut self, cause: &'static str) {
        self.shared.interrupt(cause, self.admission.client_kind());
    }

    /// Whether the connection serves nobody but this device. If so, a temporary failure of the device's login interrupts it.
    pub(super) fn serves_only(&self, device: &DeviceKey) -> bool {
        !self.admission.has_grants() && !self.devices.has_other_than(device)
    }

    /// Whether cloud-to-device messages or events have been received and have no outcome yet.
    pub(crate) fn has_queued_messages(&self) -> bool {
        self.shared.requests.links().any(|link| self.nodes.get(&link).is_some_and(Node::queues_messages))
    }

    /// Starts the cleanup after all links. Its requests are in `must_finish`.
    pub(crate) fn finish(&mut self) {
        for (link, node) in std::mem::take(&mut self.nodes) {
            match node {
                // A receiver that is still opening is released when its claim completes.
                Node::EventReceiver(receiver) => receiver.release(&mut self.shared, link),
                Node::NotificationReceiver(receiver) => receiver.unlock_all(&mut self.shared, link),
                _ => {}
            }
        }
        self.admission.clear_grants();
        let may_be_crash = self.ended != Some(CLOSED_BY_PEER) && !self.shared.is_stopping();
        self.devices.close_all(&mut self.shared, may_be_crash);
    }

    /// Whether the cleanup is complete.
    pub(crate) fn is_finished(&self) -> bool {
        self.shared.requests.must_finish.is_empty() && self.devices.is_empty()
    }

    // ---- the node stops

    /// Ends the connection after the last answers.
    pub(crate) fn finish_stop(&mut self) {
        self.interrupt("the node is shutting down");
    }

    /// Whether an accepted request still waits for its answer.
    pub(crate) fn owes_answers(&self) -> bool {
        let has_responses = |node: &Node| matches!(node, Node::Replies(link) if link.has_responses());
        self.shared.requests.links().next().is_some()
            || self.devices.owes_answers()
            || self.nodes.values().any(has_responses)
    }
}

//! Delays or drops chosen messages of one node. The network can only do that to a whole link.
//!
//! `watch/peers.rs` passes each request through it, and `stale.rs` controls it.

use std::collections::VecDeque;
use std::sync::Arc;

use fleetline_peer::MessageKind;
use fleetline_raft_transport::{PeerMessage, Replier};
use fleetline_types::NodeId;
use parking_lot::Mutex;

/// The treatment of the requests that a node receives.
#[derive(Clone, Copy, Default)]
pub(crate) enum Rule {
    #[default]
    Pass,
    /// No request arrives. The answers to the node's own requests still do.
    DropRequests,
    /// The answers to this peer's appends wait for [`Interceptor::release_one`]. Heartbeats are answered as usual.
    HoldAppendAnswers(NodeId),
}

/// The rule of one node, and the answers that it has held back.
#[derive(Default)]
pub(crate) struct Interceptor {
    rule: Mutex<Rule>,
    held: Mutex<VecDeque<(Replier, PeerMessage)>>,
}

impl Interceptor {
    pub(crate) fn set(&self, rule: Rule) {
        *self.rule.lock() = rule;
    }

    /// The replier to use for a request, or `None` if the request is dropped.
    pub(crate) fn intercept(
        self: &Arc<Self>,
        from: NodeId,
        kind: Option<MessageKind>,
        replier: Replier,
    ) -> Option<Replier> {
        let rule = *self.rule.lock();
        match rule {
            Rule::DropRequests => None,
            Rule::HoldAppendAnswers(peer) if peer == from && kind == Some(MessageKind::Append) => {
                let this = self.clone();
                Some(Replier::new(move |answer| this.held.lock().push_back((replier, answer))))
            }
            Rule::Pass | Rule::HoldAppendAnswers(_) => Some(replier),
        }
    }

    pub(crate) fn held_count(&self) -> usize {
        self.held.lock().len()
    }

    /// Sends the oldest held answer.
    pub(crate) fn release_one(&self) {
        let oldest = self.held.lock().pop_front();
        if let Some((replier, answer)) = oldest {
            replier.reply(answer);
        }
    }
}

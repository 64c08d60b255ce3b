//! The responder through which openraft reports a proposal's commit and its reply.

use std::sync::{Arc, Weak};

use openraft::OptionalSend;
use openraft::raft::responder::Responder;
use tokio::sync::oneshot;

use crate::types::{LogIdOf, TypeConfig};

/// Where the answer to a proposal goes.
pub struct Answer<T> {
    pub(crate) sender: oneshot::Sender<T>,
    /// Until it is committed.
    pub(crate) turn: Option<Turn>,
}

/// A guard that counts a proposal as in flight.
pub(crate) struct Turn(pub(crate) Weak<dyn Queue>);

/// The queue of proposals. The trait breaks a type cycle, because openraft's types contain the responder type.
pub(crate) trait Queue: Send + Sync {
    /// A proposal is no longer in flight.
    fn ended(self: Arc<Self>);
    /// The shared round begins for which the queue has waited.
    fn release(self: Arc<Self>);
}

impl Drop for Turn {
    fn drop(&mut self) {
        if let Some(proposals) = self.0.upgrade() {
            proposals.ended();
        }
    }
}

impl<T: OptionalSend + 'static> Responder<TypeConfig, T> for Answer<T> {
    fn on_commit(&mut self, _: LogIdOf) {
        self.turn = None;
    }

    fn on_complete(self, result: T) {
        // The proposer may have given up, so a failed send is ignored.
        drop(self.sender.send(result));
    }
}

//! Effects: notifications that the leader sends once a round is committed and visible.
//!
//! Every replica computes effects, but only the leader performs them. A leader change can lose or repeat an effect,
//! so nothing depends on an effect's data. It prompts the gateway to fetch what it has missed, or informs the operator.

use crate::rows::{ConnectionPlace, DeviceKey};

/// Why a gateway should check a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wake {
    /// The session has ended, so the gateway must close the connection.
    Fenced,
    /// The desired properties have changed.
    Desired,
    /// There are commands.
    Commands,
}

/// An action that the leader performs after commit.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// Notifies the gateway of a session.
    Wake {
        /// The connection that has (or had) the session.
        place: ConnectionPlace,
        /// The identity that owns the session.
        key: DeviceKey,
        /// The session's epoch.
        epoch: u64,
        /// The reason.
        wake: Wake,
    },
    /// There are events that should become records of the stream.
    Outbox,
    /// An identity has begun to listen for direct methods, so the jobs that wait for it can call it.
    Callable(DeviceKey),
}

/// Data that was dropped at a limit. The leader reports it to the operator after commit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Discard {
    /// A cloud-to-device message has ended because it was delivered too often.
    DeadLettered {
        /// The identity that the message was sent to.
        key: DeviceKey,
        /// The sender's ID of the message.
        message_id: String,
    },
    /// Feedback records were deleted although no service had completed them.
    FeedbackDropped {
        /// The limit that they reached: `full`, `expired` or `deliveries`.
        reason: &'static str,
        /// How many records.
        records: u64,
    },
}

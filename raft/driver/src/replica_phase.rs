//! The phases of creating a new replica, in order.
//!
//! ```text
//!   preparing ──► sending ──► installing ──► catching-up ──► joining ──► it votes
//!       │            └─ a broken transfer begins anew             ▲
//!       └─ where the leader's log has everything: catching-up ────┘
//! ```
//!
//! `transfer_progress` tracks the first three phases. The membership code in `broker/node` tracks the others.

use std::time::Duration;

/// See the head of the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum Phase {
    /// The leader measures the rows of a snapshot, and the replica checks how much of it has arrived before.
    Preparing,
    /// The snapshot is being sent.
    Sending,
    /// The replica checks what it has got, and replaces rows and log by it.
    Installing,
    /// It takes what has been written since from the leader's log.
    CatchingUp,
    /// The replica has caught up and waits to become a voter. The replica that it replaces loses its vote in the same
    /// step.
    Joining,
}

impl Phase {
    /// Its name in metrics and reports.
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Records the duration of a finished phase.
    pub fn has_taken(self, lasted: Duration) {
        metrics::histogram!("fleetline_move_phase_seconds", "phase" => self.name())
            .record(lasted.as_secs_f64());
    }
}

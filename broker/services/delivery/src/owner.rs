//! [`Owner`], all that the handling of failures needs to know about the loop that delivers a partition's messages.
//!
//! `courier`, `parked` and `scheduler` don't read the setting `routing`, and evaluate no route. An endpoint of routes
//! is one owner (`route_owner`). MQTT bridges and functions are others.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fleetline_hub::stream::HubError;
use fleetline_types::Offset;

use crate::outlet::Outlet;
use crate::outputs::Outputs;

/// Lists the senders whose backlogs are being read, and start before an offset.
pub type SendersBefore<'a> = dyn Fn(Offset) -> Vec<String> + Send + Sync + 'a;

/// The owner of parked messages, in one partition.
#[async_trait]
pub trait Owner: Send + Sync + 'static {
    /// Where messages go; `None` while nothing may be sent.
    fn outlet(&self) -> Option<Arc<Outlet>>;

    /// The outputs of some records from `from` on. Waits up to `wait` if there is no record yet.
    async fn outputs_from(&self, from: Offset, wait: Duration) -> Result<Outputs, HubError>;

    /// Like [`Owner::outputs_from`], for backlogs. An owner can add messages that it still has although the log has lost them.
    async fn backlog_from(&self, from: Offset, _senders: &SendersBefore<'_>) -> Result<Outputs, HubError> {
        self.outputs_from(from, Duration::ZERO).await
    }

    /// The outputs that the owner would make of a sender's record now. There are none if the log no longer has the record.
    /// A held message follows the rules of a backlog, and a resent dead letter follows the current rules.
    async fn rebuild(&self, offset: Offset, sender: &str, is_held: bool) -> Result<Outputs, HubError>;

    /// Whether a window of this route has evaluated a record without a defect, given that the owner's loop has passed the record.
    async fn has_aggregated(&self, _offset: Offset, _route: &str) -> Result<bool, HubError> {
        Ok(false)
    }

    /// Makes sure that no later leader reads the records before `next` again. Fails if there is a later leader.
    /// This is called only for a destination that stores positions.
    async fn save_checkpoint(&self, _next: Offset) -> Result<(), HubError> {
        Ok(())
    }

    /// Whether the courier of an earlier term must be kept from parking a message that this courier has delivered.
    fn needs_fencing(&self) -> bool {
        false
    }
}

//! Paces the logins of a multiplexed connection.
//!
//! Verifying a token is faster than opening a session. A gateway that reconnects would therefore attach all its devices at once,
//! and most of them would be refused. So while many of its sessions are opening, the responses to the tokens of further devices
//! wait. They hold the credit of the `$cbs` link, and no more responses wait than one link has credit.
//!
//! A valid token is not refused because of load: the Node SDK treats every status except 200 as a wrong key, and gives up.

use std::time::Duration;

use fleetline_amqp::Receipt;
use fleetline_devices::DeviceKey;
use tokio::sync::watch;

use super::Front;
use crate::cbs::PutToken;

/// Responses wait while this many sessions of the connection are opening.
const OPENING_MAX: usize = 16;
/// How long a login continues after its connection has ended. A login that completes in this time is closed in the usual way.
const ABANDON_AFTER: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct LoginPacing {
    /// The sessions that wait for their leaders.
    pub(super) opening: usize,
    /// Tokens that are accepted and stored, but have no response yet.
    unanswered: Vec<(Receipt, PutToken)>,
    has_ended: watch::Sender<bool>,
}

impl LoginPacing {
    pub(super) fn connection_ended(&self) {
        self.has_ended.send_replace(true);
    }

    /// Resolves when a waiting login must be dropped, so that it can't take the session of the device's next connection.
    pub(super) fn abandoned(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut has_ended = self.has_ended.subscribe();
        async move {
            // An error also means that the connection has ended.
            let _ = has_ended.changed().await;
            tokio::time::sleep(ABANDON_AFTER).await;
        }
    }
}

impl Front {
    /// Whether the response to this device's token must wait. A renewal waits only for credit.
    pub(super) fn must_delay_token(&self, signer: &DeviceKey) -> bool {
        self.pacing.opening >= OPENING_MAX
            && self.pacing.unanswered.len() < self.context.limits.requests_window as usize
            && !self.by_key.contains_key(signer)
    }

    pub(super) fn delay_token(&mut self, receipt: Receipt, put: PutToken) {
        self.request_begun(receipt.link);
        self.pacing.unanswered.push((receipt, put));
    }

    /// A session has opened or was refused.
    pub(super) fn opening_ended(&mut self) {
        self.pacing.opening -= 1;
        if self.pacing.opening < OPENING_MAX {
            for (receipt, put) in std::mem::take(&mut self.pacing.unanswered) {
                self.on_token_checked(receipt.link, receipt, &put, Ok(()));
                self.request_ended(receipt.link);
            }
        }
    }
}

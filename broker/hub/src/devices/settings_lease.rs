//! Makes a request wait until this node's settings contain every completed revocation.
//!
//! Each front end calls this module before it checks a credential that the settings hold, and reads the settings afterwards.
//! Services behind the HTTP front end need not call it. While the node has its lease, these functions don't wait.
//! `broker/node` renews the lease.
//!
//! A device's own key or certificate needs no lease, because the leader of its partition checks it.

use fleetline_access::Action;
use fleetline_access::peer::PeerInfo;
use fleetline_iothub::sas::SasToken;

use super::hub::{DeviceHub, LeaseState};
use crate::stream::HubError;

/// Waits for a renewal, unless the node has its lease.
///
/// # Errors
/// `Unavailable` if the renewal doesn't come in time. The client must be told to try again.
pub async fn confirm(hub: &dyn DeviceHub) -> Result<(), HubError> {
    confirm_if(hub, || true).await
}

/// Like [`confirm`], for a login that may not depend on the settings. `uses_settings` is called only without a lease.
///
/// # Errors
/// As [`confirm`].
pub async fn confirm_if(hub: &dyn DeviceHub, uses_settings: impl FnOnce() -> bool) -> Result<(), HubError> {
    if hub.settings_lease() == LeaseState::Held || !uses_settings() {
        return Ok(());
    }
    hub.renew_settings_lease().await
}

/// Like [`confirm`], but an action that can reveal secrets always waits for a renewal, and so doesn't rely on any clock.
///
/// # Errors
/// As [`confirm`].
pub async fn confirm_for(hub: &dyn DeviceHub, action: Action) -> Result<(), HubError> {
    if action.can_reveal_settings() { hub.renew_settings_lease().await } else { confirm(hub).await }
}

/// Whether a device's login depends on a policy or a CA, and not on the device's own key or certificate.
pub fn uses_settings(token: Option<&str>, peer: &PeerInfo) -> bool {
    match token.filter(|token| !token.is_empty()) {
        Some(text) => SasToken::parse(text).is_ok_and(|token| token.policy.is_some()),
        None => peer.certificate.as_deref().is_some_and(|shown| (peer.chained)(shown)),
    }
}

//! Which logins of devices need the settings lease, and the reads of release 0.4.0. New code uses [`crate::confirmed`].

use fleetline_access::Action;
use fleetline_access::peer::PeerInfo;
use fleetline_iothub::sas::SasToken;

use super::hub::DeviceHub;
use crate::stream::HubError;

/// `leased_settings` without its result.
#[doc(hidden)]
pub async fn confirm(hub: &dyn DeviceHub) -> Result<(), HubError> {
    hub.leased_settings().await.map(drop)
}

/// The same, unless the caller doesn't use the settings.
#[doc(hidden)]
pub async fn confirm_if(hub: &dyn DeviceHub, uses_settings: impl FnOnce() -> bool) -> Result<(), HubError> {
    if hub.held_settings().is_some() || !uses_settings() { Ok(()) } else { confirm(hub).await }
}

/// `leased_settings_for` without its result.
#[doc(hidden)]
pub async fn confirm_for(hub: &dyn DeviceHub, action: Action) -> Result<(), HubError> {
    hub.leased_settings_for(action).await.map(drop)
}

/// Whether a device's login depends on a policy or a CA, and not on the device's own key or certificate.
pub fn uses_settings(token: Option<&str>, peer: &PeerInfo) -> bool {
    match token.filter(|token| !token.is_empty()) {
        Some(text) => SasToken::parse(text).is_ok_and(|token| token.policy.is_some()),
        None => peer.certificate.as_deref().is_some_and(|shown| (peer.chained)(shown)),
    }
}

//! The three ways to read the hub settings, and the type that shows that a read is not outdated.
//!
//! | Read | Has | Costs | For |
//! |---|---|---|---|
//! | cached: [`DeviceHub::settings`] | what this node knows | nothing | options and limits |
//! | leased: `leased_settings` | every completed change of credentials and other leased settings | nothing while the lease is held | authentication, saved positions |
//! | latest: `latest_settings` | every acknowledged change | a round trip to the control group's leader | changes, deletions, unknown names |
//!
//! Credentials are checked by methods of [`Confirmed`], and by no other code (`jepsen/tidy/src/settings_reads.rs`). So a front end
//! can't forget the confirmation. `broker/node` renews the lease.

use std::sync::Arc;

use fleetline_access::console_token::{self, ConsoleSession};
use fleetline_access::login::{self, Presented, ShownCertificate};
use fleetline_access::oidc::{self, Claims, ClientIdentity, Identity};
use fleetline_access::peer::PeerInfo;
use fleetline_access::{Action, LoginError, Principal, Resource};
use fleetline_devices::DeviceKey;
use fleetline_iothub::sas::SasToken;

use crate::cluster::Cluster;
use crate::devices::hub::{DeviceHub, LeaseState};
use crate::settings::HubSettings;
use crate::stream::HubError;

/// Settings that have every revocation which had returned when they were read.
#[derive(Clone, Debug, derive_more::Deref)]
pub struct Confirmed(Arc<HubSettings>);

/// The settings for the login of one device. They are confirmed unless it presents its own key or certificate, which the leader of
/// its partition checks. So such devices connect while the node has no lease.
#[derive(Clone, Debug, derive_more::Deref)]
pub struct DeviceLoginSettings(Arc<HubSettings>);

impl dyn DeviceHub {
    /// The leased read. Without the lease, it waits for a renewal.
    ///
    /// # Errors
    /// `Unavailable` if the renewal doesn't come in time. The client must be told to try again.
    pub async fn leased_settings(&self) -> Result<Confirmed, HubError> {
        if self.settings_lease() != LeaseState::Held {
            self.renew_settings_lease().await?;
        }
        Ok(Confirmed(self.settings()))
    }

    /// The leased read for an action. An action that can reveal keys always waits for a renewal, and so relies on no clock.
    ///
    /// # Errors
    /// As `leased_settings`.
    pub async fn leased_settings_for(&self, action: Action) -> Result<Confirmed, HubError> {
        if !action.can_reveal_settings() {
            return self.leased_settings().await;
        }
        self.renew_settings_lease().await?;
        Ok(Confirmed(self.settings()))
    }

    /// The leased read for background work, which continues while the control group is unavailable. It waits for an expired lease,
    /// but returns `None` at once if the lease is lost.
    pub async fn try_leased_settings(&self) -> Option<Confirmed> {
        if self.settings_lease() == LeaseState::Lost { None } else { self.leased_settings().await.ok() }
    }

    /// The leased read for code that can't wait. It is `None` unless the lease is held.
    pub fn held_settings(&self) -> Option<Confirmed> {
        (self.settings_lease() == LeaseState::Held).then(|| Confirmed(self.settings()))
    }

    /// The settings with which an open connection is checked again. An expired lease is tolerated, because such a check can only end
    /// access. It is `None` if the lease is lost, and then the connection must close.
    pub fn settings_for_recheck(&self) -> Option<Confirmed> {
        (self.settings_lease() != LeaseState::Lost).then(|| Confirmed(self.settings()))
    }

    /// The leased read for a device that presents this token, or else its certificate.
    ///
    /// # Errors
    /// As `leased_settings`.
    pub async fn settings_for_device(
        &self,
        token: Option<&str>,
        peer: &PeerInfo,
    ) -> Result<DeviceLoginSettings, HubError> {
        if self.settings_lease() != LeaseState::Held && uses_settings(token, peer) {
            self.renew_settings_lease().await?;
        }
        Ok(DeviceLoginSettings(self.settings()))
    }

    /// The latest read.
    ///
    /// # Errors
    /// `Unavailable` if the leader of the control group can't confirm it in time.
    pub async fn latest_settings(&self) -> Result<Confirmed, HubError> {
        self.sync_settings().await?;
        Ok(Confirmed(self.settings()))
    }
}

/// Whether a device's login depends on a policy or a CA, and not on the device's own key or certificate.
fn uses_settings(token: Option<&str>, peer: &PeerInfo) -> bool {
    match token.filter(|token| !token.is_empty()) {
        Some(text) => SasToken::parse(text).is_ok_and(|token| token.policy.is_some()),
        None => peer.certificate.as_deref().is_some_and(|shown| (peer.chained)(shown)),
    }
}

impl dyn Cluster {
    /// The latest read. Afterwards, [`Cluster::setting`] has every acknowledged change too.
    ///
    /// # Errors
    /// `Unavailable` if the leader of the control group can't confirm it in time.
    pub async fn latest_settings(&self) -> Result<Confirmed, HubError> {
        self.refresh_settings().await?;
        Ok(Confirmed(self.devices().settings()))
    }
}

/// Each method checks a credential like the function of the same name in `fleetline_access`, and has its errors.
#[allow(clippy::missing_errors_doc, reason = "the errors are those of the wrapped functions")]
impl Confirmed {
    /// Settings that a test has made.
    #[cfg(any(test, feature = "testkit"))]
    pub fn assume(settings: HubSettings) -> Confirmed {
        Confirmed(Arc::new(settings))
    }

    /// See [`login::authenticate_service`].
    pub async fn authenticate_service(
        &self,
        now_ms: u64,
        token: Option<&str>,
        resource: Resource<'_>,
    ) -> Result<Principal, LoginError> {
        login::authenticate_service(&self.0, now_ms, token, resource).await
    }

    /// See [`login::verify_service`].
    pub fn verify_service(
        &self,
        now_secs: u64,
        token: Option<&str>,
        resource: Resource<'_>,
    ) -> Result<Principal, LoginError> {
        login::verify_service(&self.0, now_secs, token, resource)
    }

    /// See [`login::verify_for_path`].
    pub fn verify_for_path(
        &self,
        now_secs: u64,
        token: &SasToken,
        path: &str,
    ) -> Result<Principal, LoginError> {
        login::verify_for_path(&self.0, now_secs, token, path)
    }

    /// See [`login::verify_key`].
    pub fn verify_key(&self, name: Option<&str>, key: &str) -> Result<Principal, LoginError> {
        login::verify_key(&self.0, name, key)
    }

    /// See [`login::policy_with_key`].
    pub fn policy_with_key(&self, matches: impl Fn(&str, &str) -> bool) -> Result<Principal, LoginError> {
        login::policy_with_key(&self.0, matches)
    }

    /// See [`oidc::validate`].
    pub fn validate_token(&self, now_secs: u64, text: &str) -> Result<Identity, LoginError> {
        oidc::validate(&self.0, now_secs, text)
    }

    /// See [`Claims::who`], for a token that [`Confirmed::validate_token`] has accepted with the same versions of the settings.
    pub fn identity_of(&self, now_secs: u64, claims: &Claims) -> Result<Identity, LoginError> {
        claims.who(&self.0, now_secs)
    }

    /// See [`oidc::validate_client`].
    pub fn validate_client(&self, now_secs: u64, text: &str) -> Result<ClientIdentity, LoginError> {
        oidc::validate_client(&self.0, now_secs, text)
    }

    /// See [`console_token::verify`].
    pub fn console_session(&self, now_secs: u64, token: &str) -> Option<ConsoleSession> {
        console_token::verify(token, &self.0, now_secs)
    }

    /// These settings for the login of any device.
    pub fn for_device(&self) -> DeviceLoginSettings {
        DeviceLoginSettings(self.0.clone())
    }
}

impl DeviceLoginSettings {
    /// See [`login::device_login`].
    ///
    /// # Errors
    /// [`LoginError`].
    pub fn device_login(
        &self,
        now_secs: u64,
        key: &DeviceKey,
        token: Option<&str>,
        peer: &PeerInfo,
    ) -> Result<Presented, LoginError> {
        let is_chained = |shown: &ShownCertificate| (peer.chained)(shown);
        login::device_login(&self.0, now_secs, key, token, peer.certificate.as_deref(), is_chained)
    }
}

#[cfg(all(test, feature = "testkit"))]
mod tests {
    use super::*;
    use crate::memory::{MemoryHub, MemoryOptions};

    #[tokio::test]
    async fn each_read_follows_the_state_of_the_lease() {
        let node = MemoryHub::new(MemoryOptions::default()).node(1);
        let hub: &dyn DeviceHub = &*node;
        let peer = PeerInfo { address: PeerInfo::UNKNOWN, certificate: None, chained: Arc::new(|_| false) };
        let own_key = "SharedAccessSignature sr=hub%2Fdevices%2Fd&sig=a2V5&se=9";
        let of_policy = format!("{own_key}&skn=device");
        let rows = [
            (LeaseState::Held, [true, true, true, true, true]),
            (LeaseState::Expired, [false, true, true, true, true]),
            (LeaseState::Lost, [false, false, true, false, false]),
        ];
        for (state, expected) in rows {
            node.set_lease(state);
            let found = [
                hub.held_settings().is_some(),
                hub.settings_for_recheck().is_some(),
                hub.settings_for_device(Some(own_key), &peer).await.is_ok() && hub.settings_lease() == state,
                hub.settings_for_device(Some(&of_policy), &peer).await.is_ok()
                    && hub.held_settings().is_some(),
                hub.try_leased_settings().await.is_some(),
            ];
            assert_eq!(found, expected, "{state:?}");
        }
    }
}

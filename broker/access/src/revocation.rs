//! Records which credential admitted a connection, so that the connection can be checked again when the settings change.
//!
//! A login is checked once, and its connection may last for years. A change of the device's own key fences the session at
//! the partition's leader. Policy keys, CAs, the OIDC provider and IP rules are hub settings instead, so each connection
//! keeps a [`Grant`]. `broker/hub/src/devices/revocation.rs` follows the settings and closes the connections.

use std::net::IpAddr;
use std::sync::Arc;

use fleetline_devices::DeviceKey;

use crate::action::Action;
use crate::error::LoginError;
use crate::peer::{Chained, PeerInfo, ShownCertificate};
use crate::policy::Policy;
use crate::principal::{Principal, Resource, authorize};
use crate::settings::{AccessSettings, Versions};

/// The kind of credential that a login used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Credential {
    /// The device's own key or certificate. When it changes, the partition's leader ends the session.
    Own,
    /// A policy's token.
    Policy {
        /// The policy.
        name: Box<str>,
        /// A hash of the key that signed the token.
        key: u64,
    },
    /// A certificate that one of the hub's CAs issued.
    Authority,
    /// A token of the issuer in the setting `oidc`, which had this version when the login began.
    Issuer(u64),
}

impl Credential {
    /// A token that is signed with this key of a policy.
    pub(crate) fn policy(name: &str, key: &str) -> Credential {
        Credential::Policy { name: name.into(), key: fingerprint(key) }
    }
}

/// A hash that identifies a key without storing it.
fn fingerprint(key: &str) -> u64 {
    use std::hash::{Hash, Hasher};
    let mut hasher = std::hash::DefaultHasher::new();
    key.hash(&mut hasher);
    hasher.finish()
}

/// The address and the credential that admitted a connection.
#[derive(derive_more::Debug)]
#[debug("Grant {{ address: {address:?}, basis: {basis:?} }}")]
pub struct Grant {
    address: IpAddr,
    basis: Credential,
    certificate: Option<Box<(Arc<ShownCertificate>, Chained)>>,
}

impl Grant {
    /// A login from `peer`.
    pub fn new(peer: &PeerInfo, basis: Credential) -> Grant {
        let certificate = match basis {
            Credential::Authority => {
                peer.certificate.clone().map(|shown| Box::new((shown, peer.chained.clone())))
            }
            Credential::Own | Credential::Policy { .. } | Credential::Issuer(_) => None,
        };
        Grant { address: peer.address.ip(), basis, certificate }
    }

    /// Whether the credential is one that the settings hold.
    pub fn uses_settings(&self) -> bool {
        self.basis != Credential::Own
    }

    /// Whether the settings still admit the device `key`.
    ///
    /// # Errors
    /// The reason why they no longer do.
    pub fn check(
        &self,
        settings: &dyn AccessSettings,
        key: &DeviceKey,
        changed: &Changed,
    ) -> Result<(), LoginError> {
        if changed.access && !settings.access().admits(self.address) {
            return Err(LoginError::Forbidden);
        }
        match (&self.basis, &self.certificate) {
            (Credential::Policy { name, key: signed_by }, _) if changed.policies => {
                let policy: &Policy = settings.policies().get(&**name).ok_or(LoginError::Policy)?;
                let keys = [&policy.primary_key, &policy.secondary_key];
                if !keys.into_iter().any(|key| fingerprint(key) == *signed_by) {
                    return Err(LoginError::Policy);
                }
                authorize(
                    &Principal::of_policy(name, policy),
                    Action::ConnectDevice,
                    Resource::Device(&key.device),
                )
            }
            (Credential::Authority, Some(shown)) if changed.authorities => {
                (shown.1)(&shown.0).then_some(()).ok_or(LoginError::Forbidden)
            }
            // A login after the change was already checked against the new setting.
            (Credential::Issuer(version), _)
                if changed.sign_in && *version != settings.versions().sign_in =>
            {
                Err(LoginError::Issuer)
            }
            _ => Ok(()),
        }
    }
}

/// Which settings have changed. Only those are checked again, because verifying a certificate chain is expensive.
#[derive(Clone, Copy, Debug)]
pub struct Changed {
    policies: bool,
    access: bool,
    authorities: bool,
    sign_in: bool,
}

impl Changed {
    /// Checks only certificates, which expire without a change of the settings.
    pub const CERTIFICATES: Changed =
        Changed { policies: false, access: false, authorities: true, sign_in: false };

    /// Checks all settings.
    pub const ALL: Changed = Changed { policies: true, access: true, authorities: true, sign_in: true };

    /// The settings whose versions differ.
    pub fn between(before: Versions, now: Versions) -> Changed {
        Changed {
            policies: before.policies != now.policies,
            access: before.access != now.access,
            authorities: before.authorities != now.authorities,
            sign_in: before.sign_in != now.sign_in,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ip_filter::{Access, IpRule};
    use crate::policy::{Right, default_policies};
    use crate::settings::TestSettings;

    fn peer(chained: bool) -> PeerInfo {
        let shown = ShownCertificate { proof: Default::default(), chain: Vec::new() };
        let certificate = Some(Arc::new(shown));
        PeerInfo { address: "10.1.2.3:1".parse().unwrap(), certificate, chained: Arc::new(move |_| chained) }
    }

    /// A grant is valid as long as all its parts are: a key that is still one of the policy's two, the policy's
    /// permission and its devices, the CA, the address. Unchanged settings aren't checked.
    #[test]
    fn grants() {
        let keys = |primary: &str, secondary: &str| {
            let mut policies = default_policies(|| secondary.to_owned());
            policies.get_mut("device").unwrap().primary_key = primary.to_owned();
            TestSettings { policies, ..TestSettings::default() }
        };
        let all = Changed { policies: true, access: true, authorities: true, sign_in: true };
        let key = DeviceKey::device("d");
        let policy = Grant::new(&peer(false), Credential::policy("device", "old"));
        let holds = |grant: &Grant, settings: &TestSettings| grant.check(settings, &key, &all).is_ok();
        assert!(holds(&policy, &keys("new", "old")) && holds(&policy, &keys("old", "new")));
        assert!(!holds(&policy, &keys("new", "newer")) && !holds(&policy, &TestSettings::default()));
        let token = Grant::new(&peer(false), Credential::Issuer(2));
        let sign_in = |sign_in_version| TestSettings { sign_in_version, ..TestSettings::default() };
        assert!(holds(&token, &sign_in(2)) && !holds(&token, &sign_in(3)));
        let unlooked = Changed { policies: false, access: true, authorities: true, sign_in: false };
        assert!(policy.check(&TestSettings::default(), &key, &unlooked).is_ok());
        let mut others = keys("old", "old");
        others.policies.get_mut("device").unwrap().devices = vec!["other-*".to_owned()];
        assert!(!holds(&policy, &others));
        others = keys("old", "old");
        others.policies.get_mut("device").unwrap().rights = vec![Right::RegistryRead];
        assert!(!holds(&policy, &others));

        let plain = TestSettings::default();
        assert!(holds(&Grant::new(&peer(true), Credential::Authority), &plain));
        assert!(!holds(&Grant::new(&peer(false), Credential::Authority), &plain));
        let own = Grant::new(&peer(false), Credential::Own);
        assert!(holds(&own, &plain));
        let rule = IpRule { mask: "10.0.0.0/8".to_owned(), allow: false };
        let access = Access { ip_rules: vec![rule], ..Access::default() };
        assert!(!holds(&own, &TestSettings { access, ..TestSettings::default() }));
    }
}

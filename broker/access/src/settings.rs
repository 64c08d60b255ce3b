//! The hub settings that authentication and authorization depend on.
//!
//! The hub's settings live in a higher crate, which implements [`AccessSettings`] for them.

use std::collections::BTreeMap;
use std::ops::Deref;

use crate::ip_filter::Access;
use crate::oidc::{Issuer, SignIn};
use crate::policy::Policy;

/// A snapshot of the settings that decide who has access.
pub trait AccessSettings: Sync {
    /// The shared access policies by name.
    fn policies(&self) -> &BTreeMap<String, Policy>;

    /// The setting `access`, with the IP rules.
    fn access(&self) -> &Access;

    /// The OIDC setting.
    fn sign_in(&self) -> &SignIn;

    /// This node's cache of the OIDC provider's metadata and keys.
    fn issuer(&self) -> &Issuer;

    /// Whether a token or a user name may use this host name for the hub.
    fn is_host(&self, host: &str) -> bool;

    /// The versions of these settings.
    fn versions(&self) -> Versions;
}

/// The versions of the settings that a login can depend on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Versions {
    /// The setting `policies`.
    pub policies: u64,
    /// The setting `access`.
    pub access: u64,
    /// The setting `authorities`.
    pub authorities: u64,
    /// The setting `oidc`.
    pub sign_in: u64,
}

/// Lets callers pass a reference to an `Arc` or to a lock guard.
impl<P: Deref<Target: AccessSettings> + Sync> AccessSettings for P {
    fn policies(&self) -> &BTreeMap<String, Policy> {
        (**self).policies()
    }

    fn access(&self) -> &Access {
        (**self).access()
    }

    fn sign_in(&self) -> &SignIn {
        (**self).sign_in()
    }

    fn issuer(&self) -> &Issuer {
        (**self).issuer()
    }

    fn is_host(&self, host: &str) -> bool {
        (**self).is_host(host)
    }

    fn versions(&self) -> Versions {
        (**self).versions()
    }
}

/// Settings for the tests of this crate.
#[cfg(test)]
#[derive(Clone, Debug, Default)]
pub(crate) struct TestSettings {
    pub(crate) host_names: Vec<String>,
    pub(crate) policies: BTreeMap<String, Policy>,
    pub(crate) access: Access,
    pub(crate) sign_in: SignIn,
    pub(crate) sign_in_version: u64,
    pub(crate) issuer: Issuer,
}

#[cfg(test)]
impl AccessSettings for TestSettings {
    fn policies(&self) -> &BTreeMap<String, Policy> {
        &self.policies
    }

    fn access(&self) -> &Access {
        &self.access
    }

    fn sign_in(&self) -> &SignIn {
        &self.sign_in
    }

    fn issuer(&self) -> &Issuer {
        &self.issuer
    }

    fn is_host(&self, host: &str) -> bool {
        self.host_names.iter().any(|name| name.eq_ignore_ascii_case(host))
    }

    fn versions(&self) -> Versions {
        Versions { sign_in: self.sign_in_version, ..Versions::default() }
    }
}

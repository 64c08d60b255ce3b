//! Makes the stamp that ties a user's SignalR connections to the session (`fleetline_bindings::user_session`).
//!
//! A session survives one rotation of the policy key that has encrypted it, so the stamp must name exactly that key.

use std::collections::BTreeMap;

use fleetline_access::ip_filter::Access;
use fleetline_access::oidc::flow::apps::AppClient;
use fleetline_access::oidc::{Issuer, SignIn};
use fleetline_access::policy::Policy;
use fleetline_access::settings::{AccessSettings, Versions};
use fleetline_bindings::user_session;
use fleetline_hub::settings::HubSettings;

/// The stamp of a session token that `client` has verified under `settings`.
pub(super) fn of(
    client: &AppClient<'_>,
    settings: &HubSettings,
    now_secs: u64,
    token: &str,
) -> Option<String> {
    user_session::policy_keys(settings).find_map(|(name, key)| {
        let mut policy = settings.policies.get(name)?.clone();
        key.clone_into(&mut policy.primary_key);
        policy.secondary_key.clear();
        let one_key = WithPolicies { settings, policies: BTreeMap::from([(name.to_owned(), policy)]) };
        client.verify(&one_key, now_secs, token)?;
        Some(user_session::stamp(settings, client.app, key))
    })
}

/// The hub's settings with other policies.
struct WithPolicies<'a> {
    settings: &'a HubSettings,
    policies: BTreeMap<String, Policy>,
}

impl AccessSettings for WithPolicies<'_> {
    fn policies(&self) -> &BTreeMap<String, Policy> {
        &self.policies
    }

    fn access(&self) -> &Access {
        &self.settings.access
    }

    fn sign_in(&self) -> &SignIn {
        &self.settings.sign_in
    }

    fn issuer(&self) -> &Issuer {
        &self.settings.issuer
    }

    fn is_host(&self, host: &str) -> bool {
        self.settings.is_host(host)
    }

    fn versions(&self) -> Versions {
        self.settings.versions()
    }
}

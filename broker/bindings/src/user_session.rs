//! Ties a SignalR connection to the session of the app's user who has negotiated it.
//!
//! The functions service makes a *stamp* when it verifies a session, and puts it into the SignalR token as the claim [`CLAIM`].
//! The SignalR service accepts that token, and keeps its connection, only while the stamp [is current](is_current).
//!
//! Invariant: a stamp is no credential. The app and the user can read it, and it only restricts the token that has it.
//!
//! Not here: the expiry of a session, which is a separate claim of the token.

use fleetline_hub::cluster::Cluster;
use fleetline_hub::settings::HubSettings;
use fleetline_settings::definitions::app_sign_in::APP_SIGN_IN;
use fleetline_settings::definitions::oidc::OIDC;
use fleetline_settings::definitions::policies::POLICIES;

use crate::hashes::number_of;

/// The type of the claim that has the stamp.
pub const CLAIM: &str = "fleetline.session";
/// The prefix of the names of function apps' settings. A deleted app leaves an empty setting.
pub const APP_SETTING_PREFIX: &str = fleetline_settings::definitions::app_sign_in::APP_SETTING_PREFIX;
/// The policy whose keys normally encrypt sessions.
const OWNER_POLICY: &str = "iothubowner";

/// The stamp of a session of `app` that is valid under `settings`, and is encrypted with `policy_key`.
pub fn stamp(settings: &HubSettings, app: &str, policy_key: &str) -> String {
    let key = number_of(format!("fleetline session stamp 1 {policy_key}").as_bytes());
    format!("{app}.{}.{}.{key:016x}", settings.version(&OIDC), settings.version(&APP_SIGN_IN))
}

/// Whether the session's app and key still exist, and the settings `oidc` and `app-sign-in` are unchanged.
pub fn is_current(cluster: &dyn Cluster, session: &str) -> bool {
    let app = session.split('.').next().unwrap_or_default();
    let settings = cluster.devices().settings();
    !cluster.setting(&format!("{APP_SETTING_PREFIX}{app}")).value.is_empty()
        && policy_keys(&settings).any(|(_, key)| stamp(&settings, app, key) == session)
}

/// A number that grows with every change that can affect [`is_current`].
pub fn version(cluster: &dyn Cluster) -> u64 {
    let settings = cluster.devices().settings();
    let apps: u64 = cluster.settings_with(APP_SETTING_PREFIX).iter().map(|app| app.version).sum();
    apps + settings.version(&POLICIES) + settings.version(&OIDC) + settings.version(&APP_SIGN_IN)
}

/// The keys that may have encrypted a session, each after the name of its policy. The most likely keys come first.
pub fn policy_keys(settings: &HubSettings) -> impl Iterator<Item = (&str, &str)> {
    let others = settings.policies.iter().filter(|(name, _)| *name != OWNER_POLICY);
    let policies = settings.policies.get_key_value(OWNER_POLICY).into_iter().chain(others);
    policies.flat_map(|(name, policy)| {
        [&policy.primary_key, &policy.secondary_key].map(|key| (name.as_str(), key.as_str()))
    })
}

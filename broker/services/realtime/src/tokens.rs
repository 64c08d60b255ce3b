//! Issues and verifies access tokens with the keys of the settings, and builds the connection string.
//!
//! The format of a token is defined in `fleetline-signalr`.

use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::devices::hub::DeviceHub;
use fleetline_realtime_protocol::access_key;
use fleetline_realtime_protocol::audience;
use fleetline_realtime_protocol::connection_string::ConnectionString;
use fleetline_realtime_protocol::token::{self, Claim, Grant};

use crate::console_hub::{CONSOLE_HUB, access_versions};
use crate::settings::Live;

/// Makes and checks tokens.
pub(crate) struct Tokens {
    settings: Arc<Live>,
    devices: Arc<dyn DeviceHub>,
    endpoint: String,
}

impl Tokens {
    /// Tokens for clients that reach the hub at `endpoint`.
    pub(crate) fn new(settings: Arc<Live>, devices: Arc<dyn DeviceHub>, endpoint: String) -> Tokens {
        Tokens { settings, devices, endpoint }
    }

    /// How clients reach the hub, as it is configured.
    pub(crate) fn endpoint(&self) -> &str {
        &self.endpoint
    }

    /// The URL and the access token for a client of a hub. `None` while there are no keys.
    pub(crate) fn client(
        &self,
        hub: &str,
        user: Option<&str>,
        claims: &[(String, String)],
        lifetime: Duration,
        close_at_secs: Option<u64>,
    ) -> Option<(String, String)> {
        let claim = |(kind, value): &(String, String)| Claim { kind: kind.clone(), value: value.clone() };
        let claims: Vec<Claim> = claims.iter().map(claim).collect();
        self.grant(hub, user, &claims, lifetime, close_at_secs)
    }

    /// The same for the console's page, whose hub needs a proof.
    pub(crate) fn console(
        &self,
        user: &str,
        lifetime: Duration,
        close_at_secs: u64,
    ) -> Option<(String, String)> {
        let versions = access_versions(&*self.devices);
        let claim = self.settings.now().console_key.as_ref()?.claim(user, close_at_secs, &versions);
        self.grant(CONSOLE_HUB, Some(user), &[claim], lifetime, Some(close_at_secs))
    }

    fn grant(
        &self,
        hub: &str,
        user_id: Option<&str>,
        claims: &[Claim],
        lifetime: Duration,
        close_at_secs: Option<u64>,
    ) -> Option<(String, String)> {
        let settings = self.settings.now();
        let key = &settings.keys.as_ref()?.primary;
        let url = audience::client_audience(&self.endpoint, hub);
        let audience = &url;
        let lifetime_secs = lifetime.as_secs();
        let issued_at_secs = self.now_secs();
        let grant = Grant { audience, user_id, claims, issued_at_secs, lifetime_secs, close_at_secs };
        let token = token::mint(key, access_key::Algorithm::Hs256, &grant);
        Some((url, token))
    }

    /// The connection string for backends and bindings. `None` as long as there are no keys.
    pub(crate) fn connection_string(&self) -> Option<String> {
        let settings = self.settings.now();
        settings.keys.as_ref()?;
        let endpoint = self.endpoint.trim_end_matches('/');
        let authority = endpoint.split_once("://").map_or(endpoint, |(_, authority)| authority);
        let port = authority.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
        let host = match port {
            Some(port) => endpoint.trim_end_matches(&format!(":{port}")),
            None => endpoint,
        };
        Some(ConnectionString::new(host, port, &settings.primary).to_string())
    }

    pub(crate) fn now_secs(&self) -> u64 {
        self.devices.credential_time_ms() / 1_000
    }
}

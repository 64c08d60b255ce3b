//! Checks the OIDC provider regularly, and reports a provider that this node can't reach, or that refuses the client secret.
//!
//! Logins can't tell: cached keys hide an outage from services, and browsers go to the provider themselves.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fleetline_access::oidc::{check_provider, is_client_refused};
use fleetline_hub::cluster::Cluster;
use fleetline_hub::outbound;
use fleetline_runtime::Service;
use fleetline_runtime::health::{Description, Finding, Outages, issue};

/// The pause between two checks. With the request's timeout and the grace period, an outage is reported within 30 seconds.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The pause after a failed check. It is shorter than the grace period, so a single failure isn't reported.
const RETRY_INTERVAL: Duration = Duration::from_secs(4);
const SUBJECT: &str = "oidc";

pub(super) struct OidcProvider {
    cluster: Arc<dyn Cluster>,
    outages: Outages,
}

impl OidcProvider {
    pub(super) fn new(cluster: Arc<dyn Cluster>) -> Arc<OidcProvider> {
        let outages = Outages::new("oidc-unreachable", |_, reason| {
            Description::new(
                format!(
                    "the OIDC provider can't be reached, so sign-ins and new signing keys fail: {reason}"
                ),
                "repair the provider or the network, or correct the issuer in the setting oidc",
            )
        });
        Arc::new(OidcProvider { cluster, outages })
    }

    async fn check(&self) -> Result<(), String> {
        // A restored hub calls nothing outside by itself.
        if outbound::is_paused(&*self.cluster) {
            return Ok(());
        }
        let settings = self.cluster.devices().settings();
        check_provider(&*settings).await
    }
}

#[async_trait]
impl Service for OidcProvider {
    async fn run(self: Arc<Self>) {
        let mut pause = CHECK_INTERVAL;
        loop {
            tokio::time::sleep(pause).await;
            pause = match self.check().await {
                Ok(()) => {
                    self.outages.succeeded(SUBJECT);
                    CHECK_INTERVAL
                }
                Err(error) => {
                    self.outages.failed(SUBJECT, error);
                    RETRY_INTERVAL
                }
            };
        }
    }

    fn health_issues(&self) -> Vec<Finding> {
        let mut issues = self.outages.issues();
        let hub = self.cluster.devices();
        let settings = hub.settings();
        if is_client_refused(&*settings, hub.now_ms()) {
            issues.push(issue(
                "oidc-client-refused",
                SUBJECT,
                "the OIDC provider refuses the hub's client ID or secret, so users can't sign in",
                "renew the client secret at the provider, and correct clientId and clientSecret in the setting oidc",
            ));
        }
        issues
    }
}

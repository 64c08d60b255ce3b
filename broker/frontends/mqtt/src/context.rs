//! The state that all MQTT connections of a node share.

use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use fleetline_access::networks::Networks;
use fleetline_devices::DeviceKey;
use fleetline_hub::devices::DeviceGateway;
use fleetline_hub::provisioning::Registrar;
use fleetline_topics_service::Topics;
use tokio::sync::Semaphore;

use crate::close_reason::Close;
use crate::limits::{LARGE_CONNECTS_MAX, MqttLimits};
use crate::login_limit::Logins;
use crate::refusal_log::cut;
use crate::refusal_log::{Event, Reports, Subject, explain};

/// The state that all connections share.
pub struct MqttContext {
    /// The access to partition leaders and to the stream.
    pub gateway: Arc<DeviceGateway>,
    /// The limits of connections.
    pub limits: MqttLimits,
    pub(crate) count: AtomicUsize,
    pub(crate) late_connects: Semaphore,
    pub(crate) large_connects: Semaphore,
    reports: Reports,
    pub(crate) topics: OnceLock<Arc<Topics>>,
    pub(crate) registrar: OnceLock<Arc<dyn Registrar>>,
    pub(crate) open_networks: OnceLock<Networks>,
    pub(crate) logins: Logins,
}

impl MqttContext {
    /// Creates the context. It serves only devices until [`MqttContext::serve_topics`] is called.
    pub fn new(gateway: Arc<DeviceGateway>, limits: MqttLimits) -> Arc<MqttContext> {
        let late_connects = Semaphore::new(limits.late_connects_max.min(Semaphore::MAX_PERMITS));
        Arc::new(MqttContext {
            gateway,
            limits,
            count: AtomicUsize::new(0),
            late_connects,
            large_connects: Semaphore::new(LARGE_CONNECTS_MAX),
            reports: Reports::default(),
            topics: OnceLock::new(),
            registrar: OnceLock::new(),
            open_networks: OnceLock::new(),
            logins: Logins::default(),
        })
    }

    /// Accepts standard MQTT clients too. Call this once, before the listeners start.
    pub fn serve_topics(self: &Arc<Self>, topics: Arc<Topics>) {
        let this = Arc::downgrade(self);
        topics.count_connections(move || this.upgrade().map_or(0, |context| context.connections()));
        // Only the first call has an effect.
        let _first = self.topics.set(topics);
    }

    /// If the topics are open to clients on this machine, opens them to these networks too. Call this once, before the
    /// listeners start.
    pub fn open_topics_to(&self, networks: Networks) {
        // Only the first call has an effect.
        let _first = self.open_networks.set(networks);
    }

    /// Accepts registrations too. Call this once, before the listeners start.
    pub fn serve_provisioning(&self, registrar: Arc<dyn Registrar>) {
        // Only the first call has an effect.
        let _first = self.registrar.set(registrar);
    }

    /// The number of open connections.
    pub fn connections(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }

    /// Logs a refusal, and remembers it for `fleetline mqtt client show`. `topic` is empty if the refusal concerns none.
    pub(crate) fn report(&self, subject: Subject<'_>, event: Event, topic: &str, reason: &dyn Display) {
        let client = cut(subject.client);
        let login = cut(subject.login);
        let topic = cut(topic);
        let address = subject.address;
        let what = event.text();
        if let Some(suppressed) = self.reports.refusals.allow((client, login, address.ip(), event)) {
            tracing::warn!(?client, ?login, %address, ?topic, %reason, suppressed, "MQTT {what}");
        }
        if let Some(topics) = self.topics.get().filter(|_| !login.is_empty()) {
            let topic = if topic.is_empty() { String::new() } else { format!(", topic {topic:?}") };
            let text = format!("{what}: {reason} (client id {client:?}, address {address}{topic})");
            topics.remember_refusal(login, text);
        }
    }

    /// Logs why the connection of an MQTT client ends, unless the client asked for it or the cause is logged already.
    pub(crate) fn report_close(&self, subject: Subject<'_>, close: Close) {
        let reason = explain(close.why);
        match close.why {
            "disconnect" | "malformed" | "topic" | "user_properties" | "subscribe" => {}
            "broken" | "peer_closed" | "shutdown" => {
                let Subject { client, login, address } = subject;
                if let Some(suppressed) = self.reports.losses.allow(client) {
                    tracing::info!(?client, ?login, %address, %reason, suppressed, "MQTT client disconnected");
                }
            }
            _ => self.report(subject, Event::Disconnected, "", &reason),
        }
    }

    /// Logs why a device is disconnected, and remembers it for `fleetline device show`.
    pub(crate) fn report_device(&self, key: &DeviceKey, address: SocketAddr, reason: &dyn Display) {
        let client = key.text();
        self.report(
            Subject { client: &client, ..Subject::unknown(address) },
            Event::Disconnected,
            "",
            reason,
        );
        let refusals = self.gateway.connections.refusals();
        let now_ms = self.gateway.hub.now_ms();
        refusals.remember_from(
            &key.device,
            Some(address.ip()),
            format!("MQTT: disconnected, {reason}"),
            now_ms,
        );
    }
}

//! The `$SYS` topics. Their values are computed for each subscriber, and are never stored.

use std::time::Duration;

use fleetline_mqtt::{Publish, encode};
use fleetline_topics_service::Counts;
use tokio::time::Instant;

use super::client::Client;
use super::outbound::Outbound;
use super::subscriptions::Subscriptions;

/// How often the `$SYS` topics are sent.
const INTERVAL: Duration = Duration::from_secs(10);

/// The topics and values below the prefix of the hub or of a node, with the names that Mosquitto uses.
fn values(of: &str, counts: Counts) -> [(String, String); 5] {
    [
        (format!("{of}/messages/received"), counts.received.to_string()),
        (format!("{of}/messages/sent"), counts.sent.to_string()),
        (format!("{of}/subscriptions/count"), counts.subscriptions.to_string()),
        (format!("{of}/uptime"), format!("{} seconds", counts.uptime_secs)),
        (format!("{of}/clients/connected"), counts.connected.to_string()),
    ]
}

/// Sends the `$SYS` topics to one client periodically, while it has a subscription for them.
#[derive(Default)]
pub(super) struct SysTopics {
    sent_at: Option<Instant>,
}

impl SysTopics {
    #[inline]
    pub(super) fn is_due(&self, subscriptions: &Subscriptions) -> bool {
        subscriptions.has_system() && self.sent_at.is_none_or(|sent_at| sent_at.elapsed() >= INTERVAL)
    }

    /// When the values are sent again.
    #[inline]
    pub(super) fn deadline(&self, subscriptions: &Subscriptions) -> Option<Instant> {
        self.sent_at.filter(|_| subscriptions.has_system()).map(|sent_at| sent_at + INTERVAL)
    }

    /// Makes the values due at once, for a new subscription.
    pub(super) fn send_soon(&mut self) {
        self.sent_at = None;
    }

    /// Sends the values that match this client's subscriptions.
    pub(super) async fn send(
        &mut self,
        client: &Client,
        subscriptions: &Subscriptions,
        outbound: &Outbound,
        output: &mut Vec<u8>,
    ) {
        self.sent_at = Some(Instant::now());
        let nodes = client.topics.all_counts().await;
        let all = nodes.values().copied().fold(Counts::default(), Counts::and);
        let version = concat!("fleetline ", env!("CARGO_PKG_VERSION")).to_owned();
        let mut messages = vec![("$SYS/broker/version".to_owned(), version)];
        messages.extend(values("$SYS/broker", all));
        messages.push(("$SYS/broker/clients/total".to_owned(), all.connected.to_string()));
        messages
            .extend(nodes.iter().flat_map(|(node, counts)| values(&format!("$SYS/nodes/{node}"), *counts)));
        for (topic, value) in messages.iter().filter(|(topic, _)| client.rights.may_have(topic)) {
            if !subscriptions.matching(topic).is_empty() {
                let publish =
                    Publish { retain: true, topic, payload: value.as_bytes(), ..Publish::default() };
                outbound.fit(output, |output| encode::publish(output, client.version, &publish));
            }
        }
    }
}

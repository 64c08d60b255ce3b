//! The `$SYS` topics. Their values are computed for each subscriber, and are never stored.

use fleetline_mqtt::{Publish, encode};
use fleetline_topics_service::Counts;

use super::connection::Connection;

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

impl Connection {
    /// Sends the values that match this client's subscriptions.
    pub(super) async fn send_sys_topics(&mut self, output: &mut Vec<u8>) {
        self.sys_sent_at = Some(tokio::time::Instant::now());
        let nodes = self.topics.all_counts().await;
        let all = nodes.values().copied().fold(Counts::default(), Counts::and);
        let version = concat!("fleetline ", env!("CARGO_PKG_VERSION")).to_owned();
        let mut messages = vec![("$SYS/broker/version".to_owned(), version)];
        messages.extend(values("$SYS/broker", all));
        messages.push(("$SYS/broker/clients/total".to_owned(), all.connected.to_string()));
        messages
            .extend(nodes.iter().flat_map(|(node, counts)| values(&format!("$SYS/nodes/{node}"), *counts)));
        for (topic, value) in messages.iter().filter(|(topic, _)| self.rights.may_have(topic)) {
            if !self.subscriptions.matching(topic).is_empty() {
                let publish =
                    Publish { retain: true, topic, payload: value.as_bytes(), ..Publish::default() };
                self.outbound.fit(output, |output| encode::publish(output, self.version, &publish));
            }
        }
    }
}

//! Validates a configuration. Every error names the key, the value and what would be valid.

use crate::{ConfigErrors, FrontListen, MIB, NodeConfig};

impl NodeConfig {
    /// Validates all options.
    ///
    /// # Errors
    /// All errors, each with the key, the value and the fix.
    pub fn validate(&self) -> Result<(), ConfigErrors> {
        let mut errors = Vec::new();
        let mut check = |ok: bool, text: String| {
            if !ok {
                errors.push(text);
            }
        };
        self.check_choices(&mut check);
        self.check_timings(&mut check);
        self.check_sizes(&mut check);
        self.check_addresses(&mut check);
        errors.extend(self.certificate_errors());
        errors.extend(self.data_key_errors());
        errors.extend(self.seed_errors());
        errors.extend(self.public_address_errors());
        errors.extend(self.development_errors());
        if errors.is_empty() { Ok(()) } else { Err(ConfigErrors(errors)) }
    }

    fn check_choices(&self, check: &mut impl FnMut(bool, String)) {
        check(
            (1..=4096).contains(&self.partitions),
            format!("partitions = {}: a hub has 1 to 4096", self.partitions),
        );
        check(
            self.topic_partitions <= 64,
            format!("topic_partitions = {}: use 1 to 64, or 0 for the default", self.topic_partitions),
        );
        check(
            matches!(self.replicas, 1 | 3 | 5),
            format!("replicas = {}: use 1, 3 or 5 (an even number adds cost and no safety)", self.replicas),
        );
        check(
            self.workflow_threads <= 256,
            format!("workflow_threads = {}: use 0 to 256", self.workflow_threads),
        );
        check(
            matches!(self.audit.as_str(), "off" | "on" | "required"),
            format!("audit = {}: use off, on or required", self.audit),
        );
        check(
            matches!(self.log_format.as_str(), "text" | "json"),
            format!("log_format = {}: use text or json", self.log_format),
        );
    }

    fn check_timings(&self, check: &mut impl FnMut(bool, String)) {
        let min = self.election_min.millis();
        let max = self.election_max.millis();
        check(
            max >= min + min / 2,
            format!(
                "election_max = {}: use at least 1.5 times election_min ({})",
                self.election_max, self.election_min
            ),
        );
        check(
            min >= 2 * self.heartbeat.millis(),
            format!(
                "election_min = {}: use at least twice heartbeat ({})",
                self.election_min, self.heartbeat
            ),
        );
        check(self.heartbeat.millis() >= 20, format!("heartbeat = {}: use at least 20ms", self.heartbeat));
        check(
            self.ack_delay.millis() <= min / 4,
            format!(
                "ack_delay = {}: votes wait as long, so use at most a quarter of election_min ({})",
                self.ack_delay, self.election_min
            ),
        );
        check(
            self.flush_every.millis() >= 100,
            format!("flush_every = {}: use at least 100ms", self.flush_every),
        );
        check(
            self.dead_after >= self.election_max,
            format!(
                "dead_after = {}: a node that is only slow must not lose its replicas, use at least election_max \
                 ({})",
                self.dead_after, self.election_max
            ),
        );
    }

    fn check_sizes(&self, check: &mut impl FnMut(bool, String)) {
        check(
            (MIB..=1 << 30).contains(&self.log_segment.0),
            format!("log_segment = {}: use 1 MiB to 1 GiB", self.log_segment),
        );
        check(
            (512..=16 << 10).contains(&self.tls_record_max.0),
            format!("tls_record_max = {}: use 512 B to 16 KiB", self.tls_record_max),
        );
        check(self.log_queue.0 >= 8 * MIB, format!("log_queue = {}: use at least 8 MiB", self.log_queue));
        check(
            self.state_memtable.0 >= MIB,
            format!("state_memtable = {}: use at least 1 MiB", self.state_memtable),
        );
    }

    fn check_addresses(&self, check: &mut impl FnMut(bool, String)) {
        check(
            !self.advertise.contains(|c: char| c.is_whitespace() || "/[]".contains(c))
                && self.advertise.matches(':').count() != 1,
            format!("advertise = {}: name a host or an address, without a port", self.advertise),
        );
        check(
            !self.hub_name.contains(|c: char| c.is_whitespace() || "/[]:".contains(c)),
            format!("hub_name = {}: name a host, without a port", self.hub_name),
        );
        check(
            self.kafka_advertise.is_empty() || self.kafka_address().is_some(),
            format!("kafka_advertise = {}: use host or host:port", self.kafka_advertise),
        );
        let plain = [
            ("mqtt_plain_listen", self.mqtt_plain_listen),
            ("http_plain_listen", self.http_plain_listen),
            ("amqp_plain_listen", self.amqp_plain_listen),
            ("kafka_plain_listen", self.kafka_plain_listen),
        ];
        for (option, listen) in plain {
            check(
                listen != FrontListen::Auto,
                format!(
                    "{option} = auto: a port without TLS must be enabled explicitly, give its address or off"
                ),
            );
        }
        let mut addresses = [self.peer_listen, self.ops_listen];
        addresses.sort_unstable();
        check(
            addresses[0] != addresses[1] || addresses[0].port() == 0,
            format!("ops_listen = {}: peer_listen has the same address, use another port", self.ops_listen),
        );
        check(
            !self.listen.ip().is_unspecified() || !self.advertise.is_empty(),
            format!(
                "advertise is empty: listen = {} doesn't say how others reach this node, name a host",
                self.listen
            ),
        );
    }
}

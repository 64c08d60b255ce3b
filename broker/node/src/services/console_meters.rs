//! The measurements of this node that the console shows: traffic, CPU, memory, disk and listeners.

use std::sync::Arc;

use fleetline_console::{Counters, Machine, Meters};
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::connections::Connections;
use fleetline_raft_driver::Driver;
use fleetline_realtime::{CONSOLE_HUB, Realtime};
use fleetline_topics_service::Topics;
use serde_json::{Map, Value, json};
use tokio::time::Instant;

use crate::backup::last_backup::last_backup;
use crate::hub::read_counter::ReadTotals;
use crate::storage::data_dir::FrontPorts;

/// The unit of CPU times in `/proc`. Linux fixes `USER_HZ` at 100 on the supported architectures.
const MS_PER_TICK: u64 = 10;

/// The sources of the measurements.
pub(super) struct NodeMeters {
    pub(super) connections: Arc<Connections>,
    /// Counts the records that stream readers have received.
    pub(super) given: Arc<ReadTotals>,
    pub(super) realtime: Arc<Realtime>,
    pub(super) topics: Arc<Topics>,
    pub(super) cluster: Arc<dyn Cluster>,
    pub(super) driver: Arc<Driver>,
    pub(super) ports: FrontPorts,
    pub(super) started: Instant,
}

impl Meters for NodeMeters {
    /// The console's own live feed isn't counted as traffic.
    fn read(&self) -> Counters {
        let signalr = self.realtime.counts();
        let (feed_messages, feed_bytes) = self.realtime.sent_to_consoles();
        let (records, bytes) = self.given.read();
        Counters {
            connections: (self.connections.len() + signalr.connections) as u64,
            records_out: Some(
                records + self.topics.own_counts().sent + signalr.sent.saturating_sub(feed_messages),
            ),
            bytes_out: Some(bytes + signalr.sent_bytes.saturating_sub(feed_bytes)),
        }
    }

    fn machine(&self) -> Machine {
        let free_bytes = Some(self.driver.log().stats().free_bytes);
        Machine { free_bytes, memory_bytes: fleetline_env::resident_memory::bytes() }
    }

    fn details(&self) -> Map<String, Value> {
        let machine = self.machine();
        let mqtt = self.topics.own_counts();
        let stat = std::fs::read_to_string("/proc/self/stat").ok();
        let fields = [
            ("version", json!(env!("CARGO_PKG_VERSION"))),
            ("uptimeMs", json!(self.started.elapsed().as_millis() as u64)),
            ("cpuMs", json!(stat.as_deref().and_then(cpu_ms))),
            ("cpus", json!(std::thread::available_parallelism().ok())),
            ("memoryBytes", json!(machine.memory_bytes)),
            ("freeBytes", json!(machine.free_bytes)),
            ("listeners", json!(self.ports)),
            ("mqtt", json!({ "connections": mqtt.connected, "subscriptions": mqtt.subscriptions })),
            ("signalr", self.signalr()),
            ("backup", last_backup(self.cluster.as_ref())),
        ];
        fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
    }
}

impl NodeMeters {
    fn signalr(&self) -> Value {
        let stats = self.realtime.counts();
        let (feed_messages, _) = self.realtime.sent_to_consoles();
        let hubs = self.realtime.hub_connections().into_iter().filter(|(hub, _)| hub != CONSOLE_HUB);
        json!({
            "hubs": hubs.map(|(hub, connections)| (hub, json!(connections))).collect::<Map<_, _>>(),
            "sent": stats.sent.saturating_sub(feed_messages),
            "received": stats.received,
            "slowClients": stats.slow_clients,
            "upstreamFailures": stats.upstream_failed,
        })
    }
}

/// The user and system CPU time in the text of `/proc/self/stat`: fields 14 and 15 of proc(5).
fn cpu_ms(stat: &str) -> Option<u64> {
    // Field 2 is the program's name in parentheses, and may itself contain spaces and parentheses.
    let (_, from_field_3) = stat.rsplit_once(')')?;
    let mut ticks = from_field_3.split_ascii_whitespace().skip(11).map(str::parse::<u64>);
    Some((ticks.next()?.ok()? + ticks.next()?.ok()?) * MS_PER_TICK)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_is_user_plus_system_time() {
        assert_eq!(cpu_ms("7 (a) b) S 1 7 7 0 -1 4194304 90 0 0 0 120 35 8 9 20 0"), Some(1_550));
        assert_eq!(cpu_ms("7 (a) S 1 7"), None);
    }
}

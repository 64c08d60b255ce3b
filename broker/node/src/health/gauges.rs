//! Sets the gauges that are read from the node's state just before metrics are rendered.

use fleetline_telemetry::Metrics;
use fleetline_types::streams::HUB_PARTITIONS_MAX;

use crate::backup::last_backup;
use crate::health::issues::Health;

impl Health {
    /// The node's metrics as Prometheus text. A partition has series only while this node has a replica of it.
    pub(crate) fn render_metrics(&self, metrics: &Metrics) -> String {
        self.record_gauges();
        #[cfg(tokio_unstable)]
        record_task_polls();
        let services = self.service_metrics.get();
        metrics.render_with(&|labels| services.is_some_and(|services| services.is_obsolete(labels)), || {
            self.record_partitions();
            if let Some(services) = services {
                services.record();
            }
        })
    }

    fn record_partitions(&self) {
        for partition in self.hosting.all() {
            let info = partition.info();
            let label = info.partition.0.to_string();
            let set = |name: &'static str, value: f64| {
                metrics::gauge!(name, "partition" => label.clone()).set(value)
            };
            set("fleetline_partition_leads", f64::from(u8::from(info.leader == Some(self.driver.node()))));
            set("fleetline_partition_term", info.term.0 as f64);
            set("fleetline_partition_start_offset", info.start.0 as f64);
            set("fleetline_partition_end_offset", info.high_watermark.0 as f64);
            set("fleetline_partition_bytes", info.bytes as f64);
            set("fleetline_partition_replication_lag_entries", info.replication_lag as f64);
            set("fleetline_partition_apply_lag_entries", info.apply_lag as f64);
            set("fleetline_partition_damaged_entries", info.damaged as f64);
            let elections = self.driver.unplanned_elections(partition.group().id());
            metrics::counter!("fleetline_partition_elections_total", "partition" => label)
                .absolute(elections);
        }
    }

    /// Sets the gauges of the node.
    pub(crate) fn record_gauges(&self) {
        self.record_cluster();
        crate::storage::file_descriptors::record();
        crate::memory::pressure::record(&self.pool);
        last_backup::record_metrics(&self.control, self.clock.as_ref());
        self.certificates.record_expiries();
        crate::health::quorum::record(&self.driver);
        crate::health::kept_log::record(&self.driver);
        metrics::gauge!("fleetline_device_connections").set(self.connections.len() as f64);
        let state = self.state_size.last();
        metrics::gauge!("fleetline_state_bytes").set(state.bytes as f64);
        metrics::gauge!("fleetline_state_unflushed_bytes").set(state.unflushed_bytes as f64);
    }

    /// Sets the gauges for missing nodes and replicas, as this node sees them.
    fn record_cluster(&self) {
        let this = self.driver.node();
        let view = self.control.view();
        let away = view.nodes.keys().filter(|node| **node != this && !self.driver.transport().is_up(**node));
        metrics::gauge!("fleetline_nodes").set(view.nodes.len() as f64);
        metrics::gauge!("fleetline_nodes_away").set(away.count() as f64);
        metrics::gauge!("fleetline_stream_partitions")
            .set(self.control.streams().partitions().count() as f64);
        metrics::gauge!("fleetline_stream_partitions_max").set(f64::from(HUB_PARTITIONS_MAX));
        let mut orphans = 0_usize;
        let mut missing = 0_usize;
        for partition in self.hosting.all() {
            let status = partition.group().status();
            orphans += usize::from(status.leader.is_none());
            let placed = view.placements.get(&partition.id()).filter(|_| status.is_leader);
            let voters = |placed: &fleetline_cluster::Placement| {
                placed.replicas.iter().filter(|node| !status.voters.contains(node)).count()
            };
            missing += placed.map_or(0, voters);
        }
        metrics::gauge!("fleetline_partitions_without_leader").set(orphans as f64);
        metrics::gauge!("fleetline_replicas_missing").set(missing as f64);
    }
}

/// Counts how often tasks were scheduled, because each is then polled once. Tokio's own poll count leaves out the tasks
/// that run directly after the task that woke them.
#[cfg(tokio_unstable)]
fn record_task_polls() {
    let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
    let counts = runtime.metrics();
    let local: u64 = (0..counts.num_workers()).map(|worker| counts.worker_local_schedule_count(worker)).sum();
    metrics::counter!("fleetline_task_polls_total").absolute(local + counts.remote_schedule_count());
}

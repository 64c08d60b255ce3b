//! Counts the work of the servers: context switches from the kernel, and the rest from their metrics.
//!
//! A count that a system doesn't report is left out, and never printed as zero.

use std::collections::BTreeMap;

use fleetline_local_cluster::http_get;
use serde_json::{Value, json};

use crate::Outcome;
use crate::process::Servers;
use crate::report::round;

/// The fields of a line, and the counters that they come from.
const COUNTERS: [(&str, &str); 3] = [
    ("frames_per_message", "fleetline_peer_sent_frames_total"),
    ("syncs_per_message", "fleetline_log_syncs_total"),
    ("polls_per_message", "fleetline_task_polls_total"),
];

/// A sample of all servers.
pub struct Counts {
    /// Their metrics as Prometheus text.
    metrics: String,
    /// The context switches of each thread.
    switches: BTreeMap<u32, u64>,
}

impl Counts {
    pub fn read(servers: &Servers) -> Outcome<Counts> {
        Ok(Counts { metrics: metrics_of_each(servers)?.concat(), switches: servers.context_switches()? })
    }

    /// The growth since an earlier sample as a JSON object. The switches of threads that have ended meanwhile are missing.
    pub fn per_message(&self, before: &Counts, messages: f64) -> Value {
        let earlier = |thread: &u32| before.switches.get(thread).copied().unwrap_or(0);
        let switches: u64 =
            self.switches.iter().map(|(thread, now)| now.saturating_sub(earlier(thread))).sum();
        let mut fields = json!({"switches_per_message": round(switches as f64 / messages)});
        for (field, counter) in COUNTERS {
            let growth = self.total(counter) - before.total(counter);
            if growth > 0.0 {
                fields[field] = round(growth / messages).into();
            }
        }
        fields
    }

    /// The sum of a metric over all servers, and over all labels unless `metric` ends with its labels.
    pub fn total(&self, metric: &str) -> f64 {
        total_in(&self.metrics, metric)
    }
}

/// The metrics of each server, as Prometheus text.
pub fn metrics_of_each(servers: &Servers) -> Outcome<Vec<String>> {
    let mut metrics = Vec::new();
    for address in &servers.metrics_addresses {
        match http_get(*address, "/metrics")? {
            (200, text) => metrics.push(text),
            (status, _) => return Err(format!("{address}/metrics answered with {status}").into()),
        }
    }
    Ok(metrics)
}

/// The sum of a metric in Prometheus text, over all labels unless `metric` ends with its labels.
pub fn total_in(text: &str, metric: &str) -> f64 {
    let series = text
        .lines()
        .filter(|line| line.strip_prefix(metric).is_some_and(|rest| rest.starts_with(['{', ' '])));
    series.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_is_summed_over_labels_and_threads() {
        let metrics = |frames: u32| {
            format!(
                "# HELP fleetline_log_syncs_total 5\nfleetline_log_syncs_total_other {frames}\n\
                 fleetline_peer_sent_frames_total{{lane=\"a b\"}} {frames}\n\
                 fleetline_peer_sent_frames_total{{lane=\"c\"}} {frames}\n"
            )
        };
        let before = Counts { metrics: metrics(10), switches: [(1, 100), (2, 900)].into() };
        let after = Counts { metrics: metrics(35), switches: [(1, 120), (3, 10)].into() };
        let expected = json!({"frames_per_message": 5.0, "switches_per_message": 3.0});
        assert_eq!(after.per_message(&before, 10.0), expected);
        assert_eq!(after.total("fleetline_peer_sent_frames_total{lane=\"c\"}"), 35.0);
    }
}

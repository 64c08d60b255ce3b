//! The phases in which new replicas spent their time, according to the nodes' metrics.
//!
//! Read before and after a node is replaced (`world.rs`). A node that doesn't answer, or has restarted in between, takes its
//! part with it: these are figures for the report, no verdict.

use std::collections::BTreeMap;
use std::time::Duration;

use fleetline_local_cluster::http_get;

use super::World;

/// Nodes look at those that join twice a second.
const JOIN_NOTICE_DELAY: Duration = Duration::from_secs(1);

/// Seconds that all replicas took for each phase, and how many did.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Phases(BTreeMap<String, (f64, f64)>);

impl World {
    /// Those of all replicas that nodes have made so far.
    pub(super) fn phases(&mut self) -> Phases {
        std::thread::sleep(JOIN_NOTICE_DELAY);
        let mut phases = Phases::default();
        for place in 0..self.cluster.len() {
            if let Ok((200, metrics)) = http_get(self.cluster.node(place).addresses().ops, "/metrics") {
                phases.add(&metrics);
            }
        }
        phases
    }
}

impl Phases {
    fn add(&mut self, metrics: &str) {
        for line in metrics.lines() {
            let Some(sample) = line.strip_prefix("fleetline_move_phase_seconds_") else { continue };
            let phase = sample.split_once("phase=\"").and_then(|(_, rest)| rest.split_once('"'));
            let value = sample.rsplit_once(' ').and_then(|(_, value)| value.parse::<f64>().ok());
            let (Some((phase, _)), Some(value)) = (phase, value) else { continue };
            let (seconds, count) = self.0.entry(phase.to_owned()).or_default();
            match sample.split('{').next() {
                Some("sum") => *seconds += value,
                Some("count") => *count += value,
                _ => {}
            }
        }
    }

    /// The changes since `before`, the longest phase first: how many replicas had it, and how long each on average.
    pub(super) fn since(&self, before: &Phases) -> String {
        let new = self.0.iter().map(|(phase, (seconds, count))| {
            let (former, known) = before.0.get(phase).copied().unwrap_or_default();
            (phase, seconds - former, count - known)
        });
        let mut new: Vec<_> = new.filter(|(_, _, count)| *count > 0.0).collect();
        new.sort_by(|(_, one, _), (_, other, _)| other.total_cmp(one));
        let shown =
            new.iter().map(|(phase, seconds, count)| format!("{phase} {count} x {:.1} s", seconds / count));
        shown.collect::<Vec<_>>().join(", ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two nodes, one of which had made a replica before.
    #[test]
    fn what_is_new() {
        let node = |sum: f64, count: u64| {
            format!(
                "# TYPE fleetline_move_phase_seconds summary\n\
                 fleetline_move_phase_seconds{{phase=\"sending\",quantile=\"0.5\"}} 9\n\
                 fleetline_move_phase_seconds_sum{{phase=\"sending\"}} {sum}\n\
                 fleetline_move_phase_seconds_count{{phase=\"sending\"}} {count}\n"
            )
        };
        let mut before = Phases::default();
        let mut after = Phases::default();
        before.add(&node(5.0, 1));
        [node(6.0, 2), node(4.0, 1)].iter().for_each(|metrics| after.add(metrics));
        after.add("fleetline_move_phase_seconds_sum{phase=\"joining\"} 7\n");
        after.add("fleetline_move_phase_seconds_count{phase=\"joining\"} 2\n");
        assert_eq!(after.since(&before), "joining 2 x 3.5 s, sending 2 x 2.5 s");
        assert_eq!(after.since(&after), "");
    }
}

//! The project's performance goals, and whether a run has met them: a table after the run, on standard error.
//!
//! `main` collects the lines. The medians of several rounds count. A goal is left out if the run lacks one of its figures,
//! and a missed goal doesn't fail the command. The goals of `fleet` and `scale` are meant for a million devices.
//! `catch_up` checks its own goals, because they apply to each reader.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};

use serde_json::Value;

use self::Limit::{AtLeast, AtMost};
use crate::System::{
    self, Baseline, FlashMq, Fleetline, Kafka, Mosquitto, Nats, NodeRed, Postgres, Temporal,
};
use crate::ratios::median;
use crate::report::Line;

const CPU: &str = "server_cpu_s_per_million";
const THIRD: f64 = 1.0 / 3.0;

const GOALS: &[Goal] = &[
    // mqtt with quiet devices. The CPU limit of 1.0 is required; 0.7 and 0.5 are the next steps.
    Goal::beside("quiet-plain-200", CPU, Nats, AtMost(1.0)),
    Goal::beside("quiet-plain-200", CPU, Nats, AtMost(0.7)),
    Goal::beside("quiet-plain-200", CPU, Nats, AtMost(0.5)),
    Goal::beside("quiet-plain-200", "p50_ms", Nats, AtMost(1.0)),
    Goal::new("quiet-p256-200", "p50_ms", AtMost(2.0)).divided_by("quiet-plain-200", Fleetline),
    Goal::beside("quiet-plain-1000", CPU, Nats, AtMost(1.0)),
    Goal::beside("quiet-plain-1000", CPU, Nats, AtMost(0.7)),
    Goal::beside("quiet-plain-1000", CPU, Nats, AtMost(0.5)),
    Goal::beside("quiet-plain-1000", "p50_ms", Nats, AtMost(1.0)),
    Goal::new("quiet-p256-1000", "p50_ms", AtMost(2.0)).divided_by("quiet-plain-1000", Fleetline),
    Goal::beside("quiet-plain-5000", CPU, Nats, AtMost(1.0)),
    Goal::beside("quiet-plain-5000", CPU, Nats, AtMost(0.7)),
    Goal::beside("quiet-plain-5000", CPU, Nats, AtMost(0.5)),
    Goal::beside("quiet-plain-5000", "p50_ms", Nats, AtMost(1.0)),
    Goal::new("quiet-p256-5000", "p50_ms", AtMost(2.0)).divided_by("quiet-plain-5000", Fleetline),
    // working, with release 0.4.0 as the baseline. One of the two limits of 1.6 is required, and so is the limit for the bytes.
    Goal::new("working-function-200", CPU, AtMost(1.6)).divided_by("working-ingest-200", Fleetline),
    Goal::new("working-function-200", CPU, AtMost(1.6)).divided_by("working-ingest-200", Baseline),
    Goal::new("working-function-200", CPU, AtMost(1.3)).divided_by("working-ingest-200", Fleetline),
    Goal::new("working-function-1000", "p50_ms", AtMost(3.0)).divided_by("working-ingest-1000", Fleetline),
    Goal::beside("working-ack-delay-1000", "written_kib_per_message", Baseline, AtMost(0.25)),
    Goal::beside("working-ack-delay-1000", CPU, Baseline, AtMost(0.5)),
    Goal::beside("working-ingest-200", CPU, Nats, AtMost(0.7)),
    Goal::beside("working-group-200", CPU, Nats, AtMost(0.7)),
    Goal::beside("working-ingest-1000", CPU, Nats, AtMost(0.7)),
    Goal::beside("working-group-1000", CPU, Nats, AtMost(0.7)),
    // core, mqtt, topics, fair
    Goal::beside("append-100B-r3", "per_s", Kafka, AtLeast(6.0)),
    Goal::beside("append-100B-r3-x1000", "per_s", Nats, AtLeast(6.0)),
    Goal::beside("append-100B-r3-1x1", "p50_ms", Nats, AtMost(0.6)),
    Goal::beside("qos1-100B-r3", "per_s", Nats, AtLeast(10.0)),
    Goal::beside("qos1-100B-r1", "per_s", FlashMq, AtLeast(0.7)),
    Goal::beside("connect-tls", "per_s", Mosquitto, AtLeast(1.2)),
    Goal::beside("pairs-1000-qos1", "per_s", FlashMq, AtLeast(1.0)),
    Goal::new("flood-4KiB-r1", "ratio", AtMost(2.0)),
    // quic
    Goal::new("rare-quic", "ratio", AtMost(1.2)),
    Goal::new("busy-quic", "ratio", AtMost(1.2)),
    Goal::new("memory-quic", "kib_per_connection", AtMost(25.0)),
    Goal::new("full-connect-quic", "bytes", AtMost(6000.0)),
    // fleet
    Goal::new("page-indexed", "p50_ms", AtMost(50.0)),
    Goal::beside("page-indexed", "p50_ms", Postgres, AtMost(3.0)),
    Goal::new("page-indexed", "p50_ms", AtMost(1.5)).divided_by("page-indexed-tenth", Fleetline),
    Goal::beside("count-by-group", "p50_ms", Postgres, AtMost(5.0)),
    Goal::beside("count-unindexed", "p50_ms", Postgres, AtMost(5.0)),
    Goal::beside("import", "per_s", Postgres, AtLeast(THIRD)),
    Goal::beside("twin-job", "per_s", Postgres, AtLeast(THIRD)),
    Goal::new("new-configuration", "per_s", AtLeast(THIRD)).divided_by("twin-job", Postgres),
    Goal::new("create-6-tags", "ratio", AtMost(1.25)),
    Goal::new("register-tls", "ratio", AtLeast(0.6)),
    Goal::new("tag-to-device", "ratio", AtMost(4.0)),
    Goal::new("publish-beside-job", "ratio", AtMost(2.0)),
    Goal::new("memory-node1", "peak_rss_mib", AtMost(500.0)),
    Goal::new("memory-node2", "peak_rss_mib", AtMost(500.0)),
    Goal::new("memory-node3", "peak_rss_mib", AtMost(500.0)),
    // routes
    Goal::new("ingest-unmatched-x10", "ratio", AtMost(1.3)),
    Goal::new("ingest-to-stream", "ratio", AtLeast(0.6)),
    Goal::new("ingest-dead-webhook", "ratio", AtLeast(0.9)),
    Goal::new("backlog-postgres", "ratio", AtLeast(0.5)),
    Goal::new("backlog-influxdb", "ratio", AtLeast(0.5)),
    Goal::new("backlog-webhook", "ratio", AtLeast(0.5)),
    Goal::new("backlog-files", "ratio", AtLeast(0.25)),
    // health. The first three goals are required. The others are those of a million devices: 100 MB for a node's third of them,
    // and all their alarms in 300 s.
    Goal::new("saturated-no-rules", "ratio", AtMost(1.1)),
    Goal::new("quiet-no-rules", "ratio", AtMost(1.1)),
    Goal::new("history-day-x10", "p50_ms", AtMost(2.0)).divided_by("history-day", Fleetline),
    Goal::new("quiet-ten-rules", "ratio", AtMost(1.15)),
    Goal::new("history-day-cold-scaled", "p50_ms", AtMost(1500.0)),
    Goal::new("alarms-scaled", "monitor_bytes_per_device", AtMost(300.0)),
    Goal::new("alarms-scaled", "per_s", AtLeast(1e6 / 300.0)),
    Goal::new("alarms-scaled", "resumed_s", AtMost(15.0)),
    Goal::new("windows-scaled", CPU, AtMost(10.0)),
    // kafka
    Goal::beside("java-produce-100B-r3", "per_s", Kafka, AtLeast(1.0)),
    Goal::beside("java-consume-100B-r3", "per_s", Kafka, AtLeast(THIRD)),
    // workflows
    Goal::beside("chain-3-r1", CPU, Temporal, AtMost(0.1)),
    Goal::beside("chain-3-r1", CPU, NodeRed, AtMost(0.5)),
    Goal::new("chain-3-r3-1x1", "ratio", AtMost(6.0)),
    Goal::new("record-to-command-r3", "ratio", AtMost(3.0)),
    Goal::new("condition-false-r1", CPU, AtMost(10.0)),
    Goal::new("publish-beside-loop-r1", "ratio", AtMost(1.2)),
    Goal::new("waiting-runs-r3", "added_rss_mib", AtMost(100.0)),
    Goal::new("waiting-runs-r3", "resumed_ms", AtMost(1000.0)),
    // scale
    Goal::new("connected-devices", "kib_per_device", AtMost(4.0)),
    Goal::new("reconnect-storm", "back_s", AtMost(120.0)),
    Goal::new("reconnect-storm", "p99_ms", AtMost(1000.0)),
    Goal::new("resize-at-9", "ratio", AtMost(1.3)),
];

#[derive(Clone, Copy)]
enum Limit {
    AtLeast(f64),
    AtMost(f64),
}

impl Limit {
    fn allows(self, value: f64) -> bool {
        match self {
            AtLeast(limit) => value >= limit,
            AtMost(limit) => value <= limit,
        }
    }
}

impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AtLeast(limit) => write!(f, "at least {limit:.2}"),
            AtMost(limit) => write!(f, "at most {limit:.2}"),
        }
    }
}

/// A limit for one field of Fleetline's line in a case.
struct Goal {
    case: &'static str,
    field: &'static str,
    limit: Limit,
    /// The case and the system by whose value of the same field Fleetline's value is divided.
    divisor: Option<(&'static str, System)>,
}

impl Goal {
    const fn new(case: &'static str, field: &'static str, limit: Limit) -> Goal {
        Goal { case, field, limit, divisor: None }
    }

    /// A limit for the ratio to another system in the same case.
    const fn beside(case: &'static str, field: &'static str, system: System, limit: Limit) -> Goal {
        Goal::new(case, field, limit).divided_by(case, system)
    }

    const fn divided_by(self, case: &'static str, system: System) -> Goal {
        Goal { divisor: Some((case, system)), ..self }
    }
}

/// The lines with a result, by case and system: one for each round.
#[derive(Default)]
pub struct Goals {
    rounds: BTreeMap<(String, String), Vec<Value>>,
}

impl Goals {
    /// Adds a line, unless it has no result.
    ///
    /// # Errors
    /// If the line has no JSON form.
    pub fn add(&mut self, line: &Line) -> serde_json::Result<()> {
        let fields = serde_json::to_value(line)?;
        if fields.get("skipped").is_none() {
            self.rounds.entry((line.case.clone(), line.system().to_owned())).or_default().push(fields);
        }
        Ok(())
    }

    /// A row for each goal that the run has measured.
    #[must_use]
    pub fn table(&self) -> String {
        let mut table = String::new();
        for goal in GOALS {
            let Some(value) = self.result(goal) else { continue };
            let verdict = if goal.limit.allows(value) { "met" } else { "missed" };
            let divisor = goal.divisor.map(|(case, system)| format!(" / {case} of {}", system.name()));
            let divisor = divisor.unwrap_or_default();
            let Goal { case, field, limit, .. } = goal;
            // Writing to a string can't fail.
            let _ = writeln!(table, "goal {verdict}: {field} of {case}{divisor} is {value:.2}, {limit}");
        }
        table
    }

    fn result(&self, goal: &Goal) -> Option<f64> {
        let ours = self.value(goal.case, Fleetline, goal.field)?;
        let Some((case, system)) = goal.divisor else { return Some(ours) };
        Some(ours / self.value(case, system, goal.field).filter(|theirs| *theirs > 0.0)?)
    }

    /// The median of a field over the rounds that have it.
    pub fn value(&self, case: &str, system: System, field: &str) -> Option<f64> {
        let rounds = self.rounds.get(&(case.to_owned(), system.name().to_owned()))?;
        let values: Vec<f64> = rounds.iter().filter_map(|fields| fields.get(field)?.as_f64()).collect();
        (!values.is_empty()).then(|| median(&values))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::Measured;

    fn line(case: &str, system: System, per_s: f64) -> Line {
        Line::of(case, system.name(), "fsync", Ok(Measured { per_s, ..Measured::default() }))
    }

    fn table(lines: &[Line]) -> String {
        let mut goals = Goals::default();
        for line in lines {
            goals.add(line).unwrap();
        }
        goals.table()
    }

    #[test]
    fn medians_are_compared_with_the_limits() {
        let lines = [
            line("qos1-100B-r3", Fleetline, 100.0),
            line("qos1-100B-r3", Fleetline, 1000.0),
            line("qos1-100B-r3", Fleetline, 1100.0),
            line("qos1-100B-r3", Nats, 100.0),
            line("flood-4KiB-r1", Fleetline, 1.0).with_ratio(Some(2.5)),
        ];
        assert_eq!(
            table(&lines),
            "goal met: per_s of qos1-100B-r3 / qos1-100B-r3 of nats is 10.00, at least 10.00\n\
             goal missed: ratio of flood-4KiB-r1 is 2.50, at most 2.00\n"
        );
    }

    /// A line without a result has zeros, which would meet every upper limit.
    #[test]
    fn a_goal_without_its_figures_is_left_out() {
        let failed = Line::of("reconnect-storm", Fleetline.name(), "fsync", Err("no result".into()));
        assert_eq!(table(&[failed, line("qos1-100B-r3", Fleetline, 100.0)]), "");
    }
}

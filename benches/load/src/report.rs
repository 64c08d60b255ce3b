//! The printed report.

use std::io::Write;

use serde::Serialize;

use crate::Outcome;
use crate::growth;
use crate::load::Measured;
use crate::results::{Held, Moved, Noticed, WaitingRuns};

/// One line of output. `skipped` says why there is no result; all figures are zero then.
#[derive(Default, Serialize)]
pub struct Line {
    /// Which case.
    pub case: String,
    system: String,
    durability: &'static str,
    per_s: u64,
    p50_ms: f64,
    p99_ms: f64,
    server_cpu_s_per_million: f64,
    server_rss_mib: u64,
    errors: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    disk_syncs_per_s: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    common_per_s: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    common_p50_ms: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    common_p99_ms: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    common_sustained: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    idle_cpu: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    kib_per_connection: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    connections: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    client_processes: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    batch: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    even_p99_ms: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ratio: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    mib_per_s: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    disk_mib_per_s: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    first_device_s: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    gap_ms: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    doubled: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    times: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    peak_rss_mib: Option<u64>,
    #[serde(flatten)]
    waiting_runs: Option<WaitingRuns>,
    #[serde(flatten)]
    details: Option<serde_json::Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    skipped: Option<String>,
}

/// A figure by which systems are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Figure {
    /// Units per second.
    Rate,
    /// Server CPU seconds per million units.
    Cpu,
    /// Half of them took so many milliseconds at the most.
    Half,
    /// 99 % of them did.
    Late,
    /// The median latency at the common rate, in milliseconds.
    CommonP50,
    /// The 99th percentile at the common rate.
    CommonP99,
    /// KiB that a connection takes.
    Connection,
    /// The longest time without an acknowledgement, in milliseconds.
    Gap,
}

impl Figure {
    /// As in the lines.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Figure::Rate => "per_s",
            Figure::Cpu => "cpu",
            Figure::Half => "p50_ms",
            Figure::Late => "p99_ms",
            Figure::CommonP50 => "common_p50_ms",
            Figure::CommonP99 => "common_p99_ms",
            Figure::Connection => "kib",
            Figure::Gap => "gap_ms",
        }
    }

    /// Whether `one` is better than `other`.
    #[must_use]
    pub fn is_better(self, one: f64, other: f64) -> bool {
        match self {
            Figure::Rate => one > other,
            _ => one < other,
        }
    }
}

/// Rounds to three decimals.
pub fn round(value: f64) -> f64 {
    (value * 1000.0).round() / 1000.0
}

impl Line {
    /// Of a case, or why there is no result.
    pub fn of(case: &str, system: &str, durability: &'static str, measured: Outcome<Measured>) -> Line {
        let times = Some(growth::times()).filter(|times| *times > 1);
        let case = case.to_owned();
        let system = system.to_owned();
        let mut line = Line { case, system, durability, times, ..Line::default() };
        match measured {
            Ok(measured) => {
                line.per_s = measured.per_s as u64;
                line.p50_ms = round(measured.p50_ms);
                line.p99_ms = round(measured.p99_ms);
                line.server_cpu_s_per_million = round(measured.cpu_s_per_million);
                line.server_rss_mib = measured.rss_mib;
                line.errors = measured.errors;
                line.disk_syncs_per_s = measured.disk_syncs_per_s;
                if let Some(common) = measured.common_rate {
                    line.common_per_s = Some(common.per_s);
                    line.common_p50_ms = Some(round(common.p50_ms));
                    line.common_p99_ms = Some(round(common.p99_ms));
                    line.common_sustained = Some(common.sustained);
                }
            }
            Err(error) => line.skipped = Some(error.to_string()),
        }
        line
    }

    /// Of a case of reads.
    pub fn read(case: &str, measured: Outcome<Measured>) -> Line {
        Line::of(case, "fleetline", "quorum-fsync", measured)
    }

    /// Of a case of idling: server CPU seconds per second, and MiB.
    pub fn idle(case: &str, cpu: Outcome<(f64, u64)>) -> Line {
        let (idle_cpu, measured) = match cpu {
            Ok((cpu, rss_mib)) => (Some(round(cpu)), Ok(Measured { rss_mib, ..Measured::default() })),
            Err(error) => (None, Err(error)),
        };
        Line { idle_cpu, ..Line::of(case, "fleetline", "quorum-fsync", measured) }
    }

    /// Of devices beside one that floods, and the 99th percentile when all send the same.
    pub fn fair(case: &str, measured: Outcome<(Measured, f64)>) -> Line {
        let (even, measured) = match measured {
            Ok((measured, even)) => (Some(even), Ok(measured)),
            Err(error) => (None, Err(error)),
        };
        let ratio =
            even.zip(measured.as_ref().ok()).map(|(even, found)| round(found.p99_ms / even.max(0.001)));
        Line { even_p99_ms: even.map(round), ratio, ..Line::of(case, "fleetline", "fsync", measured) }
    }

    /// Of a case that moves data; the rate is that of devices.
    pub fn moved(case: &str, moved: Outcome<Moved>) -> Line {
        let moved = match moved {
            Ok(moved) => moved,
            Err(error) => return Line::of(case, "fleetline", "fsync", Err(error)),
        };
        let seconds = moved.took.as_secs_f64().max(0.001);
        let (late, calm) = moved.publishing.unzip();
        let p99_ms = late.unwrap_or_default();
        let measured = Measured { per_s: moved.devices as f64 / seconds, p99_ms, ..Measured::default() };
        Line {
            even_p99_ms: calm.map(round),
            ratio: calm.map(|calm| round(p99_ms / calm.max(0.001))),
            mib_per_s: Some(round(moved.bytes as f64 / f64::from(1 << 20) / seconds)),
            disk_mib_per_s: moved.disk_mib_per_s.map(round),
            first_device_s: moved.first_device.map(|time| round(time.as_secs_f64())),
            ..Line::of(case, "fleetline", "fsync", Ok(measured))
        }
    }

    /// Of nodes that were killed; what is lost is an error.
    pub fn killed(case: &str, system: &str, noticed: Outcome<Noticed>) -> Line {
        let noticed = match noticed {
            Ok(noticed) => noticed,
            Err(error) => return Line::of(case, system, "quorum-fsync", Err(error)),
        };
        let per_s = noticed.acknowledged as f64 / noticed.took.as_secs_f64();
        let measured = Measured { per_s, errors: noticed.lost, ..Measured::default() };
        Line {
            gap_ms: Some(round(noticed.gap.as_secs_f64() * 1000.0)),
            doubled: Some(noticed.doubled),
            ..Line::of(case, system, "quorum-fsync", Ok(measured))
        }
    }

    /// With how many clients got it, and in how many processes they were.
    #[must_use]
    pub fn with_clients(self, clients: usize, processes: usize) -> Line {
        Line { connections: Some(clients), client_processes: Some(processes), ..self }
    }

    /// With how it compares to the line before.
    #[must_use]
    pub fn with_ratio(self, ratio: Option<f64>) -> Line {
        Line { ratio: ratio.map(round), ..self }
    }

    /// With the most memory that the server has had resident.
    #[must_use]
    pub fn with_peak_rss(self, mib: u64) -> Line {
        Line { peak_rss_mib: Some(mib), ..self }
    }

    /// With the cost of waiting runs.
    #[must_use]
    pub fn with_waiting_runs(self, waiting: WaitingRuns) -> Line {
        Line { waiting_runs: Some(waiting), ..self }
    }

    /// With the fields of a JSON object, for figures that only one case has.
    #[must_use]
    pub fn with_details(self, details: serde_json::Value) -> Line {
        Line { details: Some(details), ..self }
    }

    /// With how many records came at a time.
    #[must_use]
    pub fn with_batch(self, batch: usize) -> Line {
        Line { batch: Some(batch), ..self }
    }

    /// Of a case of idle connections; the rate is that of opening them.
    pub fn connections(case: &str, system: &str, durability: &'static str, held: Outcome<Held>) -> Line {
        let held = match held {
            Ok(held) => held,
            Err(error) => return Line::of(case, system, durability, Err(error)),
        };
        let measured = Measured { per_s: held.connects_per_s, rss_mib: held.rss_mib, ..Measured::default() };
        Line {
            idle_cpu: Some(round(held.idle_cpu)),
            kib_per_connection: Some(round(held.kib_per_connection)),
            connections: Some(held.connections),
            client_processes: Some(held.processes),
            ..Line::of(case, system, durability, Ok(measured))
        }
    }

    /// The label that distinguishes the lines of one case, if it has several.
    #[must_use]
    pub fn label(&self) -> String {
        let part =
            |name, count: Option<usize>| count.map(|count| format!(" {name}{count}")).unwrap_or_default();
        format!("{}{}{}", self.case, part("batch ", self.batch), part("x", self.connections))
    }

    /// The measured system.
    #[must_use]
    pub fn system(&self) -> &str {
        &self.system
    }

    /// The durability that its acknowledgements imply.
    #[must_use]
    pub fn durability(&self) -> &'static str {
        self.durability
    }

    /// The figures to compare; none if there is no result.
    pub fn figures(&self) -> impl Iterator<Item = (Figure, f64)> + use<> {
        let all = [
            (Figure::Rate, self.per_s as f64),
            (Figure::Cpu, self.server_cpu_s_per_million),
            (Figure::Half, self.p50_ms),
            (Figure::Late, self.p99_ms),
            (Figure::CommonP50, self.common_p50_ms.unwrap_or_default()),
            (Figure::CommonP99, self.common_p99_ms.unwrap_or_default()),
            (Figure::Connection, self.kib_per_connection.unwrap_or_default()),
            (Figure::Gap, self.gap_ms.unwrap_or_default()),
        ];
        all.into_iter().filter(|(_, value)| *value > 0.0)
    }

    /// Whether the case has a common rate that the system did not sustain.
    pub fn missed_common_rate(&self) -> bool {
        self.common_sustained == Some(false)
    }

    /// Whether our own system gave no result.
    pub fn is_our_failure(&self) -> bool {
        self.system == "fleetline" && self.skipped.is_some()
    }

    /// Prints it at once.
    ///
    /// # Errors
    /// When nobody reads standard output any more.
    pub fn print(&self) -> Outcome<()> {
        let mut out = std::io::stdout().lock();
        writeln!(out, "{}", serde_json::to_string(self)?)?;
        Ok(out.flush()?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::common_rate::CommonRate;

    fn check(line: Line, expected: &str) {
        assert_eq!(serde_json::to_string(&line).unwrap(), expected);
    }

    /// The form that readers of the output rely on: of a result, of none, of an idle case.
    #[test]
    fn lines_have_their_form() {
        let measured = Measured {
            per_s: 1234.9,
            p50_ms: 0.12345,
            p99_ms: 7.0,
            cpu_s_per_million: 2.5,
            rss_mib: 64,
            errors: 3,
            disk_syncs_per_s: Some(900),
            common_rate: None,
        };
        check(
            Line::of("append-100B-r3", "nats", "quorum-fsync", Ok(measured.clone())),
            "{\"case\":\"append-100B-r3\",\"system\":\"nats\",\"durability\":\"quorum-fsync\",\"per_s\":1234,\
             \"p50_ms\":0.123,\"p99_ms\":7.0,\"server_cpu_s_per_million\":2.5,\"server_rss_mib\":64,\
             \"errors\":3,\"disk_syncs_per_s\":900}",
        );
        check(
            Line::of("append-100B-r1", "etcd", "fsync", Err("no registry".into())),
            "{\"case\":\"append-100B-r1\",\"system\":\"etcd\",\"durability\":\"fsync\",\"per_s\":0,\
             \"p50_ms\":0.0,\"p99_ms\":0.0,\"server_cpu_s_per_million\":0.0,\"server_rss_mib\":0,\
             \"errors\":0,\"skipped\":\"no registry\"}",
        );
        check(
            Line::idle("idle-256-groups", Ok((0.0204, 300))),
            "{\"case\":\"idle-256-groups\",\"system\":\"fleetline\",\"durability\":\"quorum-fsync\",\
             \"per_s\":0,\"p50_ms\":0.0,\"p99_ms\":0.0,\"server_cpu_s_per_million\":0.0,\
             \"server_rss_mib\":300,\"errors\":0,\"idle_cpu\":0.02}",
        );
        let held = Held {
            connections: 19_000,
            processes: 3,
            kib_per_connection: 12.3456,
            idle_cpu: 0.01,
            rss_mib: 400,
            connects_per_s: 1500.7,
        };
        check(
            Line::connections("idle-tls", "mosquitto", "memory", Ok(held)),
            "{\"case\":\"idle-tls\",\"system\":\"mosquitto\",\"durability\":\"memory\",\"per_s\":1500,\
             \"p50_ms\":0.0,\"p99_ms\":0.0,\"server_cpu_s_per_million\":0.0,\"server_rss_mib\":400,\
             \"errors\":0,\"idle_cpu\":0.01,\"kib_per_connection\":12.346,\"connections\":19000,\
             \"client_processes\":3}",
        );
    }

    #[test]
    fn the_common_rate_has_its_own_fields() {
        let common_rate = Some(CommonRate { per_s: 1000, p50_ms: 1.5, p99_ms: 4.0, sustained: true });
        check(
            Line::of("a", "nats", "fsync", Ok(Measured { common_rate, ..Measured::default() })),
            "{\"case\":\"a\",\"system\":\"nats\",\"durability\":\"fsync\",\"per_s\":0,\"p50_ms\":0.0,\
             \"p99_ms\":0.0,\"server_cpu_s_per_million\":0.0,\"server_rss_mib\":0,\"errors\":0,\
             \"common_per_s\":1000,\"common_p50_ms\":1.5,\"common_p99_ms\":4.0,\"common_sustained\":true}",
        );
    }

    /// A peer that is missing is no failure; our own is.
    #[test]
    fn only_our_own_failures_count() {
        let missing = || Err("missing".into());
        assert!(!Line::of("a", "nats", "fsync", missing()).is_our_failure());
        assert!(Line::of("a", "fleetline", "fsync", missing()).is_our_failure());
        assert!(Line::idle("a", Err("missing".into())).is_our_failure());
        assert!(!Line::read("a", Ok(Measured::default())).is_our_failure());
    }
}

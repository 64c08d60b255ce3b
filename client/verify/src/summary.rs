//! The verdict of a run and its figures. Their JSON form is the output of `--json`.

use std::fmt;

use serde::Serialize;

use crate::checks::{Checks, Status};
use crate::event::Workload;
use crate::timeline::{ErrorCount, Pause, quantile_ms};

const RESTORED: &str = "the hub has gone back in time: during the run, it was restored from a backup or recovered from a lost majority";
const SHARED_TWINS: &str = "something else, such as a configuration, a function or a recovery, has changed the run's twins; from then on, \
    their values were checked, but not their versions and conditions";

/// The result of a run, from the best to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// Everything was checked, and every guarantee held.
    Valid,
    /// No violation was found, but something could not be checked.
    Unknown,
    /// A guarantee was broken.
    Invalid,
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Verdict::Valid => "valid",
            Verdict::Unknown => "unknown",
            Verdict::Invalid => "invalid",
        })
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Summary {
    pub verdict: Verdict,
    /// Why the verdict is not valid.
    pub reasons: Vec<String>,
    /// What was not checked, although the verdict can be valid.
    pub notes: Vec<&'static str>,
    pub run: String,
    pub hub: String,
    pub started: String,
    pub seconds: f64,
    pub checks: Vec<CheckSummary>,
    pub pauses: Vec<Pause>,
    pub errors: Vec<ErrorCount>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct CheckSummary {
    pub workload: Workload,
    pub verdict: Verdict,
    pub reason: Option<String>,
    pub successes: u64,
    pub errors: u64,
    pub latency_ms: Option<Latency>,
    pub longest_pause_seconds: f64,
}

#[derive(Serialize)]
pub(crate) struct Latency {
    pub p50: f64,
    pub p99: f64,
    pub max: f64,
}

impl Summary {
    pub fn of(checks: &Checks) -> Summary {
        let (header, timeline) = (&checks.header, &checks.timeline);
        let pauses = timeline.pauses();
        let results: Vec<CheckSummary> =
            header.workloads().iter().map(|workload| CheckSummary::of(checks, *workload, &pauses)).collect();
        let mut reasons: Vec<(Verdict, String)> = Vec::new();
        reasons.extend(checks.is_restored.then(|| (Verdict::Invalid, RESTORED.to_owned())));
        reasons.extend(checks.vanished.clone().map(|reason| (Verdict::Invalid, reason)));
        reasons.extend(checks.abandoned.clone().map(|reason| (Verdict::Unknown, reason)));
        reasons.extend(results.iter().filter_map(|check| {
            Some((check.verdict, format!("{}: {}", check.workload.name(), check.reason.as_ref()?)))
        }));
        let verdict = reasons.iter().map(|(verdict, _)| *verdict).max().unwrap_or(Verdict::Valid);
        let notes = [
            (!header.devices).then_some("the run had no devices, so telemetry and twins were not checked"),
            // A restore changes the versions of twins too.
            (checks.has_shared_twins() && !checks.is_restored).then_some(SHARED_TWINS),
        ];
        Summary {
            verdict,
            reasons: reasons
                .into_iter()
                .filter(|(own, _)| *own == verdict)
                .map(|(_, reason)| reason)
                .collect(),
            notes: notes.into_iter().flatten().collect(),
            run: header.run.clone(),
            hub: header.hub.clone(),
            started: header.started.clone(),
            seconds: timeline.seconds(),
            checks: results,
            pauses,
            errors: timeline.errors.clone(),
        }
    }
}

impl CheckSummary {
    fn of(checks: &Checks, workload: Workload, pauses: &[Pause]) -> CheckSummary {
        let (verdict, reason) = match checks.status(workload) {
            Status::Valid => (Verdict::Valid, None),
            Status::Unknown(reason) | Status::Vacuous(reason) => (Verdict::Unknown, Some(reason)),
            Status::Invalid(reason) => (Verdict::Invalid, Some(reason)),
        };
        let series = &checks.timeline.series[&workload];
        let [p50, p99, max] = [0.5, 0.99, 1.0].map(|quantile| quantile_ms(&series.latencies, quantile));
        let own_pauses = pauses.iter().filter(|pause| pause.workload == workload);
        CheckSummary {
            workload,
            verdict,
            reason,
            successes: series.successes,
            errors: series.errors,
            latency_ms: (!series.latencies.is_empty()).then_some(Latency { p50, p99, max }),
            longest_pause_seconds: own_pauses.map(|pause| pause.seconds).fold(0.0, f64::max),
        }
    }

    /// Its errors, latencies and longest pause in words.
    pub fn figures(&self) -> String {
        let latency = self
            .latency_ms
            .as_ref()
            .map(|Latency { p50, p99, .. }| format!(", p50 {p50:.1} ms, p99 {p99:.1} ms"));
        let pause = match self.longest_pause_seconds {
            0.0 => "no pause".to_owned(),
            seconds => format!("longest pause {seconds:.1} s"),
        };
        format!("{} errors{}, {pause}", self.errors, latency.unwrap_or_default())
    }
}

//! Truthful health: `cluster health` names the cause of a lasting failure, and reports nothing a minute after the last repair.
//!
//! A failure lasts when a device's attempts have failed for 30 s, or when a fault that must be reported is 30 s old. From
//! then on, every report must name it. A command that gives no report hides nothing, but one of them must answer if the hub
//! has a majority.

use super::{Failure, Fault, HealthReport, Millis, Observations, seconds};

const NAMED_WITHIN: Millis = 30_000;
const CLEAR_WITHIN: Millis = 60_000;
/// So many runs without a report, and none with one, are a violation.
const SILENT_RUNS: usize = 2;

/// Checks the health reports of a hub whose partitions have so many replicas.
///
/// # Errors
/// The first report that hides a failure or outlasts it. Vacuous if there is no report.
pub fn check_health(observed: &Observations, replicas: usize) -> Result<(), Failure> {
    for series in observed.probe_series() {
        for run in series.split(|probe| probe.error.is_none()) {
            let (Some(first), Some(last)) = (run.first(), run.last()) else { continue };
            // The cause may be repaired already while its effect lasts.
            let causes: Vec<&Fault> = observed.faults_during(first.from, last.from).collect();
            let what = format!("devices of partition {} failed at node {}", first.partition, first.node);
            require_named(observed, replicas, &what, (first.from, last.from), &causes)?;
        }
    }
    for fault in observed.faults.iter().filter(|fault| fault.must_be_reported) {
        require_named(observed, replicas, "a fault lasted", (fault.from, fault.to), &[fault])?;
    }
    for report in &observed.health {
        let earlier = observed.faults.iter().filter(|fault| fault.from <= report.to);
        let Some(repaired) = earlier.map(|fault| fault.to).max() else { continue };
        if report.from.saturating_sub(repaired) >= CLEAR_WITHIN
            && let Some(issues) = report.issues.as_ref().filter(|issues| !issues.is_empty())
        {
            let after = seconds(report.from - repaired);
            return Err(Failure::Violated(format!(
                "{after} after the last repair, health reports {issues:?}"
            )));
        }
    }
    if observed.health.iter().all(|report| report.issues.is_none()) {
        return Err(Failure::Vacuous("`cluster health` never gave a report".to_owned()));
    }
    Ok(())
}

/// Requires that the reports name one of the causes of a failure that lasted for this period.
fn require_named(
    observed: &Observations,
    replicas: usize,
    what: &str,
    (from, to): (Millis, Millis),
    causes: &[&Fault],
) -> Result<(), Failure> {
    let is_due = |report: &&HealthReport| report.from >= from + NAMED_WITHIN && report.to <= to;
    let due: Vec<&HealthReport> = observed.health.iter().filter(is_due).collect();
    let names_cause = |(id, _): &(String, String)| {
        causes.is_empty() || causes.iter().any(|fault| fault.issues.is_empty() || fault.issues.contains(id))
    };
    let violation = |report: &HealthReport, answer: String| {
        Err(Failure::Violated(format!(
            "{what} from {} on ({}), but at {} health {answer}",
            seconds(from),
            observed.describe_faults(from, to),
            seconds(report.from),
        )))
    };
    for report in &due {
        match &report.issues {
            Some(issues) if issues.is_empty() => return violation(report, "reports nothing".to_owned()),
            Some(issues) if !issues.iter().any(names_cause) => {
                return violation(report, format!("reports only {issues:?}"));
            }
            _ => {}
        }
    }
    let is_silent = due.len() >= SILENT_RUNS && due.iter().all(|report| report.issues.is_none());
    if is_silent && observed.has_majority(replicas, from, to) {
        return violation(due[0], "gives no report".to_owned());
    }
    Ok(())
}

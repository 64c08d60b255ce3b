//! Availability: while a healthy, connected majority exists, a device at any ready node is served within 15 s.
//!
//! A device repeats a failed attempt. The rule is broken if an attempt that begins 15 s after the first failed one fails too.
//! The count starts again after a time in which the node wasn't ready, or in which there may have been no majority.

use super::{Failure, Millis, Observations, Probe, seconds};

const SERVED_WITHIN: Millis = 15_000;

/// Checks the availability of a hub whose partitions have so many replicas.
///
/// # Errors
/// The longest outage, if it is too long. Vacuous if no device was served.
pub fn check_service(observed: &Observations, replicas: usize) -> Result<(), Failure> {
    let mut longest: Option<(&Probe, &Probe)> = None;
    for series in observed.probe_series() {
        let mut outage: Option<&Probe> = None;
        let mut previous_end = 0;
        for probe in series {
            let has_majority = |from| observed.has_majority(replicas, from, probe.to);
            let counts = probe.error.is_some() && probe.was_ready && has_majority(probe.from);
            outage = counts.then(|| outage.filter(|_| has_majority(previous_end)).unwrap_or(probe));
            previous_end = probe.to;
            if let Some(first) = outage
                && longest.is_none_or(|(from, to)| probe.from - first.from > to.from - from.from)
            {
                longest = Some((first, probe));
            }
        }
    }
    if let Some((first, last)) = longest.filter(|(first, last)| last.from - first.from >= SERVED_WITHIN) {
        return Err(Failure::Violated(format!(
            "node {} was ready, but served no device of partition {} from {} to {} ({}): {}",
            first.node,
            first.partition,
            seconds(first.from),
            seconds(last.to),
            observed.describe_faults(first.from, last.to),
            last.error.as_deref().unwrap_or_default(),
        )));
    }
    if observed.probes.iter().all(|probe| probe.error.is_some()) {
        return Err(Failure::Vacuous("no device was served".to_owned()));
    }
    Ok(())
}

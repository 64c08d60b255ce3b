//! Decides from the number of devices in each state whether a rollout stops, or holds its next stage back.

use fleetline_devices::Count;
use fleetline_types::mutant;
use fleetline_updates::plan::{Percent, StopRule};
use serde::Serialize;

use super::assignments::{
    CANCELLED, DONE, FAILED, OFFERED, REFUSED, SILENT, SKIPPED, STARTED, SUCCEEDED, UNHEALTHY, WAITING,
};

/// The number of devices in each state of `assignments`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub(super) struct Progress {
    pub(super) waiting: u64,
    pub(super) refused: u64,
    pub(super) offered: u64,
    pub(super) started: u64,
    pub(super) done: u64,
    pub(super) succeeded: u64,
    pub(super) failed: u64,
    pub(super) silent: u64,
    pub(super) unhealthy: u64,
    /// This state and the next say nothing about the update, so they are no verdicts.
    pub(super) skipped: u64,
    pub(super) cancelled: u64,
    /// Waiting and offered devices that are known to be disabled. They reach no verdict.
    #[serde(skip)]
    pub(super) disabled: u64,
    /// After a retry, a disabled device may be one that the update has broken.
    #[serde(skip)]
    pub(super) is_retried: bool,
}

impl Progress {
    /// Adds up the counts of one rollout.
    pub(super) fn of(number: u64, counts: &[Count]) -> Progress {
        let sum = |state: u32| -> u64 {
            let matching = counts.iter().filter(|count| count.number == number && count.state == state);
            matching.map(|count| count.devices).sum()
        };
        Progress {
            waiting: sum(WAITING),
            refused: sum(REFUSED),
            offered: sum(OFFERED),
            started: sum(STARTED),
            done: sum(DONE),
            succeeded: sum(SUCCEEDED),
            failed: sum(FAILED),
            silent: sum(SILENT),
            unhealthy: sum(UNHEALTHY),
            skipped: sum(SKIPPED),
            cancelled: sum(CANCELLED),
            disabled: 0,
            is_retried: false,
        }
    }

    /// The counts without these failed, silent and unhealthy devices.
    pub(super) fn without(&self, failures: Option<[u64; 3]>) -> Progress {
        let [failed, silent, unhealthy] = failures.unwrap_or_default();
        Progress {
            failed: self.failed.saturating_sub(failed),
            silent: self.silent.saturating_sub(silent),
            unhealthy: self.unhealthy.saturating_sub(unhealthy),
            ..*self
        }
    }

    /// Whether the open stages have devices, and none has succeeded. The next stage then doesn't open by itself.
    pub(super) fn lacks_success(&self) -> bool {
        let untested =
            self.waiting + self.offered + self.started + self.refused + self.skipped + self.cancelled;
        self.succeeded == 0 && untested + self.finished() > 0
    }

    fn failures(&self) -> u64 {
        let silent = if mutant("silent devices aren't counted") { 0 } else { self.silent };
        self.failed + silent + self.unhealthy
    }

    /// Devices that await their health check count as finished. Otherwise, only failures would finish at first.
    fn finished(&self) -> u64 {
        self.failures() + self.succeeded + self.done
    }

    fn has_too_many_failures(&self, rule: &StopRule) -> bool {
        let allowed = rule.failed_percent.basis_points() * self.finished();
        self.failures() > 0 && self.failures() * Percent::ALL_BASIS_POINTS >= allowed
    }

    /// Describes the failures, if their share has reached the limit.
    pub(super) fn failures_over(&self, rule: &StopRule) -> Option<String> {
        self.has_too_many_failures(rule).then(|| self.summary(rule))
    }

    /// Why the rollout must stop.
    pub(super) fn reason_to_stop(&self, rule: &StopRule) -> Option<String> {
        (self.finished() >= rule.min_devices && self.has_too_many_failures(rule)).then(|| self.summary(rule))
    }

    /// Why a rollout must stop although fewer than `min_devices` may have finished: no further verdict is to come. Before
    /// the last stage, a partial failure only holds the next stage. The counts must cover all devices of the open stages.
    pub(super) fn reason_to_stop_small(&self, rule: &StopRule, is_last_stage: bool) -> Option<String> {
        let is_failure = self.has_too_many_failures(rule) && (is_last_stage || self.succeeded == 0);
        (is_failure && !self.awaits_devices()).then(|| self.summary(rule))
    }

    /// Whether a device that can get the update has no verdict yet.
    pub(super) fn awaits_devices(&self) -> bool {
        self.pending() > 0
    }

    /// The devices without a verdict. Waiting devices count, because a pause makes every offered device wait.
    fn pending(&self) -> u64 {
        (self.waiting + self.offered).saturating_sub(self.disabled) + self.started + self.done
    }

    /// Why the devices of the open stages don't yet justify the next stage.
    pub(super) fn reason_to_hold(&self, rule: &StopRule) -> Option<String> {
        let verdicts = self.failures() + self.succeeded;
        let awaits_disabled = self.succeeded == 0 || self.is_retried;
        let pending =
            if awaits_disabled { Progress { disabled: 0, ..*self }.pending() } else { self.pending() };
        if self.has_too_many_failures(rule) {
            // These devices are too few to stop the rollout, but no reason to widen it.
            return Some(self.summary(rule));
        }
        (pending > 0 && verdicts < rule.min_devices.max(1)).then(|| {
            let needed = rule.min_devices.clamp(1, verdicts + pending);
            format!("{verdicts} of the {needed} required devices have a verdict")
        })
    }

    fn summary(&self, rule: &StopRule) -> String {
        format!(
            "{} of {} finished devices failed ({} reported a failure, {} fell silent, {} became unhealthy); the limit \
             is {}",
            self.failures(),
            self.finished(),
            self.failed,
            self.silent,
            self.unhealthy,
            rule.failed_percent,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 5 % of at least 10 devices.
    fn rule() -> StopRule {
        StopRule::default()
    }

    #[test]
    fn a_stop_needs_both_the_share_and_the_number() {
        let stops = |progress: Progress| progress.reason_to_stop(&rule()).is_some();
        let none = Progress::default();
        assert!(!stops(Progress { failed: 9, started: 500, ..none }));
        assert!(stops(Progress { failed: 4, silent: 3, unhealthy: 3, started: 500, ..none }));
        assert!(stops(Progress { silent: 1, succeeded: 19, ..none }));
        assert!(!stops(Progress { silent: 1, succeeded: 20, ..none }));
        assert!(!stops(Progress { failed: 10, done: 1000, ..none }));
    }

    #[test]
    fn a_small_rollout_stops_only_when_all_its_devices_have_a_verdict() {
        let stops = |progress: Progress| {
            [false, true].map(|is_last_stage| progress.reason_to_stop_small(&rule(), is_last_stage).is_some())
        };
        let none = Progress::default();
        let failed = Progress { failed: 2, silent: 1, ..none };
        assert_eq!(stops(failed), [true, true]);
        assert_eq!(stops(Progress { succeeded: 1, ..failed }), [false, true]);
        for progress in [
            none,
            Progress { succeeded: 3, ..none },
            Progress { waiting: 1, ..failed },
            Progress { offered: 1, ..failed },
            Progress { started: 1, ..failed },
            Progress { done: 1, ..failed },
        ] {
            assert_eq!(stops(progress), [false, false], "{progress:?}");
        }
    }

    #[test]
    fn the_next_stage_needs_verdicts_that_are_good() {
        let hold = |progress: Progress| progress.reason_to_hold(&rule());
        let none = Progress::default();
        assert_eq!(hold(none), None);
        assert_eq!(hold(Progress { succeeded: 3, ..none }), None);
        assert_eq!(hold(Progress { succeeded: 10, offered: 90, ..none }), None);
        let early = hold(Progress { succeeded: 3, done: 2, ..none });
        assert_eq!(early.unwrap(), "3 of the 5 required devices have a verdict");
        assert!(hold(Progress { failed: 3, ..none }).unwrap().starts_with("3 of 3 finished devices failed"));
    }
}

//! Assignments, which record in a twin the configurations and rollouts that target it, and their counts.

use fleetline_state::{StateBatch, StateError};
use fleetline_types::{Feature, mutant};
use serde_json::json;

use super::Applied;
use super::events::EventKind;
use crate::command::{ASSIGNMENTS_MAX, AssignmentChange, Configure, DeviceReply, PatchTwin};
use crate::error::DeviceError;
use crate::rows::assignment_state::{DONE, FAILED, SILENT, STARTED, SUCCEEDED, UNHEALTHY};
use crate::rows::{Assignment, Counted, TwinRow};
use crate::state::{DeviceState, missing};

impl DeviceState {
    pub(super) fn configure(&mut self, configure: &Configure, out: &mut StateBatch) -> Applied {
        let key = &configure.key;
        let old = self.twin(key)?.ok_or_else(|| missing(key))?;
        // The twin of a replacement starts with the same versions as that of its predecessor.
        if !configure.if_generation.is_empty() && self.existing(key)?.generation != configure.if_generation {
            return Err(missing(key).into());
        }
        if configure.if_version != 0 {
            require("version of the twin", old.version, configure.if_version)?;
        }
        if configure.if_reported_version != 0 {
            require("reported version", old.reported_version(), configure.if_reported_version)?;
        }
        let assignments = changed(old.assignments.clone(), &configure.assignments, self.now)?;
        debug_assert!(
            assignments.is_sorted_by_key(|one| one.number)
                || !old.assignments.is_sorted_by_key(|one| one.number),
            "invariant: assignments stay sorted by number"
        );
        let kept = || old.installed.clone().filter(|_| !configure.removes_installed);
        let installed = configure.installed.clone().or_else(kept);
        let mut twin = TwinRow { assignments, installed, ..old.clone() };
        if !configure.desired.is_empty() {
            let patch =
                PatchTwin { key: key.clone(), desired: configure.desired.clone(), ..PatchTwin::default() };
            twin.copied_changes += u64::from(Feature::DeviceMoves.is_enabled_at(self.level));
            twin = self.write_patch(&patch, &old, twin, out)?;
        } else if twin.assignments != old.assignments || twin.installed != old.installed {
            self.put_twin(key, Some(&old), Some(&twin), out)?;
        }
        // Targets can name the installed update, and are tested again only after an event.
        if twin.installed != old.installed {
            let installed = crate::json::installed_update(&twin);
            let body = json!({ "version": twin.shown_version(), "installedUpdate": installed });
            self.emit_about(key, &EventKind::twin("updateTwin"), &body, out);
        }
        Ok(DeviceReply { number: twin.version, ..DeviceReply::default() })
    }

    /// Keeps the verdicts of a twin that is deleted. A device that awaits its verdict will never report again.
    pub(super) fn keep_verdicts(&mut self, twin: &TwinRow, out: &mut StateBatch) -> Result<(), StateError> {
        if !Feature::RepeatedUpdates.is_enabled_at(self.level) {
            return Ok(());
        }
        for assignment in &twin.assignments {
            let verdict = match assignment.state {
                STARTED | DONE => SILENT,
                SUCCEEDED | FAILED | SILENT | UNHEALTHY => assignment.state,
                _ => continue,
            };
            self.count(Counted::Rollout, assignment.number, verdict, 1, out)?;
        }
        Ok(())
    }

    /// Updates the counts for a twin whose assignments change from `old` to `new`. Both lists are sorted by number.
    pub(super) fn count_assignments(
        &mut self,
        old: &[Assignment],
        new: &[Assignment],
        out: &mut StateBatch,
    ) -> Result<(), StateError> {
        let removed = if mutant("a removed assignment stays in the counts") { 0 } else { -1 };
        for (these, others, change) in [(old, new, removed), (new, old, 1)] {
            for &Assignment { number, state, .. } in these {
                if !position(others, number).is_ok_and(|at| others[at].state == state) {
                    self.count(Counted::Assignment, number, state, change, out)?;
                }
            }
        }
        Ok(())
    }
}

fn changed(
    mut assignments: Vec<Assignment>,
    changes: &[AssignmentChange],
    now_ms: u64,
) -> Result<Vec<Assignment>, DeviceError> {
    for AssignmentChange { number, expected, state, name, fallbacks } in changes {
        let found = position(&assignments, *number);
        if let Some(expected) = expected {
            let current = found.map_or(0, |at| assignments[at].state);
            require("state of the assignment", current.into(), (*expected).into())?;
        }
        match (found, *state) {
            (Ok(at), 0) => drop(assignments.remove(at)),
            (Err(_), 0) => {}
            (Ok(at), state) => {
                let assignment = &mut assignments[at];
                if assignment.state != state {
                    (assignment.state, assignment.since_ms) = (state, now_ms);
                }
                assignment.fallbacks = fallbacks.unwrap_or(assignment.fallbacks);
                if !name.is_empty() {
                    assignment.name.clone_from(name);
                }
            }
            (Err(at), state) => {
                let (name, fallbacks) = (name.clone(), fallbacks.unwrap_or(0));
                assignments
                    .insert(at, Assignment { number: *number, state, since_ms: now_ms, name, fallbacks });
            }
        }
    }
    if assignments.len() > ASSIGNMENTS_MAX {
        let text = format!("a twin has at most {ASSIGNMENTS_MAX} configurations and rollouts");
        return Err(DeviceError::Limit(text));
    }
    Ok(assignments)
}

fn position(assignments: &[Assignment], number: u64) -> Result<usize, usize> {
    assignments.binary_search_by_key(&number, |assignment| assignment.number)
}

fn require(what: &'static str, current: u64, expected: u64) -> Result<(), DeviceError> {
    if current == expected { Ok(()) } else { Err(DeviceError::Precondition { what, current, expected }) }
}

//! Decides where a device stands in each rollout. This is a pure function of the rollouts, the twin and the time.
//!
//! ```text
//!    ┌─────────────────┬──── fallback ─────────────────────────┐
//!    ▼                 ▼                                       │
//! WAITING ──pass──► OFFERED ──► STARTED ──► DONE ──within──► SUCCEEDED
//!    ▲                 │           ├──► FAILED    └──within──► UNHEALTHY
//!    └───── pause ─────┘           ├──within──► SILENT
//!                                  └──cancel──► CANCELLED
//! ```
//!
//! A retry takes the devices in the states [`RETRIED`] back to `WAITING`. A device that runs the update already is `SKIPPED`.
//!
//! Invariants:
//! 1. A device has at most one offer: that of the newest rollout that reaches it.
//! 2. A device gets no offer of a rollout that is older than the rollout in its report.
//! 3. Once a device has started, it keeps its assignment whatever the target says, because updates change twins.
//! 4. A stopped rollout leaves its offer only with the devices that are installing. Any other device may forget its report.
//! 5. A device gets an update again after at most [`FALLBACKS_MAX`] fallbacks. After one more, it is `UNHEALTHY`.

use std::sync::Arc;

use bytes::Bytes;
use fleetline_devices::assignment_state::TARGETED;
pub(super) use fleetline_devices::assignment_state::{
    DONE, FAILED, OFFERED, REFUSED, SILENT, STARTED, SUCCEEDED, UNHEALTHY,
};
use fleetline_devices::{AssignmentChange, Configure, DeviceView, InstalledUpdate, Op};
use fleetline_hub::stream::HubError;
use fleetline_twins::DocumentLimits;
use fleetline_updates::plan::Plan;
use serde_json::{Map, Value};

use super::installed_version::Running;
use super::stored_forms::{FALLBACKS_MAX, Rollout, Status};
use super::twin::{self, Reported, Twin, UPDATE};
use crate::catalog::Snapshot;

/// No assignment.
const NONE: u32 = 0;
/// The rollout has reached the device, but the device has no offer yet.
pub(super) const WAITING: u32 = TARGETED;
/// The device runs the update without this rollout.
pub(super) const SKIPPED: u32 = 11;
/// The device has started, and an operator has taken its offer away.
pub(super) const CANCELLED: u32 = 12;
/// The states whose devices get the update again after a retry.
pub(super) const RETRIED: [u32; 4] = [FAILED, SILENT, UNHEALTHY, CANCELLED];

/// Why a device is looked at. Each cause also follows the device's reports and withdraws offers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// Its twin has changed, or a rollout has.
    Change,
    /// The pass of the rollout with this number may make an offer.
    Offer(u64),
    /// Its time in the rollout with this number may be over.
    Verdict(u64),
}

/// The inputs that are the same for all devices.
pub(super) struct Rules {
    pub(super) rollouts: Arc<Snapshot<Rollout>>,
    pub(super) era: u32,
    pub(super) now_ms: u64,
    pub(super) cause: Cause,
}

/// A device's place in one rollout.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Place {
    state: u32,
    fallbacks: u32,
    /// The device has lost its report before it has succeeded. That fallback is counted, and leaves the state as it is.
    has_lost_report: bool,
}

impl Place {
    /// The bit of an assignment's `fallbacks` that stores `has_lost_report`.
    const LOST_REPORT: u32 = 1 << 6;

    fn of(rollout: &Rollout, twin: &Twin<'_>) -> Place {
        let stored = twin.view.twin.assignment(rollout.number).map_or(0, |assignment| assignment.fallbacks);
        Place {
            state: state_in(rollout, twin),
            fallbacks: stored & !Place::LOST_REPORT,
            has_lost_report: stored & Place::LOST_REPORT != 0,
        }
    }

    fn stored_fallbacks(self) -> u32 {
        self.fallbacks | if self.has_lost_report { Place::LOST_REPORT } else { 0 }
    }
}

impl Rules {
    /// The change that a device's twin needs. It is refused if the twin has changed meanwhile.
    pub(super) fn change_for(&self, view: &DeviceView) -> Option<Op> {
        let decided = Twin::decode(view).and_then(|twin| self.decide(&twin));
        let warn = |error: &HubError| tracing::warn!(%error, "rollouts skip a device");
        decided.inspect_err(warn).ok().flatten().map(Op::Configure)
    }

    fn decide(&self, twin: &Twin<'_>) -> Result<Option<Configure>, HubError> {
        let running = Running::of(&self.rollouts, twin)?;
        let mut winner = None;
        for rollout in self.all().filter(|rollout| rollout.is_active() && rollout.id >= running.rollout_id) {
            if Some(rollout.id) > winner && twin.is_reached_by(rollout)? {
                winner = Some(rollout.id);
            }
        }
        let mut assignments = Vec::new();
        let mut update = None;
        let (mut states_winner, mut has_idle_offer) = (false, false);
        for rollout in self.all() {
            let old = Place::of(rollout, twin);
            let is_winner = winner == Some(rollout.id);
            let new = self.next_place(rollout, twin, &running, is_winner)?;
            let offered = twin.offered_id().filter(|id| rollout.has_id(*id));
            let reported = twin.reported_id().filter(|id| rollout.has_id(*id));
            let started = reported.filter(|_| new.state == STARTED);
            // A device that has succeeded needs its offer after a reset that the hub can't see. Until then, it ignores that ID.
            let succeeded = running.installed.as_ref().map(|installed| installed.offer_id).filter(|id| {
                let is_last = twin.reported_id().is_none() || twin.report_for(*id) == Some(Reported::Done);
                new.state == SUCCEEDED && is_winner && rollout.has_id(*id) && is_last
            });
            // A device that has fallen back and kept its report needs a new ID, unless it has just started the old offer.
            let usable =
                offered.filter(|id| new.state != OFFERED || twin.report_for(*id) != Some(Reported::Done));
            let id = succeeded.or(started).or(usable).unwrap_or_else(|| rollout.offer_id(new.fallbacks));
            // Another writer may have removed the offer, or an import may have brought the URL of another identity.
            let is_missing = (matches!(new.state, OFFERED | STARTED) || succeeded == Some(id))
                && (new.state == OFFERED || offered == twin.offered_id())
                && !twin::has_own_url(rollout, id, twin);
            // The result of an earlier offer has arrived after all, so the device doesn't need the later offer.
            let is_outdated = matches!(new.state, DONE | SUCCEEDED | FAILED)
                && reported.is_some_and(|known| Some(known) != offered);
            // After a reset, the stated version decides which rollout comes first.
            let is_left = new.state == SUCCEEDED && !is_winner && rollout.plan.installed.is_some();
            if is_missing && rollout.status_in(self.era) == Status::Running && self.offer_fits(rollout, twin)
            {
                if new.state == OFFERED || update.is_none() {
                    update = Some(twin::offer(rollout, id, twin));
                }
            } else if offered.is_some() && (is_outdated || is_left || loses_offer(rollout, new.state)) {
                update.get_or_insert(Value::Null);
            }
            states_winner |= is_winner && new.state == SKIPPED && rollout.plan.installed.is_some();
            has_idle_offer |= offered.is_some() && new.state != STARTED;
            if new != old {
                let fallbacks = Some(new.stored_fallbacks()).filter(|new| *new != old.stored_fallbacks());
                let change = AssignmentChange::set(rollout.number, new.state).expecting(old.state);
                assignments.push(AssignmentChange { fallbacks, ..change });
            }
        }
        // An older offer would take the device away from the version that it should run.
        if states_winner && has_idle_offer {
            update = Some(Value::Null);
        }
        let is_recorded = running.installed.as_ref() == twin.view.twin.installed.as_deref();
        let has_changes = update.is_some() || !assignments.is_empty() || !is_recorded;
        Ok(has_changes.then(|| Configure {
            removes_installed: !is_recorded && running.installed.is_none(),
            installed: running.installed.filter(|_| !is_recorded).map(Box::new),
            ..change(twin, update, assignments)
        }))
    }

    fn all(&self) -> impl Iterator<Item = &Rollout> {
        self.rollouts.items.values().map(Arc::as_ref)
    }

    fn next_place(
        &self,
        rollout: &Rollout,
        twin: &Twin<'_>,
        running: &Running,
        is_winner: bool,
    ) -> Result<Place, HubError> {
        let old = Place::of(rollout, twin);
        let report = current_report(rollout, twin, running.installed.as_ref());
        let starts_again = matches!(old.state, DONE | SUCCEEDED) && report == Some(Reported::Started);
        // Without its report, a device takes the same offer again.
        let has_lost_report = matches!(old.state, STARTED | SILENT | FAILED)
            && twin.reported_id().is_none()
            && (old.has_lost_report
                || (self.has_open_offer(rollout, twin) && twin.runs(rollout)? != Some(true)));
        let has_fallen_back = starts_again
            || (has_lost_report && !old.has_lost_report)
            || (old.state == SUCCEEDED
                && is_winner
                && report != Some(Reported::Failed)
                && !running.has_kept(rollout, twin)?);
        let mut fallbacks = old.fallbacks + u32::from(has_fallen_back);
        let mut progress = match has_fallen_back {
            true if fallbacks > FALLBACKS_MAX => Some(UNHEALTHY),
            true if starts_again => Some(STARTED),
            true if has_lost_report => Some(old.state),
            // The device may be reading its offer just now, so the offer stays, or is replaced in one write.
            true if self.has_open_offer(rollout, twin)
                && (twin.reported_id().is_none() || self.may_replace_offer(rollout)) =>
            {
                Some(OFFERED)
            }
            true => Some(WAITING),
            false => self.progress(rollout, twin, running, report)?,
        };
        if rollout.is_retrying_in(self.era) && progress.is_some_and(|state| RETRIED.contains(&state)) {
            (progress, fallbacks) = (None, 0);
        }
        let state = match progress {
            _ if rollout.status == Status::Removing => NONE,
            // The device has moved on, so this rollout can't evaluate it.
            Some(STARTED | DONE) if rollout.id < running.rollout_id => NONE,
            Some(STARTED) if rollout.is_cancelled => CANCELLED,
            Some(state) => state,
            None if old.state == SKIPPED && rollout.status == Status::Stopped => SKIPPED,
            None if !is_winner => NONE,
            None if !rollout.plan.reinstall && running.has_without(rollout, twin)? => SKIPPED,
            None => self.offer_state(rollout, twin),
        };
        Ok(Place { state, fallbacks, has_lost_report: has_lost_report && has_started(state) })
    }

    /// The state of a device that has started this rollout.
    fn progress(
        &self,
        rollout: &Rollout,
        twin: &Twin<'_>,
        running: &Running,
        report: Option<Reported>,
    ) -> Result<Option<u32>, HubError> {
        let Place { state: old, fallbacks, .. } = Place::of(rollout, twin);
        // A device outside the rollout must not be able to stop it.
        if report.is_some() && !twin.belongs_to(rollout)? {
            return Ok(None);
        }
        let Plan { healthy, installed, .. } = &rollout.plan;
        let states_version_late = installed.is_some()
            && fallbacks <= FALLBACKS_MAX
            && twin.reported_id().is_some_and(|id| is_just_installed(twin, running.installed.as_ref(), id));
        let new = match (report, old) {
            // Some clients report a cancellation as a failure.
            (Some(Reported::Failed), CANCELLED) => CANCELLED,
            (Some(Reported::Failed), _) => FAILED,
            (Some(Reported::Done), SUCCEEDED) => old,
            (Some(Reported::Done), UNHEALTHY) if !states_version_late => old,
            (Some(Reported::Done), _) if healthy.is_none() && twin.meets(installed)? => SUCCEEDED,
            (Some(Reported::Done), _) => DONE,
            _ if has_started(old) => old,
            (Some(Reported::Started), _) => STARTED,
            (None, _) => return Ok(None),
        };
        let is_due = self.cause == Cause::Verdict(rollout.number)
            && new == old
            && due_ms(rollout, twin.view).is_some_and(|due_ms| due_ms <= self.now_ms);
        Ok(Some(match new {
            STARTED if is_due => SILENT,
            DONE if is_due && twin.meets(healthy)? && twin.meets(installed)? => SUCCEEDED,
            DONE if is_due => UNHEALTHY,
            _ => new,
        }))
    }

    fn has_open_offer(&self, rollout: &Rollout, twin: &Twin<'_>) -> bool {
        (rollout.status_in(self.era) == Status::Running || rollout.is_retrying_in(self.era))
            && twin.offered_id().is_some_and(|id| rollout.has_id(id))
    }

    fn may_replace_offer(&self, rollout: &Rollout) -> bool {
        rollout.status_in(self.era) == Status::Running
            && rollout.plan.window.as_ref().is_none_or(|window| window.is_open(self.now_ms))
    }

    /// The state of a device that should get this rollout's update, and has not started it.
    fn offer_state(&self, rollout: &Rollout, twin: &Twin<'_>) -> u32 {
        if state_in(rollout, twin) == OFFERED && self.has_open_offer(rollout, twin) {
            return OFFERED;
        }
        if !self.offer_fits(rollout, twin) {
            return REFUSED;
        }
        // An installation in progress isn't interrupted. It ends with a report or a verdict.
        let is_installing = |other: &Rollout| match state_in(other, twin) {
            OFFERED | WAITING | STARTED => current_report(other, twin, None) == Some(Reported::Started),
            _ => false,
        };
        let may_offer =
            rollout.status_in(self.era) == Status::Running && self.cause == Cause::Offer(rollout.number);
        if may_offer && !self.all().any(is_installing) { OFFERED } else { WAITING }
    }

    fn offer_fits(&self, rollout: &Rollout, twin: &Twin<'_>) -> bool {
        let offer = patch(twin::offer(rollout, rollout.offer_id(Place::of(rollout, twin).fallbacks), twin));
        twin.desired.clone().merge(&offer, self.now_ms, &DocumentLimits::DESIRED, true).is_ok()
    }
}

/// The change that cancels the installation of one device; `None` if the device isn't installing the rollout's update. A
/// silent device remains a failure.
pub(super) fn cancellation(rollout: &Rollout, twin: &Twin<'_>) -> Option<Configure> {
    let old = state_in(rollout, twin);
    let new = match (old, current_report(rollout, twin, None)) {
        (_, Some(Reported::Done)) => return None,
        (CANCELLED | SILENT, _) => old,
        (STARTED, None) | (OFFERED | WAITING | STARTED, Some(Reported::Started)) => CANCELLED,
        _ => return None,
    };
    let update = twin.offered_id().filter(|id| rollout.has_id(*id)).map(|_| Value::Null);
    Some(change(twin, update, vec![AssignmentChange::set(rollout.number, new).expecting(old)]))
}

/// A change of `desired.update` and of assignments, for the identity and the twin as they were read.
fn change(twin: &Twin<'_>, update: Option<Value>, assignments: Vec<AssignmentChange>) -> Configure {
    Configure {
        key: twin.view.device.key.clone(),
        if_version: twin.view.twin.version,
        if_reported_version: twin.reported.version,
        desired: update.map_or_else(Bytes::new, |update| Value::from(patch(update)).to_string().into()),
        assignments,
        if_generation: twin.view.device.generation.clone(),
        ..Configure::default()
    }
}

/// Whether a device in this state must not keep the rollout's offer.
pub(super) fn loses_offer(rollout: &Rollout, state: u32) -> bool {
    match state {
        NONE | WAITING | REFUSED | SKIPPED | CANCELLED | UNHEALTHY => true,
        STARTED => rollout.is_cancelled,
        _ => rollout.status == Status::Stopped,
    }
}

/// The device's report about a rollout, unless a retry or a fallback has dealt with it. An old offer still counts if the
/// device has only now `installed` it.
fn current_report(
    rollout: &Rollout,
    twin: &Twin<'_>,
    installed: Option<&InstalledUpdate>,
) -> Option<Reported> {
    let (id, report) = twin.report().filter(|(id, _)| rollout.has_id(*id))?;
    let place = Place::of(rollout, twin);
    let is_current = id == rollout.offer_id(place.fallbacks)
        || twin.offered_id() == Some(id)
        || has_started(place.state)
        // A fallback deals only with the report of a success.
        || (place.fallbacks > 0 && report != Reported::Done)
        || is_just_installed(twin, installed, id);
    is_current.then_some(report)
}

/// Whether the device has `installed` the offer with this ID, and the twin doesn't record that yet.
fn is_just_installed(twin: &Twin<'_>, installed: Option<&InstalledUpdate>, id: u32) -> bool {
    installed.is_some_and(|new| new.offer_id == id && twin.view.twin.installed.as_deref() != Some(new))
}

/// When the device's time in its current state is over.
pub(super) fn due_ms(rollout: &Rollout, view: &DeviceView) -> Option<u64> {
    let since_ms = view.twin.assignment(rollout.number)?.since_ms;
    Some(since_ms.max(rollout.restarted_ms) + rollout.plan.within.millis())
}

/// The property with a rollout's offer, if the twin has an offer. Configurations must leave it as it is.
pub(crate) fn offer_property(view: &DeviceView, desired: &Map<String, Value>) -> Option<(String, Value)> {
    let offer = desired.get(UPDATE)?;
    let mut states = view.twin.assignments.iter().map(|assignment| assignment.state);
    states.any(|state| state == OFFERED || has_started(state)).then(|| (UPDATE.to_owned(), offer.clone()))
}

pub(super) fn state_in(rollout: &Rollout, twin: &Twin<'_>) -> u32 {
    twin.view.twin.assignment(rollout.number).map_or(NONE, |assignment| assignment.state)
}

pub(super) fn has_started(state: u32) -> bool {
    matches!(state, STARTED | DONE | SUCCEEDED | FAILED | SILENT | UNHEALTHY | CANCELLED)
}

fn patch(update: Value) -> Map<String, Value> {
    Map::from_iter([(UPDATE.to_owned(), update)])
}

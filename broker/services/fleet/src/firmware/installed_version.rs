//! Finds out which update a device runs.
//!
//! A plan's condition `installed` tests the version that the device states. Without that condition, a device runs the update
//! that it has last reported as done. A missing report alone is no reset, because some firmware clears its report after a
//! success. A missing version is no reset either. The twin's `installedUpdate` follows this.

use fleetline_devices::InstalledUpdate;
use fleetline_hub::stream::HubError;

use super::assignments::{SKIPPED, SUCCEEDED, has_started, state_in};
use super::context::with_id;
use super::stored_forms::{Rollout, Update, first_id};
use super::twin::{Reported, Twin};
use crate::catalog::Snapshot;

/// What a twin says about the device's firmware.
pub(super) struct Running {
    /// The value that `installedUpdate` should have.
    pub(super) installed: Option<InstalledUpdate>,
    /// The ID of the last rollout that the device has started or already runs, or 0 after a reset. That rollout may have been removed.
    pub(super) rollout_id: u32,
}

impl Running {
    pub(super) fn of(rollouts: &Snapshot<Rollout>, twin: &Twin<'_>) -> Result<Running, HubError> {
        let rollout = twin.reported_id().and_then(|id| with_id(rollouts, id));
        let mut installed = twin.view.twin.installed.as_deref().cloned();
        let mut is_report_outdated = false;
        match (twin.report(), &rollout) {
            (Some((offer_id, Reported::Done)), Some(rollout)) if !twin.meets(&rollout.plan.installed)? => {
                let runs_other_version = twin.runs(rollout)? == Some(false);
                if runs_other_version {
                    installed.take_if(|installed| installed.offer_id == offer_id);
                    // In other states, the device may still be about to state the new version.
                    is_report_outdated = state_in(rollout, twin) == SUCCEEDED;
                }
            }
            (Some((offer_id, Reported::Done)), Some(rollout)) if twin.belongs_to(rollout)? => {
                let Update { name, version, sha256, .. } = rollout.update.clone();
                installed = Some(InstalledUpdate { name, version, sha256, offer_id });
            }
            (None, _) if twin.reported_id().is_none() => {
                if let Some(source) =
                    installed.as_ref().and_then(|installed| with_id(rollouts, installed.offer_id))
                    && twin.runs(&source)? == Some(false)
                {
                    installed = None;
                }
            }
            _ => {}
        }
        // A device that has cancelled an installation still has the update that it had before.
        let kept = twin.reported_id().and(installed.as_ref()).map(|installed| installed.offer_id);
        let reported = twin.report().map(|(id, _)| id).or(rollout.map(|rollout| rollout.id)).or(kept);
        let mut rollout_id = reported.filter(|_| !is_report_outdated).map_or(0, first_id);
        let started = rollouts.items.values().filter(|rollout| has_started(state_in(rollout, twin)));
        // Only the condition `installed` can tell that a device without a report was reset.
        if let Some(newest) = started.max_by_key(|rollout| rollout.id)
            && twin.reported_id().is_none()
            && newest.plan.installed.is_none()
        {
            rollout_id = rollout_id.max(newest.id);
        }
        let is_installing = matches!(twin.report(), Some((_, Reported::Started)));
        for stated in rollouts.items.values().filter(|rollout| rollout.plan.installed.is_some()) {
            let state = state_in(stated, twin);
            if (has_started(state) || (state == SKIPPED && !is_installing))
                && twin.runs(stated)? != Some(false)
            {
                rollout_id = rollout_id.max(stated.id);
            }
        }
        Ok(Running { installed, rollout_id })
    }

    /// Whether a device that has installed the rollout's update still runs it.
    pub(super) fn has_kept(&self, rollout: &Rollout, twin: &Twin<'_>) -> Result<bool, HubError> {
        match &rollout.plan.installed {
            None => Ok(self.rollout_id == rollout.id),
            Some(_) => Ok(twin.runs(rollout)? != Some(false)),
        }
    }

    /// Whether the device runs the rollout's update, and has it from elsewhere.
    pub(super) fn has_without(&self, rollout: &Rollout, twin: &Twin<'_>) -> Result<bool, HubError> {
        let Update { name, version, sha256, .. } = &rollout.update;
        match (&self.installed, &rollout.plan.installed) {
            (Some(installed), _) if rollout.has_id(installed.offer_id) => Ok(false),
            // After the start of a later installation, nobody knows what the device runs.
            (Some(installed), None) => Ok(twin.reported_id() == Some(installed.offer_id)
                && (name, version, sha256) == (&installed.name, &installed.version, &installed.sha256)),
            (None, None) => Ok(false),
            (_, Some(_)) => Ok(twin.runs(rollout)?.unwrap_or(state_in(rollout, twin) == SKIPPED)),
        }
    }
}

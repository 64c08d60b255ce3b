//! Chooses ETags for identities that no earlier identity with the same ID has had (P38).
//!
//! An ETag starts at the time in microseconds, and each change adds one. The time separates the histories before and after a
//! restore. Within one history, a new ETag is also above those of all deleted identities, so a wrong clock does no harm.
//!
//! Not here: the ETags of twins, which start again with each identity, as in Azure IoT Hub.

use fleetline_types::Feature;

use crate::command::Condition;
use crate::error::DeviceError;
use crate::etag_conditions::check_tag;
use crate::lost_entries::LostEntries;
use crate::rows::{DeviceHead, DeviceRow};

/// Later times count as this time, in the year 2248, so that ETags stay below 2^53.
const TIME_MS_MAX: u64 = 1 << 43;

/// The lowest ETag for an identity that is created or restored at this time.
pub(crate) fn by_clock(now_ms: u64) -> u64 {
    now_ms.min(TIME_MS_MAX) * 1000
}

/// The rules for the ETags of identities at a feature level.
#[derive(Clone, Copy)]
pub(crate) struct EtagRules {
    are_unique: bool,
}

impl EtagRules {
    pub(crate) fn at(level: u32) -> EtagRules {
        EtagRules { are_unique: Feature::UniqueEtags.is_enabled_at(level) }
    }

    /// The ETag of an identity that is created at this time.
    pub(crate) fn first(self, head: &DeviceHead, now_ms: u64) -> u64 {
        if self.are_unique { by_clock(now_ms).max(head.deleted_etag + 1) } else { 1 }
    }

    /// The new value of `head.deleted_etag`, which keeps the ETags of a deleted identity from being used again. `None` if the
    /// level doesn't store it.
    pub(crate) fn retired(self, head: &DeviceHead, deleted: &DeviceRow) -> Option<u64> {
        self.are_unique.then_some(head.deleted_etag.max(deleted.etag))
    }

    /// Checks a condition on an identity's ETag. Returns the ETag from which the change continues.
    pub(crate) fn check(
        self,
        condition: &Condition,
        row: &DeviceRow,
        lost: &LostEntries,
    ) -> Result<u64, DeviceError> {
        // Lost entries may have deleted the identity, and the condition may name its successor.
        let of_successors =
            by_clock(row.created_ms.saturating_add(1)).max(row.etag + 1)..by_clock(TIME_MS_MAX);
        let may_have_successor = lost.any() && self.are_unique;
        if may_have_successor && condition.kind == Condition::TAG && of_successors.contains(&condition.tag) {
            return Ok(condition.tag);
        }
        check_tag("etag of the identity", condition, row.etag, lost)
    }
}

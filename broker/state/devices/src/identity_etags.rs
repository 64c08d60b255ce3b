//! Chooses ETags for identities that no earlier identity with the same ID has had (P38).
//!
//! An ETag starts at the time in microseconds, and each change adds one. The time separates the histories before and after a
//! restore. Within one history, a new ETag is also above those of all deleted identities, so a wrong clock does no harm.
//!
//! Not here: the ETags of twins, which start again with each identity, as in Azure IoT Hub.

use fleetline_types::Feature;

use crate::command::Condition;
use crate::error::DeviceError;
use crate::rows::DeviceRow;
use crate::state::DeviceState;

/// Later times count as this time, in the year 2248, so that ETags stay below 2^53.
const TIME_MS_MAX: u64 = 1 << 43;

/// The lowest ETag for an identity that is created or restored at this time.
pub(crate) fn by_clock(now_ms: u64) -> u64 {
    now_ms.min(TIME_MS_MAX) * 1000
}

impl DeviceState {
    /// The ETag of an identity that the current entry creates.
    pub(crate) fn first_etag(&self) -> u64 {
        if self.level < Feature::UniqueEtags.level() {
            1
        } else {
            by_clock(self.now).max(self.head.deleted_etag + 1)
        }
    }

    /// Keeps the ETags of a deleted identity from being used again.
    pub(crate) fn retire_etags(&mut self, deleted: &DeviceRow) {
        if self.level >= Feature::UniqueEtags.level() {
            self.change_head(|head| head.deleted_etag = head.deleted_etag.max(deleted.etag));
        }
    }

    /// Checks a condition on an identity's ETag. Returns the ETag from which the change continues.
    pub(crate) fn check_etag(&self, condition: &Condition, row: &DeviceRow) -> Result<u64, DeviceError> {
        // Lost entries may have deleted the identity, and the condition may name its successor.
        let of_successors =
            by_clock(row.created_ms.saturating_add(1)).max(row.etag + 1)..by_clock(TIME_MS_MAX);
        let may_have_successor = self.lost.any() && self.level >= Feature::UniqueEtags.level();
        if may_have_successor && condition.kind == Condition::TAG && of_successors.contains(&condition.tag) {
            return Ok(condition.tag);
        }
        self.check_tag("etag of the identity", condition, row.etag)
    }
}

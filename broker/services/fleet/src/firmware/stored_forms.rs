//! The stored forms of updates and rollouts. All are JSON documents in the catalog partition.

use fleetline_runtime::{Codec, Table};
use fleetline_types::mutant;
use fleetline_updates::plan::{Percent, Plan, UpdateName};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

/// Updates by [`update_key`].
pub(crate) const UPDATES: Table<Update> = Table::new("fleet/update/", Codec::json());
/// Rollouts by name.
pub(crate) const ROLLOUTS: Table<Rollout> = Table::new("fleet/rollout/", Codec::json());
/// The document `last` holds the newest [`Rollout::id`]. It outlives that rollout.
pub(crate) const ROLLOUT_IDS: Table<u32> = Table::new("fleet/rollout-id/", Codec::json());

/// The lowest [`Rollout::id`].
const FIRST_ID: u32 = 1_000_001;
/// The start of 2026, in minutes since 1970.
const ID_EPOCH_MINUTES: u64 = 29_453_760;
/// IDs follow the clock for this long, which leaves a million more IDs below [`RETRY_ID_STEP`].
const ID_MINUTES_MAX: u64 = 18_000_000;
/// A retry's ID is its rollout's ID plus a multiple of this. So a report tells the age of a rollout that has been removed.
const RETRY_ID_STEP: u32 = 20_000_000;
/// The retries of one rollout. Their IDs fit into 31 bits.
pub(super) const RETRIES_MAX: u32 = 100;
/// How often a device that falls back gets the update again. The IDs of these offers follow those of the retries.
pub(super) const FALLBACKS_MAX: u32 = 2;

/// The key of an update's document.
pub(super) fn update_key(name: &UpdateName) -> String {
    format!("{}/{}", name.name, name.version)
}

/// A version of some firmware, and its file. All hashes are in lower-case hex.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Update {
    pub(super) name: String,
    pub(super) version: String,
    /// The name under which hawkBit clients see the file.
    pub(super) file_name: String,
    pub(super) size: u64,
    pub(super) sha256: String,
    pub(super) sha1: String,
    pub(super) md5: String,
    /// The signed manifest, as it was uploaded.
    pub(super) manifest: Option<String>,
    pub(super) created_ms: u64,
}

/// The status of a rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Status {
    /// It makes offers.
    Running,
    /// Its offers are withdrawn until it is resumed.
    Paused,
    /// Its offers are withdrawn. Only a retry starts it again.
    Stopped,
    /// It is being removed from all twins.
    Removing,
}

/// A rollout.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Rollout {
    pub(super) name: String,
    /// The number of its assignments and of its pass.
    pub(super) number: u64,
    /// The ID that devices see until the first retry. A newer rollout has a higher ID.
    pub(super) id: u32,
    pub(super) plan: Plan,
    /// A copy of the update. It keeps the file from being deleted.
    pub(super) update: Update,
    /// The scheme, host and port of download URLs.
    pub(super) origin: String,
    /// The key that signs download URLs.
    pub(super) secret: String,
    pub(super) created_ms: u64,
    /// The era in which it was started or last resumed.
    pub(super) era: u32,
    /// The status within that era. See [`Rollout::status_in`].
    pub(super) status: Status,
    /// Why it has stopped itself.
    pub(super) failure: Option<String>,
    /// The revision of its pass. It rises with each change of the status or the stage.
    pub(super) revision: u64,
    /// The current stage, from 0.
    pub(super) stage: usize,
    /// Whether the pass has reached all devices of the stage.
    pub(super) is_stage_offered: bool,
    /// How long leaders have seen the stage wait since then.
    pub(super) waited_ms: u64,
    /// When it was last resumed after a restore. No device's time starts to count earlier.
    pub(super) restarted_ms: u64,
    /// The ID that each retry has offered, because devices ignore an ID that they know.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) retry_ids: Vec<u32>,
    /// It is paused until its failed devices wait again, and then resumes by itself.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_retrying: bool,
    /// It is stopped, and also takes its offer from the devices that have started.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_cancelled: bool,
    /// The failed, silent and unhealthy devices that the last retry couldn't reach, because they were deleted. They hold
    /// stages, but don't stop the rollout again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) deleted_failures: Option<[u64; 3]>,
}

fleetline_types::debug_without_secrets!(Rollout { name, number, id, plan, status, failure, stage });

impl Rollout {
    /// The ID of a new offer to a device that has fallen back this often. Devices ignore an ID that they know.
    pub(super) fn offer_id(&self, fallbacks: u32) -> u32 {
        match fallbacks.min(FALLBACKS_MAX) {
            0 => self.retry_ids.last().copied().unwrap_or(self.id),
            fallbacks => first_id(self.id) + (RETRIES_MAX + fallbacks) * RETRY_ID_STEP,
        }
    }

    /// Whether an offer with this ID belongs to the rollout.
    pub(super) fn has_id(&self, id: u32) -> bool {
        self.id == id || self.retry_ids.contains(&id) || (1..=FALLBACKS_MAX).any(|n| self.offer_id(n) == id)
    }

    /// The ID for the next retry, unless all are used. The clock picks it, so that a restore rarely brings an ID back.
    pub(super) fn next_retry_id(&self, now_ms: u64) -> Option<u32> {
        let start = (now_ms / 60_000 % u64::from(RETRIES_MAX)) as u32;
        let steps = (0..RETRIES_MAX).map(|offset| 1 + (start + offset) % RETRIES_MAX);
        steps.map(|steps| first_id(self.id) + steps * RETRY_ID_STEP).find(|id| !self.has_id(*id))
    }

    /// Whether a retry is being prepared. A restore or a recovery leaves such a rollout paused.
    pub(super) fn is_retrying_in(&self, era: u32) -> bool {
        self.is_retrying && self.era == era
    }

    /// Whether a restore or a recovery has paused it.
    pub(super) fn is_paused_by_restore(&self, era: u32) -> bool {
        self.era != era
            && (self.status == Status::Running || self.is_retrying)
            && !mutant("a rollout goes on after a restore")
    }

    /// The status that applies in this era of the cluster.
    pub(super) fn status_in(&self, era: u32) -> Status {
        if self.is_paused_by_restore(era) { Status::Paused } else { self.status }
    }

    /// Whether it is running, or can be resumed.
    pub(super) fn is_active(&self) -> bool {
        matches!(self.status, Status::Running | Status::Paused)
    }

    pub(super) fn is_in_last_stage(&self) -> bool {
        self.stage + 1 >= self.plan.stages.len()
    }

    /// Whether the device belongs to the current stage or to an earlier stage. The target is not tested.
    pub(super) fn stage_includes(&self, device: &str) -> bool {
        let open = self.plan.stages.get(self.stage).map_or(0, |stage| stage.percent.basis_points());
        rank(&self.name, device) < open
    }

    /// The rollout with another status, which ends the preparation of a retry.
    pub(super) fn with_status(&self, status: Status) -> Rollout {
        Rollout { status, revision: self.revision + 1, is_retrying: false, ..self.clone() }
    }

    /// The rollout at the start of its next stage.
    pub(super) fn in_next_stage(&self) -> Rollout {
        let (stage, revision) = (self.stage + 1, self.revision + 1);
        Rollout { stage, revision, is_stage_offered: false, waited_ms: 0, ..self.clone() }
    }
}

/// A device's place in a rollout, in hundredths of a percent. This function must never change.
pub(super) fn rank(rollout: &str, device: &str) -> u64 {
    let hash = digest(&SHA256, format!("{rollout}/{device}").as_bytes());
    let first = hash.as_ref().iter().take(8).fold(0, |number, byte| (number << 8) | u64::from(*byte));
    first % Percent::ALL_BASIS_POINTS
}

/// The [`Rollout::id`] of the rollout that has made an offer.
pub(super) fn first_id(offer_id: u32) -> u32 {
    offer_id % RETRY_ID_STEP
}

/// The ID of a new rollout. It follows the clock, so that it isn't used again after a restore, and fits into the 31 bits
/// that hawkBit clients have.
pub(super) fn next_id(last: Option<u32>, now_ms: u64) -> u32 {
    let minutes = (now_ms / 60_000).saturating_sub(ID_EPOCH_MINUTES).min(ID_MINUTES_MAX) as u32;
    let id = (FIRST_ID + minutes).max(last.map_or(0, |last| last + 1));
    // Zephyr's client before 2025 can't cancel an ID that has only zeros after its first digit.
    if id.is_multiple_of(10_u32.pow(id.ilog10())) { id + 1 } else { id }
}

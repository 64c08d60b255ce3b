//! The operations of fleet management, and their limits. They need feature level 3, unless they name a later level.
//!
//! Apply checks the limits again, so changing a limit needs a new feature level.
//!
//! Not here: conditions. Apply never evaluates a query, so a change of the query language can't make replicas differ.

use bytes::Bytes;
use prost::Message;

use super::{BulkItem, Op, PutDevice};
use crate::error::{DeviceError, at_most};
use crate::level_limits::DeviceLimits;
use crate::rows::{DeviceKey, InstalledUpdate, JobResultRow};

/// Bytes of a method's answer in a job result.
pub const JOB_PAYLOAD_MAX: usize = 4096;
/// Assignments of one twin.
pub const ASSIGNMENTS_MAX: usize = 2048;
/// Declared indexes.
pub const INDEXES_MAX: usize = 16;
/// Twins that one [`Reindex`] reads.
pub const REINDEX_MAX: u32 = 128;
/// Bytes of a declared path.
const PATH_BYTES_MAX: usize = 1024;
/// Bytes of an encoded [`InstalledUpdate`].
const INSTALLED_BYTES_MAX: usize = 1024;
/// Bytes of the hash of an imported token.
pub(super) const TOKEN_HASH_BYTES_MAX: usize = 64;

/// Several changes that are applied only if the first change, the guard, is accepted.
///
/// If the guard is refused, its refusal is the whole reply. Otherwise each change has its own reply, and a refused change
/// doesn't stop the later changes.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct GuardedBulk {
    /// The guard, followed by the changes.
    #[prost(message, repeated, tag = "1")]
    pub ops: Vec<BulkItem>,
    /// If not 0, each change of an identity or twin also writes the identity's result for this job. A failed result is kept.
    /// The replies then contain no rows.
    #[prost(uint64, tag = "2")]
    pub job: u64,
    /// The whole bulk is refused unless the partition has room for this many more documents. From feature level 4 on.
    #[prost(uint32, tag = "3")]
    pub new_documents: u32,
}

impl GuardedBulk {
    /// Changes that depend on `guard`.
    pub fn new(guard: Op, changes: impl IntoIterator<Item = Op>) -> GuardedBulk {
        let ops = std::iter::once(guard).chain(changes).map(|op| BulkItem { op: Some(op) });
        GuardedBulk { ops: ops.collect(), ..GuardedBulk::default() }
    }

    /// Records the outcomes as results of this job.
    #[must_use]
    pub fn for_job(self, job: u64) -> GuardedBulk {
        GuardedBulk { job, ..self }
    }
}

/// Sets a job's result for one identity, which doesn't need to exist.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct NoteResult {
    /// The job's number.
    #[prost(uint64, tag = "1")]
    pub job: u64,
    /// The identity.
    #[prost(message, required, tag = "2")]
    pub key: DeviceKey,
    /// The state that the result must have now, where 0 means no result. `None` accepts any state.
    #[prost(uint32, optional, tag = "3")]
    pub expected: Option<u32>,
    /// The new result.
    #[prost(message, required, tag = "4")]
    pub result: JobResultRow,
}

impl NoteResult {
    /// Sets a result that has only a state.
    pub fn new(job: u64, key: DeviceKey, expected: Option<u32>, state: u32) -> NoteResult {
        NoteResult { job, key, expected, result: JobResultRow { state, ..JobResultRow::default() } }
    }

    pub(crate) fn check(&self, limits: &DeviceLimits) -> Result<(), DeviceError> {
        if self.job == 0 || self.key.device.is_empty() || !(1..=255).contains(&self.result.state) {
            return Err(DeviceError::invalid(
                "a job result needs a job, a device id and a state from 1 to 255",
            ));
        }
        at_most("bytes of an id", self.key.device.len().max(self.key.module.len()), limits.text_bytes_max)?;
        at_most("bytes of a generation", self.result.generation.len(), limits.text_bytes_max)?;
        at_most("bytes of an error text", self.result.error_text.len(), limits.text_bytes_max)?;
        at_most("bytes of a method's answer", self.result.payload.len(), JOB_PAYLOAD_MAX)
    }
}

/// Deletes a job's results and counts, or the verdicts of a rollout's deleted devices.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct DropJob {
    /// The job's number.
    #[prost(uint64, tag = "1")]
    pub job: u64,
}

/// Changes a twin's desired properties and assignments together. The reply's `number` is the twin's version.
///
/// A change of assignments alone raises no version and emits no event. A new installed update only emits an event.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Configure {
    /// The identity.
    #[prost(message, required, tag = "1")]
    pub key: DeviceKey,
    /// The version that the twin must have; 0 for any.
    #[prost(uint64, tag = "2")]
    pub if_version: u64,
    /// The version that the reported properties must have; 0 for any.
    #[prost(uint64, tag = "3")]
    pub if_reported_version: u64,
    /// A patch of the desired properties, as JSON text; empty for none.
    #[prost(bytes = "bytes", tag = "4")]
    pub desired: Bytes,
    /// The assignments to set or remove. The twin's other assignments are kept.
    #[prost(message, repeated, tag = "5")]
    pub assignments: Vec<AssignmentChange>,
    /// Replaces the twin's installed update. From feature level 4 on.
    #[prost(message, optional, boxed, tag = "6")]
    pub installed: Option<Box<InstalledUpdate>>,
    /// The generation that the identity must have; empty for any. From feature level 5 on.
    #[prost(string, tag = "7")]
    pub if_generation: String,
    /// Removes the twin's installed update. From feature level 5 on.
    #[prost(bool, tag = "8")]
    pub removes_installed: bool,
}

impl Configure {
    pub(crate) fn has_level_5_fields(&self) -> bool {
        let counts_fallbacks = self.assignments.iter().any(|change| change.fallbacks.is_some());
        !self.if_generation.is_empty() || self.removes_installed || counts_fallbacks
    }

    pub(crate) fn check(&self, limits: &DeviceLimits) -> Result<(), DeviceError> {
        at_most("changes of assignments", self.assignments.len(), 2 * ASSIGNMENTS_MAX)?;
        let installed_bytes = self.installed.as_deref().map_or(0, Message::encoded_len);
        at_most("bytes of an installed update", installed_bytes, INSTALLED_BYTES_MAX)?;
        self.assignments.iter().try_for_each(|change| {
            if change.state > 255 {
                return Err(DeviceError::invalid("the state of an assignment is at most 255"));
            }
            at_most("bytes of an assignment's name", change.name.len(), limits.text_bytes_max)
        })
    }
}

/// Sets or removes one assignment of a twin.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct AssignmentChange {
    /// The number of the configuration or rollout.
    #[prost(uint64, tag = "1")]
    pub number: u64,
    /// The state that the assignment must have now, where 0 means no assignment. `None` accepts any state.
    #[prost(uint32, optional, tag = "2")]
    pub expected: Option<u32>,
    /// The new state; 0 removes the assignment.
    #[prost(uint32, tag = "3")]
    pub state: u32,
    /// The configuration's id. If it is empty, the stored name is kept.
    #[prost(string, tag = "4")]
    pub name: String,
    /// The new number of fallbacks; `None` keeps the stored number. From feature level 5 on.
    #[prost(uint32, optional, tag = "5")]
    pub fallbacks: Option<u32>,
}

impl AssignmentChange {
    /// Creates the assignment, or changes its state.
    pub fn set(number: u64, state: u32) -> AssignmentChange {
        AssignmentChange { number, state, ..AssignmentChange::default() }
    }

    /// Removes the assignment if it exists.
    pub fn remove(number: u64) -> AssignmentChange {
        AssignmentChange::set(number, 0)
    }

    /// Requires the assignment to have this state now; 0 requires that there is no assignment.
    #[must_use]
    pub fn expecting(self, state: u32) -> AssignmentChange {
        AssignmentChange { expected: Some(state), ..self }
    }

    /// Also sets the assignment's name.
    #[must_use]
    pub fn named(self, name: impl Into<String>) -> AssignmentChange {
        AssignmentChange { name: name.into(), ..self }
    }
}

/// Changes the reported properties of an identity without a session. The reply's `number` is their new version.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Report {
    /// The identity.
    #[prost(message, required, tag = "1")]
    pub key: DeviceKey,
    /// The `auth_version` that the device's credential was checked against; `None` if a service writes.
    #[prost(uint64, optional, tag = "2")]
    pub auth_version: Option<u64>,
    /// JSON text of an object.
    #[prost(bytes = "bytes", tag = "3")]
    pub patch: Bytes,
}

/// Sets or removes the imported hawkBit token of an existing identity. From feature level 4 on.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SetUpdateToken {
    /// The identity.
    #[prost(message, required, tag = "1")]
    pub key: DeviceKey,
    /// The token's hash, which apply doesn't interpret; empty to remove the token.
    #[prost(bytes = "bytes", tag = "2")]
    pub hash: Bytes,
}

/// Writes an identity like [`PutDevice`], and its twin too. The reply is that of [`PutDevice`].
///
/// A new identity gets the twin as it is given. For an existing identity, each given part replaces the stored part if they differ,
/// and the versions continue from the stored versions.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ImportDevice {
    /// The identity, its tags and its desired properties.
    #[prost(message, required, tag = "1")]
    pub put: PutDevice,
    /// The reported properties as the JSON text of an object; empty if they aren't given.
    #[prost(bytes = "bytes", tag = "2")]
    pub reported: Bytes,
    /// The `$version` of the given desired properties. Devices remember it, so it must survive a move between hubs. 0 means 1.
    #[prost(uint64, tag = "3")]
    pub desired_version: u64,
    /// The same for the reported properties.
    #[prost(uint64, tag = "4")]
    pub reported_version: u64,
    /// The model ID; empty if it isn't given.
    #[prost(string, tag = "5")]
    pub model_id: String,
    /// Whether an existing identity keeps its status, and its status reason unless one is given.
    #[prost(bool, tag = "6")]
    pub keeps_status: bool,
    /// Whether an existing identity keeps its authentication type and its credentials.
    #[prost(bool, tag = "7")]
    pub keeps_auth: bool,
}

impl ImportDevice {
    /// The new fields of an identity that has the fields `stored`. An empty symmetric key keeps the stored key.
    pub fn spec_after(&self, stored: &crate::rows::DeviceSpec) -> crate::rows::DeviceSpec {
        self.update().spec_after(stored)
    }

    /// The change of an identity that exists.
    pub(crate) fn update(&self) -> PutDevice {
        PutDevice { keeps_status: self.keeps_status, keeps_auth: self.keeps_auth, ..self.put.clone() }
    }
}

/// The path of a desired or reported property.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct IndexPath {
    /// For example `properties`, `reported`, `firmware`.
    #[prost(string, repeated, tag = "1")]
    pub segments: Vec<String>,
}

impl IndexPath {
    /// Checks that an index can be declared for the path.
    ///
    /// # Errors
    /// The path is too long, or doesn't name a desired or reported property.
    pub fn check(&self) -> Result<(), DeviceError> {
        let text = self.segments.join(".");
        if text.len() > PATH_BYTES_MAX {
            return Err(DeviceError::invalid(format!("an index path has at most {PATH_BYTES_MAX} bytes")));
        }
        let reason = match (self.below("desired"), self.below("reported")) {
            (Some(names), _) | (_, Some(names)) => {
                // A restore changes `$version` without updating indexes.
                if names.iter().all(|name| !name.is_empty() && !name.starts_with('$')) {
                    return Ok(());
                }
                "a property name must not be empty or start with $"
            }
            (None, None) => "the path must start with properties.desired. or properties.reported.",
        };
        Err(DeviceError::invalid(format!("cannot index {text}: {reason}")))
    }

    /// The property names after `properties.<section>`, if the path leads into that section.
    pub(crate) fn below(&self, section: &str) -> Option<&[String]> {
        match self.segments.as_slice() {
            [root, found, names @ ..] if root == "properties" && found == section && !names.is_empty() => {
                Some(names)
            }
            _ => None,
        }
    }
}

/// Sets the declared indexes. A new index is incomplete until [`Reindex`] has read all twins. An index that isn't listed is
/// deleted with its rows.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SetIndexes {
    /// The paths of all declared indexes.
    #[prost(message, repeated, tag = "1")]
    pub paths: Vec<IndexPath>,
}

impl SetIndexes {
    pub(crate) fn check(&self) -> Result<(), DeviceError> {
        at_most("indexes", self.paths.len(), INDEXES_MAX)?;
        self.paths.iter().try_for_each(IndexPath::check)
    }
}

/// Adds the next twins to the incomplete indexes, and marks the indexes complete after the last twin.
///
/// The position is stored in the partition, so any leader can propose this at any time. The reply's `number` is 1 while an
/// index is incomplete, and otherwise 0.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Reindex {
    /// How many twins to read; 0 or a larger number means [`REINDEX_MAX`].
    #[prost(uint32, tag = "1")]
    pub twins: u32,
}

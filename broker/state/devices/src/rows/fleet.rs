//! The stored forms of assignments, job results and counts, and their keys. They exist from feature level 3 on.
//!
//! ```text
//! KeyKind::JobResult   job u64 | row key                     → JobResultRow
//! KeyKind::Count       counted u8 | number u64 | state u8    → CountRow
//! ```

use bytes::Bytes;
use fleetline_twins::Section;
use prost::Message;

use super::{DeviceKey, DeviceRow, TwinRow};

/// The states of an [`Assignment`]. Apply accepts any state from 1 to 255. Only the deletion of a device interprets it.
pub mod assignment_state {
    /// The twin matches the configuration's target condition.
    pub const TARGETED: u32 = 1;
    /// The configuration's content is in the twin.
    pub const APPLIED: u32 = 2;
    /// The configuration's content would exceed the twin's limits.
    pub const REFUSED: u32 = 3;
    /// The device was offered the rollout's update.
    pub const OFFERED: u32 = 4;
    /// The device has started to install the update.
    pub const STARTED: u32 = 5;
    /// The device has reported that the update is installed.
    pub const DONE: u32 = 6;
    /// The device was healthy after the update.
    pub const SUCCEEDED: u32 = 7;
    /// The update has failed.
    pub const FAILED: u32 = 8;
    /// The device has started, and has not finished in time.
    pub const SILENT: u32 = 9;
    /// The device has installed the update, and was not healthy afterwards.
    pub const UNHEALTHY: u32 = 10;
}

/// The states of a [`JobResultRow`]. Apply accepts any state from 1 to 255.
pub mod job_state {
    /// The job waits for the device to connect.
    pub const WAITING: u32 = 1;
    /// The device's method is being called.
    pub const CALLING: u32 = 2;
    /// The job has succeeded for the device.
    pub const COMPLETED: u32 = 3;
    /// The job has failed for the device.
    pub const FAILED: u32 = 4;
    /// The job was cancelled before it reached the device.
    pub const CANCELLED: u32 = 5;
}

/// A configuration or rollout that targets a twin.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Assignment {
    /// The number of the configuration or rollout.
    #[prost(uint64, tag = "1")]
    pub number: u64,
    /// See [`assignment_state`].
    #[prost(uint32, tag = "2")]
    pub state: u32,
    /// When the state last changed.
    #[prost(uint64, tag = "3")]
    pub since_ms: u64,
    /// The configuration's id; empty for a rollout.
    #[prost(string, tag = "4")]
    pub name: String,
    /// How often the device has lost the rollout's update. Written from feature level 5 on.
    #[prost(uint32, tag = "5")]
    pub fallbacks: u32,
}

/// An update that a device has reported as installed.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct InstalledUpdate {
    /// The update's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Its version.
    #[prost(string, tag = "2")]
    pub version: String,
    /// The hash of its file, in hex.
    #[prost(string, tag = "3")]
    pub sha256: String,
    /// The ID of the offer that the device has reported on.
    #[prost(uint32, tag = "4")]
    pub offer_id: u32,
}

impl TwinRow {
    /// The assignment of the configuration or rollout with this number.
    pub fn assignment(&self, number: u64) -> Option<&Assignment> {
        self.assignments.iter().find(|assignment| assignment.number == number)
    }

    /// The version of the reported properties; 0 if they can't be read.
    pub fn reported_version(&self) -> u64 {
        Section::decode(&self.reported).map_or(0, |section| section.version)
    }
}

/// The outcome of a job for one device or module. It remains when the identity is deleted.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct JobResultRow {
    /// See [`job_state`].
    #[prost(uint32, tag = "1")]
    pub state: u32,
    /// The number of a `fleetline_iothub::errors::ErrorCode`, or 0.
    #[prost(uint32, tag = "2")]
    pub error_code: u32,
    /// The proposer's description of the error. Apply never stores its own error texts, because their wording can differ
    /// between releases.
    #[prost(string, tag = "3")]
    pub error_text: String,
    /// When the result was first written. Set by apply.
    #[prost(uint64, tag = "4")]
    pub created_ms: u64,
    /// When the result was last written. Set by apply.
    #[prost(uint64, tag = "5")]
    pub changed_ms: u64,
    /// The status with which the device answered a method.
    #[prost(int32, optional, tag = "6")]
    pub status: Option<i32>,
    /// The payload of that answer.
    #[prost(bytes = "bytes", tag = "7")]
    pub payload: Bytes,
    /// The generation of the identity that a method job has selected. A later change of the result keeps it. Written from
    /// feature level 5 on.
    #[prost(string, tag = "8")]
    pub generation: String,
}

impl JobResultRow {
    /// Whether the result belongs to this identity, and not to a deleted one of the same name. Without a generation, the times
    /// of their creation decide.
    pub fn belongs_to(&self, identity: &DeviceRow) -> bool {
        if self.generation.is_empty() {
            identity.created_ms <= self.created_ms
        } else {
            identity.generation == self.generation
        }
    }
}

/// The subject of a count row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum Counted {
    /// The results of a job.
    Job = 0,
    /// The assignments of a configuration or rollout.
    Assignment = 1,
    /// The verdicts of a rollout's deleted devices, from feature level 5 on. A query returns them together with the counts of
    /// the rollout's assignments, so that it sees each device once.
    Rollout = 2,
}

/// The number of results or assignments in one state. There is no row for zero.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct CountRow {
    /// Devices and modules.
    #[prost(uint64, tag = "1")]
    pub devices: u64,
}

pub(crate) fn result_key(job: u64, key: &DeviceKey) -> Vec<u8> {
    [&job.to_be_bytes()[..], &key.row_key()].concat()
}

pub(crate) fn count_prefix(of: Counted, number: u64) -> Vec<u8> {
    [&[of as u8][..], &number.to_be_bytes()].concat()
}

pub(crate) fn count_key(of: Counted, number: u64, state: u32) -> Vec<u8> {
    let mut key = count_prefix(of, number);
    key.push(state as u8);
    key
}

//! What a run observes. A history file has a [`Header`], and then one [`Entry`] on each line.
//!
//! These types are a stored format. Raise [`VERSION`] when their meaning changes.

use std::fmt::Display;
use std::ops::Range;

use fleetline_checker::Outcome;
use serde::{Deserialize, Serialize};

pub const FORMAT: &str = "fleetline-verify";
pub const VERSION: u32 = 1;

/// The partitions of a run's stream. Each has one producer.
pub const PARTITIONS: u8 = 4;
/// The devices that send telemetry.
pub const DEVICES: u8 = 4;
/// The devices whose twins are read and changed.
pub const TWINS: u8 = 2;
/// The most records in one event, which keeps its line within the limit of the file.
pub const RECORDS_MAX: usize = 128;
/// The most characters of a text in an event, for the same reason.
const TEXT_MAX: usize = 400;

/// The first line of a history.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Header {
    pub history: String,
    pub version: u32,
    /// The name of the run and of its stream.
    pub run: String,
    pub hub: String,
    /// The start of the workload, in UTC.
    pub started: String,
    /// Whether the run has devices and twins.
    pub devices: bool,
}

/// An event with its time, in nanoseconds since the start. The times of a history strictly increase.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Entry {
    pub at: u64,
    pub event: Event,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum Event {
    /// Something has happened in a partition of the run's stream.
    Stream(u8, StreamEvent),
    /// Something has happened to a device's telemetry.
    Device(u8, DeviceEvent),
    /// Something has happened to a twin.
    Twin(u8, TwinEvent),
    /// A request has failed. That is no violation.
    Error(Workload, String),
    /// The hub was restored from a backup, or recovered from a lost majority.
    Restored,
    /// A stream or device of the run no longer exists. The text says which.
    Vanished(String),
    /// The run can't go on. The text explains it.
    Abandoned(String),
    /// The senders stop, and the final reads begin.
    Stopping,
    /// Time has passed, which makes an outage without events measurable.
    Tick,
}

/// Records are given by their sequence numbers. `None` is a body that the partition's producer can't have sent.
/// Offsets count from the partition's first offset, and leave out the gaps of recoveries.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum StreamEvent {
    /// The producer sends its next records.
    Sending {
        count: u8,
    },
    /// The outcome of the oldest records that had none. They were sent at `invoke`.
    Sent {
        count: u8,
        invoke: u64,
        result: SendResult,
    },
    Read {
        offset: u64,
        records: Vec<Option<u64>>,
    },
    Reread {
        offset: u64,
        records: Vec<Option<u64>>,
    },
    /// A reader was told that the records before `start` are gone.
    Gone {
        start: u64,
    },
    /// A recovery has moved the records from `offset` on, so readers that had passed it get them again.
    Recovered {
        offset: u64,
    },
    /// The end of the partition after the last send, from a linearizable read.
    End {
        offset: u64,
    },
    Assigned {
        member: u32,
        next: Option<u64>,
    },
    Unassigned {
        member: u32,
    },
    /// A member was told that these offsets are gone.
    Gap {
        member: u32,
        offsets: Range<u64>,
    },
    Delivered {
        member: u32,
        offset: u64,
        records: Vec<Option<u64>>,
    },
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SendResult {
    /// The offset of the first record.
    Stored(u64),
    Failed,
    Unknown,
}

/// A device numbers its messages from 0, and never sends a message twice.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum DeviceEvent {
    /// The device publishes its next messages. Its connections have increasing numbers.
    Publishing { connection: u32, count: u8 },
    /// The first `acknowledged` of those messages were acknowledged. The outcome of the others is unknown.
    Published { acknowledged: u8 },
    /// A message was found at this offset of the device stream.
    Read { message: u64, offset: u64 },
    /// A recovery has moved the records of the device stream from `offset` on, which were read already.
    Recovered { offset: u64 },
    /// The device stream was read up to its end after the last message.
    End,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum TwinEvent {
    /// The state before the first request.
    Initial(TwinState),
    /// A request begins.
    Request,
    /// The request that began at `invoke` has ended. `state` is the twin in a successful response.
    Response { invoke: u64, request: TwinRequest, outcome: Outcome, state: Option<TwinState> },
    /// The request that began at `invoke` was refused, because the twin didn't have this version.
    Mismatch { invoke: u64, version: u64 },
}

/// Each value is written only once.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum TwinRequest {
    Get,
    Write { value: u64 },
    Swap { value: u64, version: u64 },
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TwinState {
    pub version: u64,
    /// The run's tag, or 0 if it is missing.
    pub value: u64,
    /// A hash of the parts that the run doesn't write.
    pub rest: u64,
}

/// A part of the workload, with its own check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Workload {
    Stream,
    Group,
    Devices,
    Twins,
}

impl Workload {
    pub fn name(self) -> &'static str {
        match self {
            Workload::Stream => "stream",
            Workload::Group => "group",
            Workload::Devices => "devices",
            Workload::Twins => "twins",
        }
    }

    /// How many independent partitions, devices or twins it has.
    pub fn lanes(self) -> u8 {
        match self {
            Workload::Stream | Workload::Group => PARTITIONS,
            Workload::Devices => DEVICES,
            Workload::Twins => TWINS,
        }
    }

    /// The word for one of its lanes.
    pub fn lane_noun(self) -> &'static str {
        match self {
            Workload::Stream | Workload::Group => "partition",
            Workload::Devices => "device",
            Workload::Twins => "twin",
        }
    }

    /// What it counts.
    pub fn unit(self) -> &'static str {
        match self {
            Workload::Stream => "records acknowledged",
            Workload::Group => "records delivered",
            Workload::Devices => "MQTT messages acknowledged",
            Workload::Twins => "twin requests answered",
        }
    }
}

impl StreamEvent {
    /// The offsets in the event.
    pub fn offsets_mut(&mut self) -> Vec<&mut u64> {
        match self {
            StreamEvent::Sent { result: SendResult::Stored(offset), .. }
            | StreamEvent::Read { offset, .. }
            | StreamEvent::Reread { offset, .. }
            | StreamEvent::Gone { start: offset }
            | StreamEvent::Recovered { offset }
            | StreamEvent::End { offset }
            | StreamEvent::Assigned { next: Some(offset), .. }
            | StreamEvent::Delivered { offset, .. } => vec![offset],
            StreamEvent::Gap { offsets, .. } => vec![&mut offsets.start, &mut offsets.end],
            StreamEvent::Sending { .. }
            | StreamEvent::Sent { .. }
            | StreamEvent::Assigned { .. }
            | StreamEvent::Unassigned { .. } => Vec::new(),
        }
    }
}

impl Header {
    pub fn workloads(&self) -> &'static [Workload] {
        let all = &[Workload::Stream, Workload::Group, Workload::Devices, Workload::Twins];
        if self.devices { all } else { &all[..2] }
    }
}

impl Event {
    pub fn error(workload: Workload, error: impl Display) -> Event {
        Event::Error(workload, error.to_string().chars().take(TEXT_MAX).collect())
    }
}

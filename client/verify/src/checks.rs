//! Passes each event to the check of its workload and to the timeline. A run and a saved history take the same path.

mod stream;
mod telemetry;
#[cfg(test)]
pub mod tests;
mod twin;

use crate::event::{DEVICES, DeviceEvent, Entry, Event, Header, PARTITIONS, StreamEvent, TWINS, Workload};
use crate::timeline::Timeline;
pub use stream::{PartitionCheck, WINDOW};
use telemetry::TelemetryCheck;
use twin::TwinCheck;

/// The result of one check if the history ends now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Status {
    Valid,
    /// Everything was read to its end, but no change had succeeded.
    Vacuous(String),
    /// Something remains unchecked.
    Unknown(String),
    /// A guarantee is broken.
    Invalid(String),
}

pub struct Checks {
    pub header: Header,
    pub timeline: Timeline,
    pub partitions: Vec<PartitionCheck>,
    devices: Vec<TelemetryCheck>,
    twins: Vec<TwinCheck>,
    /// See [`Event::Restored`].
    pub is_restored: bool,
    /// See [`Event::Vanished`].
    pub vanished: Option<String>,
    /// See [`Event::Abandoned`].
    pub abandoned: Option<String>,
    /// The time of [`Event::Stopping`].
    stopped_at: Option<u64>,
    last_at: u64,
}

impl Checks {
    pub fn new(header: Header) -> Checks {
        let count = |count| if header.devices { count } else { 0 };
        Checks {
            timeline: Timeline::new(header.workloads()),
            partitions: (0..PARTITIONS).map(PartitionCheck::new).collect(),
            devices: (0..count(DEVICES)).map(TelemetryCheck::new).collect(),
            twins: (0..count(TWINS)).map(TwinCheck::new).collect(),
            header,
            is_restored: false,
            vanished: None,
            abandoned: None,
            stopped_at: None,
            last_at: 0,
        }
    }

    /// Takes the next event. Returns `false`, and changes nothing, if the event is impossible or is a send that must wait.
    pub fn apply(&mut self, Entry { at, event }: &Entry) -> bool {
        let at = *at;
        if at <= self.last_at || (self.is_stopping() && starts_change(event)) {
            return false;
        }
        let timeline = &mut self.timeline;
        let is_taken = match event {
            Event::Stream(index, event) => self
                .partitions
                .get_mut(usize::from(*index))
                .is_some_and(|check| check.apply(at, event, timeline)),
            Event::Device(index, event) => self
                .devices
                .get_mut(usize::from(*index))
                .is_some_and(|check| check.apply(at, event, timeline)),
            Event::Twin(index, event) => {
                self.twins.get_mut(usize::from(*index)).is_some_and(|check| check.apply(at, event, timeline))
            }
            Event::Error(workload, text) => {
                timeline.error(at, *workload, text);
                true
            }
            Event::Tick => true,
            Event::Restored => {
                self.is_restored = true;
                true
            }
            Event::Vanished(reason) => {
                self.vanished.get_or_insert_with(|| reason.clone());
                true
            }
            Event::Abandoned(reason) => {
                self.abandoned.get_or_insert_with(|| reason.clone());
                true
            }
            Event::Stopping => {
                timeline.stop(at);
                self.stopped_at.get_or_insert(at);
                true
            }
        };
        if is_taken {
            self.last_at = at;
            self.timeline.advance(at);
        }
        is_taken
    }

    /// The worst status among the partitions, devices or twins of a workload.
    pub fn status(&self, workload: Workload) -> Status {
        let statuses: Vec<Status> = match workload {
            Workload::Stream => self.partitions.iter().map(PartitionCheck::stream_status).collect(),
            Workload::Group => self.partitions.iter().map(PartitionCheck::group_status).collect(),
            Workload::Devices => self.devices.iter().map(TelemetryCheck::status).collect(),
            Workload::Twins => self.twins.iter().map(|twin| twin.status(self.stopped_at)).collect(),
        };
        let rank = |status: &Status| match status {
            Status::Invalid(_) => 0,
            Status::Unknown(_) => 1,
            Status::Vacuous(_) => 2,
            Status::Valid => 3,
        };
        statuses.into_iter().min_by_key(rank).unwrap_or(Status::Valid)
    }

    pub fn is_stopping(&self) -> bool {
        self.stopped_at.is_some()
    }

    /// Whether going on can't change the verdict.
    pub fn is_decided(&self) -> bool {
        let statuses: Vec<Status> =
            self.header.workloads().iter().map(|workload| self.status(*workload)).collect();
        self.is_restored
            || self.vanished.is_some()
            || self.abandoned.is_some()
            || statuses.iter().any(|status| matches!(status, Status::Invalid(_)))
            || statuses.iter().all(|status| matches!(status, Status::Valid | Status::Vacuous(_)))
    }

    /// Whether something other than the run has changed one of its twins.
    pub fn has_shared_twins(&self) -> bool {
        self.twins.iter().any(TwinCheck::is_shared)
    }
}

fn starts_change(event: &Event) -> bool {
    matches!(
        event,
        Event::Stream(_, StreamEvent::Sending { .. }) | Event::Device(_, DeviceEvent::Publishing { .. })
    )
}

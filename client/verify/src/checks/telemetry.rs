//! One device's telemetry: its acknowledged messages must be in the device stream once and in order.
//!
//! [`check_stream`] checks one epoch at a time. An epoch ends with a message that was read and has its outcome, because no
//! earlier message may be stored after it. Only the device's own messages are numbered as offsets, so other records in its
//! partition don't matter.

use std::collections::VecDeque;

use fleetline_checker::{
    History, Kind, Outcome, Record, StreamRules, Verdict, Violation, ViolationKind, check_stream,
};

use super::Status;
use crate::event::{DeviceEvent, Workload};
use crate::timeline::Timeline;

/// The unchecked messages at which the device waits for its reader.
const PENDING_MAX: usize = 4096;
/// The reads that are remembered, so that they can be compared if a recovery repeats them.
const RECENT_MAX: usize = 16_384;
/// The reader's process. Those of the device are the numbers of its connections.
const READER: u32 = u32::MAX;

pub struct TelemetryCheck {
    index: u8,
    /// The sends of this epoch, with their message numbers as values.
    sends: VecDeque<Record>,
    /// How many of the last sends have no outcome yet.
    in_flight: usize,
    /// The reads of this epoch, with their real offsets.
    reads: Vec<Record>,
    /// The messages that were read last, each with its offset.
    recent: VecDeque<(u64, u64)>,
    /// The messages that a recovery has moved, and that have not been read again.
    moved: VecDeque<u64>,
    next_message: u64,
    has_acknowledged: bool,
    has_ended: bool,
    violation: Option<String>,
}

impl TelemetryCheck {
    pub fn new(index: u8) -> TelemetryCheck {
        TelemetryCheck {
            index,
            sends: VecDeque::new(),
            in_flight: 0,
            reads: Vec::new(),
            recent: VecDeque::new(),
            moved: VecDeque::new(),
            next_message: 0,
            has_acknowledged: false,
            has_ended: false,
            violation: None,
        }
    }

    /// See [`super::Checks::apply`].
    pub fn apply(&mut self, at: u64, event: &DeviceEvent, timeline: &mut Timeline) -> bool {
        let now = |kind, process| Record { invoke: at, complete: at, ..Record::new(kind, process, 0) };
        match *event {
            _ if self.has_ended => return false,
            DeviceEvent::Publishing { connection, count } => {
                if self.in_flight > 0 || self.sends.len() >= PENDING_MAX {
                    return false;
                }
                let send = Record { outcome: Outcome::Unknown, ..now(Kind::Send, connection) };
                let messages = self.next_message..self.next_message + u64::from(count);
                self.next_message = messages.end;
                self.sends.extend(messages.map(|value| Record { value, ..send }));
                self.in_flight = count.into();
            }
            DeviceEvent::Published { acknowledged } => {
                if usize::from(acknowledged) > self.in_flight {
                    return false;
                }
                let first = self.sends.len() - std::mem::take(&mut self.in_flight);
                for (number, send) in self.sends.range_mut(first..).enumerate() {
                    send.complete = at;
                    if number < acknowledged.into() {
                        send.outcome = Outcome::Ok;
                        self.has_acknowledged = true;
                        timeline.success(at, Workload::Devices, self.index, 1, Some(send.invoke));
                    }
                }
            }
            DeviceEvent::Read { message, offset } => {
                if self.is_first_read(message, offset) {
                    self.reads.push(Record {
                        value: message,
                        offset: Some(offset),
                        ..now(Kind::Read, READER)
                    });
                }
            }
            DeviceEvent::Recovered { offset: first } => {
                while let Some(&(message, _)) = self.recent.back().filter(|(_, offset)| *offset >= first) {
                    self.recent.pop_back();
                    self.moved.push_front(message);
                }
            }
            DeviceEvent::End if self.in_flight > 0 => return false,
            DeviceEvent::End => {
                self.has_ended = true;
                self.lose_moved();
                self.end_epoch(at, self.sends.len());
            }
        }
        if let Some(last) = self.reads.iter().map(|read| read.value).max() {
            let sends = self.sends.partition_point(|send| send.value <= last);
            if sends <= self.sends.len() - self.in_flight {
                self.end_epoch(at, sends);
            }
        }
        true
    }

    /// Remembers a read. Returns `false` if it repeats a message that a recovery has moved.
    fn is_first_read(&mut self, message: u64, offset: u64) -> bool {
        if self.recent.len() == RECENT_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back((message, offset));
        match self.moved.front() {
            Some(&next) if message == next => {
                self.moved.pop_front();
            }
            // It is too old to be remembered.
            Some(&next) if message < next => {}
            _ => {
                self.lose_moved();
                return true;
            }
        }
        false
    }

    /// The moved messages that are still missing won't come any more.
    fn lose_moved(&mut self) {
        if let Some((first, last)) = self.moved.front().zip(self.moved.back()) {
            self.violation.get_or_insert(format!("lost: a recovery has lost the messages {first} to {last}"));
        }
        self.moved.clear();
    }

    /// Checks all reads against the oldest `count` sends, and forgets both.
    fn end_epoch(&mut self, at: u64, count: usize) {
        let reads = std::mem::take(&mut self.reads);
        let mut records: Vec<Record> = self.sends.drain(..count).collect();
        let mut connections: Vec<u32> = records.iter().map(|send| send.process).collect();
        connections.dedup();
        records.extend(connections.into_iter().map(|connection| Record::new(Kind::Connect, connection, 0)));
        records.extend(reads.iter().zip(0..).map(|(read, offset)| Record { offset: Some(offset), ..*read }));
        let end = Some(reads.len() as u64);
        records.push(Record { invoke: at, complete: at, offset: end, ..Record::new(Kind::Final, READER, 0) });
        if let Verdict::Invalid(violation) =
            check_stream(&History::from_records(records), &StreamRules::default())
        {
            self.violation.get_or_insert_with(|| explain(&violation, &reads));
        }
    }

    pub fn status(&self) -> Status {
        let index = self.index;
        match &self.violation {
            Some(violation) => Status::Invalid(format!("device {index}: {violation}")),
            None if !self.has_ended => {
                Status::Unknown(format!("the telemetry of device {index} was not read to its end"))
            }
            None if self.has_acknowledged => Status::Valid,
            None => Status::Vacuous(format!("no message of device {index} was acknowledged")),
        }
    }
}

/// The checker's own message has the offsets of the epoch, which would mislead.
fn explain(violation: &Violation, reads: &[Record]) -> String {
    let message = violation.ops.last().map_or(0, |operation| operation.value);
    let offset = reads.iter().rfind(|read| read.value == message).and_then(|read| read.offset);
    match (violation.kind, offset) {
        (ViolationKind::Lost, _) => {
            format!("lost: message {message} was acknowledged, but is not in the device stream")
        }
        (kind, Some(offset)) => format!(
            "message {message} at offset {offset} of the device stream is repeated, out of order or was never sent ({})",
            kind.promise()
        ),
        (kind, None) => format!("message {message} is missing before a later message ({})", kind.promise()),
    }
}

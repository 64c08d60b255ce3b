//! One partition of the run's stream: durability and order by [`StreamingChecker`], and the completeness of the consumer
//! group by [`GroupChecker`].

use std::ops::Range;

use fleetline_checker::groups::{GroupChecker, GroupFailure, GroupStep};
use fleetline_checker::streaming::{Anomaly, SendOutcome, StreamingChecker};

use super::Status;
use crate::event::{SendResult, StreamEvent, Workload};
use crate::timeline::Timeline;

/// The newest records of a partition that retention must keep. No reader falls further behind the producer.
pub const WINDOW: u64 = 32_768;
/// The delivered records that the group's checker remembers.
const GROUP_WINDOW: u64 = 4096;
/// Second reads wait until this many records are due, which saves requests.
const REREAD_MIN: u64 = 1024;
/// No hub has offsets beyond this, so sums can't overflow.
const OFFSET_MAX: u64 = u64::MAX / 2;

pub struct PartitionCheck {
    index: u8,
    stream: StreamingChecker,
    group: GroupChecker,
    group_failure: Option<GroupFailure>,
    /// The sequence number of the first record without an outcome.
    settled: u64,
    /// The offset after all records that were acknowledged or read when the last outcome arrived.
    settled_end: u64,
    end: Option<u64>,
    /// The records that were acknowledged or read before the last recovery, from the first one that it has moved.
    moved: Range<u64>,
    /// The records that were sent before that recovery.
    sent_before_recovery: u64,
}

impl PartitionCheck {
    pub fn new(index: u8) -> PartitionCheck {
        let (stream, group) = (StreamingChecker::new(WINDOW), GroupChecker::new(GROUP_WINDOW));
        PartitionCheck {
            index,
            stream,
            group,
            group_failure: None,
            settled: 0,
            settled_end: 0,
            end: None,
            moved: 0..0,
            sent_before_recovery: 0,
        }
    }

    /// See [`super::Checks::apply`].
    pub fn apply(&mut self, at: u64, event: &StreamEvent, timeline: &mut Timeline) -> bool {
        let partition = u32::from(self.index);
        if !self.is_possible(event) {
            return false;
        }
        match *event {
            StreamEvent::Sending { count } => {
                let Some(ids) = self.stream.send(count.into()) else { return false };
                ids.for_each(|id| self.group_step(GroupStep::Sending { id, partition }));
            }
            StreamEvent::Sent { count, invoke, result } => {
                self.settle(count.into(), result);
                if let SendResult::Stored(_) = result {
                    timeline.success(at, Workload::Stream, self.index, count.into(), Some(invoke));
                }
            }
            StreamEvent::Read { offset, ref records } => self.read(offset, records),
            StreamEvent::Recovered { offset } => {
                self.moved = offset..self.stream.required().end;
                self.sent_before_recovery = self.sent();
            }
            StreamEvent::Reread { offset, ref records } => self.stream.reread(offset, records),
            StreamEvent::Gone { start } => self.stream.starts_at(start),
            StreamEvent::End { offset } => {
                // A record with an unknown outcome may have been stored and read since the end was requested.
                if offset < self.settled_end {
                    self.stream.ends_at(offset);
                }
                self.end = Some(offset);
                self.group_step(GroupStep::Awaited { ends: [(partition, offset)].into() });
            }
            StreamEvent::Assigned { member, next } => {
                self.group_step(GroupStep::Assigned { member, partition, next })
            }
            StreamEvent::Unassigned { member } => {
                self.group_step(GroupStep::Unassigned { member, partition })
            }
            StreamEvent::Gap { member, ref offsets } => {
                self.group_step(GroupStep::Gap { member, partition, offsets: offsets.clone() });
            }
            StreamEvent::Delivered { member, offset, ref records } => {
                if offset == self.moved.start && self.may_repeat(offset) {
                    self.group.rewind(member, partition, offset);
                }
                for (offset, id) in (offset..).zip(records) {
                    self.group_step(GroupStep::Delivered {
                        member,
                        partition,
                        offset,
                        id: id.unwrap_or(u64::MAX),
                    });
                }
                timeline.success(at, Workload::Group, self.index, records.len() as u64, None);
            }
        }
        true
    }

    /// The number of records that were sent. No offset is higher.
    pub fn sent(&self) -> u64 {
        self.stream.counts().sent
    }

    /// Whether a recovery may have moved the record at this offset after it was read.
    fn may_repeat(&self, offset: u64) -> bool {
        (self.moved.start..self.sent_before_recovery).contains(&offset)
    }

    fn read(&mut self, offset: u64, records: &[Option<u64>]) {
        let known =
            if self.may_repeat(offset) { self.stream.counts().read.saturating_sub(offset) } else { 0 };
        let (repeated, new) = records.split_at(known.min(records.len() as u64) as usize);
        self.stream.read_moved(offset, repeated);
        if known == 0 || !new.is_empty() {
            self.stream.read(offset + known, new);
        }
    }

    fn is_possible(&self, event: &StreamEvent) -> bool {
        let counts = self.stream.counts();
        match *event {
            StreamEvent::Sending { count } => {
                let undelivered = counts.acknowledged.saturating_sub(self.group.position(self.index.into()));
                self.end.is_none() && undelivered + u64::from(count) <= WINDOW / 2
            }
            StreamEvent::Sent { result: SendResult::Stored(offset), .. } if offset > OFFSET_MAX => false,
            StreamEvent::Sent { count, .. } => self.settled + u64::from(count) <= counts.sent,
            StreamEvent::End { offset } => offset <= OFFSET_MAX && self.settled == counts.sent,
            StreamEvent::Read { offset, .. }
            | StreamEvent::Reread { offset, .. }
            | StreamEvent::Gone { start: offset }
            | StreamEvent::Recovered { offset }
            | StreamEvent::Delivered { offset, .. } => offset <= OFFSET_MAX,
            StreamEvent::Assigned { .. } | StreamEvent::Unassigned { .. } | StreamEvent::Gap { .. } => true,
        }
    }

    fn settle(&mut self, count: u64, result: SendResult) {
        let first = self.settled;
        self.settled += count;
        for id in first..self.settled {
            match result {
                SendResult::Stored(offset) => {
                    self.group_step(GroupStep::Stored { id, offset: offset + id - first })
                }
                SendResult::Failed => self.group_step(GroupStep::Refused { id }),
                SendResult::Unknown => {}
            }
        }
        let outcome = match result {
            SendResult::Stored(offset) => SendOutcome::Acknowledged(offset),
            SendResult::Failed => SendOutcome::Failed,
            SendResult::Unknown => SendOutcome::Unknown,
        };
        self.stream.settle(count, outcome);
        self.settled_end = self.stream.required().end;
    }

    fn group_step(&mut self, step: GroupStep) {
        if self.group_failure.is_none() {
            self.group_failure = self.group.apply(&step).err();
        }
    }

    /// The offsets that are due for their second read.
    pub fn due_for_reread(&self) -> Range<u64> {
        let counts = self.stream.counts();
        let until = self.stream.reread_until();
        match self.end {
            Some(_) => counts.reread..counts.read,
            None if until >= counts.reread + REREAD_MIN => counts.reread..until,
            None => 0..0,
        }
    }

    pub fn stream_status(&self) -> Status {
        let (index, counts) = (self.index, self.stream.counts());
        let is_read = self.end.is_some_and(|end| self.stream.is_verified() && counts.reread >= end);
        match self.stream.anomaly() {
            // A recovery loses the end of a partition.
            Some(Anomaly::Lost(first) | Anomaly::Changed(first)) if self.moved.contains(&first) => {
                let last = self.moved.end - 1;
                Status::Invalid(format!(
                    "partition {index}: lost: a recovery has lost the records of offsets {first} to {last}"
                ))
            }
            Some(anomaly) => Status::Invalid(format!("partition {index}: {anomaly}")),
            None if !is_read => Status::Unknown(format!("partition {index} was not read to its end")),
            None if counts.acknowledged == 0 => {
                Status::Vacuous(format!("partition {index} has acknowledged no record"))
            }
            None => Status::Valid,
        }
    }

    pub fn group_status(&self) -> Status {
        match self.group_failure.clone().map_or_else(|| self.group.finish(), Err) {
            Err(failure) if failure.is_violation() => Status::Invalid(failure.to_string()),
            Err(failure) => Status::Unknown(failure.to_string()),
            Ok(_) if self.end.is_none() => {
                Status::Unknown(format!("the group has not read partition {} to its end", self.index))
            }
            Ok(account) if account.delivered == 0 => {
                Status::Vacuous(format!("partition {} had no record for the group", self.index))
            }
            Ok(_) => Status::Valid,
        }
    }
}

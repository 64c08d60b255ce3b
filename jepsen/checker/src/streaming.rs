//! Checks one partition while it is written, read and trimmed, in memory that doesn't grow with the history.
//!
//! `fleetline-jepsen endurance` feeds it. The partition has one producer, which numbers its records. A body is its
//! sequence number and a checksum, so consecutive records at consecutive offsets are remembered as one *run*.
//!
//! ```text
//!   offsets ──────────┬─────────┬───────────────────────────────┬────────────┬──►
//!    may be deleted   │         └ second read                   └ first read │
//!                     └────────── window: retention must keep these ─────────┘
//! ```
//!
//! Invariants:
//! 1. The window follows from what was sent. The retention that the cluster reports is checked, never trusted.
//! 2. No record leaves the window before its second read, because [`StreamingChecker::send`] holds the producer back.
//!    So retention never excuses a missing record, and a first read alone never verifies one.
//! 3. Only the window, the unmatched outcomes and the first violation are remembered.
//!
//! Not here: several producers and real-time order, which [`crate::check_stream`] checks on a complete history.

use std::collections::VecDeque;
use std::ops::Range;

use thiserror::Error;

/// The size of each record's body.
pub const BODY_BYTES: usize = 16;

/// The outcome of a batch, as reported to the producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SendOutcome {
    /// It is stored, starting at this offset.
    Acknowledged(u64),
    /// It is not stored and never will be.
    Failed,
    /// It may be stored once, before any later batch.
    Unknown,
}

/// A broken guarantee, with the offset at which it was found.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum Anomaly {
    /// P1: a record that was acknowledged or read is no longer at its offset.
    #[error("lost: the record of offset {0} is not there")]
    Lost(u64),
    /// P1: the partition starts inside the window.
    #[error("lost: offset {0} was deleted before retention was due")]
    DeletedEarly(u64),
    /// P2: a record was never sent, or its send failed.
    #[error("phantom: the record at offset {0} was never sent, or its send failed")]
    Phantom(u64),
    /// P2: a body is damaged, or belongs to another partition.
    #[error("corrupt: the body at offset {0} is not what was sent")]
    Corrupt(u64),
    /// P3: two reads of an offset differ.
    #[error("changed: offset {0} held another record when it was first read")]
    Changed(u64),
    /// P3 and P7: a reader did not get consecutive offsets.
    #[error("gap: a reader expected offset {0} and got another")]
    Gap(u64),
    /// P4: a record follows a later one. This includes a duplicate whose original has left the window.
    #[error("reordered: the record at offset {0} follows a record that was sent later")]
    Reordered(u64),
    /// P5: a record is stored twice.
    #[error("duplicate: the record at offset {0} is also stored at an earlier offset")]
    Duplicate(u64),
}

/// How far a partition has been written and checked, in records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Counts {
    /// Given to the producer.
    pub sent: u64,
    /// Acknowledged.
    pub acknowledged: u64,
    /// Definitely not stored.
    pub failed: u64,
    /// With an unknown outcome.
    pub unknown: u64,
    /// Read once. This is also the next offset of the first read.
    pub read: u64,
    /// Read at least twice. This is also the next offset of the second read.
    pub reread: u64,
    /// Deleted by retention.
    pub deleted: u64,
}

/// Consecutive records that were read at consecutive offsets.
#[derive(Debug)]
struct Run {
    offset: u64,
    sequences: Range<u64>,
}

impl Run {
    fn end(&self) -> u64 {
        self.offset + (self.sequences.end - self.sequences.start)
    }
}

/// The checker of one partition, which must be empty at first. It stops at the first [`Anomaly`].
#[derive(Debug)]
pub struct StreamingChecker {
    window: u64,
    counts: Counts,
    /// The sequence number after that of the last record that was read.
    next_sequence: u64,
    /// The offset after the last acknowledged record.
    acknowledged_end: u64,
    /// Ordered by offset, and so by sequence number.
    runs: VecDeque<Run>,
    /// Outcomes that the first read has not reached, in the order of sending.
    outcomes: VecDeque<(Range<u64>, SendOutcome)>,
    anomaly: Option<Anomaly>,
}

impl StreamingChecker {
    /// A checker for a partition whose retention must keep the newest `window` records.
    pub fn new(window: u64) -> StreamingChecker {
        StreamingChecker {
            window,
            counts: Counts::default(),
            next_sequence: 0,
            acknowledged_end: 0,
            runs: VecDeque::new(),
            outcomes: VecDeque::new(),
            anomaly: None,
        }
    }

    /// Returns the sequence numbers of the next batch, whose bodies come from [`body`]. `count` must be at most an
    /// eighth of the window. `None` means that the producer must wait for the readers, or that there is an anomaly.
    pub fn send(&mut self, count: u64) -> Option<Range<u64>> {
        if self.anomaly.is_some() || self.end_max() + count > self.counts.reread + self.window {
            return None;
        }
        self.counts.sent += count;
        Some(self.counts.sent - count..self.counts.sent)
    }

    /// Takes the outcome of the oldest `count` records that have none yet. They may have been read already.
    pub fn settle(&mut self, count: u64, outcome: SendOutcome) {
        let first = self.settled();
        match outcome {
            SendOutcome::Acknowledged(offset) => {
                self.counts.acknowledged += count;
                self.acknowledged_end = self.acknowledged_end.max(offset.saturating_add(count));
            }
            SendOutcome::Failed => self.counts.failed += count,
            SendOutcome::Unknown => self.counts.unknown += count,
        }
        self.check(|checker| {
            checker.outcomes.push_back((first..first + count, outcome));
            checker.match_outcomes()
        });
    }

    /// Takes the next records of the first read, each as [`sequence_of`] its body.
    pub fn read(&mut self, offset: u64, records: &[Option<u64>]) {
        self.check(|checker| {
            if offset != checker.counts.read {
                return Err(Anomaly::Gap(checker.counts.read));
            }
            records.iter().try_for_each(|record| checker.append(*record))?;
            checker.match_outcomes()
        });
    }

    /// Takes records that the first read gets once more, because a recovery has moved them. They must be the same records.
    pub fn read_moved(&mut self, offset: u64, records: &[Option<u64>]) {
        self.check(|checker| {
            let is_replaced = |(offset, record): &(u64, &Option<u64>)| {
                checker.sequence_at(*offset).is_some_and(|sequence| **record != Some(sequence))
            };
            (offset..).zip(records).find(is_replaced).map_or(Ok(()), |(offset, _)| Err(Anomaly::Lost(offset)))
        });
    }

    /// The second read should have reached this offset, and go no further: these records leave the window soon.
    pub fn reread_until(&self) -> u64 {
        self.end_max().saturating_sub(self.window - self.window / 8).min(self.counts.read)
    }

    /// Compares records with their first read. `offset` must be in the window. Records that have had no first read
    /// are ignored.
    pub fn reread(&mut self, offset: u64, records: &[Option<u64>]) {
        self.check(|checker| {
            if offset > checker.counts.reread {
                return Err(Anomaly::Gap(checker.counts.reread));
            }
            for (offset, record) in (offset..checker.counts.read).zip(records) {
                let sequence = record.ok_or(Anomaly::Corrupt(offset))?;
                if checker.sequence_at(offset) != Some(sequence) {
                    return Err(Anomaly::Changed(offset));
                }
                checker.counts.reread = checker.counts.reread.max(offset + 1);
            }
            Ok(())
        });
    }

    /// Takes the oldest offset that a node says it has.
    pub fn starts_at(&mut self, start: u64) {
        self.check(|checker| {
            let required = checker.required().start;
            if start > required {
                return Err(Anomaly::DeletedEarly(required));
            }
            checker.counts.deleted = checker.counts.deleted.max(start);
            Ok(())
        });
    }

    /// Takes the final end of the partition, from a leader that is up to date.
    pub fn ends_at(&mut self, end: u64) {
        self.check(|checker| if end < checker.required().end { Err(Anomaly::Lost(end)) } else { Ok(()) });
    }

    /// The offsets that must be readable now.
    pub fn required(&self) -> Range<u64> {
        self.end_max().saturating_sub(self.window)..self.acknowledged_end.max(self.counts.read)
    }

    /// Whether there is no anomaly, every send has its outcome, and every stored record was read twice.
    pub fn is_verified(&self) -> bool {
        self.anomaly.is_none()
            && self.settled() == self.counts.sent
            && self.counts.reread == self.required().end
    }

    /// The first broken guarantee.
    pub fn anomaly(&self) -> Option<Anomaly> {
        self.anomaly
    }

    /// The progress so far.
    pub fn counts(&self) -> Counts {
        self.counts
    }

    /// The memory that the checker has allocated. It never shrinks, so this is also the peak.
    pub fn memory_bytes(&self) -> usize {
        size_of::<Self>()
            + self.runs.capacity() * size_of::<Run>()
            + self.outcomes.capacity() * size_of::<(Range<u64>, SendOutcome)>()
    }

    fn check(&mut self, step: impl FnOnce(&mut Self) -> Result<(), Anomaly>) {
        if self.anomaly.is_none() {
            self.anomaly = step(self).err();
        }
    }

    fn settled(&self) -> u64 {
        self.counts.acknowledged + self.counts.failed + self.counts.unknown
    }

    /// Where the partition ends if everything that was sent after the last record read is stored.
    fn end_max(&self) -> u64 {
        self.counts.read + (self.counts.sent - self.next_sequence)
    }

    fn sequence_at(&self, offset: u64) -> Option<u64> {
        let run = self.runs.get(self.runs.partition_point(|run| run.end() <= offset))?;
        Some(run.sequences.start + offset.checked_sub(run.offset)?)
    }

    fn offset_of(&self, sequence: u64) -> Option<u64> {
        let run = self.runs.get(self.runs.partition_point(|run| run.sequences.end <= sequence))?;
        Some(run.offset + sequence.checked_sub(run.sequences.start)?)
    }

    fn append(&mut self, record: Option<u64>) -> Result<(), Anomaly> {
        let offset = self.counts.read;
        let sequence = record.ok_or(Anomaly::Corrupt(offset))?;
        if sequence >= self.counts.sent {
            return Err(Anomaly::Phantom(offset));
        }
        if sequence < self.next_sequence {
            return Err(match self.offset_of(sequence) {
                Some(_) => Anomaly::Duplicate(offset),
                None => Anomaly::Reordered(offset),
            });
        }
        match self.runs.back_mut() {
            Some(run) if run.sequences.end == sequence => run.sequences.end += 1,
            _ => self.runs.push_back(Run { offset, sequences: sequence..sequence + 1 }),
        }
        self.next_sequence = sequence + 1;
        self.counts.read += 1;
        Ok(())
    }

    /// Compares the outcomes with the first read as far as it has come, and forgets what is no longer needed.
    fn match_outcomes(&mut self) -> Result<(), Anomaly> {
        while let Some((sequences, outcome)) = self.outcomes.front() {
            let passed = sequences.start..sequences.end.min(self.next_sequence);
            for sequence in passed {
                match (*outcome, self.offset_of(sequence)) {
                    (SendOutcome::Acknowledged(first), found) => {
                        let offset = first.saturating_add(sequence - sequences.start);
                        if found != Some(offset) {
                            return Err(Anomaly::Lost(offset));
                        }
                    }
                    (SendOutcome::Failed, Some(offset)) => return Err(Anomaly::Phantom(offset)),
                    _ => {}
                }
            }
            if sequences.end > self.next_sequence {
                break;
            }
            self.outcomes.pop_front();
        }
        // An acknowledged record that is still unread can't be at an offset that was read.
        for (sequences, outcome) in &self.outcomes {
            if let SendOutcome::Acknowledged(first) = outcome {
                let unread = first.saturating_add(self.next_sequence.saturating_sub(sequences.start));
                if unread < self.counts.read {
                    return Err(Anomaly::Lost(unread));
                }
            }
        }
        let matched = self.outcomes.front().map_or(self.settled(), |(sequences, _)| sequences.start);
        let expired = self.counts.read.saturating_sub(self.window);
        let unneeded = self.runs.partition_point(|run| run.end() <= expired && run.sequences.end <= matched);
        self.runs.drain(..unneeded);
        Ok(())
    }
}

/// The body of the record with this sequence number.
pub fn body(partition: u32, sequence: u64) -> [u8; BODY_BYTES] {
    // Multiplying by an odd number is a bijection, so no two records of a partition share a checksum.
    let checksum = (!sequence ^ (u64::from(partition) << 48)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    ((u128::from(checksum) << 64) | u128::from(sequence)).to_le_bytes()
}

/// The sequence number in a body. `None` if it is not a [`body`] of this partition.
pub fn sequence_of(partition: u32, bytes: &[u8]) -> Option<u64> {
    let sequence = u64::from_le_bytes(*bytes.first_chunk()?);
    (bytes == body(partition, sequence)).then_some(sequence)
}

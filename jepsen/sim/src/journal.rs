//! The history of one partition's stream workload, for `fleetline-checker`.
//!
//! Written by producers, readers and owners (`stream.rs`, `owners.rs`), all in virtual time; checked once, when every
//! replica was read to its end. Its verdict stands beside that of the account (`account.rs`), which looks at what
//! replicas hold; this looks at what clients saw, when, and in which order.
//!
//! Not here: the device workload, whose records only take up places (`devices/check.rs` checks them).

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use fleetline_checker::{
    Kind, Outcome, Record, Recorder, Verdict, check_checkpoints, check_ownership, check_stream, hash_bytes,
};
use fleetline_types::PartitionId;
use tokio::time::Instant;

use crate::account::{Stored, is_workload_device};

/// Later than everything in a run.
const END: Duration = Duration::from_secs(1 << 30);

/// A history that grows.
#[derive(Debug)]
pub(crate) struct Journal {
    partition: u32,
    recorder: Recorder,
    begun: Instant,
    /// Records of devices that somebody read: offset, device, body.
    device_records: BTreeSet<(u64, u64, u64)>,
}

impl Journal {
    pub(crate) fn new(partition: PartitionId, begun: Instant) -> Journal {
        Journal {
            partition: partition.0,
            recorder: Recorder::default(),
            begun,
            device_records: BTreeSet::new(),
        }
    }

    /// A new process number.
    pub(crate) fn process(&mut self) -> u32 {
        self.recorder.process()
    }

    /// How many operations there are.
    pub(crate) fn len(&self) -> u64 {
        self.recorder.len() as u64
    }

    /// The time before something is asked for.
    pub(crate) fn now(&mut self) -> u64 {
        self.recorder.stamp(self.begun.elapsed())
    }

    /// Something that was asked for at `invoke` has ended.
    pub(crate) fn ended(&mut self, invoke: u64, record: Record) {
        let complete = self.now();
        self.recorder.add(Record { invoke, complete, ..record });
    }

    /// A batch of `device` was acknowledged, at an offset where one was given, or its answer is open.
    pub(crate) fn sent(
        &mut self,
        process: u32,
        invoke: u64,
        (device, bodies): (&str, &[String]),
        outcome: Outcome,
        base_offset: Option<u64>,
    ) {
        let complete = self.now();
        let key = hash_bytes(device.as_bytes());
        for (body, position) in bodies.iter().zip(0..) {
            let value = hash_bytes(body.as_bytes());
            let offset = base_offset.map(|base| base + position);
            let send = Record::new(Kind::Send, process, self.partition);
            self.recorder.add(Record { key, value, offset, outcome, invoke, complete, ..send });
        }
    }

    /// A reader begins at `next`.
    pub(crate) fn seek(&mut self, process: u32, next: u64) {
        let invoke = self.now();
        self.ended(invoke, Record { offset: Some(next), ..Record::new(Kind::Seek, process, self.partition) });
    }

    /// A reader was given records, in this order.
    pub(crate) fn read(&mut self, process: u32, invoke: u64, records: &[Stored]) {
        let complete = self.now();
        for record in records {
            let key = hash_bytes(record.device.as_bytes());
            let value = hash_bytes(record.body.as_bytes());
            let read = Record::new(Kind::Read, process, self.partition);
            let offset = Some(record.offset);
            if is_workload_device(&record.device) {
                self.device_records.insert((record.offset, key, value));
            }
            self.recorder.add(Record { key, value, offset, invoke, complete, ..read });
        }
    }

    /// Asks the checkers, once somebody has read everything, up to `end`. A history that doesn't pass is
    /// written to `kept`, if that is given.
    pub(crate) fn verify(&mut self, end: u64, kept: Option<&Path>) -> Result<(), String> {
        self.finish(end);
        let history = self.recorder.history();
        let verdicts = [
            check_stream(&history, &Default::default()),
            check_checkpoints(&history, &Default::default()),
            check_ownership(&history, &Default::default()),
        ];
        // A run too short for a claim is no failure; that many seeds together did enough is a test's to say.
        let fails = |verdict: &&Verdict| !matches!(verdict, Verdict::Valid | Verdict::Vacuous(_));
        let Some(wrong) = verdicts.iter().find(fails) else {
            return Ok(());
        };
        let kept = kept.map_or(Ok(()), |path| history.save(path));
        let note = kept.err().map(|error| format!("\n{error}")).unwrap_or_default();
        Err(format!("checker: {wrong}{note}"))
    }

    /// Ends the history: the stream was read to its end, and records of devices may have been sent at any
    /// time.
    fn finish(&mut self, end: u64) {
        let process = self.process();
        let outcome = Outcome::Unknown;
        let complete = END.as_nanos() as u64;
        for (_, key, value) in std::mem::take(&mut self.device_records) {
            let send = Record::new(Kind::Send, process, self.partition);
            self.recorder.add(Record { key, value, outcome, complete, ..send });
        }
        let invoke = self.now();
        let offset = Some(end);
        self.ended(invoke, Record { offset, ..Record::new(Kind::Final, process, self.partition) });
    }
}

//! The history of one partition's stream workload, for `fleetline-checker`.
//!
//! Producers, readers and owners (`stream.rs`, `owners.rs`) write the history in virtual time. It is checked once,
//! after every replica has been read to its end. `account.rs` checks the replicas' contents. This module checks the
//! clients' observations, with their times and their order.
//!
//! Not here: the device workload, whose records only occupy offsets (`devices/check.rs` checks them).

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use fleetline_checker::{
    Kind, Outcome, Record, Recorder, Verdict, check_checkpoints, check_ownership, check_stream, hash_bytes,
};
use fleetline_types::PartitionId;
use tokio::time::Instant;

use crate::account::{Stored, is_workload_device};

/// A time after the end of every run.
const END: Duration = Duration::from_secs(1 << 30);

/// The recorded operations of one partition.
#[derive(Debug)]
pub(crate) struct Journal {
    partition: u32,
    recorder: Recorder,
    begun: Instant,
    /// The device workload's records that clients have read: the offset, and hashes of the device and the body.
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

    /// The current timestamp. Take it before a request.
    pub(crate) fn now(&mut self) -> u64 {
        self.recorder.stamp(self.begun.elapsed())
    }

    /// Records the completion of an operation that began at `invoke`.
    pub(crate) fn ended(&mut self, invoke: u64, record: Record) {
        let complete = self.now();
        self.recorder.add(Record { invoke, complete, ..record });
    }

    /// Records a batch of `device` with its outcome, and with its base offset if that is known.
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

    /// Records that a reader received these records, in this order.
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

    /// Runs the checkers. Call it after the stream has been read up to `end`. A failing history is saved to `kept`, if
    /// that is given.
    pub(crate) fn verify(&mut self, end: u64, kept: Option<&Path>) -> Result<(), String> {
        self.finish(end);
        let history = self.recorder.history();
        let verdicts = [
            check_stream(&history, &Default::default()),
            check_checkpoints(&history, &Default::default()),
            check_ownership(&history, &Default::default()),
        ];
        // A vacuous verdict on a short run is no failure. The tests check that many seeds together do enough work.
        let fails = |verdict: &&Verdict| !matches!(verdict, Verdict::Valid | Verdict::Vacuous(_));
        let Some(wrong) = verdicts.iter().find(fails) else {
            return Ok(());
        };
        let kept = kept.map_or(Ok(()), |path| history.save(path));
        let note = kept.err().map(|error| format!("\n{error}")).unwrap_or_default();
        Err(format!("checker: {wrong}{note}"))
    }

    /// Completes the history with the stream's final offset. Records of the device workload count as sent at an unknown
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

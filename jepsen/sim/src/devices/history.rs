//! The calls and results of the device workload's clients. Times are logical ticks. Each recorded event takes one tick,
//! so ticks order all events.

use std::collections::{BTreeMap, BTreeSet};

use fleetline_devices::Settle;

use super::register::RegisterOp;

/// The start and end of an operation. `completed` is `None` if the outcome is unknown.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Span {
    pub(crate) invoked: u64,
    pub(crate) completed: Option<u64>,
}

impl Span {
    /// Whether this operation completed before `other` was invoked.
    pub(crate) fn is_before(self, other: Span) -> bool {
        self.completed.is_some_and(|completed| completed < other.invoked)
    }
}

/// A session that was opened.
#[derive(Clone, Debug)]
pub(crate) struct Opened {
    pub(crate) device: String,
    pub(crate) epoch: u64,
    pub(crate) span: Span,
    /// Records at this offset or later were committed after the session was opened.
    pub(crate) head: u64,
}

/// An operation that was accepted in a session.
#[derive(Clone, Debug)]
pub(crate) struct Used {
    pub(crate) device: String,
    pub(crate) epoch: u64,
    pub(crate) span: Span,
}

/// A device was disabled.
#[derive(Clone, Debug)]
pub(crate) struct Disabled {
    pub(crate) device: String,
    /// Sessions with an epoch below this version have ended.
    pub(crate) version: u64,
    pub(crate) span: Span,
    /// Records at this offset or later were committed after the device was disabled.
    pub(crate) head: u64,
}

/// A command that was received under a lock.
#[derive(Clone, Debug)]
pub(crate) struct Locked {
    pub(crate) id: String,
    pub(crate) token: String,
    pub(crate) span: Span,
    /// The start and end of the request, in virtual milliseconds.
    pub(crate) ms: (u64, u64),
}

/// A lock holder's request to settle a command.
#[derive(Clone, Debug)]
pub(crate) struct Settled {
    pub(crate) id: String,
    pub(crate) token: String,
    pub(crate) how: Settle,
    pub(crate) span: Span,
    /// The start of the request, in virtual milliseconds.
    pub(crate) requested_ms: u64,
}

/// All operations of the device workload on one partition.
#[derive(Debug, Default)]
pub(crate) struct History {
    tick: u64,
    /// Changes that were acknowledged.
    pub(crate) changes: u64,
    /// Steps of jobs that were applied.
    pub(crate) job_steps: u64,
    /// The operations on twins and identities, by register name.
    pub(crate) registers: BTreeMap<String, Vec<RegisterOp>>,
    /// The ETag with which each identity was created, by register name. Twins start at version 1.
    pub(crate) first_etags: BTreeMap<String, u64>,
    pub(crate) opened: Vec<Opened>,
    pub(crate) used: Vec<Used>,
    pub(crate) disabled: Vec<Disabled>,
    /// Devices that may have been enabled.
    pub(crate) enabled: Vec<(String, Span)>,
    /// Bodies of all records that a gateway sent.
    pub(crate) sent: BTreeSet<String>,
    /// Bodies of acknowledged records, and their offsets where they are known.
    pub(crate) stored: BTreeMap<String, Option<u64>>,
    /// Commands, by id; `true` when their sending was acknowledged.
    pub(crate) commands: BTreeMap<String, bool>,
    pub(crate) locked: Vec<Locked>,
    /// The device of each command that was locked, by the command's id.
    pub(crate) receivers: BTreeMap<String, String>,
    /// The number of lock requests with an unknown outcome, by device. Each may have been a delivery.
    pub(crate) unknown_locks: BTreeMap<String, usize>,
    pub(crate) settled: Vec<Settled>,
    /// Wills of sessions that were closed, and whether they are to be sent.
    pub(crate) wills: BTreeMap<String, bool>,
}

impl History {
    /// The most deliveries that a command can have had.
    pub(crate) fn deliveries_max(&self, id: &str) -> usize {
        let unknown = self.receivers.get(id).and_then(|device| self.unknown_locks.get(device));
        self.locked.iter().filter(|locked| locked.id == id).count() + unknown.unwrap_or(&0)
    }

    /// The next tick.
    pub(crate) fn tick(&mut self) -> u64 {
        self.tick += 1;
        self.tick
    }

    /// The span of an operation that completes now.
    pub(crate) fn span(&mut self, invoked: u64) -> Span {
        Span { invoked, completed: Some(self.tick()) }
    }

    /// A new unique value.
    pub(crate) fn value(&mut self) -> String {
        format!("v{}", self.tick())
    }

    pub(crate) fn register(&mut self, name: String, op: RegisterOp) {
        self.registers.entry(name).or_default().push(op);
    }
}

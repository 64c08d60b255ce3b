//! One twin: its reads and changes must be linearizable.
//!
//! [`check_registers`] checks one epoch at a time. An epoch ends at a moment without an open request, so every later request
//! follows all of its requests. The next epoch starts from the newest state, with the unknown changes that may still happen.
//!
//! A configuration or a function of the hub's users may change the twin too. From then on, versions and conditions can't be
//! explained by the run's requests, so only the value of the run's tag is checked.

use fleetline_checker::{History, Kind, Outcome, Record, RegisterRules, Verdict, Violation, check_registers};

use super::Status;
use crate::event::{TwinEvent, TwinRequest, TwinState, Workload};
use crate::timeline::Timeline;

/// An epoch that is at least this long ends at the next moment without an open request.
const EPOCH_MIN: usize = 32;
/// At this length, new requests wait until the open requests have ended.
const EPOCH_MAX: usize = 4096;
/// The most unknown changes that are carried into the next epoch. The oldest are taken to have failed.
const UNKNOWN_MAX: usize = 1024;
/// A recovery raises the version by more than this, and no writer does so within an epoch.
const RECOVERY_STEP_MIN: u64 = 500_000;

pub struct TwinCheck {
    index: u8,
    /// The state at the start of this epoch.
    start: TwinState,
    /// The state with the highest version so far.
    newest: TwinState,
    records: Vec<Record>,
    /// How many of the records come from earlier epochs.
    carried: usize,
    open_requests: u32,
    /// When the last successful request began.
    last_success: u64,
    /// When the last request began, if it was a successful read.
    last_read: Option<u64>,
    has_changed: bool,
    is_shared: bool,
    /// The result of the first epoch that didn't pass.
    failure: Option<Status>,
}

impl TwinCheck {
    pub fn new(index: u8) -> TwinCheck {
        TwinCheck {
            index,
            start: TwinState::default(),
            newest: TwinState::default(),
            records: Vec::new(),
            carried: 0,
            open_requests: 0,
            last_success: 0,
            last_read: None,
            has_changed: false,
            is_shared: false,
            failure: None,
        }
    }

    /// See [`super::Checks::apply`].
    pub fn apply(&mut self, at: u64, event: &TwinEvent, timeline: &mut Timeline) -> bool {
        let ended = |kind, invoke| Record { invoke, complete: at, ..Record::new(kind, 0, 0) };
        match *event {
            TwinEvent::Initial(state) => (self.start, self.newest) = (state, state),
            TwinEvent::Request if self.records.len() >= EPOCH_MAX => return false,
            TwinEvent::Request => (self.open_requests, self.last_read) = (self.open_requests + 1, None),
            _ if self.open_requests == 0 => return false,
            TwinEvent::Mismatch { invoke, version } => {
                self.open_requests -= 1;
                self.records.push(Record { epoch: version, ..ended(Kind::Mismatch, invoke) });
                timeline.success(at, Workload::Twins, self.index, 1, Some(invoke));
            }
            TwinEvent::Response { invoke, request, outcome, state } => {
                self.open_requests -= 1;
                let (kind, value, epoch) = match request {
                    TwinRequest::Get => (Kind::Get, state.map_or(0, |state| state.value), 0),
                    TwinRequest::Write { value } => (Kind::Write, value, 0),
                    TwinRequest::Swap { value, version } => (Kind::Swap, value, version),
                };
                let offset = state.map(|state| state.version);
                let record = Record { value, epoch, outcome, offset, ..ended(kind, invoke) };
                self.records.push(record);
                if let Some(state) = state {
                    self.observe(record, state);
                    timeline.success(at, Workload::Twins, self.index, 1, Some(invoke));
                }
            }
        }
        if self.open_requests == 0 && self.records.len() >= self.carried + EPOCH_MIN {
            self.end_epoch();
        }
        true
    }

    /// Takes the twin in the response to a request.
    fn observe(&mut self, request: Record, state: TwinState) {
        if state.value != request.value {
            // A change was acknowledged with another value, which must be explained too.
            self.records.push(Record { kind: Kind::Get, value: state.value, epoch: 0, ..request });
        }
        // A stale response has an old version, and must not relax the check.
        if state.version > self.newest.version {
            self.is_shared |= state.rest != self.newest.rest || state.value == self.newest.value;
            self.newest = state;
        }
        self.has_changed |= request.kind != Kind::Get;
        self.last_success = self.last_success.max(request.invoke);
        self.last_read = (request.kind == Kind::Get).then_some(request.invoke);
    }

    fn end_epoch(&mut self) {
        self.is_shared = self.is_shared();
        self.failure = self.failure.take().or_else(|| self.check_epoch());
        self.start = self.newest;
        let seen: Vec<u64> =
            self.records.iter().filter(|record| record.is_ok()).map(|record| record.value).collect();
        self.records.retain(|record| {
            let may_happen = record.kind == Kind::Write
                || (record.kind == Kind::Swap && record.epoch >= self.start.version);
            record.outcome == Outcome::Unknown && may_happen && !seen.contains(&record.value)
        });
        self.records.drain(..self.records.len().saturating_sub(UNKNOWN_MAX));
        self.carried = self.records.len();
    }

    /// `None` if the epoch passes. No request may be open.
    fn check_epoch(&self) -> Option<Status> {
        let initial = Record {
            value: self.start.value,
            offset: Some(self.start.version),
            ..Record::new(Kind::Init, 0, 0)
        };
        let is_shared = self.is_shared();
        // Only a later response can show whether somebody else's change has caused a mismatch.
        let is_checked = |record: &Record| {
            record.kind != Kind::Mismatch || (!is_shared && record.complete < self.last_success)
        };
        let without_version = |record: Record| {
            let kind = if record.kind == Kind::Swap { Kind::Write } else { record.kind };
            if is_shared { Record { kind, offset: None, epoch: 0, ..record } } else { record }
        };
        let records = self.records.iter().copied().chain([initial]).filter(is_checked).map(without_version);
        match check_registers(&History::from_records(records.collect()), &RegisterRules::default()) {
            Verdict::Invalid(violation) => Some(Status::Invalid(self.explain(&violation))),
            Verdict::Unknown(reason) => Some(Status::Unknown(format!("twin {}: {reason}", self.index))),
            Verdict::Valid | Verdict::Vacuous(_) => None,
        }
    }

    fn explain(&self, violation: &Violation) -> String {
        let (index, newest) = (self.index, self.start.version);
        let last = violation.ops.last();
        let second = last.map_or(0.0, |record| record.complete as f64 / 1e9);
        // The checker doesn't know the epochs before this one.
        let cause = match last.and_then(|record| record.offset) {
            _ if self.newest.version - newest >= RECOVERY_STEP_MIN => {
                "a recovery has lost the twin's last changes".to_owned()
            }
            Some(version) if version < newest => {
                format!("version {version} after version {newest} had been confirmed")
            }
            _ => violation.message.clone(),
        };
        format!("twin {index} is not linearizable at {second:.1} s: {cause}")
    }

    /// Whether somebody else has changed the twin. An update that changes no value shows only as an additional version.
    pub fn is_shared(&self) -> bool {
        let is_change = |record: &&Record| {
            matches!(record.kind, Kind::Write | Kind::Swap) && record.outcome != Outcome::Failed
        };
        let own = self.records.iter().filter(is_change).count() as u64 + u64::from(self.open_requests);
        self.is_shared || self.newest.version - self.start.version > own
    }

    /// The twin must have been read after `stopped_at`, so that a lost last change shows.
    pub fn status(&self, stopped_at: Option<u64>) -> Status {
        let index = self.index;
        let is_idle = self.open_requests == 0;
        let is_read = is_idle && stopped_at.is_some() && self.last_read > stopped_at;
        match self.failure.clone().or_else(|| is_idle.then(|| self.check_epoch()).flatten()) {
            Some(failure) => failure,
            None if !is_read => Status::Unknown(format!("twin {index} was not read after its last change")),
            None if self.has_changed => Status::Valid,
            None => Status::Vacuous(format!("no change of twin {index} was acknowledged")),
        }
    }
}

//! Takes one turn of a run on a compute thread: asks its execution, enforces the size limits, and encodes the result.
//!
//! Invariants: a run's time never goes back. A run with an open call or an unread reply is stored as due. A call that the
//! stored head lists as unsent has not been made.

use std::collections::BTreeSet;

use fleetline_devices::BulkItem;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_runs::{CHANGES_MAX, RunHead, RunStatus, Turn};
use fleetline_runtime::open_calls::{CallGate, OpenCall};
use prost::Message;

use super::compute::isolated;
use super::decider::{Decision, Execution, Input};
use super::planted_bugs::Bug;
use super::stored::{self, Detail};

/// The encoded turns of one submission. With their plan, they must fit into a commit.
pub(super) const TURN_BYTES_MAX: usize = 5 << 20;
const JOURNAL_BYTES_MAX: usize = 16 << 20;
/// A turn that yields with fewer bytes of events may just have been preempted.
const BUSY_TURN_BYTES: usize = 8 << 10;

/// A run in memory.
pub(super) struct Run {
    /// The head after the last turn, which may not be committed yet.
    pub(super) head: RunHead,
    pub(super) detail: Detail,
    /// With an error, the next turn fails the run.
    pub(super) execution: Result<Box<dyn Execution>, String>,
    /// The calls whose results the execution hasn't got yet.
    pub(super) open_calls: BTreeSet<u64>,
    /// Those of them that must not start, because calls are paused.
    pub(super) withheld_calls: BTreeSet<u64>,
    /// The uncompressed size of the journal.
    pub(super) journal_bytes: usize,
}

/// The kind of a turn.
pub(super) enum Cause {
    Inputs(Vec<Input>),
    /// Only stores a new run, with this status.
    Hold(RunStatus),
}

/// What a turn needs from its partition.
pub(super) struct TurnContext<'a> {
    pub(super) devices: &'a dyn DeviceHub,
    pub(super) gate: &'a CallGate,
    pub(super) history_clock_s: u64,
}

/// The result of a turn.
pub(super) struct Taken {
    /// `None` if nothing has to be stored.
    pub(super) turn: Option<Turn>,
    /// The decision without its events and changes.
    pub(super) decision: Decision,
    /// The call that has made each of the turn's changes.
    pub(super) change_calls: Vec<u64>,
    /// Makes a planned transfer wait until the turn's calls have started.
    pub(super) open: Option<OpenCall>,
    pub(super) has_events: bool,
    /// The run can take another turn at once.
    pub(super) is_ready: bool,
    /// The run has yielded after many steps.
    pub(super) is_busy: bool,
}

impl Run {
    pub(super) fn new(head: RunHead, detail: Detail, execution: Result<Box<dyn Execution>, String>) -> Run {
        Run {
            head,
            detail,
            execution,
            open_calls: BTreeSet::new(),
            withheld_calls: BTreeSet::new(),
            journal_bytes: 0,
        }
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.execution.as_ref().map_or(0, |execution| execution.memory_bytes())
    }

    /// Whether the journal would not be enough to continue the run, even after its calls in flight have ended.
    pub(super) fn has_unrecorded_results(&self) -> bool {
        !self.execution.as_ref().is_ok_and(|execution| !execution.has_unrecorded_results())
    }

    /// Whether the run has ended and leaves no history.
    pub(super) fn is_discarded(&self) -> bool {
        let has_succeeded = self.head.status() == RunStatus::Succeeded;
        self.detail.discards_success && (has_succeeded || Bug::RetentionTakesLiveRun.is_planted())
    }

    pub(super) fn take_turn(&mut self, cause: Cause, context: &TurnContext<'_>) -> Taken {
        let wall_ms = context.devices.now_ms();
        let now_ms = wall_ms.max(self.head.updated_ms);
        let is_held = matches!(cause, Cause::Hold(_));
        let mut decision = isolated(|| self.decide(cause, now_ms)).unwrap_or_else(|error| {
            tracing::warn!(run = %self.head.id, workflow = self.head.workflow, error, "the engine has failed a run");
            self.detail.error = Some(error);
            Decision { status: RunStatus::Failed, rejects_signal: true, ..Decision::default() }
        });
        if decision.restart {
            self.open_calls.clear();
        }
        for id in &decision.abandoned {
            self.open_calls.remove(id);
        }
        self.open_calls.extend(decision.calls.iter().map(|work| work.id));
        let open = self.admit_calls(&decision, context.gate);
        let has_changed_unsent = self.update_unsent();
        let by_call = std::mem::take(&mut decision.changes).into_iter();
        let (change_calls, changes): (Vec<u64>, Vec<BulkItem>) = by_call
            .flat_map(|(id, ops)| ops.into_iter().map(move |op| (id, BulkItem { op: Some(op) })))
            .unzip();

        let is_ready = !changes.is_empty() || decision.wake_ms.is_some_and(|wake_ms| wake_ms <= now_ms);
        let is_busy = is_ready && !is_held && changes.is_empty() && decision.events.len() >= BUSY_TURN_BYTES;
        let due_ms = if decision.status.has_ended() {
            self.detail.ended_s = context.history_clock_s;
            None
        } else if is_ready || (!self.open_calls.is_empty() && !Bug::DueRowIsLost.is_planted()) {
            // An entry that is already due stays, which saves rewriting the index.
            Some(self.head.due_ms.map_or(wall_ms, |due_ms| due_ms.min(wall_ms)))
        } else {
            decision.wake_ms
        };
        self.detail.has_responded |= decision.response.is_some();
        // The history of a run that the engine has failed still has all its values.
        if let Ok(execution) = &self.execution {
            self.detail.memory_bytes = execution.memory_bytes() as u64;
        }
        let events = stored::encode_turn(std::mem::take(&mut decision.events), change_calls.clone());
        let has_events = !events.is_empty();
        let head = &mut self.head;
        let has_changed = head.turns == 0 || head.due_ms != due_ms || head.status() != decision.status;
        let turn = (has_events || has_changed || has_changed_unsent || decision.restart).then(|| {
            head.set_status(decision.status);
            head.due_ms = due_ms;
            head.updated_ms = now_ms;
            head.detail = self.detail.encode_to_vec().into();
            head.turns += 1;
            Turn { head: head.clone(), number: head.turns - 1, events, changes, restart: decision.restart }
        });
        Taken { turn, decision, change_calls, open, has_events, is_ready, is_busy }
    }

    /// Releases the withheld calls, or withholds the new calls too if calls are paused.
    fn admit_calls(&mut self, decision: &Decision, gate: &CallGate) -> Option<OpenCall> {
        if decision.calls.is_empty() && self.withheld_calls.is_empty() {
            return None;
        }
        let open = gate.try_open();
        if open.is_some() || decision.status.has_ended() {
            self.withheld_calls.clear();
        } else {
            self.withheld_calls.retain(|id| self.open_calls.contains(id));
            self.withheld_calls
                .extend(decision.calls.iter().filter(|work| work.can_wait).map(|work| work.id));
        }
        open
    }

    /// Copies the withheld calls to the head's detail, and returns whether that has changed it. Only the interpreter treats a
    /// call differently if it may have been made before.
    fn update_unsent(&mut self) -> bool {
        let has_changed = !self.withheld_calls.iter().eq(&self.detail.unsent_calls)
            && !stored::has_own_decider(&self.head.workflow);
        if has_changed {
            self.detail.unsent_calls = self.withheld_calls.iter().copied().collect();
        }
        has_changed
    }

    fn decide(&mut self, cause: Cause, now_ms: u64) -> Result<Decision, String> {
        let execution = self.execution.as_mut().map_err(|error| error.clone())?;
        let decision = match cause {
            Cause::Hold(status) => {
                let held = execution.hold(now_ms);
                let wake_ms = (status == RunStatus::Running).then_some(now_ms);
                if held.status.has_ended() { held } else { Decision { status, wake_ms, ..held } }
            }
            Cause::Inputs(inputs) => {
                let is_cancelled = inputs.iter().any(|input| matches!(input, Input::Cancel));
                let mut decision = execution.turn(now_ms, inputs);
                self.detail.has_cancelled_itself = decision.status == RunStatus::Cancelled && !is_cancelled;
                if is_cancelled && !decision.status.has_ended() {
                    decision.status = RunStatus::Cancelled;
                    decision.calls.clear();
                }
                decision
            }
        };
        let changes = decision.changes.iter().flat_map(|(_, ops)| ops);
        let bytes = decision.events.len() + changes.clone().map(|op| op.encoded_len()).sum::<usize>();
        if bytes > TURN_BYTES_MAX || changes.count() > CHANGES_MAX {
            return Err(format!(
                "the run has produced more than {TURN_BYTES_MAX} bytes or {CHANGES_MAX} changes at once"
            ));
        }
        // The turn that exceeds the limit is stored, so that an execution can still end the run with its own error.
        let earlier_bytes = if decision.restart { 0 } else { self.journal_bytes };
        if earlier_bytes > JOURNAL_BYTES_MAX && !decision.status.has_ended() {
            return Err(format!("the run's history exceeds the limit of {JOURNAL_BYTES_MAX} bytes"));
        }
        self.journal_bytes = earlier_bytes + decision.events.len();
        Ok(decision)
    }
}

//! The [`Execution`] of Logic Apps workflows: connects the interpreter to the `Caller`, device changes and child runs.
//!
//! Invariant: the journal names the call behind each device change. So after a failover, an open call either has its
//! stored replies or hasn't changed anything.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, LazyLock};

use fleetline_devices::{DeviceReply, Op};
use fleetline_expression::Value;
use fleetline_runs::{CHANGES_MAX, RunHead, RunId, RunStatus, check_change};
use fleetline_workflow::connectors::Connection;
use fleetline_workflow::{
    self as language, Call, CallId, Host, Outcome, Secrets, Status, StepId, Target, TriggerKind,
};
use futures::FutureExt;

use super::alarm_notes::AlarmNotes;
use super::caller::{CallContext, Prepared};
use super::child_runs::ChildCall;
use super::decider::{Decision, Execution, Input, Payload, Work};
use super::planted_bugs::Bug;
use super::resources::{Deployed, Resources};
use super::response_memory::{ResponseAdmission, ResponseMemory, RunResponses};
use super::stored::Detail;
use super::time_slice::Slice;

/// A turn takes no further results, or no further device changes, once it has this many bytes of them.
const BYTES_PER_TURN: usize = 512 << 10;
/// The limits of the time after which a parent asks its children again. The upper limit is well below the time for
/// which retention keeps a child.
const CHILD_CHECK_MS: (u64, u64) = (1000, 15 * 60 * 1000);

/// The values that expressions can read outside their run.
pub(super) struct TurnHost<'a> {
    resources: &'a Resources,
    deployed: Option<&'a Deployed>,
    now_ms: u64,
    slice: Slice,
}

impl<'a> TurnHost<'a> {
    pub(super) fn new(resources: &'a Resources, deployed: Option<&'a Deployed>, now_ms: u64) -> Self {
        TurnHost { resources, deployed, now_ms, slice: resources.compute.slice() }
    }
}

impl Host for TurnHost<'_> {
    fn now_ms(&mut self) -> i64 {
        self.now_ms as i64
    }

    fn random(&mut self) -> u64 {
        self.resources.random()
    }

    fn secrets(&self) -> &Secrets {
        static NONE: LazyLock<Secrets> = LazyLock::new(Secrets::default);
        self.deployed.map_or(&*NONE, |deployed| &deployed.workflow.compiled.secrets)
    }

    fn callback_url(&self, run: &str, step: Option<StepId>) -> String {
        let Some(Deployed { app, workflow }) = self.deployed else { return String::new() };
        let triggers = &workflow.compiled.triggers;
        let request = triggers.iter().find(|trigger| matches!(trigger.kind, TriggerKind::Request(_)));
        match (step, request.or(triggers.first())) {
            (Some(step), _) => app.urls.callback(&workflow.name, run, &step.to_string()),
            (None, Some(trigger)) => app.urls.trigger(&workflow.name, &trigger.name),
            (None, None) => String::new(),
        }
    }

    fn is_mail_server(&self, connection: &str) -> bool {
        matches!(
            self.deployed.and_then(|deployed| deployed.app.connection(connection)),
            Some(Connection::Smtp(_))
        )
    }

    fn should_yield(&mut self) -> bool {
        self.slice.is_over()
    }
}

/// The payload of a call.
enum Finished {
    Outcome(Outcome, Option<Arc<ResponseMemory>>),
    ChildPending(Box<Call>),
}

pub(super) struct Interpreter {
    resources: Arc<Resources>,
    id: RunId,
    workflow: Arc<str>,
    parent: Option<RunId>,
    depth: u32,
    /// `None` if the workflow was deleted. The next turn then cancels the run.
    deployed: Option<Deployed>,
    run: language::Run,
    /// The outcomes that the run hasn't got yet.
    outcomes: VecDeque<(CallId, Outcome)>,
    /// The memory of those outcomes that are responses.
    response_memory: BTreeMap<u64, Arc<ResponseMemory>>,
    responses: Arc<RunResponses>,
    /// The open calls of earlier turns that the next turn makes.
    repeated: Vec<Call>,
    /// Those of them that may have been made before the run was rebuilt.
    interrupted: BTreeSet<u64>,
    /// The device changes that didn't fit into their turn.
    queued_changes: VecDeque<(Call, Vec<Op>)>,
    /// The calls whose changes are in the last turn.
    changing: BTreeMap<u64, Call>,
    /// The calls of children that haven't responded yet, and when to ask them again.
    pending_children: Vec<Call>,
    child_check_ms: Option<u64>,
    notes: AlarmNotes,
}

impl Interpreter {
    pub(super) fn new(
        resources: Arc<Resources>,
        head: &RunHead,
        detail: &Detail,
        deployed: Option<Deployed>,
        run: language::Run,
    ) -> Interpreter {
        Interpreter {
            responses: RunResponses::new(resources.pool.clone()),
            response_memory: BTreeMap::new(),
            resources,
            id: head.id,
            workflow: head.workflow.as_str().into(),
            parent: detail.parent.filter(|_| !detail.has_responded),
            depth: detail.depth,
            deployed,
            run,
            outcomes: VecDeque::new(),
            repeated: Vec::new(),
            interrupted: BTreeSet::new(),
            queued_changes: VecDeque::new(),
            changing: BTreeMap::new(),
            pending_children: Vec::new(),
            child_check_ms: None,
            notes: AlarmNotes::of(detail),
        }
    }

    /// Takes up the open calls of a run that was rebuilt from its journal.
    pub(super) fn reopen(
        mut self,
        replies: BTreeMap<u64, Vec<DeviceReply>>,
        is_unsent: impl Fn(u64) -> bool,
    ) -> Interpreter {
        for call in self.run.open_calls() {
            match replies.get(&call.id.0).filter(|_| !Bug::ChangeIsRepeated.is_planted()) {
                Some(replies) => {
                    self.outcomes.push_back((call.id, self.resources.caller.changed(&call, replies)))
                }
                None => {
                    self.interrupted.extend(Some(call.id.0).filter(|id| !is_unsent(*id)));
                    self.repeated.push(call);
                }
            }
        }
        self
    }

    /// Converts the engine's inputs. Outcomes that don't fit into this turn stay queued.
    fn accept(&mut self, now_ms: u64, inputs: Vec<Input>, decision: &mut Decision) -> Vec<language::Input> {
        let mut accepted = Vec::new();
        let mut is_cancelled = false;
        for input in inputs {
            match input {
                Input::Result { id: AlarmNotes::CALL, .. } => self.notes.stop_waiting(),
                Input::Result { id, payload } => {
                    match *payload.downcast().expect("invariant: all calls return `Finished`") {
                        Finished::Outcome(outcome, memory) => {
                            self.outcomes.push_back((CallId(id), outcome));
                            self.response_memory.extend(memory.map(|memory| (id, memory)));
                        }
                        Finished::ChildPending(call) => {
                            let age_ms = now_ms.saturating_sub(self.id.started_ms);
                            self.child_check_ms.get_or_insert(
                                now_ms + (age_ms / 2).clamp(CHILD_CHECK_MS.0, CHILD_CHECK_MS.1),
                            );
                            self.pending_children.push(*call);
                        }
                    }
                }
                Input::Changed { id, replies } => {
                    let changed = |call: Call| (call.id, self.resources.caller.changed(&call, &replies));
                    self.outcomes.extend(self.changing.remove(&id).map(changed));
                }
                Input::Signal(signal) => match self.callback(&signal) {
                    Some(callback) => accepted.push(callback),
                    None => decision.rejects_signal = true,
                },
                Input::Cancel => {
                    self.notes.stop_waiting();
                    is_cancelled = true;
                }
            }
        }
        let mut bytes = 0;
        while bytes < BYTES_PER_TURN
            && let Some((call, outcome)) = self.outcomes.pop_front()
        {
            bytes += outcome.outputs.size();
            if let Some(admission) =
                self.response_memory.remove(&call.0).and_then(|memory| memory.hand_over())
            {
                decision.admission = Some(admission);
            }
            accepted.push(language::Input::Result { call, outcome });
        }
        accepted.extend(is_cancelled.then_some(language::Input::Cancel));
        accepted
    }

    /// Reads the signal of `Handle::callback`. `None` unless its step waits for it.
    fn callback(&self, signal: &[u8]) -> Option<language::Input> {
        let mut signal = Value::from_json(signal).ok()?;
        let step = StepId(signal["step"].as_i64()?.try_into().ok()?);
        let outputs = signal.remove("outputs")?;
        self.run.accepts_callback(step).then_some(language::Input::Callback { step, outputs })
    }

    /// `events` are those of the current turn.
    fn dispatch(
        &mut self,
        context: &CallContext,
        call: Call,
        is_repeated: bool,
        events: &mut Vec<u8>,
    ) -> Option<Work> {
        let id = call.id.0;
        let is_interrupted = self.interrupted.remove(&id);
        if let Target::Workflow(name) = &call.target {
            let handle = self.resources.handle.clone();
            let name = name.clone();
            let child = ChildCall {
                handle,
                context: context.clone(),
                call,
                name,
                depth: self.depth + 1,
                is_repeated,
            };
            let future = Box::pin(async move {
                let outcome = child.outcome().await;
                Box::new(outcome.map_or_else(
                    || Finished::ChildPending(Box::new(child.call)),
                    |outcome| Finished::Outcome(outcome, None),
                )) as Payload
            });
            // Parents that held permits for calls could keep their children from making any.
            return Some(Work {
                id,
                host: None,
                bytes: 0,
                at_most_once: false,
                can_wait: false,
                responses: None,
                future,
            });
        }
        let outcome = match self.resources.caller.clone().prepare(context, &call) {
            Prepared::Done(outcome) => outcome,
            Prepared::Changes(changes) if changes.is_empty() => self.resources.caller.changed(&call, &[]),
            Prepared::Changes(changes) => match check_changes(&changes) {
                Ok(()) => {
                    self.queued_changes.push_back((call, changes));
                    return None;
                }
                Err(reason) => Outcome::failed("BadRequest", reason),
            },
            Prepared::Remote { .. }
                if is_interrupted && call.at_most_once && !Bug::MethodIsSentTwice.is_planted() =>
            {
                Outcome::unknown()
            }
            Prepared::Remote { host, work } => {
                if is_interrupted {
                    self.run.record_interruption(call.id, context.now_ms as i64, events);
                }
                // The journal doesn't record an unsubscribe call, so a rebuilt run would not make it.
                let is_unrecorded = call.purpose == language::Purpose::Unsubscribe;
                let memory = Some(context.memory.clone());
                let future =
                    work.map(move |outcome| Box::new(Finished::Outcome(outcome, memory)) as Payload).boxed();
                return Some(Work {
                    id,
                    host: Some(host),
                    bytes: call.inputs.size(),
                    at_most_once: call.at_most_once || is_unrecorded,
                    can_wait: !is_unrecorded,
                    responses: Some(self.responses.clone()),
                    future,
                });
            }
        };
        self.outcomes.push_back((call.id, outcome));
        None
    }

    /// The queued changes that fit into one turn.
    fn take_changes(&mut self) -> Vec<(u64, Vec<Op>)> {
        let mut taken = Vec::new();
        let mut count = 0;
        let mut bytes = 0;
        while bytes < BYTES_PER_TURN
            && let Some((call, changes)) =
                self.queued_changes.pop_front_if(|(_, changes)| count + changes.len() <= CHANGES_MAX)
        {
            count += changes.len();
            bytes += changes.iter().map(Op::encoded_len).sum::<usize>();
            taken.push((call.id.0, changes));
            self.changing.insert(call.id.0, call);
        }
        taken
    }
}

fn check_changes(changes: &[Op]) -> Result<(), String> {
    if changes.len() > CHANGES_MAX {
        return Err(format!("the step makes {} changes, but the limit is {CHANGES_MAX}", changes.len()));
    }
    changes.iter().try_for_each(check_change).map_err(|error| error.to_string())
}

impl Execution for Interpreter {
    fn turn(&mut self, now_ms: u64, inputs: Vec<Input>) -> Decision {
        // Connections and secrets are read when they are used.
        if let Some(deployed) = &mut self.deployed
            && let Some(known) = self.resources.known(&self.workflow)
            && known.incarnation() == deployed.incarnation()
        {
            *deployed = known;
        }
        let mut decision = Decision::default();
        let inputs = self.accept(now_ms, inputs, &mut decision);
        let mut turn =
            self.run.turn(inputs, &mut TurnHost::new(&self.resources, self.deployed.as_ref(), now_ms));
        let has_ended = turn.status.has_ended();

        if self.child_check_ms.take_if(|check_ms| *check_ms <= now_ms).is_some() {
            self.repeated.append(&mut self.pending_children);
        }
        let is_open = |call: &Call| !has_ended && !turn.abandoned.contains(&call.id);
        self.repeated.retain(is_open);
        self.pending_children.retain(is_open);
        self.queued_changes.retain(|(call, _)| is_open(call));
        if let Some(Deployed { app, .. }) = &self.deployed {
            let app = app.clone();
            let repeated = std::mem::take(&mut self.repeated).into_iter().map(|call| (call, true));
            for (call, is_repeated) in repeated.chain(turn.calls.into_iter().map(|call| (call, false))) {
                let memory = self.responses.for_call();
                let context = CallContext {
                    app: app.clone(),
                    workflow: self.workflow.clone(),
                    run: self.id,
                    now_ms,
                    memory,
                };
                decision.calls.extend(self.dispatch(&context, call, is_repeated, &mut turn.events));
            }
        }
        let is_ready = turn.is_ready || !self.outcomes.is_empty();
        let timers =
            [turn.due_ms.map(|due_ms| due_ms.max(0) as u64), self.child_check_ms, is_ready.then_some(now_ms)];
        let mut decision = Decision {
            events: turn.events,
            status: match turn.status {
                Status::Running | Status::Waiting => RunStatus::Running,
                Status::Succeeded | Status::Skipped => RunStatus::Succeeded,
                Status::Failed => RunStatus::Failed,
                Status::TimedOut => RunStatus::TimedOut,
                Status::Cancelled => RunStatus::Cancelled,
            },
            wake_ms: timers.into_iter().flatten().min(),
            abandoned: turn.abandoned.iter().map(|call| call.0).collect(),
            changes: self.take_changes(),
            notify: self.parent.take_if(|_| has_ended || turn.response.is_some()),
            response: turn.response.map(|response| response.to_json().into()),
            ..decision
        };
        self.notes.delay_end(&self.resources, &self.workflow, &self.run, &mut decision);
        decision
    }

    fn memory_bytes(&self) -> usize {
        self.run.memory_bytes()
            + self.outcomes.iter().map(|(_, outcome)| outcome.outputs.size()).sum::<usize>()
    }

    fn hold(&mut self, _now_ms: u64) -> Decision {
        Decision { events: self.run.hold().events, ..Decision::default() }
    }

    fn has_unrecorded_results(&self) -> bool {
        !self.outcomes.is_empty()
    }

    fn on_notified(&mut self) {
        self.child_check_ms = Some(0);
    }

    fn admit(&mut self, admission: &ResponseAdmission) {
        self.responses.admit(admission);
    }
}

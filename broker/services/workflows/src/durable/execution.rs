//! Takes the turns of an orchestration instance: records what has happened, and decides which calls to make.
//!
//! A sub-orchestration signals its result to its parent. That signal can be lost, so the parent also checks each of its
//! children at growing intervals.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use fleetline_functions::workflow_api::{DURABLE_CALL_BYTES_MAX, DurableCall};
use fleetline_hub::grid::guid_of;
use fleetline_runs::{RunHead, RunId, RunStatus};

use super::calls::{Call, Calls, Reply, shortened};
use super::instance::{Instance, Task, TaskState};
use super::instances::app_of;
use super::journal::{self, Action, End, Event, ExternalEvent, Outcome, Parent, Raw, Signal, Start};
use super::replay::{self, Answer, Next};
use crate::engine::{Decision, Execution, Input};

/// The tasks of one generation. Every episode replays all of them.
const TASKS_MAX: usize = 10_000;
/// The external events that wait for the orchestrator, and their bytes.
pub(super) const EVENTS_MAX: usize = 1_000;
const EVENT_BYTES_MAX: usize = 2 << 20;
/// The shortest and the longest interval between the checks of a child.
const CHILD_CHECK_MS: (u64, u64) = (8_000, 512_000);
/// The numbers of the calls that belong to no task.
const EPISODE_CALL: u32 = u32::MAX;
const PARENT_CALL: u32 = u32::MAX - 1;

/// A live instance on its partition's leader.
pub(super) struct Orchestration {
    calls: Arc<dyn Calls>,
    run: RunId,
    app: String,
    id: String,
    instance: Instance,
    /// The time of the current or the last turn. It never goes back.
    now_ms: u64,
    /// The task of each open call.
    open_calls: BTreeMap<u64, usize>,
    open_episode: Option<OpenEpisode>,
    journal_bytes: usize,
    /// The result of the current turn so far.
    decision: Decision,
}

#[derive(Clone, Copy)]
struct OpenEpisode {
    clock_ms: u64,
    delivered: usize,
}

impl Execution for Orchestration {
    fn turn(&mut self, now_ms: u64, inputs: Vec<Input>) -> Decision {
        let last_turn_ms = self.now_ms;
        self.now_ms = now_ms.max(last_turn_ms);
        // A signal comes first, so that it is recorded even if a result ends the instance.
        let (signals, others): (Vec<_>, Vec<_>) =
            inputs.into_iter().partition(|input| matches!(input, Input::Signal(_)));
        self.fire_timers();
        for input in signals.into_iter().chain(others) {
            self.take(input);
        }
        self.fire_timers();
        self.start_episode();
        match self.instance.end {
            None => self.start_calls(last_turn_ms),
            Some(_) => self.tell_parent(),
        }
        self.decision.status = match self.instance.end {
            Some(End::Completed(_)) => RunStatus::Succeeded,
            Some(End::Failed(_)) => RunStatus::Failed,
            Some(End::Terminated(_)) => RunStatus::Cancelled,
            None if self.instance.is_suspended => RunStatus::Suspended,
            None => RunStatus::Running,
        };
        self.journal_bytes += self.decision.events.len();
        std::mem::take(&mut self.decision)
    }

    fn memory_bytes(&self) -> usize {
        // The calls hold a copy of most values.
        size_of::<Self>() + 2 * self.journal_bytes + self.instance.tasks.len() * size_of::<Task>()
    }
}

impl Orchestration {
    pub(super) fn start(calls: Arc<dyn Calls>, head: &RunHead, start: Start) -> Orchestration {
        let mut orchestration = Orchestration::new(calls, head, Instance::default());
        orchestration.record(Event::Started(start));
        orchestration
    }

    pub(super) fn resume(
        calls: Arc<dyn Calls>,
        head: &RunHead,
        turns: &[Bytes],
    ) -> Result<Orchestration, String> {
        let journal_bytes = turns.iter().map(Bytes::len).sum();
        Ok(Orchestration { journal_bytes, ..Orchestration::new(calls, head, Instance::fold(turns)?) })
    }

    fn new(calls: Arc<dyn Calls>, head: &RunHead, instance: Instance) -> Orchestration {
        Orchestration {
            calls,
            run: head.id,
            app: app_of(head).to_owned(),
            id: head.key.clone(),
            now_ms: head.updated_ms.max(head.id.started_ms).max(instance.updated_ms),
            instance,
            open_calls: BTreeMap::new(),
            open_episode: None,
            journal_bytes: 0,
            decision: Decision::default(),
        }
    }

    /// Nothing is recorded after the end.
    fn record(&mut self, event: Event) {
        if self.instance.end.is_none() {
            journal::append(&mut self.decision.events, self.now_ms, &event);
            self.instance.apply(self.now_ms, event);
        }
    }

    fn fail(&mut self, message: String) {
        self.record(Event::Ended(End::Failed(shortened(message))));
    }

    /// Differs between generations, so that a late result of an earlier generation is ignored.
    fn call_id(&self, number: u32) -> u64 {
        (self.instance.start.generation << 32) | u64::from(number)
    }

    /// Identifies an attempt of a task in the whole hub.
    fn attempt_id(&self, task: &Task) -> String {
        guid_of(&["attempt", &self.run.to_string(), &self.call_id(task.number).to_string()])
    }

    fn take(&mut self, input: Input) {
        match input {
            Input::Result { id, payload } => {
                if let Ok(reply) = payload.downcast::<Reply>() {
                    self.take_reply(id, *reply);
                }
            }
            Input::Signal(json) => match serde_json::from_slice(&json) {
                Ok(signal) => self.take_signal(signal),
                Err(_) => self.decision.rejects_signal = true,
            },
            Input::Cancel => self.record(Event::Ended(End::Terminated("the run was cancelled".to_owned()))),
            Input::Changed { .. } => {}
        }
    }

    fn take_signal(&mut self, signal: Signal) {
        match signal {
            Signal::Raise(event) if self.has_room_for(&event) => self.record(Event::Raised(event)),
            Signal::Raise(_) => self.decision.rejects_signal = true,
            Signal::Suspend(is_suspended) if is_suspended == self.instance.is_suspended => {}
            Signal::Suspend(is_suspended) => self.record(Event::Suspended(is_suspended)),
            Signal::Terminate(reason) => self.record(Event::Ended(End::Terminated(reason))),
            Signal::ChildEnded { task: position, nonce, outcome } => {
                let Some(task) = self.instance.tasks.get(position) else { return };
                let is_open = matches!(task.state, TaskState::Calling | TaskState::WaitingForChild { .. });
                if is_open && self.attempt_id(task) == nonce {
                    let id = self.call_id(task.number);
                    self.decision.abandoned.extend(self.open_calls.remove(&id).map(|_| id));
                    self.finish(position, outcome);
                }
            }
        }
    }

    /// An event that a task waits for is accepted even if other events have filled the buffer.
    fn has_room_for(&self, event: &ExternalEvent) -> bool {
        let all = self.instance.undelivered_events().chain([(&event.name, &event.input)]);
        let (count, bytes) = all.fold((0, 0), |(count, bytes), (name, input)| {
            (count + 1, bytes + name.len() + input.get().len())
        });
        (count <= EVENTS_MAX && bytes <= EVENT_BYTES_MAX) || self.instance.waiting_for(&event.name).is_some()
    }

    fn take_reply(&mut self, id: u64, reply: Reply) {
        match (self.open_calls.remove(&id), reply) {
            (None, Reply::Episode(state)) if id == self.call_id(EPISODE_CALL) => {
                // A suspended instance repeats the episode when it is resumed.
                let is_running = !self.instance.is_suspended && self.instance.end.is_none();
                let Some(episode) = self.open_episode.take().filter(|_| is_running) else { return };
                if let Err(message) = state.and_then(|json| self.take_answer(episode, Answer::read(&json)?)) {
                    self.fail(message);
                }
            }
            (None, Reply::Nothing) if id == self.call_id(EPISODE_CALL) => self.open_episode = None,
            (Some(task), Reply::Finished(outcome)) => self.finish(task, outcome),
            (Some(task), Reply::ChildStarted(run)) => {
                self.record(Event::ChildStarted { task, run: run.to_string() })
            }
            (Some(task), Reply::Accepted { location, delay_ms }) => {
                self.record(Event::Accepted { task, location, due_ms: self.now_ms.saturating_add(delay_ms) });
            }
            _ => {}
        }
    }

    fn finish(&mut self, task: usize, outcome: Outcome) {
        if self.instance.result_bytes + outcome.bytes() > DURABLE_CALL_BYTES_MAX {
            return self.fail(history_too_large());
        }
        self.record(Event::Finished { task, outcome });
    }

    fn take_answer(&mut self, episode: OpenEpisode, answer: Answer) -> Result<(), String> {
        let Answer { mut actions, mut cancelled, custom_status, next } = answer;
        if let Some(status) = custom_status.filter(|status| status.get() != self.instance.custom_status.get())
        {
            self.record(Event::CustomStatus(status));
        }
        if let Next::Fail(message) = next {
            return Err(message);
        }
        let tasks = &self.instance.tasks;
        check_replay(tasks, &actions)?;
        cancelled.retain(|task| tasks.get(*task).is_none_or(|task| task.state != TaskState::Cancelled));
        let actions = actions.split_off(tasks.len());
        let OpenEpisode { clock_ms, delivered } = episode;
        self.record(Event::Replayed { clock_ms, delivered, actions, cancelled });
        match next {
            Next::Complete(output) => self.record(Event::Ended(End::Completed(output))),
            Next::ContinueAsNew(input) => self.continue_as_new(input),
            Next::Wait | Next::Fail(_) => {}
        }
        Ok(())
    }

    /// Starts a new journal, which keeps the custom status and the events that the orchestrator hasn't seen.
    fn continue_as_new(&mut self, input: Raw) {
        let mut old = std::mem::take(&mut self.instance);
        self.decision.events.clear();
        self.decision.restart = true;
        self.open_calls.clear();
        self.journal_bytes = 0;
        let start = std::mem::take(&mut old.start);
        self.record(Event::Started(Start { input, generation: start.generation + 1, ..start }));
        for (name, input) in old.undelivered_events() {
            self.record(Event::Raised(ExternalEvent { name: name.clone(), input: input.clone() }));
        }
        self.record(Event::CustomStatus(old.custom_status));
    }

    fn fire_timers(&mut self) {
        let due = self.instance.tasks.iter().enumerate().filter_map(|(position, task)| match task.state {
            TaskState::Sleeping { due_ms } if due_ms <= self.now_ms => Some((due_ms, position)),
            _ => None,
        });
        let mut due: Vec<_> = due.collect();
        due.sort_unstable();
        for (due_ms, task) in due {
            self.finish(task, Outcome::Fired(due_ms));
        }
    }

    fn start_episode(&mut self) {
        let can_start = self.open_episode.is_none() && self.instance.end.is_none();
        let Some(delivered) = self.instance.next_delivery().filter(|_| can_start) else { return };
        let context = replay::context(&self.id, &self.instance, self.now_ms, delivered);
        if context.len() > DURABLE_CALL_BYTES_MAX {
            return self.fail(history_too_large());
        }
        let id = self.call_id(EPISODE_CALL);
        let episode = self.instance.episodes.len();
        let call = DurableCall {
            app: self.app.clone(),
            name: self.instance.start.name.clone(),
            is_activity: false,
            id: guid_of(&["episode", &self.run.to_string(), &id.to_string(), &episode.to_string()]),
            instance: self.id.clone(),
            input: context.into(),
        };
        self.open_episode = Some(OpenEpisode { clock_ms: self.now_ms, delivered });
        self.decision.calls.push(self.calls.clone().work(id, Call::Episode(call)));
    }

    /// Starts the calls that are due, and sets the time of the next turn.
    fn start_calls(&mut self, last_turn_ms: u64) {
        for (position, task) in self.instance.tasks.iter().enumerate() {
            let (is_due, wake_ms) = match task.state {
                TaskState::Calling => (true, None),
                TaskState::Polling { due_ms, .. } if due_ms <= self.now_ms => (true, None),
                TaskState::Polling { due_ms, .. } | TaskState::Sleeping { due_ms } => (false, Some(due_ms)),
                TaskState::WaitingForChild { since_ms, .. } => (
                    next_check_ms(since_ms, last_turn_ms) <= self.now_ms,
                    Some(next_check_ms(since_ms, self.now_ms)),
                ),
                TaskState::WaitingForEvent | TaskState::Finished | TaskState::Cancelled => continue,
            };
            self.decision.wake_ms = self.decision.wake_ms.into_iter().chain(wake_ms).min();
            let id = self.call_id(task.number);
            if is_due
                && !self.open_calls.contains_key(&id)
                && let Some(call) = self.call_of(position, task)
            {
                self.open_calls.insert(id, position);
                self.decision.calls.push(self.calls.clone().work(id, call));
            }
        }
    }

    fn call_of(&self, position: usize, task: &Task) -> Option<Call> {
        Some(match (&task.action, &task.state) {
            (Action::Activity { name, input, .. }, _) => Call::Activity(DurableCall {
                app: self.app.clone(),
                name: name.clone(),
                is_activity: true,
                id: self.attempt_id(task),
                instance: self.id.clone(),
                input: Bytes::copy_from_slice(input.get().as_bytes()),
            }),
            (Action::Child { .. }, TaskState::WaitingForChild { run, .. }) => {
                Call::CheckChild(RunId::parse(run)?)
            }
            (Action::Child { name, input, instance, version, .. }, _) => {
                let depth = self.instance.start.parent.as_ref().map_or(0, |parent| parent.depth) + 1;
                let start = Start {
                    name: name.clone(),
                    input: input.clone(),
                    version: version.clone(),
                    nonce: self.attempt_id(task),
                    parent: Some(Parent {
                        instance: self.id.clone(),
                        run: self.run.to_string(),
                        task: position,
                        depth,
                    }),
                    generation: 0,
                };
                Call::StartChild {
                    app: self.app.clone(),
                    id: instance.as_ref().unwrap_or(&start.nonce).clone(),
                    start,
                }
            }
            (Action::Http(request), TaskState::Polling { location, .. }) => {
                Call::Http { request: request.clone(), location: Some(location.clone()) }
            }
            (Action::Http(request), _) => Call::Http { request: request.clone(), location: None },
            (Action::Timer { .. } | Action::Wait { .. }, _) => return None,
        })
    }

    fn tell_parent(&mut self) {
        let Instance { start: Start { parent: Some(parent), nonce, .. }, end: Some(end), .. } =
            &self.instance
        else {
            return;
        };
        let Some(run) = RunId::parse(&parent.run) else { return };
        let signal = Signal::ChildEnded { task: parent.task, nonce: nonce.clone(), outcome: end.outcome() };
        let work = self.calls.clone().work(self.call_id(PARENT_CALL), Call::TellParent(run, signal));
        self.decision.calls.push(work);
    }
}

/// Checks that a replay has repeated the recorded actions. Otherwise results would go to the wrong tasks.
fn check_replay(tasks: &[Task], actions: &[Action]) -> Result<(), String> {
    if actions.len() > TASKS_MAX {
        return Err(format!(
            "it has more than {TASKS_MAX} tasks; continue as new, or use sub-orchestrations"
        ));
    }
    for (position, task) in tasks.iter().enumerate() {
        let (kind, name) = task.action.label();
        let replayed = actions.get(position).map(Action::label);
        if replayed != Some((kind, name)) {
            let replayed =
                replayed.map_or_else(|| "missing".to_owned(), |(kind, name)| format!("{kind} '{name}'"));
            return Err(format!(
                "Non-Deterministic workflow detected: task {position} was {kind} '{name}', but is now {replayed}"
            ));
        }
    }
    Ok(())
}

/// The first check of a child after `after_ms`. Checks fall on multiples of their interval, so children share turns.
fn next_check_ms(since_ms: u64, after_ms: u64) -> u64 {
    let (shortest, longest) = CHILD_CHECK_MS;
    let age_ms = after_ms.saturating_sub(since_ms).min(longest);
    let interval = (age_ms / shortest).next_power_of_two() * shortest;
    (after_ms.max(since_ms) + 1).next_multiple_of(interval)
}

fn history_too_large() -> String {
    format!(
        "its history has more than {DURABLE_CALL_BYTES_MAX} bytes; continue as new, or return smaller results"
    )
}

//! The state of a run, how events change it, and which move comes next.
//!
//! `apply` validates each event against the plan, so other code may index with the steps and frames that it finds here.
//! An action inside a skipped container or an untaken branch has no entry. Its status is derived.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use fleetline_expression::Value;

use super::variables::Variables;
use crate::call::{CallId, status_name};
use crate::journal::{Damaged, Ending, Event, Origin, TRIGGER_FAILED, TRIGGER_FAILED_FOR_ELEMENT, Work};
use crate::plan::Plan;
use crate::plan::action::{Action, Kind};
use crate::step::{Failure, Status, StepId};

/// A step that has begun or ended.
#[derive(Default)]
pub(crate) struct Step {
    /// How many steps began before it.
    pub order: usize,
    pub status: Status,
    pub start_ms: i64,
    pub end_ms: i64,
    pub inputs: Value,
    pub outputs: Value,
    pub error: Option<Box<Failure>>,
    pub tracked: Value,
    /// The frames of a loop's iterations.
    pub frames: Vec<u32>,
    /// The start, end and error of each attempt that was retried.
    pub attempts: Vec<(i64, i64, Failure)>,
}

const INTERRUPTED: &str = "a node stopped or the partition's leader changed before the result was stored, so the call was made again";

/// State that is only needed until a step ends.
pub(crate) struct Active {
    pub work: Work,
    pub deadline_ms: Option<i64>,
    /// The end of a `Wait`, or of the pause before the next call.
    pub wake_ms: Option<i64>,
    open_iterations: u32,
    pub exchange: Exchange,
}

/// The progress of a step's calls.
#[derive(Default)]
pub(crate) struct Exchange {
    /// How many calls came before the current call.
    pub sequence: u32,
    /// How often the current request has failed.
    pub retries: u32,
    sent_ms: i64,
    pub location: Option<String>,
    /// The elements of earlier pages.
    pub items: Vec<Value>,
    /// What the earlier attempts of a mail have achieved, or null.
    pub progress: Value,
    pub is_subscribed: bool,
}

impl Active {
    pub fn open_call(&self, id: StepId) -> Option<CallId> {
        let calls = matches!(self.work, Work::Call { .. } | Work::Webhook { .. });
        (calls && self.wake_ms.is_none() && !self.exchange.is_subscribed)
            .then(|| CallId::new(id, self.exchange.sequence))
    }

    pub fn due_ms(&self) -> Option<i64> {
        self.wake_ms.into_iter().chain(self.deadline_ms).min()
    }
}

/// One iteration of a loop.
pub(crate) struct Frame {
    pub owner: StepId,
    pub index: usize,
    /// How many actions directly inside the loop have not ended.
    open_actions: usize,
}

#[derive(Clone, Copy)]
pub(super) enum Move {
    Begin(StepId),
    Skip(StepId),
    TimeOut(StepId),
    /// A `Wait` is over.
    Wake(StepId),
    /// A retry or poll is due.
    Send(StepId),
    Iterate(StepId),
    /// Everything that a container has started has ended.
    Close(StepId),
    Finish,
}

pub(crate) struct State {
    pub plan: Arc<Plan>,
    pub origin: Origin,
    /// The time of the last turn. It never goes back.
    pub now_ms: i64,
    /// Its status is `Running` until the run ends.
    pub ending: Ending,
    pub steps: BTreeMap<StepId, Step>,
    pub active: BTreeMap<StepId, Active>,
    pub frames: BTreeMap<u32, Frame>,
    pub response: Option<StepId>,
    pub(super) variables: Variables,
    /// Contains every step that has a move, and possibly others.
    candidates: BTreeSet<StepId>,
    timers: BTreeSet<(i64, StepId)>,
}

impl State {
    pub fn new(plan: Arc<Plan>, origin: Origin) -> State {
        State {
            now_ms: origin.time_ms,
            origin,
            ending: Ending::default(),
            steps: BTreeMap::new(),
            active: BTreeMap::new(),
            frames: BTreeMap::new(),
            response: None,
            variables: Variables::default(),
            candidates: first_steps(&plan, 0, &plan.top_level).collect(),
            timers: BTreeSet::new(),
            plan,
        }
    }

    pub fn action(&self, id: StepId) -> &Action {
        &self.plan.actions[id.action()]
    }

    pub fn tracking_id(&self) -> &str {
        self.origin.firing.tracking_id.as_deref().unwrap_or(&self.origin.run)
    }

    /// The error of a run whose trigger couldn't be evaluated. A `Terminate` can give the same code, but is a step.
    pub fn trigger_error(&self) -> Option<&Failure> {
        let codes = [TRIGGER_FAILED, TRIGGER_FAILED_FOR_ELEMENT];
        self.ending
            .error
            .as_ref()
            .filter(|error| self.steps.is_empty() && codes.contains(&error.code.as_str()))
    }

    pub fn step_tracking_id(&self, id: StepId) -> String {
        format!("{}-{id}", self.origin.run)
    }

    pub fn next_frame(&self) -> u32 {
        self.frames.last_key_value().map_or(1, |(last, _)| last + 1)
    }

    /// A frame and the frames around it, without frame 0.
    pub fn frames_around(&self, frame: u32) -> impl Iterator<Item = (&u32, &Frame)> {
        std::iter::successors(self.frames.get_key_value(&frame), |(_, inner)| {
            self.frames.get_key_value(&inner.owner.frame())
        })
    }

    pub fn parent(&self, id: StepId) -> Option<StepId> {
        let parent = self.action(id).parent?;
        let owner = self.frames.get(&id.frame()).map(|frame| frame.owner);
        Some(owner.filter(|owner| owner.action() == parent).unwrap_or(id.with_action(parent)))
    }

    /// The active steps inside a container, or in the whole run.
    pub fn active_inside(&self, container: Option<StepId>) -> Vec<StepId> {
        if container.is_some_and(|container| self.action(container).branches.is_empty()) {
            return Vec::new();
        }
        let is_inside = |id: &StepId| {
            let mut around = std::iter::successors(self.parent(*id), |inner| self.parent(*inner));
            container.is_none_or(|container| around.any(|outer| outer == container))
        };
        self.active.keys().copied().filter(is_inside).collect()
    }

    /// The status of a step, or `None` if it may still begin.
    pub fn status(&self, id: StepId) -> Option<Status> {
        if let Some(step) = self.steps.get(&id) {
            return Some(step.status);
        }
        let is_skipped = match self.parent(id) {
            None => self.ending.status.has_ended(),
            Some(parent) => match self.active.get(&parent) {
                Some(active) => matches!(active.work, Work::Branch(taken) if taken != self.action(id).branch),
                None => self.status(parent).is_some(),
            },
        };
        is_skipped.then_some(Status::Skipped)
    }

    /// The `code` of a step that has ended.
    pub fn code(&self, id: StepId) -> Option<String> {
        let status = self.status(id).filter(|status| status.has_ended())?;
        let Some(step) = self.steps.get(&id).filter(|_| status != Status::Skipped) else {
            return Some("ActionSkipped".into());
        };
        let http_status = self.action(id).outside().and_then(|_| step.outputs["statusCode"].as_i64());
        Some(match &step.error {
            Some(error) => error.code.clone(),
            None if status == Status::Succeeded => status_name(http_status.unwrap_or(200)),
            None => status.name().into(),
        })
    }

    /// The step that makes a branch fail: a last action, or an action that only skipped actions lead back to.
    pub fn unhandled_failure(&self, frame: u32, members: &[usize]) -> Option<StepId> {
        let actions = &self.plan.actions;
        let mut pending: Vec<usize> =
            members.iter().rev().copied().filter(|member| actions[*member].successors.is_empty()).collect();
        let mut seen = BTreeSet::new();
        while let Some(action) = pending.pop() {
            let id = StepId::new(frame, action);
            match self.status(id) {
                Some(Status::Failed | Status::TimedOut) => return Some(id),
                Some(Status::Skipped) if seen.insert(action) => {
                    pending.extend(actions[action].run_after.iter().map(|(earlier, _)| *earlier));
                }
                _ => {}
            }
        }
        None
    }

    /// Exact after `next_move`, which removes the candidates that have no move.
    pub fn due_ms(&self) -> Option<i64> {
        if self.ending.status.has_ended() {
            None
        } else if self.active.is_empty() || !self.candidates.is_empty() {
            Some(self.now_ms)
        } else {
            self.timers.first().map(|(due_ms, _)| *due_ms)
        }
    }

    pub(super) fn next_move(&mut self) -> Option<Move> {
        if self.ending.status.has_ended() {
            return None;
        }
        while let Some(&id) = self.candidates.first() {
            let found = self.move_of(id);
            if found.is_some() {
                return found;
            }
            self.candidates.pop_first();
        }
        self.active.is_empty().then_some(Move::Finish)
    }

    /// The steps that may have got a move since the last call, for a caller that chooses the order of the moves itself.
    pub(super) fn take_candidates(&mut self) -> BTreeSet<StepId> {
        std::mem::take(&mut self.candidates)
    }

    pub(super) fn move_of(&self, id: StepId) -> Option<Move> {
        self.active.get(&id).map_or_else(|| self.first_move(id), |active| self.later_move(id, active))
    }

    fn first_move(&self, id: StepId) -> Option<Move> {
        if self.status(id).is_some() {
            return None;
        }
        let mut runs = true;
        for (earlier, statuses) in &self.action(id).run_after {
            runs &= statuses
                .contains(&self.status(id.with_action(*earlier)).filter(|status| status.has_ended())?);
        }
        Some(if runs { Move::Begin(id) } else { Move::Skip(id) })
    }

    fn later_move(&self, id: StepId, active: &Active) -> Option<Move> {
        let has_passed = |time_ms: Option<i64>| time_ms.is_some_and(|time_ms| time_ms <= self.now_ms);
        let has_ended = |inner: &usize| self.status(id.with_action(*inner)).is_some_and(Status::has_ended);
        let step = &self.steps[&id];
        let has_more = step.frames.len() < step.inputs.items().len();
        match active.work {
            Work::Sleep { due_ms } if due_ms <= self.now_ms && active.due_ms() == Some(due_ms) => {
                Some(Move::Wake(id))
            }
            Work::Branch(taken) if self.action(id).branches[taken].iter().rev().all(has_ended) => {
                Some(Move::Close(id))
            }
            Work::Foreach { .. } if !has_more && active.open_iterations == 0 => Some(Move::Close(id)),
            _ if has_passed(active.deadline_ms) => Some(Move::TimeOut(id)),
            Work::Foreach { width } if has_more && active.open_iterations < width => Some(Move::Iterate(id)),
            Work::Until { .. } if step.frames.is_empty() => Some(Move::Iterate(id)),
            Work::Until { .. } if active.open_iterations == 0 => Some(Move::Close(id)),
            Work::Call { .. } | Work::Webhook { .. } if has_passed(active.wake_ms) => Some(Move::Send(id)),
            _ => None,
        }
    }

    pub fn apply(&mut self, event: Event) -> Result<(), Damaged> {
        let step = event.step();
        let is_possible = !self.ending.status.has_ended() && step.is_none_or(|id| self.exists(id));
        is_possible.then(|| self.try_apply(event)).flatten().ok_or_else(|| match step {
            Some(step) => Damaged(format!("an event of step {step} doesn't fit the earlier events")),
            None => Damaged("an event doesn't fit the earlier events".into()),
        })
    }

    fn exists(&self, id: StepId) -> bool {
        let owner = self.frames.get(&id.frame()).map(|frame| frame.owner.action());
        (id.frame() == 0 || owner.is_some())
            && self.plan.actions.get(id.action()).is_some_and(|action| action.enclosing_loop == owner)
    }

    fn may_begin(&self, id: StepId) -> bool {
        self.first_move(id).is_some()
            && self.parent(id).is_none_or(|parent| self.active.contains_key(&parent))
    }

    fn try_apply(&mut self, event: Event) -> Option<()> {
        let now_ms = self.now_ms;
        match event {
            Event::Triggered(_) => return None,
            Event::Time(time_ms) => {
                self.now_ms = now_ms.max(time_ms);
                let due = self.timers.range((now_ms, StepId(0))..=(self.now_ms, StepId(u32::MAX)));
                self.candidates.extend(due.map(|(_, id)| *id));
            }
            Event::Began { step, inputs, timeout_ms, work } => self.begin(step, inputs, timeout_ms, work)?,
            Event::Iteration { step, frame } => self.iterate(step, frame)?,
            Event::Retry { step, error, due_ms, progress } => {
                let exchange = self.pause(step, Some(due_ms))?;
                exchange.retries += 1;
                if !progress.is_null() {
                    exchange.progress = progress;
                }
                let attempt = (exchange.sent_ms, now_ms, error);
                self.steps.get_mut(&step)?.attempts.push(attempt);
            }
            Event::Poll { step, location, due_ms, items } => {
                let exchange = self.pause(step, Some(due_ms))?;
                exchange.retries = 0;
                exchange.location = Some(location);
                exchange.items.extend(items);
            }
            Event::Sent(step) => {
                let exchange = self.pause(step, None)?;
                exchange.sequence += 1;
                exchange.sent_ms = now_ms;
            }
            Event::Interrupted(step) => {
                let sent_ms = std::mem::replace(&mut self.active.get_mut(&step)?.exchange.sent_ms, now_ms);
                self.steps.get_mut(&step)?.attempts.push((
                    sent_ms,
                    now_ms,
                    Failure::new("Interrupted", INTERRUPTED),
                ));
            }
            Event::Subscribed(step) => self.pause(step, None)?.is_subscribed = true,
            Event::Ended(step, ending) => self.end(step, ending)?,
            Event::Tracked(step, values) => self.steps.get_mut(&step)?.tracked = values,
            Event::Finished(ending) if ending.status.has_ended() => {
                self.cancel_inside(None);
                self.ending = ending;
            }
            Event::Finished(_) => return None,
        }
        Some(())
    }

    fn add_step(&mut self, id: StepId, inputs: Value) {
        self.steps
            .insert(id, Step { order: self.steps.len(), start_ms: self.now_ms, inputs, ..Step::default() });
    }

    fn begin(&mut self, id: StepId, inputs: Value, timeout_ms: Option<u64>, work: Work) -> Option<()> {
        self.may_begin(id).then_some(())?;
        let action = &self.plan.actions[id.action()];
        let mut wake_ms = None;
        match (&work, &action.kind) {
            (Work::Branch(taken), Kind::Scope | Kind::If | Kind::Switch(_)) => {
                self.candidates.extend(first_steps(&self.plan, id.frame(), action.branches.get(*taken)?));
            }
            (Work::Sleep { due_ms }, Kind::Wait) => wake_ms = Some(*due_ms),
            (Work::Foreach { width: 1.. }, Kind::Foreach { .. })
            | (Work::Until { .. }, Kind::Until { .. }) => {}
            (Work::Call { .. } | Work::Webhook { .. }, Kind::Outside(outside))
                if outside.channel.target(&inputs).is_ok() => {}
            _ => return None,
        }
        let deadline_ms = timeout_ms.map(|timeout_ms| self.now_ms.saturating_add_unsigned(timeout_ms));
        let exchange = Exchange { sent_ms: self.now_ms, ..Exchange::default() };
        let active = Active { work, deadline_ms, wake_ms, open_iterations: 0, exchange };
        self.timers.extend(active.due_ms().map(|due_ms| (due_ms, id)));
        self.active.insert(id, active);
        self.add_step(id, inputs);
        self.candidates.insert(id);
        Some(())
    }

    fn iterate(&mut self, id: StepId, frame: u32) -> Option<()> {
        let action = &self.plan.actions[id.action()];
        (action.is_loop() && (self.next_frame()..=StepId::FRAME_MAX).contains(&frame)).then_some(())?;
        let members = &action.branches[0];
        self.active.get_mut(&id)?.open_iterations += u32::from(!members.is_empty());
        let frames = &mut self.steps.get_mut(&id)?.frames;
        self.frames.insert(frame, Frame { owner: id, index: frames.len(), open_actions: members.len() });
        frames.push(frame);
        self.candidates.extend(first_steps(&self.plan, frame, members));
        Some(())
    }

    /// Sets or clears the time of a step's next call.
    fn pause(&mut self, id: StepId, wake_ms: Option<i64>) -> Option<&mut Exchange> {
        self.action(id).outside()?;
        let active = self.active.get_mut(&id)?;
        if let Some(due_ms) = active.due_ms() {
            self.timers.remove(&(due_ms, id));
        }
        active.wake_ms = wake_ms;
        self.timers.extend(active.due_ms().map(|due_ms| (due_ms, id)));
        self.candidates.insert(id);
        Some(&mut active.exchange)
    }

    fn end(&mut self, id: StepId, ending: Ending) -> Option<()> {
        let Ending { status, mut inputs, mut outputs, error } = ending;
        status.has_ended().then_some(())?;
        if !self.active.contains_key(&id) {
            self.may_begin(id).then_some(())?;
            match self.plan.actions[id.action()].kind {
                _ if status != Status::Succeeded => {}
                Kind::Compose => inputs = outputs.clone(),
                Kind::Response { .. } => {
                    inputs = outputs.clone();
                    self.response = Some(id);
                }
                ref kind @ (Kind::Initialize | Kind::Change(_)) => {
                    let updates = self.variables.prepare(&self.plan, kind, &inputs).ok()?;
                    outputs = self.variables.commit(&self.plan, updates);
                }
                _ => {}
            }
            self.add_step(id, inputs);
        } else if status == Status::TimedOut {
            self.cancel_inside(Some(id));
        }
        let step = self.deactivate(id, status)?;
        step.outputs = outputs;
        step.error = error.map(Box::new);

        let successors = &self.plan.actions[id.action()].successors;
        self.candidates.extend(successors.iter().map(|next| id.with_action(*next)));
        let Some(parent) = self.parent(id) else { return Some(()) };
        if successors.is_empty() {
            self.candidates.insert(parent);
        }
        if let Some(frame) = self.frames.get_mut(&id.frame()).filter(|frame| frame.owner == parent)
            && let Some(owner) = self.active.get_mut(&parent)
        {
            frame.open_actions -= 1;
            owner.open_iterations -= u32::from(frame.open_actions == 0);
        }
        Some(())
    }

    fn cancel_inside(&mut self, container: Option<StepId>) {
        for id in self.active_inside(container) {
            self.deactivate(id, Status::Cancelled);
        }
    }

    fn deactivate(&mut self, id: StepId, status: Status) -> Option<&mut Step> {
        if let Some(due_ms) = self.active.remove(&id).and_then(|active| active.due_ms()) {
            self.timers.remove(&(due_ms, id));
        }
        self.candidates.remove(&id);
        let step = self.steps.get_mut(&id)?;
        step.status = status;
        step.end_ms = self.now_ms;
        Some(step)
    }
}

/// The steps of a branch that begin when the branch begins.
fn first_steps(plan: &Plan, frame: u32, members: &[usize]) -> impl Iterator<Item = StepId> {
    let first = members.iter().filter(|member| plan.actions[**member].run_after.is_empty());
    first.map(move |member| StepId::new(frame, *member))
}

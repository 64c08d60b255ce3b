//! The state of an orchestration instance, which is a pure function of its journal.
//!
//! Results wait in the inbox until an episode delivers them. The packages number tasks from 0 in the order of their
//! actions. A wait for an event takes no number. A call with retries takes another number for each timer and each
//! further attempt, at the moment when the package reads the preceding message.

use bytes::Bytes;

use super::journal::{self, Action, End, Event, ExternalEvent, Outcome, Raw, Start};

#[derive(Debug, Default)]
pub(super) struct Instance {
    pub(super) start: Start,
    /// When this generation has started.
    pub(super) started_ms: u64,
    /// The time of the last event.
    pub(super) updated_ms: u64,
    pub(super) tasks: Vec<Task>,
    pub(super) episodes: Vec<Episode>,
    pub(super) inbox: Vec<Message>,
    /// The external events that no task waits for yet.
    early_events: Vec<ExternalEvent>,
    pub(super) custom_status: Raw,
    pub(super) is_suspended: bool,
    pub(super) end: Option<End>,
    /// The bytes of all results so far.
    pub(super) result_bytes: usize,
    next_number: u32,
}

#[derive(Debug)]
pub(super) struct Task {
    pub(super) action: Action,
    pub(super) state: TaskState,
    /// The number of its current attempt or timer.
    pub(super) number: u32,
    pub(super) started_ms: u64,
    /// The current attempt, counted from 1.
    attempt: u64,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum TaskState {
    /// A call has to be made, or is in progress.
    Calling,
    /// A timer, or the delay before a retry.
    Sleeping {
        due_ms: u64,
    },
    Polling {
        location: String,
        due_ms: u64,
    },
    WaitingForChild {
        run: String,
        since_ms: u64,
    },
    WaitingForEvent,
    /// Its message is in the inbox or in an episode.
    Finished,
    Cancelled,
}

#[derive(Debug)]
pub(super) struct Episode {
    pub(super) clock_ms: u64,
    pub(super) messages: Vec<Message>,
}

/// A result for the orchestrator.
#[derive(Debug)]
pub(super) struct Message {
    /// Always a valid position in [`Instance::tasks`].
    pub(super) task: usize,
    pub(super) number: u32,
    pub(super) at_ms: u64,
    pub(super) outcome: Outcome,
    /// Whether the orchestrator's code gets it. Other messages only advance a retry, and take a number. They come first in
    /// an episode, because the numbers that the code takes aren't known until it has answered.
    pub(super) is_final: bool,
}

impl Instance {
    pub(super) fn fold(turns: &[Bytes]) -> Result<Instance, String> {
        let mut instance = Instance::default();
        for turn in turns {
            for (at_ms, event) in journal::read(turn)? {
                instance.apply(at_ms, event);
            }
        }
        Ok(instance)
    }

    pub(super) fn apply(&mut self, at_ms: u64, event: Event) {
        match event {
            Event::Started(start) => *self = Instance { start, started_ms: at_ms, ..Instance::default() },
            Event::Replayed { clock_ms, delivered, actions, cancelled } => {
                self.deliver(clock_ms, delivered);
                for action in actions {
                    self.add_task(at_ms, action);
                }
                for task in cancelled {
                    self.set_state(task, TaskState::Cancelled);
                    self.inbox.retain(|message| message.task != task);
                }
                for event in std::mem::take(&mut self.early_events) {
                    self.raise(at_ms, event);
                }
            }
            Event::CustomStatus(status) => self.custom_status = status,
            Event::Finished { task, outcome } => self.finish(at_ms, task, outcome),
            Event::ChildStarted { task, run } => {
                self.set_state(task, TaskState::WaitingForChild { run, since_ms: at_ms })
            }
            Event::Accepted { task, location, due_ms } => {
                self.set_state(task, TaskState::Polling { location, due_ms })
            }
            Event::Raised(event) => self.raise(at_ms, event),
            Event::Suspended(is_suspended) => self.is_suspended = is_suspended,
            Event::Ended(end) => self.end = Some(end),
        }
        self.updated_ms = at_ms;
    }

    /// How many messages of the inbox the next episode delivers; `None` if no episode is needed.
    ///
    /// An external event always begins an episode. Otherwise an earlier message could make the orchestrator continue as
    /// new, and the event would be lost.
    pub(super) fn next_delivery(&self) -> Option<usize> {
        if self.is_suspended || (self.inbox.is_empty() && !self.episodes.is_empty()) {
            return None;
        }
        let is_event = |message: &Message| matches!(self.tasks[message.task].action, Action::Wait { .. });
        Some(self.inbox.iter().skip(1).position(is_event).map_or(self.inbox.len(), |position| position + 1))
    }

    /// The names and values of the external events that the orchestrator hasn't seen.
    pub(super) fn undelivered_events(&self) -> impl Iterator<Item = (&String, &Raw)> {
        let matched = self.inbox.iter().filter_map(|message| {
            match (&self.tasks[message.task].action, &message.outcome) {
                (Action::Wait { name }, Outcome::Returned(input)) => Some((name, input)),
                _ => None,
            }
        });
        matched.chain(self.early_events.iter().map(|event| (&event.name, &event.input)))
    }

    /// All messages, whether or not they were delivered.
    pub(super) fn messages(&self) -> impl Iterator<Item = &Message> {
        self.episodes.iter().flat_map(|episode| &episode.messages).chain(&self.inbox)
    }

    /// The task that gets an event of this name. The packages choose the newest.
    pub(super) fn waiting_for(&self, event: &str) -> Option<usize> {
        self.tasks.iter().rposition(|task| {
            matches!(task.state, TaskState::WaitingForEvent)
                && task.action.label().1.eq_ignore_ascii_case(event)
        })
    }

    fn deliver(&mut self, clock_ms: u64, count: usize) {
        let mut messages: Vec<Message> = self.inbox.drain(..count.min(self.inbox.len())).collect();
        messages.sort_by_key(|message| message.is_final);
        for message in messages.iter().filter(|message| !message.is_final) {
            let task = &mut self.tasks[message.task];
            task.number = self.next_number;
            self.next_number += 1;
            if matches!(message.outcome, Outcome::Fired(_)) {
                task.attempt += 1;
                task.state = TaskState::Calling;
            } else {
                let delay_ms = task.action.retry().map_or(0, |retry| retry.delay_ms(task.attempt));
                task.state = TaskState::Sleeping { due_ms: message.at_ms.saturating_add(delay_ms) };
            }
        }
        self.episodes.push(Episode { clock_ms, messages });
    }

    fn add_task(&mut self, at_ms: u64, action: Action) {
        let state = match action {
            Action::Timer { due_ms } => TaskState::Sleeping { due_ms },
            Action::Wait { .. } => TaskState::WaitingForEvent,
            _ => TaskState::Calling,
        };
        let number = self.next_number;
        self.next_number += u32::from(state != TaskState::WaitingForEvent);
        self.tasks.push(Task { action, state, number, started_ms: at_ms, attempt: 1 });
    }

    fn set_state(&mut self, task: usize, state: TaskState) {
        if let Some(task) = self.tasks.get_mut(task) {
            task.state = state;
        }
    }

    fn finish(&mut self, at_ms: u64, position: usize, outcome: Outcome) {
        let Some(task) = self.tasks.get_mut(position) else { return };
        let is_final = match (task.action.retry(), &outcome) {
            (Some(_), Outcome::Failed(_)) => false,
            (Some(retry), Outcome::Fired(_)) => task.attempt >= retry.attempts,
            _ => true,
        };
        task.state = TaskState::Finished;
        self.result_bytes += outcome.bytes();
        self.inbox.push(Message { task: position, number: task.number, at_ms, outcome, is_final });
    }

    /// An event is held back until a task waits for it, because Python keeps only one early event of each name.
    fn raise(&mut self, at_ms: u64, event: ExternalEvent) {
        match self.waiting_for(&event.name) {
            Some(task) => self.finish(at_ms, task, Outcome::Returned(event.input)),
            None => self.early_events.push(event),
        }
    }
}

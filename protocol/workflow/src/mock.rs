//! Runs a workflow on virtual time, and answers its calls from a table. Nothing is sent or stored.

use std::collections::BTreeMap;
use std::sync::Arc;

use fleetline_expression::{Context, FixedContext, Object, Value};

use crate::call::{Call, Outcome, Purpose};
use crate::check::Workflow;
use crate::history::History;
use crate::host::{Host, Secrets};
use crate::journal::Firing;
use crate::limits::{JOURNAL_BYTES_MAX, MOCK_OPERATIONS_MAX, duration, number};
use crate::plan::diagnostics::suggestion;
use crate::run::{Input, Run, Turn};
use crate::step::{Failure, StepId};
use crate::trigger::TriggerKind;

/// The name of the mock for all actions that have no mock of their own.
const ANY_ACTION: &str = "*";
/// The journals of all runs of one `splitOn`.
const JOURNALS_BYTES_MAX: usize = 2 * JOURNAL_BYTES_MAX;

/// The replies to the calls of each action. The last reply of an action repeats.
#[derive(Clone, Debug, Default)]
pub struct Mocks(Vec<(String, Vec<Reply>)>);

#[derive(Clone, Debug)]
struct Reply {
    outcome: Outcome,
    delay_ms: u64,
    /// For a webhook: the delay after the reply, and the callback's outputs.
    callback: Option<(u64, Value)>,
}

impl Mocks {
    /// Reads an object that has a reply, or a list of replies, for the names of actions and for `*`.
    pub fn parse(mocks: &Value) -> Result<Mocks, String> {
        if !mocks.is_null() && mocks.as_object().is_none() {
            return Err("the mocks must be an object with an entry for each action".into());
        }
        let entries = mocks.entries().map(|(action, replies)| {
            let replies =
                replies.as_array().filter(|list| !list.is_empty()).unwrap_or(std::slice::from_ref(replies));
            let replies: Result<_, String> = replies.iter().map(Reply::parse).collect();
            Ok((action.clone(), replies.map_err(|error| format!("mock {action}: {error}"))?))
        });
        entries.collect::<Result<_, String>>().map(Mocks)
    }

    fn check(&self, workflow: &Workflow) -> Result<(), String> {
        let plan = &workflow.plan;
        let calls =
            |name: &str| plan.find_action(name).is_some_and(|found| plan.actions[found].outside().is_some());
        let Some((name, _)) = self.0.iter().find(|(name, _)| name != ANY_ACTION && !calls(name)) else {
            return Ok(());
        };
        let callers = plan.actions.iter().filter(|action| action.outside().is_some());
        let hint = suggestion(name, callers.map(|action| action.name.as_str()));
        Err(format!("mock {name}: no action with this name makes a call{hint}"))
    }

    fn reply(&self, action: &str, earlier_calls: usize) -> Reply {
        let named =
            |wanted: &str| self.0.iter().find(|(name, _)| name.to_lowercase() == wanted.to_lowercase());
        let replies = named(action).or_else(|| named(ANY_ACTION)).map_or(&[][..], |(_, replies)| replies);
        replies.get(earlier_calls).or(replies.last()).cloned().unwrap_or_else(|| {
            let empty = message(&Value::object([("body", Value::from(Object::new()))]), 200);
            Reply { outcome: Outcome::response(empty.clone()), delay_ms: 0, callback: Some((0, empty)) }
        })
    }
}

impl Reply {
    fn parse(reply: &Value) -> Result<Reply, String> {
        check_keys("a reply", reply, &["statusCode", "headers", "body", "error", "delay", "callback"])?;
        let outputs = message(reply, number("statusCode", &reply["statusCode"], 100..=599, 200)?);
        let callback = match &reply["callback"] {
            Value::Null => Some((0, outputs.clone())),
            Value::Bool(false) => None,
            callback => {
                check_keys("a callback", callback, &["headers", "body", "delay"])?;
                Some((duration("delay", &callback["delay"])?.unwrap_or(0), message(callback, 200)))
            }
        };
        let outcome = match reply.get("error") {
            Some(error) => Outcome::unreachable(error.to_text()),
            None => Outcome::response(outputs),
        };
        Ok(Reply { outcome, delay_ms: duration("delay", &reply["delay"])?.unwrap_or(0), callback })
    }
}

fn check_keys(what: &str, value: &Value, known: &[&str]) -> Result<(), String> {
    let object = value.as_object().ok_or_else(|| format!("{what} must be an object"))?;
    match object.keys().find(|key| !known.contains(&key.as_str())) {
        Some(key) => Err(format!("{what} has no field {key}; its fields are {}", known.join(", "))),
        None => Ok(()),
    }
}

fn message(given: &Value, status: u32) -> Value {
    let headers = given.get("headers").cloned().unwrap_or_else(|| Value::from(Object::new()));
    let mut outputs = Value::object([("statusCode", Value::from(status)), ("headers", headers)]);
    if let Some(body) = given.get("body") {
        outputs.insert("body", body);
    }
    outputs
}

/// A host whose clock is a field, and whose random numbers follow from its start time.
pub struct VirtualHost {
    /// The current time in Unix milliseconds.
    pub now_ms: i64,
    /// When expressions have used this many more operations, [`complete`] fails the run.
    pub operations_left: usize,
    generator: FixedContext,
    secrets: Arc<Secrets>,
}

impl VirtualHost {
    /// Creates a host with the workflow's secrets.
    pub fn new(workflow: &Workflow, now_ms: i64) -> VirtualHost {
        let generator = FixedContext { seed: now_ms.unsigned_abs(), ..FixedContext::default() };
        VirtualHost {
            now_ms,
            operations_left: MOCK_OPERATIONS_MAX,
            generator,
            secrets: workflow.secrets.clone(),
        }
    }
}

impl Host for VirtualHost {
    fn now_ms(&mut self) -> i64 {
        self.now_ms
    }

    fn random(&mut self) -> u64 {
        self.generator.random()
    }

    fn spend(&mut self, operations: usize) {
        self.operations_left = self.operations_left.saturating_sub(operations);
    }

    fn should_yield(&mut self) -> bool {
        self.operations_left == 0
    }

    fn secrets(&self) -> &Secrets {
        &self.secrets
    }

    fn callback_url(&self, run: &str, step: Option<StepId>) -> String {
        let path = step.map_or_else(|| "invoke".to_owned(), |step| format!("runs/{run}/callbacks/{step}"));
        format!("https://mock.invalid/{path}?sig=mock")
    }
}

/// The result of a run on mocks.
#[derive(Clone, Debug)]
pub struct MockRun {
    /// The run as the hub would show it. Its status is `Running` if it waits for a callback that never comes.
    pub history: History,
    /// The calls that the run made. Their secrets are not hidden.
    pub calls: Vec<Call>,
    /// The events of each turn.
    pub journal: Vec<Vec<u8>>,
}

/// Fires the workflow's first trigger, and completes each run that it starts.
pub fn run(
    workflow: &Workflow,
    trigger_outputs: Value,
    mocks: &Mocks,
    now_ms: i64,
) -> Result<Vec<MockRun>, String> {
    mocks.check(workflow)?;
    let trigger = workflow.triggers.first().ok_or("the workflow has no trigger")?;
    if let TriggerKind::Request(request) = &trigger.kind {
        request
            .validate(&trigger_outputs["body"])
            .map_err(|error| format!("the trigger refuses this input: {error}"))?;
    }
    let host = &mut VirtualHost::new(workflow, now_ms);
    let (mut runs, mut bytes) = (Vec::new(), 0);
    for firing in trigger.fire(&workflow.plan, trigger_outputs, host)? {
        if bytes > JOURNALS_BYTES_MAX {
            return Err(format!("the runs exceed {JOURNALS_BYTES_MAX} bytes of history; use fewer elements"));
        }
        host.now_ms = now_ms;
        let run = Run::start(workflow.plan.clone(), &format!("mock-{}", runs.len() + 1), "1", firing, now_ms);
        let completed = complete(run, mocks, host, |run, inputs, host| run.turn(inputs, host));
        bytes += completed.journal.iter().map(Vec::len).sum::<usize>();
        runs.push(completed);
    }
    Ok(runs)
}

/// Completes one run, without applying the trigger's conditions or `splitOn`.
pub fn run_firing(
    workflow: &Workflow,
    firing: Firing,
    mocks: &Mocks,
    now_ms: i64,
) -> Result<MockRun, String> {
    mocks.check(workflow)?;
    let run = Run::start(workflow.plan.clone(), "mock-1", "1", firing, now_ms);
    Ok(complete(run, mocks, &mut VirtualHost::new(workflow, now_ms), |run, inputs, host| {
        run.turn(inputs, host)
    }))
}

/// Calls `take_turn` until the run ends or nothing more can happen. The limit on journals ends an endless run.
pub fn complete(
    mut run: Run,
    mocks: &Mocks,
    host: &mut VirtualHost,
    mut take_turn: impl FnMut(&mut Run, Vec<Input>, &mut VirtualHost) -> Turn,
) -> MockRun {
    let (mut calls, mut journal, mut inputs) = (Vec::new(), Vec::new(), Vec::new());
    let mut call_counts = BTreeMap::<usize, usize>::new();
    // By time of arrival, and then in the order of the calls.
    let mut arrivals = BTreeMap::<(i64, usize), Input>::new();
    loop {
        if host.operations_left == 0 {
            inputs.push(Input::Fail(Failure::new(
                "LimitExceeded",
                "the run computes too much to be run on mocks",
            )));
        }
        let turn = take_turn(&mut run, std::mem::take(&mut inputs), host);
        journal.extend(Some(turn.events).filter(|events| !events.is_empty()));
        for call in turn.calls {
            if call.purpose != Purpose::Unsubscribe {
                let count = call_counts.entry(call.step.action()).or_default();
                let Reply { outcome, delay_ms, callback } = mocks.reply(&call.action, *count);
                *count += 1;
                let (reply_ms, order) = (host.now_ms.saturating_add_unsigned(delay_ms), 2 * calls.len());
                if let (Purpose::Subscribe { .. }, None, Some((delay_ms, outputs))) =
                    (&call.purpose, &outcome.error, callback)
                {
                    let callback_ms = reply_ms.saturating_add_unsigned(delay_ms);
                    arrivals.insert((callback_ms, order + 1), Input::Callback { step: call.step, outputs });
                }
                arrivals.insert((reply_ms, order), Input::Result { call: call.id, outcome });
            }
            calls.push(call);
        }
        match (arrivals.first_entry(), turn.due_ms) {
            _ if turn.status.has_ended() => break,
            (Some(arrival), due_ms) if due_ms.is_none_or(|due_ms| arrival.key().0 < due_ms) => {
                host.now_ms = arrival.key().0;
                inputs.push(arrival.remove());
            }
            (_, Some(due_ms)) => host.now_ms = host.now_ms.max(due_ms),
            (_, None) => break,
        }
    }
    MockRun { history: History::of(&run, true), calls, journal }
}

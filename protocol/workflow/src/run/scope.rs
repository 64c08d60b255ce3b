//! Evaluates the expressions of one step against the state of its run.

use fleetline_expression::{Budget, Context, Source, Template, Value, time};

use super::state::{Frame, State};
use crate::hide_errors;
use crate::host::Host;
use crate::limits::FOREACH_ITEMS_MAX;
use crate::redact_credentials::{is_secret_key, redact};
use crate::step::{Failure, Status, StepId, shorten};
use crate::trigger;

/// The code of a step whose expression failed.
pub(crate) const INVALID_TEMPLATE: &str = "InvalidTemplate";
/// How much of a failed expression its error quotes.
const QUOTED_CHARS_MAX: usize = 400;

pub(super) struct Scope<'a> {
    pub state: &'a State,
    host: &'a mut dyn Host,
    /// `None` for the outputs of the run.
    step: Option<StepId>,
    /// The iteration in which names are resolved.
    pub frame: u32,
    /// The current element of a `Query`, `Select` or `Table`.
    pub item: Option<Value>,
    /// Shared by all expressions of the step.
    budget: Budget,
    /// How many steps the expressions have looked up.
    lookups: usize,
    /// Values that are expensive to build, so that they are not built again for each element.
    cache: Vec<(Source, String, Value)>,
}

impl<'a> Scope<'a> {
    pub fn new(state: &'a State, host: &'a mut dyn Host, step: Option<StepId>) -> Scope<'a> {
        let frame = step.map_or(0, StepId::frame);
        Scope {
            state,
            host,
            step,
            frame,
            item: None,
            budget: Budget::default(),
            lookups: 0,
            cache: Vec::new(),
        }
    }

    /// The error names the place, and quotes no value of a hidden step.
    pub fn evaluate(&mut self, field: &str, template: &Template) -> Result<Value, Failure> {
        let mut budget = std::mem::take(&mut self.budget);
        let before = budget.operations_used() + self.lookups;
        let result = template.evaluate_within(self, &mut budget);
        self.host.spend(budget.operations_used() + self.lookups - before);
        self.budget = budget;
        result.map_err(|error| {
            let is_hidden = self.step.is_some_and(|step| self.state.action(step).is_hidden())
                || error.path.iter().any(|key| is_secret_key(key));
            let path = error.path.iter().fold(field.to_owned(), |path, key| path + "." + key);
            let message = match &error.expression {
                _ if is_hidden => format!("{path}: {}", hide_errors::expression(&error)),
                Some(text) => format!("{path}: {error} (in {})", shorten(text.clone(), QUOTED_CHARS_MAX)),
                None => format!("{path}: {error}"),
            };
            Failure::new(INVALID_TEMPLATE, message)
        })
    }

    pub fn test(&mut self, field: &str, condition: &Template) -> Result<bool, Failure> {
        let value = self.evaluate(field, condition)?;
        value.as_bool().ok_or_else(|| wrong_type(field, "a boolean", &value))
    }

    pub fn callback_url(&self) -> String {
        let is_webhook =
            |step: &StepId| self.state.action(*step).outside().is_some_and(|outside| outside.is_webhook);
        self.host.callback_url(&self.state.origin.run, self.step.filter(is_webhook))
    }

    fn find_action(&self, name: &str) -> Result<usize, String> {
        self.state.plan.find_action(name).ok_or_else(|| format!("there is no action {name}"))
    }

    fn iteration(&self, name: &str) -> Result<&'a Frame, String> {
        let action = self.find_action(name)?;
        let mut around = self.state.frames_around(self.frame).map(|(_, frame)| frame);
        around
            .find(|frame| frame.owner.action() == action)
            .ok_or_else(|| format!("this action is not inside {name}"))
    }

    fn element(&self, frame: &Frame) -> Option<Value> {
        let elements = self.state.steps[&frame.owner].inputs.items();
        elements.get(frame.index).filter(|_| self.state.action(frame.owner).is_foreach()).cloned()
    }

    /// The steps that the name of an action means here, and whether they form a list.
    ///
    /// Inside a loop that is the current iteration. After a `Foreach` it is all iterations, and after an `Until` the last.
    fn resolve(&self, action: usize) -> (Vec<StepId>, bool) {
        let state = self.state;
        let Some(owner) = state.plan.actions[action].enclosing_loop else {
            return (vec![StepId::new(0, action)], false);
        };
        if let Some((frame, _)) =
            state.frames_around(self.frame).find(|(_, frame)| frame.owner.action() == owner)
        {
            return (vec![StepId::new(*frame, action)], false);
        }
        let (loops, is_list) = self.resolve(owner);
        let is_foreach = state.plan.actions[owner].is_foreach();
        let frames = loops.iter().filter_map(|id| state.steps.get(id)).flat_map(|step| {
            &step.frames[if is_foreach { 0 } else { step.frames.len().saturating_sub(1) }..]
        });
        (frames.map(|frame| StepId::new(*frame, action)).collect(), is_list || is_foreach)
    }

    fn count_lookups(&mut self, count: usize) -> Result<(), String> {
        self.lookups += count;
        if self.lookups > 2 * FOREACH_ITEMS_MAX {
            return Err("the expression reads too many loop iterations".into());
        }
        Ok(())
    }

    /// The value of `outputs(name)`, `actions(name)` or `result(name)`.
    fn read_steps(&mut self, source: Source, name: &str) -> Result<Value, String> {
        let action = self.find_action(name)?;
        let (steps, is_list) = self.resolve(action);
        self.count_lookups(steps.len())?;
        let mut values = steps.into_iter().map(|id| match source {
            Source::Outputs => {
                Ok(self.state.steps.get(&id).map(|step| step.outputs.clone()).unwrap_or_default())
            }
            Source::Result => self.results(id),
            _ => Ok(self.describe(id)),
        });
        if is_list { values.collect() } else { values.next().unwrap_or(Ok(Value::Null)) }
    }

    fn results(&mut self, container: StepId) -> Result<Value, String> {
        let state = self.state;
        let action = state.action(container);
        if action.branches.is_empty() {
            return Err(format!("{} contains no actions", action.name));
        }
        let members = action.branches.iter().flatten().copied();
        let frames = state.steps.get(&container).map_or(&[][..], |step| &step.frames);
        self.count_lookups(members.clone().count() * frames.len().max(1))?;
        if !action.is_loop() {
            return Ok(members.map(|member| self.describe(container.with_action(member))).collect());
        }
        let summaries = members.map(|member| {
            let steps = frames.iter().map(|frame| StepId::new(*frame, member));
            let occurs = |status: &Status| steps.clone().any(|id| state.status(id) == Some(*status));
            let worst = [Status::Failed, Status::TimedOut, Status::Cancelled, Status::Succeeded]
                .into_iter()
                .find(occurs);
            Value::object([
                ("name", Value::from(&state.plan.actions[member].name)),
                ("outputs", steps.map(|id| self.describe(id)).collect()),
                ("status", Value::from(worst.unwrap_or(Status::Skipped).name())),
                ("repetitionCount", Value::from(frames.len())),
            ])
        });
        Ok(summaries.collect())
    }

    /// The value of `actions(name)`.
    fn describe(&self, id: StepId) -> Value {
        let state = self.state;
        let action = state.action(id);
        let mut record = Value::object([("name", Value::from(&action.name))]);
        if let Some(step) = state.steps.get(&id) {
            // Error handlers often log the whole record as text, in which the history couldn't find credentials.
            record.insert(
                "inputs",
                if action.outside().is_some() { redact(&step.inputs) } else { step.inputs.clone() },
            );
            record.insert("outputs", &step.outputs);
            record.insert("startTime", time::format_ms(step.start_ms));
            record.insert("endTime", step.status.has_ended().then(|| time::format_ms(step.end_ms)));
            if let Some(error) = &step.error {
                record.insert("error", error.to_value());
            }
            if !step.tracked.is_null() {
                record.insert("trackedProperties", &step.tracked);
            }
        }
        record.insert("trackingId", state.step_tracking_id(id));
        record.insert("clientTrackingId", state.tracking_id());
        record.insert("code", state.code(id));
        record.insert("status", state.status(id).unwrap_or(Status::Waiting).name());
        record
    }

    fn describe_workflow(&self) -> Value {
        let origin = &self.state.origin;
        let mut workflow = self.state.plan.describe();
        let run = Value::object([
            ("id", Value::from(format!("{}/runs/{}", workflow["id"].to_text(), origin.run))),
            ("name", Value::from(&origin.run)),
            ("type", Value::from("Microsoft.Logic/workflows/runs")),
        ]);
        workflow.insert("version", &origin.version);
        workflow.insert("run", run);
        workflow
    }

    fn read_cached(&mut self, source: Source, name: &str) -> Result<Value, String> {
        let key = name.to_lowercase();
        if let Some((_, _, value)) = self.cache.iter().find(|cached| cached.0 == source && cached.1 == key) {
            return Ok(value.clone());
        }
        let value = match source {
            Source::Variable => self.state.variables.read(&self.state.plan, name)?,
            _ => self.read_steps(source, name)?,
        };
        self.cache.push((source, key, value.clone()));
        Ok(value)
    }
}

impl Context for Scope<'_> {
    fn read(&mut self, source: Source, name: &str) -> Result<Value, String> {
        let state = self.state;
        let origin = &state.origin;
        match source {
            Source::TriggerOutputs => Ok(origin.firing.outputs.clone()),
            Source::Trigger => {
                let mut record =
                    trigger::describe(&origin.firing.trigger, &origin.firing.outputs, origin.time_ms);
                record.insert("trackingId", &origin.run);
                record.insert("clientTrackingId", state.tracking_id());
                record.insert("originHistoryName", &origin.run);
                Ok(record)
            }
            Source::Action | Source::Outputs | Source::Result | Source::Variable => {
                self.read_cached(source, name)
            }
            Source::CurrentAction => {
                Ok(self.describe(self.step.ok_or("action() is only available in an action")?))
            }
            Source::Item => {
                let of_loop = || state.frames_around(self.frame).find_map(|(_, frame)| self.element(frame));
                self.item.clone().or_else(of_loop).ok_or_else(|| "there is no current item here".into())
            }
            Source::Items => {
                self.element(self.iteration(name)?).ok_or_else(|| format!("{name} is not a Foreach"))
            }
            Source::IterationIndexes => Ok(Value::from(self.iteration(name)?.index)),
            Source::Parameter | Source::AppSetting => {
                state.plan.configured(source, name, self.host.secrets())
            }
            Source::Workflow => Ok(self.describe_workflow()),
            Source::CallbackUrl => Ok(Value::from(self.callback_url())),
        }
    }

    fn now_ms(&mut self) -> i64 {
        self.state.now_ms
    }

    fn random(&mut self) -> u64 {
        self.host.random()
    }
}

pub(super) fn wrong_type(field: &str, expected: &str, found: &Value) -> Failure {
    Failure::new(INVALID_TEMPLATE, format!("{field} must be {expected}, not {}", found.type_name()))
}

//! Triggers, which start the runs of a workflow. `check` compiles triggers, and the engine fires them.

use fleetline_expression::{Budget, Context, Source, Template, Value, time};

use crate::connectors::alarm_filter::AlarmFilter;
use crate::connectors::{HubTrigger, ReceiveShape};
use crate::hide_errors;
use crate::host::Host;
use crate::journal::{Firing, TRIGGER_FAILED, TRIGGER_FAILED_FOR_ELEMENT, TriggerResult};
use crate::limits::{NAME_BYTES_MAX, SPLIT_BYTES_MAX, SPLIT_MAX, VALUE_BYTES_MAX, measure};
use crate::plan::Plan;
use crate::recurrence::Recurrence;
use crate::run::Run;
use crate::schema::Schema;
use crate::step::Failure;

/// Room for the headers and query parameters beside a body of the largest size.
const ENVELOPE_BYTES: usize = 64 << 10;

/// A trigger of a deployed workflow.
#[derive(Clone, Debug)]
pub struct Trigger {
    /// The name in the definition.
    pub name: String,
    /// The `type` in the definition.
    pub type_name: String,
    /// The source of its events.
    pub kind: TriggerKind,
    /// The limit on simultaneous runs.
    pub concurrency: Option<Concurrency>,
    pub(crate) queue: Option<String>,
    pub(crate) alarms: Option<AlarmFilter>,
    pub(crate) conditions: Vec<Template>,
    pub(crate) split_on: Option<Template>,
    pub(crate) tracking_id: Template,
}

/// A limit on simultaneous runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Concurrency {
    /// How many runs may execute at the same time.
    pub runs: u32,
    /// How many more runs may wait.
    pub waiting: u32,
}

/// The source of a trigger's events.
#[derive(Clone, Debug)]
pub enum TriggerKind {
    /// An HTTP request. Forwarded triggers of connectors are also of this kind.
    Request(RequestTrigger),
    /// A schedule.
    Recurrence(Recurrence),
    /// A schedule that makes up every missed window.
    SlidingWindow {
        /// The windows.
        recurrence: Recurrence,
        /// How long after its window a run starts.
        delay_ms: u64,
    },
    /// The hub's own connector.
    Hub {
        /// The operation.
        trigger: HubTrigger,
        /// The pattern of device IDs, or the topic filter.
        filter: Option<String>,
        /// Whether a record is ignored while its device or topic has an active run.
        one_run_per_device: bool,
    },
    /// A connection of the kind `stream`.
    Stream {
        /// The connection's name.
        connection: String,
        /// The form of the trigger's body.
        shape: ReceiveShape,
    },
}

/// The requests that a trigger accepts.
#[derive(Clone, Debug, Default)]
pub struct RequestTrigger {
    /// The HTTP method in upper case, if the definition names it.
    pub method: Option<String>,
    /// The path after `invoke`, with parameters in braces.
    pub relative_path: Option<String>,
    /// Whether the outputs keep the `Authorization` header.
    pub include_authorization: bool,
    pub(crate) schema: Option<Schema>,
}

impl RequestTrigger {
    /// Matches the decoded segments after `invoke`. Returns the path's parameters, which are null if it has none.
    pub fn match_path(&self, segments: &[impl AsRef<str>]) -> Option<Value> {
        let mut given = segments.iter().map(AsRef::as_ref).filter(|segment| !segment.is_empty());
        let mut parameters = Value::Null;
        for pattern in self.relative_path.as_deref().unwrap_or("").split('/').filter(|part| !part.is_empty())
        {
            let segment = given.next()?;
            match pattern.strip_prefix('{').and_then(|rest| rest.strip_suffix('}')) {
                Some(name) => parameters.insert(name, segment),
                None if pattern.eq_ignore_ascii_case(segment) => {}
                None => return None,
            }
        }
        given.next().is_none().then_some(parameters)
    }

    /// Validates a request's body, if the trigger has the option `EnableSchemaValidation`.
    pub fn validate(&self, body: &Value) -> Result<(), String> {
        self.schema.as_ref().map_or(Ok(()), |schema| schema.validate(body))
    }
}

impl Trigger {
    /// The queue, topic or event hub that a [`TriggerKind::Stream`] names, if that is the same in every run.
    pub fn queue(&self) -> Option<&str> {
        self.queue.as_deref()
    }

    /// The rule to which the hub trigger `alarm` is restricted.
    pub fn alarm_rule(&self) -> Option<&str> {
        self.alarms.as_ref()?.rule.as_deref()
    }

    /// The period of `collectFor`, whose alarms start one run together.
    pub fn collect_ms(&self) -> Option<u64> {
        self.alarms.as_ref()?.collect_ms
    }

    /// The runs that an event starts. With `splitOn`, the conditions apply to each element.
    ///
    /// With `collectFor`, a run's body is `{count, alarms}`. A single event that passes the filter and the conditions becomes
    /// such a list. A list passes unchanged.
    ///
    /// An element whose condition can't be evaluated gets a failed run, after the other runs. If no element starts a run, that
    /// error is returned instead.
    pub fn fire(&self, plan: &Plan, outputs: Value, host: &mut dyn Host) -> Result<Vec<Firing>, String> {
        let mut event = TriggerEvent { name: &self.name, plan, outputs, host };
        let budget = &mut Budget::default();
        let collects = self.collect_ms().is_some();
        if collects && event.outputs["body"]["alarms"].as_array().is_some() {
            return Ok(vec![self.firing(&mut event, budget)?]);
        }
        if self.alarms.as_ref().is_some_and(|filter| !filter.passes(&event.outputs["body"])) {
            return Ok(Vec::new());
        }
        let Some(split_on) = &self.split_on else {
            if !self.wants(&mut event, budget)? {
                return Ok(Vec::new());
            }
            if collects {
                let alarms = std::iter::once(event.outputs["body"].clone()).collect();
                event.outputs.insert("body", Value::object([("count", Value::Int(1)), ("alarms", alarms)]));
            }
            return Ok(vec![self.firing(&mut event, budget)?]);
        };
        let elements = event.evaluate("splitOn", split_on, budget)?;
        if !elements.is_null() && elements.as_array().is_none() {
            return Err(format!("splitOn must give an array, not {}", elements.type_name()));
        }
        if elements.items().len() > SPLIT_MAX {
            return Err(format!(
                "splitOn gives {} elements; the limit is {SPLIT_MAX}",
                elements.items().len()
            ));
        }
        let (mut firings, mut failed, mut bytes, mut last_error) = (Vec::new(), Vec::new(), 0, None);
        for element in elements.items() {
            event.outputs.insert("body", element);
            match self.wants(&mut event, budget) {
                Ok(true) => {
                    firings.push(self.firing(&mut event, budget)?);
                    bytes += event.outputs.to_json().len();
                }
                Ok(false) => {}
                Err(error) => {
                    failed.push(self.failed_with(TRIGGER_FAILED_FOR_ELEMENT, event.outputs.clone(), &error));
                    bytes += event.outputs.to_json().len();
                    last_error = Some(error);
                }
            }
            if bytes > SPLIT_BYTES_MAX {
                return Err(format!("the runs of splitOn exceed the limit of {SPLIT_BYTES_MAX} bytes"));
            }
        }
        if let Some(error) = last_error.filter(|_| firings.is_empty()) {
            return Err(error);
        }
        firings.append(&mut failed);
        Ok(firings)
    }

    /// The failed run that keeps an event for which [`Trigger::fire`] has returned an error. It lacks outputs that are too large.
    pub fn failed(&self, outputs: Value, error: &str) -> Firing {
        self.failed_with(TRIGGER_FAILED, outputs, error)
    }

    fn failed_with(&self, code: &str, outputs: Value, error: &str) -> Firing {
        let fits = measure("the trigger's outputs", &outputs, SPLIT_BYTES_MAX).is_ok();
        Firing {
            trigger: self.name.clone(),
            outputs: if fits { outputs } else { Value::Null },
            tracking_id: None,
            result: TriggerResult::Failed(Failure::new(code, error)),
        }
    }

    /// The successors of a run whose trigger has failed. The trigger is evaluated again, and there is at least one successor.
    pub fn fire_again(&self, plan: &Plan, failed: &Run, host: &mut dyn Host) -> Result<Vec<Firing>, String> {
        let outputs = failed.firing().outputs.clone();
        if outputs.is_null() {
            return Err("the trigger's outputs exceed the limits of a run, so they weren't stored".to_owned());
        }
        let is_element = failed.error().is_some_and(|error| error.code == TRIGGER_FAILED_FOR_ELEMENT);
        let (code, fired) = if is_element {
            (
                TRIGGER_FAILED_FOR_ELEMENT,
                Trigger { split_on: None, ..self.clone() }.fire(plan, outputs.clone(), host),
            )
        } else {
            (TRIGGER_FAILED, self.fire(plan, outputs.clone(), host))
        };
        Ok(match fired {
            Ok(firings) if firings.is_empty() => {
                vec![Firing {
                    trigger: self.name.clone(),
                    outputs,
                    tracking_id: None,
                    result: TriggerResult::Filtered,
                }]
            }
            Ok(firings) => firings,
            Err(error) => vec![self.failed_with(code, outputs, &error)],
        })
    }

    fn wants(&self, event: &mut TriggerEvent<'_>, budget: &mut Budget) -> Result<bool, String> {
        for condition in &self.conditions {
            match event.evaluate("condition", condition, budget)? {
                Value::Bool(true) => {}
                Value::Bool(false) => return Ok(false),
                other => return Err(format!("a condition must give a boolean, not {}", other.type_name())),
            }
        }
        Ok(true)
    }

    fn firing(&self, event: &mut TriggerEvent<'_>, budget: &mut Budget) -> Result<Firing, String> {
        measure("the trigger's outputs", &event.outputs, VALUE_BYTES_MAX + ENVELOPE_BYTES)?;
        // An event is not lost because its tracking ID can't be computed.
        let computed = event.evaluate("correlation", &self.tracking_id, budget).unwrap_or_default();
        let candidates = [&event.outputs["headers"]["x-ms-client-tracking-id"], &computed];
        let tracking_id = candidates
            .into_iter()
            .map(|id| id.to_text().into_owned())
            .find(|id| (1..=NAME_BYTES_MAX).contains(&id.len()) && !id.contains(char::is_control));
        Ok(Firing {
            trigger: self.name.clone(),
            outputs: event.outputs.clone(),
            tracking_id,
            result: TriggerResult::Fired,
        })
    }
}

/// The value of `trigger()`, without the fields that name a run.
pub(crate) fn describe(name: &str, outputs: &Value, time_ms: i64) -> Value {
    let time = Value::from(time::format_ms(time_ms));
    let scheduled = outputs.get("scheduledTime").or(outputs.get("windowEndTime")).unwrap_or(&time).clone();
    Value::object([
        ("name", Value::from(name)),
        ("outputs", outputs.clone()),
        ("startTime", time.clone()),
        ("endTime", time),
        ("scheduledTime", scheduled),
        ("code", Value::from("OK")),
        ("status", Value::from("Succeeded")),
    ])
}

/// The values that the expressions of a trigger can read.
struct TriggerEvent<'a> {
    name: &'a str,
    plan: &'a Plan,
    outputs: Value,
    host: &'a mut dyn Host,
}

impl TriggerEvent<'_> {
    fn evaluate(&mut self, field: &str, template: &Template, budget: &mut Budget) -> Result<Value, String> {
        template.evaluate_within(self, budget).map_err(|error| {
            let is_secret = self.plan.hides_trigger || self.plan.reads_secrets(template);
            format!("{field}: {}", if is_secret { hide_errors::expression(&error) } else { error })
        })
    }
}

impl Context for TriggerEvent<'_> {
    fn read(&mut self, source: Source, name: &str) -> Result<Value, String> {
        match source {
            Source::TriggerOutputs => Ok(self.outputs.clone()),
            Source::Trigger => Ok(describe(self.name, &self.outputs, self.host.now_ms())),
            Source::Parameter | Source::AppSetting => self.plan.configured(source, name, self.host.secrets()),
            Source::Workflow => Ok(self.plan.describe()),
            _ => Err("a trigger can't read the data of a run".into()),
        }
    }

    fn now_ms(&mut self) -> i64 {
        self.host.now_ms()
    }

    fn random(&mut self) -> u64 {
        self.host.random()
    }
}

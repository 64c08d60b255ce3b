//! Compiles the triggers of a definition, and checks them against its actions.

use fleetline_expression::{Source, Template, Value};

use super::connections::{Use, check_parameters, is_hub_step};
use super::{Subject, check_name, fields, references};
use crate::call::Target;
use crate::catalog::{StepType, TRIGGERS};
use crate::connectors::alarm_filter::{AlarmFilter, text_parameter};
use crate::connectors::{HubAction, HubTrigger, Served, Usage};
use crate::limits::{TRIGGERS_MAX, duration, number};
use crate::plan::Plan;
use crate::plan::action::{Kind, has_option};
use crate::plan::diagnostics::{Notes, Parser, Place};
use crate::recurrence::Recurrence;
use crate::schema::Schema;
use crate::trigger::{Concurrency, RequestTrigger, Trigger, TriggerKind};

pub(super) fn read(subject: &Subject<'_>, uses: &[Use], notes: &mut Notes) -> Vec<Trigger> {
    let written = &subject.plan.definition()["triggers"];
    let place = Place::default().field("triggers");
    if !(1..=TRIGGERS_MAX).contains(&written.entries().count()) {
        notes.problem(&place, format!("a definition needs at least one trigger, and at most {TRIGGERS_MAX}"));
    }
    let mut triggers: Vec<Trigger> = Vec::new();
    for (name, source) in written.entries().take(TRIGGERS_MAX) {
        let place = place.step(name);
        check_name(name, &place, notes);
        if triggers.iter().any(|earlier| earlier.name.eq_ignore_ascii_case(name)) {
            notes.problem(&place, format!("the name {name} is used twice"));
        }
        let connection =
            uses.iter().find(|used| used.usage == Usage::Trigger && used.place.step == place.step);
        let trigger =
            Reader { subject, source, parser: Parser::new(&place, notes) }.trigger(name, connection);
        if let Some(trigger) = trigger {
            warn_of_floods(subject, &trigger, &place, uses, notes);
            check_collection(&trigger, written.entries().count(), &place, notes);
            triggers.push(trigger);
        }
    }
    let lacks_request = triggers.len() == written.entries().count()
        && !triggers.iter().any(|trigger| matches!(trigger.kind, TriggerKind::Request(_)));
    for action in subject.plan.actions.iter().filter(|action| matches!(action.kind, Kind::Response { .. })) {
        if lacks_request {
            notes.problem(&action.place, "a Response needs a Request trigger");
        } else if triggers.iter().any(|trigger| trigger.split_on.is_some()) {
            notes.problem(&action.place, "a Response can't be used with splitOn");
        }
    }
    if lacks_request {
        warn_of_callback_urls(&subject.plan, notes);
    }
    triggers
}

/// Outside of a webhook action, `listCallbackUrl()` is the URL of a `Request` trigger.
fn warn_of_callback_urls(plan: &Plan, notes: &mut Notes) {
    const MESSAGE: &str = "listCallbackUrl() gives no working URL here, because the workflow has no Request trigger; \
                           to wait for a callback, use an HttpWebhook action";
    for action in plan.actions.iter().filter(|action| !action.type_name.ends_with("Webhook")) {
        if let Some((field, _)) =
            action.references.iter().find(|(_, read)| read.source == Source::CallbackUrl)
        {
            notes.warning(&action.place.field(field), MESSAGE);
        }
    }
    if plan.outputs.references().iter().any(|read| read.source == Source::CallbackUrl) {
        notes.warning(&Place::default().field("outputs"), MESSAGE);
    }
}

fn has_hub_action(plan: &Plan, wanted: HubAction) -> bool {
    let mut targets = plan
        .actions
        .iter()
        .filter_map(|action| action.outside()?.channel.target(&action.source["inputs"]).ok());
    targets.any(|target| target == Target::Hub(wanted))
}

fn check_collection(trigger: &Trigger, triggers: usize, place: &Place, notes: &mut Notes) {
    if trigger.collect_ms().is_none() {
        return;
    }
    if triggers > 1 {
        notes.problem(place, "a trigger with collectFor must be the workflow's only trigger");
    }
    if trigger.split_on.is_some() || matches!(trigger.kind, TriggerKind::Hub { one_run_per_device: true, .. })
    {
        notes.problem(place, "collectFor can't be used with splitOn or oneRunPerDevice");
    }
}

fn warn_of_floods(subject: &Subject<'_>, trigger: &Trigger, place: &Place, uses: &[Use], notes: &mut Notes) {
    let sends_mail = uses.iter().any(|used| matches!(used.served, Some(Served::Mail | Served::Approval)));
    let updates_twins = has_hub_action(&subject.plan, HubAction::UpdateTwin);
    match trigger.kind {
        TriggerKind::Hub { trigger: HubTrigger::Telemetry, one_run_per_device: false, .. }
            if sends_mail && trigger.conditions.is_empty() =>
        {
            notes.warning(
                place,
                "every telemetry message can send a mail; add a condition or oneRunPerDevice",
            );
        }
        TriggerKind::Hub { trigger: HubTrigger::TwinChanged, .. } if updates_twins => {
            notes.warning(
                place,
                "twin changes start this workflow, and it updates twins, which can form a loop",
            );
        }
        TriggerKind::Hub { trigger: HubTrigger::Alarm, .. }
            if trigger.alarm_rule().is_none() && has_hub_action(&subject.plan, HubAction::RaiseAlarm) =>
        {
            notes.warning(
                place,
                "the alarms that this workflow raises can start it again; add the parameter rule",
            );
        }
        _ => {}
    }
}

/// Its methods return `None` only if a problem has been noted.
struct Reader<'a> {
    subject: &'a Subject<'a>,
    source: &'a Value,
    parser: Parser<'a>,
}

impl Reader<'_> {
    fn trigger(&mut self, name: &str, connection: Option<&Use>) -> Option<Trigger> {
        let source = self.source;
        let conditions = self.conditions();
        let split_on =
            (!source["splitOn"].is_null()).then(|| self.parser.template("splitOn", &source["splitOn"]));
        let correlation = source["splitOnConfiguration"].get("correlation").unwrap_or(&source["correlation"]);
        let tracking_id = self.parser.template("correlation", &correlation["clientTrackingId"]);
        self.check_references();
        let concurrency =
            self.setting("runtimeConfiguration.concurrency", |limits| concurrency(source, limits));
        let type_name = self.type_name()?;
        let kind = match type_name {
            "Request" => TriggerKind::Request(self.request()?),
            "Recurrence" => TriggerKind::Recurrence(self.setting("recurrence", Recurrence::parse)?),
            "SlidingWindow" => {
                let delay_ms = self.setting("inputs.delay", |delay| duration("inputs.delay", delay));
                let recurrence = self.setting("recurrence", Recurrence::parse)?;
                TriggerKind::SlidingWindow { recurrence, delay_ms: delay_ms?.unwrap_or(0) }
            }
            "ServiceProvider" if is_hub_step(source) => self.hub()?,
            _ => match connection?.served? {
                Served::Receive(shape) => {
                    TriggerKind::Stream { connection: connection?.connection.clone(), shape }
                }
                _ => TriggerKind::Request(RequestTrigger::default()),
            },
        };
        let (name, type_name) = (name.to_owned(), type_name.to_owned());
        let queue = if matches!(kind, TriggerKind::Stream { .. }) { self.queue() } else { None };
        let alarms = match kind {
            TriggerKind::Hub { trigger: HubTrigger::Alarm, .. } => {
                Some(self.setting("inputs.parameters", AlarmFilter::parse)?)
            }
            _ => None,
        };
        Some(Trigger {
            name,
            type_name,
            kind,
            queue,
            alarms,
            concurrency: concurrency?,
            conditions,
            split_on,
            tracking_id,
        })
    }

    /// A managed connector has the name in the first segment of its path, and a built-in connector in a parameter.
    fn queue(&self) -> Option<String> {
        let inputs = &self.source["inputs"];
        let parameters = ["queueName", "topicName", "eventHubName"].map(|name| &inputs["parameters"][name]);
        let written = std::iter::once(&inputs["path"]).chain(parameters).find(|value| !value.is_null())?;
        let value = self.subject.known(written)?;
        let text = value.to_text();
        text.split('/').find(|segment| !segment.is_empty()).map(str::to_owned)
    }

    /// The trigger's type, if it is supported and its fields are valid.
    fn type_name(&mut self) -> Option<&'static str> {
        let written = self.source["type"].to_text();
        let name = match &*written {
            _ if self.source["kind"].to_text().eq_ignore_ascii_case("Agent") => "Agent",
            old if old.eq_ignore_ascii_case("Manual") => "Request",
            name => name,
        };
        let found = StepType::find(TRIGGERS, name).ok_or_else(|| match name {
            "" => "a trigger must be an object with a type".to_owned(),
            _ if name.eq_ignore_ascii_case("Http") => {
                "triggers of type Http are not supported; poll with a Recurrence trigger and an Http action"
                    .to_owned()
            }
            _ => format!("triggers of type {name} are not supported; use Request, Recurrence or a connector"),
        });
        let step_type = self.parser.accept("type", found)?;
        fields::check_trigger(step_type.name, self.source, self.parser.place, self.parser.notes);
        let invalid = step_type.check(self.source);
        for (field, message) in &invalid {
            self.parser.problem(field, message);
        }
        invalid.is_empty().then_some(step_type.name)
    }

    fn conditions(&mut self) -> Vec<Template> {
        let list = &self.source["conditions"];
        let expressions = list.items().iter().map(|condition| &condition["expression"]);
        if (!list.is_null() && list.as_array().is_none()) || expressions.clone().any(Value::is_null) {
            self.parser.problem("conditions", "conditions must be a list of objects with an expression");
        }
        expressions.map(|expression| self.parser.condition("conditions", expression)).collect()
    }

    fn check_references(&mut self) {
        for (field, reference) in std::mem::take(&mut self.parser.references) {
            match reference.source {
                Source::Parameter | Source::AppSetting => {
                    self.parser.accept(field, references::resolve(self.subject, &[], field, &reference));
                }
                Source::Trigger | Source::TriggerOutputs | Source::Workflow => {}
                _ => self.parser.problem(field, "a trigger can't read actions, loops or variables"),
            }
        }
    }

    /// Evaluates a field at deployment, and converts its value.
    fn setting<T>(
        &mut self,
        field: &'static str,
        convert: impl FnOnce(&Value) -> Result<T, String>,
    ) -> Option<T> {
        let problems = self.parser.notes.problems.len();
        let template =
            self.parser.template(field, field.split('.').fold(self.source, |value, key| &value[key]));
        self.check_references();
        if self.parser.notes.problems.len() > problems {
            return None;
        }
        let value = self.subject.evaluate(&template).map_err(|error| format!("{field}: {error}"));
        let mut converted = convert(&self.parser.accept(field, value)?);
        if self.subject.plan.reads_secrets(&template) {
            converted =
                converted.map_err(|_| format!("{field} is invalid; it uses a setting or secure parameter"));
        }
        self.parser.accept(field, converted)
    }

    fn request(&mut self) -> Option<RequestTrigger> {
        let text = |value: &Value| Ok(value.as_str().filter(|text| !text.is_empty()).map(str::to_owned));
        let method = self.setting("inputs.method", text);
        let relative_path = self.setting("inputs.relativePath", text);
        let validates = has_option(self.source, "EnableSchemaValidation");
        let schema = if validates { Some(self.setting("inputs.schema", Schema::compile)?) } else { None };
        Some(RequestTrigger {
            method: method?.map(|method| method.to_ascii_uppercase()),
            relative_path: relative_path?,
            include_authorization: has_option(self.source, "IncludeAuthorizationHeadersInOutputs"),
            schema,
        })
    }

    fn hub(&mut self) -> Option<TriggerKind> {
        let trigger = self.setting("inputs.serviceProviderConfiguration.operationId", |operation| {
            HubTrigger::parse(&operation.to_text()).ok_or_else(|| {
                let known = HubTrigger::ALL.map(HubTrigger::name).join(", ");
                format!("iotHub has no trigger {}; its triggers are {known}", operation.to_text())
            })
        })?;
        let field = "inputs.parameters";
        let parameters = self.setting(field, |parameters| Ok(parameters.clone()))?;
        check_parameters(
            &self.parser.place.field(field),
            trigger.parameters(),
            &parameters,
            self.parser.notes,
        );
        self.parser.accept(field, hub_kind(trigger, &parameters))
    }
}

fn hub_kind(trigger: HubTrigger, parameters: &Value) -> Result<TriggerKind, String> {
    if !parameters.is_null() && parameters.as_object().is_none() {
        return Err("inputs.parameters must be an object".into());
    }
    let key = if trigger == HubTrigger::MqttMessage { "topic" } else { "devices" };
    let filter = text_parameter(parameters, key)?.map(str::to_owned);
    if let (HubTrigger::MqttMessage, Some(topic)) = (trigger, &filter) {
        fleetline_mqtt::validate_topic_filter(topic)
            .map_err(|error| format!("topic is not a topic filter: {error}"))?;
    }
    let one_run = parameters.get("oneRunPerDevice").map_or(Some(false), Value::as_bool);
    Ok(TriggerKind::Hub {
        trigger,
        filter,
        one_run_per_device: one_run.ok_or("oneRunPerDevice must be true or false")?,
    })
}

fn concurrency(trigger: &Value, limits: &Value) -> Result<Option<Concurrency>, String> {
    if limits["runs"].is_null() && !has_option(trigger, "SingleInstance") {
        return Ok(None);
    }
    let runs = number("concurrency.runs", &limits["runs"], 1..=1000, 1)?;
    let waiting =
        number("concurrency.maximumWaitingRuns", &limits["maximumWaitingRuns"], 0..=10_000, runs + 10)?;
    Ok(Some(Concurrency { runs, waiting }))
}

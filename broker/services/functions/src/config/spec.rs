//! A function as the engine runs it: its trigger, inputs and outputs, read from the bindings that a worker
//! has reported.
//!
//! Workers differ in the case of enum values, so comparisons are case-insensitive. `%SETTING%` is resolved here, once.
//! Binding expressions are evaluated for each invocation.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fleetline_values::parse_bool;
use fleetline_worker::{Binding, FunctionMetadata, RetryPolicy, RetryStrategy};
use serde_json::Value as Json;

use crate::config::blob_pattern::BlobPattern;
use crate::config::expression::json_with_settings;
use crate::config::external_binding::{
    BLOB_PATH, DEFAULT_STORAGE, ExternalBinding, flag, required, service_of,
};
use crate::config::ncrontab::Schedule;
use crate::config::route::Route;
use crate::external::connection::{Connection, Service, Settings, setting};
use crate::external::input_budget::InputBudget;
use crate::external::queues::queue_name;

/// Service Bus delivers a message ten times before it becomes a dead letter.
const SERVICE_BUS_RETRIES: RetryPolicy =
    RetryPolicy { max: Some(9), strategy: RetryStrategy::Fixed { delay: Duration::from_millis(100) } };

/// How a record's body is given to a function.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DataType {
    /// JSON if it is valid JSON, else text, else bytes.
    Any,
    Text,
    Binary,
}

/// The kinds of triggers that read the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StreamKind {
    /// Records (`eventHubTrigger`).
    Events,
    /// Changes of twins (`twinTrigger`).
    Twins,
    /// Events of the hub in Event Grid's form (`eventGridTrigger`).
    HubEvents,
    /// Records of a named stream, as messages of a queue or topic (`serviceBusTrigger`).
    ServiceBus,
}

/// A trigger on the stream.
#[derive(Clone, Debug)]
pub(crate) struct StreamTrigger {
    pub(crate) kind: StreamKind,
    pub(crate) many: bool,
    pub(crate) data_type: DataType,
    /// The consumer group that the binding names.
    pub(crate) group: Option<String>,
    /// The lower-case message sources of the hub events that the trigger also gets. For a trigger on hub events, they
    /// replace the default.
    pub(crate) sources: Vec<String>,
    /// Event types of Event Grid that it gets; lower case. Empty: all except telemetry.
    pub(crate) types: Vec<String>,
    /// The function also gets the records that it wrote itself.
    pub(crate) own: bool,
    /// The name that the binding gives the hub.
    pub(crate) hub_name: String,
    /// The step of its app or the event hub of topics that it reads instead of the telemetry, in lower case.
    pub(crate) event_hub: Option<String>,
    /// The named stream that it reads instead of the device stream, in lower case.
    pub(crate) named_stream: Option<String>,
}

/// The authorization that is needed to call a function over HTTP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AuthLevel {
    Anonymous,
    Function,
    Admin,
}

/// An HTTP trigger.
#[derive(Clone, Debug)]
pub(crate) struct HttpTrigger {
    /// Upper case. Empty: all.
    pub(crate) methods: Vec<String>,
    pub(crate) route: Route,
    pub(crate) level: AuthLevel,
}

/// A timer.
#[derive(Clone, Debug)]
pub(crate) struct TimerTrigger {
    pub(crate) schedule: Schedule,
    /// Changes with the schedule and its time zone.
    pub(crate) schedule_id: String,
    pub(crate) monitored: bool,
    pub(crate) on_startup: bool,
}

/// Events of SignalR clients.
#[derive(Clone, Debug)]
pub(crate) struct SignalRTrigger {
    pub(crate) hub: String,
    pub(crate) category: String,
    pub(crate) event: String,
    pub(crate) parameters: Vec<String>,
}

/// Messages of a storage queue.
#[derive(Clone, Debug)]
pub(crate) struct QueueTrigger {
    pub(crate) source: Arc<ExternalBinding>,
    pub(crate) queue: String,
    pub(crate) poison_queue: String,
}

/// New and changed blobs.
#[derive(Clone, Debug)]
pub(crate) struct BlobTrigger {
    pub(crate) source: Arc<ExternalBinding>,
    pub(crate) pattern: BlobPattern,
    /// Where the trigger keeps its work queue and its poison queue.
    pub(crate) queues: Connection,
    /// Where it records the blobs that it has seen.
    pub(crate) receipts: Connection,
}

/// The trigger that starts a function.
#[derive(Clone, Debug)]
pub(crate) enum Trigger {
    Stream(StreamTrigger),
    Http(HttpTrigger),
    Timer(Box<TimerTrigger>),
    SignalR(SignalRTrigger),
    Queue(QueueTrigger),
    Blob(Box<BlobTrigger>),
    /// An orchestrator of Durable Functions, with the name that clients start.
    Orchestration(String),
    /// An activity of Durable Functions, with the name that orchestrators call.
    Activity(String),
}

/// A function.
#[derive(Clone, Debug)]
pub(crate) struct FunctionSpec {
    pub(crate) name: String,
    /// With settings resolved.
    pub(crate) metadata: FunctionMetadata,
    /// The trigger's parameter.
    pub(crate) parameter: String,
    /// `Err` says why it can't run.
    pub(crate) trigger: Result<Trigger, String>,
    /// An Event Grid trigger also answers webhooks.
    pub(crate) is_webhook: bool,
    pub(crate) disabled: bool,
    /// The inputs and outputs that use external services, by name. `Err` says why a binding can't be used.
    pub(crate) external: BTreeMap<String, Result<Arc<ExternalBinding>, String>>,
    pub(crate) input_budget: InputBudget,
}

impl FunctionSpec {
    /// Reads all functions of an app, each with its load error. `disabled` names those that an operator has turned off.
    pub(crate) fn all(
        functions: Vec<(FunctionMetadata, Option<String>)>,
        settings: &Settings,
        disabled: &BTreeSet<String>,
    ) -> Vec<FunctionSpec> {
        let read = |(metadata, error): (FunctionMetadata, Option<String>)| {
            let is_off = disabled.contains(&metadata.name);
            FunctionSpec::read(metadata, error, settings, is_off)
        };
        functions.into_iter().map(read).collect()
    }

    /// Reads it.
    pub(crate) fn read(
        mut metadata: FunctionMetadata,
        load_error: Option<String>,
        settings: &BTreeMap<String, String>,
        disabled: bool,
    ) -> FunctionSpec {
        for binding in &mut metadata.bindings {
            binding.raw.values_mut().for_each(|value| json_with_settings(value, settings));
        }
        let found = metadata.trigger().cloned();
        let parameter = found.as_ref().map(|binding| binding.name.clone()).unwrap_or_default();
        let trigger = match (&load_error, &found) {
            (Some(error), _) => Err(error.clone()),
            (None, None) => Err("the function has no trigger".to_owned()),
            (None, Some(binding)) => trigger(&metadata.name, binding, settings),
        };
        if found.as_ref().is_some_and(|binding| binding.is("serviceBusTrigger")) {
            metadata.retry = metadata.retry.or(Some(SERVICE_BUS_RETRIES));
        }
        let is_webhook = found.as_ref().is_some_and(|binding| binding.is("eventGridTrigger"));
        // As in the Azure Functions host, an app setting can also disable a function.
        let off = settings.get(&format!("AzureWebJobs.{}.Disabled", metadata.name));
        let off = off.is_some_and(|value| parse_bool(value) == Ok(true));
        let external =
            metadata.bindings.iter().filter(|binding| !binding.is_trigger()).filter_map(|binding| {
                let read = ExternalBinding::read(service_of(binding)?, binding, settings);
                Some((binding.name.clone(), read.map(Arc::new)))
            });
        FunctionSpec {
            external: external.collect(),
            input_budget: InputBudget::default(),
            name: metadata.name.clone(),
            metadata,
            parameter,
            trigger,
            is_webhook,
            disabled: disabled || off,
        }
    }

    /// The trigger, if the function is enabled and valid.
    pub(crate) fn active(&self) -> Option<&Trigger> {
        self.trigger.as_ref().ok().filter(|_| !self.disabled)
    }

    /// A function that can't be loaded may have had a stream trigger in an earlier version.
    pub(crate) fn may_have_dead_letters(&self) -> bool {
        matches!(self.trigger, Ok(Trigger::Stream(_)) | Err(_))
    }

    pub(crate) fn outputs(&self) -> impl Iterator<Item = &Binding> {
        self.metadata.bindings.iter().filter(|binding| binding.is_output() && !binding.is_trigger())
    }

    pub(crate) fn inputs(&self) -> impl Iterator<Item = &Binding> {
        self.metadata.bindings.iter().filter(|binding| !binding.is_output() && !binding.is_trigger())
    }

    /// The route of an enabled HTTP function below its app, without a leading slash.
    pub(crate) fn http_path(&self, prefix: &str) -> Option<String> {
        let Some(Trigger::Http(http)) = self.active() else { return None };
        let parts: Vec<&str> =
            [prefix, http.route.text()].into_iter().filter(|part| !part.is_empty()).collect();
        Some(parts.join("/"))
    }

    /// The trigger's type, for people.
    pub(crate) fn trigger_name(&self) -> &str {
        self.metadata.trigger().map_or("none", |binding| binding.kind.as_str())
    }
}

fn trigger(
    function: &str,
    binding: &Binding,
    settings: &BTreeMap<String, String>,
) -> Result<Trigger, String> {
    if binding.is("eventHubTrigger") {
        return Ok(Trigger::Stream(stream(binding, StreamKind::Events)));
    }
    if binding.is("twinTrigger") {
        return Ok(Trigger::Stream(stream(binding, StreamKind::Twins)));
    }
    if binding.is("eventGridTrigger") {
        let mut trigger = StreamTrigger { many: false, ..stream(binding, StreamKind::HubEvents) };
        // In Azure, a subscription outside the app's code chooses the types.
        if let Some(types) = setting(settings, &format!("AzureWebJobs.{function}.EventTypes")) {
            trigger.types = event_types(types)?;
        }
        return Ok(Trigger::Stream(trigger));
    }
    let named = |reason: String| format!("trigger {} ({}): {reason}", binding.name, binding.kind);
    if binding.is("serviceBusTrigger") {
        return service_bus(function, binding, settings).map(Trigger::Stream).map_err(named);
    }
    if binding.is("queueTrigger") {
        return queue(binding, settings).map(Trigger::Queue).map_err(named);
    }
    if binding.is("blobTrigger") {
        return blob(binding, settings).map(|blob| Trigger::Blob(Box::new(blob))).map_err(named);
    }
    if binding.is("httpTrigger") {
        return http(function, binding).map(Trigger::Http);
    }
    if binding.is("timerTrigger") {
        return timer(binding, settings).map(|timer| Trigger::Timer(Box::new(timer)));
    }
    if binding.is("signalRTrigger") {
        return signalr(binding).map(Trigger::SignalR);
    }
    let name_in =
        |key: &str| binding.text(key).filter(|name| !name.is_empty()).unwrap_or(function).to_owned();
    if binding.is("orchestrationTrigger") {
        return Ok(Trigger::Orchestration(name_in("orchestration")));
    }
    if binding.is("activityTrigger") {
        return Ok(Trigger::Activity(name_in("activity")));
    }
    if binding.is("entityTrigger") {
        return Err("durable entities (entityTrigger) are not supported".to_owned());
    }
    Err(format!("triggers of type {} are not supported", binding.kind))
}

fn stream(binding: &Binding, kind: StreamKind) -> StreamTrigger {
    let named = |key: &str| binding.text(key).filter(|text| !text.is_empty()).map(str::to_owned);
    // The default cardinality of the Azure Functions host is one record.
    let many = binding.text_is("cardinality", "many");
    let data_type = match binding.text("dataType").unwrap_or_default().to_ascii_lowercase().as_str() {
        "string" => DataType::Text,
        "binary" | "stream" => DataType::Binary,
        _ => DataType::Any,
    };
    let list = |key: &str| match binding.property(key) {
        Some(Json::Array(list)) => {
            list.iter().filter_map(Json::as_str).map(str::to_ascii_lowercase).collect::<Vec<_>>()
        }
        Some(Json::String(text)) => words(text),
        _ => Vec::new(),
    };
    StreamTrigger {
        kind,
        many,
        data_type,
        group: named("consumerGroup"),
        sources: list("sources"),
        types: list("eventTypes"),
        own: flag(binding, "own").unwrap_or(false),
        hub_name: named("eventHubName").unwrap_or_default(),
        event_hub: None,
        named_stream: None,
    }
}

/// An imported route names its stream after the endpoint, which may differ from the queue. So an app setting can name the stream.
fn service_bus(function: &str, binding: &Binding, settings: &Settings) -> Result<StreamTrigger, String> {
    let name = match setting(settings, &format!("AzureWebJobs.{function}.Stream")) {
        Some(name) => name.trim().to_ascii_lowercase(),
        None => required(binding, &["queueName", "topicName"])?.trim().to_ascii_lowercase(),
    };
    let trigger = stream(binding, StreamKind::ServiceBus);
    let many = trigger.many || flag(binding, "isBatched").unwrap_or(false);
    Ok(StreamTrigger { many, hub_name: name.clone(), named_stream: Some(name), ..trigger })
}

fn http(function: &str, binding: &Binding) -> Result<HttpTrigger, String> {
    let level = match binding.text("authLevel").unwrap_or("function").to_ascii_lowercase().as_str() {
        "anonymous" => AuthLevel::Anonymous,
        "function" => AuthLevel::Function,
        "admin" | "system" => AuthLevel::Admin,
        // A misspelled level must not allow anonymous access.
        other => return Err(format!("authLevel {other} is not known")),
    };
    let methods = match binding.property("methods") {
        Some(Json::Array(list)) => {
            list.iter().filter_map(Json::as_str).map(str::to_ascii_uppercase).collect::<Vec<_>>()
        }
        Some(Json::String(text)) => text.split(',').map(|part| part.trim().to_ascii_uppercase()).collect(),
        _ => Vec::new(),
    };
    let route = binding.text("route").filter(|route| !route.is_empty()).unwrap_or(function);
    Ok(HttpTrigger { methods, route: Route::parse(route)?, level })
}

fn timer(binding: &Binding, settings: &BTreeMap<String, String>) -> Result<TimerTrigger, String> {
    let text = binding.text("schedule").ok_or("the timer has no schedule")?;
    let zone = settings.get("WEBSITE_TIME_ZONE").map(String::as_str).unwrap_or_default();
    let schedule = Schedule::parse(text, zone).map_err(|error| error.to_string())?;
    let monitored = flag(binding, "useMonitor").unwrap_or_else(|| schedule.is_monitored_by_default());
    let schedule_id = crate::ids::guid_of(&[text, zone]);
    Ok(TimerTrigger {
        schedule,
        schedule_id,
        monitored,
        on_startup: flag(binding, "runOnStartup").unwrap_or(false),
    })
}

fn signalr(binding: &Binding) -> Result<SignalRTrigger, String> {
    let needed = |key: &str| {
        binding.text(key).map(str::to_ascii_lowercase).ok_or_else(|| format!("the trigger has no {key}"))
    };
    let parameters = match binding.property("parameterNames") {
        Some(Json::Array(list)) => list.iter().filter_map(Json::as_str).map(str::to_owned).collect(),
        _ => Vec::new(),
    };
    Ok(SignalRTrigger {
        hub: needed("hubName")?,
        category: needed("category")?,
        event: needed("event")?,
        parameters,
    })
}

fn queue(binding: &Binding, settings: &Settings) -> Result<QueueTrigger, String> {
    let source = Arc::new(ExternalBinding::read(Service::Queue, binding, settings)?);
    let queue = queue_name(required(binding, &["queueName"])?)?;
    // A queue's name has at most 63 characters.
    let poison_queue = format!("{}-poison", queue[..queue.len().min(56)].trim_end_matches('-'));
    Ok(QueueTrigger { source, queue, poison_queue })
}

fn blob(binding: &Binding, settings: &Settings) -> Result<BlobTrigger, String> {
    let source = Arc::new(ExternalBinding::read(Service::Blob, binding, settings)?);
    let pattern = BlobPattern::parse(required(binding, BLOB_PATH)?)?;
    let queues =
        Connection::read(Service::Queue, &source.connection.setting, settings).or_else(|reason| {
            Connection::read(Service::Queue, DEFAULT_STORAGE, settings)
                .map_err(|_| format!("a blob trigger needs a queue, but {reason}"))
        })?;
    let receipts = Connection::read(Service::Blob, &queues.setting, settings)?;
    Ok(BlobTrigger { source, pattern, queues, receipts })
}

/// Parses the app setting that chooses the events of an Event Grid trigger.
fn event_types(text: &str) -> Result<Vec<String>, String> {
    const KNOWN: [&str; 11] = [
        "DeviceTelemetry",
        "DeviceCreated",
        "DeviceDeleted",
        "DeviceConnected",
        "DeviceDisconnected",
        "ModuleCreated",
        "ModuleDeleted",
        "ModuleConnected",
        "ModuleDisconnected",
        "TwinUpdated",
        "TwinReplaced",
    ];
    let types = words(text);
    for kind in &types {
        let name = kind.strip_prefix("microsoft.devices.").unwrap_or_default();
        if !KNOWN.iter().any(|known| known.eq_ignore_ascii_case(name)) {
            let known = KNOWN.join(", ");
            return Err(format!(
                "EventTypes has the unknown type {kind:?}; use Microsoft.Devices.NAME with {known}"
            ));
        }
    }
    Ok(types)
}

/// The words of a comma-separated list, in lower case.
fn words(text: &str) -> Vec<String> {
    text.split(',').map(|part| part.trim().to_ascii_lowercase()).filter(|part| !part.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn spec(bindings: Json) -> FunctionSpec {
        let parse = |raw: &Json| Binding::parse(raw.as_object().unwrap().clone()).unwrap();
        let bindings = bindings.as_array().unwrap().iter().map(parse).collect();
        let metadata = FunctionMetadata { name: "Fn".into(), bindings, ..FunctionMetadata::default() };
        let settings = [("GROUP", "mine"), ("CRON", "0 * * * * *"), ("WEBSITE_TIME_ZONE", "Europe/Berlin")];
        let settings = settings.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        FunctionSpec::read(metadata, None, &settings, false)
    }

    /// Python's spelling and Node's mean the same.
    #[test]
    fn any_case() {
        for (many, kind) in [("MANY", "eventHubTrigger"), ("many", "EventHubTrigger")] {
            let spec = spec(json!([{ "type": kind, "direction": "IN", "name": "e", "cardinality": many,
                "dataType": "BINARY", "consumerGroup": "%GROUP%", "eventHubName": "hub" }]));
            let Some(Trigger::Stream(stream)) = spec.active() else { panic!("{spec:?}") };
            assert!(stream.many && stream.data_type == DataType::Binary && stream.kind == StreamKind::Events);
            assert_eq!(stream.group.as_deref(), Some("mine"));
        }
    }

    #[test]
    fn kinds() {
        let http = spec(
            json!([{ "type": "httpTrigger", "authLevel": "ANONYMOUS", "name": "req", "methods": ["get"] },
            { "type": "http", "direction": "OUT", "name": "$return" }]),
        );
        let Some(Trigger::Http(trigger)) = http.active() else { panic!("{http:?}") };
        assert_eq!(
            (trigger.level, trigger.methods.as_slice()),
            (AuthLevel::Anonymous, &["GET".to_owned()][..])
        );
        assert_eq!(http.outputs().count(), 1);
        let timer = spec(json!([{ "type": "timerTrigger", "name": "t", "schedule": "%CRON%" }]));
        assert!(matches!(timer.active(), Some(Trigger::Timer(timer)) if timer.monitored));
        let grid = spec(json!([{ "type": "eventGridTrigger", "name": "e" }]));
        assert!(grid.is_webhook && matches!(grid.active(), Some(Trigger::Stream(stream)) if !stream.many));
        let signalr = spec(json!([{ "type": "signalRTrigger", "name": "i", "hubName": "Live",
            "category": "messages", "event": "Send", "parameterNames": ["a"] }]));
        assert!(matches!(signalr.active(), Some(Trigger::SignalR(trigger)) if trigger.event == "send"));
    }

    #[test]
    fn what_can_not_run_says_why() {
        let reason = |bindings: Json| spec(bindings).trigger.unwrap_err();
        assert_eq!(reason(json!([])), "the function has no trigger");
        assert!(reason(json!([{ "type": "kafkaTrigger", "name": "b" }])).contains("kafkaTrigger"));
        assert_eq!(
            reason(json!([{ "type": "blobTrigger", "name": "b" }])),
            "trigger b (blobTrigger): the app setting AzureWebJobsStorage is missing or empty"
        );
        assert!(
            reason(json!([{ "type": "timerTrigger", "name": "b", "schedule": "often" }])).contains("fields")
        );
        let misspelt = json!([{ "type": "httpTrigger", "name": "r", "authLevel": "anonymus" }]);
        assert!(reason(misspelt).contains("anonymus"));
    }

    #[test]
    fn a_misspelled_event_type_is_refused() {
        assert_eq!(event_types(" Microsoft.Devices.DeviceTelemetry,").unwrap().len(), 1);
        assert!(event_types("Microsoft.Devices.DeviceTelemtry").unwrap_err().contains("DeviceTelemetry"));
    }

    #[test]
    fn a_setting_turns_a_function_off() {
        let metadata = FunctionMetadata { name: "Fn".into(), ..FunctionMetadata::default() };
        let settings = BTreeMap::from([("AzureWebJobs.Fn.Disabled".to_owned(), "True".to_owned())]);
        assert!(FunctionSpec::read(metadata, None, &settings, false).disabled);
    }
}

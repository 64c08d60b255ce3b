//! The actions of the connector `iotHub`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use fleetline_devices::search::twin_json;
use fleetline_devices::{Ask, DeviceKey, Request};
use fleetline_expression::Value;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::{AskError, DeviceHub, answered};
use fleetline_hub::devices::methods::{Invocation, MethodError};
use fleetline_hub::search::{self, PAGE_ROWS_MAX, PageOptions, Position};
use fleetline_hub::stream::HubError;
use fleetline_iothub::errors::ErrorCode;
use fleetline_iothub::model::CloudToDeviceMethod;
use fleetline_monitor::NewAlarm;
use fleetline_twins::query::Statement;
use fleetline_types::partition_of_key;
use fleetline_workflow::connectors::HubAction;

use super::hub_changes::{Effect, with_encoded};
use super::outcome::{Failure, Outcome, done_with};
use crate::engine::{ResponseMemory, parsed_bytes};

/// A hub action with checked parameters.
pub(super) enum HubCall {
    GetTwin(Value),
    QueryTwins(Value),
    InvokeMethod(Value),
    RaiseAlarm(NewAlarm),
    Effect(Effect),
}

impl HubCall {
    pub(super) fn new(action: HubAction, parameters: &Value) -> Result<HubCall, Failure> {
        let mut parameters =
            action.typed_parameters(parameters).map_err(|problems| Failure::invalid(problems.join("; ")))?;
        Ok(HubCall::Effect(match action {
            HubAction::GetTwin => return Ok(HubCall::GetTwin(parameters)),
            HubAction::QueryTwins => return Ok(HubCall::QueryTwins(parameters)),
            HubAction::InvokeMethod => return Ok(HubCall::InvokeMethod(parameters)),
            HubAction::RaiseAlarm => return new_alarm(&parameters).map(HubCall::RaiseAlarm),
            HubAction::UpdateTwin => Effect::Twin(parameters),
            HubAction::SendCommand => Effect::Command(with_encoded(parameters, "body")?),
            HubAction::SendEvent => {
                let stream = parameters["eventHubName"].to_text().into_owned();
                Effect::Events { stream, events: with_encoded(parameters, "body")? }
            }
            HubAction::PublishMqtt => Effect::Mqtt(with_encoded(parameters, "payload")?),
            HubAction::SendRealtime => {
                if parameters["arguments"].is_null() {
                    parameters.insert("arguments", Vec::<Value>::new());
                }
                Effect::SignalR(parameters)
            }
        }))
    }
}

fn key(parameters: &Value) -> DeviceKey {
    DeviceKey {
        device: parameters["deviceId"].to_text().into_owned(),
        module: parameters["moduleId"].to_text().into_owned(),
    }
}

fn unreadable(error: impl ToString) -> Failure {
    Failure::permanent("InvalidResponse", error)
}

pub(super) async fn get_twin(devices: &dyn DeviceHub, parameters: &Value) -> Outcome {
    let key = key(parameters);
    let partition = partition_of_key(key.device.as_bytes(), devices.partitions());
    let ask = Ask { key: key.clone(), epoch: 0, after: 0, limit: 1 };
    let answer = answered(devices.ask(partition, Request::Get(ask)).await.map_err(AskError::Hub)?)?;
    let Some(view) = answer.views.first() else {
        let code = if key.is_module() { ErrorCode::ModuleNotFound } else { ErrorCode::DeviceNotFound };
        return Err(Failure::permanent(code.name(), format!("{:.300} is not registered", key.text())));
    };
    Ok(done_with(twin_json(view).map_err(unreadable)?.into()))
}

pub(super) async fn query_twins(
    devices: &dyn DeviceHub,
    parameters: &Value,
    memory: &ResponseMemory,
) -> Outcome {
    let statement = Statement::parse(&parameters["query"].to_text()).map_err(Failure::invalid)?;
    let from = match parameters["continuationToken"].as_str() {
        None | Some("") => Position::default(),
        Some(token) => {
            position(token).ok_or_else(|| Failure::invalid("the continuation token is invalid"))?
        }
    };
    let size =
        usize::try_from(parameters["maxItemCount"].as_i64().unwrap_or_default()).unwrap_or(PAGE_ROWS_MAX);
    let page =
        search::page(devices, &statement, &PageOptions { size, from, ..PageOptions::default() }).await?;
    let bytes: usize = page.rows.iter().map(|row| parsed_bytes(row)).sum();
    memory.before_parsing(bytes).await?;
    let rows: Value = page.rows.iter().map(Value::from_json).collect::<Result<_, _>>().map_err(unreadable)?;
    // An empty string, unlike null, fits into a string variable.
    let token =
        page.next.map(|next| format!("{}.{}.{}", next.partition, next.returned, BASE64.encode(&next.key)));
    Ok(done_with(Value::object([("value", rows), ("continuationToken", token.unwrap_or_default().into())])))
}

fn position(token: &str) -> Option<Position> {
    let (partition, rest) = token.split_once('.')?;
    let (returned, key) = rest.split_once('.')?;
    Some(Position {
        partition: partition.parse().ok()?,
        returned: returned.parse().ok()?,
        key: BASE64.decode(key).ok()?.into(),
    })
}

pub(super) async fn invoke_method(devices: &dyn DeviceHub, parameters: &Value) -> Outcome {
    let method: CloudToDeviceMethod =
        serde_json::from_str(&parameters.to_json()).map_err(Failure::invalid)?;
    let invocation = Invocation::new(&method)?;
    let result = invocation.invoke(devices, &key(parameters)).await?;
    let payload =
        result.payload.map(|payload| Value::from_json(payload.get())).transpose().map_err(unreadable)?;
    Ok(done_with(Value::object([
        ("status", Value::from(result.status)),
        ("payload", payload.unwrap_or_default()),
    ])))
}

fn new_alarm(parameters: &Value) -> Result<NewAlarm, Failure> {
    let text = |name: &str| parameters[name].to_text().into_owned();
    let mut alarm = NewAlarm {
        device: text("deviceId"),
        name: text("name"),
        description: text("description"),
        ..NewAlarm::default()
    };
    let severity = text("severity").to_ascii_lowercase();
    if !severity.is_empty() {
        alarm.severity = serde_json::from_value(severity.into()).map_err(Failure::invalid)?;
    }
    Ok(alarm)
}

/// A repeated attempt finds the alarm active, and raises no second alarm.
pub(super) async fn raise_alarm(cluster: &dyn Cluster, alarm: NewAlarm) -> Outcome {
    match fleetline_monitor::raise(cluster, alarm).await {
        Ok(raised) => Ok(done_with(raised.alarm.into())),
        Err(error @ HubError::NotFound(_)) => {
            Err(Failure::permanent(ErrorCode::DeviceNotFound.name(), error))
        }
        Err(error) => Err(AskError::Hub(error).into()),
    }
}

impl From<MethodError> for Failure {
    /// A failure is transient only if the device has certainly not been called.
    fn from(error: MethodError) -> Failure {
        match error {
            MethodError::Ask(error) => error.into(),
            MethodError::Refused(code, message) => Failure {
                code: code.name(),
                message,
                is_transient: code == ErrorCode::DeviceMaximumInflightMethodExceeded,
            },
        }
    }
}

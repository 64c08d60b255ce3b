//! The handlers below `/hub/alarms`.

use fleetline_access::{Action, Principal, Resource};
use fleetline_hub::cluster::Cluster;
use fleetline_hub::http::mount::Body;
use fleetline_hub::http::rest::{RestError, RestRequest, RestResult, from_json, json_response};
use fleetline_hub::stream::HubError;
use fleetline_hub::viewer::Viewer;
use fleetline_query::shown;
use fleetline_settings::definitions::alarm_rules::{Severity, check_text};
use fleetline_types::PartitionId;
use fleetline_values::parse_time;
use http::{Response, StatusCode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::lists::{ask_all, collect, parse_since, partitions_of, selection_for};
use super::names;
use crate::alarm::Alarm;
use crate::alarm_filter::{Selection, States};
use crate::calls::{self, ACKNOWLEDGED_MAX, NewAlarm, Remark, Request, call, partition_of_alarm};

pub(super) const BODY_BYTES_MAX: usize = 16 << 10;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct RaiseBody {
    device_id: String,
    name: String,
    severity: Option<Severity>,
    description: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NoteBody {
    note: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct AcknowledgeAllBody {
    rule: Option<String>,
    device_id: Option<String>,
    severity: Option<Severity>,
    state: Option<States>,
    raised_until: Option<String>,
    note: Option<String>,
    all: Option<bool>,
}

/// `GET /hub/alarms`.
pub(super) async fn list(cluster: &dyn Cluster, request: RestRequest) -> RestResult {
    let text = |name: &str| request.query.get(name).map(str::to_owned);
    let since_ms = text("since").map(|since| parse_since(&since, request.hub().now_ms())).transpose()?;
    let base = selection_for(&request, Action::ReadEvents)?;
    let limit = base.limit;
    let selection = Selection {
        states: choice(&request, "state")?.unwrap_or_default(),
        device: text("deviceId"),
        rule: text("rule"),
        severity: choice(&request, "severity")?,
        is_acknowledged: request.query.flag("acknowledged")?,
        since_ms: since_ms.unwrap_or(0),
        after: request.query.get("after").map(parse_cursor).transpose()?,
        // One more alarm shows whether there is another page.
        limit: limit + 1,
        ..base
    };
    let mut listing = collect(cluster, &selection).await;
    let has_more = listing.alarms.len() > limit;
    listing.alarms.truncate(limit);
    let next =
        listing.alarms.last().filter(|_| has_more).map(|last| format!("{}.{}", last.raised_ms(), last.id));
    let alarms: Vec<Value> = listing.alarms.iter().map(Alarm::to_json).collect();
    let body = json!({ "alarms": alarms, "total": listing.total, "next": next, "missingPartitions": listing.missing });
    Ok(respond(&request, StatusCode::OK, body))
}

/// `GET /hub/alarms/{alarm}`.
pub(super) async fn get(cluster: &dyn Cluster, request: RestRequest) -> RestResult {
    let (_, alarm) =
        find(cluster, &request.principal, request.params.get("alarm"), Action::ReadEvents).await?;
    Ok(respond(&request, StatusCode::OK, alarm.to_json()))
}

/// `POST /hub/alarms`.
pub(super) async fn raise(cluster: &dyn Cluster, mut request: RestRequest) -> RestResult {
    let body: RaiseBody = parse_body(&request.read_body(BODY_BYTES_MAX).await?)?;
    request.set_audited_object(format!("{}/{}", body.device_id, body.name));
    if !request.principal.may(Action::OperateAlarms, Resource::Device(&body.device_id)) {
        return Err(RestError::unauthorized());
    }
    let alarm = NewAlarm {
        device: body.device_id,
        name: body.name,
        severity: body.severity.unwrap_or_default(),
        description: body.description.unwrap_or_default(),
        by: name_of(&request.principal),
    };
    let raised = calls::raise(cluster, alarm).await?;
    Ok(respond(&request, if raised.is_new { StatusCode::CREATED } else { StatusCode::OK }, raised.alarm))
}

/// `POST /hub/alarms/{alarm}/ack` and `POST /hub/alarms/{alarm}/clear`.
pub(super) async fn change(
    cluster: &dyn Cluster,
    mut request: RestRequest,
    kind: fn(Remark) -> Request,
) -> RestResult {
    let body = request.read_body(BODY_BYTES_MAX).await?;
    let note = parse_body::<NoteBody>(&body)?.note.unwrap_or_default();
    check_text(&note).map_err(|error| RestError::invalid(format!("note: {error}")))?;
    let (partition, alarm) =
        find(cluster, &request.principal, request.params.get("alarm"), Action::OperateAlarms).await?;
    let remark = Remark { id: alarm.id, by: name_of(&request.principal), note };
    let reply = call(cluster, partition, kind(remark)).await?;
    Ok(respond(&request, StatusCode::OK, reply.alarm()?.to_json()))
}

/// `POST /hub/alarms/ack`.
pub(super) async fn acknowledge_all(cluster: &dyn Cluster, mut request: RestRequest) -> RestResult {
    let body: AcknowledgeAllBody = parse_body(&request.read_body(BODY_BYTES_MAX).await?)?;
    let AcknowledgeAllBody { rule, device_id: device, severity, state, raised_until, note, all } = body;
    if rule.is_none() && device.is_none() && severity.is_none() && state.is_none() && all != Some(true) {
        return Err(RestError::invalid(
            r#"choose alarms by rule, deviceId, severity or state, or give "all": true"#,
        ));
    }
    let note = note.unwrap_or_default();
    check_text(&note).map_err(|error| RestError::invalid(format!("note: {error}")))?;
    let until_ms = raised_until.as_deref().map(parse_time).transpose();
    let until_ms = until_ms.map_err(|error| RestError::invalid(format!("raisedUntil: {error}")))?;
    request.set_audited_object(format!(
        "{}/{}",
        device.as_deref().unwrap_or("*"),
        rule.as_deref().unwrap_or("*")
    ));
    if let Some(rule) = &rule {
        names::check_rule(cluster, &request, rule).await?;
    }
    // The existence of another device stays hidden.
    if let Some(device) = &device
        && request.principal.may(Action::OperateAlarms, Resource::Device(device))
    {
        names::check_devices(cluster, device).await?;
    }
    let mut partitions = partitions_of(cluster, device.as_deref().filter(|device| !device.ends_with('*')));
    let selection = Box::new(Selection {
        states: state.unwrap_or_default(),
        devices: device,
        rule,
        severity,
        until_ms: until_ms.or(Some(request.hub().now_ms())),
        ..selection_for(&request, Action::OperateAlarms)?
    });
    let acknowledge = Request::AcknowledgeAll { selection, by: name_of(&request.principal), note };
    let (mut acknowledged, mut missing) = (0, Vec::new());
    loop {
        let (reply, failed) = ask_all(cluster, &partitions, &acknowledge).await;
        acknowledged += reply.total;
        partitions.retain(|partition| !failed.contains(&partition.0));
        missing.extend(failed);
        if reply.total < ACKNOWLEDGED_MAX as u64 {
            break;
        }
    }
    Ok(json_response(StatusCode::OK, &json!({ "acknowledged": acknowledged, "missingPartitions": missing })))
}

/// The values and the description of an alarm can repeat the secrets of a twin.
fn respond(request: &RestRequest, status: StatusCode, body: Value) -> Response<Body> {
    json_response(status, &Viewer::of(&request.principal).json(body))
}

/// An alarm on whose device the caller may perform the action.
async fn find(
    cluster: &dyn Cluster,
    caller: &Principal,
    id: &str,
    action: Action,
) -> Result<(PartitionId, Alarm), HubError> {
    let not_found = || HubError::NotFound(format!("alarm {}", shown(id)));
    let partition = partition_of_alarm(cluster, id).ok_or_else(not_found)?;
    let alarm = match call(cluster, partition, Request::Get(id.to_owned())).await {
        Err(HubError::NotFound(_)) => return Err(not_found()),
        other => other?.alarm()?.clone(),
    };
    if caller
        .may(action, if alarm.topic().is_some() { Resource::Hub } else { Resource::Device(&alarm.device) })
    {
        Ok((partition, alarm))
    } else {
        Err(not_found())
    }
}

pub(super) fn name_of(caller: &Principal) -> String {
    match caller {
        Principal::Oidc { name, .. } => name.clone(),
        Principal::Policy { name, .. } => format!("policy {name}"),
        _ => String::new(),
    }
}

/// An empty body is an empty object.
pub(super) fn parse_body<T: DeserializeOwned>(body: &[u8]) -> Result<T, RestError> {
    let body: &[u8] = if body.trim_ascii().is_empty() { b"{}" } else { body };
    from_json(body).map_err(|error| RestError::invalid(format!("the body is invalid: {error}")))
}

/// A parameter that names a variant of `T`.
fn choice<T: DeserializeOwned>(request: &RestRequest, name: &str) -> Result<Option<T>, RestError> {
    let parsed = request.query.get(name).map(|text| serde_json::from_value::<T>(Value::from(shown(text))));
    parsed.transpose().map_err(|error| RestError::invalid(format!("{name}: {error}")))
}

fn parse_cursor(text: &str) -> Result<(u64, String), RestError> {
    let cursor = text.split_once('.').and_then(|(time, id)| Some((time.parse::<u64>().ok()?, id.to_owned())));
    cursor.ok_or_else(|| RestError::invalid("after: use the value of next from the previous page"))
}

//! Replays, pauses, resumes and validates an endpoint, discards its backlog, and skips its failing messages.

use std::sync::Arc;

use fleetline_hub::http::reply;
use fleetline_hub::http::rest::{RestError, RestRequest, RestResult, json_response};
use fleetline_hub::outbound;
use fleetline_hub::stream::{HubError, ReadFrom};
use fleetline_routes::Window;
use fleetline_routes::setting::ROUTING;
use fleetline_runtime::discards::Consent;
use fleetline_runtime::lag::Lag;
use fleetline_types::utc::format_time;
use fleetline_types::{Offset, TimestampMs};
use fleetline_values::parse_time;
use http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};

use super::status::Reports;
use super::{CALL_TIMEOUT, read_json};
use crate::active_endpoint::{ActiveEndpoint, Pipeline, Target};
use crate::endpoints::webhook::handshake::validate_manually;
use crate::owner_name::split_name;
use crate::partitions;
use crate::pause::{RESUMED_SETTING, Resumed};
use crate::service::{Delivery, SKIP};

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Replay {
    #[serde(default, deserialize_with = "fleetline_settings::text_values::milliseconds")]
    since_ms: Option<u64>,
    start_time: Option<String>,
}

impl Replay {
    fn start_ms(&self, now_ms: u64) -> Result<u64, RestError> {
        match (self.since_ms, &self.start_time) {
            (Some(age_ms), None) => Ok(now_ms.saturating_sub(age_ms)),
            (None, Some(text)) => match parse_time(text) {
                Ok(start_ms) if start_ms <= now_ms => Ok(start_ms),
                Ok(_) => Err(RestError::invalid("startTime is in the future")),
                Err(error) => Err(RestError::invalid(format!("startTime: {error}"))),
            },
            _ => Err(RestError::invalid("the body needs either sinceMs or startTime")),
        }
    }
}

/// `POST /routing/endpoints/{name}/replay`.
pub(super) async fn replay(delivery: Arc<Delivery>, mut request: RestRequest) -> RestResult {
    let replay: Replay = read_json(&mut request).await?;
    restart(&delivery, request.params.get("name"), Some(replay)).await
}

/// `POST /hub/routing/endpoints/{name}/discard`.
pub(super) async fn discard(delivery: Arc<Delivery>, request: RestRequest) -> RestResult {
    let endpoint = delivery.named_endpoint(request.params.get("name")).await?;
    Consent::of(&request.headers).check(delivery.discards_of_jump(&endpoint.name)).await?;
    restart(&delivery, &endpoint.name, None).await
}

/// Starts a new generation of an endpoint. Without a replay it starts now, and so passes over the backlog.
async fn restart(delivery: &Delivery, name: &str, replay: Option<Replay>) -> RestResult {
    delivery.cluster.latest_settings().await?;
    let stored = delivery.cluster.setting(ROUTING.name);
    let endpoint = delivery.named_endpoint(name).await?;
    let name = &*endpoint.name;
    let mut value: Value = serde_json::from_slice(&stored.value).map_err(unreadable)?;
    let mut routing = ROUTING.decode(&stored.value).map_err(unreadable)?;
    let definition = routing.endpoints.remove(name);
    let mut definition = definition.ok_or_else(|| HubError::NotFound(format!("the endpoint {name}")))?;

    let now_ms = delivery.devices.now_ms();
    let start_ms = match replay {
        Some(replay) => {
            let wanted_ms = replay.start_ms(now_ms)?;
            wanted_ms.min(backlog_start_ms(delivery, &endpoint, definition.start_ms).await?)
        }
        None => now_ms.max(definition.start_ms),
    };
    // A partial window would replace a complete result, or contradict it.
    let start_ms = routing
        .window_ms(name)
        .map_or(start_ms, |length_ms| Window::at(TimestampMs(start_ms), length_ms).start_ms);
    definition.replay(start_ms, now_ms);
    // The stored JSON is changed in place, so that it keeps the fields of later releases.
    value["endpoints"][name]["generation"] = definition.generation.into();
    value["endpoints"][name]["startMs"] = definition.start_ms.into();
    store(delivery, ROUTING.name, &value, stored.version).await?;
    Ok(json_response(StatusCode::OK, &json!({ "startTime": format_time(start_ms) })))
}

/// When the oldest record was enqueued that the endpoint hasn't passed. A replay that started later would drop that backlog.
async fn backlog_start_ms(
    delivery: &Delivery,
    endpoint: &ActiveEndpoint,
    start_ms: u64,
) -> Result<u64, HubError> {
    let report = Reports::collect(delivery).await.take(&endpoint.name);
    let hub = delivery.cluster.hub();
    let settings = delivery.devices.settings();
    let group = partitions::group_name(&endpoint.name, endpoint.generation);
    let mut earliest_ms = u64::MAX;
    for (partition, origin) in partitions::all(&*delivery.cluster) {
        if !partitions::is_followed(settings.get(&ROUTING), &endpoint.name, &origin) {
            continue;
        }
        // A running follower is usually ahead of its checkpoint.
        let running = report.partitions.get(&partition.0).and_then(|partition| partition.next);
        let next = match (hub.checkpoint_read(partition, &group).await?.next, running) {
            (Some(stored), running) => stored.max(Offset(running.unwrap_or(0))),
            (None, _) => hub.resolve(partition, ReadFrom::Time(TimestampMs(start_ms))).await?,
        };
        let oldest = Lag::after(&*hub, partition, next).await?.oldest;
        earliest_ms = earliest_ms.min(oldest.map_or(u64::MAX, |oldest| oldest.0));
    }
    Ok(earliest_ms)
}

/// Stores a setting if it still has this version.
async fn store(delivery: &Delivery, name: &str, value: &Value, version: u64) -> Result<(), RestError> {
    match delivery.devices.put_setting(name, value.to_string().into(), version).await {
        Ok(()) => Ok(()),
        // The control group refuses an old version with any of these errors.
        Err(error @ (HubError::Invalid(_) | HubError::Fenced { .. } | HubError::OutOfSequence { .. })) => {
            let text = format!("the setting {name} was changed at the same time, so try again: {error}");
            Err(RestError::new(StatusCode::CONFLICT, text))
        }
        Err(error) => Err(error.into()),
    }
}

/// `POST /hub/routing/endpoints/{name}/pause`.
pub(super) async fn pause(delivery: Arc<Delivery>, request: RestRequest) -> RestResult {
    let endpoint = delivery.named_endpoint(request.params.get("name")).await?;
    delivery.cluster.latest_settings().await?;
    set_paused(&delivery, &endpoint.name, true).await?;
    Ok(reply::empty(StatusCode::NO_CONTENT))
}

/// Changes the stored JSON in place, so that it keeps the fields of later releases.
async fn set_paused(delivery: &Delivery, name: &str, is_paused: bool) -> Result<(), RestError> {
    let stored = delivery.cluster.setting(ROUTING.name);
    let mut value: Value = serde_json::from_slice(&stored.value).map_err(unreadable)?;
    let endpoint =
        value.get_mut("endpoints").and_then(|all| all.get_mut(name)).and_then(Value::as_object_mut);
    let endpoint = endpoint.ok_or_else(|| HubError::NotFound(format!("the endpoint {name}")))?;
    let before =
        if is_paused { endpoint.insert("paused".to_owned(), true.into()) } else { endpoint.remove("paused") };
    if before.is_some_and(|before| before == true) == is_paused {
        return Ok(());
    }
    store(delivery, ROUTING.name, &value, stored.version).await
}

fn unreadable(error: serde_json::Error) -> HubError {
    HubError::Internal(format!("the setting routing can't be parsed: {error}"))
}

/// `POST /routing/endpoints/{name}/resume`.
pub(super) async fn resume(delivery: Arc<Delivery>, request: RestRequest) -> RestResult {
    let outbox = delivery.named_outbox(request.params.get("name")).await?;
    if split_name(outbox.name()).is_none() {
        delivery.cluster.latest_settings().await?;
        set_paused(&delivery, outbox.name(), false).await?;
        if let Some((mut resumed, version)) = Resumed::read(&*delivery.cluster)
            && resumed.endpoints.insert(outbox.name().to_owned())
        {
            store(&delivery, RESUMED_SETTING, &json!(resumed), version).await?;
        }
    } else if outbound::is_paused(&*delivery.cluster) {
        return Err(RestError::invalid("the hub is paused since a restore: run `fleetline cluster resume`"));
    }
    delivery.wake(&outbox).await;
    Ok(reply::empty(StatusCode::NO_CONTENT))
}

/// `GET /routing/endpoints/{name}/validate`, the validation URL of Event Grid's handshake. The caller has no principal, so an
/// unknown endpoint gets the same response as a wrong code.
pub(super) async fn validate(delivery: Arc<Delivery>, request: RestRequest) -> RestResult {
    let (name, code) = (request.params.get("name"), request.query.get("code").unwrap_or_default());
    if !validate_manually(&*delivery.devices, name, code).await? {
        return Err(RestError::new(StatusCode::UNAUTHORIZED, "this validation URL is wrong or has expired"));
    }
    if let Ok(endpoint) = delivery.endpoint(name) {
        delivery.wake(&endpoint.outbox).await;
    }
    Ok(reply::text(StatusCode::OK, "text/plain; charset=utf-8", "The webhook is validated.\n"))
}

/// `POST /routing/endpoints/{name}/skip`.
pub(super) async fn skip(delivery: Arc<Delivery>, request: RestRequest) -> RestResult {
    let name = delivery.named_outbox(request.params.get("name")).await?.name().to_owned();
    let has_own_follower = |endpoint: Arc<ActiveEndpoint>| {
        matches!(endpoint.plan().pipeline, Ok(Pipeline { target: Target::Own(..), .. }))
    };
    if delivery.endpoint(&name).is_ok_and(has_own_follower) {
        return Err(RestError::invalid(
            "this kind of endpoint doesn't deliver single messages, so it can't skip a message",
        ));
    }
    let responses = SKIP.call_all(&*delivery.cluster, &name, CALL_TIMEOUT).await;
    let mut partitions = Vec::new();
    let mut missing_nodes = Vec::new();
    for (node, response) in responses {
        match response {
            Ok(failing) => partitions.extend(failing),
            Err(_) => missing_nodes.push(node.0),
        }
    }
    partitions.sort_unstable();
    Ok(json_response(StatusCode::OK, &json!({ "partitions": partitions, "missingNodes": missing_nodes })))
}

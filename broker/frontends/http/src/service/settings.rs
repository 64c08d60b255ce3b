//! Reads and changes hub settings. These handlers serve every setting in [`SETTINGS`], from its declaration.
//!
//! A setting is read with its version as the ETag, and written with that version in `If-Match`. A change that would lock the caller out
//! is refused, because nobody could undo it.

use fleetline_access::ip_filter::Access;
use fleetline_hub::stream::HubError;
use fleetline_iothub::errors::ErrorCode;
use fleetline_iothub::model::{IfMatch, from_object, parse_if_match};
use fleetline_settings::definitions::access::ACCESS;
use fleetline_settings::definitions::routing::{self, ROUTING};
use fleetline_settings::definitions::topic_streams::TOPIC_STREAMS;
use fleetline_settings::{LevelRequirement, SETTINGS, Setting};
use http::{StatusCode, header};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::call::Call;
use crate::errors::HttpError;
use crate::reply::{self, Answer};

/// The maximum number of validation errors in one response.
const PROBLEMS_MAX: usize = 10;

/// `GET /hub/settings-schema`: the JSON Schema of each setting, by its documented name.
pub(crate) fn schemas() -> Answer {
    let entry = |setting: &Setting| (setting.documented_name().to_owned(), setting.json_schema());
    reply::json(&SETTINGS.iter().map(entry).collect::<Map<_, _>>())
}

/// `GET /hub/settings/{name}`.
pub(crate) fn get(call: &Call) -> Answer {
    let setting = find(&call.params.get("name").to_ascii_lowercase())?;
    let mut response = reply::json(&call.settings.json(setting))?;
    reply::put_etag(&mut response, &call.settings.version(setting).to_string());
    Ok(response)
}

/// `PUT /hub/settings/{name}`.
pub(crate) async fn put(call: &mut Call) -> Answer {
    let body = call.service_body().await?;
    let setting = find(&call.params.get("name").to_ascii_lowercase())?;
    let value = from_object(&body).map_err(|error| HttpError::malformed("setting", &error))?;
    let current = call.settings.json(setting);
    validate(setting, &value, &current)?;
    let mut value = setting.to_stored(value, &current);
    if setting.name == ROUTING.name {
        routing::stamp(&mut value, &current, call.hub().now_ms());
    }
    check_feature_level(call, setting, &value)?;
    if setting.name == ACCESS.name {
        check_caller_stays_allowed(call, &value)?;
    }
    if setting.name == TOPIC_STREAMS.name {
        check_no_stream_is_hidden(call, &value, &current)?;
    }
    let expected = expected_version(call, call.settings.version(setting))?;
    store(call, setting, &value, expected).await
}

/// Stores a value if the setting still has the `expected` version.
pub(super) async fn store(call: &Call, setting: &Setting, value: &impl Serialize, expected: u64) -> Answer {
    let body = serde_json::to_vec(value).map_err(|error| HttpError::internal(error.to_string()))?;
    let stored = call.hub().put_setting(setting.name, body.into(), expected).await;
    stored.map_err(|error| match error {
        HubError::Fenced { .. } | HubError::OutOfSequence { .. } => outdated(),
        // The control group returns the same error for an old version as for an invalid value.
        HubError::Invalid(_) if call.hub().settings().version(setting) != expected => outdated(),
        error => error.into(),
    })?;
    Ok(reply::empty(StatusCode::NO_CONTENT))
}

fn find(name: &str) -> Result<&'static Setting, HttpError> {
    let unknown = || HttpError::new(ErrorCode::GenericNotFound, format!("there is no setting {name}"));
    fleetline_settings::find(name).ok_or_else(unknown)
}

/// Unknown fields are accepted, because a later release may define them.
fn validate(setting: &Setting, value: &Value, current: &Value) -> Result<(), HttpError> {
    let problems =
        setting.new_problems(value, current).into_iter().filter(|problem| !problem.is_unknown_field);
    let lines: Vec<String> = problems.take(PROBLEMS_MAX).map(|problem| problem.to_string()).collect();
    if lines.is_empty() { Ok(()) } else { Err(HttpError::invalid(lines.join("\n"))) }
}

fn check_feature_level(call: &Call, setting: &Setting, value: &Value) -> Result<(), HttpError> {
    let current = call.hub().feature_level();
    let Some(LevelRequirement { level, feature, .. }) = setting.unmet_level(value, current) else {
        return Ok(());
    };
    Err(HttpError::invalid(format!(
        "{feature} need feature level {level}, and this cluster is at level {current}: run `fleetline cluster upgrade` to see \
         when it rises"
    )))
}

fn check_caller_stays_allowed(call: &Call, access: &Value) -> Result<(), HttpError> {
    let access = Access::deserialize(access).map_err(|error| HttpError::invalid(error.to_string()))?;
    if access.admits(call.peer.address.ip()) {
        Ok(())
    } else {
        Err(HttpError::invalid("these IP rules would block the address that this request comes from"))
    }
}

/// Clients would get the copied topics under the name, and could no longer reach the named stream.
fn check_no_stream_is_hidden(call: &Call, event_hubs: &Value, current: &Value) -> Result<(), HttpError> {
    let mut names = event_hubs.as_object().into_iter().flat_map(Map::keys);
    match names
        .find(|name| current.get(name.as_str()).is_none() && call.settings.streams().get(name).is_some())
    {
        Some(name) => {
            Err(HttpError::invalid(format!("{name:?} is the name of a named stream: choose another name")))
        }
        None => Ok(()),
    }
}

/// The version that the caller has read.
fn expected_version(call: &Call, current: u64) -> Result<u64, HttpError> {
    match call.header(header::IF_MATCH.as_str()).map(parse_if_match) {
        Some(IfMatch::Any) => Ok(current),
        Some(IfMatch::Tag(tag)) => tag.parse().map_err(|_| outdated()),
        None => Err(HttpError::new(
            ErrorCode::GenericPreconditionFailed,
            "the request needs an If-Match header with the setting's version",
        )),
    }
}

fn outdated() -> HttpError {
    HttpError::new(ErrorCode::PreconditionFailed, "the setting has changed since it was read")
}

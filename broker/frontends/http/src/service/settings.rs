//! Reads and changes hub settings. These handlers serve every setting in [`SETTINGS`], from its declaration.
//!
//! A setting is read with its version as the ETag, and written with that version in `If-Match`. A change that would lock the caller out
//! is refused, because nobody could undo it. `access_change` reports who gains and loses access.

use std::collections::BTreeSet;

use bytes::Bytes;
use fleetline_access::{Action, Resource, permissions};
use fleetline_hub::http::rest::RestError;
use fleetline_hub::stream::HubError;
use fleetline_iothub::errors::ErrorCode;
use fleetline_iothub::model::{IfMatch, from_object, parse_if_match};
use fleetline_runtime::discards::Consent;
use fleetline_runtime::ownership;
use fleetline_settings::definitions::policies::POLICIES;
use fleetline_settings::{Problem, SETTINGS, Setting, hub_file};
use futures::future::join_all;
use http::{StatusCode, header};
use serde_json::{Map, Value, json};

use crate::access_change::AccessChange;
use crate::call::Call;
use crate::errors;
use crate::reply::{self, Answer};
use crate::setting_change;

/// The maximum number of validation errors in one response.
const PROBLEMS_MAX: usize = 10;
/// Bytes of the header `Warning`. Proxies refuse responses with long headers.
const WARNING_BYTES_MAX: usize = 3000;
/// The maximum number of compare-and-sets for a request with `If-Match: *`.
const ATTEMPTS_MAX: usize = 4;

/// `GET /hub/settings-schema`: the JSON Schema of each setting, by its documented name.
pub(crate) fn schemas() -> Answer {
    let entry = |setting: &Setting| (setting.documented_name().to_owned(), setting.json_schema());
    reply::json(&SETTINGS.iter().map(entry).collect::<Map<_, _>>())
}

/// `GET /hub/settings/{name}`.
pub(crate) fn get(call: &Call) -> Answer {
    let setting = find(call)?;
    reply::json_with_etag(&call.settings.json(setting), &call.settings.version(setting).to_string())
}

/// `PUT /hub/settings/{name}`.
pub(crate) async fn put(call: &mut Call) -> Answer {
    let body = call.service_body().await?;
    let setting = find(call)?;
    let mut value: Value = from_object(&body).map_err(|error| errors::malformed("setting", &error))?;
    setting.parse_texts(&mut value);
    catch_up(call, setting).await?;
    if !call.settings.missing_targets(setting, &value).is_empty() {
        // Another node may have just created the stream or the policy.
        call.hub().latest_settings().await?;
        reload(call).await?;
    }
    let accepts_any = call.header(header::IF_MATCH.as_str()).map(parse_if_match) == Some(IfMatch::Any);
    for _ in 0..ATTEMPTS_MAX {
        match replace(call, setting, value.clone()).await {
            Err(error) if accepts_any && error.status == StatusCode::PRECONDITION_FAILED => {}
            answer => return answer,
        }
        reload(call).await?;
    }
    Err(RestError::unavailable("other writers keep changing the setting"))
}

/// Gives the call the node's current settings. They may revoke the caller's access, and the caller must not undo that.
pub(super) async fn reload(call: &mut Call) -> Result<(), RestError> {
    call.settings = call.hub().settings();
    call.confirm_caller().await
}

/// Checks `value` against the call's version of the setting, and replaces only that version.
async fn replace(call: &Call, setting: &Setting, mut value: Value) -> Answer {
    let current = call.settings.json(setting);
    setting.restore_omitted(&mut value, &current);
    validate(call, setting, &value, &current)?;
    let value = setting_change::prepare(&**call.hub(), &call.settings, call.peer().address, setting, value)
        .map_err(RestError::invalid)?;
    let expected = expected_version(call, call.settings.version(setting))?;
    let wants_report = call.query.flag("report")?.unwrap_or(false);
    let change = AccessChange::of(&call.settings, setting, &value);
    if expected != call.settings.version(setting) {
        return Err(outdated());
    }
    Consent::of(&call.headers).check(call.context.discards.of_setting(setting, &current, &value)).await?;
    call.audited_details().set(|| change.audit_details(&call.settings, setting, &value));
    let stored = setting_change::to_store(&**call.hub(), &call.settings, setting, &value);
    store(call, setting, stored.map_err(RestError::invalid)?, expected).await?;
    release_entries(call, setting, &current, &value).await;
    let mut warnings = change.warnings;
    warnings.extend(setting_change::rule_warnings(setting, &current, &value));
    let mut response = if wants_report {
        reply::json(&json!({ "version": expected + 1, "access": change.lines, "warnings": warnings }))?
    } else {
        reply::empty(StatusCode::NO_CONTENT)
    };
    if !warnings.is_empty() {
        let text = warnings.join(". ").replace(|letter: char| letter == '"' || letter.is_control(), "'");
        let text = &text[..text.floor_char_boundary(WARNING_BYTES_MAX)];
        tracing::warn!("{text}");
        reply::put(&mut response, header::WARNING.as_str(), &format!("299 - \"{text}\""));
    }
    Ok(response)
}

/// Gives the call the version that the caller has read, perhaps on another node. The new value inherits fields from the value
/// that it replaces, so it must not be prepared from an earlier version.
async fn catch_up(call: &mut Call, setting: &Setting) -> Result<(), RestError> {
    let known = call.settings.version(setting);
    let expected = expected_version(call, known).unwrap_or(known);
    if expected > known {
        call.hub().latest_settings().await?;
        reload(call).await?;
    }
    if expected > call.settings.version(setting) { Err(outdated()) } else { Ok(()) }
}

/// Stores a value if the setting still has the `expected` version.
pub(super) async fn store(
    call: &Call,
    setting: &Setting,
    value: Bytes,
    expected: u64,
) -> Result<(), RestError> {
    let stored = call.hub().put_setting(setting.name, value, expected).await;
    if matches!(stored, Err(HubError::Invalid(_))) {
        // This node may not have applied the change that caused the refusal.
        call.hub().latest_settings().await?;
    }
    stored.map_err(|error| match error {
        HubError::Fenced { .. } | HubError::OutOfSequence { .. } => outdated(),
        // The control group returns the same error for an old version as for an invalid value.
        HubError::Invalid(_) if call.hub().settings().version(setting) != expected => outdated(),
        error => error.into(),
    })
}

/// The setting that the request names, if the caller may access it.
fn find(call: &Call) -> Result<&'static Setting, RestError> {
    let name = call.params.get("name").to_ascii_lowercase();
    let unknown = || RestError::coded(ErrorCode::GenericNotFound, format!("there is no setting {name}"));
    let setting = fleetline_settings::find(&name).ok_or_else(unknown)?;
    if setting.name == POLICIES.name {
        require_policies(call)?;
    }
    Ok(setting)
}

/// Fails if the caller may not have the keys of policies.
pub(super) fn require_policies(call: &Call) -> Result<(), RestError> {
    if call.principal.may(Action::AccessPolicies, Resource::Hub) {
        return Ok(());
    }
    let missing = permissions::missing(&call.principal, Action::AccessPolicies, Resource::Hub);
    Err(RestError::forbidden(missing.unwrap_or_default()))
}

fn validate(call: &Call, setting: &Setting, value: &Value, current: &Value) -> Result<(), RestError> {
    let mut problems = setting.new_problems(value, current);
    problems.extend(setting_change::published_apps(&call.settings, setting, value, |_| false));
    problems.extend(call.settings.missing_targets(setting, value));
    if problems.is_empty() { Ok(()) } else { Err(invalid(&problems)) }
}

fn invalid(problems: &[Problem]) -> RestError {
    RestError::invalid(
        problems.iter().take(PROBLEMS_MAX).map(ToString::to_string).collect::<Vec<_>>().join("\n"),
    )
}

/// A hub file must not prune an entry that this request has deleted or created.
async fn release_entries(call: &Call, setting: &Setting, old: &Value, new: &Value) {
    let [old, new] = [old, new].map(|value| BTreeSet::from_iter(hub_file::split(setting, value).into_keys()));
    let (hub, section) = (call.hub().clone(), setting.documented_name());
    // A task finishes even if the caller disconnects.
    let task = tokio::spawn(async move {
        join_all(old.symmetric_difference(&new).map(|key| ownership::release(&*hub, section, key))).await;
    });
    drop(task.await);
}

/// The version that the caller has read.
fn expected_version(call: &Call, current: u64) -> Result<u64, RestError> {
    match call.header(header::IF_MATCH.as_str()).map(parse_if_match) {
        Some(IfMatch::Any) => Ok(current),
        Some(IfMatch::Tag(tag)) => tag.parse().map_err(|_| outdated()),
        None => Err(RestError::coded(
            ErrorCode::GenericPreconditionFailed,
            "the request needs an If-Match header with the setting's version",
        )),
    }
}

fn outdated() -> RestError {
    RestError::coded(ErrorCode::PreconditionFailed, "the setting has changed since it was read")
}

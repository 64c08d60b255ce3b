//! The handlers below `/hub/alarm-mutes`. A caller sees and changes only the mutes of devices that its policy covers.

use fleetline_access::{Action, Principal, Resource};
use fleetline_hub::cluster::Cluster;
use fleetline_hub::http::reply;
use fleetline_hub::http::rest::{RestError, RestRequest, RestResult, json_response};
use fleetline_hub::stream::HubError;
use fleetline_iothub::names::check_device_id;
use fleetline_query::shown;
use fleetline_settings::checks;
use fleetline_settings::definitions::alarm_rules::check_text;
use fleetline_types::utc::format_time;
use fleetline_values::{parse_duration, parse_time};
use http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};

use super::alarms::{BODY_BYTES_MAX, name_of, parse_body};
use super::names;
use crate::mutes::{self, Mute};
use crate::topics;

const DURATION_MS_MAX: u64 = 30 * 24 * 60 * 60 * 1000;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct MuteBody {
    device_id: Option<String>,
    rule: Option<String>,
    r#for: Option<String>,
    until: Option<String>,
    note: Option<String>,
    all: Option<bool>,
}

/// `GET /hub/alarm-mutes`.
pub(super) async fn list(cluster: &dyn Cluster, request: RestRequest) -> RestResult {
    // A mute of all devices concerns every caller.
    let is_visible =
        |mute: &&Mute| mute.device.is_none() || may(&request.principal, Action::ReadEvents, mute);
    let mutes: Vec<Value> = mutes::current(cluster).0.iter().filter(is_visible).map(to_json).collect();
    Ok(json_response(StatusCode::OK, &json!({ "mutes": mutes })))
}

/// `POST /hub/alarm-mutes`.
pub(super) async fn create(cluster: &dyn Cluster, mut request: RestRequest) -> RestResult {
    let body: MuteBody = parse_body(&request.read_body(BODY_BYTES_MAX).await?)?;
    let devices = cluster.devices();
    let mut random = [0; 8];
    devices.random(&mut random);
    let mute = Mute {
        id: format!("{:016x}", u64::from_le_bytes(random)),
        until_ms: end_of(&body, devices.now_ms())?,
        device: body.device_id,
        rule: body.rule,
        by: name_of(&request.principal),
        note: body.note.unwrap_or_default(),
    };
    check(&mute, body.all == Some(true))?;
    request.set_audited_object(describe(&mute));
    if !may(&request.principal, Action::OperateAlarms, &mute) {
        return Err(RestError::unauthorized());
    }
    if let Some(rule) = &mute.rule {
        names::check_rule(cluster, &request, rule).await?;
    }
    if let Some(device) = &mute.device {
        names::check_devices(cluster, device).await?;
    }
    let stored = mutes::change(cluster, |mutes| add(mutes, mute.clone())).await?;
    Ok(json_response(StatusCode::CREATED, &to_json(&stored)))
}

/// Adds a mute, and returns it as it is stored. It replaces an earlier mute of the same alarms, unless that has another note.
fn add(mutes: &mut Vec<Mute>, mut mute: Mute) -> Result<Mute, RestError> {
    let is_same = |other: &Mute| (&other.device, &other.rule) == (&mute.device, &mute.rule);
    if let Some(longest) = mutes.iter().filter(|other| is_same(other)).max_by_key(|other| other.until_ms) {
        if longest.until_ms > mute.until_ms {
            let text = format!(
                "these alarms are already muted until {}: to shorten that mute, first end it in the list of mutes, or with \
                 `fleetline alarm unmute {}`",
                format_time(longest.until_ms),
                longest.id
            );
            return Err(RestError::new(StatusCode::CONFLICT, text));
        }
        if mute.note.is_empty() {
            mute.note.clone_from(&longest.note);
        }
    }
    mutes.retain(|other| !(is_same(other) && (other.note.is_empty() || other.note == mute.note)));
    mutes.push(mute.clone());
    Ok(mute)
}

/// `DELETE /hub/alarm-mutes/{mute}`.
pub(super) async fn delete(cluster: &dyn Cluster, request: RestRequest) -> RestResult {
    let id = request.params.get("mute");
    let remove = |mutes: &mut Vec<Mute>| {
        let found = mutes
            .iter()
            .position(|mute| mute.id == id && may(&request.principal, Action::OperateAlarms, mute));
        mutes.remove(found.ok_or_else(|| HubError::NotFound(format!("mute {}", shown(id))))?);
        Ok(())
    };
    mutes::change(cluster, remove).await?;
    Ok(reply::empty(StatusCode::NO_CONTENT))
}

/// Taken as an ID, a prefix with its `*` is covered exactly if all IDs with that prefix are.
fn may(caller: &Principal, action: Action, mute: &Mute) -> bool {
    let device = mute.device.as_deref().filter(|device| topics::topic_of(device).is_none());
    caller.may(action, device.map_or(Resource::Hub, Resource::Device))
}

fn end_of(body: &MuteBody, now_ms: u64) -> Result<u64, RestError> {
    let invalid = |field: &str, error: String| RestError::invalid(format!("{field}: {error}"));
    let (field, until_ms) = match (&body.r#for, &body.until) {
        (Some(text), None) => {
            let duration = parse_duration(text).map_err(|error| invalid("for", error.to_string()))?;
            ("for", now_ms.saturating_add(duration.as_millis().try_into().unwrap_or(u64::MAX)))
        }
        (None, Some(text)) => {
            ("until", parse_time(text).map_err(|error| invalid("until", error.to_string()))?)
        }
        _ => return Err(RestError::invalid("a mute needs either for, such as 2h, or until")),
    };
    if until_ms <= now_ms || until_ms - now_ms > DURATION_MS_MAX {
        return Err(invalid(field, "a mute must end in the future, within 30 days".to_owned()));
    }
    Ok(until_ms)
}

fn check(mute: &Mute, is_for_all: bool) -> Result<(), RestError> {
    let invalid = |field: &str, error: String| RestError::invalid(format!("{field}: {error}"));
    if is_for_all != (mute.device.is_none() && mute.rule.is_none()) {
        return Err(RestError::invalid(r#"a mute needs deviceId or rule, or else "all": true"#));
    }
    match mute.device.as_deref().map(|id| (id, topics::topic_of(id))) {
        Some((_, Some(topic))) if topic.len() > topics::TOPIC_BYTES_MAX || topic.contains(['+', '#']) => {
            return Err(invalid(
                "deviceId",
                "give mqtt/ and a topic, or the start of topics and *".to_owned(),
            ));
        }
        Some((id, None)) => check_device_id(id).map_err(|error| invalid("deviceId", error.to_string()))?,
        _ => {}
    }
    mute.rule.as_deref().map_or(Ok(()), checks::name).map_err(|error| invalid("rule", error))?;
    check_text(&mute.note).map_err(|error| invalid("note", error))
}

fn describe(mute: &Mute) -> String {
    let (device, rule) = (mute.device.as_deref().unwrap_or("*"), mute.rule.as_deref().unwrap_or("*"));
    format!("{device}/{rule} until {}", format_time(mute.until_ms))
}

fn to_json(mute: &Mute) -> Value {
    let text = |text: &str| Some(text.to_owned()).filter(|text| !text.is_empty());
    json!({
        "id": mute.id,
        "deviceId": mute.device,
        "rule": mute.rule,
        "until": format_time(mute.until_ms),
        "by": text(&mute.by),
        "note": text(&mute.note),
    })
}

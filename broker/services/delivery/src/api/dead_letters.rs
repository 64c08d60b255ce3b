//! Lists, resends and deletes the parked messages of an endpoint.

use std::collections::BTreeSet;
use std::sync::Arc;

use fleetline_access::{Action, Resource};
use fleetline_hub::http::rest::{RestError, RestRequest, RestResult, json_response};
use fleetline_hub::viewer::Viewer;
use fleetline_routes::{Origin, Output};
use fleetline_runtime::discards::Consent;
use fleetline_types::utc::format_time;
use http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};

use super::status::is_paused;
use super::{read_json, time};
use crate::outbox::Outbox;
use crate::parked::resend::{self, Outcome, READ_RETRIES, StoredLetters, with_ids};
use crate::parked::{PARKED, Parked, ParkedId, key_prefix};
use crate::partitions;
use crate::service::Delivery;

/// The most messages in one response, and the bytes after which it gets no further message.
const PAGE_MAX: usize = 100;
const PAGE_BYTES: usize = 8 << 20;
pub(super) const HIDDEN_REASON: &str = "the reason needs the action twins/read";
pub(super) const HIDDEN_TOPIC_REASON: &str = "the message and the reason need the action mqtt/listen";

fn parse_id(text: &str) -> Result<ParkedId, RestError> {
    let invalid = || RestError::invalid(format!("{text:?} is not the ID of a dead letter, such as 3-1207-0"));
    ParkedId::parse(text).ok_or_else(invalid)
}

/// `GET /routing/endpoints/{name}/dead-letters`.
pub(super) async fn list(delivery: Arc<Delivery>, request: RestRequest) -> RestResult {
    let outbox = delivery.named_outbox(request.params.get("name")).await?;
    let top = match request.query.number::<usize>("top")? {
        None => PAGE_MAX,
        Some(top) if top > 0 => top.min(PAGE_MAX),
        Some(_) => return Err(RestError::invalid("top must be a positive number")),
    };
    let from = request.query.get("from").map(parse_id).transpose()?.unwrap_or_default();
    let (mut found, mut bytes, mut next) = (Vec::new(), 0, None);
    for (partition, _) in partitions::all(&*delivery.cluster) {
        if partition < from.partition {
            continue;
        }
        let mut scan =
            PARKED.scan(&*delivery.devices, partition, &key_prefix(outbox.name())).retries(READ_RETRIES);
        scan = scan.page_size(top as u32 + 1);
        if partition == from.partition {
            scan = scan.starting_at(&from.key(outbox.name()));
        }
        while next.is_none() {
            let Some(page) = scan.next_page().await? else { break };
            for (id, entry) in with_ids(partition, page) {
                if found.len() == top || bytes >= PAGE_BYTES {
                    next = Some(id.to_string());
                    break;
                }
                bytes += entry.value.output.as_ref().map_or(0, Output::size);
                found.push((id, entry));
            }
        }
    }
    let viewer = Viewer::of(&request.principal);
    if !request.principal.may(Action::ListenMqtt, Resource::Hub) {
        found.iter_mut().for_each(|(id, entry)| withhold_topic(*id, &mut entry.value));
    }
    let items: Vec<Value> = found.into_iter().map(|(id, entry)| describe(id, entry.value, viewer)).collect();
    Ok(json_response(StatusCode::OK, &viewer.json(json!({ "items": items, "next": next }))))
}

/// Removes the content of a dead letter that comes from an MQTT topic.
fn withhold_topic(id: ParkedId, parked: &mut Parked) {
    let is_published = parked.output.as_ref().is_some_and(|output| output.message.origin == Origin::Topics);
    if is_published || id.partition.number_of_topics().is_some() {
        parked.output = None;
        parked.key.clear();
        HIDDEN_TOPIC_REASON.clone_into(&mut parked.reason);
    }
}

fn describe(id: ParkedId, mut parked: Parked, viewer: Viewer) -> Value {
    let shows_twin = |output: &&mut Output| {
        viewer.withholds_body(&output.message.record) || (output.has_twin_values && !viewer.reads_twins())
    };
    if let Some(output) = parked.output.as_mut().filter(shows_twin) {
        viewer.redact(&mut output.message.record);
        (output.selected, output.enrichments) = (None, Vec::new());
        // An endpoint's error can quote the message.
        HIDDEN_REASON.clone_into(&mut parked.reason);
    }
    json!({
        "id": id.to_string(),
        "partition": id.partition.0,
        "offset": parked.offset.unwrap_or(id.offset),
        "route": parked.route,
        "key": parked.key,
        "enqueuedTime": format_time(parked.enqueued_ms),
        "parkedTime": format_time(parked.parked_ms),
        "reason": parked.reason,
        "attempts": parked.attempts,
        "nextAttemptTime": time(parked.next_attempt_ms),
        "message": parked.output.as_ref().map(Output::to_json),
    })
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Choice {
    #[serde(default)]
    ids: Vec<String>,
    #[serde(default)]
    all: bool,
}

/// The IDs in a request's body, or `None` for all messages.
async fn read_choice(request: &mut RestRequest) -> Result<Option<BTreeSet<ParkedId>>, RestError> {
    let Choice { ids, all } = read_json(request).await?;
    if all != ids.is_empty() {
        return Err(RestError::invalid(r#"the body needs either a list "ids" or "all": true"#));
    }
    let ids = ids.iter().map(|id| parse_id(id)).collect::<Result<BTreeSet<ParkedId>, RestError>>()?;
    Ok((!all).then_some(ids))
}

fn letters_of<'a>(delivery: &'a Delivery, outbox: &'a Outbox) -> StoredLetters<'a> {
    let partitions =
        partitions::all(&*delivery.cluster).into_iter().map(|(partition, _)| partition).collect();
    StoredLetters { devices: &*delivery.devices, owner: outbox.name(), partitions }
}

/// `GET /hub/routing/endpoints/{name}/resend`.
pub(super) async fn resend_progress(delivery: Arc<Delivery>, request: RestRequest) -> RestResult {
    let outbox = delivery.named_outbox(request.params.get("name")).await?;
    let progress = letters_of(&delivery, &outbox).progress().await?;
    let (paused, stopped) = (is_paused(&delivery, outbox.name()), delivery.is_stopped(outbox.name()));
    Ok(json_response(StatusCode::OK, &json!({ "resend": progress, "paused": paused, "stopped": stopped })))
}

/// `POST /routing/endpoints/{name}/dead-letters/resend`.
pub(super) async fn resend(delivery: Arc<Delivery>, mut request: RestRequest) -> RestResult {
    let outbox = delivery.named_outbox(request.params.get("name")).await?;
    let chosen = read_choice(&mut request).await?;
    let number = match letters_of(&delivery, &outbox).resend_number().await {
        // A partition that doesn't answer must not keep the chosen letters of other partitions from being sent.
        Err(_) if chosen.is_some() => None,
        number => number?,
    };
    apply(&delivery, &outbox, resend::Action::Resend(number), chosen.as_ref()).await
}

/// `POST /routing/endpoints/{name}/dead-letters/delete`.
pub(super) async fn delete(delivery: Arc<Delivery>, mut request: RestRequest) -> RestResult {
    let outbox = delivery.named_outbox(request.params.get("name")).await?;
    let chosen = read_choice(&mut request).await?;
    // A list of IDs says exactly what it deletes.
    if chosen.is_none() {
        Consent::of(&request.headers).check(delivery.discards_of_letters(outbox.name())).await?;
    }
    apply(&delivery, &outbox, resend::Action::Delete, chosen.as_ref()).await
}

async fn apply(
    delivery: &Delivery,
    outbox: &Outbox,
    action: resend::Action,
    chosen: Option<&BTreeSet<ParkedId>>,
) -> RestResult {
    let outcome = letters_of(delivery, outbox).apply(action, chosen).await;
    // Some partitions may have changed even after an error.
    delivery.wake(outbox).await;
    let Outcome { count, joined, retrying, not_found } = outcome?;
    let not_found: Vec<String> = not_found.iter().map(ParkedId::to_string).collect();
    let mut body = json!({ "count": count, "notFound": not_found });
    if joined > 0 {
        body["joined"] = joined.into();
    }
    if retrying > 0 {
        body["retrying"] = retrying.into();
    }
    Ok(json_response(StatusCode::OK, &body))
}

//! Lists, resends and deletes the parked messages of an endpoint. Any node does this, by reading and changing the documents.

use std::collections::BTreeSet;
use std::sync::Arc;

use fleetline_devices::{Bulk, BulkItem, Condition, Op};
use fleetline_hub::devices::hub::AskError;
use fleetline_hub::http::rest::{RestError, RestRequest, RestResult, json_response};
use fleetline_hub::viewer::Viewer;
use fleetline_routes::Output;
use fleetline_runtime::documents::Entry;
use fleetline_types::PartitionId;
use fleetline_types::utc::format_time;
use http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{read_json, time};
use crate::parked::{PARKED, Parked, ParkedId, key_prefix};
use crate::partitions;
use crate::service::Delivery;

/// The most messages in one response. Each message can have 60 KiB.
const PAGE_MAX: usize = 100;
/// The documents that one log entry changes.
const BULK_DOCUMENTS: u32 = 32;
/// How often a read is repeated while a partition has no leader.
const READ_RETRIES: u32 = 4;
pub(super) const HIDDEN_REASON: &str = "the reason needs the action twins/read";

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
    let mut found = Vec::new();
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
        while found.len() <= top {
            let Some(page) = scan.next_page().await? else { break };
            found.extend(with_ids(partition, page));
        }
    }
    let next = found.get(top).map(|(id, _)| id.to_string());
    let viewer = Viewer::of(&request.principal);
    let items: Vec<Value> =
        found.into_iter().take(top).map(|(id, entry)| describe(id, entry.value, viewer)).collect();
    Ok(json_response(StatusCode::OK, &viewer.json(json!({ "items": items, "next": next }))))
}

fn with_ids(partition: PartitionId, page: Vec<Entry<Parked>>) -> Vec<(ParkedId, Entry<Parked>)> {
    page.into_iter().filter_map(|entry| Some((ParkedId::of_key(partition, &entry.key)?, entry))).collect()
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
        "expiryTime": time(parked.expiry_ms()),
        "message": parked.output.as_ref().map(Output::to_json),
    })
}

/// An operator's action on parked messages.
#[derive(Clone, Copy)]
pub(super) enum Change {
    Resend,
    Delete,
}

impl Change {
    fn operation(self, entry: Entry<Parked>, now_ms: u64) -> BulkItem {
        let Entry { key, version, value: mut parked, .. } = entry;
        let write = match self {
            Change::Delete => PARKED.operation(&key, Condition::any(), None),
            Change::Resend => {
                parked.requeue(now_ms);
                PARKED.operation(&key, Condition::tag(version), Some(&parked))
            }
        };
        BulkItem { op: Some(Op::PutDocument(write)) }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Choice {
    #[serde(default)]
    ids: Vec<String>,
    #[serde(default)]
    all: bool,
}

/// `POST /routing/endpoints/{name}/dead-letters/resend` and `…/delete`.
pub(super) async fn change(delivery: Arc<Delivery>, mut request: RestRequest, change: Change) -> RestResult {
    let outbox = delivery.named_outbox(request.params.get("name")).await?;
    let Choice { ids, all } = read_json(&mut request).await?;
    if all != ids.is_empty() {
        return Err(RestError::invalid(r#"the body needs either a list "ids" or "all": true"#));
    }
    let ids = ids.iter().map(|id| parse_id(id)).collect::<Result<BTreeSet<ParkedId>, RestError>>()?;
    let chosen = (!all).then_some(&ids);
    let outcome = change_everywhere(&delivery, outbox.name(), chosen, change).await;
    // Some partitions may have changed even after an error.
    delivery.wake(&outbox).await;
    let changed = outcome?;
    let not_found: Vec<String> = ids.difference(&changed).map(ParkedId::to_string).collect();
    Ok(json_response(StatusCode::OK, &json!({ "count": changed.len(), "notFound": not_found })))
}

/// Changes the chosen messages, or all messages. Returns the IDs of the changed messages.
async fn change_everywhere(
    delivery: &Delivery,
    endpoint: &str,
    chosen: Option<&BTreeSet<ParkedId>>,
    change: Change,
) -> Result<BTreeSet<ParkedId>, AskError> {
    let devices = &*delivery.devices;
    let mut changed = BTreeSet::new();
    for (partition, _) in partitions::all(&*delivery.cluster) {
        if chosen.is_some_and(|chosen| chosen.iter().all(|id| id.partition != partition)) {
            continue;
        }
        let scan = PARKED.scan(devices, partition, &key_prefix(endpoint));
        let mut scan = scan.page_size(BULK_DOCUMENTS).retries(READ_RETRIES);
        while let Some(page) = scan.next_page().await? {
            let mut entries = with_ids(partition, page);
            // A message in its sender's queue may not have been tried yet, so only its ID deletes it.
            let is_spared = |parked: &Parked| parked.is_held && matches!(change, Change::Delete);
            entries
                .retain(|(id, entry)| chosen.map_or(!is_spared(&entry.value), |chosen| chosen.contains(id)));
            let (ids, ops): (Vec<ParkedId>, Vec<BulkItem>) = entries
                .into_iter()
                .map(|(id, entry)| (id, change.operation(entry, devices.now_ms())))
                .unzip();
            if !ops.is_empty() {
                let replies = devices.change(partition, Op::Bulk(Bulk { ops })).await?.replies;
                changed.extend(
                    ids.into_iter().zip(replies).filter(|(_, reply)| reply.error.is_none()).map(|(id, _)| id),
                );
            }
        }
    }
    Ok(changed)
}

//! The clients of one twin. Each reads it, changes it, or changes it on condition of its ETag, always through its own address.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use fleetline_checker::{Outcome, hash_bytes};
use fleetline_client::ErrorKind;
use fleetline_client::rest::{RestClient, RestError, StatusCode, Twin, TwinPatch, json};
use futures::future::join_all;
use tokio::time::sleep;

use super::Context;
use crate::access::{REQUEST_TIMEOUT, RETRY_DELAY, within};
use crate::event::{Event, TwinEvent, TwinRequest, TwinState, Workload};

/// With fewer addresses, several clients share one.
const CLIENTS_MIN: usize = 3;
/// The run writes a tag, because the configurations of the hub's users write desired properties.
const TAG: &str = "fleetlineVerify";

#[derive(Clone)]
pub struct SeenTwin {
    pub state: TwinState,
    etag: String,
}

impl SeenTwin {
    pub fn of(twin: &Twin) -> SeenTwin {
        let mut tags = twin.tags().as_object().cloned().unwrap_or_default();
        let value = tags.remove(TAG).and_then(|value| value.as_u64()).unwrap_or_default();
        let rest =
            json!([tags, twin.desired()["$version"], twin.reported()["$version"], twin.json()["status"]]);
        let version = twin.json()["version"].as_u64().unwrap_or_default();
        let state = TwinState { version, value, rest: hash_bytes(rest.to_string().as_bytes()) };
        SeenTwin { state, etag: twin.etag().to_owned() }
    }
}

pub async fn run(context: Arc<Context>, index: u8, initial: SeenTwin) {
    let (context, nodes) = (&*context, &context.access.nodes);
    let next_value = &AtomicU64::new(1);
    let client = |number: usize| {
        let mut seen = initial.clone();
        async move {
            let mut ticks = context.device_ticks();
            while !context.is_stopping() {
                ticks.tick().await;
                let value = next_value.fetch_add(1, Ordering::Relaxed);
                let request = match rand::random_range(0..4) {
                    0 => TwinRequest::Write { value },
                    1 => TwinRequest::Swap { value, version: seen.state.version },
                    _ => TwinRequest::Get,
                };
                seen = send(context, index, &nodes[number % nodes.len()], request, &seen.etag)
                    .await
                    .unwrap_or(seen);
            }
        }
    };
    join_all((0..nodes.len().max(CLIENTS_MIN)).map(client)).await;
    for node in nodes.iter().cycle() {
        if send(context, index, node, TwinRequest::Get, "").await.is_some() {
            return;
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Sends and records one request. Returns the twin if it has succeeded.
async fn send(
    context: &Context,
    index: u8,
    node: &RestClient,
    request: TwinRequest,
    etag: &str,
) -> Option<SeenTwin> {
    let id = context.name.twin(index);
    let record = |event| context.journal.record(Event::Twin(index, event));
    let patch = |value| TwinPatch::default().tags(json!({ TAG: value }));
    let invoke = record(TwinEvent::Request)?;
    let call = async {
        match request {
            TwinRequest::Get => node.twin(&id).await,
            TwinRequest::Write { value } => node.update_twin(&id, &patch(value)).await,
            TwinRequest::Swap { value, .. } => node.update_twin(&id, &patch(value).if_match(etag)).await,
        }
    };
    match (within(REQUEST_TIMEOUT, call).await, request) {
        (Ok(twin), _) => {
            let seen = SeenTwin::of(&twin);
            record(TwinEvent::Response { invoke, request, outcome: Outcome::Ok, state: Some(seen.state) });
            return Some(seen);
        }
        (Err(RestError::Response(response)), TwinRequest::Swap { version, .. })
            if response.status == StatusCode::PRECONDITION_FAILED =>
        {
            record(TwinEvent::Mismatch { invoke, version });
        }
        (Err(error), _) => {
            let had_no_effect = error.kind().is_transient() || error.kind() == ErrorKind::Forbidden;
            let outcome = if had_no_effect { Outcome::Failed } else { Outcome::Unknown };
            record(TwinEvent::Response { invoke, request, outcome, state: None });
            context.note_missing_device(&id, &error);
            context.back_off(Workload::Twins, error).await;
        }
    }
    None
}

//! Events that applications send to a stream: the REST API of Azure Event Hubs, and the publishing API of Azure Event
//! Grid.
//!
//! Invariants:
//! 1. All events of a request are checked before the first is stored, so an invalid event refuses the whole request.
//! 2. A success means that a quorum has stored every event. After a server error, some partitions may have their
//!    events already, and a repeated request stores those again.

mod event_grid;
mod event_hubs;
mod grid_token;

use std::collections::BTreeMap;

use bytes::Bytes;
use fleetline_access::http_request::token;
use fleetline_access::permissions;
use fleetline_access::route::{Route, Scope};
use fleetline_access::{Action, LoginError, Principal, Resource, authorize};
use fleetline_batch::limits::BATCH_BYTES_MAX;
use fleetline_batch::{BatchBuilder, Compression, Producer, RecordRef};
use fleetline_devices::endpoints;
use fleetline_hub::confirmed::Confirmed;
use fleetline_hub::http::rest::{RestError, RestRequest};
use fleetline_hub::memory_pool::Purpose;
use fleetline_hub::named_streams::is_hub_name;
use fleetline_iothub::bag::{SystemProperty, is_stamped_name};
use fleetline_iothub::errors::ErrorCode;
use fleetline_iothub::sas::SasToken;
use fleetline_settings::definitions::event_hubs::{EVENT_HUBS, KeyHash};
use fleetline_types::{PartitionId, TimestampMs};

pub(crate) use self::event_grid::without_repeated_suffix;
use crate::authentication::refused;
use crate::call::{Call, Endpoint};

/// The size of a request's body, as in both Azure services.
const BODY_BYTES_MAX: usize = 1 << 20;
/// The memory of a parsed event, apart from its body.
const EVENT_BYTES: usize = 768;

const fn sending(pattern: &'static str, summary: &'static str) -> Route {
    Route::new(pattern, Action::SendEvents, summary).scope(Scope::Stream)
}

const fn to_event_hub(pattern: &'static str, summary: &'static str) -> Endpoint {
    Endpoint(sending(pattern, summary), |call| Box::pin(event_hubs::send(call)))
}

pub(crate) const ROUTES: &[Endpoint] = &[
    Endpoint(
        sending("POST /streams/{stream}/api/events", "Publish Event Grid events or CloudEvents"),
        |call| Box::pin(event_grid::publish(call)),
    ),
    to_event_hub("POST /{stream}/messages", "Send events"),
    to_event_hub("POST /{stream}/partitions/{partition}/messages", "Send events to a partition"),
    to_event_hub("POST /{stream}/publishers/{publisher}/messages", "Send events of a publisher"),
];

/// Authenticates the caller, and authorizes the action for the stream in the path.
pub(crate) async fn authorize_sender(call: &mut Call, action: Action) -> Result<(), RestError> {
    let settings = crate::authentication::leased_settings(call).await?;
    let principal = authenticate(call, &settings).await.map_err(|error| refused(call, &error))?;
    let name = call.params.get("stream");
    let resource = if is_hub_name(&call.settings, name) { Resource::Hub } else { Resource::Stream(name) };
    authorize(&principal, action, resource).map_err(|error| {
        let mut refusal = refused(call, &error);
        refusal
            .text
            .extend(permissions::missing(&principal, action, resource).map(|text| format!(": {text}")));
        refusal
    })?;
    call.principal = principal;
    call.check_after_change(|request, settings, start_secs| {
        let by_token = || settings.verify_service(start_secs, token(&request.headers), Resource::Hub);
        request.expect_same_caller(verify_signed(request, settings, start_secs).unwrap_or_else(by_token))
    });
    Ok(())
}

async fn authenticate(call: &Call, settings: &Confirmed) -> Result<Principal, LoginError> {
    if let Some(verified) = verify_signed(call, settings, call.now_secs()) {
        return verified;
    }
    let now_ms = call.hub().credential_time_ms();
    settings.authenticate_service(now_ms, token(&call.headers), Resource::Hub).await
}

/// Verifies a policy's key, or a token that it has signed. `None` if the request has neither.
fn verify_signed(
    call: &RestRequest,
    settings: &Confirmed,
    now_secs: u64,
) -> Option<Result<Principal, LoginError>> {
    let name = call.params.get("stream");
    if let Some(key) = call.header("aeg-sas-key").or_else(|| call.query.get("aeg-sas-key")) {
        return Some(settings.verify_key(None, key.trim()));
    }
    let text = token(&call.headers);
    let grid_form = text
        .and_then(|text| text.strip_prefix("SharedAccessSignature "))
        .filter(|rest| rest.starts_with("r="));
    if let Some(text) = call.header("aeg-sas-token").or(grid_form) {
        return Some(grid_token::verify(settings, now_secs, text, name));
    }
    let signed = SasToken::parse(text?).ok()?;
    let path = match (call.params.find("partition"), call.params.find("publisher")) {
        (Some(partition), _) => format!("{name}/partitions/{partition}/messages"),
        // With a slash in its name, a publisher could pass for a path below another publisher.
        (_, Some(publisher)) if !publisher.contains('/') => format!("{name}/publishers/{publisher}/messages"),
        (_, Some(_)) => name.to_owned(),
        (None, None) => format!("{name}/messages"),
    };
    Some(settings.verify_for_path(now_secs, &signed, &path))
}

/// An event of a request.
#[derive(Debug, Default, PartialEq, Eq)]
struct Event {
    /// The partition key, or empty.
    key: String,
    system: Vec<(SystemProperty, String)>,
    properties: Vec<(String, String)>,
    body: Bytes,
}

/// The stream in a request's path.
struct Target {
    /// The number of a named stream. `None` is the device stream.
    number: Option<u32>,
    partitions: u32,
    key_hash: KeyHash,
}

impl Target {
    /// The device stream or a named stream.
    async fn any(call: &Call) -> Result<Target, RestError> {
        if !is_hub_name(&call.settings, call.params.get("stream")) {
            return Target::named(call).await;
        }
        let key_hash = call.settings.get(&EVENT_HUBS).partition_key_hash;
        Ok(Target { number: None, partitions: call.hub().partitions(), key_hash })
    }

    async fn named(call: &Call) -> Result<Target, RestError> {
        let name = call.params.get("stream");
        if call.settings.streams().get(name).is_none() {
            // Another node may have just created the stream.
            call.hub().latest_settings().await?;
        }
        let settings = call.hub().settings();
        let missing = || RestError::coded(ErrorCode::GenericNotFound, format!("there is no stream {name:?}"));
        let stream = settings.streams().get(name).ok_or_else(missing)?;
        Ok(Target { number: Some(stream.number), partitions: stream.partitions, key_hash: KeyHash::Azure })
    }

    /// Stores the events: in the partition with this index, or else by their keys. Events without a key share a random
    /// partition.
    async fn store(&self, call: &Call, index: Option<u32>, events: &[Event]) -> Result<(), RestError> {
        let hub = call.hub();
        // Small events take ten times their text. Counting them makes further large requests take turns.
        let _memory = hub.memory_pool().account(Purpose::Input).charge(events.len() * EVENT_BYTES);
        let mut random = [0; 4];
        hub.random(&mut random);
        let any = u32::from_le_bytes(random) % self.partitions.max(1);
        let now = TimestampMs(hub.now_ms());
        let mut builders: BTreeMap<u32, BatchBuilder> = BTreeMap::new();
        for (position, event) in events.iter().enumerate() {
            let by_key =
                || (!event.key.is_empty()).then(|| self.key_hash.partition(&event.key, self.partitions).0);
            let builder = builders.entry(index.or_else(by_key).unwrap_or(any));
            let builder = builder.or_insert_with(|| BatchBuilder::new(BATCH_BYTES_MAX));
            self.push(builder, event, now).map_err(|error| {
                let text = format!("event {position}: {}", builder.describe(error));
                RestError::coded(ErrorCode::MessageTooLarge, text)
            })?;
        }
        let mut appends = Vec::new();
        for (index, mut builder) in builders {
            let partition =
                self.number.map_or(PartitionId(index), |number| PartitionId::of_stream(number, index));
            let batch = builder.finish(Producer::default(), Compression::None);
            appends.extend(batch.map(|batch| hub.append(partition, batch)));
        }
        let results = futures::future::join_all(appends).await;
        let is_partial = results.iter().any(Result::is_ok);
        match results.into_iter().find_map(Result::err) {
            None => Ok(()),
            Some(error) if is_partial => {
                Err(RestError::internal(format!("only some events were stored: {error}")))
            }
            Some(error) => Err(error.into()),
        }
    }

    fn push(
        &self,
        builder: &mut BatchBuilder,
        event: &Event,
        time: TimestampMs,
    ) -> Result<(), fleetline_batch::PushError> {
        let system: Vec<(u8, &[u8])> =
            event.system.iter().map(|(id, value)| (id.number(), value.as_bytes())).collect();
        // No event in the device stream may seem to come from a device.
        let kept =
            event.properties.iter().filter(|(name, _)| self.number.is_some() || !is_stamped_name(name));
        let properties: Vec<(&[u8], &[u8])> =
            kept.map(|(name, value)| (name.as_bytes(), value.as_bytes())).collect();
        builder.push(&RecordRef {
            device: event.key.as_bytes(),
            time,
            endpoints: endpoints::TELEMETRY,
            system: &system,
            properties: &properties,
            body: &event.body,
        })
    }
}

//! The handshakes of Event Grid and CloudEvents, in which a receiver agrees to get events.
//!
//! The result is a document, so all nodes share it and it outlasts restarts. It applies to one URL and one format. Nodes that
//! start at the same time may each send a validation request, and these requests have the same code.

use std::sync::OnceLock;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use fleetline_hub::devices::hub::{AskError, DeviceHub};
use fleetline_hub::grid::guid_of;
use fleetline_routes::setting::{EndpointKind, ROUTING, Webhook, WebhookFormat};
use fleetline_runtime::{Codec, Table};
use fleetline_types::utc::format_time;
use fleetline_types::{PartitionId, partition_of_key};
use http::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::value::to_raw_value;
use serde_json::{Value, json};
use tokio::sync::Mutex;

use super::events::{Event, JSON};
use super::sender::{GridHeaders, Post, Sender};
use crate::destination::{Context, Failure};

/// The handshake of each webhook, by the endpoint's name.
pub(crate) const VALIDATIONS: Table<Validation> = Table::new("route/valid/", Codec::json());

/// How long the validation URL of a validation event can be opened.
const URL_LIFETIME_MS: u64 = 5 * 60 * 1000;
/// A validation event with a URL that expires sooner is not worth sending, so it gets a new code.
const URL_LIFETIME_MIN_MS: u64 = 10_000;

/// The state of a webhook's handshake.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Validation {
    /// A hash of the URL and the format.
    target: String,
    /// The secret that proves that the receiver has got the validation event.
    code: String,
    /// Until when the validation URL is accepted.
    expires_ms: u64,
    is_valid: bool,
    /// The rate that the receiver allows, or 0 for any rate.
    requests_per_minute: u32,
}

fn target(setting: &Webhook) -> String {
    let format = if setting.format == WebhookFormat::Cloudevents { "cloudevents" } else { "eventgrid" };
    guid_of(&[format, &setting.url])
}

fn partition(devices: &dyn DeviceHub, endpoint: &str) -> PartitionId {
    partition_of_key(endpoint.as_bytes(), devices.partitions())
}

/// The handshake of one webhook on one node.
pub(super) struct Handshake {
    context: Context,
    format: WebhookFormat,
    target: String,
    /// The allowed rate, once this node knows that the receiver has agreed.
    agreed: OnceLock<u32>,
    /// The failure of the last attempt. An attempt holds the lock, so deliveries wait for its outcome.
    last_failure: Mutex<Option<Failure>>,
}

impl Handshake {
    pub(super) fn new(context: Context, setting: &Webhook) -> Handshake {
        Handshake {
            context,
            format: setting.format,
            target: target(setting),
            agreed: OnceLock::new(),
            last_failure: Mutex::new(None),
        }
    }

    /// The requests per minute that the receiver allows, or 0 for any rate. Fails until the receiver has agreed.
    pub(super) async fn allowed_rate(&self) -> Result<u32, Failure> {
        if let Some(rate) = self.agreed.get() {
            return Ok(*rate);
        }
        let last_failure = self.last_failure.lock().await.clone();
        let devices = self.context.cluster.devices();
        let name = &*self.context.name;
        let stored = VALIDATIONS.get(&*devices, partition(&*devices, name), name).await?.value;
        match stored.filter(|stored| stored.is_valid && stored.target == self.target) {
            Some(valid) => Ok(*self.agreed.get_or_init(|| valid.requests_per_minute)),
            None => {
                Err(last_failure
                    .unwrap_or_else(|| Failure::endpoint("the webhook has not been validated yet")))
            }
        }
    }

    /// Asks the receiver, unless it has already agreed.
    pub(super) async fn run(&self, sender: &Sender) -> Result<(), Failure> {
        let mut last_failure = self.last_failure.lock().await;
        let outcome = self.attempt(sender).await;
        *last_failure = outcome.clone().err();
        let rate = outcome?;
        self.agreed.get_or_init(|| rate);
        Ok(())
    }

    /// Returns the allowed rate.
    async fn attempt(&self, sender: &Sender) -> Result<u32, Failure> {
        let devices = self.context.cluster.devices();
        let name = &*self.context.name;
        let partition = partition(&*devices, name);
        let validation = self.current(&*devices, partition).await?;
        if validation.is_valid {
            return Ok(validation.requests_per_minute);
        }
        let requests_per_minute = match self.format {
            WebhookFormat::Cloudevents => self.ask_by_options(sender).await?,
            _ => self.ask_by_event(sender, &validation).await.map(|()| 0)?,
        };
        let valid = Validation { is_valid: true, requests_per_minute, ..validation };
        VALIDATIONS.upsert(&*devices, partition, name, &valid).await?;
        Ok(requests_per_minute)
    }

    /// The stored validation of this URL. A missing or expired validation is replaced by a new validation.
    async fn current(&self, devices: &dyn DeviceHub, partition: PartitionId) -> Result<Validation, AskError> {
        let now_ms = devices.credential_time_ms();
        let mut code = [0; 24];
        devices.random(&mut code);
        let new = Validation {
            target: self.target.clone(),
            code: URL_SAFE_NO_PAD.encode(code),
            expires_ms: now_ms + URL_LIFETIME_MS,
            is_valid: false,
            requests_per_minute: 0,
        };
        let keep_or_replace = |stored: Option<&Validation>| {
            let is_usable = |stored: &&Validation| {
                stored.target == self.target
                    && (stored.is_valid || stored.expires_ms > now_ms + URL_LIFETIME_MIN_MS)
            };
            Ok::<_, AskError>(Some(stored.filter(is_usable).unwrap_or(&new).clone()))
        };
        let updated = VALIDATIONS.update(devices, partition, &self.context.name, keep_or_replace).await?;
        Ok(updated.after.unwrap_or(new))
    }

    fn host(&self) -> String {
        self.context.cluster.devices().settings().host_name.clone()
    }

    /// The handshake of CloudEvents. The header `WebHook-Allowed-Origin` is the consent, whatever the status is.
    async fn ask_by_options(&self, sender: &Sender) -> Result<u32, Failure> {
        let response = sender.options().await?;
        let header =
            |name: &str| response.headers().get(name).and_then(|value| value.to_str().ok()).map(str::trim);
        let host = self.host();
        if !header("webhook-allowed-origin")
            .is_some_and(|origin| origin == "*" || origin.eq_ignore_ascii_case(&host))
        {
            let reason = format!(
                "the webhook answered the validation request (OPTIONS) with {}, but without the header WebHook-Allowed-Origin: {host}",
                response.status()
            );
            return Err(Failure::of_response(reason, &response));
        }
        Ok(header("webhook-allowed-rate").and_then(|rate| rate.parse().ok()).unwrap_or_default())
    }

    /// The handshake of Event Grid. The receiver must answer 200 with the code, or open the validation URL later.
    async fn ask_by_event(&self, sender: &Sender, validation: &Validation) -> Result<(), Failure> {
        let (host, code) = (self.host(), &validation.code);
        let url = format!("https://{host}/routing/endpoints/{}/validate?code={code}", self.context.name);
        let event = Event {
            id: guid_of(&["validation", code]),
            source: format!("/hubs/{host}"),
            subject: None,
            kind: "Microsoft.EventGrid.SubscriptionValidationEvent".to_owned(),
            time: Some(format_time(validation.expires_ms.saturating_sub(URL_LIFETIME_MS))),
            data: Some(
                to_raw_value(&json!({ "validationCode": code, "validationUrl": url }))
                    .map_err(Failure::endpoint)?,
            ),
        };
        let body = serde_json::to_vec(&[event.as_grid_event("")]).map_err(Failure::endpoint)?;
        let post = Post { uri: None, content_type: JSON, body };
        let response = sender.post(GridHeaders::VALIDATION, &event.id, post).await?;
        let reason = if response.status() != StatusCode::OK {
            format!("the webhook answered the validation event with {} instead of 200", response.status())
        } else if echoes(response.body(), code) {
            return Ok(());
        } else {
            "the webhook answered the validation event without its code: return the code as validationResponse, or open the \
             event's validationUrl"
                .to_owned()
        };
        Err(Failure::of_response(reason, &response))
    }
}

/// Receivers in .NET write the field's name with a capital letter.
fn echoes(body: &[u8], code: &str) -> bool {
    let fields: serde_json::Map<String, Value> = serde_json::from_slice(body).unwrap_or_default();
    fields
        .iter()
        .any(|(name, value)| name.eq_ignore_ascii_case("validationResponse") && value.as_str() == Some(code))
}

/// Completes the handshake for a caller who has opened a validation URL. Returns whether the code is right and has not expired.
pub(crate) async fn validate_manually(
    devices: &dyn DeviceHub,
    endpoint: &str,
    code: &str,
) -> Result<bool, AskError> {
    let target = match devices.settings().get(&ROUTING).endpoints.get(endpoint).map(|found| &found.kind) {
        Some(EndpointKind::Webhook(setting)) if setting.format == WebhookFormat::Eventgrid => target(setting),
        _ => return Ok(false),
    };
    let now_ms = devices.credential_time_ms();
    // Comparing hashes takes the same time for every wrong code.
    let is_accepted = |stored: &Validation| {
        stored.target == target && now_ms <= stored.expires_ms && guid_of(&[&stored.code]) == guid_of(&[code])
    };
    let accept = |stored: Option<&Validation>| {
        let accepted = |stored: &Validation| Validation {
            is_valid: stored.is_valid || is_accepted(stored),
            ..stored.clone()
        };
        Ok::<_, AskError>(stored.map(accepted))
    };
    let updated = VALIDATIONS.update(devices, partition(devices, endpoint), endpoint, accept).await?;
    Ok(updated.after.as_ref().is_some_and(is_accepted))
}

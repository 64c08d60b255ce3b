//! The endpoint kind `webhook`: posts messages to a URL, at least once.
//!
//! Invariants:
//! 1. In the formats `cloudevents` and `eventgrid`, no message is sent before the receiver has agreed in a handshake.
//! 2. Message data appears only in the request body and in the URL's suffix, never in a header. The only exception is a
//!    published event's `dataVersion`, if it is a plain word.
//! 3. An event has the same ID in every attempt.

mod delivery_counts;
mod events;
pub(crate) mod handshake;
mod sender;
#[cfg(test)]
pub(super) mod tests;

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use fleetline_hub::grid::guid_of;
use fleetline_routes::setting::{Webhook, WebhookFormat};
use fleetline_routes::{Output, RequestTemplate};
use http::Response;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until};

use self::delivery_counts::DeliveryCounts;
use self::events::{Encoder, data_version};
use self::handshake::Handshake;
use self::sender::{GridHeaders, Post, Sender};
use crate::destination::{Batch, Context, Destination, Failure, Limits, Unfit};

/// The most requests to which the limit of one node grows.
const REQUESTS_MAX: usize = 32;
/// The most concurrent requests for one partition if events are batched. With more, the batches would be small.
const BATCH_LANES: usize = 4;
/// The size of a request body. Only a single event can exceed it.
const BODY_BYTES_MAX: usize = 1 << 20;
/// The shortest time after which other senders no longer wait for a request.
const CALL_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// How much of a response is quoted when the receiver refuses a message.
const QUOTED_BYTES_MAX: usize = 200;

/// A webhook on one node.
pub(crate) struct WebhookDestination {
    context: Context,
    setting: Webhook,
    sender: Sender,
    template: Option<RequestTemplate>,
    /// `None` for the format `json`.
    handshake: Option<Handshake>,
    /// When the rate that the receiver has allowed permits the next request.
    next_request: Mutex<Instant>,
    delivery_counts: DeliveryCounts,
}

impl WebhookDestination {
    pub(crate) fn new(context: Context, setting: &Webhook) -> Result<WebhookDestination, String> {
        Ok(WebhookDestination {
            sender: Sender::new(&context, setting)?,
            template: RequestTemplate::of(setting).map_err(|error| error.to_string())?,
            handshake: (setting.format != WebhookFormat::Json)
                .then(|| Handshake::new(context.clone(), setting)),
            next_request: Mutex::new(Instant::now()),
            delivery_counts: DeliveryCounts::default(),
            setting: setting.clone(),
            context,
        })
    }

    /// The nodes share the receiver's rate evenly.
    async fn wait_for_rate(&self, requests_per_minute: u32) {
        if requests_per_minute == 0 {
            return;
        }
        let nodes = self.context.cluster.alive().len().max(1) as u32;
        let mut next_request = self.next_request.lock().await;
        sleep_until(*next_request).await;
        *next_request = Instant::now() + Duration::from_secs(60) * nodes / requests_per_minute;
    }

    /// The request for the first outputs, and their number.
    fn next_post(&self, encoder: &Encoder<'_>, outputs: &[Output]) -> Result<(Post<'_>, usize), String> {
        let rendered = self.template.as_ref().map(|template| template.render(&outputs[0])).transpose()?;
        let suffixed = rendered.as_ref().filter(|rendered| !rendered.url_suffix.is_empty());
        let uri = suffixed.map(|rendered| self.sender.uri_with(rendered)).transpose()?;
        if let Some(body) = rendered.and_then(|rendered| rendered.body) {
            let content_type = self.setting.template_content_type();
            return Ok((Post { uri, content_type, body: body.into_bytes() }, 1));
        }
        let (body, count) = encoder.body(outputs, BODY_BYTES_MAX).map_err(|error| error.to_string())?;
        Ok((Post { uri, content_type: encoder.content_type(), body }, count))
    }

    /// The `webhook-id` of a request with these outputs.
    fn request_id(&self, outputs: &[Output]) -> String {
        let ids: Vec<String> = outputs.iter().map(Output::id).collect();
        guid_of(&[&self.context.cluster_id, &self.context.name, &ids.join(",")])
    }
}

#[async_trait]
impl Destination for WebhookDestination {
    fn limits(&self) -> Limits {
        let batch_outputs = self.setting.max_events_per_batch.max(1) as usize;
        Limits {
            batch_outputs,
            batch_bytes: BODY_BYTES_MAX,
            lanes: if batch_outputs == 1 { REQUESTS_MAX } else { BATCH_LANES },
            in_flight: REQUESTS_MAX,
            is_ordered: self.setting.ordered,
            call_timeout: Some(CALL_TIMEOUT_MIN),
            ..Limits::default()
        }
    }

    /// Events are larger than their messages, so a batch can need several requests.
    async fn deliver(&self, batch: Batch<'_>) -> Result<(), Failure> {
        let requests_per_minute = match &self.handshake {
            Some(handshake) => handshake.allowed_rate().await?,
            None => 0,
        };
        let encoder = Encoder::new(&self.context, &self.setting);
        let mut rest = batch.outputs;
        while !rest.is_empty() {
            let (post, count) = self.next_post(&encoder, rest).map_err(Failure::refused)?;
            let (sent, later) = rest.split_at(count);
            self.wait_for_rate(requests_per_minute).await;
            let id = self.request_id(sent);
            let grid = GridHeaders {
                event_type: "Notification",
                data_version: &data_version(&sent[0]),
                delivery_count: self.delivery_counts.attempt(&sent[0]),
            };
            outcome(&self.sender.post(grid, &id, post).await?)?;
            self.delivery_counts.delivered(&sent[0]);
            rest = later;
        }
        Ok(())
    }

    fn inspect(&self, output: &Output) -> Result<(), Unfit> {
        let Some(template) = &self.template else { return Ok(()) };
        template.render(output).map(drop).map_err(Unfit::Refused)
    }

    async fn prepare(&self) -> Result<(), Failure> {
        match &self.handshake {
            Some(handshake) => handshake.run(&self.sender).await,
            None => Ok(()),
        }
    }
}

/// Interprets the receiver's response. 401, 403 and 404 are no refusals, so an expired token or a wrong path
/// doesn't turn every message into a dead letter.
fn outcome(response: &Response<Bytes>) -> Result<(), Failure> {
    if response.status().is_success() {
        return Ok(());
    }
    let reason = format!("the webhook answered {}", response.status());
    Err(match response.status().as_u16() {
        400 | 413 | 422 => {
            let quoted = &response.body()[..response.body().len().min(QUOTED_BYTES_MAX)];
            let separator = if quoted.is_empty() { "" } else { ": " };
            Failure::refused(format!("{reason}{separator}{}", String::from_utf8_lossy(quoted)))
        }
        410 => Failure::Gone(reason),
        300..=399 => Failure::endpoint(format!("{reason}, and redirects are not followed")),
        status => match Failure::of_response(reason, response) {
            Failure::Endpoint { reason } if (500..600).contains(&status) => Failure::Suspect(reason),
            failure => failure,
        },
    })
}

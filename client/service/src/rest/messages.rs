//! Cloud-to-device messages, which are also called commands.

use std::collections::HashSet;

use bytes::Bytes;
use fleetline_iothub::bag::{HEADER_CASE, SystemProperty};
use fleetline_iothub::time::format_time;
use fleetline_types::TimestampMs;
use fleetline_values::parse_time;
use http::{HeaderName, Method};
use serde_json::Value;

use super::RestClient;
use super::error::RestError;
use super::feedback::{self, FeedbackBatch};
use super::identities::Target;
use super::request::Request;
use crate::ErrorKind;

/// The prefix of the HTTP headers that carry application properties.
const APPLICATION_PREFIX: &str = "iothub-app-";

/// A cloud-to-device message. It waits in the device's queue until the device receives it.
///
/// ```no_run
/// use fleetline_client::rest::{Message, RestClient, RestError};
///
/// async fn ring(hub: &RestClient) -> Result<String, RestError> {
///     let mut message = Message::new("ring");
///     message.properties.push(("priority".into(), "high".into()));
///     hub.send_message("bell-1", &message).await
/// }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Message {
    /// The content.
    pub body: Bytes,
    /// The message ID. Default: the hub chooses it.
    pub message_id: Option<String>,
    /// The ID of the message that this message answers.
    pub correlation_id: Option<String>,
    /// The media type of the body.
    pub content_type: Option<String>,
    /// When the message expires. Default: the hub's setting.
    pub expiry: Option<TimestampMs>,
    /// The outcomes that the hub reports in its feedback queue.
    pub feedback: Option<Feedback>,
    /// Application properties: names and values.
    pub properties: Vec<(String, String)>,
}

/// A [`Message`] that the hub has accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct QueuedMessage {
    /// The message ID.
    pub message_id: String,
    /// When it expires.
    pub expiry: Option<TimestampMs>,
}

/// The outcomes of a [`Message`] that cause feedback.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Feedback {
    /// The device has completed the message.
    Positive,
    /// The message was rejected, or has expired.
    Negative,
    /// Both.
    Full,
}

impl Message {
    /// A message without properties.
    pub fn new(body: impl Into<Bytes>) -> Message {
        Message { body: body.into(), ..Message::default() }
    }

    /// The HTTP header that carries an application property.
    ///
    /// # Errors
    /// [`RestError::Invalid`] if HTTP can't carry the name.
    pub fn property_header(name: &str) -> Result<HeaderName, RestError> {
        let header = HeaderName::try_from(format!("{APPLICATION_PREFIX}{name}"));
        header.ok().filter(|_| !name.is_empty()).ok_or_else(|| {
            RestError::Invalid(format!(
                "{name:?} is not a valid HTTP header name: use letters, digits and -_.~!#$%&'*+^`|"
            ))
        })
    }

    fn request(&self, target: &Target) -> Result<Request, RestError> {
        let mut request = target.request(Method::POST, "devices", &["messages", "devicebound"]);
        let expiry = self.expiry.map(|time| format_time(time.0));
        let feedback = self.feedback.map(|feedback| match feedback {
            Feedback::Positive => "positive",
            Feedback::Negative => "negative",
            Feedback::Full => "full",
        });
        for (property, value) in [
            (SystemProperty::MessageId, self.message_id.as_deref()),
            (SystemProperty::CorrelationId, self.correlation_id.as_deref()),
            (SystemProperty::ContentType, self.content_type.as_deref()),
            (SystemProperty::Ack, feedback),
            (SystemProperty::Expiry, expiry.as_deref()),
        ] {
            if let (Some(name), Some(value)) = (property.http_header(), value) {
                request = request.header(HeaderName::from_static(name), value)?;
            }
        }
        let mut headers = HashSet::new();
        for (name, value) in &self.properties {
            let header = Message::property_header(name)?;
            if !headers.insert(header.as_str().to_owned()) {
                return Err(RestError::Invalid(format!(
                    "the property {name:?} appears twice: HTTP ignores the case of names"
                )));
            }
            request = request.header(header, value)?;
        }
        if !self.properties.is_empty() {
            // The HTTP library sends header names in lower case. The hub restores their case from this list.
            let names: Vec<String> =
                self.properties.iter().map(|(name, _)| format!("{APPLICATION_PREFIX}{name}")).collect();
            request = request.header(HeaderName::from_static(HEADER_CASE), &names.join(","))?;
        }
        Ok(request.bytes(self.body.clone()))
    }
}

impl RestClient {
    /// Queues a message for a device or module, and returns its ID.
    ///
    /// If the queue is full, it fails with the kind `DeviceQueueFull`. For a device that is connected, and may therefore be
    /// emptying its queue, it first retries for [`RestOptions::retry_time`](super::RestOptions::retry_time).
    pub async fn send_message(
        &self,
        target: impl Into<Target>,
        message: &Message,
    ) -> Result<String, RestError> {
        Ok(self.queue_message(target, message).await?.message_id)
    }

    /// Like [`RestClient::send_message`], and also returns when the message expires.
    pub async fn queue_message(
        &self,
        target: impl Into<Target>,
        message: &Message,
    ) -> Result<QueuedMessage, RestError> {
        let target = target.into();
        let request = message.request(&target)?;
        let response = match self.call(&request).await {
            Err(error) if error.kind() == ErrorKind::DeviceQueueFull => {
                if !self.twin(target).await.is_ok_and(|twin| twin.json()["connectionState"] == "Connected") {
                    return Err(error);
                }
                self.call_retrying(&request, |kind| kind.is_transient() || kind == ErrorKind::DeviceQueueFull)
                    .await?
            }
            response => response?,
        };
        let message_id = response.header("iothub-messageid").or(message.message_id.as_deref());
        let expiry = response.header("iothub-expiry").and_then(|text| parse_time(text).ok());
        Ok(QueuedMessage {
            message_id: message_id.unwrap_or_default().to_owned(),
            expiry: expiry.map(TimestampMs),
        })
    }

    /// Deletes the waiting messages of a device or module, and returns their number.
    pub async fn purge_messages(&self, target: impl Into<Target>) -> Result<u64, RestError> {
        let request = target.into().request(Method::DELETE, "devices", &["commands"]);
        let result: Value = self.call(&request).await?.json()?;
        Ok(result["totalMessagesPurged"].as_u64().unwrap_or_default())
    }

    /// Receives and locks the next batch of feedback. Returns `None` at once if there is none.
    pub async fn receive_feedback(&self) -> Result<Option<FeedbackBatch>, RestError> {
        let response = self.call(&feedback::request(Method::GET, &[])).await?;
        FeedbackBatch::read(&response)
    }

    /// Removes a batch from the queue. Fails with the kind `Conflict` if its lock has expired.
    pub async fn complete_feedback(&self, batch: &FeedbackBatch) -> Result<(), RestError> {
        self.call(&feedback::request(Method::DELETE, &[&batch.lock])).await.map(drop)
    }

    /// Makes a batch available again at once.
    pub async fn abandon_feedback(&self, batch: &FeedbackBatch) -> Result<(), RestError> {
        self.call(&feedback::request(Method::POST, &[&batch.lock, "abandon"])).await.map(drop)
    }
}

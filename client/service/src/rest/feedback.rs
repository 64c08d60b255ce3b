//! The hub's queue of feedback, which reports the outcomes of cloud-to-device messages.

use http::{Method, StatusCode};

use super::error::RestError;
use super::request::{Request, Response};
use super::text;

document! {
    /// The outcome of a message that has asked for [`Feedback`](super::Feedback).
    #[derive(Debug)]
    FeedbackRecord
}

impl FeedbackRecord {
    /// The ID of the message.
    pub fn message_id(&self) -> &str {
        text(&self.0, "originalMessageId")
    }

    /// The ID of the device.
    pub fn device(&self) -> &str {
        text(&self.0, "deviceId")
    }

    /// `Success`, `Expired`, `DeliveryCountExceeded`, `Rejected` or `Purged`.
    pub fn status(&self) -> &str {
        text(&self.0, "statusCode")
    }
}

/// Feedback that no other caller receives for a minute. After that, it is delivered again unless it was completed.
///
/// ```no_run
/// use fleetline_client::rest::{RestClient, RestError};
///
/// async fn print_feedback(hub: &RestClient) -> Result<(), RestError> {
///     while let Some(batch) = hub.receive_feedback().await? {
///         for record in &batch.records {
///             println!("{}: {}", record.message_id(), record.status());
///         }
///         hub.complete_feedback(&batch).await?;
///     }
///     Ok(())
/// }
/// ```
#[derive(Clone, Debug)]
pub struct FeedbackBatch {
    /// The outcomes.
    pub records: Vec<FeedbackRecord>,
    pub(super) lock: String,
}

impl FeedbackBatch {
    pub(super) fn read(response: &Response) -> Result<Option<FeedbackBatch>, RestError> {
        if response.status == StatusCode::NO_CONTENT {
            return Ok(None);
        }
        let lock = response.header("etag").unwrap_or_default().trim_matches('"').to_owned();
        Ok(Some(FeedbackBatch { records: response.json()?, lock }))
    }
}

pub(super) fn request(method: Method, rest: &[&str]) -> Request {
    Request::with_ids(method, &[&["messages", "serviceBound", "feedback"], rest].concat())
}

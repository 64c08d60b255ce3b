//! Devices, twins, queries, direct methods, cloud-to-device messages, jobs, health, history and alarms, over the hub's
//! REST API. It needs the cargo feature `rest`.
//!
//! ```no_run
//! use fleetline_client::StreamExt;
//! use fleetline_client::rest::{MethodCall, RestClient, RestOptions, Twin, json};
//!
//! # async fn example(connection_string: &str, ca_pem: &str) -> Result<(), Box<dyn std::error::Error>> {
//! let hub = RestClient::new(RestOptions::new(connection_string, Some(ca_pem))?);
//! let mut fans = hub.query::<Twin>("SELECT * FROM devices WHERE tags.role = 'fan'");
//! while let Some(fan) = fans.next().await {
//!     let result = hub.invoke(fan?.target(), &MethodCall::new("start", json!({"speed": 3}))).await?;
//!     println!("the fan has answered with {}", result.status());
//! }
//! # Ok(())
//! # }
//! ```
//!
//! A change is never sent twice after it may have taken effect: it fails with [`ErrorKind::OutcomeUnknown`] instead. The
//! outcome is also unknown when its future is dropped. Reads, and changes that had no effect, are retried on the next
//! address for [`RestOptions::retry_time`]. After a call was dropped without a response, the next call uses the next address.
//!
//! The command-line tool makes its requests through this module.

/// Declares a type that keeps the hub's JSON whole. An update then preserves the fields that this release doesn't know.
macro_rules! document {
    ($(#[$meta:meta])* $name:ident) => {
        $(#[$meta])*
        #[derive(Clone, PartialEq, serde::Serialize, serde::Deserialize)]
        #[serde(transparent)]
        pub struct $name(serde_json::Value);

        impl $name {
            /// All fields, with the names of the REST API.
            pub fn json(&self) -> &serde_json::Value {
                &self.0
            }

            /// All fields, with the names of the REST API.
            pub fn into_json(self) -> serde_json::Value {
                self.0
            }

            /// Sets a field by its name in the REST API.
            pub fn with(mut self, name: &str, value: impl Into<serde_json::Value>) -> $name {
                if let Some(fields) = self.0.as_object_mut() {
                    fields.insert(name.to_owned(), value.into());
                }
                self
            }
        }

        impl From<serde_json::Value> for $name {
            fn from(json: serde_json::Value) -> $name {
                $name(json)
            }
        }
    };
}

mod alarm_operations;
mod alarms;
mod connections;
mod error;
mod feedback;
mod fields;
mod health;
mod history;
mod identities;
mod jobs;
mod messages;
mod methods;
mod monitoring;
mod options;
mod pages;
mod past_time;
mod request;
#[cfg(test)]
mod tests;
mod twins;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{BoxStream, StreamExt, TryStreamExt};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout_at};

pub use alarm_operations::{AcknowledgedAlarms, BulkAcknowledgement, Mute, NewMute, RuleReport, RuleStatus};
pub use alarms::{Alarm, AlarmFilter, AlarmPage, AlarmRule, FailedNotification, NewAlarm, RuleTrial};
pub use error::{ErrorResponse, RestError};
pub use feedback::{FeedbackBatch, FeedbackRecord};
pub use health::{DeviceHealth, Trouble, TroubleReport};
pub use history::{
    Aggregate, CsvPage, HistoryField, HistoryFields, HistoryPage, HistoryQuery, HistoryRow, Retained,
};
pub use http::{HeaderName, Method, StatusCode};
pub use identities::{Authentication, Identity, Target};
pub use jobs::{Job, NewJob};
pub use messages::{Feedback, Message, QueuedMessage};
pub use methods::{MethodCall, MethodResult};
pub use options::{Credential, RestOptions, parse_authorities, split_port, tls_config};
pub use pages::Pages;
pub use past_time::PastTime;
pub use request::{Request, Response};
pub use serde_json::{Value, json};
pub use twins::{Twin, TwinPatch};

use crate::ErrorKind;
use crate::backoff::Backoff;
use connections::{Connection, Connections};

/// The largest response that is read into memory.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// A client of the REST API. Clones share their connections, and concurrent calls don't wait for each other.
#[derive(Clone)]
pub struct RestClient {
    options: Arc<RestOptions>,
    credential: Arc<Mutex<Credential>>,
    connections: Arc<Connections>,
}

impl std::fmt::Debug for RestClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RestClient").field("options", &self.options).finish_non_exhaustive()
    }
}

impl RestClient {
    /// A client that connects at its first request.
    pub fn new(options: RestOptions) -> RestClient {
        let credential = Arc::new(Mutex::new(options.credential.clone()));
        RestClient { options: Arc::new(options), credential, connections: Arc::default() }
    }

    /// Replaces the credential of this client and its clones, for example after a key was rotated.
    pub fn set_credential(&self, credential: Credential) {
        *self.credential.lock() = credential;
    }

    /// Sends any request of the REST API, with retries, and returns its successful response.
    ///
    /// # Errors
    /// The hub's error, or why no response arrived. The typed calls have the same errors.
    pub async fn call(&self, request: &Request) -> Result<Response, RestError> {
        self.call_retrying(request, ErrorKind::is_transient).await
    }

    async fn call_retrying(
        &self,
        request: &Request,
        is_retried: fn(ErrorKind) -> bool,
    ) -> Result<Response, RestError> {
        let mut backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
        let mut first_failure = None;
        loop {
            let error = match self.call_once(request).await {
                Ok(response) if response.status.is_success() => return Ok(response),
                Ok(response) => request.error(response.status, &response.headers, &response.body),
                Err(error) => error,
            };
            let pause = backoff.next().max(error.retry_after().unwrap_or_default());
            let spent = first_failure.get_or_insert_with(Instant::now).elapsed();
            if !is_retried(error.kind()) || spent.saturating_add(pause) > self.options.retry_time {
                return Err(error);
            }
            sleep(pause).await;
        }
    }

    /// Sends a request once, and returns its response whatever the status is.
    ///
    /// # Errors
    /// Why no response arrived.
    pub async fn call_once(&self, request: &Request) -> Result<Response, RestError> {
        request.check()?;
        let mut connection = self.connections.take(&self.options).await?;
        let unanswered = self.connections.expect_answer(&connection);
        let deadline = request.deadline(&self.options);
        let head = self.send(&mut connection, request, deadline).await?;
        let response = self.read_whole(request, head, deadline).await?;
        if response.status != StatusCode::SERVICE_UNAVAILABLE {
            unanswered.answered();
            self.connections.keep(connection);
        }
        Ok(response)
    }

    /// Sends a request once, and returns the chunks of a response that has no limit of size or time.
    ///
    /// # Errors
    /// The hub's error, or why no response arrived.
    pub async fn follow(
        &self,
        request: Request,
    ) -> Result<BoxStream<'static, Result<Bytes, RestError>>, RestError> {
        let mut connection = self.connections.take(&self.options).await?;
        let unanswered = self.connections.expect_answer(&connection);
        let deadline = request.deadline(&self.options);
        let head = self.send(&mut connection, &request, deadline).await?;
        if head.status() != StatusCode::SERVICE_UNAVAILABLE {
            unanswered.answered();
        }
        if !head.status().is_success() {
            let response = self.read_whole(&request, head, deadline).await?;
            return Err(request.error(response.status, &response.headers, &response.body));
        }
        let chunks =
            TryStreamExt::map_err(head.into_body().into_data_stream(), move |error| request.lost(error));
        Ok(StreamExt::boxed(chunks))
    }

    /// Sends a request, and returns the head of its response.
    async fn send(
        &self,
        connection: &mut Connection,
        request: &Request,
        deadline: Instant,
    ) -> Result<http::Response<Incoming>, RestError> {
        let token = self.credential.lock().token();
        let sending = connection.sender.try_send_request(request.to_http(&self.options, token)?);
        timeout_at(deadline, sending).await.map_err(|_| request.late(&self.options))?.map_err(|mut error| {
            // hyper returns a request of which it has written nothing.
            match error.take_message() {
                Some(_) => {
                    RestError::NoResponse(format!("the hub closed the connection: {}", error.into_error()))
                }
                None => request.lost(error.into_error()),
            }
        })
    }

    async fn read_whole(
        &self,
        request: &Request,
        response: http::Response<Incoming>,
        deadline: Instant,
    ) -> Result<Response, RestError> {
        let (head, body) = response.into_parts();
        let body = timeout_at(deadline, Limited::new(body, RESPONSE_BYTES_MAX).collect()).await;
        let body = body.map_err(|_| request.late(&self.options))?.map_err(|error| request.lost(error))?;
        Ok(Response { status: head.status, headers: head.headers, body: body.to_bytes() })
    }
}

/// A field that is text, or else the empty string.
fn text<'a>(json: &'a Value, name: &str) -> &'a str {
    json[name].as_str().unwrap_or_default()
}

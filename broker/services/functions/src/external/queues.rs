//! Sends and receives the messages of storage queues.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use fleetline_azure::{StorageRequest, check_name, escaped};
use http::Method;
use serde::{Deserialize, Deserializer};

use super::connection::Connection;
use super::{External, ExternalError, iso_date};

/// How a message's body is stored as text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Encoding {
    Base64,
    Plain,
}

impl Encoding {
    pub(crate) fn encode(self, body: &[u8]) -> Result<String, String> {
        if self == Encoding::Base64 {
            return Ok(BASE64.encode(body));
        }
        let is_xml = |text: &&str| text.chars().all(|c| c >= ' ' || matches!(c, '\t' | '\n' | '\r'));
        let text = std::str::from_utf8(body).ok().filter(is_xml);
        Ok(text.ok_or("a binary message needs the messageEncoding base64")?.to_owned())
    }

    pub(crate) fn decode(self, text: &str) -> Result<Vec<u8>, String> {
        match self {
            Encoding::Plain => Ok(text.into()),
            Encoding::Base64 => BASE64.decode(text.trim()).map_err(|_| {
                "the message isn't Base64; for plain text, set extensions.queues.messageEncoding in host.json to none".to_owned()
            }),
        }
    }
}

/// A received message. Its times are in ISO 8601.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct QueueMessage {
    pub(crate) message_id: String,
    pub(crate) pop_receipt: String,
    #[serde(default)]
    pub(crate) message_text: String,
    pub(crate) dequeue_count: u64,
    #[serde(deserialize_with = "date")]
    pub(crate) insertion_time: String,
    #[serde(deserialize_with = "date")]
    pub(crate) expiration_time: String,
    #[serde(deserialize_with = "date")]
    pub(crate) time_next_visible: String,
}

fn date<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    String::deserialize(deserializer).map(|text| iso_date(&text))
}

#[derive(Deserialize)]
struct Received {
    #[serde(default, rename = "QueueMessage")]
    messages: Vec<QueueMessage>,
}

/// Checks a queue's name. As in Azure Functions, the name is converted to lower case.
pub(crate) fn queue_name(name: &str) -> Result<String, String> {
    let name = name.to_ascii_lowercase();
    check_name("queue", &name).map_err(|error| error.to_string())?;
    Ok(name)
}

/// A queue with a valid name.
#[derive(Clone, Copy)]
pub(crate) struct Queue<'a> {
    pub(crate) external: &'a External,
    pub(crate) connection: &'a Connection,
    pub(crate) name: &'a str,
}

impl Queue<'_> {
    /// Adds a message that expires after the service's default of seven days. Creates the queue if necessary.
    pub(crate) async fn send(self, text: &str) -> Result<(), ExternalError> {
        self.post(text, "").await
    }

    /// Like [`Queue::send`], for a message that never expires.
    pub(crate) async fn send_permanent(self, text: &str) -> Result<(), ExternalError> {
        self.post(text, "-1").await
    }

    async fn post(self, text: &str, ttl: &str) -> Result<(), ExternalError> {
        let path = format!("{}/messages", self.name);
        let text = quick_xml::escape::escape(text);
        let request = StorageRequest::new(self.connection.storage_account(), Method::POST, &path)
            .query("messagettl", ttl)
            .body(
                "application/xml",
                format!("<QueueMessage><MessageText>{text}</MessageText></QueueMessage>"),
            );
        let create = || StorageRequest::new(self.connection.storage_account(), Method::PUT, self.name);
        request.send_creating(self.external, create).await?.success().map(drop)
    }

    /// Receives up to `count` messages, and hides them from other receivers. A missing queue counts as empty.
    pub(crate) async fn receive(
        self,
        count: usize,
        hidden: Duration,
    ) -> Result<Vec<QueueMessage>, ExternalError> {
        let path = format!("{}/messages", self.name);
        let request = StorageRequest::new(self.connection.storage_account(), Method::GET, &path)
            .query("numofmessages", count)
            .query("visibilitytimeout", hidden.as_secs());
        let Some(reply) = request.send(self.external).await?.found()? else { return Ok(Vec::new()) };
        Ok(reply.xml::<Received>()?.messages)
    }

    /// Sets how long a received message stays hidden, and returns its new receipt.
    pub(crate) async fn hide(
        self,
        id: &str,
        receipt: &str,
        hidden: Duration,
    ) -> Result<String, ExternalError> {
        let path = format!("{}/messages/{}", self.name, escaped(id));
        let request = StorageRequest::new(self.connection.storage_account(), Method::PUT, &path)
            .query("popreceipt", receipt)
            .query("visibilitytimeout", hidden.as_secs());
        let reply = request.send(self.external).await?.found()?;
        let receipt = reply.and_then(|reply| reply.header("x-ms-popreceipt").map(str::to_owned));
        receipt.ok_or_else(|| ExternalError::Rejected("another receiver has taken the message".to_owned()))
    }

    /// Deletes a received message.
    pub(crate) async fn delete(self, id: &str, receipt: &str) -> Result<(), ExternalError> {
        let path = format!("{}/messages/{}", self.name, escaped(id));
        let request = StorageRequest::new(self.connection.storage_account(), Method::DELETE, &path)
            .query("popreceipt", receipt);
        request.send(self.external).await?.found().map(drop)
    }
}

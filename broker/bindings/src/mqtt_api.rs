//! The interface through which outputs publish MQTT messages. Triggers read MQTT messages from the stream.

use async_trait::async_trait;
use bytes::Bytes;
use fleetline_hub::stream::HubError;

/// An MQTT message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TopicMessage {
    /// The topic name.
    pub topic: String,
    /// The retain flag.
    pub retain: bool,
    /// The payload.
    pub payload: Bytes,
}

/// The MQTT broker, as function apps and workflows see it.
#[async_trait]
pub trait TopicsOut: Send + Sync + 'static {
    /// Publishes a message. Messages with the same `once` are stored only once.
    async fn publish(&self, once: &str, message: &TopicMessage) -> Result<(), HubError>;
}

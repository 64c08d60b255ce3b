//! The `mqtt` output binding: lets functions publish to MQTT topics.

use std::sync::Arc;

use async_trait::async_trait;
use fleetline_functions::{TopicMessage, TopicsOut};
use fleetline_hub::stream::HubError;
use fleetline_topics::message::{Outgoing, property};
use fleetline_topics_service::{Topics, TopicsError};

/// MQTT topics, as functions see them.
pub(super) struct Out(pub(super) Arc<Topics>);

#[async_trait]
impl TopicsOut for Out {
    async fn publish(&self, once: &str, message: &TopicMessage) -> Result<(), HubError> {
        let TopicMessage { topic, retain, payload } = message;
        let client = workflow_client(once).map(|client| (property::CLIENT, client.as_bytes()));
        let system = client.as_slice();
        let outgoing = Outgoing { topic, qos: 1, retain: *retain, payload, system, ..Outgoing::default() };
        self.0.publish(once, &outgoing).await.map_err(|error| match error {
            TopicsError::Hub(error) => error,
            refused => HubError::Invalid(refused.to_string()),
        })
    }
}

/// The client ID `$workflow/APP/NAME`, by which a workflow's trigger recognizes the workflow's own messages.
fn workflow_client(once: &str) -> Option<&str> {
    let (origin, _invocation) = once.strip_prefix("functions/")?.rsplit_once('/')?;
    origin.starts_with("$workflow/").then_some(origin)
}

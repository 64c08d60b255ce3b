//! The operations behind the routes in `http` that need more than one part of the broker.

use std::sync::Arc;

use fleetline_hub::stream::HubError;
use fleetline_mqtt::validate_topic_filter;
use fleetline_runtime::ownership;
use fleetline_settings::hub_file::messaging::{MQTT_CLIENTS, MQTT_RULES};
use fleetline_types::NodeId;
use serde_json::Value;

use crate::clients::change::{Change, Precondition};
use crate::clients::last_refusal::newest_refusal;
use crate::clients::registry::Changed;
use crate::delivery::slow_subscribers::{SlowClient, slow_clients};
use crate::error::TopicsError;
use crate::service::Topics;
use crate::topic_rules::placement;

impl Topics {
    /// Changes a client, or deletes it if there is no `change`. With `waits`, no node uses a revoked permission afterwards.
    pub(crate) async fn change_client(
        self: &Arc<Self>,
        name: &str,
        change: Option<Change>,
        precondition: Precondition,
        waits: bool,
    ) -> Result<Changed, TopicsError> {
        let topics = self.clone();
        let name = name.to_owned();
        // The nodes must hear of the change even if the caller hangs up.
        let task = tokio::spawn(async move {
            let changed = topics
                .ensure()
                .await?
                .clients
                .change_and_announce(&name, change, &precondition, waits)
                .await?;
            if changed.existed != changed.now.is_some() {
                ownership::release(&*topics.devices, MQTT_CLIENTS.name, &name).await;
            }
            Ok(changed)
        });
        task.await.map_err(|error| HubError::Unknown(error.to_string()))?
    }

    /// Deletes a client and its sessions, and returns whether it existed. No node serves its connections afterwards.
    ///
    /// # Errors
    /// When its partition doesn't answer.
    pub async fn delete_client(self: &Arc<Self>, name: &str) -> Result<bool, TopicsError> {
        self.delete_client_if(name, Precondition::default()).await
    }

    pub(crate) async fn delete_client_if(
        self: &Arc<Self>,
        name: &str,
        precondition: Precondition,
    ) -> Result<bool, TopicsError> {
        let existed = self.change_client(name, None, precondition, true).await?.existed;
        // Also when the client is gone already: this may repeat a deletion that failed halfway.
        self.ensure().await?.sessions.delete_all_of(name).await?;
        Ok(existed)
    }

    /// The newest refusal of a login at any node that answers, as `{"time", "node", "reason"}`.
    pub async fn last_refusal(&self, login: &str) -> Option<Value> {
        newest_refusal(&*self.cluster, login).await
    }

    /// The slow clients of all nodes, the slowest first, and the nodes that didn't answer.
    pub(crate) async fn slow(&self) -> (Vec<(NodeId, SlowClient)>, Vec<NodeId>) {
        slow_clients(&*self.cluster).await
    }

    /// Changes a topic rule. See [`Broker::change_rule`].
    pub(crate) async fn change_rule(
        &self,
        change: placement::Change,
        ignore_stored: bool,
    ) -> Result<(), TopicsError> {
        let removed = change.levels.is_none().then(|| change.prefix.clone());
        self.ensure().await?.change_rule(change, ignore_stored).await?;
        if let Some(prefix) = removed {
            ownership::release(&*self.devices, MQTT_RULES.name, &prefix).await;
        }
        Ok(())
    }

    /// A page of the retained messages that match a filter, from the beginning or from a continuation.
    pub(crate) async fn retained_page(
        &self,
        filter: &str,
        continuation: Option<&str>,
    ) -> Result<Vec<Value>, TopicsError> {
        if validate_topic_filter(filter).is_err() {
            return Err(TopicsError::Refused(format!("{filter:?} is not a topic filter")));
        }
        match self.opened() {
            Some(broker) => broker.retained.list(filter, continuation).await,
            None => Ok(Vec::new()),
        }
    }
}

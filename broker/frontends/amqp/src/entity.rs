//! Resolves the event hub that an Event Hubs client names: the device stream, an event hub of `topic-streams`, or a
//! named stream.
//!
//! Clients number the partitions of every event hub from 0. [`Entity::partition`] maps such a number to the hub's ID.

use std::sync::Arc;

use fleetline_amqp::{Error, condition};
use fleetline_hub::named_streams::{NamedStream, Source, built_in};
use fleetline_settings::definitions::topic_streams::TOPIC_STREAMS;
use fleetline_types::PartitionId;

use crate::address::{Address, parse};
use crate::{AmqpContext, errors};

/// Brings this node's settings up to date if it doesn't know an event hub, which another node may have just created.
pub(crate) async fn learn(context: &AmqpContext, name: &str) {
    if Entity::to_read(context, name).is_err()
        && let Err(error) = context.gateway.hub.latest_settings().await
    {
        tracing::debug!(%error, "the list of named streams may be outdated");
    }
}

/// Like [`learn`], for the audience of a token. Event Hubs clients put a token for an address before they attach to it,
/// and an attach can't wait.
pub(crate) async fn learn_audience(context: &AmqpContext, audience: &str) {
    // IoT Hub's clients name a host without a scheme, which would be parsed as an event hub.
    if audience.contains("://")
        && let Some(
            Address::Management(Some(hub))
            | Address::Partition { hub: Some(hub), .. }
            | Address::Send { hub, .. },
        ) = parse(audience)
    {
        learn(context, &hub).await;
    }
}

/// An event hub.
#[derive(Clone, Debug)]
pub(crate) struct Entity {
    pub(crate) partitions: u32,
    /// The number of the named stream that stores the events. `None` is the device stream.
    number: Option<u32>,
    /// Receivers get only the events of this event hub of `topic-streams`.
    pub(crate) topics: Option<Arc<str>>,
    /// The named stream that the caller's policy must cover. With `None`, the policy must cover the whole hub.
    pub(crate) stream: Option<String>,
}

impl Entity {
    /// The event hub that a receiver or a management request names.
    ///
    /// # Errors
    /// There is no such event hub.
    pub(crate) fn to_read(context: &AmqpContext, name: &str) -> Result<Entity, Error> {
        let settings = context.gateway.hub.settings();
        if context.is_built_in(name) {
            return match built_in(&settings) {
                Some(Source::Devices) => Ok(Entity::devices(context)),
                Some(Source::Named(stream)) => Ok(Entity { stream: None, ..Entity::named(&stream) }),
                None => {
                    Err(Error::new(condition::SERVER_BUSY, "the built-in endpoint's stream is being created"))
                }
            };
        }
        let name = name.to_ascii_lowercase();
        if settings.get(&TOPIC_STREAMS).contains_key(&name) {
            return Ok(Entity { topics: Some(name.into()), ..Entity::devices(context) });
        }
        settings.streams().get(&name).map(Entity::named).ok_or_else(|| errors::no_entity(&name))
    }

    /// The event hub that a sender names.
    ///
    /// # Errors
    /// There is no such event hub, or it takes no events from clients.
    pub(crate) fn to_send(context: &AmqpContext, name: &str) -> Result<Entity, Error> {
        if context.is_hub(name) {
            return Ok(Entity::devices(context));
        }
        let settings = context.gateway.hub.settings();
        settings.streams().get(name).map(Entity::named).ok_or_else(|| errors::no_entity(name))
    }

    fn devices(context: &AmqpContext) -> Entity {
        Entity { partitions: context.gateway.hub.partitions(), number: None, topics: None, stream: None }
    }

    fn named(stream: &NamedStream) -> Entity {
        let name = Some(stream.name.clone());
        Entity { partitions: stream.partitions, number: Some(stream.number), topics: None, stream: name }
    }

    /// Whether a named stream stores the events.
    pub(crate) fn is_named(&self) -> bool {
        self.number.is_some()
    }

    /// The partition with this number.
    ///
    /// # Errors
    /// The number is out of range.
    pub(crate) fn partition(&self, index: u32) -> Result<PartitionId, Error> {
        if index >= self.partitions {
            return Err(errors::no_partition(self.partitions));
        }
        Ok(self.number.map_or(PartitionId(index), |number| PartitionId::of_stream(number, index)))
    }
}

//! The endpoint kind `topic`: publishes messages to MQTT topics of this hub, exactly once.
//!
//! A copy is appended to its topic's partition like a client's message, so subscribers, bridges and retained messages work as
//! usual.

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use fleetline_batch::BatchBuilder;
use fleetline_iothub::bag::SystemProperty;
use fleetline_iothub::bag::internal::HOPS;
use fleetline_routes::setting::TopicTarget;
use fleetline_routes::{Origin, Output, Template};
use fleetline_topics::message::{LARGE_MESSAGE_BYTES_MAX, Outgoing, USER_PROPERTIES_MAX, property};
use fleetline_topics::names::{check_topic, is_portable};
use fleetline_types::{PartitionId, TimestampMs};

use super::copied::SPREAD_OUTPUTS_MAX;
use super::copies::{self, Copies};
use crate::destination::{Batch, Context, Destination, Failure, Limits, TopicPartitions, Unfit};

#[cfg(test)]
mod tests;

/// MQTT topics as a destination.
pub(super) struct TopicDestination {
    context: Context,
    setting: TopicTarget,
    template: Template,
    topics: Arc<dyn TopicPartitions>,
}

impl TopicDestination {
    pub(super) fn new(context: Context, setting: &TopicTarget) -> Result<TopicDestination, String> {
        let template = Template::parse(&setting.topic).map_err(|error| error.to_string())?;
        let topics = context.options.topics.clone().ok_or("this node has no MQTT broker")?;
        Ok(TopicDestination { context, setting: setting.clone(), template, topics })
    }

    /// The topic of an output that MQTT clients can receive.
    fn topic_of(&self, output: &Output) -> Result<String, String> {
        if output.size() > LARGE_MESSAGE_BYTES_MAX {
            return Err(format!("an MQTT message has at most {LARGE_MESSAGE_BYTES_MAX} bytes"));
        }
        if user_properties(output).count() > USER_PROPERTIES_MAX {
            return Err(format!("an MQTT message has at most {USER_PROPERTIES_MAX} user properties"));
        }
        let topic = self.template.render_topic(output)?;
        check_topic(&topic).map_err(|error| error.to_string())?;
        Ok(topic)
    }
}

#[async_trait]
impl Destination for TopicDestination {
    fn limits(&self) -> Limits {
        Limits { batch_outputs: SPREAD_OUTPUTS_MAX, ..copies::limits() }
    }

    fn inspect(&self, output: &Output) -> Result<(), Unfit> {
        self.topic_of(output).map(drop).map_err(Unfit::Refused)
    }

    async fn deliver(&self, batch: Batch<'_>) -> Result<(), Failure> {
        self.topics.ensure().await?;
        let mut topics = Vec::with_capacity(batch.outputs.len());
        let mut targets: BTreeMap<PartitionId, Vec<usize>> = BTreeMap::new();
        for (at, output) in batch.outputs.iter().enumerate() {
            crate::threads::yield_before_template(output).await;
            let topic = self.topic_of(output).map_err(|reason| Failure::refused_at(at, reason))?;
            let moving = || Failure::endpoint("a topic rule is being changed");
            targets.entry(self.topics.partition_of(&topic).ok_or_else(moving)?).or_default().push(at);
            topics.push(topic);
        }
        let now = TimestampMs(self.context.cluster.devices().now_ms());
        let push = |builder: &mut BatchBuilder, at: usize, hops: &[u8]| {
            let output = &batch.outputs[at];
            let mut system = system_properties(output);
            system.push((HOPS, hops));
            let properties: Vec<(&[u8], &[u8])> = user_properties(output).collect();
            let message = Outgoing {
                topic: &topics[at],
                qos: self.setting.qos,
                retain: self.setting.retain,
                system: &system,
                properties: &properties,
                payload: output.body(),
            };
            builder.push(&message.record(now))
        };
        Copies { context: &self.context, batch, push: &push }.store(targets).await
    }

    async fn prepare(&self) -> Result<(), Failure> {
        Ok(self.topics.ensure().await?)
    }
}

/// Whether a packet can carry this as a string. Clients close their connection when they get any other string.
fn is_mqtt_string(bytes: &[u8]) -> bool {
    bytes.len() <= usize::from(u16::MAX) && std::str::from_utf8(bytes).is_ok_and(is_portable)
}

fn user_properties(output: &Output) -> impl Iterator<Item = (&[u8], &[u8])> {
    output.properties().filter(|(name, value)| is_mqtt_string(name) && is_mqtt_string(value))
}

/// The MQTT 5 properties of a copy. It has no publishing client.
fn system_properties(output: &Output) -> Vec<(u8, &[u8])> {
    let is_mqtt = output.message.origin == Origin::Topics;
    let is_unchanged = output.selected.is_none();
    let mut system = Vec::new();
    for (number, value) in output.message.record.system_slices() {
        let copied = match number {
            property::RESPONSE_TOPIC | property::CORRELATION_DATA | property::EXPIRY if is_mqtt => number,
            property::CONTENT_TYPE | property::PAYLOAD_FORMAT if is_mqtt && is_unchanged => number,
            _ if number == SystemProperty::ContentType.number() && is_unchanged && is_mqtt_string(value) => {
                property::CONTENT_TYPE
            }
            _ => continue,
        };
        system.push((copied, value));
    }
    if !is_unchanged {
        system.push((property::CONTENT_TYPE, b"application/json".as_slice()));
    }
    system
}

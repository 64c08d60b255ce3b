//! The endpoint kind `stream`: copies messages into a named stream, exactly once.
//!
//! The source partition with the index i writes to the stream's partition i mod n, so the order of each sender is kept. A copy
//! keeps the stamps that identify its sender.

use std::collections::BTreeMap;

use async_trait::async_trait;
use fleetline_batch::{BatchBuilder, PushError, RecordRef};
use fleetline_devices::endpoints;
use fleetline_hub::devices::record_origin::TOPICS_SOURCE;
use fleetline_hub::named_streams::{
    self, BUILT_IN_STREAM, ChangeError, NamedStream, STREAM_PARTITIONS_MAX, StreamError, StreamRetention,
};
use fleetline_iothub::bag::SystemProperty;
use fleetline_iothub::bag::internal::{HOPS, KAFKA_NULLS, MQTT_OPTIONS};
use fleetline_routes::setting::StreamTarget;
use fleetline_routes::{Origin, Output};
use fleetline_topics::message::property;
use fleetline_topics::stream_copy;
use fleetline_types::{Feature, PartitionId};

use super::copies::{self, Copies};
use crate::destination::{Batch, Context, Destination, Failure, Limits, Unfit};

#[cfg(test)]
mod tests;

/// A named stream as a destination.
pub(super) struct StreamDestination {
    context: Context,
    name: String,
}

impl StreamDestination {
    pub(super) fn new(context: Context, setting: &StreamTarget) -> StreamDestination {
        StreamDestination { context, name: setting.stream.clone() }
    }

    fn keeps_mqtt(&self) -> bool {
        self.context.cluster.devices().feature_level() >= Feature::MqttCopies.level()
    }

    /// Finds the stream. Only the stream of the built-in endpoint is created if it is missing.
    async fn stream(&self) -> Result<NamedStream, Failure> {
        let cluster = &*self.context.cluster;
        let name = self.name.as_str();
        if name == BUILT_IN_STREAM && named_streams::built_in(&cluster.devices().settings()).is_none() {
            let partitions = cluster.devices().partitions().min(STREAM_PARTITIONS_MAX);
            match named_streams::create(cluster, name, partitions, StreamRetention::default()).await {
                Ok(_) | Err(ChangeError::Stream(StreamError::Exists(_))) => {}
                Err(error) => return Err(Failure::endpoint(error)),
            }
        }
        named_streams::find(cluster, name).await?.ok_or_else(|| {
            Failure::endpoint(format!(
                "there is no stream {name}: create it with `fleetline stream create {name}`"
            ))
        })
    }
}

#[async_trait]
impl Destination for StreamDestination {
    fn limits(&self) -> Limits {
        copies::limits()
    }

    fn inspect(&self, output: &Output) -> Result<(), Unfit> {
        let mut builder = BatchBuilder::default().with_large_records();
        push_copy(&mut builder, output, &[1], self.keeps_mqtt())
            .map_err(|error| Unfit::Refused(error.to_string()))
    }

    async fn deliver(&self, batch: Batch<'_>) -> Result<(), Failure> {
        let stream = self.stream().await?;
        let partition = PartitionId::of_stream(stream.number, batch.partition.index() % stream.partitions);
        let keeps_mqtt = self.keeps_mqtt();
        let push = |builder: &mut BatchBuilder, at: usize, hops: &[u8]| {
            push_copy(builder, &batch.outputs[at], hops, keeps_mqtt)
        };
        let copies = Copies { context: &self.context, batch, push: &push };
        copies.store(BTreeMap::from([(partition, (0..batch.outputs.len()).collect())])).await
    }

    async fn prepare(&self) -> Result<(), Failure> {
        self.stream().await.map(drop)
    }
}

/// The system property of a stream's record that stands for a property of an MQTT message. Its value must be text.
fn from_mqtt((number, value): (u8, &[u8])) -> Option<(u8, &[u8])> {
    let property = match number {
        property::CONTENT_TYPE => SystemProperty::ContentType,
        property::CORRELATION_DATA => SystemProperty::CorrelationId,
        _ => return None,
    };
    std::str::from_utf8(value).is_ok().then_some((property.number(), value))
}

/// Whether a system property describes a part of the message that the route has changed.
fn is_outdated(number: u8, output: &Output) -> bool {
    match SystemProperty::from_number(number) {
        Some(SystemProperty::ContentType | SystemProperty::ContentEncoding) => output.selected.is_some(),
        // AMQP readers would get the original properties instead of the record's.
        Some(SystemProperty::Original) => output.selected.is_some() || !output.enrichments.is_empty(),
        Some(_) => false,
        None => number == HOPS || (number == KAFKA_NULLS && output.selected.is_some()),
    }
}

/// With `keeps_mqtt`, the copy of an MQTT message has all that routes can read of the original.
fn push_copy(
    builder: &mut BatchBuilder,
    output: &Output,
    hops: &[u8],
    keeps_mqtt: bool,
) -> Result<(), PushError> {
    let record = &output.message.record;
    let id;
    let options;
    let mut system: Vec<(u8, &[u8])> = Vec::new();
    // The bits of an MQTT message mean its QoS and its retain flag.
    let mut endpoints = endpoints::TELEMETRY;
    if output.message.origin == Origin::Topics {
        id = output.id();
        system.push((SystemProperty::MessageSource.number(), TOPICS_SOURCE.as_bytes()));
        system.push((SystemProperty::MessageId.number(), id.as_bytes()));
        system.extend(record.system_slices().filter_map(from_mqtt));
        if keeps_mqtt && let Some((qos, retain)) = output.message.mqtt_options() {
            options = [qos, u8::from(retain)];
            system.push((MQTT_OPTIONS, options.as_slice()));
            let is_kept =
                |(number, _): &(u8, &[u8])| matches!(*number, property::CLIENT | property::RESPONSE_TOPIC);
            system.extend(record.system_slices().filter(is_kept));
        }
    } else {
        system.extend(record.system_slices());
        endpoints |= record.endpoints;
    }
    system.retain(|(number, _)| !is_outdated(*number, output));
    if output.selected.is_some() {
        system.push((SystemProperty::ContentType.number(), b"application/json"));
        system.push((SystemProperty::ContentEncoding.number(), b"utf-8"));
    }
    system.push((HOPS, hops));
    let topic = output.message.topic().filter(|_| output.message.origin == Origin::Topics);
    let properties: Vec<(&[u8], &[u8])> =
        output.properties().chain(topic.and_then(stream_copy::property)).collect();
    builder.push(&RecordRef {
        device: topic.map_or(&record.device[..], |topic| stream_copy::key(topic).as_bytes()),
        time: record.time,
        endpoints,
        system: &system,
        properties: &properties,
        body: output.body(),
    })
}

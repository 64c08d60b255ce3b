//! The endpoint kind `stream`: copies messages into a named stream, exactly once.
//!
//! The source partition with the index i writes to the stream's partition i mod n, so the order of each sender is kept. With
//! `kafkaPartitioner`, a message's key selects the partition instead. A copy keeps the stamps that identify its sender.

use std::collections::BTreeMap;

use async_trait::async_trait;
use fleetline_batch::{BatchBuilder, PushError, RecordRef};
use fleetline_devices::endpoints;
use fleetline_hub::devices::record_origin::TOPICS_SOURCE;
use fleetline_hub::named_streams::{
    self, BUILT_IN_STREAM, ChangeError, NamedStream, STREAM_PARTITIONS_MAX, StreamError, StreamRetention,
};
use fleetline_iothub::bag::SystemProperty;
use fleetline_iothub::bag::internal::{HOPS, KAFKA_HEADER_REST, KAFKA_NULLS, MQTT_OPTIONS};
use fleetline_kafka::partition_for_key;
use fleetline_routes::setting::StreamTarget;
use fleetline_routes::{Origin, Output};
use fleetline_topics::message::property;
use fleetline_topics::stream_copy;
use fleetline_types::PartitionId;

use super::copied::SPREAD_OUTPUTS_MAX;
use super::copies::{self, Copies};
use crate::destination::{Batch, Context, Destination, Failure, Limits, Unfit};

#[cfg(test)]
mod tests;

/// A named stream as a destination.
pub(super) struct StreamDestination {
    context: Context,
    name: String,
    has_kafka_partitioner: bool,
}

impl StreamDestination {
    pub(super) fn new(context: Context, setting: &StreamTarget) -> StreamDestination {
        StreamDestination {
            context,
            name: setting.stream.clone(),
            has_kafka_partitioner: setting.kafka_partitioner,
        }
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
        let limits = copies::limits();
        if self.has_kafka_partitioner {
            Limits { batch_outputs: SPREAD_OUTPUTS_MAX, ..limits }
        } else {
            limits
        }
    }

    fn inspect(&self, output: &Output) -> Result<(), Unfit> {
        let mut builder = BatchBuilder::default().with_large_records();
        push_copy(&mut builder, output, &[1]).map_err(|error| Unfit::Refused(error.to_string()))
    }

    async fn deliver(&self, batch: Batch<'_>) -> Result<(), Failure> {
        let stream = self.stream().await?;
        let of_source = batch.partition.index() % stream.partitions;
        let mut targets: BTreeMap<PartitionId, Vec<usize>> = BTreeMap::new();
        for (at, output) in batch.outputs.iter().enumerate() {
            let of_key =
                if self.has_kafka_partitioner { kafka_partition(output, stream.partitions) } else { None };
            targets
                .entry(PartitionId::of_stream(stream.number, of_key.unwrap_or(of_source)))
                .or_default()
                .push(at);
        }
        let push =
            |builder: &mut BatchBuilder, at: usize, hops: &[u8]| push_copy(builder, &batch.outputs[at], hops);
        let copies = Copies { context: &self.context, batch, push: &push };
        copies.store(targets).await
    }

    async fn prepare(&self) -> Result<(), Failure> {
        self.stream().await.map(drop)
    }
}

/// The key of an output's copy.
fn key_of(output: &Output) -> &[u8] {
    let topic = output.message.topic().filter(|_| output.message.origin == Origin::Topics);
    topic.map_or(&output.message.record.device[..], |topic| stream_copy::key(topic).as_bytes())
}

/// The partition that Kafka's Java producer would select for an output's copy, if the copy has a key.
fn kafka_partition(output: &Output, partitions: u32) -> Option<u32> {
    let key = output.message.kafka_parts().key(key_of(output))?;
    (!key.is_empty()).then(|| partition_for_key(&key, partitions as usize) as u32)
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

/// Whether a system property describes a part of the message that the route can have changed.
fn is_outdated(number: u8, output: &Output) -> bool {
    match SystemProperty::from_number(number) {
        Some(SystemProperty::ContentType | SystemProperty::ContentEncoding) => output.selected.is_some(),
        // AMQP readers would get the original properties instead of the record's.
        Some(SystemProperty::Original) => output.selected.is_some() || !output.enrichments.is_empty(),
        Some(_) => false,
        None => matches!(number, HOPS | KAFKA_HEADER_REST | KAFKA_NULLS),
    }
}

/// The copy of an MQTT message has all that routes can read of the original.
fn push_copy(builder: &mut BatchBuilder, output: &Output, hops: &[u8]) -> Result<(), PushError> {
    let record = &output.message.record;
    // These refer to properties by their indexes, which change if an enrichment replaces a property.
    let own = record.property_slices().enumerate().filter(|(_, (name, _))| !output.is_enrichment(name));
    let kafka_parts = output.message.kafka_parts().of_copy(own.map(|(index, _)| index));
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
        if let Some((qos, retain)) = output.message.mqtt_options() {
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
    system.extend(kafka_parts.iter().map(|(number, value)| (*number, value.as_slice())));
    system.push((HOPS, hops));
    let topic = output.message.topic().filter(|_| output.message.origin == Origin::Topics);
    let properties: Vec<(&[u8], &[u8])> =
        output.properties().chain(topic.and_then(stream_copy::property)).collect();
    builder.push(&RecordRef {
        device: key_of(output),
        time: record.time,
        endpoints,
        system: &system,
        properties: &properties,
        body: output.body(),
    })
}

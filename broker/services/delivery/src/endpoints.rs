//! The kinds of endpoints. Each kind is a module, and is constructed here.

mod conversion;
pub(crate) mod copied;
mod copies;
pub(crate) mod files;
mod influxdb;
mod json;
mod kafka;
mod postgres;
pub(crate) mod preview;
mod stream;
mod topic;
pub(crate) mod webhook;

use std::sync::Arc;

use fleetline_routes::setting::EndpointKind;

use crate::destination::{Context, Sink};

/// Constructs an endpoint without any I/O. An error is shown as the endpoint's failure.
pub(crate) fn open(context: Context, kind: &EndpointKind) -> Result<Sink, String> {
    match kind {
        EndpointKind::Webhook(setting) => webhook::WebhookDestination::new(context, setting).map(Sink::of),
        EndpointKind::Stream(setting) => Ok(Sink::of(stream::StreamDestination::new(context, setting))),
        EndpointKind::Topic(setting) => topic::TopicDestination::new(context, setting).map(Sink::of),
        EndpointKind::Postgres(setting) => postgres::PostgresTable::new(context, setting).map(Sink::of),
        EndpointKind::Influxdb(setting) => influxdb::InfluxWriter::new(&context, setting).map(Sink::of),
        EndpointKind::Files(setting) => Ok(Sink::Own(Arc::new(files::FileEndpoint::new(context, setting)?))),
        EndpointKind::Kafka(setting) => kafka::KafkaEndpoint::new(context, setting).map(Sink::of),
    }
}

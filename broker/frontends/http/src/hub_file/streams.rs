//! The section `streams` of the hub file.

use std::sync::Arc;

use async_trait::async_trait;
use fleetline_access::Action;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::named_streams::{
    self, ChangeError, Compaction, NamedStream, STREAM_PARTITIONS_DEFAULT, StreamCatalog, StreamConfigs,
    StreamError, StreamRetention,
};
use fleetline_runtime::discards::{Consent, DiscardCheck, Discards};
use fleetline_runtime::resources::{
    Entry, Listing, Plan, Problem, ResourceError, ResourceKind, ResourceResult, Resources, Stored,
};
use fleetline_settings::definitions::retention::RETENTION;
use fleetline_settings::hub_file::messaging::STREAMS;
use serde_json::{Value, json};

use crate::streams_api::READY_TIMEOUT;

pub(super) struct Streams(pub(super) Arc<dyn Cluster>, pub(super) DiscardCheck);

fn describe(partitions: u32, retention: StreamRetention, is_compacted: bool) -> Value {
    let mut value = json!({ "partitions": partitions, "keepAll": retention.keep_all });
    if is_compacted {
        value["compact"] = true.into();
    }
    for (field, limit) in [("retentionMs", retention.time_ms), ("retentionBytes", retention.bytes)] {
        if let Some(limit) = limit {
            value[field] = limit.into();
        }
    }
    value
}

fn describe_stored(catalog: &StreamCatalog, stream: &NamedStream) -> Value {
    describe(stream.partitions, stream.retention, catalog.compaction_of(stream.number).is_some())
}

fn partitions(count: &Value) -> u32 {
    count.as_u64().and_then(|count| count.try_into().ok()).unwrap_or(STREAM_PARTITIONS_DEFAULT)
}

/// Omitted fields keep their values, because a default could delete records.
fn retention(entry: Entry<'_>) -> StreamRetention {
    StreamRetention {
        time_ms: entry.given_or_kept("retentionMs").as_u64(),
        bytes: entry.given_or_kept("retentionBytes").as_u64(),
        keep_all: *entry.given_or_kept("keepAll") == true,
    }
}

fn is_compacted(entry: Entry<'_>) -> bool {
    *entry.given_or_kept("compact") == true
}

/// The configs of a new stream.
fn configs(entry: Entry<'_>) -> StreamConfigs {
    let mut configs = StreamConfigs::new();
    Compaction::set(&mut configs, is_compacted(entry));
    configs
}

fn failed(error: ChangeError) -> ResourceError {
    match error {
        ChangeError::Hub(error) => error.into(),
        ChangeError::Stream(StreamError::Exists(text) | StreamError::NotFound(text)) => {
            ResourceError::Transient(text)
        }
        error => ResourceError::invalid("", error),
    }
}

#[async_trait]
impl Resources for Streams {
    fn kind(&self) -> ResourceKind {
        let kind = ResourceKind::new(
            &STREAMS,
            &[Action::ReadStreams],
            &[Action::WriteStreams],
            Action::WriteStreams,
        );
        ResourceKind { ignores_case: true, concurrency: 4, ..kind }
    }

    async fn list(&self, _from: &str) -> ResourceResult<Listing> {
        let catalog = self.0.hub().streams();
        Ok(catalog.iter().map(|stream| (stream.name.clone(), describe_stored(&catalog, stream))).collect())
    }

    async fn read(&self, name: &str) -> ResourceResult<Option<Stored>> {
        let catalog = self.0.hub().streams();
        Ok(catalog.get(name).map(|stream| Stored {
            value: describe_stored(&catalog, stream),
            identity: stream.number.to_string(),
        }))
    }

    async fn check(&self, entry: Entry<'_>, plan: &Plan) -> ResourceResult<Value> {
        let count = partitions(entry.given_or_kept("partitions"));
        let before = &entry.before()["partitions"];
        if entry.current.is_none() {
            // Streams are created before the settings change, so the name must be free both before and afterwards.
            for settings in [&plan.settings, &self.0.devices().settings()] {
                named_streams::check_not_reserved(settings, entry.name)
                    .map_err(|error| failed(error.into()))?;
            }
        } else if *before != count {
            let text = format!("the stream has {before} partitions, and that number can't be changed");
            return Err(ResourceError::invalid("partitions", text));
        }
        retention(entry).check().map_err(|error| failed(error.into()))?;
        let stream = self.0.hub().streams().get(entry.name).cloned();
        if let Some(stream) = stream.filter(|_| plan.consent == Consent::Missing) {
            let hub = plan.settings.get(&RETENTION);
            let discards = self.1.of_stream_change(&stream, retention(entry), is_compacted(entry), hub).await;
            plan.note_discards(&STREAMS, entry.name, discards);
        }
        Ok(describe(count, retention(entry), is_compacted(entry)))
    }

    fn check_together(&self, plan: &Plan) -> Vec<(String, Problem)> {
        let mut catalog = StreamCatalog::clone(plan.settings.streams());
        let room = self.0.memory_room();
        let add = |name: &String| {
            let count = partitions(&plan.entry(&STREAMS, name)?["partitions"]);
            let added =
                named_streams::add_within(&mut catalog, room, name, count, StreamRetention::default());
            let Err(StreamError::Limit(text)) = added else { return None };
            Some((name.clone(), Problem::new("partitions", text)))
        };
        plan.names(&STREAMS).filter_map(add).collect()
    }

    async fn write(&self, entry: Entry<'_>) -> ResourceResult<()> {
        let Entry { name, value, current } = entry;
        let (wanted, is_compacted) = (retention(entry), is_compacted(entry));
        if current.is_some() {
            let edit = |retention: &mut StreamRetention, configs: &mut StreamConfigs| {
                *retention = wanted;
                Compaction::set(configs, is_compacted);
                Ok(())
            };
            return named_streams::configure(&*self.0, name, edit).await.map(drop).map_err(failed);
        }
        let (count, configs) = (partitions(&value["partitions"]), configs(entry));
        let created = named_streams::create_configured(&*self.0, name, count, wanted, &configs).await;
        named_streams::wait_until_ready(&*self.0, &created.map_err(failed)?, READY_TIMEOUT).await;
        Ok(())
    }

    async fn discards_of_deletion(&self, name: &str) -> ResourceResult<Discards> {
        let Some(stream) = self.0.hub().streams().get(name).cloned() else { return Ok(Discards::default()) };
        Ok(self.1.of_stream_deletion(&stream).await)
    }

    async fn delete(&self, name: &str, _current: &Stored) -> ResourceResult<()> {
        named_streams::delete(&*self.0, name).await.map(drop).map_err(failed)
    }
}

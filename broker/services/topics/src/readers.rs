//! Bridges and `topic-streams` as readers of partitions, for which retention by time waits.
//!
//! Without a cursor, both start at about the current time, so they hold nothing.

use std::sync::Arc;

use async_trait::async_trait;
use fleetline_delivery::owners::OwnerKind;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::stream::{Hub, HubError};
use fleetline_runtime::cursor::Start;
use fleetline_runtime::discards::{Amount, Discards, backlog_of};
use fleetline_runtime::readers::{Reader, ReaderKind, Readers, SettingChange};
use fleetline_settings::definitions::mqtt_bridges::MQTT_BRIDGES;
use fleetline_settings::definitions::topic_streams::TOPIC_STREAMS;
use fleetline_topics::matching::covers;
use fleetline_types::PartitionId;
use futures::future::join_all;
use serde_json::Value;

use crate::bridges::cursors::unconfirmed_positions;
use crate::topic_streams;

fn unreadable(setting: &str) -> HubError {
    HubError::Internal(format!("the setting {setting} can't be parsed"))
}

/// Whether a filter is removed or narrowed. Only a filter that covers it takes over all its waiting messages.
fn drops_filter(before: &[&str], after: &[&str]) -> bool {
    before.iter().any(|old| !after.iter().any(|new| covers(new, old)))
}

fn exported_filters(bridge: &Value) -> Vec<&str> {
    bridge["to"].as_array().into_iter().flatten().filter_map(|route| route["filter"].as_str()).collect()
}

fn copied_filters(event_hub: &Value) -> Vec<&str> {
    event_hub.as_array().into_iter().flatten().filter_map(Value::as_str).collect()
}

pub(crate) struct BridgeReaders {
    pub(crate) hub: Arc<dyn Hub>,
    pub(crate) devices: Arc<dyn DeviceHub>,
    pub(crate) owners: Arc<OwnerKind>,
}

#[async_trait]
impl Readers for BridgeReaders {
    fn kind(&self) -> ReaderKind {
        ReaderKind::Bridge
    }

    async fn discarded_by(&self, change: SettingChange<'_>) -> Discards {
        let bridges = change.before.as_object().filter(|_| change.name == MQTT_BRIDGES.name);
        let mut measurements = Vec::new();
        for (name, before) in bridges.into_iter().flatten() {
            let after = &change.after[name];
            measurements.push(async move {
                let mut amount = Amount::default();
                if drops_filter(&exported_filters(before), &exported_filters(after)) {
                    amount += backlog_of(&*self.hub, self, name, |id| id.stream_number().is_none()).await;
                }
                if after.is_null() {
                    amount += self.owners.parked(name).await;
                }
                Discards::of(format_args!("the bridge {name}"), &amount)
            });
        }
        join_all(measurements).await.into_iter().collect()
    }

    /// The cursor of a partition that a bridge's filters no longer reach counts until it is deleted.
    async fn of_partition(&self, partition: PartitionId) -> Result<Vec<Reader>, HubError> {
        let settings = self.devices.settings();
        let bridges = settings.try_get(&MQTT_BRIDGES).ok_or_else(|| unreadable(MQTT_BRIDGES.name))?;
        if bridges.is_empty() || partition.stream_number().is_some() {
            return Ok(Vec::new());
        }
        // The cursors are read first, because a backlog is stored before its cursor moves.
        let mut positions = unconfirmed_positions(&*self.devices, partition).await?;
        positions.retain(|(name, _)| bridges.get(name).is_some_and(|bridge| !bridge.to.is_empty()));
        let mut readers = Vec::new();
        for (name, next) in positions {
            let earlier = self.owners.first_needed(&name, partition).await?;
            readers.push(Reader { stored: Some(next), earlier, ..Reader::new(name, Start::Latest) });
        }
        Ok(readers)
    }
}

pub(crate) struct TopicStreamsReader(pub(crate) Arc<dyn DeviceHub>, pub(crate) Arc<dyn Hub>);

#[async_trait]
impl Readers for TopicStreamsReader {
    fn kind(&self) -> ReaderKind {
        ReaderKind::TopicStreams
    }

    async fn discarded_by(&self, change: SettingChange<'_>) -> Discards {
        let event_hubs = change.before.as_object().filter(|_| change.name == TOPIC_STREAMS.name);
        let mut names = Vec::new();
        for (name, before) in event_hubs.into_iter().flatten() {
            if drops_filter(&copied_filters(before), &copied_filters(&change.after[name])) {
                names.push(name.as_str());
            }
        }
        if names.is_empty() {
            return Discards::default();
        }
        let amount = backlog_of(&*self.1, self, "", |id| id.number_of_topics().is_some()).await;
        Discards::of(format_args!("the topic streams {}", names.join(", ")), &amount)
    }

    async fn of_partition(&self, partition: PartitionId) -> Result<Vec<Reader>, HubError> {
        if partition.number_of_topics().is_none() {
            return Ok(Vec::new());
        }
        let settings = self.0.settings();
        if settings.try_get(&TOPIC_STREAMS).ok_or_else(|| unreadable(TOPIC_STREAMS.name))?.is_empty() {
            return Ok(Vec::new());
        }
        let stored = topic_streams::unconfirmed_position(&*self.0, partition).await?;
        Ok(vec![Reader { stored, ..Reader::new("", Start::Latest) }])
    }
}

#[cfg(test)]
mod tests {
    use fleetline_hub::memory::{MemoryHub, MemoryOptions};
    use fleetline_runtime::{Codec, Table};
    use fleetline_types::Offset;
    use serde_json::json;

    use super::*;
    use crate::bridges::context::bridge_owners;
    use crate::bridges::cursors::CURSOR;
    use crate::positions::CursorRow;

    #[tokio::test(start_paused = true)]
    async fn only_the_cursors_and_backlogs_of_existing_readers_count() {
        let hub = MemoryHub::new(MemoryOptions { topics: 1, ..MemoryOptions::default() });
        let (node, partition) = (hub.node(1), PartitionId::of_topics(0));
        let row = CursorRow { next: 7, ..CursorRow::default() };
        for (prefix, key) in [(CURSOR, "cloud"), (CURSOR, "removed"), (topic_streams::CURSOR, "")] {
            Table::new(prefix, Codec::protobuf()).upsert(&*node, partition, key, &row).await.unwrap();
        }
        let backlog = r#"{"sender":"a/b","offset":3,"index":0,"end":5,"messages":2}"#.to_owned();
        let backlogs = Table::new("route/backlog/", Codec::TEXT);
        backlogs.upsert(&*node, partition, "bridge:cloud/a", &backlog).await.unwrap();
        let bridges =
            BridgeReaders { hub: node.clone(), devices: node.clone(), owners: bridge_owners(node.clone()) };
        let streams = TopicStreamsReader(node.clone(), node);
        assert!(bridges.of_partition(partition).await.unwrap().is_empty());
        assert!(streams.of_partition(partition).await.unwrap().is_empty());

        hub.put(
            MQTT_BRIDGES.name,
            r##"{"cloud": {"address": "mqtt://broker.example", "to": [{"filter": "#"}]}}"##,
        );
        hub.put(TOPIC_STREAMS.name, r##"{"plant": ["#"]}"##);
        let at_seven = |name: &str| Reader { stored: Some(Offset(7)), ..Reader::new(name, Start::Latest) };
        let cloud = Reader { earlier: Some(Offset(3)), ..at_seven("cloud") };
        assert_eq!(bridges.of_partition(partition).await.unwrap(), [cloud]);
        assert_eq!(streams.of_partition(partition).await.unwrap(), [at_seven("")]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_bridge_loses_its_backlog_with_its_name_or_its_filter() {
        let hub = MemoryHub::new(MemoryOptions { topics: 1, ..MemoryOptions::default() });
        let (node, partition) = (hub.node(1), PartitionId::of_topics(0));
        hub.store_records(partition, &[Default::default(), Default::default(), Default::default()]);
        let row = CursorRow { next: 1, ..CursorRow::default() };
        Table::new(CURSOR, Codec::protobuf()).upsert(&*node, partition, "cloud", &row).await.unwrap();
        let setting = |name: &str, filter: &str| json!({ name: { "address": "mqtt://b", "to": [{ "filter": filter }] } });
        let before = setting("cloud", "a/#");
        hub.put(MQTT_BRIDGES.name, before.to_string());
        let bridges = BridgeReaders { hub: node.clone(), devices: node.clone(), owners: bridge_owners(node) };
        for (after, loses) in [
            (setting("cloud", "#"), false),
            (setting("cloud", "b"), true),
            (setting("cloud", "a/b/#"), true),
            (setting("cloud", "+/b"), true),
            (setting("new", "a/#"), true),
        ] {
            let change = SettingChange { name: MQTT_BRIDGES.name, before: &before, after: &after };
            let expected = Vec::from_iter(loses.then_some("up to 2 waiting messages of the bridge cloud"));
            assert_eq!(bridges.discarded_by(change).await.0, expected, "{after}");
        }
    }
}

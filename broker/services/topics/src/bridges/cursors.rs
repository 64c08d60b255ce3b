//! A bridge's position in each partition that it exports, and the part of the log that each of its filters applies to.
//!
//! Invariant: a filter that is added starts like a new bridge, however far the cursor is behind. A filter that is replaced keeps
//! its backlog, as far as the new filters match it. In a cursor without spans, each filter applies from the cursor on.

use std::collections::BTreeSet;

use bytes::Bytes;
use fleetline_devices::Condition;
use fleetline_devices::after_restore::documents::Offsets;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::settings::HubSettings;
use fleetline_hub::stream::HubError;
use fleetline_runtime::cursor::{Cursor, CursorDocument, DocumentCursor, Start};
use fleetline_runtime::{Codec, Table};
use fleetline_settings::definitions::mqtt_bridges::{MQTT_BRIDGES, MqttBridge};
use fleetline_topics::matching::{matches, overlap};
use fleetline_types::{Offset, PartitionId};
use futures::future::join_all;
use prost::Message;
use tokio::time::timeout;

use super::context::BridgeContext;
use super::replaced_values::ReplacedRow;
use crate::delivery::tails::Tails;
use crate::error::{TopicsError, hub_error};
use crate::positions::SETTINGS_TIMEOUT;
use crate::topic_rules::placement::changing;

/// The prefix of a bridge's cursors. The bridge's name follows.
pub(crate) const CURSOR: &str = "mqtt/bridge/";
pub(super) const CURSORS: Table<BridgeCursorRow> =
    Table::new(CURSOR, Codec::protobuf()).ignoring_undecodable();
/// The most spans of removed filters in one cursor. The oldest spans are dropped first.
const ENDED_SPANS_MAX: usize = 200;

/// A bridge's position in one partition.
pub(super) type BridgeCursor = Cursor<DocumentCursor<BridgeCursorRow>>;

/// The stored form. Its first three fields are those of a `CursorRow`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct BridgeCursorRow {
    #[prost(uint32, tag = "1")]
    partition: u32,
    #[prost(uint64, tag = "2")]
    next: u64,
    /// Not empty until the retained messages have been exported once, and again after a gap in the log or an added filter.
    #[prost(uint64, repeated, tag = "3")]
    pub(super) is_new: Vec<u64>,
    /// Empty in a cursor that was stored below feature level 4.
    #[prost(message, repeated, tag = "4")]
    spans: Vec<SpanRow>,
    /// The version of the setting that last changed the spans. A node with an older setting leaves them alone.
    #[prost(uint64, tag = "5")]
    setting_version: u64,
    /// `None` in a device partition, and until the bridge has saved the cursor with a summary.
    #[prost(message, optional, tag = "6")]
    pub(super) replaced: Option<ReplacedRow>,
}

/// The offsets that a filter applies to.
#[derive(Clone, PartialEq, Message)]
struct SpanRow {
    #[prost(string, tag = "1")]
    filter: String,
    #[prost(uint64, tag = "2")]
    from: u64,
    /// The end of the log when the filter was removed.
    #[prost(uint64, optional, tag = "3")]
    until: Option<u64>,
}

impl CursorDocument for BridgeCursorRow {
    fn next(&self) -> Offset {
        Offset(self.next)
    }

    fn set_next(&mut self, next: Offset) {
        self.next = next.0;
    }
}

impl BridgeCursorRow {
    /// Whether the bridge had a filter for this topic when the message at this offset was published.
    pub(super) fn covers(&self, topic: &str, offset: Offset) -> bool {
        let covers = |span: &SpanRow| {
            (span.from..span.until.unwrap_or(u64::MAX)).contains(&offset.0) && matches(&span.filter, topic)
        };
        self.spans.is_empty() || self.spans.iter().any(covers)
    }

    /// Whether the stored position is beyond this offset. The spans that covered it may be forgotten.
    pub(super) fn has_passed(&self, offset: Offset) -> bool {
        offset.0 < self.next
    }

    fn current_filters(&self) -> BTreeSet<&str> {
        self.spans.iter().filter(|span| span.until.is_none()).map(|span| span.filter.as_str()).collect()
    }

    /// Makes `filters` the current filters. Added filters apply from `start`, and removed filters until `end`.
    fn set_filters(&mut self, filters: &BTreeSet<&str>, start: Offset, end: Offset) {
        // The first filters apply to all that the cursor hasn't passed.
        let from = if self.spans.is_empty() { 0 } else { start.0 };
        let current = self.current_filters();
        let added = filters.iter().filter(|filter| !current.contains(**filter));
        let added: Vec<_> =
            added.map(|filter| SpanRow { filter: (*filter).to_owned(), from, until: None }).collect();
        for span in &mut self.spans {
            if !filters.contains(span.filter.as_str()) {
                span.until = span.until.or(Some(end.0));
            }
        }
        let next = self.next;
        self.spans.retain(|span| {
            span.until.is_none_or(|until| {
                until > next && filters.iter().any(|filter| overlap(filter, &span.filter))
            })
        });
        self.spans.extend(added);
        self.spans.sort_by_key(|span| span.until.unwrap_or(u64::MAX));
        self.spans.drain(..self.spans.len().saturating_sub(filters.len() + ENDED_SPANS_MAX));
    }
}

/// Loads or creates a bridge's cursor in each partition that it exports. New cursors and added filters begin at `start`. A
/// partition that fails doesn't keep the others from storing their cursors.
pub(super) async fn open_cursors(
    context: &BridgeContext,
    name: &str,
    setting: &MqttBridge,
    start: Start,
) -> Result<Vec<BridgeCursor>, HubError> {
    if setting.to.iter().any(|route| context.tails.placement.moves_filter(&route.filter)) {
        return Err(changing());
    }
    let reached: BTreeSet<PartitionId> =
        setting.to.iter().flat_map(|route| context.tails.reached(&route.filter)).collect();
    let mut cursors = Vec::new();
    for partition in reached {
        cursors.push(open_cursor(context, name, setting, partition, start));
    }
    join_all(cursors).await.into_iter().collect()
}

async fn open_cursor(
    context: &BridgeContext,
    name: &str,
    setting: &MqttBridge,
    partition: PartitionId,
    start: Start,
) -> Result<BridgeCursor, HubError> {
    let cluster = &*context.cluster;
    let devices = cluster.devices();
    let settings = devices.settings();
    let version = settings.version(&MQTT_BRIDGES);
    let sets_filters = settings.get(&MQTT_BRIDGES).get(name) == Some(setting);
    let filters: BTreeSet<&str> = setting
        .to
        .iter()
        .map(|route| route.filter.as_str())
        .filter(|filter| context.tails.reached(filter).contains(&partition))
        .collect();

    let mut initial =
        BridgeCursorRow { partition: partition.0, is_new: vec![0], ..BridgeCursorRow::default() };
    if sets_filters {
        initial.set_filters(&filters, Offset(0), Offset(0));
        initial.setting_version = version;
    }
    let store = DocumentCursor::new(devices, CURSORS, partition, name, initial);
    let mut cursor = Cursor::open(cluster, store, start).await?;
    let row = &mut cursor.store.document;
    if sets_filters && row.setting_version <= version && row.current_filters() != filters {
        let from = start.resolve(cluster, partition).await?;
        let end = Start::Latest.resolve(cluster, partition).await?;
        if !filters.is_subset(&row.current_filters()) {
            row.is_new = vec![0];
        }
        row.set_filters(&filters, from, end);
        row.setting_version = version;
        cursor.save().await?;
    }
    Ok(cursor)
}

/// The position that a bridge has stored in a partition; `None` if it doesn't export the partition.
pub(super) async fn stored_position(
    devices: &dyn DeviceHub,
    partition: PartitionId,
    name: &str,
) -> Result<Option<Offset>, HubError> {
    let found = CURSORS.get(devices, partition, name).await.map_err(hub_error)?;
    Ok(found.value.map(|row| Offset(row.next)))
}

/// The stored position of each bridge that has a cursor in a partition. No quorum confirms them.
pub(crate) async fn unconfirmed_positions(
    devices: &dyn DeviceHub,
    partition: PartitionId,
) -> Result<Vec<(String, Offset)>, HubError> {
    let cursors = CURSORS.scan(devices, partition, "").unconfirmed().all().await.map_err(hub_error)?;
    Ok(cursors.into_iter().map(|cursor| (cursor.key, Offset(cursor.value.next))).collect())
}

/// Deletes a partition's cursors of bridges that were removed, or whose filters don't reach it. A later filter starts afresh.
pub(crate) async fn delete_unused_cursors(
    devices: &dyn DeviceHub,
    tails: &Tails,
    partition: PartitionId,
) -> Result<(), TopicsError> {
    let reaches =
        |filter: &str| tails.placement.moves_filter(filter) || tails.reached(filter).contains(&partition);
    let is_used = |settings: &HubSettings, name: &str| {
        settings
            .get(&MQTT_BRIDGES)
            .get(name)
            .is_some_and(|bridge| bridge.to.iter().any(|to| reaches(&to.filter)))
    };
    // The sweep must not wake idle partitions. A stale listing is harmless, because the deletion is conditional.
    for cursor in CURSORS.scan(devices, partition, "").unconfirmed().all().await? {
        if is_used(&devices.settings(), &cursor.key) {
            continue;
        }
        // This node's settings may be older than the bridge, which would lose its backlog with its cursor.
        let latest = timeout(SETTINGS_TIMEOUT, devices.latest_settings()).await;
        let latest = latest.map_err(|_| HubError::Unavailable("the control group".to_owned()))??;
        tails.placement.refresh();
        if !is_used(&latest, &cursor.key) {
            super::retained_deletions::forget_all(devices, partition, &cursor.key).await?;
            CURSORS.write(devices, partition, &cursor.key, Condition::tag(cursor.version), None).await?;
        }
    }
    Ok(())
}

/// Converts the offsets of a cursor after a restore.
pub(crate) fn after_restore(value: &Bytes, partition: PartitionId, offsets: &dyn Offsets) -> Option<Bytes> {
    let mut row = BridgeCursorRow::decode(value.clone()).ok()?;
    let moved = |offset| offsets.position(partition.0, offset);
    row.next = moved(row.next);
    for span in &mut row.spans {
        (span.from, span.until) = (moved(span.from), span.until.map(moved));
    }
    // The restored setting may be older than the cursor.
    row.setting_version = 0;
    Some(row.encode_to_vec().into())
}

#[cfg(test)]
mod tests {
    use super::super::tests::{World, sample};
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_cursors_that_no_current_filter_reaches_are_deleted() {
        let world = World::new().await;
        let node = world.hub.node(1);
        let partition = PartitionId::of_topics(0);
        node.fall_behind();
        let setting = r##"{
            "new": {"address": "mqtt://broker.example", "to": [{"filter": "#"}]},
            "narrowed": {"address": "mqtt://broker.example", "to": [{"filter": "$hub/devices/+/messages"}]}
        }"##;
        world.hub.put(MQTT_BRIDGES.name, setting.to_owned());
        for name in ["narrowed", "new", "removed"] {
            let row = BridgeCursorRow { next: 1, ..BridgeCursorRow::default() };
            CURSORS.upsert(&*node, partition, name, &row).await.unwrap();
        }
        delete_unused_cursors(&*node, &world.context.tails, partition).await.unwrap();
        let kept = CURSORS.scan(&*node, partition, "").all().await.unwrap();
        assert_eq!(kept.into_iter().map(|cursor| cursor.key).collect::<Vec<_>>(), ["new"]);
    }

    #[test]
    fn a_filter_applies_while_the_setting_has_it() {
        let mut row = BridgeCursorRow::default();
        assert!(row.covers("orders/1", Offset(0)));
        let edits: [(&[&str], u64); 3] =
            [(&["site/1/#", "orders/#"], 0), (&["site/#"], 10), (&["site/#", "orders/#"], 20)];
        for (filters, at) in edits {
            row.set_filters(&filters.iter().copied().collect(), Offset(at), Offset(at));
        }
        let covered = |topic| [5, 15, 25].map(|offset| row.covers(topic, Offset(offset)));
        assert_eq!(covered("site/1/valve"), [true, true, true]);
        assert_eq!(covered("site/2/valve"), [false, true, true]);
        assert_eq!(covered("orders/1"), [false, false, true]);
    }

    #[test]
    fn the_stored_form_is_pinned() {
        let spans = vec![SpanRow { filter: "#".to_owned(), from: 3, until: Some(4) }];
        let row = BridgeCursorRow {
            partition: 1,
            next: 2,
            is_new: vec![0],
            spans,
            setting_version: 5,
            replaced: None,
        };
        assert_eq!(row.encode_to_vec(), sample(CURSOR));
    }
}

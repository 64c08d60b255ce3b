//! Following one partition from tick to tick.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::Duration;

use fleetline_batch::{BatchReader, RecordView};
use fleetline_hub::devices::record_origin::sender;
use fleetline_hub::stream::{Hub, PartitionInfo, StoredBatch};
use fleetline_hub::viewer::Viewer;
use fleetline_runtime::page::Page;
use fleetline_types::{Gaps, Offset, PartitionId};
use serde_json::{Value, json};

use super::position::Position;
use crate::api::record::is_telemetry;
use crate::limits::{
    FEED_LAG_MAX, FEED_TAIL_RECORDS, POSITION_BODY_MAX, POSITIONS_MAX, SAMPLE_MAX, SAMPLE_TEXT_MAX,
};

/// The feed lets other tasks run after this many bytes. Yielding after every small batch would make it fall behind on a
/// busy node.
const YIELD_BYTES: usize = 16 << 10;

/// The feed's position in a partition.
#[derive(Debug)]
pub(super) struct Follow {
    partition: PartitionId,
    /// The next record to read.
    next: u64,
    /// The end that the last tick saw, for rates.
    end: u64,
}

/// The result of a tick over all partitions.
#[derive(Debug, Default)]
pub(super) struct News {
    /// Records that were appended.
    pub(super) records_in: u64,
    /// Records that were read, and the bytes of their batches.
    pub(super) records_read: u64,
    pub(super) bytes_read: u64,
    /// The last position of each device.
    pub(super) positions: BTreeMap<String, Position>,
    /// The last records, oldest first.
    pub(super) sample: VecDeque<Value>,
}

impl Follow {
    /// Begins a little before the end.
    pub(super) fn begin(info: &PartitionInfo) -> Follow {
        let end = info.high_watermark.0;
        let next = end.saturating_sub(FEED_TAIL_RECORDS).max(info.start.0);
        Follow { partition: info.partition, next, end }
    }

    /// The number of records appended since the last tick.
    pub(super) fn count(&mut self, info: &PartitionInfo, gaps: &Gaps) -> u64 {
        // A replica that lost its leadership may report an older end.
        let end = info.high_watermark.0.max(self.end);
        let count = gaps.count(Offset(self.end)..Offset(end));
        self.end = end;
        if end.saturating_sub(self.next) > FEED_LAG_MAX {
            self.next = end.saturating_sub(FEED_TAIL_RECORDS);
        }
        count
    }

    /// Reads the new records, up to about `bytes`.
    pub(super) async fn read(&mut self, hub: &dyn Hub, bytes: u64, news: &mut News) {
        if self.next >= self.end {
            return;
        }
        let page = match Page::read(hub, self.partition, Offset(self.next), bytes, Duration::ZERO).await {
            Ok(page) => page,
            Err(error) => {
                tracing::debug!(partition = self.partition.0, %error, "live feed can't read");
                return;
            }
        };
        let mut bytes_since_yield = 0;
        for stored in &page.batches {
            self.look_at(stored, news);
            bytes_since_yield += stored.batch.len();
            if bytes_since_yield >= YIELD_BYTES {
                bytes_since_yield = 0;
                tokio::task::yield_now().await;
            }
        }
        self.next = page.next.0;
    }

    fn look_at(&self, stored: &StoredBatch, news: &mut News) {
        let Ok(reader) = BatchReader::new(stored.batch.clone()) else {
            tracing::debug!(partition = self.partition.0, "live feed can't read a batch");
            return;
        };
        let count = u64::from(reader.header().count);
        news.records_read += count;
        news.bytes_read += stored.batch.len() as u64;
        // Only the records that are shown are parsed: each device's last record, and the sample.
        let sampled_from = stored.base_offset.0 + count.saturating_sub(SAMPLE_MAX as u64);
        let mut last: HashMap<bytes::Bytes, RecordView> = HashMap::new();
        for (offset, record) in (stored.base_offset.0..).zip(reader) {
            let Ok(record) = record else { return };
            if offset < self.next {
                continue;
            }
            if offset >= sampled_from {
                news.sample.push_back(sample(self.partition, offset, &record));
                if news.sample.len() > SAMPLE_MAX {
                    news.sample.pop_front();
                }
            }
            if is_telemetry(&record)
                && record.body.len() <= POSITION_BODY_MAX
                && let Some(device) = sender(&record)
            {
                last.insert(device, record);
            }
        }
        for (device, record) in last {
            news.place(&device, &record);
        }
    }
}

impl News {
    fn place(&mut self, device: &[u8], record: &RecordView) {
        let Ok(device) = std::str::from_utf8(device) else { return };
        if self.positions.len() >= POSITIONS_MAX && !self.positions.contains_key(device) {
            return;
        }
        if let Some(position) = Position::of(&record.body, record.time.0) {
            self.positions.insert(device.to_owned(), position);
        }
    }
}

/// The short form of a record for the sample.
fn sample(partition: PartitionId, offset: u64, record: &RecordView) -> Value {
    // A character has at most four bytes.
    let mut start = record.clone();
    start.body.truncate(SAMPLE_TEXT_MAX * 4);
    // All users get the same samples.
    Viewer::ANYONE.redact(&mut start);
    // The topic and the payload of an MQTT message need `mqtt/listen`.
    if partition.number_of_topics().is_some() {
        start.device = bytes::Bytes::from_static(b"MQTT message");
        start.body = format!("{} bytes", record.body.len()).into();
    }
    let head = &start.body[..];
    let text: String = match std::str::from_utf8(head) {
        Ok(text) => text.chars().take(SAMPLE_TEXT_MAX).collect(),
        Err(error) if error.error_len().is_none() => {
            String::from_utf8_lossy(&head[..error.valid_up_to()]).chars().take(SAMPLE_TEXT_MAX).collect()
        }
        Err(_) => format!("{} bytes", record.body.len()),
    };
    json!({
        "device": sender(record).map(|device| String::from_utf8_lossy(&device).into_owned()),
        "key": String::from_utf8_lossy(&start.device),
        "partition": partition.0,
        "offset": offset,
        "at": record.time.0,
        "bytes": record.body.len(),
        "text": text,
        "event": !is_telemetry(record),
    })
}

#[cfg(test)]
mod tests {
    use fleetline_batch::RecordRef;

    use super::*;

    #[test]
    fn a_sample_shows_neither_the_topic_nor_the_payload_of_an_mqtt_message() {
        let record =
            RecordRef { device: b"badge", body: b"hunter2", ..RecordRef::default() }.alone().unwrap();
        let shown = |partition| {
            let sample = sample(partition, 0, &record);
            json!([sample["key"], sample["text"]])
        };
        assert_eq!(shown(PartitionId(0)), json!(["badge", "hunter2"]));
        assert_eq!(shown(PartitionId::of_topics(0)), json!(["MQTT message", "7 bytes"]));
    }
}

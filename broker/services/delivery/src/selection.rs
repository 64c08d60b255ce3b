//! Evaluates the routes of one endpoint on a page of the log, with the twins of the senders.
//!
//! A twin is read when its sender's message is evaluated, so it may be newer than the message.

use std::collections::{BTreeMap, BTreeSet};

use fleetline_devices::{DeviceKey, FleetAsk, Request, json};
use fleetline_hub::devices::hub::{DeviceHub, answered};
use fleetline_hub::stream::HubError;
use fleetline_routes::{Counts, Message, Origin, Output, Rules};
use fleetline_runtime::documents::hub_error;
use fleetline_runtime::page::Page;
use fleetline_types::{Offset, PartitionId};
use serde_json::Value;

/// The records whose twins are read in one request. The task yields after each such chunk.
const CHUNK_RECORDS: usize = 256;
/// A selection ends at the first record after it has this many bytes.
const SELECTION_BYTES_MAX: usize = 4 << 20;
/// The most outputs that a caller should ask for.
pub(crate) const SELECTION_OUTPUTS_MAX: usize = 20_000;

/// The outputs of consecutive records.
#[derive(Default)]
pub(crate) struct Selection {
    pub(crate) outputs: Vec<Output>,
    /// The first record that wasn't evaluated.
    pub(crate) next: Offset,
    /// The size of the outputs.
    pub(crate) bytes: usize,
    pub(crate) counts: Counts,
}

/// The rules of one endpoint, applied to one kind of partition.
#[derive(Clone, Copy)]
pub(crate) struct Selector<'a> {
    pub(crate) devices: &'a dyn DeviceHub,
    pub(crate) rules: &'a Rules,
    pub(crate) origin: &'a Origin,
    /// The selection ends at the first record after it has this many outputs.
    pub(crate) outputs_max: usize,
    /// Earlier records are left out of [`Selection::counts`], because they were evaluated before.
    pub(crate) count_from: Offset,
}

impl<'a> Selector<'a> {
    pub(crate) fn new(devices: &'a dyn DeviceHub, rules: &'a Rules, origin: &'a Origin) -> Selector<'a> {
        Selector { devices, rules, origin, outputs_max: SELECTION_OUTPUTS_MAX, count_from: Offset(0) }
    }

    /// Evaluates the page's records from `from` on, until the page ends or the selection is full.
    pub(crate) async fn select(self, page: &Page, from: Offset) -> Result<Selection, HubError> {
        let page = rest_of(page, from);
        let mut messages = messages_of(&page, self.origin);
        let mut selection = Selection { next: page.next, ..Selection::default() };
        let mut uncounted = Counts::default();
        let mut chunk = Vec::new();
        loop {
            chunk.clear();
            chunk.extend(messages.by_ref().take(CHUNK_RECORDS));
            let twins = self.twins(page.partition, &chunk).await?;
            for message in &chunk {
                let known = selection.outputs.len();
                if known >= self.outputs_max || selection.bytes >= SELECTION_BYTES_MAX {
                    selection.next = message.offset;
                    return Ok(selection);
                }
                let twin =
                    if twins.is_empty() { None } else { sender(message).and_then(|key| twins.get(&key)) };
                let counts =
                    if message.offset < self.count_from { &mut uncounted } else { &mut selection.counts };
                self.rules.evaluate(message, twin, &mut selection.outputs, counts);
                selection.bytes += selection.outputs[known..].iter().map(Output::size).sum::<usize>();
            }
            if chunk.len() < CHUNK_RECORDS {
                return Ok(selection);
            }
            tokio::task::yield_now().await;
        }
    }

    /// The twins that the rules need for these messages. A sender's twin is in the partition of its messages, unless it was deleted.
    async fn twins(
        &self,
        partition: PartitionId,
        messages: &[Message],
    ) -> Result<BTreeMap<DeviceKey, Value>, HubError> {
        let mut keys: BTreeSet<DeviceKey> =
            messages.iter().filter(|message| self.rules.needs_twin(message)).filter_map(sender).collect();
        let mut twins = BTreeMap::new();
        while !keys.is_empty() {
            let ask = Request::Fleet(FleetAsk::twins(keys.iter().cloned().collect()));
            let answer = answered(self.devices.ask(partition, ask).await?).map_err(hub_error)?;
            let page = answer.fleet.unwrap_or_default();
            for view in page.views {
                let twin = json::twin(&view).map_err(|error| HubError::Internal(error.to_string()))?;
                keys.remove(&view.device.key);
                twins.insert(view.device.key, twin);
            }
            if page.next.is_empty() {
                break;
            }
        }
        Ok(twins)
    }
}

fn sender(message: &Message) -> Option<DeviceKey> {
    message.sender().map(|(device, module)| DeviceKey { device, module })
}

/// The page without the batches before `from`, which would otherwise be decoded.
fn rest_of(page: &Page, from: Offset) -> Page {
    let start = page.batches.partition_point(|batch| batch.base_offset <= from).saturating_sub(1);
    Page { first: page.first.max(from), batches: page.batches[start..].to_vec(), ..*page }
}

fn messages_of<'a>(page: &'a Page, origin: &'a Origin) -> Box<dyn Iterator<Item = Message> + Send + 'a> {
    Box::new(page.records().map(move |record| Message {
        origin: origin.clone(),
        partition: page.partition,
        offset: record.offset,
        enqueued: record.enqueued,
        record: record.view,
    }))
}

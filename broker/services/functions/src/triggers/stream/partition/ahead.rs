//! The results of records that ran ahead of the checkpoint. Their outputs are delivered when it is their turn.
//!
//! A run that has to stop leaves these results in a document for the partition's next run, so only a crash repeats their invocations.
//!
//! ```text
//! document   fn/s/<app>/<function>/<partition>.ahead[@<incarnation>]
//! ```
//!
//! A result is discarded, and its record runs again, in two cases. An earlier record of its sender has succeeded after it, so the
//! sender's last value would be outdated. Or the function's keyed state has changed since the invocation.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use fleetline_bindings::placement::Outside;
use fleetline_devices::{BulkItem, Condition, Op, level_limits};
use fleetline_hub::stream::HubError;
use fleetline_runtime::documents::hub_error;
use fleetline_types::{Feature, PartitionId};
use prost::Message;

use super::{Checked, Ended, Run};
use crate::bindings::keyed_state::{KeyedState, STATE};
use crate::bindings::records::StreamRecord;

/// See the module's header.
#[derive(Default)]
pub(super) struct Ahead(BTreeMap<u64, Held>);

struct Held {
    /// Identifies the record, because a restore can give its offset to another record.
    enqueued_ms: u64,
    sender: Bytes,
    /// The state that the invocation has seen.
    state: KeyedState,
    checked: Checked,
}

/// The document.
#[derive(Clone, PartialEq, Message)]
struct StoredResults {
    #[prost(message, repeated, tag = "1")]
    results: Vec<StoredResult>,
}

/// A result with its remaining outputs, which are all changes of partitions.
#[derive(Clone, PartialEq, Message)]
struct StoredResult {
    #[prost(uint64, tag = "1")]
    offset: u64,
    #[prost(uint64, tag = "2")]
    enqueued_ms: u64,
    #[prost(bytes = "bytes", tag = "3")]
    sender: Bytes,
    #[prost(message, repeated, tag = "4")]
    own: Vec<BulkItem>,
    #[prost(message, repeated, tag = "5")]
    outside: Vec<BulkItem>,
    /// The partition of each item of `outside`.
    #[prost(uint32, repeated, tag = "6")]
    partitions: Vec<u32>,
}

impl Ahead {
    pub(super) fn contains(&self, offset: u64) -> bool {
        self.0.contains_key(&offset)
    }

    /// The records whose results have no outputs left to deliver. The other results are lost if their records are deleted.
    pub(super) fn finished(&self) -> BTreeSet<u64> {
        let is_empty = |Checked { own, outside, writes, state, .. }: &Checked| {
            own.is_empty() && outside.is_empty() && writes.is_empty() && state.is_empty()
        };
        self.0.iter().filter(|(_, held)| is_empty(&held.checked)).map(|(offset, _)| *offset).collect()
    }

    pub(super) fn insert(
        &mut self,
        record: &StreamRecord,
        sender: &[u8],
        state: &KeyedState,
        checked: Checked,
    ) {
        let sender = Bytes::copy_from_slice(sender);
        self.0.insert(
            record.offset,
            Held { enqueued_ms: record.enqueued_ms, sender, state: state.clone(), checked },
        );
    }

    /// The result of the record whose turn it is, if that result is still valid.
    pub(super) fn take(&mut self, record: &StreamRecord, state: &KeyedState) -> Option<Checked> {
        while let Some(first) = self.0.first_entry().filter(|first| *first.key() <= record.offset) {
            let (offset, held) = first.remove_entry();
            if offset == record.offset && held.enqueued_ms == record.enqueued_ms && held.state == *state {
                return Some(held.checked);
            }
        }
        None
    }

    /// Discards the sender's later results, because its record at `offset` has just succeeded.
    pub(super) fn forget_overtaken(&mut self, sender: &[u8], offset: u64) {
        self.0.retain(|later, held| *later <= offset || held.sender != sender);
    }
}

impl Run {
    /// The key of the document. `None` if results aren't stored: those of a function with state would be outdated anyway.
    fn ahead_key(&self) -> Option<String> {
        let (app, name) = (&self.function.app, &self.function.spec.name);
        let suffix = app.incarnation.map(|number| format!("@{number}")).unwrap_or_default();
        let is_stored =
            !app.keeps_state() && Feature::FunctionResults.is_enabled_at(app.core.devices.feature_level());
        is_stored.then(|| format!("{}/{name}/{}.ahead{suffix}", app.name, self.partition.0))
    }

    /// Takes over the results that the previous run has left.
    pub(super) async fn load_ahead(&self) -> Result<Ahead, HubError> {
        let (devices, mut ahead) = (&*self.function.core.devices, Ahead::default());
        let Some(key) = self.ahead_key() else { return Ok(ahead) };
        let Some(bytes) = STATE.get(devices, self.partition, &key).await.map_err(hub_error)?.value else {
            return Ok(ahead);
        };
        self.put_ahead(&key, None).await?;
        for result in StoredResults::decode(bytes).unwrap_or_default().results {
            let StoredResult { offset, enqueued_ms, sender, own, outside, partitions } = result;
            let change =
                |(id, item): (u32, BulkItem)| Some(Outside::Change(PartitionId(id), Box::new(item.op?)));
            let checked = Checked {
                own: own.into_iter().filter_map(|item| item.op).collect(),
                outside: partitions.into_iter().zip(outside).filter_map(change).collect(),
                ..Checked::default()
            };
            ahead.0.insert(offset, Held { enqueued_ms, sender, state: KeyedState::default(), checked });
        }
        Ok(ahead)
    }

    /// Leaves the results for the next run. Outputs that can't be stored are delivered now. A result that fails in that is left out.
    pub(super) async fn store_ahead(&self, ahead: Ahead) {
        let Some(key) = self.ahead_key().filter(|_| !ahead.0.is_empty()) else { return };
        if self.check_is_owner().await.is_err() {
            return;
        }
        let (mut stored, mut bytes) = (StoredResults::default(), 0);
        for (offset, Held { enqueued_ms, sender, checked, .. }) in ahead.0 {
            let item = |op: Op| BulkItem { op: Some(op) };
            let own = checked.own.into_iter().map(item).collect();
            let mut result = StoredResult { offset, enqueued_ms, sender, own, ..StoredResult::default() };
            let mut others = Vec::new();
            for output in checked.outside {
                match output {
                    Outside::Change(partition, op) => {
                        result.partitions.push(partition.0);
                        result.outside.push(item(*op));
                    }
                    other => others.push(other),
                }
            }
            bytes += prost::encoding::message::encoded_len(1, &result);
            if bytes > level_limits::DOCUMENT_BYTES_MAX {
                break;
            }
            let delivering = async {
                Ok::<_, Ended>(
                    self.try_write(&checked.writes).await?.is_ok() && self.deliver(others).await?.is_empty(),
                )
            };
            if delivering.await == Ok(true) {
                stored.results.push(result);
            }
        }
        if let Err(error) = self.put_ahead(&key, Some(stored.encode_to_vec().into())).await {
            tracing::debug!(partition = %self.partition, %error, "the next run repeats the records that ran ahead");
        }
    }

    async fn put_ahead(&self, key: &str, value: Option<Bytes>) -> Result<(), HubError> {
        let put = Op::PutDocument(STATE.operation(key, Condition::upsert(), value.as_ref()));
        self.function.core.devices.change(self.partition, put).await.map(drop).map_err(hub_error)
    }
}

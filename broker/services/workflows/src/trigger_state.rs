//! What the partitions store about a workflow's triggers.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;

/// The state of a workflow's triggers in one partition.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Triggers {
    /// The `since_ms` of the source's start for which the checkpoint was positioned. `None` without a checkpoint.
    #[prost(uint64, optional, tag = "1")]
    pub(crate) stream_since_ms: Option<u64>,
    /// The last tick of each scheduled trigger.
    #[prost(btree_map = "string, int64", tag = "2")]
    pub(crate) ticks: BTreeMap<String, i64>,
    /// The seconds of monotonic time for which engines have led the partition. History ages by this clock.
    #[prost(uint64, tag = "3")]
    pub(crate) history_clock_s: u64,
    /// The incarnations of the workflow that may have live runs. So a deletion is noticed without reading the runs.
    #[prost(uint32, repeated, tag = "4")]
    pub(crate) incarnations: Vec<u32>,
    /// The alarms for a trigger with `collectFor`, in the partition of the workflow's name.
    #[prost(message, optional, tag = "5")]
    pub(crate) collection: Option<Collection>,
    /// When a run has failed that no successful run has followed.
    #[prost(uint64, optional, tag = "6")]
    pub(crate) failed_ms: Option<u64>,
}

/// The alarms that wait for their common run.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Collection {
    /// When the first of them arrived.
    #[prost(uint64, tag = "1")]
    pub(crate) opened_ms: u64,
    /// Their number, including those that didn't fit into the list.
    #[prost(uint64, tag = "2")]
    pub(crate) count: u64,
    /// The number of listed alarms.
    #[prost(uint64, tag = "3")]
    pub(crate) listed: u64,
    /// One line of JSON for each listed alarm, packed like a turn's events.
    #[prost(bytes = "bytes", tag = "4")]
    pub(crate) list: Bytes,
    /// The last record that each partition has handed over. It outlasts the run.
    #[prost(btree_map = "uint32, message", tag = "5")]
    pub(crate) last_records: BTreeMap<u32, RecordMark>,
}

/// Identifies a record in one pass of a workflow over a partition.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct RecordMark {
    /// When the workflow last started over in the partition.
    #[prost(uint64, tag = "1")]
    pub(crate) since_ms: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) offset: u64,
    /// A restore can give an offset to another record, which then has a later time.
    #[prost(uint64, tag = "3")]
    pub(crate) enqueued_ms: u64,
}

//! The fields that the documents about alarms and health have in common.

use std::time::Duration;

use fleetline_types::{NodeId, PartitionId, TimestampMs};
use fleetline_values::parse_time;
use serde_json::Value;

/// A field that is a time.
pub(super) fn time(json: &Value, name: &str) -> Option<TimestampMs> {
    parse_time(json[name].as_str()?).ok().map(TimestampMs)
}

/// A field that is a count, or else 0.
pub(super) fn count(json: &Value, name: &str) -> u64 {
    json[name].as_u64().unwrap_or_default()
}

/// A field that is an array of documents.
pub(super) fn list<T: From<Value>>(json: &Value, name: &str) -> Vec<T> {
    json[name].as_array().into_iter().flatten().cloned().map(T::from).collect()
}

/// A field that is an array of strings.
pub(super) fn texts<'a>(json: &'a Value, name: &str) -> Vec<&'a str> {
    json[name].as_array().into_iter().flatten().filter_map(Value::as_str).collect()
}

/// A duration for a request, rounded up.
pub(super) fn seconds(time: Duration) -> u64 {
    time.as_secs().saturating_add(u64::from(time.subsec_nanos() > 0))
}

pub(super) fn missing_partitions(json: &Value) -> Vec<PartitionId> {
    numbers(&json["missingPartitions"])
        .filter_map(|number| u32::try_from(number).ok())
        .map(PartitionId)
        .collect()
}

pub(super) fn missing_nodes(json: &Value) -> Vec<NodeId> {
    numbers(&json["missingNodes"]).map(NodeId).collect()
}

fn numbers(array: &Value) -> impl Iterator<Item = u64> {
    array.as_array().into_iter().flatten().filter_map(Value::as_u64)
}

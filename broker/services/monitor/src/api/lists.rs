//! What the lists have in common: their parameters, and merging the pages of all monitors.

use fleetline_access::policy::Policy;
use fleetline_access::{Action, Resource};
use fleetline_hub::cluster::Cluster;
use fleetline_hub::http::rest::{RestError, RestRequest};
use fleetline_types::PartitionId;
use fleetline_values::{parse_duration, parse_time};
use futures::future::join_all;

use crate::alarm::Alarm;
use crate::alarm_filter::Selection;
use crate::calls::{Reply, Request, call, partition_of};
use crate::topics;

/// A page of the largest alarms stays below the limit of a call between nodes.
const LIMIT_MAX: usize = 200;
const DEFAULT_LIMIT: usize = 100;

pub(super) struct Listing {
    pub(super) alarms: Vec<Alarm>,
    /// The matching alarms on all pages.
    pub(super) total: u64,
    /// The partitions that didn't answer.
    pub(super) missing: Vec<u32>,
}

/// The selection with the parameter `limit`, and with the devices on which the caller may perform the action.
pub(super) fn selection_for(request: &RestRequest, action: Action) -> Result<Selection, RestError> {
    let limit = request.query.number::<usize>("limit")?.unwrap_or(DEFAULT_LIMIT);
    if !(1..=LIMIT_MAX).contains(&limit) {
        return Err(RestError::invalid(format!("limit: {limit} is out of range: use 1 to {LIMIT_MAX}")));
    }
    // A caller without the action has no devices, and an empty list would select all.
    if !request.principal.may(action, Resource::AnyDevice) {
        return Err(RestError::unauthorized());
    }
    let devices = request.principal.devices(action);
    // Other nodes expect the devices as a policy.
    let policy = (!devices.is_empty()).then(|| Policy {
        rights: Vec::new(),
        primary_key: String::new(),
        secondary_key: String::new(),
        devices,
        actions: Vec::new(),
        streams: Vec::new(),
    });
    Ok(Selection { limit, policy, ..Selection::default() })
}

/// Parses a time, or a duration before `now_ms`.
pub(super) fn parse_since(text: &str, now_ms: u64) -> Result<u64, RestError> {
    let ago = |duration: std::time::Duration| {
        now_ms.saturating_sub(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
    };
    parse_time(text).or_else(|_| parse_duration(text).map(ago)).map_err(|_| {
        RestError::invalid("since: expected a time such as 2027-01-11T09:00:00Z, or a duration such as 24h")
    })
}

/// The partition of one device, or all device partitions. These also answer for the topics.
pub(super) fn partitions_of(cluster: &dyn Cluster, device: Option<&str>) -> Vec<PartitionId> {
    let devices = cluster.devices();
    match device.filter(|device| topics::topic_of(device).is_none()) {
        Some(device) => vec![partition_of(&*devices, device)],
        None => (0..devices.partitions()).map(PartitionId).collect(),
    }
}

pub(super) async fn collect(cluster: &dyn Cluster, selection: &Selection) -> Listing {
    let partitions = partitions_of(cluster, selection.device.as_deref());
    let (reply, missing) = ask_all(cluster, &partitions, &Request::List(Box::new(selection.clone()))).await;
    Listing { alarms: reply.alarms, total: reply.total, missing }
}

/// The merged replies, and the partitions that didn't answer.
pub(super) async fn ask_all(
    cluster: &dyn Cluster,
    partitions: &[PartitionId],
    request: &Request,
) -> (Reply, Vec<u32>) {
    let mut calls = Vec::new();
    for partition in partitions {
        calls.push(call(cluster, *partition, request.clone()));
    }
    let (mut merged, mut missing) = (Reply::default(), Vec::new());
    for (partition, reply) in partitions.iter().zip(join_all(calls).await) {
        match reply {
            Ok(reply) => merged.merge(reply, request),
            Err(_) => missing.push(partition.0),
        }
    }
    (merged, missing)
}

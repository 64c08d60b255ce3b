//! The status of the cluster: nodes, partitions with leader and lag, health issues and device counts.

use std::collections::BTreeMap;

use fleetline_devices::{DeviceHead, Request};
use fleetline_hub::devices::hub::answered;
use fleetline_hub::stream::{self, NodeInfo, PartitionInfo, Reply, Report};
use fleetline_types::{NodeId, PartitionId};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::concurrent::within;
use crate::console::Console;
use crate::limits::{COUNTS_TTL, COUNTS_WAIT};

/// The cached device counts of all partitions.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Counts {
    at: Instant,
    head: DeviceHead,
    /// Partitions whose leader didn't answer.
    missing: u32,
}

/// `GET status`. A value that can't be read now is null.
pub(crate) async fn get(console: &Console) -> Value {
    let metadata = console.hub.metadata();
    // The page derives rates from the partitions' ends, so it needs the time of reading them. Counts may take longer.
    let infos = async { (infos(console, metadata.partitions).await, console.devices.now_ms()) };
    let ((infos, read_at), counts, findings) = futures::join!(infos, counts(console), findings(console));
    let gap_offsets = gap_offsets(console, &infos).await;
    // The page for named streams shows their partitions.
    let listed = metadata.leaders.iter().filter(|(partition, ..)| partition.stream_number().is_none());
    let partitions = listed.map(|(partition, leader, replicas)| {
        json!({
            "partition": partition.0,
            "forTopics": partition.0 >= metadata.partitions,
            "leader": leader.map(|node| node.0),
            "replicas": numbers(replicas),
            "info": infos.get(partition).map(|info| info_json(info, gap_offsets.get(partition).copied())),
        })
    });
    json!({
        "now": console.devices.now_ms(),
        "version": env!("CARGO_PKG_VERSION"),
        "cluster": metadata.cluster,
        "host": console.devices.settings().host_name,
        "node": metadata.node.0,
        "controlLeader": metadata.control_leader.map(|node| node.0),
        "nodes": metadata.nodes.iter().map(node_json).collect::<Vec<_>>(),
        "partitions": partitions.collect::<Vec<_>>(),
        "partitionsReadAt": read_at,
        "findings": findings,
        "devices": {
            "registered": counts.head.devices,
            "connected": counts.head.connected,
            "disabled": counts.head.disabled,
            "partitionsMissing": counts.missing,
        },
        "functions": console.functions.is_some(),
        "live": console.live.as_ref().map(|live| json!({ "watchers": live.watchers() })),
    })
}

/// The health issues that this node sees (`protocol/health`), or null if it can't report them. The notices come last.
pub(crate) async fn findings(console: &Console) -> Value {
    let mut findings = report(console, Report::Findings).await;
    if let Some(findings) = findings.as_array_mut()
        && let Some(notices) = report(console, Report::Readiness).await["notices"].as_array()
    {
        findings.extend_from_slice(notices);
    }
    findings
}

async fn report(console: &Console, report: Report) -> Value {
    match console.hub.call(stream::Request::Report(report)).await {
        Ok(Reply::Report(text)) => serde_json::from_str(&text).unwrap_or_default(),
        _ => Value::Null,
    }
}

fn numbers(nodes: &[NodeId]) -> Vec<u64> {
    nodes.iter().map(|node| node.0).collect()
}

fn node_json(info: &NodeInfo) -> Value {
    json!({
        "node": info.node.0,
        "client": info.client_address,
        "peer": info.peer_address,
        "zone": info.zone,
        "draining": info.draining,
        "alive": info.alive,
    })
}

fn info_json(info: &PartitionInfo, gap_offsets: Option<u64>) -> Value {
    json!({
        "term": info.term.0,
        "voters": numbers(&info.voters),
        "learners": numbers(&info.learners),
        "start": info.start.0,
        "end": info.high_watermark.0,
        "gapOffsets": gap_offsets,
        "lastEnqueued": info.last_enqueued.0,
        "bytes": info.bytes,
        "replicationLag": info.replication_lag,
        "applyLag": info.apply_lag,
        "damaged": info.damaged,
    })
}

/// The state of each partition: from this node's replica, or else from another node.
async fn infos(console: &Console, partitions: u32) -> BTreeMap<PartitionId, PartitionInfo> {
    let local = console.hub.local_partitions().await;
    let mut infos: BTreeMap<_, _> = local.into_iter().map(|info| (info.partition, info)).collect();
    let missing: Vec<_> = (0..partitions).map(PartitionId).filter(|id| !infos.contains_key(id)).collect();
    infos.extend(
        within(
            missing,
            COUNTS_WAIT,
            |id| async move { Some((id, console.hub.partition_info(id).await.ok()?)) },
        )
        .await
        .into_iter()
        .flatten(),
    );
    infos
}

/// How many offsets between the start and the end of each partition a restore or a recovery has left unused.
async fn gap_offsets(
    console: &Console,
    infos: &BTreeMap<PartitionId, PartitionInfo>,
) -> BTreeMap<PartitionId, u64> {
    let listed = infos.values().filter(|info| info.partition.is_of_devices());
    let ranges: Vec<_> = listed.map(|info| (info.partition, info.start, info.high_watermark)).collect();
    let found = within(ranges, COUNTS_WAIT, |(id, start, end)| async move {
        let records = console.hub.count_records(id, start..end).await.ok()?;
        Some((id, end.0.saturating_sub(start.0) - records))
    });
    found.await.into_iter().flatten().collect()
}

/// The device counts of all partitions, at most [`COUNTS_TTL`] old.
async fn counts(console: &Console) -> Counts {
    let known = *console.counts.lock();
    if let Some(counts) = known.filter(|counts| counts.at.elapsed() < COUNTS_TTL) {
        return counts;
    }
    let partitions = console.devices.partitions();
    let heads = within((0..partitions).map(PartitionId).collect(), COUNTS_WAIT, |id| async move {
        answered(console.devices.ask(id, Request::Head(true)).await.ok()?).ok()?.head
    });
    let heads: Vec<DeviceHead> = heads.await.into_iter().flatten().collect();
    let sum = |of: fn(&DeviceHead) -> u64| heads.iter().map(of).sum();
    let head = DeviceHead {
        devices: sum(|head| head.devices),
        connected: sum(|head| head.connected),
        disabled: sum(|head| head.disabled),
        ..DeviceHead::default()
    };
    let missing = partitions.saturating_sub(heads.len() as u32);
    let counts = Counts { at: Instant::now(), head, missing };
    *console.counts.lock() = Some(counts);
    counts
}

//! The live feed: publishes rates, device positions and sample records to the open consoles.
//!
//! Each node runs one task ([`Feed::run`]). While a console is open, the task reads the new records of its partitions
//! ([`FeedScope`]) and publishes these messages to the SignalR hub `console`:
//!
//! ```text
//! tick       {node, at, seconds, in, bytesIn, out, bytesOut, connections, version, freeBytes, memoryBytes,
//!             partitions: [[partition, end, start, bytes, leader, term, replicationLag, applyLag], …]}
//!            in, out: records per second; bytesIn: estimated where not all were read; out, bytesOut,
//!            connections, freeBytes, memoryBytes: null if not measured
//! positions  {node, at, rows: [[device, latitude, longitude, heading, altitude, speed, at, label], …]}
//! records    {node, rows: [{device, key, partition, offset, at, bytes, text, event}, …]}, newest last;
//!            device: null when no device has sent it, whatever its key is
//! ```
//!
//! Invariants:
//! 1. Rates are computed from the partitions' end offsets, so they are right however few records are read.
//! 2. A tick reads at most about [`TICK_BYTES_MAX`], from the partitions in turn. It keeps one position per device and a
//!    small sample. A reader that lags too far skips to the end, because the page shows the present.
//! 3. Nothing is read while no console is open. The first tick then starts a little before the end.

mod follow;
mod position;

use std::collections::BTreeMap;
use std::sync::Arc;

use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::stream::{Hub, PartitionInfo};
use fleetline_types::{NodeId, PartitionId};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::{Instant, MissedTickBehavior};

use crate::limits::{
    POSITIONS_KEPT_MAX, TICK, TICK_BYTES_MAX, TICK_PARTITION_BYTES_MIN, TICK_PARTITIONS_MAX,
};
use crate::live::{Counters, FeedScope, Live, Meters};
use follow::{Follow, News};
use position::Position;

/// The feed of a node.
pub(crate) struct Feed {
    hub: Arc<dyn Hub>,
    devices: Arc<dyn DeviceHub>,
    meters: Option<Arc<dyn Meters>>,
    scope: FeedScope,
    /// The last position of each device, for pages that open later.
    last: Mutex<BTreeMap<String, Position>>,
}

/// The node's counters at the moment at which a tick has read the partitions' ends.
///
/// A rate is the difference between two samples. The time must be taken together with the ends: reading the records
/// afterwards can take seconds, and the next tick then follows at once.
#[derive(Clone, Copy)]
struct Sample {
    at: Instant,
    counters: Option<Counters>,
}

/// The state of a feed between ticks.
struct Run {
    follows: BTreeMap<PartitionId, Follow>,
    /// The sample of the previous tick.
    sample: Option<Sample>,
    /// The average size of the records that were read last.
    record_bytes: f64,
    /// The index of the partition to read first. The previous tick ran out of bytes before it.
    turn: usize,
}

impl Feed {
    pub(crate) fn new(
        hub: Arc<dyn Hub>,
        devices: Arc<dyn DeviceHub>,
        meters: Option<Arc<dyn Meters>>,
        scope: FeedScope,
    ) -> Feed {
        Feed { hub, devices, meters, scope, last: Mutex::default() }
    }

    /// The last positions that this node has published.
    pub(crate) fn positions(&self) -> Value {
        let rows: Vec<Value> = self.last.lock().iter().map(|(device, at)| at.row(device)).collect();
        json!({ "rows": rows })
    }

    /// Runs until it is dropped.
    pub(crate) async fn run(&self, live: &dyn Live) {
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut run = None;
        loop {
            ticks.tick().await;
            if live.watchers() == 0 {
                run = None;
                continue;
            }
            let run = run.get_or_insert_with(|| Run {
                follows: BTreeMap::new(),
                sample: None,
                record_bytes: 0.0,
                turn: 0,
            });
            self.tick(run, live).await;
        }
    }

    /// Reads the new records and publishes them.
    async fn tick(&self, run: &mut Run, live: &dyn Live) {
        let node = self.hub.metadata().node;
        let infos = self.followed(node).await;
        let sample =
            Sample { at: Instant::now(), counters: self.meters.as_ref().map(|meters| meters.read()) };
        run.follows.retain(|partition, _| infos.iter().any(|info| info.partition == *partition));
        let share = TICK_BYTES_MAX / (infos.len() as u64).max(1);
        let mut news = News::default();
        let first = run.turn % infos.len().max(1);
        for (at, info) in infos.iter().enumerate().cycle().skip(first).take(infos.len()) {
            let follow = run.follows.entry(info.partition).or_insert_with(|| Follow::begin(info));
            if let Ok(gaps) = self.hub.gaps(info.partition, info.high_watermark).await {
                news.records_in += follow.count(info, &gaps);
            }
            if news.bytes_read < TICK_BYTES_MAX {
                follow.read(self.hub.as_ref(), share.max(TICK_PARTITION_BYTES_MIN), &mut news).await;
                run.turn = at + 1;
            }
        }
        self.publish(run, sample, &infos, news, live);
    }

    /// The partitions that this feed follows.
    async fn followed(&self, node: NodeId) -> Vec<PartitionInfo> {
        let mut infos = self.hub.local_partitions().await;
        // Named streams often hold copies of messages, which would be counted and shown twice.
        infos.retain(|info| info.partition.stream_number().is_none());
        if self.scope == FeedScope::Led {
            infos.retain(|info| info.leader == Some(node));
        }
        infos.sort_unstable_by_key(|info| info.partition);
        infos
    }

    fn publish(&self, run: &mut Run, sample: Sample, infos: &[PartitionInfo], news: News, live: &dyn Live) {
        let node = self.hub.metadata().node;
        let previous = run.sample.replace(sample).unwrap_or(sample);
        let seconds = sample.at.duration_since(previous.at).as_secs_f64();
        let counters = sample.counters;
        let before = previous.counters;
        if news.records_read > 0 {
            run.record_bytes = news.bytes_read as f64 / news.records_read as f64;
        }
        let machine = self.meters.as_ref().map(|meters| meters.machine()).unwrap_or_default();
        let at = self.devices.now_ms();
        // The first tick has no previous sample, so it has no rates.
        if seconds > 0.0 {
            let rate = |count: u64| count as f64 / seconds;
            let out = |of: fn(&Counters) -> Option<u64>| {
                Some(rate(of(counters.as_ref()?)?.saturating_sub(of(before.as_ref()?)?)))
            };
            let partitions: Vec<Value> = infos.iter().take(TICK_PARTITIONS_MAX).map(partition_row).collect();
            let tick = json!([{
                "node": node.0, "at": at, "seconds": seconds,
                "in": rate(news.records_in),
                "bytesIn": rate(news.records_in) * run.record_bytes,
                "out": out(|counters| counters.records_out),
                "bytesOut": out(|counters| counters.bytes_out),
                "connections": counters.map(|counters| counters.connections),
                "version": env!("CARGO_PKG_VERSION"), "freeBytes": machine.free_bytes, "memoryBytes": machine.memory_bytes,
                "partitions": partitions,
            }]);
            live.publish("tick", tick);
        }
        if !news.positions.is_empty() {
            let rows: Vec<Value> = news.positions.iter().map(|(device, at)| at.row(device)).collect();
            live.publish("positions", json!([{ "node": node.0, "at": at, "rows": rows }]));
            self.remember(news.positions);
        }
        if !news.sample.is_empty() {
            let rows: Vec<Value> = news.sample.into();
            live.publish("records", json!([{ "node": node.0, "rows": rows }]));
        }
    }

    /// Stores the last positions, and drops the oldest beyond the limit.
    fn remember(&self, positions: BTreeMap<String, Position>) {
        let mut last = self.last.lock();
        last.extend(positions);
        if last.len() > POSITIONS_KEPT_MAX {
            let mut times: Vec<u64> = last.values().map(|position| position.at).collect();
            times.sort_unstable();
            let oldest_kept = times[times.len() - POSITIONS_KEPT_MAX * 9 / 10];
            last.retain(|_, position| position.at >= oldest_kept);
        }
        while last.len() > POSITIONS_KEPT_MAX {
            last.pop_last();
        }
    }
}

fn partition_row(info: &PartitionInfo) -> Value {
    json!([
        info.partition.0,
        info.high_watermark.0,
        info.start.0,
        info.bytes,
        info.leader.map(|node| node.0),
        info.term.0,
        info.replication_lag,
        info.apply_lag,
    ])
}

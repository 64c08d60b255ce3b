//! Measures the lag of stream functions, whether they run or not, for their status, metrics and scaling.
//!
//! A function's first node (see `scaler`) measures all partitions. Other nodes measure the partitions that they process. The
//! gauges count each partition on one node: the node that processes it, or else the first node.

use std::sync::Arc;

use fleetline_runtime::lag::{Lag, Reader};
use fleetline_types::PartitionId;
use futures::future::join_all;
use tokio::time::{sleep, timeout};

use super::consumer_group::MEMBER_PREFIX;
use super::{StreamFunction, rank};
use crate::context::Core;
use crate::hosting::HostedApps;
use crate::stats::Positions;

/// Runs until it is dropped.
pub(crate) async fn watch_lag(core: &Core, apps: &HostedApps) {
    let watch = &core.outages.lag;
    loop {
        sleep(core.options.scale_interval).await;
        let mut functions = Vec::new();
        for app in apps.all() {
            for spec in &app.functions {
                match StreamFunction::of(&app, spec) {
                    Some(function) => functions.push(function.moved().unwrap_or(function)),
                    // It may have had a stream trigger in an earlier version.
                    None => core.stats(&app.name, &spec.name).show_lag(Lag::default(), 0),
                }
            }
        }
        let (node, alive) = (core.cluster.node(), core.cluster.alive());
        let mut readers = Vec::new();
        for function in &functions {
            let is_first = rank(&function.origin(), node, &alive) == 0;
            let all = function.readers(&function.stats.positions());
            readers.extend(all.into_iter().filter(|reader| is_first || reader.position.is_some()));
        }
        watch.update(&*core.cluster, &readers).await;
        join_all(functions.into_iter().map(show)).await;
    }
}

/// Sets the gauges from the last measurement.
async fn show(function: Arc<StreamFunction>) {
    let StreamFunction { core, stats, .. } = &*function;
    let mut lags = core.outages.lag.lags_of(&function.origin());
    let positions = stats.positions();
    let is_foreign =
        |(partition, lag): &(PartitionId, Lag)| lag.records() > 0 && !positions.contains_key(partition);
    if lags.iter().any(is_foreign) && !function.spec.disabled {
        let elsewhere = function.processed_elsewhere().await;
        lags.retain(|(partition, _)| !elsewhere.contains(partition));
    }
    stats.show_lag(lags.into_iter().map(|(_, lag)| lag).sum(), core.now_ms());
}

impl StreamFunction {
    /// The lag in all partitions, measured now. Partitions without a position count from their checkpoints.
    pub(crate) async fn lag(&self, positions: &Positions) -> Lag {
        Reader::total_lag(&*self.core.hub, &self.readers(positions)).await
    }

    /// The records that waited in all partitions at the last measurement. Only the first node knows that.
    pub(super) fn last_backlog(&self) -> u64 {
        self.core.outages.lag.lags_of(&self.origin()).iter().map(|(_, lag)| lag.waiting).sum()
    }

    fn readers(&self, positions: &Positions) -> Vec<Reader> {
        let reader = |partition| Reader {
            name: self.origin(),
            partition,
            groups: self.groups(),
            position: positions.get(&partition).copied(),
        };
        self.partitions().into_iter().map(reader).collect()
    }

    /// The partitions that are assigned to other nodes, as far as the group's coordinator says.
    async fn processed_elsewhere(&self) -> Vec<PartitionId> {
        let (core, group) = (&self.core, self.coordinated(&self.group));
        let Ok(Ok(group)) = timeout(core.options.peer_timeout, core.hub.group_describe(&group)).await else {
            return Vec::new();
        };
        let own = format!("{MEMBER_PREFIX}{}", core.cluster.node().0);
        let others =
            group.members.into_iter().filter(|(_, name, _)| name.starts_with(MEMBER_PREFIX) && *name != own);
        others.flat_map(|(_, _, owned)| owned).collect()
    }
}

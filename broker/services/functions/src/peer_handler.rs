//! Answers the calls of other nodes about scaling, statistics and logs (`rpc`).

use std::time::Duration;

use crate::context::Core;
use crate::hosting::HostedApps;
use crate::rpc::{AppNumbers, PeerAnswer, PeerCall};

pub(crate) fn answer(core: &Core, apps: &HostedApps, call: PeerCall) -> PeerAnswer {
    match call {
        PeerCall::ScalingOrder(order) => {
            // Limit how long an order holds, whatever the caller asks for.
            let hold = Duration::from_millis(order.hold_ms).min(core.options.scale_interval * 10);
            apps.orders.take(&order.function, order.wanted, hold);
            PeerAnswer::Done
        }
        PeerCall::Numbers(app) => PeerAnswer::Numbers(numbers(apps, &app)),
        PeerCall::Logs(query) => {
            let after = query.seen.get(&core.cluster.node().0).copied().unwrap_or(0);
            let most = query.most.min(core.options.log_lines);
            let lines = core.logs(&query.app).behind(after, query.function.as_deref(), most);
            PeerAnswer::Logs(lines)
        }
    }
}

/// This node's statistics of an app.
fn numbers(apps: &HostedApps, name: &str) -> AppNumbers {
    let revision = apps.oldest_revision(name).as_deref().unwrap_or_default().to_owned();
    let Some(app) = apps.get(name) else { return AppNumbers { revision, ..AppNumbers::default() } };
    let (worker, cold_starts, running) = app.worker_state();
    let mut numbers = AppNumbers { worker, running, cold_starts, revision, ..AppNumbers::default() };
    numbers.recent_revision = app.revision.clone();
    numbers.recent =
        app.recent.iter().map(|(name, recent)| (name.clone(), recent.local.borrow().ages())).collect();
    for spec in &app.functions {
        let stats = app.core.stats(&app.name, &spec.name);
        let positions = stats.positions().into_iter().map(|(partition, offset)| (partition.0, offset.0));
        numbers.positions.insert(spec.name.clone(), positions.collect());
        numbers.functions.insert(spec.name.clone(), stats.snapshot());
    }
    numbers
}

//! Stalls of the state stores, during which apply can't write. They are independent of the other faults, so they overlap with
//! leader changes, snapshot transfers and crashes.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::target;
use crate::cluster::Cluster;

/// Stalls one store at a time, and sometimes all of them. No stall lasts beyond `end`.
pub(super) async fn run(cluster: &Cluster, end: Instant) {
    if !cluster.options.state_stalls {
        return;
    }
    let mut rng = cluster.rng(130);
    loop {
        let begin = Instant::now() + Duration::from_millis(500 + rng.below(4000));
        if begin >= end {
            return;
        }
        sleep_until(begin).await;
        let one = target(cluster, &mut rng);
        let node_indexes = if rng.below(8) == 0 { 0..cluster.count() } else { one..one + 1 };
        // Most stalls are shorter than a client's timeout.
        let longest_ms = [1000, 3000, 10_000][rng.below(3) as usize];
        let lasts = Duration::from_millis(100 + rng.below(longest_ms - 100));
        cluster.note(("stall", &node_indexes));
        let stores: Vec<_> =
            node_indexes.map(|node_index| cluster.node(node_index).state.borrow().clone()).collect();
        stores.iter().for_each(|store| store.set_stalled(true));
        sleep_until(end.min(begin + lasts)).await;
        stores.iter().for_each(|store| store.set_stalled(false));
    }
}

//! Kills one partition leader after another in a cluster on 127.0.0.1. The campaigns `fleet` and `routes` use it.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use fleetline_local_cluster::LocalCluster;
use serde_json::Value;

/// How long a killed node is away.
const DOWNTIME: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Kills the leader of `partition(kills so far)` and restarts it, until `stop` is set. Returns the number of kills.
///
/// `every` is the time from a node's return until the next kill. All nodes are back when this returns.
pub fn kill_until(
    cluster: &mut LocalCluster,
    every: Duration,
    stop: &AtomicBool,
    partition: impl Fn(u32) -> u32,
) -> io::Result<usize> {
    let mut kills = 0;
    let mut due = Instant::now() + every / 2;
    while !stop.load(Ordering::Relaxed) {
        std::thread::sleep(POLL_INTERVAL);
        if Instant::now() < due {
            continue;
        }
        let status = cluster.fleetline(&["cluster", "status", "--json"]).unwrap_or_default();
        let status: Value = serde_json::from_str(&status).unwrap_or_default();
        let leader = status["partitions"][partition(kills) as usize]["leader"].as_u64();
        let place = leader.and_then(|id| cluster.place_of(id));
        let Some(place) = place.filter(|_| !stop.load(Ordering::Relaxed)) else { continue };
        let node = cluster.node(place);
        node.kill()?;
        kills += 1;
        std::thread::sleep(DOWNTIME);
        node.start(&[])?;
        node.wait_ready()?;
        cluster.wait_replicated(cluster.len())?;
        due = Instant::now() + every;
    }
    Ok(kills as usize)
}

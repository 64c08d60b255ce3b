//! Watches the leaders of partitions, and kills one after another for the campaigns `fleet` and `routes`.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use fleetline_local_cluster::{LocalCluster, http_get};
use serde_json::Value;
use tokio::sync::watch;

use crate::timeline::Timeline;
use crate::world::World;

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

/// Watches the leaders on all nodes, including those that join later, until `true` is sent.
pub fn watch_world(world: &mut World) -> watch::Sender<bool> {
    let (over, until_over) = watch::channel(false);
    let timeline = world.timeline.clone();
    let watch_node = move |ops: std::net::SocketAddr| {
        let timeline = timeline.clone();
        let over = until_over.clone();
        drop(std::thread::spawn(move || watch_leaders(ops, &timeline, &over)));
    };
    for place in 0..world.cluster.len() {
        watch_node(world.cluster.node(place).addresses().ops);
    }
    world.on_added = Box::new(watch_node);
    over
}

/// Asks a node again and again who leads what.
pub fn watch_leaders(ops: std::net::SocketAddr, timeline: &Timeline, over: &watch::Receiver<bool>) {
    while !*over.borrow() {
        if let Ok((200, text)) = http_get(ops, "/status")
            && let Ok(status) = serde_json::from_str::<serde_json::Value>(&text)
        {
            for partition in status["partitions"].as_array().into_iter().flatten() {
                let number = |name: &str| partition[name].as_u64();
                if let (Some(of), Some(term), Some(leader)) =
                    (number("partition"), number("term"), number("leader"))
                {
                    timeline.leads(of as u32, term, leader);
                }
            }
        }
        std::thread::sleep(Duration::from_millis(200));
    }
}

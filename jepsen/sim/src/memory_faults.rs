//! Faults of nodes that run over an in-memory hub, and of their calls to partitions. The runs of `topics`, `fleet` and `routes`
//! use them.

use std::time::Duration;

use fleetline_hub::memory::{Fate, Faults, MemoryHub};
use fleetline_hub::stream::HubError;
use fleetline_types::{NodeId, PartitionId, situation};
use tokio::time::{Instant, sleep};

use crate::fault_record::Done;
use crate::options::{Fault, Options};
use crate::rng::Rng;
use crate::watch::Watch;

/// The longest downtime of a node. The long variant exceeds the time after which other nodes consider it dead.
const DOWNTIME_MS: u64 = 4000;
const LONG_DOWNTIME_MS: u64 = 25_000;
/// After this time, other nodes may consider a silent node dead, and publish its clients' wills. If the node kept
/// serving those clients, the wills would be wrong, and no node could detect that.
const NODE_DEAD_AFTER: Duration = Duration::from_secs(12);
/// The longest time without a leader.
const LEADERLESS_MS: u64 = 1500;
/// The most consecutive failing calls.
const FAILED_CALLS_MAX: u64 = 12;

/// Nodes over an in-memory hub. They are numbered from 1.
pub(crate) trait MemoryCluster {
    fn hub(&self) -> &MemoryHub;

    /// The number of nodes.
    fn nodes(&self) -> u64;

    fn begun(&self) -> Instant;

    /// The partitions whose leaders change.
    fn partitions(&self) -> Vec<PartitionId>;

    fn is_running(&self, node: u64) -> bool;

    /// Starts a node unless it is running.
    fn start_node(&self, node: u64);

    /// Ends a node's process at once.
    fn kill(&self, node: u64);

    /// Sets the delay of calls, starts all nodes, and spreads the leaders over them.
    fn boot(&self, options: &Options) {
        for faults in calls(self.hub()) {
            *faults.delay_max.lock() = Duration::from_millis(options.delay_ms);
        }
        (1..=self.nodes()).for_each(|node| self.start_node(node));
        self.partitions().into_iter().for_each(|partition| self.hand_over(partition, u64::from(partition.0)));
    }

    /// Makes a running node the partition's leader. If no node is running, the partition has no leader.
    fn hand_over(&self, partition: PartitionId, turn: u64) {
        let living: Vec<u64> = (1..=self.nodes()).filter(|node| self.is_running(*node)).collect();
        let next = living.get(turn as usize % living.len().max(1)).copied();
        self.hub().lead(partition, next);
    }

    /// Ends all faults, and delivers the calls that are still in flight.
    fn heal(&self) {
        let hub = self.hub();
        for faults in calls(hub) {
            faults.clear();
            while faults.deliver_stray(0) {}
        }
        for node in 1..=self.nodes() {
            self.start_node(node);
            hub.resume(node);
            hub.reach(node, true);
            (1..node).for_each(|other| hub.link(node, other, true));
        }
        for partition in self.partitions() {
            if hub.leader(partition).is_none() {
                self.hand_over(partition, u64::from(partition.0));
            }
        }
    }
}

fn calls(hub: &MemoryHub) -> [&Faults; 4] {
    [&hub.appends, &hub.asks, &hub.questions, &hub.reads]
}

/// Injects faults until the safety phase ends, and returns their number. Each fault has a number and its own random
/// stream.
pub(crate) async fn run(cluster: &impl MemoryCluster, options: &Options, watch: &Watch) -> u64 {
    let end = Instant::now() + Duration::from_secs(options.seconds);
    let mut done = 0;
    for number in 0.. {
        if Instant::now() >= end {
            break;
        }
        if options.fault_every_ms == 0 || options.faults.is_empty() {
            sleep(Duration::from_secs(1)).await;
            continue;
        }
        let mut rng = Rng::new(options.seed, 5 + (number << 32));
        sleep(Duration::from_millis(options.fault_every_ms / 2 + rng.below(options.fault_every_ms))).await;
        let fault = options.faults[rng.below(options.faults.len() as u64) as usize];
        if options.only.as_ref().is_some_and(|only| !only.contains(&number)) {
            continue;
        }
        let node = 1 + rng.below(cluster.nodes());
        watch.record_fault(Done { number, fault, node: NodeId(node), at: cluster.begun().elapsed() });
        inject(cluster, &mut rng, fault, node).await;
        done += 1;
    }
    done
}

async fn inject(cluster: &impl MemoryCluster, rng: &mut Rng, fault: Fault, node: u64) {
    let longest = if rng.below(6) == 0 { LONG_DOWNTIME_MS } else { DOWNTIME_MS };
    let downtime = Duration::from_millis(rng.below(longest));
    match fault {
        Fault::Kill => {
            situation("a node of an in-memory hub dies");
            cluster.kill(node);
            hand_over(cluster, rng, |leader| leader == Some(NodeId(node))).await;
            sleep(downtime).await;
            cluster.start_node(node);
            hand_over(cluster, rng, |leader| leader.is_none()).await;
        }
        Fault::HandOver => {
            situation("the partitions of an in-memory hub change leaders");
            hand_over(cluster, rng, |_| true).await;
        }
        Fault::Isolate => {
            let others = || (1..=cluster.nodes()).filter(|other| *other != node);
            others().for_each(|other| cluster.hub().link(node, other, false));
            // Messages that it has accepted from clients reach partitions late, after the clients have moved elsewhere.
            cluster.hub().reach(node, rng.below(3) == 0 && downtime < NODE_DEAD_AFTER);
            sleep(downtime).await;
            cluster.hub().reach(node, true);
            others().for_each(|other| cluster.hub().link(node, other, true));
        }
        Fault::Freeze => {
            cluster.hub().stall(node);
            sleep(downtime.min(NODE_DEAD_AFTER)).await;
            cluster.hub().resume(node);
        }
        // Calls to partitions fail.
        _ => {
            let hub = cluster.hub();
            for _ in 0..=rng.below(FAILED_CALLS_MAX) {
                let calls: &Faults = match rng.below(4) {
                    0 => &hub.appends,
                    1 | 2 => &hub.asks,
                    _ => &hub.questions,
                };
                calls.next(fate(rng));
            }
            sleep(Duration::from_millis(rng.below(2000))).await;
            for calls in [&hub.appends, &hub.asks] {
                while rng.below(3) > 0 && calls.deliver_stray(0) {
                    situation("a call arrives after its timeout");
                }
            }
        }
    }
}

/// Leaves the selected partitions without a leader for a while, and then chooses their leaders again.
async fn hand_over(cluster: &impl MemoryCluster, rng: &mut Rng, which: impl Fn(Option<NodeId>) -> bool) {
    let led: Vec<_> = cluster
        .partitions()
        .into_iter()
        .filter(|partition| which(cluster.hub().leader(*partition)))
        .collect();
    led.iter().for_each(|partition| cluster.hub().lead(*partition, None));
    sleep(Duration::from_millis(rng.below(LEADERLESS_MS))).await;
    led.iter().for_each(|partition| cluster.hand_over(*partition, rng.next()));
}

fn fate(rng: &mut Rng) -> Fate {
    match rng.below(4) {
        0 => Fate::refused(HubError::Unavailable("a partition".to_owned())),
        1 => Fate::lost(),
        2 => Fate::unheard(),
        _ => Fate::stray(),
    }
}

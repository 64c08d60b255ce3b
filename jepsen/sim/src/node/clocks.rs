//! The clocks of the machines, their faults, and the check that the hub's time follows a lasting step.
//!
//! Not here: the messages with which nodes compare their clocks. Where clocks step, each node knows all clocks.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use fleetline_env::{Clock, Monotonic};
use fleetline_partition::HubTime;
use fleetline_types::{TimestampMs, situation};
use tokio::time::{Instant, sleep};

use crate::cluster::Cluster;
use crate::node::SimNode;
use crate::options::Fault;
use crate::rng::Rng;

/// The wall-clock time at the start of a run.
pub(crate) const START_MS: u64 = 1_700_000_000_000;
/// The duration of a clock jump. Jumps begin at multiples of this interval.
const JUMP_SECONDS: u64 = 5;
pub(crate) const DAY_MS: i64 = 24 * 60 * 60 * 1000;
/// The interval at which nodes compare their clocks.
const COMPARE_INTERVAL: Duration = Duration::from_secs(1);
/// After this long, credentials must be validated against a clock that has stepped.
const CREDENTIALS_FOLLOW: Duration = Duration::from_secs(60);
/// After this long, the hub's time must have followed too.
const HUB_TIME_FOLLOWS: Duration = Duration::from_secs(200);
/// Times that differ by no more than this agree.
const TOLERANCE_MS: u64 = 5000;

/// A node's clocks: tokio's virtual time; the wall clock may be wrong.
#[derive(Clone, Debug)]
pub(crate) struct SimClock {
    pub(crate) begun: Instant,
    pub(crate) started: Instant,
    pub(crate) skew_ms: i64,
    /// The seed of the clock's jumps, if it jumps.
    pub(crate) jumps: Option<u64>,
    /// The lasting step of the machine's clock.
    pub(crate) step_ms: Arc<AtomicI64>,
}

impl SimClock {
    /// The current jump. Occasionally the clock is wrong by days or years for some seconds.
    fn jump_ms(&self) -> i64 {
        let part = self.started.elapsed().as_secs() / JUMP_SECONDS;
        let Some(mut rng) = self.jumps.filter(|_| part > 0).map(|seed| Rng::new(seed, part)) else {
            return 0;
        };
        match rng.below(12) {
            0 => (1 + rng.below(3650) as i64) * DAY_MS,
            1 => -(1 + rng.below(3650) as i64) * DAY_MS,
            _ => 0,
        }
    }
}

impl Clock for SimClock {
    fn monotonic(&self) -> Monotonic {
        Monotonic(self.begun.elapsed())
    }

    fn wall(&self) -> TimestampMs {
        let elapsed = self.begun.elapsed().as_millis() as u64;
        let skew_ms = self.skew_ms + self.jump_ms() + self.step_ms.load(Ordering::Relaxed);
        TimestampMs((START_MS + elapsed).saturating_add_signed(skew_ms))
    }
}

/// Whether clocks step in this run. With brief jumps as well, a majority of the clocks could be wrong.
pub(crate) fn may_step(cluster: &Cluster) -> bool {
    cluster.options.faults.contains(&Fault::ClockStep) && !cluster.options.jumps
}

/// One to twelve months, forward or backward.
fn months_ms(rng: &mut Rng) -> i64 {
    (1 + rng.below(12) as i64) * 30 * DAY_MS * if rng.below(2) == 0 { 1 } else { -1 }
}

/// The machine's clock is set wrong by months, or corrected. It stays so across restarts.
pub(crate) fn step(node: &SimNode, rng: &mut Rng) {
    let step_ms = if rng.below(4) == 0 { 0 } else { months_ms(rng) };
    node.clock_step_ms.store(step_ms, Ordering::Relaxed);
}

/// Passes the readings of all clocks to a node.
pub(crate) fn compare(cluster: &Cluster, time: &HubTime) {
    let shown: Vec<TimestampMs> =
        (0..cluster.count()).map(|node_index| cluster.clock(node_index).wall()).collect();
    time.hear(shown, cluster.nodes.len());
}

/// Lets the running nodes compare their clocks until the run ends.
pub(crate) async fn keep_comparing(cluster: Rc<Cluster>) {
    loop {
        sleep(COMPARE_INTERVAL).await;
        for running in cluster.nodes.iter().filter_map(SimNode::running) {
            compare(&cluster, &running.clock);
        }
    }
}

/// Steps all clocks to the same new time. Credentials must follow within a minute, and the hub's time within minutes.
pub(crate) async fn check_lasting_step(cluster: &Cluster) -> Result<(), String> {
    situation("all clocks step by months");
    let step_ms = cluster.node(0).clock_step_ms.load(Ordering::Relaxed) + months_ms(&mut cluster.rng(95));
    cluster.nodes.iter().for_each(|node| node.clock_step_ms.store(step_ms, Ordering::Relaxed));
    let stepped = Instant::now();
    loop {
        let mut has_followed = true;
        for (node, running) in cluster.nodes.iter().filter_map(|node| Some((node.id, node.running()?))) {
            let time = &running.clock;
            for (what, shown, limit) in [
                ("the time for credentials", time.credential_time(), CREDENTIALS_FOLLOW),
                ("the hub's time", time.wall(), HUB_TIME_FOLLOWS),
            ] {
                let apart_ms = shown.0.abs_diff(time.machine().0);
                if apart_ms > TOLERANCE_MS && stepped.elapsed() > limit {
                    return Err(format!(
                        "liveness: {limit:?} after a step of the clock, {what} on {node} is off by {apart_ms} ms"
                    ));
                }
                has_followed &= apart_ms <= TOLERANCE_MS;
            }
        }
        if has_followed {
            return Ok(());
        }
        sleep(COMPARE_INTERVAL).await;
    }
}

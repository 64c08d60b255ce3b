//! Enforces the rate limits of the setting `limits`, for each device and for the whole hub.
//!
//! There are no limits by default. A device that has used one second's allowance is delayed, not refused: its socket
//! isn't read, and its requests wait. Only HTTP returns an error, because its callers can't be kept waiting. All
//! connections of a device on this node share one [`DeviceUsage`], which outlives them until its allowance has
//! refilled.
//!
//! A node applies a changed setting as soon as it knows the change ([`Limiter::apply`]).
//!
//! Each node gets a share of the hub's limit in proportion to its recent use. [`Limiter::follow`] asks the other nodes
//! for their use every second.
//!
//! Invariants:
//! 1. Without limits, a message costs one load of a flag.
//! 2. An accepted record is never rejected later. If it exceeds the allowance, the next record waits longer.
//!
//! `fair_queue` divides a full partition among devices, with or without limits.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use fleetline_settings::definitions::limits::{LIMITS, Limits, Rates};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::fair_queue::DeviceShare;
use super::hub::{DeviceHub, GatewayCall};

/// A device can use this much time's allowance at once.
const BURST_WINDOW: Duration = Duration::from_secs(1);
/// How often this node's share is updated.
const UPDATE_INTERVAL: Duration = Duration::from_secs(1);
/// The same interval while there are no limits.
const IDLE_UPDATE_INTERVAL: Duration = Duration::from_secs(5);
/// How long another node may take to report its use.
const USAGE_QUERY_TIMEOUT: Duration = Duration::from_millis(500);
/// From this many disconnected devices on, those whose allowance has refilled are removed before the map grows.
const DISCONNECTED_MAX: usize = 1024;

/// The resource that is counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Used {
    /// Messages to the hub.
    Messages,
    /// Bytes of their bodies and properties.
    Bytes,
    /// Connects, twin operations, subscriptions and uploads.
    Operations,
}

impl Used {
    const ALL: [Used; 3] = [Used::Messages, Used::Bytes, Used::Operations];

    fn of(self, rates: &Rates) -> u64 {
        match self {
            Used::Messages => rates.messages,
            Used::Bytes => rates.bytes,
            Used::Operations => rates.operations,
        }
    }
}

/// Why a device has to wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Throttle {
    /// The length of the delay.
    pub time: Duration,
    /// The hub's limit was reached, not the device's own.
    pub is_of_hub: bool,
}

impl Throttle {
    /// Counts the delay in the metrics.
    pub(crate) fn count(self) -> Throttle {
        let limit = if self.is_of_hub { "hub" } else { "device" };
        metrics::counter!("fleetline_limited_total", "limit" => limit).increment(1);
        self
    }
}

/// For each kind of use, the time until which the allowance is spent, in nanoseconds since the limiter was created.
#[derive(Debug, Default)]
struct Buckets([AtomicU64; 3]);

impl Buckets {
    /// Spends `count` units at this rate.
    fn take(&self, used: Used, count: u64, rate: u64, now: u64) {
        let cost = u128::from(count) * 1_000_000_000 / u128::from(rate.max(1));
        let until = &self.0[used as usize];
        let from = until.load(Ordering::Relaxed).max(now);
        until.store(from.saturating_add(u64::try_from(cost).unwrap_or(u64::MAX)), Ordering::Relaxed);
    }

    /// How long until some allowance is available.
    fn pause(&self, used: Used, now: u64) -> Option<Duration> {
        let until = self.0[used as usize].load(Ordering::Relaxed);
        let excess = until.checked_sub(now.saturating_add(BURST_WINDOW.as_nanos() as u64))?;
        (excess > 0).then(|| Duration::from_nanos(excess))
    }
}

/// A node's rate limiter.
#[derive(Debug)]
pub struct Limiter {
    started: Instant,
    is_on: AtomicBool,
    /// The limits of each device, followed by those of this node. 0 means unlimited.
    device: [AtomicU64; 3],
    node: [AtomicU64; 3],
    total: Buckets,
    /// The total use on this node since it started.
    counts: [AtomicU64; 3],
    /// The recent use per second.
    lately: Mutex<[u64; 3]>,
    /// The recent use of the other nodes. Its lock also orders the calls of [`Limiter::apply`].
    others: Mutex<Vec<[u64; 3]>>,
    /// Ends the idle interval.
    turned_on: Notify,
}

impl Default for Limiter {
    fn default() -> Limiter {
        Limiter {
            started: Instant::now(),
            is_on: AtomicBool::new(false),
            device: Default::default(),
            node: Default::default(),
            total: Buckets::default(),
            counts: Default::default(),
            lately: Mutex::default(),
            others: Mutex::default(),
            turned_on: Notify::new(),
        }
    }
}

impl Limiter {
    fn now(&self) -> u64 {
        self.started.elapsed().as_nanos() as u64
    }

    /// Whether there are any limits.
    pub fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Relaxed)
    }

    /// Sets the limits. `part` computes this node's share of a hub limit.
    fn set(&self, limits: &Limits, part: impl Fn(Used, u64) -> u64) {
        for used in Used::ALL {
            self.device[used as usize].store(used.of(&limits.device), Ordering::Relaxed);
            let total = used.of(&limits.hub);
            let own = if total == 0 { 0 } else { part(used, total).max(1) };
            self.node[used as usize].store(own, Ordering::Relaxed);
        }
        self.is_on.store(*limits != Limits::default(), Ordering::Relaxed);
    }

    /// The recent messages, bytes and operations per second on this node.
    pub fn lately(&self) -> [u64; 3] {
        *self.lately.lock()
    }

    /// Applies the current setting. The node calls this whenever its settings change.
    pub fn apply(&self, hub: &dyn DeviceHub) {
        let others = self.others.lock();
        let (was_on, used) = (self.is_on(), self.lately());
        self.set(hub.settings().get(&LIMITS), |kind, total| part(total, used[kind as usize], &others, kind));
        if self.is_on() && !was_on {
            self.turned_on.notify_one();
        }
    }

    /// Updates this node's share of the hub's limits. Runs until the node stops.
    pub(crate) async fn follow(self: Arc<Self>, hub: Arc<dyn DeviceHub>) {
        let mut before = (Instant::now(), [0; 3]);
        loop {
            let limits = hub.settings().get(&LIMITS).clone();
            let counts = [0, 1, 2].map(|at: usize| self.counts[at].load(Ordering::Relaxed));
            let seconds = before.0.elapsed().as_secs_f64().max(0.001);
            let used = [0, 1, 2].map(|at: usize| ((counts[at] - before.1[at]) as f64 / seconds) as u64);
            before = (Instant::now(), counts);
            *self.lately.lock() = used;
            let others =
                if limits.hub == Rates::default() { Vec::new() } else { used_elsewhere(hub.as_ref()).await };
            *self.others.lock() = others;
            self.apply(hub.as_ref());
            tokio::select! {
                biased;
                () = self.turned_on.notified() => {}
                () = sleep(if self.is_on() { UPDATE_INTERVAL } else { IDLE_UPDATE_INTERVAL }) => {}
            }
        }
    }
}

/// The recent use of the other nodes. A node that doesn't answer in time is assumed to serve no devices.
async fn used_elsewhere(hub: &dyn DeviceHub) -> Vec<[u64; 3]> {
    let own_node = hub.place().node;
    let asked = hub.gateways().into_iter().filter(|node| node.0 != own_node).map(|node| async move {
        let question = GatewayCall { used: true, ..GatewayCall::default() };
        let answer =
            tokio::time::timeout(USAGE_QUERY_TIMEOUT, hub.call_gateway(node, question)).await.ok()?.ok()?;
        <[u64; 3]>::try_from(answer.used).ok()
    });
    futures::future::join_all(asked).await.into_iter().flatten().collect()
}

/// This node's share of a limit: proportional to its use, plus a margin that lets an idle node's use grow.
fn part(total: u64, used: u64, others: &[[u64; 3]], kind: Used) -> u64 {
    let nodes = others.len() as u64 + 1;
    let more = total / (20 * nodes) + 1;
    let weight = |used: u64| u128::from(used.min(total) + more);
    let all: u128 = others.iter().map(|other| weight(other[kind as usize])).sum::<u128>() + weight(used);
    u64::try_from(u128::from(total) * weight(used) / all).unwrap_or(total)
}

/// The usage of one device, over all its connections to this node.
#[derive(Debug)]
pub(crate) struct DeviceUsage {
    limiter: Arc<Limiter>,
    /// Its fair-queuing state in a full partition.
    pub(crate) share: DeviceShare,
    buckets: Buckets,
    /// Its stored records and bytes.
    stored: [AtomicU64; 2],
    /// The value of `stored` when the top senders were last sampled.
    sampled: [AtomicU64; 2],
}

impl DeviceUsage {
    pub(crate) fn new(limiter: Arc<Limiter>) -> DeviceUsage {
        DeviceUsage {
            limiter,
            share: DeviceShare::default(),
            buckets: Buckets::default(),
            stored: Default::default(),
            sampled: Default::default(),
        }
    }

    /// How long the device must wait before it uses any of these kinds.
    fn pause(&self, kinds: &[Used]) -> Option<Throttle> {
        if !self.limiter.is_on() {
            return None;
        }
        let now = self.limiter.now();
        let longest = |buckets: &Buckets, rates: &[AtomicU64; 3], is_of_hub| {
            let held = kinds.iter().filter(|kind| rates[**kind as usize].load(Ordering::Relaxed) > 0);
            let pauses = held.filter_map(|kind| buckets.pause(*kind, now));
            pauses.max().map(|time| Throttle { time, is_of_hub })
        };
        let own = longest(&self.buckets, &self.limiter.device, false);
        let total = longest(&self.limiter.total, &self.limiter.node, true);
        own.into_iter().chain(total).max_by_key(|pause| pause.time)
    }

    /// How long the device must wait before its next message.
    pub(crate) fn pause_of_messages(&self) -> Option<Throttle> {
        self.pause(&[Used::Messages, Used::Bytes])
    }

    /// How long the device must wait before its next operation.
    pub(crate) fn pause_of_operations(&self) -> Option<Throttle> {
        self.pause(&[Used::Operations])
    }

    fn take(&self, used: Used, count: u64) {
        let limiter = &self.limiter;
        let at = used as usize;
        let now = limiter.now();
        limiter.counts[at].fetch_add(count, Ordering::Relaxed);
        for (buckets, rates) in [(&self.buckets, &limiter.device), (&limiter.total, &limiter.node)] {
            match rates[at].load(Ordering::Relaxed) {
                0 => {}
                rate => buckets.take(used, count, rate, now),
            }
        }
    }

    /// Counts a message. Called only while there are limits.
    pub(crate) fn took_message(&self, bytes: usize) {
        self.take(Used::Messages, 1);
        self.take(Used::Bytes, bytes as u64);
    }

    /// Counts a message that is delivered without being stored.
    pub(crate) fn count_unstored(&self, bytes: usize) {
        if self.limiter.is_on() {
            self.took_message(bytes);
        }
        self.stored(1, bytes as u64);
    }

    /// Counts an operation.
    pub(crate) fn took_operation(&self) {
        if self.limiter.is_on() {
            self.take(Used::Operations, 1);
        }
    }

    /// Whether its allowance hasn't refilled yet.
    fn is_refilling(&self) -> bool {
        let now = self.limiter.now();
        self.limiter.is_on() && self.buckets.0.iter().any(|until| until.load(Ordering::Relaxed) > now)
    }

    /// Counts stored records.
    pub(crate) fn stored(&self, records: u64, bytes: u64) {
        for (sum, more) in self.stored.iter().zip([records, bytes]) {
            sum.fetch_add(more, Ordering::Relaxed);
        }
    }

    /// Records and bytes since the last call.
    pub(crate) fn stored_since_sample(&self) -> [u64; 2] {
        [0, 1].map(|at: usize| {
            let now = self.stored[at].load(Ordering::Relaxed);
            now - self.sampled[at].swap(now, Ordering::Relaxed).min(now)
        })
    }
}

/// The usage of disconnected devices whose allowance hasn't refilled yet. It keeps a device from escaping its limit by
/// reconnecting.
#[derive(Debug, Default)]
pub(crate) struct DisconnectedUsage(Mutex<HashMap<String, Arc<DeviceUsage>>>);

impl DisconnectedUsage {
    /// Keeps the usage after the device's last connection has closed.
    pub(crate) fn put(&self, device: &str, usage: &Arc<DeviceUsage>) {
        if usage.is_refilling() {
            let mut kept = self.0.lock();
            if kept.len() >= DISCONNECTED_MAX.max(kept.capacity()) {
                kept.retain(|_, usage| usage.is_refilling());
                // The spare room delays the next scan, so a mass disconnect takes linear time.
                let remaining = kept.len();
                kept.shrink_to(2 * remaining);
                kept.reserve(remaining);
            }
            kept.insert(device.to_owned(), usage.clone());
        }
    }

    /// Removes and returns the usage when the device reconnects.
    pub(crate) fn take(&self, device: &str) -> Option<Arc<DeviceUsage>> {
        let mut kept = self.0.lock();
        if kept.is_empty() { None } else { kept.remove(device) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limits(device: Rates, hub: Rates) -> Limits {
        Limits { device, hub }
    }

    /// A device can burst one second's allowance, and then gets the configured rate. No message is refused, whatever
    /// its size.
    #[tokio::test(start_paused = true)]
    async fn a_device_gets_a_burst_and_then_its_rate() {
        let limiter = Arc::new(Limiter::default());
        let usage = DeviceUsage::new(limiter.clone());
        for _ in 0..1000 {
            usage.took_message(1 << 20);
            usage.took_operation();
        }
        assert_eq!((usage.pause_of_messages(), usage.pause_of_operations()), (None, None));
        limiter.set(
            &limits(Rates { messages: 10, bytes: 1000, ..Rates::default() }, Rates::default()),
            |_, _| 0,
        );
        let started = Instant::now();
        let mut sent = 0;
        while started.elapsed() < Duration::from_secs(10) {
            match usage.pause_of_messages() {
                Some(pause) => sleep(pause.time).await,
                None => {
                    usage.took_message(1);
                    sent += 1;
                }
            }
        }
        assert!((108..=112).contains(&sent), "{sent}");
        sleep(Duration::from_secs(10)).await;
        usage.took_message(5000);
        let pause = usage.pause_of_messages().unwrap();
        assert!(!pause.is_of_hub && (3900..=4000).contains(&pause.time.as_millis()), "{pause:?}");
        assert_eq!(usage.pause_of_operations(), None);
        limiter.set(&Limits::default(), |_, _| 0);
        assert_eq!(usage.pause_of_messages(), None);
    }

    /// The hub's limit applies to all devices together, and a delay says so.
    #[tokio::test(start_paused = true)]
    async fn the_hub_limit_applies_to_all_devices_together() {
        let limiter = Arc::new(Limiter::default());
        limiter
            .set(&limits(Rates::default(), Rates { operations: 10, ..Rates::default() }), |_, total| total);
        let devices = [DeviceUsage::new(limiter.clone()), DeviceUsage::new(limiter)];
        for _ in 0..6 {
            devices.iter().for_each(DeviceUsage::took_operation);
        }
        assert!(devices.iter().all(|device| device.pause_of_operations().unwrap().is_of_hub));
    }

    /// Nodes divide a limit by their use. Together they reach at least 90 % of it, and never exceed it.
    #[test]
    fn nodes_divide_the_hub_limit_by_usage() {
        let wanted = [[900, 50, 50], [1000, 0, 0], [1000, 1000, 1000], [0, 0, 0]];
        for wanted in wanted {
            let mut used = [0; 3];
            for _ in 0..100 {
                let parts = [0, 1, 2].map(|node: usize| {
                    let others: Vec<[u64; 3]> =
                        (0..3).filter(|other| *other != node).map(|at| [used[at]; 3]).collect();
                    part(1000, used[node], &others, Used::Messages)
                });
                assert!(parts.iter().sum::<u64>() <= 1000, "{parts:?}");
                used = [0, 1, 2].map(|node: usize| parts[node].min(wanted[node]));
            }
            let all = wanted.iter().sum::<u64>().min(1000);
            assert!(used.iter().sum::<u64>() * 10 >= all * 9, "{wanted:?}: {used:?}");
        }
    }

    /// A device that reconnects keeps its usage. A device with a full allowance isn't remembered.
    #[tokio::test(start_paused = true)]
    async fn usage_survives_a_reconnect() {
        let limiter = Arc::new(Limiter::default());
        limiter.set(&limits(Rates { messages: 1, ..Rates::default() }, Rates::default()), |_, _| 0);
        let disconnected = DisconnectedUsage::default();
        let usage = Arc::new(DeviceUsage::new(limiter.clone()));
        disconnected.put("d", &usage);
        assert!(disconnected.take("d").is_none());
        usage.took_message(1);
        usage.took_message(1);
        usage.took_message(1);
        disconnected.put("d", &usage);
        assert!(disconnected.take("e").is_none());
        assert!(disconnected.take("d").unwrap().pause_of_messages().is_some());
        assert!(disconnected.take("d").is_none());
    }
}

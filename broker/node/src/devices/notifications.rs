//! The notifications that a partition's leader sends for its devices after a commit.
//!
//! - It wakes a connection when its session has ended, its desired properties have changed, or commands are pending.
//! - It tells method jobs which devices can now be called.
//! - It moves events from the outbox into the stream.
//! - It logs and counts dead-lettered messages and dropped feedback.
//!
//! This module also triggers the periodic checks in `expiry`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fleetline_devices::{DeviceKey, Discard, Effect};
use fleetline_hub::devices::hub::{DeviceHub, GatewayCall, WakeCall};
use fleetline_hub::devices::outbox::events_batch;
use fleetline_hub::log_limit::LogLimit;
use fleetline_partition::Partition;
use fleetline_types::{NodeId, PartitionId};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::NodeDevices;

/// How often new partitions and due work are checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The maximum number of events in one batch.
const EVENTS_MAX: usize = 512;
/// The bytes of events that are read for one batch. This is more than fits into it.
const EVENTS_BYTES_MAX: usize = 2 << 20;
/// The maximum number of queued wake-ups for one disconnected node.
const DEFERRED_WAKES_MAX: usize = 4096;
/// The pause between two attempts to send queued wake-ups.
const DEFERRED_WAKES_PAUSE: Duration = Duration::from_millis(250);
/// The reason of a wake-up that makes a gateway check all its connections.
pub(super) const WAKES_DROPPED: u32 = 4;

/// Wake-ups for nodes that are disconnected or didn't answer. A separate task sends them, so that a dead node delays no
/// partition. Wake-ups beyond [`DEFERRED_WAKES_MAX`] are replaced by one [`WAKES_DROPPED`].
#[derive(Debug, Default)]
pub(super) struct DeferredWakes {
    waiting: Mutex<BTreeMap<NodeId, Vec<WakeCall>>>,
    filled: Notify,
}

impl DeferredWakes {
    fn put(&self, node: NodeId, wakes: Vec<WakeCall>) {
        let mut waiting = self.waiting.lock();
        let kept = waiting.entry(node).or_default();
        let room = DEFERRED_WAKES_MAX.saturating_sub(kept.len());
        let overflows = wakes.len() > room;
        if overflows {
            metrics::counter!("fleetline_gateway_wakes_failed_total").increment(1);
        }
        kept.extend(wakes.into_iter().take(room));
        if overflows && let Some(last) = kept.last_mut() {
            *last = wakes_dropped();
        }
        drop(waiting);
        self.filled.notify_one();
    }

    /// Makes a node check all its connections as soon as it answers.
    pub(super) fn request_recheck(&self, node: NodeId) {
        self.put(node, vec![wakes_dropped()]);
    }

    /// Waits for queued wake-ups, and takes all of them.
    async fn take(&self) -> BTreeMap<NodeId, Vec<WakeCall>> {
        loop {
            let taken = std::mem::take(&mut *self.waiting.lock());
            if !taken.is_empty() {
                return taken;
            }
            self.filled.notified().await;
        }
    }
}

fn wakes_dropped() -> WakeCall {
    WakeCall { wake: WAKES_DROPPED, ..WakeCall::default() }
}

/// Every replica empties its queue, but only the leader reports.
async fn report_discards(partition: &Partition) {
    let effects = partition.effects();
    loop {
        let discards = effects.take_discards().await;
        if !partition.group().is_leader() {
            continue;
        }
        for discard in discards {
            match discard {
                Discard::DeadLettered { key, message_id } => report_dead_letter(&key, &message_id),
                Discard::FeedbackDropped { reason, records } => {
                    report_dropped_feedback(partition.id(), reason, records);
                }
            }
        }
    }
}

fn report_dead_letter(key: &DeviceKey, message_id: &str) {
    static LOG: LogLimit = LogLimit::new();
    metrics::counter!("fleetline_commands_dead_lettered_total").increment(1);
    if let Some(suppressed) = LOG.allow(key) {
        tracing::warn!(
            device = ?key.text(),
            ?message_id,
            suppressed,
            "dropped a cloud-to-device message that the device did not complete in any of its deliveries"
        );
    }
}

fn report_dropped_feedback(partition: PartitionId, reason: &'static str, records: u64) {
    static LOG: LogLimit = LogLimit::new();
    metrics::counter!("fleetline_feedback_dropped_total", "reason" => reason).increment(records);
    if let Some(suppressed) = LOG.allow((partition.0, reason)) {
        tracing::warn!(
            partition = partition.0,
            reason,
            records,
            suppressed,
            "dropped feedback records that no service has completed"
        );
    }
}

/// The tasks of one partition.
struct Running {
    partition: Arc<Partition>,
    /// Triggers a check for due work.
    look: Arc<Notify>,
    handle: tokio::task::AbortHandle,
}

impl NodeDevices {
    /// Runs the tasks of every local partition, and triggers the periodic checks of those that this node leads. All
    /// partitions share one timer, so idle partitions cause no wake-ups.
    pub(super) async fn lead(self: Arc<Self>) {
        let mut loops = JoinSet::new();
        let mut known: BTreeMap<PartitionId, Running> = BTreeMap::new();
        let mut ticks = fleetline_hub::periodic::interval(CHECK_INTERVAL);
        loop {
            ticks.tick().await;
            while loops.try_join_next().is_some() {}
            let hosted: BTreeMap<_, _> =
                self.hosting.all().into_iter().map(|partition| (partition.id(), partition)).collect();
            known.retain(|id, running| {
                let stays = hosted.get(id).is_some_and(|found| Arc::ptr_eq(found, &running.partition));
                if !stays {
                    running.handle.abort();
                }
                stays
            });
            for (id, partition) in hosted {
                let running = known.entry(id).or_insert_with(|| {
                    let look = Arc::<Notify>::default();
                    let handle = loops.spawn(self.clone().of_partition(partition.clone(), look.clone()));
                    Running { partition, look, handle }
                });
                if running.partition.group().is_leader() {
                    running.look.notify_one();
                }
            }
        }
    }

    async fn of_partition(self: Arc<Self>, partition: Arc<Partition>, look: Arc<Notify>) {
        tokio::join!(self.wakes(&partition), self.run_expiry(&partition, &look), report_discards(&partition));
    }

    async fn wakes(&self, partition: &Arc<Partition>) {
        let effects = partition.effects();
        loop {
            let taken = effects.take().await;
            let count = taken.len();
            if partition.group().is_leader() {
                if count == effects.capacity() {
                    self.control.view().nodes.keys().for_each(|node| self.late.request_recheck(*node));
                }
                self.perform(partition, taken).await;
            } else {
                self.rechecks.follow(partition.id(), self.driver.node(), &self.connections, taken);
            }
            effects.performed(count);
        }
    }

    /// Sends one call to each gateway, and publishes events.
    async fn perform(&self, partition: &Arc<Partition>, effects: Vec<Effect>) {
        let mut by_node: BTreeMap<NodeId, Vec<WakeCall>> = BTreeMap::new();
        let mut outbox = false;
        for effect in effects {
            match effect {
                Effect::Wake { place, epoch, wake, .. } => {
                    let node = NodeId(place.node);
                    let call = WakeCall { place, epoch, wake: WakeCall::number(wake) };
                    by_node.entry(node).or_default().push(call);
                }
                Effect::Outbox => outbox = true,
                Effect::Callable(key) => self.callable.announce(partition.id(), key),
            }
        }
        let near = |node: NodeId| node == self.driver.node() || self.driver.transport().is_up(node);
        let (now, late): (Vec<_>, Vec<_>) = by_node.into_iter().partition(|(node, _)| near(*node));
        late.into_iter().for_each(|(node, wakes)| self.late.put(node, wakes));
        self.tell(now).await;
        if outbox {
            self.drain_outbox(partition).await;
        }
    }

    /// Sends the wake-ups for disconnected gateways. A dead gateway delays only this task.
    pub(super) async fn send_deferred_wakes(self: Arc<Self>) {
        loop {
            let calls = self.late.take().await;
            // Calls to a frozen node would pile up in its connection.
            let (now, later): (Vec<_>, Vec<_>) = calls.into_iter().partition(|(node, _)| self.hears(*node));
            later.into_iter().for_each(|(node, wakes)| self.defer(node, wakes));
            self.tell(now).await;
            tokio::time::sleep(DEFERRED_WAKES_PAUSE).await;
        }
    }

    /// Queues wake-ups for another attempt, unless their node has left the cluster.
    fn defer(&self, node: NodeId, wakes: Vec<WakeCall>) {
        if self.control.view().nodes.contains_key(&node) {
            self.late.put(node, wakes);
        }
    }

    async fn tell(&self, calls: impl IntoIterator<Item = (NodeId, Vec<WakeCall>)>) {
        let calls = calls.into_iter().map(|(node, wakes)| async move {
            let again = wakes.clone();
            if let Err(error) = self.call_gateway(node, GatewayCall { wakes, ..GatewayCall::default() }).await
            {
                tracing::debug!(%node, %error, "a gateway could not be notified");
                metrics::counter!("fleetline_gateway_wakes_failed_total").increment(1);
                self.defer(node, again);
            }
        });
        futures::future::join_all(calls).await;
    }

    /// Appends the pending events to the stream, in order and exactly once. It doesn't continue with later events, because
    /// a steady flow of them would hold back the wake-ups.
    pub(super) async fn drain_outbox(&self, partition: &Arc<Partition>) {
        let end = partition.device_head().outbox_next;
        loop {
            let (first, events) = match partition.devices().outbox_up_to(EVENTS_MAX, EVENTS_BYTES_MAX) {
                Ok((_, events)) if events.is_empty() => return,
                Ok(found) => found,
                Err(error) => {
                    tracing::error!(partition = %partition.id(), %error, "outbox can't be read");
                    return;
                }
            };
            let Some(batch) = events_batch(first, &events) else { return };
            let appended = partition.append(batch.clone()).await;
            if appended.as_ref().is_ok_and(|appended| !appended.duplicate) {
                self.connections.disconnects().note_batch(&batch, &events);
                super::cloud_to_device::report_outcomes(&batch, &events);
            }
            match appended {
                Ok(_) if partition.device_head().outbox_done >= end => return,
                Ok(_) => {}
                // A concurrent run was faster, or the leadership has moved. The current leader continues.
                Err(error) => {
                    tracing::debug!(partition = %partition.id(), %error, "events wait");
                    return;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use fleetline_devices::{ConnectionPlace, Wake};

    use super::*;

    fn wakes(count: usize) -> Vec<WakeCall> {
        let place = |connection| ConnectionPlace { node: 2, incarnation: 1, connection };
        (0..count).map(|at| WakeCall { place: place(at as u64), epoch: 1, wake: 1 }).collect()
    }

    /// A gateway must check all its connections if any wake-up was dropped. An idle gateway would never learn of a fence.
    #[tokio::test]
    async fn a_full_queue_requests_a_recheck() {
        for dropped in [Wake::Fenced, Wake::Commands, Wake::Desired] {
            let late = DeferredWakes::default();
            late.put(NodeId(2), wakes(DEFERRED_WAKES_MAX));
            late.put(NodeId(2), vec![WakeCall { wake: WakeCall::number(dropped), ..WakeCall::default() }; 3]);
            let taken = late.take().await.remove(&NodeId(2)).unwrap();
            assert_eq!(taken.len(), DEFERRED_WAKES_MAX);
            assert_eq!(taken.last(), Some(&wakes_dropped()));
        }
    }

    /// The wake-ups for a disconnected node are taken once and together. The oldest are kept when the queue is full.
    #[tokio::test]
    async fn deferred_wakes() {
        let late = DeferredWakes::default();
        let mut taking = std::pin::pin!(late.take());
        assert!(futures::poll!(taking.as_mut()).is_pending());
        late.put(NodeId(2), wakes(3));
        late.put(NodeId(3), wakes(1));
        late.put(NodeId(2), wakes(DEFERRED_WAKES_MAX));
        let taken: Vec<_> = taking.await.into_iter().map(|(node, wakes)| (node.0, wakes.len())).collect();
        assert_eq!(taken, [(2, DEFERRED_WAKES_MAX), (3, 1)]);
        assert!(futures::poll!(std::pin::pin!(late.take())).is_pending());
    }
}

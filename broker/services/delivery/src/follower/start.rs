//! The start of a follower: it loads its cursor, and then waits for its first output without a courier.
//!
//! Most pairs of endpoint and partition may never have an output, so this wait takes as little memory as possible.

use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::periodic;
use fleetline_hub::stream::HubError;
use fleetline_runtime::cursor::{Checkpoint, Cursor, Start};
use fleetline_types::Offset;
use tokio::time::sleep;

use super::IDLE_SAVE_INTERVAL;
use crate::active_endpoint::ActiveEndpoint;
use crate::handover::HandoverStore;
use crate::parked::takeover::take_over;
use crate::parked::{budget, has_documents, key_prefix};
use crate::partitions::group_name;
use crate::route_versions::reader::Reader;
use crate::shared_reader::{Dismissal, Member, Place, SharedReader};

/// How often a follower that waits for its start time reads the hub's clock, which can jump.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// One endpoint in one partition.
pub(super) struct Pair {
    pub(super) endpoint: Arc<ActiveEndpoint>,
    pub(super) shared: Arc<SharedReader>,
    pub(super) reader: Arc<Reader>,
}

impl Pair {
    fn group(&self) -> String {
        group_name(&self.endpoint.name, self.endpoint.generation)
    }

    pub(super) fn checkpoint(&self) -> Checkpoint {
        let history = &self.shared.history;
        Checkpoint::new(&*self.endpoint.cluster, &self.group(), history.partition, history.term)
    }

    pub(super) fn handover(&self) -> HandoverStore<'_> {
        let ActiveEndpoint { name, generation, .. } = &*self.endpoint;
        HandoverStore {
            devices: &*self.reader.devices,
            partition: self.shared.history.partition,
            endpoint: name,
            generation: *generation,
        }
    }

    /// A wait for the control group or for the start time doesn't keep other followers from their turns.
    pub(super) async fn load_cursor(&self, takes_over: bool) -> Result<Cursor<Checkpoint>, HubError> {
        let (cluster, partition) = (&*self.endpoint.cluster, self.shared.history.partition);
        let turn = self.shared.chores.acquire().await;
        let is_new = cluster.hub().checkpoint_read(partition, &self.group()).await?.next.is_none();
        drop(turn);
        // A node that was down or frozen may lack a new route, and would pass that route's messages. While the control group
        // is unavailable, deliveries continue with the known routes.
        let refreshed = cluster.latest_settings().await;
        let is_current = refreshed.is_ok() && self.endpoint.is_current();
        if is_new {
            // The checkpoint may have been deleted with a generation whose end this node hasn't learned yet.
            refreshed?;
            if !is_current {
                return Err(HubError::NotFound(format!("the consumer group {}", self.group())));
            }
        }
        let mut turn = self.shared.chores.acquire().await;
        if takes_over {
            Box::pin(self.take_over(is_current)).await?;
        }
        if is_new && !self.time_to_start().is_zero() {
            drop(turn);
            while !self.time_to_start().is_zero() {
                Box::pin(sleep(self.time_to_start().min(CLOCK_CHECK_INTERVAL))).await;
            }
            turn = self.shared.chores.acquire().await;
        }
        let cursor = Box::pin(Cursor::open(cluster, self.checkpoint(), self.endpoint.start)).await;
        drop(turn);
        cursor
    }

    /// A time in the future would resolve to the end of the log, so the endpoint would get the messages before that time.
    fn time_to_start(&self) -> Duration {
        let Start::At(start) = self.endpoint.start else { return Duration::ZERO };
        Duration::from_millis(start.0.saturating_sub(self.reader.devices.now_ms()))
    }

    /// Must come before a parked message is read or written. Without `may_confirm`, the control group isn't asked.
    pub(super) async fn take_over(&self, may_confirm: bool) -> Result<(), HubError> {
        let (endpoint, partition) = (&self.endpoint, self.shared.history.partition);
        let confirm = async {
            may_confirm && endpoint.cluster.latest_settings().await.is_ok() && endpoint.is_current()
        };
        let created_version = endpoint.created_version.unwrap_or(0);
        take_over(&*self.reader.devices, partition, &endpoint.name, created_version, confirm).await
    }

    /// Whether the partition has parked messages under the endpoint's name.
    async fn has_parked(&self) -> Result<bool, HubError> {
        let (partition, prefix) = (self.shared.history.partition, key_prefix(&self.endpoint.name));
        let _turn = self.shared.chores.acquire().await;
        Box::pin(has_documents(&*self.reader.devices, partition, &prefix, true)).await
    }

    /// Loads the cursor into `slot`, and lets the shared reader move it while there is nothing else to do. Also returns after
    /// any error. It leaves [`Pair::take_over`] to the caller, which saves two writes for each idle pair.
    /// The records before the result are in the counts of the routes.
    pub(super) async fn wait_for_work(&self, slot: &mut Option<Cursor<Checkpoint>>) -> Offset {
        let (partition, term) = (self.shared.history.partition, self.shared.history.term);
        let progress = self.endpoint.progress.add_partition(partition, term);
        let mut counted = Offset(0);
        if self.has_parked().await.unwrap_or(true) {
            return counted;
        }
        *slot = Box::pin(self.load_cursor(false)).await.ok();
        let Some(cursor) = slot.as_mut() else { return counted };
        progress.advanced(cursor.next);
        progress.report.lock().dead_letter_budget = budget(&*self.endpoint.cluster, partition);
        let turn = self.shared.chores.acquire().await;
        if !Box::pin(self.handover().load(cursor.next)).await.is_ok_and(|finished| finished.is_empty()) {
            return counted;
        }
        drop(turn);
        let mut wakeups = self.endpoint.outbox.wakeups.subscribe();
        while let Some(plan) = self.endpoint.usable_plan() {
            let place = Place { next: cursor.next, save_limit: None, counted };
            let member =
                Member::new(self.endpoint.clone(), plan, self.reader.clone(), progress.clone(), None, place);
            let membership = self.shared.join(member);
            let keep_saved = async {
                loop {
                    periodic::tick(IDLE_SAVE_INTERVAL).await;
                    let _turn = self.shared.chores.acquire().await;
                    cursor.next = membership.place().confirmed();
                    if !cursor.is_saved() && cursor.save().await.is_err() {
                        return;
                    }
                }
            };
            let has_failed = tokio::select! {
                biased;
                () = membership.dismissed() => false,
                _ = wakeups.changed() => false,
                () = keep_saved => true,
            };
            // The unconfirmed records had no outputs, so they can be evaluated again with any later plan.
            let (place, dismissal) = membership.leave();
            (cursor.next, counted) = (place.confirmed(), place.counted);
            if has_failed || !matches!(dismissal, Dismissal::Left) {
                break;
            }
        }
        counted
    }
}

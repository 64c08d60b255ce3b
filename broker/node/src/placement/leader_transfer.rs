//! Transfers the leadership of Raft groups: for leader balancing, before a replica leaves, off an impaired node, and at
//! shutdown.
//!
//! A transfer can't be cancelled. From its start until a new leader is elected, the old leader accepts no writes. If the
//! target doesn't campaign, the group stays unavailable until an election timer expires, which takes many seconds on
//! overloaded nodes. Therefore:
//!
//! 1. Balancing transfers only to a replica that has just acknowledged the leader's whole log.
//! 2. If the target doesn't take over in time, the other voters are asked.
//! 3. After a failed transfer, balancing leaves that node alone for a while, in all groups.
//! 4. Balancing skips an active group while its peers answer so slowly that a transfer would take too long.
//!    `reconcile` does the same while the disks are slow.
//!
//! A planned transfer first lets the partition's open calls finish. A transfer off a faulty node doesn't wait.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fleetline_cluster::leadership::{Conditions, Handicap};
use fleetline_hub::open_calls::OpenCalls;
use fleetline_raft_driver::Driver;
use fleetline_raft_group::{Group, GroupStatus};
use fleetline_types::NodeId;
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::Instant;

/// How long a node may take to answer a probe before it is asked to lead.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// The same for the successor of an impaired leader, which must also be found over slow links.
const VOTES_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the target of a transfer may take to acknowledge the leader's log.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a node may take to become the leader once it has been asked.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(1);
/// A takeover needs about two round trips. With the default timeouts and this slowdown, they take `TAKEOVER_TIMEOUT`.
const SLOWDOWN_MAX: u32 = 5;
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The first and the longest pause of balancing after failed transfers to a node.
const BACKOFF_MIN: Duration = Duration::from_secs(5);
const BACKOFF_MAX: Duration = Duration::from_secs(60);

/// The nodes that have recently failed to take over, each with the time of its last failure and the pause after it.
#[derive(Debug, Default)]
struct FailedTargets(BTreeMap<NodeId, (Instant, Duration)>);

impl FailedTargets {
    fn is_paused(&self, node: NodeId, now: Instant) -> bool {
        self.0.get(&node).is_some_and(|(failed_at, pause)| now < *failed_at + *pause)
    }

    fn record_failure(&mut self, node: NodeId, now: Instant) {
        // Transfers of many groups fail together, and count as one failure.
        if self.is_paused(node, now) {
            return;
        }
        self.0.retain(|_, (failed_at, pause)| now < *failed_at + *pause + BACKOFF_MAX);
        let pause = self.0.get(&node).map_or(BACKOFF_MIN, |(_, pause)| (*pause * 2).min(BACKOFF_MAX));
        self.0.insert(node, (now, pause));
    }
}

/// Transfers leadership while the node runs.
pub(super) struct LeaderTransfers {
    driver: Arc<Driver>,
    open_calls: Arc<OpenCalls>,
    failed: Mutex<FailedTargets>,
}

impl LeaderTransfers {
    pub(super) fn new(driver: Arc<Driver>, open_calls: Arc<OpenCalls>) -> LeaderTransfers {
        LeaderTransfers { driver, open_calls, failed: Mutex::default() }
    }

    /// Whether a transfer to `target` is likely to succeed now.
    pub(super) async fn is_ready(&self, group: &Group, target: NodeId) -> bool {
        // A quiescent group measures no round trips, so its slowdown may be outdated.
        let is_slow = !group.rests() && group.stretch(TAKEOVER_TIMEOUT) > TAKEOVER_TIMEOUT * SLOWDOWN_MAX;
        let is_paused = self.failed.lock().is_paused(target, Instant::now());
        !is_slow && !is_paused && has_whole_log(group, target).await
    }

    /// Whether `target` could take over from a leader that can't wait for a better moment.
    pub(super) async fn can_lead(&self, group: &Group, target: NodeId) -> bool {
        self.driver.votes(target, group.id(), VOTES_TIMEOUT).await && has_whole_log(group, target).await
    }

    /// Transfers the leadership of an impaired leader. Returns `false` if the transfer was abandoned.
    pub(super) async fn give_up(&self, group: &Group, target: NodeId, handicap: Handicap) -> bool {
        if handicap == Handicap::Maintenance {
            return self.transfer_after_calls(group, target, self.can_lead(group, target)).await;
        }
        if handicap == Handicap::SlowDisk {
            // This replica can't store a new term, so it wouldn't see the result. It stops sending heartbeats in any case, and
            // the other voters then hold an election if the target fails.
            let _is_asked = tokio::time::timeout(TAKEOVER_TIMEOUT, ask_to_lead(group, target)).await;
        } else {
            self.transfer(group, target).await;
        }
        true
    }

    /// Lets the partition's open calls finish, and then transfers the leadership. After a wait, it returns `false` instead if
    /// the target is stopping or `is_still_ready` is false. Calls resume unless the term has ended.
    pub(super) async fn transfer_after_calls(
        &self,
        group: &Group,
        target: NodeId,
        is_still_ready: impl Future<Output = bool>,
    ) -> bool {
        let term = group.leader().1;
        let gate = group.id().partition().map(|id| self.open_calls.of_leader(id, term)).unwrap_or_default();
        let pause = gate.pause();
        let mut is_ready = true;
        if gate.has_open_calls() {
            if !pause.finish_calls().await {
                tracing::info!(group = %group.id(), "some calls did not finish in time, and may be repeated");
            }
            is_ready = self.driver.probe(target, VOTES_TIMEOUT).await
                && is_still_ready.await
                && group.leader().1 == term;
        }
        if is_ready {
            self.transfer(group, target).await;
        }
        if group.leader().1 != term {
            // The tasks of the old term are cancelled a moment later, and must not start a call until then.
            gate.pause_forever();
        }
        is_ready
    }

    /// Transfers the leadership to `target`, or to another voter if `target` doesn't take it.
    async fn transfer(&self, group: &Group, target: NodeId) {
        let term = group.leader().1;
        if !ask_to_lead(group, target).await {
            return;
        }
        if group.led_after(term, TAKEOVER_TIMEOUT).await && group.leader().0 == Some(target) {
            return tracing::info!(group = %group.id(), to = %target, "leadership was transferred");
        }
        tracing::info!(group = %group.id(), to = %target, "the node did not take over the leadership in time");
        self.failed.lock().record_failure(target, Instant::now());
        // The target comes last, because it may have caught up meanwhile.
        let others = voters_by_progress(group).into_iter().filter(|node| *node != target);
        for successor in others.chain([target]) {
            let is_stalled = || group.is_leader() && group.leader().1 == term;
            if is_stalled()
                && self.driver.votes(successor, group.id(), PROBE_TIMEOUT).await
                && is_stalled()
                && ask_to_lead(group, successor).await
            {
                group.led_after(term, TAKEOVER_TIMEOUT).await;
            }
        }
    }
}

/// Waits briefly for `target` to acknowledge all entries that the leader has now.
async fn has_whole_log(group: &Group, target: NodeId) -> bool {
    let last = group.status().last;
    let has_log =
        || group.status().replicas.iter().any(|replica| replica.node == target && replica.matched >= last);
    wait_until(CATCH_UP_TIMEOUT, has_log).await
}

/// Asks another voter to take over each group that this node leads, and waits briefly for the result. For the shutdown.
pub(crate) async fn hand_over_all(driver: &Arc<Driver>, conditions: &Conditions) {
    let led: Vec<Group> = driver.groups().into_iter().filter(Group::is_leader).collect();
    let voters: BTreeSet<NodeId> = led.iter().flat_map(voters_by_progress).collect();
    // A node that is frozen or is shutting down too must not be chosen.
    let probes =
        voters.into_iter().map(|node| async move { driver.probe(node, PROBE_TIMEOUT).await.then_some(node) });
    let alive: BTreeSet<NodeId> = join_all(probes).await.into_iter().flatten().collect();
    join_all(led.iter().map(|group| hand_over(driver, group, &alive, conditions))).await;
}

async fn hand_over(driver: &Arc<Driver>, group: &Group, alive: &BTreeSet<NodeId>, conditions: &Conditions) {
    let mut successors = voters_by_progress(group);
    successors.sort_by_key(|node| !conditions.is_unimpaired(*node));
    for successor in successors {
        // A replica that has lost entries doesn't vote, and can't lead.
        if alive.contains(&successor) && driver.votes(successor, group.id(), PROBE_TIMEOUT).await {
            if ask_to_lead(group, successor).await
                && !wait_until(TAKEOVER_TIMEOUT, || !group.is_leader()).await
            {
                tracing::info!(group = %group.id(), "no node took over the leadership in time");
            }
            return;
        }
    }
}

/// The other voters of a group that this node leads. The voter with the longest log comes first.
fn voters_by_progress(group: &Group) -> Vec<NodeId> {
    let GroupStatus { mut replicas, voters, leader, .. } = group.status();
    replicas.sort_by_key(|replica| std::cmp::Reverse(replica.matched));
    let nodes = replicas.into_iter().map(|replica| replica.node);
    nodes.filter(|node| voters.contains(node) && Some(*node) != leader).collect()
}

/// Starts a transfer. Returns `false` if the group has stopped.
async fn ask_to_lead(group: &Group, successor: NodeId) -> bool {
    let asked = group.transfer_leader(successor).await;
    asked
        .inspect_err(|error| tracing::info!(group = %group.id(), %error, "leadership was not transferred"))
        .is_ok()
}

/// Returns whether `condition` became true within `limit`.
async fn wait_until(limit: Duration, condition: impl Fn() -> bool) -> bool {
    let deadline = Instant::now() + limit;
    while !condition() {
        if Instant::now() >= deadline {
            return false;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    true
}

#[cfg(test)]
mod tests {
    use fleetline_hub::open_calls::FINISH_TIMEOUT;
    use fleetline_raft_transport::memory::{MemNetwork, MemOptions};

    use super::*;
    use crate::replicas::test_kit::{PARTITION, driver_of, three_voters};

    #[tokio::test(start_paused = true)]
    async fn balancing_waits_for_a_follower_that_lacks_one_entry() {
        let network = MemNetwork::new(MemOptions::default());
        let (nodes, groups) = three_voters(&network).await;
        let transfers = LeaderTransfers::new(driver_of(&nodes[0]), Arc::default());
        groups[1].stop().await;
        nodes[0].partition(PARTITION).unwrap().follow_level(fleetline_types::FEATURE_LEVEL).await.unwrap();
        assert!(!transfers.is_ready(&groups[0], NodeId(2)).await);
        assert!(transfers.is_ready(&groups[0], NodeId(3)).await);
    }

    #[tokio::test(start_paused = true)]
    async fn balancing_waits_while_peers_answer_slowly() {
        let network = MemNetwork::new(MemOptions::default());
        let (nodes, groups) = three_voters(&network).await;
        let transfers = LeaderTransfers::new(driver_of(&nodes[0]), Arc::default());
        groups[0].heartbeat_answered(Duration::from_secs(4));
        assert!(!transfers.is_ready(&groups[0], NodeId(2)).await);
        tokio::time::sleep(Duration::from_secs(30)).await;
        assert!(transfers.is_ready(&groups[0], NodeId(2)).await);
    }

    #[tokio::test(start_paused = true)]
    async fn another_voter_takes_over_when_the_target_does_not() {
        let network = MemNetwork::new(MemOptions::default());
        let (nodes, groups) = three_voters(&network).await;
        let transfers = LeaderTransfers::new(driver_of(&nodes[0]), Arc::default());
        assert!(transfers.is_ready(&groups[0], NodeId(2)).await);
        groups[1].stop().await;
        transfers.transfer(&groups[0], NodeId(2)).await;
        assert!(groups[2].is_leader());
        assert!(transfers.failed.lock().is_paused(NodeId(2), Instant::now()));
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_planned_transfer_waits_for_open_calls() {
        for handicap in [Handicap::Maintenance, Handicap::SlowDisk, Handicap::FullDisk, Handicap::CutLink] {
            let network = MemNetwork::new(MemOptions::default());
            let (nodes, groups) = three_voters(&network).await;
            let transfers = LeaderTransfers::new(driver_of(&nodes[0]), Arc::default());
            let (term, began) = (groups[0].leader().1, Instant::now());
            let gate = transfers.open_calls.of_leader(PARTITION, term);
            let _endless = gate.try_open().unwrap();
            assert!(transfers.give_up(&groups[0], NodeId(2), handicap).await);
            assert!(groups[1].led_after(term, TAKEOVER_TIMEOUT).await);
            let is_planned = handicap == Handicap::Maintenance;
            assert_eq!(
                (began.elapsed() >= FINISH_TIMEOUT, gate.is_paused()),
                (is_planned, is_planned),
                "{handicap:?}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn calls_resume_if_the_target_begins_to_stop_during_the_wait() {
        let network = MemNetwork::new(MemOptions::default());
        let (nodes, groups) = three_voters(&network).await;
        let transfers = LeaderTransfers::new(driver_of(&nodes[0]), Arc::default());
        let gate = transfers.open_calls.of_leader(PARTITION, groups[0].leader().1);
        let call = gate.try_open().unwrap();
        let stop_target = async {
            gate.paused().await;
            driver_of(&nodes[1]).leave();
            drop(call);
        };
        let (is_done, ()) =
            tokio::join!(transfers.transfer_after_calls(&groups[0], NodeId(2), async { true }), stop_target);
        assert!(!is_done && groups[0].is_leader() && !gate.is_paused());
    }

    #[test]
    fn the_pause_doubles_while_transfers_keep_failing() {
        let mut failed = FailedTargets::default();
        let mut now = Instant::now();
        let node = NodeId(2);
        for seconds in [5, 10, 20, 40, 60, 60] {
            failed.record_failure(node, now);
            failed.record_failure(node, now + POLL_INTERVAL);
            now += Duration::from_secs(seconds);
            assert!(failed.is_paused(node, now - POLL_INTERVAL) && !failed.is_paused(node, now), "{seconds}");
        }
        now += BACKOFF_MAX;
        failed.record_failure(node, now);
        assert!(!failed.is_paused(node, now + BACKOFF_MIN) && !failed.is_paused(NodeId(3), now));
    }
}

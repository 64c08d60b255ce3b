//! Periodic work of a partition's leader: publishes pending events, expires commands, and ends the sessions of lost nodes.
//!
//! `notifications` runs one task per partition and triggers each check. An idle partition costs nothing, because rows are
//! read only if an entry was applied since the last check, or the earliest expiry has been reached.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_devices::{ConnectionPlace, DeviceCommand, DeviceKey, ExpireCommands, Op, Page, level_limits};
use fleetline_env::Clock;
use fleetline_hub::stream::HubError;
use fleetline_partition::Partition;
use fleetline_types::{LogId, NodeId, Term};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::NodeDevices;
use super::stale_sessions::Pass;
use crate::error::internal;

/// The number of command queues that one check reads in each partition.
const QUEUES_SCANNED: usize = 1000;
/// How long a node may be unreachable before the sessions of its connections are ended.
const GATEWAY_TIMEOUT: Duration = Duration::from_secs(15);

/// The longest interval between two scans for the sessions of a node that stays unreachable.
const RESCAN_INTERVAL_MAX: Duration = Duration::from_secs(600);

/// The delay before queues are checked again whose commands had already expired when the process started.
const STARTUP_GRACE_MS: u64 = 30_000;

/// The state that is kept between checks, for one term of leadership.
#[derive(Default)]
struct ExpiryState {
    term: Term,
    away: BTreeMap<NodeId, UnreachableNode>,
    expiry: Expiry,
    pass: Pass,
    /// The end of the outbox at the previous check.
    outbox_next: Option<u64>,
}

/// An unreachable node.
#[derive(Clone, Copy, Debug)]
struct UnreachableNode {
    /// When its sessions are ended.
    until: Instant,
    /// The delay until the following scan. The node may have come back and left again between two checks.
    again: Duration,
}

impl UnreachableNode {
    fn new(now: Instant) -> UnreachableNode {
        UnreachableNode { until: now + GATEWAY_TIMEOUT, again: GATEWAY_TIMEOUT }
    }

    /// A scan reads all sessions, so the interval grows.
    fn later(self, now: Instant) -> UnreachableNode {
        UnreachableNode { until: now + self.again, again: (2 * self.again).min(RESCAN_INTERVAL_MAX) }
    }
}

impl NodeDevices {
    /// Runs a check at each trigger.
    pub(super) async fn run_expiry(&self, partition: &Arc<Partition>, look: &Notify) {
        let mut looks = ExpiryState::default();
        loop {
            look.notified().await;
            let (_, term) = partition.group().leader();
            if looks.term != term {
                looks = ExpiryState { term, ..ExpiryState::default() };
            }
            self.look(partition, &mut looks).await;
        }
    }

    async fn look(&self, partition: &Arc<Partition>, looks: &mut ExpiryState) {
        let head = partition.device_head();
        // `notifications` is publishing the newer events, and a second append of them would be wasted.
        let overdue = looks.outbox_next.replace(head.outbox_next).unwrap_or(head.outbox_next);
        if head.outbox_done < overdue {
            self.drain_outbox(partition).await;
        }
        if let Err(error) = self.expire(partition, &mut looks.expiry).await {
            tracing::debug!(partition = %partition.id(), %error, "expiring commands failed and will be retried");
            looks.expiry = Expiry::default();
        }
        if let Err(error) = self.end_sessions_of_lost_nodes(partition, looks).await {
            tracing::debug!(partition = %partition.id(), %error, "ending the sessions of lost nodes failed and will be retried");
        }
        if let Err(error) = self.end_stale_sessions(partition, &mut looks.pass).await {
            tracing::debug!(partition = %partition.id(), %error, "the scan of sessions will be repeated");
        }
    }

    async fn expire(&self, partition: &Arc<Partition>, expiry: &mut Expiry) -> Result<(), HubError> {
        let now = self.clock.wall().0;
        // Read before the rows, so that entries which are applied meanwhile cause another check.
        let applied = *partition.group().applied().borrow();
        if !expiry.is_due(applied, now) {
            return Ok(());
        }
        let page = partition.devices().queues(&expiry.from, QUEUES_SCANNED).map_err(internal)?;
        let began = self.clock.doubted_start().map_or(0, |began| began.0);
        for keys in expiry.take(applied, page, now, began).chunks(level_limits::BULK_MAX) {
            let op = Op::ExpireCommands(ExpireCommands { keys: keys.to_vec() });
            partition.change_devices(DeviceCommand::new(op)).await?;
        }
        Ok(())
    }

    /// Ends the sessions of nodes that have been unreachable for too long, including removed nodes.
    async fn end_sessions_of_lost_nodes(
        &self,
        partition: &Arc<Partition>,
        looks: &mut ExpiryState,
    ) -> Result<(), HubError> {
        let this = self.driver.node();
        let members = self.control.view();
        let now = Instant::now();
        let ExpiryState { away, pass, .. } = looks;
        let strangers = std::mem::take(&mut pass.strangers);
        let nodes: BTreeSet<NodeId> = members.nodes.keys().copied().chain(strangers).collect();
        let mut lost = BTreeSet::new();
        for node in nodes.into_iter().filter(|node| *node != this) {
            if self.driver.transport().is_up(node) {
                away.remove(&node);
                continue;
            }
            if away.entry(node).or_insert_with(|| UnreachableNode::new(now)).until <= now {
                lost.insert(node);
            } else if !members.nodes.contains_key(&node) {
                pass.strangers.insert(node);
            }
        }
        if lost.is_empty() {
            return Ok(());
        }
        let mut ended = 0;
        let mut next = Some(Bytes::new());
        while let Some(from) = next {
            let nodes = lost.clone();
            let driver = self.driver.clone();
            // A node may come back during the scan, and open new sessions.
            let gone = move |place: &ConnectionPlace| {
                nodes.contains(&NodeId(place.node)) && !driver.transport().is_up(NodeId(place.node))
            };
            let (count, rest) = self.end_sessions(partition, from, true, gone).await?;
            ended += count;
            next = rest;
            if next.is_some() {
                self.logins.pause_scan().await;
            }
        }
        if ended > 0 {
            tracing::info!(partition = %partition.id(), nodes = ?lost, ended, "sessions of lost nodes ended");
        }
        away.iter_mut()
            .filter(|(node, _)| lost.contains(*node))
            .for_each(|(_, away)| *away = away.later(Instant::now()));
        Ok(())
    }
}

/// The progress of the scan for expired commands.
#[derive(Debug, Default)]
struct Expiry {
    /// The key at which the scan continues. Empty at the start.
    from: Bytes,
    /// The last applied entry when the scan started.
    began: Option<LogId>,
    /// The earliest future expiry that the scan has found.
    earliest: Option<u64>,
    /// `began` and `earliest` of the last complete scan.
    whole: Option<(Option<LogId>, Option<u64>)>,
}

impl Expiry {
    /// Whether a queue may have become due since the last complete scan.
    fn is_due(&self, applied: Option<LogId>, now_ms: u64) -> bool {
        match self.whole {
            Some((began, earliest)) if self.from.is_empty() => {
                began != applied || earliest.is_some_and(|earliest| earliest <= now_ms)
            }
            _ => true,
        }
    }

    /// Records a page of the scan, and returns the queues that are due. Commands that had already expired at `began_ms`
    /// wait, because the clock may have been wrong at the start.
    fn take(
        &mut self,
        applied: Option<LogId>,
        page: Page<(DeviceKey, u64)>,
        now_ms: u64,
        began_ms: u64,
    ) -> Vec<DeviceKey> {
        if self.from.is_empty() {
            (self.began, self.earliest) = (applied, None);
        }
        let mut due = Vec::new();
        for (key, expiry) in page.rows {
            let expiry = if expiry <= began_ms { now_ms + STARTUP_GRACE_MS } else { expiry };
            if expiry <= now_ms {
                due.push(key)
            } else {
                self.earliest = Some(self.earliest.map_or(expiry, |earliest| earliest.min(expiry)))
            }
        }
        self.from = page.next.unwrap_or_default();
        if self.from.is_empty() {
            self.whole = Some((self.began, self.earliest));
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(rows: &[(&str, u64)], next: Option<&'static [u8]>) -> Page<(DeviceKey, u64)> {
        let rows = rows.iter().map(|(device, expiry)| (DeviceKey::device(*device), *expiry)).collect();
        Page { rows, next: next.map(Bytes::from_static) }
    }

    fn names(keys: &[DeviceKey]) -> String {
        keys.iter().map(|key| key.device.as_str()).collect()
    }

    /// The scans for the sessions of an unreachable node become less frequent, but never stop.
    #[test]
    fn scans_for_a_lost_node_back_off() {
        let mut away = UnreachableNode::new(Instant::now());
        let expected = [15, 30, 60, 120, 240, 480, 600, 600];
        let waits = expected.map(|_| {
            let now = away.until;
            away = away.later(now);
            (away.until - now).as_secs()
        });
        assert_eq!(waits, expected);
    }

    /// After a complete scan, rows are read again only after a new entry or at the earliest expiry.
    #[test]
    fn a_complete_scan_sets_the_next_check() {
        let at = |index| Some(LogId::new(1, index));
        let mut expiry = Expiry::default();
        assert!(expiry.is_due(at(5), 100));
        assert_eq!(names(&expiry.take(at(5), page(&[("a", 90), ("b", 300)], Some(b"c")), 100, 0)), "a");
        assert!(expiry.is_due(at(5), 100), "the pass isn't whole");
        // An entry was applied meanwhile, and may have changed a queue on the first page.
        assert_eq!(names(&expiry.take(at(6), page(&[("c", 200), ("d", 100)], None), 100, 0)), "d");
        assert!(expiry.is_due(at(6), 100));
        assert_eq!(names(&expiry.take(at(6), page(&[("b", 300), ("c", 200)], None), 100, 0)), "");
        assert!(!expiry.is_due(at(6), 199) && expiry.is_due(at(6), 200) && expiry.is_due(at(7), 100));
        assert_eq!(names(&expiry.take(at(7), page(&[], None), 200, 0)), "");
        assert!(!expiry.is_due(at(7), u64::MAX));
        // Already expired at the start, by a clock that no peer has confirmed yet.
        assert_eq!(names(&expiry.take(at(7), page(&[("a", 90), ("b", 150)], None), 200, 100)), "b");
        assert!(!expiry.is_due(at(7), 201) && expiry.is_due(at(7), 200 + STARTUP_GRACE_MS));
    }
}

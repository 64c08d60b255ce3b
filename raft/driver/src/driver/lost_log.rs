//! Keeps a replica that has lost acknowledged entries from voting until it has recovered them.
//!
//! When a log is shorter than what it once acknowledged, its replicas must neither campaign nor vote. A vote could
//! elect a leader that lacks an entry which this disk helped to commit. The replicas still accept entries. A leader
//! that a majority confirms after the loss has every committed entry that this disk acknowledged. Once that leader's
//! last entry is applied locally, nothing is missing and the replica votes again.
//!
//! Applying any entry of the leader's own term is not enough. The leader may have been elected with this replica's
//! vote before the loss, and this replica may have acknowledged more entries of that term.
//!
//! If every majority of a group needs such a replica, the group stays without a leader. It becomes unavailable
//! (promise P18) instead of continuing with a truncated history.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use fleetline_raft_group::{Confirmed, Group};
use fleetline_types::{GroupId, LogId, NodeId, mutant, situation};

use super::Driver;

/// How long to wait for a leader's response and for its entries, before asking again.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait before a leader is asked again.
const LEADER_RETRY_DELAY: Duration = Duration::from_millis(250);

/// Keeps `group` from campaigning until it is refilled. Call right after it was started.
pub(crate) fn watch(driver: &Arc<Driver>, group: Group) {
    let known = driver.log().state(group.id());
    // The flag may have been cleared since `Group::start` has read it.
    group.may_campaign(!known.amnesia);
    if !known.amnesia {
        return;
    }
    if known.removed {
        // Usually, the node was drained and then returned to service.
        tracing::info!(group = %group.id(), "a replica that was removed earlier is rebuilt on this node")
    } else {
        tracing::error!(
            group = %group.id(),
            "this disk no longer has entries that it may have acknowledged; the replica doesn't vote until it has caught up with a leader"
        )
    }
    let driver = Arc::downgrade(driver);
    tokio::spawn(async move {
        if refill(&driver, &group).await.is_none() {
            return;
        }
        let Some(driver) = driver.upgrade() else {
            return;
        };
        if clear(&driver, group.id()).await {
            situation("a replica that had forgotten is refilled");
            tracing::info!(group = %group.id(), "replica has caught up and votes again");
            group.may_campaign(true);
        }
    });
}

/// Returns once the replica is refilled; `None` when it or the driver has ended before.
pub(crate) async fn refill(driver: &Weak<Driver>, group: &Group) -> Option<()> {
    loop {
        let confirmed = ask_leader(&driver.upgrade()?, group).await;
        if let Ok(confirmed) = confirmed {
            let mut applied = group.applied();
            let covers = |applied: &Option<LogId>| {
                let refilled = |id: LogId| id.index >= confirmed.last.index || id.term > confirmed.last.term;
                applied.is_some_and(refilled) || mutant("a replica votes again before it is refilled")
            };
            match tokio::time::timeout(CATCH_UP_TIMEOUT, applied.wait_for(covers)).await {
                Ok(refilled) => return refilled.ok().map(drop),
                Err(_) => continue,
            }
        }
        let mut applied = group.applied();
        tokio::select! {
            () = tokio::time::sleep(LEADER_RETRY_DELAY) => {}
            // Only to notice the end.
            ended = applied.wait_for(|_| false) => return ended.ok().map(drop),
        }
    }
}

async fn ask_leader(driver: &Arc<Driver>, group: &Group) -> Result<Confirmed, String> {
    let leader = group.status().leader;
    let nodes: BTreeSet<NodeId> = driver.peers_of(group.id()).into_iter().chain(leader).collect();
    driver.confirm(group.id(), &nodes, CATCH_UP_TIMEOUT).await
}

async fn clear(driver: &Driver, group: GroupId) -> bool {
    let (done, cleared) = tokio::sync::oneshot::channel();
    let done = Box::new(move |result| drop(done.send(result)));
    match driver.log().clear_amnesia(group, done) {
        Ok(()) => cleared.await.is_ok_and(|result| result.is_ok()),
        Err(_) => false,
    }
}

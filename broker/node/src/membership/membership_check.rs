//! Checks whether this node is still a member of its cluster.
//!
//! A removed node receives no more entries, so it has to ask. The control group's leader confirms its leadership and then
//! answers. Node ids are never reused, so an id that was assigned and is now unknown was removed permanently.
//!
//! A removed node may come back while groups still need its vote. It keeps running, but isn't ready, until every group
//! confirms that it is no member or a majority of the group's voters rejects it. Then it records its removal and stops.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use fleetline_env::Clock;
use fleetline_raft_driver::Driver;
use fleetline_raft_transport::Lane;
use fleetline_types::{GroupId, NodeId};
use futures::FutureExt;
use futures::future::select_ok;
use serde::de::IgnoredAny;
use tokio::sync::watch;

use crate::control_group::Control;
use crate::membership::cloned_data_dir::RejectingPeers;
use crate::peer_operation;
use crate::storage::data_dir::Identity;
use crate::storage::incarnation::{History, HistoryFiles};

/// How long a leader may take to answer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval between checks: normally, and when the node may have been removed.
const CHECK_INTERVALS: (Duration, Duration) = (Duration::from_secs(30), Duration::from_secs(1));
/// After so many checks, a rejected node that is meant to join again stops waiting for its groups. If it was removed while
/// it was down, most of the voters that it remembers may have left too. Its data is kept (`removed_node`).
const REJECTED_CHECKS_MAX: u32 = 10;

/// Finds out whether the cluster still has this node, and answers the same question for other nodes.
pub(crate) struct MembershipCheck {
    driver: Arc<Driver>,
    control: Control,
    /// Peers that refuse this node because it was removed.
    refused_by: Arc<RejectingPeers>,
    removed: AtomicBool,
}

impl MembershipCheck {
    pub(crate) fn new(
        driver: Arc<Driver>,
        control: Control,
        refused_by: Arc<RejectingPeers>,
    ) -> MembershipCheck {
        MembershipCheck { driver, control, refused_by, removed: AtomicBool::new(false) }
    }

    /// Whether the last check found that the cluster has removed this node.
    pub(crate) fn was_removed(&self) -> bool {
        self.removed.load(Ordering::Relaxed)
    }

    /// Answers a node that asks whether it is still a member.
    pub(crate) async fn on_call(&self, from: NodeId) -> Result<Bytes, String> {
        self.knows(from).await.map(answer)
    }

    /// Checks periodically, and stops the node once it has been removed.
    pub(crate) async fn watch(
        self: Arc<Self>,
        clock: Arc<dyn Clock>,
        identity: Identity,
        instance: String,
        memory: Arc<HistoryFiles>,
        failed: watch::Sender<Option<String>>,
    ) {
        let mut rejected_checks = 0;
        loop {
            let member = self.is_member().await;
            self.removed.store(member == Some(false), Ordering::Relaxed);
            let is_new_instance = !instance.is_empty() && !memory.was_member_as(&instance);
            if is_new_instance && member == Some(true) {
                note_instance(memory.clone(), instance.clone()).await;
            }
            rejected_checks += u32::from(is_new_instance && self.refused_by.any());
            if member == Some(false) && (rejected_checks > REJECTED_CHECKS_MAX || self.is_out_of_all().await)
            {
                break;
            }
            let pause = if member == Some(true) { CHECK_INTERVALS.0 } else { CHECK_INTERVALS.1 };
            // A removed node is cut off at once, and its clients must not wait for the next regular check.
            let next_check = tokio::time::Instant::now() + pause;
            loop {
                tokio::time::sleep(CHECK_INTERVALS.1).await;
                if self.seems_removed() || tokio::time::Instant::now() >= next_check {
                    break;
                }
            }
        }
        let now = clock.wall();
        let noted = tokio::task::spawn_blocking(move || memory.note_removed(now)).await;
        if let Ok(Err(error)) = noted {
            tracing::error!(%error, "the removal of this node could not be recorded");
        }
        let life = History { removed_ms: Some(now.0), ..History::default() };
        if let Err(removed) = life.check_member(&identity) {
            failed.send_replace(Some(removed.to_string()));
        }
    }

    /// Whether a peer or the local control state says that this node was removed.
    fn seems_removed(&self) -> bool {
        let state = self.control.view();
        self.refused_by.any() || (!state.nodes.is_empty() && !state.nodes.contains_key(&self.driver.node()))
    }

    /// Whether `node` is a member, answered as the control group's leader.
    ///
    /// # Errors
    /// If this node isn't the leader.
    async fn knows(&self, node: NodeId) -> Result<bool, String> {
        let group = self.driver.group(GroupId::CONTROL).ok_or("the control group is stopping")?;
        group.read_barrier().await.map_err(|error| error.to_string())?;
        let state = self.control.view();
        if node.0 < state.settings.next_node {
            Ok(state.nodes.contains_key(&node))
        } else {
            Err(format!("this cluster has never had a node {}", node.0))
        }
    }

    /// Whether this node is still a member. `None` if no leader answers.
    pub(crate) async fn is_member(&self) -> Option<bool> {
        if self.refused_by.any() {
            return Some(false);
        }
        let here = self.knows(self.driver.node()).boxed();
        let peers = self.driver.transport().peers().into_iter().map(|peer| {
            async move {
                let group = GroupId::CONTROL;
                let none = Bytes::new();
                let asked = self.driver.call(
                    peer,
                    Lane::Control,
                    group,
                    peer_operation::MEMBER,
                    none,
                    REQUEST_TIMEOUT,
                );
                let answer = asked.await.map_err(|error| error.to_string())?;
                read_answer(&answer)
            }
            .boxed()
        });
        select_ok(std::iter::once(here).chain(peers)).await.ok().map(|(known, _)| known)
    }

    /// Whether every group with a local replica confirms that this node is no longer a member.
    pub(super) async fn is_out_of_all(&self) -> bool {
        let peers: BTreeSet<NodeId> = self.driver.transport().peers().into_iter().collect();
        let asked = self.driver.groups().into_iter().map(|group| {
            let peers = &peers;
            async move {
                if self.refused_by.most(&group.status().voters) {
                    return true;
                }
                let confirmed = self.driver.confirm(group.id(), peers, REQUEST_TIMEOUT).await;
                confirmed.is_ok_and(|confirmed| !confirmed.has_member(self.driver.node()))
            }
        });
        futures::future::join_all(asked).await.into_iter().all(|out| out)
    }
}

async fn note_instance(memory: Arc<HistoryFiles>, instance: String) {
    if let Ok(Err(error)) = tokio::task::spawn_blocking(move || memory.note_member_as(instance)).await {
        tracing::warn!(%error, "the instance_id of this node could not be recorded");
    }
}

/// The reply to a membership check. Its second element is unused, but nodes of release 0.5.0 expect it.
fn answer(known: bool) -> Bytes {
    serde_json::json!([known, {}]).to_string().into()
}

fn read_answer(answer: &[u8]) -> Result<bool, String> {
    let (known, IgnoredAny) = serde_json::from_slice(answer).map_err(|error| error.to_string())?;
    Ok(known)
}

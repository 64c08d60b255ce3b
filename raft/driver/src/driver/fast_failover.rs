//! Fast failover: when a peer's process dies, the groups that it led elect a new leader immediately.
//!
//! A killed process closes its sockets, so its death is detected within milliseconds. That is far below the election
//! timeout, which must allow for a starved machine. Each other node first probes the peer, because a broken
//! connection must not depose a live leader. The group's other voters then compare their logs, and the voter with the
//! longest log campaigns:
//!
//! ```text
//!  n1 leader ✗
//!  n2 … 41      ── pre-vote ──►  n3 … 42     n2 waits: it could only take a term from n3
//!  n3 … 42      campaigns at once, and n2 grants
//! ```
//!
//! Invariants:
//! 1. A replica that has or may have lost entries (see `lost_log`, `torn_write`) never campaigns. This module must
//!    check that itself, because openraft's switch that disables elections does not apply to a leadership transfer.
//! 2. This module only makes elections faster. Safety still comes from voters checking logs and terms. If it fails,
//!    the normal election timeout follows.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use fleetline_peer::MessageKind;
use fleetline_raft_group::{Group, log_id_from_raft, log_id_to_raft, vote_from_parts};
use fleetline_raft_transport::Lane;
use fleetline_types::{GroupId, LogId, NodeId, Term, situation};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::time::{Instant, sleep, timeout_at};

use super::Driver;
use crate::messages::{self, VoteRequest};
use crate::resend;

/// How long the peer has to prove that it lives.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long the successors that are needed for a majority have to report the length of their logs.
const MAJORITY_RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The minimum extra time for the other voters to respond. A voter that does not respond is left out of the
/// comparison.
const VOTER_RESPONSE_TIMEOUT: Duration = Duration::from_millis(100);
/// How long a campaign may take on a fast network before the successors compare again: syncs of two votes. Each next
/// campaign may take twice as long.
const CAMPAIGN_TIMEOUT: Duration = Duration::from_millis(300);
/// How often the voters compare logs. All rounds together take about one election timeout.
const ROUNDS: u32 = 3;

/// Lets the groups that `dead` led elect another leader.
pub(crate) fn peer_died(driver: &Arc<Driver>, dead: NodeId) {
    let led = |group: Group| {
        let status = group.status();
        (status.leader == Some(dead)).then_some((group, status.term))
    };
    let orphaned: Vec<(Group, Term)> = driver.groups().into_iter().filter_map(led).collect();
    if orphaned.is_empty() {
        return;
    }
    let driver = driver.clone();
    tokio::spawn(async move {
        if driver.heartbeats().probe(dead, PROBE_TIMEOUT).await {
            return;
        }
        situation("the successors of a dead leader campaign");
        tracing::info!(%dead, groups = orphaned.len(), "a leader's process died; electing new leaders");
        for (group, term) in orphaned {
            tokio::spawn(succeed(driver.clone(), group, dead, term));
        }
    });
}

/// Campaigns whenever this node is the best successor, until a leader exists in a term after `term`.
async fn succeed(driver: Arc<Driver>, group: Group, dead: NodeId, term: Term) {
    for round in 0..ROUNDS {
        let first = is_first_successor(&driver, &group, dead, round).await;
        situation(if first {
            "campaigning to replace a dead leader"
        } else {
            "waiting for a better candidate to replace a dead leader"
        });
        if first && let Err(error) = group.succeed_leader_of(term).await {
            tracing::debug!(group = %group.id(), %error, "could not campaign");
            return;
        }
        if group.led_after(term, group.stretch(CAMPAIGN_TIMEOUT) * 2_u32.pow(round)).await {
            return;
        }
        situation("the successors of a dead leader try again");
    }
}

/// Whether this node has the longest log among the voters that respond. Ties are broken by an order that rotates per
/// group, so that one node does not inherit every group, and per round, so that an inactive node does not block the
/// election. A node that cannot reach a majority is never chosen, because its campaign would only raise the term.
async fn is_first_successor(driver: &Arc<Driver>, group: &Group, dead: NodeId, round: u32) -> bool {
    if !driver.voting_entry(group.id()).is_ok_and(|entry| entry.torn.is_over()) {
        return false;
    }
    let status = group.status();
    let successors: Vec<NodeId> = status.voters.iter().copied().filter(|node| *node != dead).collect();
    let Some(place) = successors.iter().position(|node| *node == driver.node()) else {
        return false;
    };
    let last = driver.log().state(group.id()).last;
    let turn = |place: usize| Reverse((place + group.id().0 as usize + round as usize) % successors.len());
    let term = status.term;
    let compare = async |(other, node): (usize, NodeId)| {
        let ask = || last_of(driver, node, group.id(), term, last);
        let (theirs, round_trip) =
            resend::until_answered(ask, || sleep(CAMPAIGN_TIMEOUT).map(|()| true)).await;
        theirs.map(|theirs| ((theirs, turn(other)) < (last, turn(place)), round_trip))
    };
    let others = successors.iter().copied().enumerate().filter(|(other, _)| *other != place);
    let mut answers: FuturesUnordered<_> = others.map(compare).collect();
    let mut votes_missing = status.voters.len() / 2;
    let mut deadline = Instant::now() + MAJORITY_RESPONSE_TIMEOUT;
    while let Ok(Some(answer)) = timeout_at(deadline, answers.next()).await {
        let Ok((is_behind, round_trip)) = answer else { continue };
        group.vote_answered(round_trip);
        if !is_behind {
            return false;
        }
        votes_missing = votes_missing.saturating_sub(1);
        if votes_missing == 0 {
            deadline = deadline.min(Instant::now() + VOTER_RESPONSE_TIMEOUT.max(round_trip));
        }
    }
    votes_missing == 0
}

/// Why a replica doesn't say how far its log goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NoAnswer {
    /// Its node wasn't reached, or the answer was lost: it says nothing about the replica.
    Unreached,
    /// It may not vote, or there is none.
    Refuses,
}

/// The last entry in the log of `peer`: part of its answer to a pre-vote, which changes nothing there.
pub(crate) async fn last_of(
    driver: &Driver,
    peer: NodeId,
    group: GroupId,
    term: Term,
    last: Option<LogId>,
) -> Result<Option<LogId>, NoAnswer> {
    let unreached = |_| NoAnswer::Unreached;
    let vote = vote_from_parts(term, driver.node(), false);
    let request = VoteRequest::new(vote, last.map(log_id_to_raft));
    let head = messages::vote_request_to_pb(&request);
    let message = messages::head_message(group, MessageKind::PreVote, &head);
    let sent =
        driver.transport().send(peer, Lane::Control, message).await.map_err(|_| NoAnswer::Unreached)?;
    let answer = messages::decode(&sent.await.map_err(|_| NoAnswer::Unreached)?).map_err(unreached)?;
    let answer =
        messages::vote_response_from_pb(answer).map_err(unreached)?.map_err(|_| NoAnswer::Refuses)?;
    Ok(answer.last_log_id.as_ref().map(log_id_from_raft))
}

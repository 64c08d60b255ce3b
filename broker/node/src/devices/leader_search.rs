//! Finds the leader of a partition by asking nodes and following their hints.
//!
//! A hint is followed immediately, even after the time limit, but each node is asked only once between two waits. So two nodes
//! that name each other as the leader don't cause a busy loop. The caller chooses the first node and sends the request.

use std::pin::{Pin, pin};
use std::time::Duration;

use fleetline_cluster::Placement;
use fleetline_hub::stream::HubError;
use fleetline_runtime::retry::Retry;
use fleetline_types::NodeId;
use tokio::time::Instant;

/// How long the search may take while the partition's timers run at full speed.
const LEADER_SEARCH_TIMEOUT: Duration = Duration::from_secs(10);
/// The same while slow peers stretch those timers. One round of an election can then take six seconds.
const SLOW_SEARCH_TIMEOUT: Duration = Duration::from_secs(25);
/// The delays between attempts.
const RETRY: Retry = Retry::backoff(Duration::from_millis(10), DELAY_MAX);
const DELAY_MAX: Duration = Duration::from_millis(250);
/// How often a waiting search looks at the clock. A gap of more than twice this time is a pause of this process.
const CLOCK_INTERVAL: Duration = Duration::from_secs(1);

/// The node with which a repeated search begins, if `this` node can't rely on its own replica. A replica that has left its
/// group, or hasn't joined it yet, hears of no new leader. So the reachable nodes of the placement take turns.
pub(super) fn other_replica(
    placement: &Placement,
    this: NodeId,
    round: usize,
    is_up: impl Fn(NodeId) -> bool,
) -> Option<NodeId> {
    if !placement.in_motion() && placement.holds(this) {
        return None;
    }
    let holders = placement.replicas.iter().chain(&placement.leaving).copied();
    let reachable: Vec<NodeId> = holders.filter(|node| is_up(*node)).collect();
    round.checked_rem(reachable.len()).map(|position| reachable[position])
}

/// Waits for `future`, and adds the time to `spent`. Time in which this process was paused doesn't count, because the search
/// made no attempts in it.
async fn timed<F: Future>(mut future: Pin<&mut F>, spent: &mut Duration) -> F::Output {
    loop {
        let begun = Instant::now();
        let result = tokio::time::timeout(CLOCK_INTERVAL, future.as_mut()).await;
        *spent += begun.elapsed().min(CLOCK_INTERVAL * 2);
        if let Ok(output) = result {
            return output;
        }
    }
}

/// Tries nodes until the leader of `what` answers. `known` gets the number of waits so far, and returns the node to ask
/// first. With `once`, a request whose outcome is unknown is not repeated. `stretch` returns the real time that a
/// timer of the partition takes now.
pub(crate) async fn find_leader<T, F>(
    what: &str,
    once: bool,
    known: impl Fn(usize) -> Option<NodeId>,
    stretch: impl Fn(Duration) -> Duration,
    mut ask: impl FnMut(NodeId) -> F,
) -> Result<T, HubError>
where
    F: Future<Output = Result<T, HubError>>,
{
    let mut spent = Duration::ZERO;
    let mut limit = LEADER_SEARCH_TIMEOUT;
    let mut round = 0;
    let mut next = known(round);
    // The nodes that were asked since the last wait. Bounded by the size of the cluster.
    let mut asked = Vec::new();
    let mut retry = if once { RETRY } else { RETRY.idempotent() };
    loop {
        let last = match next.take() {
            None => HubError::Unavailable(what.to_owned()),
            Some(node) => {
                asked.push(node);
                match timed(pin!(ask(node)), &mut spent).await {
                    Ok(answer) => return Ok(answer),
                    Err(HubError::NotLeader { leader, what }) => {
                        next = leader.filter(|leader| !asked.contains(leader));
                        HubError::NotLeader { leader, what }
                    }
                    Err(error @ (HubError::Unavailable(_) | HubError::Busy { .. })) => error,
                    Err(error @ HubError::Unknown(_)) if retry.may_repeat(&error) => error,
                    Err(error) => return Err(error),
                }
            }
        };
        // The limit never shrinks, because a replica's timers return to full speed before its new leader serves.
        limit = stretch(LEADER_SEARCH_TIMEOUT).clamp(limit, SLOW_SEARCH_TIMEOUT);
        if next.is_none() {
            let wait = retry.next_delay();
            if spent + wait >= limit {
                return Err(last);
            }
            timed(pin!(tokio::time::sleep(wait)), &mut spent).await;
            asked.clear();
            round += 1;
            next = known(round);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};
    use std::convert::identity;

    use super::*;

    fn hint(leader: u64) -> HubError {
        HubError::NotLeader { what: "it".to_owned(), leader: Some(NodeId(leader)) }
    }

    /// A hint to a node that hasn't been asked yet is followed without a delay.
    #[tokio::test(start_paused = true)]
    async fn hints_are_followed_at_once() {
        let started = Instant::now();
        let found = find_leader(
            "it",
            true,
            |_| Some(NodeId(1)),
            identity,
            async |node: NodeId| match node.0 {
                3 => Ok(node),
                other => Err(hint(other + 1)),
            },
        );
        assert_eq!((found.await, started.elapsed()), (Ok(NodeId(3)), Duration::ZERO));
    }

    /// Two nodes name each other as the leader. Each is asked once per wait.
    #[tokio::test(start_paused = true)]
    async fn a_circle_of_hints_is_not_a_busy_loop() {
        let asked = RefCell::new(Vec::new());
        let started = Instant::now();
        let found: Result<(), _> = find_leader(
            "it",
            true,
            |_| Some(NodeId(1)),
            identity,
            async |node: NodeId| {
                asked.borrow_mut().push((started.elapsed(), node.0));
                assert!(asked.borrow().len() < 1000, "asks without a pause");
                Err(hint(3 - node.0))
            },
        )
        .await;
        assert!(matches!(found, Err(HubError::NotLeader { .. })), "{found:?}");
        let asked = asked.into_inner();
        let first: Vec<_> = asked.iter().take(4).map(|(at, node)| (at.as_millis(), *node)).collect();
        assert_eq!(first, [(0, 1), (0, 2), (10, 1), (10, 2)]);
        assert!(asked.last().unwrap().0 < LEADER_SEARCH_TIMEOUT, "{asked:?}");
    }

    /// The replica of node 3 has left the group, and only the leader knows who leads. Node 5 is down.
    #[tokio::test(start_paused = true)]
    async fn a_replica_that_has_left_does_not_hide_the_leader() {
        let replicas = [4, 5, 1].map(NodeId).to_vec();
        let moved = Placement { replicas, leaving: Vec::new(), epoch: 2, reached: 2 };
        let moving = Placement { leaving: vec![NodeId(2), NodeId(3)], reached: 1, ..moved.clone() };
        for (placement, leader) in [(&moved, 4), (&moved, 1), (&moving, 1), (&moving, 2)] {
            let started = Instant::now();
            let found = find_leader(
                "it",
                true,
                |round| other_replica(placement, NodeId(3), round, |node| node.0 != 5),
                identity,
                async |node: NodeId| {
                    assert_ne!(node.0, 5);
                    let unaware = HubError::NotLeader { what: "it".to_owned(), leader: None };
                    if node.0 == leader { Ok(()) } else { Err(unaware) }
                },
            );
            assert_eq!(found.await, Ok(()));
            assert!(started.elapsed() < DELAY_MAX);
        }
        assert_eq!(other_replica(&moved, NodeId(1), 1, |_| true), None);
        assert_eq!(other_replica(&moved, NodeId(3), 1, |_| false), None);
    }

    /// The timers are slow for the first nine seconds, and the new leader serves some time after that.
    #[tokio::test(start_paused = true)]
    async fn the_search_outlasts_a_slow_election() {
        for (slowdown, serves_after, is_found) in [(1_u32, 13, false), (10, 13, true), (10, 26, false)] {
            let started = Instant::now();
            let found = find_leader(
                "it",
                true,
                |_| (started.elapsed() >= Duration::from_secs(serves_after)).then_some(NodeId(1)),
                |timer| if started.elapsed().as_secs() < 9 { timer * slowdown } else { timer },
                |_| std::future::ready(Ok(())),
            );
            assert_eq!(found.await.is_ok(), is_found, "slowdown {slowdown}, {serves_after} s");
        }
    }

    /// The process is paused during the first request, and its replica then needs a moment to learn who leads.
    #[tokio::test(start_paused = true)]
    async fn a_pause_of_this_process_does_not_end_the_search() {
        let known = |round: usize| Some(NodeId(if round < 5 { 1 } else { 2 }));
        let is_first = Cell::new(true);
        let found = find_leader("it", true, known, identity, async |node: NodeId| {
            if is_first.replace(false) {
                tokio::time::advance(LEADER_SEARCH_TIMEOUT * 3).await;
            }
            if node.0 == 2 { Ok(()) } else { Err(HubError::Unavailable("it".to_owned())) }
        });
        assert_eq!(found.await, Ok(()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_hint_is_followed() {
        let first = |_| Some(NodeId(1));
        let found = find_leader("it", true, first, identity, async |node: NodeId| {
            tokio::time::sleep(LEADER_SEARCH_TIMEOUT).await;
            if node.0 == 2 { Ok(()) } else { Err(hint(2)) }
        });
        assert_eq!(found.await, Ok(()));
    }

    /// A write with an unknown outcome is not repeated, but a read is.
    #[tokio::test(start_paused = true)]
    async fn an_unknown_outcome() {
        for (once, expected) in [(true, 1), (false, 2)] {
            let count = Cell::new(0);
            let found = find_leader(
                "it",
                once,
                |_| Some(NodeId(1)),
                identity,
                async |_| {
                    count.set(count.get() + 1);
                    if count.get() == 1 { Err(HubError::Unknown("cut".to_owned())) } else { Ok(()) }
                },
            );
            assert_eq!((found.await.is_err(), count.get()), (once, expected));
        }
    }
}

//! Compares the replicas of each partition once a day. Equal logs must produce equal rows.
//!
//! A diverged replica would only be noticed when it leads, for example as devices that disappear or reappear. Checksums find
//! disk damage. This comparison finds other causes, such as two releases that apply an entry differently.
//!
//! The leader appends a mark to the log, and asks each voter for a digest of its rows at that entry. If a majority agrees,
//! the other replicas are rebuilt like damaged ones. Without a majority nothing is changed, and the health issue
//! `replicas-differ` is reported.
//!
//! Invariant: a replica discards its rows only if a majority of the voters agrees on different rows.
//!
//! `fleetline cluster compare` starts a comparison immediately. `broker/state/partition` computes the digest.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use fleetline_partition::{Partition, RowsDigest};
use fleetline_raft_driver::Driver;
use fleetline_raft_transport::Lane;
use fleetline_types::{GroupId, LogId, NodeId, PartitionId};
use futures::future::join_all;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::peer_operation;
use crate::replicas::LocalReplicas;

/// How often each partition is compared.
const COMPARE_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);
/// How often to check which partition is due.
const POLL_INTERVAL: Duration = Duration::from_secs(60);
/// How long a replica may take to reach the mark, and to compute its digest.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);
const DIGEST_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// How long a replica keeps a view of its rows that is never requested.
const VIEW_LIFETIME: Duration = Duration::from_secs(600);

/// The result of comparing the voters' digests.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Verdict {
    /// All replicas that answered agree.
    Equal,
    /// A majority of the voters agrees, and these nodes differ.
    Differ(Vec<NodeId>),
    /// The replicas differ, and no majority agrees.
    Unclear,
    /// The replicas weren't compared, for this reason.
    Not(String),
}

/// The result of a partition's last comparison.
struct Outcome {
    /// The round in which an operator requested it, or 0.
    round: u64,
    voters: usize,
    answered: usize,
    verdict: Verdict,
}

impl Outcome {
    fn row(&self, partition: PartitionId) -> Value {
        let differ = match &self.verdict {
            Verdict::Differ(nodes) => nodes.iter().map(|node| node.0).collect(),
            _ => Vec::new(),
        };
        let why = match &self.verdict {
            Verdict::Not(why) => Some(why),
            _ => None,
        };
        json!({
            "partition": partition.0, "round": self.round, "replicas": self.voters, "compared": self.answered,
            "differ": differ, "unclear": self.verdict == Verdict::Unclear, "notCompared": why,
        })
    }
}

/// Compares replicas, and answers digest requests for the local replicas.
pub(crate) struct ReplicaComparison {
    /// Weak, because the driver owns the handler of peer calls, which owns this.
    driver: Weak<Driver>,
    hosting: Arc<LocalReplicas>,
    outcomes: Mutex<BTreeMap<PartitionId, Outcome>>,
    /// The round that an operator has requested.
    wanted: watch::Sender<u64>,
}

impl ReplicaComparison {
    pub(crate) fn new(driver: Weak<Driver>, hosting: Arc<LocalReplicas>) -> ReplicaComparison {
        ReplicaComparison { driver, hosting, outcomes: Mutex::default(), wanted: watch::Sender::new(0) }
    }

    /// The last result for each partition that this node leads. Partitions that haven't been compared in this round are
    /// compared next, one at a time.
    pub(crate) fn report(&self, round: u64) -> Value {
        if round > 0 {
            // Each poll of a round wakes the loop, because this node may have become a leader since the last poll.
            self.wanted.send_replace(round);
        }
        let led = self.hosting.all().into_iter().filter(|partition| partition.group().is_leader());
        let outcomes = self.outcomes.lock();
        led.filter_map(|partition| Some(outcomes.get(&partition.id())?.row(partition.id()))).collect()
    }

    /// Compares each partition that this node leads, until the node stops.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut due: BTreeMap<PartitionId, Instant> = BTreeMap::new();
        let mut wanted = self.wanted.subscribe();
        wanted.mark_changed();
        loop {
            drop(timeout(POLL_INTERVAL, wanted.changed()).await);
            let now = Instant::now();
            for partition in self.hosting.all() {
                partition.forget_mark(VIEW_LIFETIME);
                // The first comparison is at a random time of the day, to spread the partitions out.
                let first = || now + COMPARE_INTERVAL.mul_f64(rand::random::<f64>());
                let at = due.entry(partition.id()).or_insert_with(first);
                let round = *self.wanted.borrow();
                let is_wanted = round > 0
                    && self.outcomes.lock().get(&partition.id()).is_none_or(|last| last.round != round);
                if !partition.group().is_leader() || (*at > now && !is_wanted) {
                    continue;
                }
                *at = now + COMPARE_INTERVAL;
                let outcome = self.compare(&partition, round).await;
                self.outcomes.lock().insert(partition.id(), outcome);
            }
        }
    }

    /// Compares the replicas of a partition that this node leads.
    async fn compare(&self, partition: &Arc<Partition>, round: u64) -> Outcome {
        let id = partition.id();
        let voters = partition.group().status().voters;
        let not = |why: &str| {
            let verdict = Verdict::Not(why.to_owned());
            Outcome { round, voters: voters.len(), answered: 0, verdict }
        };
        if voters.len() < 2 {
            return not("there is only one");
        }
        let mark = match partition.mark().await {
            Ok(Some(mark)) => mark,
            Ok(None) => {
                return not("the cluster's feature level is below 2: see `fleetline cluster upgrade`");
            }
            Err(error) => {
                tracing::info!(partition = %id, %error, "replicas can't be compared now");
                return not(&error.to_string());
            }
        };
        let digests = join_all(voters.iter().map(|node| self.digest(*node, partition, mark))).await;
        let digests: BTreeMap<NodeId, RowsDigest> =
            voters.iter().copied().zip(digests).filter_map(|(node, digest)| Some((node, digest?))).collect();
        let verdict = compare_digests(&digests, voters.len());
        metrics::counter!("fleetline_replicas_compared_total").increment(digests.len() as u64);
        self.hosting.note_differing(id, verdict == Verdict::Unclear);
        match &verdict {
            Verdict::Equal | Verdict::Not(_) => {}
            Verdict::Unclear => tracing::error!(
                partition = %id, nodes = ?digests.keys().map(|node| node.0).collect::<Vec<_>>(),
                "replicas have different rows, and no majority of them agrees"
            ),
            Verdict::Differ(nodes) => {
                for node in nodes {
                    tracing::error!(partition = %id, %node, "a replica's rows differ from the majority; it will be rebuilt");
                    self.notify_diverged(*node, id).await;
                }
            }
        }
        Outcome { round, voters: voters.len(), answered: digests.len(), verdict }
    }

    async fn digest(&self, node: NodeId, partition: &Arc<Partition>, mark: LogId) -> Option<RowsDigest> {
        let driver = self.driver.upgrade()?;
        if node == driver.node() {
            return partition.digest_at(mark).await.ok().flatten();
        }
        let group = GroupId::of_partition(partition.id());
        let body = write_mark(mark);
        let answer = driver.call(node, Lane::Bulk, group, peer_operation::DIGEST, body, DIGEST_TIMEOUT).await;
        answer.ok()?[..].try_into().ok()
    }

    async fn notify_diverged(&self, node: NodeId, partition: PartitionId) {
        let Some(driver) = self.driver.upgrade() else { return };
        if node == driver.node() {
            return self.hosting.end_replica(partition, DIVERGED_REASON).await;
        }
        let group = GroupId::of_partition(partition);
        let notified = driver
            .call(node, Lane::Control, group, peer_operation::DIFFERS, Bytes::new(), CATCH_UP_TIMEOUT)
            .await;
        if let Err(error) = notified {
            tracing::warn!(%partition, %node, %error, "the diverged replica could not be notified; it is compared again tomorrow");
        }
    }

    /// Returns the digest of the local replica at the mark, or nothing if those rows are no longer available.
    pub(crate) async fn on_digest(&self, partition: PartitionId, body: Bytes) -> Result<Bytes, String> {
        let mark = read_mark(&body).ok_or("the request has no valid mark")?;
        let hosted = self.hosting.partition(partition).ok_or("it has no replica here")?;
        // Another node leads now. Its comparison replaces the result that this node had as the leader.
        self.hosting.note_differing(partition, false);
        let mut applied = hosted.group().applied();
        let reached = applied.wait_for(|applied| applied.is_some_and(|id| id.index >= mark.index));
        drop(timeout(CATCH_UP_TIMEOUT, reached).await);
        let digest = hosted.digest_at(mark).await.map_err(|error| error.to_string())?;
        Ok(digest.map_or_else(Bytes::new, |digest| Bytes::copy_from_slice(&digest)))
    }

    /// The leader reports that the local replica differs from the majority. Only the current leader is trusted.
    pub(crate) async fn on_differs(&self, from: NodeId, partition: PartitionId) -> Result<Bytes, String> {
        let hosted = self.hosting.partition(partition).ok_or("it has no replica here")?;
        if hosted.group().status().leader != Some(from) {
            return Err(format!("node {} doesn't lead it", from.0));
        }
        self.hosting.end_replica(partition, DIVERGED_REASON).await;
        Ok(Bytes::new())
    }
}

/// The reason for stopping a diverged replica.
const DIVERGED_REASON: &str = "its rows differ from those of most other replicas";

fn write_mark(mark: LogId) -> Bytes {
    [mark.term.0.to_be_bytes(), mark.index.0.to_be_bytes()].concat().into()
}

fn read_mark(body: &[u8]) -> Option<LogId> {
    let (term, index) = body.split_first_chunk::<8>()?;
    Some(LogId::new(u64::from_be_bytes(*term), u64::from_be_bytes(index.try_into().ok()?)))
}

/// Compares the digests of the voters that answered.
fn compare_digests(digests: &BTreeMap<NodeId, RowsDigest>, voters: usize) -> Verdict {
    let mut with: BTreeMap<&RowsDigest, BTreeSet<NodeId>> = BTreeMap::new();
    for (node, digest) in digests {
        with.entry(digest).or_default().insert(*node);
    }
    if with.len() <= 1 {
        return Verdict::Equal;
    }
    match with.values().find(|nodes| nodes.len() > voters / 2) {
        Some(most) => Verdict::Differ(digests.keys().copied().filter(|node| !most.contains(node)).collect()),
        None => Verdict::Unclear,
    }
}

#[cfg(test)]
mod tests {
    use fleetline_cluster::{ControlState, Placement};
    use fleetline_raft_transport::memory::{MemNetwork, MemOptions};
    use fleetline_state::{KeyKind, StateBatch};

    use super::*;
    use crate::replicas::test_kit::{driver_of, start};

    /// A replica discards its rows only against a majority of all voters, including those that didn't answer.
    #[test]
    fn only_a_majority_decides() {
        let verdict_of = |digests: &[(u64, u8)], voters| {
            compare_digests(
                &digests.iter().map(|(node, digest)| (NodeId(*node), [*digest; 32])).collect(),
                voters,
            )
        };
        assert_eq!(verdict_of(&[(1, 7), (2, 7), (3, 7)], 3), Verdict::Equal);
        assert_eq!(verdict_of(&[(1, 7)], 3), Verdict::Equal);
        assert_eq!(verdict_of(&[(1, 7), (2, 8), (3, 7)], 3), Verdict::Differ(vec![NodeId(2)]));
        assert_eq!(verdict_of(&[(1, 7), (2, 8)], 3), Verdict::Unclear);
        assert_eq!(verdict_of(&[(1, 7), (2, 7), (3, 8)], 5), Verdict::Unclear);
        assert_eq!(verdict_of(&[(1, 7), (2, 8)], 2), Verdict::Unclear);
        assert_eq!(read_mark(&write_mark(LogId::new(3, 9))), Some(LogId::new(3, 9)));
        assert_eq!(read_mark(b"short"), None);
    }

    /// A partition has three replicas, and one follower has a row that didn't come from the log.
    #[tokio::test]
    async fn a_diverged_replica_is_rebuilt() {
        let network = MemNetwork::new(MemOptions::default());
        let nodes = [start(&network, 1).await.0, start(&network, 2).await.0, start(&network, 3).await.0];
        let compares = nodes.each_ref().map(|hosting| {
            let driver = driver_of(hosting);
            let compare = Arc::new(ReplicaComparison::new(Arc::downgrade(&driver), hosting.clone()));
            driver.set_service(Arc::new(Answers(compare.clone())));
            compare
        });
        let partition = PartitionId(0);
        let placed = |replicas: &[u64], epoch| {
            let replicas = replicas.iter().copied().map(NodeId).collect();
            let placement = Placement { replicas, leaving: Vec::new(), epoch, reached: epoch - 1 };
            ControlState { placements: BTreeMap::from([(partition, placement)]), ..ControlState::default() }
        };
        nodes[0].follow(&placed(&[1], 1), &mut BTreeSet::new()).await.unwrap();
        let all = placed(&[1, 2, 3], 2);
        for node in &nodes[1..] {
            node.follow(&all, &mut BTreeSet::new()).await.unwrap();
        }
        let leader = nodes[0].partition(partition).unwrap();
        let group = leader.group().clone();
        group.applied().wait_for(|applied| group.is_leader() && applied.is_some()).await.unwrap();
        for node in &nodes[1..] {
            group.add_learner(driver_of(node).node()).await.unwrap();
            let mut applied = node.partition(partition).unwrap().group().applied();
            applied.wait_for(Option::is_some).await.unwrap();
        }
        group.change_voters(&[1, 2, 3].map(NodeId).into()).await.unwrap();
        leader.follow_level(fleetline_types::FEATURE_LEVEL).await.unwrap();

        nodes[1].note_differing(partition, true);
        let equal = compares[0].compare(&leader, 1).await;
        assert!(nodes[1].differing().is_empty(), "a former leader forgets its result");
        assert_eq!((equal.answered, equal.verdict), (3, Verdict::Equal));
        assert!(nodes.iter().all(|node| node.partition(partition).is_some()));

        let mut batch = StateBatch::default();
        batch.put(GroupId::of_partition(partition), KeyKind::Document, "wrong", "1");
        driver_of(&nodes[1]).store().write(batch).unwrap();
        // An operator's request starts the comparison immediately.
        let running = tokio::spawn(compares[0].clone().run());
        let reported = loop {
            match compares[0].report(77) {
                Value::Array(rows) if rows.iter().any(|row| row["round"] == 77) => break rows,
                _ => tokio::time::sleep(Duration::from_millis(10)).await,
            }
        };
        running.abort();
        assert_eq!((&reported[0]["differ"], &reported[0]["compared"]), (&json!([2]), &json!(3)));
        assert!(nodes[1].partition(partition).is_none() && nodes[2].partition(partition).is_some());

        // Do what the supervisor does when the control state changes.
        nodes[1].follow(&all, &mut BTreeSet::new()).await.unwrap();
        let again = nodes[1].partition(partition).unwrap();
        let end = group.applied().borrow().unwrap().index;
        let mut applied = again.group().applied();
        applied.wait_for(|applied| applied.is_some_and(|id| id.index >= end)).await.unwrap();
        let rows =
            driver_of(&nodes[1]).store().get(GroupId::of_partition(partition), KeyKind::Document, b"wrong");
        assert_eq!(rows.unwrap(), None);
    }

    /// The node leads the partition only after the round has begun.
    #[tokio::test(start_paused = true)]
    async fn a_new_leader_compares_at_the_next_poll() {
        let hosting = start(&MemNetwork::new(MemOptions::default()), 1).await.0;
        let compare = Arc::new(ReplicaComparison::new(Arc::downgrade(&driver_of(&hosting)), hosting.clone()));
        let running = tokio::spawn(compare.clone().run());
        let poll = async || {
            let rows = compare.report(77);
            tokio::time::sleep(Duration::from_secs(1)).await;
            rows
        };
        let begun = Instant::now();
        assert_eq!([poll().await, poll().await], [json!([]), json!([])]);
        let placement = Placement { replicas: vec![NodeId(1)], leaving: Vec::new(), epoch: 1, reached: 0 };
        let state =
            ControlState { placements: [(PartitionId(0), placement)].into(), ..ControlState::default() };
        hosting.follow(&state, &mut BTreeSet::new()).await.unwrap();
        while poll().await[0]["round"] != 77 {}
        assert!(begun.elapsed() < POLL_INTERVAL / 2, "on the paused clock");
        running.abort();
    }

    /// A minimal version of `wiring/peer_calls.rs`.
    struct Answers(Arc<ReplicaComparison>);

    #[async_trait::async_trait]
    impl fleetline_raft_driver::PeerService for Answers {
        async fn on_call(
            &self,
            from: NodeId,
            group: GroupId,
            operation: u32,
            body: Bytes,
        ) -> Result<Bytes, String> {
            let partition = group.partition().unwrap();
            match operation {
                peer_operation::DIGEST => self.0.on_digest(partition, body).await,
                _ => self.0.on_differs(from, partition).await,
            }
        }
    }
}

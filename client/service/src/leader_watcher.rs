//! The one watcher of leaders, which ends a wait on a useless node. Every send, read and call waits on it through a [`Wait`].
//!
//! A node that is frozen, has lost power or is cut off sends nothing, and its connection looks alive for a long time. A slow node
//! and a quiet partition look the same. So the watcher doesn't judge by silence. While any wait is silent, it asks the replicas
//! for their metadata, and believes a majority of them. A slow leader is awaited.
//!
//! A replica with a hung disk still answers. For long silent reads, the watcher therefore also asks for the partition's end.
//!
//! The watcher's task runs only while a wait is silent, so busy streams cause no requests.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fleetline_native::model::Metadata;
use fleetline_native::{Reply, Request};
use fleetline_types::{NodeId, Offset, PartitionId};
use futures::future::{BoxFuture, FutureExt};
use futures::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until};

use crate::cluster::{Cluster, Target};
use crate::frames::StreamEnd;
use crate::options::bounded;
use crate::request_retry::Repeat;

/// The silence after which a wait is watched, and the time between two questions to a node.
const INTERVAL: Duration = Duration::from_millis(500);
/// A node that takes longer for its metadata counts as silent.
const ANSWER_WAIT: Duration = Duration::from_secs(1);

/// The node that a request needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    Leader,
    /// Any replica that is in contact with the leader.
    Replica,
}

/// One wait on one node. All its methods are cancel-safe.
pub(crate) struct Wait {
    target: Target,
    node: NodeId,
    need: Need,
    /// When the silence began.
    since: Instant,
    reports: Option<watch::Receiver<Report>>,
}

impl Wait {
    pub(crate) fn new(target: Target, node: NodeId, need: Need) -> Wait {
        Wait { target, node, need, since: Instant::now(), reports: None }
    }

    /// Records the node's last sign of life.
    pub(crate) fn heard(&mut self, at: Instant) {
        if at > self.since {
            (self.since, self.reports) = (at, None);
        }
    }

    /// Returns when the other replicas show that the node can't serve the request.
    pub(crate) async fn useless(&mut self, cluster: &Cluster) -> StreamEnd {
        let (node, need) = (self.node, self.need);
        let is_useless = |report: &Report| match need {
            Need::Leader => report.leader.is_some_and(|leader| leader != node),
            Need::Replica => report.cut_off.contains(&node),
        };
        wait_for(self.reports(cluster).await, is_useless).await;
        StreamEnd::Replaced(node)
    }

    /// Like [`Wait::useless`] for a read at `next`. It also returns, within `stall_timeout`, if records exist but don't arrive.
    pub(crate) async fn useless_for_read(
        &mut self,
        cluster: &Cluster,
        next: Offset,
        stall_timeout: Duration,
    ) -> StreamEnd {
        let mut reports = self.reports(cluster).await.clone();
        let (target, node, since) = (self.target, self.node, self.since);
        let quiet = (bounded(stall_timeout) / 2).max(INTERVAL);
        let stalled = async {
            loop {
                let last = reports.borrow().end.filter(|(at, _)| *at > since);
                let (at, end) = last.unwrap_or((since, next));
                if end > next {
                    // The records that the leader reported may still be in flight.
                    sleep_until(at + quiet / 2).await;
                    let led_elsewhere = cluster.leader_of(target).is_some_and(|leader| leader != node);
                    return StreamEnd::Silent { next, end, led_elsewhere };
                }
                sleep_until(at + quiet).await;
                cluster.watcher.want_end(target);
                wait_for(&mut reports, |report| report.end.is_some_and(|(later, _)| later > at)).await;
            }
        };
        tokio::select! {
            biased;
            end = self.useless(cluster) => end,
            end = stalled => end,
        }
    }

    async fn reports(&mut self, cluster: &Cluster) -> &mut watch::Receiver<Report> {
        if self.reports.is_none() {
            sleep_until(self.since + INTERVAL).await;
        }
        self.reports.get_or_insert_with(|| LeaderWatcher::subscribe(cluster, self.target))
    }
}

async fn wait_for(reports: &mut watch::Receiver<Report>, condition: impl Fn(&Report) -> bool) {
    let is_met = reports.wait_for(condition).await.is_ok();
    assert!(is_met, "invariant: a target is watched while it has a receiver");
}

/// What the watcher knows about one target.
#[derive(Debug, Default, PartialEq, Eq)]
struct Report {
    /// The leader that a majority of the replicas names.
    leader: Option<NodeId>,
    /// The replicas that are silent or have no contact with that leader.
    cut_off: Vec<NodeId>,
    /// When the partition's end was last reported, and that end. It is 0 if no node has answered.
    end: Option<(Instant, Offset)>,
}

#[derive(Default)]
struct Watched {
    report: watch::Sender<Report>,
    wants_end: bool,
}

/// The targets of the silent waits. The task runs while there are any.
#[derive(Default)]
pub(crate) struct LeaderWatcher(Mutex<BTreeMap<Target, Watched>>);

impl LeaderWatcher {
    fn subscribe(cluster: &Cluster, target: Target) -> watch::Receiver<Report> {
        let mut targets = cluster.watcher.0.lock();
        if let (true, Some(cluster)) = (targets.is_empty(), cluster.this.upgrade()) {
            tokio::spawn(Task { cluster, nodes: BTreeMap::new(), open: BTreeSet::new() }.run());
        }
        targets.entry(target).or_default().report.subscribe()
    }

    fn want_end(&self, target: Target) {
        self.0.lock().entry(target).and_modify(|watched| watched.wants_end = true);
    }
}

/// A node's view of the cluster.
struct View {
    leaders: BTreeMap<Target, NodeId>,
    down: Vec<NodeId>,
}

impl View {
    fn of(metadata: Metadata) -> View {
        let partitions =
            metadata.leaders.iter().map(|(partition, leader, _)| (Target::Leader(*partition), *leader));
        let all =
            partitions.chain([Target::Control, Target::Any].map(|target| (target, metadata.control_leader)));
        View {
            leaders: all.filter_map(|(target, leader)| Some((target, leader?))).collect(),
            down: metadata.nodes.iter().filter(|node| !node.alive).map(|node| node.node).collect(),
        }
    }
}

enum Answer {
    /// The node was asked at this time, and has not answered yet.
    Pending(Instant, Option<View>),
    Given(View),
    Failed,
}

impl Answer {
    fn is_silent(&self) -> bool {
        match self {
            Answer::Pending(asked, _) => asked.elapsed() >= ANSWER_WAIT,
            Answer::Given(_) => false,
            Answer::Failed => true,
        }
    }

    /// The node's latest view, unless the node has become silent.
    fn view(&self) -> Option<&View> {
        match self {
            Answer::Pending(_, Some(view)) | Answer::Given(view) if !self.is_silent() => Some(view),
            _ => None,
        }
    }
}

/// The leader that a majority of `replicas` names, and the replicas that are cut off from it.
fn classify(
    target: Target,
    replicas: &[NodeId],
    answers: &BTreeMap<NodeId, Answer>,
) -> Option<(NodeId, Vec<NodeId>)> {
    let view = |node: &NodeId| answers.get(node).and_then(Answer::view);
    let named = |node: &NodeId| view(node).and_then(|view| view.leaders.get(&target).copied());
    let votes = |leader: NodeId| replicas.iter().filter(|node| named(node) == Some(leader)).count();
    let leader = replicas.iter().filter_map(named).find(|leader| votes(*leader) * 2 > replicas.len())?;
    let is_cut_off = |node: &&NodeId| {
        answers.get(node).is_some_and(Answer::is_silent)
            || named(node).is_some_and(|other| other != leader)
            || view(&leader).is_some_and(|view| view.down.contains(node))
    };
    Some((leader, replicas.iter().filter(|node| **node != leader).filter(is_cut_off).copied().collect()))
}

/// A question of the task. Each is open only once at a time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Question {
    Metadata(NodeId),
    Connections(NodeId),
    End(PartitionId),
}

type Questions = FuturesUnordered<BoxFuture<'static, (Question, Option<Metadata>)>>;

struct Task {
    cluster: Arc<Cluster>,
    nodes: BTreeMap<NodeId, Answer>,
    open: BTreeSet<Question>,
}

impl Task {
    async fn run(mut self) {
        let mut ticks = interval(INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut questions = Questions::new();
        loop {
            tokio::select! {
                biased;
                Some((question, metadata)) = questions.next() => {
                    self.open.remove(&question);
                    let Question::Metadata(node) = question else { continue };
                    self.nodes.insert(node, metadata.map(View::of).map_or(Answer::Failed, Answer::Given));
                }
                _ = ticks.tick() => {
                    if !self.ask(&questions) {
                        return;
                    }
                }
            }
            self.report();
        }
    }

    /// Asks the replicas of all watched targets. Returns `false` if no wait is left.
    fn ask(&mut self, questions: &Questions) -> bool {
        let cluster = self.cluster.clone();
        let metadata = cluster.metadata();
        let mut targets = cluster.watcher.0.lock();
        targets.retain(|_, watched| watched.report.receiver_count() > 0);
        if targets.is_empty() {
            return false;
        }
        let mut due = BTreeSet::new();
        for (target, replicas) in replicas(&metadata) {
            let Some(watched) = targets.get(&target) else { continue };
            due.extend(replicas.iter().map(|node| Question::Connections(*node)));
            if replicas.len() > 1 {
                due.extend(replicas.iter().map(|node| Question::Metadata(*node)));
            }
            if let (Target::Leader(partition), true) = (target, watched.wants_end) {
                due.insert(Question::End(partition));
            }
        }
        drop(targets);
        self.nodes.retain(|node, _| due.contains(&Question::Metadata(*node)));
        for question in due {
            if !self.open.contains(&question)
                && let Some(asking) = self.begin(question, &metadata)
            {
                self.open.insert(question);
                questions.push(asking.map(move |metadata| (question, metadata)).boxed());
            }
        }
        true
    }

    fn begin(
        &mut self,
        question: Question,
        known: &Metadata,
    ) -> Option<BoxFuture<'static, Option<Metadata>>> {
        let cluster = self.cluster.clone();
        let link = |node| known.nodes.iter().find(|info| info.node == node).map(|info| cluster.link_to(info));
        Some(match question {
            Question::Metadata(node) => {
                let link = link(node)?;
                let last = self.nodes.remove(&node);
                let mut views = self.nodes.values().filter_map(Answer::view).peekable();
                if views.peek().is_some() && views.all(|view| view.down.contains(&node)) && !link.is_live() {
                    // Connection attempts to a node that is known to be down would only flood the application's log.
                    self.nodes.insert(node, Answer::Failed);
                    return None;
                }
                let pending = match last {
                    Some(Answer::Given(view)) => Answer::Pending(Instant::now(), Some(view)),
                    Some(Answer::Failed) => Answer::Failed,
                    _ => Answer::Pending(Instant::now(), None),
                };
                self.nodes.insert(node, pending);
                async move { cluster.metadata_from(link).await.ok() }.boxed()
            }
            Question::Connections(node) => {
                let link = link(node)?;
                async move { link.replace_mute().await }.map(|()| None).boxed()
            }
            Question::End(partition) => report_end(cluster, partition).map(|()| None).boxed(),
        })
    }

    fn report(&self) {
        let metadata = self.cluster.metadata();
        let targets = self.cluster.watcher.0.lock();
        for (target, replicas) in replicas(&metadata) {
            let Some(watched) = targets.get(&target) else { continue };
            let (leader, cut_off) = classify(target, &replicas, &self.nodes).unzip();
            let cut_off = cut_off.unwrap_or_default();
            if leader.is_some() && leader != self.cluster.leader_of(target) {
                self.cluster.learn(target, leader);
            }
            watched.report.send_if_modified(|report| {
                let has_changed = (report.leader, &report.cut_off) != (leader, &cut_off);
                (report.leader, report.cut_off) = (leader, cut_off);
                has_changed
            });
        }
    }
}

/// All targets, with the nodes that know their leaders.
fn replicas(metadata: &Metadata) -> impl Iterator<Item = (Target, Vec<NodeId>)> {
    let all = || metadata.nodes.iter().map(|node| node.node).collect();
    let partitions =
        metadata.leaders.iter().map(|(partition, _, nodes)| (Target::Leader(*partition), nodes.clone()));
    partitions.chain([(Target::Control, all()), (Target::Any, all())])
}

async fn report_end(cluster: Arc<Cluster>, partition: PartitionId) {
    let target = Target::Leader(partition);
    let end = match cluster.call(target, Repeat::Safe, Request::PartitionInfo(partition)).await {
        Ok(Reply::PartitionInfo(info)) => info.high_watermark,
        _ => Offset(0),
    };
    if let Some(watched) = cluster.watcher.0.lock().get_mut(&target) {
        watched.wants_end = false;
        watched.report.send_modify(|report| report.end = Some((Instant::now(), end)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TARGET: Target = Target::Leader(PartitionId(0));

    fn names(leader: u64, down: &[u64]) -> Answer {
        let down = down.iter().copied().map(NodeId).collect();
        Answer::Given(View { leaders: BTreeMap::from([(TARGET, NodeId(leader))]), down })
    }

    /// The leader and the nodes that are cut off, if the nodes 1 to 3 answer like this.
    fn verdict(answers: [Answer; 3]) -> Option<(u64, Vec<u64>)> {
        let replicas = [1, 2, 3].map(NodeId);
        let (leader, cut_off) = classify(TARGET, &replicas, &replicas.into_iter().zip(answers).collect())?;
        Some((leader.0, cut_off.iter().map(|node| node.0).collect()))
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_majority_replaces_a_node() {
        let asked = Instant::now();
        assert_eq!(verdict([Answer::Pending(asked, None), names(2, &[]), names(2, &[])]), Some((2, vec![])));
        tokio::time::advance(ANSWER_WAIT).await;
        let silent = || Answer::Pending(asked, None);
        assert_eq!(verdict([silent(), names(1, &[]), names(1, &[])]), Some((1, vec![])), "a slow leader");
        assert_eq!(verdict([silent(), names(2, &[]), names(2, &[])]), Some((2, vec![1])), "a frozen leader");
        assert_eq!(
            verdict([names(1, &[2, 3]), names(2, &[]), names(2, &[])]),
            Some((2, vec![1])),
            "an isolated leader"
        );
        assert_eq!(
            verdict([names(1, &[3]), names(1, &[]), names(1, &[])]),
            Some((1, vec![3])),
            "an isolated follower"
        );
        assert_eq!(verdict([silent(), names(2, &[]), names(3, &[])]), None, "an election");
        assert_eq!(verdict([Answer::Failed, silent(), names(3, &[])]), None, "no quorum");
    }
}

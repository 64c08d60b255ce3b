//! Finds the wake-ups that this node's connections may have missed: after a partition's leader has changed, has dropped
//! wake-ups, or has been out of contact with this node (P36).
//!
//! One task per partition asks the leader about a page of connections at a time. It ends a connection whose session has ended,
//! and wakes a connection that has something to fetch. It asks until the leader has answered for each connection. So the work
//! in flight doesn't grow with the connections.
//!
//! That check takes long on a full node. So a follower ends connections as soon as its own replica applies their fences. It
//! also repeats its replica's latest wake-ups first, which usually include those that the failed leader didn't send.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use fleetline_devices::{Ask, DeviceAnswer, Effect, Request, Wake};
use fleetline_hub::devices::connections::{Connections, Link};
use fleetline_hub::devices::hub::{DeviceHub, WakeCall};
use fleetline_iothub::errors::ErrorCode;
use fleetline_types::{NodeId, PartitionId, partition_of_key};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::NodeDevices;
use super::batch_queue::BATCH_MAX;
use super::login_limit::LoginLimit;

/// The connections in one page. Each needs up to two reads.
const PAGE_LINKS: usize = BATCH_MAX / 2;
/// The wake-ups that a follower remembers for each partition.
const RECENT_WAKES_MAX: usize = 256;
/// How long one check may pause between its pages in total. Two checks in a row must fit into the 15 seconds of P36.
const PAUSES_MAX: Duration = Duration::from_secs(5);
/// A node with more connections uses [`HUGE_PAUSES_MAX`], because a fast check would starve its logins.
const PROMPT_CONNECTIONS_MAX: usize = 150_000;
const HUGE_PAUSES_MAX: Duration = Duration::from_secs(3600);
/// The delay before connections without an answer are checked again.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The shortest loss of contact that causes a check. It is well below the time after which a leader ends sessions.
const SILENCE_MIN: Duration = Duration::from_secs(8);

/// The partitions whose connections must be checked.
#[derive(Default)]
pub(super) struct Rechecks {
    due: Mutex<BTreeSet<PartitionId>>,
    added: Notify,
    recent: Mutex<BTreeMap<PartitionId, VecDeque<WakeCall>>>,
}

impl Rechecks {
    pub(super) fn request(&self, partitions: impl IntoIterator<Item = u32>) {
        self.due.lock().extend(partitions.into_iter().map(PartitionId));
        self.added.notify_one();
    }

    /// Handles the effects that `this` node has applied as a follower. It ends its fenced connections, and remembers its
    /// other wake-ups.
    pub(super) fn follow(
        &self,
        partition: PartitionId,
        this: NodeId,
        connections: &Connections,
        effects: Vec<Effect>,
    ) {
        let mut recent = self.recent.lock();
        let recent = recent.entry(partition).or_default();
        for effect in effects {
            if let Effect::Wake { place, epoch, wake, .. } = effect
                && place.node == this.0
            {
                let call = WakeCall { place, epoch, wake: WakeCall::number(wake) };
                if call.reason() == Some(Wake::Fenced) {
                    connections.wake(&call);
                    continue;
                }
                if recent.len() == RECENT_WAKES_MAX {
                    recent.pop_front();
                }
                recent.push_back(call);
            }
        }
    }

    /// Repeats the remembered wake-ups of the due partitions.
    fn repeat_recent(&self, connections: &Connections) {
        let due = self.due.lock().clone();
        for partition in due {
            let recent = self.recent.lock().remove(&partition).unwrap_or_default();
            recent.iter().for_each(|wake| connections.wake(wake));
        }
    }

    /// Takes the due partitions that aren't `running`. A running check finishes first, so that frequent elections can't
    /// keep it from reaching its last page.
    fn take(&self, running: &BTreeSet<PartitionId>) -> BTreeSet<PartitionId> {
        let mut due = self.due.lock();
        let taken = due.difference(running).copied().collect();
        due.retain(|partition| running.contains(partition));
        taken
    }
}

impl NodeDevices {
    /// Runs the requested checks until the node stops.
    pub(super) async fn recheck_connections(self: Arc<Self>) {
        let mut checks = JoinSet::<PartitionId>::new();
        let mut running = BTreeSet::<PartitionId>::new();
        loop {
            tokio::select! {
                () = self.rechecks.added.notified() => {}
                Some(Ok(partition)) = checks.join_next() => {
                    running.remove(&partition);
                }
            }
            self.rechecks.repeat_recent(&self.connections);
            let due = self.rechecks.take(&running);
            if due.is_empty() {
                continue;
            }
            let connections = self.connections.clone();
            let partitions = self.partitions;
            // Scanning a million connections would block this thread for too long.
            let found = tokio::task::spawn_blocking(move || links_of(&connections, partitions, &due)).await;
            for (partition, links) in found.unwrap_or_default() {
                running.insert(partition);
                let devices = self.clone();
                checks.spawn(async move {
                    devices.recheck_until_answered(partition, links).await;
                    partition
                });
            }
        }
    }

    /// Checks connections until the leader has answered for all of them, or another check of their partition is due.
    async fn recheck_until_answered(&self, partition: PartitionId, mut links: Vec<Arc<Link>>) {
        loop {
            let is_huge = self.connections.len() > PROMPT_CONNECTIONS_MAX;
            let pauses = if is_huge { HUGE_PAUSES_MAX } else { PAUSES_MAX };
            links = recheck(self, &self.logins, partition, &links, pauses).await;
            links.retain(|link| !link.is_over() && self.connections.find(link.id).is_some());
            if links.is_empty() || self.rechecks.due.lock().contains(&partition) {
                return;
            }
            sleep(RETRY_DELAY).await;
        }
    }
}

/// When this node last heard each node. A leader ends the sessions of a silent node, and its wake-ups may never arrive.
#[derive(Default)]
pub(super) struct Contacts(BTreeMap<NodeId, Instant>);

impl Contacts {
    /// Records the nodes that are heard now. Returns those that were out of contact, also through a pause of this process.
    pub(super) fn renew(&mut self, mut heard: Vec<NodeId>, now: Instant) -> Vec<NodeId> {
        heard.retain(|node| self.0.insert(*node, now).is_some_and(|last| now - last >= SILENCE_MIN));
        heard
    }
}

/// The device connections of the `wanted` partitions in the order of their devices, which is also the order of their rows.
fn links_of(
    connections: &Connections,
    partitions: u32,
    wanted: &BTreeSet<PartitionId>,
) -> BTreeMap<PartitionId, Vec<Arc<Link>>> {
    let mut found: BTreeMap<PartitionId, Vec<Arc<Link>>> = BTreeMap::new();
    for link in connections.matching(|_| true) {
        let partition = partition_of_key(link.key.device.as_bytes(), partitions);
        if link.has_device_session() && !link.is_over() && wanted.contains(&partition) {
            found.entry(partition).or_default().push(link);
        }
    }
    found
}

/// Checks connections once, and returns those without an answer. `pauses` limits the total time that it yields to logins.
async fn recheck(
    hub: &dyn DeviceHub,
    logins: &LoginLimit,
    partition: PartitionId,
    links: &[Arc<Link>],
    pauses: Duration,
) -> Vec<Arc<Link>> {
    let pause_max = pauses / links.len().div_ceil(PAGE_LINKS).max(1) as u32;
    let mut unanswered = Vec::new();
    for page in links.chunks(PAGE_LINKS) {
        let checks: Vec<_> = page.iter().map(|link| recheck_link(hub, partition, link)).collect();
        for (link, is_answered) in page.iter().zip(futures::future::join_all(checks).await) {
            if !is_answered {
                unanswered.push(link.clone());
            }
        }
        timeout(pause_max, logins.pause_scan()).await.unwrap_or_default();
    }
    unanswered
}

/// Returns whether the leader has answered.
async fn recheck_link(hub: &dyn DeviceHub, partition: PartitionId, link: &Link) -> bool {
    let epoch = link.epoch();
    if epoch == 0 {
        // The answer to its login is in flight, and may be older than the end of its session.
        return false;
    }
    // One read is enough to check the session.
    let desired_checks = link.has_fetched(Link::DESIRED);
    let desired = Ask { key: link.key.clone(), epoch, after: link.desired_version(), limit: 0 };
    let commands =
        Ask { key: link.key.clone(), epoch: if desired_checks { 0 } else { epoch }, after: 0, limit: 1 };
    let check = |bit: u32, checks_session: bool, read: Request| async move {
        let has_fetched = link.has_fetched(bit);
        if !has_fetched {
            // Waking a device that isn't subscribed costs no read.
            link.set(bit);
            if !checks_session {
                return true;
            }
        }
        let Ok(answer) = hub.ask(partition, read).await else {
            link.set(bit);
            return false;
        };
        if answer != DeviceAnswer::default() {
            link.set(bit);
        }
        if answer.error.is_some_and(|error| error.code == ErrorCode::DeviceConnectionClosedRemotely.number())
        {
            link.end_up_to(epoch);
        }
        true
    };
    let answered = tokio::join!(
        check(Link::DESIRED, desired_checks, Request::Desired(desired)),
        check(Link::COMMANDS, !desired_checks, Request::Commands(commands))
    );
    answered == (true, true)
}

#[cfg(test)]
mod tests {
    use fleetline_devices::{CloseSession, ConnectionPlace, DeviceKey, Op};
    use fleetline_hub::memory::{MemoryHub, MemoryOptions};
    use fleetline_hub::session::{self, Work};

    use super::*;
    use crate::devices::test_hub::{change_desired, create, login, send_command};

    /// The hub doesn't know these connections, so all its wake-ups are lost.
    #[tokio::test(start_paused = true)]
    async fn only_connections_that_may_have_missed_something_are_woken() {
        let hub = MemoryHub::new(MemoryOptions::default());
        let node = hub.node(1);
        let partition = PartitionId(0);
        let connections = Connections::new(7);
        let mut links = Vec::new();
        for number in 0..150 {
            let key = create(&hub, &format!("d{number}"));
            let connect = login(&key);
            let (opened, _) = session::open(&*node, partition, connect.open, connect.proof).await.unwrap();
            let link = connections.register_session(key).link.clone();
            link.starts_from(opened.desired_version, true);
            link.opened(opened.session.epoch);
            let fetches: [Work<(), (), ()>; 2] =
                [Work::Desired { after: opened.desired_version }, Work::Commands { after: 0, limit: 1 }];
            // The first device hasn't subscribed yet.
            if number > 0 {
                for fetch in fetches {
                    session::perform(node.clone(), partition, link.clone(), fetch).await.unwrap();
                }
            }
            links.push(link);
        }
        send_command(&hub, &links[3].key, 1);
        change_desired(&hub, &links[70].key);
        hub.answer(partition, Request::Connect(login(&links[149].key))).unwrap();
        recheck(&*node, &LoginLimit::new(1), partition, &links, PAUSES_MAX).await;
        let woken = || Vec::from_iter((0..links.len()).filter(|at| links[*at].take() != 0));
        assert_eq!(woken(), [0, 3, 70, 149]);

        hub.lose(1);
        recheck(&*node, &LoginLimit::new(1), partition, &links, PAUSES_MAX).await;
        assert_eq!(woken().len(), links.len(), "without an answer, each connection must fetch for itself");
    }

    #[test]
    fn a_follower_repeats_only_the_wakes_for_its_own_node() {
        let connections = Connections::new(7);
        let device = connections.register(DeviceKey::device("d"));
        let effect = |node: u64, wake: Wake| {
            let place = ConnectionPlace { node, incarnation: 7, connection: device.link.id };
            Effect::Wake { place, key: device.link.key.clone(), epoch: 1, wake }
        };
        let rechecks = Rechecks::default();
        rechecks.follow(
            PartitionId(0),
            NodeId(1),
            &connections,
            vec![effect(1, Wake::Commands), effect(2, Wake::Desired)],
        );
        rechecks.repeat_recent(&connections);
        assert_eq!(device.link.take(), 0, "the leader hasn't changed");
        rechecks.request([0]);
        rechecks.repeat_recent(&connections);
        assert_eq!(device.link.take(), Link::COMMANDS);

        device.link.opened(1);
        rechecks.follow(PartitionId(0), NodeId(1), &connections, vec![effect(1, Wake::Fenced)]);
        assert!(device.link.is_over(), "a fence needs no call from the leader");
    }

    #[test]
    fn a_request_during_a_check_causes_another_check() {
        let rechecks = Rechecks::default();
        let only = |partition| BTreeSet::from([PartitionId(partition)]);
        rechecks.request([1, 2]);
        assert_eq!(rechecks.take(&only(1)), only(2));
        assert_eq!(rechecks.take(&only(2)), only(1));
        assert!(rechecks.take(&BTreeSet::new()).is_empty());
    }

    /// These devices have no subscriptions, so no fetch of their own would show that a session has ended.
    #[tokio::test(start_paused = true)]
    async fn connections_whose_sessions_have_ended_are_ended() {
        let hub = MemoryHub::new(MemoryOptions::default());
        let node = hub.node(1);
        let partition = PartitionId(0);
        let connections = Connections::new(7);
        let mut registered = Vec::new();
        for name in ["ended", "healthy", "logging-in"] {
            let key = create(&hub, name);
            let connect = login(&key);
            let (opened, _) = session::open(&*node, partition, connect.open, connect.proof).await.unwrap();
            let epoch = opened.session.epoch;
            if name != "healthy" {
                let close = CloseSession { key: key.clone(), epoch, ..CloseSession::default() };
                hub.apply_to(&key, Op::CloseSession(close));
            }
            registered.push((connections.register_session(key), epoch));
        }
        registered[..2].iter().for_each(|(one, epoch)| one.link.opened(*epoch));
        let request = connections.register(DeviceKey::device("healthy"));
        request.link.opened(1);
        let over = || Vec::from_iter(registered.iter().map(|(one, _)| one.link.is_over()));
        let logins = LoginLimit::new(1);

        let links = links_of(&connections, 1, &BTreeSet::from([partition])).remove(&partition).unwrap();
        let unanswered = recheck(&*node, &logins, partition, &links, PAUSES_MAX).await;
        assert_eq!(over(), [true, false, false]);
        assert!(!request.link.is_over(), "an HTTPS request has no session");
        registered[2].0.link.opened(registered[2].1);
        assert!(recheck(&*node, &logins, partition, &unanswered, PAUSES_MAX).await.is_empty());
        assert_eq!(over(), [true, false, true]);
    }

    #[test]
    fn only_a_long_loss_of_contact_causes_a_check() {
        let mut contacts = Contacts::default();
        let start = Instant::now();
        let mut renew = |heard: &[u64], secs| {
            contacts.renew(heard.iter().copied().map(NodeId).collect(), start + Duration::from_secs(secs))
        };
        assert!(renew(&[2, 3], 0).is_empty() && renew(&[2], 5).is_empty());
        assert_eq!(renew(&[2, 3], 10), [NodeId(3)], "a cut link");
        assert_eq!(renew(&[2, 3], 30), [NodeId(2), NodeId(3)], "a pause");
        assert!(renew(&[2, 3], 31).is_empty());
    }
}

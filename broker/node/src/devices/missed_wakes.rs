//! Finds the wake-ups that this node's connections may have missed, after a partition's leader has changed or a leader has
//! dropped wake-ups.
//!
//! One task per partition asks the leader about a page of connections at a time. It wakes a connection unless the leader
//! confirms that the session is open and has nothing to fetch. So the work in flight doesn't grow with the connections.
//!
//! That check takes long on a full node. So a follower first repeats the latest wake-ups that its own replica has applied,
//! which usually include those that the failed leader didn't send.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use fleetline_devices::{Ask, DeviceAnswer, Effect, Request, Wake};
use fleetline_hub::devices::connections::{Connections, Link};
use fleetline_hub::devices::hub::{DeviceHub, WakeCall};
use fleetline_types::{NodeId, PartitionId, partition_of_key};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::NodeDevices;
use super::batch_queue::BATCH_MAX;
use super::login_limit::LoginLimit;

/// The connections in one page. Each needs up to two reads.
const PAGE_LINKS: usize = BATCH_MAX / 2;
/// The wake-ups that a follower remembers for each partition.
const RECENT_WAKES_MAX: usize = 256;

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

    /// Remembers the wake-ups for `this` node among the effects that it has applied as a follower.
    pub(super) fn remember(&self, partition: PartitionId, this: NodeId, effects: Vec<Effect>) {
        let mut recent = self.recent.lock();
        let recent = recent.entry(partition).or_default();
        for effect in effects {
            if let Effect::Wake { place, epoch, wake: wake @ (Wake::Desired | Wake::Commands), .. } = effect
                && place.node == this.0
            {
                if recent.len() == RECENT_WAKES_MAX {
                    recent.pop_front();
                }
                recent.push_back(WakeCall { place, epoch, wake: WakeCall::number(wake) });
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
                    recheck(&*devices, &devices.logins, partition, &links).await;
                    partition
                });
            }
        }
    }
}

/// The connections of the `wanted` partitions in the order of their devices, which is also the order of their rows.
fn links_of(
    connections: &Connections,
    partitions: u32,
    wanted: &BTreeSet<PartitionId>,
) -> BTreeMap<PartitionId, Vec<Arc<Link>>> {
    let mut found: BTreeMap<PartitionId, Vec<Arc<Link>>> = BTreeMap::new();
    for link in connections.matching(|_| true) {
        let partition = partition_of_key(link.key.device.as_bytes(), partitions);
        if wanted.contains(&partition) {
            found.entry(partition).or_default().push(link);
        }
    }
    found
}

async fn recheck(hub: &dyn DeviceHub, logins: &LoginLimit, partition: PartitionId, links: &[Arc<Link>]) {
    for page in links.chunks(PAGE_LINKS) {
        let checks: Vec<_> = page.iter().map(|link| recheck_link(hub, partition, link)).collect();
        futures::future::join_all(checks).await;
        logins.pause_scan().await;
    }
}

async fn recheck_link(hub: &dyn DeviceHub, partition: PartitionId, link: &Link) {
    let desired = Ask { key: link.key.clone(), epoch: link.epoch(), after: link.desired_version(), limit: 0 };
    // One read is enough to check the session.
    let epoch = if link.has_fetched(Link::DESIRED) { 0 } else { link.epoch() };
    let commands = Ask { key: link.key.clone(), epoch, after: 0, limit: 1 };
    let check = |bit: u32, read: Request| async move {
        // Waking a device that isn't subscribed costs no read.
        let is_current = link.has_fetched(bit)
            && hub.ask(partition, read).await.is_ok_and(|answer| answer == DeviceAnswer::default());
        if !is_current {
            link.set(bit);
        }
    };
    tokio::join!(
        check(Link::DESIRED, Request::Desired(desired)),
        check(Link::COMMANDS, Request::Commands(commands))
    );
}

#[cfg(test)]
mod tests {
    use fleetline_devices::{ConnectionPlace, DeviceKey};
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
            let link = connections.register(key).link.clone();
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
        recheck(&*node, &LoginLimit::new(1), partition, &links).await;
        let woken = || Vec::from_iter((0..links.len()).filter(|at| links[*at].take() != 0));
        assert_eq!(woken(), [0, 3, 70, 149]);

        hub.lose(1);
        recheck(&*node, &LoginLimit::new(1), partition, &links).await;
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
        rechecks.remember(
            PartitionId(0),
            NodeId(1),
            vec![effect(1, Wake::Commands), effect(2, Wake::Desired)],
        );
        rechecks.repeat_recent(&connections);
        assert_eq!(device.link.take(), 0, "the leader hasn't changed");
        rechecks.request([0]);
        rechecks.repeat_recent(&connections);
        assert_eq!(device.link.take(), Link::COMMANDS);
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
}

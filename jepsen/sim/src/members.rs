//! Members of a consumer group over all partitions, which use the real coordinator. They join, own their assigned
//! partitions until those are revoked, and leave. Sometimes a member vanishes without leaving.
//!
//! Checked during the run (P8): no partition is assigned while another member holds it, a partition's epoch rises with
//! each owner, and no member is expired while its heartbeats arrive. The members' operations go into the partitions'
//! journals.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use fleetline_native::HubError;
use fleetline_native::model::GroupAssignment;
use fleetline_types::{MemberId, PartitionId, situation};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::Cluster;
use crate::owners::Owner;
use crate::rng::Rng;
use crate::stream::{REQUEST_TIMEOUT, StreamClients};

/// The group's name.
const GROUP: &str = "members";
/// The partition that coordinates it.
const COORDINATOR: PartitionId = PartitionId(0);
/// The session timeout of a member.
const SESSION: Duration = Duration::from_secs(3);

/// The member that was given a partition, and until when no other member can have it unless it is released.
#[derive(Clone, Copy, Debug)]
struct Held {
    member: MemberId,
    epoch: u64,
    until: Instant,
}

/// A member's last acknowledged heartbeat.
#[derive(Clone, Copy)]
struct Heartbeat {
    /// When it was sent.
    sent: Instant,
    /// The coordinator can't have expired the member before this time.
    until: Instant,
}

impl Heartbeat {
    /// A heartbeat that was sent at `sent` and is acknowledged now. While it was in flight, a leader may have expired
    /// the member based on the previous heartbeat.
    fn new(before: Option<Heartbeat>, sent: Instant) -> Heartbeat {
        let raced = before.is_some_and(|before| Instant::now() >= before.sent + SESSION);
        Heartbeat { sent, until: if raced { sent } else { sent + SESSION } }
    }
}

/// The state that the members share.
#[derive(Clone)]
pub(crate) struct Members {
    cluster: Rc<Cluster>,
    streams: Rc<Vec<StreamClients>>,
    held: Rc<RefCell<BTreeMap<PartitionId, Held>>>,
}

/// A partition that is assigned to a member under an epoch. A revocation may be withdrawn, so that the member keeps it.
struct Claimed {
    owner: Owner,
    /// The next offset to read. It is `None` until the claim succeeds, and whenever the member must claim again.
    next: Option<u64>,
}

/// Starts the members.
pub(crate) fn start(cluster: &Rc<Cluster>, streams: &[StreamClients]) -> Vec<JoinHandle<()>> {
    let cluster = cluster.clone();
    let streams = Rc::new(streams.to_vec());
    let members = Members { cluster, streams, held: Rc::default() };
    let one = |number| tokio::task::spawn_local(members.clone().run(number));
    (0..members.cluster.options.members).map(one).collect()
}

impl Members {
    async fn run(self, number: u64) {
        let mut rng = self.cluster.rng(5000 + number);
        while !self.cluster.stop.get() {
            let node_index = rng.below(self.cluster.count());
            let invoked = Instant::now();
            if let Some(partition) = self.cluster.replica(node_index, COORDINATOR)
                && let Ok(Ok(joined)) =
                    timeout(REQUEST_TIMEOUT, partition.group_join(GROUP, None, "sim", SESSION)).await
            {
                self.cluster.note(("joined", joined.member));
                self.run_membership(&mut rng, joined, Heartbeat::new(None, invoked)).await;
            }
            sleep(Duration::from_millis(20 + rng.below(1000))).await;
        }
    }

    /// From joining to the end of a membership.
    async fn run_membership(
        &self,
        rng: &mut Rng,
        mut assignment: GroupAssignment,
        mut last_heartbeat: Heartbeat,
    ) {
        let member = assignment.member;
        let mut claimed = BTreeMap::new();
        self.record_assignment(&assignment, last_heartbeat);
        loop {
            let gone = claimed.iter_mut().filter(|(given, _)| !assignment.owned.contains(given));
            gone.for_each(|(_, claimed): (_, &mut Claimed)| claimed.next = None);
            for given in &assignment.owned {
                self.own(rng, &mut claimed, member, *given).await;
            }
            sleep(Duration::from_millis(100 + rng.below(500))).await;
            if self.cluster.stop.get() || rng.below(40) == 0 {
                situation("a member vanishes");
                return;
            }
            if rng.below(40) == 0 {
                return self.leave(rng, member).await;
            }
            self.release(member, &assignment.revoking);
            let node_index = rng.below(self.cluster.count());
            let Some(coordinator) = self.cluster.replica(node_index, COORDINATOR) else { continue };
            let invoked = Instant::now();
            let beat = coordinator.group_heartbeat(GROUP, member, &assignment.revoking);
            match timeout(REQUEST_TIMEOUT, beat).await {
                Ok(Ok(now)) => {
                    (assignment, last_heartbeat) = (now, Heartbeat::new(Some(last_heartbeat), invoked));
                    self.record_assignment(&assignment, last_heartbeat);
                }
                Ok(Err(HubError::NotFound(_))) => {
                    situation("a member finds that it is none any more");
                    if Instant::now() < last_heartbeat.until {
                        let since = last_heartbeat.sent.elapsed();
                        self.cluster
                            .watch
                            .fail(format!("P8: {member} is removed {since:?} after its last heartbeat"));
                    }
                    self.free(|_, held| held.member == member);
                    return;
                }
                Ok(Err(_)) | Err(_) => {}
            }
        }
    }

    /// Claims a partition if necessary, and continues reading.
    async fn own(
        &self,
        rng: &mut Rng,
        claimed: &mut BTreeMap<(PartitionId, u64), Claimed>,
        member: MemberId,
        (partition, epoch): (PartitionId, u64),
    ) {
        let clients = &self.streams[partition.0 as usize];
        let here = claimed.entry((partition, epoch)).or_insert_with(|| {
            let process = clients.journal.borrow_mut().process();
            Claimed { owner: Owner { group: GROUP, process, epoch }, next: None }
        });
        let owner = here.owner;
        if here.next.is_none() {
            here.next = clients.claim(rng, owner, member).await;
            let Some(next) = here.next else { return };
            clients.journal.borrow_mut().seek(owner.process, next);
        }
        if let Some(next) = &mut here.next
            && !clients.step(rng, owner, next).await
        {
            here.next = None;
        }
    }

    async fn leave(&self, rng: &mut Rng, member: MemberId) {
        self.free(|_, held| held.member == member);
        let node_index = rng.below(self.cluster.count());
        if let Some(coordinator) = self.cluster.replica(node_index, COORDINATOR) {
            // If the request fails, the member is removed when its session times out.
            let _done_or_not = timeout(REQUEST_TIMEOUT, coordinator.group_leave(GROUP, member)).await;
        }
    }

    /// Records that the member has released these partitions.
    fn release(&self, member: MemberId, partitions: &[PartitionId]) {
        self.free(|partition, held| held.member == member && partitions.contains(partition));
    }

    /// Allows other members to own the selected partitions from now on, under higher epochs.
    fn free(&self, is_selected: impl Fn(&PartitionId, &Held) -> bool) {
        let mut held = self.held.borrow_mut();
        let freed = held.iter_mut().filter(|(partition, held)| is_selected(partition, held));
        freed.for_each(|(_, held)| held.until = held.until.min(Instant::now()));
    }

    /// Records and checks a member's assignment.
    fn record_assignment(&self, assignment: &GroupAssignment, last_heartbeat: Heartbeat) {
        let member = assignment.member;
        let now = Instant::now();
        for (partition, epoch) in &assignment.owned {
            let given = Held { member, epoch: *epoch, until: last_heartbeat.until };
            let before = self.held.borrow_mut().insert(*partition, given);
            let Some(before) = before.filter(|before| before.member != member) else { continue };
            situation("a partition goes from one member to another");
            if before.until > now || before.epoch >= *epoch {
                self.cluster.watch.fail(format!("P8: {partition} is given as {given:?}, and was {before:?}"));
            }
        }
    }
}

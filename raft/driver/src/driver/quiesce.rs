//! Quiesces idle groups: their replicas stop their timers, and one heartbeat frame per peer covers all of them.
//!
//! ```text
//! leader n1                                         n2, and so each other member
//!   41 applied, all have it, nothing for a while
//!   ── groups 7, 9, …: term 3, last 41 ──────────►  stands there, too: its timers stop
//!   ◄── 7, 9, … ─────────────────────────────────
//!   all agree: its own timers stop
//!   ── again with each beat ─────────────────────►  while this comes, the leader lives
//! ```
//!
//! A Raft heartbeat wakes four tasks per group on each node. With hundreds of mostly idle groups, that is nearly all
//! the work of an idle node. The code calls a quiescent group *resting*.
//!
//! `driver` starts this module once the idle time is configured. `inbound` passes it the frames from peers.
//!
//! Invariants:
//! 1. A quiescent follower wakes when its group has been missing from the leader's frames for an election timeout. It
//!    wakes immediately when the leader's process dies or the leader changes.
//! 2. A leader stays quiescent only while every member has recently agreed. An unreachable or restarted member makes
//!    it resume heartbeats.
//! 3. A request to a leader wakes it (`raft/group`). Its followers stay quiescent until their group is missing from
//!    the frames, and by then they have received its heartbeats.
//! 4. A quiescent replica refuses pre-votes, as it does while it receives heartbeats. A replica that has lost contact
//!    with a live leader therefore cannot depose it.
//!
//! This module only decides when timers run. Safety depends on votes and logs alone.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use fleetline_peer::pb;
use fleetline_raft_group::{Group, GroupConfig, Standing};
use fleetline_types::{GroupId, LogId, LogIndex, NodeId, Term, situation};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Driver;

/// The groups of a node that are quiescent or about to be.
pub(crate) struct Resting {
    /// How long a group must be idle before it quiesces.
    quiet: Duration,
    /// The interval between frames to each peer.
    beat: Duration,
    /// The shortest and longest time-out of an election.
    election: (Duration, Duration),
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The groups that this node leads and that have nothing in flight.
    led: BTreeMap<GroupId, Led>,
    /// The groups whose local replicas are quiescent followers.
    followed: BTreeMap<GroupId, Followed>,
}

struct Led {
    standing: Standing,
    since: Instant,
    rests: bool,
    /// The members that agree, with the send time of the frame that they agreed to.
    agreed: BTreeMap<NodeId, Instant>,
}

struct Followed {
    leader: NodeId,
    term: Term,
    heard: Instant,
}

/// The idle groups to announce to each peer.
type Offers = BTreeMap<NodeId, Vec<(GroupId, Standing)>>;

impl Resting {
    pub(crate) fn new(quiet: Duration, config: &GroupConfig) -> Resting {
        let beat = config.heartbeat;
        let election = config.election;
        Resting { quiet, beat, election, state: Mutex::default() }
    }

    /// How long the replica of `group` on `node` waits for a leader that is silent: as long as a follower does, and
    /// each another time, so that not all campaign at once.
    fn leader_timeout(&self, node: NodeId, group: GroupId) -> Duration {
        let (min, max) = self.election;
        max + min + (max - min) * ((node.0 as u32).wrapping_add(group.0) % 8) / 8
    }

    /// Whether the replica here would refuse a pre-vote if its timers ran: it has a leader that lives.
    pub(crate) fn has_leader(&self, group: GroupId) -> bool {
        let state = self.state.lock();
        let follows =
            state.followed.get(&group).is_some_and(|followed| followed.heard.elapsed() < self.election.1);
        follows || state.led.get(&group).is_some_and(|led| led.rests)
    }

    /// The process of `leader` is dead: its groups wake here.
    pub(crate) fn peer_died(&self, driver: &Driver, leader: NodeId) {
        let mut state = self.state.lock();
        state.followed.retain(|id, followed| {
            let stays = followed.leader != leader;
            if !stays && let Some(group) = driver.group(*id) {
                group.wake();
            }
            stays
        });
    }

    /// Handles a peer's announcement that the groups it leads are idle. Quiesces and returns the groups whose local
    /// replicas agree.
    pub(crate) fn hear(&self, driver: &Driver, from: NodeId, offers: Vec<pb::RestingGroup>) -> Vec<u32> {
        let now = Instant::now();
        let mut agreed = Vec::with_capacity(offers.len());
        let mut state = self.state.lock();
        for pb::RestingGroup { group: id, term, last } in offers {
            let Some(group) = driver.group(GroupId(id)) else { continue };
            let last = last.map(|last| LogId { term: Term(last.term), index: LogIndex(last.index) });
            let agrees = group
                .standing()
                .is_some_and(|here| here.leader == from && here.term.0 == term && Some(here.last) == last);
            if agrees {
                group.heard_leader();
                group.rest();
                let followed = Followed { leader: from, term: Term(term), heard: now };
                state.followed.insert(GroupId(id), followed);
                agreed.push(id);
            } else if state.followed.remove(&GroupId(id)).is_some() {
                group.wake();
            }
        }
        agreed
    }

    /// One tick: wakes and quiesces groups as needed, supervises the ticks of the others, and returns the announcements
    /// for peers and whether heartbeats are about to be sent.
    fn turn(&self, driver: &Driver) -> (Offers, bool) {
        let now = Instant::now();
        let node = driver.node();
        let groups = driver.groups();
        let mut state = self.state.lock();
        state.followed.retain(|id, followed| {
            let Some(group) = driver.group(*id) else { return false };
            let is_heard = now - followed.heard < self.leader_timeout(node, *id);
            let stays = group.rests() && is_heard && group.leader() == (Some(followed.leader), followed.term);
            if !is_heard {
                situation("a replica wakes, as it hears no more of its leader");
            }
            if !stays {
                group.wake();
            }
            stays
        });
        let mut offers = Offers::new();
        let mut before = std::mem::take(&mut state.led);
        for group in &groups {
            let id = group.id();
            if state.followed.contains_key(&id) {
                continue;
            }
            let Some(standing) = group.standing().filter(|standing| standing.leader == node) else {
                group.wake();
                continue;
            };
            // A group that was woken restarts its idle time.
            let same =
                before.remove(&id).filter(|led| led.standing == standing && led.rests == group.rests());
            let mut led = same.unwrap_or_else(|| Led::new(group, standing, now));
            if now - led.since >= self.quiet && self.may_rest(driver, group, &mut led, now) {
                for peer in &led.standing.others {
                    offers.entry(*peer).or_default().push((id, led.standing.clone()));
                }
            }
            state.led.insert(id, led);
        }
        let count = state.followed.len() + state.led.values().filter(|led| led.rests).count();
        metrics::gauge!("fleetline_groups_resting").set(count as f64);
        drop(state);
        let mut has_beats = false;
        for group in &groups {
            has_beats |= group.supervise_ticks();
        }
        (offers, has_beats)
    }

    /// Whether to announce to the other members that a group is idle. The group quiesces when all of them have
    /// agreed.
    fn may_rest(&self, driver: &Driver, group: &Group, led: &mut Led, now: Instant) -> bool {
        let others = &led.standing.others;
        let lease = group.stretch(self.election.1);
        let all_agree = others.iter().all(|peer| led.agreed.get(peer).is_some_and(|at| now - *at < lease));
        if all_agree && !led.rests {
            situation("a leader rests");
            group.rest();
            led.rests = true;
        } else if !all_agree && led.rests {
            situation("a leader beats again, as a member is silent");
            *led = Led::new(group, led.standing.clone(), now);
            return false;
        } else if !all_agree && now - led.since > self.quiet + lease {
            // A member does not respond, so stop announcing this group for a while.
            led.since = now;
            return false;
        }
        led.rests || others.iter().all(|peer| driver.transport().is_up(*peer))
    }

    /// Records the groups to which `peer` agreed, out of those announced at `sent`.
    fn answered(&self, peer: NodeId, sent: Instant, offered: &[(GroupId, Standing)], agreed: &BTreeSet<u32>) {
        let mut state = self.state.lock();
        for (id, standing) in offered {
            if let Some(led) = state.led.get_mut(id).filter(|led| led.standing == *standing) {
                if agreed.contains(&id.0) {
                    led.agreed.insert(peer, sent)
                } else {
                    led.agreed.remove(&peer)
                };
            }
        }
    }
}

impl Led {
    fn new(group: &Group, standing: Standing, now: Instant) -> Led {
        group.wake();
        Led { standing, since: now, rests: false, agreed: BTreeMap::new() }
    }
}

impl Driver {
    /// Enables quiescence for groups that are idle for `quiet`. Later calls have no effect. Without this call, no
    /// group that has a replica on this node quiesces on any node.
    pub fn let_groups_rest(self: &Arc<Self>, quiet: Duration) {
        let resting = Arc::new(Resting::new(quiet, self.config()));
        if self.resting.set(resting.clone()).is_err() {
            return;
        }
        let driver = Arc::downgrade(self);
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(resting.beat).await;
                let Some(running) = driver.upgrade() else { return };
                let (offers, has_beats) = resting.turn(&running);
                for (peer, offered) in offers {
                    let notice = tell(driver.clone(), resting.clone(), peer, offered);
                    if has_beats {
                        running.heartbeats().send_with_beats(peer, Box::pin(notice));
                    } else {
                        tokio::spawn(notice);
                    }
                }
            }
        });
    }
}

/// Tells a peer, and notes what it answers. The next frame doesn't wait for this answer, because a distant peer would take
/// the gap for silence.
async fn tell(driver: Weak<Driver>, resting: Arc<Resting>, peer: NodeId, offered: Vec<(GroupId, Standing)>) {
    let sent = Instant::now();
    let groups = offered.iter().map(|(group, standing)| {
        let last = pb::LogId { term: standing.last.term.0, index: standing.last.index.0 };
        pb::RestingGroup { group: group.0, term: standing.term.0, last: Some(last) }
    });
    let frame = pb::Heartbeats { resting: groups.collect(), ..pb::Heartbeats::default() };
    if let Some(driver) = driver.upgrade() {
        let heartbeats = driver.heartbeats().clone();
        let limit = driver.config().reply_timeout();
        drop(driver);
        let answer = tokio::time::timeout(limit, heartbeats.exchange(peer, &frame)).await;
        if let Ok(Ok(answer)) = answer {
            resting.answered(peer, sent, &offered, &answer.resting.into_iter().collect());
        }
    }
}

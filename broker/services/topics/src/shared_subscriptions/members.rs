//! The connected and absent members of a shared subscription, and their stored form. No I/O.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use fleetline_hub::devices::hub::DeviceHub;
use fleetline_settings::definitions::mqtt::MQTT;
use fleetline_types::cause::Cause;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::dispatcher::{Dispatcher, Fetch, Progress};
use super::queue::SharedMessage;
use super::rows::{GRACE_PERIOD_MS, MemberRow, ParkedRow, ShareCall, ShareRow, positions};
use crate::delivery::slow_subscribers::SlowClient;
use crate::positions::{CursorRow, Position, PositionRow};

/// Members of one share. An absent member makes room for a new member, unless messages of QoS 2 wait for it.
const MEMBERS_MAX: usize = 200;
/// The member that stands for all absent members that made room. It keeps the share alive as long as the last of them would have.
/// No client has an empty id.
const DISPLACED: &str = "";
/// A member that has acknowledged none of its messages for so long is listed as slow.
const STALLED_AFTER: Duration = Duration::from_secs(10);
/// A member that hasn't called for this long counts as absent, and other members get its messages.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Default)]
pub(super) struct Member {
    /// The numbers of its newest connection, and of the subscription there.
    pub(super) newest: (u64, u32),
    pub(super) joined: u64,
    pub(super) session: u64,
    pub(super) turn: u64,
    /// When it last finished a message or had none.
    pub(super) progressed: Option<Instant>,
    /// When it last called; `None` while it is absent.
    pub(super) last_call: Option<Instant>,
    /// When its membership ends, if it stays absent.
    pub(super) until_ms: u64,
}

impl Member {
    /// A member from the share's document. It is absent until it calls.
    pub(super) fn restored(row: &MemberRow) -> Member {
        let MemberRow { joined, until_ms, session, number, subscription, .. } = *row;
        Member { newest: (number, subscription), joined, until_ms, session, ..Member::default() }
    }
}

#[derive(Default)]
pub(super) struct ShareState {
    pub(super) dispatcher: Dispatcher,
    pub(super) members: BTreeMap<String, Member>,
    /// The members that have left most recently, with their numbers. Their earlier calls may still arrive.
    pub(super) gone: VecDeque<(String, (u64, u32))>,
    pub(super) is_changed: bool,
    /// Counts the calls that have waited for a save.
    pub(super) waiters: u64,
    pub(super) is_over: bool,
}

pub(super) fn full() -> String {
    Cause::ShareFull.attach(format!("a shared subscription has {MEMBERS_MAX} members at the most"))
}

impl ShareState {
    pub(super) fn follow_settings(&mut self, devices: &dyn DeviceHub) {
        self.dispatcher.mode = devices.settings().get(&MQTT).shared_subscriptions;
    }

    /// Whether this client is or can become a member. In a full share, the absent member whose session ends first becomes part of
    /// [`DISPLACED`]. It loses nothing, and joins again when it comes back.
    pub(super) fn make_room_for(&mut self, client: &str) -> bool {
        let count = self.members.len() - usize::from(self.members.contains_key(DISPLACED));
        if count < MEMBERS_MAX || self.members.contains_key(client) {
            return true;
        }
        let is_spare = |name: &str, member: &Member| {
            name != DISPLACED && member.last_call.is_none() && self.dispatcher.bound_to(name).is_empty()
        };
        let spare = self.members.iter().filter(|(name, member)| is_spare(name, member));
        let first = spare.min_by_key(|(_, member)| member.until_ms).map(|(name, _)| name.clone());
        let Some(first) = first.and_then(|name| self.members.remove(&name)) else { return false };
        let displaced = self.members.entry(DISPLACED.to_owned()).or_default();
        displaced.until_ms = displaced.until_ms.max(first.until_ms);
        true
    }

    pub(super) fn slow_members(&self) -> Vec<SlowClient> {
        let slow = self.members.iter().filter_map(|(client, member)| {
            let (waiting, behind) = self.dispatcher.backlog(client);
            let is_stalled = waiting > 0 && member.progressed.is_some_and(|at| at.elapsed() >= STALLED_AFTER);
            (is_stalled || behind > 0).then(|| SlowClient {
                client: client.clone(),
                waiting,
                behind,
                ..SlowClient::default()
            })
        });
        slow.collect()
    }

    /// Records a member's call. `false`: the call is outdated, because the member has left or has a newer connection.
    pub(super) fn record_call(&mut self, call: &ShareCall, now_ms: u64) -> bool {
        let newest = (call.number, call.subscription);
        if self.gone.iter().any(|(client, numbers)| *numbers == newest && *client == call.client) {
            return false;
        }
        let member = self.members.entry(call.client.clone()).or_default();
        if newest < member.newest {
            return false;
        }
        if newest > member.newest {
            (member.newest, member.turn) = (newest, 0);
        }
        if std::mem::replace(&mut member.joined, call.joined) != call.joined {
            abandon(&mut self.dispatcher, &call.client);
        }
        member.last_call = Some(Instant::now());
        if !call.done.is_empty()
            || member.progressed.is_none()
            || !self.dispatcher.has_in_flight(&call.client)
        {
            member.progressed = member.last_call;
        }
        member.session = call.session;
        member.until_ms = now_ms + u64::from(call.kept_secs) * 1000 + GRACE_PERIOD_MS;
        true
    }

    /// Marks the members as absent that haven't called for too long. Returns the absent members whose time is over, with
    /// their sessions.
    pub(super) fn check_members(&mut self, now_ms: u64) -> Vec<(String, u64)> {
        let is_lost =
            |member: &Member| member.last_call.is_some_and(|last_call| last_call.elapsed() >= MEMBER_TIMEOUT);
        let lost = self.members.iter().filter(|(_, member)| is_lost(member));
        let lost: Vec<String> = lost.map(|(client, _)| client.clone()).collect();
        for client in lost {
            self.dispatcher.leave(&client);
            if let Some(member) = self.members.get_mut(&client) {
                member.last_call = None;
            }
            self.is_changed = true;
        }
        let is_due = |member: &Member| member.last_call.is_none() && member.until_ms <= now_ms;
        let due = self.members.iter().filter(|(_, member)| is_due(member));
        due.map(|(client, member)| (client.clone(), member.session)).collect()
    }

    /// Removes a member whose time is over, unless it has come back. A member whose session still exists gets more time.
    pub(super) fn expire(&mut self, client: &str, has_ended: bool, now_ms: u64) {
        let is_due = |member: &&mut Member| member.last_call.is_none() && member.until_ms <= now_ms;
        let Some(member) = self.members.get_mut(client).filter(is_due) else { return };
        if has_ended {
            self.members.remove(client);
            abandon(&mut self.dispatcher, client);
        } else {
            member.until_ms = now_ms + GRACE_PERIOD_MS;
        }
    }

    pub(super) fn ask(&mut self, call: &ShareCall) -> Option<oneshot::Receiver<Vec<SharedMessage>>> {
        let member = self.members.get_mut(&call.client)?;
        // A fetch that was overtaken is outdated.
        if call.room == 0 || call.turn <= member.turn {
            return None;
        }
        member.turn = call.turn;
        let room = call.room as usize;
        let has = positions(&call.has).collect();
        Some(self.dispatcher.ask(&Fetch { client: &call.client, room, is_once: call.is_once, has }))
    }

    /// A member disconnects. Without a persistent session, it leaves for good.
    pub(super) fn leave(&mut self, call: &ShareCall) {
        self.gone.truncate(MEMBERS_MAX);
        self.gone.push_front((call.client.clone(), (call.number, call.subscription)));
        self.dispatcher.release(&call.client, &positions(&call.has).collect());
        self.dispatcher.leave(&call.client);
        match (call.kept_secs, self.members.get_mut(&call.client)) {
            (1.., Some(member)) => member.last_call = None,
            _ => {
                self.members.remove(&call.client);
                abandon(&mut self.dispatcher, &call.client);
            }
        }
    }

    /// The share's document, if its partitions have been read up to these positions.
    pub(super) fn row(&mut self, positions: impl Iterator<Item = Position>) -> ShareRow {
        let mut row = ShareRow::default();
        for (partition, position) in positions {
            let Progress { next, done, open } = self.dispatcher.progress(partition, position);
            row.cursors.push(CursorRow { partition: partition.0, next: next.0, done });
            row.open.extend(open.into_iter().map(|offset| PositionRow { partition: partition.0, offset }));
        }
        let parked = self.dispatcher.parked();
        row.parked = parked
            .map(|((partition, topic), from)| ParkedRow { partition: partition.0, topic, from: from.0 })
            .collect();
        for (client, member) in &self.members {
            let bound: Vec<PositionRow> =
                self.dispatcher.bound_to(client).into_iter().map(PositionRow::from).collect();
            let ((number, subscription), joined) =
                if bound.is_empty() { ((0, 0), 0) } else { (member.newest, member.joined) };
            let client = client.clone();
            let until_ms = member.until_ms;
            let session = member.session;
            row.members.push(MemberRow { client, until_ms, bound, number, subscription, joined, session });
        }
        row
    }
}

/// Drops the messages that are bound to a member whose subscription has ended.
fn abandon(dispatcher: &mut Dispatcher, client: &str) {
    let count = dispatcher.abandon(client);
    if count > 0 {
        tracing::debug!(
            client,
            count,
            "a session has ended with unfinished QoS 2 messages of a shared subscription"
        );
        metrics::counter!("fleetline_topics_abandoned_total").increment(count as u64);
    }
}

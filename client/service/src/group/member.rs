//! The member's task: joins, heartbeats, and turns assignments into partition tasks.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use fleetline_native::model::GroupAssignment;
use fleetline_native::{HubError, Reply, Request};
use fleetline_types::MemberId;
use tokio::time::Instant;

use super::context::Context;
use super::ownership::{Phase, Slot};
use super::reader::Reader;
use super::task_failures::Trouble;
use crate::cluster::wrong_reply;
use crate::error::ClientError;

/// Heartbeats in one session time-out: two may be lost.
const HEARTBEATS_PER_SESSION: u32 = 3;
/// The pause after the group has changed. Members learn of a handover only by heartbeats, and nobody reads the partition
/// meanwhile. The pause grows while nothing changes.
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// The longest pause, so that a member with a long session still notices a permanent failure soon.
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// See the module's header.
pub(super) struct Member {
    context: Arc<Context>,
    /// The id to join again with.
    member: Option<MemberId>,
    /// The timeout that the coordinator granted, which may differ from the requested timeout.
    session_timeout: Duration,
    /// When the coordinator last answered.
    alive: Instant,
    /// The time until the next heartbeat.
    pause: Duration,
    trouble: Trouble,
}

impl Member {
    pub(super) fn new(context: Arc<Context>) -> Member {
        Member {
            session_timeout: context.options.group.session_timeout,
            context,
            member: None,
            alive: Instant::now(),
            pause: PAUSE_MIN,
            trouble: Trouble::default(),
        }
    }

    /// Joins (again), and takes up the assignment.
    pub(super) async fn join(&mut self) -> Result<(), ClientError> {
        let request = Request::GroupJoin {
            group: self.context.coordinated.clone(),
            member: self.member,
            client_name: self.context.cluster.options.client_name.clone(),
            session_timeout: self.context.options.group.session_timeout,
        };
        let assignment = self.call(request).await?;
        self.on_assignment(assignment);
        Ok(())
    }

    /// Heartbeats until it is aborted.
    pub(super) async fn run(mut self) {
        loop {
            if self.context.options.handler_timeout.is_some() {
                self.context.ownership.check_presence();
            }
            self.pause().await;
            if self.is_handler_hung() {
                self.step_aside().await;
            } else if self.keep_session().await {
                continue;
            }
            self.context.ownership.lose_all();
            self.join_again().await;
        }
    }

    /// Waits until a heartbeat is due or something is to be released.
    async fn pause(&mut self) {
        let pause = self.pause.min(self.session_timeout / HEARTBEATS_PER_SESSION).min(PAUSE_MAX);
        self.pause = pause * 3 / 2;
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = self.context.ownership.poke.notified() => {}
        }
    }

    fn is_handler_hung(&self) -> bool {
        self.context
            .options
            .handler_timeout
            .is_some_and(|timeout| self.context.ownership.away_for() > timeout)
    }

    /// Leaves the group until the application calls `next` again.
    async fn step_aside(&mut self) {
        let group = &self.context.group;
        tracing::warn!(group, "the handler has exceeded its timeout; its partitions go to other members");
        if let Err(error) = self.context.leave().await {
            tracing::debug!(group, %error, "could not leave; the session will expire");
        }
        self.member = None;
        while self.is_handler_hung() {
            self.context.ownership.resumed.notified().await;
        }
    }

    /// Sends a heartbeat. Returns `false` if others may own by now what this member holds.
    async fn keep_session(&mut self) -> bool {
        let began = Instant::now();
        let left = self.session_timeout.saturating_sub(self.alive.elapsed());
        let error = match tokio::time::timeout(left, self.heartbeat()).await {
            Ok(Ok(())) => return true,
            Ok(Err(error)) => error,
            Err(_) => ClientError::Unknown { what: "heartbeat", reason: "no answer in time".into() },
        };
        tracing::debug!(group = self.context.group, %error, "heartbeat failed");
        self.trouble.on_error(&self.context, began.elapsed(), error);
        self.member.is_some() && self.alive.elapsed() < self.session_timeout
    }

    async fn join_again(&mut self) {
        let mut backoff = self.context.cluster.backoff();
        loop {
            let began = Instant::now();
            let Err(error) = self.join().await else { return };
            tracing::warn!(group = self.context.group, %error, "could not join again");
            self.trouble.on_error(&self.context, began.elapsed(), error);
            tokio::time::sleep(backoff.next()).await;
        }
    }

    async fn heartbeat(&mut self) -> Result<(), ClientError> {
        let released = self.context.ownership.released(self.context.revoke_timeout());
        let (member, generation) = {
            let state = self.context.ownership.state.lock();
            (state.member, state.generation)
        };
        let group = self.context.coordinated.clone();
        let request = Request::GroupHeartbeat { group, member, generation, released: released.clone() };
        let assignment = self.call(request).await?;
        {
            let mut state = self.context.ownership.state.lock();
            for partition in released {
                if state.slots.get(&partition).is_some_and(|slot| slot.phase == Phase::Released) {
                    state.slots.remove(&partition);
                }
            }
        }
        self.on_assignment(assignment);
        Ok(())
    }

    async fn call(&mut self, request: Request) -> Result<GroupAssignment, ClientError> {
        match self.context.call_coordinator(request).await {
            Ok(Reply::Assignment(assignment)) => {
                self.alive = Instant::now();
                self.trouble = Trouble::default();
                Ok(assignment)
            }
            Ok(_) => Err(wrong_reply().into()),
            Err(error) => {
                // The coordinator no longer knows the member.
                if matches!(error, ClientError::Hub(HubError::NotFound(_) | HubError::Fenced { .. })) {
                    self.member = None;
                }
                Err(error)
            }
        }
    }

    /// Starts what is new, revokes what is wanted elsewhere, loses what is neither owned nor wanted.
    fn on_assignment(&mut self, assignment: GroupAssignment) {
        let member = assignment.member;
        self.member = Some(member);
        if !assignment.session_timeout.is_zero() {
            self.session_timeout = assignment.session_timeout;
        }
        let ownership = &self.context.ownership;
        let mut state = ownership.state.lock();
        if state.generation != assignment.generation {
            self.pause = PAUSE_MIN;
        }
        state.member = member;
        state.generation = assignment.generation;
        let owned = BTreeSet::from_iter(assignment.owned);
        let revoking = BTreeSet::from_iter(assignment.revoking);
        let known: Vec<_> = state.slots.iter().map(|(p, slot)| (*p, slot.epoch)).collect();
        for (partition, epoch) in known {
            if !owned.contains(&(partition, epoch)) && !revoking.contains(&partition) {
                state.lose(partition);
            }
        }
        for partition in revoking {
            // Without a slot, it was granted and revoked before it was ever seen here.
            let unseen = || Slot::new(0, 0, Phase::Claiming, tokio::spawn(async {}).abort_handle());
            ownership.revoke(state.slots.entry(partition).or_insert_with(unseen));
        }
        for (partition, epoch) in owned {
            if state.is_closed || state.slots.contains_key(&partition) {
                continue;
            }
            state.last_ownership += 1;
            let number = state.last_ownership;
            // It looks for its slot under the lock that is held here.
            let reader =
                Reader { context: self.context.clone(), partition, epoch, ownership: number, member };
            let task = tokio::spawn(reader.run()).abort_handle();
            state.slots.insert(partition, Slot::new(epoch, number, Phase::Claiming, task));
        }
        drop(state);
        ownership.announce.notify_one();
    }
}

//! A consumer group member inside the broker. It joins, sends heartbeats, and starts and stops a run for each
//! partition that the coordinator assigns.
//!
//! It uses the same protocol as clients (`client/service`), directly on the `Hub`. A revoked partition is released
//! when its run has stopped or the grace period has ended. A partition that is already lost is dropped at once, and
//! its epoch fences the work in progress.
//!
//! A new revision of the function keeps the membership, so a deployment moves no partition between nodes. Each run finishes its
//! invocation, and the new revision's run follows it at once. An invocation that hangs is abandoned (`retries.rs`).
//!
//! Runs continue while the coordinator doesn't answer, because their own partitions may be healthy. If another member
//! has taken a partition meanwhile, the run is fenced by its epoch.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::stream::{GroupAssignment, HubError};
use fleetline_types::{MemberId, PartitionId};
use tokio::sync::watch;
use tokio::task::{AbortHandle, Id, JoinError, JoinSet};
use tokio::time::Instant;

use super::consumer_group::MEMBER_PREFIX;
use super::partition::{Ended, Run};
use super::{Stop, StreamFunction, report};

/// Heartbeats in one session time-out: two may be lost.
const HEARTBEATS_PER_SESSION: u32 = 3;

struct Slot {
    epoch: u64,
    stop: watch::Sender<bool>,
    run: AbortHandle,
    revoked: Option<Instant>,
    ended: Option<Ended>,
}

struct Member {
    function: Arc<StreamFunction>,
    /// The group's name at its coordinator.
    group: String,
    member: Option<MemberId>,
    generation: u64,
    session_timeout: Duration,
    slots: HashMap<PartitionId, Slot>,
    runs: JoinSet<(PartitionId, Ended)>,
}

/// Stays a member until it has to stop. Then it releases its partitions and leaves.
pub(crate) async fn member(mut revisions: watch::Receiver<Arc<StreamFunction>>, mut stop: Stop) {
    let function = revisions.borrow_and_update().clone();
    let session_timeout = function.core.options.session_timeout;
    let mut member = Member {
        group: function.coordinated(&function.group),
        function,
        member: None,
        generation: 0,
        session_timeout,
        slots: HashMap::new(),
        runs: JoinSet::new(),
    };
    member.function.stats.set_member(true);
    member.work(&mut revisions, &mut stop).await;
    member.leave().await;
    member.function.stats.set_member(false);
}

impl Member {
    /// How long a run may take to finish its invocation.
    fn grace(&self) -> Duration {
        self.function.app.host.function_timeout + self.function.core.options.stop_grace
    }

    async fn work(&mut self, revisions: &mut watch::Receiver<Arc<StreamFunction>>, stop: &mut Stop) {
        let mut retry = self.function.core.retry();
        let mut restarts = self.function.core.retry();
        while !stop.is_set() {
            let answered = match self.member {
                None => self.join().await,
                Some(member) => self.heartbeat(member).await,
            };
            match answered {
                Ok(()) => {
                    retry.reset();
                    self.function.report_progress(report::GROUP);
                }
                Err(error) => {
                    self.function.report_if_permanent(report::GROUP, &error);
                    tracing::debug!(group = self.function.group, %error, "a function's consumer group did not answer");
                    if matches!(error, HubError::NotFound(_) | HubError::Fenced { .. }) {
                        // The coordinator has expired this member. The next assignment says which partitions remain.
                        self.member = None;
                    }
                    // Retry soon, so that the coordinator hears from this member before it expires the member.
                    let wait = retry.next_delay().min(self.session_timeout / HEARTBEATS_PER_SESSION);
                    if !stop.sleep(wait).await {
                        return;
                    }
                    continue;
                }
            }
            let mut deadline = Instant::now() + self.session_timeout / HEARTBEATS_PER_SESSION;
            // A release is reported at once, everything else when the heartbeat is due.
            while Instant::now() < deadline && !self.has_released() {
                tokio::select! {
                    () = tokio::time::sleep_until(deadline) => break,
                    () = stop.stopped() => return,
                    Ok(()) = revisions.changed() => {
                        self.function = revisions.borrow_and_update().clone();
                        self.stop_runs();
                    }
                    Some(ended) = self.runs.join_next_with_id() => {
                        if self.on_end(ended) {
                            // The next assignment restarts the run. Wait a little, to avoid a busy loop.
                            deadline = deadline.min(Instant::now() + restarts.next_delay());
                        }
                    }
                }
            }
        }
    }

    async fn join(&mut self) -> Result<(), HubError> {
        let core = self.function.core.clone();
        let name = format!("{MEMBER_PREFIX}{}", core.cluster.node().0);
        let timeout = core.options.session_timeout;
        let assignment = core.hub.group_join(&self.group, self.member, &name, timeout).await?;
        self.on_assignment(assignment);
        Ok(())
    }

    async fn heartbeat(&mut self, member: MemberId) -> Result<(), HubError> {
        let now = Instant::now();
        let grace = self.grace();
        for slot in self.slots.values_mut() {
            let is_over = slot.revoked.is_some_and(|since| now.duration_since(since) >= grace);
            if is_over && slot.ended.is_none() {
                slot.run.abort();
                slot.ended = Some(Ended::Released);
            }
        }
        let released: Vec<PartitionId> = self.released().collect();
        let hub = self.function.core.hub.clone();
        let asking = hub.group_heartbeat(&self.group, member, self.generation, &released);
        let assignment = match tokio::time::timeout(self.session_timeout, asking).await {
            Ok(answer) => answer?,
            Err(_) => return Err(HubError::Unavailable("the group's coordinator".to_owned())),
        };
        released.iter().for_each(|partition| drop(self.slots.remove(partition)));
        self.on_assignment(assignment);
        Ok(())
    }

    /// Revoked partitions whose run has ended.
    fn released(&self) -> impl Iterator<Item = PartitionId> + '_ {
        let is_released = |slot: &Slot| slot.revoked.is_some() && slot.ended.is_some();
        self.slots.iter().filter(move |(_, slot)| is_released(slot)).map(|(partition, _)| *partition)
    }

    fn has_released(&self) -> bool {
        self.released().next().is_some()
    }

    fn on_assignment(&mut self, assignment: GroupAssignment) {
        self.member = Some(assignment.member);
        self.generation = assignment.generation;
        if !assignment.session_timeout.is_zero() {
            self.session_timeout = assignment.session_timeout;
        }
        let GroupAssignment { owned, revoking, .. } = assignment;
        self.slots.retain(|partition, slot| {
            let keeps = owned.contains(&(*partition, slot.epoch)) || revoking.contains(partition);
            if !keeps {
                slot.run.abort();
            }
            keeps
        });
        for partition in revoking {
            let slot = self.slots.entry(partition).or_insert_with(|| {
                // The partition was assigned and revoked before this member saw it, so there is nothing to finish.
                let (stop, _) = watch::channel(true);
                let run = self.runs.spawn(async move { (partition, Ended::Released) });
                Slot { epoch: 0, stop, run, revoked: None, ended: Some(Ended::Released) }
            });
            slot.revoked.get_or_insert_with(Instant::now);
            slot.stop.send_replace(true);
        }
        for (partition, epoch) in owned {
            if !self.slots.contains_key(&partition) {
                self.start(partition, epoch, assignment.member);
            }
        }
    }

    fn start(&mut self, partition: PartitionId, epoch: u64, member: MemberId) {
        let (sender, stop) = Stop::new();
        let function = self.function.clone();
        let run = async move {
            let run = Box::pin(Run::run(function.clone(), partition, epoch, member, stop));
            (partition, function.app.until_cutoff(run).await.unwrap_or(Ended::Released))
        };
        let run = self.runs.spawn(run);
        self.slots.insert(partition, Slot { epoch, stop: sender, run, revoked: None, ended: None });
    }

    /// Handles the end of a run. Returns whether the run should have continued.
    fn on_end(&mut self, ended: Result<(Id, (PartitionId, Ended)), JoinError>) -> bool {
        match ended {
            Ok((id, (partition, ended))) => {
                let Some(slot) = self.slots.get_mut(&partition).filter(|slot| slot.run.id() == id) else {
                    return false;
                };
                if slot.revoked.is_some() {
                    slot.ended = Some(ended);
                    return false;
                }
                if let Some(member) = self.member.filter(|_| *slot.stop.borrow()) {
                    // The run has made way for a new revision.
                    let epoch = slot.epoch;
                    self.start(partition, epoch, member);
                    return false;
                }
                // Claimed again with the next heartbeat, if it is still this member's.
                self.slots.remove(&partition);
                true
            }
            Err(error) => {
                let id = error.id();
                // An aborted run has no slot any more, or its slot is marked as aborted.
                self.slots.retain(|_, slot| slot.run.id() != id || slot.ended.is_some());
                if error.is_panic() {
                    tracing::error!(%error, group = self.function.group, "a function's partition failed");
                }
                error.is_panic()
            }
        }
    }

    fn stop_runs(&self) {
        for slot in self.slots.values() {
            slot.stop.send_replace(true);
        }
    }

    /// Stops all runs within the grace period, and leaves the group.
    async fn leave(&mut self) {
        self.stop_runs();
        let grace = self.grace();
        let all = async { while self.runs.join_next().await.is_some() {} };
        drop(tokio::time::timeout(grace, all).await);
        self.runs.shutdown().await;
        if let Some(member) = self.member.take() {
            let hub = self.function.core.hub.clone();
            let leaving = hub.group_leave(&self.group, member);
            // If this fails, the member's session expires.
            drop(tokio::time::timeout(Duration::from_secs(2), leaving).await);
        }
    }
}

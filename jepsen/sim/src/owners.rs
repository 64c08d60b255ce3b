//! Owners of a partition in a consumer group. They claim the partition, read from its checkpoint, and store new
//! checkpoints, until they are fenced or stop at random. An observer reads the checkpoint.
//!
//! Epochs come from a counter instead of the group's coordinator (`members.rs` uses the real coordinator). Each claim
//! has a higher epoch than all earlier claims. A replaced owner continues until one of its requests is fenced.

use std::time::Duration;

use fleetline_checker::{Kind, Outcome, Record, hash_bytes};
use fleetline_native::HubError;
use fleetline_types::{MemberId, Offset, situation};
use tokio::task::JoinHandle;
use tokio::time::error::Elapsed;
use tokio::time::{sleep, timeout};

use crate::rng::Rng;
use crate::stream::{REQUEST_TIMEOUT, Read, StreamClients, error_kind};

/// The number of owners that compete for the partition.
const OWNERS: u64 = 2;
/// The owners' consumer group.
const GROUP: &str = "owners";

/// The outcome of a request.
pub(crate) enum Ended<T> {
    Done(T),
    /// Another owner has claimed the partition.
    Fenced,
    /// The request had no effect.
    Refused,
    Unknown,
}

impl<T> Ended<T> {
    pub(crate) fn of(answer: Result<Result<T, HubError>, Elapsed>) -> Ended<T> {
        if let Ok(Err(error)) = &answer {
            situation(&format!("an owner is answered: {}", error_kind(error)));
        }
        match answer {
            Ok(Ok(done)) => Ended::Done(done),
            Ok(Err(HubError::Fenced { .. })) => Ended::Fenced,
            Ok(Err(error)) if error.is_definite() => Ended::Refused,
            Ok(Err(_)) | Err(_) => Ended::Unknown,
        }
    }

    pub(crate) fn outcome(&self) -> Outcome {
        match self {
            Ended::Done(_) => Outcome::Ok,
            Ended::Fenced | Ended::Refused => Outcome::Failed,
            Ended::Unknown => Outcome::Unknown,
        }
    }
}

/// An owner's identity in the history.
#[derive(Clone, Copy)]
pub(crate) struct Owner {
    pub(crate) group: &'static str,
    pub(crate) process: u32,
    pub(crate) epoch: u64,
}

impl StreamClients {
    pub(crate) fn record(&self, kind: Kind, owner: Owner, offset: Option<u64>) -> Record {
        let key = hash_bytes(owner.group.as_bytes());
        Record { key, epoch: owner.epoch, offset, ..Record::new(kind, owner.process, self.partition.0) }
    }

    pub(crate) fn start_owners(&self) -> Vec<JoinHandle<()>> {
        let mut tasks: Vec<_> =
            (0..OWNERS).map(|number| tokio::task::spawn_local(self.clone().own(number))).collect();
        tasks.push(tokio::task::spawn_local(self.clone().observe_checkpoints()));
        tasks
    }

    /// An epoch that is higher than all before it.
    pub(crate) fn next_epoch(&self) -> u64 {
        self.epoch.set(self.epoch.get() + 1);
        self.epoch.get()
    }

    async fn own(self, number: u64) {
        let mut rng = self.rng(4000 + number);
        let process = self.journal.borrow_mut().process();
        while !self.stopped() {
            let owner = Owner { group: GROUP, process, epoch: self.next_epoch() };
            if let Some(next) = self.claim(&mut rng, owner, MemberId(number + 1)).await {
                self.act(&mut rng, owner, next).await;
            }
            sleep(Duration::from_millis(rng.below(800))).await;
        }
    }

    /// Claims the partition, trying the nodes in turn. Returns the next offset to read.
    pub(crate) async fn claim(&self, rng: &mut Rng, owner: Owner, member: MemberId) -> Option<u64> {
        let begin = rng.below(self.cluster.count());
        for node_index in begin..begin + 2 * self.cluster.count() {
            if let Some(partition) = self.cluster.replica(node_index, self.partition) {
                let invoke = self.journal.borrow_mut().now();
                let answer =
                    timeout(REQUEST_TIMEOUT, partition.claim(owner.group, member, owner.epoch)).await;
                let ended = Ended::of(answer);
                let outcome = ended.outcome();
                let next = match &ended {
                    Ended::Done(found) => found.next.map(|next| next.0),
                    _ => None,
                };
                let claim = Record { outcome, ..self.record(Kind::Claim, owner, next) };
                self.journal.borrow_mut().ended(invoke, claim);
                match ended {
                    Ended::Done(_) => {
                        self.cluster.note(("claim", owner.epoch, next));
                        return Some(next.unwrap_or(0));
                    }
                    Ended::Fenced => return None,
                    Ended::Refused | Ended::Unknown => {}
                }
            }
            sleep(Duration::from_millis(5 + rng.below(40))).await;
        }
        None
    }

    /// Reads and stores checkpoints.
    async fn act(&self, rng: &mut Rng, owner: Owner, mut next: u64) {
        self.journal.borrow_mut().seek(owner.process, next);
        for _ in 0..rng.below(30) {
            if self.stopped() || !self.step(rng, owner, &mut next).await {
                return;
            }
            sleep(Duration::from_millis(1 + rng.below(60))).await;
        }
    }

    /// Reads the next records, and stores a checkpoint. Returns whether the owner may continue.
    pub(crate) async fn step(&self, rng: &mut Rng, owner: Owner, next: &mut u64) -> bool {
        let node_index = rng.below(self.cluster.count());
        match self.read(owner.process, node_index, *next).await {
            Read::Records(_, next_offset) => *next = next_offset,
            Read::Gone(start) => {
                self.journal.borrow_mut().seek(owner.process, start);
                *next = start;
            }
            Read::Failed => {}
        }
        // Occasionally store an older offset, which must have no effect.
        let stored = if rng.below(8) == 0 { rng.below(*next + 1) } else { *next };
        self.checkpoint(owner, node_index, stored).await
    }

    /// Stores a checkpoint, trying the nodes in turn from `node_index`. Returns whether the owner may continue.
    async fn checkpoint(&self, owner: Owner, node_index: u64, next: u64) -> bool {
        for node_index in node_index..node_index + self.cluster.count() {
            let Some(partition) = self.cluster.replica(node_index, self.partition) else { continue };
            let invoke = self.journal.borrow_mut().now();
            let stored = partition.checkpoint(owner.group, owner.epoch, Offset(next));
            let ended = Ended::of(timeout(REQUEST_TIMEOUT, stored).await);
            let stored = self.record(Kind::Checkpoint, owner, Some(next));
            self.journal.borrow_mut().ended(invoke, Record { outcome: ended.outcome(), ..stored });
            match ended {
                Ended::Done(()) => {
                    self.cluster.note(("checkpoint", owner.epoch, next));
                    return true;
                }
                Ended::Fenced => return false,
                Ended::Refused | Ended::Unknown => {}
            }
        }
        true
    }

    async fn observe_checkpoints(self) {
        let mut rng = self.rng(4100);
        let process = self.journal.borrow_mut().process();
        while !self.stopped() {
            let node_index = rng.below(self.cluster.count());
            let invoke = self.journal.borrow_mut().now();
            if let Some(partition) = self.cluster.replica(node_index, self.partition)
                && let Ok(Ok(found)) = timeout(REQUEST_TIMEOUT, partition.checkpoint_read(GROUP)).await
            {
                let next = found.next.map(|next| next.0);
                let owner = Owner { group: GROUP, process, epoch: found.epoch };
                let found = self.record(Kind::CheckpointRead, owner, next);
                self.journal.borrow_mut().ended(invoke, found);
                self.cluster.note(("checkpoint read", owner.epoch, next));
            }
            sleep(Duration::from_millis(rng.below(60))).await;
        }
    }
}

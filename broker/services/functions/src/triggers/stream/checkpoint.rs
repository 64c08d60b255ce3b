//! The checkpoint of one run: stores it with the changes of a batch, or later if a batch has left nothing to store.
//!
//! A checkpoint costs a Raft round, as much as the message that a function has just received. So a checkpoint that only notes
//! progress waits until it is [due](Unsaved::due), and the next commit with changes covers it too.
//!
//! Invariants:
//! 1. Each commit starts at the stored checkpoint, so a run has one commit in flight.
//! 2. Less than one full batch of processed records waits for a checkpoint.
//! 3. A run that is released stores its checkpoint first, so only a failure repeats records.

use std::sync::Arc;
use std::time::Duration;

use fleetline_devices::{Commit, ErrorReply, Op};
use fleetline_runtime::save_schedule::Unsaved;
use fleetline_types::PartitionId;
use tokio::sync::{Mutex, Notify};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::commit::{Committed, Owner};
use super::partition::Ended;
use super::{Stop, StreamFunction};

/// How often a busy run stores a waiting checkpoint.
const INTERVAL: Duration = Duration::from_secs(1);

/// An applied commit, and the changes that it has rejected, by their position.
pub(super) type Applied = (Commit, Vec<(usize, ErrorReply)>);

struct Offsets {
    stored: u64,
    stored_at: Instant,
    /// The function has processed the records before this offset.
    processed: u64,
    processed_at: Instant,
}

impl Offsets {
    fn just_stored(offset: u64) -> Offsets {
        let now = Instant::now();
        Offsets { stored: offset, stored_at: now, processed: offset, processed_at: now }
    }
}

/// See the module's header.
pub(super) struct Checkpoint {
    function: Arc<StreamFunction>,
    partition: PartitionId,
    epoch: u64,
    stop: Stop,
    offsets: Mutex<Offsets>,
    /// Notified when processed records begin to wait.
    waits: Notify,
}

impl Checkpoint {
    pub(super) fn new(function: Arc<StreamFunction>, partition: PartitionId, epoch: u64, stop: Stop) -> Self {
        let offsets = Mutex::new(Offsets::just_stored(0));
        Checkpoint { function, partition, epoch, stop, offsets, waits: Notify::new() }
    }

    pub(super) fn owner(&self) -> Owner<'_> {
        Owner { function: &self.function, partition: self.partition, epoch: self.epoch }
    }

    /// Sets the checkpoint that the claim has found.
    pub(super) async fn start_at(&self, stored: u64) {
        *self.offsets.lock().await = Offsets::just_stored(stored);
    }

    /// Notes that the records before `next` are processed, and have left nothing to store.
    pub(super) async fn advance(&self, next: u64) -> Result<(), Ended> {
        let mut offsets = self.offsets.lock().await;
        if next - offsets.stored >= self.function.app.host.event_batch as u64 {
            return self.store(&mut offsets, next, Vec::new()).await.map(drop);
        }
        if offsets.processed == offsets.stored {
            self.waits.notify_one();
        }
        (offsets.processed, offsets.processed_at) = (next, Instant::now());
        Ok(())
    }

    /// Stores the checkpoint `next` and these changes in one entry.
    pub(super) async fn commit(&self, next: u64, changes: Vec<Op>) -> Result<Applied, Ended> {
        self.store(&mut *self.offsets.lock().await, next, changes).await
    }

    /// Stores the checkpoint now, if processed records wait for it.
    pub(super) async fn flush(&self) -> Result<(), Ended> {
        let mut offsets = self.offsets.lock().await;
        let next = offsets.processed;
        if next > offsets.stored {
            self.store(&mut offsets, next, Vec::new()).await?;
        }
        Ok(())
    }

    /// Runs `processing`, and stores the waiting checkpoints meanwhile, even during a long invocation.
    pub(super) async fn store_during(&self, processing: impl Future<Output = Ended>) -> Ended {
        let ended = CancellationToken::new();
        let processing = async {
            match processing.await {
                Ended::Released => {
                    ended.cancel();
                    Ok(())
                }
                Ended::Fenced => Err(Ended::Fenced),
            }
        };
        let storing = async {
            while ended.run_until_cancelled(self.due()).await.is_some() {
                // A run that has to stop still finishes its invocation.
                if self.flush().await == Err(Ended::Fenced) {
                    return Err(Ended::Fenced);
                }
            }
            self.flush().await
        };
        futures::future::try_join(processing, storing).await.err().unwrap_or(Ended::Released)
    }

    /// Waits until a waiting checkpoint is due.
    async fn due(&self) {
        let interval = INTERVAL.min(self.function.core.options.skip_interval);
        loop {
            let Offsets { stored, stored_at, processed, processed_at } = *self.offsets.lock().await;
            let unsaved =
                Unsaved { records: processed - stored, saved_at: stored_at, moved_at: processed_at };
            match unsaved.due(interval) {
                _ if unsaved.records == 0 => self.waits.notified().await,
                due if due <= Instant::now() => return,
                due => sleep_until(due).await,
            }
        }
    }

    async fn store(&self, offsets: &mut Offsets, next: u64, changes: Vec<Op>) -> Result<Applied, Ended> {
        let commit = self.owner().make(offsets.stored, next, changes);
        let outcome = self.owner().commit(&commit, &mut self.stop.clone()).await;
        // A commit that fails ends the run, and the next claim finds out where to continue.
        offsets.processed = offsets.stored;
        match outcome {
            Committed::Done(errors) => {
                *offsets = Offsets::just_stored(next);
                Ok((commit, errors))
            }
            Committed::Fenced => Err(Ended::Fenced),
            Committed::Stopped => Err(Ended::Released),
            // One owner can't have two runs. Whatever the cause is, claim the partition again.
            Committed::Moved(to) => {
                tracing::warn!(partition = %self.partition, at = commit.first, to, "checkpoint moved without this run");
                Err(Ended::Fenced)
            }
            Committed::Refused(reason) => {
                tracing::error!(partition = %self.partition, reason, "a commit within its limits was rejected");
                Err(Ended::Fenced)
            }
        }
    }
}

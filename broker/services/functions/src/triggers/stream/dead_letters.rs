//! [`DeadLetters`], the failed records and rejected outputs of one function in one partition, as the delivery service keeps and
//! resends them.
//!
//! The delivery service's courier runs beside the partition's run. It passes each resent record to that run, which processes it
//! between two batches. So a resent record never overlaps with the partition's other invocations. A resent output (`output`) goes
//! straight to its device. Commands for a full queue are sent without an operator (`overflow`).
//!
//! Invariant: a dead letter is stored before the checkpoint passes its record, and is deleted after its outputs are delivered.
//!
//! A failed record needs room in the budget. The dead letters of a successful invocation are stored even without room, and the run then
//! stops their cause (`partition/deferred.rs`).
//!
//! Not here: the commands and the budget (`broker/services/delivery`).

mod output;
mod overflow;

use std::collections::{BTreeMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use fleetline_delivery::owners::{
    Batch, Courier, Destination, Failure, Message, Origin, Outlet, Output, Outputs, Owner, ParkedMessages,
};
use fleetline_hub::stream::{Hub, HubError};
use fleetline_runtime::page::{Page, Record};
use fleetline_runtime::retry::Retry;
use fleetline_types::{Offset, PartitionId, Term, TimestampMs, partition_of_key};
use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

pub(super) use self::output::target;
use self::overflow::Overflow;
use super::backlogs::{LetterId, SenderId, sender_id};
use super::{Stop, StreamFunction};
use crate::app::App;
use crate::bindings::hub_outputs::{HubOutputs, Rejected};
use crate::bindings::records::StreamRecord;
use crate::ids::dead_letter_owner;

/// A dead letter that an operator has resent.
pub(super) struct Resent {
    pub(super) record: StreamRecord,
    /// An error is the reason why it stays a dead letter.
    pub(super) outcome: oneshot::Sender<Result<(), String>>,
}

/// See the module's header.
pub(super) struct DeadLetters {
    function: Arc<StreamFunction>,
    log: Arc<Log>,
    parked: ParkedMessages,
    retry: Retry,
    /// The stored dead letters have been read, so the use of the budget is known.
    is_loaded: Arc<AtomicBool>,
    /// See [`DeadLetters::take_rejections`].
    rejections: Mutex<BTreeMap<Option<SenderId>, LetterId>>,
    pub(super) overflow: Arc<Overflow>,
}

impl DeadLetters {
    /// Also returns the resent records, and the task that produces them. That task never ends.
    pub(super) fn open(
        function: &Arc<StreamFunction>,
        partition: PartitionId,
        epoch: u64,
        stop: Stop,
    ) -> (DeadLetters, mpsc::Receiver<Resent>, BoxFuture<'static, ()>) {
        let core = &function.core;
        let outbox = core.dead_letters.outbox(&dead_letter_owner(&function.app.name, &function.spec.name));
        let (sender, resent) = mpsc::channel(1);
        let stream = function.trigger.named_stream.as_deref();
        let log = Arc::new(Log {
            hub: core.hub.clone(),
            partition,
            origin: stream.map_or(Origin::Devices, |name| Origin::Stream(name.into())),
            outlet: OnceLock::new(),
        });
        let courier = Courier::new(outbox.clone(), log.clone(), partition, Term(epoch));
        let (app, name) = (function.app.clone(), function.spec.name.clone());
        let overflow = Arc::new(Overflow::new(app.clone(), name.clone(), courier.parked(), stop));
        let to_run = ToRun { app, function: name, run: sender, overflow: overflow.clone() };
        log.outlet.get_or_init(|| outbox.outlet(Arc::new(to_run)));
        let is_loaded = Arc::new(AtomicBool::new(false));
        let letters = DeadLetters {
            function: function.clone(),
            is_loaded: is_loaded.clone(),
            rejections: Mutex::default(),
            log,
            parked: courier.parked(),
            retry: core.retry(),
            overflow: overflow.clone(),
        };
        let resending = courier.resending();
        let handover = core.options.revoke_grace + core.options.session_timeout;
        let retry = core.retry();
        let task = async move {
            load(&courier, partition, retry).await;
            is_loaded.store(true, Ordering::SeqCst);
            // The previous run may add dead letters until it has stopped.
            let loading_again = async {
                tokio::time::sleep(handover).await;
                load(&courier, partition, retry).await;
            };
            futures::future::join3(loading_again, resending, overflow.run()).await;
        };
        (letters, resent, task.boxed())
    }

    /// Stores a failed record, and returns whether the budget had room for it. `None` if the run had to stop first.
    pub(super) async fn add_failed(&self, record: &StreamRecord, reason: &str, stop: &Stop) -> Option<bool> {
        let letters = vec![self.letter_of(record)];
        if !self.parked.has_room_for(&letters) {
            return Some(false);
        }
        self.store(letters, reason, stop.clone()).await.then_some(true)
    }

    /// Stores the records of an invocation whose output a service has rejected. Returns `false` if the run had to stop first.
    pub(super) async fn add_invocation(&self, records: &[StreamRecord], reason: &str, stop: &Stop) -> bool {
        let letters: Vec<Output> = records.iter().map(|record| self.letter_of(record)).collect();
        self.note_rejection(records, letters.last());
        self.store(letters, reason, stop.clone()).await
    }

    /// Stores rejected outputs, each with the records of its invocation. If an output can't have a dead letter of its own, those
    /// records become dead letters instead. Returns `false` if the run had to stop first.
    pub(super) async fn add_rejected(&self, rejected: &[(&[StreamRecord], Rejected)], stop: &Stop) -> bool {
        let mut by_reason: BTreeMap<&str, Vec<Output>> = BTreeMap::new();
        let mut kept_invocations = HashSet::new();
        for (records, rejected) in rejected {
            let letters = by_reason.entry(&rejected.reason).or_default();
            match output::encode(self.letter_of(&records[0]).message, rejected) {
                Some(letter) => letters.push(letter),
                None if kept_invocations.insert(records[0].offset) => {
                    letters.extend(records.iter().map(|record| self.letter_of(record)));
                }
                None => continue,
            }
            self.note_rejection(records, letters.last());
        }
        let mut writes = Vec::with_capacity(by_reason.len());
        for (reason, letters) in by_reason {
            writes.push(self.store(letters, reason, stop.clone()));
        }
        !join_all(writes).await.contains(&false)
    }

    fn note_rejection(&self, records: &[StreamRecord], letter: Option<&Output>) {
        let Some(letter) = letter else { return };
        let is_of_one_sender = records.iter().all(|record| record.view.device == records[0].view.device);
        let sender = is_of_one_sender.then(|| sender_id(&self.function.sender_of(&records[0])));
        self.rejections
            .lock()
            .insert(sender, LetterId { offset: letter.message.offset.0, index: letter.index });
    }

    /// The senders whose invocations have had rejected outputs since the last call, each with its last dead letter. `None` stands for
    /// invocations with several senders.
    pub(super) fn take_rejections(&self) -> BTreeMap<Option<SenderId>, LetterId> {
        std::mem::take(&mut *self.rejections.lock())
    }

    pub(super) fn is_loaded(&self) -> bool {
        self.is_loaded.load(Ordering::SeqCst)
    }

    pub(super) fn has_room(&self) -> bool {
        self.parked.has_room()
    }

    /// Whether a dead letter is known to be delivered or deleted.
    pub(super) async fn is_gone(&self, letter: LetterId) -> bool {
        matches!(self.parked.get(letter.offset, letter.index).await, Ok(None))
    }

    /// Returns when the budget may have room again, or with `false` if the run has to stop.
    pub(super) async fn wait_for_room(&self, mut stop: Stop) -> bool {
        tokio::select! {
            () = self.parked.wait_for_room() => true,
            () = stop.stopped() => false,
        }
    }

    /// The cause of a wait at a full budget, and the remedy.
    pub(super) fn describe_full_budget(&self) -> String {
        self.overflow.describe_full_budget().unwrap_or_else(|| {
            format!(
                "its budget of dead letters is full; resend or delete those that `fleetline dead-letter list function:{}` shows",
                dead_letter_owner(&self.function.app.name, &self.function.spec.name)
            )
        })
    }

    fn letter_of(&self, record: &StreamRecord) -> Output {
        let (offset, enqueued) = (Offset(record.offset), TimestampMs(record.enqueued_ms));
        self.log.output(Record { offset, enqueued, view: record.view.clone() })
    }

    /// Retries until the dead letters are stored. Returns `false` if the run had to stop first.
    async fn store(&self, letters: Vec<Output>, reason: &str, mut stop: Stop) -> bool {
        let mut retry = self.retry;
        while let Err(error) = self.parked.add_dead_letters(&letters, reason).await {
            tracing::debug!(partition = %self.log.partition, %error, "storing a dead letter failed");
            if !stop.sleep(retry.next_delay()).await {
                return false;
            }
        }
        true
    }
}

/// Reads the stored dead letters, and retries until the partition answers.
pub(super) async fn load(courier: &Courier, partition: PartitionId, mut retry: Retry) {
    while let Err(error) = courier.load().await {
        tracing::debug!(%partition, %error, "reading the dead letters of a function failed, and will be retried");
        retry.wait().await;
    }
}

/// Reads the records of dead letters again. A large record is only in the log.
struct Log {
    hub: Arc<dyn Hub>,
    partition: PartitionId,
    origin: Origin,
    /// It is set after the courier, which it needs, has been created.
    outlet: OnceLock<Arc<Outlet>>,
}

impl Log {
    fn output(&self, record: Record) -> Output {
        let Record { offset, enqueued, view } = record;
        Output::new(Message {
            origin: self.origin.clone(),
            partition: self.partition,
            offset,
            enqueued,
            record: view,
        })
    }
}

#[async_trait]
impl Owner for Log {
    fn outlet(&self) -> Option<Arc<Outlet>> {
        self.outlet.get().cloned()
    }

    /// The courier asks only for its own waiting senders, and a function keeps those by itself.
    async fn outputs_from(&self, from: Offset, _wait: Duration) -> Result<Outputs, HubError> {
        Ok(Outputs { next: from, ..Outputs::default() })
    }

    async fn rebuild(&self, offset: Offset, _sender: &str, _is_held: bool) -> Result<Outputs, HubError> {
        let page = Page::read(&*self.hub, self.partition, offset, 1, Duration::ZERO).await?;
        let record = page.records().find(|record| record.offset == offset);
        let outputs = record.map(|record| self.output(record)).into_iter().collect();
        let bytes = page.batches.iter().map(|stored| stored.batch.len()).sum();
        Ok(Outputs { outputs, bytes, ..Outputs::default() })
    }
}

/// Passes resent records to the partition's run, and resent outputs to their devices.
struct ToRun {
    app: Arc<App>,
    function: String,
    run: mpsc::Sender<Resent>,
    overflow: Arc<Overflow>,
}

impl ToRun {
    async fn send_output(&self, letter: &Output) -> Result<(), Failure> {
        if let Some(key) = output::waits_for(letter)
            && self.overflow.resend(&key, letter).await?
        {
            return Ok(());
        }
        let damaged = || Failure::refused("the stored output can't be decoded");
        let op = output::decode(letter).ok_or_else(damaged)?;
        let core = &*self.app.core;
        let device = &target(&op).ok_or_else(damaged)?.device;
        let partition = partition_of_key(device.as_bytes(), core.devices.partitions());
        let must_stop = || self.run.is_closed();
        let outputs =
            HubOutputs { core, app: &self.app.name, function: &self.function, must_stop, delay: None };
        outputs.change(partition, &op).await.map_err(Failure::endpoint)?.map_err(Failure::refused)
    }
}

#[async_trait]
impl Destination for ToRun {
    async fn deliver(&self, batch: Batch<'_>) -> Result<(), Failure> {
        // A resend that follows a rollback is meant for the new revision, which may not have started here yet.
        self.app.core.devices.latest_settings().await?;
        while self.app.is_replaced() {
            tokio::time::sleep(self.app.core.options.scale_interval).await;
        }
        let stopped = || Failure::endpoint("the function has stopped in this partition");
        for letter in batch.outputs {
            if output::is_output(letter) {
                self.send_output(letter).await?;
                continue;
            }
            let Message { offset, enqueued, record, .. } = &letter.message;
            let record = StreamRecord { offset: offset.0, enqueued_ms: enqueued.0, view: record.clone() };
            let (outcome, processed) = oneshot::channel();
            self.run.send(Resent { record, outcome }).await.map_err(|_| stopped())?;
            processed.await.map_err(|_| stopped())?.map_err(Failure::refused)?;
        }
        Ok(())
    }
}

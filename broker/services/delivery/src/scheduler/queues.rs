//! Serves the queues of documents: the copied messages of a failing or slow sender, and those that were resent or set aside.

use fleetline_hub::stream::HubError;
use fleetline_routes::Output;
use fleetline_runtime::documents::Versioned;
use fleetline_types::Offset;
use futures::future::try_join_all;
use tokio::time::Instant;

use super::dispatch::{Dispatch, OVERTAKERS_MAX, SUSPECT_FAILURES, Source, overtakers};
use super::lane::Lane;
use super::{Scheduler, pause_after};
use crate::failure::Failure;
use crate::limit::Attempt;
use crate::outlet::Outlet;
use crate::parked::{Change, Parked, ParkedId, Queue};

/// A job takes the documents of one batch, within these weights.
const WEIGHT_MIN: usize = 64;
const WEIGHT_MAX: usize = 500;
/// A job reads no further record after this many bytes.
const RECORD_BYTES_MAX: usize = 1 << 20;
/// How long a message is retried.
const RETRY_MS: u64 = 24 * 60 * 60 * 1000;
const TOO_LARGE: &str =
    "an earlier release didn't store this large message, and the log or the routes no longer provide it";

/// A document with the outputs to send for it. A held message has at most one.
struct Item {
    id: ParkedId,
    version: u64,
    parked: Parked,
    outputs: Vec<Output>,
}

impl Item {
    fn deletion(&self) -> Change {
        Change { id: self.id, version: self.version, parked: None }
    }

    /// Why it fails without a call.
    fn defect(&self) -> Option<Failure> {
        let defect = self.outputs.iter().find_map(|output| output.defect.as_deref());
        defect.or(self.outputs.is_empty().then_some(TOO_LARGE)).map(Failure::refused)
    }
}

impl Scheduler {
    /// Sends the first messages of a queue. A retry has its token already.
    pub(super) async fn serve_queue(&self, queue: Queue) -> Queue {
        if !queue.has_failed && self.parking.progress.endpoint.limit.is_failing() {
            self.token(Some(queue.parked_ms)).await;
        }
        let _open = self.parking.calls.open().await;
        if let Some(outlet) = self.owner.outlet() {
            pause_after(self.send_queue(&queue, &outlet).await).await;
        }
        queue
    }

    async fn send_queue(&self, queue: &Queue, outlet: &Outlet) -> Result<(), HubError> {
        let _shared = self.sending.read().await;
        let is_held = queue.held_sender.is_some();
        let weight =
            if is_held { outlet.limits.batch_outputs.clamp(WEIGHT_MIN, WEIGHT_MAX) } else { WEIGHT_MIN };
        let ids = self.parking.index.lock().first_of(queue, self.passed(outlet), weight);
        if let (true, Some(last)) = (is_held, ids.last()) {
            self.save_checkpoint(outlet, last.offset + 1).await?;
        }
        let items = self.load(&ids, is_held).await?;
        let mut dispatch =
            Dispatch::new(self, outlet, if is_held { Source::Waiting } else { Source::Resent });
        let mut changes = Vec::new();
        // Resent messages have no position in the destination, so a failed batch of them could arrive twice.
        let share_lane = |a: &Item, b: &Item| is_held && a.defect().is_none() && b.defect().is_none();
        let groups: Vec<&[Item]> = items.chunk_by(share_lane).collect();
        for group in groups {
            dispatch.attempt = if group[0].parked.retries > 0 { Attempt::Retry } else { Attempt::First };
            let goes_on = self.send_items(&dispatch, queue, group, &mut changes).await?;
            if !goes_on || Instant::now() >= dispatch.deadline {
                break;
            }
        }
        self.parking.change(changes).await.map(drop)
    }

    /// Sends one item, or several items with one output each. Returns whether all of them have left the queue.
    async fn send_items(
        &self,
        dispatch: &Dispatch<'_>,
        queue: &Queue,
        items: &[Item],
        changes: &mut Vec<Change>,
    ) -> Result<bool, HubError> {
        let mut lane = Lane::new(items.iter().flat_map(|item| item.outputs.clone()).collect());
        let mut done = 0;
        loop {
            let outcome = match items[done].defect() {
                Some(defect) => Err(defect),
                None => dispatch.send(&mut lane).await.map_err(|failed| failed.failure),
            };
            let reached = if items.len() > 1 {
                lane.finished
            } else {
                usize::from(outcome.is_ok() && lane.rest().is_empty())
            };
            changes.extend(items[done..reached].iter().map(Item::deletion));
            let Err(failure) = outcome else { return Ok(reached == items.len()) };
            self.overtake(dispatch.outlet, queue, &items[reached], &failure).await?;
            let change = self.failed(&items[reached], &failure);
            let is_waiting = change.parked.as_ref().is_some_and(|parked| parked.next_attempt_ms.is_some());
            changes.push(change);
            // The next delivery moves the sender's position past this message.
            let goes_on = self.parking.change(std::mem::take(changes)).await? && !is_waiting;
            done = reached + 1;
            if !goes_on || done == items.len() {
                return Ok(goes_on);
            }
            lane.pass();
        }
    }

    /// Tries later messages of a queue, if its first message keeps causing server errors. A success lets [`Scheduler::failed`] set
    /// that message aside.
    async fn overtake(
        &self,
        outlet: &Outlet,
        queue: &Queue,
        failed: &Item,
        failure: &Failure,
    ) -> Result<(), HubError> {
        let (index, sender, failures) =
            (&self.parking.index, failed.parked.key.as_str(), failed.parked.retries + 1);
        let is_suspect = failed.parked.is_held && failure.is_suspect() && failures >= SUSPECT_FAILURES;
        if !is_suspect || index.lock().is_overtaken(sender, failed.id) {
            return Ok(());
        }
        let ids: Vec<ParkedId> =
            index.lock().ready(queue, u64::MAX).filter(|id| *id > failed.id).take(OVERTAKERS_MAX).collect();
        let mut items = self.load(overtakers(&ids, failures), true).await?;
        items.retain(|item| item.outputs.first().is_some_and(|output| outlet.inspect(output).is_ok()));
        let later: Vec<Output> = items.iter().map(|item| item.outputs[0].clone()).collect();
        let dispatch = Dispatch { attempt: Attempt::Retry, ..Dispatch::new(self, outlet, Source::Waiting) };
        let Some(at) = dispatch.overtake(&later).await else { return Ok(()) };
        index.lock().overtaken(sender, items[at].id);
        self.parking.change(vec![items[at].deletion()]).await.map(drop)
    }

    /// Completes the documents that were stored without their large output, as far as the log still has their records.
    pub(super) async fn add_outputs(&self) -> Result<(), HubError> {
        let _alone = self.sending.write().await;
        let incomplete = self.parking.index.lock().without_output.clone();
        for id in incomplete {
            let Versioned { version, value: Some(parked) } = self.parking.get(id).await? else { continue };
            let Some(offset) = parked.offset else { continue };
            let rebuilt = self.owner.rebuild(Offset(offset), &parked.key, parked.is_held).await?;
            if let parked @ Some(_) = self.parking.completed(&parked, &parked.outputs(id, &rebuilt.outputs)) {
                self.parking.change(vec![Change { id, version, parked }]).await?;
            }
        }
        Ok(())
    }

    /// Reads the documents, up to the first document that has left the queue. Each record is evaluated once.
    async fn load(&self, ids: &[ParkedId], is_held: bool) -> Result<Vec<Item>, HubError> {
        let mut reads = Vec::with_capacity(ids.len());
        for id in ids {
            reads.push(self.parking.get(*id));
        }
        let documents = try_join_all(reads).await?;
        let (mut items, mut bytes) = (Vec::new(), 0);
        let (mut rebuilt_offset, mut rebuilt) = (None, Vec::new());
        for (id, Versioned { version, value }) in ids.iter().copied().zip(documents) {
            let waiting =
                value.filter(|parked| parked.next_attempt_ms.is_some() && parked.is_held == is_held);
            let Some(parked) = waiting else { break };
            if parked.offset != rebuilt_offset {
                if bytes >= RECORD_BYTES_MAX {
                    break;
                }
                (rebuilt_offset, rebuilt) = (parked.offset, Vec::new());
                if let Some(offset) = parked.offset {
                    let record = self.owner.rebuild(Offset(offset), &parked.key, is_held).await?;
                    bytes += record.bytes;
                    rebuilt = record.outputs;
                }
            }
            items.push(Item { id, version, outputs: parked.outputs(id, &rebuilt), parked });
        }
        Ok(items)
    }

    /// Schedules the next attempt, or gives the message up. Without room in the budget, a held message stays in its queue.
    fn failed(&self, item: &Item, failure: &Failure) -> Change {
        let Item { id, version, .. } = *item;
        let mut parked =
            self.parking.completed(&item.parked, &item.outputs).unwrap_or_else(|| item.parked.clone());
        let (endpoint, now_ms) = (&self.parking.progress.endpoint, self.parking.devices.now_ms());
        let others_succeed = parked.retries > 0 && endpoint.accepted_ms() > parked.failed_ms;
        let is_final = matches!(failure, Failure::Refused { .. })
            || (others_succeed && now_ms >= parked.parked_ms + RETRY_MS);
        let has_room = !parked.is_held || self.parking.index.lock().has_room_for_dead();
        if !is_final || !has_room {
            if failure.is_suspect() && has_room && self.parking.index.lock().is_overtaken(&parked.key, id) {
                parked.is_held = false;
            }
            parked.retry(failure, now_ms);
            endpoint.resend_failed(failure);
            return Change { id, version, parked: Some(parked) };
        }
        if parked.is_held {
            self.parking.index.lock().hold(&parked.key, id, None);
        }
        parked.give_up(&failure.reason(), now_ms);
        endpoint.gave_up(&id.to_string(), &parked.reason);
        Change { id, version, parked: Some(parked) }
    }
}

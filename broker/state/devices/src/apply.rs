//! Applies device commands one at a time. A command and the state produce rows, effects and a reply,
//! deterministically.
//!
//! A refused command changes nothing, because each command checks everything before its first write. The exception is a send
//! to a queue that is longer than its limit: it ends the expired messages even if the queue stays full.

mod after_loss;
mod assignments;
mod cloud_to_device;
mod documents;
mod edge_gateways;
mod events;
mod feedback;
mod fences;
mod import;
mod indexes;
mod jobs;
mod moves;
mod registry;
mod sessions;
mod twins;
mod uploads;

pub(crate) use cloud_to_device::is_locked;
pub use registry::EDGE_MODULES;
pub(crate) use registry::is_hub_module;

use fleetline_state::{StateBatch, StateError};
use fleetline_types::{Feature, LogId, mutant};

use crate::command::{Bulk, BulkItem, DeviceCommand, DeviceReply, GuardedBulk, Op, check_level};
use crate::error::DeviceError;
use crate::state::{DeviceState, Fail};

pub(crate) type Applied = Result<DeviceReply, Fail>;

impl DeviceState {
    /// Applies one command.
    ///
    /// # Errors
    /// When rows can't be read: the replica must stop.
    pub fn apply(
        &mut self,
        id: LogId,
        command: &DeviceCommand,
        out: &mut StateBatch,
    ) -> Result<DeviceReply, StateError> {
        if let Err(error) = command.check_by(&self.limits) {
            return Ok(error.reply());
        }
        // Fields of level 2 were always applied at any level, so only later operations are refused here.
        if let Err(error) = check_level(command.level(), self.level.max(Feature::Fleet.level() - 1)) {
            return Ok(error.reply());
        }
        self.now = command.now_ms;
        self.feedback = None;
        // Each change in an entry needs a distinct number, for sequence numbers and epochs.
        self.at = id.index.0 << 8;
        match &command.op {
            Some(Op::Bulk(Bulk { ops })) => {
                let replies = ops.iter().map(|item| self.item(item, out)).collect::<Result<_, _>>()?;
                Ok(DeviceReply { replies, ..DeviceReply::default() })
            }
            Some(Op::GuardedBulk(bulk)) => self.guarded_bulk(bulk, out),
            Some(op) => self.answered(op, out),
            None => Ok(DeviceError::invalid("an empty command").reply()),
        }
    }

    fn guarded_bulk(&mut self, bulk: &GuardedBulk, out: &mut StateBatch) -> Result<DeviceReply, StateError> {
        if bulk.new_documents > 0
            && let Err(error) = self.check_room(bulk.new_documents.into())
        {
            return self.refuse_bulk(&bulk.ops, error.reply(), out);
        }
        let mut replies = Vec::with_capacity(bulk.ops.len());
        for item in &bulk.ops {
            let mut reply = self.item(item, out)?;
            if replies.is_empty() {
                if reply.error.is_some() && !mutant("a guarded bulk ignores its guard") {
                    return self.refuse_bulk(&bulk.ops, reply, out);
                }
            } else if let Some(key) = item.op.as_ref().and_then(Op::job_key).filter(|_| bulk.job != 0) {
                self.note_outcome(bulk.job, key, &reply, out)?;
                (reply.device, reply.twin) = (None, None);
            }
            replies.push(reply);
        }
        Ok(DeviceReply { replies, ..DeviceReply::default() })
    }

    /// Applies one change of a bulk.
    fn item(&mut self, item: &BulkItem, out: &mut StateBatch) -> Result<DeviceReply, StateError> {
        let reply = match &item.op {
            Some(op) => self.answered(op, out)?,
            None => DeviceError::invalid("an empty change").reply(),
        };
        self.at += u64::from(!mutant("changes of one entry share their number"));
        Ok(reply)
    }

    fn answered(&mut self, op: &Op, out: &mut StateBatch) -> Result<DeviceReply, StateError> {
        let before = (self.head, self.effects.len(), out.ops.len());
        let result = if self.lost.any() { self.one_after_loss(op, out) } else { self.one(op, out) };
        // A send ends expired messages first. An import and an arrival have several steps, and damaged rows can fail a later one.
        debug_assert!(
            !matches!(result, Err(Fail::Refused(_)))
                || matches!(op, Op::SendCommand(_) | Op::ImportDevice(_) | Op::Arrive(_))
                || before == (self.head, self.effects.len(), out.ops.len()),
            "invariant: a refused command changes nothing"
        );
        match result {
            Ok(reply) => Ok(reply),
            Err(Fail::Refused(error)) => Ok(error.reply()),
            Err(Fail::State(error)) => Err(error),
        }
    }

    fn one(&mut self, op: &Op, out: &mut StateBatch) -> Applied {
        self.check_not_moving(op)?;
        match op {
            Op::PutDevice(put) => self.put_device(put, out),
            Op::DeleteDevice(delete) => self.delete_device(delete, out),
            Op::PatchTwin(patch) => self.patch_twin(patch, out),
            Op::PatchReported(patch) => self.patch_reported(patch, out),
            Op::OpenSession(open) => self.open_session(open, out),
            Op::CloseSession(close) => self.close_session(close, out),
            Op::NoteActivity(note) => self.note_activity(note, out),
            Op::Subscribe(subscribe) => self.subscribe(subscribe, out),
            Op::SendCommand(send) => self.send_command(send, out),
            Op::LockCommand(lock) => self.lock_command(lock, out),
            Op::SettleCommand(settle) => self.settle_command(settle, out),
            Op::NoteDelivery(note) => self.note_delivery(note, out),
            Op::PurgeCommands(purge) => self.purge_commands(purge, out),
            Op::ExpireCommands(expire) => self.expire_commands(&expire.keys, out),
            Op::LockFeedback(lock) => self.lock_feedback(lock, out),
            Op::SettleFeedback(settle) => self.settle_feedback(settle, out),
            Op::BeginUpload(begin) => self.begin_upload(begin, out),
            Op::FinishUpload(finish) => self.finish_upload(finish, out),
            Op::PutDocument(put) => self.put_document(put, out),
            Op::Emit(emit) => self.emit_event(emit, out),
            Op::NoteResult(note) => self.note_result(note, out),
            Op::DropJob(job) => Ok(self.drop_job(job.job, out)),
            Op::Configure(configure) => self.configure(configure, out),
            Op::SetUpdateToken(set) => self.set_update_token(set, out),
            Op::Report(report) => self.report(report, out),
            Op::SetIndexes(set) => Ok(self.set_indexes(set, out)),
            Op::Reindex(reindex) => Ok(self.reindex(reindex.twins, out)?),
            Op::ImportDevice(import) => self.import_device(import, out),
            Op::Depart(depart) => self.depart(depart, out),
            Op::Arrive(arrive) => self.arrive(arrive, out),
            Op::Bulk(_) | Op::GuardedBulk(_) => {
                Err(DeviceError::invalid("bulk changes cannot be nested").into())
            }
        }
    }
}

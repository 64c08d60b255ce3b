//! Job results, and the counts of results and assignments. A count changes in the same entry as the rows that it counts.

use fleetline_state::{KeyKind, StateBatch, StateError};
use fleetline_types::Feature;

use super::Applied;
use crate::command::{DeviceReply, NoteResult};
use crate::error::DeviceError;
use crate::rows::{
    CountRow, Counted, DeviceKey, JobResultRow, count_key, count_prefix, job_state, result_key,
};
use crate::state::DeviceState;

impl DeviceState {
    pub(super) fn note_result(&mut self, note: &NoteResult, out: &mut StateBatch) -> Applied {
        let old = self.job_result(note.job, &note.key)?;
        let current = old.as_ref().map_or(0, |row| row.state);
        if let Some(expected) = note.expected.filter(|expected| *expected != current) {
            let what = "state of the job result";
            return Err(DeviceError::Precondition {
                what,
                current: current.into(),
                expected: expected.into(),
            }
            .into());
        }
        self.put_result(note.job, &note.key, old, note.result.clone(), out)?;
        Ok(DeviceReply::default())
    }

    /// Records the reply to a job's change. A job can change an identity several times, and the first failure is kept.
    pub(super) fn note_outcome(
        &mut self,
        job: u64,
        key: &DeviceKey,
        reply: &DeviceReply,
        out: &mut StateBatch,
    ) -> Result<(), StateError> {
        let old = self.job_result(job, key)?;
        if old.as_ref().is_some_and(|row| row.state == job_state::FAILED) {
            return Ok(());
        }
        let (state, error_code) =
            reply.error.as_ref().map_or((job_state::COMPLETED, 0), |error| (job_state::FAILED, error.code));
        self.put_result(job, key, old, JobResultRow { state, error_code, ..JobResultRow::default() }, out)
    }

    pub(super) fn drop_job(&mut self, job: u64, out: &mut StateBatch) -> DeviceReply {
        self.delete_prefix(out, KeyKind::JobResult, job.to_be_bytes().to_vec());
        self.delete_prefix(out, KeyKind::Count, count_prefix(Counted::Job, job));
        if Feature::RepeatedUpdates.is_enabled_at(self.level) {
            self.delete_prefix(out, KeyKind::Count, count_prefix(Counted::Rollout, job));
        }
        DeviceReply::default()
    }

    pub(super) fn count(
        &mut self,
        of: Counted,
        number: u64,
        state: u32,
        change: i64,
        out: &mut StateBatch,
    ) -> Result<(), StateError> {
        let key = count_key(of, number, state);
        let old: CountRow = self.row(KeyKind::Count, &key)?.unwrap_or_default();
        match old.devices.saturating_add_signed(change) {
            0 => self.delete(out, KeyKind::Count, key),
            devices => self.put(out, KeyKind::Count, key, &CountRow { devices }),
        }
        Ok(())
    }

    fn job_result(&self, job: u64, key: &DeviceKey) -> Result<Option<JobResultRow>, StateError> {
        self.row(KeyKind::JobResult, &result_key(job, key))
    }

    fn put_result(
        &mut self,
        job: u64,
        key: &DeviceKey,
        old: Option<JobResultRow>,
        new: JobResultRow,
        out: &mut StateBatch,
    ) -> Result<(), StateError> {
        if let Some(old) = &old {
            self.count(Counted::Job, job, old.state, -1, out)?;
        }
        self.count(Counted::Job, job, new.state, 1, out)?;
        let mut row = JobResultRow { created_ms: self.now, changed_ms: self.now, ..new };
        if let Some(old) = old {
            (row.created_ms, row.generation) = (old.created_ms, old.generation);
        }
        self.put(out, KeyKind::JobResult, result_key(job, key), &row);
        Ok(())
    }
}

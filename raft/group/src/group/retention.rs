//! Frees the beginning of a group's log. Called by retention in `broker/state/partition`.
//!
//! Invariant: only entries whose effects the state store has flushed are purged, because a start applies the others again.

use std::fmt;
use std::sync::atomic::Ordering;
use std::time::Duration;

use fleetline_types::{LogIndex, mutant};

use super::Group;
use crate::error::GroupError;

impl Group {
    /// The last entry whose effects the state store has flushed, as far as that is known.
    pub fn flushed(&self) -> Option<LogIndex> {
        self.flushed.load(Ordering::Acquire).checked_sub(1).map(LogIndex)
    }

    /// The effects of all entries up to `index` are flushed.
    pub fn set_flushed(&self, index: LogIndex) {
        self.flushed.fetch_max(index.0 + 1, Ordering::AcqRel);
    }

    /// Moves the logical purge point up to `upto`, which the state store must have flushed: a start applies
    /// again what comes behind that.
    pub async fn compact(&self, upto: LogIndex, patience: Duration) -> Result<(), GroupError> {
        let raft_error = |error: &dyn fmt::Display| GroupError::Raft(error.to_string());
        self.raft.trigger().snapshot().await.map_err(|e| raft_error(&e))?;
        let target = Some(upto.0);
        self.raft
            .wait(Some(patience))
            .metrics(|m| m.snapshot.map(|id| id.index) >= target, "snapshot made")
            .await
            .map_err(|e| raft_error(&e))?;
        self.raft.trigger().purge_log(upto.0).await.map_err(|e| raft_error(&e))?;
        self.raft
            .wait(Some(patience))
            .metrics(|m| m.purged.map(|id| id.index) >= target, "log purged")
            .await
            .map(drop)
            .map_err(|e| raft_error(&e))
    }

    /// Frees the entries before `first`, except those whose changes are not flushed, because a restart applies them
    /// again. Needs no free space.
    ///
    /// # Errors
    /// If consensus has stopped, takes longer than `patience`, or the disk fails. The caller should retry.
    pub async fn release(&self, first: LogIndex, patience: Duration) -> Result<(), GroupError> {
        let Some(flushed) = self.flushed() else {
            return Ok(());
        };
        let first = if mutant("the log goes before the state that came of it is flushed") {
            first
        } else {
            first.min(flushed)
        };
        let state = self.log.state(self.group);
        if first <= state.first_retained || first.0 == 0 {
            return Ok(());
        }
        let purge_to = LogIndex(first.0 - 1);
        if state.purged.is_none_or(|purged| purged.index < purge_to) {
            self.compact(purge_to, patience).await?;
        }
        Ok(self.log.retain_from(self.group, first)?)
    }
}

//! Frees the beginning of a group's log. Called by retention in `broker/state/partition`.
//!
//! Invariant: only entries whose effects the state store has flushed are purged, because a start applies the others again.
//!
//! Entries that a transfer, a backup or a slow follower needs are kept while the disk has room (`log_holds`).

use std::fmt;
use std::sync::atomic::Ordering;
use std::time::Duration;

use fleetline_types::{LogIndex, mutant, situation};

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
    /// again what comes behind that. The new point becomes durable with the log's next sync.
    pub async fn compact(&self, upto: LogIndex, time_limit: Duration) -> Result<(), GroupError> {
        let raft_error = |error: &dyn fmt::Display| GroupError::Raft(error.to_string());
        self.raft.trigger().snapshot().await.map_err(|e| raft_error(&e))?;
        let target = Some(upto.0);
        self.raft
            .wait(Some(time_limit))
            .metrics(|m| m.snapshot.map(|id| id.index) >= target, "snapshot made")
            .await
            .map_err(|e| raft_error(&e))?;
        self.raft.trigger().purge_log(upto.0).await.map_err(|e| raft_error(&e))?;
        self.raft
            .wait(Some(time_limit))
            .metrics(|m| m.purged.map(|id| id.index) >= target, "log purged")
            .await
            .map(drop)
            .map_err(|e| raft_error(&e))
    }

    /// Frees the entries before `first`, except those whose changes are not flushed, because a restart applies them
    /// again, and those that are held. Needs no free space.
    ///
    /// # Errors
    /// If consensus has stopped, takes longer than `time_limit`, or the disk fails. The caller should retry.
    pub async fn release(&self, first: LogIndex, time_limit: Duration) -> Result<(), GroupError> {
        let Some(flushed) = self.flushed() else {
            return Ok(());
        };
        let first = if mutant("the log goes before the state that came of it is flushed") {
            first
        } else {
            first.min(flushed)
        };
        let holds = self.snapshots.holds();
        let followers: Vec<_> =
            self.status().replicas.iter().map(|replica| (replica.node, replica.matched)).collect();
        holds.observe(first, &followers);
        let state = self.log.state(self.group);
        let held = || holds.first_held(state.first_retained).filter(|held| *held < first);
        let is_held = first > state.first_retained && held().is_some();
        let growth = holds.growth(is_held.then(|| self.log.stats().bytes));
        let may_hold =
            || self.snapshots.has_room_to_hold(growth) && !mutant("retention ignores holds on the log");
        let allowed = || held().filter(|_| may_hold()).unwrap_or(first);
        let first = allowed();
        if is_held && held().is_some_and(|held| held < first) {
            situation("a nearly full disk ends a hold on the log");
            tracing::warn!(
                group = %self.group,
                "the disk is nearly full, so retention deletes entries that a backup or a replica still needs; it has to start over"
            );
        } else if is_held {
            situation("the log is held against retention");
        }
        if first <= state.first_retained || first.0 == 0 {
            return Ok(());
        }
        let purge_to = LogIndex(first.0 - 1);
        if state.purged.is_none_or(|purged| purged.index < purge_to) {
            self.compact(purge_to, time_limit).await?;
        }
        // A hold may have begun during the purge.
        self.log.retain_from(self.group, first.min(allowed()))?;
        self.snapshots.discard_stale().await;
        Ok(())
    }
}

//! Frees the beginning of a group's log. Called by retention in `broker/state/partition`.
//!
//! Invariant: only entries whose effects the state store has flushed are purged, because a start applies the others again.
//!
//! Entries that a transfer, a backup or a follower needs are kept within limits (`log_holds`).

use std::fmt;
use std::sync::atomic::Ordering;
use std::time::Duration;

use fleetline_types::{LogIndex, mutant, situation};

use super::Group;
use crate::error::GroupError;

/// How long a purge waits for followers that are only a moment behind.
const STREAM_GRACE: Duration = Duration::from_secs(1);

fn raft_error(error: impl fmt::Display) -> GroupError {
    GroupError::Raft(error.to_string())
}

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
        self.request_purge(upto, time_limit).await?;
        self.purged(upto, time_limit).await
    }

    async fn request_purge(&self, upto: LogIndex, time_limit: Duration) -> Result<(), GroupError> {
        self.raft.trigger().snapshot().await.map_err(raft_error)?;
        self.raft
            .wait(Some(time_limit))
            .metrics(|m| m.snapshot.map(|id| id.index) >= Some(upto.0), "snapshot made")
            .await
            .map_err(raft_error)?;
        self.raft.trigger().purge_log(upto.0).await.map_err(raft_error)
    }

    async fn purged(&self, upto: LogIndex, time_limit: Duration) -> Result<(), GroupError> {
        let wait = self.raft.wait(Some(time_limit));
        let purged = wait.metrics(|m| m.purged.map(|id| id.index) >= Some(upto.0), "log purged").await;
        purged.map(drop).map_err(raft_error)
    }

    /// Like [`Group::compact`]. openraft postpones a purge while a stream needs the entries, so such streams are ended, and their
    /// followers get a snapshot.
    async fn purge_past_followers(&self, upto: LogIndex, time_limit: Duration) -> Result<(), GroupError> {
        self.request_purge(upto, time_limit).await?;
        if self.purged(upto, STREAM_GRACE.min(time_limit)).await.is_ok() {
            return Ok(());
        }
        situation("a purge ends a follower's stream");
        let behind = self.status().replicas.into_iter().filter(|replica| replica.matched < Some(upto));
        self.snapshots.holds().overtake(behind.map(|replica| replica.node).collect());
        self.purged(upto, time_limit).await
    }

    /// Decides which followers hold the entries before `wanted`.
    async fn hold_for_followers(&self, wanted: LogIndex) {
        let state = self.log.state(self.group);
        let sendable =
            state.first_retained.max(state.purged.map_or(LogIndex(0), |purged| purged.index.next()));
        let status = self.status();
        // A learner that has confirmed nothing is new. Such a voter may lack only the latest entries.
        let unknown = |node| status.voters.contains(&node).then_some(LogIndex(0));
        let others = status.replicas.iter().filter(|replica| replica.node != self.node);
        let followers: Vec<_> = others
            .map(|replica| (replica.node, replica.matched.map(LogIndex::next).or(unknown(replica.node))))
            .collect();
        let is_any_behind = sendable < wanted && followers.iter().any(|(_, first)| *first < Some(wanted));
        let rows_bytes = if is_any_behind { self.snapshots.rows_bytes().await } else { None };
        let size = |first| self.log.bytes_in(self.group, first..wanted);
        self.snapshots.holds().observe(sendable..wanted, &followers, size, rows_bytes);
    }

    /// Frees the entries before `first`, except those whose changes are not flushed, because a restart applies them
    /// again, and those that are held. Needs no free space.
    ///
    /// # Errors
    /// If consensus has stopped, takes longer than `time_limit`, or the disk fails. The caller should retry.
    pub async fn release(&self, first: LogIndex, time_limit: Duration) -> Result<(), GroupError> {
        self.snapshots.discard_stale();
        let Some(flushed) = self.flushed() else {
            return Ok(());
        };
        let first = if mutant("the log goes before the state that came of it is flushed") {
            first
        } else {
            first.min(flushed)
        };
        let holds = self.snapshots.holds();
        self.hold_for_followers(first).await;
        let state = self.log.state(self.group);
        let held = || holds.first_held().filter(|held| *held < first);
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
            self.purge_past_followers(purge_to, time_limit).await?;
        }
        // A hold may have begun during the purge.
        Ok(self.log.retain_from(self.group, first.min(allowed()))?)
    }
}

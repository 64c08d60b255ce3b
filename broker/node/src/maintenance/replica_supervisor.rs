//! Keeps the replicas of this node running: starts and deletes them as the placement changes, flushes their state, expires
//! silent members of consumer groups, and stops the node when a Raft group fails.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::periodic;
use fleetline_raft_driver::Driver;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::control_group::Control;
use crate::placement::intervals::ticks;
use crate::recovery::online::OnlineRecovery;
use crate::replicas::LocalReplicas;

/// The background tasks that look after local replicas.
#[derive(Clone)]
pub(crate) struct Supervisor {
    pub(crate) driver: Arc<Driver>,
    pub(crate) control: Control,
    pub(crate) hosting: Arc<LocalReplicas>,
    pub(crate) recovery: OnlineRecovery,
    /// Receives the reason why the node must stop.
    pub(crate) failed: watch::Sender<Option<String>>,
}

impl Supervisor {
    /// The state is flushed at each `flush_interval`, and whenever the log has grown by `flush_bytes`.
    pub(crate) fn start(self, flush_interval: Duration, flush_bytes: Option<u64>, tasks: &mut JoinSet<()>) {
        tasks.spawn(self.clone().follow_placement());
        tasks.spawn(self.clone().flush_state(flush_interval, flush_bytes));
        tasks.spawn(self.watch_groups());
    }

    async fn follow_placement(self) {
        let mut changes = self.control.watch();
        let mut known = BTreeSet::new();
        let mut ticks = ticks(Duration::from_secs(5));
        if let Err(error) = self.hosting.finish_stream_removals(&self.control.streams()).await {
            self.fail(format!("the remains of a removed replica can't be deleted: {error}"));
            return;
        }
        loop {
            changes.mark_unchanged();
            let state = self.recovery.follow().await;
            self.driver.fill_replicas_at(state.move_rate());
            if let Err(error) = self.hosting.follow(&state, &mut known).await {
                self.fail(format!("a partition can't be started: {error}"));
                return;
            }
            if let Err(error) = self.hosting.remove_deleted_streams(&state.streams(), &state.placements).await
            {
                self.fail(format!("a replica of a deleted stream can't be removed: {error}"));
                return;
            }
            tokio::select! {
                changed = changes.changed() => match changed {
                    Ok(()) => continue,
                    Err(_) => return,
                },
                _ = ticks.tick() => {}
            }
            if let Err(error) = self.hosting.end_doubt(&self.control).await {
                self.fail(format!("the list of earlier partitions can't be written to the log: {error}"));
                return;
            }
            if let Err(error) = self.hosting.retire(&state).await {
                self.fail(format!("a replica that has moved away can't be deleted: {error}"));
                return;
            }
        }
    }

    fn fail(&self, reason: String) {
        tracing::error!(reason, "the node can't continue");
        self.failed.send_replace(Some(reason));
    }

    /// Stops the process when a Raft group fails, because a restart recovers from disk. A group with damaged rows is stopped
    /// alone, because a restart would find the same damage.
    async fn watch_groups(self) {
        let mut ticks = ticks(Duration::from_millis(500));
        loop {
            ticks.tick().await;
            self.hosting.end_unreadable().await;
            for group in self.driver.groups() {
                // A group that is no longer registered was stopped on purpose.
                let why = group.why_stopped();
                let why = why.or_else(|| group.has_ended().then(|| "it has panicked".to_owned()));
                let stopped = why.filter(|_| self.driver.group(group.id()).is_some());
                let unreadable = self.driver.store().damaged();
                let stopped = stopped.filter(|_| !unreadable.contains(&group.id()));
                if let Some(reason) = stopped {
                    self.fail(format!("group {} has stopped: {reason}", group.id()));
                    return;
                }
            }
        }
    }

    /// Returns when the log has grown by `bytes`, and never for `None`.
    async fn log_growth(&self, bytes: Option<u64>) {
        let Some(mut left) = bytes else { return std::future::pending().await };
        let mut before = self.driver.log().stats().bytes;
        while left > 0 {
            periodic::tick(Duration::from_millis(100)).await;
            let now = self.driver.log().stats().bytes;
            left = left.saturating_sub(now.saturating_sub(before));
            before = now;
        }
    }

    async fn flush_state(self, interval: Duration, bytes: Option<u64>) {
        let mut ticks = ticks(interval);
        loop {
            tokio::select! {
                _ = ticks.tick() => {}
                () = self.log_growth(bytes) => {}
            }
            if let Err(error) = self.driver.flush_state().await {
                self.fail(format!("state can't be flushed: {error}"));
                return;
            }
        }
    }
}

/// Removes the silent members of consumer groups until the node stops.
pub(crate) async fn expire_consumers(hosting: Arc<LocalReplicas>) {
    let mut ticks = ticks(Duration::from_secs(1));
    loop {
        ticks.tick().await;
        for partition in hosting.all() {
            partition.expire_members().await;
        }
    }
}

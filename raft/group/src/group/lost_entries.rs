//! Handles entries that are damaged on every disk that had them.
//!
//! The effects of such an entry are in the state of every replica that applied it. The entry itself is needed only by
//! a follower that is that far behind, or whose log end a new leader is probing. The leader then purges its log past
//! the entry, so openraft sends that follower a snapshot.
//!
//! Called with the entries that `log_store` could not read.
//!
//! Not here: the records in such an entry. Readers get an error that they are lost (`broker/state/partition`).

use std::time::Duration;

use fleetline_types::LogIndex;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::watch;

use super::Group;

/// How long the log may take to begin elsewhere.
const PURGE_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval between checks whether the state has been flushed far enough.
const FLUSH_POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Group {
    /// Lets the log begin behind each entry that is `wanted` in vain. Ends with the replica.
    pub(super) async fn pass_over_lost(self, mut wanted: watch::Receiver<Option<LogIndex>>) {
        // This channel closes with openraft's core. Unlike `Group::ended`, it doesn't wake this task for each applied entry.
        let mut roles = self.raft.server_metrics();
        let ended = async { while roles.changed().await.is_ok() {} };
        let pass_over = async {
            while wanted.changed().await.is_ok() {
                let Some(index) = *wanted.borrow_and_update() else { continue };
                while self.flushed() < Some(index) {
                    tokio::time::sleep(FLUSH_POLL_INTERVAL).await;
                }
                if let Err(error) = Box::pin(self.compact(index, PURGE_TIMEOUT)).await {
                    tracing::warn!(group = %self.group, %index, %error, "can't purge the log past a lost entry yet");
                }
            }
        };
        tokio::select! {
            () = ended => {}
            () = pass_over => {}
        }
    }
}

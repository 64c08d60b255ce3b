//! Fetches damaged entries from other replicas while readers wait for them.
//!
//! Called by `read.rs`. A disk can lose a whole segment, and recovery can mark a whole log as suspect. Every entry
//! that a reader reaches is then damaged. The following entries are therefore repaired together with the first, and
//! the reader continues as soon as an entry is repaired. A separate delay for each entry would make such a stream
//! practically unreadable.
//!
//! Not here: detecting damage (`storage/log`), querying peers (`raft/driver`), and the error that a reader gets
//! (`read.rs`).

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use fleetline_raft_group::{Group, GroupError};
use fleetline_types::LogIndex;
use parking_lot::Mutex;
use tokio::sync::watch;

/// How long a reader waits before it checks again. Also the delay before retrying an entry that no peer could supply.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Entries that are repaired at the same time; others wait their turn.
const REPAIRS_MAX: usize = 32;
/// The maximum number of read-ahead repairs. They can be slow, because the peers may not have the entries.
const AHEAD_MAX: usize = 16;
/// The number of lost entries that are remembered. The peers are asked again for the others.
const LOST_MAX: usize = 1024;

/// The repairs in progress in one partition.
#[derive(Debug, Default)]
pub(crate) struct Repairs {
    under_way: watch::Sender<BTreeSet<LogIndex>>,
    /// Entries that every other replica has denied having.
    pub(crate) lost: Mutex<BTreeSet<LogIndex>>,
    /// The same entries in the order of their denial. The oldest is forgotten first, because readers wait at the newest.
    lost_order: Mutex<VecDeque<LogIndex>>,
}

impl Repairs {
    /// Waits briefly for the repair of a damaged entry. It never returns immediately, so callers may call it in a
    /// loop.
    pub(crate) async fn wait(&self, damaged: LogIndex) {
        let mut under_way = self.under_way.subscribe();
        if !under_way.borrow().contains(&damaged) {
            return tokio::time::sleep(RETRY_INTERVAL).await;
        }
        let ended = under_way.wait_for(|under_way| !under_way.contains(&damaged));
        drop(tokio::time::timeout(RETRY_INTERVAL, ended).await);
    }

    /// Ends the repair of an entry. If it has failed, the entry stays under way for a while, so that its readers pause.
    async fn end(&self, index: LogIndex, is_whole: Result<bool, GroupError>) {
        match &is_whole {
            Ok(true) => {}
            Ok(false) => self.note_lost(index),
            Err(error) => tracing::error!(%error, "damaged entry could not be repaired"),
        }
        if !matches!(is_whole, Ok(true)) {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        self.under_way.send_if_modified(|all| all.remove(&index));
    }

    fn note_lost(&self, index: LogIndex) {
        let mut lost = self.lost.lock();
        let mut order = self.lost_order.lock();
        if lost.insert(index) {
            order.push_back(index);
        }
        if order.len() > LOST_MAX
            && let Some(oldest) = order.pop_front()
        {
            lost.remove(&oldest);
        }
    }

    /// Has a damaged entry repaired, as replication would do it, and with it those that its reader wants next: they may be
    /// damaged, too. Leaves out what is under way.
    pub(crate) fn begin(
        self: &Arc<Self>,
        group: &Group,
        damaged: LogIndex,
        next: impl Iterator<Item = LogIndex>,
    ) {
        let next = next.take(AHEAD_MAX).map(|index| (index, AHEAD_MAX));
        for (index, max) in std::iter::once((damaged, REPAIRS_MAX)).chain(next) {
            let begins = self.under_way.send_if_modified(|all| all.len() < max && all.insert(index));
            if !begins {
                continue;
            }
            let group = group.clone();
            let repairs = self.clone();
            tokio::spawn(async move { repairs.end(index, group.is_whole(index).await).await });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Without peers the answer comes at once, and a reader that didn't pause would spin.
    #[tokio::test(start_paused = true)]
    async fn a_reader_pauses_at_an_entry_that_no_peer_has() {
        let repairs = Repairs::default();
        let index = LogIndex(7);
        repairs.under_way.send_replace([index].into());
        let begun = tokio::time::Instant::now();
        let reader = async {
            repairs.wait(index).await;
            begun.elapsed()
        };
        let (paused, ()) = tokio::join!(reader, repairs.end(index, Ok(false)));
        assert_eq!(paused, RETRY_INTERVAL);
        assert!(repairs.lost.lock().contains(&index));
    }

    /// The second reader of a long loss begins before all entries that are remembered.
    #[test]
    fn entries_that_are_read_ahead_do_not_displace_the_awaited_entry() {
        let repairs = Repairs::default();
        (0..2 * LOST_MAX as u64).for_each(|index| repairs.note_lost(LogIndex(index)));
        (0..AHEAD_MAX as u64).for_each(|index| repairs.note_lost(LogIndex(index)));
        let lost = repairs.lost.lock();
        assert!((0..AHEAD_MAX as u64).all(|index| lost.contains(&LogIndex(index))));
        assert_eq!(lost.len(), LOST_MAX);
    }
}

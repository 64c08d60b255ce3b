//! Keeps the log entries that running backups need for their second round. Called by `export`.
//!
//! Invariant: the holds of a backup end when it says so, or when it has sent no request for [`IDLE_TIMEOUT`]. Like all holds on
//! the log, they don't count while the disk is close to its reserve.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fleetline_raft_group::LogHold;
use fleetline_types::GroupId;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// A backup renews its holds several times in this period.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1800);
/// The maximum number of backups with holds. The least recently renewed backup loses its holds to make room.
const BACKUPS_MAX: usize = 16;

struct Held {
    until: Instant,
    groups: BTreeMap<GroupId, LogHold>,
}

/// The holds of all backups on this node, by the ID of their requests.
#[derive(Default)]
pub(super) struct BackupHolds {
    backups: Arc<Mutex<BTreeMap<String, Held>>>,
}

impl BackupHolds {
    /// Renews the holds of a backup, and adds or replaces the hold of one group.
    pub(super) fn renew(&self, id: &str, added: Option<(GroupId, LogHold)>) {
        let until = Instant::now() + IDLE_TIMEOUT;
        let mut backups = self.backups.lock();
        if let Some(held) = backups.get_mut(id) {
            held.until = until;
            held.groups.extend(added);
            return;
        }
        if backups.len() >= BACKUPS_MAX
            && let Some(oldest) = backups.iter().min_by_key(|(_, held)| held.until).map(|(id, _)| id.clone())
        {
            backups.remove(&oldest);
        }
        backups.insert(id.to_owned(), Held { until, groups: added.into_iter().collect() });
        tokio::spawn(release_when_idle(self.backups.clone(), id.to_owned(), until));
    }

    pub(super) fn release(&self, id: &str) {
        self.backups.lock().remove(id);
    }
}

async fn release_when_idle(backups: Arc<Mutex<BTreeMap<String, Held>>>, id: String, mut until: Instant) {
    loop {
        sleep_until(until).await;
        let mut locked = backups.lock();
        let Some(renewed) = locked.get(&id).map(|held| held.until).filter(|renewed| *renewed > until) else {
            locked.remove(&id);
            return;
        };
        until = renewed;
    }
}

#[cfg(test)]
mod tests {
    use fleetline_raft_group::LogHolds;
    use fleetline_types::LogIndex;
    use tokio::time::sleep;

    use super::*;

    fn hold(group: u32) -> (GroupId, LogHold) {
        (GroupId(group), LogHolds::default().hold(LogIndex(1)))
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_backup_that_renews_its_holds_keeps_them() {
        let holds = BackupHolds::default();
        for id in ["running", "dead", "finished"] {
            holds.renew(id, Some(hold(1)));
        }
        holds.renew("running", Some(hold(2)));
        holds.release("finished");
        assert_eq!(holds.backups.lock().len(), 2);
        for _ in 0..5 {
            sleep(IDLE_TIMEOUT / 2).await;
            holds.renew("running", None);
        }
        assert_eq!(holds.backups.lock().len(), 1);
        assert_eq!(holds.backups.lock()["running"].groups.len(), 2);
        sleep(IDLE_TIMEOUT * 2).await;
        assert!(holds.backups.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn the_oldest_backup_makes_room() {
        let holds = BackupHolds::default();
        for number in (0..=BACKUPS_MAX).rev() {
            holds.renew(&number.to_string(), Some(hold(1)));
            sleep(Duration::from_secs(1)).await;
        }
        let backups = holds.backups.lock();
        assert_eq!((backups.len(), backups.contains_key(&BACKUPS_MAX.to_string())), (BACKUPS_MAX, false));
    }
}

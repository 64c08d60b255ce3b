//! Removes long series of entries without records, such as the steps of workflow runs, from the log's cache.
//!
//! No consumer reads these entries. They would only use memory, and displace the records of other partitions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fleetline_log::{NodeLog, SegLog};
use fleetline_types::{GroupId, LogIndex, Offset};

use crate::placement::intervals::spaced_ticks;
use crate::replicas::LocalReplicas;

/// An entry stays cached for at least this long, so that it is replicated and applied from memory.
const INTERVAL: Duration = Duration::from_secs(2);
/// Eviction also removes the records before a series. A few checkpoints must not cause that.
const SERIES_BYTES_MIN: u64 = 1 << 20;

/// A partition at the last check.
struct Seen {
    end: Offset,
    last: LogIndex,
    /// The entries after this index hold no records.
    series_after: LogIndex,
}

impl Seen {
    fn new(end: Offset, last: LogIndex) -> Seen {
        Seen { end, last, series_after: last }
    }

    /// Returns the last entry to evict. `newest` finds the start of the newest [`SERIES_BYTES_MIN`] bytes.
    fn update(&mut self, end: Offset, last: LogIndex, newest: impl FnOnce() -> LogIndex) -> Option<LogIndex> {
        if end != self.end {
            *self = Seen::new(end, last);
        }
        let previous = std::mem::replace(&mut self.last, last);
        (last > previous && newest() > self.series_after).then_some(previous)
    }
}

/// Runs until the node stops.
pub(crate) async fn run(log: Arc<SegLog>, replicas: Arc<LocalReplicas>) {
    let mut groups = BTreeMap::<GroupId, Seen>::new();
    let mut ticks = spaced_ticks(INTERVAL);
    loop {
        ticks.tick().await;
        let mut before = std::mem::take(&mut groups);
        for partition in replicas.all() {
            let (group, end) = (partition.group().id(), partition.head().next);
            let Some(last) = log.state(group).durable else { continue };
            let mut seen = before.remove(&group).unwrap_or(Seen::new(end, last));
            if let Some(upto) = seen.update(end, last, || log.start_of_newest(group, SERIES_BYTES_MIN)) {
                log.evict(group, upto);
            }
            groups.insert(group, seen);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_long_series_without_records_is_evicted() {
        let mut seen = Seen::new(Offset(5), LogIndex(200));
        // A hundred entries are a long series.
        let mut update = |end, last| seen.update(Offset(end), LogIndex(last), || LogIndex(last - 100));
        assert_eq!(update(5, 250), None);
        assert_eq!(update(5, 310), Some(LogIndex(250)));
        assert_eq!(update(5, 320), Some(LogIndex(310)));
        assert_eq!(update(6, 900), None);
        assert_eq!(update(6, 950), None);
    }
}

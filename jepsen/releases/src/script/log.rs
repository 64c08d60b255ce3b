//! Log operations that consensus alone doesn't bring into a log within a short life: entries cut off, purged, installed
//! with a snapshot, groups that left. On groups that nobody else uses.

use std::sync::mpsc::channel;

use bytes::Bytes;
use fleetline_log::{Done, InstallPrefix, LogEntry, LogError, NodeLog, Payload, VoteRecord};
use fleetline_types::{GroupId, LogId, LogIndex};

/// The groups.
pub(crate) const LOG_GROUPS: [GroupId; 3] = [GroupId(100), GroupId(101), GroupId(102)];

fn entries(term: u64, range: std::ops::RangeInclusive<u64>) -> Vec<LogEntry> {
    let entry = |index| {
        let head = Bytes::from_static(b"head");
        let body = Bytes::from(vec![index as u8; 40]);
        LogEntry { id: LogId::new(term, index), kind: 1, payload: Payload { head, body } }
    };
    range.map(entry).collect()
}

/// Waits until the log has done it.
fn durable(ask: impl FnOnce(Done) -> Result<(), LogError>) {
    let (done, asked) = channel();
    ask(Box::new(move |result| done.send(result).unwrap())).unwrap();
    asked.recv().unwrap().unwrap();
}

pub(super) fn run(log: &dyn NodeLog) {
    let [cut, gone, filled] = LOG_GROUPS;
    for group in LOG_GROUPS {
        durable(|done| log.append(group, entries(1, 0..=9), done));
        durable(|done| log.save_vote(group, VoteRecord(Bytes::from_static(b"a vote")), done));
    }
    durable(|done| log.truncate_after(cut, Some(LogIndex(7)), done));
    durable(|done| log.append(cut, entries(2, 8..=12), done));
    durable(|done| log.purge(cut, LogId::new(1, 5), done));
    log.retain_from(cut, LogIndex(3)).unwrap();

    durable(|done| log.remove_group(gone, done));

    durable(|done| log.remove_group(filled, done));
    let prefix = InstallPrefix { snapshot_last: LogId::new(3, 20), first_retained: LogIndex(16) };
    durable(|done| log.install_begin(filled, prefix, done));
    durable(|done| log.install_entries(filled, entries(3, 16..=20), done));
    durable(|done| log.append(filled, entries(3, 21..=22), done));
    durable(|done| log.clear_amnesia(filled, done));
}

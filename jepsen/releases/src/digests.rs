//! The contents of a node's directory, as lines that can be compared and stored.

use std::collections::BTreeSet;

use fleetline_log::{LogEntry, NodeLog};
use fleetline_state::{KeyKind, StateStore};
use fleetline_streams::StreamQuery;
use fleetline_types::{GroupId, LogIndex, Offset};
use ring::digest::{Context, SHA256};

use crate::node::groups;
use crate::script::LOG_GROUPS;

/// In a group's applied row the membership begins here; before it stands how far the group has come, which a start
/// moves.
const MEMBERSHIP: usize = 18;

struct Digest(Context);

impl Digest {
    fn new() -> Digest {
        Digest(Context::new(&SHA256))
    }

    fn add(&mut self, part: &[u8]) {
        self.0.update(&(part.len() as u64).to_be_bytes());
        self.0.update(part);
    }

    fn numbers(&mut self, numbers: &[u64]) {
        numbers.iter().for_each(|number| self.0.update(&number.to_be_bytes()));
    }

    fn text(self) -> String {
        self.0.finish().as_ref()[..12].iter().map(|byte| format!("{byte:02x}")).collect()
    }
}

/// The kinds of which there are rows.
pub(crate) fn kinds(store: &dyn StateStore) -> BTreeSet<KeyKind> {
    let has =
        |kind: &KeyKind| groups().iter().any(|group| !store.scan(*group, *kind, b"", 1).unwrap().is_empty());
    KeyKind::ALL.into_iter().filter(has).collect()
}

/// A line for each group and kind of row.
pub(crate) fn of_rows(store: &dyn StateStore) -> Vec<String> {
    let mut lines = Vec::new();
    for group in groups() {
        for kind in KeyKind::ALL {
            let rows = store.scan(group, kind, b"", usize::MAX).unwrap();
            if rows.is_empty() {
                continue;
            }
            let (count, digest) = match kind {
                KeyKind::StreamIndex => of_stream(store, group),
                _ => {
                    let mut digest = Digest::new();
                    for (key, row) in &rows {
                        digest.add(key);
                        digest.add(if kind == KeyKind::Applied { &row[MEMBERSHIP..] } else { row });
                    }
                    (rows.len(), digest.text())
                }
            };
            lines.push(format!("group {} kind {} count {count} digest {digest}", group.0, kind as u8));
        }
    }
    lines
}

/// The stream's batches instead of its index rows: how many batches a row has depends on how entries came together.
fn of_stream(store: &dyn StateStore, group: GroupId) -> (usize, String) {
    let query = StreamQuery::new(store, group.partition().unwrap());
    let mut digest = Digest::new();
    let mut count = 0;
    let mut next = Offset(0);
    loop {
        let places = query.locate_up_to(next, u64::MAX).unwrap();
        let Some(last) = places.last() else { break };
        next = last.end();
        for place in &places {
            let records = u64::from(place.count);
            let bytes = u64::from(place.bytes);
            digest.numbers(&[place.base_offset.0, records, place.entry.0, bytes, place.time.0]);
        }
        count += places.len();
    }
    (count, digest.text())
}

/// A line for each group of the log.
pub(crate) fn of_log(log: &dyn NodeLog) -> Vec<String> {
    groups().into_iter().chain(LOG_GROUPS).map(|group| of_group(log, group)).collect()
}

fn of_group(log: &dyn NodeLog, group: GroupId) -> String {
    let state = log.state(group);
    let mut digest = Digest::new();
    digest.add(state.vote.as_ref().map_or(b"", |vote| &vote.0));
    let end = state.last.map_or(0, |last| last.index.0 + 1);
    let mut next = state.first_retained;
    while next.0 < end {
        for LogEntry { id, kind, payload } in log.read(group, next..LogIndex(end), u64::MAX).unwrap() {
            digest.numbers(&[id.term.0, id.index.0, u64::from(kind)]);
            digest.add(&payload.head);
            digest.add(&payload.body);
            next = LogIndex(id.index.0 + 1);
        }
    }
    let id = |id: Option<fleetline_types::LogId>| {
        id.map_or("none".to_owned(), |id| format!("{}.{}", id.term.0, id.index.0))
    };
    format!(
        "log {} purged {} first {} last {} amnesia {} removed {} digest {}",
        group.0,
        id(state.purged),
        state.first_retained.0,
        id(state.last),
        state.amnesia,
        state.removed,
        digest.text()
    )
}

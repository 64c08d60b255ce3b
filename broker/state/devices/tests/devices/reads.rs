//! The cost of applying and querying: the rows that are read besides those that are wanted.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use fleetline_devices::*;
use fleetline_state::memory::MemState;
use fleetline_state::{KeyKind, Row, StateBatch, StateError, StateSnapshot, StateStats, StateStore};
use fleetline_types::{Feature, GroupId};

use crate::integration::kit::{
    Hub, PARTITION, START, close, command, delete, place, send, settle_in_session,
};

/// A store that counts the rows that scans give, and how often one is looked up.
#[derive(Debug)]
struct Counting {
    inner: MemState,
    rows: AtomicUsize,
    looked_up: AtomicUsize,
}

impl Counting {
    /// Gives a hub a counting store.
    fn under(hub: &mut Hub) -> Arc<Counting> {
        let store = Arc::new(Counting {
            inner: hub.store.clone(),
            rows: AtomicUsize::new(0),
            looked_up: AtomicUsize::new(0),
        });
        hub.state = DeviceState::load(store.clone(), PARTITION).unwrap();
        store
    }

    fn counted(&self, rows: Vec<Row>) -> Result<Vec<Row>, StateError> {
        self.rows.fetch_add(rows.len(), Ordering::SeqCst);
        Ok(rows)
    }

    /// Rows since the last call.
    fn read(&self) -> usize {
        self.rows.swap(0, Ordering::SeqCst)
    }
}

impl StateStore for Counting {
    fn get(&self, group: GroupId, kind: KeyKind, key: &[u8]) -> Result<Option<Bytes>, StateError> {
        self.looked_up.fetch_add(1, Ordering::SeqCst);
        self.inner.get(group, kind, key)
    }

    fn scan(&self, group: GroupId, kind: KeyKind, from: &[u8], limit: usize) -> Result<Vec<Row>, StateError> {
        self.counted(self.inner.scan(group, kind, from, limit)?)
    }

    fn scan_to(
        &self,
        group: GroupId,
        kind: KeyKind,
        from: &[u8],
        to: &[u8],
        limit: usize,
    ) -> Result<Vec<Row>, StateError> {
        self.counted(self.inner.scan_to(group, kind, from, to, limit)?)
    }

    fn last_at_or_below(&self, group: GroupId, kind: KeyKind, key: &[u8]) -> Result<Option<Row>, StateError> {
        self.inner.last_at_or_below(group, kind, key)
    }

    fn write(&self, batch: StateBatch) -> Result<(), StateError> {
        self.inner.write(batch)
    }

    fn flush(&self) -> Result<(), StateError> {
        self.inner.flush()
    }

    fn snapshot(&self, group: GroupId) -> Result<Box<dyn StateSnapshot>, StateError> {
        self.inner.snapshot(group)
    }

    fn stats(&self) -> StateStats {
        self.inner.stats()
    }
}

#[test]
fn a_login_reads_the_identity_the_twin_and_the_session_once() {
    let mut hub = Hub::with(&["a"]);
    let a = DeviceKey::device("a");
    let store = Counting::under(&mut hub);
    let log_in = |hub: &mut Hub, node: u64| {
        store.looked_up.store(0, Ordering::SeqCst);
        let epoch = hub.open(&a, place(node, 1)).session.epoch;
        assert_eq!((store.looked_up.load(Ordering::SeqCst), store.read()), (3, 0), "at node {node}");
        epoch
    };
    log_in(&mut hub, 1);
    let epoch = log_in(&mut hub, 2);
    hub.ok(close(&a, epoch, true));
    log_in(&mut hub, 3);
}

#[test]
fn only_the_first_activity_time_reads_the_identity() {
    let mut hub = Hub::with(&["a"]);
    let a = DeviceKey::device("a");
    let store = Counting::under(&mut hub);
    hub.state.set_level(Feature::DeviceActivity.level());
    let reads = [START + 1, START + 3, START + 2].map(|message_ms| {
        store.looked_up.store(0, Ordering::SeqCst);
        hub.ok(Op::NoteActivity(NoteActivity { times: vec![ActivityTime { key: a.clone(), message_ms }] }));
        store.looked_up.load(Ordering::SeqCst)
    });
    assert_eq!(reads, [2, 1, 1]);
    assert_eq!(hub.query().last_message_ms(&a).unwrap(), START + 3);
}

/// Reading an empty queue reads no rows of the next device in key order.
#[test]
fn a_neighbours_commands_are_not_read() {
    let mut hub = Hub::with(&["a", "b"]);
    let b = DeviceKey::device("b");
    for number in 0..50 {
        hub.ok(send(&b, command(&number.to_string())));
    }
    let store = Counting::under(&mut hub);
    let query = DeviceQuery::new(store.as_ref(), PARTITION);
    assert_eq!(query.commands(&DeviceKey::device("a"), 0, hub.now, 50).unwrap(), []);
    assert_eq!(store.read(), 0);
    assert_eq!(query.commands(&b, 0, hub.now, 50).unwrap().len(), 50);
    assert_eq!(store.read(), 50);
    hub.ok(send(&DeviceKey::device("a"), command("first")));
    assert!(store.read() <= 1);
}

/// Only twins, which may be large, are looked up one by one. The result equals that of reading each identity
/// separately.
#[test]
fn a_page_reads_sessions_and_counts_in_one_pass() {
    let names: Vec<String> = (0..40).map(|number| format!("d{number:02}")).collect();
    let mut hub = Hub::with(&names.iter().map(String::as_str).collect::<Vec<_>>());
    for name in names.iter().step_by(3) {
        hub.open(&DeviceKey::device(name), place(1, 1));
        hub.ok(send(&DeviceKey::device(name), command("x")));
    }
    let store = Counting::under(&mut hub);
    let query = DeviceQuery::new(store.as_ref(), PARTITION);
    let answers = Answers { query, head: query.head().unwrap(), now_ms: hub.now };
    store.looked_up.store(0, Ordering::SeqCst);
    let list = List { from: Bytes::from_static(b"d05"), limit: 30, ..List::default() };
    let page = answers.answer(&Request::List(list)).unwrap().unwrap();
    assert_eq!((page.views.len(), store.looked_up.load(Ordering::SeqCst)), (30, 30));
    assert!(page.views.iter().any(|view| view.commands == 1 && view.session.is_some()));
    for view in page.views {
        let ask = Ask { key: view.device.key.clone(), ..Ask::default() };
        let one = answers.answer(&Request::Get(ask)).unwrap().unwrap();
        assert_eq!(one.views, [view]);
    }
}

/// Draining a queue reads each message only a few times, and not the whole queue for each message.
#[test]
fn a_long_queue_is_drained_in_one_pass() {
    let mut hub = Hub::with(&["a"]);
    let a = DeviceKey::device("a");
    let session = hub.open(&a, place(1, 1)).session;
    let sent: Vec<u64> = (0..50)
        .map(|number| hub.ok(send(&a, command(&number.to_string()))).command.unwrap().sequence)
        .collect();
    let store = Counting::under(&mut hub);
    for sequence in sent {
        hub.ok(settle_in_session(&a, session.epoch, sequence, Settle::Complete));
    }
    assert_eq!(hub.query().command_count(&a).unwrap(), 0);
    assert!(store.read() <= 50);
}

/// An entry that deletes many identities reads all feedback once, and deletes only their feedback.
#[test]
fn deleting_many_reads_feedback_once() {
    let names = ["a", "b", "c", "d", "e"];
    let mut hub = Hub::with(&names);
    for name in names {
        let key = DeviceKey::device(name);
        let session = hub.open(&key, place(1, 1)).session;
        for _ in 0..4 {
            let sequence = hub.ok(send(&key, command("x"))).command.unwrap().sequence;
            hub.ok(settle_in_session(&key, session.epoch, sequence, Settle::Complete));
        }
    }
    let store = Counting::under(&mut hub);
    let ops = names[..4]
        .iter()
        .map(|name| BulkItem { op: Some(delete(DeviceKey::device(*name), Condition::any())) });
    hub.ok(Op::Bulk(Bulk { ops: ops.collect() }));
    assert_eq!((hub.state.head().feedback, hub.state.head().devices), (4, 1));
    assert!(store.read() <= 20, "feedback is read once");
}

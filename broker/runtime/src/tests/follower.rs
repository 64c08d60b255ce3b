//! Followers across failovers, errors and retention, and both cursor stores.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use fleetline_hub::memory::MemoryHub;
use fleetline_hub::stream::HubError;
use fleetline_types::{Offset, Term};
use tokio::task::JoinHandle;

use super::{PARTITION, append, hub, settle};
use crate::cursor::{Checkpoint, Cursor, CursorDocument, CursorStore, DocumentCursor, Start};
use crate::follower::{Follower, Handler};
use crate::page::Page;
use crate::{Codec, Table};

/// Records the bodies and gaps that it sees.
#[derive(Clone, Default)]
struct Recorder {
    seen: Arc<Mutex<Vec<String>>>,
    failures: u32,
}

impl Recorder {
    fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.seen.lock().unwrap())
    }

    fn follow(&self, hub: &Arc<MemoryHub>, follower: Follower, term: u64) -> JoinHandle<()> {
        let node = hub.node(1);
        let store = Checkpoint::new(&*node, "$test", PARTITION, Term(term));
        tokio::spawn(follower.run(node, store, self.clone()))
    }
}

#[async_trait]
impl Handler for Recorder {
    async fn handle(&mut self, page: Page) -> Result<Offset, HubError> {
        if self.failures > 0 {
            self.failures -= 1;
            return Err(HubError::Unavailable("the destination".to_owned()));
        }
        let bodies = page.records().map(|record| String::from_utf8_lossy(&record.view.body).into_owned());
        self.seen.lock().unwrap().extend(bodies);
        Ok(page.next)
    }

    fn on_gap(&mut self, records: u64) {
        self.seen.lock().unwrap().push(format!("gap of {records}"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_successor_continues_at_the_saved_cursor() {
    let hub = hub();
    let recorder = Recorder::default();
    append(&hub, "d", &["before the start"]);
    let first = recorder.follow(&hub, Follower::new("test"), 1);
    settle().await;
    first.abort();
    append(&hub, "d", &["a", "b"]);
    let second = recorder.follow(&hub, Follower::new("test"), 2);
    settle().await;
    assert_eq!(recorder.take(), ["a", "b"]);
    second.abort();
    append(&hub, "d", &["c"]);
    recorder.follow(&hub, Follower::new("test"), 3);
    settle().await;
    assert_eq!(recorder.take(), ["c"]);
}

#[tokio::test(start_paused = true)]
async fn a_fenced_follower_stops_handling_records() {
    let hub = hub();
    let old = Recorder::default();
    old.follow(&hub, Follower::new("test"), 1);
    settle().await;
    let new = Recorder::default();
    new.follow(&hub, Follower::new("test"), 2);
    for body in ["a", "b"] {
        settle().await;
        append(&hub, "d", &[body]);
    }
    settle().await;
    assert_eq!(old.take(), ["a"]);
    assert_eq!(new.take(), ["a", "b"]);
}

#[tokio::test(start_paused = true)]
async fn a_gap_is_reported_once_and_a_failed_page_is_repeated() {
    let hub = hub();
    let mut store = Checkpoint::new(&*hub.node(1), "$test", PARTITION, Term(1));
    store.load().await.unwrap();
    store.save(Offset(0)).await.unwrap();
    append(&hub, "d", &["a", "b"]);
    append(&hub, "d", &["c"]);
    hub.trim(0, 2);
    let recorder = Recorder { failures: 3, ..Recorder::default() };
    recorder.follow(&hub, Follower::new("test"), 1);
    settle().await;
    assert_eq!(recorder.take(), ["gap of 2", "c"]);
}

#[tokio::test(start_paused = true)]
async fn lost_records_are_reported_once_and_nothing_else_is_skipped() {
    let hub = hub();
    for body in ["a", "b", "c", "d", "e"] {
        append(&hub, "d", &[body]);
    }
    for lost in [1..2, 2..3, 4..5] {
        hub.lose_records(0, lost);
    }
    let follower = Follower { start: Start::Earliest, ..Follower::new("test") };
    let recorder = Recorder::default();
    let first = recorder.follow(&hub, follower, 1);
    settle().await;
    assert_eq!(recorder.take(), ["a", "gap of 2", "d", "gap of 1"]);
    first.abort();
    append(&hub, "d", &["f"]);
    recorder.follow(&hub, follower, 2);
    settle().await;
    assert_eq!(recorder.take(), ["f"]);
}

#[tokio::test(start_paused = true)]
async fn records_beyond_the_maximum_age_are_skipped() {
    let hub = hub();
    let follower = Follower { max_age: Some(Duration::from_secs(60)), ..Follower::new("test") };
    let recorder = Recorder::default();
    let first = recorder.follow(&hub, follower, 1);
    settle().await;
    first.abort();
    append(&hub, "d", &["old"]);
    hub.advance(120_000);
    append(&hub, "d", &["new"]);
    recorder.follow(&hub, follower, 2);
    settle().await;
    assert_eq!(recorder.take(), ["gap of 1", "new"]);
}

impl CursorDocument for u64 {
    fn next(&self) -> Offset {
        Offset(*self)
    }

    fn set_next(&mut self, next: Offset) {
        *self = next.0;
    }
}

#[tokio::test(start_paused = true)]
async fn a_document_cursor_is_fenced_by_another_readers_save() {
    let hub = hub();
    let node = hub.node(1);
    append(&hub, "d", &["a", "b", "c"]);
    let table = Table::new("test/cursor/", Codec::json());
    let open =
        |start| Cursor::open(&*node, DocumentCursor::new(node.clone(), table, PARTITION, "a", 0u64), start);
    let mut old = open(Start::Earliest).await.unwrap();
    let mut new = open(Start::Latest).await.unwrap();
    assert_eq!(new.next, Offset(0));
    new.next = Offset(2);
    new.save().await.unwrap();
    old.next = Offset(1);
    assert!(matches!(old.save().await, Err(HubError::Fenced { .. })));

    // The cursor points into the middle of a batch.
    let next = open(Start::Latest).await.unwrap().next;
    let page = Page::read(&*node, PARTITION, next, 1 << 20, Duration::ZERO).await.unwrap();
    assert_eq!(page.records().map(|record| record.offset).collect::<Vec<_>>(), [Offset(2)]);
}

//! A follower that commits changes with its checkpoint.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fleetline_devices::{Condition, Emit, EventRow, Op};
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::devices::outbox::events_batch;
use fleetline_hub::memory::{Fate, MemoryHub};
use fleetline_hub::stream::{Hub, HubError};
use fleetline_types::{Offset, Term};
use tokio::task::JoinHandle;

use super::{PARTITION, append, hub, settle};
use crate::commit::{CommitHandler, Committer};
use crate::cursor::Checkpoint;
use crate::documents::hub_error;
use crate::follower::Follower;
use crate::page::Page;
use crate::{Codec, Table};

const TOTAL: Table<u64> = Table::new("test/total/", Codec::json());

/// Adds the number of records to a document. A repeated commit would count them twice.
struct Counter(Arc<dyn DeviceHub>);

#[async_trait]
impl CommitHandler for Counter {
    async fn handle(&mut self, page: Page, committer: &mut Committer<'_>) -> Result<Offset, HubError> {
        let records = page.records().filter(|record| record.view.body != "skip").count() as u64;
        if records > 0 {
            let total = TOTAL.get(&*self.0, PARTITION, "").await.map_err(hub_error)?.value.unwrap_or(0);
            let put = TOTAL.operation("", Condition::upsert(), Some(&(total + records)));
            committer.commit(page.next, vec![Op::PutDocument(put)]).await?;
        }
        Ok(page.next)
    }
}

fn checkpoint(hub: &Arc<MemoryHub>, term: u64) -> Checkpoint {
    Checkpoint::new(&*hub.node(1), "$test", PARTITION, Term(term))
}

async fn follow(hub: &Arc<MemoryHub>, term: u64) -> JoinHandle<()> {
    let follower = Follower { save_interval: Duration::from_secs(3600), ..Follower::new("test") };
    let task =
        tokio::spawn(follower.run_committing(hub.node(1), checkpoint(hub, term), Counter(hub.node(1))));
    settle().await;
    task
}

async fn total(hub: &Arc<MemoryHub>) -> Option<u64> {
    settle().await;
    TOTAL.get(&*hub.node(1), PARTITION, "").await.unwrap().value
}

#[tokio::test(start_paused = true)]
async fn each_record_is_committed_once_despite_lost_answers() {
    let hub = hub();
    follow(&hub, 1).await;
    for (fate, expected) in [(Fate::unheard(), 1), (Fate::lost(), 2), (Fate::stray(), 3)] {
        // The checkpoint isn't saved for this record, so the next commit must cover it.
        append(&hub, "d", &["skip"]);
        settle().await;
        hub.asks.next(fate);
        append(&hub, "d", &["count"]);
        assert_eq!(total(&hub).await, Some(expected));
    }
    assert!(hub.asks.deliver_stray(0));
    assert_eq!(total(&hub).await, Some(3));
}

#[tokio::test(start_paused = true)]
async fn a_former_leader_commits_nothing() {
    let hub = hub();
    follow(&hub, 1).await;
    follow(&hub, 2).await.abort();
    append(&hub, "d", &["a", "b"]);
    assert_eq!(total(&hub).await, None);
    follow(&hub, 3).await;
    assert_eq!(total(&hub).await, Some(2));
}

#[tokio::test(start_paused = true)]
async fn a_forgotten_checkpoint_is_not_continued() {
    let hub = hub();
    let node = hub.node(1);
    follow(&hub, 1).await.abort();
    checkpoint(&hub, 1).forget(&*node).await.unwrap();
    assert!(node.group_list(PARTITION).await.unwrap().is_empty());
    append(&hub, "d", &["while nobody follows"]);
    follow(&hub, 1).await;
    append(&hub, "d", &["a"]);
    assert_eq!(total(&hub).await, Some(1));
}

#[tokio::test(start_paused = true)]
async fn events_leave_out_telemetry() {
    let hub = hub();
    let node = hub.node(1);
    append(&hub, "d", &["telemetry"]);
    let event = EventRow { device: "d".into(), body: "event".into(), ..EventRow::default() };
    DeviceHub::change(&*node, PARTITION, Op::Emit(Emit { event })).await.unwrap();
    let (first, events) = hub.devices(PARTITION).outbox(10).unwrap();
    hub.store(PARTITION, events_batch(first, &events).unwrap()).unwrap();
    let page = Page::read(&*node, PARTITION, Offset(0), 1 << 20, Duration::ZERO).await.unwrap();
    assert_eq!(page.records().count(), 2);
    assert_eq!(page.events().map(|record| record.offset).collect::<Vec<_>>(), [Offset(1)]);
}

/// The partition accepts a commit in the middle of the stream only if it starts at the stored checkpoint.
#[tokio::test(start_paused = true)]
async fn commits_continue_after_lost_records() {
    let hub = hub();
    follow(&hub, 1).await;
    for body in ["a", "lost", "b", "lost"] {
        append(&hub, "d", &[body]);
    }
    hub.lose_records(0, 1..2);
    hub.lose_records(0, 3..4);
    assert_eq!(total(&hub).await, Some(2));
    append(&hub, "d", &["c"]);
    assert_eq!(total(&hub).await, Some(3));
}

//! The holds of readers, their health issue, and their stored losses.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use async_trait::async_trait;
use fleetline_hub::memory::Fate;
use fleetline_hub::stream::{Hub, HubError};
use fleetline_types::{Gaps, MemberId, Offset, Term, TimestampMs};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::*;
use crate::cursor::{Checkpoint, Start};
use crate::follower::{Follower, Handler};
use crate::holds::{HoldWatch, Holds, Pressure, Replica};
use crate::losses::{self, LossReport};
use crate::page::Page;
use crate::readers::{Reader, ReaderId, ReaderKind, Readers};
use crate::{Service, Services};

const MINUTE_MS: u64 = 60_000;
/// The retention time.
const TIME_MS: u64 = 60 * MINUTE_MS;
/// So many records fill half of the retention size.
const HALF_SIZE: u64 = 20;
const NOTHING: u64 = u64::MAX;

struct MemoryReplica(Arc<MemoryHub>);

#[async_trait]
impl Replica for MemoryReplica {
    fn id(&self) -> PartitionId {
        PARTITION
    }

    fn readable(&self) -> Range<Offset> {
        let head = self.0.streams(PARTITION).head().unwrap();
        head.start..head.next
    }

    fn gaps(&self) -> Gaps {
        self.0.streams(PARTITION).gaps().unwrap()
    }

    async fn checkpoints(&self) -> Result<BTreeMap<String, Offset>, HubError> {
        let query = self.0.streams(PARTITION);
        let with_next = |group: String| query.checkpoint(&group).unwrap().next.map(|next| (group, next));
        Ok(query.checkpoint_names().unwrap().into_iter().filter_map(with_next).collect())
    }

    fn locate(&self, time: TimestampMs) -> Result<Offset, HubError> {
        Ok(self.0.streams(PARTITION).locate_time(time).unwrap())
    }

    fn enqueued_before(&self, end: Offset) -> Result<Option<TimestampMs>, HubError> {
        Ok(self.0.streams(PARTITION).enqueued_before(end).unwrap())
    }

    fn pressure(&self, record: Offset) -> Result<Pressure, HubError> {
        let enqueued = self.enqueued_before(record.plus(1))?.unwrap();
        let fills_half = self.readable().end.0 - record.0 > HALF_SIZE;
        Ok(Pressure { is_overdue: enqueued.0 + TIME_MS < self.0.now_ms(), fills_half })
    }
}

/// The endpoints that exist; `None` while they aren't known.
struct Endpoints(Mutex<Option<Vec<Reader>>>);

#[async_trait]
impl Readers for Endpoints {
    fn kind(&self) -> ReaderKind {
        ReaderKind::Endpoint
    }

    async fn of_partition(&self, _: PartitionId) -> Result<Vec<Reader>, HubError> {
        self.0.lock().clone().ok_or_else(|| HubError::Unavailable("the catalog".to_owned()))
    }
}

/// An endpoint whose consumer group has its name.
fn endpoint(name: &str, start: Start) -> Reader {
    Reader { groups: vec!["unused".to_owned(), name.to_owned()], ..Reader::new(name, start) }
}

fn db() -> ReaderId {
    ReaderId::new(ReaderKind::Endpoint, "db")
}

struct World {
    hub: Arc<MemoryHub>,
    endpoints: Arc<Endpoints>,
    holds: Holds,
}

/// The services of a node.
struct Node {
    services: Services,
    report: Arc<LossReport>,
    _tasks: JoinSet<()>,
}

impl Node {
    /// The ID and the subject of each issue, after three rounds.
    async fn issues(&self) -> Vec<String> {
        tokio::time::sleep(Duration::from_secs(35)).await;
        self.services.health_issues()()
            .iter()
            .map(|issue| format!("{} {}", issue.id, issue.subject))
            .collect()
    }
}

impl World {
    /// A partition with ten records, which are a minute apart.
    fn new(readers: Vec<Reader>) -> World {
        let endpoints = Arc::new(Endpoints(Mutex::new(Some(readers))));
        let kind: Arc<dyn Readers> = endpoints.clone();
        let world = World { hub: hub(), holds: Holds::new(vec![kind]), endpoints };
        world.append(10);
        world
    }

    fn append(&self, records: usize) {
        for _ in 0..records {
            self.hub.advance(MINUTE_MS);
            append(&self.hub, "d", &["1"]);
        }
    }

    fn declare(&self, readers: Option<Vec<Reader>>) {
        *self.endpoints.0.lock() = readers;
    }

    async fn checkpoint(&self, group: &str, next: u64) {
        let node = self.hub.node(1);
        node.claim(PARTITION, group, MemberId(1), 1).await.unwrap();
        node.checkpoint(PARTITION, group, 1, Offset(next)).await.unwrap();
    }

    async fn held_from(&self) -> u64 {
        self.holds.held_from(&MemoryReplica(self.hub.clone())).await.0
    }

    /// Starts the services on a node, which leads all partitions from now on.
    fn start(&self, node: u64) -> Node {
        self.hub.partition_ids().into_iter().for_each(|partition| self.hub.lead(partition, Some(node)));
        let hub = self.hub.clone();
        let led = move || vec![Box::new(MemoryReplica(hub.clone())) as Box<dyn Replica>];
        let report = LossReport::new(self.hub.node(node), self.holds.clone());
        let (mut services, mut tasks) = (Services::default(), JoinSet::new());
        services.add(HoldWatch::new(self.hub.node(node), self.holds.clone(), led));
        services.add(report.clone());
        services.start(&mut tasks);
        Node { services, report, _tasks: tasks }
    }

    async fn record(&self, missed: Range<u64>) -> Result<(), HubError> {
        losses::record(&*self.hub.node(1), &db(), PARTITION, Offset(missed.start)..Offset(missed.end)).await
    }

    async fn lost(&self) -> u64 {
        losses::unacknowledged(&*self.hub.node(1)).await.unwrap().get("endpoint:db").copied().unwrap_or(0)
    }
}

#[tokio::test(start_paused = true)]
async fn the_slowest_existing_reader_holds_the_partition() {
    let world = World::new(vec![endpoint("db", Start::Latest), endpoint("pager", Start::Latest)]);
    for (group, next) in [("application", 1), ("deleted", 2), ("db", 3), ("pager", 6)] {
        world.checkpoint(group, next).await;
    }
    assert_eq!(world.held_from().await, 3);
    world.checkpoint("db", 10).await;
    assert_eq!(world.held_from().await, 6);
    world.declare(Some(vec![endpoint("db", Start::Latest)]));
    assert_eq!(world.held_from().await, 10);
    world.declare(Some(Vec::new()));
    assert_eq!(world.held_from().await, NOTHING);
    world.declare(None);
    assert_eq!(world.held_from().await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_reader_holds_all_that_it_would_need_after_a_failover() {
    let world = World::new(Vec::new());
    world.checkpoint("db", 7).await;
    let (db, now_ms) = (endpoint("db", Start::Earliest), world.hub.now_ms());
    let lookback = Duration::from_secs(150);
    let cases = [
        (endpoint("new", Start::Earliest), 0),
        (endpoint("new", Start::Latest), 10),
        (endpoint("new", Start::At(TimestampMs(now_ms - 150_000))), 7),
        (endpoint("new", Start::Within(lookback)), 7),
        (Reader { stored: Some(Offset(4)), ..endpoint("new", Start::Earliest) }, 4),
        (Reader { processed: Some(Offset(9)), ..db.clone() }, 7),
        (Reader { earlier: Some(Offset(2)), ..db.clone() }, 2),
        // The window has the records from 5 on, and record 4 shows that it is complete.
        (Reader { lookback, ..db.clone() }, 4),
        (Reader { lookback, earlier: Some(Offset(4)), ..db }, 1),
    ];
    for (reader, expected) in cases {
        world.declare(Some(vec![reader.clone()]));
        assert_eq!(world.held_from().await, expected, "{reader:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn health_names_a_reader_beyond_the_time_or_half_of_the_size() {
    let world = World::new(vec![endpoint("db", Start::Earliest)]);
    let node = world.start(1);
    assert!(node.issues().await.is_empty());
    world.append(11);
    assert_eq!(node.issues().await, ["reader-behind endpoint:db"]);
    world.checkpoint("db", 18).await;
    assert!(node.issues().await.is_empty());

    world.hub.advance(2 * TIME_MS);
    assert_eq!(node.issues().await, ["reader-behind endpoint:db"]);
    let issue = node.services.health_issues()().remove(0);
    assert_eq!(issue.what, "the reader endpoint:db holds 3 records of partition 0 beyond the retention time");
    assert!(issue.todo.contains("`fleetline endpoint discard db`"), "{}", issue.todo);

    world.declare(Some(vec![Reader { earlier: Some(Offset(15)), ..endpoint("db", Start::Earliest) }]));
    assert_eq!(node.issues().await, ["reader-behind endpoint:db"]);
    let todo = node.services.health_issues()().remove(0).todo;
    assert!(todo.contains("waiting senders") && !todo.contains("endpoint discard"), "{todo}");

    world.declare(Some(vec![Reader { processed: Some(Offset(21)), ..endpoint("db", Start::Earliest) }]));
    assert!(node.issues().await.is_empty());
    world.declare(None);
    assert_eq!(node.issues().await, ["reader-behind endpoint"]);
}

#[tokio::test(start_paused = true)]
async fn the_loss_of_a_stopped_reader_is_stored_once_and_stays_until_it_is_acknowledged() {
    let world = World::new(vec![endpoint("db", Start::Earliest)]);
    world.checkpoint("db", 2).await;
    let first = world.start(1);
    world.hub.trim(0, 5);
    assert_eq!(first.issues().await, ["reader-lost-records endpoint:db"]);
    assert_eq!(world.lost().await, 3);

    drop(first);
    let second = world.start(2);
    world.hub.advance(TIME_MS / 2);
    assert_eq!(second.issues().await, ["reader-lost-records endpoint:db"]);
    assert_eq!(world.lost().await, 3);
    assert!(second.report.acknowledge("endpoint:other").await.unwrap().is_empty());
    let acknowledged = second.report.acknowledge("endpoint:db").await.unwrap();
    assert_eq!((acknowledged[0].reader.as_str(), acknowledged[0].records), ("endpoint:db", 3));
    assert!(second.report.health_issues().is_empty());

    // The reader is still before the same records. Only further records count.
    drop(second);
    let third = world.start(3);
    assert!(third.issues().await.is_empty());
    world.hub.trim(0, 6);
    assert_eq!(third.issues().await, ["reader-lost-records endpoint:db"]);
    world.record(2..6).await.unwrap();
    assert_eq!(world.lost().await, 1);

    world.declare(Some(Vec::new()));
    assert_eq!(third.issues().await, ["reader-lost-records endpoint:db"]);
    third.report.acknowledge("*").await.unwrap();
    assert!(world.hub.devices(PARTITION).documents("losses/", "", 10).unwrap().is_empty());
}

#[tokio::test(start_paused = true)]
async fn rejected_messages_are_reported_until_they_are_acknowledged() {
    let world = World::new(Vec::new());
    let bridge = ReaderId::new(ReaderKind::Bridge, "cloud");
    for messages in [2, 0, 1] {
        losses::record_rejected(&*world.hub.node(1), &bridge, messages).await.unwrap();
    }
    let node = world.start(1);
    assert_eq!(node.issues().await, ["reader-lost-records bridge:cloud"]);
    let text = format!("{:?}", node.report.health_issues());
    assert!(text.contains("rejected 3 messages") && !text.contains("retention"), "{text}");
    assert_eq!(node.report.acknowledge("bridge:cloud").await.unwrap()[0].records, 3);
    assert!(world.hub.devices(PARTITION).documents("losses/", "", 10).unwrap().is_empty());
}

#[tokio::test(start_paused = true)]
async fn records_that_a_reader_had_in_memory_are_no_loss() {
    let running = |processed| {
        Some(vec![Reader { processed: Some(Offset(processed)), ..endpoint("db", Start::Earliest) }])
    };
    let world = World::new(Vec::new());
    world.declare(running(6));
    world.checkpoint("db", 1).await;
    let node = world.start(1);
    world.hub.trim(0, 5);
    assert!(node.issues().await.is_empty());

    world.hub.trim(0, 9);
    node.issues().await;
    assert_eq!(world.lost().await, 3);
    // It has delivered the batch that it was retrying.
    world.record(8..9).await.unwrap();
    world.declare(running(9));
    node.issues().await;
    assert_eq!(world.lost().await, 1);
}

#[tokio::test(start_paused = true)]
async fn records_that_a_reader_has_finished_ahead_are_no_loss() {
    let world = World::new(vec![endpoint("db", Start::Earliest)]);
    world.checkpoint("db", 1).await;
    let node = world.start(1);
    world.hub.trim(0, 5);
    node.issues().await;
    assert_eq!(world.lost().await, 4);
    // The leader has counted record 3, but not record 6. Record 8 isn't deleted.
    let finished = BTreeSet::from([3, 6, 8]);
    for _ in 0..2 {
        let missed = Offset(1)..Offset(7);
        losses::record_except(&*world.hub.node(1), &db(), PARTITION, missed, &finished).await.unwrap();
        assert_eq!(world.lost().await, 4);
    }
}

/// Takes a minute for each page.
struct SlowHandler;

#[async_trait]
impl Handler for SlowHandler {
    async fn handle(&mut self, page: Page) -> Result<Offset, HubError> {
        tokio::time::sleep(Duration::from_secs(60)).await;
        Ok(page.next)
    }

    fn reader(&self) -> Option<ReaderId> {
        Some(db())
    }
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_never_meets_the_gap_has_no_loss() {
    let world = World::new(vec![endpoint("db", Start::Earliest)]);
    let (node, cluster) = (world.start(1), world.hub.node(1));
    let store = Checkpoint::new(&*cluster, "db", PARTITION, Term(1));
    let follower = Follower { start: Start::Earliest, ..Follower::new("test") };
    tokio::spawn(follower.run(cluster, store, SlowHandler));
    settle().await;
    world.hub.trim(0, 4);
    assert_eq!(node.issues().await, ["reader-lost-records endpoint:db"]);
    assert_eq!(world.lost().await, 4);
    assert!(node.issues().await.is_empty());
    assert_eq!(world.lost().await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_withdrawal_covers_only_the_processed_records() {
    let world = World::new(vec![endpoint("db", Start::Earliest)]);
    world.checkpoint("db", 0).await;
    let (node, cluster, read_at) = (world.start(1), world.hub.node(1), Instant::now());
    let withdraw =
        |from, next| losses::withdraw(&*cluster, db, PARTITION, Offset(from)..Offset(next), read_at);
    world.hub.trim(0, 5);
    node.issues().await;
    withdraw(0, 2).await;
    assert_eq!(world.lost().await, 3);

    // An operator moves the reader past the other lost records. The leader's count comes after the reader's report.
    world.checkpoint("db", 6).await;
    world.hub.trim(0, 8);
    withdraw(6, 9).await;
    node.issues().await;
    assert_eq!(world.lost().await, 3);
}

#[tokio::test(start_paused = true)]
async fn repeated_reports_count_once() {
    let world = World::new(Vec::new());
    world.hub.exhaust_documents(PARTITION);
    for (missed, total) in [(2..5, 3), (2..5, 3), (1..7, 5), (9..9, 5), (8..9, 6)] {
        world.record(missed).await.unwrap();
        assert_eq!(world.lost().await, total);
    }
    for (sender, from, messages, total) in
        [("a", 1, 2, 8), ("a", 1, 2, 8), ("a", 1, 3, 9), ("b", 1, 1, 10), ("a", 6, 1, 11)]
    {
        losses::record_of_sender(&*world.hub.node(1), &db(), PARTITION, sender, Offset(from), messages)
            .await
            .unwrap();
        assert_eq!(world.lost().await, total);
    }
    // The answers of the read and of the write are lost in turn.
    for fates in [vec![Fate::unheard()], vec![Fate::done(), Fate::unheard()]] {
        fates.into_iter().for_each(|fate| world.hub.asks.next(fate));
        while world.record(9..10).await.is_err() {}
        world.hub.asks.clear();
    }
    assert_eq!(world.lost().await, 12);
}

#[tokio::test(start_paused = true)]
async fn a_restore_keeps_a_loss_and_counts_the_next_loss() {
    let mut world = World::new(Vec::new());
    world.record(2..5).await.unwrap();
    let backup: Vec<_> =
        world.hub.partition_ids().into_iter().map(|partition| world.hub.back_up(partition)).collect();
    world.hub = world.hub.restore(&backup, losses::DOCUMENTS).unwrap();
    world.hub.start(1);
    let node = world.start(1);
    assert_eq!(node.issues().await, ["reader-lost-records endpoint:db"]);
    world.append(2);
    let readable = MemoryReplica(world.hub.clone()).readable();
    world.record(readable.start.0..readable.end.0).await.unwrap();
    assert_eq!(world.lost().await, 10, "the gap of the restore has no records");
}

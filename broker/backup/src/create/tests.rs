//! Tests of backups from nodes that are new, slow or failing.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::Bytes;
use fleetline_types::{LogIndex, Term};
use object_store::memory::InMemory;
use object_store::throttle::{ThrottleConfig, ThrottledStore};

use super::*;

#[test]
fn every_node_is_asked_for_a_partition_whose_placement_is_unknown() {
    let mut metadata = crate::model_tests::metadata("c", 1, 0);
    let (partition, _, replicas) = &mut metadata.leaders[0];
    replicas.clear();
    let group = GroupId::of_partition(*partition);
    assert_eq!(holders(&metadata, group), [&metadata.nodes[0]]);
}

/// A node that has just started, and has its partition only after a few requests.
struct Young(AtomicU32);

impl Nodes for Young {
    async fn metadata(&self) -> Result<Metadata, Refusal> {
        Ok(crate::model_tests::metadata("c", 1, 0))
    }

    async fn part(&self, _node: &NodeInfo, request: ArchiveRequest) -> Result<ArchivePiece, Refusal> {
        if request.group != GroupId::CONTROL && self.0.fetch_add(1, Ordering::Relaxed) < 3 {
            return Err(Refusal::Missing);
        }
        let last = LogId { term: Term(1), index: LogIndex(5) };
        let id = "x".to_owned();
        let first = LogIndex(1);
        let kept_from = LogIndex(1);
        Ok(ArchivePiece { id, last, first, kept_from, bytes: Bytes::from_static(b"rows"), is_last: true })
    }
}

/// A hub whose partition gets an entry before each transfer.
struct Growing(AtomicU32);

impl Nodes for Growing {
    async fn metadata(&self) -> Result<Metadata, Refusal> {
        Ok(crate::model_tests::metadata("c", 1, 0))
    }

    async fn time_ms(&self) -> Result<Option<u64>, Refusal> {
        Ok(Some(1000 + u64::from(self.0.load(Ordering::Relaxed))))
    }

    async fn part(&self, node: &NodeInfo, request: ArchiveRequest) -> Result<ArchivePiece, Refusal> {
        let whole = Young(AtomicU32::new(3)).part(node, request.clone()).await?;
        if request.group == GroupId::CONTROL {
            return Ok(whole);
        }
        let last = LogId::new(1, u64::from(self.0.fetch_add(1, Ordering::Relaxed)) + 1);
        let first = request.after.map_or(whole.first, |after| after.index.next());
        Ok(ArchivePiece { first, last, ..whole })
    }
}

#[tokio::test(start_paused = true)]
async fn the_second_round_belongs_to_its_backup_alone() {
    let store: Store = Arc::new(InMemory::new());
    let nodes = Growing(AtomicU32::new(0));
    create(&nodes, &store, None, 5, crate::CreateOptions::default(), drop).await.unwrap();
    let backup = create(&nodes, &store, None, 6, crate::CreateOptions::default(), drop).await.unwrap().backup;
    let spans = |copy: &Copy| Vec::from_iter(copy.pieces.iter().map(|piece| (piece.first, piece.last)));
    let cut = backup.cut.as_ref().unwrap();
    assert_eq!(spans(&backup.groups[&1]), [(1, 1), (2, 3)]);
    assert_eq!((cut.time_ms, cut.groups.len()), (1003, 1));
    assert_eq!(spans(&cut.groups[&1]), [(4, 4)]);
    let pruned = crate::prune(&store, 100, u64::MAX, crate::Check::default(), drop).await.unwrap();
    assert_eq!(pruned, crate::Pruned { backups: 1, pieces: 1 });
    crate::verify(&store, &backup).await.unwrap();
}

/// A hub that stops supplying its groups after the first round.
struct Failing;

impl Nodes for Failing {
    async fn metadata(&self) -> Result<Metadata, Refusal> {
        Ok(crate::model_tests::metadata("c", 1, 0))
    }

    async fn time_ms(&self) -> Result<Option<u64>, Refusal> {
        Ok(Some(1000))
    }

    async fn part(&self, node: &NodeInfo, request: ArchiveRequest) -> Result<ArchivePiece, Refusal> {
        if request.after.is_some() {
            return Err(Refusal::Silent("no quorum".to_owned()));
        }
        Young(AtomicU32::new(3)).part(node, request).await
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_second_round_leaves_a_backup_without_a_cut() {
    let store: Store = Arc::new(InMemory::new());
    let lines = parking_lot::Mutex::new(String::new());
    create(&Failing, &store, None, 5, crate::CreateOptions::default(), |line| lines.lock().push_str(&line))
        .await
        .unwrap();
    assert!(lines.lock().contains("warning: the second round failed"));
    let backups = crate::list(&store).await.unwrap();
    assert_eq!((backups[0].groups.len(), backups[0].second_round()), (2, None));
    crate::verify(&store, &backups[0]).await.unwrap();
}

/// A hub whose only stream is deleted when the backup asks for it.
struct Deleting(AtomicU32);

impl Nodes for Deleting {
    async fn metadata(&self) -> Result<Metadata, Refusal> {
        let mut metadata = crate::model_tests::metadata("c", 1, 0);
        if self.0.load(Ordering::Relaxed) == 0 {
            let node = metadata.nodes[0].node;
            metadata.leaders.push((PartitionId::of_stream(0, 0), Some(node), vec![node]));
        }
        Ok(metadata)
    }

    async fn part(&self, node: &NodeInfo, request: ArchiveRequest) -> Result<ArchivePiece, Refusal> {
        if request.group == GroupId::of_partition(PartitionId::of_stream(0, 0)) {
            self.0.fetch_add(1, Ordering::Relaxed);
            return Err(Refusal::Missing);
        }
        Young(AtomicU32::new(3)).part(node, request).await
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_is_deleted_meanwhile_is_left_out() {
    let store: Store = Arc::new(InMemory::new());
    let nodes = Deleting(AtomicU32::new(0));
    let made = create(&nodes, &store, None, 5, crate::CreateOptions::default(), drop).await.unwrap();
    assert!(nodes.0.load(Ordering::Relaxed) > 0);
    assert!(made.backup.groups.keys().eq(&[0, 1]));
}

/// A node that needs a minute for each of three parts. Its third part fails `failures` times.
struct Slow {
    failures: AtomicU32,
    refusal: Refusal,
    begun: AtomicU32,
}

impl Nodes for Slow {
    async fn metadata(&self) -> Result<Metadata, Refusal> {
        Ok(crate::model_tests::metadata("c", 1, 0))
    }

    async fn part(&self, node: &NodeInfo, request: ArchiveRequest) -> Result<ArchivePiece, Refusal> {
        let is_last = request.offset == 8;
        let fails = |left: u32| left.checked_sub(1);
        if is_last && self.failures.try_update(Ordering::Relaxed, Ordering::Relaxed, fails).is_ok() {
            return Err(self.refusal.clone());
        }
        self.begun.fetch_add(u32::from(request.offset == 0), Ordering::Relaxed);
        sleep(Duration::from_secs(60)).await;
        Ok(ArchivePiece { is_last, ..Young(AtomicU32::new(3)).part(node, request).await? })
    }
}

#[tokio::test(start_paused = true)]
async fn a_long_transfer_continues_after_an_outage() {
    let store: Store = Arc::new(InMemory::new());
    let nodes = Slow { failures: 20.into(), refusal: Refusal::Silent("down".to_owned()), begun: 0.into() };
    create(&nodes, &store, None, 5, crate::CreateOptions::default(), drop).await.unwrap();
    assert_eq!(nodes.begun.into_inner(), 2, "one transfer for each group");
}

#[tokio::test(start_paused = true)]
async fn a_transfer_that_the_node_ends_is_reported_as_such() {
    let store: Store = Arc::new(InMemory::new());
    let nodes = Slow { failures: u32::MAX.into(), refusal: Refusal::Missing, begun: 0.into() };
    let error =
        create(&nodes, &store, None, 5, crate::CreateOptions::default(), drop).await.unwrap_err().to_string();
    assert!(error.contains("ended the transfer after 8 bytes"), "{error}");
}

/// A node that closes an export after 30 minutes without a request.
struct Closing(parking_lot::Mutex<Instant>);

impl Nodes for Closing {
    async fn metadata(&self) -> Result<Metadata, Refusal> {
        Ok(crate::model_tests::metadata("c", 0, 0))
    }

    async fn part(&self, node: &NodeInfo, request: ArchiveRequest) -> Result<ArchivePiece, Refusal> {
        let asked = std::mem::replace(&mut *self.0.lock(), Instant::now());
        if !request.id.is_empty() && asked.elapsed() > Duration::from_secs(1800) {
            return Err(Refusal::Missing);
        }
        let is_last = request.offset > 0;
        Ok(ArchivePiece { is_last, ..Young(AtomicU32::new(3)).part(node, request).await? })
    }
}

#[tokio::test(start_paused = true)]
async fn an_export_stays_open_while_a_part_takes_hours() {
    let slow = ThrottleConfig { wait_put_per_call: Duration::from_secs(7200), ..ThrottleConfig::default() };
    let store: Store = Arc::new(ThrottledStore::new(InMemory::new(), slow));
    let nodes = Closing(Instant::now().into());
    let metadata = nodes.metadata().await.unwrap();
    let holds = Holds::new(5);
    let target = Target {
        store: &store,
        key: None,
        made_ms: 5,
        part_bytes: 4,
        base: None,
        options: CreateOptions::default(),
        holds: &holds,
        is_second_round: false,
        streams: &[],
    };
    let (_, bytes) = take_from(&nodes, target, &metadata.nodes[0], GroupId::CONTROL, None).await.unwrap();
    assert_eq!(bytes, 8);
}

/// A backup waits for nodes that have just started.
#[tokio::test(start_paused = true)]
async fn young_nodes_are_asked_again() {
    let store: Store = Arc::new(InMemory::new());
    let made = create(&Young(AtomicU32::new(0)), &store, None, 5, crate::CreateOptions::default(), drop)
        .await
        .unwrap();
    assert_eq!((made.backup.groups.len(), made.new_bytes), (2, 8));
}

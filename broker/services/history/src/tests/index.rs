//! The index never changes a result: the tests compare responses with a plain scan of the log.

use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

use fleetline_batch::{BatchBuilder, Compression, Producer, RecordRef};
use fleetline_devices::{EventRow, endpoints};
use fleetline_env::memory::{FaultKind, FaultRule, MemDisk};
use fleetline_hub::memory::MemoryHub;
use fleetline_runtime::Service;
use fleetline_runtime::page::Page;
use fleetline_types::{Gaps, NodeId, Offset};
use tokio::time::Instant;

use super::kit::{FOLDER, Node, PARTITION, RESERVE_BYTES, emit, hub, message, send};
use crate::limits::Limits;
use crate::order::Order;
use crate::reader::{Reader, Target};

const DEVICES: [&str; 7] = ["a", "b", "c", "d", "e", "f", "g"];

/// Files and merges after a few records.
fn small() -> Limits {
    Limits { file_entries: 12, merged_files: 4, read_bytes: 400, ..Limits::default() }
}

/// Stores batches of one to four messages of the devices, some events, and some wills.
fn fill(hub: &MemoryHub, steps: std::ops::Range<usize>) {
    for step in steps {
        hub.advance(1000);
        let device = |place: usize| DEVICES[(step * step / 3 + place * (step % 3)) % DEVICES.len()];
        match step % 9 {
            4 => emit(hub, device(0), "deviceConnectionStateEvents", endpoints::EVENTS),
            8 => emit(hub, device(0), "Telemetry", endpoints::TELEMETRY),
            _ => {
                let batch: Vec<EventRow> = (0..=step % 4).map(|place| message(device(place), "{}")).collect();
                hub.store_records(PARTITION, &batch);
            }
        }
    }
}

fn end(hub: &MemoryHub) -> u64 {
    hub.streams(PARTITION).head().unwrap().next.0
}

/// The offset and the time of each retained message or event of a device.
async fn scan(node: &Node, device: &str, endpoints: u64) -> Vec<(u64, u64)> {
    let (hub, mut from, mut found) = (node.hub.node(1), Offset(0), Vec::new());
    loop {
        let page = Page::read(&*hub, PARTITION, from, 1 << 20, Duration::ZERO).await.unwrap();
        let own = page
            .records()
            .filter(|record| record.view.device == device && record.view.endpoints == endpoints);
        found.extend(own.map(|record| (record.offset.0, record.enqueued.0)));
        if page.next == from {
            return found;
        }
        from = page.next;
    }
}

async fn check_query(node: &Node, device: &str, parameters: &str, expected: &[(u64, u64)]) {
    let mut expected: Vec<u64> = expected.iter().map(|(offset, _)| *offset).collect();
    for order in ["oldest", "newest"] {
        let (rows, _) = node.pages(device, &format!("{parameters}&order={order}")).await;
        let offsets: Vec<u64> = rows.iter().map(|row| row["offset"].as_u64().unwrap()).collect();
        assert_eq!(offsets, expected, "{device}, {parameters}, {order}");
        expected.reverse();
    }
}

/// Compares the messages of two devices with a scan.
async fn check_briefly(node: &Node) {
    for device in &DEVICES[..2] {
        let expected = scan(node, device, endpoints::TELEMETRY).await;
        assert!(!expected.is_empty());
        check_query(node, device, "kind=telemetry", &expected).await;
    }
}

/// Compares messages, events, pages and time ranges of all devices with a scan.
async fn check(node: &Node) {
    let mut total = 0;
    for device in DEVICES {
        check_query(node, device, "kind=events", &scan(node, device, endpoints::EVENTS).await).await;
        let mut expected = scan(node, device, endpoints::TELEMETRY).await;
        total += expected.len();
        check_query(node, device, "limit=7", &expected).await;
        let (since, until) = (node.hub.now_ms() - 47_000, node.hub.now_ms() - 9_000);
        expected.retain(|(_, time)| (since..until).contains(time));
        check_query(node, device, &format!("since={since}&until={until}"), &expected).await;
    }
    assert!(total > 0);
}

/// A node that has indexed 100 steps as they arrived.
async fn indexed(limits: Limits) -> Node {
    let node = Node::start(&hub(), &MemDisk::new(), limits);
    node.round().await;
    for step in (0..100).step_by(10) {
        fill(&node.hub, step..step + 10);
        node.round().await;
    }
    assert_eq!(node.unindexed(), 0);
    node
}

fn bytes_read(hub: &MemoryHub) -> u64 {
    hub.counts.bytes_read.load(Ordering::SeqCst)
}

#[tokio::test(start_paused = true)]
async fn results_equal_a_scan_with_and_without_hash_collisions() {
    for hash_mask in [u32::MAX, 1 << 31, 0] {
        let node = indexed(Limits { hash_mask, ..small() }).await;
        let merged =
            node.history.catalog.with(PARTITION, |index| index.files.iter().any(|file| file.is_merged));
        assert_eq!(merged, Some(true));
        fill(&node.hub, 100..110);
        check(&node).await;
    }
}

#[tokio::test(start_paused = true)]
async fn results_equal_a_scan_before_and_after_the_index_is_built() {
    let node = Node::start(&hub(), &MemDisk::new(), small());
    fill(&node.hub, 0..100);
    check(&node).await;
    for _ in 0..2 {
        node.round().await;
        assert_eq!(node.unindexed(), 0);
        check(&node).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_damaged_file_is_scanned_and_built_again() {
    let node = indexed(small()).await;
    let mut damaged = 0;
    for name in node.files() {
        // An earlier round may have merged it.
        let path = Path::new(FOLDER).join(name);
        let Some(bytes) = node.disk.contents(&path) else { continue };
        node.disk.corrupt(&path, bytes.len() as u64 - 5, 1).unwrap();
        check_briefly(&node).await;
        assert!(node.unindexed() > 0);
        node.round().await;
        assert_eq!(node.unindexed(), 0);
        damaged += 1;
    }
    assert!(damaged > 1);
    check(&node).await;
}

#[tokio::test(start_paused = true)]
async fn a_lack_of_file_descriptors_discards_no_file() {
    let node = indexed(small()).await;
    let files = node.files();
    node.disk.set_handles_max(Some(0));
    check_briefly(&node).await;
    assert_eq!(node.unindexed(), 0);

    let restarted = Node::start(&node.hub, &node.disk.restart(), small());
    restarted.disk.set_handles_max(Some(0));
    restarted.round().await;
    assert_eq!(restarted.files(), files);
}

#[tokio::test(start_paused = true)]
async fn results_equal_a_scan_after_a_power_cut_at_any_step() {
    let (hub, disk) = (hub(), MemDisk::new());
    let node = Node::start(&hub, &disk, Limits { merged_files: 2, ..small() });
    node.round().await;
    disk.record();
    fill(&hub, 0..40);
    node.round().await;
    assert!(disk.recorded() > 10);
    for step in 0..disk.recorded() {
        for image in disk.images_after(step, 1, 1) {
            let node = Node::start(&hub, &image, small());
            node.round().await;
            check_briefly(&node).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_restart_keeps_the_files_and_reads_only_the_tail_again() {
    let node = indexed(small()).await;
    let (files, before) = (node.files(), bytes_read(&node.hub));
    let restarted = Node::start(&node.hub, &node.disk.restart(), small());
    restarted.round().await;
    assert_eq!(restarted.unindexed(), 0);
    assert!(files.iter().all(|name| restarted.files().contains(name)));
    assert!(bytes_read(&node.hub) - before < before / 4);
}

#[tokio::test(start_paused = true)]
async fn retention_deletes_files_and_lost_records_are_passed_over() {
    let node = indexed(small()).await;
    let oldest = node.history.catalog.with(PARTITION, |index| index.files[0].clone()).unwrap();
    assert!(node.files().contains(&oldest.name()));
    let lost = end(&node.hub);
    send(&node.hub, "a", "{}");
    node.hub.lose_records(0, lost..lost + 1);
    fill(&node.hub, 100..120);
    node.hub.trim(0, oldest.range.end + 5);
    check(&node).await;
    node.round().await;
    assert!(!node.files().contains(&oldest.name()));
    assert_eq!(node.unindexed(), 0);
    check(&node).await;
}

#[tokio::test(start_paused = true)]
async fn results_equal_a_scan_after_a_recovery_has_moved_records() {
    let (original, disk) = (hub(), MemDisk::new());
    fill(&original, 0..25);
    let committed = end(&original);
    fill(&original, 25..40);
    let backup = original.back_up(PARTITION).uncommitted_from(committed);
    fill(&original, 40..60);
    Node::start(&original, &disk, small()).round().await;

    let restored = original.restore(&[backup], &[]).unwrap();
    restored.start(1);
    restored.lead(PARTITION, Some(1));
    fill(&restored, 60..80);
    let node = Node::start(&restored, &disk, small());
    check(&node).await;
    node.round().await;
    assert_eq!(node.unindexed(), 0);
    check(&node).await;
}

#[tokio::test(start_paused = true)]
async fn the_files_of_another_log_are_not_used() {
    let former = indexed(small()).await;
    let node = Node::start(&hub(), &former.disk, small());
    node.hub.advance(1);
    fill(&node.hub, 1..130);
    node.round().await;
    check(&node).await;
}

#[tokio::test(start_paused = true)]
async fn the_index_stops_on_a_full_or_failing_disk_and_then_catches_up() {
    let node = indexed(small()).await;
    let files = node.files();
    node.disk.set_capacity(Some(2 * RESERVE_BYTES));
    fill(&node.hub, 100..130);
    node.round().await;
    assert_eq!(node.files(), files);
    assert!(node.unindexed() > 0);
    check_briefly(&node).await;

    node.disk.set_capacity(None);
    node.disk.inject(FaultRule::for_ever(FaultKind::ShortWrite, ".idx"));
    for _ in 0..7 {
        node.round().await;
    }
    assert_eq!(node.history.health_issues()[0].id, "history-index-failing");
    check_briefly(&node).await;

    node.disk.clear_faults();
    node.round().await;
    assert_eq!((node.unindexed(), node.history.health_issues().len()), (0, 0));
    check_briefly(&node).await;
}

#[tokio::test(start_paused = true)]
async fn a_burst_of_records_ends_the_pause() {
    for (batches, pause_ms) in [(1, 2000), (17, 250)] {
        let node = Node::start(&hub(), &MemDisk::new(), Limits::default());
        let batch: Vec<EventRow> = (0..1000).map(|_| message("a", "{}")).collect();
        let begun = tokio::time::Instant::now();
        tokio::join!(node.round(), async {
            tokio::time::sleep(Duration::from_millis(100)).await;
            for _ in 0..batches {
                node.hub.store_records(PARTITION, &batch);
            }
        });
        assert_eq!(begun.elapsed(), Duration::from_millis(pause_ms));
    }
}

#[tokio::test(start_paused = true)]
async fn files_are_deleted_with_the_option_or_the_replica() {
    let former = indexed(small()).await;
    let without = Node::start_as(1, false, &former.hub, &former.disk.restart(), small());
    without.history.clone().run().await;
    assert!(without.files().is_empty());
    check_briefly(&without).await;

    former.local.is_hosting.store(false, Ordering::SeqCst);
    former.round().await;
    assert!(!former.files().is_empty(), "the replica may still be opening");
    for _ in 0..300 {
        former.round().await;
    }
    assert!(former.files().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_round_after_many_new_bytes_is_short_and_does_not_shorten_the_startup_time() {
    let node = Node::start(&hub(), &MemDisk::new(), Limits::default());
    let started = Instant::now();
    node.round().await;
    let idle = started.elapsed();

    // These 20 MiB fill one file.
    let body = vec![0_u8; 64 << 10];
    (0..320).for_each(|_| send(&node.hub, "a", &body));
    let begun = Instant::now();
    node.round().await;
    let busy = begun.elapsed();
    assert!(busy < idle / 4, "{busy:?} and {idle:?}");
    assert_eq!(node.unindexed(), 0);

    node.local.is_hosting.store(false, Ordering::SeqCst);
    while started.elapsed() < Duration::from_secs(600) {
        node.round().await;
        assert!(!node.files().is_empty(), "the replica may still be opening after {:?}", started.elapsed());
    }
    node.round().await;
    assert!(node.files().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_node_without_a_replica_asks_a_replica_or_else_scans() {
    let hub = hub();
    fill(&hub, 0..30);
    let node = Node::start_as(2, true, &hub, &MemDisk::new(), small());
    node.local.is_hosting.store(false, Ordering::SeqCst);
    let has_read = || hub.counts.reading.borrow().contains(&(NodeId(2), PARTITION));
    let replica = Node::start(&hub, &MemDisk::new(), small());
    replica.round().await;
    check_briefly(&node).await;
    assert!(!has_read());

    // The replica's node now rejects the call.
    drop(replica);
    check_briefly(&node).await;
    assert!(has_read());
}

/// The reads and the bytes of three queries for a device with 20 messages. Each is followed by batches of other devices.
async fn cost(other_batches: usize, is_indexed: bool) -> [u64; 2] {
    let node = Node::start(&hub(), &MemDisk::new(), Limits::default());
    let others: Vec<EventRow> = (0..100).map(|number| message(&format!("other-{number}"), "{}")).collect();
    for _ in 0..20 {
        send(&node.hub, "a", "{}");
        (0..other_batches).for_each(|_| node.hub.store_records(PARTITION, &others));
        if is_indexed {
            node.round().await;
        }
    }
    let counts = || [node.hub.counts.reads.load(Ordering::SeqCst), bytes_read(&node.hub)];
    let before = counts();
    for (parameters, rows) in [("order=oldest", 20), ("order=newest", 20), ("order=newest&limit=1", 1)] {
        assert_eq!(node.get("a", parameters).await.json()["rows"].as_array().unwrap().len(), rows);
    }
    [counts()[0] - before[0], counts()[1] - before[1]]
}

#[tokio::test(start_paused = true)]
async fn ten_times_the_messages_of_other_devices_cost_at_most_twice_the_reads() {
    let (few, many) = (cost(2, true).await, cost(20, true).await);
    assert!(many[0] <= 2 * few[0] && many[1] <= 2 * few[1], "{few:?} and {many:?}");
    assert!(cost(2, false).await[1] > 10 * few[1], "a scan reads the other messages");
}

/// On a real node, each call for uncached batches waits for another thread.
#[tokio::test(start_paused = true)]
async fn hits_in_shared_batches_take_few_calls_and_are_read_once() {
    const ROWS: u64 = 200;
    for others in [3, 30] {
        let node = Node::start(&hub(), &MemDisk::new(), Limits::default());
        node.round().await;
        let batch: Vec<EventRow> = (0..=others).map(|number| message(&format!("d{number}"), "{}")).collect();
        (0..ROWS).for_each(|_| node.hub.store_records(PARTITION, &batch));
        node.round().await;
        let counts = || {
            [node.hub.counts.reads.load(Ordering::SeqCst), node.local.grouped_reads.load(Ordering::SeqCst)]
        };
        for (parameters, rows) in
            [("order=oldest", ROWS), ("order=newest", ROWS), ("order=newest&limit=1", 1)]
        {
            let before = counts();
            assert_eq!(
                node.get("d1", parameters).await.json()["rows"].as_array().unwrap().len() as u64,
                rows
            );
            let batches = counts()[0] - before[0];
            let calls = batches - (counts()[1] - before[1]);
            // One more read finds the oldest retained record.
            assert_eq!(batches, rows + 1, "{others}, {parameters}");
            assert!(calls <= 6, "{others}, {parameters}: {calls}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_step_keeps_few_uncompressed_batches_and_skips_none() {
    // The index joins batches of two records into one range, and lists batches of three records as single hits.
    for (is_indexed, per_batch) in [(false, 3), (true, 2), (true, 3)] {
        let node = Node::start(&hub(), &MemDisk::new(), Limits::default());
        let body = vec![0_u8; 30_000 / per_batch];
        for _ in 0..60 {
            let mut builder = BatchBuilder::default();
            for _ in 0..per_batch {
                builder.push(&RecordRef { device: b"a", body: &body, ..RecordRef::default() }).unwrap();
            }
            node.hub
                .store(PARTITION, builder.finish(Producer::default(), Compression::Lz4).unwrap())
                .unwrap();
        }
        if is_indexed {
            node.round().await;
        }
        let (hub, range) = (node.hub.node(1), 1..end(&node.hub) - 1);
        let mut expected: Vec<u64> = range.clone().collect();
        for order in [Order::Oldest, Order::Newest] {
            let target = Target {
                partition: PARTITION,
                name: "a",
                is_events: false,
                order,
                gaps: Gaps::default(),
                read_bytes: 4096,
            };
            let mut reader = Reader::new(&*hub, &*node.local, &node.history.catalog, target, range.clone());
            let mut offsets: Vec<u64> = Vec::new();
            while !reader.rest.is_empty() {
                let records = reader.step().await.unwrap();
                // The third batch exceeds the limit of 64 KiB.
                assert!(records.len() <= 3 * per_batch, "{is_indexed}, {order:?}: {}", records.len());
                offsets.extend(records.iter().map(|record| record.offset));
            }
            assert_eq!(offsets, expected, "{is_indexed}, {per_batch}, {order:?}");
            expected.reverse();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_indexer_reads_many_batches_at_once_and_nothing_when_idle() {
    let node = Node::start(&hub(), &MemDisk::new(), Limits::default());
    node.round().await;
    (0..200).for_each(|_| send(&node.hub, "a", "{}"));
    node.round().await;
    let reads = node.hub.counts.reads.load(Ordering::SeqCst);
    assert!(reads <= 4 && node.unindexed() == 0, "{reads}");
    node.round().await;
    assert_eq!(node.hub.counts.reads.load(Ordering::SeqCst), reads);
}

#[tokio::test(start_paused = true)]
async fn a_response_reports_records_that_were_lost_before_they_were_indexed() {
    let check_loss = async |node: &Node| {
        node.round().await;
        assert_eq!(node.unindexed(), 0);
        for order in ["order=oldest", "order=newest"] {
            assert_eq!(node.get("rare", order).await.json()["partlyExpired"], true);
        }
    };
    let node = Node::start(&hub(), &MemDisk::new(), small());
    node.round().await;
    for device in ["a", "rare", "b"] {
        send(&node.hub, device, "{}");
    }
    node.hub.lose_records(0, 1..2);
    check_loss(&node).await;
    // The loss moves from the tail into a file.
    fill(&node.hub, 0..100);
    check_loss(&node).await;
    check_loss(&Node::start(&node.hub, &node.disk.restart(), small())).await;
}

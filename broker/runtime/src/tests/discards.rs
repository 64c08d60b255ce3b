//! The amounts that changes would discard.

use fleetline_hub::named_streams::{self, StreamRetention};
use fleetline_hub::stream::{Hub, ReadFrom};
use fleetline_settings::definitions::retention::HubRetention;
use fleetline_types::{MemberId, Offset};

use super::*;
use crate::cursor::Start;
use crate::discards::{Amount, Consent, DiscardCheck, Discards, backlog, of_hub_retention};
use crate::readers::Reader;

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
const GIB: u64 = 1 << 30;

async fn waiting(hub: &Arc<MemoryHub>, until: ReadFrom) -> Amount {
    let reader = Reader { groups: vec!["g".to_owned()], ..Reader::new("r", Start::Earliest) };
    backlog(&*hub.node(2), vec![PARTITION], until, |_| std::future::ready(Ok(Some(reader.clone())))).await
}

async fn checkpoint(hub: &Arc<MemoryHub>, next: u64) {
    let node = hub.node(1);
    node.claim(PARTITION, "g", MemberId(1), 1).await.unwrap();
    node.checkpoint(PARTITION, "g", 1, Offset(next)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_backlog_is_between_the_position_and_the_target() {
    let hub = hub();
    (0..5).for_each(|_| append(&hub, "d", &["1"]));
    assert_eq!(waiting(&hub, ReadFrom::Latest).await.waiting, 5);
    hub.trim(0, 1);
    assert_eq!(waiting(&hub, ReadFrom::Latest).await.waiting, 4);
    checkpoint(&hub, 2).await;
    for (until, expected) in
        [(ReadFrom::Latest, 3), (ReadFrom::Offset(Offset(3)), 1), (ReadFrom::Earliest, 0)]
    {
        assert_eq!(waiting(&hub, until).await, Amount { waiting: expected, ..Amount::default() });
    }
}

#[tokio::test(start_paused = true)]
async fn a_reader_that_keeps_up_has_no_backlog() {
    let hub = hub();
    append(&hub, "d", &["1", "2"]);
    let reading = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        append(&hub, "d", &["3"]);
        checkpoint(&hub, 2).await;
    };
    assert_eq!(tokio::join!(waiting(&hub, ReadFrom::Latest), reading).0, Amount::default());
}

#[tokio::test(start_paused = true)]
async fn a_partition_that_does_not_answer_needs_a_confirmation() {
    let hub = hub();
    hub.lead(PARTITION, None);
    let discards = async || Discards::of("the endpoint db", &waiting(&hub, ReadFrom::Latest).await);
    let refusal = Consent::Missing.check(discards()).await.unwrap_err().to_string();
    assert!(refusal.starts_with("this change would discard an unknown amount of data of the endpoint db ("));
    assert_eq!(Consent::Given.check(discards()).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn log_entries_without_records_count_towards_a_size_limit() {
    let hub = hub();
    *hub.reported_retention.lock() = Some((DAY_MS, GIB));
    append(&hub, "d", &["1"]);
    let (node, wanted) = (hub.node(2), HubRetention { retention_ms: DAY_MS, retention_bytes: GIB / 4 });
    assert_eq!(of_hub_retention(&*node, &wanted).await, Discards::default());
    hub.other_log_bytes.store(GIB / 2, std::sync::atomic::Ordering::SeqCst);
    assert!(of_hub_retention(&*node, &wanted).await.refuse().is_err());
}

#[tokio::test(start_paused = true)]
async fn a_retention_discards_the_records_between_the_old_and_the_new_limit() {
    let hub = hub();
    *hub.reported_retention.lock() = Some((DAY_MS, GIB));
    let node = hub.node(2);
    let create = async |name, own| named_streams::create(&*node, name, 1, own).await.unwrap();
    let keep_all = StreamRetention { keep_all: true, ..StreamRetention::default() };
    let (plain, kept) = (create("plain", StreamRetention::default()).await, create("kept", keep_all).await);
    // The records end up 32, 12 and 2 hours old.
    for hours in [20, 10, 2] {
        for partition in [PARTITION, plain.partition(0).unwrap(), kept.partition(0).unwrap()] {
            hub.store_records(
                partition,
                &[EventRow { body: vec![b'x'; 4096].into(), ..EventRow::default() }],
            );
        }
        hub.advance(hours * HOUR_MS);
    }
    let limits = |retention_ms, retention_bytes| HubRetention { retention_ms, retention_bytes };
    for (wanted, expected) in [
        (limits(7 * DAY_MS, GIB), None),
        (limits(13 * HOUR_MS, GIB / 2), None),
        (limits(3 * HOUR_MS, GIB), Some("2 records of the hub's streams")),
        (limits(HOUR_MS, GIB), Some("4 records of the hub's streams")),
        (limits(DAY_MS, 8 << 10), Some("the oldest 9 KiB of the hub's streams")),
    ] {
        assert_eq!(of_hub_retention(&*node, &wanted).await.0, Vec::from_iter(expected), "{wanted:?}");
    }

    let (check, of_hub) = (DiscardCheck::new(node.clone(), Vec::new()), limits(DAY_MS, GIB));
    let with_time = |time_ms| StreamRetention { time_ms: Some(time_ms), ..StreamRetention::default() };
    for (stream, wanted, is_compacted, expected) in [
        (&plain, keep_all, false, None),
        (&plain, with_time(3 * HOUR_MS), false, Some("1 record of the stream plain")),
        (&kept, StreamRetention::default(), false, Some("1 record of the stream kept")),
        (&kept, with_time(2 * DAY_MS), false, None),
        (&kept, keep_all, true, Some("up to 2 records of the stream kept")),
    ] {
        let discards = check.of_stream_change(stream, wanted, is_compacted, &of_hub).await;
        assert_eq!(discards.0, Vec::from_iter(expected), "{wanted:?}");
    }
    assert_eq!(check.of_stream_deletion(&kept).await.0, ["3 records of the stream kept"]);
}

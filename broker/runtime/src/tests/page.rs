//! Pages around the gap that a restore leaves.

use fleetline_hub::stream::{Hub, HubError};
use fleetline_types::Offset;

use super::*;
use crate::page::Page;

#[tokio::test(start_paused = true)]
async fn a_gap_counts_neither_as_lag_nor_as_loss() {
    let original = hub();
    append(&original, "d", &["a", "b"]);
    let hub = original.restore(&[original.back_up(PARTITION)], &[]).unwrap();
    hub.start(1);
    let node = hub.node(1);
    let read = async |from: u64| Page::read(&*node, PARTITION, Offset(from), 1 << 20, Duration::ZERO).await;
    // A reader that has got lost records waits in the gap.
    assert!(read(7).await.unwrap().batches.is_empty());
    assert_eq!(read(0).await.unwrap().end, Offset(2));

    append(&hub, "d", &["c"]);
    append(&hub, "d", &["d"]);
    let to = node.gaps(PARTITION, Offset(u64::MAX)).await.unwrap().skip(Offset(2)).0;
    let summary = |page: Page| {
        let offsets: Vec<u64> = page.records().map(|record| record.offset.0).collect();
        (offsets, page.skipped, page.lag)
    };
    assert_eq!(summary(read(1).await.unwrap()), (vec![1], 0, 2));
    for from in [2, 7, to] {
        assert_eq!(summary(read(from).await.unwrap()), (vec![to, to + 1], 0, 0));
    }
    assert!(matches!(read(to + 3).await, Err(HubError::OffsetBeyondEnd { .. })));

    hub.trim(PARTITION.0, to + 1);
    assert_eq!(summary(read(1).await.unwrap()), (vec![to + 1], 2, 0));
}

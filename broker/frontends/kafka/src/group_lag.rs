//! Computes the lag of committed offsets: the records between each offset and the end that consumers can reach.
//!
//! Finding an end wakes an idle partition. So an end is looked up again only if the partition has changed.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::stream::HubError;
use fleetline_runtime::lag::Lag;
use fleetline_types::{Gaps, Offset, PartitionId};
use futures::{StreamExt, stream};
use tokio::time::timeout;

use crate::KafkaFront;
use crate::groups::Position;

/// How many partitions are asked at the same time.
const CONCURRENCY: usize = 32;
/// How long a partition may take to answer.
const PARTITION_TIMEOUT: Duration = Duration::from_secs(5);

/// A partition, and the name in `topic-streams` that selects its records.
type View = (PartitionId, Option<Arc<str>>);

/// The offsets that the consumers of a partition can read.
struct Extent {
    start: Offset,
    end: Offset,
    gaps: Gaps,
    /// The offsets of the partition's log, just before the extent was looked up.
    log: Range<Offset>,
}

/// The extents of some partitions.
#[derive(Default)]
pub(crate) struct Extents(HashMap<View, Extent>);

fn view_of(position: &Position) -> View {
    (position.partition, position.topic.event_hub().cloned())
}

impl Extents {
    /// Replaces the extents with those of the partitions in `positions`. A partition that doesn't answer is left out.
    pub(crate) async fn update(&mut self, front: &KafkaFront, positions: &[&Position]) {
        let mut known: HashMap<View, Option<Extent>> = HashMap::new();
        for position in positions {
            known.entry(view_of(position)).or_insert_with_key(|view| self.0.remove(view));
        }
        let mut lookups = Vec::new();
        for (view, known) in known {
            lookups.push(look_up(front, view, known));
        }
        let found: Vec<Option<(View, Extent)>> =
            stream::iter(lookups).buffer_unordered(CONCURRENCY).collect().await;
        self.0 = found.into_iter().flatten().collect();
    }

    /// The end of a position's partition, and the position's lag.
    pub(crate) fn end_and_lag(&self, position: &Position) -> Option<(Offset, u64)> {
        let extent = self.0.get(&view_of(position))?;
        Some((extent.end, Lag::count(&extent.gaps, position.next, extent.start..extent.end).waiting))
    }

    /// How long the oldest record after these positions has waited. This reads a batch from each partition that has a lag.
    pub(crate) async fn age_ms(&self, front: &KafkaFront, positions: &[Position]) -> Option<u64> {
        let mut reads = Vec::new();
        for position in positions {
            let Some(extent) = self.0.get(&view_of(position)) else { continue };
            let lag =
                Lag::within(&*front.hub, position.partition, position.next.max(extent.start)..extent.end);
            reads.push(async move { timeout(PARTITION_TIMEOUT, lag).await.ok()?.ok() });
        }
        let lags: Vec<Option<Lag>> = stream::iter(reads).buffer_unordered(CONCURRENCY).collect().await;
        lags.into_iter().flatten().sum::<Lag>().age_ms(front.devices.now_ms())
    }
}

async fn look_up(front: &KafkaFront, view: View, known: Option<Extent>) -> Option<(View, Extent)> {
    let extent = timeout(PARTITION_TIMEOUT, extent_of(front, &view, known)).await.ok()?.ok()?;
    Some((view, extent))
}

async fn extent_of(front: &KafkaFront, view: &View, known: Option<Extent>) -> Result<Extent, HubError> {
    let (partition, event_hub) = (view.0, view.1.as_ref());
    // Any replica answers a read by itself.
    if let Some(known) = known
        && let Ok(reply) = front.hub.read(partition, known.log.end, 1, Duration::ZERO).await
        && (reply.start..reply.high_watermark) == known.log
    {
        return Ok(known);
    }
    let info = front.hub.partition_info(partition).await?;
    let Range { start, end } = front.readable(partition, event_hub).await?;
    let gaps = front.hub.gaps(partition, end).await?;
    Ok(Extent { start, end, gaps, log: info.start..info.high_watermark })
}

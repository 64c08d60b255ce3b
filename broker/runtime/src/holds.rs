//! Finds the first record of a partition that one of the hub's own [readers](crate::readers) still needs. Retention by time
//! stops there.
//!
//! A hold isn't stored. It follows from the readers that exist and from their stored positions, so it is the same after a restart
//! or a change of leader, and it ends with its reader. Finding it wakes no partition.

mod watch;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fleetline_hub::stream::HubError;
use fleetline_types::{Gaps, Offset, PartitionId, TimestampMs};
use tokio::time::timeout;

pub use self::watch::HoldWatch;
use crate::cursor::Start;
use crate::readers::{Reader, ReaderId, ReaderKind, Readers};

/// How long a service may take to list its readers.
const LIST_TIMEOUT: Duration = Duration::from_secs(3);

/// How close a record is to the limits of retention.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pressure {
    /// It is older than the retention time.
    pub is_overdue: bool,
    /// The log from this record on takes up more than half of the size at which records are deleted.
    pub fills_half: bool,
}

/// This node's replica of a partition. All reads are local, and no quorum confirms them.
#[async_trait]
pub trait Replica: Send + Sync {
    /// Its partition.
    fn id(&self) -> PartitionId;

    /// The offsets that retention has kept.
    fn readable(&self) -> Range<Offset>;

    /// The offsets that restores have left unused.
    fn gaps(&self) -> Gaps;

    /// The checkpoint of each consumer group.
    async fn checkpoints(&self) -> Result<BTreeMap<String, Offset>, HubError>;

    /// The first record that was enqueued at this time or later.
    ///
    /// # Errors
    /// The state can't be read.
    fn locate(&self, time: TimestampMs) -> Result<Offset, HubError>;

    /// When the last record before `end` was enqueued, if it is kept.
    ///
    /// # Errors
    /// The state can't be read.
    fn enqueued_before(&self, end: Offset) -> Result<Option<TimestampMs>, HubError>;

    /// The pressure on a readable record.
    ///
    /// # Errors
    /// The state can't be read.
    fn pressure(&self, record: Offset) -> Result<Pressure, HubError>;
}

/// Where a reader is in a partition.
struct Position {
    reader: ReaderId,
    /// The first record that it hasn't read, as far as this node knows.
    unread: Offset,
    /// The first record that it hasn't delivered, as far as this node knows.
    undelivered: Offset,
    /// The first record that it would need after a failover.
    needed: Offset,
}

/// All readers of the hub.
#[derive(Clone, Default)]
pub struct Holds {
    kinds: Vec<Arc<dyn Readers>>,
}

impl Holds {
    /// The holds of these readers.
    pub fn new(kinds: Vec<Arc<dyn Readers>>) -> Holds {
        Holds { kinds }
    }

    /// The first record that must not expire. That is the first of all records while some readers aren't known.
    pub async fn held_from(&self, replica: &dyn Replica) -> Offset {
        let (positions, unknown) = self.positions(replica).await;
        if !unknown.is_empty() {
            return Offset(0);
        }
        positions.iter().map(|position| position.needed).min().unwrap_or(Offset(u64::MAX))
    }

    /// Whether a reader with this ID may read the partition.
    pub(crate) async fn may_exist(&self, reader: &str, partition: PartitionId) -> bool {
        for kind in self.kinds.iter().filter(|kind| reader.starts_with(kind.kind().label())) {
            let has_id = |found: &Reader| ReaderId::new(kind.kind(), &found.name).to_string() == reader;
            if list(&**kind, partition).await.map_or(true, |all| all.iter().any(has_id)) {
                return true;
            }
        }
        false
    }

    /// The positions of the readers, and the kinds whose positions aren't known.
    async fn positions(&self, replica: &dyn Replica) -> (Vec<Position>, Vec<(ReaderKind, HubError)>) {
        // Checkpoints come first, because a reader stores what it leaves behind before its checkpoint moves.
        let checkpoints = match replica.checkpoints().await {
            Ok(checkpoints) => checkpoints,
            Err(error) => {
                return (Vec::new(), self.kinds.iter().map(|all| (all.kind(), error.clone())).collect());
            }
        };
        let (mut positions, mut unknown) = (Vec::new(), Vec::new());
        for all in &self.kinds {
            let found: Result<Vec<Position>, HubError> =
                list(&**all, replica.id()).await.and_then(|readers| {
                    readers
                        .iter()
                        .map(|reader| position_of(all.kind(), reader, &checkpoints, replica))
                        .collect()
                });
            match found {
                Ok(found) => positions.extend(found),
                Err(error) => unknown.push((all.kind(), error)),
            }
        }
        (positions, unknown)
    }
}

async fn list(readers: &dyn Readers, partition: PartitionId) -> Result<Vec<Reader>, HubError> {
    let listed = timeout(LIST_TIMEOUT, readers.of_partition(partition)).await;
    listed.unwrap_or_else(|_| Err(HubError::Unavailable("the stored position".to_owned())))
}

fn position_of(
    kind: ReaderKind,
    reader: &Reader,
    checkpoints: &BTreeMap<String, Offset>,
    replica: &dyn Replica,
) -> Result<Position, HubError> {
    let readable = replica.readable();
    let checkpoint = reader.groups.iter().find_map(|group| checkpoints.get(group)).copied();
    let stored = match (checkpoint.or(reader.stored), reader.start) {
        (Some(stored), _) => stored,
        (None, Start::Earliest) => readable.start,
        (None, Start::Latest) => readable.end,
        (None, Start::At(time)) => replica.locate(time)?,
        (None, Start::Within(age)) => look_back(replica, readable.end, age)?,
    };
    let with_earlier = |offset: Offset| reader.earlier.map_or(offset, |earlier| earlier.min(offset));
    let unread = reader.processed.map_or(stored, |processed| processed.max(stored));
    let mut needed = with_earlier(stored);
    if !reader.lookback.is_zero() {
        let gaps = replica.gaps();
        let first = gaps.skip(needed);
        if (readable.start..readable.end).contains(&first) {
            needed = needed.min(look_back(replica, first.plus(1), reader.lookback)?);
        }
        // Only the record before them shows that these records are complete.
        needed = Offset(gaps.rewind(needed).0.saturating_sub(1));
    }
    let reader = ReaderId::new(kind, &reader.name);
    Ok(Position { reader, unread, undelivered: with_earlier(unread), needed })
}

/// The first record that is at most `span` older than the last record before `end`.
fn look_back(replica: &dyn Replica, end: Offset, span: Duration) -> Result<Offset, HubError> {
    let Some(time) = replica.enqueued_before(end)? else { return Ok(end) };
    replica.locate(time.minus_ms(u64::try_from(span.as_millis()).unwrap_or(u64::MAX)))
}

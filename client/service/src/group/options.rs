//! The options of a group's member.

use std::time::Duration;

use fleetline_native::model::ReadFrom;

use crate::consumer::ConsumerOptions;

/// How a member of a group behaves.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_structs, reason = "applications build or destructure it")]
pub struct GroupOptions {
    /// How long the member may be silent before its partitions go to others. Default 10 s. Less
    /// finds dead members sooner, more forgives pauses.
    pub session_timeout: Duration,
    /// Where to begin in a partition that has no checkpoint of the group. The partition's first owner stores this position
    /// as the checkpoint, so it applies only once. Default: earliest.
    pub start: ReadFrom,
    /// Batches that may wait for [`GroupConsumer::next`](crate::GroupConsumer::next), over all partitions. Default 8. Beyond
    /// it, one batch of each partition and the credit of its consumer, nothing is read.
    pub batches_waiting: usize,
    /// How long the application may keep a partition after it was revoked; then it is
    /// released without it, and reported as lost. The time starts again with each mark that advances. Default 30 s.
    pub revoke_timeout: Duration,
    /// How each partition is read.
    pub consumer: ConsumerOptions,
}

impl Default for GroupOptions {
    fn default() -> GroupOptions {
        GroupOptions {
            session_timeout: Duration::from_secs(10),
            start: ReadFrom::Earliest,
            batches_waiting: 8,
            revoke_timeout: Duration::from_secs(30),
            consumer: ConsumerOptions { credit_bytes: 1024 * 1024, ..ConsumerOptions::default() },
        }
    }
}

/// How a [`GroupMember`](crate::GroupMember) or a [`SplitMember`](crate::SplitMember) behaves. Change the fields of `MemberOptions::default()`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberOptions {
    /// The session, the start and the buffers.
    pub group: GroupOptions,
    /// How often the marks of processed records are stored as checkpoints. Default 1 s.
    pub checkpoint_interval: Duration,
    /// The longest time without a call of `next` or a mark that advances. After it, the member leaves the group, so that a hung
    /// handler keeps no partitions. The next call reports them as lost and joins again. Default 5 minutes.
    pub handler_timeout: Option<Duration>,
    /// The most records in one batch, at least 1. Larger batches arrive in pieces. A batch should take less time than
    /// [`GroupOptions::revoke_timeout`]. Default 200, which allows 150 ms for each record.
    pub batch_records_max: usize,
    /// After the cluster or a partition has been unavailable for this long, `next` returns an error. The member keeps
    /// trying either way. Default: none.
    pub outage_timeout: Option<Duration>,
    /// With [`ReadFrom::Latest`], whether `join` fails if a partition has no stored start after `request_timeout`. Otherwise
    /// it succeeds, and the group starts such a partition one minute before that moment. It fails either way if that time
    /// can't be stored. Default: true.
    pub require_start: bool,
    /// Shortens the wait of `join` for the starts that it doesn't require: those of partitions that another member has
    /// claimed, and all starts without [`MemberOptions::require_start`]. Default: none.
    pub start_wait: Option<Duration>,
}

impl Default for MemberOptions {
    fn default() -> MemberOptions {
        MemberOptions {
            group: GroupOptions::default(),
            checkpoint_interval: Duration::from_secs(1),
            handler_timeout: Some(Duration::from_secs(300)),
            batch_records_max: 200,
            outage_timeout: None,
            require_start: true,
            start_wait: None,
        }
    }
}

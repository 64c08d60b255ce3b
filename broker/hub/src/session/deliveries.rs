//! Counts the deliveries of commands that a session never settles.
//!
//! When a connection is lost or taken over, its front end abandons the oldest command that the device has received and not
//! settled. The later commands may only have waited behind that command, so their deliveries don't count. Nothing counts
//! when the device disconnects normally, its token expires, or the node stops.
//!
//! A device that has crashed often reconnects before its old connection ends, and the leader refuses the settlements of a
//! fenced session. [`NoteDelivery`] covers that case. A command that is settled at its first delivery costs no further entry.
//!
//! Called by `requests`. Not here: the limit of deliveries, which the leader applies.

use std::sync::atomic::Ordering;

use fleetline_devices::{CommandRow, NoteDelivery, Op};
use fleetline_types::PartitionId;

use crate::devices::connections::Link;
use crate::devices::hub::DeviceHub;

fn note(link: &Link, sequence: u64, session_ended: bool) -> Op {
    Op::NoteDelivery(NoteDelivery { key: link.key.clone(), epoch: link.epoch(), sequence, session_ended })
}

/// Records the delivery of a queue's first command if it is a redelivery, and updates the row. Returns `false` if the
/// command has ended instead.
pub(super) async fn may_deliver(
    hub: &dyn DeviceHub,
    partition: PartitionId,
    link: &Link,
    first: &mut CommandRow,
) -> bool {
    let is_new = first.deliveries == 0 && first.lock_token.is_empty();
    if is_new {
        return true;
    }
    match hub.change(partition, note(link, first.sequence, false)).await {
        Ok(reply) => {
            let Some(row) = reply.command else { return false };
            link.noted_command.store(row.sequence, Ordering::Release);
            *first = row;
        }
        // A partition that can't be written, such as one on a full disk, still delivers.
        Err(error) => tracing::debug!(device = link.key.text(), %error, "a redelivery was not recorded"),
    }
    true
}

/// Whether the delivery of a command that is being abandoned was recorded in advance. Its next delivery is a new one.
pub(super) fn take_noted(link: &Link, sequence: u64) -> bool {
    link.noted_command.compare_exchange(sequence, 0, Ordering::AcqRel, Ordering::Acquire).is_ok()
}

/// Counts a delivery of a session that has ended. There is one attempt, because a second attempt could count it twice.
pub(super) async fn count_late(hub: &dyn DeviceHub, partition: PartitionId, link: &Link, sequence: u64) {
    if let Err(error) = hub.change(partition, note(link, sequence, true)).await {
        tracing::debug!(device = link.key.text(), %error, "a delivery was not counted");
    }
}

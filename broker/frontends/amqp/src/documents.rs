//! The kinds of documents that the AMQP front end stores, and what happens to each after a restore or a recovery.

use bytes::Bytes;
use fleetline_devices::after_restore::documents::{AfterRestore, DocumentKind, Offsets};
use fleetline_types::PartitionId;

use crate::epoch_receivers::OWNERS;
use crate::links::file_notifications::queue::{CHECKPOINT, Checkpoint};

/// All kinds of documents that this crate writes.
pub const DOCUMENTS: &[DocumentKind] = &[
    CHECKPOINT.after_restore(AfterRestore::Rewrite(file_notifications)),
    OWNERS.after_restore(AfterRestore::Delete),
];

/// Drops the locks, so that all notifications from the first uncompleted one on are delivered again.
fn file_notifications(value: &Bytes, partition: PartitionId, offsets: &dyn Offsets) -> Option<Bytes> {
    let stored: Checkpoint = serde_json::from_slice(value).ok()?;
    serde_json::to_vec(&Checkpoint::at(offsets.position(partition.0, stored.next))).ok().map(Bytes::from)
}

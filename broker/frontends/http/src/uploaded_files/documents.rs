//! The replicated documents about uploads, and what happens to each kind after a restore or a recovery.
//!
//! All documents about a file are in the partition of its device.

#[cfg(test)]
mod samples;

use std::collections::BTreeMap;

use fleetline_devices::after_restore::documents::{AfterRestore, DocumentKind};
use fleetline_devices::level_limits::BULK_MAX;
use fleetline_devices::{Condition, Op};
use fleetline_hub::devices::hub::{AskError, DeviceHub};
use fleetline_runtime::documents::Entry;
use fleetline_runtime::{Codec, Table};
use fleetline_types::{PartitionId, partition_of_key};
use serde::{Deserialize, Serialize};

use super::quotas::device_of;

/// The IDs of a file's unfinished uploads, and when each expires. The key is the digest of the file's name.
pub(super) const OPEN_UPLOADS: Table<BTreeMap<String, u64>> = Table::new("uploads/open/", Codec::json());
/// Where the newest content of a file is. The key is the digest of the file's name.
pub(super) const FILE_LOCATIONS: Table<Location> = Table::new("uploads/file/", Codec::json());
/// Where an uncommitted block is. The key is the digest of the file's name, a slash, and the block's ID in hex.
pub(super) const BLOCK_LOCATIONS: Table<Location> = Table::new("uploads/block/", Codec::json());

/// All kinds of documents that this crate writes.
pub const DOCUMENTS: &[DocumentKind] = &[
    OPEN_UPLOADS.after_restore(AfterRestore::Keep),
    BLOCK_LOCATIONS.after_restore(AfterRestore::Keep),
    // Files don't go back in time with the hub. An old location would make a newer file look replaced.
    FILE_LOCATIONS.after_restore(AfterRestore::Delete),
];

/// The place where a file or a block was stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Location {
    /// The name of the file.
    pub(super) blob: String,
    /// The ID of the store. Nodes that share a directory have the same ID, and a reused volume keeps its ID.
    pub(super) store: String,
    /// The node that wrote it.
    pub(super) node: u64,
    pub(super) size: u64,
    pub(super) modified_ms: u64,
    pub(super) etag: String,
    /// A service has deleted the file, so all of its copies must go.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) deleted: bool,
}

/// The partition of a file's documents.
pub(super) fn partition_of(devices: &dyn DeviceHub, blob: &str) -> PartitionId {
    partition_of_key(device_of(blob).as_bytes(), devices.partitions())
}

/// Deletes those of the documents that haven't changed since they were listed.
pub(super) async fn delete_all<T: Sync>(
    table: Table<T>,
    devices: &dyn DeviceHub,
    partition: PartitionId,
    entries: &[Entry<T>],
) -> Result<(), AskError> {
    for chunk in entries.chunks(BULK_MAX) {
        let deletes =
            chunk.iter().map(|entry| table.operation(&entry.key, Condition::tag(entry.version), None));
        let bulk = Op::bulk(deletes.map(Op::PutDocument));
        devices.change(partition, bulk).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_forms_are_pinned() {
        let [(_, open), (_, file), (_, block)] = samples::DOCUMENTS else { panic!("three samples") };
        assert_eq!(serde_json::from_str::<BTreeMap<String, u64>>(open).unwrap()["u1"], 9);
        for sample in [file, block] {
            let location: Location = serde_json::from_str(sample).unwrap();
            assert_eq!(serde_json::to_string(&location).unwrap(), *sample);
        }
    }
}

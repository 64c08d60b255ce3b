//! Keeps an endpoint from inheriting the parked messages of a deleted endpoint with the same name.
//!
//! Parked messages are stored under the endpoint's name, because they outlast a replay. `cleanup` deletes them only while that
//! name is unused, which can be too short. So each partition stores the `createdVersion` of the endpoint that owns them.
//!
//! Invariants:
//! 1. Only a write that adds a name to the setting assigns a `createdVersion`. A higher value therefore proves a deletion.
//! 2. An endpoint replaces a lower stored value before it reads or parks a message.
//! 3. A known value only rises, and guards each deletion. A frozen leader therefore spares the new endpoint's messages.
//! 4. Nothing is deleted without a stored value, as after an upgrade, a restore or a recovery.
//! 5. The first known value is confirmed while the document exists, and a later endpoint rewrites the document before it parks a
//!    message. So a frozen leader can't assign that endpoint's messages to its predecessor.

use fleetline_devices::{Condition, PutDocument};
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::stream::HubError;
use fleetline_runtime::documents::{Versioned, hub_error};
use fleetline_runtime::{Codec, Table};
use fleetline_types::PartitionId;

use super::backlog::BACKLOGS;
use super::resend::RESENDS;
use super::store::BULK_DOCUMENTS;
use super::{PARKED, key_prefix};
use crate::guarded_write::write_guarded;

/// The key is the endpoint's name.
pub(crate) const CREATED_VERSIONS: Table<u64> = Table::new("route/created/", Codec::json());

/// The stored value until the owner is confirmed. It is lower than no version, so it causes no deletion.
const UNKNOWN: u64 = u64::MAX;

/// Makes an endpoint the owner of the messages that are parked under its name, after deleting those of a deleted endpoint.
/// `is_current` asks the control group whether the endpoint still exists.
pub(crate) async fn take_over(
    devices: &dyn DeviceHub,
    partition: PartitionId,
    endpoint: &str,
    created_version: u64,
    is_current: impl Future<Output = bool>,
) -> Result<(), HubError> {
    let Versioned { mut version, value } =
        CREATED_VERSIONS.get(devices, partition, endpoint).await.map_err(hub_error)?;
    let guard = |version: u64, owner: u64| {
        CREATED_VERSIONS.operation(endpoint, Condition::at_version(version), Some(&owner))
    };
    match value {
        Some(deleted) if deleted < created_version => {
            for table in [BACKLOGS.raw(), PARKED.raw(), RESENDS.raw()] {
                let mut scan =
                    table.scan(devices, partition, &key_prefix(endpoint)).page_size(BULK_DOCUMENTS as u32);
                while let Some(page) = scan.next_page().await.map_err(hub_error)? {
                    let deletions: Vec<PutDocument> = page
                        .iter()
                        .map(|entry| table.operation(&entry.key, Condition::upsert(), None))
                        .collect();
                    version = write_guarded(devices, partition, guard(version, deleted), deletions).await?;
                }
            }
            write_guarded(devices, partition, guard(version, created_version), Vec::new()).await.map(drop)
        }
        None | Some(UNKNOWN) => {
            if value.is_none() {
                let write =
                    CREATED_VERSIONS.write(devices, partition, endpoint, Condition::absent(), Some(&UNKNOWN));
                let taken = || HubError::Unavailable(format!("the parked messages of {endpoint}"));
                version = write.await.map_err(hub_error)?.ok_or_else(taken)?;
            }
            let owner = if is_current.await { created_version } else { UNKNOWN };
            write_guarded(devices, partition, guard(version, owner), Vec::new()).await.map(drop)
        }
        Some(_) => Ok(()),
    }
}

//! Keeps a node that has missed the first link from creating an identity for a device that belongs to a linked hub.
//!
//! Without links, `assignment` creates an enabled identity before it writes the record, so the record can't stop a late creation.
//! The fence can: it is a document in the identity's partition. `placement` writes it before it looks for the identity, and a
//! creation by `assignment` applies only if the fence is unchanged. So either the creation fails, or `placement` finds its identity.

use bytes::Bytes;
use fleetline_devices::{Condition, Op};
use fleetline_hub::devices::hub::{AskError, DeviceHub};
use fleetline_types::partition_of_key;

use crate::documents::FENCES;

const KEY: &str = "linked";

/// Makes every earlier [`guard`] for this device fail.
pub(super) async fn raise(devices: &dyn DeviceHub, device_id: &str) -> Result<(), AskError> {
    let partition = partition_of_key(device_id.as_bytes(), devices.partitions());
    FENCES.upsert(devices, partition, KEY, &Bytes::new()).await
}

/// The guard for the creation of an identity. It deletes the fence, so the caller must check afterwards that no hub is linked.
pub(crate) async fn guard(devices: &dyn DeviceHub, device_id: &str) -> Result<Op, AskError> {
    let partition = partition_of_key(device_id.as_bytes(), devices.partitions());
    let fence = FENCES.get_unconfirmed(devices, partition, KEY).await?;
    if fence.value.is_some() {
        devices.latest_settings().await?;
    }
    Ok(Op::PutDocument(FENCES.operation(KEY, Condition::at_version(fence.version), None)))
}

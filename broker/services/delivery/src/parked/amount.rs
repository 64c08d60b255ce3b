//! Counts parked messages, for a change that would discard them.

use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::stream::HubError;
use fleetline_runtime::discards::{Amount, all_partitions, measure};
use fleetline_runtime::documents::hub_error;
use fleetline_types::PartitionId;
use serde::de::IgnoredAny;

use super::backlog::waiting_messages;
use super::{PARKED, decode};

/// The most pages of parked messages that are counted in a partition.
const PAGES_MAX: usize = 8;

/// The dead letters and the messages of waiting senders in a partition, of all owners whose keys start with `prefix`.
pub(crate) async fn parked_in(
    devices: &dyn DeviceHub,
    prefix: &str,
    partition: PartitionId,
) -> Result<Amount, HubError> {
    let mut amount =
        Amount { waiting: waiting_messages(devices, prefix, partition).await?, ..Amount::default() };
    let mut scan = PARKED.raw().scan(devices, partition, prefix);
    for _ in 0..PAGES_MAX {
        let Some(page) = scan.next_page().await.map_err(hub_error)? else { return Ok(amount) };
        for entry in page {
            let message = decode::<IgnoredAny>(&entry.key, &entry.value);
            if message.is_ok_and(|message| message.is_held) {
                amount.waiting += 1;
            } else {
                amount.dead_letters += 1;
            }
        }
    }
    amount.has_more_letters = scan.next_page().await.map_err(hub_error)?.is_some();
    Ok(amount)
}

/// [`parked_in`] for all partitions.
pub(crate) async fn parked_anywhere(cluster: &dyn Cluster, prefix: &str) -> Amount {
    let (partitions, devices) = (all_partitions(&*cluster.hub()), cluster.devices());
    measure(partitions, |partition| parked_in(&*devices, prefix, partition)).await
}

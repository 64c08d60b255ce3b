//! Finds the identities that a job's results belong to. A result outlives its identity, and a later identity can have the same ID.

use std::collections::BTreeMap;

use bytes::Bytes;
use fleetline_devices::{DeviceKey, DeviceView, JobResult};
use fleetline_hub::devices::hub::AskError;
use fleetline_hub::devices::methods::is_callable;
use fleetline_hub::stream::HubError;
use fleetline_query::{Filter, Table, quote};
use fleetline_types::PartitionId;

use crate::fleet::Fleet;
use crate::partition_pass::STEP_OPS_MAX;

/// The identities that are read with one query. Their IDs must fit into its text.
pub(super) const KEYS_PER_QUERY: usize = 50;

/// What has become of a result's identity.
pub(super) enum Identity {
    Exists {
        generation: String,
        is_callable: bool,
    },
    Deleted,
    /// It was deleted, and another identity has its ID.
    Replaced,
}

/// The identity of each result, in the same order.
pub(super) async fn look_up(
    fleet: &Fleet,
    partition: PartitionId,
    results: &[JobResult],
) -> Result<Vec<Identity>, AskError> {
    let mut identities = Vec::with_capacity(results.len());
    for results in results.chunks(KEYS_PER_QUERY) {
        // A job has either devices or modules.
        let table = if results[0].key.is_module() { Table::Modules } else { Table::Devices };
        let views =
            read(fleet, partition, table, results.iter().map(|result| result.key.device.as_str())).await?;
        let found: BTreeMap<_, _> = views.iter().map(|view| (&view.device.key, view)).collect();
        identities.extend(results.iter().map(|result| match found.get(&result.key) {
            Some(view) if result.row.belongs_to(&view.device) => Identity::Exists {
                generation: view.device.generation.clone(),
                is_callable: view.session.as_ref().is_some_and(is_callable),
            },
            Some(_) => Identity::Replaced,
            None => Identity::Deleted,
        }));
    }
    Ok(identities)
}

/// The rows of at most [`KEYS_PER_QUERY`] devices.
pub(super) async fn read(
    fleet: &Fleet,
    partition: PartitionId,
    table: Table,
    ids: impl Iterator<Item = &str>,
) -> Result<Vec<DeviceView>, AskError> {
    let ids: Vec<String> = ids.map(quote).collect();
    let filter = Filter::parse(&format!("deviceId IN [{}]", ids.join(",")))
        .map_err(|error| HubError::Internal(error.to_string()))?;
    let (mut views, mut next) = (Vec::new(), Some(Bytes::new()));
    while let Some(from) = next {
        let page = fleet.select(partition, table, &filter, &from, STEP_OPS_MAX).await?;
        views.extend(page.views);
        next = page.next;
    }
    Ok(views)
}

/// An identity that a job has selected.
#[derive(Clone)]
pub(super) struct Target {
    pub(super) key: DeviceKey,
    /// Empty if it is unknown.
    pub(super) generation: String,
}

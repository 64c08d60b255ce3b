//! Binds a job whose condition names its devices by ID to the identities that have those IDs when the job is created.
//!
//! A job selects its devices later, and an ID may belong to a replacement by then. An ID that had no identity is not bound.

use std::collections::{BTreeMap, BTreeSet};

use fleetline_hub::devices::hub::AskError;
use fleetline_query::{Statement, Table};
use fleetline_types::PartitionId;
use futures::future::join_all;
use serde::{Deserialize, Serialize};

use super::identities::{KEYS_PER_QUERY, Target, read};
use super::request;
use crate::fleet::Fleet;

/// The named devices at the creation of a job. Their generations wouldn't fit into the job's document.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Named {
    /// When the newest of them was created.
    newest_ms: u64,
    /// The IDs that had no identity.
    absent: BTreeSet<String>,
}

impl Named {
    /// `None` if the condition can match devices that it doesn't name.
    pub(super) async fn of(fleet: &Fleet, condition: &str) -> Option<Named> {
        let (table, filter) = request::target(condition).ok()?;
        let source = if table == Table::Modules { "devices.modules" } else { "devices" };
        let statement = Statement::parse(&format!("SELECT * FROM {source} WHERE {}", filter.text())).ok()?;
        let mut by_partition = BTreeMap::<_, Vec<&str>>::new();
        for id in statement.requirement().strings_of("deviceId")? {
            by_partition.entry(fleet.partition_of(id)).or_default().push(id);
        }
        let reads = by_partition.iter().map(|(partition, ids)| creation_times(fleet, *partition, ids));
        let mut named = Named::default();
        for (ids, times) in by_partition.values().zip(join_all(reads).await) {
            // A job can be created while a partition is down. Its devices are then assumed to exist.
            let Ok(times) = times else {
                named.newest_ms = named.newest_ms.max(fleet.now_ms());
                continue;
            };
            named.newest_ms = times.values().copied().fold(named.newest_ms, u64::max);
            named.absent.extend(ids.iter().filter(|id| !times.contains_key(**id)).map(|id| (*id).to_owned()));
        }
        Some(named)
    }

    /// Marks the targets whose devices were created again after the job.
    pub(super) async fn mark_replacements(
        &self,
        fleet: &Fleet,
        partition: PartitionId,
        targets: &mut [Target],
    ) -> Result<(), AskError> {
        let ids: Vec<&str> = targets.iter().map(|target| target.key.device.as_str()).collect();
        let times = creation_times(fleet, partition, &ids).await?;
        for target in targets.iter_mut().filter(|target| !self.absent.contains(&target.key.device)) {
            if times.get(&target.key.device).is_some_and(|created_ms| *created_ms > self.newest_ms) {
                PREDECESSOR.clone_into(&mut target.generation);
            }
        }
        Ok(())
    }

    /// The approximate memory that this takes.
    pub(super) fn bytes(&self) -> usize {
        self.absent.iter().map(String::len).sum()
    }
}

/// Stands for the generation of a device that was replaced before the job reached it. No identity has it.
pub(super) const PREDECESSOR: &str = "replaced";

/// When each of these devices was created, if it exists.
async fn creation_times(
    fleet: &Fleet,
    partition: PartitionId,
    ids: &[&str],
) -> Result<BTreeMap<String, u64>, AskError> {
    let mut times = BTreeMap::new();
    for ids in ids.chunks(KEYS_PER_QUERY) {
        let views = read(fleet, partition, Table::Devices, ids.iter().copied()).await?;
        times.extend(views.into_iter().map(|view| (view.device.key.device, view.device.created_ms)));
    }
    Ok(times)
}

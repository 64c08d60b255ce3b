//! Records which groups have no voter but this node, for the case that the state store can't be opened.
//!
//! The voters of a group are stored in its rows. Without this record, `damaged_state` couldn't tell whether a corrupt store
//! holds the only copy of a partition. The log needs it too, because it is opened first. The file lies in the store's directory, where RocksDB leaves it alone, and it may be
//! a few seconds old.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Weak;
use std::time::Duration;

use fleetline_hub::periodic;
use fleetline_raft_driver::Driver;
use fleetline_types::GroupId;

use crate::storage::data_dir::DataDir;

pub(super) const FILE: &str = "only-copies.json";
const UPDATE_INTERVAL: Duration = Duration::from_secs(2);

/// The groups that were recorded for the store in `dir`. None if an earlier release ran it, or the file is unreadable.
pub(crate) fn read(dir: &Path) -> BTreeSet<GroupId> {
    let numbers =
        std::fs::read(dir.join(FILE)).ok().and_then(|text| serde_json::from_slice::<Vec<u32>>(&text).ok());
    numbers.unwrap_or_default().into_iter().map(GroupId).collect()
}

/// Keeps the record up to date until the driver has ended.
pub(crate) async fn record(driver: Weak<Driver>, data: DataDir) {
    let mut recorded = read(&data.path("state"));
    while let Some(groups) = driver.upgrade().map(|driver| current(&driver, &recorded)) {
        if groups != recorded {
            let numbers: Vec<u32> = groups.iter().map(|group| group.0).collect();
            let data = data.clone();
            match tokio::task::spawn_blocking(move || data.write_json(&format!("state/{FILE}"), &numbers))
                .await
            {
                Ok(Ok(())) => recorded = groups,
                Ok(Err(error)) => {
                    tracing::debug!(%error, "the groups without other replicas could not be recorded")
                }
                Err(_) => return,
            }
        }
        periodic::tick(UPDATE_INTERVAL).await;
    }
}

/// A replica that isn't running stays as it was recorded.
pub(super) fn current(driver: &Driver, recorded: &BTreeSet<GroupId>) -> BTreeSet<GroupId> {
    let is_only_copy = |group: &GroupId| match driver.group(*group).map(|running| running.status().voters) {
        Some(voters) if !voters.is_empty() => voters.iter().all(|voter| *voter == driver.node()),
        _ => recorded.contains(group),
    };
    driver.log().groups().into_iter().filter(is_only_copy).collect()
}

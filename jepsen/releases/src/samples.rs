//! The golden samples of documents and settings, which the state machines store without reading them.
//!
//! The crates that own the samples test that they can decode them. The script stores the samples, and [`check`] fails if a
//! sample differs from the data of a release. Together, these tests show that today's services read what that release wrote.

#[path = "../../../broker/runtime/src/audit/samples.rs"]
mod audit;
#[path = "../../../broker/services/topics/src/backlog/samples.rs"]
mod backlogs;
#[path = "../../../broker/services/topics/src/bridges/samples.rs"]
mod bridges;
#[path = "../../../broker/services/delivery/src/documents/samples.rs"]
mod delivery;
#[path = "../../../broker/services/fleet/src/documents/samples.rs"]
mod fleet;
#[path = "../../../broker/runtime/src/consumer_groups/samples.rs"]
mod group_expiry;
#[path = "../../../broker/services/functions/src/deploy/group_reservations/samples.rs"]
mod group_reservations;
#[path = "../../../broker/frontends/kafka/src/groups/documents/samples.rs"]
mod kafka;
#[path = "../../../broker/services/monitor/src/documents/samples.rs"]
mod monitor;
#[path = "../../../broker/runtime/src/ownership/samples.rs"]
mod ownership;
#[path = "../../../broker/services/provisioning/src/documents/samples.rs"]
mod provisioning;
#[path = "../../../broker/frontends/http/src/uploaded_files/documents/samples.rs"]
mod uploads;
#[path = "../../../broker/services/workflows/src/apps/samples.rs"]
mod workflows;

use bytes::Bytes;
use fleetline_cluster::ControlState;
use fleetline_devices::DeviceQuery;
use fleetline_state::StateStore;
use fleetline_types::PartitionId;

use crate::node::PARTITIONS;

/// The name and the value of each document.
pub(crate) fn documents() -> Vec<(&'static str, &'static str)> {
    [
        audit::DOCUMENTS,
        backlogs::DOCUMENTS,
        bridges::DOCUMENTS,
        delivery::DOCUMENTS,
        fleet::DOCUMENTS,
        group_expiry::DOCUMENTS,
        group_reservations::DOCUMENTS,
        kafka::DOCUMENTS,
        monitor::DOCUMENTS,
        ownership::DOCUMENTS,
        provisioning::DOCUMENTS,
        uploads::DOCUMENTS,
        workflows::DOCUMENTS,
    ]
    .concat()
}

/// The name and the value of each hub setting.
pub(crate) fn settings() -> Vec<(&'static str, &'static str)> {
    [delivery::SETTINGS, fleet::SETTINGS, monitor::SETTINGS, provisioning::SETTINGS, workflows::SETTINGS]
        .concat()
}

/// Checks that the stored samples are still samples today, and returns their number.
pub(crate) fn check(store: &dyn StateStore) -> usize {
    let mut stored: Vec<(String, Bytes)> = Vec::new();
    for partition in (0..PARTITIONS).map(PartitionId) {
        for prefix in [
            "apply/",
            "audit/",
            "dps/",
            "fleet/",
            "fn/g/",
            "group-expiry/",
            "kafka/",
            "monitor/",
            "mqtt/backlog/checked",
            "mqtt/backlog/deletion/",
            "mqtt/backlog/queue/",
            "mqtt/bridge",
            "route-births/",
            "route-history/",
            "route/",
            "uploads/",
            "wf/",
        ] {
            let rows = DeviceQuery::new(store, partition).documents(prefix, "", 1000).unwrap();
            stored.extend(rows.into_iter().map(|(name, row)| (name, row.value)));
        }
    }
    let control = ControlState::load(store).unwrap();
    for (name, _) in settings() {
        stored.extend(control.hub.get(name).map(|setting| (name.to_owned(), setting.value.clone())));
    }
    let samples = [documents(), settings()].concat();
    for (name, value) in &stored {
        let is_sample =
            samples.iter().any(|sample| sample.0 == name.as_str() && sample.1.as_bytes() == &value[..]);
        assert!(is_sample, "a release has stored {name} as {value:?}: its sample must not change");
    }
    stored.len()
}

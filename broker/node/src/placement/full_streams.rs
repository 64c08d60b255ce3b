//! Prepares the named streams for feature level 6, at which a stream with only a time refuses appends at the hub's size.
//!
//! A stream that has already reached that size gets it as its own, so that the rise stops no producer. Health then asks its owner to
//! choose (`health::retention`). Called before each rise, by the planner and by `fleetline cluster upgrade finish`.

use std::collections::BTreeMap;
use std::time::Duration;

use fleetline_cluster::ControlState;
use fleetline_cluster::placement::NodeSpace;
use fleetline_cluster::retention_size::{has_reached, log_bytes};
use fleetline_native::HubError;
use fleetline_types::streams::{CATALOG_SETTING, StreamCatalog};
use fleetline_types::{Feature, NodeId};

use crate::control_group::Control;
use crate::hub_retention;
use crate::membership::decommission::not_fresh;
use crate::placement::node_conditions::NodeConditions;

/// How often the sizes are looked at. A node that has just started needs a moment to measure them.
const ATTEMPTS: usize = 5;
const ATTEMPT_INTERVAL: Duration = Duration::from_secs(1);

/// Does nothing unless a rise to the level `to` changes the behavior of streams.
///
/// # Errors
/// `Unavailable` if no node reports the size of such a stream, and the errors of a proposal.
pub(crate) async fn adopt_sizes(
    control: &Control,
    conditions: &NodeConditions,
    to: u32,
) -> Result<(), HubError> {
    let is_enabled = |level| Feature::RetentionSetting.is_enabled_at(level);
    if !is_enabled(to) || is_enabled(control.view().settings.feature_level) {
        return Ok(());
    }
    control.refresh().await.map_err(not_fresh)?;
    let mut attempt = 1;
    loop {
        let state = control.view();
        let reports = conditions.space_of(&state, &state.nodes.keys().copied().collect()).await.spaces;
        let changed = control.change_setting(CATALOG_SETTING, |state, _| {
            if is_enabled(state.settings.feature_level) {
                return Ok((None, ()));
            }
            let catalog = with_sizes(state, &reports)?;
            Ok(((catalog != state.streams()).then(|| catalog.encode().into()), ()))
        });
        match changed.await {
            Err(HubError::Unavailable(_)) if attempt < ATTEMPTS => tokio::time::sleep(ATTEMPT_INTERVAL).await,
            result => return result,
        }
        attempt += 1;
    }
}

fn with_sizes(
    state: &ControlState,
    reports: &BTreeMap<NodeId, NodeSpace>,
) -> Result<StreamCatalog, HubError> {
    let (_, size) = hub_retention::limits(state);
    let before = state.streams();
    let mut catalog = before.clone();
    for stream in before.iter().filter(|stream| stream.retention.has_only_time()) {
        for partition in stream.partition_ids() {
            let used = log_bytes(reports, partition).ok_or_else(|| {
                HubError::Unavailable(format!(
                    "the stream {:?}, whose size the next feature level needs",
                    stream.name
                ))
            })?;
            if has_reached(used, size) {
                catalog.adopt_size(stream.number, size);
            }
        }
    }
    Ok(catalog)
}

#[cfg(test)]
mod tests {
    use fleetline_cluster::after_restore::replace_setting;
    use fleetline_types::streams::StreamRetention;

    use super::*;

    #[test]
    fn only_a_full_stream_that_would_begin_to_refuse_gets_the_size_of_the_hub() {
        let timed = StreamRetention { time_ms: Some(60_000), ..StreamRetention::default() };
        let (mut catalog, mut report) = (StreamCatalog::default(), NodeSpace::default());
        for (name, retention, gib) in [
            ("full", timed, 10_u64),
            ("half", timed, 5),
            ("default", StreamRetention::default(), 10),
            ("all", StreamRetention { keep_all: true, ..timed }, 10),
        ] {
            let stream = catalog.add(name, 2, retention).unwrap();
            report.log_bytes.extend(stream.partition_ids().zip([0, gib << 30]));
        }
        let mut state = ControlState::default();
        replace_setting(&mut state, CATALOG_SETTING, catalog.encode().into());
        let changed = with_sizes(&state, &[(NodeId(1), report)].into()).unwrap();
        assert!(changed.iter().map(|stream| stream.retention.bytes).eq([Some(10 << 30), None, None, None]));
        assert!(matches!(with_sizes(&state, &BTreeMap::new()), Err(HubError::Unavailable(_))));
    }
}

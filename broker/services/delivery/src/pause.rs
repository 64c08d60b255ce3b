//! The pause after a restore, which an operator can also end for single endpoints.

use std::collections::BTreeSet;

use fleetline_hub::cluster::Cluster;
use fleetline_hub::outbound::PAUSED_SETTING;
use fleetline_hub::settings::parse;
use serde::{Deserialize, Serialize};

/// The internal hub setting that holds [`Resumed`].
pub(crate) const RESUMED_SETTING: &str = "routing-resumed";

/// The endpoints that an operator has resumed one by one after a restore.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Resumed {
    /// The value of [`PAUSED_SETTING`] that this applies to. The next restore therefore pauses all endpoints again.
    pub(crate) restored_at: String,
    pub(crate) endpoints: BTreeSet<String>,
}

impl Resumed {
    /// The exceptions from the current pause, and the version of their setting. `None` if the hub isn't paused.
    pub(crate) fn read(cluster: &dyn Cluster) -> Option<(Resumed, u64)> {
        let pause = cluster.setting(PAUSED_SETTING).value;
        if pause.is_empty() {
            return None;
        }
        let restored_at = String::from_utf8_lossy(&pause).into_owned();
        let setting = cluster.setting(RESUMED_SETTING);
        let stored = parse::<Resumed>(RESUMED_SETTING, &setting.value);
        let current = stored.filter(|stored| stored.restored_at == restored_at);
        Some((current.unwrap_or(Resumed { restored_at, endpoints: BTreeSet::new() }), setting.version))
    }
}

/// Whether the hub is paused, and the operator hasn't resumed this endpoint.
pub(crate) fn holds_back(cluster: &dyn Cluster, endpoint: &str) -> bool {
    Resumed::read(cluster).is_some_and(|(resumed, _)| !resumed.endpoints.contains(endpoint))
}

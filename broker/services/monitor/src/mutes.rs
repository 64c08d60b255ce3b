//! [`Mute`], a period in which the events of new alarms are held back. All mutes are one internal hub setting.
//!
//! The settings lease covers that setting, so a mute applies to every alarm that is raised after it was stored.
//!
//! Not here: holding the events back, and releasing them (`evaluator/incidents.rs`).

use fleetline_hub::cluster::Cluster;
use fleetline_hub::http::rest::RestError;
use fleetline_hub::stream::HubError;
use serde::{Deserialize, Serialize};

use crate::alarm::Alarm;

/// An internal hub setting: the mutes as a JSON array.
pub const MUTES_SETTING: &str = "monitor-mutes";
const MUTES_MAX: usize = 500;
/// How often a change is tried while other changes come between.
const ATTEMPTS_MAX: usize = 8;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Mute {
    pub(crate) id: String,
    /// An ID, or a prefix with `*`. `None` stands for all devices and topics.
    pub(crate) device: Option<String>,
    /// `None` stands for all rules, and for manual alarms.
    pub(crate) rule: Option<String>,
    pub(crate) until_ms: u64,
    pub(crate) by: String,
    pub(crate) note: String,
}

impl Mute {
    pub(crate) fn covers(&self, alarm: &Alarm) -> bool {
        self.rule.as_ref().is_none_or(|rule| *rule == alarm.rule)
            && self.device.as_ref().is_none_or(|pattern| alarm.is_of(pattern))
    }
}

/// The mutes that haven't ended, as this node knows them, and the version of their setting.
pub(crate) fn current(cluster: &dyn Cluster) -> (Vec<Mute>, u64) {
    let (stored, now_ms) = (cluster.setting(MUTES_SETTING), cluster.devices().now_ms());
    let mut mutes: Vec<Mute> = serde_json::from_slice(&stored.value).unwrap_or_default();
    mutes.retain(|mute| mute.until_ms > now_ms);
    (mutes, stored.version)
}

/// Changes the list of mutes. `change` can run several times, and its last result is returned.
pub(crate) async fn change<T>(
    cluster: &dyn Cluster,
    change: impl Fn(&mut Vec<Mute>) -> Result<T, RestError>,
) -> Result<T, RestError> {
    cluster.latest_settings().await?;
    for _ in 0..ATTEMPTS_MAX {
        let (mut mutes, version) = current(cluster);
        let result = change(&mut mutes)?;
        if mutes.len() > MUTES_MAX {
            let text = format!(
                "a hub can have {MUTES_MAX} mutes: end some, or mute a rule or a prefix of device IDs"
            );
            return Err(RestError::invalid(text));
        }
        let value = serde_json::to_vec(&mutes).map_err(|error| HubError::Internal(error.to_string()))?;
        let error = match cluster.devices().put_setting(MUTES_SETTING, value.into(), version).await {
            Err(error) if error.is_definite() => error,
            other => return other.map(|()| result).map_err(RestError::from),
        };
        cluster.latest_settings().await?;
        if cluster.setting(MUTES_SETTING).version == version {
            return Err(error.into());
        }
    }
    Err(HubError::Busy { reason: "other requests are changing the mutes".to_owned(), retry_after_ms: 1000 }
        .into())
}

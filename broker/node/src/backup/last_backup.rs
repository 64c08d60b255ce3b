//! The hub's record of its own backups: its origin, and when the last backup succeeded.
//!
//! The origin is a random id that the hub draws when it is founded. Two hubs that were founded with one cluster key have the
//! same cluster id, and only the origin tells their backups apart. A restore or a recovery keeps the origin.
//!
//! `fleetline backup create` reports each backup that has succeeded. Every node derives the backup's age from that record,
//! for its metrics and its health issues.
//!
//! Both are hub settings.

use std::time::Duration;

use fleetline_cluster::{ControlCommand, ControlState};
use fleetline_env::Clock;
use fleetline_health::Finding;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::stream::HubError;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::control_group::Control;

const ORIGIN: &str = "origin";
const LAST_BACKUP: &str = "last-backup";
/// The age limit until a backup names another: a daily backup may be two hours late.
const DEFAULT_LIMIT_MS: u64 = 26 * 60 * 60 * 1000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct LastBackup {
    /// When it began, by the hub's clock.
    began_ms: u64,
    /// An older backup is a health issue. 0: no limit.
    limit_ms: u64,
}

impl LastBackup {
    fn of(state: &ControlState) -> Option<LastBackup> {
        serde_json::from_slice(&state.hub.get(LAST_BACKUP)?.value).ok()
    }

    /// The record after a backup has succeeded. A slow backup doesn't hide a newer one that has overtaken it.
    fn after(before: Option<LastBackup>, now_ms: u64, took_ms: u64, limit_ms: Option<u64>) -> LastBackup {
        // A time in the future comes from a clock that was wrong.
        let newest = before.map(|before| before.began_ms).filter(|began_ms| *began_ms <= now_ms);
        LastBackup {
            began_ms: now_ms.saturating_sub(took_ms).max(newest.unwrap_or(0)),
            limit_ms: limit_ms.or(before.map(|before| before.limit_ms)).unwrap_or(DEFAULT_LIMIT_MS),
        }
    }
}

/// The record of the last good backup, `{"beganMs", "limitMs"}`, or null before the first backup.
pub(crate) fn last_backup(cluster: &dyn Cluster) -> Value {
    serde_json::from_slice(&cluster.setting(LAST_BACKUP).value).unwrap_or_default()
}

/// The command that gives a new hub its random origin, unless it has one.
pub(crate) fn to_draw_origin(state: &ControlState) -> Option<ControlCommand> {
    let origin = || json!(format!("{:016x}", rand::random::<u64>())).to_string();
    (!state.hub.contains_key(ORIGIN)).then(|| state.to_put(ORIGIN, origin()))
}

/// The hub's origin as a JSON string, which is empty if an earlier release has founded the hub.
pub(crate) fn origin(state: &ControlState) -> Result<Value, HubError> {
    // The origin is written before the first node is added.
    if state.nodes.is_empty() {
        return Err(HubError::Unavailable("the control group".to_owned()));
    }
    let origin = state.hub.get(ORIGIN).and_then(|setting| serde_json::from_slice(&setting.value).ok());
    Ok(Value::String(origin.unwrap_or_default()))
}

/// Records a successful backup that started `took` ago.
///
/// # Errors
/// The errors of a proposal.
pub(crate) async fn record(
    control: &Control,
    clock: &dyn Clock,
    took: Duration,
    limit: Option<Duration>,
) -> Result<(), HubError> {
    let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    control
        .change_setting(LAST_BACKUP, |state, _| {
            let now_ms = clock.wall().0;
            let record = LastBackup::after(LastBackup::of(state), now_ms, millis(took), limit.map(millis));
            Ok((Some(json!(record).to_string().into()), ()))
        })
        .await
}

/// The age of the last good backup and its limit; `None` before the first backup.
fn age(control: &Control, clock: &dyn Clock) -> Option<(Duration, Duration)> {
    let last = LastBackup::of(&control.view())?;
    let age_ms = clock.wall().0.saturating_sub(last.began_ms);
    Some((Duration::from_millis(age_ms), Duration::from_millis(last.limit_ms)))
}

pub(crate) fn record_metrics(control: &Control, clock: &dyn Clock) {
    if let Some((age, limit)) = age(control, clock) {
        metrics::gauge!("fleetline_backup_age_seconds").set(age.as_secs_f64());
        metrics::gauge!("fleetline_backup_age_limit_seconds").set(limit.as_secs_f64());
    }
}

pub(crate) fn finding(control: &Control, clock: &dyn Clock) -> Option<Finding> {
    age(control, clock).and_then(|(age, limit)| fleetline_health::backup(age, limit))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_backup_counts_and_the_limit_is_remembered() {
        let record = |began_ms, limit_ms| LastBackup { began_ms, limit_ms };
        assert_eq!(LastBackup::after(None, 100, 30, None), record(70, DEFAULT_LIMIT_MS));
        assert_eq!(LastBackup::after(Some(record(70, 5)), 200, 10, None), record(190, 5));
        assert_eq!(LastBackup::after(Some(record(70, 5)), 200, 150, Some(0)), record(70, 0));
        assert_eq!(LastBackup::after(Some(record(9_000, 5)), 200, 10, None), record(190, 5));
    }

    #[test]
    fn stored_form() {
        let record = LastBackup { began_ms: 7, limit_ms: 9 };
        assert_eq!(serde_json::to_string(&record).unwrap(), r#"{"beganMs":7,"limitMs":9}"#);
    }
}

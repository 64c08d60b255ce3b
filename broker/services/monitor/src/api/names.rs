//! Checks the rule and the devices that a mute or a bulk acknowledgement selects. A misspelled name would select nothing.

use fleetline_access::Action;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::http::rest::{RestError, RestRequest};
use fleetline_query::shown;
use fleetline_settings::definitions::alarm_rules::ALARM_RULES;

use super::lists::{collect, selection_for};
use crate::alarm_filter::{Selection, States};
use crate::calls::partition_of;
use crate::{sources, topics};

/// Accepts the name of a saved rule, or of a stored alarm. A manual alarm has a name, but no rule.
pub(super) async fn check_rule(
    cluster: &dyn Cluster,
    request: &RestRequest,
    name: &str,
) -> Result<(), RestError> {
    let is_saved = || cluster.devices().settings().get(&ALARM_RULES).contains_key(name);
    if !is_saved() {
        // Another node may have just saved the rule.
        cluster.latest_settings().await?;
    }
    if is_saved() {
        return Ok(());
    }
    let base = selection_for(request, Action::OperateAlarms)?;
    let selection = Selection { states: States::All, rule: Some(name.to_owned()), limit: 1, ..base };
    let listing = collect(cluster, &selection).await;
    if listing.total > 0 {
        Ok(())
    } else if listing.missing.is_empty() {
        Err(RestError::invalid(format!(
            "rule: no rule and no alarm has the name {}: `fleetline alarm rules` lists the rules",
            shown(name)
        )))
    } else {
        Err(RestError::unavailable(
            "rule: no rule has this name, and some partitions can't list their alarms",
        ))
    }
}

/// Accepts a prefix with a final `*`, a topic, and the ID of a registered device. The caller must have access to that device.
pub(super) async fn check_devices(cluster: &dyn Cluster, pattern: &str) -> Result<(), RestError> {
    let has_inner_star = pattern.strip_suffix('*').unwrap_or(pattern).contains('*');
    let is_topic = topics::topic_of(pattern).is_some();
    if !has_inner_star && (is_topic || pattern.ends_with('*')) {
        return Ok(());
    }
    // An ID can contain `*`.
    let devices = cluster.devices();
    if !is_topic && sources::look_up(&*devices, partition_of(&*devices, pattern), pattern).await?.is_some() {
        return Ok(());
    }
    Err(RestError::invalid(if has_inner_star {
        "deviceId: * can only be at the end, where it matches any rest of an ID".to_owned()
    } else {
        format!("deviceId: there is no device {}", shown(pattern))
    }))
}

//! `GET /hub/alarm-rules`: what each rule has evaluated, and why it may never fire.

use std::collections::BTreeMap;

use fleetline_hub::cluster::Cluster;
use fleetline_hub::http::rest::{RestResult, json_response};
use fleetline_settings::definitions::alarm_rules::{ALARM_RULES, AlarmRule};
use http::StatusCode;
use serde_json::{Value, json};

use super::lists::{ask_all, partitions_of};
use crate::calls::Request;
use crate::rules::Count;

pub(super) async fn list(cluster: &dyn Cluster) -> RestResult {
    let devices = cluster.devices();
    let (reply, missing) = ask_all(cluster, &partitions_of(cluster, None), &Request::Rules).await;
    let settings = devices.settings();
    let rules: &BTreeMap<String, AlarmRule> = settings.get(&ALARM_RULES);
    let describe = |(name, rule): (&String, &AlarmRule)| {
        let count = reply.counts.get(name).copied().unwrap_or_default();
        json!({
            "name": name,
            "evaluated": count.evaluated,
            "skipped": count.skipped,
            "active": reply.active.get(name).copied().unwrap_or(0),
            "warnings": warnings(rule, count),
        })
    };
    let rules: Vec<Value> = rules.iter().map(describe).collect();
    Ok(json_response(StatusCode::OK, &json!({ "rules": rules, "missingPartitions": missing })))
}

pub(super) fn warnings(rule: &AlarmRule, count: Count) -> Vec<String> {
    let mut warnings: Vec<String> = rule.defects().iter().map(ToString::to_string).collect();
    warnings.extend(rule.warnings());
    if count.evaluated == 0 && count.skipped > 0 {
        warnings.push(
            "when: so far, every message was skipped, because it isn't JSON or has no usable value for the condition"
                .to_owned(),
        );
    }
    warnings
}

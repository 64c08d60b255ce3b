//! Marks the routing endpoints of releases 0.3.0 and 0.4.0 when their hub rises to level 5. Logs have such entries, so this never changes.
//!
//! | Mark of an endpoint | Behavior of | Implied below |
//! |---|---|---|
//! | `"dataRules": "lenient"` | 0.3.0 | level 4 |
//! | `"timeRules": "lenient"` | 0.4.0 | level 5 |
//!
//! Both options can be stored only from level 5 on, so the entry that raises the level to 5 adds those that were implied. A hub
//! that has reached level 4 ran release 0.4.0, whose data rules are all strict.
//!
//! Not here: the migration in `protocol/settings`, which converts the marks to options such as `timeZone` on each read.

use bytes::Bytes;
use fleetline_types::Feature;
use serde_json::Value;

use super::ControlState;
use crate::command::LARGE_SETTING_BYTES_MAX;

pub(crate) const ROUTING_SETTING: &str = "routing";
/// The kinds of endpoints that have the option `timeRules`.
const KINDS_WITH_TIMES: [&str; 3] = ["postgres", "influxdb", "files"];

/// The value that the setting `routing` must get when the level rises to `to`. `None` if nothing changes, or if the setting has no
/// room for the options.
pub(super) fn routing_after_rise(state: &ControlState, to: u32) -> Option<Bytes> {
    if !Feature::CompatibilityOptions.is_enabled_at(to) {
        return None;
    }
    lenient_routing(state).filter(|value| value.len() <= LARGE_SETTING_BYTES_MAX)
}

/// The setting `routing` with the implied options added. `None` if nothing changes.
pub(crate) fn lenient_routing(state: &ControlState) -> Option<Bytes> {
    let level = state.settings.feature_level;
    if Feature::RouteValues.is_enabled_at(level) {
        return None;
    }
    let stored: Value = serde_json::from_slice(&state.hub_value(ROUTING_SETTING)).ok()?;
    let mut routing = stored.clone();
    for endpoint in
        routing.get_mut("endpoints")?.as_object_mut()?.values_mut().filter_map(Value::as_object_mut)
    {
        if !Feature::WaitingSenders.is_enabled_at(level) && !endpoint.contains_key("createdVersion") {
            endpoint.entry("dataRules").or_insert_with(|| "lenient".into());
        }
        if endpoint.get("kind").and_then(Value::as_str).is_some_and(|kind| KINDS_WITH_TIMES.contains(&kind)) {
            endpoint.entry("timeRules").or_insert_with(|| "lenient".into());
        }
    }
    (routing != stored).then(|| Bytes::from(routing.to_string()))
}

#[cfg(test)]
mod tests {
    use fleetline_state::memory::MemState;
    use fleetline_state::{StateBatch, StateStore};
    use serde_json::json;

    use super::*;
    use crate::after_restore::replace_setting;
    use crate::command::ControlCommand;
    use crate::reply::ControlReply;

    fn hub(level: u32, endpoints: Value) -> ControlState {
        let mut state = ControlState::default();
        state.settings.feature_level = level;
        replace_setting(&mut state, ROUTING_SETTING, json!({ "endpoints": endpoints }).to_string().into());
        state
    }

    fn rules(value: &Bytes, endpoint: &str) -> Value {
        serde_json::from_slice::<Value>(value).unwrap()["endpoints"][endpoint]["dataRules"].clone()
    }

    fn raise(state: &mut ControlState, to: u32) -> ControlState {
        let (store, mut out) = (MemState::new(), StateBatch::default());
        assert_eq!(state.apply(&ControlCommand::RaiseFeatureLevel { to }, &mut out), ControlReply::Done);
        store.write(out).unwrap();
        ControlState::load(&store).unwrap()
    }

    #[test]
    fn the_rise_from_level_3_stores_the_data_rules_that_were_in_effect() {
        let mut state = hub(3, json!({ "db": { "kind": "influxdb" } }));
        let stored = raise(&mut state, 5);
        assert_eq!(rules(&stored.hub_value(ROUTING_SETTING), "db"), "lenient");
        assert_eq!(stored.hub, state.hub);
        // A writer that has read the setting at level 3 would store it without the option.
        assert_eq!(stored.hub_version(ROUTING_SETTING), 2);
    }

    #[test]
    fn a_hub_that_reaches_level_4_gets_no_data_rules() {
        let mut state = hub(3, json!({ "db": { "kind": "kafka" } }));
        let before = state.hub.clone();
        for level in [4, 5] {
            raise(&mut state, level);
            assert_eq!(state.hub, before);
        }
    }

    #[test]
    fn the_rise_from_level_4_stores_the_time_rules_that_were_in_effect() {
        let mut state = hub(
            4,
            json!({ "db": { "kind": "postgres", "createdVersion": 1 }, "hook": { "kind": "webhook" } }),
        );
        let stored = raise(&mut state, 5).hub_value(ROUTING_SETTING);
        let expected = json!({
            "db": { "kind": "postgres", "createdVersion": 1, "timeRules": "lenient" },
            "hook": { "kind": "webhook" },
        });
        assert_eq!(serde_json::from_slice::<Value>(&stored).unwrap()["endpoints"], expected);

        let mut new = hub(5, json!({ "db": { "kind": "postgres" } }));
        let before = new.hub.clone();
        raise(&mut new, 6);
        assert_eq!(new.hub, before);
    }

    #[test]
    fn the_rise_keeps_the_data_rules_of_each_endpoint() {
        let endpoints =
            json!({ "old": {}, "changed": { "dataRules": "strict" }, "new": { "createdVersion": 3 } });
        let mut state = hub(3, endpoints);
        raise(&mut state, 5);
        let value = state.hub_value(ROUTING_SETTING);
        let found = ["old", "changed", "new"].map(|name| rules(&value, name));
        assert_eq!(found, [json!("lenient"), json!("strict"), Value::Null]);
    }

    #[test]
    fn data_rules_never_make_the_setting_too_large_to_load() {
        let mut state = hub(3, json!({ "db": { "url": "x".repeat(LARGE_SETTING_BYTES_MAX - 40) } }));
        let before = state.hub.clone();
        assert_eq!(raise(&mut state, 5).settings.feature_level, 5);
        assert_eq!(state.hub, before);
    }
}

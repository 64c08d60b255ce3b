//! The setting `mqtt-anonymous`: permissions for MQTT clients without a user name. The topics service enforces them.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::{Problem, Schema, Setting, checks, setting_struct};

/// Rules by name. Without a rule, anonymous clients are refused.
pub const MQTT_ANONYMOUS: Setting<BTreeMap<String, AnonymousRule>> = Setting::new(
    "mqtt-anonymous",
    "permissions for MQTT clients that connect without a user name",
    Schema::map("RULE", checks::name, &AnonymousRule::SCHEMA, 100),
)
.with_remarks(
    "An anonymous client is accepted if a rule applies to its address, and it gets the permissions of all such rules. In \
     a filter, %c is its client ID. A deny rule always wins.",
)
.with_example(
    r#"{
  "sensors": { "networks": ["192.168.7.0/24"], "publish": ["sensors/%c/#"] },
  "public": { "networks": ["0.0.0.0/0", "::/0"], "subscribe": ["weather/#"], "denySubscribe": ["weather/raw/#"] }
}"#,
)
.with_check(check_networks);

const FILTERS: Schema = Schema::list(&Schema::text(checks::any_topic_filter), 100);

setting_struct! {
    /// Permissions for the anonymous clients of some networks.
    #[non_exhaustive]
    pub struct AnonymousRule {
        /// Networks that the rule applies to, such as `10.0.0.0/8`. For every address, list `0.0.0.0/0` and `::/0`.
        pub networks: Vec<String> => Schema::list(&Schema::text(checks::mask), 100).required(),
        /// Topic filters that these clients may publish to.
        pub publish: Vec<String> => FILTERS,
        /// Topic filters that these clients may subscribe to.
        pub subscribe: Vec<String> => FILTERS,
        /// Topic filters that these clients may never publish to.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        pub deny_publish: Vec<String> => FILTERS,
        /// Topic filters whose messages these clients never receive.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        pub deny_subscribe: Vec<String> => FILTERS,
    }
}

/// Reports each rule whose list of networks is empty, as an unset shell variable makes it.
fn check_networks(rules: &Value, out: &mut Vec<Problem>) {
    for (name, rule) in rules.as_object().into_iter().flatten() {
        if rule["networks"].as_array().is_some_and(Vec::is_empty) {
            let text = "is empty: list at least one network, or 0.0.0.0/0 and ::/0 for every address";
            out.push(Problem::new(&format!("{name}.networks"), text));
        }
    }
}

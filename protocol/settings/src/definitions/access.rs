//! The setting `access`: IP rules, the TLS version and host names. `broker/access` has its Rust type and enforces it.

use serde_json::{Value, json};

use crate::{Problem, Property, Schema, Setting, checks, object};

/// Restrictions on all connections of devices and services.
pub const ACCESS: Setting = Setting::new(
    "access",
    "IP rules, TLS version and host names for devices and services",
    SCHEMA,
)
.with_remarks(
    "The first matching IP rule applies. If any rule allows, an address that matches no rule is denied. The hub rejects a \
     change that would block your own address.",
)
.with_change_check(check_allowlist_stays)
.with_example(
    r#"{
  "ipRules": [
    { "mask": "10.66.0.0/16", "allow": false },
    { "mask": "10.0.0.0/8", "allow": true }
  ],
  "tls13Only": false,
  "hostNames": ["hub.example.com"]
}"#,
);

const SCHEMA: Schema = object![
    Property::new("ipRules", "IP rules, in order. `[]` allows every address.", Schema::list(&IP_RULE, 128).restriction()),
    Property::new("tls13Only", "Whether to refuse TLS 1.2.", Schema::BOOLEAN.restriction()),
    Property::new(
        "hostNames",
        "Additional host names of the hub, accepted in tokens and user names.",
        Schema::list(&Schema::text(checks::host), 100),
    ),
    Property::new(
        "trustedApps",
        "Function apps whose pages can share an origin with the console. The pages of other apps are sandboxed under \
         the hub's own host names.",
        Schema::list(&Schema::text(checks::app), Schema::UNLIMITED),
    ),
]
.with_defaults(|| json!({ "ipRules": [], "tls13Only": false, "hostNames": [], "trustedApps": [] }));

const IP_RULE: Schema = object![
    Property::new("mask", "A CIDR range or a single IP address.", Schema::text(checks::mask).required()),
    Property::new("allow", "Whether to allow or deny the connection.", Schema::BOOLEAN.required()),
];

/// The masks of all IPv4 and of all IPv6 addresses.
pub(crate) const ALL_ADDRESSES: [&str; 2] = ["0.0.0.0/0", "::/0"];

pub(crate) fn ip_rules(access: &Value) -> &[Value] {
    access["ipRules"].as_array().map_or(&[], Vec::as_slice)
}

pub(crate) fn has_allow_rule(rules: &[Value]) -> bool {
    rules.iter().any(|rule| rule["allow"] == true)
}

/// The first rule that matches a whole element of [`ALL_ADDRESSES`].
pub(crate) fn rule_for_all<'a>(rules: &'a [Value], all: &str) -> Option<&'a Value> {
    let matches = |mask: &str| {
        let is_whole = mask.split_once('/').is_some_and(|(_, bits)| bits.parse::<u8>() == Ok(0));
        is_whole && mask.contains(':') == all.contains(':')
    };
    rules.iter().find(|rule| rule["mask"].as_str().is_some_and(matches))
}

/// Reports that the last allow rule goes while deny rules stay. Those would admit every other address.
fn check_allowlist_stays(access: &Value, stored: &Value, out: &mut Vec<Problem>) {
    let (new, old) = (ip_rules(access), ip_rules(stored));
    let is_opened = |all: &str| {
        rule_for_all(new, all).is_none() && rule_for_all(old, all).is_none_or(|rule| rule["allow"] != true)
    };
    if has_allow_rule(old)
        && !new.is_empty()
        && !has_allow_rule(new)
        && ALL_ADDRESSES.into_iter().any(is_opened)
    {
        let text = "without an allow rule, these rules would admit every other address: to do that, add rules that allow \
                    0.0.0.0/0 and ::/0";
        out.push(Problem::new("ipRules", text));
    }
}

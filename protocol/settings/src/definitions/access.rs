//! The setting `access`: IP rules, the TLS version and host names. `broker/access` has its Rust type and enforces it.

use serde_json::{Value, json};

use crate::{Property, Schema, Setting, checks, object};

/// Restrictions on all connections of devices and services.
pub const ACCESS: Setting = Setting::new(
    "access",
    "IP rules, TLS version and host names for devices and services",
    SCHEMA,
)
.with_remarks(
    "The first matching IP rule applies. If no rule matches, the connection is allowed. The hub rejects a \
             change that would block your own address.",
)
.with_example(
    r#"{
  "ipRules": [
    { "mask": "10.0.0.0/8", "allow": true },
    { "mask": "0.0.0.0/0", "allow": false },
    { "mask": "::/0", "allow": false }
  ],
  "tls13Only": false,
  "hostNames": ["hub.example.com"]
}"#,
)
.on_write(keep_refusal);

const REFUSE_EMPTY_LISTS: &str = "refuseEmptyLists";

const SCHEMA: Schema = object![
    Property::new("ipRules", "IP rules, in order.", Schema::list(&IP_RULE, 100)),
    Property::new("tls13Only", "Whether to refuse TLS 1.2.", Schema::BOOLEAN),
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
    Property::new(
        REFUSE_EMPTY_LISTS,
        "Whether to refuse a change that removes the last entry from the `devices` or `actions` of a policy or a CA, which \
         then covers all. It is off by default, and keeps its value if it is omitted.",
        Schema::BOOLEAN,
    ),
]
.with_defaults(|| json!({ "ipRules": [], "tls13Only": false, "hostNames": [], "trustedApps": [] }));

const IP_RULE: Schema = object![
    Property::new("mask", "A CIDR range or a single IP address.", Schema::text(checks::mask).required()),
    Property::new("allow", "Whether to allow or deny the connection.", Schema::BOOLEAN.required()),
];

/// A script that stores its IP rules must not turn the refusal off.
fn keep_refusal(access: &mut Value, current: &Value) {
    if let (Some(fields), Some(kept)) = (access.as_object_mut(), current.get(REFUSE_EMPTY_LISTS)) {
        fields.entry(REFUSE_EMPTY_LISTS).or_insert_with(|| kept.clone());
    }
}

//! The setting `policies`: shared access policies. `broker/access` has their Rust type and enforces them.

use serde_json::Value;

use crate::access_lists::{self, covers_action, covers_all, has_item};
use crate::short_keys::is_short_policy_key;
use crate::{Problem, Property, Schema, Setting, checks, object, one_of};

/// The policy that commands use by default.
pub(crate) const OWNER_POLICY: &str = "iothubowner";

/// Shared access policies by name.
pub const POLICIES: Setting = Setting::new(
    "policies",
    "shared access policies with their permissions and keys",
    Schema::map("POLICY", checks::name, &POLICY, 256),
)
.with_remarks(
    "The CLI generates the keys of a new policy. At least one policy must be able to change settings: it needs \
     the permission manage and all devices. A list can't be empty, and an existing list can't be omitted: `*` means all.",
)
.with_example(
    r#"{
  "iothubowner": { "rights": ["registryRead", "registryWrite", "serviceConnect", "deviceConnect", "manage"] },
  "dashboard": { "rights": ["serviceConnect"], "devices": ["plant-*"], "actions": ["twins/read"] }
}"#,
)
.with_check(|policies, out| {
    check_owner_remains(policies, out);
    check_text_keys(policies, out);
    check_streams(policies, out);
})
.with_change_check(access_lists::check_policies)
.on_write(|policies, _| {
    for policy in policies.as_object_mut().into_iter().flat_map(|policies| policies.values_mut()) {
        access_lists::complete(policy);
        // The stored form of release 0.5.0 doesn't keep the position of this permission.
        if let Some(rights) = policy.get_mut("rights").and_then(Value::as_array_mut) {
            rights.sort_by_key(|right| right == "manage");
        }
    }
});

const RIGHT: Schema = one_of![
    "registryRead" => "Read identities and statistics.",
    "registryWrite" => "Change and read identities.",
    "serviceConnect" => "Use twins, direct methods, cloud-to-device messages, feedback and queries.",
    "deviceConnect" => "Act as a device.",
    "manage" => "Read all keys, and change settings, functions, workflows, streams and consumer groups.",
];

const KEY: Schema = Schema::secret(checks::policy_key).signing_key(is_short_policy_key).required();

const POLICY: Schema = object![
    Property::new("rights", "The policy's permissions.", Schema::list(&RIGHT, Schema::UNLIMITED).required()),
    Property::new(
        "primaryKey",
        "A key in Base64, or a plain text that only Event Hubs clients can sign with.",
        KEY,
    ),
    Property::new("secondaryKey", "A second key, for rotation without downtime.", KEY,),
    Property::new(
        "devices",
        "Restricts the policy to these device IDs, or prefixes that end in `*`. `*` alone is no restriction, and is the default \
         of a new policy.",
        Schema::list(&Schema::text(checks::devices), Schema::UNLIMITED),
    ),
    Property::new(
        "actions",
        "Restricts the policy to these actions, such as `twins/read`. `*` allows all actions that its permissions cover, and \
         is the default of a new policy. A leading `!` excludes an action from `*`.",
        Schema::list(&Schema::text(crate::actions::check), Schema::UNLIMITED),
    ),
    Property::new(
        "streams",
        "Restricts the policy to these named streams, or prefixes that end in `*`. Such a policy has no access to devices \
         or to the device stream. To lift the restriction, replace this list with `devices`.",
        Schema::list(&Schema::text(stream_pattern), Schema::UNLIMITED),
    ),
];

fn stream_pattern(text: &str) -> Result<(), String> {
    let name = text.strip_suffix('*').unwrap_or(text);
    if !text.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte)) {
        Ok(())
    } else {
        Err(format!("{text:?} is not the name of a stream, or a prefix that ends in *"))
    }
}

fn has_streams(policy: &Value) -> bool {
    policy["streams"].as_array().is_some_and(|streams| !streams.is_empty())
}

/// Other permissions would have no effect in a policy for streams, so they are a mistake.
fn check_streams(policies: &Value, out: &mut Vec<Problem>) {
    for (name, policy) in policies.as_object().into_iter().flatten().filter(|(_, policy)| has_streams(policy))
    {
        let has_devices = !covers_all(&policy["devices"]);
        if has_devices || policy["rights"].as_array().is_none_or(|rights| *rights != ["serviceConnect"]) {
            let text = "a policy that is restricted to streams must have serviceConnect as its only permission, and no devices";
            out.push(Problem::new(&format!("{name}.streams"), text));
        }
    }
}

/// Only Event Hubs clients sign with a key's text. In a policy with other permissions, such a key would lock its users out.
fn check_text_keys(policies: &Value, out: &mut Vec<Problem>) {
    for (name, policy) in policies.as_object().into_iter().flatten() {
        let is_for_services = policy["rights"].as_array().is_some_and(|rights| *rights == ["serviceConnect"]);
        for field in ["primaryKey", "secondaryKey"] {
            if !is_for_services && policy[field].as_str().is_some_and(checks::is_text_key) {
                let text = "this is not a key in Base64: a plain-text key for Event Hubs clients is allowed only in a \
                            policy whose only permission is serviceConnect";
                out.push(Problem::new(&format!("{name}.{field}"), text));
            }
        }
    }
}

/// Without a policy that can change settings, nobody could undo the change.
fn check_owner_remains(policies: &Value, out: &mut Vec<Problem>) {
    let is_owner = |policy: &Value| {
        let covers = |name| covers_action(&policy["actions"], name);
        has_item(&policy["rights"], "manage")
            && covers_all(&policy["devices"])
            && covers("settings/read")
            && covers("settings/write")
    };
    if !policies.as_object().is_some_and(|policies| policies.values().any(is_owner)) {
        let text = "no policy would be left that can read and change settings: at least one policy needs the permission \
                    manage, all devices, and the actions settings/read and settings/write";
        out.push(Problem::new("", text));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn with(rights: &[&str], streams: &[&str]) -> Value {
        let owner = json!({ "rights": ["manage"], "primaryKey": "a2V5", "secondaryKey": "a2V5" });
        let app =
            json!({ "rights": rights, "primaryKey": "a2V5", "secondaryKey": "a2V5", "streams": streams });
        json!({ "owner": owner, "app": app })
    }

    #[test]
    fn the_last_administrator_may_exclude_other_actions() {
        let rows: [(&[&str], bool); 8] = [
            (&["*"], true),
            (&["!functions/write"], true),
            (&["settings/read", "settings/write"], true),
            (&["settings/write"], false),
            (&["!settings/write"], false),
            (&["!settings/read"], false),
            (&["settings/write", "!settings/write"], false),
            (&["twins/read", "!functions/write"], false),
        ];
        for (actions, is_valid) in rows {
            let mut policies = with(&["serviceConnect"], &[]);
            policies["owner"]["actions"] = json!(actions);
            assert_eq!(POLICIES.problems(&policies).is_empty(), is_valid, "{actions:?}");
        }
    }

    #[test]
    fn a_back_end_is_no_administrator() {
        let mut policies = with(&["registryWrite", "serviceConnect"], &[]);
        policies["owner"]["devices"] = json!(["plant-*"]);
        assert_eq!(POLICIES.problems(&policies).len(), 1);
        policies["owner"]["devices"] = json!(["*"]);
        assert!(POLICIES.problems(&policies).is_empty());
    }

    #[test]
    fn auditors_and_many_policies_are_valid() {
        let mut auditor = with(&[], &[]);
        let many: Value = (0..256).map(|number| (format!("p{number}"), auditor["owner"].clone())).collect();
        auditor["app"]["actions"] = json!(["audit/read"]);
        for value in [auditor, many] {
            assert!(POLICIES.problems(&value).is_empty());
        }
    }

    #[test]
    fn a_policy_for_streams_has_no_other_permission() {
        let valid = with(&["serviceConnect"], &["alarms", "plant-*", "*"]);
        assert!(POLICIES.problems(&valid).is_empty());
        assert_eq!(POLICIES.problems(&with(&["registryWrite", "serviceConnect"], &["alarms"])).len(), 1);
        assert_eq!(POLICIES.problems(&with(&["serviceConnect"], &["a/b", "", "*a"])).len(), 3);
    }
}

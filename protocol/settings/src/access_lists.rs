//! The lists that limit a policy or a device CA: `devices`, `actions` and `streams`.
//!
//! "All" is written `*`. A new entry without a list covers everything, as in Azure, and is stored with `*`.
//!
//! Invariant: removing a list, or a granted item of a list, either grants nothing or is refused.

use serde_json::{Value, json};

use crate::Problem;

/// The item that stands for all devices, actions or streams.
pub const ALL: &str = "*";

/// The actions that release 0.5.0 granted to a policy that didn't list them, unless it excluded them.
const FORMERLY_IMPLIED: [&str; 2] = ["twins/read", "consumerGroups/write"];

fn items(list: &Value) -> impl Iterator<Item = &str> {
    list.as_array().into_iter().flatten().filter_map(Value::as_str)
}

pub(crate) fn has_item(list: &Value, item: &str) -> bool {
    items(list).any(|found| found == item)
}

pub(crate) fn is_empty(list: &Value) -> bool {
    list.as_array().is_some_and(Vec::is_empty)
}

/// Whether a list of devices is no limit.
pub(crate) fn covers_all(devices: &Value) -> bool {
    items(devices).next().is_none() || has_item(devices, ALL)
}

/// Whether a policy with these actions has only those that it names.
pub(crate) fn lists_actions(actions: &Value) -> bool {
    !has_item(actions, ALL) && items(actions).any(|name| !name.starts_with('!'))
}

pub(crate) fn covers_action(actions: &Value, name: &str) -> bool {
    !has_item(actions, &format!("!{name}")) && (!lists_actions(actions) || has_item(actions, name))
}

/// Gives a valid policy its stored form, in which each meaning has one spelling.
pub(crate) fn complete(policy: &mut Value) {
    complete_devices(policy);
    complete_actions(policy);
    FORMERLY_IMPLIED.iter().for_each(|name| drop_needless_exclusion(policy, name));
}

/// A policy for streams has no `devices`, so that only a written list of devices can replace its streams.
pub(crate) fn complete_devices(policy: &mut Value) {
    let Some(fields) = policy.as_object_mut() else { return };
    if fields.get("devices").is_none_or(|devices| has_item(devices, ALL)) {
        if fields.contains_key("streams") {
            fields.remove("devices");
        } else {
            fields.insert("devices".to_owned(), json!([ALL]));
        }
    }
}

/// A list with only exclusions covers all other actions, and says so.
pub(crate) fn complete_actions(policy: &mut Value) {
    let Some(fields) = policy.as_object_mut() else { return };
    if let Some(actions) = fields.entry("actions").or_insert_with(|| json!([])).as_array_mut()
        && actions.iter().all(|name| name.as_str().is_some_and(|name| name.starts_with('!')))
    {
        actions.insert(0, ALL.into());
    }
}

/// Removes the exclusion of an action that the policy doesn't have anyway.
pub(crate) fn drop_needless_exclusion(policy: &mut Value, name: &str) {
    if lists_actions(&policy["actions"])
        && !has_item(&policy["actions"], name)
        && let Some(actions) = policy["actions"].as_array_mut()
    {
        actions.retain(|item| item.as_str().and_then(|item| item.strip_prefix('!')) != Some(name));
    }
}

/// Refuses the changes of the setting `policies` that would grant access by an omission.
pub(crate) fn check_policies(written: &Value, stored: &Value, out: &mut Vec<Problem>) {
    for (name, policy) in written.as_object().into_iter().flatten().filter(|(_, policy)| policy.is_object()) {
        let old = &stored[name];
        let mut refuse = |field: &str, text: Option<String>| {
            out.extend(text.map(|text| Problem::new(&format!("{name}.{field}"), text)));
        };
        let has_streams = items(&policy["streams"]).next().is_some();
        if !has_streams || !policy["devices"].is_null() {
            refuse("devices", omission("devices", "policy", policy, old));
        }
        let (actions, old_actions) = (&policy["actions"], &old["actions"]);
        let has_only_exclusions =
            items(actions).next().is_some() && items(actions).all(|name| name.starts_with('!'));
        if has_only_exclusions && lists_actions(old_actions) {
            let text = "no granted action would be left: add `*` to allow all actions that aren't excluded";
            refuse("actions", Some(text.to_owned()));
        } else {
            refuse("actions", omission("actions", "policy", policy, old));
        }
        let drops_streams = policy["streams"].is_null() && items(&old["streams"]).next().is_some();
        if is_empty(&policy["streams"]) {
            refuse("streams", omission("streams", "policy", policy, old));
        } else if drops_streams && items(&policy["devices"]).next().is_none() {
            let text = "omitting this list would open the whole hub: write `*` for all named streams, or replace the list \
                        with `*` in devices for the whole hub";
            refuse("streams", Some(text.to_owned()));
        }
    }
}

/// Refuses the changes of the setting `authorities` that would admit devices by an omission.
pub(crate) fn check_authorities(written: &Value, stored: &Value, out: &mut Vec<Problem>) {
    for (name, authority) in written.as_object().into_iter().flatten().filter(|(_, ca)| ca.is_object()) {
        let text = omission("devices", "CA", authority, &stored[name]);
        out.extend(text.map(|text| Problem::new(&format!("{name}.devices"), text)));
    }
}

/// The error if a list of the entry is empty, or is omitted although it was a limit.
fn omission(field: &str, noun: &str, entry: &Value, old: &Value) -> Option<String> {
    let (list, old) = (&entry[field], &old[field]);
    let was_limit = if field == "devices" { !covers_all(old) } else { items(old).any(|item| item != ALL) };
    // The CLI also checks changes for a hub of 0.5.0, whose stored lists can be empty.
    let cause = if is_empty(list) && !is_empty(old) {
        "the list must not be empty"
    } else if list.is_null() && was_limit {
        "an existing list must not be omitted"
    } else {
        return None;
    };
    Some(format!("{cause}: write `*` for all {field}, or delete the {noun} to revoke its access"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(check: fn(&Value, &Value, &mut Vec<Problem>), old: &Value, new: &Value) -> String {
        let mut problems = Vec::new();
        check(&json!({ "app": new }), &json!({ "app": old }), &mut problems);
        assert!(problems.iter().all(|problem| problem.text.contains("`*`")), "{problems:?}");
        problems.iter().map(|problem| problem.place.replace("app.", "")).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn an_omission_never_widens_a_policy() {
        let all = json!({ "devices": ["*"], "actions": ["*"] });
        let limited = json!({ "devices": ["a-*"], "actions": ["twins/read", "!jobs/read"] });
        let excluding = json!({ "devices": ["*"], "actions": ["*", "!functions/write"] });
        let streams = json!({ "streams": ["orders"], "actions": ["*"] });
        let rows = [
            (&Value::Null, json!({}), ""),
            (&Value::Null, json!({ "devices": [], "actions": [], "streams": [] }), "devices actions streams"),
            (&all, json!({}), ""),
            (&all, json!({ "devices": [], "actions": [] }), "devices actions"),
            (&all, json!({ "actions": ["!jobs/read"] }), ""),
            (&limited, json!({}), "devices actions"),
            (&limited, json!({ "devices": ["a-*"], "actions": ["!jobs/read"] }), "actions"),
            (&limited, json!({ "streams": ["orders"], "actions": ["events/read"] }), ""),
            (&limited, all.clone(), ""),
            (&excluding, json!({}), "actions"),
            (&excluding, json!({ "actions": ["!functions/write"] }), ""),
            (&streams, json!({}), "streams"),
            (&streams, json!({ "streams": [] }), "streams"),
            (&streams, json!({ "streams": ["*"] }), ""),
            (&streams, all.clone(), ""),
        ];
        for (old, new, expected) in rows {
            assert_eq!(refused(check_policies, old, &new), expected, "{old} to {new}");
        }
    }

    #[test]
    fn an_omission_never_widens_a_ca() {
        let [all, limited, empty] =
            [json!(["*"]), json!(["a"]), json!([])].map(|list| json!({ "devices": list }));
        let omitted = json!({});
        let rows = [
            (&Value::Null, &omitted, ""),
            (&Value::Null, &empty, "devices"),
            (&all, &omitted, ""),
            (&limited, &omitted, "devices"),
            (&limited, &empty, "devices"),
            (&limited, &all, ""),
        ];
        for (old, new, expected) in rows {
            assert_eq!(refused(check_authorities, old, new), expected, "{old} to {new}");
        }
    }

    #[test]
    fn a_stored_policy_spells_out_all() {
        let rows = [
            (json!({}), json!({ "devices": ["*"], "actions": ["*"] })),
            (
                json!({ "devices": ["a", "*"], "actions": ["!twins/read"] }),
                json!({ "devices": ["*"], "actions": ["*", "!twins/read"] }),
            ),
            (
                json!({ "devices": ["*"], "streams": ["a"], "actions": ["events/read", "!twins/read"] }),
                json!({ "streams": ["a"], "actions": ["events/read"] }),
            ),
        ];
        for (mut policy, expected) in rows {
            complete(&mut policy);
            assert_eq!(policy, expected);
        }
    }
}

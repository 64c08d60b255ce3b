//! The conversions of policies, on stored values at both feature levels and on hub files.

use fleetline_types::{FEATURE_LEVEL, LEVEL_MIN};

use super::*;

const NAME: &str = POLICIES.name;

fn policy(rights: &[&str], devices: &[&str], actions: &[&str]) -> Value {
    json!({ "rights": rights, "primaryKey": "a2V5", "secondaryKey": "a2V5", "devices": devices, "actions": actions })
}

/// As release 0.5.0 stores and exports them.
fn former() -> Value {
    let mut orders = policy(&["serviceConnect"], &[], &[]);
    orders["streams"] = json!(["orders"]);
    json!({
        "deployer": policy(&["registryWrite", "serviceConnect"], &[], &["!twins/write"]),
        "devices": policy(&["serviceConnect"], &["*"], &[]),
        "iothubowner": policy(&["registryRead", "registryWrite", "serviceConnect", "deviceConnect"], &[], &[]),
        "monitor": policy(&["serviceConnect"], &[], &["events/read", "!consumerGroups/write", "!twins/read"]),
        "orders": orders,
        "viewer": policy(&["serviceConnect"], &[], &["events/read"]),
    })
}

fn bytes(value: &Value) -> Vec<u8> {
    value.to_string().into_bytes()
}

/// The stored bytes after a user's change.
fn change(stored: &[u8], level: u32, edit: impl FnOnce(&mut Value)) -> Result<Vec<u8>, &'static str> {
    let current = POLICIES.to_json(stored);
    let mut value = current.clone();
    edit(&mut value);
    let value = POLICIES.to_stored(value, &current);
    let new = to_store(NAME, &value, stored, level).map_err(|required| required.feature)?;
    assert_eq!(POLICIES.to_json(&new), value);
    Ok(new)
}

fn noticed(stored: &[u8]) -> Vec<String> {
    let line = |notice: Notice| format!("{} {}", notice.subject, notice.entries.join(" "));
    notices(NAME, stored).into_iter().map(line).collect()
}

#[test]
fn former_policies_keep_their_access() {
    let read = POLICIES.to_json(&bytes(&former()));
    assert_eq!(
        read["deployer"],
        policy(&["registryWrite", "serviceConnect", "manage"], &["*"], &["*", "!twins/write"])
    );
    assert_eq!(read["iothubowner"]["rights"][4], "manage");
    assert_eq!(read["monitor"], policy(&["serviceConnect"], &["*"], &["events/read"]));
    assert_eq!((&read["orders"]["devices"], &read["orders"]["actions"]), (&Value::Null, &json!(["*"])));
    let prefixes = read["devices"]["devices"].as_array().unwrap();
    assert!(["a*", "Z*", "7*", "-*"].iter().all(|prefix| prefixes.contains(&json!(prefix))));
    assert!(!prefixes.contains(&json!("*")));
    assert!(POLICIES.new_problems(&read, &read).is_empty() && POLICIES.problems(&read).is_empty());
    assert_eq!(POLICIES.to_stored(read.clone(), &read), read);
}

#[test]
fn a_notice_names_a_policy_until_it_is_changed() {
    let stored = bytes(&former());
    let mut expected = vec![
        "policies/manage policies.deployer",
        "policies/each-device policies.devices",
        "policies/listed-twins policies.viewer",
        "policies/listed-groups policies.viewer",
    ];
    assert_eq!(noticed(&stored), expected);
    let stored =
        change(&stored, FEATURE_LEVEL, |value| value["deployer"]["primaryKey"] = json!("bmV3")).unwrap();
    expected.remove(0);
    assert_eq!(noticed(&stored), expected);
    assert_eq!(noticed(&change(&stored, FEATURE_LEVEL, |_| ()).unwrap()), expected);
}

#[test]
fn rotations_revocations_and_deletions_keep_the_former_form_during_an_upgrade() {
    let stored = change(&bytes(&former()), LEVEL_MIN, |value| {
        for name in ["deployer", "devices", "iothubowner", "monitor", "viewer"] {
            value[name]["primaryKey"] = json!("bmV3");
        }
        value["deployer"]["devices"] = json!(["plant-*"]);
        value.as_object_mut().unwrap().remove("orders");
        value["new"] = policy(&["serviceConnect"], &["*"], &["events/read"]);
    });
    let mut expected = former();
    expected.as_object_mut().unwrap().remove("orders");
    expected.as_object_mut().unwrap().values_mut().for_each(|policy| policy["primaryKey"] = json!("bmV3"));
    expected["deployer"]["devices"] = json!(["plant-*"]);
    expected["new"] = former()["monitor"].clone();
    assert_eq!(serde_json::from_slice::<Value>(&stored.unwrap()).unwrap(), expected);
}

#[test]
fn policies_that_the_former_form_cannot_express_wait_for_the_level() {
    for (new, cause) in [
        (policy(&["registryWrite", "serviceConnect"], &["*"], &["*"]), "manage"),
        (policy(&["manage"], &["*"], &["*"]), "manage"),
        (policy(&["serviceConnect"], &["*"], &["*", "audit/read"]), "`*`"),
    ] {
        let at = |level| change(&bytes(&former()), level, |value| value["new"] = new.clone());
        assert!(at(LEVEL_MIN).unwrap_err().contains(cause), "{new}");
        assert!(at(FEATURE_LEVEL).is_ok(), "{new}");
    }
}

#[test]
fn an_old_file_changes_nothing_at_either_level() {
    let old = bytes(&former());
    for stored in [change(&old, FEATURE_LEVEL, |_| ()).unwrap(), old] {
        let (mut file, current) = (former(), POLICIES.to_json(&stored));
        let edits =
            read_section(NAME, &mut file, &|name| if name == NAME { stored.clone() } else { Vec::new() });
        assert!(edits.iter().any(|edit| edit.name == "deployer" && edit.place == "rights"));
        assert_eq!(POLICIES.new_problems(&file, &current), []);
        assert_eq!(POLICIES.to_stored(file, &current), current);
    }
}

#[test]
fn an_old_file_undoes_no_later_restriction() {
    let stored = change(&bytes(&former()), FEATURE_LEVEL, |value| {
        value["deployer"] = policy(&["registryWrite", "serviceConnect"], &["plant-*"], &["*"]);
    });
    let (stored, mut file) = (stored.unwrap(), former());
    read_section(NAME, &mut file, &|name| if name == NAME { stored.clone() } else { Vec::new() });
    assert_eq!(file["deployer"], former()["deployer"]);
    let problems = POLICIES.new_problems(&file, &POLICIES.to_json(&stored));
    assert_eq!(Vec::from_iter(problems.iter().map(|problem| problem.place.as_str())), ["deployer.devices"]);
}

#[test]
fn a_file_with_the_permissions_of_azure_does_not_lock_out_the_owner_of_a_new_hub() {
    let stored = todays_form(NAME, &json!({ "iothubowner": policy(&["manage"], &["*"], &["*"]) }));
    let rights = json!({ "rights": ["registryWrite", "serviceConnect"] });
    let mut file = json!({ "iothubowner": rights, "backend": rights });
    read_section(NAME, &mut file, &|name| if name == NAME { stored.clone() } else { Vec::new() });
    assert_eq!((&file["iothubowner"]["rights"][2], &file["backend"]), (&json!("manage"), &rights));
}

#[test]
fn the_stored_marks_are_pinned() {
    let old = bytes(&json!({ "app": policy(&["registryWrite", "serviceConnect"], &[], &[]) }));
    let stored = change(&old, FEATURE_LEVEL, |value| value["app"]["primaryKey"] = json!("bmV3")).unwrap();
    let expected =
        json!({ "entries": { "app": ["all-actions", "all-devices", "manage"] }, "changed": ["app"] });
    assert_eq!(object(&stored)["$converted"], expected);
}

//! The gains and losses of policies, compared with the decisions of `authorize`.

use proptest::prelude::*;
use proptest::sample::subsequence;
use serde_json::json;

use super::*;
use crate::principal::Principal;

fn policy(mut fields: Value) -> Value {
    fields["primaryKey"] = "a2V5".into();
    fields["secondaryKey"] = "a2V5".into();
    fields.as_object_mut().unwrap().entry("rights").or_insert(json!(["serviceConnect"]));
    fields
}

fn change(old: Value, new: Value) -> PolicyChange {
    compare("app", &policy(old), &policy(new))
}

#[test]
fn gains_and_losses_name_their_devices_and_streams() {
    let found = change(
        json!({ "devices": ["a", "plant-*"], "actions": ["twins/read"] }),
        json!({ "devices": ["b", "plant-1*"], "actions": ["twins/read", "twins/write"] }),
    );
    let gains = [
        "policy app gains on the devices b: twins/read, twins/write, sign in to the console",
        "policy app gains on the devices plant-1*: twins/write",
    ];
    assert_eq!(found.gains, gains);
    assert_eq!(
        found.losses,
        ["policy app loses on the devices a plant-*: twins/read, sign in to the console"]
    );
    assert!(found.warnings.is_empty());

    let found = change(json!({ "streams": ["orders", "returns"] }), json!({ "streams": ["ORDERS"] }));
    assert_eq!(
        found.losses,
        [
            "policy app loses on the streams returns: events/read, events/send/action, statistics/read, twins/read"
        ]
    );
    assert!(found.gains.is_empty());

    let found = change(json!({}), json!({ "streams": ["orders"] }));
    assert!(found.losses[0].starts_with("policy app loses on the whole hub: "));
    assert!(found.losses[1].starts_with("policy app keeps on the streams orders: events/read"));
}

#[test]
fn a_deleted_policy_loses_what_a_new_policy_gains() {
    let auditor = policy(json!({ "rights": [], "actions": ["audit/read"] }));
    let access = "on the whole hub: audit/read, sign in to the console";
    assert_eq!(compare("app", &Value::Null, &auditor).gains, [format!("policy app gains {access}")]);
    assert_eq!(compare("app", &auditor, &Value::Null).losses, [format!("policy app loses {access}")]);
}

#[test]
fn a_second_name_for_an_allowed_action_is_no_gain() {
    let found =
        change(json!({ "actions": ["!statistics/read"], "streams": ["a"] }), json!({ "streams": ["a"] }));
    assert_eq!(found, PolicyChange::default());
}

#[test]
fn entries_without_their_apparent_effect_get_a_warning() {
    let warnings = |fields| compare("app", &Value::Null, &policy(fields)).warnings.join("\n");
    assert_eq!(
        warnings(json!({ "actions": ["devices/read", "twins/read"] })),
        "policy app can't use its action devices/read, which needs registryRead + devices/read"
    );
    assert!(warnings(json!({ "devices": ["a"], "actions": ["routes/read"] })).contains("without a limit"));
    assert!(
        warnings(json!({ "rights": ["deviceConnect", "serviceConnect"], "actions": ["twins/read"] }))
            .contains("don't limit deviceConnect")
    );
    assert_eq!(warnings(json!({ "streams": ["a"], "actions": ["events/read", "streams/write"] })), "");
}

fn any_policy() -> impl Strategy<Value = Value> {
    let names = Action::ALL.iter().flat_map(|action| action.rules()).flat_map(|rule| rule.names);
    let names: BTreeSet<&str> = names.copied().filter(|name| *name != "unsupported").collect();
    let actions: Vec<String> =
        names.iter().flat_map(|name| [(*name).to_owned(), format!("!{name}")]).collect();
    let rights = subsequence(
        vec!["registryRead", "registryWrite", "serviceConnect", "deviceConnect", "manage"],
        0..=5,
    );
    let patterns = subsequence(vec!["*", "a*", "ab", "b"], 0..3);
    (rights, subsequence(actions, 0..4), patterns, any::<bool>()).prop_map(
        |(rights, actions, patterns, has_streams)| {
            if has_streams {
                policy(json!({ "actions": actions, "streams": patterns }))
            } else {
                policy(json!({ "rights": rights, "actions": actions, "devices": patterns }))
            }
        },
    )
}

fn principal(value: &Value) -> Principal {
    let NamedPolicy { name, policy } = parse("app", value).unwrap();
    Principal::Policy { name, policy }
}

/// Each request that `new` allows and `old` refuses must be named, by one of its action names or by its description.
fn assert_gains_are_named(old: &Value, new: &Value) -> Result<bool, TestCaseError> {
    let gains = compare("app", old, new).gains;
    let named: BTreeSet<&str> =
        gains.iter().flat_map(|line| line.split_once(": ").unwrap().1.split(", ")).collect();
    let names = ["a", "ab", "b", "c"];
    let resources = [Resource::Hub, Resource::AnyDevice, Resource::AnyStream, Resource::ConsumerGroup("g")];
    let (old, new) = (principal(old), principal(new));
    let mut has_gained = false;
    for resource in
        resources.into_iter().chain(names.map(Resource::Device)).chain(names.map(Resource::Stream))
    {
        for action in Action::ALL.iter().copied().filter(|action| *action != Action::CallUnsupported) {
            if is_possible(action, resource) && new.may(action, resource) && !old.may(action, resource) {
                has_gained = true;
                let has_name =
                    action.rules().iter().flat_map(|rule| rule.names).any(|name| named.contains(name));
                let is_described = gains.iter().any(|line| line.contains(action.description()));
                prop_assert!(has_name || is_described, "{action:?} on {resource:?} is not in {gains:?}");
            }
        }
    }
    Ok(has_gained)
}

proptest! {
    #[test]
    fn every_gain_of_any_change_is_named(old in any_policy(), new in any_policy()) {
        let has_gained = assert_gains_are_named(&old, &new)?;
        prop_assert_eq!(has_gained, !compare("app", &old, &new).gains.is_empty());
    }
}

//! The conversions of policies, and of the lists that CAs share with them.

use fleetline_iothub::names::check_device_id;
use serde_json::{Value, json};

use super::conversion::Conversion;
use crate::access_lists::{self, ALL, covers_action, has_item, is_empty, lists_actions};
use crate::definitions::access::ACCESS;
use crate::definitions::authorities::AUTHORITIES;
use crate::definitions::policies::{OWNER_POLICY, POLICIES};

const WRITE_ALL: &str = r#"write ["*"] instead of the empty list"#;

/// The fields that most conversions share.
const POLICY: Conversion = Conversion {
    id: "",
    setting: POLICIES.name,
    read: |_| false,
    write: |_, _| {},
    subject: |policy| policy["actions"].clone(),
    in_every_file: |_| false,
    field: "actions",
    edit: "",
    feature: "policies that list `*` together with other actions",
    notice: None,
};

fn remove_item(entry: &mut Value, field: &str, item: &str) {
    if let Some(items) = entry.get_mut(field).and_then(Value::as_array_mut) {
        items.retain(|found| found != item);
    }
}

fn add_item(entry: &mut Value, field: &str, item: &str) {
    if let Some(items) = entry.get_mut(field).and_then(Value::as_array_mut) {
        items.push(item.into());
    }
}

fn remove_field(entry: &mut Value, field: &str) -> bool {
    entry.as_object_mut().is_some_and(|fields| fields.remove(field).is_some())
}

/// `registryWrite` together with `serviceConnect` included `manage`.
pub(super) const MANAGE: Conversion = Conversion {
    id: "manage",
    read: |policy| {
        let has = |right| has_item(&policy["rights"], right);
        let gains = has("registryWrite") && has("serviceConnect") && !has("manage");
        if gains {
            add_item(policy, "rights", "manage");
        }
        gains
    },
    write: |policy, _| remove_item(policy, "rights", "manage"),
    subject: |policy| has_item(&policy["rights"], "manage").into(),
    in_every_file: |name| name == OWNER_POLICY,
    field: "rights",
    edit: "add manage, which the policy keeps. To take that permission away, first remove it with `fleetline hub settings set`",
    feature: "policies that have only one of the permission manage and the pair registryWrite and serviceConnect",
    notice: Some(
        "a policy with registryWrite and serviceConnect gets the permission manage, so that it can still read all keys, change \
         settings and deploy code. If it needs only devices and twins, remove manage after the upgrade is finished",
    ),
    ..POLICY
};

/// The pattern `*` covered each device, but not the hub as a whole. So does a list of all prefixes with one character.
pub(super) const EACH_DEVICE: Conversion = Conversion {
    id: "each-device",
    read: |policy| {
        let has_all = has_item(&policy["devices"], ALL);
        if has_all {
            let starts = (' '..='~').map(String::from).filter(|start| check_device_id(start).is_ok());
            policy["devices"] = starts.map(|start| format!("{start}*")).collect();
        }
        has_all
    },
    write: |policy, is_marked| {
        if is_marked {
            policy["devices"] = json!([ALL]);
        }
    },
    subject: |policy| policy["devices"].clone(),
    field: "devices",
    edit: "list the prefixes of your devices, because `*` would now also cover streams and the hub as a whole. To allow that, \
           first set it with `fleetline hub settings set`",
    notice: Some(
        "`*` in devices now also covers streams and the hub as a whole, so a list of all prefixes replaces it. Replace that list \
         with the prefixes of your devices, or with `*`",
    ),
    ..POLICY
};

/// An empty list of streams was no restriction.
pub(super) const NO_STREAMS: Conversion = Conversion {
    id: "no-streams",
    read: |policy| is_empty(&policy["streams"]) && remove_field(policy, "streams"),
    write: |policy, is_marked| {
        if is_marked {
            policy["streams"] = json!([]);
        }
    },
    subject: |policy| policy["streams"].clone(),
    field: "streams",
    edit: "delete the empty list",
    ..POLICY
};

/// An empty list covered all devices.
pub(super) const ALL_DEVICES: Conversion = Conversion {
    id: "all-devices",
    read: |policy| {
        let was_empty = is_empty(&policy["devices"]) && remove_field(policy, "devices");
        access_lists::complete_devices(policy);
        was_empty
    },
    write: |policy, _| {
        if policy["devices"].is_null() || has_item(&policy["devices"], ALL) {
            policy["devices"] = json!([]);
        }
    },
    subject: |policy| policy["devices"].clone(),
    field: "devices",
    edit: r#"write ["*"] instead of the empty list, or delete the field if the policy lists streams"#,
    ..POLICY
};

/// An empty list covered all actions.
pub(super) const ALL_ACTIONS: Conversion = Conversion {
    id: "all-actions",
    read: |policy| {
        let was_empty = is_empty(&policy["actions"]) && remove_field(policy, "actions");
        access_lists::complete_actions(policy);
        was_empty
    },
    write: |policy, _| remove_item(policy, "actions", ALL),
    edit: WRITE_ALL,
    ..POLICY
};

/// Whether a policy lacks the action `name` only because it doesn't list it, and has one of the actions `users`.
fn omits(policy: &Value, name: &str, users: &[&str]) -> bool {
    let actions = &policy["actions"];
    lists_actions(actions)
        && has_item(&policy["rights"], "serviceConnect")
        && !has_item(actions, name)
        && !has_item(actions, &format!("!{name}"))
        && users.iter().any(|user| covers_action(actions, user))
}

fn omits_twins(policy: &Value) -> bool {
    omits(policy, "twins/read", &["events/read", "twins/write", "routes/read"])
}

fn omits_groups(policy: &Value) -> bool {
    let covers_hub = policy["streams"].is_null() && access_lists::covers_all(&policy["devices"]);
    covers_hub && omits(policy, "consumerGroups/write", &["events/read"])
}

/// A policy got twins in events and responses, unless it excluded `twins/read`. A marked policy keeps that on nodes of 0.5.0.
pub(super) const LISTED_TWINS: Conversion = Conversion {
    id: "listed-twins",
    read: |policy| {
        let is_affected = omits_twins(policy);
        access_lists::drop_needless_exclusion(policy, "twins/read");
        is_affected
    },
    write: |policy, is_marked| {
        if !is_marked && omits_twins(policy) {
            add_item(policy, "actions", "!twins/read");
        }
    },
    notice: Some(
        "a policy that lists actions gets twins in routed events, in the responses to twin changes and in the errors of \
         endpoints only if it lists twins/read. Add that action if the application needs them",
    ),
    ..POLICY
};

/// A consumer could change all Kafka groups, unless it excluded `consumerGroups/write`.
pub(super) const LISTED_GROUPS: Conversion = Conversion {
    id: "listed-groups",
    read: |policy| {
        let is_affected = omits_groups(policy);
        access_lists::drop_needless_exclusion(policy, "consumerGroups/write");
        is_affected
    },
    write: |policy, is_marked| {
        if !is_marked && omits_groups(policy) {
            add_item(policy, "actions", "!consumerGroups/write");
        }
    },
    notice: Some(
        "a policy that lists actions can join, reset and delete the Kafka groups of other policies only if it lists \
         consumerGroups/write. It keeps its own groups. Add that action if the application uses other groups",
    ),
    ..POLICY
};

/// Route tests and dead letters showed the messages of MQTT topics without `mqtt/listen`.
pub(super) const LISTED_TOPICS: Conversion = Conversion {
    id: "listed-topics",
    read: |policy| {
        let covers = |name| covers_action(&policy["actions"], name);
        let reads_routes = covers("routes/read") && covers("events/read");
        has_item(&policy["rights"], "serviceConnect") && reads_routes && !covers("mqtt/listen")
    },
    notice: Some(
        "route tests and dead letters show the messages of MQTT topics only with the action mqtt/listen. Add that action if \
         the application needs them",
    ),
    ..POLICY
};

/// An empty list let a CA issue certificates for all devices. Release 0.5.0 reads `*` in the same way.
pub(super) const ALL_DEVICES_OF_CA: Conversion = Conversion {
    id: "all-devices",
    setting: AUTHORITIES.name,
    read: |authority| {
        let was_empty = is_empty(&authority["devices"]);
        if was_empty {
            authority["devices"] = json!([ALL]);
        }
        was_empty
    },
    write: |authority, is_marked| {
        if is_marked {
            authority["devices"] = json!([]);
        }
    },
    subject: |authority| authority["devices"].clone(),
    field: "devices",
    edit: WRITE_ALL,
    ..POLICY
};

/// Empty lists were refused only with this option.
pub(super) const REFUSE_EMPTY_LISTS: Conversion = Conversion {
    id: "refuse-empty-lists",
    setting: ACCESS.name,
    read: |access| remove_field(access, "refuseEmptyLists"),
    subject: |_| Value::Null,
    in_every_file: |_| true,
    field: "refuseEmptyLists",
    edit: "delete this field, because empty lists are always refused",
    ..POLICY
};

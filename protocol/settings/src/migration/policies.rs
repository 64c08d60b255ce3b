//! The migration of shared access policies.

use serde_json::Value;

use super::Rewrite;

const MANAGE: &str = "streams/write";
const SEND: &str = "events/send/action";

/// Below feature level 4, `streams/write` doesn't let a policy that is restricted to streams delete them and their records. Today
/// it would, so it is replaced by the action for sending.
pub(super) const STREAMS_WRITE: Rewrite = Rewrite {
    below_level: 4,
    new_value: |_, policy| with_send_action(policy),
    is_deliberate: |given, former| lists(given, SEND) && !lists(former, SEND),
    edit: |_| {
        format!(
            "remove {MANAGE}, and list {SEND} for sending. {MANAGE} would let the policy delete its streams and their \
             records; to allow that, first add it with `fleetline hub settings set`"
        )
    },
};

fn lists(actions: &Value, name: &str) -> bool {
    actions.as_array().is_some_and(|actions| actions.iter().any(|action| action == name))
}

fn with_send_action(policy: &Value) -> Option<Value> {
    let actions = &policy["actions"];
    if !policy["streams"][0].is_string() || !lists(actions, MANAGE) || lists(actions, &format!("!{MANAGE}")) {
        return None;
    }
    let mut new = Vec::new();
    for action in actions.as_array()? {
        let action = if action == MANAGE { Value::from(SEND) } else { action.clone() };
        if !new.contains(&action) {
            new.push(action);
        }
    }
    Some(new.into())
}

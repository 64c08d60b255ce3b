//! A workflow's `accessControl`. Azure has it beside the definition. The hub keeps it inside the definition, where nodes of all
//! releases can store it.
//!
//! Not here: reading and enforcing the address ranges (`broker/services/workflows`).

use fleetline_expression::Value;
use fleetline_expression::arm::is_word;

use super::WorkflowFile;

/// The field with a workflow's access rules.
pub const ACCESS_CONTROL: &str = "accessControl";
/// The field with the address ranges in a section of [`ACCESS_CONTROL`].
pub const ALLOWED_CALLERS: &str = "allowedCallerIpAddresses";

/// The sections whose [`ALLOWED_CALLERS`] the hub enforces.
const ENFORCED_SECTIONS: [&str; 3] = ["triggers", "actions", "contents"];

/// Puts the rules from beside a definition into the definition. Describes the other rules that they replace there.
pub(super) fn attach(workflow: &mut WorkflowFile, rules: &Value) -> Option<String> {
    if rules.as_str().is_none() && rules.entries().next().is_none() && rules.items().is_empty() {
        return None;
    }
    let replaced = workflow.definition.remove(ACCESS_CONTROL).filter(|inner| inner != rules);
    workflow.definition.insert(ACCESS_CONTROL, rules.clone());
    replaced.map(|_| format!("the {ACCESS_CONTROL} inside the definition of {}", workflow.name))
}

/// Names the restrictions in a workflow's properties or definition that only Azure would enforce, if it has any.
pub fn ignored_access_control(workflow: &str, properties: &Value) -> Option<String> {
    let mut parts = Vec::new();
    for (section, policy) in properties[ACCESS_CONTROL].entries() {
        let is_enforced = ENFORCED_SECTIONS.iter().any(|name| name.eq_ignore_ascii_case(section));
        if !is_enforced && policy.as_object().is_none() && !policy.is_null() {
            parts.push(section.clone());
        }
        for (name, value) in policy.entries() {
            let is_in_effect = (is_enforced && name.eq_ignore_ascii_case(ALLOWED_CALLERS))
                || (name.eq_ignore_ascii_case("sasAuthenticationPolicy")
                    && is_word(&value["state"], "Enabled"));
            if !is_in_effect && !is_blank(value) {
                parts.push(format!("{section}.{name}"));
            }
        }
    }
    (!parts.is_empty())
        .then(|| format!("{ACCESS_CONTROL} of {workflow}: the hub doesn't enforce {}", parts.join(", ")))
}

/// Whether a value has nothing but nulls and objects.
fn is_blank(value: &Value) -> bool {
    value.is_null() || (value.as_object().is_some() && value.entries().all(|(_, part)| is_blank(part)))
}

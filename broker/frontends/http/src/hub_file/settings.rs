//! Computes the new value of a hub setting from its section in a hub file, with the checks of `PUT /hub/settings/{name}`.

use std::collections::BTreeSet;

use fleetline_hub::devices::identities::new_key;
use fleetline_hub::settings::HubSettings;
use fleetline_runtime::resources::Plan;
use fleetline_settings::definitions::policies::POLICIES;
use fleetline_settings::hub_file::apps::FUNCTION_APPS;
use fleetline_settings::hub_file::messaging::STREAMS;
use fleetline_settings::references::{self, Target};
use fleetline_settings::{Problem, Setting, hub_file};
use serde_json::Value;

use super::credentials::short_key_problem;
use super::request::Context;
use crate::access_change::AccessChange;
use crate::setting_change;

/// The largest setting that the control group stores.
const BYTES_MAX: usize = 1 << 20;

/// The value to store in place of the value in `snapshot`, and its effects on access. `policies` is that section of the file.
pub(super) fn new_value(
    context: &Context,
    plan: &Plan,
    snapshot: &HubSettings,
    setting: &Setting,
    given: &Value,
    policies: &Value,
) -> Result<(Value, AccessChange), Vec<Problem>> {
    let mut given = given.clone();
    setting.parse_texts(&mut given);
    let current = snapshot.json(setting);
    let mut value = hub_file::merge(
        setting,
        &current,
        &given,
        plan.pruned.get(setting.documented_name()).unwrap_or(&BTreeSet::new()),
    );
    setting.complete(&mut value, &current, &mut || new_key(&*context.devices));
    let mut problems = setting.new_problems(&value, &current);
    for short in setting.new_short_keys(&value, &current) {
        problems.retain(|problem| *problem != short);
        problems.extend((!context.allows_short_keys).then(|| short_key_problem(&short.place)));
    }
    problems.extend(missing_targets(plan, policies, setting, &value, &current));
    problems.extend(setting_change::published_apps(snapshot, setting, &value, |app| {
        plan.prunes(&FUNCTION_APPS, app)
    }));
    if value.to_string().len() > BYTES_MAX {
        problems.push(Problem::new("", format!("the setting is larger than {BYTES_MAX} bytes")));
    }
    if !problems.is_empty() {
        return Err(problems);
    }
    let value = setting_change::prepare(&*context.devices, snapshot, context.address, setting, value)
        .map_err(|text| vec![Problem::new("", text)])?;
    let change = AccessChange::of(snapshot, setting, &value);
    Ok((value, change))
}

/// The names in a setting that the file would add in vain, and the streams that it would take away from them.
fn missing_targets(
    plan: &Plan,
    policies: &Value,
    setting: &Setting,
    value: &Value,
    current: &Value,
) -> Vec<Problem> {
    let exists = |target, name: &str| match target {
        Target::Stream => {
            plan.settings.has_target(target, name)
                || plan.names(&STREAMS).any(|listed| listed.eq_ignore_ascii_case(name))
        }
        Target::Policy => {
            (plan.settings.has_target(target, name) && !plan.prunes(&POLICIES, name))
                || policies.get(name).is_some()
        }
    };
    let mut problems = references::new_problems(setting.name, value, current, exists);
    for reference in references::all(setting.name, value) {
        if reference.target == Target::Stream && plan.prunes(&STREAMS, &reference.name) {
            let text = format!("the stream {:?} is still in use, so it can't be pruned", reference.name);
            problems.push(Problem::new(&reference.place, text));
        }
    }
    problems
}

//! Computes the new value of a hub setting from its section in a hub file, with the checks of `PUT /hub/settings/{name}`.

use std::collections::BTreeSet;

use fleetline_hub::devices::identities::new_key;
use fleetline_hub::settings::HubSettings;
use fleetline_runtime::resources::Plan;
use fleetline_settings::definitions::routing::{BUILT_IN, ROUTING};
use fleetline_settings::hub_file::apps::FUNCTION_APPS;
use fleetline_settings::hub_file::messaging::STREAMS;
use fleetline_settings::unknown_fields::{self, Input};
use fleetline_settings::{Problem, Setting, hub_file};
use serde_json::Value;

use super::credentials::short_key_problem;
use super::request::Context;
use crate::access_change::AccessChange;
use crate::setting_change;

/// The largest setting that the control group stores.
const BYTES_MAX: usize = 1 << 20;

/// The value to store in place of the value in `snapshot`, and its effects on access.
pub(super) fn new_value(
    context: &Context,
    plan: &Plan,
    snapshot: &HubSettings,
    setting: &Setting,
    given: &Value,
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
    // `planning` gives the warning.
    unknown_fields::ignore(setting, Input::File, &mut problems);
    for short in setting.new_short_keys(&value, &current) {
        problems.retain(|problem| *problem != short);
        problems.extend((!context.allows_short_keys).then(|| short_key_problem(&short.place)));
    }
    if setting.name == ROUTING.name {
        problems.extend(missing_streams(plan, &value, &current));
    }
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

/// The references to streams that the file would break or add in vain.
fn missing_streams(plan: &Plan, routing: &Value, current: &Value) -> Vec<Problem> {
    let known = stream_references(current);
    let problem = |(place, stream): (String, String)| {
        let is_known = (stream == BUILT_IN && routing["builtIn"] == "routed")
            || plan.settings.streams().get(&stream).is_some()
            || plan.names(&STREAMS).any(|name| name.eq_ignore_ascii_case(&stream))
            || known.iter().any(|(_, known)| *known == stream);
        if plan.prunes(&STREAMS, &stream) {
            return Some(Problem::new(
                &place,
                format!("the stream {stream:?} is still in use, so it can't be pruned"),
            ));
        }
        (!is_known).then(|| {
            Problem::new(&place, format!("there is no stream {stream:?}: add it to the section streams"))
        })
    };
    stream_references(routing).into_iter().filter_map(problem).collect()
}

/// The paths of the fields that name a stream, each with that name in lower case.
fn stream_references(routing: &Value) -> Vec<(String, String)> {
    let routes = routing["routes"].as_array().into_iter().flatten().enumerate();
    let endpoints = routing["endpoints"].as_object().into_iter().flatten();
    routes
        .map(|(index, route)| (format!("routes[{index}].stream"), route))
        .chain(endpoints.map(|(name, endpoint)| (format!("endpoints.{name}.stream"), endpoint)))
        .filter_map(|(place, user)| Some((place, user["stream"].as_str()?.to_ascii_lowercase())))
        .filter(|(_, stream)| !stream.is_empty())
        .collect()
}

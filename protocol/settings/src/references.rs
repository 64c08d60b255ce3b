//! Finds the names in a setting that stand for something outside it, such as the stream of a route.
//!
//! `PUT /hub/settings/{name}`, hub files and the route test refuse a new name without a target. Health reports the stored names.

use serde_json::Value;

use crate::Problem;
use crate::definitions::oidc::OIDC;
use crate::definitions::routing::{BUILT_IN, ROUTING};

/// The kinds of things that a setting can name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// A named stream. Its name ignores case.
    Stream,
    /// A shared access policy.
    Policy,
}

/// A name in a setting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reference {
    /// The path of its field.
    pub place: String,
    /// The entry that has the field, such as "the route hot". Unlike the path, it doesn't change with the order of a list.
    pub user: String,
    /// What it names.
    pub target: Target,
    /// The name. That of a stream is in lower case.
    pub name: String,
    /// Whether messages depend on the target now.
    pub carries_messages: bool,
}

impl Reference {
    /// The error that says that the target doesn't exist.
    pub fn problem(&self) -> Problem {
        let Reference { place, user, name, .. } = self;
        let text = match self.target {
            Target::Stream => format!(
                "there is no stream {name:?} for {user}: create it with `fleetline stream create`, or in the section streams \
                 of the same hub file"
            ),
            Target::Policy => {
                format!("there is no policy {name:?} for {user}: add it to the setting policies first")
            }
        };
        Problem::new(place, text)
    }
}

/// The references in the value of the setting with this stored name.
pub fn all(setting: &str, value: &Value) -> Vec<Reference> {
    if setting == ROUTING.name {
        streams(value)
    } else if setting == OIDC.name {
        policies(value)
    } else {
        Vec::new()
    }
}

/// An error for each reference that `value` adds to `stored`, and whose target doesn't exist.
pub fn new_problems(
    setting: &str,
    value: &Value,
    stored: &Value,
    exists: impl Fn(Target, &str) -> bool,
) -> Vec<Problem> {
    let known = all(setting, stored);
    let is_new = |new: &&Reference| !known.iter().any(|old| (&old.user, &old.name) == (&new.user, &new.name));
    let found = all(setting, value);
    found.iter().filter(|new| !exists(new.target, &new.name)).filter(is_new).map(Reference::problem).collect()
}

/// The hub creates the stream of the built-in endpoint itself, once an endpoint writes to it.
fn streams(routing: &Value) -> Vec<Reference> {
    let routes = routing["routes"].as_array().into_iter().flatten().enumerate().map(|(index, route)| {
        let name = route["name"].as_str().unwrap_or_default();
        (format!("routes[{index}].stream"), format!("the route {name}"), route)
    });
    let endpoints = routing["endpoints"].as_object().into_iter().flatten();
    let fills_built_in = routing["builtIn"] == "routed"
        || endpoints.clone().any(|(_, endpoint)| endpoint["stream"] == BUILT_IN);
    let endpoints = endpoints.map(|(name, endpoint)| {
        (format!("endpoints.{name}.stream"), format!("the endpoint {name}"), endpoint)
    });
    let reference = |(place, user, entry): (String, String, &Value)| {
        let name = entry["stream"].as_str()?.to_ascii_lowercase();
        let is_checked = !(name.is_empty() || (name == BUILT_IN && fills_built_in));
        let carries_messages = entry["isEnabled"] != false;
        is_checked.then_some(Reference { place, user, target: Target::Stream, name, carries_messages })
    };
    routes.chain(endpoints).filter_map(reference).collect()
}

fn policies(oidc: &Value) -> Vec<Reference> {
    let mut found = Vec::new();
    for part in ["people", "services"] {
        for (claim, policy) in oidc[part]["policies"].as_object().into_iter().flatten() {
            found.extend(policy.as_str().map(|name| Reference {
                place: format!("{part}.policies.{claim}"),
                user: format!("the claim {part}.{claim}"),
                target: Target::Policy,
                name: name.to_owned(),
                carries_messages: false,
            }));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn places(setting: &str, value: &Value, stored: &Value) -> Vec<String> {
        let problems = new_problems(setting, value, stored, |_, name| name == "known");
        problems.into_iter().map(|problem| problem.place).collect()
    }

    #[test]
    fn only_a_new_name_without_a_target_is_refused() {
        let route = |name: &str, stream: &str| json!({ "name": name, "stream": stream });
        let stored = json!({ "routes": [route("old", "gone")] });
        let value = json!({
            "routes": [route("a", "Known"), route("b", "gone"), route("old", "gone"), route("c", ""), route("d", "events")],
            "endpoints": { "e": { "stream": "other" }, "f": { "stream": "known" } },
        });
        let expected = ["routes[1].stream", "routes[4].stream", "endpoints.e.stream"];
        assert_eq!(places(ROUTING.name, &value, &stored), expected);
        let routed = json!({ "routes": [route("d", "events")], "builtIn": "routed" });
        assert_eq!(places(ROUTING.name, &routed, &stored), [""; 0]);
        let oidc = json!({ "people": { "policies": { "staff": "known", "guests": "other" } } });
        assert_eq!(places(OIDC.name, &oidc, &Value::Null), ["people.policies.guests"]);
    }
}

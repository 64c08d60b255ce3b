//! Compares two versions of a policy: what its holders gain and lose.
//!
//! Invariant: if a change allows a request that was refused before, [`PolicyChange::gains`] names that request's action.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde_json::Value;

use crate::action::Action;
use crate::permissions::is_possible;
use crate::policy::{Policy, Right};
use crate::principal::{NamedPolicy, Resource, Source};

/// The devices or streams that one line names.
const PATTERNS_PER_LINE: usize = 20;

/// The effect of changing, creating or deleting one policy. Each text starts with the policy's name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PolicyChange {
    /// The new access, such as `policy app gains on the whole hub: twins/write`.
    pub gains: Vec<String>,
    /// The lost access. For a policy that no longer covers the whole hub, the remaining access follows.
    pub losses: Vec<String>,
    /// The parts of the new policy that don't have the effect that they seem to have.
    pub warnings: Vec<String>,
}

/// Compares two values of a policy in the setting `policies`. A value that is no policy, such as `null`, allows nothing.
pub fn compare(name: &str, old: &Value, new: &Value) -> PolicyChange {
    let (old, new) = (parse(name, old), parse(name, new));
    if old == new {
        return PolicyChange::default();
    }
    let (old, new) = (old.as_ref().map(NamedPolicy::source), new.as_ref().map(NamedPolicy::source));
    let gains = new.map(|new| surplus(new, old, "gains")).unwrap_or_default();
    let mut losses = old.map(|old| surplus(old, new, "loses")).unwrap_or_default();
    if let Some((old, new)) = old.zip(new)
        && old.covers(Resource::Hub)
        && !new.covers(Resource::Hub)
        && !losses.is_empty()
    {
        losses.extend(surplus(new, None, "keeps"));
    }
    PolicyChange { gains, losses, warnings: new.map(warnings).unwrap_or_default() }
}

fn parse(name: &str, value: &Value) -> Option<NamedPolicy> {
    Some(NamedPolicy::new(name, &Policy::deserialize(value).ok()?))
}

/// Describes what `one` allows and `other` doesn't.
fn surplus(one: Source<'_>, other: Option<Source<'_>>, verb: &str) -> Vec<String> {
    let line = |place: &str, resource| {
        let actions = extra_actions(one, other, resource);
        (!actions.is_empty()).then(|| format!("{one} {verb} on {place}: {}", actions.join(", ")))
    };
    let (noun, patterns, resource): (_, _, fn(&str) -> Resource<'_>) = match one.own_resource() {
        Resource::AnyDevice => ("devices", &one.policy.devices[..], |id| Resource::Device(id)),
        Resource::AnyStream => ("streams", &one.policy.streams[..], |name| Resource::Stream(name)),
        _ => return line("the whole hub", Resource::Hub).into_iter().collect(),
    };
    // Taken as a name, a prefix with its `*` is covered exactly if all names with that prefix are.
    let mut by_coverage: BTreeMap<bool, Vec<&str>> = BTreeMap::new();
    for pattern in patterns {
        let is_covered = other.is_some_and(|other| other.covers(resource(pattern)));
        by_coverage.entry(is_covered).or_default().push(pattern);
    }
    let groups = by_coverage.values().flat_map(|patterns| patterns.chunks(PATTERNS_PER_LINE));
    groups.filter_map(|group| line(&format!("the {noun} {}", group.join(" ")), resource(group[0]))).collect()
}

/// The action names that only `one` can use on a resource, and the descriptions of its other additional actions.
fn extra_actions(one: Source<'_>, other: Option<Source<'_>>, resource: Resource<'_>) -> Vec<&'static str> {
    let mut extra = one.allowed(resource);
    let known = other.map(|other| other.allowed(resource)).unwrap_or_default();
    extra.retain(|action| !known.contains(action));
    // A name that only offers a second way to a known action is no difference.
    let names = &one.names(&extra) - &other.map(|other| other.names(&known)).unwrap_or_default();
    extra.retain(|action| *action != Action::CallUnsupported && one.names(&[*action]).is_disjoint(&names));
    names.into_iter().chain(extra.into_iter().map(Action::description)).collect()
}

fn warnings(source: Source<'_>) -> Vec<String> {
    let (policy, resource) = (source.policy, source.own_resource());
    let usable = source.names(&source.allowed(resource));
    let listed = policy.actions.iter().filter(|name| !name.starts_with(['!', '*']) && !policy.excludes(name));
    let mut warnings = Vec::new();
    for name in BTreeSet::from_iter(listed).into_iter().filter(|name| !usable.contains(name.as_str())) {
        let has_name =
            |action: &&Action| action.rules().iter().any(|rule| rule.names.contains(&name.as_str()));
        let actions = Action::ALL.iter().filter(has_name).filter(|action| is_possible(**action, resource));
        let needs = match actions.min_by_key(|action| action.rules()[0].names.len()) {
            Some(action) => crate::permissions::requirement(*action),
            None => "a policy without a limit on devices and streams".to_owned(),
        };
        warnings.push(format!("{source} can't use its action {name}, which needs {needs}"));
    }
    if policy.lists_actions() && policy.allows(Right::DeviceConnect) {
        warnings
            .push(format!("{source} can still act as devices, because actions don't limit deviceConnect"));
    }
    warnings
}

#[cfg(test)]
mod tests;

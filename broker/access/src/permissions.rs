//! Explains permissions to people: what a credential may do, and what it lacks for a refused request.
//!
//! Everything here is derived from the functions that [`authorize`](crate::authorize) uses, so it can't disagree with a decision.

use std::collections::BTreeSet;

use serde::Serialize;

use crate::action::{Action, Rule};
use crate::oidc::Role;
use crate::principal::{NamedPolicy, Principal, Resource, Source};
use crate::settings::AccessSettings;

/// What one policy or role allows. It contains no key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Effective {
    /// The policy or the role, such as `policy service`.
    pub source: String,
    /// The IDs and prefixes of the devices to which it is limited.
    pub devices: Vec<String>,
    /// The names and prefixes of the streams to which it is limited.
    pub streams: Vec<String>,
    /// The action names that it can use.
    pub actions: BTreeSet<&'static str>,
    /// A description of each operation that it allows.
    pub operations: Vec<&'static str>,
    /// The values of OIDC claims that give it, such as `people.staff`. Only [`of_everyone`] lists them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub claims: Vec<String>,
}

impl Effective {
    fn new(source: Source<'_>) -> Effective {
        let allowed = source.allowed(source.own_resource());
        let actions = source.names(&allowed);
        let operations = allowed.iter().copied().map(Action::description).collect();
        Effective {
            source: source.to_string(),
            devices: source.policy.devices.clone(),
            streams: source.policy.streams.clone(),
            actions,
            operations,
            claims: Vec::new(),
        }
    }
}

/// The permissions of a caller: one element for each of its policies and roles.
pub fn of_principal(principal: &Principal) -> Vec<Effective> {
    principal.sources().map(Effective::new).collect()
}

/// The permissions of all policies, and of the roles that the setting `oidc` gives to anyone.
pub fn of_everyone(settings: &dyn AccessSettings) -> Vec<Effective> {
    let policies = NamedPolicy::all(settings, settings.policies().keys().map(String::as_str));
    let mut all: Vec<Effective> = policies.iter().map(|policy| Effective::new(policy.source())).collect();
    for (claim, source) in settings.sign_in().mappings() {
        if let Some(found) = all.iter_mut().find(|found| found.source == source) {
            found.claims.push(claim);
        } else if let Some(role) = source.strip_prefix("role ").and_then(Role::named) {
            all.push(Effective { claims: vec![claim], ..Effective::new(Source::of_role(role)) });
        }
    }
    all
}

/// Says what a policy's holder or an OIDC caller lacks for an action that was refused. `None` for other callers.
pub fn missing(principal: &Principal, action: Action, resource: Resource<'_>) -> Option<String> {
    let mut reasons: Vec<String> =
        principal.sources().map(|source| source.missing(action, resource)).collect();
    match principal {
        Principal::Oidc { .. } if reasons.is_empty() => {
            reasons.push("the token's claims give no role and no policy".to_owned())
        }
        // That role only comes with policies, which say more.
        Principal::Oidc { roles, policies, .. } if *roles == [Role::Member] && !policies.is_empty() => {
            reasons.remove(0);
        }
        _ => {}
    }
    (!reasons.is_empty()).then(|| reasons.join(", and "))
}

/// What any policy needs for an action, such as `serviceConnect + twins/read`.
pub fn requirement(action: Action) -> String {
    let parts = |rule: &Rule| {
        let rights = rule.rights.iter().map(|right| right.name());
        rights.chain(rule.names.iter().copied()).collect::<Vec<_>>().join(" + ")
    };
    action.rules().iter().map(parts).collect::<Vec<_>>().join(" or ")
}

/// Whether any request performs this action on this kind of resource.
pub(crate) fn is_possible(action: Action, resource: Resource<'_>) -> bool {
    match resource {
        Resource::Device(_) | Resource::AnyDevice => action.applies_to_devices(),
        Resource::Stream(_) | Resource::AnyStream => action.applies_to_streams(),
        Resource::Hub | Resource::ConsumerGroup(_) => true,
    }
}

impl Source<'_> {
    /// The kind of resource that it covers.
    pub(crate) fn own_resource(self) -> Resource<'static> {
        match (&self.policy.devices[..], &self.policy.streams[..]) {
            ([], []) => Resource::Hub,
            (_, []) => Resource::AnyDevice,
            _ => Resource::AnyStream,
        }
    }

    /// The actions that it allows on a resource.
    pub(crate) fn allowed(self, resource: Resource<'_>) -> Vec<Action> {
        if !self.covers(resource) {
            return Vec::new();
        }
        Action::ALL
            .iter()
            .copied()
            .filter(|action| is_possible(*action, resource) && self.has(*action))
            .collect()
    }

    /// The action names through which it has these actions.
    pub(crate) fn names(self, allowed: &[Action]) -> BTreeSet<&'static str> {
        let mut names = BTreeSet::new();
        for action in allowed.iter().filter(|action| **action != Action::CallUnsupported) {
            let mut rules = action.rules().iter().filter(|rule| self.satisfies(rule)).peekable();
            // A policy for streams manages them without satisfying the rule.
            let used: Vec<&Rule> =
                if rules.peek().is_some() { rules.collect() } else { action.rules().iter().collect() };
            names.extend(used.into_iter().flat_map(|rule| rule.names));
        }
        names
    }

    fn missing(self, action: Action, resource: Resource<'_>) -> String {
        if self.has(action) {
            let limit = if self.policy.streams.is_empty() { "devices" } else { "streams" };
            return match resource {
                Resource::Device(id) if self.policy.streams.is_empty() => {
                    format!("the {self} doesn't cover the device {id}")
                }
                Resource::Stream(name) if !self.policy.streams.is_empty() => {
                    format!("the {self} doesn't cover the stream {name}")
                }
                _ => format!("the {self} is limited to some {limit}"),
            };
        }
        let lacking = |rule: &Rule| -> Vec<String> {
            let rights = rule.rights.iter().filter(|right| !self.policy.allows(**right));
            let lacks_right = rights.clone().next().is_some();
            // Without a permission, the policy can't use the names either.
            let names = rule.names.iter().filter(|name| lacks_right || !self.policy.covers_action(name));
            let rights = rights.map(|right| format!("the permission {}", right.name()));
            rights.chain(names.map(|name| format!("the action {name}"))).collect()
        };
        match action.rules().iter().map(lacking).filter(|parts| !parts.is_empty()).min_by_key(Vec::len) {
            Some(parts) => format!("the {self} lacks {}", parts.join(" and ")),
            None if action == Action::AccessPolicies => {
                "only the role owner gets the keys of policies".to_owned()
            }
            None => format!("no policy or role may {}", action.description()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::{Policy, default_policies};
    use crate::settings::TestSettings;

    fn settings(change: impl FnOnce(&mut Policy)) -> TestSettings {
        let mut policies = default_policies(|| "a2V5".to_owned());
        change(policies.get_mut("service").unwrap());
        TestSettings { policies, ..TestSettings::default() }
    }

    fn service(settings: &TestSettings) -> Principal {
        Principal::of_policy("service", &settings.policies["service"])
    }

    #[test]
    fn a_refusal_names_what_is_missing() {
        let principal = service(&settings(|policy| {
            (policy.devices, policy.actions) = (vec!["plant-*".into()], vec!["!twins/write".into()]);
        }));
        let rows = [
            (Action::WriteTwins, Resource::Device("plant-1"), "lacks the action twins/write"),
            (Action::ReadTwins, Resource::Device("pump"), "doesn't cover the device pump"),
            (Action::ReadEvents, Resource::Hub, "is limited to some devices"),
            (
                Action::ReadDevices,
                Resource::Hub,
                "lacks the permission registryRead and the action devices/read",
            ),
            (Action::ReadAuditLog, Resource::Hub, "lacks the action audit/read"),
        ];
        for (action, resource, expected) in rows {
            assert_eq!(missing(&principal, action, resource), Some(format!("the policy service {expected}")));
        }
        assert_eq!(missing(&Principal::Device("d".into()), Action::ReadTwins, Resource::Hub), None);
    }

    #[test]
    fn only_usable_actions_are_listed() {
        let names = ["twins/read", "devices/read", "routes/read", "streams/write", "events/read"];
        let mut settings = settings(|policy| policy.actions = names.map(str::to_owned).into());
        let listed =
            |settings: &TestSettings| Vec::from_iter(of_principal(&service(settings)).remove(0).actions);
        assert_eq!(listed(&settings), ["events/read", "routes/read", "twins/read"]);
        settings.policies.get_mut("service").unwrap().devices = vec!["pump".into()];
        assert_eq!(listed(&settings), ["events/read", "twins/read"]);
        settings.policies.get_mut("service").unwrap().devices.clear();
        settings.policies.get_mut("service").unwrap().streams = vec!["orders".into()];
        assert_eq!(listed(&settings), ["events/read", "streams/write", "twins/read"]);
    }

    #[test]
    fn the_list_of_everyone_has_the_claims_of_policies_and_roles() {
        let mut settings = settings(|_| ());
        settings.sign_in.people.policies.insert("support".into(), "service".into());
        settings.sign_in.people.roles.extend([("a".into(), "reader".into()), ("b".into(), "reader".into())]);
        let all = of_everyone(&settings);
        let mapped = all.iter().filter(|found| !found.claims.is_empty());
        assert_eq!(
            mapped.map(|found| format!("{}: {}", found.source, found.claims.join(", "))).collect::<Vec<_>>(),
            ["policy service: people.support", "role reader: people.a, people.b"]
        );
        let in_kafka =
            |found: &&Effective| found.operations.iter().any(|operation| operation.contains("Kafka"));
        let sources = all.iter().filter(in_kafka).map(|found| found.source.as_str());
        assert_eq!(sources.collect::<Vec<_>>(), ["policy iothubowner", "policy service"]);
        assert!(!serde_json::to_string(&all).unwrap().contains("a2V5"));
    }
}

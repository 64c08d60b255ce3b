//! Says who gains and who loses access by a change of a setting, and refuses the changes that open more than they seem to.
//!
//! An empty list of streams, devices or actions means all. So removing the last entry looks like a revocation, but is the opposite.
//!
//! | Emptied list | Result, unless the caller asks for all |
//! |---|---|
//! | `streams` of a policy | refused |
//! | `devices` or `actions` of a policy, `devices` of a CA | a warning, or refused with `refuseEmptyLists` |

use std::collections::BTreeSet;

use fleetline_access::device_ca::DeviceAuthority;
use fleetline_access::oidc::SignIn;
use fleetline_access::policy_change;
use fleetline_hub::settings::HubSettings;
use fleetline_settings::definitions::authorities::AUTHORITIES;
use fleetline_settings::definitions::oidc::OIDC;
use fleetline_settings::definitions::policies::POLICIES;
use fleetline_settings::{Problem, Setting, hub_file, trusted_ca};
use serde::Deserialize;
use serde_json::Value;

/// The effects of a change on access. It contains no secret.
#[derive(Default)]
pub(crate) struct AccessChange {
    /// Each gain and each loss.
    pub(crate) lines: Vec<String>,
    /// The effects that a person should confirm first.
    pub(crate) surprises: Vec<String>,
    /// The entries that don't have the effect that they seem to have.
    pub(crate) warnings: Vec<String>,
    /// If there are any, the change must not be made.
    pub(crate) refusals: Vec<Problem>,
}

/// Whether a change may empty lists.
#[derive(Clone, Copy)]
enum EmptyLists {
    Wanted,
    Warned,
    Refused,
}

impl AccessChange {
    /// Compares a setting's value in `settings` with its `new` value. With `allows_all`, the caller wants emptied lists to cover all.
    pub(crate) fn of(
        settings: &HubSettings,
        setting: &Setting,
        new: &Value,
        allows_all: bool,
    ) -> AccessChange {
        let empty_lists = match (allows_all, settings.access.refuse_empty_lists) {
            (true, _) => EmptyLists::Wanted,
            (false, false) => EmptyLists::Warned,
            (false, true) => EmptyLists::Refused,
        };
        let old = settings.json(setting);
        let names = [&old, new].into_iter().filter_map(Value::as_object).flat_map(|entries| entries.keys());
        let changed = BTreeSet::from_iter(names).into_iter().filter(|name| old[*name] != new[*name]);
        let mut change = AccessChange::default();
        if setting.name == POLICIES.name {
            for name in changed {
                change.add_policy(name, &old[name], &new[name], empty_lists);
                change.add_claims_of_policy(&settings.sign_in, name, &old[name], &new[name]);
            }
        } else if setting.name == AUTHORITIES.name {
            changed.for_each(|name| change.add_ca(name, &old[name], &new[name], empty_lists));
        } else if setting.name == OIDC.name {
            change.add_claims(settings, &SignIn::deserialize(new).unwrap_or_default());
        }
        change
    }

    /// The details for the audit log: the new version, the difference without secrets, and the gains and losses.
    pub(crate) fn audit_details(
        &self,
        settings: &HubSettings,
        setting: &Setting,
        new: &Value,
    ) -> Vec<String> {
        let changes = hub_file::difference(setting, &settings.json(setting), new);
        let version = format!("version {}", settings.version(setting) + 1);
        let difference = changes.iter().flat_map(|change| change.audit_lines(true));
        let ended = (setting.name == OIDC.name).then(|| "all OIDC sessions end".to_owned());
        [version].into_iter().chain(difference).chain(self.lines.iter().cloned()).chain(ended).collect()
    }

    fn add_policy(&mut self, name: &str, old: &Value, new: &Value, empty_lists: EmptyLists) {
        let change = policy_change::compare(name, old, new);
        for field in &change.emptied {
            let rule = match empty_lists {
                EmptyLists::Warned if *field == "streams" => EmptyLists::Refused,
                rule => rule,
            };
            let covers =
                if *field == "streams" { "the whole hub".to_owned() } else { format!("all {field}") };
            self.add_emptied(&format!("{name}.{field}"), &covers, &change.gains.join(", and "), rule);
        }
        self.lines.extend(change.gains.into_iter().chain(change.losses));
        self.warnings.extend(change.warnings);
    }

    fn add_emptied(&mut self, place: &str, covers: &str, gain: &str, rule: EmptyLists) {
        let text = format!("a list without a granted entry covers {covers}, so the {gain}");
        match rule {
            EmptyLists::Wanted => {}
            EmptyLists::Warned => self.surprises.push(format!("{place}: {text}")),
            EmptyLists::Refused => self.refusals.push(Problem::new(
                place,
                format!("{text}. To revoke all access, delete the whole entry. To grant all, add --allow-all, or allowAll=true over REST"),
            )),
        }
    }

    /// The setting `oidc` names policies, so a new or deleted policy also changes the access of users.
    fn add_claims_of_policy(&mut self, sign_in: &SignIn, name: &str, old: &Value, new: &Value) {
        let source = format!("policy {name}");
        let verb = match (old, new) {
            (Value::Null, _) => "gains",
            (_, Value::Null) => "loses",
            _ => return,
        };
        let claims = sign_in.mappings().into_iter().filter(|(_, mapped)| *mapped == source);
        self.lines.extend(claims.map(|(claim, _)| format!("OIDC claim {claim} {verb} the {source}")));
    }

    fn add_claims(&mut self, settings: &HubSettings, new: &SignIn) {
        let [old, new] = [&settings.sign_in, new].map(|sign_in| BTreeSet::from_iter(sign_in.mappings()));
        for (verb, one, other) in [("gains", &new, &old), ("loses", &old, &new)] {
            self.lines.extend(
                one.difference(other)
                    .map(|(claim, source)| format!("OIDC claim {claim} {verb} the {source}")),
            );
        }
    }

    fn add_ca(&mut self, name: &str, old: &Value, new: &Value, empty_lists: EmptyLists) {
        let [old, new] = [old, new].map(|value| DeviceAuthority::deserialize(value).ok());
        let [admitted, admits] = [&old, &new].map(|ca| ca.as_ref().filter(|ca| ca.verified));
        for (verb, one, other) in [("gains", admits, admitted), ("loses", admitted, admits)] {
            let extra = one.and_then(|one| extra_devices(one, other));
            self.lines.extend(extra.map(|devices| format!("CA {name} {verb} {devices}")));
        }
        let (Some(old), Some(new)) = (old, new) else { return };
        if !old.devices.is_empty() && new.devices.is_empty() {
            let gain = format!("CA {name} gains all devices");
            self.add_emptied(&format!("{name}.devices"), "all devices", &gain, empty_lists);
        }
        let dropped = trusted_ca::dropped_subjects(&old.pem, &new.pem).join(" and ");
        if old.verified && !new.verified {
            self.surprises.push(format!(
                "CA {name} is no longer verified, so it admits no device until `fleetline hub verify-ca {name}` has run. To \
                 trust a new key beside the old key, add it as a second entry"
            ));
        } else if old.verified && !dropped.is_empty() {
            self.surprises.push(format!(
                "CA {name} no longer has the certificate {dropped}, so it may refuse its devices"
            ));
        }
    }
}

/// A warning for each claim that maps to a policy which `settings` lack.
pub(crate) fn missing_policies(sign_in: &SignIn, settings: &HubSettings) -> Vec<String> {
    let is_missing = |source: &str| {
        source.strip_prefix("policy ").is_some_and(|name| !settings.policies.contains_key(name))
    };
    let missing = sign_in.mappings().into_iter().filter(|(_, source)| is_missing(source));
    missing
        .map(|(claim, source)| format!("OIDC claim {claim} gives nothing yet, because there is no {source}"))
        .collect()
}

/// The devices that `one` admits and `other` doesn't.
fn extra_devices(one: &DeviceAuthority, other: Option<&DeviceAuthority>) -> Option<String> {
    if one.devices.is_empty() {
        return other.is_none_or(|other| !other.devices.is_empty()).then(|| "all devices".to_owned());
    }
    let extra = one.devices.iter().filter(|pattern| other.is_none_or(|other| !other.covers_device(pattern)));
    let extra: Vec<&str> = extra.map(String::as_str).collect();
    (!extra.is_empty()).then(|| format!("the devices {}", extra.join(" ")))
}

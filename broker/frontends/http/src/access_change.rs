//! Says who gains and who loses access by a change of a setting.

use std::collections::BTreeSet;

use fleetline_access::device_ca::DeviceAuthority;
use fleetline_access::oidc::SignIn;
use fleetline_access::policy_change;
use fleetline_hub::settings::HubSettings;
use fleetline_settings::definitions::authorities::AUTHORITIES;
use fleetline_settings::definitions::oidc::OIDC;
use fleetline_settings::definitions::policies::POLICIES;
use fleetline_settings::{Setting, hub_file, trusted_ca};
use serde::Deserialize;
use serde_json::Value;

use crate::access_gains;

/// The effects of a change on access. It contains no secret.
#[derive(Default)]
pub(crate) struct AccessChange {
    /// Each gain and each loss.
    pub(crate) lines: Vec<String>,
    /// The entries that don't have the effect that they seem to have.
    pub(crate) warnings: Vec<String>,
}

impl AccessChange {
    /// Compares a setting's value in `settings` with its `new` value.
    pub(crate) fn of(settings: &HubSettings, setting: &Setting, new: &Value) -> AccessChange {
        let old = settings.json(setting);
        let names = [&old, new].into_iter().filter_map(Value::as_object).flat_map(|entries| entries.keys());
        let changed = BTreeSet::from_iter(names).into_iter().filter(|name| old[*name] != new[*name]);
        let mut change = AccessChange::default();
        if setting.name == POLICIES.name {
            for name in changed {
                change.add_policy(name, &old[name], &new[name]);
                change.add_claims_of_policy(&settings.sign_in, name, &old[name], &new[name]);
            }
        } else if setting.name == AUTHORITIES.name {
            changed.for_each(|name| change.add_ca(name, &old[name], &new[name]));
        } else if setting.name == OIDC.name {
            change.add_claims(settings, &SignIn::deserialize(new).unwrap_or_default());
        }
        change.lines.extend(access_gains::lines(setting, &old, new));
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

    fn add_policy(&mut self, name: &str, old: &Value, new: &Value) {
        let change = policy_change::compare(name, old, new);
        self.lines.extend(change.gains.into_iter().chain(change.losses));
        self.warnings.extend(change.warnings);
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

    fn add_ca(&mut self, name: &str, old: &Value, new: &Value) {
        let [old, new] = [old, new].map(|value| DeviceAuthority::deserialize(value).ok());
        let [admitted, admits] = [&old, &new].map(|ca| ca.as_ref().filter(|ca| !ca.inactive));
        for (verb, one, other) in [("gains", admits, admitted), ("loses", admitted, admits)] {
            let extra = one.and_then(|one| extra_devices(one, other));
            self.lines.extend(extra.map(|devices| format!("CA {name} {verb} {devices}")));
        }
        let (Some(old), Some(new)) = (old, new) else { return };
        let dropped = trusted_ca::dropped_subjects(&old.pem, &new.pem).join(" and ");
        if !dropped.is_empty() {
            self.warnings.push(format!(
                "CA {name} no longer has the certificate {dropped}, so it may refuse its devices"
            ));
        }
    }
}

/// The devices that `one` admits and `other` doesn't.
fn extra_devices(one: &DeviceAuthority, other: Option<&DeviceAuthority>) -> Option<String> {
    let covers_all =
        |ca: &DeviceAuthority| ca.devices.is_empty() || ca.devices.iter().any(|pattern| pattern == "*");
    if covers_all(one) {
        return match other {
            None => Some("all devices".to_owned()),
            Some(other) if covers_all(other) => None,
            Some(other) => Some(format!("all devices except {}", other.devices.join(" "))),
        };
    }
    let extra = one.devices.iter().filter(|pattern| other.is_none_or(|other| !other.covers_device(pattern)));
    let extra: Vec<&str> = extra.map(String::as_str).collect();
    (!extra.is_empty()).then(|| format!("the devices {}", extra.join(" ")))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_narrowed_ca_does_not_lose_the_devices_that_it_keeps() {
        let [all, plant] = ["*", "plant-*"]
            .map(|devices| DeviceAuthority::deserialize(json!({ "pem": "", "devices": [devices] })).unwrap());
        assert_eq!(extra_devices(&all, Some(&plant)).as_deref(), Some("all devices except plant-*"));
        assert_eq!(extra_devices(&all, None).as_deref(), Some("all devices"));
        assert_eq!(extra_devices(&plant, Some(&all)), None);
    }
}

//! Says who gains and who loses access by a change of a setting other than `policies` and `authorities`.
//!
//! `access_change` adds these lines to the report and to the audit log. They contain no secret.

use std::collections::BTreeSet;

use fleetline_access::ip_filter::Access;
use fleetline_settings::Setting;
use fleetline_settings::definitions::access::ACCESS;
use fleetline_settings::definitions::app_sign_in::APP_SIGN_IN;
use fleetline_settings::definitions::fleet::FLEET;
use fleetline_settings::definitions::mqtt_anonymous::MQTT_ANONYMOUS;
use fleetline_settings::definitions::mqtt_auth_service::MQTT_AUTH_SERVICE;
use fleetline_settings::definitions::mqtt_groups::MQTT_GROUPS;
use fleetline_settings::definitions::oidc::OIDC;
use fleetline_settings::definitions::signalr::SIGNALR;
use serde::Deserialize;
use serde_json::Value;

/// What a value of a setting says about callers. Each element is a caller in the plural, and a right.
#[derive(Default)]
struct Rights {
    granted: BTreeSet<(String, String)>,
    denied: BTreeSet<(String, String)>,
}

/// A line for each gain and each loss.
pub(crate) fn lines(setting: &Setting, old: &Value, new: &Value) -> Vec<String> {
    let (before, after) = (Rights::of(setting, old, new), Rights::of(setting, new, old));
    let differences = [
        ("gain", &after.granted, &before.granted),
        ("are no longer denied", &before.denied, &after.denied),
        ("lose", &before.granted, &after.granted),
        ("are denied", &after.denied, &before.denied),
    ];
    let mut lines = Vec::new();
    for (verb, one, other) in differences {
        lines.extend(one.difference(other).map(|(callers, right)| format!("{callers} {verb} {right}")));
    }
    lines
}

fn texts(list: &Value) -> impl Iterator<Item = &str> {
    list.as_array().into_iter().flatten().filter_map(Value::as_str)
}

fn entries(map: &Value) -> impl Iterator<Item = (&String, &Value)> {
    map.as_object().into_iter().flatten()
}

impl Rights {
    /// The rights under `value`. They also cover the addresses and apps that only the `other` value names.
    fn of(setting: &Setting, value: &Value, other: &Value) -> Rights {
        let mut rights = Rights::default();
        let name = setting.name;
        if name == ACCESS.name {
            rights.add_connections(value, other);
        } else if name == APP_SIGN_IN.name {
            entries(value).chain(entries(other)).for_each(|(app, _)| rights.add_app(app, &value[app]));
        } else if name == MQTT_ANONYMOUS.name {
            for (_, rule) in entries(value) {
                for network in texts(&rule["networks"]) {
                    let callers = format!("anonymous MQTT clients from {network}");
                    rights.grant(&callers, "access");
                    rights.add_topics(&callers, rule);
                }
            }
        } else if name == MQTT_GROUPS.name {
            for (_, group) in entries(value) {
                let condition = group["where"].as_str().unwrap_or_default();
                rights.add_topics(&format!("MQTT clients with {condition}"), group);
            }
        } else if name == MQTT_AUTH_SERVICE.name {
            rights.add_topics("the MQTT clients of the authentication service", value);
        } else if name == OIDC.name {
            rights.add_claims(value, other);
        } else if name == SIGNALR.name {
            let origins: Vec<&str> = texts(&value["allowedOrigins"]).collect();
            for origin in if origins.is_empty() { vec!["*"] } else { origins } {
                rights.grant(&format!("pages of the origin {origin}"), "access to SignalR");
            }
        } else if name == FLEET.name && texts(&value["updateKeys"]).next().is_none() {
            rights.grant("publishers of firmware", "the right to add unsigned updates");
        }
        rights
    }

    fn grant(&mut self, callers: &str, right: &str) {
        self.granted.insert((callers.to_owned(), right.to_owned()));
    }

    fn add_connections(&mut self, value: &Value, other: &Value) {
        let [access, other] = [value, other].map(|value| Access::deserialize(value).unwrap_or_default());
        for mask in access.ip_rules.iter().chain(&other.ip_rules).map(|rule| rule.mask.as_str()) {
            if !mask.ends_with("/0") && access.admits_range(mask) {
                self.grant(&format!("clients from {mask}"), "access");
            }
        }
        for (family, mask) in [("IPv4", "0.0.0.0/0"), ("IPv6", "::/0")] {
            if access.admits_range(mask) {
                self.grant(&format!("clients from all unlisted {family} addresses"), "access");
            }
        }
        if !access.tls13_only {
            self.grant("clients with TLS 1.2", "access");
        }
        for app in &access.trusted_apps {
            self.grant(&format!("pages of the app {app}"), "the console's origin");
        }
    }

    /// An app without an entry is public.
    fn add_app(&mut self, app: &str, rule: &Value) {
        let right = format!("access to the app {app}");
        if rule["required"] != true {
            self.grant("anonymous callers", &right);
        }
        for function in texts(&rule["publicFunctions"]) {
            self.grant("anonymous callers", &format!("access to the function {function} of the app {app}"));
        }
        let claim = rule["claim"].as_str().unwrap_or_default();
        for allowed in texts(&rule["allow"]) {
            let callers = if allowed == "*" {
                "all OIDC users".to_owned()
            } else {
                format!("users with {allowed} in {claim}")
            };
            self.grant(&callers, &right);
        }
    }

    fn add_topics(&mut self, callers: &str, rule: &Value) {
        for (grants, denials, verb) in
            [("publish", "denyPublish", "publishing to"), ("subscribe", "denySubscribe", "subscribing to")]
        {
            let right = |filter: &str| (callers.to_owned(), format!("{verb} {filter}"));
            self.granted.extend(texts(&rule[grants]).map(right));
            self.denied.extend(texts(&rule[denials]).map(right));
        }
    }

    /// Another claim gives the roles to other callers. `access_change` reports the values that are added and removed.
    fn add_claims(&mut self, oidc: &Value, other: &Value) {
        for (part, callers) in [("people", "users"), ("services", "services")] {
            let (rules, other) = (&oidc[part], &other[part]);
            let claim = rules["claim"].as_str().unwrap_or_default();
            for (field, noun) in [("roles", "role"), ("policies", "policy")] {
                let in_both = entries(&rules[field]).filter(|(value, given)| other[field][*value] == **given);
                for (value, given) in in_both {
                    let names: Vec<&str> = given.as_str().into_iter().chain(texts(given)).collect();
                    let right = format!("the {noun} {}", names.join(" and "));
                    self.grant(&format!("{callers} with {value} in {claim}"), &right);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn gains_and_losses_are_named() {
        let allow = |mask: &str| json!({ "ipRules": [{ "mask": mask, "allow": true }] });
        let anonymous = |denied: Value| json!({ "a": { "networks": ["10.0.0.0/8"], "denyPublish": denied } });
        let app = |required: bool| json!({ "shop": { "clientId": "c", "allow": [], "required": required } });
        let people = |claim: &str| json!({ "people": { "claim": claim, "roles": { "staff": "owner" } } });
        let rows: [(&str, Value, Value, &[&str]); 6] = [
            ("access", allow("10.0.0.0/16"), allow("10.0.0.0/8"), &["clients from 10.0.0.0/8 gain access"]),
            (
                "access",
                allow("10.0.0.0/8"),
                json!({ "ipRules": [] }),
                &[
                    "clients from all unlisted IPv4 addresses gain access",
                    "clients from all unlisted IPv6 addresses gain access",
                ],
            ),
            (
                "mqtt-anonymous",
                json!({}),
                anonymous(json!([])),
                &["anonymous MQTT clients from 10.0.0.0/8 gain access"],
            ),
            (
                "mqtt-anonymous",
                anonymous(json!(["a/#"])),
                anonymous(json!([])),
                &["anonymous MQTT clients from 10.0.0.0/8 are no longer denied publishing to a/#"],
            ),
            ("app-sign-in", app(true), app(false), &["anonymous callers gain access to the app shop"]),
            (
                "oidc",
                people("roles"),
                people("name"),
                &[
                    "users with staff in name gain the role owner",
                    "users with staff in roles lose the role owner",
                ],
            ),
        ];
        for (name, old, new, expected) in rows {
            assert_eq!(lines(fleetline_settings::find(name).unwrap(), &old, &new), expected);
        }
    }
}

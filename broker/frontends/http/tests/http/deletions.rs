//! A seeded property test: deleting a part of an access setting permits nothing new, unless that part is a deny rule.
//!
//! Policies, IP rules and CAs are probed through the code that enforces them. The services that enforce the other settings are in
//! higher crates, so this file reads those settings as the manual describes them.

use std::collections::BTreeSet;

use fleetline_hub::cluster::Cluster as _;
use fleetline_hub::settings::HubSettings;
use fleetline_settings::definitions::app_sign_in::APP_SETTING_PREFIX;
use serde_json::{Value, json};

use crate::integration::hub_file;
use crate::integration::world::{POLICY_KEY, World};

const SEEDS: u64 = 12;
const NAMES: [&str; 2] = ["a", "b"];
const MASKS: [&str; 6] = ["10.0.0.0/8", "10.2.0.0/16", "11.0.0.0/8", "fd00::/8", "0.0.0.0/0", "::/0"];
const ADDRESSES: [&str; 6] = ["10.1.2.3", "10.2.0.1", "11.0.0.1", "12.0.0.1", "fd00::1", "fe00::1"];
const TOPICS: [&str; 3] = ["x", "y", "z"];
const ORIGINS: [&str; 3] = ["https://a.test", "https://b.test", "https://c.test"];
const TRANSPORTS: [&str; 3] = ["WebSockets", "ServerSentEvents", "LongPolling"];
const CA: &str = include_str!("../../../../../protocol/settings/tests/authority.pem");
const UPDATE_KEY: &str = "-----BEGIN PUBLIC KEY-----
MFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAEbQlRcYyobWDCD1qLj2UalUokkCVj
LxatxyVuCnbmkBvoI4+JlQzUtyGo2sXYc7wdwYmzVohe8VWNEa8nhlq/YA==
-----END PUBLIC KEY-----
";

struct Random(u64);

impl Random {
    fn below(&mut self, end: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) as usize % end
    }

    fn flag(&mut self) -> bool {
        self.below(2) == 0
    }

    fn one(&mut self, choices: &[&'static str]) -> &'static str {
        choices[self.below(choices.len())]
    }

    /// One or two of the choices.
    fn some(&mut self, choices: &[&'static str]) -> BTreeSet<&'static str> {
        (0..=self.below(2)).map(|_| self.one(choices)).collect()
    }

    fn topics(&mut self, mut rule: Value) -> Value {
        for field in ["publish", "subscribe", "denyPublish", "denySubscribe"] {
            if !field.starts_with("deny") || self.below(4) == 0 {
                rule[field] = json!(self.some(&TOPICS));
            }
        }
        rule
    }

    fn entries(&mut self, entry: impl Fn(&mut Random, &str) -> Value) -> Value {
        NAMES.into_iter().map(|name| (name, entry(self, name))).collect()
    }

    /// A value for each access setting. The rules always admit the test's own address.
    fn settings(&mut self, mut policies: Value) -> Vec<(&'static str, Value)> {
        let rights = self.some(&["registryRead", "registryWrite", "serviceConnect"]);
        policies["app"] = json!({ "rights": rights, "primaryKey": POLICY_KEY, "secondaryKey": POLICY_KEY });
        policies["app"]["actions"] =
            json!(self.some(&["twins/read", "twins/write", "devices/read", "events/read", "!twins/write"]));
        if self.flag() {
            policies["app"]["devices"] = json!(self.some(&["a", "b*"]));
        } else if self.flag() {
            policies["app"]["rights"] = json!(["serviceConnect"]);
            policies["app"]["actions"] = json!(["events/read"]);
            policies["app"]["streams"] = json!(self.some(&["alarms", "plant-*"]));
        }
        let mut rules: Vec<Value> = (0..=self.below(3))
            .map(|_| json!({ "mask": self.one(&MASKS[1..4]), "allow": self.flag() }))
            .collect();
        if rules.iter().any(|rule| rule["allow"] == true) || self.flag() {
            rules.push(json!({ "mask": self.one(&["10.0.0.0/8", "0.0.0.0/0"]), "allow": true }));
        }
        let claims = ["roles", "groups"];
        let oidc = json!({
            "issuer": "https://login.test", "clientId": "console",
            "people": { "claim": self.one(&claims), "roles": { "staff": self.one(&["reader", "owner"]) }, "policies": { "staff": "service" } },
            "services": { "audiences": self.some(&NAMES), "claim": self.one(&claims), "roles": { "billing": ["IoT Hub Data Reader"] } },
            "clients": { "audiences": self.some(&NAMES), "claim": self.one(&["sub", "azp"]) },
        });
        let app = |random: &mut Random, name: &str| {
            json!({ "clientId": name, "claim": random.one(&claims), "allow": random.some(&["staff", "guests"]),
                    "required": random.flag(), "publicFunctions": random.some(&NAMES), "sessionSeconds": 600 })
        };
        let anonymous = |random: &mut Random, _: &str| {
            let rule = json!({ "networks": random.some(&MASKS) });
            random.topics(rule)
        };
        let signalr = json!({
            "accessKeys": { "primary": POLICY_KEY }, "connectionSecret": POLICY_KEY, "allowedOrigins": self.some(&ORIGINS),
            "internalUpstreams": false, "hubs": { "chat": { "transports": self.some(&TRANSPORTS) } },
            "bridges": [{ "source": "records", "hub": "chat", "target": "news", self.one(&["group", "user"]): "{deviceId}",
                          "filter": { "device": "a*", "properties": { "level": "public" }, "body": { "state": "on" } }, "fields": ["x", "y"] }],
        });
        let service = json!({ "url": "https://auth.test", "authority": CA, "revocationSeconds": 30, "cacheSeconds": 0 });
        vec![
            ("policies", policies),
            (
                "access",
                json!({ "ipRules": rules, "tls13Only": self.flag(), "hostNames": ["a.test"], "trustedApps": ["a"] }),
            ),
            (
                "authorities",
                self.entries(|random, _| json!({ "pem": CA, "devices": random.some(&["a", "b*"]) })),
            ),
            ("sign-in", oidc),
            ("app-sign-in", self.entries(app)),
            ("mqtt-anonymous", self.entries(anonymous)),
            (
                "mqtt-groups",
                self.entries(|random, _| random.topics(json!({ "where": "attributes.kind = 'pump'" }))),
            ),
            ("mqtt-auth-service", self.topics(service)),
            ("realtime", signalr),
            ("fleet", json!({ "updateKeys": [UPDATE_KEY], "containerHosts": ["blobs.test"] })),
        ]
    }
}

fn members(value: &Value) -> Vec<(String, &Value)> {
    match value {
        Value::Object(members) => members.iter().map(|(name, member)| (name.clone(), member)).collect(),
        Value::Array(items) => {
            items.iter().enumerate().map(|(index, item)| (index.to_string(), item)).collect()
        }
        _ => Vec::new(),
    }
}

fn texts(list: &Value) -> Vec<&str> {
    list.as_array().into_iter().flatten().filter_map(Value::as_str).collect()
}

/// The JSON pointer of each entry, field and list item.
fn parts(value: &Value, pointer: &str) -> Vec<String> {
    let mut found = Vec::new();
    for (name, member) in members(value) {
        let below = format!("{pointer}/{name}");
        found.extend(parts(member, &below));
        found.push(below);
    }
    found
}

fn without(value: &Value, pointer: &str) -> Value {
    let mut value = value.clone();
    let (parent, name) = pointer.rsplit_once('/').unwrap();
    match value.pointer_mut(parent).unwrap() {
        Value::Array(items) => drop(items.remove(name.parse().unwrap())),
        other => drop(other.as_object_mut().unwrap().remove(name)),
    }
    value
}

/// Whether deleting this part may grant access.
fn is_deny_rule(value: &Value, pointer: &str) -> bool {
    let part = value.pointer(pointer).unwrap();
    let (entry, field) = pointer[1..].split_once('/').unwrap_or((&pointer[1..], ""));
    let entry_denies =
        !value[entry]["denyPublish"][0].is_null() || !value[entry]["denySubscribe"][0].is_null();
    pointer.contains("/deny")
        || part["allow"] == false
        || part.as_str().is_some_and(|action| action.starts_with('!'))
        || (entry_denies && (field.is_empty() || field.starts_with("networks/")))
}

/// The probes that the policy `app` may make.
async fn policy_permits(world: &World) -> BTreeSet<String> {
    let mut permitted = BTreeSet::new();
    let probes = [
        "GET /twins/a",
        "GET /twins/c",
        "PATCH /twins/a",
        "PATCH /twins/c",
        "GET /devices/a",
        "GET /devices/c",
    ];
    for probe in
        probes.into_iter().chain(["GET /hub/settings/limits", "GET /streams/other", "DELETE /devices/c"])
    {
        let (method, path) = probe.split_once(' ').unwrap();
        let body = if method == "PATCH" { "{}" } else { "" };
        let reply = world.request(&world.policy("app"), method, path, &[], body.as_bytes()).await;
        permitted.extend((![401, 403].contains(&reply.status)).then(|| probe.to_owned()));
    }
    permitted
}

fn topic_permits(callers: &str, rules: &[&Value], permit: &mut impl FnMut(bool, String)) {
    for (grants, denials) in [("publish", "denyPublish"), ("subscribe", "denySubscribe")] {
        for topic in TOPICS {
            let lists = |field: &str| rules.iter().any(|rule| texts(&rule[field]).contains(&topic));
            permit(lists(grants) && !lists(denials), format!("{callers} {grants} {topic}"));
        }
    }
}

/// Everything that the settings other than `policies` permit.
fn permits(settings: &HubSettings) -> BTreeSet<String> {
    let mut permitted = BTreeSet::new();
    let mut permit = |is_permitted: bool, probe: String| permitted.extend(is_permitted.then_some(probe));
    let json = |name: &str| settings.json(fleetline_settings::find(name).unwrap());

    let anonymous = json("mqtt-anonymous");
    for text in ADDRESSES {
        let address = text.parse().unwrap();
        permit(settings.admits(address), format!("connect from {text}"));
        let contains = |mask: &&str| fleetline_access::ip_filter::mask_contains(mask, address) == Some(true);
        let rules = members(&anonymous).into_iter().map(|(_, rule)| rule);
        let rules: Vec<&Value> = rules.filter(|rule| texts(&rule["networks"]).iter().any(contains)).collect();
        permit(!rules.is_empty(), format!("anonymous login from {text}"));
        topic_permits(text, &rules, &mut permit);
    }
    permit(!settings.access.tls13_only, "TLS 1.2".to_owned());
    permit(settings.is_host("b.test"), "another host name".to_owned());
    for (name, ca) in &settings.authorities {
        for device in ["a", "b1", "c"] {
            permit(!ca.inactive && ca.covers_device(device), format!("{name} certifies {device}"));
        }
    }

    let oidc = json("oidc");
    for part in ["people", "services", "clients"].map(|part| &oidc[part]) {
        let claim = &part["claim"];
        for (value, given) in members(&part["roles"]).into_iter().chain(members(&part["policies"])) {
            for given in given.as_str().into_iter().chain(texts(given)) {
                permit(true, format!("{value} in {claim} gives {given}"));
            }
        }
    }
    for audience in texts(&oidc["clients"]["audiences"]) {
        permit(true, format!("MQTT login for {audience} with {}", oidc["clients"]["claim"]));
    }

    let apps = json("app-sign-in");
    for (name, app) in NAMES.map(|name| (name, &apps[name])) {
        for function in NAMES {
            let is_public = app["required"] != true || texts(&app["publicFunctions"]).contains(&function);
            permit(is_public, format!("anonymous call of {name}/{function}"));
        }
        for value in texts(&app["allow"]) {
            permit(true, format!("{value} in {} enters {name}", app["claim"]));
        }
        permit(app["sessionSeconds"].as_u64() > Some(600), format!("an old session of {name}"));
    }

    let (groups, service) = (json("mqtt-groups"), json("mqtt-auth-service"));
    topic_permits(
        "pumps",
        &Vec::from_iter(members(&groups).into_iter().map(|(_, group)| group)),
        &mut permit,
    );
    topic_permits("external", &[&service], &mut permit);
    permit(service["revocationSeconds"].as_u64() > Some(30), "a revoked connection".to_owned());
    permit(service["cacheSeconds"] != 0, "a cached login".to_owned());
    permit(service["authority"] == "", "a service with a public certificate".to_owned());

    let signalr = json("signalr");
    let covers = |list: &Value, probe: &str| texts(list).is_empty() || texts(list).contains(&probe);
    for origin in ORIGINS {
        permit(covers(&signalr["allowedOrigins"], origin), format!("SignalR from {origin}"));
    }
    for transport in TRANSPORTS {
        permit(covers(&signalr["hubs"]["chat"]["transports"], transport), transport.to_owned());
    }
    permit(signalr["internalUpstreams"] != false, "private upstreams".to_owned());
    for (_, bridge) in members(&signalr["bridges"]) {
        permit(bridge["group"].is_null() && bridge["user"].is_null(), "another device's records".to_owned());
        for condition in ["/filter/device", "/filter/properties/level", "/filter/body/state"] {
            permit(bridge.pointer(condition).is_none(), format!("a record that fails {condition}"));
        }
        permit(covers(&bridge["fields"], "z"), "another field of a record".to_owned());
    }
    permit(texts(&json("fleet")["updateKeys"]).is_empty(), "unsigned firmware".to_owned());
    permitted
}

async fn all_permits(world: &World, setting: &str) -> BTreeSet<String> {
    if setting == "policies" { policy_permits(world).await } else { permits(&world.hub.settings()) }
}

#[tokio::test]
async fn no_deletion_grants_access() {
    let (mut stored, mut refused) = (0, 0);
    for seed in 0..SEEDS {
        let world = hub_file::world();
        for app in NAMES {
            world.hub.put(&format!("{APP_SETTING_PREFIX}{app}"), "{}".to_owned());
        }
        let policies = world.owner("GET", "/hub/settings/policies", &[], "").await.json();
        for (name, value) in Random(seed).settings(policies) {
            let path = format!("/hub/settings/{name}");
            let put =
                async |value: &Value| world.owner("PUT", &path, &["If-Match: *"], &value.to_string()).await;
            let reply = put(&value).await;
            assert_eq!(reply.status, 204, "seed {seed}, {value}: {reply:?}");
            let bytes = world.node.setting(name).value;
            let value = world.owner("GET", &path, &[], "").await.json();
            let before = all_permits(&world, name).await;
            for pointer in parts(&value, "") {
                let changed = without(&value, &pointer);
                // The empty list is the explicit value that lifts the IP rules.
                let is_explicit = changed["ipRules"] == json!([]);
                let is_other_policy = name == "policies" && !pointer.starts_with("/app");
                // The options of a SignalR hub choose protocols, and go with their entry.
                let is_hub = ["/hubs", "/hubs/chat"].contains(&pointer.as_str());
                if is_deny_rule(&value, &pointer) || is_explicit || is_other_policy || is_hub {
                    continue;
                }
                let status = put(&changed).await.status;
                assert!([204, 400].contains(&status), "seed {seed}: {name}{pointer} gets {status}");
                *(if status == 204 { &mut stored } else { &mut refused }) += 1;
                let after = all_permits(&world, name).await;
                let gains = Vec::from_iter(after.difference(&before));
                assert!(
                    gains.is_empty(),
                    "seed {seed}: deleting {name}{pointer} permits {gains:?}, in {value}"
                );
                world.hub.put(name, bytes.clone());
            }
        }
    }
    assert!(stored > 500 && refused > 100, "{stored} deletions were stored, and {refused} were refused");
}

//! Examples are valid, errors name their field, secrets are removed and restored, and JSON Schemas match the declarations.

use fleetline_settings::definitions::app_sign_in::APP_SIGN_IN;
use fleetline_settings::definitions::mqtt::{MQTT, ShareMode};
use fleetline_settings::definitions::mqtt_groups::MQTT_GROUPS;
use fleetline_settings::{SETTINGS, Setting, find};
use serde_json::{Value, json};

/// A self-signed certificate that was generated for this test.
const PEM: &str = include_str!("authority.pem");

fn example(setting: &Setting) -> Value {
    let mut value: Value = serde_json::from_str(setting.example).unwrap();
    // The example shows only the beginning of a certificate.
    if let Some(pem) = value.pointer_mut("/plant/pem") {
        *pem = PEM.into();
    }
    value
}

/// The example with generated secrets.
fn whole(name: &str) -> Value {
    let setting = find(name).unwrap();
    let mut value = example(setting);
    setting.complete(&mut value, &Value::Null, &mut || "a2V5".to_owned());
    value
}

fn problems(name: &str, value: &Value) -> Vec<String> {
    find(name).unwrap().problems(value).iter().map(ToString::to_string).collect()
}

/// An example is valid once its secrets are generated. Without the secrets, it is the example again.
#[test]
fn examples_are_valid() {
    for setting in SETTINGS {
        let value = whole(setting.name);
        assert_eq!(problems(setting.name, &value), [""; 0], "{}", setting.name);
        assert_eq!(setting.without_keys(&value), example(setting), "{}", setting.name);
        assert!(!setting.fields().is_empty() && find(setting.name).is_some());
    }
}

/// Each error names its field and says what is expected.
#[test]
fn errors_name_their_field() {
    let changed = |name: &str, place: &str, value: Value| {
        let mut whole = whole(name);
        let (parent, last) = place.rsplit_once('/').unwrap();
        match whole.pointer_mut(parent).unwrap() {
            Value::Array(items) => items[last.parse::<usize>().unwrap()] = value,
            fields => fields[last] = value,
        }
        problems(name, &whole)
    };
    for (name, place, value, expected) in [
        (
            "policies",
            "/dashboard/rights/0",
            json!("serviceconnect"),
            "dashboard.rights[0]: \"serviceconnect\" is unknown",
        ),
        (
            "policies",
            "/dashboard/rights",
            json!("serviceConnect"),
            "dashboard.rights: expected a list, found a string",
        ),
        (
            "policies",
            "/dashboard/right",
            json!([]),
            "dashboard.right: there is no such field: do you mean rights?",
        ),
        (
            "policies",
            "/dashboard/primaryKey",
            json!("?"),
            "dashboard.primaryKey: this is not a key in Base64",
        ),
        (
            "policies",
            "/a b",
            json!({"rights": [], "primaryKey": "a2V5", "secondaryKey": "a2V5"}),
            "a b: \"a b\" is not a valid name",
        ),
        (
            "policies",
            "/dashboard",
            json!({"rights": [], "primaryKey": "a2V5"}),
            "dashboard.secondaryKey: is missing",
        ),
        (
            "access",
            "/ipRules/0/mask",
            json!("10.0.0.0/33"),
            "ipRules[0].mask: \"10.0.0.0/33\" has an invalid prefix length",
        ),
        ("access", "/tls13Only", json!("true"), "tls13Only: expected true or false without quotes"),
        (
            "access",
            "/colour",
            json!(1),
            "colour: there is no such field: the fields are ipRules, tls13Only, hostNames",
        ),
        ("authorities", "/plant/pem", json!("x"), "plant.pem: this is not a certificate in PEM"),
        ("realtime", "/accessKeys/primary", json!(""), "accessKeys.primary: must not be empty"),
        (
            "realtime",
            "/allowedOrigins/0",
            json!("https://a/"),
            "allowedOrigins[0]: \"https://a/\" is not an origin",
        ),
        ("realtime", "/hubs/chat/transports/0", json!("tcp"), "hubs.chat.transports[0]: \"tcp\" is unknown"),
        (
            "realtime",
            "/upstreams/0/UrlTemplate",
            json!("ftp://a"),
            "upstreams[0].UrlTemplate: \"ftp://a\" is not a valid URL template",
        ),
        (
            "realtime",
            "/bridges/0/source",
            json!("twin"),
            "bridges[0].source: \"twin\" is unknown: use records or twins",
        ),
        ("realtime", "/bridges/0/user", json!("u"), "bridges[0]: a bridge can't have both group and user"),
        (
            "sign-in",
            "/issuer",
            json!("http://login.example.com"),
            "issuer: \"http://login.example.com\" is not an issuer",
        ),
        ("issuers", "/operations/key", json!("a2V5"), "operations.key: this is not a key that begins with"),
        (
            "linked-hubs",
            "/hubs/west/connectionString",
            json!("HostName=h;DeviceId=d;SharedAccessKey=a2V5"),
            "hubs.west.connectionString: use the connection string of a policy",
        ),
        (
            "linked-hubs",
            "/hubs/x",
            json!({ "host": "WEST.example.com" }),
            "hubs.x.host: the hub west has the same host",
        ),
        (
            "app-sign-in",
            "/shop/clientId",
            json!("dashboard"),
            "shop.clientId: is also the client of dashboard",
        ),
        ("app-sign-in", "/shop", json!({ "clientId": "shop" }), "shop.allow: is missing"),
        (
            "mqtt-auth-service",
            "/url",
            json!("https://a.example/?u=${username}"),
            "url: placeholders don't work",
        ),
        ("mqtt-auth-service", "/url", json!("auth.example.com"), "url: use a URL that begins with"),
        ("mqtt-anonymous", "/sensors/networks", json!([]), "sensors.networks: is empty"),
        ("mqtt", "/maxSubscriptions", json!(0), "maxSubscriptions: 0 is out of range: use 1 to"),
        ("mqtt", "/sharedSubscriptions", json!("random"), "sharedSubscriptions: \"random\" is unknown"),
        ("sign-in", "/clientId", json!(""), "clientId: is missing. Users cannot sign in"),
        (
            "sign-in",
            "/people/roles/staff",
            json!("admin"),
            "people.roles.staff: \"admin\" is unknown: use reader or",
        ),
        (
            "sign-in",
            "/services/roles/billing/0",
            json!("reader"),
            "services.roles.billing[0]: \"reader\" is unknown",
        ),
        ("sign-in", "/services/audiences", json!([]), "services.audiences: is missing"),
    ] {
        let found = changed(name, place, value);
        assert!(found.len() == 1 && found[0].starts_with(expected), "{name} {place}: {found:?}");
    }
    for setting in SETTINGS {
        assert!(!setting.problems(&json!([])).is_empty(), "{}", setting.name);
    }
}

/// The key of Microsoft's Event Hubs emulator isn't Base64. No other client could use it.
#[test]
fn text_keys_are_only_for_services() {
    let mut policies = whole("policies");
    policies["dashboard"]["primaryKey"] = json!("SAS_KEY_VALUE");
    assert_eq!(problems("policies", &policies), [""; 0]);
    policies["iothubowner"]["secondaryKey"] = json!("SAS_KEY_VALUE");
    let found = problems("policies", &policies);
    assert!(
        matches!(&found[..], [one] if one.starts_with("iothubowner.secondaryKey: this is not a key")),
        "{found:?}"
    );
}

/// The lockout check also runs on a value with unknown fields.
#[test]
fn nobody_locks_everybody_out() {
    let rights = json!(["manage"]);
    for limit in
        [json!({"devices": ["a*"]}), json!({"actions": ["twins/read"]}), json!({"rights": [], "colour": 1})]
    {
        let mut owner = json!({"rights": rights, "primaryKey": "a2V5", "secondaryKey": "a2V5"});
        assert_eq!(problems("policies", &json!({"owner": owner})), [""; 0]);
        owner.as_object_mut().unwrap().extend(limit.as_object().unwrap().clone());
        let found = find("policies").unwrap().problems(&json!({"owner": owner}));
        let locked = |text: &str| text.starts_with("no policy would be left");
        assert!(found.iter().any(|problem| locked(&problem.text)), "{limit}");
    }
}

/// An invalid stored item doesn't block other changes, even if it moves within its list.
#[test]
fn old_problems_are_not_new() {
    let realtime = find("realtime").unwrap();
    let with = |urls: &[&str]| {
        let mut value = whole("realtime");
        value["upstreams"] = urls.iter().map(|url| json!({"urlTemplate": url})).collect();
        value
    };
    let stored = with(&["ftp://old"]);
    assert!(realtime.new_problems(&with(&["https://new", "ftp://old"]), &stored).is_empty());
    assert_eq!(realtime.new_problems(&with(&["ftp://new", "ftp://old"]), &stored).len(), 1);
}

/// An empty value turns OIDC off. A missing issuer is reported once.
#[test]
fn issuers() {
    assert_eq!(problems("sign-in", &json!({})), [""; 0]);
    let found = problems("sign-in", &json!({"clientId": "c", "people": {"roles": {"a": "owner"}}}));
    assert_eq!(found, ["issuer: is missing. Without it, the other fields have no effect."]);
}

/// Keys that a value leaves out are those that are stored; a new policy gets new ones.
#[test]
fn keys_stay() {
    let policies = find("policies").unwrap();
    let mut stored = whole("policies");
    stored["dashboard"]["primaryKey"] = "b2xk".into();
    let mut value = policies.without_keys(&stored);
    assert!(!value.to_string().contains("Key"), "{value}");
    value["new"] = json!({"rights": [], "primaryKey": "b3du"});
    let drawn = policies.complete(&mut value, &stored, &mut || "bmV3".to_owned());
    assert_eq!(drawn, ["new.secondaryKey"]);
    assert_eq!(value["dashboard"], stored["dashboard"]);
    assert_eq!(value["new"], json!({"rights": [], "primaryKey": "b3du", "secondaryKey": "bmV3"}));
}

/// Paths resolve through names that contain dots.
#[test]
fn paths() {
    let names =
        |setting: &str, path: &str| find(setting).unwrap().form.at(path).map(|(names, _)| names.join(" "));
    for (setting, path, found) in [
        ("policies", "dashboard.rights", Some("dashboard rights")),
        ("policies", "a.b.rights", Some("a.b rights")),
        ("policies", "a.b", Some("a.b")),
        ("policies", "a b", None),
        ("access", "tls13Only", Some("tls13Only")),
        ("access", "tls13", None),
        ("access", "ipRules.mask", None),
        ("realtime", "accessKeys.primary", Some("accessKeys primary")),
        ("realtime", "hubs.chat.transports", Some("hubs chat transports")),
    ] {
        assert_eq!(names(setting, path).as_deref(), found, "{setting} {path}");
    }
}

#[test]
fn each_name_finds_its_own_setting() {
    for setting in SETTINGS {
        for name in [setting.name, setting.documented_name()] {
            assert_eq!(find(name).unwrap().purpose, setting.purpose, "{name}");
        }
    }
    assert_eq!(["oidc", "signalr"].map(|name| find(name).unwrap().name), ["sign-in", "realtime"]);
}

/// The schema and serde derive the JSON names separately, and must agree.
#[test]
fn stored_values_have_defaults_and_no_unknown_fields() {
    let stored = MQTT.to_stored(json!({ "sharedSubscriptions": "workQueue", "colour": 1 }), &Value::Null);
    let typed = MQTT.decode(stored.to_string().as_bytes()).unwrap();
    assert_eq!((typed.shared_subscriptions, typed.max_subscriptions), (ShareMode::WorkQueue, 20_000));
    assert_eq!(json!(typed), stored);
    let groups = MQTT_GROUPS.to_stored(json!({ "a": { "where": "name = 'a'" } }), &Value::Null);
    assert_eq!(groups, json!({ "a": { "where": "name = 'a'", "publish": [], "subscribe": [] } }));
}

#[test]
fn the_stored_form_of_app_sign_in_is_pinned() {
    let stored = json!({ "shop": {
        "clientId": "c", "clientSecret": "s", "claim": "groups", "allow": ["staff"], "required": false,
        "publicFunctions": ["status"], "sessionSeconds": 60, "provider": "aad",
    } });
    let typed = APP_SIGN_IN.decode(stored.to_string().as_bytes()).unwrap();
    assert_eq!(json!(typed), stored);
}

#[test]
fn json_schemas_have_what_a_form_needs() {
    let mqtt = MQTT.json_schema();
    let field = &mqtt["properties"]["receiveMaximum"];
    assert_eq!([&field["minimum"], &field["maximum"], &field["default"]], [1, 4096, 4096]);
    assert!(field["description"].as_str().unwrap().starts_with("The number of unacknowledged"));
    assert_eq!(field["type"], "integer");
    assert_eq!(mqtt["properties"]["sessionExpirySeconds"]["type"], json!(["integer", "string"]));
    assert_eq!(mqtt["properties"]["sharedSubscriptions"]["enum"], json!(["orderPerTopic", "workQueue"]));
    let policies = find("policies").unwrap().json_schema();
    assert_eq!(policies["maxProperties"], 256);
    let policy = &policies["additionalProperties"];
    assert_eq!(policy["required"], json!(["rights", "primaryKey", "secondaryKey"]));
    assert_eq!(policy["properties"]["primaryKey"]["writeOnly"], true);
    assert_eq!(policy["properties"]["rights"]["items"]["enum"][0], "registryRead");
}

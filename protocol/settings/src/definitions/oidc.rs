//! The setting `oidc`, stored as `sign-in`: an OpenID Connect identity provider. `broker/access` has its Rust type and enforces it.

use serde_json::{Value, json};

use crate::{Problem, Property, Schema, Setting, checks, object, one_of};

/// The identity provider, and the roles that its claims map to.
pub const OIDC: Setting = Setting::new(
    "sign-in",
    "OpenID Connect (OIDC) identity provider for users, services and MQTT clients",
    SCHEMA,
)
.documented_as("oidc")
.with_remarks(
    "Register the console with the redirect URI https://HUB/console/. Every change to this setting signs out all \
     users. Outside a hub file, `{}` turns OIDC off.",
)
.with_example(
    r#"{
  "issuer": "https://login.example.com/realms/plant",
  "clientId": "fleetline",
  "scopes": ["profile", "email"],
  "people": { "claim": "groups", "roles": { "hub-admins": "owner", "staff": "reader" } },
  "services": { "audiences": ["https://iothubs.azure.net"], "claim": "azp",
                "roles": { "billing": ["IoT Hub Data Reader", "Azure Event Hubs Data Receiver"] } }
}"#,
)
.with_check(check_dependent_fields);

const SCHEMA: Schema = object![
    Property::new(
        "issuer",
        "The issuer URL, exactly as in the `iss` claim. If empty, OIDC is off.",
        Schema::text(checks::issuer),
    ),
    Property::new(
        "clientId",
        "The console's client ID. If empty, users cannot sign in with OIDC.",
        Schema::text(checks::any),
    ),
    Property::new("clientSecret", "The console's client secret, if it has one.", Schema::secret(checks::any)),
    Property::new(
        "scopes",
        "Scopes to request in addition to `openid`, so that tokens contain the claims to map.",
        Schema::list(&Schema::text(checks::scope), 32),
    ),
    Property::new("people", "The roles of console users.", PEOPLE),
    Property::new("services", "The roles of services that present the issuer's tokens.", SERVICES),
    Property::new("clients", "Tokens that MQTT clients can present instead of a password.", CLIENTS),
]
.with_defaults(|| {
    json!({ "issuer": "", "clientId": "", "clientSecret": "", "scopes": [], "people": {}, "services": {}, "clients": {} })
});

const AUDIENCES: Property = Property::new(
    "audiences",
    "Accepted audiences (`aud`). If empty, no token is accepted.",
    Schema::list(&Schema::text(checks::non_empty), 32),
);

const POLICIES: Property = Property::new(
    "policies",
    "The shared access policy for each claim value. Its permissions, with its limits on devices and streams, add to those of \
     the roles. Nobody gets its keys.",
    Schema::map("VALUE", checks::non_empty, &Schema::text(checks::name), 256),
);

const USER_ROLE: Schema = one_of!["reader", "operator", "owner"];

const PEOPLE: Schema = object![
    Property::new(
        "claim",
        "The claim to map: `roles`, `groups`, or a path such as `realm_access.roles`.",
        Schema::text(checks::non_empty).restriction(),
    ),
    Property::new(
        "roles",
        "The role for each claim value. The highest role applies. A user without a role or a policy cannot sign in.",
        Schema::map("VALUE", checks::non_empty, &USER_ROLE, 256),
    ),
    POLICIES,
]
.with_defaults(|| json!({ "claim": "roles", "roles": {} }));

/// The names are those of Azure's built-in roles.
const SERVICE_ROLE: Schema = one_of![
    "IoT Hub Data Reader",
    "IoT Hub Data Contributor",
    "IoT Hub Registry Contributor",
    "IoT Hub Twin Contributor",
    "Azure Event Hubs Data Receiver",
    "Azure Event Hubs Data Sender",
    "Azure Event Hubs Data Owner",
];

const SERVICES: Schema = object![
    AUDIENCES,
    Property::new(
        "claim",
        "The claim to map: `roles`, `groups`, `azp`, `sub`, or a path.",
        Schema::text(checks::non_empty).restriction(),
    ),
    Property::new(
        "roles",
        "The Azure roles for each claim value. Their permissions add up.",
        Schema::map("VALUE", checks::non_empty, &Schema::list(&SERVICE_ROLE, 16), 256),
    ),
    POLICIES,
]
.with_defaults(|| json!({ "audiences": [], "claim": "roles", "roles": {} }));

const CLIENTS: Schema = object![
    AUDIENCES,
    Property::new(
        "claim",
        "The claim that has the client's name: `sub`, `azp`, `appid`, or a path.",
        Schema::text(checks::non_empty).restriction(),
    ),
]
.with_defaults(|| json!({ "audiences": [], "claim": "sub" }));

/// Reports a missing field without which other configured fields would have no effect.
fn check_dependent_fields(oidc: &Value, out: &mut Vec<Problem>) {
    let is_set = |value: &Value| match value {
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(fields) => !fields.is_empty(),
        _ => false,
    };
    let [has_users, has_services] =
        ["people", "services"].map(|part| is_set(&oidc[part]["roles"]) || is_set(&oidc[part]["policies"]));
    let is_used =
        has_users || has_services || is_set(&oidc["clientId"]) || is_set(&oidc["clients"]["audiences"]);
    if is_used && !is_set(&oidc["issuer"]) {
        out.push(Problem::new("issuer", "is missing. Without it, the other fields have no effect."));
    }
    if has_users && !is_set(&oidc["clientId"]) {
        out.push(Problem::new("clientId", "is missing. Users cannot sign in to the console without it."));
    }
    if has_services && !is_set(&oidc["services"]["audiences"]) {
        out.push(Problem::new(
            "services.audiences",
            "is missing. Without it, no token of a service is accepted.",
        ));
    }
}

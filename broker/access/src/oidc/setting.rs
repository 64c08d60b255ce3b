//! The setting `oidc`: the OIDC provider, and how its claims map to roles.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The setting that holds [`SignIn`].
pub const SIGN_IN: &str = "sign-in";

/// The OIDC provider that authenticates users, services and MQTT clients.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SignIn {
    /// The issuer URL, exactly as in the `iss` claim. If empty, OIDC is off.
    pub issuer: String,
    /// The console's client ID. If empty, users cannot sign in with OIDC.
    pub client_id: String,
    /// The console's client secret, if it has one.
    pub client_secret: String,
    /// Scopes to request in addition to `openid`, so that tokens contain the claims below.
    pub scopes: Vec<String>,
    /// The roles of console users.
    pub people: People,
    /// The roles of services that present the issuer's tokens.
    pub services: Services,
    /// Tokens that MQTT clients can present instead of a password.
    pub clients: Clients,
}

fleetline_types::debug_without_secrets!(SignIn { issuer, client_id, scopes, people, services, clients });

impl SignIn {
    /// Each claim value, such as `people.staff`, with a role or policy that it gives, such as `role reader`.
    pub fn mappings(&self) -> Vec<(String, String)> {
        let SignIn { people, services, .. } = self;
        let mapping = |part: &str, kind: &str, (value, name): (&String, &String)| {
            (format!("{part}.{value}"), format!("{kind} {name}"))
        };
        let service_roles =
            services.roles.iter().flat_map(|(value, names)| names.iter().map(move |name| (value, name)));
        (people.roles.iter().map(|pair| mapping("people", "role", pair)))
            .chain(people.policies.iter().map(|pair| mapping("people", "policy", pair)))
            .chain(service_roles.map(|pair| mapping("services", "role", pair)))
            .chain(services.policies.iter().map(|pair| mapping("services", "policy", pair)))
            .collect()
    }
}

/// The roles of console users.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct People {
    /// The claim to map: `roles`, `groups`, or a path such as `realm_access.roles`.
    pub claim: String,
    /// The role for each claim value: `reader`, `operator` or `owner`. The highest role applies. A user without a role
    /// or a policy cannot sign in.
    pub roles: BTreeMap<String, String>,
    /// The name of the policy for each claim value.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub policies: BTreeMap<String, String>,
}

/// The roles of services, and of users' own tools.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Services {
    /// Accepted audiences (`aud`). If empty, no token is accepted.
    pub audiences: Vec<String>,
    /// The claim to map: `roles`, `groups`, `azp`, `sub`, or a path.
    pub claim: String,
    /// The Azure roles for each claim value. Their permissions add up.
    pub roles: BTreeMap<String, Vec<String>>,
    /// The name of the policy for each claim value.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub policies: BTreeMap<String, String>,
}

/// The tokens of standard MQTT clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Clients {
    /// Accepted audiences (`aud`). If empty, no token is accepted.
    pub audiences: Vec<String>,
    /// The claim that has the client's name: `sub`, `azp`, `appid`, or a path.
    pub claim: String,
}

/// The claim in which most providers list roles.
const DEFAULT_CLAIM: &str = "roles";

impl Default for People {
    fn default() -> People {
        People { claim: DEFAULT_CLAIM.to_owned(), roles: BTreeMap::new(), policies: BTreeMap::new() }
    }
}

impl Default for Clients {
    fn default() -> Clients {
        Clients { audiences: Vec::new(), claim: "sub".to_owned() }
    }
}

impl Default for Services {
    fn default() -> Services {
        Services {
            audiences: Vec::new(),
            claim: DEFAULT_CLAIM.to_owned(),
            roles: BTreeMap::new(),
            policies: BTreeMap::new(),
        }
    }
}

//! The setting `app-sign-in`: which function apps sign their users in, and who may enter. The functions service enforces it.

use std::collections::BTreeMap;

use fleetline_values::Unit;
use serde_json::Value;

use crate::{Problem, Schema, Setting, checks, setting_struct};

/// The sign-in of each app, by the app's name. The app need not exist yet.
pub const APP_SIGN_IN: Setting<BTreeMap<String, AppSignIn>> = Setting::new(
    "app-sign-in",
    "sign-in for the users of function apps",
    Schema::map("APP", checks::app, &AppSignIn::SCHEMA, 1000),
)
.with_remarks(
    "Users sign in at the provider in the setting oidc. Register a client there for each app, with the redirect URI \
     https://APP.HOST/.auth/login/oidc/callback. Every change to this setting signs out the users of all apps. To make \
     an existing app public, set required to false: until then, its entry can't be removed.",
)
.with_example(
    r#"{
  "dashboard": { "clientId": "dashboard", "claim": "groups", "allow": ["staff"] },
  "shop": { "clientId": "shop", "allow": ["*"], "publicFunctions": ["status"] }
}"#,
)
.with_check(check_clients);

setting_struct! {
    /// The sign-in of one app.
    #[non_exhaustive]
    pub struct AppSignIn {
        /// The app's client ID at the provider. Neither the console nor another app may use the same client.
        pub client_id: String => Schema::text(checks::non_empty).required(),
        /// The client's secret, if it has one.
        pub client_secret: String => Schema::secret(checks::any),
        /// The claim that decides who may enter: `roles`, `groups`, `email`, or a path such as `realm_access.roles`.
        pub claim: String = "roles".to_owned() => Schema::text(checks::non_empty).restriction(),
        /// A user needs one of these values in the claim. `*` allows every user of the provider, and an empty list allows nobody.
        pub allow: Vec<String> => Schema::list(&Schema::text(checks::non_empty), 1000).required(),
        /// Whether HTTP functions run only for users who have signed in. With `false`, each function must check the user itself.
        pub required: bool = true => Schema::BOOLEAN,
        /// HTTP functions that also run without a user. They still need the key that they declare.
        pub public_functions: Vec<String> => Schema::list(&Schema::text(checks::non_empty), 1000),
        /// How long a session lasts before the provider is asked again.
        pub session_seconds: u64 = 8 * 3600 => Schema::number(60..=7 * 24 * 3600).unit(Unit::Seconds).restriction(),
        /// The provider's name in the redirect URI and in the user's identity. Use `aad` for an app that expects Entra ID.
        pub provider: String = "oidc".to_owned() => Schema::text(checks::name),
    }
}

/// The start of the name of the stored setting that holds a function app. The app's name follows.
pub const APP_SETTING_PREFIX: &str = "function-app/";

/// The warning about an entry whose app doesn't exist. If its name is misspelled, the real app has no sign-in.
pub fn unknown_app_warning(name: &str) -> String {
    format!("app-sign-in.{name} protects nothing yet, because there is no function app with this name")
}

/// Reports apps that share a client. The pages of such an app could get the provider's tokens for the other app.
fn check_clients(apps: &Value, out: &mut Vec<Problem>) {
    let mut owners = BTreeMap::new();
    for (name, app) in apps.as_object().into_iter().flatten() {
        if let Some(other) = app["clientId"].as_str().and_then(|client| owners.insert(client, name)) {
            let text = format!("is also the client of {other}: register a separate client for each app");
            out.push(Problem::new(&format!("{name}.clientId"), text));
        }
    }
}

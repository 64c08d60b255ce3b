//! `fleetline mqtt client …`: creates, changes, shows and deletes MQTT clients.
//!
//! Invariant: changing a client keeps what the command doesn't mention, and prints what the client gains and loses.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use data_encoding::HEXUPPER;
use fleetline_saved::escape;
use http::Method;
use serde_json::{Value, json};

use super::stored::{Client, call, new_password};
use super::try_it::{self, Broker};
use crate::hub::HubArgs;
use crate::output::Format;
use crate::rest::{Call, Rest};
use crate::user_files::in_file;
use crate::{CliError, ContextArgs};

/// The topics of a new client that is given no permissions.
const OWN_TOPICS: &str = "clients/%u/#";
/// The port of MQTT over TLS, where the context directory doesn't say.
const MQTT_PORT: u16 = 8883;

/// Commands for MQTT clients.
#[derive(Subcommand)]
pub(super) enum ClientCommand {
    /// Creates or changes a client, and prints how it connects.
    #[command(after_help = "Examples:
  fleetline mqtt client create pump-7
      It may publish and subscribe below clients/pump-7.
  fleetline mqtt client create dashboard --subscribe '#' --deny-subscribe 'site/+/camera/#'
  fleetline mqtt client create gateway --publish 'site/+/state' --subscribe 'site/+/set' --password \"$SECRET\"
In a filter, %u is the client's name, %c is its client ID, and %{site} is its attribute site.
An existing client keeps what isn't given, with two exceptions: --publish and --subscribe replace both lists together, and
the client is enabled unless --disable is given. `update` leaves a disabled client disabled.")]
    Create(CreateMqttClientArgs),
    /// Lists the names of all clients.
    List,
    /// Shows what a client may do.
    Show {
        /// The client's name.
        name: String,
    },
    /// Deletes a client and its sessions, and closes its connections.
    Delete {
        /// The client's name.
        name: String,
    },
    /// Changes an existing client. A disabled client stays disabled.
    #[command(after_help = "Example: fleetline mqtt client update pump-7 --attribute site=north
The client keeps what isn't given, but --publish and --subscribe replace both lists together.")]
    Update {
        #[command(flatten)]
        args: CreateMqttClientArgs,
        /// Accept its connections again.
        #[arg(long, conflicts_with = "disable")]
        enable: bool,
    },
    /// Changes only a client's password, and closes its connections.
    Password {
        /// The client's name.
        name: String,
        /// The new password. Without it, a random one is generated and printed.
        #[arg(long, value_name = "TEXT")]
        password: Option<String>,
    },
}

fleetline_types::debug_without_secrets!(enum ClientCommand { Create(args), List {}, Show { name }, Delete { name }, Update { args }, Password { name } });

/// The description of an MQTT client.
#[derive(Args)]
pub(super) struct CreateMqttClientArgs {
    /// Its name, which is its MQTT user name.
    name: String,
    /// Its password. A new client without other credentials gets a random one.
    #[arg(long, value_name = "TEXT")]
    password: Option<String>,
    /// A certificate that it may present instead of a password; repeatable.
    #[arg(long, value_name = "FILE.pem")]
    certificate: Vec<PathBuf>,
    /// Accept any certificate for its name from one of the hub's CAs (`fleetline hub settings show authorities`).
    #[arg(long = "by-ca")]
    by_authority: bool,
    /// Accept a token for its name from the hub's OIDC provider (`fleetline hub settings show oidc`).
    #[arg(long)]
    by_token: bool,
    /// Topics that it may publish to; repeatable.
    #[arg(long, value_name = "FILTER")]
    publish: Vec<String>,
    /// Topics that it may subscribe to; repeatable.
    #[arg(long, value_name = "FILTER")]
    subscribe: Vec<String>,
    /// Topics that it may never publish to, whatever else allows them; repeatable.
    #[arg(long, value_name = "FILTER")]
    deny_publish: Vec<String>,
    /// Topics that it never receives, whatever else allows them; repeatable.
    #[arg(long, value_name = "FILTER")]
    deny_subscribe: Vec<String>,
    /// An attribute, like site=north; repeatable. Groups select clients by them (`fleetline hub settings show mqtt-groups`).
    #[arg(long, value_name = "NAME=VALUE", value_parser = attribute)]
    attribute: Vec<(String, Value)>,
    /// Refuse its connections.
    #[arg(long)]
    disable: bool,
    /// Keep nothing of an existing client except for its password.
    #[arg(long)]
    replace: bool,
}

fleetline_types::debug_without_secrets!(CreateMqttClientArgs { name, certificate, publish, subscribe });

/// Parses an attribute. The value is a number or a boolean if it looks like one, and otherwise a string.
fn attribute(text: &str) -> Result<(String, Value), String> {
    let (name, value) = text.split_once('=').ok_or("write NAME=VALUE")?;
    let simple =
        serde_json::from_str(value).ok().filter(|value: &Value| value.is_number() || value.is_boolean());
    Ok((name.to_owned(), simple.unwrap_or_else(|| value.into())))
}

pub(super) async fn run(
    rest: &mut Rest,
    hub: &HubArgs,
    context: &ContextArgs,
    command: ClientCommand,
    format: Format,
) -> Result<(), CliError> {
    match command {
        ClientCommand::Create(args) => create(rest, hub, &context.context, &args, format).await?,
        ClientCommand::Update { mut args, enable } => {
            let Some(before) = Client::find(rest, &args.name).await? else {
                return Err(CliError::Failed(format!(
                    "there is no client {}\nhint: see `fleetline mqtt client list`",
                    args.name
                )));
            };
            args.disable |= before.disabled && !enable;
            create(rest, hub, &context.context, &args, format).await?;
        }
        ClientCommand::Password { name, password } => set_password(rest, &name, password, format).await?,
        ClientCommand::List => {
            let names = rest.call(Call::new(Method::GET, &["hub", "mqtt", "clients"])).await?.json()?;
            if format.print_json(&names) {
                return Ok(());
            }
            for name in names.as_array().into_iter().flatten().filter_map(Value::as_str) {
                say!("{}", escape::line(name));
            }
        }
        ClientCommand::Show { name } => {
            let found = rest.call(call(Method::GET, &name)).await?.json()?;
            say!("{}", format.document(format!("{found:#}")));
        }
        ClientCommand::Delete { name } => {
            rest.call(call(Method::DELETE, &name)).await?;
            say!("{name} is removed");
        }
    }
    Ok(())
}

async fn set_password(
    rest: &mut Rest,
    name: &str,
    given: Option<String>,
    format: Format,
) -> Result<(), CliError> {
    let is_generated = given.is_none();
    let password = given.map_or_else(new_password, Ok)?;
    rest.call(call(Method::PATCH, name).json(&json!({ "password": password }))).await?;
    if format.print_json(&json!({ "name": name, "password": is_generated.then_some(&password) })) {
        return Ok(());
    }
    if is_generated {
        say!("password: {password}");
    } else {
        say!("the password of {name} is changed");
    }
    Ok(())
}

/// The thumbprint of the certificate in a PEM file.
fn thumbprint(path: &Path) -> Result<String, CliError> {
    let bytes = std::fs::read(path).map_err(|error| in_file(path, error))?;
    let found = x509_parser::pem::parse_x509_pem(&bytes).ok().filter(|(_, pem)| pem.label == "CERTIFICATE");
    let (_, pem) = found.ok_or_else(|| in_file(path, "isn't a certificate in PEM"))?;
    let digest = ring::digest::digest(&ring::digest::SHA256, &pem.contents);
    Ok(HEXUPPER.encode(digest.as_ref()))
}

fn replace_if_given(list: &mut Vec<String>, given: &[String]) {
    if !given.is_empty() {
        *list = given.to_vec();
    }
}

impl CreateMqttClientArgs {
    /// Applies these arguments to an existing client, or to a new client.
    fn applied_to(&self, before: Option<&Client>) -> Result<Client, CliError> {
        let kept = before.filter(|_| !self.replace);
        let mut client = kept.cloned().unwrap_or_default();
        let rules = &mut client.rules;
        if !self.publish.is_empty() || !self.subscribe.is_empty() {
            (rules.publish, rules.subscribe) = (self.publish.clone(), self.subscribe.clone());
        } else if kept.is_none() {
            (rules.publish, rules.subscribe) = (vec![OWN_TOPICS.to_owned()], vec![OWN_TOPICS.to_owned()]);
        }
        replace_if_given(&mut rules.deny_publish, &self.deny_publish);
        replace_if_given(&mut rules.deny_subscribe, &self.deny_subscribe);
        if self.has_other_credentials() {
            client.thumbprints =
                self.certificate.iter().map(|path| thumbprint(path)).collect::<Result<_, _>>()?;
            (client.by_authority, client.by_token) = (self.by_authority, self.by_token);
        }
        if !self.attribute.is_empty() {
            client.attributes = self.attribute.iter().cloned().collect();
        }
        client.disabled = self.disable;
        Ok(client)
    }

    fn has_other_credentials(&self) -> bool {
        self.by_authority || self.by_token || !self.certificate.is_empty()
    }
}

async fn create(
    rest: &mut Rest,
    hub: &HubArgs,
    folder: &Path,
    args: &CreateMqttClientArgs,
    format: Format,
) -> Result<(), CliError> {
    let name = &args.name;
    if name.is_empty() {
        return Err(CliError::Usage("the client's name is empty".to_owned()));
    }
    let before = Client::find(rest, name).await?;
    let client = args.applied_to(before.as_ref())?;
    let needs_password = before.is_none() && args.password.is_none() && !args.has_other_credentials();
    let generated = needs_password.then(new_password).transpose()?;
    let mut body = client.body();
    if let Some(password) = args.password.as_ref().or(generated.as_ref()) {
        body["password"] = password.as_str().into();
    }
    rest.call(call(Method::PUT, name).json(&body)).await?;
    let changes: Vec<String> = before.iter().flat_map(|before| client.changes_from(before)).collect();
    let data = json!({ "name": name, "password": generated, "client": client, "changes": changes });
    if format.print_json(&data) {
        return Ok(());
    }
    if let Some(password) = generated {
        say!("password: {password}");
        let port = hub.mqtt_port(folder).unwrap_or(MQTT_PORT);
        let authority = hub.authority_path(folder).ok();
        let broker = Broker { host: &rest.hub().name, port, authority: authority.as_deref() };
        if let Some(command) = try_it::command(&broker, name, &password, &client) {
            say!("try it:   {command}");
        }
        return Ok(());
    }
    let list = |filters: &[String]| {
        if filters.is_empty() { "nothing".to_owned() } else { escape::line(&filters.join(", ")).into_owned() }
    };
    let rules = &client.rules;
    say!("{name} may publish to {} and subscribe to {}", list(&rules.publish), list(&rules.subscribe));
    for (verb, filters) in [("publish to", &rules.deny_publish), ("receive", &rules.deny_subscribe)] {
        if !filters.is_empty() {
            say!("{name} may never {verb} {}", list(filters));
        }
    }
    for change in changes {
        say!("{name} {}", escape::line(&change));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::fake_hub::{FakeHub, fake_response};

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: CreateMqttClientArgs,
    }

    async fn update(hub: &FakeHub, enable: bool) -> Result<(), CliError> {
        let args = Line::parse_from(["update", "pump", "--subscribe", "a"]).args;
        let context = ContextArgs { context: PathBuf::new() };
        run(
            &mut hub.rest(),
            &HubArgs::default(),
            &context,
            ClientCommand::Update { args, enable },
            Format::Text,
        )
        .await
    }

    #[tokio::test]
    async fn an_update_neither_enables_nor_creates_a_client() {
        for enable in [false, true] {
            let stored = || fake_response(200, r#"{"publish": [], "subscribe": [], "disabled": true}"#);
            let mut hub = FakeHub::start(vec![stored(), stored(), fake_response(200, "{}")]).await;
            update(&hub, enable).await.unwrap();
            hub.asked().await;
            hub.asked().await;
            assert_eq!(hub.asked().await.json()["disabled"], !enable);
        }
        let hub = FakeHub::start(vec![fake_response(404, r#"{"error": "unknown"}"#)]).await;
        let error = update(&hub, false).await.unwrap_err().to_string();
        assert!(error.starts_with("there is no client pump"), "{error}");
    }

    #[test]
    fn an_existing_client_keeps_what_is_not_given_and_changes_are_named() {
        let before = json!({
            "publish": ["a"], "subscribe": ["b"], "denyPublish": ["c"], "byToken": true, "attributes": { "site": 17 },
        });
        let before: Client = serde_json::from_value(before).unwrap();
        let after = |words: &[&str]| {
            let args = Line::parse_from([&["create", "pump"], words].concat()).args;
            args.applied_to(Some(&before)).unwrap()
        };
        assert_eq!(after(&["--password", "new"]), before);
        assert_eq!(after(&["--disable"]).changes_from(&before), ["is disabled now"]);
        assert_eq!(
            after(&["--publish", "a"]).changes_from(&before),
            ["loses the permission to subscribe to b"]
        );
        assert_eq!(
            after(&["--attribute", "kind=pump"]).changes_from(&before),
            ["loses the attribute site=17", "gets the attribute kind=\"pump\""]
        );
        let expected = json!({
            "publish": [OWN_TOPICS], "subscribe": [OWN_TOPICS], "denyPublish": [], "denySubscribe": [],
            "disabled": false, "thumbprints": [], "byAuthority": false, "byToken": false, "attributes": {},
        });
        assert_eq!(after(&["--replace"]).body(), expected);
    }
}

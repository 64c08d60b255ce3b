//! `fleetline mqtt client …`: creates, changes, shows and deletes MQTT clients.
//!
//! Invariant: changing a client keeps what the command doesn't mention, and prints what the client gains and loses. Only
//! `update --enable` enables a disabled client.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand, ValueEnum};
use data_encoding::HEXUPPER;
use fleetline_saved::escape;
use http::Method;
use serde_json::{Value, json};

use super::stored::{Client, call, new_password, own_topics, store};
use super::try_it::{self, Broker};
use crate::hub::HubArgs;
use crate::output::Format;
use crate::rest::{Call, Rest};
use crate::user_files::in_file;
use crate::{CliError, ContextArgs};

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
An existing client keeps what isn't given. A disabled client stays disabled until `update --enable`.")]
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
    /// Changes an existing client, which keeps what isn't given.
    #[command(after_help = "Examples:
  fleetline mqtt client update pump-7 --attribute site=north
  fleetline mqtt client update pump-7 --subscribe site/17/set --subscribe site/all/set
      Replaces the topics that it may subscribe to. The other lists stay as they are.
  fleetline mqtt client update pump-7 --clear publish
      Empties the list of topics that it may publish to.")]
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
    /// Remove what these options have set, before the other options apply; separated by commas.
    #[arg(long, value_name = "OPTION", value_enum, value_delimiter = ',')]
    clear: Vec<Part>,
    /// Keep nothing of an existing client except for its password and whether it is disabled.
    #[arg(long)]
    replace: bool,
}

/// What `--clear` can remove, named like the option that sets it.
///
/// An empty value doesn't empty a list, because an unset shell variable would then remove deny rules.
#[derive(Clone, Copy, ValueEnum)]
enum Part {
    Publish,
    Subscribe,
    DenyPublish,
    DenySubscribe,
    Attribute,
    Certificate,
    ByCa,
    ByToken,
}

impl Part {
    fn clear(self, client: &mut Client) {
        match self {
            Part::Publish => client.rules.publish.clear(),
            Part::Subscribe => client.rules.subscribe.clear(),
            Part::DenyPublish => client.rules.deny_publish.clear(),
            Part::DenySubscribe => client.rules.deny_subscribe.clear(),
            Part::Attribute => client.attributes.clear(),
            Part::Certificate => client.thumbprints.clear(),
            Part::ByCa => client.by_authority = false,
            Part::ByToken => client.by_token = false,
        }
    }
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
        ClientCommand::Create(args) => {
            let before = find(rest, &args.name).await?;
            let client = args.applied_to(before.as_ref())?;
            save(rest, hub, &context.context, &args, before.as_ref(), &client, format).await?;
        }
        ClientCommand::Update { args, enable } => {
            let Some(before) = find(rest, &args.name).await? else {
                return Err(CliError::Failed(format!(
                    "there is no client {}\nhint: see `fleetline mqtt client list`",
                    args.name
                )));
            };
            let mut client = args.applied_to(Some(&before))?;
            client.disabled &= !enable;
            save(rest, hub, &context.context, &args, Some(&before), &client, format).await?;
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
        if kept.is_none() && self.publish.is_empty() && self.subscribe.is_empty() {
            if self.name.contains('/') {
                return Err(CliError::Usage(format!(
                    "the default topics of {} would lie among another name's topics, so nothing was changed\nhint: give \
                     --publish or --subscribe",
                    escape::line(&self.name)
                )));
            }
            client.rules = own_topics();
        }
        for part in &self.clear {
            part.clear(&mut client);
        }
        let rules = &mut client.rules;
        replace_if_given(&mut rules.publish, &self.publish);
        replace_if_given(&mut rules.subscribe, &self.subscribe);
        replace_if_given(&mut rules.deny_publish, &self.deny_publish);
        replace_if_given(&mut rules.deny_subscribe, &self.deny_subscribe);
        let thumbprints: Vec<String> =
            self.certificate.iter().map(|path| thumbprint(path)).collect::<Result<_, _>>()?;
        replace_if_given(&mut client.thumbprints, &thumbprints);
        client.by_authority |= self.by_authority;
        client.by_token |= self.by_token;
        client.attributes.extend(self.attribute.iter().cloned());
        client.disabled = self.disable || before.is_some_and(|before| before.disabled);
        Ok(client)
    }

    fn has_other_credentials(&self) -> bool {
        self.by_authority || self.by_token || !self.certificate.is_empty()
    }
}

async fn find(rest: &mut Rest, name: &str) -> Result<Option<Client>, CliError> {
    if name.is_empty() {
        return Err(CliError::Usage("the client's name is empty".to_owned()));
    }
    Client::find(rest, name).await
}

/// Stores a client, and prints the result.
async fn save(
    rest: &mut Rest,
    hub: &HubArgs,
    folder: &Path,
    args: &CreateMqttClientArgs,
    before: Option<&Client>,
    client: &Client,
    format: Format,
) -> Result<(), CliError> {
    let name = &args.name;
    let needs_password = before.is_none() && args.password.is_none() && !args.has_other_credentials();
    let generated = needs_password.then(new_password).transpose()?;
    let mut body = client.body();
    if let Some(password) = args.password.as_ref().or(generated.as_ref()) {
        body["password"] = password.as_str().into();
    }
    rest.call(store(name, before, &body)).await?;
    let changes: Vec<String> = before.map(|before| client.changes_from(before)).unwrap_or_default();
    let data = json!({ "name": name, "password": generated, "client": client, "changes": changes });
    if format.print_json(&data) {
        return Ok(());
    }
    if let Some(password) = generated {
        say!("password: {password}");
        let port = hub.mqtt_port(folder).unwrap_or(MQTT_PORT);
        let authority = hub.authority_path(folder).ok();
        let broker = Broker { host: &rest.hub().name, port, authority: authority.as_deref() };
        if let Some(command) = try_it::command(&broker, name, &password, client) {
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
        #[command(subcommand)]
        command: ClientCommand,
    }

    fn parse(line: &str) -> ClientCommand {
        Line::parse_from(["client"].into_iter().chain(line.split(' '))).command
    }

    async fn execute(hub: &FakeHub, line: &str) -> Result<(), CliError> {
        let context = ContextArgs { context: PathBuf::new() };
        run(&mut hub.rest(), &HubArgs::default(), &context, parse(line), Format::Text).await
    }

    /// The fields that a command changes in the client `stored`.
    async fn patch(stored: &Value, line: &str) -> Value {
        let responses = vec![fake_response(200, &stored.to_string()), fake_response(200, "{}")];
        let mut hub = FakeHub::start(responses).await;
        execute(&hub, line).await.unwrap();
        hub.asked().await;
        let request = hub.asked().await;
        assert!(request.line.starts_with("PATCH /hub/mqtt/clients/pump"), "{line}: {}", request.line);
        request.json()
    }

    fn applied(before: Option<&Client>, line: &str) -> Client {
        let ClientCommand::Create(args) = parse(line) else { panic!("{line}") };
        args.applied_to(before).unwrap()
    }

    fn full_client() -> Value {
        json!({
            "publish": ["a"], "subscribe": ["b"], "denyPublish": ["c"], "denySubscribe": ["d"], "thumbprints": ["AB"],
            "byAuthority": true, "byToken": true, "attributes": { "site": 17 },
        })
    }

    #[tokio::test]
    async fn only_the_option_enable_enables_a_client() {
        let lines = [
            "create pump",
            "create pump --password p --publish x",
            "create pump --replace",
            "update pump --subscribe x",
        ];
        // An enabled client may be disabled between the two requests.
        for disabled in [true, false] {
            for line in lines {
                assert_eq!(
                    patch(&json!({ "disabled": disabled }), line).await.get("disabled"),
                    None,
                    "{line}"
                );
            }
        }
        let enabling = patch(&json!({ "disabled": true }), "update pump --enable").await;
        assert_eq!(enabling, json!({ "disabled": false }));
    }

    #[tokio::test]
    async fn an_update_creates_no_client() {
        let hub = FakeHub::start(vec![fake_response(404, r#"{"error": "unknown"}"#)]).await;
        let error = execute(&hub, "update pump --subscribe a").await.unwrap_err().to_string();
        assert!(error.starts_with("there is no client pump"), "{error}");
    }

    #[tokio::test]
    async fn each_option_changes_only_its_own_field() {
        let cases = [
            ("--password new", json!({ "password": "new" })),
            ("--disable", json!({ "disabled": true })),
            ("--publish x --publish y", json!({ "publish": ["x", "y"] })),
            ("--subscribe x", json!({ "subscribe": ["x"] })),
            ("--deny-publish x", json!({ "denyPublish": ["x"] })),
            ("--deny-subscribe x", json!({ "denySubscribe": ["x"] })),
            ("--by-ca", json!({})),
            ("--by-token", json!({})),
            ("--attribute kind=pump", json!({ "attributes": { "site": 17, "kind": "pump" } })),
            ("--attribute site=18", json!({ "attributes": { "site": 18 } })),
            ("--clear publish", json!({ "publish": [] })),
            ("--clear subscribe", json!({ "subscribe": [] })),
            ("--clear deny-publish", json!({ "denyPublish": [] })),
            ("--clear deny-subscribe", json!({ "denySubscribe": [] })),
            ("--clear certificate", json!({ "thumbprints": [] })),
            ("--clear by-ca", json!({ "byAuthority": false })),
            ("--clear by-token", json!({ "byToken": false })),
            ("--clear attribute", json!({ "attributes": {} })),
            ("--attribute kind=pump --clear attribute", json!({ "attributes": { "kind": "pump" } })),
        ];
        for (options, expected) in cases {
            for command in ["create", "update"] {
                let line = format!("{command} pump {options}");
                assert_eq!(patch(&full_client(), &line).await, expected, "{line}");
            }
        }
    }

    #[test]
    fn a_new_client_gets_its_own_topics_only_without_rules() {
        let lists = |line| {
            let rules = applied(None, line).rules;
            [rules.publish.join(" "), rules.subscribe.join(" ")]
        };
        assert_eq!(lists("create pump"), ["clients/%u/#"; 2]);
        assert_eq!(lists("create pump --subscribe #"), ["", "#"]);
        assert_eq!(lists("create pump --clear publish,subscribe"), ["", ""]);
    }

    #[test]
    fn a_name_with_a_slash_gets_no_default_topics() {
        let ClientCommand::Create(args) = parse("create site/a") else { panic!() };
        assert!(args.applied_to(None).unwrap_err().to_string().contains("another name's topics"));
        assert_eq!(applied(None, "create site/a --publish x").rules.publish, ["x"]);
    }

    #[test]
    fn a_wider_or_narrower_filter_is_only_a_gain_or_only_a_loss() {
        let [narrow, wide] =
            ["a/x", "a/#"].map(|filter| applied(None, &format!("create pump --publish {filter}")));
        assert_eq!(wide.changes_from(&narrow), ["gets the permission to publish to a/#"]);
        assert_eq!(narrow.changes_from(&wide), ["loses the permission to publish to a/#, except for a/x"]);
    }

    #[test]
    fn changes_are_named_and_replace_starts_over() {
        let before: Client = serde_json::from_value(full_client()).unwrap();
        let after = |options: &str| applied(Some(&before), &format!("create pump {options}"));
        assert_eq!(after("--disable").changes_from(&before), ["is disabled now"]);
        assert_eq!(
            after("--clear subscribe").changes_from(&before),
            ["loses the permission to subscribe to b"]
        );
        assert_eq!(
            after("--clear attribute --attribute kind=pump").changes_from(&before),
            ["loses the attribute site=17", "gets the attribute kind=\"pump\""]
        );
        let expected = json!({
            "publish": ["clients/%u/#"], "subscribe": ["clients/%u/#"], "denyPublish": [], "denySubscribe": [],
            "disabled": false, "thumbprints": [], "byAuthority": false, "byToken": false, "attributes": {},
        });
        assert_eq!(after("--replace").body(), expected);
    }
}

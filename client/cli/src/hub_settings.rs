//! `fleetline hub …`: shows, describes and changes the hub's settings, and rotates policy keys.
//!
//! The table in `protocol/settings` defines the settings, their schemas and their validation. This module handles
//! files, arguments and the requests to `/hub/settings/{name}`. It sends nothing that the table refuses.
//!
//! Invariants: keys are shown only on request, and omitted keys stay unchanged. A change succeeds only if the setting
//! still has the version that the change was based on.

mod channel;

use std::io::Read as _;
use std::path::Path;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand};
use fleetline_hubfile::describe_change;
use fleetline_saved::escape;
use fleetline_settings::definitions::app_sign_in::{APP_SIGN_IN, unknown_app_warning};
use fleetline_settings::definitions::authorities::{AUTHORITIES, INACTIVE};
use fleetline_settings::definitions::oidc::OIDC;
use fleetline_settings::definitions::routing::ROUTING;
use fleetline_settings::hub_file::{ChangeAction, difference};
use fleetline_settings::{Form, SETTINGS, Setting, find};
use http::Method;
use serde_json::{Map, Value, json};
use tokio::time::{Instant, sleep};

use self::channel::Channel;
use crate::confirmation::Confirm;
use crate::hub::HubArgs;
use crate::output::Format;
use crate::permissions::{self, PermissionsArgs};
use crate::rest::{Call, Rest};
use crate::{CliError, ContextArgs, json_input};

/// The version in what `show` prints, so that a file knows what it was made from. No name begins with a `$`.
pub(crate) const VERSION: &str = "$version";
/// Bytes of a key that is drawn.
const KEY_BYTES: usize = 32;
/// How long a node may take to follow a change that it was asked for.
const SETTLED_MAX: Duration = Duration::from_secs(5);
/// The interval between polls for the new version.
const VERSION_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Commands on the hub itself.
#[derive(Args, Debug)]
pub struct HubNounArgs {
    #[command(flatten)]
    hub: HubArgs,
    #[command(subcommand)]
    command: HubNounCommand,
}

/// Commands on the hub itself.
#[derive(Subcommand, Debug)]
pub enum HubNounCommand {
    /// Shows and changes hub settings, such as policies, IP rules, device CAs and SignalR hubs.
    #[command(subcommand)]
    Settings(HubSettingsCommand),
    /// Shows what a credential may do: its actions, and its limits on devices and streams.
    #[command(after_help = "Examples:
  fleetline hub permissions --connection-string \"$CONNECTION_STRING\"
  fleetline hub permissions dashboard
  fleetline hub permissions --all --policy auditor
      Other credentials than your own need the action audit/read or settings/read. No key is shown.")]
    Permissions(PermissionsArgs),
    /// Ends all OIDC sessions and the links of `fleetline console`, and fetches the provider's signing keys again.
    EndSessions,
    /// Lists the devices that currently send the most, with their rates per second.
    #[command(after_help = "Example: fleetline hub top
      `fleetline hub settings set limits device.messages=100` sets a rate limit for each device.")]
    Top,
    /// Rotates a policy's key and prints its new connection string.
    #[command(after_help = "Example: fleetline hub rotate-key service
      The current primary key becomes the secondary key, so the old connection string works until the next
      rotation. If a key was stolen, add --stolen.")]
    RotateKey {
        /// The policy.
        // Under the id `policy`, clap would also give the value to the global `--policy`.
        #[arg(id = "rotated_policy", value_name = "POLICY")]
        policy: String,
        /// Replace both keys at once. That ends their connections, console sessions and links.
        #[arg(long)]
        stolen: bool,
    },
}

/// Commands on the hub's settings.
#[derive(Subcommand, Debug)]
pub enum HubSettingsCommand {
    /// Lists the settings with their versions and purposes.
    List,
    /// Prints a setting, or a part of it, as JSON. Keys are omitted by default.
    #[command(after_help = "Examples:
  fleetline hub settings show access > access.json
      Edit the file, then apply it: fleetline hub settings set access access.json
  fleetline hub settings show policies --form
      Shows the setting's fields and an example.
  fleetline hub settings show policies dashboard --keys
      One policy, with its keys.")]
    Show(ShowArgs),
    /// Changes a setting, or parts of it.
    #[command(after_help = "Examples:
  fleetline hub settings set access access.json
  fleetline hub settings set access tls13Only=true hostNames=hub.example.com,hub.local
  fleetline hub settings set policies dashboard.rights=serviceConnect
      Creates a policy with generated keys. `show policies dashboard --keys` shows them.
  fleetline hub settings set policies --remove dashboard
  fleetline hub settings set authorities plant.pem=@plant-authority.pem
  fleetline hub settings set signalr upstreams='[{\"UrlTemplate\": \"https://app.example.com/{event}\"}]'

`fleetline hub settings show NAME --form` shows a setting's fields and an example. Omitted keys stay unchanged.
The hub rejects invalid values and files exported from an older version of the setting, and then changes nothing.")]
    Set(SetArgs),
}

/// The arguments of `hub settings show`.
#[derive(Args, Debug)]
pub struct ShowArgs {
    /// The setting.
    #[arg(value_parser = setting())]
    name: &'static Setting,
    /// Print only this part, for example `dashboard.rights`.
    part: Option<String>,
    /// Include keys.
    #[arg(long)]
    keys: bool,
    /// Print the setting's fields and an example instead. This needs no running hub.
    #[arg(long, conflicts_with_all = ["part", "keys"])]
    form: bool,
}

/// The arguments of `hub settings set`.
#[derive(Args, Debug)]
pub struct SetArgs {
    /// The setting.
    #[arg(value_parser = setting())]
    name: &'static Setting,
    /// A JSON file with the whole setting (- for standard input), or changes as PART=VALUE or PART=@FILE.
    #[arg(required_unless_present = "remove", value_name = "FILE|PART=VALUE")]
    given: Vec<String>,
    /// Remove this part. Can be repeated.
    #[arg(long, value_name = "PART")]
    remove: Vec<String>,
    #[command(flatten)]
    confirm: Confirm,
}

fn setting() -> impl TypedValueParser<Value = &'static Setting> {
    let names = SETTINGS.iter().map(|setting| {
        PossibleValue::new(setting.documented_name()).alias(setting.name).help(setting.purpose)
    });
    PossibleValuesParser::new(names).try_map(|name| find(&name).ok_or("there is no such setting"))
}

/// A setting as the hub has it.
pub(crate) struct Stored {
    pub(crate) value: Value,
    pub(crate) version: u64,
}

pub(crate) async fn run(context: &ContextArgs, args: HubNounArgs, format: Format) -> Result<(), CliError> {
    if let HubNounCommand::Settings(HubSettingsCommand::Show(ShowArgs { name, form: true, .. })) =
        &args.command
    {
        say!("{}", form(name, format));
        return Ok(());
    }
    let mut rest = Rest::new(args.hub.find(context)?);
    execute(&mut rest, args.command, &mut |line| say!("{}", format.document(line)), format).await
}

/// Does what a command says; gives lines to `out`.
async fn execute(
    rest: &mut Rest,
    command: HubNounCommand,
    out: &mut impl FnMut(String),
    format: Format,
) -> Result<(), CliError> {
    use HubNounCommand::{EndSessions, Permissions, RotateKey, Settings, Top};
    match command {
        Permissions(args) => out(permissions::describe(rest, &args, format).await?),
        EndSessions => {
            // Sessions and cached keys are bound to the setting's version.
            let stored = read(rest, &OIDC).await?;
            Channel::Https.store(rest, &OIDC, &stored).await?;
            out("all OIDC sessions and console links have ended".to_owned());
        }
        Top => out(top_senders(rest, format).await?),
        RotateKey { policy, stolen: true } => out(revoke_keys(rest, &policy, format).await?),
        RotateKey { policy, stolen: false } => {
            out(format.single("connectionString", &rotate_key(rest, &policy).await?));
            progress!("the old key stays valid as the secondary key\nhint: if it was stolen, add --stolen");
        }
        Settings(HubSettingsCommand::List) if format.is_json() => {
            let mut rows = Vec::new();
            for setting in SETTINGS {
                let Stored { version, .. } = read(rest, setting).await?;
                rows.push(json!({ "name": setting.documented_name(), "version": version, "purpose": setting.purpose }));
            }
            out(Value::from(rows).to_string());
        }
        Settings(HubSettingsCommand::List) => {
            out(format!("{:<14} {:>7}  purpose", "setting", "version"));
            for setting in SETTINGS {
                let Stored { version, .. } = read(rest, setting).await?;
                // Scripts read the first column, so it keeps the stored name.
                let alias = match setting.documented_name() {
                    name if name == setting.name => String::new(),
                    name => format!(" (also called {name})"),
                };
                out(format!("{:<14} {version:>7}  {}{alias}", setting.name, setting.purpose));
            }
        }
        Settings(HubSettingsCommand::Show(args)) if args.form => out(form(args.name, format)),
        Settings(HubSettingsCommand::Show(args)) => {
            out(show(Channel::open(rest, args.name).await?.1, &args, format)?)
        }
        Settings(HubSettingsCommand::Set(args)) => out(set(rest.confirm(args.confirm), &args).await?),
    }
    Ok(())
}

/// A line for each device, the highest rate first.
async fn top_senders(rest: &mut Rest, format: Format) -> Result<String, CliError> {
    let found = crate::pages::single(rest, Call::new(Method::GET, &["hub", "loudest"])).await?;
    if format.is_json() {
        return Ok(found.to_string());
    }
    let line = |device: &Value| {
        let number = |name: &str| device[name].as_u64().unwrap_or_default();
        let messages = number("messagesPerSecond");
        let bytes = number("bytesPerSecond");
        format!(
            "{messages:>10} {bytes:>12} {:>5}  {}",
            number("node"),
            device["deviceId"].as_str().unwrap_or("-")
        )
    };
    let head = format!("{:>10} {:>12} {:>5}  device", "messages/s", "bytes/s", "node");
    Ok([head]
        .into_iter()
        .chain(found.as_array().into_iter().flatten().map(line))
        .collect::<Vec<_>>()
        .join("\n"))
}

fn place(setting: &Setting) -> [&'static str; 3] {
    ["hub", "settings", setting.name]
}

pub(crate) async fn read(rest: &mut Rest, setting: &Setting) -> Result<Stored, CliError> {
    let reply = rest.call(Call::new(Method::GET, &place(setting))).await?;
    let version = reply.header("etag").and_then(|etag| etag.trim_matches('"').parse().ok());
    let version = version.ok_or_else(|| CliError::Failed("the hub's answer has no version".to_owned()))?;
    Ok(Stored { value: reply.json()?, version })
}

fn show(stored: Stored, args: &ShowArgs, format: Format) -> Result<String, CliError> {
    let mut value = if args.keys { stored.value } else { args.name.without_keys(&stored.value) };
    if let Some(part) = &args.part {
        let (names, _) = part_of(args.name, part)?;
        let found = names.iter().try_fold(&value, |value, name| value.get(name));
        return match found {
            Some(Value::String(text)) if !format.is_json() => Ok(text.trim_end().to_owned()),
            Some(value) => Ok(format!("{value:#}")),
            None => Err(CliError::Failed(format!(
                "{} has no {part}{}",
                args.name.documented_name(),
                if args.keys { "" } else { "\nhint: keys are shown with --keys" }
            ))),
        };
    }
    if value.is_null() {
        value = json!({});
    }
    value[VERSION] = stored.version.into();
    Ok(format!("{value:#}"))
}

/// Changes a setting; says what came of it.
async fn set(rest: &mut Rest, args: &SetArgs) -> Result<String, CliError> {
    let setting = args.name;
    let (channel, Stored { value: stored, version }) = Channel::open(rest, setting).await?;
    let mut value = wanted(args, &stored, version)?;
    setting.parse_texts(&mut value);
    let drawn = complete(setting, &mut value, &stored)?;
    refuse_kept_keys(args, &value)?;
    let problems = setting.new_problems(&value, &stored);
    if !problems.is_empty() {
        let list: String = problems.iter().map(|problem| format!("\n  {problem}")).collect();
        return Err(CliError::Usage(format!(
            "{} is invalid, and was not changed:{list}\nhint: `fleetline hub settings show {0} --form` shows its schema",
            setting.documented_name()
        )));
    }
    if value == stored {
        if setting.name == OIDC.name {
            progress!("hint: no session has ended; `fleetline hub end-sessions` ends them");
        }
        return Ok(format!("{} already has this value, at version {version}", setting.documented_name()));
    }
    let mut warnings = Vec::new();
    let changes = difference(setting, &stored, &setting.to_stored(value.clone(), &stored));
    let effects = channel.store(rest, setting, &Stored { value, version }).await?;
    for change in &changes {
        progress!("{}", escape::text(&describe_change(change)));
        if setting.name == APP_SIGN_IN.name && change.action == ChangeAction::Create {
            let app = rest.find(Call::new(Method::GET, &["functions", "apps", &change.name])).await;
            warnings.extend(matches!(app, Ok(None)).then(|| unknown_app_warning(&change.name)));
        }
    }
    effects.access.iter().for_each(|line| progress!("{}", escape::line(line)));
    warnings.extend(effects.warnings);
    warnings.iter().for_each(|warning| progress!("warning: {}", escape::line(warning)));
    if !drawn.is_empty() {
        let part = drawn[0].rsplit_once('.').map_or(drawn[0].as_str(), |(part, _)| part);
        progress!(
            "new keys: {}\nhint: `fleetline hub settings show {} {part} --keys` shows them",
            drawn.join(", "),
            setting.documented_name()
        );
    }
    Ok(format!("{} is changed, to version {}", setting.documented_name(), version + 1))
}

/// Replaces `stored` with `value`, unless they are equal or the setting has changed meanwhile.
pub(crate) async fn write(
    rest: &mut Rest,
    setting: &Setting,
    stored: &Stored,
    value: &Value,
) -> Result<(), CliError> {
    if *value != stored.value {
        rest.call(Call::new(Method::PUT, &place(setting)).json(value).if_match(&stored.version.to_string())?)
            .await?;
        settled(rest, setting, stored.version + 1).await;
    }
    Ok(())
}

/// Waits until the node that was asked has the new version itself, so that the next command begins with it. The change is
/// made whatever comes of this.
pub(crate) async fn settled(rest: &mut Rest, setting: &Setting, version: u64) {
    let until = Instant::now() + SETTLED_MAX;
    while Instant::now() < until && read(rest, setting).await.is_ok_and(|now| now.version < version) {
        sleep(VERSION_POLL_INTERVAL).await;
    }
}

/// The value that the arguments describe.
fn wanted(args: &SetArgs, stored: &Value, version: u64) -> Result<Value, CliError> {
    let setting = args.name;
    let mut value = if stored.is_null() { json!({}) } else { stored.clone() };
    let mut parts = &args.given[..];
    if let [file, rest @ ..] = parts
        && !is_part(setting, file)
    {
        value = whole(file)?;
        check_version(setting, &mut value, version)?;
        if setting.name == ROUTING.name {
            // The file can be an export of an earlier release.
            let stored = fleetline_settings::migration::todays_form(setting.name, stored);
            for edit in
                fleetline_settings::migration::read_section(setting.name, &mut value, &|_| stored.clone())
            {
                progress!("hint: {} is outdated: {}", escape::line(&edit.place), escape::line(&edit.text));
            }
        }
        for name in setting.compatibility_switches() {
            if let (Some(fields), Some(kept)) = (value.as_object_mut(), stored.get(&name)) {
                fields.entry(name).or_insert_with(|| kept.clone());
            }
        }
        parts = rest;
    }
    for given in parts {
        let Some((part, text)) = given.split_once('=') else {
            return Err(CliError::Usage(format!("{given:?} is not PART=VALUE, and a file comes first")));
        };
        let (names, form) = part_of(setting, part)?;
        let found = part_value(form, text).map_err(|error| CliError::Usage(format!("{part}: {error}")))?;
        put(&mut value, &names, found);
        // A CA is trusted once its certificate is stored again.
        if let [ca, field] = &names[..]
            && setting.name == AUTHORITIES.name
            && field == "pem"
            && let Some(fields) = value[ca].as_object_mut()
        {
            fields.remove(INACTIVE);
        }
    }
    for part in &args.remove {
        let (names, _) = part_of(setting, part)?;
        let Some((last, way)) = names.split_last() else { continue };
        let parent = way.iter().try_fold(&mut value, |value, name| value.get_mut(name));
        let removed = parent.and_then(Value::as_object_mut).and_then(|fields| fields.remove(last));
        if removed.is_none() {
            return Err(CliError::Failed(format!("{} has no {part}", setting.documented_name())));
        }
        // An endpoint would keep an omitted option.
        if let Some(default) = fleetline_settings::definitions::routing::option_default(last)
            && setting.name == ROUTING.name
            && matches!(way, [list, _] if list == "endpoints")
        {
            put(&mut value, &names, default);
        }
    }
    Ok(value)
}

/// Refuses `--remove` for a key that `completed` has again, because an omitted key or restriction keeps its value.
fn refuse_kept_keys(args: &SetArgs, completed: &Value) -> Result<(), CliError> {
    for part in &args.remove {
        let (names, _) = part_of(args.name, part)?;
        if names.iter().try_fold(completed, |value, name| value.get(name)).is_some() {
            return Err(CliError::Usage(format!(
                "{part} can't be removed, because an omitted key or restriction keeps its value, so nothing was changed\nhint: set \
                 PART=VALUE instead, or PART= to clear an optional key"
            )));
        }
    }
    Ok(())
}

/// `PART=VALUE`, unless it is a file whose name has a `=`.
fn is_part(setting: &Setting, given: &str) -> bool {
    let Some((part, _)) = given.split_once('=') else { return false };
    setting.form.at(part).is_some() || !Path::new(given).exists()
}

/// The setting in a file, or in standard input.
fn whole(file: &str) -> Result<Value, CliError> {
    let mut bytes = Vec::new();
    let name = match file {
        "-" => {
            std::io::stdin().read_to_end(&mut bytes)?;
            "standard input"
        }
        file => {
            bytes = std::fs::read(file).map_err(|error| {
                CliError::Failed(format!(
                    "{file} can't be read: {error}\nhint: give a file with JSON, or PART=VALUE for a part"
                ))
            })?;
            file
        }
    };
    let value = json_input::text(&bytes).and_then(|text| json_input::json(&text));
    value.map_err(|error| CliError::Usage(format!("{name}: {error}")))
}

/// Refuses a file that is based on an older version, because it would undo later changes.
fn check_version(setting: &Setting, value: &mut Value, version: u64) -> Result<(), CliError> {
    let Some(made_from) = value.as_object_mut().and_then(|fields| fields.remove(VERSION)) else {
        return Ok(());
    };
    if made_from == version {
        Ok(())
    } else {
        Err(CliError::Failed(format!(
            "{} is at version {version}, but this file is based on version {made_from}: it was \
             changed in the meantime\nhint: start from the current output of `fleetline hub settings \
             show {0}`; without {VERSION}, the file replaces the setting unconditionally",
            setting.documented_name()
        )))
    }
}

fn part_of(setting: &Setting, part: &str) -> Result<(Vec<String>, Form), CliError> {
    setting.form.at(part).ok_or_else(|| {
        CliError::Usage(format!(
            "{} can't have {part:?}\nhint: `fleetline hub settings show {0} --form` shows its schema",
            setting.documented_name()
        ))
    })
}

/// Parses a value from the command line.
fn part_value(form: Form, text: &str) -> Result<Value, String> {
    let text = match text.strip_prefix('@') {
        Some(path) => {
            let bytes = std::fs::read(path).map_err(|error| format!("{path} can't be read: {error}"))?;
            json_input::text(&bytes).map_err(|error| format!("{path}: {error}"))?
        }
        None => text.to_owned(),
    };
    match form {
        Form::Secret(_) => Ok(text.trim().into()),
        Form::Text(_) => Ok(text.into()),
        Form::List { of, .. } if of.is_text() && !text.trim_start().starts_with('[') => {
            let items = text.split(',').map(str::trim).filter(|item| !item.is_empty());
            Ok(items.map(Value::from).collect())
        }
        // Told better by the check of the whole.
        Form::Flag | Form::Number => Ok(json_input::json(&text).unwrap_or_else(|_| text.into())),
        // A name can contain dots, so a misspelled field is taken for the end of a name.
        Form::Fields(_) if !text.contains('{') => json_input::json(&text)
            .map_err(|_| "expected a JSON object; if you meant a field, check its spelling".to_owned()),
        _ => json_input::json(&text),
    }
}

/// Puts a value where the names lead to.
fn put(value: &mut Value, names: &[String], found: Value) {
    let Some((name, rest)) = names.split_first() else {
        *value = found;
        return;
    };
    if !value.is_object() {
        *value = Value::Object(Map::new());
    }
    if let Value::Object(fields) = value {
        put(fields.entry(name.as_str()).or_insert(Value::Null), rest, found);
    }
}

/// Fills in keys that are left out; returns where new ones are.
pub(crate) fn complete(
    setting: &Setting,
    value: &mut Value,
    stored: &Value,
) -> Result<Vec<String>, CliError> {
    let mut failed = None;
    let mut draw = || {
        draw_key().unwrap_or_else(|error| {
            failed = Some(error);
            String::new()
        })
    };
    let drawn = setting.complete(value, stored, &mut draw);
    match failed {
        Some(error) => Err(error),
        None => Ok(drawn),
    }
}

fn draw_key() -> Result<String, CliError> {
    let mut key = [0; KEY_BYTES];
    getrandom::fill(&mut key)
        .map_err(|error| CliError::Failed(format!("could not generate a key: {error}")))?;
    Ok(STANDARD.encode(key))
}

/// Gives a policy a new primary key; the one before stays good as its secondary key. Gives the connection string.
async fn rotate_key(rest: &mut Rest, name: &str) -> Result<String, CliError> {
    let setting = find("policies").ok_or_else(|| CliError::Failed("there are no policies".to_owned()))?;
    let Stored { mut value, version } = read(rest, setting).await?;
    let known = value.as_object().map(|all| all.keys().cloned().collect::<Vec<_>>().join(", "));
    let Some(policy) = value.get_mut(name).and_then(Value::as_object_mut) else {
        let known = known.unwrap_or_default();
        return Err(CliError::Failed(format!("there is no policy {name}\nhint: the policies are {known}")));
    };
    let key = draw_key()?;
    if let Some(before) = policy.insert("primaryKey".to_owned(), key.clone().into()) {
        policy.insert("secondaryKey".to_owned(), before);
    }
    rest.call(Call::new(Method::PUT, &place(setting)).json(&value).if_match(&version.to_string())?).await?;
    settled(rest, setting, version + 1).await;
    Ok(connection_string(rest, name, &key).await)
}

/// Has the hub replace both keys of a policy.
async fn revoke_keys(rest: &mut Rest, name: &str, format: Format) -> Result<String, CliError> {
    let answer =
        rest.call(Call::new(Method::POST, &["hub", "policies", name, "revoke-keys"])).await?.json()?;
    let text = connection_string(rest, name, answer["primaryKey"].as_str().unwrap_or_default()).await;
    progress!(
        "both keys of {name} are replaced, and their connections, console sessions and links have ended"
    );
    for line in answer["remaining"].as_array().into_iter().flatten().filter_map(Value::as_str) {
        progress!("note: {}", escape::line(line));
    }
    progress!(
        "hint: `fleetline audit --since 30d` shows what the policy has changed, and which keys it has read"
    );
    Ok(format.text_or_json(&text, &json!({ "connectionString": text, "remaining": answer["remaining"] })))
}

/// The connection string with a policy's new key, once the next command can sign with that key.
async fn connection_string(rest: &Rest, name: &str, key: &str) -> String {
    if let Some(context) = &rest.hub().context {
        crate::context_keys::wait(context, &[(name, key)]).await;
    }
    format!("HostName={};SharedAccessKeyName={name};SharedAccessKey={key}", rest.hub().name)
}

/// Describes a setting's schema for the terminal.
fn form(setting: &Setting, format: Format) -> String {
    if format.is_json() {
        return format!("{:#}", setting.json_schema());
    }
    let mut text = format!("{}: {}\n\n", setting.documented_name(), setting.purpose);
    for line in setting.fields() {
        let name = format!("{:indent$}{}", "", line.name, indent = 2 + 2 * line.depth);
        let mark = match (line.is_secret, line.is_required) {
            (true, _) => "key",
            (false, true) => "needed",
            (false, false) => "",
        };
        let default = line.default.map(|default| format!(" Default: {default}.")).unwrap_or_default();
        text.push_str(format!("{name:<24} {mark:<8} {}{default}", line.description).trim_end());
        text.push('\n');
    }
    text.push_str(
        "\n[] is a list. Omitted keys stay unchanged. The CLI generates keys that don't exist yet.\n",
    );
    format!("{text}{}\n\nExample:\n{}", setting.remarks, setting.example)
}

#[cfg(test)]
mod tests;

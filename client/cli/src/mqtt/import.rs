//! `fleetline mqtt import`: takes over the users and ACLs of Mosquitto or EMQX.
//!
//! ```text
//! files ─► users and ordered rules (mosquitto, emqx_users, emqx_rules) ─► allow and deny lists (rules)
//!       ─► compared with the hub's clients (plan) ─► written, if there was no error
//! ```
//!
//! Invariants: nothing is written before the whole input has been checked. Everything that is skipped, or that means
//! something else here, is listed. An existing client is never enabled, and keeps its deny rules.

mod emqx_rules;
mod emqx_users;
mod erlang;
mod input;
mod mosquitto;
mod plan;
mod report;
mod rules;
mod source;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use clap::{ArgGroup, Args};
use fleetline_acl::Rules;
use http::Method;
use serde_json::{Value, json};

use self::input::Input;
use self::plan::Write;
use self::report::Report;
use super::stored::{Client, store};
use crate::CliError;
use crate::rest::{Call, Rest};

/// The setting for anonymous clients, and the name of the rule that an import writes into it.
const ANONYMOUS: (&str, &str) = ("mqtt-anonymous", "imported");

/// The arguments of `mqtt import`.
#[derive(Args, Debug, Default)]
#[command(group(ArgGroup::new("files").required(true).multiple(true)))]
pub(super) struct ImportArgs {
    /// The password file of Mosquitto or mosquitto-go-auth.
    #[arg(long, value_name = "FILE", group = "files")]
    pub(super) passwords: Option<PathBuf>,
    /// The users of EMQX's built-in database, as CSV or JSON.
    #[arg(long, value_name = "FILE", group = "files", conflicts_with = "passwords")]
    pub(super) emqx: Option<PathBuf>,
    /// Mosquitto's ACL file, EMQX's acl.conf, or the rules of EMQX's built-in database as JSON. Repeat it for several
    /// files of EMQX, in the order of its authorization sources.
    #[arg(long, value_name = "FILE", group = "files")]
    pub(super) acl: Vec<PathBuf>,
    /// Check the files and list what would change, but change nothing.
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Also accept clients without a user name, with the permissions that --acl gives them. It needs --network.
    #[arg(long, requires = "acl", requires = "network")]
    pub(super) anonymous: bool,
    /// Accept anonymous clients from this network, like 10.0.0.0/8; repeatable. 0.0.0.0/0 and ::/0 are all addresses.
    #[arg(long, value_name = "NETWORK", requires = "anonymous")]
    pub(super) network: Vec<String>,
    /// Let users that have rules but no password log in with a certificate from one of the hub's CAs.
    #[arg(long = "by-ca")]
    pub(super) by_authority: bool,
    /// EMQX's `authorization.no_match` is `allow`: permit what no rule matches.
    #[arg(long, requires = "acl")]
    pub(super) emqx_allow_unmatched: bool,
    /// EMQX hashed the passwords with PBKDF2. Give its function and iterations, like sha256:4096.
    #[arg(long, value_name = "FUNCTION:ITERATIONS", requires = "emqx")]
    pub(super) emqx_pbkdf2: Option<String>,
}

pub(super) async fn run(rest: &mut Rest, args: &ImportArgs) -> Result<(), CliError> {
    let mut report = Report::default();
    let input = Input::read(args, &mut report);
    report.check()?;
    let existing = existing_clients(rest, &input).await?;
    let plan = plan::make(&input, args, &existing, &mut report)?;
    let anonymous = match &plan.anonymous {
        Some(rules) => Some(anonymous_setting(rest, rules, args, &mut report).await?),
        None => None,
    };
    report.check()?;
    report.print();
    let count = plan.writes.len();
    let updated = plan.writes.iter().filter(|write| write.before.is_some()).count();
    let counts = format!("{} new, {updated} updated", count - updated);
    if args.dry_run {
        say!("{count} clients would be imported: {counts}. Nothing was changed.");
        return Ok(());
    }
    if let Some(put) = anonymous {
        rest.call(put).await?;
    }
    write_clients(rest, &plan.writes).await?;
    say!("{count} clients are imported: {counts}");
    Ok(())
}

/// The imported clients that the hub has already.
async fn existing_clients(rest: &mut Rest, input: &Input) -> Result<BTreeMap<String, Client>, CliError> {
    let names = rest.call(Call::new(Method::GET, &["hub", "mqtt", "clients"])).await?.json()?;
    let names: BTreeSet<&str> = names.as_array().into_iter().flatten().filter_map(Value::as_str).collect();
    let mut existing = BTreeMap::new();
    for user in input.users.iter().filter(|user| names.contains(user.name.as_str())) {
        existing.extend(Client::find(rest, &user.name).await?.map(|client| (user.name.clone(), client)));
    }
    Ok(existing)
}

/// The request that stores the rule for anonymous clients, beside the setting's other rules.
async fn anonymous_setting(
    rest: &mut Rest,
    rules: &Rules,
    args: &ImportArgs,
    report: &mut Report,
) -> Result<Call, CliError> {
    let (setting, name) = ANONYMOUS;
    let path = ["hub", "settings", setting];
    let reply = rest.call(Call::new(Method::GET, &path)).await?;
    let mut rule = json!(rules);
    rule["networks"] = json!(args.network);
    report.note(
        "--anonymous",
        format!("clients without a user name are accepted: {setting} gets the rule {name} = {rule}"),
    );
    let mut value = reply.json()?.as_object().cloned().unwrap_or_default();
    value.insert(name.to_owned(), rule);
    let value = Value::Object(value);
    for problem in fleetline_settings::find(setting).into_iter().flat_map(|form| form.problems(&value)) {
        report.error("--anonymous", problem);
    }
    Call::new(Method::PUT, &path).json(&value).if_match(reply.header("etag").unwrap_or("*"))
}

async fn write_clients(rest: &mut Rest, writes: &[Write]) -> Result<(), CliError> {
    // If a node is silent, waiting for it once covers all earlier changes too.
    let last_update = writes.iter().rposition(|write| write.before.is_some());
    for (done, write) in writes.iter().enumerate() {
        let request = store(&write.name, write.before.as_ref(), &write.body);
        let request = if last_update == Some(done) { request } else { request.query("wait", "false") };
        if let Err(error) = rest.call(request).await {
            say!(
                "{done} of {} clients are imported. Run the same command again to import the rest.",
                writes.len()
            );
            return Err(error);
        }
    }
    Ok(())
}

//! Resolves, once and before any command runs, which hub the command acts on.
//!
//! A hub is named by a context, or by a connection string with `--https`. Commands of the REST API can use both. All other
//! commands need the context's certificates, and so does a new command unless it is declared here or has `--connection-string`.
//!
//! Invariant: if the most explicit name is one that the command can't honor, the command is refused.

use clap::parser::ValueSource;
use clap::{ArgMatches, Command};
use fleetline_cli::{CliError, ContextArgs, HubArgs, NamedContexts};
use fleetline_node::development::{EMULATOR_KEY, KEY};
use fleetline_saved::variable;

use crate::conventions::Chosen;

const CONNECTION_STRING: &str = "FLEETLINE_HUB_CONNECTION_STRING";
/// The value of `FLEETLINE_CONTEXT` in the container images.
const IMAGE_CONTEXT: &str = "/var/lib/fleetline/client";
const PUBLIC_KEYS: [&str; 2] = [KEY, EMULATOR_KEY];

/// The commands that act on no hub, or on a node of this machine. They ignore connection strings and `fleetline context use`.
const LOCAL: [&str; 21] = [
    "backup list",
    "backup prune",
    "backup verify",
    "cluster context",
    "cluster prepare",
    "completions",
    "context",
    "demo",
    "dev",
    "functions new",
    "functions start",
    "functions workers",
    "manual",
    "ready",
    "recover",
    "reference",
    "restore",
    "serve",
    "workflows check",
    "workflows eval",
    "workflows run",
];
/// The commands that inherit `--connection-string`, but read the stream with the context's certificates.
const STREAM_READERS: [&str; 1] = ["device monitor"];

/// How explicitly something was named.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Named {
    No,
    ByVariable,
    ByFlag,
}

impl Named {
    fn of(has_flag: bool, has_variable: bool) -> Named {
        match (has_flag, has_variable) {
            (true, _) => Named::ByFlag,
            (false, true) => Named::ByVariable,
            (false, false) => Named::No,
        }
    }
}

/// The context that the chosen command uses.
pub fn resolve(root: &Command, matches: &ArgMatches, given: ContextArgs) -> Result<ContextArgs, CliError> {
    let chosen = Chosen::of(root, matches);
    let named = Named::of(is_given(&chosen, "context"), variable("FLEETLINE_CONTEXT").is_some());
    let is_local = LOCAL.iter().any(|path| chosen.is_below(path));
    if is_local && !chosen.is_below("ready") {
        return Ok(given);
    }
    let mut context = given;
    if named != Named::No {
        // A path is never a name, so it works even if the file of names is damaged.
        if context.context.components().count() == 1 {
            context.context = NamedContexts::read()?.resolve(&context.context)?;
        }
    } else if !is_local && let Some((name, directory)) = NamedContexts::read()?.current()? {
        if context.context.exists() && context.context.canonicalize().ok() != directory.canonicalize().ok() {
            fleetline_cli::output::progress(format!(
                "the default context is {name}, not {}",
                context.context.display()
            ));
        }
        context.context = directory.to_owned();
    }
    if is_local {
        return Ok(context);
    }
    if !chosen.has("connection_string") || STREAM_READERS.iter().any(|path| chosen.is_below(path)) {
        check_certificates(&chosen, &context, named)?;
    } else if is_given(&chosen, "policy") {
        check_policy(&chosen, &context, named)?;
    } else {
        check_connection_string(&chosen, &context, named)?;
    }
    Ok(context)
}

/// Whether the user named the context. The variable that the images set is only a default.
pub fn names_context(chosen: &Chosen<'_>) -> bool {
    is_given(chosen, "context") || variable("FLEETLINE_CONTEXT").is_some_and(|path| path != IMAGE_CONTEXT)
}

/// Whether the context directory is known not to exist. That of another user may only be unreadable.
pub fn is_missing(context: &ContextArgs) -> bool {
    matches!(context.context.try_exists(), Ok(false))
}

fn is_given(chosen: &Chosen<'_>, id: &str) -> bool {
    chosen.matches.try_contains_id(id).unwrap_or(false)
        && chosen.matches.value_source(id) == Some(ValueSource::CommandLine)
}

/// The connection string and the HTTPS address, from flags or else from variables.
fn named_hub(chosen: &Chosen<'_>) -> Result<HubArgs, CliError> {
    let flag = |id: &str| {
        let value = chosen.matches.try_get_one::<String>(id).ok().flatten();
        value.filter(|_| is_given(chosen, id)).cloned()
    };
    let connection_string = match flag("connection_string") {
        Some(text) => Some(text),
        None => fleetline_saved::secret(CONNECTION_STRING, variable).map_err(CliError::Usage)?,
    };
    let https = flag("https").or_else(|| variable("FLEETLINE_HTTPS"));
    Ok(HubArgs { connection_string, https, ..HubArgs::default() })
}

/// Checks a command that connects with the context's certificates.
fn check_certificates(
    chosen: &Chosen<'_>,
    context: &ContextArgs,
    context_named: Named,
) -> Result<(), CliError> {
    let hub_named = Named::of(is_given(chosen, "connection_string") || is_given(chosen, "https"), true);
    if context_named > hub_named {
        return Ok(());
    }
    let hub = named_hub(chosen)?;
    if hub.connection_string.is_none() && hub.https.is_none() {
        return Ok(());
    }
    // A context that can't be compared counts if it was named too.
    let is_trusted = hub.connection_string.is_none() || context_named == hub_named || names_context(chosen);
    let (command, directory) = (&chosen.path, context.context.display());
    let is_same = hub.is_hub_of(context, &PUBLIC_KEYS)?;
    if is_same.unwrap_or(is_trusted) {
        if is_same.is_none() && !is_missing(context) {
            fleetline_cli::output::progress(format!(
                "warning: the context {directory} is assumed to belong to the named hub"
            ));
        }
        return Ok(());
    }
    Err(CliError::Usage(format!(
        "`fleetline {command}` needs a context, and {directory} is not that of the hub which the connection string or \
         HTTPS address names\nhint: name the hub's context with --context, without --connection-string and --https"
    )))
}

/// Checks a REST command with `--policy`, which takes the hub from the context and ignores the connection string.
fn check_policy(chosen: &Chosen<'_>, context: &ContextArgs, context_named: Named) -> Result<(), CliError> {
    if context_named > Named::of(is_given(chosen, "connection_string"), true) {
        return Ok(());
    }
    let hub = named_hub(chosen)?;
    let differs = |hub: &HubArgs| matches!(hub.is_hub_of(context, &PUBLIC_KEYS), Ok(Some(false)));
    // The command follows --https, so that address alone is no conflict.
    if hub.connection_string.is_some() && differs(&hub) && differs(&HubArgs { https: None, ..hub }) {
        let directory = context.context.display();
        let problem = format!(
            "--policy uses the context {directory}, but the connection string seems to name a different hub"
        );
        if is_given(chosen, "connection_string") {
            return Err(CliError::Usage(format!(
                "{problem}\nhint: leave out --policy or --connection-string"
            )));
        }
        // The flag overrides the variable, as --context does.
        fleetline_cli::output::progress(format!("warning: {problem}"));
    }
    Ok(())
}

/// Checks a REST command without `--policy`, which prefers the connection string to the context.
fn check_connection_string(
    chosen: &Chosen<'_>,
    context: &ContextArgs,
    context_named: Named,
) -> Result<(), CliError> {
    let hub_named = Named::of(is_given(chosen, "connection_string"), true);
    if context_named < hub_named || !names_context(chosen) {
        return Ok(());
    }
    let hub = named_hub(chosen)?;
    if hub.connection_string.is_none() {
        return Ok(());
    }
    let directory = context.context.display();
    let problem = match hub.is_hub_of(context, &PUBLIC_KEYS)? {
        Some(false) => {
            format!("the context {directory} and the connection string seem to name different hubs")
        }
        None if is_missing(context) => format!("the context {directory} does not exist"),
        _ => return Ok(()),
    };
    // Both may mean the same hub, because a hub has more addresses and keys than hub.json lists.
    if context_named == hub_named {
        fleetline_cli::output::progress(format!("warning: {problem}; the connection string is used"));
        return Ok(());
    }
    Err(CliError::Usage(format!(
        "{problem}\nhint: give either a context (--context, FLEETLINE_CONTEXT) or a connection string \
         (--connection-string, {CONNECTION_STRING})"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_listed_commands_exist() {
        let root = crate::program();
        for path in LOCAL.into_iter().chain(STREAM_READERS) {
            assert!(
                path.split(' ').try_fold(&root, |command, name| command.find_subcommand(name)).is_some(),
                "{path}"
            );
        }
    }
}

//! Resolves, once and before any command runs, which hub the command acts on.
//!
//! A hub is named by a context, or by a connection string with `--https`. Commands of the REST API can use both. All other
//! commands need the context's certificates, and so does a new command unless it is declared here or has `--connection-string`.
//!
//! Invariant: a command is refused only if a name that it ignores is known to belong to another hub.

use clap::parser::ValueSource;
use clap::{ArgMatches, Command};
use fleetline_cli::{CliError, ContextArgs, HubArgs, NamedContexts};
use fleetline_saved::variable;

use crate::conventions::Chosen;

const CONNECTION_STRING: &str = "FLEETLINE_HUB_CONNECTION_STRING";
/// The value of `FLEETLINE_CONTEXT` in the container images.
const IMAGE_CONTEXT: &str = "/var/lib/fleetline/client";

/// The commands that act on no hub, or on a node of this machine. They ignore connection strings and `fleetline context use`.
const LOCAL: [&str; 23] = [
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
    "store",
    "verify check",
    "workflows check",
    "workflows eval",
    "workflows run",
];
/// The commands that inherit `--connection-string`, but read the stream with the context's certificates.
const STREAM_READERS: [&str; 2] = ["device monitor", "verify"];

/// The context that the chosen command uses.
pub fn resolve(root: &Command, matches: &ArgMatches, given: ContextArgs) -> Result<ContextArgs, CliError> {
    let chosen = Chosen::of(root, matches);
    let is_local = LOCAL.iter().any(|path| chosen.is_below(path));
    if is_local && !chosen.is_below("ready") {
        return Ok(given);
    }
    let mut context = given;
    if is_given(&chosen, "context") || variable("FLEETLINE_CONTEXT").is_some() {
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
    if !is_local {
        check_same_hub(&chosen, &context)?;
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

/// Whether the command is `audit`, and uses the context's certificate. It ignores a connection string in a variable, unless there
/// is no context.
pub fn audits_with_certificate(chosen: &Chosen<'_>, context: &ContextArgs) -> bool {
    let names_policy = is_given(chosen, "policy") || is_given(chosen, "connection_string");
    chosen.is_below("audit") && !names_policy && !is_missing(context)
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

/// Compares the context with the connection string and the HTTPS address, if the command ignores either side.
fn check_same_hub(chosen: &Chosen<'_>, context: &ContextArgs) -> Result<(), CliError> {
    let has_flag = |id: &str| is_given(chosen, id);
    let is_rest = chosen.has("connection_string")
        && !STREAM_READERS.iter().any(|path| chosen.is_below(path))
        && !audits_with_certificate(chosen, context);
    let uses_context = !is_rest || has_flag("policy");
    // REST commands take their CA from the context, so many scripts name both. There, only an ignored flag is worth the requests.
    let may_conflict = match (is_rest, uses_context) {
        (true, true) => has_flag("connection_string"),
        (true, false) => has_flag("context") && !has_flag("connection_string"),
        (false, _) => !has_flag("context") || has_flag("connection_string") || has_flag("https"),
    };
    if !may_conflict {
        return Ok(());
    }
    let hub = named_hub(chosen);
    // A REST command follows an address without a connection string, and takes only its key from the context.
    if is_rest && !hub.as_ref().is_ok_and(|hub| hub.connection_string.is_some()) {
        return Ok(());
    }
    let directory = context.context.display();
    // A malformed name is an error only for a command that uses it.
    let doubt = match hub.and_then(|hub| hub.is_hub_of(context)).ok().flatten() {
        Some(true) => return Ok(()),
        Some(false) => {
            let hint = if uses_context {
                "this command needs a context: name it with --context, without --connection-string and --https"
            } else {
                "this command prefers the connection string: leave out --context, or unset the connection string"
            };
            return Err(CliError::Usage(format!(
                "the context {directory} and the connection string or HTTPS address name different hubs\nhint: {hint}"
            )));
        }
        // The command waits for the node that writes the context, or fails.
        None if uses_context && is_missing(context) => return Ok(()),
        None if is_missing(context) => "does not exist",
        None => "can't be compared with the connection string or HTTPS address, because a hub ID is unknown",
    };
    let used = if uses_context { "context" } else { "connection string" };
    fleetline_cli::output::progress(format!("warning: the context {directory} {doubt}; the {used} is used"));
    Ok(())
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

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
    let has_flag = chosen.matches.value_source("context") == Some(ValueSource::CommandLine);
    let named = Named::of(has_flag, variable("FLEETLINE_CONTEXT").is_some());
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
    if !is_local {
        check_one_hub(&chosen, &context, named)?;
    }
    Ok(context)
}

/// Refuses a command that would use one of two different hubs, although the other was named at least as explicitly.
fn check_one_hub(chosen: &Chosen<'_>, context: &ContextArgs, context_named: Named) -> Result<(), CliError> {
    let flag = |id: &str| {
        let value = chosen.matches.try_get_one::<String>(id).ok().flatten();
        value.filter(|_| chosen.matches.value_source(id) == Some(ValueSource::CommandLine)).cloned()
    };
    let (string_flag, https_flag) = (flag("connection_string"), flag("https"));
    let uses_rest =
        chosen.has("connection_string") && !STREAM_READERS.iter().any(|path| chosen.is_below(path));
    let has_flag = string_flag.is_some() || https_flag.is_some();
    // A flag overrides the variables. The REST API follows them anyway, so only --context can contradict them there.
    let is_settled = if uses_rest {
        context_named != Named::ByFlag || string_flag.is_some()
    } else {
        context_named == Named::ByFlag && !has_flag
    };
    if is_settled {
        return Ok(());
    }
    let connection_string = match (flag("policy"), string_flag) {
        (Some(_), _) => None,
        (None, Some(text)) => Some(text),
        (None, None) => fleetline_saved::secret(CONNECTION_STRING, variable).map_err(CliError::Usage)?,
    };
    let hub = HubArgs {
        connection_string,
        https: https_flag.or_else(|| variable("FLEETLINE_HTTPS")),
        ..HubArgs::default()
    };
    if hub.connection_string.is_none() && (uses_rest || hub.https.is_none()) {
        return Ok(());
    }
    // A context without hub.json can't be compared, so it counts if it was named as explicitly.
    let is_trusted = hub.connection_string.is_none() || context_named >= Named::of(has_flag, true);
    if hub.is_hub_of(context, &[KEY, EMULATOR_KEY])?.unwrap_or(is_trusted) {
        return Ok(());
    }
    let (command, directory) = (&chosen.path, context.context.display());
    Err(CliError::Usage(if uses_rest {
        format!(
            "--context {directory} and {CONNECTION_STRING} name different hubs\nhint: unset the variable, or give the \
             connection string with --connection-string"
        )
    } else {
        format!(
            "`fleetline {command}` needs a context, and {directory} is not that of the hub which the connection string or \
             HTTPS address names\nhint: name the hub's context with --context, without --connection-string and --https"
        )
    }))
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

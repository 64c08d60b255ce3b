//! The conventions of all commands, which are added to their definitions here: grouped help, standard nouns and verbs, `--yes`
//! and `--output`.
//!
//! Invariant: it only adds. Every command keeps its meaning, and no command starts to ask for confirmation.

#[cfg(test)]
mod tests;

use std::ffi::OsString;
use std::fmt::Write as _;

use clap::error::ErrorKind;
use clap::{Arg, ArgAction, ArgMatches, Command};
use fleetline_cli::output::Format;

/// The sections of the main help.
const GROUPS: &[(&str, &[&str])] = &[
    ("Get started", &["dev", "serve", "demo", "console", "connection-string", "ca-certificate"]),
    ("Devices", &["device", "alarm", "enroll", "query", "index", "job", "config", "update", "rollout"]),
    ("Messages", &["stream", "mqtt", "route", "endpoint", "dead-letter", "loss"]),
    ("Apps", &["functions", "workflows", "signalr"]),
    ("Configuration and access", &["apply", "export", "hub", "client", "audit"]),
    ("Operations", &["cluster", "ready", "verify", "backup", "restore", "recover", "store"]),
    ("This tool", &["context", "completions"]),
];
/// The section of the commands that [`GROUPS`] lacks.
const UNGROUPED: &str = "Other commands";

/// The standard verb for a verb of any noun.
const VERBS: [(&str, &str); 3] = [("add", "create"), ("remove", "delete"), ("status", "show")];
/// The standard names of single commands.
const ALIASES: &[(&str, &[&str])] = &[
    ("client", &["certificate"]),
    ("client revoke", &["delete"]),
    ("config", &["configuration"]),
    ("config apply", &["create", "update"]),
    ("endpoint set", &["create", "update"]),
    ("functions", &["function"]),
    ("hub settings set", &["update"]),
    ("mqtt rule set", &["create", "update"]),
    ("rollout start", &["create"]),
    ("route set", &["create", "update"]),
    ("stream group reset", &["update"]),
    ("update", &["firmware"]),
    ("workflows", &["workflow"]),
];

/// The commands that print text by default, and take a [`Format`].
const TEXT_COMMANDS: &[&str] = &[
    "backup create",
    "backup list",
    "backup prune",
    "backup verify",
    "client create",
    "cluster ca",
    "cluster move-rate",
    "cluster replicas",
    "cluster retention",
    "cluster token",
    "cluster tokens",
    "cluster upgrade",
    "connection-string",
    "console",
    "context list",
    "device commands",
    "device create",
    "device modules create",
    "device send",
    "device update",
    "device withdraw",
    "enroll device",
    "enroll group",
    "enroll key",
    "enroll scope",
    "functions deploy",
    "functions invoke",
    "functions keys",
    "functions logs",
    "functions move-checkpoint",
    "functions restart",
    "functions rollback",
    "functions settings",
    "hub permissions",
    "hub rotate-key",
    "hub settings list",
    "hub top",
    "job cancel",
    "job invoke",
    "job retry",
    "job twin",
    "mqtt client create",
    "mqtt client list",
    "mqtt client password",
    "mqtt client update",
    "mqtt retained",
    "mqtt rule list",
    "mqtt session list",
    "mqtt sessions",
    "mqtt slow",
    "mqtt subscribe",
    "rollout advance",
    "rollout cancel",
    "rollout pause",
    "rollout remove",
    "rollout resume",
    "rollout retry",
    "rollout start",
    "rollout stop",
    "signalr connection-string",
    "store check",
    "stream group list",
    "stream group reset",
    "stream group show",
    "stream groups",
    "update token",
];
/// The commands that print a JSON document by default.
const JSON_COMMANDS: &[&str] =
    &["device invoke", "device twin", "enroll show", "hub settings show", "mqtt client show", "route show"];
/// It writes a file, which has no table form.
const FILE_COMMAND: &str = "export";

const OUTPUT: &str = "output_format";
const JSON: &str = "json";
/// The ID of a `--json` that is added here.
const ADDED_JSON: &str = "output_json";

/// The command that the user has chosen.
pub struct Chosen<'a> {
    /// Its words after `fleetline`, without aliases.
    pub path: String,
    /// Its arguments, including the inherited arguments.
    pub matches: &'a ArgMatches,
    /// The command and those above it.
    commands: Vec<&'a Command>,
}

impl<'a> Chosen<'a> {
    /// Follows the subcommands in `matches`.
    pub fn of(root: &'a Command, mut matches: &'a ArgMatches) -> Chosen<'a> {
        let (mut command, mut commands, mut names) = (root, vec![root], Vec::new());
        while let Some((name, below)) = matches.subcommand()
            && let Some(found) = command.find_subcommand(name)
        {
            (command, matches) = (found, below);
            commands.push(found);
            names.push(found.get_name());
        }
        Chosen { path: names.join(" "), matches, commands }
    }

    /// Whether it is this command, or one of its subcommands.
    pub fn is_below(&self, path: &str) -> bool {
        self.path.strip_prefix(path).is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
    }

    /// Whether it has or inherits the argument with this ID.
    pub fn has(&self, id: &str) -> bool {
        let mut commands = self.commands.iter().rev().enumerate();
        commands.any(|(above, command)| {
            command
                .get_arguments()
                .any(|argument| argument.get_id() == id && (above == 0 || argument.is_global_set()))
        })
    }

    fn is_on(&self, id: &str) -> bool {
        self.has(id) && self.matches.get_flag(id)
    }

    fn output(&self) -> Option<&str> {
        self.has(OUTPUT).then(|| self.matches.get_one::<String>(OUTPUT)).flatten().map(String::as_str)
    }

    /// The format for a command without a `--json` of its own.
    pub fn format(&self) -> Format {
        match self.output() {
            Some("table") if JSON_COMMANDS.contains(&self.path.as_str()) => Format::Fields,
            Some("table") => Format::Text,
            output if self.has(ADDED_JSON) && (output.is_some() || self.is_on(ADDED_JSON)) => Format::Json,
            _ => Format::Text,
        }
    }
}

/// Adds the conventions to the definitions of all commands.
pub fn apply(root: Command) -> Command {
    let root = with_conventions(root, "", &[]);
    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n{}\nOptions:\n{{options}}{{after-help}}",
        grouped_commands(&root)
    );
    root.help_template(template)
}

fn grouped_commands(root: &Command) -> String {
    let visible = || root.get_subcommands().filter(|command| !command.is_hide_set());
    let width = visible().map(|command| command.get_name().len()).max().unwrap_or_default();
    let is_grouped = |name: &str| GROUPS.iter().any(|(_, names)| names.contains(&name));
    let others: Vec<&str> = visible().map(Command::get_name).filter(|name| !is_grouped(name)).collect();
    let mut text = String::new();
    let mut add = |heading: &str, names: &[&str]| {
        _ = writeln!(text, "\n{heading}:");
        for command in names.iter().filter_map(|name| root.find_subcommand(name)) {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            let aliases: String =
                command.get_visible_aliases().map(|alias| [" [alias: ", alias, "]"].concat()).collect();
            _ = writeln!(text, "  {:width$}  {about}{aliases}", command.get_name());
        }
    };
    for (heading, names) in GROUPS {
        add(heading, names);
    }
    if !others.is_empty() {
        add(UNGROUPED, &others);
    }
    text
}

fn has_flag(command: &Command, long: &str) -> bool {
    command.get_arguments().any(|argument| argument.get_long() == Some(long))
}

/// `siblings` has the names of the commands beside this command.
fn with_conventions(mut command: Command, path: &str, siblings: &[String]) -> Command {
    let verb = VERBS.iter().filter(|(verb, _)| *verb == command.get_name()).map(|(_, standard)| *standard);
    let single =
        ALIASES.iter().filter(|(named, _)| *named == path).flat_map(|(_, names)| names.iter().copied());
    let is_free = |alias: &&str| !siblings.iter().any(|name| name == alias);
    let aliases: Vec<&'static str> = verb.chain(single).filter(is_free).collect();
    command = command.visible_aliases(aliases);
    if command.get_name_and_visible_aliases().contains(&"delete") && !has_flag(&command, "yes") {
        // The command never asks, but a script can pass --yes to every `delete`.
        command = command.arg(Arg::new("yes").long("yes").action(ArgAction::SetTrue).hide(true));
    }
    let names: Vec<String> = command
        .get_subcommands()
        .flat_map(|below| std::iter::once(below.get_name()).chain(below.get_all_aliases()))
        .map(str::to_owned)
        .collect();
    with_output(command, path).mut_subcommands(|below| {
        let path = format!("{path} {}", below.get_name());
        with_conventions(below, path.trim_start(), &names)
    })
}

fn with_output(command: Command, path: &str) -> Command {
    let is_inherited =
        command.get_arguments().find(|argument| argument.get_id() == JSON).map(Arg::is_global_set);
    let prints_json = JSON_COMMANDS.contains(&path);
    let is_listed = prints_json || TEXT_COMMANDS.contains(&path);
    if (is_inherited.is_none() && !is_listed) || has_flag(&command, "output") {
        return command;
    }
    let help = if prints_json {
        "The format of the data. The default is json"
    } else {
        "The format of the data. `--output json` is the same as --json"
    };
    let formats = if path == FILE_COMMAND { vec![JSON] } else { vec!["table", JSON] };
    let output = Arg::new(OUTPUT).long("output").value_name("FORMAT").value_parser(formats);
    let command = command.arg(output.help(help).help_heading(None).global(is_inherited == Some(true)));
    if is_inherited.is_some() {
        return command;
    }
    let json = Arg::new(ADDED_JSON).long(JSON).action(ArgAction::SetTrue).help("Print the data as JSON");
    command.arg(json.help_heading(None))
}

/// Parses the command line. For a command with its own `--json`, `--output json` turns that flag on.
pub fn parse(root: &mut Command, mut words: Vec<OsString>) -> Result<ArgMatches, clap::Error> {
    let matches = root.try_get_matches_from_mut(words.iter())?;
    let chosen = Chosen::of(root, &matches);
    let has_json = chosen.is_on(JSON) || chosen.is_on(ADDED_JSON);
    let (contradicts, lacks_json) = (
        has_json && chosen.output() == Some("table"),
        !has_json && chosen.output() == Some(JSON) && chosen.has(JSON),
    );
    if contradicts {
        return Err(root.error(ErrorKind::ArgumentConflict, "--json contradicts --output table"));
    }
    let is_output = |word: &OsString| word == "--output" || word == "--output=json";
    let Some(place) = words.iter().position(is_output).filter(|_| lacks_json) else { return Ok(matches) };
    words.insert(place, "--json".into());
    root.try_get_matches_from_mut(words)
}

//! Walks all commands, and checks that each follows the conventions.

use super::*;
use crate::program;

/// The commands without `--output` whose data is a file with a format of its own, such as PEM.
const FILE_COMMANDS: &[&str] =
    &["ca-certificate", "cluster key", "cluster prepare", "completions", "device export", "update keygen"];
/// The commands without `--output` that print only progress, instructions, or a confirmation of their work. A command that
/// prints a value which scripts need, such as an ID or a key, doesn't belong here.
const MESSAGE_COMMANDS: &[&str] = &[
    "alarm unmute",
    "client revoke",
    "cluster context",
    "cluster decommission",
    "cluster drain",
    "cluster evict",
    "cluster init",
    "cluster join",
    "cluster maintenance",
    "cluster recover",
    "cluster replace",
    "cluster resume",
    "cluster rolling-restart",
    "cluster shrink",
    "cluster transfer-leader",
    "cluster undrain",
    "cluster unpin-leaders",
    "config apply",
    "config remove",
    "context create",
    "context delete",
    "context use",
    "dead-letter delete",
    "dead-letter resend",
    "demo",
    "dev",
    "device delete",
    "device import",
    "device modules delete",
    "device simulate",
    "endpoint delete",
    "endpoint discard",
    "endpoint pause",
    "endpoint replay",
    "endpoint resume",
    "endpoint set",
    "endpoint skip",
    "enroll delete",
    "enroll delete-registration",
    "enroll disable",
    "enroll enable",
    "enroll issuer",
    "enroll rotate-key",
    "functions delete",
    "functions disable",
    "functions enable",
    "functions new",
    "functions start",
    "functions workers install",
    "hub end-sessions",
    "hub settings set",
    "index add",
    "index remove",
    "mqtt client delete",
    "mqtt import",
    "mqtt publish",
    "mqtt rule delete",
    "mqtt rule set",
    "mqtt session delete",
    "mqtt session disconnect",
    "ready",
    "recover",
    "restore",
    "route delete",
    "route import",
    "route set",
    "serve",
    "stream create",
    "stream delete",
    "stream group delete",
    "stream produce",
    "stream update",
    "update add",
    "update import-tokens",
    "update remove",
    "update revoke-token",
    "update sign",
];

/// All visible commands with their paths, and with their inherited arguments.
fn all() -> Vec<(String, Command)> {
    let mut root = program();
    root.build();
    let mut found = vec![(String::new(), root)];
    let mut next = 0;
    while let Some((path, command)) = found.get(next).cloned() {
        for below in
            command.get_subcommands().filter(|below| !below.is_hide_set() && below.get_name() != "help")
        {
            found.push((format!("{path} {}", below.get_name()).trim_start().to_owned(), below.clone()));
        }
        next += 1;
    }
    found
}

fn parsed(line: &str) -> Result<ArgMatches, clap::Error> {
    parse(&mut program(), format!("fleetline {line}").split(' ').map(OsString::from).collect())
}

#[test]
fn every_command_follows_the_conventions() {
    let mut faults = Vec::new();
    for (path, command) in all() {
        let mut require = |holds: bool, rule: &str| {
            if !holds {
                faults.push(format!("fleetline {path}: {rule}"));
            }
        };
        let about = command.get_about().map(ToString::to_string).unwrap_or_default();
        require(!about.is_empty(), "it needs a description");
        let has_output = command.get_arguments().any(|argument| argument.get_id() == OUTPUT);
        let prints_file = FILE_COMMANDS.contains(&path.as_str());
        let prints_data = ["list", "show", "status"].contains(&command.get_name())
            || ["Lists ", "Shows "].iter().any(|verb| about.starts_with(verb))
            || (about.to_lowercase().contains("prints ") && !prints_file)
            || has_flag(&command, JSON);
        if !command.has_subcommands() {
            require(has_output || !prints_data, "it prints data, so it needs --json and --output");
        }
        if !command.is_subcommand_required_set() {
            let is_exempt = prints_file || MESSAGE_COMMANDS.contains(&path.as_str());
            require(
                has_output != is_exempt,
                "it needs either --output, or an entry in MESSAGE_COMMANDS or FILE_COMMANDS",
            );
        }
        require(!has_output || has_flag(&command, JSON), "--output needs --json");
        for (verb, standard) in VERBS {
            let lacks_standard = command.get_subcommands().any(|below| below.get_name() == verb)
                && command.find_subcommand(standard).is_none();
            require(!lacks_standard, "its verbs must be list, show, create, update and delete");
        }
        for verb in ["ls", "get", "describe", "edit", "rm", "del", "destroy"] {
            require(
                command.find_subcommand(verb).is_none(),
                "its verbs must be list, show, create, update and delete",
            );
        }
        require(
            command.find_subcommand("set").is_none() || command.find_subcommand("update").is_some(),
            "`set` needs the alias `update`",
        );
        require(
            command.find_subcommand("create").is_none() || command.find_subcommand("list").is_some(),
            "what can be created needs `list`",
        );
        require(
            command.find_subcommand("delete").is_none_or(|delete| has_flag(delete, "yes")),
            "`delete` needs --yes",
        );
    }
    assert_eq!(faults, [""; 0]);
}

#[test]
fn the_listed_commands_exist() {
    let paths: Vec<String> = all().into_iter().map(|(path, _)| path).collect();
    let grouped = GROUPS.iter().flat_map(|(_, names)| names.iter());
    let aliased = ALIASES.iter().map(|(path, _)| path);
    let formats = [TEXT_COMMANDS, JSON_COMMANDS, FILE_COMMANDS, MESSAGE_COMMANDS];
    for path in grouped.chain(aliased).chain(formats.into_iter().flatten()) {
        assert!(paths.iter().any(|found| found == path), "{path}");
    }
}

#[test]
fn the_help_has_every_command_in_a_group() {
    let help = program().render_help().to_string();
    assert!(help.contains("\nDevices:\n  device ") && help.contains("--context"), "{help}");
    assert!(!help.contains(UNGROUPED), "add the new command to GROUPS: {help}");
}

#[test]
fn standard_names_mean_the_same_commands() {
    for (standard, own) in [
        ("firmware list", "update list"),
        ("configuration delete a", "config remove a"),
        ("function show a", "functions status a"),
        ("certificate list", "client list"),
        ("route update a --endpoint b", "route set a --endpoint b"),
    ] {
        assert_eq!(parsed(standard).unwrap(), parsed(own).unwrap(), "{standard}");
    }
    assert!(parsed("device delete a --yes").is_ok());
}

#[test]
fn output_chooses_the_format() {
    let root = program();
    for (line, own_json, format) in [
        ("device list --output json", true, Format::Text),
        ("device list --output=json --json", true, Format::Text),
        ("device list --output table", false, Format::Text),
        ("workflows --output json list", true, Format::Text),
        ("workflows list --output=json", true, Format::Text),
        ("apply a --check --output json", true, Format::Text),
        ("export --output json", true, Format::Text),
        ("mqtt sessions", false, Format::Text),
        ("mqtt sessions --json", false, Format::Json),
        ("mqtt sessions --output json", false, Format::Json),
        ("functions invoke a f --output json", false, Format::Json),
        ("job retry a --output table", false, Format::Text),
        ("route show a", false, Format::Text),
        ("route show a --output table", false, Format::Fields),
    ] {
        let matches = parsed(line).unwrap_or_else(|error| panic!("{line}: {error}"));
        let chosen = Chosen::of(&root, &matches);
        assert_eq!((chosen.is_on(JSON), chosen.format()), (own_json, format), "{line}");
    }
    for line in ["device list --output table --json", "device list --output yaml", "export --output table"] {
        assert!(parsed(line).is_err(), "{line}");
    }
}

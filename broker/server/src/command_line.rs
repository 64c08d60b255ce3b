//! Parses the command line of every command, with flags and variables cleaned by `fleetline_saved`.
//!
//! Values that configure something (paths, addresses, numbers, connection strings) lose surrounding quotes, white space and
//! byte order marks. Users' data (messages, passwords, ids, JSON) is passed on exactly as it was typed.
//!
//! An empty variable counts as unset. So does an empty flag of `serve`, or one that says how to reach the hub. Other empty
//! flags are passed on to be refused: `backup create --key ""` must not make a backup without a key.
//!
//! Not here: the `FLEETLINE_*` variables of a node's options (`broker/config`), and an empty `--join` (`empty_values`).

use std::any::TypeId;
use std::ffi::OsString;
use std::path::Path;

use clap::error::ErrorKind;
use clap::{Arg, Command, Parser};
use fleetline_saved::value;

/// The ids of text arguments that configure something. Any other text is users' data.
const SETTINGS: [&str; 10] = [
    "advertise",
    "connection_string",
    "host_names",
    "https",
    "hub_name",
    "join",
    "policy",
    "public_ports",
    "seeds",
    "zone",
];

/// As [`Parser::parse`], with the definitions in `root`, which it returns. The matches tell which values are defaults.
pub fn parse<T: Parser>(root: Command) -> (T, clap::ArgMatches, Command) {
    let (words, warnings) = clean_words(&root, std::env::args_os());
    for warning in warnings {
        fleetline_cli::output::progress(format!("warning: {warning}"));
    }
    let mut errors = Vec::new();
    let mut command = with_clean_variables(root, &mut errors);
    if let Some(flag) = misplaced_node_flag(&command, &words) {
        let text =
            format!("{flag} is a flag of a node, so put `serve` or `dev` first: `fleetline serve {flag} …`");
        command.error(ErrorKind::UnknownArgument, text).exit();
    }
    let matches = crate::conventions::parse(&mut command, words).unwrap_or_else(|error| error.exit());
    // Only for the command that runs: a node needs no connection string.
    if let Some((_, error)) = errors.iter().find(|(id, _)| lacks(&matches, id)) {
        command.error(ErrorKind::InvalidValue, error).exit();
    }
    let arguments = T::from_arg_matches(&matches).unwrap_or_else(|error| error.format(&mut command).exit());
    (arguments, matches, command)
}

/// The first word, if it is a flag of `serve`. Arguments of `docker run IMAGE` replace the image's command `serve`.
fn misplaced_node_flag<'a>(root: &Command, words: &'a [OsString]) -> Option<&'a str> {
    let name = words.get(1)?.to_str()?.split('=').next()?;
    root.find_subcommand("serve")?.get_arguments().any(|flag| is_named(flag, name)).then_some(name)
}

/// Whether the chosen command has this argument, and the command line gives no value for it.
pub fn lacks(matches: &clap::ArgMatches, id: &str) -> bool {
    // The values of a global flag are complete only in the innermost command.
    match matches.subcommand() {
        Some((_, below)) => lacks(below, id),
        None => {
            matches.try_contains_id(id).unwrap_or(false)
                && matches.value_source(id) == Some(clap::parser::ValueSource::DefaultValue)
        }
    }
}

/// clap reads variables as they are. So where the clean value differs, it replaces the variable as the argument's default.
/// `errors` gets the ids of arguments whose variable can't be used, with the reason.
fn with_clean_variables(command: Command, errors: &mut Vec<(String, String)>) -> Command {
    let with_clean_variable = |argument: Arg| {
        let Some(name) = argument.get_env().and_then(|name| name.to_str()).map(str::to_owned) else {
            return argument;
        };
        let clean = if argument.is_hide_env_values_set() {
            fleetline_saved::secret(&name, fleetline_saved::variable).unwrap_or_else(|error| {
                errors.push((argument.get_id().to_string(), error));
                Some(String::new())
            })
        } else {
            fleetline_saved::variable(&name)
        };
        if clean == std::env::var(&name).ok() {
            return argument;
        }
        let argument = argument.env(None);
        match clean {
            Some(clean) => argument.default_value(&*clean.leak()).hide_default_value(true),
            None => argument,
        }
    };
    command.mut_args(with_clean_variable).mut_subcommands(|below| with_clean_variables(below, errors))
}

/// The command line with clean values, and a warning for each flag that was left out because it is empty.
fn clean_words(root: &Command, words: impl IntoIterator<Item = OsString>) -> (Vec<OsString>, Vec<String>) {
    let mut words = words.into_iter().peekable();
    let mut out = Vec::from_iter(words.next());
    let mut warnings = Vec::new();
    let mut command = root;
    let mut above = Vec::new();
    let mut position = 0;
    while let Some(word) = words.next() {
        let text = word.to_string_lossy().into_owned();
        if text == "--" {
            out.push(word);
            break;
        }
        let (name, inline) = text.split_once('=').map_or((&*text, None), |(name, given)| (name, Some(given)));
        let mut arguments =
            std::iter::once(command).chain(above.iter().copied()).flat_map(Command::get_arguments);
        if let Some(flag) =
            arguments.find(|argument| is_named(argument, name) && argument.get_action().takes_values())
        {
            let is_value = |next: &OsString| !next.as_encoded_bytes().starts_with(b"-");
            let next = if inline.is_none() { words.next_if(is_value) } else { None };
            let given =
                inline.filter(|_| word.to_str().is_some()).or(next.as_ref().and_then(|next| next.to_str()));
            match given.and_then(|given| clean(flag, given)) {
                Some("") if may_be_left_out(command, flag) => {
                    warnings.push(format!("{name} is empty, so it is ignored"))
                }
                Some(clean) => out.push(format!("{name}={clean}").into()),
                None => out.extend(std::iter::once(word).chain(next)),
            }
        } else if let Some(below) = command.find_subcommand(&text) {
            above.push(command);
            (command, position) = (below, 0);
            out.push(word);
        } else if text.starts_with('-') {
            out.push(word);
        } else {
            let argument = command.get_positionals().nth(position);
            position += 1;
            let clean = argument.zip(word.to_str()).and_then(|(argument, given)| clean(argument, given));
            out.push(clean.map(OsString::from).unwrap_or(word));
        }
    }
    out.extend(words);
    (out, warnings)
}

fn is_named(argument: &Arg, word: &str) -> bool {
    let mut names = argument.get_long().into_iter().chain(argument.get_all_aliases().unwrap_or_default());
    names.any(|long| word.strip_prefix("--") == Some(long))
        || argument.get_short().is_some_and(|short| word == format!("-{short}"))
}

fn is_text(argument: &Arg) -> bool {
    let parsed = argument.get_value_parser().type_id();
    [TypeId::of::<String>(), TypeId::of::<(String, String)>(), TypeId::of::<OsString>()]
        .iter()
        .any(|text| parsed == *text)
}

/// The clean value of an argument, which may be empty. `None` if it stays as it was given.
fn clean<'a>(argument: &Arg, given: &'a str) -> Option<&'a str> {
    let is_setting = !is_text(argument) || SETTINGS.contains(&argument.get_id().as_str());
    let clean = value(given).unwrap_or_default();
    // The name of a file may really have quotes or blanks around it.
    (is_setting && (clean.is_empty() || clean != given) && !Path::new(given).exists()).then_some(clean)
}

/// Whether an empty value of this flag means "not set". `serve` validates its own empty texts, and never guesses its data
/// directory.
fn may_be_left_out(command: &Command, flag: &Arg) -> bool {
    flag.get_env().is_some()
        || flag.get_id() == "authority"
        || (matches!(command.get_name(), "serve" | "dev") && !is_text(flag) && flag.get_id() != "data")
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::Arguments;

    /// Words are separated by `|`.
    #[test]
    fn settings_are_cleaned_and_data_is_not() {
        for (given, expected) in [
            ("serve|--partitions|\"4\"|--listen= 127.0.0.1:1\r", "serve|--partitions=4|--listen=127.0.0.1:1"),
            ("serve|--mqtt-open|--zone|\u{feff}'west'", "serve|--mqtt-open|--zone=west"),
            ("serve|--workers||--join|''|--data|", "serve|--join=|--data="),
            (
                "--context|'c'|device|list|--https||--connection-string|\"A=b\"",
                "--context=c|device|list|--connection-string=A=b",
            ),
            ("device|send|'d'|\" hi \"|--property|'a=b'", "device|send|'d'|\" hi \"|--property|'a=b'"),
            ("mqtt|client|create|serve|--password|\"p\"", "mqtt|client|create|serve|--password|\"p\""),
            ("device|list|--ca-file|'a.pem'", "device|list|--ca-file=a.pem"),
            ("device|list|--ca-file|", "device|list"),
            ("functions|deploy|\"app\"", "functions|deploy|app"),
            ("device|send|d|--|--https|''", "device|send|d|--|--https|''"),
        ] {
            let words =
                |line: &str| format!("fleetline|{line}").split('|').map(OsString::from).collect::<Vec<_>>();
            assert_eq!(clean_words(&Arguments::command(), words(given)).0, words(expected));
        }
    }

    /// clap gives a global flag the value of any argument with the same id, as happened to `--policy` in `hub rotate-key
    /// POLICY`.
    #[test]
    fn no_argument_has_the_id_of_a_global_flag() {
        fn check(command: &Command, globals: &[&str]) {
            let mut below = globals.to_vec();
            for argument in command.get_arguments() {
                let id = argument.get_id().as_str();
                assert!(!globals.contains(&id), "{id} of {}", command.get_name());
                below.extend(argument.is_global_set().then_some(id));
            }
            command.get_subcommands().for_each(|command| check(command, &below));
        }
        check(&crate::program(), &[]);
    }
}

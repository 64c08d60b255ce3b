//! Reads the files of an import into users and rules, and recognises the format of an ACL file.

use std::collections::HashMap;

use super::report::Report;
use super::rules::{Acl, Rule, Who};
use super::source::{File, Secret, User, note_invisible};
use super::{ImportArgs, emqx_rules, emqx_users, mosquitto};

/// The formats of ACL files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Format {
    Mosquitto,
    EmqxFile,
    EmqxDatabase,
}

impl Format {
    fn of(text: &str) -> Format {
        let text = text.trim_start();
        let after_brace = text.strip_prefix('{').map(str::trim_start);
        if text.starts_with('[') || after_brace.is_some_and(|rest| rest.starts_with(['"', '}'])) {
            Format::EmqxDatabase
        } else if text.starts_with(['{', '%']) {
            Format::EmqxFile
        } else {
            Format::Mosquitto
        }
    }
}

/// Everything that the files say.
pub(super) struct Input {
    /// Each name once.
    pub(super) users: Vec<User>,
    /// `None` without an ACL file.
    pub(super) acl: Option<Acl>,
    /// Whether the rules are EMQX's, which don't apply to superusers.
    pub(super) has_emqx_rules: bool,
}

impl Input {
    pub(super) fn read(args: &ImportArgs, report: &mut Report) -> Input {
        let mut users = Vec::new();
        if let Some(file) = args.passwords.as_ref().and_then(|path| File::read(path, report)) {
            users = mosquitto::passwords(&file, report);
        }
        if let Some(file) = args.emqx.as_ref().and_then(|path| File::read(path, report)) {
            users = emqx_users::read(&file, args.emqx_pbkdf2.as_deref(), report);
        }
        let files: Vec<File> = args.acl.iter().filter_map(|path| File::read(path, report)).collect();
        let has_emqx_rules = files.iter().any(|file| Format::of(&file.text) != Format::Mosquitto);
        let (rules, named) = if has_emqx_rules {
            let rules = rules_of_emqx(&files, args.emqx_allow_unmatched, report);
            let names =
                rules.iter().flat_map(|rule| rule.who.names().into_iter().map(move |name| (rule, name)));
            let named = names.map(|(rule, name)| User::new(&rule.place, name, Secret::Missing)).collect();
            (rules, named)
        } else {
            if files.len() > 1 || args.emqx_allow_unmatched {
                report
                    .error("--acl", "several ACL files and --emqx-allow-unmatched are only for EMQX's rules");
            }
            files.first().map(|file| mosquitto::acl(file, report)).unwrap_or_default()
        };
        users.extend(named);
        for rule in &rules {
            note_invisible(&rule.place, "the topic", rule.filter.as_deref().unwrap_or_default(), report);
        }
        Input {
            users: distinct(users, report),
            acl: (!files.is_empty()).then(|| Acl::new(rules)),
            has_emqx_rules,
        }
    }
}

/// The rules in the order in which EMQX evaluates them. All JSON files together are its one built-in database.
fn rules_of_emqx(files: &[File], allows_unmatched: bool, report: &mut Report) -> Vec<Rule> {
    let mut rules = Vec::new();
    let mut database = Vec::new();
    let mut database_at = None;
    for file in files {
        match Format::of(&file.text) {
            Format::EmqxFile => rules.extend(emqx_rules::acl_conf(file, report)),
            Format::EmqxDatabase => {
                database_at.get_or_insert(rules.len());
                database.extend(emqx_rules::database(file, report));
            }
            Format::Mosquitto => report.error(&file.name, "Mosquitto's rules can't be combined with EMQX's"),
        }
    }
    database.sort_by_key(|(table, _)| *table);
    let at = database_at.unwrap_or_default();
    rules.splice(at..at, database.into_iter().map(|(_, rule)| rule));
    if allows_unmatched {
        rules.push(Rule::everything("--emqx-allow-unmatched", Who::All, true));
    } else if !rules.iter().any(|rule| rule.filter.is_none() && matches!(rule.who, Who::All)) {
        report.note(
            "--acl",
            "what no rule matches is denied. EMQX allows it by default; --emqx-allow-unmatched does too",
        );
    }
    rules
}

/// Checks the users, and keeps the first of each name.
fn distinct(all: Vec<User>, report: &mut Report) -> Vec<User> {
    let mut users = Vec::<User>::new();
    let mut positions = HashMap::<String, usize>::new();
    for user in all {
        if let Err(cause) = user.check() {
            report.error(&user.place, cause);
        }
        match positions.get(&user.name).map(|at| &users[*at]) {
            None => {
                note_invisible(&user.place, "the user name", &user.name, report);
                positions.insert(user.name.clone(), users.len());
                users.push(user);
            }
            Some(_) if user.secret == Secret::Missing => {}
            Some(first) if (&first.secret, first.is_superuser) == (&user.secret, user.is_superuser) => {
                report.note(&user.place, format!("{} is listed again, and is imported once", user.name));
            }
            Some(first) => {
                let text = format!(
                    "{} is also at {}, with other values: remove one of them",
                    user.name, first.place
                );
                report.error(&user.place, text);
            }
        }
    }
    users
}

//! Decides what an import writes, given the clients that the hub has already.
//!
//! An existing client gets the password and the allow rules of the files. It keeps everything else. Without
//! rules in the files, a new client gets only its own topics.

use std::collections::BTreeMap;

use fleetline_acl::{CLIENT_BYTES_MAX, Rules};
use serde_json::Value;

use super::super::stored::{Client, new_password, own_topics};
use super::ImportArgs;
use super::input::Input;
use super::report::Report;
use super::rules::Acl;
use super::source::{Secret, User};
use crate::CliError;

/// One client to store.
pub(super) struct Write {
    pub(super) name: String,
    pub(super) body: Value,
    pub(super) before: Option<Client>,
}

/// All that an import writes.
pub(super) struct Plan {
    pub(super) writes: Vec<Write>,
    /// The permissions of anonymous clients, if they are to be accepted.
    pub(super) anonymous: Option<Rules>,
}

/// Makes the plan. It is valid only if the report has no errors afterwards.
pub(super) fn make(
    input: &Input,
    args: &ImportArgs,
    existing: &BTreeMap<String, Client>,
    report: &mut Report,
) -> Result<Plan, CliError> {
    let mut writes = Vec::new();
    for user in &input.users {
        let before = existing.get(&user.name);
        let mut client = before.cloned().unwrap_or_default();
        match &input.acl {
            None if args.emqx.is_some() && !user.is_superuser && has_superuser_rules(&client.rules) => {
                report.note(&user.place, format!("{} is no longer a superuser", user.name));
                replace_rules(&mut client.rules, own_topics_of(user, report), &user.name, report);
            }
            None if before.is_some() => {}
            None if user.is_superuser => client.rules = superuser_rules(user, report),
            None => client.rules = own_topics_of(user, report),
            Some(_) if user.is_superuser && input.has_emqx_rules => {
                let rules = superuser_rules(user, report);
                replace_rules(&mut client.rules, rules, &user.name, report);
            }
            Some(acl) => {
                if user.is_superuser {
                    report.note(
                        &user.place,
                        format!("{} is a superuser, but gets only the ACL file's rules", user.name),
                    );
                }
                replace_rules(&mut client.rules, acl.rules_for(Some(&user.name), report), &user.name, report);
            }
        }
        client.by_authority |= args.by_authority && user.secret == Secret::Missing;
        writes.push(write(user, &client, before, report)?);
    }
    Ok(Plan { writes, anonymous: input.acl.as_ref().and_then(|acl| anonymous(acl, args, report)) })
}

fn own_topics_of(user: &User, report: &mut Report) -> Rules {
    report.note("no --acl", "a new client may publish and subscribe only below clients/NAME");
    if user.name.contains('/') {
        let text = format!(
            "the topics of {} would lie among another name's topics, so give its rules with --acl",
            user.name
        );
        report.error(&user.place, text);
    }
    own_topics()
}

const SUPERUSER_PUBLISH: [&str; 1] = ["#"];
const SUPERUSER_SUBSCRIBE: [&str; 2] = ["#", "$SYS/#"];

fn superuser_rules(user: &User, report: &mut Report) -> Rules {
    let text = format!("{} is a superuser, and may publish to # and subscribe to # and $SYS/#", user.name);
    report.note(&user.place, text);
    Rules {
        publish: SUPERUSER_PUBLISH.map(str::to_owned).into(),
        subscribe: SUPERUSER_SUBSCRIBE.map(str::to_owned).into(),
        ..Rules::default()
    }
}

fn has_superuser_rules(rules: &Rules) -> bool {
    rules.publish == SUPERUSER_PUBLISH && rules.subscribe == SUPERUSER_SUBSCRIBE
}

/// Replaces a client's rules, but keeps its deny rules.
fn replace_rules(rules: &mut Rules, imported: Rules, name: &str, report: &mut Report) {
    let before = std::mem::replace(rules, imported);
    let lists =
        [(before.deny_publish, &mut rules.deny_publish), (before.deny_subscribe, &mut rules.deny_subscribe)];
    for (old, new) in lists {
        for filter in old {
            if !new.contains(&filter) {
                report.note(name, format!("keeps its deny rule for {filter}, which the files don't have"));
                new.push(filter);
            }
        }
    }
}

fn write(
    user: &User,
    client: &Client,
    before: Option<&Client>,
    report: &mut Report,
) -> Result<Write, CliError> {
    let name = &user.name;
    let mut body = client.body();
    match &user.secret {
        Secret::Hash(hash) => body["passwordHash"] = hash.as_str().into(),
        Secret::Password(password) => body["password"] = password.as_str().into(),
        Secret::Missing if before.is_some() => {
            report
                .note(&user.place, format!("{name} has no password in the files, and keeps its credentials"));
        }
        Secret::Missing if client.by_authority => {
            report.note(
                &user.place,
                format!("{name} has no password, and logs in with a certificate for its name"),
            );
        }
        Secret::Missing => {
            // The hub stores no client without credentials. This random password is never shown.
            body["password"] = new_password()?.into();
            let text = format!(
                "{name} has no password. It is imported, but can't log in until you run `fleetline mqtt client password` \
                 for it, or import with --by-ca"
            );
            report.note(&user.place, text);
        }
    }
    if let Some(before) = before {
        if user.secret != Secret::Missing {
            report.note(name, "exists, and gets the password of the file");
        }
        client.changes_from(before).into_iter().for_each(|change| report.note(name, change));
    }
    if body.to_string().len() > CLIENT_BYTES_MAX {
        report.error(&user.place, format!("the rules of {name} have more than {CLIENT_BYTES_MAX} bytes"));
    }
    Ok(Write { name: name.clone(), body, before: before.cloned() })
}

/// Only the old broker's configuration says whether it accepted anonymous clients, so the operator has to ask for them.
fn anonymous(acl: &Acl, args: &ImportArgs, report: &mut Report) -> Option<Rules> {
    if !args.anonymous {
        for rule in acl.only_anonymous() {
            let filter = rule.filter.as_deref().unwrap_or_default();
            let text = format!(
                "the rule for {filter} is skipped: it is for clients without a name, which --anonymous accepts"
            );
            report.note(&rule.place, text);
        }
        return None;
    }
    Some(acl.rules_for(None, report))
}

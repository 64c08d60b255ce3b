//! Converts the rules of other brokers, where the first matching rule decides, into the hub's, where a deny rule always wins.
//!
//! Invariant: the result never allows a topic that the ordered rules deny. Where it allows less, the report says so.

use std::collections::HashMap;

use fleetline_acl::Rules;
use fleetline_acl::filter::Subject;
use fleetline_topics::matching::{covers, overlap};
use regex_lite::Regex;

use super::report::Report;

/// Stands for the client ID when filters are compared.
const SOME_ID: &str = "\u{1}";

/// The clients that a rule applies to.
#[derive(Clone, Debug)]
pub(super) enum Who {
    All,
    /// Clients without a user name.
    Anonymous,
    /// All clients whose name has no `+` or `#`. Mosquitto applies its patterns to these.
    NameWithoutWildcard,
    Name(String),
    NameLike(Regex),
    /// A condition that only a connection can answer, such as its address.
    Connection(String),
    And(Vec<Who>),
    Or(Vec<Who>),
}

impl Who {
    /// Whether the rule applies to a user, or to anonymous clients. The error names the condition that can't be answered.
    fn applies(&self, name: Option<&str>) -> Result<bool, &str> {
        match self {
            Who::All => Ok(true),
            Who::Anonymous => Ok(name.is_none()),
            Who::NameWithoutWildcard => Ok(!has_wildcard(name)),
            Who::Name(wanted) => Ok(name == Some(wanted.as_str())),
            Who::NameLike(pattern) => Ok(name.is_some_and(|name| pattern.is_match(name))),
            Who::Connection(condition) => Err(condition),
            Who::And(parts) | Who::Or(parts) => {
                let decisive = matches!(self, Who::Or(_));
                let answers: Vec<_> = parts.iter().map(|part| part.applies(name)).collect();
                if answers.contains(&Ok(decisive)) {
                    return Ok(decisive);
                }
                answers.into_iter().find(Result::is_err).unwrap_or(Ok(!decisive))
            }
        }
    }

    /// The users that it names.
    pub(super) fn names(&self) -> Vec<&str> {
        match self {
            Who::Name(name) => vec![name],
            Who::And(parts) | Who::Or(parts) => parts.iter().flat_map(Who::names).collect(),
            _ => Vec::new(),
        }
    }
}

fn has_wildcard(name: Option<&str>) -> bool {
    name.is_some_and(|name| name.contains(['+', '#']))
}

/// A rule of another broker.
#[derive(Clone, Debug)]
pub(super) struct Rule {
    pub(super) place: String,
    pub(super) who: Who,
    pub(super) allows: bool,
    pub(super) publish: bool,
    pub(super) subscribe: bool,
    /// In the hub's syntax. `None` is every topic.
    pub(super) filter: Option<String>,
}

impl Rule {
    /// A rule for all actions and all topics.
    pub(super) fn everything(place: &str, who: Who, allows: bool) -> Rule {
        Rule { place: place.to_owned(), who, allows, publish: true, subscribe: true, filter: None }
    }
}

/// One filter of a rule, for one user and one direction.
struct Entry<'a> {
    rule: &'a Rule,
    filter: &'a str,
    /// With the user's name filled in.
    exact: String,
    /// The same, with `+` for the client ID.
    widest: String,
    /// The condition that decides whether it applies, if that is unknown.
    condition: Option<&'a str>,
}

/// Rules in the order of their evaluation.
pub(super) struct Acl {
    rules: Vec<Rule>,
    /// The positions of the rules for one name, and of all other rules.
    by_name: HashMap<String, Vec<usize>>,
    general: Vec<usize>,
}

impl Acl {
    pub(super) fn new(rules: Vec<Rule>) -> Acl {
        let mut by_name = HashMap::<String, Vec<usize>>::new();
        let mut general = Vec::new();
        for (at, rule) in rules.iter().enumerate() {
            match &rule.who {
                Who::Name(name) => by_name.entry(name.clone()).or_default().push(at),
                _ => general.push(at),
            }
        }
        Acl { rules, by_name, general }
    }

    /// The rules that are only for clients without a user name.
    pub(super) fn only_anonymous(&self) -> impl Iterator<Item = &Rule> {
        self.rules.iter().filter(|rule| matches!(rule.who, Who::Anonymous))
    }

    /// The hub's rules for a user, or for anonymous clients.
    pub(super) fn rules_for(&self, name: Option<&str>, report: &mut Report) -> Rules {
        let own = name.and_then(|name| self.by_name.get(name)).into_iter().flatten();
        let mut positions: Vec<usize> = own.chain(&self.general).copied().collect();
        positions.sort_unstable();
        let rules = || positions.iter().map(|at| &self.rules[*at]);
        let publishing = entries(rules().filter(|rule| rule.publish), name, &["#"], report);
        let (hubs_own, publishing): (Vec<_>, _) =
            publishing.into_iter().partition(|entry| entry.filter.starts_with('$'));
        for entry in hubs_own.iter().filter(|entry| entry.rule.allows) {
            let text = format!(
                "publishing to {} is skipped: only the hub publishes to topics that start with $",
                entry.filter
            );
            report.note(&entry.rule.place, text);
        }
        let subscribing = entries(rules().filter(|rule| rule.subscribe), name, &["#", "$SYS/#"], report);
        let (publish, deny_publish) = resolve(publishing, report);
        let (subscribe, deny_subscribe) = resolve(subscribing, report);
        Rules { publish, subscribe, deny_publish, deny_subscribe }
    }
}

/// The filters that can apply to a user, up to the first rule that decides about `everything`.
fn entries<'a>(
    rules: impl Iterator<Item = &'a Rule>,
    name: Option<&str>,
    everything: &[&'static str],
    report: &mut Report,
) -> Vec<Entry<'a>> {
    let mut entries = Vec::new();
    for rule in rules {
        let uses_name = rule.filter.as_ref().is_some_and(|filter| filter.contains("%u"));
        if has_wildcard(name) && (matches!(rule.who, Who::NameWithoutWildcard) || uses_name && rule.allows) {
            let name = name.unwrap_or_default();
            report.note(
                &rule.place,
                format!("the rule is skipped for {name}, because that name contains + or #"),
            );
            continue;
        }
        let condition = match rule.who.applies(name) {
            Ok(false) => continue,
            Err(condition) if rule.allows => {
                report.note(
                    &rule.place,
                    format!("the rule is skipped: a client's permissions can't depend on its {condition}"),
                );
                continue;
            }
            applies => applies.err(),
        };
        let is_last = rule.filter.is_none() && condition.is_none();
        if is_last && !rule.allows {
            break;
        }
        for filter in rule.filter.as_deref().map_or_else(|| everything.to_vec(), |filter| vec![filter]) {
            let subject = Subject { name, ..Subject::default() };
            // A filter with %u doesn't apply to anonymous clients.
            if let Some(exact) = (Subject { client_id: Some(SOME_ID), ..subject }).allowed(filter) {
                entries.push(Entry { rule, filter, exact, widest: subject.denied(filter), condition });
            }
        }
        if is_last {
            break;
        }
    }
    entries
}

/// The allow list and the deny list that come closest to these ordered entries.
fn resolve(all: Vec<Entry<'_>>, report: &mut Report) -> (Vec<String>, Vec<String>) {
    let mut entries: Vec<Entry<'_>> = Vec::new();
    for entry in all {
        // An entry that an earlier one covers never decides anything.
        if !entries.iter().any(|earlier| earlier.condition.is_none() && covers(&earlier.exact, &entry.exact))
        {
            entries.push(entry);
        }
    }
    let mut allowed = Vec::new();
    let mut denied = Vec::new();
    for (at, entry) in entries.iter().enumerate() {
        if entry.rule.allows {
            allowed.push(entry.filter.to_owned());
            continue;
        }
        let contradicts = |other: &&Entry<'_>| other.rule.allows && overlap(&other.widest, &entry.widest);
        let earlier = entries[..at].iter().find(contradicts);
        let later = entries[at..].iter().find(contradicts);
        match (entry.condition, earlier, later) {
            // Anything that no rule allows is denied anyway.
            (Some(_), _, None) | (None, Some(_), None) => {}
            (Some(condition), _, Some(_)) => report.error(
                &entry.rule.place,
                format!(
                    "this deny rule depends on the client's {condition}, and skipping it would widen permissions. Write it \
                     for user names, or remove it. The settings mqtt-groups and access can deny by client ID and by address"
                ),
            ),
            (None, earlier, _) => {
                if let Some(earlier) = earlier {
                    let filter = entry.filter;
                    let place = &earlier.rule.place;
                    let text = format!("a deny rule always wins, so {filter} now also overrides {} ({place})", earlier.filter);
                    report.note(&entry.rule.place, text);
                }
                denied.push(entry.filter.to_owned());
            }
        }
    }
    (allowed, denied)
}

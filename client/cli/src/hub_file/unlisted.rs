//! Names the hub's entries that a file doesn't list.
//!
//! The hub tracks only the entries of applied files. It can't report an entry that was deleted from an export before the first apply.

use std::collections::{BTreeMap, BTreeSet};

use fleetline_saved::escape;
use fleetline_settings::Setting;
use fleetline_settings::definitions::policies::POLICIES;
use fleetline_settings::hub_file::{self, Report, apps, enrollments, messaging};
use serde_json::{Map, Value};

use super::export::read_pages;
use crate::CliError;
use crate::hub::POLICY;
use crate::rest::Rest;

/// The most names in the warning of one section. The other entries are counted.
const NAMES_MAX: usize = 20;
/// The sections whose names the hub compares without regard to case.
const IGNORE_CASE: [&str; 4] = [
    messaging::STREAMS.name,
    enrollments::ENROLLMENTS.name,
    enrollments::ENROLLMENT_GROUPS.name,
    apps::WORKFLOW_APPS.name,
];

/// The entries that need no warning, as pairs of section and name.
pub(super) struct KnownEntries(BTreeSet<(String, String)>);

impl KnownEntries {
    pub(super) fn of_file(sections: &Map<String, Value>) -> KnownEntries {
        let listed = entries(sections, true).map(|(section, name)| key(section, &name));
        // The owner's policy can't be adopted or removed.
        KnownEntries(listed.chain([key(POLICIES.name, POLICY)]).collect())
    }

    /// Adds the entries that the report has named already.
    pub(super) fn add(&mut self, report: &Report) {
        self.0.extend(report.changes.iter().map(|change| key(&change.section, &change.name)));
        self.0.extend(report.kept.iter().map(|kept| key(&kept.section, &kept.name)));
    }

    /// Prints a warning for each section in which the hub has other entries.
    pub(super) async fn warn_of_others(&self, rest: &mut Rest) -> Result<(), CliError> {
        let mut others: BTreeMap<String, (Vec<String>, u64)> = BTreeMap::new();
        let warnings = read_pages(rest, false, |page| {
            for (section, name) in
                entries(&page, false).filter(|(section, name)| !self.0.contains(&key(section, name)))
            {
                let (names, more) = others.entry(section.to_owned()).or_default();
                if names.len() < NAMES_MAX {
                    names.push(name);
                } else {
                    *more += 1;
                }
            }
        })
        .await?;
        for (section, (names, more)) in others {
            let more = if more == 0 { String::new() } else { format!(" and {more} more") };
            progress!(
                "warning: the hub keeps entries of {section} that the file doesn't list: {}{more}",
                escape::line(&names.join(", "))
            );
        }
        if warnings.is_empty() {
            return Ok(());
        }
        Err(CliError::Failed(escape::line(&warnings.join("; ")).into_owned()))
    }
}

fn key(section: &str, name: &str) -> (String, String) {
    let name = if IGNORE_CASE.contains(&section) { name.to_ascii_lowercase() } else { name.to_owned() };
    (section.to_owned(), name)
}

/// The section and the name of each entry. Values that equal a hub setting's default are included only `with_defaults`.
fn entries(
    sections: &Map<String, Value>,
    with_defaults: bool,
) -> impl Iterator<Item = (&'static str, String)> {
    let sections = sections.iter().filter_map(|(name, value)| Some((hub_file::section(name)?, value)));
    sections.flat_map(move |(section, value)| {
        let mut entries = split(section, value);
        if !with_defaults && hub_file::is_setting(section) {
            let initial = section.to_json(section.initial_value().unwrap_or_default().as_bytes());
            let defaults = split(section, &hub_file::exported(section, &initial, false));
            entries.retain(|name, value| defaults.get(name) != Some(value));
        }
        entries.into_keys().map(|name| (section.documented_name(), name))
    })
}

/// The plain fields of a hub setting count as one entry each.
fn split(section: &Setting, value: &Value) -> BTreeMap<String, Value> {
    let mut entries = hub_file::split(section, value);
    if let Some(Value::Object(fields)) = entries.remove("") {
        entries.extend(fields);
    }
    entries
}

//! Names the hub's entries that a file doesn't list.
//!
//! The hub tracks only the entries of applied files. It can't report an entry that was deleted from an export before the first apply.

use std::collections::{BTreeMap, BTreeSet};

use fleetline_saved::escape;
use fleetline_settings::hub_file::{self, Report};
use serde_json::{Map, Value};

use super::export::read_pages;
use crate::CliError;
use crate::rest::Rest;

/// The most names in the warning of one section. The other entries are counted.
const NAMES_MAX: usize = 20;

/// The entries that need no warning, as pairs of section and name.
pub(super) struct KnownEntries(BTreeSet<(String, String)>);

impl KnownEntries {
    pub(super) fn of_file(sections: &Map<String, Value>) -> KnownEntries {
        KnownEntries(entries(sections).collect())
    }

    /// Adds the entries that the report has named already.
    pub(super) fn add(&mut self, report: &Report) {
        self.0.extend(report.changes.iter().map(|change| (change.section.clone(), change.name.clone())));
        self.0.extend(report.kept.iter().map(|kept| (kept.section.clone(), kept.name.clone())));
    }

    /// Prints a warning for each section in which the hub has other entries.
    pub(super) async fn warn_of_others(&self, rest: &mut Rest) -> Result<(), CliError> {
        let mut others: BTreeMap<String, (Vec<String>, u64)> = BTreeMap::new();
        let warnings = read_pages(rest, false, |page| {
            for (section, name) in entries(&page).filter(|entry| !self.0.contains(entry)) {
                let (names, more) = others.entry(section).or_default();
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

/// The plain fields of a hub setting count as one entry each.
fn entries(sections: &Map<String, Value>) -> impl Iterator<Item = (String, String)> {
    sections.iter().flat_map(|(section, value)| {
        let mut entries =
            hub_file::section(section).map(|found| hub_file::split(found, value)).unwrap_or_default();
        if let Some(Value::Object(fields)) = entries.remove("") {
            entries.extend(fields);
        }
        entries.into_keys().map(|name| (section.clone(), name))
    })
}

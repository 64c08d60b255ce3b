//! Reduces a starting node's file to what the file has changed, and plans the records of what files have applied. Nothing here
//! writes.
//!
//! Invariants:
//! 1. A start writes a value only if it differs from the last start's file, and from the last file of `fleetline apply`.
//! 2. A deleted entry that grants access comes back only with new credentials, or after a start without the entry.
//! 3. A node that starts with its earlier file doesn't undo what another node's newer file has changed.
//! 4. An entry that an earlier file has listed without a record counts as unchanged, if it can grant access. Releases before 0.6.0
//!    and hubs below feature level 6 store no records.

use std::collections::BTreeMap;

use fleetline_hub::http::rest::RestError;
use fleetline_runtime::ownership::applied::{self, Applied, Digests, Records};
use fleetline_runtime::ownership::listings::{self, Listers};
use fleetline_runtime::resources::{Plan, ResourceError, ResourceResult};
use fleetline_settings::Setting;
use fleetline_settings::hub_file;
use fleetline_types::Feature;
use futures::future::join_all;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::changed_values;
use super::digests::{Changes, Fingerprint, whole};
use super::leftovers::ListingChange;
use super::request::{Context, Start};
use crate::call::hex;

/// The sections that give no caller access. A new section counts as granting access.
const WITHOUT_ACCESS: [&str; 12] = [
    "streams",
    "mqtt-rules",
    "consumer-groups",
    "configurations",
    "limits",
    "cloud-to-device",
    "fleet",
    "routing",
    "alarm-rules",
    "event-hubs",
    "kafka",
    "group-expiry",
];
/// The fields that hold a credential, at any depth.
const CREDENTIALS: [&str; 11] = [
    "primaryKey",
    "secondaryKey",
    "primaryThumbprint",
    "secondaryThumbprint",
    "thumbprints",
    "password",
    "passwordHash",
    "pem",
    "certificate",
    "endorsementKey",
    "keys",
];
/// The entries whose digests are computed in one step.
const BATCH: usize = 64;

/// The records that applying the file changes, and what the plan depends on.
#[derive(Default)]
pub(super) struct History {
    /// The new records by section, each with its key. `None` removes a record.
    pub(super) writes: BTreeMap<&'static str, Vec<(String, Option<Applied>)>>,
    /// The entries that a start leaves as they are.
    pub(super) skipped: u64,
    /// The records that a start has compared its file with.
    compared: Option<Records>,
    /// The stored values that a start has merged with its file, by section and name.
    merged: BTreeMap<&'static str, BTreeMap<String, Value>>,
}

impl History {
    /// Fails if another file was applied since a start was planned.
    pub(super) async fn confirm(&self, context: &Context) -> Result<(), RestError> {
        match &self.compared {
            Some(records) if *records != applied::all(&*context.devices).await? => {
                Err(RestError::unavailable("another node has just applied a hub file"))
            }
            _ => Ok(()),
        }
    }

    /// Fails if the plan has copied values from an entry that has changed since. Writing them could undo a revocation.
    pub(super) fn confirm_entry(&self, section: &str, name: &str, now: Option<&Value>) -> ResourceResult<()> {
        match self.merged.get(section).and_then(|entries| entries.get(name)) {
            Some(before) if Some(before) != now => {
                Err(ResourceError::Transient("somebody else has changed the entry meanwhile".to_owned()))
            }
            _ => Ok(()),
        }
    }

    /// [`History::confirm_entry`] for all entries of a hub setting.
    pub(super) fn confirm_setting(&self, setting: &Setting, now: &Value) -> ResourceResult<()> {
        let section = setting.documented_name();
        let Some(merged) = self.merged.get(section) else { return Ok(()) };
        let entries = hub_file::split(setting, now);
        merged.keys().try_for_each(|name| self.confirm_entry(section, name, entries.get(name)))
    }
}

/// What a start does with an entry.
enum Step<'a> {
    Skip,
    WriteAll,
    Write(Changes<'a>),
}

/// An entry of the file.
struct Subject {
    name: String,
    key: String,
    fingerprint: Fingerprint,
    /// Its record, which is new and empty if it had none.
    record: Applied,
}

/// Compares a file with the records.
pub(super) struct Comparison<'a> {
    context: &'a Context,
    start: Option<Start>,
    plan: &'a mut Plan,
    /// The file's sections that are hub settings.
    settings: &'a mut BTreeMap<&'static str, Value>,
    records: Records,
    listings: BTreeMap<String, BTreeMap<String, Listers>>,
    members: Vec<u64>,
    history: History,
}

impl<'a> Comparison<'a> {
    pub(super) async fn new(
        context: &'a Context,
        start: Option<Start>,
        plan: &'a mut Plan,
        settings: &'a mut BTreeMap<&'static str, Value>,
    ) -> Result<Comparison<'a>, RestError> {
        let records = applied::all(&*context.devices).await?;
        let listings = listings::all(&*context.devices).await?;
        let members = context.cluster.hub().metadata().nodes.iter().map(|member| member.node.0).collect();
        Ok(Comparison {
            context,
            start,
            plan,
            settings,
            records,
            listings,
            members,
            history: History::default(),
        })
    }

    /// `sections` are as the file has them, because their migration can depend on the hub's state.
    pub(super) async fn run(
        mut self,
        sections: &BTreeMap<String, Box<RawValue>>,
        listings: &[ListingChange],
    ) -> Result<History, RestError> {
        for section in hub_file::sections() {
            let name = section.documented_name();
            if hub_file::is_setting(section) || self.context.resources(section).is_some() {
                let entries = sections.get(name).map(|text| entries_of(section, text)).unwrap_or_default();
                let unlisted = listings.iter().filter(|change| change.paths.is_none());
                let unlisted = unlisted.filter(|change| change.section.name == section.name);
                let unlisted: Vec<&str> = unlisted.map(|change| change.key.as_str()).collect();
                self.compare_section(section, entries, unlisted).await?;
            }
        }
        if !self.context.devices.supports(Feature::HubFileDigests) {
            self.history.writes.clear();
        }
        self.history.compared = self.start.map(|_| self.records);
        Ok(self.history)
    }

    async fn compare_section(
        &mut self,
        section: &'static Setting,
        entries: Vec<(String, String)>,
        mut unlisted: Vec<&str>,
    ) -> Result<(), RestError> {
        let name = section.documented_name();
        let mut dropped = self.records.get(name).cloned().unwrap_or_default();
        let mut subjects = Vec::new();
        for batch in entries.chunks(BATCH) {
            subjects.extend(self.subjects(section, batch, &mut dropped).await?);
        }
        if self.start.is_some() && hub_file::is_setting(section) {
            self.reduce_setting(section, &subjects);
        } else if self.start.is_some() {
            self.reduce_resources(section, &subjects).await?;
        }
        let mut writes = Vec::new();
        for Subject { key, fingerprint, record, .. } in subjects {
            let after = self.record_of_listed(record.clone(), &fingerprint);
            writes.extend((after != record).then_some((key, Some(after))));
        }
        unlisted.sort_unstable();
        for (key, record) in dropped {
            let is_leftover = self.listings.get(name).is_some_and(|keys| keys.contains_key(&key))
                && unlisted.binary_search(&key.as_str()).is_err();
            let after = self.record_of_dropped(record.clone(), is_leftover);
            writes.extend((after.as_ref() != Some(&record)).then_some((key, after)));
        }
        if !writes.is_empty() {
            self.history.writes.insert(name, writes);
        }
        Ok(())
    }

    /// Computes the digests of entries, and takes their records out of `records`.
    async fn subjects(
        &self,
        section: &Setting,
        entries: &[(String, String)],
        records: &mut BTreeMap<String, Applied>,
    ) -> Result<Vec<Subject>, RestError> {
        let mut inputs = Vec::new();
        for (name, text) in entries {
            let key =
                self.context.resources(section).map_or_else(|| name.clone(), |own| own.kind().key(name));
            let record = records.remove(&key).unwrap_or_else(|| {
                let mut salt = [0; 16];
                self.context.devices.random(&mut salt);
                Applied { salt: hex(&salt), ..Applied::default() }
            });
            inputs.push((name.clone(), key, record, or_empty(serde_json::from_str(text).ok())));
        }
        let subject = |(name, key, record, value): (String, String, Applied, Value)| Subject {
            name,
            key,
            fingerprint: Fingerprint::of(&value, &record.salt),
            record,
        };
        let task = tokio::task::spawn_blocking(move || inputs.into_iter().map(subject).collect());
        task.await.map_err(|error| RestError::internal(error.to_string()))
    }

    fn node(&self) -> u64 {
        self.context.devices.place().node
    }

    /// Whether this node starts with the entry that another node's file has replaced.
    fn is_behind(&self, record: &Applied, fingerprint: &Fingerprint) -> bool {
        record.behind.get(&self.node()).is_some_and(|earlier| Some(earlier) == fingerprint.whole())
    }

    fn record_of_listed(&self, mut record: Applied, fingerprint: &Fingerprint) -> Applied {
        let digests = Some(fingerprint.to_stored());
        match self.start {
            None => record.on_request = digests,
            Some(_) if self.is_behind(&record, fingerprint) => {}
            Some(Start::Record) => record.at_start = record.at_start.or(digests),
            Some(Start::Apply) => self.note_start(&mut record, digests),
        }
        record
    }

    /// A leftover keeps its record, because the file may list it again.
    fn record_of_dropped(&self, mut record: Applied, is_leftover: bool) -> Option<Applied> {
        match self.start {
            None if !is_leftover => record.on_request = None,
            Some(Start::Apply) if !is_leftover => self.note_start(&mut record, None),
            _ => {}
        }
        (record.at_start.is_some() || record.on_request.is_some() || !record.behind.is_empty())
            .then_some(record)
    }

    /// Records this node's entry. The other nodes may still have the earlier entry in their files.
    fn note_start(&self, record: &mut Applied, digests: Option<Digests>) {
        if record.at_start != digests {
            if let Some(earlier) = record.at_start.as_ref().and_then(whole) {
                for node in &self.members {
                    record.behind.entry(*node).or_insert_with(|| earlier.clone());
                }
            }
            (record.at_start, record.on_request) = (digests, None);
        }
        record.behind.retain(|node, _| *node != self.node() && self.members.contains(node));
    }

    fn step<'s>(&self, section: &Setting, subject: &'s Subject, exists: bool) -> Step<'s> {
        let Subject { record, fingerprint, .. } = subject;
        let grants_access = !WITHOUT_ACCESS.contains(&section.documented_name());
        let earlier: Vec<_> = record.at_start.iter().chain(&record.on_request).collect();
        if self.start == Some(Start::Record) || self.is_behind(record, fingerprint) {
            return Step::Skip;
        }
        if earlier.is_empty() {
            return match (self.was_listed(section, subject), exists) {
                (false, _) => Step::WriteAll,
                (true, true) if !grants_access => Step::WriteAll,
                (true, true) if hub_file::source_form(section.name).is_some() => Step::Write(Changes::Source),
                (true, _) => Step::Skip,
            };
        }
        let changes = Changes::Since(fingerprint, earlier);
        if exists {
            return if changes.at(&[]) { Step::Write(changes) } else { Step::Skip };
        }
        let is_credential =
            |path: &&Vec<String>| path.last().is_some_and(|name| CREDENTIALS.contains(&&**name));
        let credentials: Vec<_> = fingerprint.paths().filter(is_credential).collect();
        let has_new_credentials = !credentials.is_empty() && credentials.iter().all(|path| changes.at(path));
        let is_new = if grants_access { has_new_credentials } else { changes.at(&[]) };
        if is_new { Step::WriteAll } else { Step::Skip }
    }

    /// Whether an earlier file has listed an entry that has no record.
    fn was_listed(&self, section: &Setting, subject: &Subject) -> bool {
        let listed = self.listings.get(section.documented_name());
        // A setting's plain fields have no listing if they are all secrets.
        let is_plain = subject.key.is_empty() && hub_file::is_setting(section);
        let predates_records = self.records.is_empty()
            && (!self.listings.is_empty() || !self.context.devices.supports(Feature::HubFileDigests));
        listed.is_some_and(|keys| keys.contains_key(&subject.key))
            || (is_plain && predates_records && self.plan.settings.version(section) > 0)
    }

    fn reduce_setting(&mut self, setting: &'static Setting, subjects: &[Subject]) {
        let section = setting.documented_name();
        let Some(mut value) = self.settings.remove(section) else { return };
        let current = self.plan.settings.json(setting);
        let (given, stored) = (hub_file::split(setting, &value), hub_file::split(setting, &current));
        let exported = hub_file::split(setting, &hub_file::exported(setting, &current, true));
        let mut replacements = BTreeMap::new();
        let mut has_changes = false;
        for subject in subjects {
            let name = &subject.name;
            let Some(entry) = given.get(name) else { continue };
            match self.step(setting, subject, name.is_empty() || stored.contains_key(name)) {
                Step::Skip => {
                    self.history.skipped += 1;
                    replacements.insert(name.clone(), None);
                    continue;
                }
                Step::WriteAll => {}
                Step::Write(changes) => {
                    let own = exported.get(name).cloned().unwrap_or_default();
                    let mut entry = changed_values::merge(setting, own, entry, &changes);
                    if let Some(fields) = entry.as_object_mut().filter(|_| name.is_empty()) {
                        fields.retain(|field, _| changes.of_field(field));
                    }
                    replacements.insert(name.clone(), Some(entry));
                    let merged = self.history.merged.entry(section).or_default();
                    merged.extend(stored.get(name).map(|stored| (name.clone(), stored.clone())));
                }
            }
            has_changes = true;
        }
        if has_changes {
            hub_file::replace_entries(setting, &mut value, &replacements);
            self.settings.insert(section, value);
        }
    }

    async fn reduce_resources(
        &mut self,
        section: &'static Setting,
        subjects: &[Subject],
    ) -> Result<(), RestError> {
        let context = self.context;
        let Some(resources) = context.resources(section) else { return Ok(()) };
        for batch in subjects.chunks(resources.kind().concurrency) {
            let found = join_all(batch.iter().map(|subject| resources.read(&subject.name))).await;
            for (subject, found) in batch.iter().zip(found) {
                let stored = match found {
                    // The check of the entry reports this with its place.
                    Err(ResourceError::Invalid(_)) => continue,
                    found => found?.map(|stored| stored.value),
                };
                let name = subject.name.as_str();
                let step = self.step(section, subject, stored.is_some());
                let given = or_empty(self.plan.entry(section, name));
                let entries = self.plan.entries.entry(section.name).or_default();
                match (step, stored) {
                    (Step::Skip, _) => self.history.skipped += u64::from(entries.remove(name).is_some()),
                    (Step::Write(changes), Some(stored)) => {
                        let own = hub_file::exported(section, &json!({ name: &stored }), true)[name].take();
                        let entry = changed_values::merge(section, own, &given, &changes);
                        entries.insert(name.to_owned(), entry.to_string().into());
                        self.history.merged.entry(section.name).or_default().insert(name.to_owned(), stored);
                    }
                    _ => {}
                }
            }
        }
        Ok(())
    }
}

/// The names and the JSON of a section's entries. Planning reports a section that can't be read.
fn entries_of(section: &Setting, text: &RawValue) -> Vec<(String, String)> {
    if hub_file::is_setting(section) {
        let entries = hub_file::split(section, &serde_json::from_str(text.get()).unwrap_or_default());
        return entries.into_iter().map(|(name, entry)| (name, entry.to_string())).collect();
    }
    let entries: BTreeMap<String, &RawValue> = serde_json::from_str(text.get()).unwrap_or_default();
    entries.into_iter().map(|(name, entry)| (name, entry.get().to_owned())).collect()
}

/// An entry without fields can be written as `null`.
fn or_empty(entry: Option<Value>) -> Value {
    entry.filter(|entry| !entry.is_null()).unwrap_or_else(|| json!({}))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sections_without_access_exist() {
        for name in WITHOUT_ACCESS {
            assert!(hub_file::section(name).is_some(), "{name}");
        }
    }
}

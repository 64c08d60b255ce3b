//! Compares a hub file with the hub, and finds all of its problems. Nothing here writes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use fleetline_access::Action;
use fleetline_hub::http::rest::RestError;
use fleetline_hub::settings::HubSettings;
use fleetline_runtime::discards::Consent;
use fleetline_runtime::ownership::{self, Claim};
use fleetline_runtime::resources::{Entry, Plan, ResourceError, ResourceResult, Resources, Stored};
use fleetline_settings::definitions::app_sign_in::{APP_SIGN_IN, unknown_app_warning};
use fleetline_settings::definitions::policies::POLICIES;
use fleetline_settings::definitions::routing::ROUTING;
use fleetline_settings::hub_file::apps::FUNCTION_APPS;
use fleetline_settings::hub_file::messaging::STREAMS;
use fleetline_settings::hub_file::registry::CONFIGURATIONS;
use fleetline_settings::hub_file::{self, Change, ChangeAction, EntryName, FileProblem, Report, SourceForm};
use fleetline_settings::{Problem, SETTINGS, Setting, migration};
use futures::future::join_all;
use ring::digest::{SHA256, digest};
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::kept_values::{REMOVED, is_app};
use super::leftovers::{Claims, Tracker, Tracking};
use super::request::{Context, File};
use super::start::{Comparison, History};
use super::{registry_passwords, settings};
use crate::call::hex;
use crate::setting_change::rule_warnings;

/// A checked file.
pub(super) struct Planned {
    pub(super) plan: Plan,
    pub(super) owner: String,
    pub(super) report: Report,
    pub(super) warnings: Vec<String>,
    /// Who gains and who loses access.
    pub(super) access: Vec<String>,
    pub(super) sharing: Vec<Sharing>,
    pub(super) tracking: Tracking,
    pub(super) history: History,
    /// The work by section. A section without work has no element.
    pub(super) steps: BTreeMap<&'static str, Steps>,
    /// The file's sections that are hub settings.
    pub(super) settings: BTreeMap<&'static str, Value>,
}

/// A claim of other owners that the file's owner joins or leaves.
pub(super) struct Sharing {
    pub(super) section: &'static Setting,
    pub(super) key: String,
    pub(super) joins: bool,
}

/// The work in one section.
#[derive(Default)]
pub(super) struct Steps {
    /// Empty for a hub setting, which is written as a whole.
    pub(super) writes: Vec<Write>,
    /// The keys whose claims end. If a claim still covers a resource, that resource is deleted.
    pub(super) prunes: Vec<String>,
}

/// An entry that differs from its resource.
pub(super) struct Write {
    pub(super) change: Change,
    /// The resource that the entry was checked against.
    pub(super) current: Option<Stored>,
    pub(super) rank: usize,
    needs_upload: bool,
}

pub(super) async fn plan(
    context: &Context,
    file: File,
    writes: bool,
    consent: Consent,
) -> Result<Planned, RestError> {
    let mode = file.mode();
    let plan = Plan {
        principal: context.principal.clone(),
        consent,
        settings: context.devices.settings(),
        entries: BTreeMap::new(),
        pruned: BTreeMap::new(),
        offers: Default::default(),
    };
    let mut planned = Planned {
        plan,
        owner: file.owner,
        report: Report::default(),
        warnings: Vec::new(),
        access: Vec::new(),
        sharing: Vec::new(),
        tracking: Tracking::default(),
        history: History::default(),
        steps: BTreeMap::new(),
        settings: BTreeMap::new(),
    };
    let mut named = BTreeMap::new();
    for (name, text) in &file.sections {
        let migrated = planned.migrate_section(context, name, text.get());
        let keys = planned.add_section(context, name, migrated.as_deref().unwrap_or(text.get()))?;
        named.insert(name.clone(), keys);
    }
    let mut unnamed = Claims::new();
    let mut claims = Claims::new();
    ownership::for_each(&*context.devices, |section, key, claim| {
        claims.entry(section.to_owned()).or_default().insert(key.to_owned(), claim.clone());
        let is_named = named.get(section).is_some_and(|keys| keys.contains(key));
        if claim.owner == planned.owner && !is_named {
            unnamed.entry(section.to_owned()).or_default().insert(key.to_owned(), claim);
        } else if (is_named || mode.prunes)
            && claim.shared(&planned.owner, is_named).is_some()
            && let Some(section) = hub_file::section(section)
        {
            planned.sharing.push(Sharing { section, key: key.to_owned(), joins: is_named });
        }
    })
    .await?;
    let Planned { owner, plan, settings, tracking, .. } = &mut planned;
    Tracker { owner: owner.as_str(), mode, plan, settings, tracking }.run(context, &claims).await?;
    if writes || file.start.is_some() {
        let comparison = Comparison::new(context, file.start, plan, settings).await?;
        planned.history = comparison.run(&file.sections, &tracking.listings).await?;
        planned.report.unchanged += planned.history.skipped;
    }
    drop(file.sections);
    planned.warnings.append(&mut planned.tracking.warnings);
    for adoption in planned.tracking.adoptions.iter().filter(|adoption| adoption.is_dropped) {
        let section = unnamed.entry(adoption.section.documented_name().to_owned()).or_default();
        section.insert(adoption.key.clone(), adoption.claim.clone());
    }
    for (name, claims) in unnamed {
        if let Some(section) = hub_file::section(&name) {
            planned.plan_pruning(context, section, claims.into_iter().collect(), mode.prunes).await?;
        }
    }
    planned.plan_settings(context)?;
    planned.warn_of_unknown_apps(context).await?;
    for section in hub_file::sections() {
        if let Some(resources) = context.resources(section) {
            planned.plan_resources(&**resources).await?;
        }
    }
    planned.warnings.extend(planned.plan.warnings());
    planned.report.changes.sort_by_cached_key(|change| {
        hub_file::sections().position(|section| section.documented_name() == change.section)
    });
    Ok(planned)
}

impl Planned {
    /// Whether applying the file would write anything.
    pub(super) fn has_work(&self) -> bool {
        let Tracking { adoptions, listings, .. } = &self.tracking;
        !(self.steps.is_empty() && self.sharing.is_empty() && adoptions.is_empty() && listings.is_empty())
            || !self.history.writes.is_empty()
    }

    fn refuse(&mut self, section: &str, name: &str, problems: impl IntoIterator<Item = Problem>) {
        self.report
            .problems
            .extend(problems.into_iter().map(|problem| FileProblem::new(section, name, problem)));
    }

    /// The text of a section as it is written today, if the file has an earlier form of it.
    fn migrate_section(&mut self, context: &Context, name: &str, text: &str) -> Option<String> {
        if !migration::has_steps(name) {
            return None;
        }
        // `add_section` reports a section that can't be parsed.
        let mut value: Value = serde_json::from_str(text).ok()?;
        let edits =
            migration::read_section(name, &mut value, &|name| context.cluster.setting(name).value.to_vec());
        let migrated = (!edits.is_empty()).then(|| value.to_string());
        self.report.outdated.extend(edits);
        migrated
    }

    /// Takes a section of the file, and returns the keys of its entries.
    fn add_section(
        &mut self,
        context: &Context,
        name: &str,
        text: &str,
    ) -> Result<BTreeSet<String>, RestError> {
        let mut keys = BTreeSet::new();
        let Some(section) = hub_file::section(name) else {
            self.report.problems.extend(hub_file::problems(name, &Value::Null));
            return Ok(keys);
        };
        let Ok(entries) = serde_json::from_str::<Option<BTreeMap<String, &RawValue>>>(text) else {
            self.refuse(name, "", [Problem::new("", "expected an object")]);
            return Ok(keys);
        };
        let Some(entries) = entries.filter(|entries| !entries.is_empty()) else { return Ok(keys) };
        self.warnings.extend(public_key_warning(context.options.public_keys, name, &entries));
        if hub_file::is_setting(section) {
            let value =
                serde_json::from_str(text).map_err(|error| RestError::invalid(format!("{name}: {error}")))?;
            keys.extend(hub_file::split(section, &value).into_keys());
            self.settings.insert(section.documented_name(), value);
        } else if let Some(kind) = context.resources(section).map(|resources| resources.kind()) {
            context.require(section, &[kind.read, kind.write].concat())?;
            for (entry, text) in entries {
                if !keys.insert(kind.key(&entry)) {
                    self.refuse(
                        name,
                        &entry,
                        [Problem::new("", "another entry has this name, which ignores case")],
                    );
                }
                self.plan.entries.entry(section.name).or_default().insert(entry, text.get().into());
            }
        } else {
            self.refuse(
                name,
                "",
                [Problem::new("", "the service for this section is turned off on this node")],
            );
        }
        Ok(keys)
    }

    /// Handles the claims on entries that the file doesn't name.
    async fn plan_pruning(
        &mut self,
        context: &Context,
        section: &'static Setting,
        claims: Vec<(String, Claim)>,
        prunes: bool,
    ) -> Result<(), RestError> {
        let name = section.documented_name();
        let mut existing = BTreeSet::new();
        if let Some(resources) = context.resources(section) {
            for claims in claims.chunks(resources.kind().concurrency) {
                let found = join_all(claims.iter().map(|(key, _)| resources.read(key))).await;
                for ((key, claim), found) in claims.iter().zip(found) {
                    existing.extend(
                        found?.filter(|stored| stored.identity == claim.identity).map(|_| key.clone()),
                    );
                }
            }
            if prunes {
                context.require(section, &[resources.kind().delete])?;
                self.report.changes.extend(existing.iter().map(|key| deletion(section, key)));
            }
        } else if hub_file::is_setting(section) {
            let entries = hub_file::split(section, &self.plan.settings.json(section));
            existing
                .extend(claims.iter().map(|(key, _)| key.clone()).filter(|key| entries.contains_key(key)));
        } else {
            if prunes {
                let text = "it can't be pruned, because its service is turned off on this node";
                self.refuse(name, "", [Problem::new("", text)]);
            }
            return Ok(());
        }
        if prunes {
            self.plan.pruned.insert(name, existing);
            self.steps.entry(name).or_default().prunes = claims.into_iter().map(|(key, _)| key).collect();
        } else {
            self.report
                .kept
                .extend(existing.into_iter().map(|key| EntryName { section: name.to_owned(), name: key }));
        }
        Ok(())
    }

    /// Checks the hub settings, and puts their new values into the plan.
    fn plan_settings(&mut self, context: &Context) -> Result<(), RestError> {
        let snapshot = self.plan.settings.clone();
        let mut values = BTreeMap::new();
        for setting in SETTINGS {
            let name = setting.documented_name();
            let given = self.settings.get(name).unwrap_or(&Value::Null);
            let loses_streams = name == ROUTING.name && self.plan.pruned.contains_key(STREAMS.name);
            if given.is_null() && !self.plan.pruned.contains_key(name) && !loses_streams {
                continue;
            }
            context.require(setting, &[Action::ReadSettings])?;
            if name == POLICIES.name {
                context.require(setting, &[Action::AccessPolicies])?;
            }
            let policies = self.settings.get(POLICIES.name).unwrap_or(&Value::Null);
            match settings::new_value(context, &self.plan, &snapshot, setting, given, policies) {
                Ok((value, access)) => {
                    self.access.extend(access.lines);
                    self.warnings.extend(access.warnings);
                    let current = snapshot.json(setting);
                    self.warnings.extend(rule_warnings(setting, &current, &value));
                    let changes = hub_file::difference(setting, &current, &value);
                    let is_unchanged = |key: &String| changes.iter().all(|change| change.name != *key);
                    self.report.unchanged +=
                        hub_file::split(setting, given).into_keys().filter(is_unchanged).count() as u64;
                    if !changes.is_empty() {
                        self.steps.entry(name).or_default();
                    }
                    if name == POLICIES.name {
                        self.warnings.extend(owner_warning(&current, &value));
                    }
                    self.report.changes.extend(changes);
                    values.insert(setting.name, Bytes::from(migration::todays_form(setting.name, &value)));
                }
                Err(problems) => self.refuse(name, "", problems),
            }
        }
        self.plan.settings = Arc::new(HubSettings::read(&snapshot.host_name, &snapshot.host_names, |name| {
            let stored = context.cluster.setting(name);
            Some((stored.version, values.get(name).cloned().unwrap_or(stored.value)))
        }));
        Ok(())
    }

    /// A misspelled name would leave the real app without sign-in.
    async fn warn_of_unknown_apps(&mut self, context: &Context) -> Result<(), RestError> {
        let names = self.settings.get(APP_SIGN_IN.name).and_then(Value::as_object).into_iter().flatten();
        let Some(apps) = context.resources(&FUNCTION_APPS) else { return Ok(()) };
        for (name, _) in names {
            if !self.plan.names(&FUNCTION_APPS).any(|listed| listed == name)
                && apps.read(name).await?.is_none()
            {
                self.warnings.push(unknown_app_warning(name));
            }
        }
        Ok(())
    }

    async fn plan_resources(&mut self, resources: &dyn Resources) -> Result<(), RestError> {
        let kind = resources.kind();
        let section = kind.section.name;
        let names: Vec<String> = self.plan.names(kind.section).cloned().collect();
        for names in names.chunks(kind.concurrency) {
            let results = join_all(names.iter().map(|name| compare(resources, &self.plan, name))).await;
            for (name, result) in names.iter().zip(results) {
                match result {
                    Ok(None) => self.report.unchanged += 1,
                    Ok(Some(write)) => {
                        if write.needs_upload {
                            self.report
                                .uploads
                                .push(EntryName { section: section.to_owned(), name: name.clone() });
                        }
                        self.report.changes.push(write.change.clone());
                        self.steps.entry(section).or_default().writes.push(write);
                    }
                    Err(ResourceError::Invalid(problems)) => self.refuse(section, name, problems),
                    Err(error) => return Err(error.into()),
                }
            }
        }
        let mut problems = resources.check_together(&self.plan);
        problems.extend(resources.check_dependents(&self.plan).await?);
        for (name, problem) in problems {
            self.refuse(section, &name, [problem]);
        }
        Ok(())
    }
}

/// The CLI signs with the policy `iothubowner` by default.
fn owner_warning(before: &Value, after: &Value) -> Option<String> {
    let [before, after] = [before, after]
        .map(|policies| policies["iothubowner"]["rights"].as_array().cloned().unwrap_or_default());
    let text = "policies.iothubowner loses rights that commands need: give them another policy with --connection-string";
    before.iter().any(|right| !after.contains(right)).then(|| text.to_owned())
}

fn public_key_warning(keys: &[&str], section: &str, entries: &BTreeMap<String, &RawValue>) -> Option<String> {
    let mut found = entries.iter().filter(|(_, text)| keys.iter().any(|key| text.get().contains(key)));
    let (first, _) = found.next()?;
    let subject = match found.count() {
        0 => format!("{section}.{first} has"),
        more => format!("{section}.{first} and {more} more have"),
    };
    Some(format!("{subject} a public development key: replace it, because this is a production hub"))
}

pub(super) fn deletion(section: &Setting, key: &str) -> Change {
    Change {
        section: section.name.to_owned(),
        name: key.to_owned(),
        action: ChangeAction::Delete,
        fields: Vec::new(),
    }
}

/// An entry of the file, if it matches its schema.
pub(super) fn entry_value(plan: &Plan, section: &Setting, name: &str) -> ResourceResult<Value> {
    let value = plan.entry(section, name);
    let mut value = value.ok_or_else(|| {
        ResourceError::invalid("", "the entry is nested too deeply, or has a number out of range")
    })?;
    let removed = value.as_object_mut().filter(|_| is_app(section)).and_then(|fields| fields.remove(REMOVED));
    let mut value = hub_file::checked_entry(section, name, value).map_err(ResourceError::Invalid)?;
    if let Some(paths) = removed {
        value[REMOVED] = paths;
    }
    Ok(value)
}

/// Checks an entry against its resource. Returns `None` if they match.
pub(super) async fn compare(
    resources: &dyn Resources,
    plan: &Plan,
    name: &str,
) -> ResourceResult<Option<Write>> {
    let section = resources.kind().section;
    let mut value = entry_value(plan, section, name)?;
    let current = resources.read(name).await?;
    if let Some(stored) = &current {
        registry_passwords::keep(&mut value, &stored.value);
    } else if section.name == CONFIGURATIONS.name {
        // The content can't change, so a password can't be added later.
        let problems = registry_passwords::missing(&value);
        if !problems.is_empty() {
            return Err(ResourceError::Invalid(problems));
        }
    }
    let entry = Entry { name, value: &value, current: current.as_ref() };
    let wanted = resources.check(entry, plan).await.map_err(|error| with_places(error, &value))?;
    if wanted == *entry.before() {
        return Ok(None);
    }
    let needs_upload = hub_file::source_form(section.name) == Some(SourceForm::Archive)
        && wanted["source"] != entry.before()["source"]
        && value["source"].get("id").is_none();
    let rank = resources.rank(entry, plan);
    let before = current.as_ref().map_or(Value::Null, |stored| as_section(name, stored.value.clone()));
    let mut change = hub_file::difference(section, &before, &as_section(name, wanted)).pop();
    change.iter_mut().for_each(registry_passwords::hide);
    Ok(change.map(|change| Write { change, current, rank, needs_upload }))
}

/// A section with one entry, in which a hash stands for an app's files.
fn as_section(name: &str, mut value: Value) -> Value {
    if let Some(source) = value.get_mut("source") {
        let hash = || hex(digest(&SHA256, source.to_string().as_bytes()).as_ref());
        *source = format!("sha256:{:.16}", source["sha256"].as_str().map_or_else(hash, str::to_owned)).into();
    }
    json!({ name: value })
}

/// The errors of the REST routes have no path, but most of them start with the name of a field.
fn with_places(mut error: ResourceError, value: &Value) -> ResourceError {
    if let ResourceError::Invalid(problems) = &mut error {
        for problem in problems.iter_mut().filter(|problem| problem.place.is_empty()) {
            let field = problem.text.split([' ', ':', '.']).next().unwrap_or_default();
            let Some(place) = path_of(field, value) else { continue };
            problem.place = place;
            if let Some(rest) = problem.text[field.len()..].strip_prefix(": ") {
                problem.text = rest.to_owned();
            }
        }
    }
    error
}

fn path_of(field: &str, value: &Value) -> Option<String> {
    let members = value.as_object()?;
    if members.contains_key(field) {
        return Some(field.to_owned());
    }
    members.iter().find_map(|(name, value)| Some(format!("{name}.{}", path_of(field, value)?)))
}

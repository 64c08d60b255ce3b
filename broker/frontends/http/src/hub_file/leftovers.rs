//! Plans what happens to the entries and values that a file lists without having created them. Nothing here writes.
//!
//! A *leftover* is such an entry or value that the file has dropped, and that is still in the hub.
//!
//! Invariants:
//! 1. Each plan names every leftover, until it is gone, listed again or forgotten.
//! 2. A leftover is removed only if the request both adopts and prunes, and no other owner lists it. A credential is never removed.
//! 3. A claimed entry has a listing too, because its claim ends if somebody deletes it and creates it again.

use std::collections::BTreeMap;

use fleetline_hub::http::rest::RestError;
use fleetline_runtime::ownership::Claim;
use fleetline_runtime::ownership::listings::{self, Listers, Paths};
use fleetline_runtime::resources::{Plan, ResourceError, Stored};
use fleetline_settings::Setting;
use fleetline_settings::definitions::policies::POLICIES;
use fleetline_settings::definitions::routing::{BUILT_IN, ROUTING};
use fleetline_settings::hub_file;
use fleetline_settings::hub_file::registry::MODULES;
use futures::future::join_all;
use serde_json::Value;

use super::request::{Context, Mode};
use super::{credentials, kept_values};
use crate::service::SYSTEM_MODULES;

/// The bytes of the paths that one owner records for one entry. Several owners share a document of 64 KiB.
const PATH_BYTES_MAX: usize = 16 << 10;

/// The claims by section and key.
pub(super) type Claims = BTreeMap<String, BTreeMap<String, Claim>>;

/// An existing entry that gets a claim.
pub(super) struct Adoption {
    pub(super) section: &'static Setting,
    pub(super) key: String,
    pub(super) claim: Claim,
    /// Whether the file has dropped the entry, so that it is pruned.
    pub(super) is_dropped: bool,
}

/// A change of the owner's listing of an entry.
pub(super) struct ListingChange {
    pub(super) section: &'static Setting,
    pub(super) key: String,
    /// `None` removes the listing.
    pub(super) paths: Option<Paths>,
}

/// The result of comparing a file with the earlier files of its owner.
#[derive(Default)]
pub(super) struct Tracking {
    pub(super) adoptions: Vec<Adoption>,
    pub(super) listings: Vec<ListingChange>,
    /// The number of leftovers. Each has a warning.
    pub(super) leftovers: usize,
    pub(super) warnings: Vec<String>,
}

/// Compares the file with the hub's listings. The removal of a value is added to the file's entry.
pub(super) struct Tracker<'a> {
    pub(super) owner: &'a str,
    pub(super) mode: Mode,
    pub(super) plan: &'a mut Plan,
    /// The file's sections that are hub settings.
    pub(super) settings: &'a mut BTreeMap<&'static str, Value>,
    pub(super) tracking: &'a mut Tracking,
}

/// An entry that the file lists, or that its owner has listed before.
struct Subject {
    section: &'static Setting,
    key: String,
    /// The entry's name as the file spells it. `None` if the file has dropped it.
    name: Option<String>,
    stored: Option<Stored>,
    /// The claim that covers the stored entry.
    claim: Option<Claim>,
    /// The other owners that list it.
    others: Listers,
}

impl Subject {
    fn path(&self, inside: &[String]) -> String {
        let parts = [self.section.documented_name(), self.key.as_str()];
        let parts = parts.into_iter().chain(inside.iter().map(String::as_str));
        parts.filter(|part| !part.is_empty()).collect::<Vec<_>>().join(".")
    }

    /// Whether this stands for the plain fields of a hub setting.
    fn is_plain(&self) -> bool {
        self.key.is_empty() && hub_file::is_setting(self.section)
    }

    /// Whether the hub creates and deletes the entry by itself.
    fn is_built_in(&self) -> bool {
        let module = self.key.split_once('/').filter(|_| self.section.name == MODULES.name);
        self.is_plain()
            || module.is_some_and(|(_, module)| SYSTEM_MODULES.contains(&module))
            || (self.section.name == ROUTING.name && self.key.strip_prefix("endpoints.") == Some(BUILT_IN))
    }

    /// Commands sign with this policy, so pruning it would lock the caller out.
    fn is_owner_policy(&self) -> bool {
        self.section.name == POLICIES.name && self.key == "iothubowner"
    }
}

impl Tracker<'_> {
    pub(super) async fn run(mut self, context: &Context, claims: &Claims) -> Result<(), RestError> {
        let mut all = listings::all(&*context.devices).await?;
        for section in hub_file::sections() {
            let name = section.documented_name();
            let listers = all.remove(name).unwrap_or_default();
            self.track_section(context, section, listers, claims.get(name)).await?;
        }
        Ok(())
    }

    async fn track_section(
        &mut self,
        context: &Context,
        section: &'static Setting,
        mut listers: BTreeMap<String, Listers>,
        claims: Option<&BTreeMap<String, Claim>>,
    ) -> Result<(), RestError> {
        let own = listers.iter().filter(|(_, listers)| listers.contains_key(self.owner));
        let mut names: BTreeMap<String, Option<String>> = own.map(|(key, _)| (key.clone(), None)).collect();
        let mut entries = BTreeMap::new();
        let resources = context.resources(section);
        if let Some(resources) = resources {
            names.extend(
                self.plan.names(section).map(|name| (resources.kind().key(name), Some(name.clone()))),
            );
        } else if hub_file::is_setting(section) {
            let given = self.settings.get(section.documented_name()).unwrap_or(&Value::Null);
            names.extend(hub_file::split(section, given).into_keys().map(|key| (key.clone(), Some(key))));
            entries = hub_file::split(section, &self.plan.settings.json(section));
        } else {
            return Ok(());
        }
        let names: Vec<(String, Option<String>)> = names.into_iter().collect();
        for batch in names.chunks(resources.map_or(1, |resources| resources.kind().concurrency)) {
            let found = match resources {
                Some(resources) => join_all(batch.iter().map(|(key, _)| resources.read(key))).await,
                None => batch.iter().map(|(key, _)| Ok(entries.remove(key).map(Stored::from))).collect(),
            };
            for ((key, name), found) in batch.iter().cloned().zip(found) {
                let stored = match found {
                    // The check of the entry reports this with its place.
                    Err(ResourceError::Invalid(_)) => continue,
                    found => found?,
                };
                let claim =
                    claims.and_then(|claims| claims.get(&key)).filter(|claim| !claim.owner.is_empty());
                let claim = claim
                    .filter(|claim| stored.as_ref().is_some_and(|stored| claim.identity == stored.identity))
                    .cloned();
                let mut others = listers.remove(&key).unwrap_or_default();
                let before = others.remove(self.owner);
                let subject = Subject { section, key, name, stored, claim, others };
                let paths = if subject.name.is_some() || subject.is_plain() {
                    self.track_listed(&subject, before.as_ref())
                } else {
                    before.clone().filter(|_| self.track_dropped(&subject))
                };
                if paths != before {
                    self.tracking.listings.push(ListingChange { section, key: subject.key, paths });
                }
            }
        }
        Ok(())
    }

    /// Handles an entry of the file, and returns its new listing.
    fn track_listed(&mut self, subject: &Subject, before: Option<&Paths>) -> Option<Paths> {
        let section = subject.section;
        let mut entry = self.entry(subject);
        let mut paths = kept_values::listed(section, &entry);
        let mut dropped = before.cloned().unwrap_or_default();
        let credential_paths = self.track_credentials(subject, &entry, &mut dropped);
        if let Some(stored) = &subject.stored {
            dropped.retain(|path| {
                kept_values::stays(section, &entry, &stored.value, path)
                    && !self.name_if_shared(subject, path)
            });
            if self.mode.removes_leftovers() && !dropped.is_empty() {
                kept_values::remove(section, &mut entry, &stored.value, &dropped);
                self.replace_entry(subject, entry);
            } else if !self.mode.forgets {
                dropped.iter().for_each(|path| self.name_leftover(subject, path));
                paths.extend(dropped);
            }
            let is_unowned = subject.claim.is_none() && !subject.is_built_in();
            if is_unowned && self.mode.adopts && !subject.is_owner_policy() {
                self.adopt(subject, stored);
            }
        }
        let mut bytes = 0;
        paths.retain(|path| {
            bytes += path.iter().map(|name| name.len() + 6).sum::<usize>();
            bytes <= PATH_BYTES_MAX
        });
        if bytes > PATH_BYTES_MAX {
            let (place, count) = (subject.path(&[]), paths.len());
            self.tracking.warnings.push(format!(
                "{place} has so many values that only the first {count} are named if the file drops them"
            ));
        }
        paths.extend(credential_paths);
        (!subject.is_built_in() || !paths.is_empty()).then_some(paths)
    }

    /// Takes the credentials out of the earlier listing, and names the dropped ones. Returns those for the new listing.
    fn track_credentials(&mut self, subject: &Subject, entry: &Value, before: &mut Paths) -> Paths {
        let section = subject.section;
        let policy = self.settings.get(POLICIES.name).filter(|_| section.name == POLICIES.name);
        let policy = policy.map(|policies| policies[&subject.key].clone());
        let entry = policy.as_ref().unwrap_or(entry);
        let mut paths = credentials::listed(section, entry);
        let Some(stored) = &subject.stored else { return paths };
        for path in credentials::listed(section, &stored.value) {
            let stays = before.remove(&path) && credentials::stays(section, entry, &path);
            if stays && !self.mode.forgets && !self.name_if_shared(subject, &path) {
                let place = subject.path(&path);
                self.tracking.leftovers += usize::from(!credentials::is_like_export(section, entry));
                self.tracking.warnings.push(format!(
                    "{place} is no longer in the file, but stays valid: replace it in the file, or keep it with --forget"
                ));
                paths.insert(path);
            }
        }
        paths
    }

    /// Names a dropped entry or value if other owners list it, and returns whether they do.
    fn name_if_shared(&mut self, subject: &Subject, inside: &[String]) -> bool {
        let owners: Vec<&str> = if let Some(claim) = subject.claim.as_ref().filter(|_| inside.is_empty()) {
            claim.owner.split(',').filter(|owner| *owner != self.owner).collect()
        } else {
            let others =
                subject.others.iter().filter(|(_, paths)| inside.is_empty() || paths.contains(inside));
            others.map(|(owner, _)| owner.as_str()).collect()
        };
        for owner in &owners {
            let place = subject.path(inside);
            self.tracking.warnings.push(format!("{place} stays, because the owner {owner} lists it"));
        }
        !owners.is_empty()
    }

    /// Handles an entry that the file has dropped, and returns whether its listing stays.
    fn track_dropped(&mut self, subject: &Subject) -> bool {
        let Some(stored) = &subject.stored else { return false };
        let is_shared = self.name_if_shared(subject, &[]);
        if subject.claim.is_some() {
            return !self.mode.prunes;
        }
        if subject.is_built_in() || is_shared || self.mode.forgets {
            return false;
        }
        if self.mode.removes_leftovers() && !subject.is_owner_policy() {
            self.adopt(subject, stored);
            return false;
        }
        self.name_leftover(subject, &[]);
        true
    }

    /// The other owners that list the entry share the claim, so that only the last of them prunes it.
    fn adopt(&mut self, subject: &Subject, stored: &Stored) {
        let owners: Vec<&str> = subject.others.keys().map(String::as_str).chain([self.owner]).collect();
        self.tracking.adoptions.push(Adoption {
            section: subject.section,
            key: subject.key.clone(),
            claim: Claim { owner: owners.join(","), identity: stored.identity.clone() },
            is_dropped: subject.name.is_none(),
        });
    }

    fn name_leftover(&mut self, subject: &Subject, inside: &[String]) {
        let remedy = if subject.is_owner_policy() {
            "no file can remove it, and --forget keeps it"
        } else {
            "--prune --adopt removes it, and --forget keeps it"
        };
        let place = subject.path(inside);
        self.tracking.leftovers += 1;
        self.tracking
            .warnings
            .push(format!("{place} is no longer in the file, but stays in force: {remedy}"));
    }

    /// The part of the file that has the entry's kept values.
    fn entry(&self, subject: &Subject) -> Value {
        let entry = if subject.is_plain() {
            let given = self.settings.get(subject.section.documented_name());
            given.and_then(|given| hub_file::split(subject.section, given).remove(""))
        } else {
            subject.name.as_ref().and_then(|name| self.plan.entry(subject.section, name))
        };
        entry.unwrap_or_default()
    }

    fn replace_entry(&mut self, subject: &Subject, entry: Value) {
        if subject.is_plain() {
            let given = self.settings.entry(subject.section.documented_name()).or_default();
            for (name, value) in entry.as_object().into_iter().flatten() {
                given[name] = value.clone();
            }
        } else if let Some(name) = &subject.name {
            let entries = self.plan.entries.entry(subject.section.name).or_default();
            entries.insert(name.clone(), entry.to_string().into());
        }
    }
}

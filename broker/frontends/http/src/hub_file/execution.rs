//! Makes the planned changes, and records what it creates. It stops at the first failure.
//!
//! Another node may have applied a file since the plan was made. So each resource is read again, and checked again if it has changed.

use fleetline_access::audit::Kind;
use fleetline_hub::devices::hub::AskError;
use fleetline_hub::http::rest::RestError;
use fleetline_hub::stream::HubError;
use fleetline_runtime::ownership::{self, Claim, applied, listings};
use fleetline_runtime::resources::{Entry, ResourceError, ResourceResult, Resources};
use fleetline_settings::Setting;
use fleetline_settings::definitions::app_sign_in::APP_SIGN_IN;
use fleetline_settings::hub_file::apps::FUNCTION_APPS;
use fleetline_settings::hub_file::messaging::MQTT_CLIENTS;
use fleetline_settings::hub_file::{self, Change, ChangeAction, Failure, Report};
use futures::future::join_all;
use serde_json::Value;

use super::planning::{Planned, Sharing, Steps, Write, compare, deletion, entry_value};
use super::request::Context;
use super::{registry_passwords, settings};
use crate::setting_change;

/// How often a setting is written while other writers are faster.
const SETTING_ATTEMPTS: u32 = 8;
/// The claims that are written at a time.
const CLAIMS_AT_ONCE: usize = 32;

/// Returns the report, and a warning if the disk had no room for the listings.
pub(super) async fn run(context: &Context, mut planned: Planned) -> (Report, Option<String>) {
    for steps in planned.steps.values_mut() {
        steps.writes.sort_by_key(|write| write.rank);
    }
    let mut report = std::mem::take(&mut planned.report);
    let outcome = Execution { context, planned: &planned }.all(&mut report).await;
    match outcome {
        Ok(warning) => (report, warning),
        Err(failure) => (Report { failure: Some(failure), ..report }, None),
    }
}

fn failure(section: &Setting, name: &str, error: ResourceError) -> Failure {
    Failure {
        section: section.documented_name().to_owned(),
        name: name.to_owned(),
        is_transient: matches!(error, ResourceError::Transient(_)),
        text: RestError::from(error).text,
    }
}

/// Reports the changes of concurrent steps, and returns their first failure.
fn record<'a>(
    report: &mut Report,
    section: &Setting,
    results: impl Iterator<Item = (&'a String, ResourceResult<Option<Change>>)>,
) -> Result<(), Failure> {
    let mut outcome = Ok(());
    for (name, result) in results {
        match result {
            Ok(change) => report.changes.extend(change),
            Err(error) => outcome = outcome.and(Err(failure(section, name, error))),
        }
    }
    outcome
}

struct Execution<'a> {
    context: &'a Context,
    planned: &'a Planned,
}

impl Execution<'_> {
    async fn all(&self, report: &mut Report) -> Result<Option<String>, Failure> {
        for batch in self.planned.sharing.chunks(CLAIMS_AT_ONCE) {
            self.confirm_caller(batch[0].section).await?;
            let results = join_all(batch.iter().map(|sharing| self.share(sharing))).await;
            for (sharing, result) in batch.iter().zip(results) {
                result.map_err(|error| failure(sharing.section, &sharing.key, error))?;
            }
        }
        let devices = &*self.context.devices;
        for batch in self.planned.tracking.adoptions.chunks(CLAIMS_AT_ONCE) {
            self.confirm_caller(batch[0].section).await?;
            let writes = batch.iter().map(|adoption| {
                ownership::put(devices, adoption.section.documented_name(), &adoption.key, &adoption.claim)
            });
            let results = join_all(writes).await;
            for (adoption, result) in batch.iter().zip(results) {
                result.map_err(|error| failure(adoption.section, &adoption.key, error.into()))?;
            }
        }
        let sections: Vec<(&Setting, &Steps)> = hub_file::sections()
            .filter_map(|section| Some((section, self.planned.steps.get(section.documented_name())?)))
            .collect();
        for (section, steps) in &sections {
            if section.name == APP_SIGN_IN.name {
                self.prune_apps_with_sign_in(report).await?;
            }
            self.context
                .cluster
                .latest_settings()
                .await
                .map_err(|error| failure(section, "", error.into()))?;
            let Some(resources) = self.context.resources(section) else {
                self.change_setting(section, steps, report)
                    .await
                    .map_err(|error| failure(section, "", error))?;
                self.write_digests(section).await?;
                continue;
            };
            let ranks = steps.writes.chunk_by(|one, other| one.rank == other.rank);
            let batches: Vec<&[Write]> =
                ranks.flat_map(|writes| writes.chunks(resources.kind().concurrency)).collect();
            for writes in batches {
                let results = join_all(writes.iter().map(|write| self.write(&**resources, write))).await;
                report.unchanged += results.iter().filter(|result| matches!(result, Ok(None))).count() as u64;
                record(report, section, writes.iter().map(|write| &write.change.name).zip(results))?;
            }
            self.write_digests(section).await?;
        }
        for section in hub_file::sections() {
            if !self.planned.steps.contains_key(section.documented_name()) {
                self.write_digests(section).await?;
            }
        }
        for (section, steps) in sections.into_iter().rev() {
            let Some(resources) = self.context.resources(section) else { continue };
            for keys in steps.prunes.chunks(resources.kind().concurrency) {
                let results = join_all(keys.iter().map(|key| self.prune(&**resources, key))).await;
                record(report, section, keys.iter().zip(results))?;
            }
        }
        // These come last, so that a leftover whose removal has failed is still known.
        self.write_listings().await
    }

    /// An app is deleted before its sign-in, or it would be public in between.
    async fn prune_apps_with_sign_in(&self, report: &mut Report) -> Result<(), Failure> {
        let Some(apps) = self.context.resources(&FUNCTION_APPS) else { return Ok(()) };
        let plan = &self.planned.plan;
        let mut names = plan.pruned.get(APP_SIGN_IN.name).cloned().unwrap_or_default();
        names.retain(|name| plan.prunes(&FUNCTION_APPS, name));
        for name in &names {
            let result = self.prune(&**apps, name).await;
            record(report, &FUNCTION_APPS, [(name, result)].into_iter())?;
        }
        Ok(())
    }

    /// Follows each section at once, so that a start that fails later doesn't write the section again. A full disk is only
    /// logged, as for the listings.
    async fn write_digests(&self, section: &Setting) -> Result<(), Failure> {
        let (devices, name) = (&*self.context.devices, section.documented_name());
        let Some(records) = self.planned.history.writes.get(name) else { return Ok(()) };
        for batch in records.chunks(CLAIMS_AT_ONCE) {
            let writes = batch.iter().map(|(key, record)| applied::set(devices, name, key, record.as_ref()));
            for ((key, _), result) in batch.iter().zip(join_all(writes).await) {
                if let Err(AskError::Hub(HubError::DiskFull(_))) = result {
                    tracing::warn!(
                        section = name,
                        "a disk is full, so the next start may apply this section again"
                    );
                    return Ok(());
                }
                result.map_err(|error| failure(section, key, error.into()))?;
            }
        }
        Ok(())
    }

    /// A full disk only causes a warning, because a file that has revoked access must not seem to have failed.
    async fn write_listings(&self) -> Result<Option<String>, Failure> {
        let devices = &*self.context.devices;
        for batch in self.planned.tracking.listings.chunks(CLAIMS_AT_ONCE) {
            self.confirm_caller(batch[0].section).await?;
            let writes = batch.iter().map(|change| {
                let section = change.section.documented_name();
                listings::set(devices, section, &change.key, &self.planned.owner, change.paths.as_ref())
            });
            let results = join_all(writes).await;
            for (change, result) in batch.iter().zip(results) {
                if let Err(AskError::Hub(HubError::DiskFull(_))) = result {
                    let warning = "a disk is full, so later warnings about leftovers can be incomplete: apply this file \
                                   again when there is space";
                    return Ok(Some(warning.to_owned()));
                }
                result.map_err(|error| failure(change.section, &change.key, error.into()))?;
            }
        }
        Ok(None)
    }

    async fn confirm_caller(&self, section: &Setting) -> Result<(), Failure> {
        self.context.confirm_caller().await.map_err(|error| failure(section, "", error.into()))
    }

    async fn change_setting(
        &self,
        setting: &Setting,
        steps: &Steps,
        report: &mut Report,
    ) -> ResourceResult<()> {
        let (devices, name) = (&*self.context.devices, setting.documented_name());
        let given = self.planned.settings.get(name).unwrap_or(&Value::Null);
        let existing = hub_file::split(setting, &devices.settings().json(setting));
        for key in self.planned.plan.pruned.get(name).cloned().unwrap_or_default() {
            if existing.contains_key(&key) && self.own_claim(name, &key).await?.is_none() {
                return Err(ResourceError::Transient(format!("somebody else has replaced {key} meanwhile")));
            }
        }
        let changes = self.store_setting(setting, given).await?;
        // The hub adds some entries by itself, such as the built-in endpoint.
        let named = hub_file::split(setting, given);
        let created = changes
            .iter()
            .filter(|change| change.action == ChangeAction::Create && named.contains_key(&change.name));
        let created: Vec<String> = created.map(|change| change.name.clone()).collect();
        report.changes.extend(changes);
        let claim = Claim { owner: self.planned.owner.clone(), identity: String::new() };
        for keys in created.chunks(CLAIMS_AT_ONCE) {
            let results = join_all(keys.iter().map(|key| ownership::put(devices, name, key, &claim))).await;
            results.into_iter().collect::<Result<(), _>>()?;
        }
        for key in &steps.prunes {
            ownership::delete(devices, name, key).await?;
        }
        Ok(())
    }

    async fn store_setting(&self, setting: &Setting, given: &Value) -> ResourceResult<Vec<Change>> {
        let Context { cluster, devices, .. } = self.context;
        // The plan's settings have the file's policies already.
        let policies = &Value::Null;
        for _ in 0..SETTING_ATTEMPTS {
            let snapshot = devices.settings();
            self.planned.history.confirm_setting(setting, &snapshot.json(setting))?;
            let (value, access) =
                settings::new_value(self.context, &self.planned.plan, &snapshot, setting, given, policies)
                    .map_err(ResourceError::Invalid)?;
            let changes = hub_file::difference(setting, &snapshot.json(setting), &value);
            if changes.is_empty() {
                return Ok(changes);
            }
            let version = snapshot.version(setting);
            let stored = setting_change::to_store(&**devices, &snapshot, setting, &value)
                .map_err(|text| ResourceError::Invalid(vec![fleetline_settings::Problem::new("", text)]))?;
            let put = Box::pin(async {
                devices.put_setting(setting.name, stored, version).await.map_err(ResourceError::from)
            });
            let object = setting.documented_name().to_owned();
            let details = access.audit_details(&snapshot, setting, &value);
            let Err(error) =
                self.context.audited(Kind::Hub, ChangeAction::Update, object, details, put).await
            else {
                self.context.note_stored(setting, &snapshot);
                return Ok(changes);
            };
            cluster.latest_settings().await?;
            let after = devices.settings();
            if after.version(setting) == version {
                return Err(error);
            }
            if matches!(error, ResourceError::Transient(_)) && after.json(setting) == value {
                devices.complete_revocation().await?;
                self.context.note_stored(setting, &snapshot);
                return Ok(changes);
            }
        }
        Err(ResourceError::Transient("other writers keep changing the setting".to_owned()))
    }

    async fn write(&self, resources: &dyn Resources, planned: &Write) -> ResourceResult<Option<Change>> {
        let (kind, name) = (resources.kind(), planned.change.name.as_str());
        let mut renewed = None;
        if resources.read(name).await? != planned.current {
            renewed = compare(resources, &self.planned.plan, name).await?;
            if renewed.is_none() {
                return Ok(None);
            }
        }
        let Write { change, current, .. } = renewed.as_ref().unwrap_or(planned);
        let before = current.as_ref().map(|stored| &stored.value);
        self.planned.history.confirm_entry(kind.section.name, name, before)?;
        let mut value = entry_value(&self.planned.plan, kind.section, name)?;
        if let Some(stored) = current {
            registry_passwords::keep(&mut value, &stored.value);
        }
        let write = resources.write(Entry { name, value: &value, current: current.as_ref() });
        // An auditor may not be allowed to read twins or apps.
        let details = change.audit_lines(kind.section.name == MQTT_CLIENTS.name);
        self.context
            .audited(kind.audit, change.action, [kind.section.name, name].join("/"), details, write)
            .await?;
        self.claim(resources, name, current.as_ref().map(|stored| stored.identity.as_str())).await?;
        Ok(Some(change.clone()))
    }

    /// Claims a new resource. If a change has given a resource another identity than `before`, its claim follows.
    async fn claim(&self, resources: &dyn Resources, name: &str, before: Option<&str>) -> ResourceResult<()> {
        let (devices, kind) = (&*self.context.devices, resources.kind());
        let Some(stored) = resources.read(name).await? else { return Ok(()) };
        let key = kind.key(name);
        let owner = match before {
            None => Some(self.planned.owner.clone()),
            Some(identity) if identity == stored.identity => None,
            Some(identity) => {
                let claim = ownership::get(devices, kind.section.name, &key).await?;
                claim.filter(|claim| claim.identity == identity).map(|claim| claim.owner)
            }
        };
        if let Some(owner) = owner {
            ownership::put(devices, kind.section.name, &key, &Claim { owner, identity: stored.identity })
                .await?;
        }
        Ok(())
    }

    async fn share(&self, sharing: &Sharing) -> ResourceResult<()> {
        let (devices, section) = (&*self.context.devices, sharing.section.documented_name());
        let claim = ownership::get(devices, section, &sharing.key).await?;
        if let Some(claim) = claim.and_then(|claim| claim.shared(&self.planned.owner, sharing.joins)) {
            ownership::put(devices, section, &sharing.key, &claim).await?;
        }
        Ok(())
    }

    /// The claim on a resource, if the file's owner is its only owner.
    async fn own_claim(&self, section: &str, key: &str) -> ResourceResult<Option<Claim>> {
        let claim = ownership::get(&*self.context.devices, section, key).await?;
        Ok(claim.filter(|claim| claim.owner == self.planned.owner))
    }

    async fn prune(&self, resources: &dyn Resources, key: &str) -> ResourceResult<Option<Change>> {
        let kind = resources.kind();
        let Some(claim) = self.own_claim(kind.section.name, key).await? else { return Ok(None) };
        let current = resources.read(key).await?.filter(|stored| stored.identity == claim.identity);
        if let Some(current) = &current {
            let object = [kind.section.name, key].join("/");
            self.context
                .audited(kind.audit, ChangeAction::Delete, object, Vec::new(), resources.delete(key, current))
                .await?;
        }
        ownership::delete(&*self.context.devices, kind.section.name, key).await?;
        Ok(current.map(|_| deletion(kind.section, key)))
    }
}

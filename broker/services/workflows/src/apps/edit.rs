//! [`Edit`], one change of an app: begin it, change it in memory, check it, and save it.
//!
//! Invariant: a change takes effect with a single compare-and-set of the manifest. Nothing is stored before [`Edit::save`].

use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use fleetline_expression::{Object, Value};
use fleetline_functions::Functions;
use fleetline_hub::cluster::RawSetting;
use fleetline_hub::http::rest::RestError;
use fleetline_runtime::resources::Plan;
use fleetline_types::Feature;
use fleetline_workflow::connectors::Connection;
use fleetline_workflow::project::{self, ACCESS_CONTROL, File, Inputs, Problem, Project};
use fleetline_workflow::{Bindings, Checked, check};
use http::StatusCode;
use tokio::sync::MutexGuard;

use super::blocking::run_blocking;
use super::deployed::App;
use super::description::describe;
use super::loader::Apps;
use super::manifest::{Manifest, Version, WorkflowState, find, internal, not_found, setting_name};
use super::package::{BLOBS, Package, add_stored_secrets, is_listed, mark_secure};
use super::sources::{SourceStart, kind_of_records};
use super::targets::Targets;
use super::trigger_changes::{hash_of_triggers, schedules_of};
use super::{access_control, shown_responses, unenforced};
use crate::connections;

const APPS_MAX: usize = 32;
/// Each of these workflows has a checkpoint in every partition, and checkpoints are shared with other readers.
const STREAM_WORKFLOWS_MAX: usize = 256;
const VERSIONS_MAX: usize = 5;
/// The manifests of all apps can use half of the space for hub settings.
const MANIFEST_BYTES_MAX: usize = 256 << 10;
/// The longest name of an app, a workflow or a connection. It is Azure's limit for resource groups.
const NAME_BYTES_MAX: usize = 90;

/// A change in progress.
pub(crate) struct Edit<'a> {
    apps: &'a Apps,
    _turn: MutexGuard<'a, ()>,
    stored: RawSetting,
    pub(crate) name: String,
    pub(crate) manifest: Manifest,
    /// The workflows that the change removes.
    pub(crate) removed: Vec<String>,
    /// The workflows of a new version.
    draft: Option<Arc<Project>>,
    /// Where new workflows and new sources of records begin, if not at the present.
    from_ms: Option<u64>,
    /// The value of [`Version::may_lack_access_rules`] for a new version.
    may_lack_access_rules: Vec<String>,
}

/// A new or changed workflow. Whatever is omitted keeps its value.
pub(crate) struct WorkflowChange {
    pub(crate) definition: Value,
    /// `{"value": …, "type": …}` by name.
    pub(crate) parameters: Value,
    /// An empty object removes the rules.
    pub(crate) access_control: Value,
    pub(crate) stateless: Option<bool>,
    pub(crate) enabled: Option<bool>,
}

impl<'a> Edit<'a> {
    /// Begins to change an app, or to create it.
    pub(crate) async fn begin(apps: &'a Apps, name: &str) -> Result<Edit<'a>, RestError> {
        check_name("an app", name).map_err(RestError::invalid)?;
        let turn = apps.editing.lock().await;
        apps.cluster.latest_settings().await?;
        let stored = apps.cluster.setting(&setting_name(name));
        let manifest = Manifest::read(&stored)?;
        Ok(Edit {
            apps,
            _turn: turn,
            stored,
            name: name.to_ascii_lowercase(),
            may_lack_access_rules: unenforced::may_lack_access_rules(&manifest),
            manifest,
            removed: Vec::new(),
            draft: None,
            from_ms: None,
        })
    }

    /// Begins to change an app that must exist.
    pub(crate) async fn existing(apps: &'a Apps, name: &str) -> Result<Edit<'a>, RestError> {
        let edit = Edit::begin(apps, name).await?;
        if edit.is_new() { Err(not_found("workflow app", name)) } else { Ok(edit) }
    }

    /// Whether the app doesn't exist yet.
    pub(crate) fn is_new(&self) -> bool {
        self.stored.value.is_empty()
    }

    /// The app as it would be after the change, as an entry of the hub file.
    pub(crate) async fn describe(&self) -> Result<serde_json::Value, RestError> {
        let mut manifest = self.manifest.clone();
        let package = match &self.draft {
            Some(project) => Arc::new(Package::split(project, &mut manifest)),
            None => self.apps.package(&self.name, &manifest).await?,
        };
        Ok(describe(&manifest, &package, self.shows_responses()))
    }

    /// The stored spelling of a workflow's name.
    pub(crate) fn workflow_name(&self, name: &str) -> Result<String, RestError> {
        let found = find(&self.manifest.workflows, name).map(|(name, _)| name.clone());
        found.ok_or_else(|| not_found("workflow", format_args!("{}/{name}", self.name)))
    }

    /// Replaces all workflows with those of these files. Returns the ARM resources that were ignored.
    pub(crate) async fn replace(
        &mut self,
        files: Vec<File>,
        parameters: Object,
        settings: Object,
        from_ms: Option<u64>,
    ) -> Result<Vec<String>, RestError> {
        let project = self.read(files, parameters, settings).await?;
        self.from_ms = from_ms;
        self.may_lack_access_rules.clear();
        self.follow_workflows(&project).await;
        let ignored = project.ignored.clone();
        self.draft = Some(Arc::new(project));
        Ok(ignored)
    }

    /// Adds or replaces one workflow.
    pub(crate) async fn put_workflow(&mut self, name: &str, change: WorkflowChange) -> Result<(), RestError> {
        check_name("a workflow", name).map_err(RestError::invalid)?;
        let package = self.apps.package(&self.name, &self.manifest).await?;
        let previous = package.workflow(name).cloned().unwrap_or_default();
        let keeps_rules = change.access_control.is_null() && change.definition.get(ACCESS_CONTROL).is_none();
        let rules =
            if keeps_rules { previous.definition[ACCESS_CONTROL].clone() } else { change.access_control };
        let content = Value::object([("definition", change.definition), (ACCESS_CONTROL, rules)]);
        let text = serde_json::to_string_pretty(&content).map_err(internal)?;
        let values = change
            .parameters
            .entries()
            .filter_map(|(name, given)| Some((name.clone(), given.get("value")?.clone())));
        let given: Object = values.collect();
        let files = vec![File { path: [name, "/workflow.json"].concat(), text }];
        let read = self.read(files, given.clone(), Object::new()).await?;

        let mut project = package.project(&self.manifest);
        project.workflows.retain(|file| !file.name.eq_ignore_ascii_case(name));
        self.may_lack_access_rules.retain(|other| !other.eq_ignore_ascii_case(name));
        project.problems = read.problems;
        for mut file in read.workflows {
            file.stateless = change.stateless.unwrap_or(previous.stateless);
            let kept = previous.given_parameters().filter(|(name, _)| !is_listed(given.keys(), name));
            file.parameters.extend(kept.map(|(name, value)| (name.clone(), value.clone())));
            for (name, given) in change.parameters.entries() {
                if given["type"].to_text().to_ascii_lowercase().starts_with("secure") {
                    mark_secure(&mut file, name);
                }
            }
            project.workflows.push(file);
        }
        self.follow_workflows(&project).await;
        if let Some(enabled) = change.enabled.filter(|_| project.problems.is_empty()) {
            self.set_enabled(name, enabled, None)?;
        }
        self.draft = Some(Arc::new(project));
        Ok(())
    }

    /// Removes one workflow with its secrets.
    pub(crate) async fn remove_workflow(&mut self, name: &str) -> Result<(), RestError> {
        let name = self.workflow_name(name)?;
        let mut project = self.active_project().await?;
        project.workflows.retain(|file| file.name != name);
        self.manifest.secrets.remove(&name);
        self.may_lack_access_rules.retain(|other| *other != name);
        self.follow_workflows(&project).await;
        self.draft = Some(Arc::new(project));
        Ok(())
    }

    /// Activates a stored version, by default the version before the active version.
    pub(crate) async fn roll_back(&mut self, version: Option<u64>) -> Result<(), RestError> {
        let wanted = version.unwrap_or(self.manifest.active.saturating_sub(1));
        if self.manifest.version(wanted).is_none() {
            let stored: Vec<u64> = self.manifest.versions.iter().map(|version| version.version).collect();
            return Err(RestError::invalid(format!(
                "{} has no version {wanted}: the stored versions are {stored:?}",
                self.name
            )));
        }
        self.manifest.active = wanted;
        let project = self.active_project().await?;
        self.follow_workflows(&project).await;
        Ok(())
    }

    /// Enables or disables a workflow. Its triggers on records continue at their positions, unless `from_ms` is given.
    pub(crate) fn set_enabled(
        &mut self,
        name: &str,
        enabled: bool,
        from_ms: Option<u64>,
    ) -> Result<(), RestError> {
        let now_ms = self.apps.cluster.devices().now_ms();
        let name = self.workflow_name(name)?;
        // The files of this change may have disabled the workflow, which hasn't taken effect.
        let stored = Manifest::read(&self.stored)?.workflows.remove(&name).unwrap_or_default();
        let state = self.manifest.workflows.entry(name).or_default();
        if enabled && (!(state.enabled || stored.has_positions()) || from_ms.is_some()) {
            state.restart(now_ms, from_ms);
        } else if enabled && stored.keeps_positions {
            // A recurrence has missed no tick while it was disabled.
            state.moved_ms = Some(now_ms);
        }
        state.enabled = enabled;
        Ok(())
    }

    /// Binds a connection.
    pub(crate) fn connect(&mut self, name: &str, json: &serde_json::Value) -> Result<(), RestError> {
        check_name("a connection", name).map_err(RestError::invalid)?;
        let invalid = |cause| RestError::invalid(format!("the connection {name} is invalid: {cause}"));
        let connection = Connection::from_json(json).map_err(invalid)?;
        connections::check(&connection, &self.apps.cluster.address_rule()).map_err(invalid)?;
        let needs = match &connection {
            Connection::Smtp(server) if !server.oauth.is_empty() => Some("mail logins with OAuth need"),
            Connection::OAuth(client) if !client.refresh_token.is_empty() => Some("refresh tokens need"),
            _ => None,
        };
        if let Some(needs) = needs {
            self.apps.cluster.devices().require(Feature::MailOAuth, needs)?;
        }
        self.disconnect(name);
        self.manifest.connections.insert(name.to_owned(), connection);
        Ok(())
    }

    /// Removes a connection, and returns whether it existed.
    pub(crate) fn disconnect(&mut self, name: &str) -> bool {
        let count = self.manifest.connections.len();
        self.manifest.connections.retain(|other, _| !other.eq_ignore_ascii_case(name));
        self.manifest.connections.len() < count
    }

    /// Checks the app as it would be after the change. With `is_trial`, connections and addresses don't matter.
    pub(crate) async fn check(
        &self,
        functions: Option<Arc<Functions>>,
        is_trial: bool,
    ) -> Result<Checked, RestError> {
        self.check_with(
            move |app, name| functions.as_ref().is_none_or(|all| all.may_have_http_function(app, name)),
            None,
            is_trial,
        )
        .await
    }

    /// Like [`Edit::check`], where `has_function` says whether an app has an HTTP function. The rules and streams of
    /// a hub file's `plan` count as existing.
    pub(crate) async fn check_with(
        &self,
        has_function: impl Fn(&str, &str) -> bool + Send + 'static,
        plan: Option<&Plan>,
        is_trial: bool,
    ) -> Result<Checked, RestError> {
        let project = match &self.draft {
            Some(project) => project.clone(),
            None => Arc::new(self.active_project().await?),
        };
        let (app, connections) = (self.name.clone(), self.manifest.connection_kinds());
        let (rule, catalog) = (self.apps.cluster.address_rule(), self.apps.catalog());
        let shows_responses = self.shows_responses();
        // A rollback is compared with the version that it restores.
        let stored = match &self.draft {
            Some(_) if !is_trial => Arc::new(self.stored_project().await.unwrap_or_default()),
            _ => project.clone(),
        };
        let (manifest, stored_manifest) = (self.manifest.clone(), Manifest::read(&self.stored)?);
        let targets = Targets::new(&*self.apps.cluster.devices(), plan);
        let work = move || {
            let check_url = |url: &str| if is_trial { Ok(()) } else { connections::check_url(url, &rule) };
            let bindings = Bindings {
                app: &app,
                connections,
                allow_unbound: is_trial,
                check_url: Some(&check_url),
                has_function: Some(&has_function),
                shows_responses,
            };
            let mut checked = check(&project, &bindings);
            targets.check(&app, &project, &manifest, &mut checked);
            access_control::check(&project, &mut checked);
            let mut known = Checked::default();
            if !checked.ignored.is_empty() {
                known =
                    check(&stored, &Bindings { connections: stored_manifest.connection_kinds(), ..bindings });
                targets.check(&app, &stored, &stored_manifest, &mut known);
                access_control::check(&stored, &mut known);
            }
            // An app that already has a part without effect, or a name without a target, can still be changed.
            for part in std::mem::take(&mut checked.ignored) {
                let is_known =
                    known.ignored.iter().any(|old| old.step == part.step && old.message == part.message);
                let list = if !is_trial && !is_known { &mut checked.problems } else { &mut checked.warnings };
                list.push(part);
            }
            if let Err(message) = shown_responses::choice(&project.settings) {
                checked.problems.push(Problem { file: app.clone(), line: 1, step: None, message });
            }
            if !is_trial {
                checked.problems.extend(login_problems(&app, &manifest));
            }
            let others = catalog
                .apps
                .values()
                .filter(|other| other.name != app)
                .flat_map(|other| other.workflows.values());
            let all = others.map(|workflow| &workflow.compiled).chain(&checked.workflows);
            let stream_workflows = all.filter(|workflow| reads_stream(workflow)).count();
            checked.problems.extend(limit_problems(&app, &project, stream_workflows));
            checked
        };
        run_blocking(work).await.map_err(internal)
    }

    /// Stores the change, and returns the app once this node has loaded it. Empty keys are generated.
    pub(crate) async fn save(mut self) -> Result<Arc<App>, RestError> {
        if self.is_new() && self.apps.stored().len() >= APPS_MAX {
            return Err(RestError::invalid(format!("a hub can have at most {APPS_MAX} workflow apps")));
        }
        self.keep_positions()?;
        self.follow_sources().await?;
        let devices = self.apps.cluster.devices();
        for key in [&mut self.manifest.keys.primary, &mut self.manifest.keys.secondary] {
            if key.is_empty() {
                let mut random = [0; 32];
                devices.random(&mut random);
                *key = BASE64_STANDARD.encode(random);
            }
        }
        let mut added = None;
        if let Some(project) = &self.draft {
            let package = Package::split(project, &mut self.manifest).write(&*devices).await?;
            let version = self.manifest.versions.last().map_or(1, |last| last.version + 1);
            added = Some(package.clone());
            let shows_responses = self.shows_responses();
            let may_lack_access_rules = Some(self.may_lack_access_rules.clone())
                .filter(|names| !shows_responses || !names.is_empty());
            self.manifest.versions.push(Version {
                version,
                package,
                at_ms: devices.now_ms(),
                shows_responses,
                may_lack_access_rules,
            });
            self.manifest.active = version;
        }
        let dropped =
            (self.manifest.versions.len() > VERSIONS_MAX).then(|| self.manifest.versions.remove(0).package);
        let written = self.write(serde_json::to_vec(&self.manifest).map_err(internal)?.into()).await;
        let unused = match &written {
            Ok(()) => dropped,
            // After a server error, the new manifest may be stored.
            Err(error) => added.filter(|_| error.status.is_client_error()),
        };
        if let Some(package) = unused {
            BLOBS.remove(&*devices, &package).await;
        }
        written?;
        let loaded = self.apps.current(&self.name).await;
        loaded.map_err(|error| internal(format!("the change is stored, but {}", error.text)))
    }

    /// Lets the disabled workflows keep the positions that they have. A node of the previous release would delete their checkpoints.
    fn keep_positions(&mut self) -> Result<(), RestError> {
        let stored = Manifest::read(&self.stored)?.workflows;
        let is_supported = self.apps.cluster.devices().supports(Feature::WorkflowPositions);
        for (name, state) in &mut self.manifest.workflows {
            let had_positions = stored.get(name).is_some_and(WorkflowState::has_positions);
            state.keeps_positions = is_supported && !state.enabled && had_positions;
        }
        Ok(())
    }

    /// Gives a start to each source that a workflow gains, whether through its triggers or through their connections.
    async fn follow_sources(&mut self) -> Result<(), RestError> {
        let before = self.stored_app().await;
        let after = self.compile(self.manifest.clone(), self.draft.as_deref()).await;
        let Some((before, after)) = before.zip(after) else {
            // Any source may be an old one, and this choice skips no records.
            for state in self.manifest.workflows.values_mut() {
                state.begin_no_later_than(self.from_ms);
            }
            return Ok(());
        };
        let wanted = SourceStart { since_ms: self.apps.cluster.devices().now_ms(), from_ms: self.from_ms };
        for (name, state) in &mut self.manifest.workflows {
            let Some((old, new)) = before.workflows.get(name).zip(after.workflows.get(name)) else {
                continue;
            };
            if !state.has_positions() || state.since_ms != old.state.since_ms {
                // All its sources start over, with this change or when it is enabled.
                continue;
            }
            let (had, has) = (before.readings(old), after.readings(new));
            if state.follow_sources(&had, &has, wanted) {
                let message = format!(
                    "--from can't apply to the new trigger, which continues at the position of the workflow's other triggers: \
                     deploy without it, and then run `fleetline workflows enable {} --from TIME` for all of them",
                    old.id
                );
                return Err(RestError::invalid(message));
            }
        }
        Ok(())
    }

    /// The app before this change. `None` if it can't be loaded.
    pub(crate) async fn stored_app(&self) -> Option<Arc<App>> {
        match self.apps.app(&self.name).filter(|app| app.revision == self.stored.version) {
            Some(app) => Some(app),
            None => self.compile(Manifest::read(&self.stored).ok()?, None).await,
        }
    }

    /// The app that [`Edit::save`] would store, with the starts of its sources. `None` if it can't be loaded.
    pub(crate) async fn changed_app(&mut self) -> Result<Option<Arc<App>>, RestError> {
        let unsaved = self.manifest.clone();
        self.keep_positions()?;
        let followed = self.follow_sources().await;
        let manifest = std::mem::replace(&mut self.manifest, unsaved);
        followed?;
        Ok(self.compile(manifest, self.draft.as_deref()).await)
    }

    /// The app with this manifest, and with `draft` in place of the active version. `None` if it can't be loaded.
    async fn compile(&self, mut manifest: Manifest, draft: Option<&Project>) -> Option<Arc<App>> {
        let package = match draft {
            Some(project) => Arc::new(Package::split(project, &mut manifest)),
            None => self.apps.package(&self.name, &manifest).await.ok()?,
        };
        let name = self.name.clone();
        let work = move || App::compile(name, 0, manifest, package, String::new());
        run_blocking(work).await.ok()?.ok().map(Arc::new)
    }

    /// Deletes the app.
    pub(crate) async fn delete(self) -> Result<(), RestError> {
        self.write(Bytes::new()).await?;
        for version in &self.manifest.versions {
            BLOBS.remove(&*self.apps.cluster.devices(), &version.package).await;
        }
        Ok(())
    }

    async fn write(&self, value: Bytes) -> Result<(), RestError> {
        if value.len() > MANIFEST_BYTES_MAX {
            return Err(RestError::invalid(format!(
                "the app's connections, settings and secure parameters are larger than {MANIFEST_BYTES_MAX} bytes"
            )));
        }
        let cluster = &self.apps.cluster;
        let name = setting_name(&self.name);
        let Err(error) = cluster.devices().put_setting(&name, value.clone(), self.stored.version).await
        else {
            return Ok(());
        };
        self.apps.refresh().await;
        let found = cluster.setting(&name);
        if found.value == value {
            Ok(cluster.devices().complete_revocation().await?)
        } else if error.is_definite() && found.version != self.stored.version {
            Err(RestError::new(
                StatusCode::CONFLICT,
                format!("{} was changed at the same time: try again", self.name),
            ))
        } else {
            Err(error.into())
        }
    }

    /// The value of [`Version::shows_responses`] after the change.
    fn shows_responses(&self) -> bool {
        let chosen =
            self.draft.as_ref().and_then(|project| shown_responses::choice(&project.settings).ok()?);
        let inherited = self.manifest.active().is_none_or(|version| version.shows_responses);
        chosen.unwrap_or(inherited)
    }

    async fn active_project(&self) -> Result<Project, RestError> {
        Ok(self.apps.package(&self.name, &self.manifest).await?.project(&self.manifest))
    }

    /// The workflows before this change, if they can be read.
    async fn stored_project(&self) -> Option<Project> {
        let manifest = Manifest::read(&self.stored).ok()?;
        Some(self.apps.package(&self.name, &manifest).await.ok()?.project(&manifest))
    }

    /// Reads files. Settings and secure parameters that they don't provide keep their stored values.
    async fn read(
        &self,
        files: Vec<File>,
        parameters: Object,
        settings: Object,
    ) -> Result<Project, RestError> {
        let mut inputs = Inputs { app: self.name.clone(), parameters, settings };
        let mut kept = self.manifest.settings.clone();
        let work = move || {
            let project = project::read(&files, &inputs);
            // `Workflows.NAME.FlowState` disables a workflow, and must not do so again once it is removed.
            kept.retain(|name, _| !is_listed(project.settings.keys(), name) && !name.ends_with(".FlowState"));
            if kept.is_empty() {
                return project;
            }
            inputs.settings.extend(kept);
            project::read(&files, &inputs)
        };
        let mut project = run_blocking(work).await.map_err(internal)?;
        for file in &mut project.workflows {
            // Runs are stored under the exact name.
            if let Ok(name) = self.workflow_name(&file.name) {
                file.name = name;
            }
            add_stored_secrets(file, &self.manifest);
        }
        Ok(project)
    }

    /// Gives each workflow of the project a state, and drops the other states. A disabled workflow stays disabled.
    async fn follow_workflows(&mut self, project: &Project) {
        let stored = self.stored_project().await.unwrap_or_default();
        let now_ms = self.apps.cluster.devices().now_ms();
        let mut before = std::mem::take(&mut self.manifest.workflows);
        for file in &project.workflows {
            let triggers = hash_of_triggers(&file.definition);
            let mut state = before.remove(&file.name).unwrap_or_else(|| {
                let mut random = [0; 4];
                self.apps.cluster.devices().random(&mut random);
                let incarnation = u32::from_le_bytes(random);
                WorkflowState {
                    enabled: true,
                    since_ms: now_ms,
                    from_ms: self.from_ms,
                    incarnation,
                    triggers,
                    ..WorkflowState::default()
                }
            });
            let has_moved = match stored.workflows.iter().find(|earlier| earlier.name == file.name) {
                Some(earlier) => schedules_of(project, file) != schedules_of(&stored, earlier),
                None => state.triggers != triggers,
            };
            if has_moved {
                state.moved_ms = Some(now_ms);
            }
            state.triggers = triggers;
            state.enabled &= file.enabled;
            self.manifest.workflows.insert(file.name.clone(), state);
        }
        // A workflow whose file can't be read is a problem of its own, and not a removal.
        if project.problems.is_empty() {
            self.removed = before.into_keys().collect();
        }
    }
}

pub(crate) fn reads_stream(workflow: &fleetline_workflow::Workflow) -> bool {
    workflow.triggers.iter().any(|trigger| kind_of_records(&trigger.kind).is_some())
}

/// The mail servers whose field `oauth` names no connection of that kind.
fn login_problems(app: &str, manifest: &Manifest) -> Vec<Problem> {
    let problems = manifest.connections.iter().filter_map(|(name, connection)| {
        let Connection::Smtp(server) = connection else { return None };
        let client = &server.oauth;
        if client.is_empty() || matches!(find(&manifest.connections, client), Some((_, Connection::OAuth(_))))
        {
            return None;
        }
        let message = format!(
            "the connection {name} logs in with {client}, which must be a connection of kind oauth: \
             fleetline workflows connect {app} {client} oauth --help"
        );
        Some(Problem { file: app.to_owned(), line: 1, step: None, message })
    });
    problems.collect()
}

fn limit_problems(app: &str, project: &Project, stream_workflows: usize) -> Vec<Problem> {
    let problem = |file: &str, message| Problem { file: file.to_owned(), line: 1, step: None, message };
    let names = project
        .workflows
        .iter()
        .filter_map(|file| Some(problem(&file.file, check_name("a workflow", &file.name).err()?)));
    let mut problems: Vec<Problem> = names.collect();
    if stream_workflows > STREAM_WORKFLOWS_MAX {
        problems.push(problem(
            app,
            format!("a hub can have at most {STREAM_WORKFLOWS_MAX} workflows with stream triggers"),
        ));
    }
    problems
}

/// Names are segments of paths, where a leading `$` marks the API's own resources.
fn check_name(kind: &str, name: &str) -> Result<(), String> {
    let is_valid = (1..=NAME_BYTES_MAX).contains(&name.len())
        && !name.starts_with(['$', '.'])
        && !name.contains(|c: char| c.is_control() || matches!(c, '/' | '\\'));
    if is_valid {
        return Ok(());
    }
    Err(format!(
        "{name:?} can't be the name of {kind}: use 1 to {NAME_BYTES_MAX} bytes without slashes, and don't start with $ or a dot"
    ))
}

//! Deployed apps and workflows, compiled and immutable. A change of an app replaces its [`App`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use fleetline_hub::http::rest::RestError;
use fleetline_topics::matching::overlap;
use fleetline_workflow::connectors::{Connection, HubTrigger};
use fleetline_workflow::{Bindings, Trigger, TriggerKind, check};
use http::StatusCode;

use super::access_control::AccessControl;
use super::manifest::{Manifest, WorkflowState, find, internal, not_found};
use super::package::Package;
use super::signed_urls::Urls;
use super::sources::{Reading, Source};

/// All apps, as far as this node has loaded them.
#[derive(Clone, Default)]
pub(crate) struct Catalog {
    pub(crate) apps: BTreeMap<String, Arc<App>>,
    /// If this is false, an app may be missing or out of date, so the absence of a workflow doesn't mean that it was deleted.
    pub(crate) is_complete: bool,
    /// Why apps can't be loaded, by name.
    pub(crate) failures: BTreeMap<String, String>,
}

/// The active version of an app.
pub(crate) struct App {
    pub(crate) name: String,
    pub(crate) version: u64,
    pub(crate) workflows: BTreeMap<String, Arc<Workflow>>,
    pub(crate) urls: Urls,
    pub(crate) manifest: Manifest,
    pub(crate) package: Arc<Package>,
    /// The version of the setting that holds the manifest.
    pub(super) revision: u64,
}

/// A deployed workflow.
pub(crate) struct Workflow {
    /// `app/name`.
    pub(crate) id: String,
    pub(crate) name: String,
    /// The version of its app.
    pub(crate) version: u64,
    /// The plan, the triggers and the secrets.
    pub(crate) compiled: fleetline_workflow::Workflow,
    pub(crate) state: WorkflowState,
    pub(crate) access: AccessControl,
}

impl App {
    /// Compiles an app. This is CPU work.
    pub(super) fn compile(
        name: String,
        revision: u64,
        manifest: Manifest,
        package: Arc<Package>,
        origin: String,
    ) -> Result<App, RestError> {
        let bindings = Bindings {
            app: &name,
            connections: manifest.connection_kinds(),
            shows_responses: manifest.active().is_some_and(|version| version.shows_responses),
            ..Bindings::default()
        };
        let checked = check(&package.project(&manifest), &bindings);
        if let Some(problem) = checked.problems.first() {
            return Err(internal(problem));
        }
        let workflow = |compiled: fleetline_workflow::Workflow| {
            let state = manifest.workflows.get(&compiled.name).cloned().unwrap_or_default();
            let access = AccessControl::read(compiled.plan.definition(), &mut Vec::new());
            (
                compiled.name.clone(),
                Arc::new(Workflow {
                    id: format!("{name}/{}", compiled.name),
                    name: compiled.name.clone(),
                    version: manifest.active,
                    compiled,
                    state,
                    access,
                }),
            )
        };
        let workflows = checked.workflows.into_iter().map(workflow).collect();
        let urls = Urls::new(origin, &name, &manifest.keys);
        Ok(App { name, version: manifest.active, workflows, urls, manifest, package, revision })
    }

    /// The workflow with this name, in any case.
    pub(crate) fn workflow(&self, name: &str) -> Option<&Arc<Workflow>> {
        find(&self.workflows, name).map(|(_, workflow)| workflow)
    }

    /// The connection with this name, in any case.
    pub(crate) fn connection(&self, name: &str) -> Option<&Connection> {
        find(&self.manifest.connections, name).map(|(_, connection)| connection)
    }

    /// The named stream that a trigger reads in place of telemetry.
    pub(crate) fn stream_of<'a>(&'a self, trigger: &'a Trigger) -> Option<&'a str> {
        self.manifest.stream_of(trigger)
    }

    /// The records that a workflow's triggers read.
    pub(super) fn readings(&self, workflow: &Workflow) -> Vec<Reading> {
        let triggers = workflow.compiled.triggers.iter();
        triggers.filter_map(|trigger| Reading::of(trigger, self.stream_of(trigger))).collect()
    }

    /// The sources in which a workflow has a position.
    pub(crate) fn sources(&self, workflow: &Workflow) -> BTreeSet<Source> {
        let sources = self.readings(workflow).into_iter().map(|reading| reading.source);
        sources.filter(|_| workflow.state.has_positions()).collect()
    }

    /// Whether `workflow` has a successor for each trigger with which an earlier version of it reads this source.
    pub(crate) fn has_readings_of(
        &self,
        workflow: &Workflow,
        (earlier_app, earlier): (&App, &Workflow),
        source: &Source,
    ) -> bool {
        let (has, mut had) = (self.readings(workflow), earlier_app.readings(earlier));
        had.retain(|reading| reading.source == *source);
        let has_topic = |old: &str| workflow.topic_filters().any(|new| overlap(old, new));
        had.iter().all(|reading| has.contains(reading))
            && (!source.is_of_topics() || earlier.topic_filters().all(has_topic))
    }
}

impl Workflow {
    /// The topic filters of its MQTT triggers.
    fn topic_filters(&self) -> impl Iterator<Item = &str> {
        self.compiled.triggers.iter().filter_map(|trigger| match &trigger.kind {
            TriggerKind::Hub { trigger: HubTrigger::MqttMessage, filter, .. } => filter.as_deref(),
            _ => None,
        })
    }

    /// A 409 error if the workflow is disabled.
    pub(crate) fn ensure_enabled(&self) -> Result<(), RestError> {
        if self.state.enabled {
            return Ok(());
        }
        Err(RestError::new(StatusCode::CONFLICT, format!("the workflow {} is disabled", self.id)))
    }

    /// When a `Recurrence` trigger of this workflow fires next.
    pub(crate) fn next_tick_of(&self, trigger: &Trigger, now_ms: u64) -> Option<u64> {
        let TriggerKind::Recurrence(recurrence) = &trigger.kind else { return None };
        let next_ms = recurrence.next_after(self.state.schedules_since_ms() as i64, now_ms as i64)?;
        self.state.enabled.then_some(next_ms as u64)
    }

    /// When any of its `Recurrence` triggers fires next.
    pub(crate) fn next_tick_ms(&self, now_ms: u64) -> Option<u64> {
        self.compiled.triggers.iter().filter_map(|trigger| self.next_tick_of(trigger, now_ms)).min()
    }

    /// The trigger with this name, in any case.
    pub(crate) fn trigger(&self, name: &str) -> Result<&Trigger, RestError> {
        self.compiled
            .trigger(name)
            .ok_or_else(|| not_found("workflow trigger", format_args!("{}/{name}", self.id)))
    }
}

//! Compiles the workflows of an app, and finds everything that would keep them from running.
//!
//! All problems are reported at once, each with its file, line and step. No message quotes a secret.

mod actions;
mod connections;
mod fields;
mod references;
mod triggers;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use fleetline_expression::{Context, Object, Source, Template, Value};

use crate::connectors::ConnectionKind;
use crate::host::Secrets;
use crate::limits::{NAME_BYTES_MAX, VALUE_BYTES_MAX, WORKFLOWS_MAX, measure};
use crate::plan::diagnostics::{Note, Notes, Place};
use crate::plan::{Plan, Stored};
use crate::project::{ACCESS_CONTROL, Problem, Project, WorkflowFile, ignored_access_control};
use crate::trigger::Trigger;

type CheckUrl<'a> = &'a dyn Fn(&str) -> Result<(), String>;
type HasFunction<'a> = &'a dyn Fn(&str, &str) -> bool;

/// The information that the checks have about the app and its hub.
#[derive(Default)]
pub struct Bindings<'a> {
    /// The app's name.
    pub app: &'a str,
    /// The kinds of the app's connections.
    pub connections: BTreeMap<String, ConnectionKind>,
    /// Whether a connection that is not bound is assumed to have the suggested kind, instead of being a problem.
    pub allow_unbound: bool,
    /// Validates a URL whose host is known at deployment.
    pub check_url: Option<CheckUrl<'a>>,
    /// Whether a function app has a function.
    pub has_function: Option<HasFunction<'a>>,
    /// Whether histories show the response of a call whose secrets are only in its login, URL or headers.
    pub shows_responses: bool,
}

/// The result of the checks.
#[derive(Clone, Debug, Default)]
pub struct Checked {
    /// The workflows that have no problem.
    pub workflows: Vec<Workflow>,
    /// The reasons to refuse the app, including the problems of reading its files.
    pub problems: Vec<Problem>,
    /// Likely mistakes that don't prevent deployment.
    pub warnings: Vec<Problem>,
    /// The parts that can't have an effect. A deployment must not add such a part, but a stored app runs without it.
    pub ignored: Vec<Problem>,
    /// The connections that have to be bound, each with a kind that serves all its operations.
    pub unbound: BTreeMap<String, ConnectionKind>,
}

/// A workflow that is ready to run.
#[derive(Clone, Debug)]
pub struct Workflow {
    /// The name within the app.
    pub name: String,
    /// The actions.
    pub plan: Arc<Plan>,
    /// The triggers, of which there is at least one.
    pub triggers: Vec<Trigger>,
    /// The values that the plan doesn't contain.
    pub secrets: Arc<Secrets>,
}

impl Workflow {
    /// The trigger with this name, in any case.
    pub fn trigger(&self, name: &str) -> Option<&Trigger> {
        self.triggers.iter().find(|trigger| trigger.name.eq_ignore_ascii_case(name))
    }
}

/// Checks and compiles all workflows of an app.
pub fn check(project: &Project, bindings: &Bindings<'_>) -> Checked {
    let mut checked = Checked { problems: project.problems.clone(), ..Checked::default() };
    if let Some(extra) = project.workflows.get(WORKFLOWS_MAX) {
        let message = format!("the app has more than {WORKFLOWS_MAX} workflows");
        checked.problems.extend(locate(extra, vec![Note { place: Place::default(), message }]));
    }
    let settings = Value::from(project.settings.clone());
    let mut drafts = Vec::new();
    for file in project.workflows.iter().take(WORKFLOWS_MAX) {
        let mut notes = Notes::default();
        match Subject::read(project, file, bindings, &settings, &mut notes) {
            Some(subject) => {
                references::check(&subject, &mut notes);
                actions::check(&subject, &mut notes);
                let uses = connections::find_uses(&subject, &mut notes);
                drafts.push((subject, uses, notes));
            }
            None => checked.problems.extend(locate(file, notes.problems)),
        }
    }
    // The kind to suggest for a connection depends on its uses in all workflows.
    checked.unbound = connections::unbound(bindings, drafts.iter().flat_map(|(_, uses, _)| uses));
    for (subject, mut uses, mut notes) in drafts {
        connections::resolve(bindings, &checked.unbound, &mut uses, &mut notes);
        let triggers = triggers::read(&subject, &uses, &mut notes);
        let Subject { file, plan, secrets, .. } = subject;
        if notes.problems.is_empty() {
            let name = file.name.clone();
            checked.workflows.push(Workflow {
                name,
                plan: Arc::new(plan),
                triggers,
                secrets: Arc::new(secrets),
            });
        }
        checked.problems.extend(locate(file, notes.problems));
        checked.warnings.extend(locate(file, notes.warnings));
        checked.ignored.extend(locate(file, notes.ignored));
    }
    checked
}

/// Gives notes their lines, sorts them, and removes repetitions.
fn locate(file: &WorkflowFile, notes: Vec<Note>) -> Vec<Problem> {
    let mut seen = BTreeSet::new();
    let distinct =
        notes.into_iter().filter(|note| seen.insert((note.place.step.clone(), note.message.clone())));
    let located = distinct.map(|Note { place, message }| Problem {
        file: file.file.clone(),
        line: file.lines.line(&place.path),
        step: place.step,
        message,
    });
    let mut problems: Vec<Problem> = located.collect();
    problems.sort_by_key(|problem| problem.line);
    problems
}

/// The workflow that is being checked.
struct Subject<'a> {
    project: &'a Project,
    file: &'a WorkflowFile,
    bindings: &'a Bindings<'a>,
    plan: Plan,
    secrets: Secrets,
}

impl<'a> Subject<'a> {
    fn read(
        project: &'a Project,
        file: &'a WorkflowFile,
        bindings: &'a Bindings<'a>,
        settings: &Value,
        notes: &mut Notes,
    ) -> Option<Subject<'a>> {
        let root = Place::default();
        let parameters = Value::from(file.parameters.clone());
        notes.accept(&root, measure("the parameters", &parameters, VALUE_BYTES_MAX));
        notes.accept(&root, measure("the definition", &file.definition, VALUE_BYTES_MAX))?;
        if let Some(ignored) = ignored_access_control(&file.name, &file.definition) {
            notes.ignore(&root.field(ACCESS_CONTROL), ignored);
        }
        let (secure, plain): (Object, Object) =
            file.parameters.clone().into_iter().partition(|(name, _)| file.secure.contains(name));
        let stored = Stored {
            app: bindings.app.to_owned(),
            name: file.name.clone(),
            stateless: file.stateless,
            definition: file.definition.clone(),
            parameters: Value::from(plain),
            secure: file.secure.clone(),
            shows_responses: bindings.shows_responses,
        };
        let secrets = Secrets { parameters: Value::from(secure), settings: settings.clone() };
        Some(Subject { project, file, bindings, plan: Plan::read(stored, notes), secrets })
    }

    /// Evaluates a template that has the same value in every run.
    fn evaluate(&self, template: &Template) -> Result<Value, String> {
        let mut context = Configuration { plan: &self.plan, secrets: &self.secrets, varies: false };
        match template.evaluate(&mut context) {
            _ if context.varies => Err("this value can depend only on parameters and settings".into()),
            Err(error) if self.plan.reads_secrets(template) => Err(error.redacted().to_string()),
            result => result.map_err(|error| error.to_string()),
        }
    }

    /// The value of a part of the definition, if it is the same in every run.
    fn known(&self, written: &Value) -> Option<Value> {
        self.evaluate(&Template::parse(written).ok()?).ok()
    }
}

/// The values that expressions can read at deployment.
struct Configuration<'a> {
    plan: &'a Plan,
    secrets: &'a Secrets,
    /// Whether an expression has asked for something that differs between runs.
    varies: bool,
}

impl Context for Configuration<'_> {
    fn read(&mut self, source: Source, name: &str) -> Result<Value, String> {
        self.varies |= !matches!(source, Source::Parameter | Source::AppSetting);
        self.plan.configured(source, name, self.secrets)
    }

    fn now_ms(&mut self) -> i64 {
        self.varies = true;
        0
    }

    fn random(&mut self) -> u64 {
        self.varies = true;
        0
    }
}

fn check_name(name: &str, place: &Place, notes: &mut Notes) {
    if name.is_empty() || name.len() > NAME_BYTES_MAX || name.contains(char::is_control) {
        notes.problem(
            place,
            format!("a name must have 1 to {NAME_BYTES_MAX} bytes, and no control characters"),
        );
    }
}

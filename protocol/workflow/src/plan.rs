//! A definition, compiled for the interpreter.
//!
//! A run keeps its plan until it ends. The stored form is a version byte and the definition with its plain parameters,
//! first written at feature level 3. Journals name actions by their position, so the order of reading must not change.
//!
//! Not here: triggers, and the checks that depend on an app or a hub (`check`). A stored plan is not checked again.

pub(crate) mod action;
pub(crate) mod diagnostics;
pub(crate) mod external_calls;
mod reader;
mod secrecy;

use std::collections::BTreeMap;

use action::{Action, Kind, Variable};
use diagnostics::Notes;
use fleetline_expression::{Object, Source, Template, Value};
use serde::{Deserialize, Serialize};

use crate::host::Secrets;
use crate::journal::Damaged;
use crate::step::StepId;

const VERSION: u8 = 1;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Stored {
    pub app: String,
    pub name: String,
    pub stateless: bool,
    pub definition: Value,
    pub parameters: Value,
    /// The names of the parameters whose values are in `Secrets`.
    pub secure: Vec<String>,
    /// See `Bindings::shows_responses`. It is written from feature level 4 on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shows_responses: bool,
}

/// The actions of one version of a workflow.
#[derive(Debug, Default)]
pub struct Plan {
    stored: Stored,
    /// Each container is followed by the actions inside it.
    pub(crate) actions: Vec<Action>,
    pub(crate) top_level: Vec<usize>,
    /// Positions in `actions`, by name in lower case.
    positions: BTreeMap<String, usize>,
    pub(crate) variables: Vec<Variable>,
    pub(crate) outputs: Template,
    pub(crate) hides_outputs: bool,
    /// Whether the outputs may come from the response to a request with secrets.
    pub(crate) outputs_follow_response: bool,
    pub(crate) hides_trigger: bool,
}

impl Plan {
    /// Reads as much as possible. The plan may only be run if no problem was noted.
    pub(crate) fn read(stored: Stored, notes: &mut Notes) -> Plan {
        let mut plan = Plan { stored, ..Plan::default() };
        reader::read(&mut plan, notes);
        secrecy::mark(&mut plan);
        plan
    }

    /// The stored form. Equal workflows give equal bytes.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = vec![VERSION];
        serde_json::to_writer(&mut bytes, &self.stored).expect("a definition has only string keys");
        bytes
    }

    /// Reads the stored form.
    pub fn from_bytes(bytes: &[u8]) -> Result<Plan, Damaged> {
        let [VERSION, json @ ..] = bytes else {
            return Err(Damaged("the plan has an unknown version".into()));
        };
        let stored = serde_json::from_slice(json).map_err(|_| Damaged("the plan is malformed".into()))?;
        Plan::from_stored(stored)
    }

    /// A plan with another definition, and the same parameters.
    pub(crate) fn with_definition(&self, definition: Value) -> Result<Plan, Damaged> {
        Plan::from_stored(Stored { definition, ..self.stored.clone() })
    }

    fn from_stored(stored: Stored) -> Result<Plan, Damaged> {
        let mut notes = Notes::default();
        let plan = Plan::read(stored, &mut notes);
        notes.problems.pop().map_or(Ok(plan), |note| Err(Damaged(note.message)))
    }

    /// The app's name.
    pub fn app(&self) -> &str {
        &self.stored.app
    }

    /// The workflow's name.
    pub fn name(&self) -> &str {
        &self.stored.name
    }

    /// The definition as it was deployed.
    pub fn definition(&self) -> &Value {
        &self.stored.definition
    }

    /// The values of the parameters that are not secure, as an object.
    pub fn parameters(&self) -> &Value {
        &self.stored.parameters
    }

    /// The definition with only the types, the order and the nesting of its steps.
    pub fn outline(&self) -> Value {
        outline(self.definition())
    }

    /// Whether only failed runs are kept in the history.
    pub fn is_stateless(&self) -> bool {
        self.stored.stateless
    }

    /// Whether the definition has a `Response` action.
    pub fn has_response(&self) -> bool {
        self.actions.iter().any(|action| matches!(action.kind, Kind::Response { .. }))
    }

    /// Whether callers poll for the response.
    pub fn has_async_response(&self) -> bool {
        self.actions.iter().any(|action| matches!(action.kind, Kind::Response { is_async: true }))
    }

    /// The name of a step's action.
    pub fn action_name(&self, step: StepId) -> Option<&str> {
        self.actions.get(step.action()).map(|action| action.name.as_str())
    }

    pub(crate) fn find_action(&self, name: &str) -> Option<usize> {
        self.positions.get(&name.to_lowercase()).copied()
    }

    pub(crate) fn find_variable(&self, name: &str) -> Option<usize> {
        let key = name.to_lowercase();
        self.variables.iter().position(|variable| variable.key == key)
    }

    /// An action, followed by the containers around it.
    pub(crate) fn lineage(&self, action: usize) -> impl Iterator<Item = usize> {
        std::iter::successors(Some(action), |action| self.actions[*action].parent)
    }

    /// For each action, whether it can only begin after `action` has ended.
    pub(crate) fn later_than(&self, action: usize) -> Vec<bool> {
        let mut is_later = vec![false; self.actions.len()];
        let mut pending: Vec<usize> = self.lineage(action).collect();
        while let Some(earlier) = pending.pop() {
            for &next in &self.actions[earlier].successors {
                if !is_later[next] {
                    is_later[next..self.actions[next].end].fill(true);
                    pending.push(next);
                }
            }
        }
        is_later
    }

    /// The value of `parameters(name)` or `appsetting(name)`.
    pub(crate) fn configured(&self, source: Source, name: &str, secrets: &Secrets) -> Result<Value, String> {
        let (what, value) = match source {
            Source::AppSetting => ("setting", secrets.settings.get(name)),
            // A parameter that a later version adds is not read, because this plan wouldn't hide it.
            _ if self.is_secure(name) => ("parameter", secrets.parameters.get(name)),
            _ => ("parameter", self.parameters().get(name)),
        };
        value.cloned().ok_or_else(|| format!("{what} {name} has no value"))
    }

    fn is_secure(&self, parameter: &str) -> bool {
        self.stored.secure.iter().any(|name| name.to_lowercase() == parameter.to_lowercase())
    }

    /// The value of `workflow()`, without the run.
    pub(crate) fn describe(&self) -> Value {
        Value::object([
            ("id", Value::from(format!("/workflows/{}/{}", self.app(), self.name()))),
            ("name", Value::from(self.name())),
            ("type", Value::from("Microsoft.Logic/workflows")),
            ("location", Value::from("local")),
            ("tags", Value::from(Object::new())),
        ])
    }
}

fn outline(step: &Value) -> Value {
    let kept = step.entries().filter_map(|(key, value)| {
        let value = match key.to_ascii_lowercase().as_str() {
            "type" | "runafter" => value.clone(),
            "else" | "default" => outline(value),
            "triggers" | "actions" | "cases" => Value::from(
                value.entries().map(|(name, step)| (name.clone(), outline(step))).collect::<Object>(),
            ),
            _ => return None,
        };
        Some((key.clone(), value))
    });
    Value::from(kept.collect::<Object>())
}

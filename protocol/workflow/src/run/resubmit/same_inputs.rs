//! Decides whether a step of a corrected run has the inputs of the earlier step.
//!
//! `guid()`, `rand()`, the time and callback URLs give other values each time, so different inputs don't prove a change. A step is
//! also unchanged if it has the same expressions, and they read the same values.

use fleetline_expression::{Context, Object, Reference, Source, Value};

use crate::host::Host;
use crate::plan::action::{Action, Kind};
use crate::plan::diagnostics::locate_references;
use crate::redact_credentials::{is_secret_key, redact};
use crate::run::scope::Scope;
use crate::run::state::State;
use crate::step::StepId;

/// The fields of a request in which a setting says who calls, or where.
const ADDRESS_FIELDS: [&str; 5] = ["authentication", "cookie", "headers", "queries", "uri"];

/// A step in both runs.
pub(super) struct Comparison<'a> {
    pub before: (&'a State, StepId),
    pub now: (&'a State, StepId),
    /// Whether the variables in `before` are those that the earlier step has read.
    pub has_variables_of_step: bool,
    pub host: &'a mut dyn Host,
}

impl Comparison<'_> {
    /// For a step that only computes. The earlier values of settings aren't stored, so a step that reads one counts as changed.
    pub fn computes_the_same(&mut self) -> bool {
        let (before, now) = (self.before.0.action(self.before.1), self.now.0.action(self.now.1));
        let cases = |action: &Action| -> Vec<Value> {
            action.source["cases"].entries().map(|(_, case)| case["case"].clone()).collect()
        };
        let fields = ["inputs", "expression", "foreach", "kind", "limit"];
        !matches!(now.kind, Kind::Static(_))
            && fields.into_iter().all(|field| before.source[field] == now.source[field])
            && cases(before) == cases(now)
            && reads(now).all(|read| !self.is_setting(read) && self.has_same_value(read))
    }

    /// For a call that has sent `sent`, and would now send `inputs`. Its credentials and its retry policy don't count.
    pub fn is_same_call(&mut self, sent: &Value, inputs: &Value) -> bool {
        if request(sent) == request(inputs) {
            return true;
        }
        let (before, now) = (self.before.0.action(self.before.1), self.now.0.action(self.now.1));
        let is_address = |path: &[String]| {
            let mut keys =
                path.iter().take(2).map(|key| key.to_ascii_lowercase()).take_while(|key| key != "body");
            keys.any(|key| ADDRESS_FIELDS.contains(&key.as_str()))
        };
        let has_changed_setting = locate_references(&now.source["inputs"]).iter().any(|(path, read)| {
            self.is_setting(read) && !is_address(path) && at_path(sent, path) != at_path(inputs, path)
        });
        !has_changed_setting
            && request(&before.source["inputs"]) == request(&now.source["inputs"])
            && reads(now).all(|read| self.is_setting(read) || self.has_same_value(read))
    }

    /// Whether a reference may read an app setting or a secure parameter in both runs.
    fn is_setting(&self, read: &Reference) -> bool {
        let is_secure = |state: &State| {
            read.name.as_ref().is_some_and(|name| state.plan.parameters().get(name).is_none())
        };
        read.source == Source::AppSetting
            || (read.source == Source::Parameter && is_secure(self.before.0) && is_secure(self.now.0))
    }

    fn has_same_value(&mut self, read: &Reference) -> bool {
        let name = match (read.source, &read.name) {
            (Source::Trigger | Source::TriggerOutputs | Source::Workflow, _) => return true,
            (Source::CallbackUrl | Source::CurrentAction, _) => return true,
            (Source::Variable, _) if !self.has_variables_of_step => return false,
            (Source::Item, _) => "",
            (_, Some(name)) => name.as_str(),
            (_, None) => return false,
        };
        let [before, now] = [self.before, self.now].map(|(state, id)| {
            let mut scope = Scope::new(state, &mut *self.host, Some(id));
            // The condition of an `Until` reads its last iteration.
            if let Some(last) = state.steps.get(&id).and_then(|step| step.frames.last()) {
                scope.frame = *last;
            }
            let narrow = |value: Value, key: &String| {
                if value.as_object().is_some() { value[key.as_str()].clone() } else { value }
            };
            scope.read(read.source, name).ok().map(|value| read.properties.iter().fold(value, narrow))
        });
        before == now
    }
}

/// The references that decide a step's result.
fn reads(action: &Action) -> impl Iterator<Item = &Reference> {
    action.references.iter().filter(|(field, _)| *field != "trackedProperties").map(|(_, read)| read)
}

/// The inputs of a call without its credentials and its retry policy.
fn request(inputs: &Value) -> Value {
    if inputs.as_object().is_none() {
        return redact(inputs);
    }
    let counts = |key: &str| !is_secret_key(key) && !key.eq_ignore_ascii_case("retryPolicy");
    let entries =
        inputs.entries().filter(|(key, _)| counts(key)).map(|(key, value)| (key.clone(), request(value)));
    Value::from(entries.collect::<Object>())
}

fn at_path<'a>(value: &'a Value, path: &[String]) -> &'a Value {
    path.iter().fold(value, |value, key| match key.parse::<usize>() {
        Ok(index) if value.as_array().is_some() => &value[index],
        _ => &value[key.as_str()],
    })
}

//! Evaluates ARM expressions with the parameters and variables of one template, and tracks which results are secret.

use std::collections::{BTreeMap, BTreeSet};

use fleetline_expression::syntax::{self, Call, Expression, Operand};
use fleetline_expression::{Budget, Error, Object, Value, access};

use super::functions;
use crate::project::parameters::{convert, is_secure};

/// The deepest nesting of values, calls and references to variables, counted together.
const DEPTH_MAX: usize = 128;

/// The most causes that one expression reports.
const CAUSES_MAX: usize = 16;

pub(super) const COPY_LOOP: &str = "copy loops are not supported: write out the array";

/// An evaluation goes on after an error, so that it names all missing parameters at once.
type Outcome<T> = Result<T, Vec<String>>;

#[derive(Clone)]
pub(super) struct Resolved {
    pub value: Value,
    /// Whether it was computed from a secure parameter.
    pub is_secret: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Parameter,
    Variable,
}

/// All names are in lower case.
pub(super) struct Scope {
    app: String,
    declared: BTreeMap<(Kind, String), Value>,
    given: BTreeMap<String, Outcome<Resolved>>,
    known: BTreeMap<(Kind, String), Outcome<Resolved>>,
    written_strings: BTreeSet<String>,
}

impl Scope {
    pub fn new(template: &Value, app: &str, given: BTreeMap<String, Outcome<Resolved>>) -> Self {
        let section = |kind, key: &str| {
            template[key].entries().map(move |(name, value)| ((kind, name.to_lowercase()), value.clone()))
        };
        let declared =
            section(Kind::Parameter, "parameters").chain(section(Kind::Variable, "variables")).collect();
        let mut written_strings = BTreeSet::new();
        collect_strings(&template["variables"], &mut written_strings);
        Self { app: app.to_owned(), declared, given, known: BTreeMap::new(), written_strings }
    }

    /// The parameters that are declared or have been read.
    pub fn parameter_names(&self) -> impl Iterator<Item = String> {
        self.declared
            .keys()
            .chain(self.known.keys())
            .filter(|(kind, _)| *kind == Kind::Parameter)
            .map(|(_, name)| name.clone())
    }

    /// The strings in the template's variables. They are not secret, even next to a secret.
    pub fn written_strings(&self) -> &BTreeSet<String> {
        &self.written_strings
    }

    /// Evaluates all expressions in `value`.
    pub fn resolve(&mut self, value: &Value, budget: &mut Budget) -> Outcome<Resolved> {
        let mut evaluation = Evaluation { scope: self, budget, is_secret: false };
        let value = evaluation.value(value, 0)?;
        let charged = evaluation.budget.read(&value).and_then(|size| evaluation.budget.allocate(size));
        charged.map_err(|error| vec![error.message])?;
        Ok(Resolved { value, is_secret: evaluation.is_secret })
    }
}

fn collect_strings(value: &Value, strings: &mut BTreeSet<String>) {
    strings.extend(value.as_str().map(str::to_owned));
    value
        .items()
        .iter()
        .chain(value.entries().map(|(_, inner)| inner))
        .for_each(|inner| collect_strings(inner, strings));
}

/// Whether the object builds one of its properties with a loop.
pub(super) fn has_copy_loop(object: &Value) -> bool {
    ["name", "count", "input"].iter().all(|key| object["copy"][0].get(key).is_some())
}

/// All values, or all causes.
fn all<T>(outcomes: impl Iterator<Item = Outcome<T>>) -> Outcome<Vec<T>> {
    let (mut values, mut causes) = (Vec::new(), BTreeSet::new());
    for outcome in outcomes {
        match outcome {
            Ok(value) => values.push(value),
            Err(more) => causes.extend(more),
        }
    }
    if causes.is_empty() { Ok(values) } else { Err(causes.into_iter().take(CAUSES_MAX).collect()) }
}

struct Evaluation<'a> {
    scope: &'a mut Scope,
    budget: &'a mut Budget,
    is_secret: bool,
}

impl Evaluation<'_> {
    fn causes(&self, error: Error) -> Vec<String> {
        vec![format!("ARM expression: {}", if self.is_secret { error.redacted() } else { error })]
    }

    fn enter(&mut self, depth: usize) -> Outcome<usize> {
        if depth >= DEPTH_MAX {
            return Err(vec![format!(
                "ARM expressions and variables are nested more than {DEPTH_MAX} levels deep"
            )]);
        }
        self.budget.spend(1).map(|()| depth + 1).map_err(|error| vec![error.message])
    }

    fn value(&mut self, value: &Value, depth: usize) -> Outcome<Value> {
        let depth = self.enter(depth)?;
        match value {
            Value::String(text) => self.text(text, depth),
            Value::Array(items) => all(items.iter().map(|item| self.value(item, depth))).map(Value::from),
            Value::Object(_) if has_copy_loop(value) => Err(vec![COPY_LOOP.to_owned()]),
            Value::Object(object) => {
                let entries = object.iter().map(|(key, value)| {
                    let key = self.text(key, depth)?;
                    let key = key.as_str().ok_or_else(|| self.causes("a key must be a string".into()))?;
                    self.budget.allocate(key.len()).map_err(|error| vec![error.message])?;
                    Ok((key.to_owned(), self.value(value, depth)?))
                });
                Ok(Object::from_iter(all(entries)?).into())
            }
            other => Ok(other.clone()),
        }
    }

    fn text(&mut self, text: &str, depth: usize) -> Outcome<Value> {
        let Some(inner) = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) else {
            return Ok(text.into());
        };
        if inner.starts_with('[') {
            return Ok(text[1..].into());
        }
        let is_call = inner
            .split_once('(')
            .is_some_and(|(name, _)| name.trim().chars().all(|c| c.is_ascii_alphanumeric() || c == '.'));
        match syntax::parse_expression(inner) {
            Ok(expression) => self.expression(&expression, depth),
            Err(error) if is_call => Err(vec![format!("ARM expression: {error}")]),
            // Text such as `[dbo].[orders]` cannot be meant as an expression.
            Err(_) => Ok(text.into()),
        }
    }

    fn expression(&mut self, expression: &Expression, depth: usize) -> Outcome<Value> {
        let depth = self.enter(depth)?;
        let mut value = match &expression.operand {
            Operand::Literal(value) => value.clone(),
            Operand::Call(call) => self.call(call, depth)?,
        };
        for step in &expression.accesses {
            let key = self.expression(&step.key, depth)?;
            value =
                access(&value, &key, step.optional, self.budget).map_err(|error| self.causes(error))?.clone();
        }
        Ok(value)
    }

    fn call(&mut self, call: &Call, depth: usize) -> Outcome<Value> {
        let name = call.name.to_ascii_lowercase();
        if name.starts_with("list")
            || matches!(name.as_str(), "reference" | "references" | "providers" | "pickzones" | "deployer")
        {
            return Err(vec![format!("only Azure knows {}(…): make it a parameter", call.name)]);
        }
        if let ("if", [condition, then, otherwise]) = (name.as_str(), call.arguments.as_slice()) {
            let condition = self
                .expression(condition, depth)?
                .as_bool()
                .ok_or_else(|| self.causes("the condition of if() must be a boolean".into()))?;
            return self.expression(if condition { then } else { otherwise }, depth);
        }
        let arguments = all(call.arguments.iter().map(|argument| self.expression(argument, depth)))?;
        match (name.as_str(), arguments.as_slice()) {
            ("parameters", [Value::String(name)]) => self.named(Kind::Parameter, name, depth),
            ("variables", [Value::String(name)]) => self.named(Kind::Variable, name, depth),
            _ => functions::call(&call.name, &arguments, &self.scope.app, self.budget)
                .map_err(|error| self.causes(error)),
        }
    }

    /// Evaluates a parameter or a variable once, when it is first read.
    fn named(&mut self, kind: Kind, name: &str, depth: usize) -> Outcome<Value> {
        if name.len() > 255 {
            return Err(vec!["the name of a parameter or variable is longer than 255 bytes".to_owned()]);
        }
        let key = (kind, name.to_lowercase());
        if !self.scope.known.contains_key(&key) {
            self.scope.known.insert(key.clone(), Err(vec![format!("{name} is defined in terms of itself")]));
            let declared = self.scope.declared.get(&key).cloned();
            let mut inner = Evaluation { scope: self.scope, budget: self.budget, is_secret: false };
            let value = match (kind, declared) {
                (Kind::Parameter, declaration) => {
                    inner.parameter(name, &declaration.unwrap_or_default(), depth)
                }
                (Kind::Variable, Some(value)) => inner.value(&value, depth),
                (Kind::Variable, None) if inner.scope.declared.contains_key(&(kind, "copy".to_owned())) => {
                    Err(vec![COPY_LOOP.to_owned()])
                }
                (Kind::Variable, None) => Err(vec![format!("the template has no variable {name}")]),
            };
            let resolved = value.and_then(|value| {
                inner.budget.read(&value).map_err(|error| vec![error.message])?;
                Ok(Resolved { value, is_secret: inner.is_secret })
            });
            self.scope.known.insert(key.clone(), resolved);
        }
        let resolved = self.scope.known[&key].clone()?;
        self.is_secret |= resolved.is_secret;
        Ok(resolved.value)
    }

    fn parameter(&mut self, name: &str, declaration: &Value, depth: usize) -> Outcome<Value> {
        self.is_secret = is_secure(&declaration["type"]);
        match (
            self.scope.given.get(&name.to_lowercase()).cloned().transpose()?,
            declaration.get("defaultValue"),
        ) {
            (Some(given), _) => {
                self.is_secret |= given.is_secret;
                convert(name, &given.value, &declaration["type"]).map_err(|cause| vec![cause])
            }
            (None, Some(default)) => self.value(default, depth),
            (None, None) if declaration["nullable"].as_bool() == Some(true) => Ok(Value::Null),
            (None, None) => Err(vec![format!("parameter {name} has no value: --set {name}=…")]),
        }
    }
}

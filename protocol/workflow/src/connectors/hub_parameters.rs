//! Checks the parameters of hub actions. A deployment checks the values that are written out, and a run checks all values.

use fleetline_expression::{Object, Value};

use super::{Field, FieldType, HubAction};
use crate::catalog::is_computed;

/// If one of these parameters of `sendRealtime` were dropped for being empty, all clients would get the message.
const RECIPIENTS: [&str; 3] = ["userId", "groupName", "connectionId"];
const ALTERNATIVES: [[&str; 2]; 2] = [["body", "bodyBase64"], ["payload", "payloadBase64"]];

impl HubAction {
    /// Converts evaluated parameters to the types of their fields, or returns all problems. Null counts as absent.
    pub fn typed_parameters(self, parameters: &Value) -> Result<Value, Vec<String>> {
        self.read(parameters, |_| false)
    }

    /// The problems of a definition's parameters that don't depend on the results of expressions.
    pub(crate) fn written_problems(self, parameters: &Value) -> Vec<String> {
        if is_computed(parameters) {
            return Vec::new();
        }
        self.read(parameters, is_computed).err().unwrap_or_default()
    }

    fn read(self, parameters: &Value, is_unknown: fn(&Value) -> bool) -> Result<Value, Vec<String>> {
        if !parameters.is_null() && parameters.as_object().is_none() {
            return Err(vec!["the parameters must be an object".to_owned()]);
        }
        let names: Vec<&str> = parameters.entries().map(|(name, _)| name.as_str()).collect();
        let mut problems = Field::check_names(self.parameters(), &names);
        let mut typed = Object::default();
        for field in self.parameters() {
            let known = parameters.get(field.name).filter(|value| !is_unknown(value));
            match known.map(|value| convert(field, value)) {
                None | Some(Ok(Value::Null)) => {}
                Some(Ok(value)) => typed.extend([(field.name.to_owned(), value)]),
                Some(Err(problem)) => problems.push(format!("the parameter {} {problem}", field.name)),
            }
        }
        for [plain, encoded] in ALTERNATIVES {
            if typed.contains_key(plain) && typed.contains_key(encoded) {
                problems.push(format!("give either {plain} or {encoded}"));
            }
        }
        let properties = &parameters["properties"];
        let patches = [&parameters["tags"], &parameters["desired"], &properties["desired"]];
        if self == HubAction::UpdateTwin && patches.into_iter().all(Value::is_null) && !is_unknown(properties)
        {
            problems.push("updateTwin needs a patch in tags or desired".to_owned());
        }
        if problems.is_empty() { Ok(typed.into()) } else { Err(problems) }
    }
}

fn convert(field: &Field, value: &Value) -> Result<Value, String> {
    let is_empty = value.is_null() || value.as_str() == Some("");
    if is_empty && (field.required || RECIPIENTS.contains(&field.name)) {
        return Err("is empty".to_owned());
    }
    let is_chosen = |choice: &&str| value.as_str().is_some_and(|text| text.eq_ignore_ascii_case(choice));
    if !(is_empty || field.choices.is_empty() || field.choices.iter().any(is_chosen)) {
        return Err(format!("must be one of {}", field.choices.join(", ")));
    }
    let (converted, expected) = match (field.kind, value) {
        (_, Value::Null) | (FieldType::Any, _) => return Ok(value.clone()),
        (FieldType::String, Value::Int(number)) => return Ok(number.to_string().into()),
        (FieldType::String, _) => (value.as_str().map(|_| value.clone()), "a string"),
        (FieldType::Integer, _) => {
            (value.to_integer().filter(|number| *number >= 0).map(Value::Int), "a whole number of 0 or more")
        }
        (FieldType::Boolean, _) => {
            (value.to_text().to_ascii_lowercase().parse().ok().map(Value::Bool), "true or false")
        }
        (FieldType::Object, _) => (value.as_object().map(|_| value.clone()), "an object"),
        (FieldType::Array, _) => (value.as_array().map(|_| value.clone()), "an array"),
    };
    converted.ok_or_else(|| format!("must be {expected}"))
}

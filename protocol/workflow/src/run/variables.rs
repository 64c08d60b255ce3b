//! The variables of a run. Appending costs the size of the new part, both here and in the journal.

use std::collections::BTreeMap;

use fleetline_expression::Value;

use crate::limits::VALUE_BYTES_MAX;
use crate::plan::Plan;
use crate::plan::action::{Change, Kind, Variable, VariableType};

/// The initialized variables, by their position in the plan.
#[derive(Default)]
pub(super) struct Variables(BTreeMap<usize, Slot>);

#[derive(Default)]
struct Slot {
    value: Value,
    /// Text that was appended to `value`.
    tail: String,
    bytes: usize,
}

/// A change that is known to be valid.
pub(super) enum Update {
    Set(Value),
    Push(Value),
    Append(String),
}

impl Variables {
    pub fn read(&self, plan: &Plan, name: &str) -> Result<Value, String> {
        let (_, slot) = self.find(plan, name)?;
        Ok(if slot.tail.is_empty() {
            slot.value.clone()
        } else {
            Value::from(slot.value.to_text().into_owned() + &slot.tail)
        })
    }

    fn find(&self, plan: &Plan, name: &str) -> Result<(usize, &Slot), String> {
        let found = plan.find_variable(name).and_then(|position| Some((position, self.0.get(&position)?)));
        found.ok_or_else(|| format!("variable {name} is not initialized"))
    }

    /// Validates the evaluated inputs of a variable action, and changes nothing.
    pub fn prepare(&self, plan: &Plan, kind: &Kind, inputs: &Value) -> Result<Vec<(usize, Update)>, String> {
        let Kind::Change(change) = *kind else {
            return inputs["variables"]
                .items()
                .iter()
                .map(|declaration| initialize(plan, declaration))
                .collect();
        };
        let (position, slot) = self.find(plan, &inputs["name"].to_text())?;
        let variable = &plan.variables[position];
        let Variable { name, kind, .. } = variable;
        let value = &inputs["value"];
        let update = match (change, kind) {
            (Change::Set, _) => Update::Set(convert(variable, value)?),
            (Change::Increment | Change::Decrement, VariableType::Integer | VariableType::Float) => {
                let amount = convert(variable, inputs.get("value").unwrap_or(&Value::Int(1)))?;
                let sum = add(&slot.value, &amount, if change == Change::Increment { 1 } else { -1 });
                Update::Set(sum.ok_or_else(|| format!("variable {name} overflows"))?)
            }
            (Change::AppendToArray, VariableType::Array)
                if matches!(value, Value::Null | Value::Array(_)) =>
            {
                return Err(format!("{} can't be appended to variable {name}", value.type_name()));
            }
            (Change::AppendToArray, VariableType::Array) => Update::Push(value.clone()),
            (Change::AppendToString, VariableType::String) => Update::Append(value.to_text().into_owned()),
            _ => {
                return Err(format!("this action can't change variable {name}, which has the type {kind:?}"));
            }
        };
        if update.bytes_after(slot) > VALUE_BYTES_MAX {
            return Err(format!("variable {name} would exceed the limit of {VALUE_BYTES_MAX} bytes"));
        }
        Ok(vec![(position, update)])
    }

    /// Makes the changes, and returns the action's outputs.
    pub fn commit(&mut self, plan: &Plan, updates: Vec<(usize, Update)>) -> Value {
        let mut outputs = Value::Null;
        for (position, update) in updates {
            let is_new = !self.0.contains_key(&position);
            let slot = self.0.entry(position).or_default();
            slot.bytes = update.bytes_after(slot);
            match update {
                Update::Set(value) => {
                    if !is_new {
                        let name = Value::from(&plan.variables[position].name);
                        outputs.insert("body", Value::object([("name", name), ("value", value.clone())]));
                    }
                    slot.value = value;
                    slot.tail.clear();
                }
                Update::Push(element) => match slot.value.as_array_mut() {
                    Some(elements) => elements.push(element),
                    None => slot.value = Value::from(vec![element]),
                },
                Update::Append(text) => slot.tail.push_str(&text),
            }
        }
        outputs
    }
}

impl Update {
    fn bytes_after(&self, slot: &Slot) -> usize {
        match self {
            Update::Set(value) => value.size(),
            Update::Push(element) => slot.bytes + element.size() + 1,
            Update::Append(text) => slot.bytes + text.len(),
        }
    }
}

fn initialize(plan: &Plan, declaration: &Value) -> Result<(usize, Update), String> {
    let position = plan.find_variable(&declaration["name"].to_text()).ok_or("a variable is not declared")?;
    let variable = &plan.variables[position];
    let value = match (&declaration["value"], variable.kind) {
        (Value::Null, VariableType::String) => Value::from(""),
        (Value::Null, VariableType::Integer) => Value::Int(0),
        (Value::Null, VariableType::Float) => Value::Float(0.0),
        (Value::Null, VariableType::Boolean) => Value::Bool(false),
        (Value::Null, VariableType::Array) => Value::from(Vec::<Value>::new()),
        (value, _) => convert(variable, value)?,
    };
    Ok((position, Update::Set(value)))
}

fn convert(variable: &Variable, value: &Value) -> Result<Value, String> {
    match (variable.kind, value) {
        (VariableType::Float, Value::Int(number)) => Ok(Value::Float(*number as f64)),
        (VariableType::Integer, Value::Int(_))
        | (VariableType::Float, Value::Float(_))
        | (VariableType::Boolean, Value::Bool(_))
        | (VariableType::String, Value::String(_) | Value::Null)
        | (VariableType::Array, Value::Array(_) | Value::Null)
        | (VariableType::Object, Value::Object(_) | Value::Null) => Ok(value.clone()),
        (kind, _) => Err(format!(
            "variable {} has the type {kind:?}, but the value is {}",
            variable.name,
            value.type_name()
        )),
    }
}

fn add(value: &Value, amount: &Value, sign: i8) -> Option<Value> {
    if let (Value::Int(value), Value::Int(amount)) = (value, amount) {
        return value.checked_add(amount.checked_mul(sign.into())?).map(Value::Int);
    }
    let sum = value.as_f64()? + amount.as_f64()? * f64::from(sign);
    sum.is_finite().then_some(Value::Float(sum))
}

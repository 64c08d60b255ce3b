//! Evaluates expressions, and charges each call and access to the budget.

use crate::budget::{BYTES_PER_OPERATION, Budget};
use crate::context::Context;
use crate::error::{Result, quoted, suggestion};
use crate::functions::{self, Arguments, Function, Kind};
use crate::syntax::{Expression, Operand, Text};
use crate::value::Value;

/// Calls a function of the language by name.
pub fn call(name: &str, arguments: &[Value], context: &mut dyn Context) -> Result<Value> {
    call_within(name, arguments, context, &mut Budget::default())
}

/// Like [`call`], as a part of a larger evaluation.
pub fn call_within(
    name: &str,
    arguments: &[Value],
    context: &mut dyn Context,
    budget: &mut Budget,
) -> Result<Value> {
    let function = functions::find(name).ok_or_else(|| functions::unknown(name))?;
    let mut evaluator = Evaluator::new(context, budget);
    let value = evaluator.apply(function, arguments)?;
    evaluator.finish(value)
}

/// `value[key]`, or `value?[key]` if `optional` is set.
pub fn access<'a>(value: &'a Value, key: &Value, optional: bool, budget: &mut Budget) -> Result<&'a Value> {
    budget.spend(1 + key.as_str().map_or(0, str::len) / BYTES_PER_OPERATION)?;
    let found = match (value, key) {
        (Value::Null, _) => None,
        (Value::Object(object), Value::String(name)) => match object.get(&**name) {
            None => {
                // Searching without case can read every key.
                budget.spend(
                    object.keys().map(|key| key.len().min(name.len()) + 1).sum::<usize>()
                        / BYTES_PER_OPERATION,
                )?;
                value.get(name)
            }
            exact => exact,
        },
        (Value::Array(items), Value::Int(index)) => {
            usize::try_from(*index).ok().and_then(|index| items.get(index))
        }
        _ => return Err(access_error(value, key).into()),
    };
    found.or(optional.then_some(&Value::Null)).ok_or_else(|| access_error(value, key).into())
}

fn access_error(value: &Value, key: &Value) -> String {
    match (value, key) {
        (Value::Object(object), Value::String(name)) => {
            format!(
                "the object has no property {}{}",
                quoted(name),
                suggestion(name, object.keys().take(100).map(String::as_str))
            )
        }
        (Value::Array(items), Value::Int(index)) => {
            format!("index {index} is outside the array, whose length is {}", items.len())
        }
        (Value::Null, Value::String(name)) => {
            format!("cannot read property {} of null; write ? before it if null is expected", quoted(name))
        }
        (_, Value::String(name)) => format!("cannot read property {} of {}", quoted(name), value.type_name()),
        _ => format!("cannot index {} with {}", value.type_name(), key.type_name()),
    }
}

/// Something that can be a function's argument. Lazy functions evaluate only the arguments that they need.
pub(crate) trait Evaluate {
    fn evaluate(&self, evaluator: &mut Evaluator<'_>) -> Result<Value>;
}

pub(crate) struct Evaluator<'a> {
    context: &'a mut dyn Context,
    pub budget: &'a mut Budget,
    /// Whether a function has returned a number that JSON cannot hold.
    beyond_json: bool,
}

impl<'a> Evaluator<'a> {
    pub fn new(context: &'a mut dyn Context, budget: &'a mut Budget) -> Self {
        Self { context, budget, beyond_json: false }
    }

    /// Makes sure that the result is plain JSON of a limited size.
    pub fn finish(self, value: Value) -> Result<Value> {
        self.budget.read(&value)?;
        Ok(if self.beyond_json { value.to_plain_json() } else { value })
    }

    pub fn apply(&mut self, function: &Function, arguments: &[impl Evaluate]) -> Result<Value> {
        function.check_count(arguments.len())?;
        self.budget.spend(1 + arguments.len() / 4)?;
        let mut condition = |index: usize| {
            let value = arguments[index].evaluate(self)?;
            value.as_bool().ok_or_else(|| function.wrong_type(index, "a boolean", &value))
        };
        match function.kind {
            Kind::If => arguments[if condition(0)? { 1 } else { 2 }].evaluate(self),
            Kind::StopAt(decisive) => {
                for index in 0..arguments.len() {
                    if condition(index)? == decisive {
                        return Ok(decisive.into());
                    }
                }
                Ok((!decisive).into())
            }
            Kind::Coalesce => {
                let mut values = arguments.iter().map(|argument| argument.evaluate(self));
                values.find(|value| !matches!(value, Ok(Value::Null))).unwrap_or(Ok(Value::Null))
            }
            Kind::Eager(body) => {
                let values =
                    arguments.iter().map(|argument| argument.evaluate(self)).collect::<Result<Vec<_>>>()?;
                let result =
                    Arguments { function, values: &values, context: self.context, budget: self.budget }
                        .call(body)?;
                self.beyond_json |= result.is_beyond_json();
                Ok(result)
            }
        }
    }
}

impl Evaluate for Value {
    fn evaluate(&self, _: &mut Evaluator<'_>) -> Result<Value> {
        Ok(self.clone())
    }
}

impl Evaluate for Expression {
    fn evaluate(&self, evaluator: &mut Evaluator<'_>) -> Result<Value> {
        let start = match &self.operand {
            Operand::Literal(value) => value.clone(),
            Operand::Call(call) => call
                .function
                .ok_or_else(|| functions::unknown(&call.name))
                .and_then(|function| evaluator.apply(function, &call.arguments))
                .map_err(|error| error.at(self.column))?,
        };
        if self.accesses.is_empty() {
            return Ok(start);
        }
        let mut value = &start;
        for step in &self.accesses {
            let key = step.key.evaluate(evaluator)?;
            value = access(value, &key, step.optional, evaluator.budget)
                .map_err(|error| error.at(step.key.column))?;
        }
        Ok(value.clone())
    }
}

impl Evaluate for Text {
    fn evaluate(&self, evaluator: &mut Evaluator<'_>) -> Result<Value> {
        match self {
            Self::Whole(expression) => expression.evaluate(evaluator),
            Self::Interpolated(parts) => {
                let mut text = String::new();
                for part in parts {
                    let value = part.evaluate(evaluator)?;
                    let size = evaluator.budget.read(&value)?;
                    evaluator.budget.allocate(size)?;
                    text.push_str(&value.to_text());
                }
                Ok(text.into())
            }
        }
    }
}

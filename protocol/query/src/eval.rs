//! Evaluates expressions and conditions for a row. The parser's limit on nesting bounds the recursion.

use std::borrow::Cow;

use serde_json::Value;

use crate::compare::{compares, is_in};
use crate::expr::{Expr, Step};
use crate::number::calculate;
use crate::{Condition, Operand, Path, Query};

/// A document that a query reads. An implementation needs to decode only the parts that are asked for.
pub trait Row {
    /// The value at `path`, or `None` if it is undefined.
    fn field(&self, path: &Path) -> Option<Cow<'_, Value>>;

    /// The value at `path` when an array index follows it. A row can offer a field both as a string and as an array.
    fn indexed_field(&self, path: &Path) -> Option<Cow<'_, Value>> {
        self.field(path)
    }
}

impl Row for Value {
    fn field(&self, path: &Path) -> Option<Cow<'_, Value>> {
        path.find(self).map(Cow::Borrowed)
    }
}

impl Expr {
    /// Whether the value is the boolean `true`.
    pub(crate) fn holds(&self, row: &dyn Row) -> bool {
        matches!(self.value(row).as_deref(), Some(Value::Bool(true)))
    }

    pub(crate) fn value<'a>(&'a self, row: &'a dyn Row) -> Option<Cow<'a, Value>> {
        let is_true = match self {
            Expr::Constant(literal) => return literal.0.as_ref().map(Cow::Borrowed),
            Expr::Field(path) => return row.field(path),
            Expr::Element(path, steps) => {
                return match row.indexed_field(path)? {
                    Cow::Borrowed(value) => follow(value, steps).map(Cow::Borrowed),
                    Cow::Owned(value) => follow(&value, steps).cloned().map(Cow::Owned),
                };
            }
            Expr::Arithmetic(first, rest) => {
                return rest.iter().try_fold(first.value(row)?, |left, (operator, right)| {
                    calculate(&left, *operator, right.value(row)?.as_ref()).map(Cow::Owned)
                });
            }
            Expr::Call(function, arguments) => {
                let arguments: Vec<_> = arguments.iter().map(|argument| argument.value(row)).collect();
                return function.call(&arguments).map(Cow::Owned);
            }
            Expr::Or(any) => any.iter().any(|part| part.holds(row)),
            Expr::And(all) => all.iter().all(|part| part.holds(row)),
            Expr::Not(inner) => !inner.holds(row),
            Expr::Compare(left, comparison, right) => {
                compares(left.value(row).as_deref(), *comparison, right.value(row).as_deref())
            }
            Expr::In { operand, list, negated } => is_in(operand.value(row).as_deref(), list, *negated),
        };
        Some(Cow::Owned(Value::Bool(is_true)))
    }
}

fn follow<'a>(value: &'a Value, steps: &[Step]) -> Option<&'a Value> {
    steps.iter().try_fold(value, |value, step| match step {
        Step::Index(index) => value.get(*index),
        Step::Name(name) => value.get(name),
    })
}

impl Query {
    /// Whether the row of a twin fulfils the query. Which rows belong to the source is the
    /// caller's to know.
    pub fn matches(&self, row: &Value) -> bool {
        self.condition.as_ref().is_none_or(|condition| condition.matches(row))
    }
}

impl Condition {
    /// Whether it holds for the row.
    pub fn matches(&self, row: &Value) -> bool {
        match self {
            Condition::Or(any) => any.iter().any(|condition| condition.matches(row)),
            Condition::And(all) => all.iter().all(|condition| condition.matches(row)),
            Condition::Not(condition) => !condition.matches(row),
            Condition::Compare { left, comparison, right } => {
                compares(left.value(row), *comparison, right.value(row))
            }
            Condition::In { operand, list, negated } => is_in(operand.value(row), list, *negated),
            Condition::IsDefined(operand) => operand.value(row).is_some(),
            Condition::IsNull(operand) => operand.value(row).is_some_and(Value::is_null),
            Condition::StartsWith(text, start) => {
                match (text.value(row).and_then(Value::as_str), start.value(row).and_then(Value::as_str)) {
                    (Some(text), Some(start)) => text.starts_with(start),
                    _ => false,
                }
            }
            Condition::Truth(operand) => operand.value(row) == Some(&Value::Bool(true)),
        }
    }
}

impl Operand {
    fn value<'a>(&'a self, row: &'a Value) -> Option<&'a Value> {
        match self {
            Operand::Path(path) => path.find(row),
            Operand::Literal(literal) => literal.0.as_ref(),
        }
    }
}

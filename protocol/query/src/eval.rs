//! Evaluates expressions and conditions for a row. The parser's limit on nesting bounds the recursion.

use std::borrow::Cow;

use serde_json::Value;

use crate::compare::{compares, is_in};
use crate::conversions::Conversion;
use crate::expr::{Case, Expr, Step};
use crate::functions::{Function, text_bytes};
use crate::number::calculate;
use crate::{Comparison, Condition, JsonText, Operand, Path};

/// A document that a query reads. An implementation needs to decode only the parts that are asked for.
pub trait Row {
    /// The value at `path`, or `None` if it is undefined.
    fn field(&self, path: &Path) -> Option<Cow<'_, Value>>;

    /// The value at `path` when an array index follows it. A row can offer a field both as a string and as an array.
    fn indexed_field(&self, path: &Path) -> Option<Cow<'_, Value>> {
        self.field(path)
    }

    /// The value at `path` as it was written, if the row has that text. Otherwise [`Row::field`] is used.
    fn original(&self, _path: &Path) -> Option<&JsonText> {
        None
    }

    /// Whether the names after an array index at `path` are looked up with [`member_ignoring_case`].
    fn ignores_case(&self, _path: &Path) -> bool {
        false
    }

    /// Whether `sensor-1` is a name where the subtraction has no value.
    fn has_hyphenated_names(&self) -> bool {
        true
    }

    /// Counts bytes that a function or a comparison is about to process. After `false`, that has no value.
    fn spend(&self, _bytes: usize) -> bool {
        true
    }

    /// Notes that a select list or an aggregate has left out a value, because it couldn't be converted.
    fn note_unconverted(&self) {}
}

/// Compares two values, if the row allows the work.
fn compares_in(row: &dyn Row, left: Option<&Value>, comparison: Comparison, right: Option<&Value>) -> bool {
    let bytes = text_bytes(left).min(text_bytes(right));
    (bytes == 0 || row.spend(bytes)) && compares(left, comparison, right)
}

/// The member of an object with exactly this name, or else the first member whose name differs only in case.
pub fn member_ignoring_case<'a>(object: &'a Value, name: &str) -> Option<&'a Value> {
    let object = object.as_object()?;
    let is_similar =
        |key: &str| key.chars().flat_map(char::to_lowercase).eq(name.chars().flat_map(char::to_lowercase));
    object.get(name).or_else(|| object.iter().find(|(key, _)| is_similar(key)).map(|(_, value)| value))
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

    /// The value as it was written, if the expression only passes on a value whose text the row has.
    pub(crate) fn original<'a>(&self, row: &'a dyn Row) -> Option<&'a JsonText> {
        match self {
            Expr::Field(path) => row.original(path),
            Expr::Element(path, steps) => follow_original(row.original(path)?, steps),
            Expr::Case(case) => case.result(row)?.original(row),
            Expr::WithHyphenatedNames(inner) if row.has_hyphenated_names() => inner.original(row),
            Expr::Convert(Conversion::Coalesce, parts) => {
                let with_value = |part: &Expr| match part.original(row) {
                    Some(original) => (!original.is_null()).then_some(Some(original)),
                    None => part.value(row).filter(|value| !value.is_null()).map(|_| None),
                };
                parts.iter().find_map(with_value).flatten()
            }
            Expr::Coalesce(parts) => {
                let defined = |part: &Expr| match part.original(row) {
                    Some(original) => Some(Some(original)),
                    None => part.value(row).map(|_| None),
                };
                parts.iter().find_map(defined).flatten()
            }
            _ => None,
        }
    }

    /// For an expression without a value: whether that is because a conversion has refused a value of the row.
    pub(crate) fn has_unconverted(&self, row: &dyn Row) -> bool {
        let argument = match self {
            Expr::Convert(Conversion::Coalesce, _) => None,
            Expr::Convert(_, arguments) | Expr::Call(Function::AsNumber, arguments) => arguments.first(),
            _ => None,
        };
        argument.is_some_and(|argument| match argument.value(row) {
            Some(value) => !value.is_null(),
            None => argument.has_unconverted(row),
        })
    }

    /// The content of a string, or the text of a number or boolean. A number of the row keeps its spelling.
    pub(crate) fn text<'a>(&'a self, row: &'a dyn Row) -> Option<Cow<'a, str>> {
        match self.value(row)? {
            Cow::Borrowed(Value::String(text)) => Some(Cow::Borrowed(text.as_str())),
            Cow::Owned(Value::String(text)) => Some(Cow::Owned(text)),
            value if value.is_number() || value.is_boolean() => {
                let is_path = matches!(self, Expr::Field(_) | Expr::Element(..));
                let original = if is_path { self.original(row) } else { None };
                Some(
                    original
                        .map_or_else(|| Cow::Owned(value.to_string()), |text| Cow::Borrowed(text.as_str())),
                )
            }
            _ => None,
        }
    }

    pub(crate) fn value<'a>(&'a self, row: &'a dyn Row) -> Option<Cow<'a, Value>> {
        let is_true = match self {
            Expr::Constant(literal) => return literal.0.as_ref().map(Cow::Borrowed),
            Expr::Field(path) => return row.field(path),
            Expr::Element(path, steps) => {
                let ignores_case = row.ignores_case(path);
                return match row.indexed_field(path)? {
                    Cow::Borrowed(value) => follow(value, steps, ignores_case).map(Cow::Borrowed),
                    Cow::Owned(value) => follow(&value, steps, ignores_case).cloned().map(Cow::Owned),
                };
            }
            Expr::Arithmetic(first, rest) => {
                return rest.iter().try_fold(first.value(row)?, |left, (operator, right)| {
                    calculate(&left, *operator, right.value(row)?.as_ref()).map(Cow::Owned)
                });
            }
            Expr::Call(function, arguments) => {
                let arguments: Vec<_> = arguments.iter().map(|argument| argument.value(row)).collect();
                if !row.spend(function.work(&arguments)) {
                    return None;
                }
                return function.call(&arguments).map(Cow::Owned);
            }
            Expr::Coalesce(parts) => return parts.iter().find_map(|part| part.value(row)),
            Expr::WithHyphenatedNames(inner) => {
                return row.has_hyphenated_names().then_some(inner)?.value(row);
            }
            Expr::Convert(conversion, arguments) => return conversion.call(arguments, row),
            Expr::Case(case) => return case.result(row)?.value(row),
            Expr::Or(any) => any.iter().any(|part| part.holds(row)),
            Expr::And(all) => all.iter().all(|part| part.holds(row)),
            Expr::Not(inner) => !inner.holds(row),
            Expr::Compare(left, comparison, right) => {
                compares_in(row, left.value(row).as_deref(), *comparison, right.value(row).as_deref())
            }
            Expr::In { operand, list, negated } => is_in(operand.value(row).as_deref(), list, *negated),
        };
        Some(Cow::Owned(Value::Bool(is_true)))
    }
}

impl Case {
    /// The result of the first branch whose test passes.
    fn result(&self, row: &dyn Row) -> Option<&Expr> {
        let subject = self.subject.as_ref().map(|subject| subject.value(row));
        let passes = |test: &Expr| match &subject {
            Some(subject) => {
                compares_in(row, subject.as_deref(), Comparison::Equal, test.value(row).as_deref())
            }
            None => test.holds(row),
        };
        self.branches
            .iter()
            .find(|(test, _)| passes(test))
            .map(|(_, result)| result)
            .or(self.otherwise.as_ref())
    }
}

pub(crate) fn follow_original<'a>(value: &'a JsonText, steps: &[Step]) -> Option<&'a JsonText> {
    steps.iter().try_fold(value, |value, step| match step {
        Step::Index(index) => value.elements()?.get(*index),
        Step::Name(name) => value.member(name),
    })
}

pub(crate) fn follow<'a>(value: &'a Value, steps: &[Step], ignores_case: bool) -> Option<&'a Value> {
    steps.iter().try_fold(value, |value, step| match step {
        Step::Index(index) => value.get(*index),
        Step::Name(name) if ignores_case => member_ignoring_case(value, name),
        Step::Name(name) => value.get(name),
    })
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

//! Evaluates expressions and conditions for a row. The parser's limit on nesting bounds the recursion.

mod failure;

use std::borrow::Cow;
use std::cell::Cell;

use serde_json::Value;

use self::failure::Failure;
use crate::compare::{compare_in_message, compares, is_among, is_in};
use crate::conversions::Conversion;
use crate::expr::{Case, Expr, Step};
use crate::functions::{Function, text_bytes};
use crate::number::{Operator, calculate, from_text};
use crate::unconverted::{NO_NUMBER, NO_RESULT, Unconverted};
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

    /// Counts bytes that a function or a comparison is about to process. After `false`, that has no value.
    fn spend(&self, _bytes: usize) -> bool {
        true
    }

    /// Notes that a select list, an aggregate or a grouping key has a value that couldn't be converted. The result that is being
    /// made for this row is wrong, and must not be used.
    fn note_unconverted(&self, _cause: Unconverted) {}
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
    /// Whether the value for a twin is the boolean `true`.
    pub(crate) fn holds(&self, row: &dyn Row) -> bool {
        Evaluation::of_twin(row).holds(self)
    }

    /// The value for a twin.
    pub(crate) fn value<'a>(&'a self, row: &'a dyn Row) -> Option<Cow<'a, Value>> {
        Evaluation::of_twin(row).value(self)
    }
}

/// The evaluation of expressions for one row.
pub(crate) struct Evaluation<'a> {
    pub(crate) row: &'a dyn Row,
    /// In a message, a number in a string counts as that number. Queries over twins convert no types, as in Azure IoT Hub.
    is_message: bool,
    /// The first failed conversion that nothing has handled. `??`, `COALESCE` and the tests of a type handle failures.
    failure: Cell<Option<Failure<'a>>>,
    /// Whether arithmetic has taken a string for a number.
    has_read_string: Cell<bool>,
}

impl<'a> Evaluation<'a> {
    fn of_twin(row: &'a dyn Row) -> Evaluation<'a> {
        Evaluation { row, is_message: false, failure: Cell::new(None), has_read_string: Cell::new(false) }
    }

    pub(crate) fn of_message(row: &'a dyn Row) -> Evaluation<'a> {
        Evaluation { is_message: true, ..Evaluation::of_twin(row) }
    }

    /// Records that the value of `argument` can't be converted, and returns no value.
    pub(crate) fn fail<T>(&self, argument: &'a Expr, cause: &'static str) -> Option<T> {
        self.failure.set(self.failure.get().or(Some(Failure { argument, cause })));
        None
    }

    /// The first failed conversion since the last call.
    pub(crate) fn take_unconverted(&self) -> Option<Unconverted> {
        self.failure.take().map(Failure::describe)
    }

    /// Whether the value is the boolean `true`.
    pub(crate) fn holds(&self, expr: &'a Expr) -> bool {
        matches!(self.value(expr).as_deref(), Some(Value::Bool(true)))
    }

    /// The value as it was written, if the expression only passes on a value whose text the row has.
    pub(crate) fn original(&self, expr: &'a Expr) -> Option<&'a JsonText> {
        let earlier = self.failure.get();
        let first = |parts: &'a [Expr], skips_null: bool| {
            let with_value = |part: &'a Expr| {
                self.failure.set(earlier);
                match self.original(part) {
                    Some(original) => (!skips_null || !original.is_null()).then_some(Some(original)),
                    None => self.value(part).filter(|value| !skips_null || !value.is_null()).map(|_| None),
                }
            };
            parts.iter().find_map(with_value).flatten()
        };
        let original = match expr {
            Expr::Field(path) => return self.row.original(path),
            Expr::Element(path, steps) => return follow_original(self.row.original(path)?, steps),
            Expr::WithHyphenatedNames(inner) => return self.original(inner),
            Expr::Case(case) => self.branch(case).and_then(|result| self.original(result)),
            Expr::Convert(Conversion::Coalesce, parts) => first(parts, true),
            Expr::Coalesce(parts) => match parts.as_slice() {
                [subtraction, Expr::WithHyphenatedNames(names)] => {
                    let original = self.original(names);
                    original
                        .filter(|_| !matches!(self.subtract(subtraction), (Some(_), false)))
                        .inspect(|_| self.failure.set(earlier))
                }
                _ => first(parts, false),
            },
            _ => return None,
        };
        if original.is_none() {
            // The caller evaluates the expression next.
            self.failure.set(earlier);
        }
        original
    }

    /// The content of a string, or the text of a number or boolean. A number of the row keeps its spelling.
    pub(crate) fn text(&self, expr: &'a Expr) -> Option<Cow<'a, str>> {
        self.text_of(expr, self.value(expr)?)
    }

    /// Like [`Evaluation::text`], given the value of the expression.
    pub(crate) fn text_of(&self, expr: &'a Expr, value: Cow<'a, Value>) -> Option<Cow<'a, str>> {
        match value {
            Cow::Borrowed(Value::String(text)) => Some(Cow::Borrowed(text.as_str())),
            Cow::Owned(Value::String(text)) => Some(Cow::Owned(text)),
            value if value.is_number() || value.is_boolean() => {
                let is_path = matches!(expr, Expr::Field(_) | Expr::Element(..));
                let original = if is_path { self.original(expr) } else { None };
                Some(
                    original
                        .map_or_else(|| Cow::Owned(value.to_string()), |text| Cow::Borrowed(text.as_str())),
                )
            }
            _ => None,
        }
    }

    pub(crate) fn value(&self, expr: &'a Expr) -> Option<Cow<'a, Value>> {
        let row = self.row;
        let is_true = match expr {
            Expr::Constant(literal) => return literal.0.as_ref().map(Cow::Borrowed),
            Expr::Field(path) => return row.field(path),
            Expr::Element(path, steps) => {
                let ignores_case = row.ignores_case(path);
                return match row.indexed_field(path)? {
                    Cow::Borrowed(value) => follow(value, steps, ignores_case).map(Cow::Borrowed),
                    Cow::Owned(value) => follow(&value, steps, ignores_case).cloned().map(Cow::Owned),
                };
            }
            Expr::Arithmetic(first, rest) => return self.arithmetic(expr, first, rest),
            Expr::Call(function, arguments) => return self.call(expr, *function, arguments).map(Cow::Owned),
            Expr::Coalesce(parts) => {
                return match parts.as_slice() {
                    [subtraction, Expr::WithHyphenatedNames(names)] => {
                        self.either_reading(subtraction, names)
                    }
                    _ => self.first(parts, |_| true),
                };
            }
            Expr::WithHyphenatedNames(inner) => return self.value(inner),
            Expr::Convert(conversion, arguments) => return conversion.call(arguments, self),
            Expr::Case(case) => return self.value(self.branch(case)?),
            Expr::Or(any) => any.iter().any(|part| self.holds(part)),
            Expr::And(all) => all.iter().all(|part| self.holds(part)),
            Expr::Not(inner) => !self.holds(inner),
            Expr::Compare(left, comparison, right) => {
                self.compares(self.value(left).as_deref(), *comparison, self.value(right).as_deref())
            }
            Expr::In { operand, list, negated } if self.is_message => {
                let listed = list.iter().filter_map(|literal| literal.0.as_ref());
                self.value(operand).is_some_and(|value| is_among(&value, listed) != *negated)
            }
            Expr::In { operand, list, negated } => is_in(self.value(operand).as_deref(), list, *negated),
        };
        Some(Cow::Owned(Value::Bool(is_true)))
    }

    /// The first value that `accepts` takes. It stands in for the earlier parts, also for those that have failed.
    pub(crate) fn first(&self, parts: &'a [Expr], accepts: fn(&Value) -> bool) -> Option<Cow<'a, Value>> {
        let (earlier, mut skipped) = (self.failure.take(), None);
        let value = parts.iter().find_map(|part| {
            skipped = skipped.or(self.failure.take());
            self.value(part).filter(|value| accepts(value))
        });
        self.failure.set(earlier.or(skipped.filter(|_| value.is_none())).or(self.failure.get()));
        value
    }

    /// The value of a sum with `sensor-1`. The subtraction of numbers comes first, then the name, and then the subtraction
    /// from a string.
    fn either_reading(&self, subtraction: &'a Expr, names: &'a Expr) -> Option<Cow<'a, Value>> {
        let earlier = self.failure.get();
        let (difference, has_read_string) = self.subtract(subtraction);
        if difference.is_some() && !has_read_string {
            return difference;
        }
        let of_subtraction = self.failure.replace(earlier);
        self.value(names).or_else(|| {
            self.failure.set(if difference.is_some() {
                of_subtraction
            } else {
                self.failure.get().or(of_subtraction)
            });
            difference
        })
    }

    /// The value, and whether a string was taken for a number.
    fn subtract(&self, subtraction: &'a Expr) -> (Option<Cow<'a, Value>>, bool) {
        let outside = self.has_read_string.take();
        let difference = self.value(subtraction);
        (difference, self.has_read_string.replace(outside))
    }

    /// The value of `expr` as a number. Null is no number, but no failure either.
    pub(crate) fn number(&self, expr: &'a Expr, value: Cow<'a, Value>) -> Option<Cow<'a, Value>> {
        if value.is_number() {
            return Some(value);
        }
        if value.is_null() {
            return None;
        }
        self.has_read_string.set(true);
        let text = value.as_str().filter(|text| self.is_message && self.row.spend(text.len()));
        text.and_then(from_text).map(Cow::Owned).or_else(|| self.fail(expr, NO_NUMBER))
    }

    fn arithmetic(
        &self,
        whole: &'a Expr,
        first: &'a Expr,
        rest: &'a [(Operator, Expr)],
    ) -> Option<Cow<'a, Value>> {
        let operand = |expr: &'a Expr| self.number(expr, self.value(expr)?);
        rest.iter().try_fold(operand(first)?, |left, (operator, right)| {
            calculate(&left, *operator, &*operand(right)?)
                .map(Cow::Owned)
                .or_else(|| self.fail(whole, NO_RESULT))
        })
    }

    fn call(&self, whole: &'a Expr, function: Function, arguments: &'a [Expr]) -> Option<Value> {
        let earlier = self.failure.get();
        let value = |(at, argument): (usize, &'a Expr)| {
            let value = self.value(argument)?;
            if function.takes_number(at) { self.number(argument, value) } else { Some(value) }
        };
        let values: Vec<_> = arguments.iter().enumerate().map(value).collect();
        if !self.row.spend(function.work(&values)) {
            return None;
        }
        if function.tests_type() {
            self.failure.set(earlier);
        }
        if self.is_message
            && function == Function::ArrayContains
            && let [Some(array), Some(wanted)] = values.as_slice()
        {
            return Some(is_among(wanted, array.as_array().into_iter().flatten()).into());
        }
        function.call(&values).or_else(|| {
            let (at, cause) = function.refusal(&values)?;
            self.fail(at.and_then(|at| arguments.get(at)).unwrap_or(whole), cause)
        })
    }

    /// Compares two values, if the row allows the work.
    fn compares(&self, left: Option<&Value>, comparison: Comparison, right: Option<&Value>) -> bool {
        let bytes = text_bytes(left).min(text_bytes(right));
        (bytes == 0 || self.row.spend(bytes))
            && match left.zip(right).filter(|_| self.is_message) {
                Some((left, right)) => compare_in_message(left, comparison, right) == Some(true),
                None => compares(left, comparison, right),
            }
    }

    /// The result of the first branch whose test passes.
    fn branch(&self, case: &'a Case) -> Option<&'a Expr> {
        let subject = case.subject.as_ref().map(|subject| self.value(subject));
        let passes = |test: &'a Expr| match &subject {
            Some(subject) => {
                self.compares(subject.as_deref(), Comparison::Equal, self.value(test).as_deref())
            }
            None => self.holds(test),
        };
        let branch = case.branches.iter().find_map(|(test, result)| passes(test).then_some(result));
        branch.or(case.otherwise.as_ref())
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

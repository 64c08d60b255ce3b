//! [`Logic`], a condition as clauses that are true, false or unknown. Alarm rules test its clauses on different messages.
//!
//! Invariant: each `NOT` belongs to a clause, so a clause that becomes true never makes the condition false.

use std::borrow::Cow;

use serde_json::Value;

use crate::compare::compare_in_message;
use crate::conversions::Conversion;
use crate::eval::Evaluation;
use crate::expr::{Expr, Step};
use crate::functions::Function;
use crate::number::as_number;
use crate::{Comparison, Literal, Path, Row};

/// The clauses of a condition, joined by `AND` and `OR`.
#[derive(Clone, Debug)]
pub struct Logic {
    root: Node,
    clauses: Vec<Clause>,
}

#[derive(Clone, Debug)]
enum Node {
    All(Vec<Node>),
    Any(Vec<Node>),
    Clause(usize),
}

/// A part of a condition without `AND` and `OR`, such as `$body.temp > 80`.
#[derive(Clone, Debug)]
pub struct Clause {
    expr: Expr,
    is_negated: bool,
    paths: Vec<Path>,
    tests_presence: bool,
    has_default: bool,
}

impl Logic {
    pub(crate) fn new(expr: &Expr) -> Logic {
        let mut clauses = Vec::new();
        Logic { root: Node::new(expr, false, &mut clauses), clauses }
    }

    /// The clauses, in the order of the text.
    pub fn clauses(&self) -> &[Clause] {
        &self.clauses
    }

    /// The result, given that of each clause by its position. `None` is unknown.
    pub fn result(&self, of_clause: impl Fn(usize) -> Option<bool>) -> Option<bool> {
        self.root.result(&of_clause)
    }

    /// Whether no row can fulfill the condition, as with `t > 80 AND t < 20`. It finds only such simple cases.
    pub fn is_contradictory(&self) -> bool {
        let is_never_true = |path: &Path| {
            let bounds: Vec<Option<&Value>> =
                self.clauses.iter().map(|clause| clause.bound_of(path)).collect();
            let mut probes: Vec<Value> = bounds.iter().flatten().copied().cloned().collect();
            let numbers = bounds.iter().flatten().filter_map(|bound| as_number(bound)?.as_f64());
            probes.extend(numbers.flat_map(|number| [number.next_down(), number.next_up()]).map(Value::from));
            probes.extend([
                Value::from(""),
                Value::from("\u{10ffff}"),
                true.into(),
                false.into(),
                Value::Null,
            ]);
            probes.iter().all(|probe| {
                let of_clause = |at: usize| {
                    bounds[at].map(|_| self.clauses[at].test(&Everywhere(probe)).unwrap_or(false))
                };
                self.result(of_clause) == Some(false)
            })
        };
        let of_constant = |at: usize| {
            let clause = &self.clauses[at];
            clause.paths.is_empty().then(|| clause.holds(&Value::Null))
        };
        self.result(of_constant) == Some(false)
            || self.clauses.iter().flat_map(|clause| &clause.paths).any(is_never_true)
    }
}

/// A row with the same value at every path.
struct Everywhere<'a>(&'a Value);

impl Row for Everywhere<'_> {
    fn field(&self, _: &Path) -> Option<Cow<'_, Value>> {
        Some(Cow::Borrowed(self.0))
    }
}

impl Node {
    fn new(expr: &Expr, is_negated: bool, clauses: &mut Vec<Clause>) -> Node {
        match expr {
            Expr::Not(inner) => Node::new(inner, !is_negated, clauses),
            Expr::And(parts) | Expr::Or(parts) => {
                let parts = parts.iter().map(|part| Node::new(part, is_negated, clauses)).collect();
                if matches!(expr, Expr::And(_)) == is_negated { Node::Any(parts) } else { Node::All(parts) }
            }
            _ => {
                let mut clause = Clause {
                    expr: expr.clone(),
                    is_negated,
                    paths: Vec::new(),
                    tests_presence: false,
                    has_default: false,
                };
                clause.inspect(expr);
                clauses.push(clause);
                Node::Clause(clauses.len() - 1)
            }
        }
    }

    fn result(&self, of_clause: &dyn Fn(usize) -> Option<bool>) -> Option<bool> {
        let (parts, decisive) = match self {
            Node::Clause(at) => return of_clause(*at),
            Node::All(parts) => (parts, false),
            Node::Any(parts) => (parts, true),
        };
        let mut result = Some(!decisive);
        for part in parts {
            match part.result(of_clause) {
                Some(found) if found == decisive => return Some(decisive),
                Some(_) => {}
                None => result = None,
            }
        }
        result
    }
}

impl Clause {
    /// The paths that it reads, each once.
    pub fn paths(&self) -> &[Path] {
        &self.paths
    }

    /// Whether it calls `IS_DEFINED`, so that it has a result without its fields.
    pub fn tests_presence(&self) -> bool {
        self.tests_presence
    }

    /// Whether it is `IS_DEFINED` of a value, without `NOT`.
    pub fn requires_presence(&self) -> bool {
        !self.is_negated && matches!(self.expr, Expr::Call(Function::IsDefined, _))
    }

    /// Whether it has `??` or `COALESCE`, which give a missing field a value.
    pub fn has_default(&self) -> bool {
        self.has_default
    }

    /// The result for a row. It is unknown if a value is missing or null, or can't be compared. Only a comparison
    /// with the constant `null` has a result for null. Other values compare as in routes.
    pub fn test(&self, row: &dyn Row) -> Option<bool> {
        self.evaluate(row, true)
    }

    fn evaluate(&self, row: &dyn Row, is_null_unknown: bool) -> Option<bool> {
        let evaluation = Evaluation::of_message(row);
        let is_unknown = |value: &Value| is_null_unknown && value.is_null();
        let is_null = |literal: &Literal| matches!(literal.0, Some(Value::Null));
        let is_true = match &self.expr {
            Expr::Compare(operand, ..) | Expr::In { operand, .. } if is_past_end(operand, row) => false,
            Expr::Compare(left, comparison, right) => {
                let (one, other) = (evaluation.value(left)?, evaluation.value(right)?);
                let names_null = |side: &Expr| matches!(side, Expr::Constant(it) if is_null(it));
                if (is_unknown(&one) || is_unknown(&other)) && !names_null(left) && !names_null(right) {
                    return None;
                }
                let is_equality = matches!(comparison, Comparison::Equal | Comparison::NotEqual);
                let rules_out = |side: &Expr, value| matches!(side, Expr::Constant(it) if differs(it, value));
                let is_other_kind = is_equality && (rules_out(left, &other) || rules_out(right, &one));
                compare_in_message(&one, *comparison, &other).or(is_other_kind.then_some(false))?
            }
            Expr::In { operand, list, negated } => {
                let value = evaluation.value(operand)?;
                if is_unknown(&value) && !list.iter().any(is_null) {
                    return None;
                }
                let equals = |item: &Literal| {
                    compare_in_message(&value, Comparison::Equal, item.0.as_ref()?)
                        .or(differs(item, &value).then_some(false))
                };
                match list.iter().filter_map(equals).max() {
                    Some(is_listed) => is_listed != *negated,
                    None => negated.then_some(true)?,
                }
            }
            other => evaluation.value(other)?.as_bool()?,
        };
        Some(is_true != self.is_negated)
    }

    /// Like [`Clause::test`], but as in routes: an impossible comparison is false, and null is unequal to other values.
    pub fn holds(&self, row: &dyn Row) -> bool {
        self.evaluate(row, false).unwrap_or(self.is_negated)
    }

    /// The constant with which the clause compares this path. Strings count only if they are tested for equality.
    fn bound_of(&self, path: &Path) -> Option<&Value> {
        let Expr::Compare(left, comparison, right) = &self.expr else { return None };
        let (Expr::Field(field), Expr::Constant(literal)) = (&**left, &**right) else { return None };
        let is_equality = matches!(comparison, Comparison::Equal | Comparison::NotEqual);
        literal.0.as_ref().filter(|bound| field == path && (is_equality || bound.is_number()))
    }

    fn inspect(&mut self, expr: &Expr) {
        // The parser also makes a `Coalesce` of the two readings of `sensor-1`.
        self.has_default |= match expr {
            Expr::Coalesce(parts) => !parts.iter().any(|part| matches!(part, Expr::WithHyphenatedNames(_))),
            other => matches!(other, Expr::Convert(Conversion::Coalesce, _)),
        };
        self.tests_presence |= matches!(expr, Expr::Call(Function::IsDefined, _));
        if let Expr::Field(path) | Expr::Element(path, _) = expr
            && !self.paths.contains(path)
        {
            self.paths.push(path.clone());
        }
        expr.parts().into_iter().for_each(|part| self.inspect(part));
    }
}

/// Whether an operand is an element of an array that is too short, such as an empty list of errors.
fn is_past_end(operand: &Expr, row: &dyn Row) -> bool {
    let Expr::Element(path, steps) = operand else { return false };
    let length = row.indexed_field(path).and_then(|array| Some(array.as_array()?.len()));
    matches!((steps.first(), length), (Some(Step::Index(index)), Some(length)) if *index >= length)
}

/// Whether a value of another type than a constant is a valid answer, as `false` is for `alarm = 'high'`.
fn differs(constant: &Literal, value: &Value) -> bool {
    match &constant.0 {
        Some(Value::Null) => true,
        Some(Value::String(_)) => value.is_boolean() || value.is_number(),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::Expression;

    #[test]
    fn a_value_that_cannot_be_compared_is_unknown() {
        for (condition, value, expected) in [
            ("t > 80", json!(95), Some(true)),
            ("t > 80", json!(" 95.0"), Some(true)),
            ("t > 80", json!("20"), Some(false)),
            ("t > 80", json!("NaN"), None),
            ("t > 80", json!(null), None),
            ("t > 80", json!([95]), None),
            ("NOT t < 80", json!(null), None),
            ("t * 2 > 80", json!(null), None),
            ("t = true", json!(null), None),
            ("t", json!(null), None),
            ("t = 'high'", json!(false), Some(false)),
            ("t IN ['high']", json!(0), Some(false)),
            ("t[0] = 'E1'", json!([]), Some(false)),
            ("t[0] = 'E1'", json!([null]), None),
            ("t = null", json!(1), Some(false)),
            ("t != null", json!(null), Some(false)),
            ("t != 'ok'", json!(null), None),
            ("t != 0", json!(null), None),
            ("0 != t", json!(null), None),
            ("t NIN [0]", json!(null), None),
            ("t = null", json!(null), Some(true)),
            ("t NIN [0, null]", json!(null), Some(false)),
            ("t != 'ok'", json!(17), Some(true)),
            ("t != 'ok'", json!(false), Some(true)),
            ("t != 'ok'", json!({ "code": 17 }), Some(true)),
            ("t != 0", json!("fault"), Some(true)),
            ("t != 0", json!("0.0"), Some(false)),
            ("t != true", json!(1), Some(true)),
            ("u != 'ok'", json!(17), None),
            ("t * 2 > 80", json!("95"), Some(true)),
            ("t NIN ['ok']", json!([17]), Some(true)),
            ("t IN [1, 2]", json!("2"), Some(true)),
            ("t IN [1, 2]", json!(3), Some(false)),
            ("t IN [1, 2]", json!(null), None),
            ("t NIN [1, 2]", json!(3), Some(true)),
            ("t > 80 OR u > 6", json!(95), Some(true)),
            ("t > 80 OR u > 6", json!(20), None),
            ("t > 80 AND u > 6", json!(20), Some(false)),
            ("NOT (t < 80 OR u < 6)", json!(20), Some(false)),
            ("NOT (t < 80 AND u < 6)", json!(95), Some(true)),
            ("NOT IS_DEFINED(u)", json!(1), Some(true)),
        ] {
            let (logic, row) = (Expression::parse(condition).unwrap().logic(), json!({ "t": value }));
            assert_eq!(logic.result(|at| logic.clauses()[at].test(&row)), expected, "{condition} on {row}");
        }
    }

    #[test]
    fn a_clause_holds_for_null_as_in_routes() {
        for condition in ["t != 0", "t NIN [0]"] {
            let logic = Expression::parse(condition).unwrap().logic();
            assert!(logic.clauses()[0].holds(&json!({ "t": null })), "{condition}");
        }
    }

    #[test]
    fn only_conditions_that_cannot_hold_are_contradictory() {
        for (condition, expected) in [
            ("t > 80 AND t < 20", true),
            ("u = 1 AND (t > 80 AND t <= 80)", true),
            ("s = 'a' AND s = 'b'", true),
            ("false", true),
            ("80", true),
            ("t > 80 OR t < 20", false),
            ("t > 80 AND t < 80.5", false),
            ("t >= 80 AND t <= 80", false),
            ("t > 80 AND u < 20", false),
            ("s != 'a' AND s != 'b'", false),
            ("s > 'a' AND s < 'b'", false),
            ("t != null", false),
            ("t = false", false),
        ] {
            assert_eq!(
                Expression::parse(condition).unwrap().logic().is_contradictory(),
                expected,
                "{condition}"
            );
        }
    }
}

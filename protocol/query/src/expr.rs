//! The syntax tree of the whole language. `parser` builds it, and `eval` evaluates it.
//!
//! Invariant: chains of operators are flat, so the tree's depth is proportional to the nesting that the parser counts.

use serde_json::Value;

use crate::conversions::Conversion;
use crate::functions::Function;
use crate::number::Operator;
use crate::{Comparison, Condition, Literal, Operand, Path};

/// An expression. Its value is a JSON value, or undefined.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Expr {
    Constant(Literal),
    Field(Path),
    /// A path that contains an array index. The steps begin with that index.
    Element(Path, Vec<Step>),
    Or(Vec<Expr>),
    And(Vec<Expr>),
    Not(Box<Expr>),
    Compare(Box<Expr>, Comparison, Box<Expr>),
    In {
        operand: Box<Expr>,
        list: Vec<Literal>,
        negated: bool,
    },
    /// Operators of equal precedence, applied from left to right.
    Arithmetic(Box<Expr>, Vec<(Operator, Expr)>),
    Call(Function, Vec<Expr>),
    /// The first value that is defined.
    Coalesce(Vec<Expr>),
    /// The reading of a sum in which `sensor-1` is a name. It is the second part of a `Coalesce`.
    WithHyphenatedNames(Box<Expr>),
    Convert(Conversion, Vec<Expr>),
    Case(Box<Case>),
}

/// `CASE [subject] WHEN test THEN result … [ELSE otherwise] END`
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Case {
    /// With a subject, a test is a value that the subject must equal. Otherwise it is a condition.
    pub(crate) subject: Option<Expr>,
    /// Each test with its result.
    pub(crate) branches: Vec<(Expr, Expr)>,
    pub(crate) otherwise: Option<Expr>,
}

/// One step into an array or an object.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Step {
    Index(usize),
    Name(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Aggregate {
    Count,
    Sum,
    Average,
    Minimum,
    Maximum,
}

impl Expr {
    pub(crate) fn constant(value: Value) -> Expr {
        Expr::Constant(Literal(Some(value)))
    }

    /// The path and its final index, if the expression only reads such a field.
    pub(crate) fn as_field(&self) -> Option<(&Path, Option<usize>)> {
        match self {
            Expr::Field(path) => Some((path, None)),
            Expr::Element(path, steps) => match steps[..] {
                [Step::Index(index)] => Some((path, Some(index))),
                _ => None,
            },
            _ => None,
        }
    }

    /// Its operands and arguments. Their order is part of the stored IDs of an alarm rule's clauses.
    pub(crate) fn parts(&self) -> Vec<&Expr> {
        match self {
            Expr::Constant(_) | Expr::Field(_) | Expr::Element(..) => Vec::new(),
            Expr::Or(parts)
            | Expr::And(parts)
            | Expr::Coalesce(parts)
            | Expr::Call(_, parts)
            | Expr::Convert(_, parts) => parts.iter().collect(),
            Expr::Not(inner) | Expr::WithHyphenatedNames(inner) | Expr::In { operand: inner, .. } => {
                vec![inner]
            }
            Expr::Compare(left, _, right) => vec![left, right],
            Expr::Arithmetic(first, rest) => rest.iter().map(|(_, part)| part).chain([&**first]).collect(),
            Expr::Case(case) => {
                let branches = case.branches.iter().flat_map(|(test, result)| [test, result]);
                branches.chain(&case.subject).chain(&case.otherwise).collect()
            }
        }
    }

    /// Converts to the public tree of the basic subset. Returns `None` for an expression outside that subset.
    pub(crate) fn into_condition(self) -> Option<Condition> {
        let each = |parts: Vec<Expr>| parts.into_iter().map(Expr::into_condition).collect::<Option<_>>();
        Some(match self {
            Expr::Or(any) => Condition::Or(each(any)?),
            Expr::And(all) => Condition::And(each(all)?),
            Expr::Not(inner) => Condition::Not(Box::new(inner.into_condition()?)),
            Expr::Compare(left, comparison, right) => {
                Condition::Compare { left: left.into_operand()?, comparison, right: right.into_operand()? }
            }
            Expr::In { operand, list, negated } => {
                Condition::In { operand: operand.into_operand()?, list, negated }
            }
            Expr::Call(function, arguments) => {
                let mut operands = arguments.into_iter().map(Expr::into_operand);
                let mut next = || operands.next().flatten();
                match function {
                    Function::IsDefined => Condition::IsDefined(next()?),
                    Function::IsNull => Condition::IsNull(next()?),
                    Function::StartsWith => Condition::StartsWith(next()?, next()?),
                    _ => return None,
                }
            }
            other => Condition::Truth(other.into_operand()?),
        })
    }

    fn into_operand(self) -> Option<Operand> {
        match self {
            Expr::Constant(literal) => Some(Operand::Literal(literal)),
            Expr::Field(path) => Some(Operand::Path(path)),
            _ => None,
        }
    }
}

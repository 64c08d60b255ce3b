//! [`Unconverted`], the description of a value that a function or an operator has refused.

use std::fmt::{self, Write as _};

use crate::expr::{Expr, Step};
use crate::shown;

pub(crate) const NO_NUMBER: &str = "it is not a number such as -12.5";
pub(crate) const NO_RESULT: &str = "the result is not a finite number";
pub(crate) const NO_STRING: &str = "it is not a string: use AS_STRING";
pub(crate) const TOO_LONG: &str = "the result is too long";

/// The most fields that a description names.
const FIELDS_MAX: usize = 3;

/// A value that couldn't be converted. Its text names the field and the cause. It doesn't quote the value, because logs show it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unconverted {
    /// The selected name whose value is lacking.
    name: Option<String>,
    /// The fields that the value comes from, such as `$body.t`.
    source: String,
    cause: &'static str,
}

impl Unconverted {
    /// `quoted` is the selected name as a JSON string.
    pub(crate) fn named(self, quoted: &str) -> Unconverted {
        Unconverted { name: serde_json::from_str::<String>(quoted).ok().map(|name| shown(&name)), ..self }
    }
}

impl fmt::Display for Unconverted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.name {
            Some(name) => write!(f, "can't compute {name} from {}: {}", self.source, self.cause),
            None => write!(f, "can't convert {}: {}", self.source, self.cause),
        }
    }
}

/// A refusal during an evaluation. It is described only if a caller needs its text.
#[derive(Clone, Copy)]
pub(crate) struct Failure<'a> {
    pub(crate) argument: &'a Expr,
    pub(crate) cause: &'static str,
}

impl Failure<'_> {
    pub(crate) fn describe(self) -> Unconverted {
        let (mut fields, mut pending) = (Vec::<String>::new(), vec![self.argument]);
        while let Some(expr) = pending.pop().filter(|_| fields.len() < FIELDS_MAX) {
            pending.extend(expr.parts().into_iter().rev());
            if let Some(field) = path_of(expr).filter(|field| !fields.contains(field)) {
                fields.push(field);
            }
        }
        let source = if fields.is_empty() { "a constant".to_owned() } else { fields.join(" and ") };
        Unconverted { name: None, source, cause: self.cause }
    }
}

fn path_of(expr: &Expr) -> Option<String> {
    let (mut text, steps) = match expr {
        Expr::Field(path) => (path.to_string(), &[][..]),
        Expr::Element(path, steps) => (path.to_string(), &steps[..]),
        _ => return None,
    };
    for step in steps {
        match step {
            Step::Index(index) => write!(text, "[{index}]").ok()?,
            Step::Name(name) => write!(text, ".{name}").ok()?,
        }
    }
    Some(shown(&text))
}

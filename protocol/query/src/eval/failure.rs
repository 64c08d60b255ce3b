//! [`Failure`], which finds the fields that a refused value comes from.

use std::fmt::Write as _;

use crate::expr::{Expr, Step};
use crate::shown;
use crate::unconverted::Unconverted;

/// The most fields that a description names.
const FIELDS_MAX: usize = 3;

/// A refusal during an evaluation. It is described only if a caller needs its text.
#[derive(Clone, Copy)]
pub(super) struct Failure<'a> {
    pub(super) argument: &'a Expr,
    pub(super) cause: &'static str,
}

impl Failure<'_> {
    pub(super) fn describe(self) -> Unconverted {
        let (mut fields, mut pending) = (Vec::<String>::new(), vec![self.argument]);
        while let Some(expr) = pending.pop().filter(|_| fields.len() < FIELDS_MAX) {
            pending.extend(expr.parts().into_iter().rev());
            if let Some(field) = path_of(expr).filter(|field| !fields.contains(field)) {
                fields.push(field);
            }
        }
        let source = if fields.is_empty() { "a constant".to_owned() } else { fields.join(" and ") };
        Unconverted::new(source, self.cause)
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

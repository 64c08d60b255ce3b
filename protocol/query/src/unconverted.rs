//! [`Unconverted`], the description of a value that a function or an operator has refused.

use std::fmt;

use crate::shown;

pub(crate) const NO_NUMBER: &str = "it is not a number such as -12.5";
pub(crate) const NO_RESULT: &str = "the result is not a finite number";
pub(crate) const NO_STRING: &str = "it is not a string: use AS_STRING";
pub(crate) const TOO_LONG: &str = "the result is too long";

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
    pub(crate) fn new(source: String, cause: &'static str) -> Unconverted {
        Unconverted { name: None, source, cause }
    }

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

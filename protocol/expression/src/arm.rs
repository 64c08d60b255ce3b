//! Evaluates the `[…]` expressions of ARM templates, for the import of workflows and of message routes.
//!
//! A [`Scope`] has the parameters and variables of one template. Each is evaluated when it is first read, so the parts of a
//! template that the caller doesn't need can use anything.
//!
//! Not here: what the resources of a template mean.

mod functions;
mod parameters;
mod scope;
mod unknown;

pub use functions::unique_string;
pub use parameters::{convert, is_secure};
pub use scope::{Resolved, Scope, has_copy_loop};
pub use unknown::unknown_cause;

use crate::Value;

/// The type of the resource that holds a nested template.
pub const DEPLOYMENT: &str = "Microsoft.Resources/deployments";

/// Whether the value is this keyword, in any case.
pub fn is_word(value: &Value, word: &str) -> bool {
    value.as_str().is_some_and(|text| text.trim().eq_ignore_ascii_case(word))
}

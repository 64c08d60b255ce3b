//! Values and expressions of the Logic Apps workflow language (`docs/reference/workflow-language.md`).
//!
//! A [`Template`] is a JSON value whose strings may contain expressions. It is parsed once, and then evaluated against a
//! [`Context`], which supplies the run's data, the time and random numbers. A [`Budget`] limits every evaluation.
//!
//! [`arm`] evaluates ARM templates, which have the same grammar and most of the same functions.
//!
//! This crate does no I/O, and knows nothing about actions or their order.

pub mod arm;
mod budget;
mod context;
pub mod document;
mod error;
mod evaluate;
mod functions;
mod json;
mod number_format;
pub mod syntax;
mod template;
pub mod time;
mod value;

pub use budget::{BYTES_MAX, Budget, OPERATIONS_MAX};
pub use context::{Context, FixedContext, Source};
pub use error::{Error, closest};
pub use evaluate::{access, call, call_within};
pub use functions::function_names;
pub use template::{Reference, Template};
pub use value::{DEPTH_MAX, Object, Value};

#[cfg(test)]
extern crate self as fleetline_expression;
#[cfg(test)]
#[path = "../tests/expression/main.rs"]
mod integration;

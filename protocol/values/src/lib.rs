//! One parser for each kind of value that people and other programs write as text.
//!
//! Flags, node options, the hub file, REST routes and function apps all call these parsers, so a spelling means the
//! same everywhere.
//!
//! Invariants:
//! 1. A spelling that was accepted once stays accepted, with the same meaning.
//! 2. No parser reads a clock or panics.
//!
//! Not here: the allowed range of a value, which its user checks, and HTTP query strings.
#![deny(missing_docs)]

mod boolean;
mod error;

pub use boolean::parse_bool;
pub use error::InvalidValue;

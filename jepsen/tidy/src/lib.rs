//! Checks of the source itself: what the compiler and clippy don't see, but a reviewer would.
//!
//! Run by `tests/tree.rs` on the whole tree, with every other test. Each rule is a function from the
//! text of a file (or manifest) to problems, and has a test that shows it can fail:
//!
//! - [`source`]: module headers, file size, leftovers, and what deterministic code may not call.
//! - [`secrets`]: no derived `Debug` prints a key or a password.
//! - [`settings_reads`]: credentials are checked only with confirmed settings.
//! - [`feature_gates`]: only apply asks for a feature that every running hub has.
//! - [`manifest`]: arrows between crates point downward; licence and lints are the workspace's.
//! - [`targets`]: every test is compiled into a test executable.
//! - [`imports`]: no import cycle in a crate has more than three modules.
//! - [`impl_spread`]: the methods of a type are in few files.
//! - [`links`]: relative links in documents lead somewhere.
//! - [`written`]: tables of the manual are those of the source; `main.rs` writes them.
//! - [`word_budget`]: the guides of the manual stay short.
//! - [`code_map`]: every crate is in the code map.
//! - [`citations`]: what a comment cites can be read.
//! - [`error_codes`]: every error code that the broker uses has a description.
//! - [`terms`]: documents and help texts use the standard terms of the field.
//! - [`identifiers`]: so do the names in product code.
//!
//! Not here: format and style, which rustfmt and clippy decide.
#![deny(missing_docs)]

pub mod citations;
pub mod code_map;
pub mod error_codes;
pub mod feature_gates;
pub mod identifiers;
pub mod impl_spread;
pub mod imports;
mod items;
pub mod links;
pub mod manifest;
pub mod secrets;
pub mod settings_reads;
pub mod source;
pub mod targets;
pub mod terms;
pub mod tree;
pub mod word_budget;
pub mod written;

use std::fmt;

/// Something that is not tidy.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Problem {
    /// The file, relative to the root of the tree.
    pub path: String,
    /// The line, from 1; 0 for the file as a whole.
    pub line: usize,
    /// The problem and its remedy.
    pub message: String,
}

impl Problem {
    fn new(path: &str, line: usize, message: impl Into<String>) -> Problem {
        Problem { path: path.to_owned(), line, message: message.into() }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}: {}", self.path, self.line, self.message)
    }
}

#[cfg(test)]
extern crate self as fleetline_tidy;
#[cfg(test)]
#[path = "../tests/main.rs"]
mod integration;

//! The hub file: a YAML or JSON file that describes a hub.
//!
//! `client/cli` calls this crate for `fleetline apply`, `fleetline export` and `fleetline serve --apply`.
//!
//! ```text
//!  text ─► parse ─► tree ─► references ─► convert ─► JSON ─► the hub ─► report ─► diff
//!                    ▲                                                    │
//!                    └───────────── the lines of its errors ──────────────┘
//! ```
//!
//! Invariants:
//! 1. No section is named here. Their names, types and secrets come from [`fleetline_settings::hub_file`].
//! 2. A value from a variable or a file appears in no error and no diff.
//! 3. The output of [`to_yaml`] and [`to_json`] reads back as the same value.
//!
//! Not here: requests and app directories (`client/cli`), and comparing and storing entries (the hub).
#![deny(missing_docs)]

mod convert;
mod diff;
mod error;
mod export;
mod file;
mod parse;
mod references;
#[cfg(test)]
mod tests;
mod tree;
mod write;

pub use diff::{describe_change, entry_path, summary};
pub use error::FileError;
pub use export::{is_export, likely_secrets};
pub use file::HubFile;
pub use references::{Environment, read_text};
pub use write::{to_json, to_yaml};

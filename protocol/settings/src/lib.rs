//! Declarations of the hub settings.
//!
//! A hub setting is a JSON object that is stored whole under its name and changed by compare-and-set. Each setting has one
//! declaration, a [`Setting`] in [`definitions`]. The following are derived from that declaration:
//!
//! - validation, in the CLI and in `PUT /hub/settings/{name}`
//! - the typed value that the node reads
//! - the JSON Schema for the console's forms and the OpenAPI description
//! - the field tables of the manual and of `fleetline hub settings show --form`
//!
//! Invariants:
//! 1. Every example passes validation.
//! 2. A value that passes validation can be deserialized into the setting's type.
//! 3. Secrets are marked ([`Schema::secret`]), so that tools can omit them from their output.
//!
//! CONTRIBUTING.md has the recipe for a new setting. This crate does no I/O and enforces no setting.
#![deny(missing_docs)]

pub mod access_lists;
pub mod actions;
pub mod checks;
pub mod definitions;
mod form;
mod help;
pub mod hub_file;
mod json_schema;
#[doc(hidden)]
pub mod macros;
pub mod migration;
pub mod placeholders;
mod problem;
pub mod references;
mod restrictions;
mod schema;
mod secrets;
mod setting;
mod short_keys;
pub mod text_values;
pub mod trusted_ca;
pub mod unknown_fields;
pub mod url_credentials;
mod validate;

pub use definitions::{SETTINGS, find};
pub use form::{Field, Form};
pub use help::FieldHelp;
pub use problem::Problem;
pub use schema::{Check, Choice, Property, Schema};
pub use setting::{LevelRequirement, Setting};

#[cfg(test)]
extern crate self as fleetline_settings;
#[cfg(test)]
#[path = "../tests/main.rs"]
mod integration;

//! The deployed workflow apps: how they are stored and changed, and this node's compiled copy of them.
//!
//! ```text
//! Edit ──► package (a blob for each version) + manifest (a hub setting) ──► Apps::run ──► Catalog
//! ```
//!
//! Not here: runs. A run keeps its own plan, and needs its app only for connections, secrets and keys.

mod access_control;
mod blocking;
mod deployed;
mod description;
mod edit;
mod loader;
mod manifest;
mod package;
#[cfg(test)]
mod samples;
mod shown_responses;
mod signed_urls;
mod sources;
mod targets;
#[cfg(test)]
pub(crate) mod tests;
mod trigger_changes;
mod unenforced;

pub(crate) use deployed::{App, Workflow};
pub(crate) use edit::{Edit, WorkflowChange, reads_stream};
pub(crate) use loader::Apps;
pub use loader::Origin;
pub use manifest::APP_SETTING_PREFIX;
pub(crate) use manifest::{KeyType, Version, internal, not_found};
pub use package::DOCUMENTS;
pub(crate) use package::{Package, StoredWorkflow};
pub(crate) use signed_urls::{Grant, path_of};
pub(crate) use sources::{Source, kind_of_records};
pub(crate) use unenforced::access_issues;

//! The code that function apps and workflows share.
//!
//! An output is parsed into an effect ([`outputs`]). The effect goes either into the caller's own commit or outside it
//! ([`placement`]), and effects outside the commit are then sent ([`delivery`]). [`blob_store`] keeps the files of apps in
//! partitions. [`records`] and [`twins`] have the forms in which triggers and inputs show the hub's data.
//! [`user_session`] ties the SignalR connections of an app's users to their sessions.
//!
//! Invariant: the ID of an output is the same in every repetition, so receivers can discard duplicates.
//!
//! Not here: the properties and expressions of a binding, triggers, and bindings for services outside the hub.
#![deny(missing_docs)]

pub mod blob_store;
pub mod delivery;
pub mod hashes;
mod invalid_output;
pub mod mqtt_api;
pub mod outputs;
pub mod placement;
pub mod records;
pub mod signalr_api;
pub mod twins;
pub mod user_session;
pub mod workflow_outputs;

pub use invalid_output::InvalidOutput;

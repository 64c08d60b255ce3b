//! Permissions and password hashes of MQTT clients.
//!
//! - [`filter`]: topic filters with variables, such as `clients/%u/#`.
//! - [`Rules`] and [`Permissions`]: the filters that an operator writes, and what they allow one connection.
//! - [`hash`]: the formats of stored passwords.
//!
//! `broker/services/topics` enforces these, and the command line checks an import with them before it changes anything.
//!
//! Not here: storing clients, and computing hashes.
#![deny(missing_docs)]

pub mod filter;
pub mod hash;
mod permissions;

pub use permissions::{Permissions, Rules};

/// The header in which `GET /hub/mqtt/clients` reports the cluster's feature level. The command line of release 0.5.0 needs it.
pub const LEVEL_HEADER: &str = "x-fleetline-feature-level";
/// Bytes of a client's name.
pub const NAME_BYTES_MAX: usize = 256;
/// Bytes of the JSON that describes a client.
pub const CLIENT_BYTES_MAX: usize = 64 << 10;

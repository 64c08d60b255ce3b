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

mod compat;
pub mod filter;
pub mod hash;
mod permissions;

use fleetline_types::Feature;
pub use permissions::{Permissions, Rules};

#[doc(hidden)]
pub use compat::LEVEL;

/// The header in which `GET /hub/mqtt/clients` reports the cluster's feature level. Release 0.2.0 doesn't send it.
pub const LEVEL_HEADER: &str = "x-fleetline-feature-level";
/// Bytes of a client's name.
pub const NAME_BYTES_MAX: usize = 256;
/// Bytes of the JSON that describes a client.
pub const CLIENT_BYTES_MAX: usize = 64 << 10;

/// The error for something that a cluster at this feature level can't store yet.
pub fn needs_level(what: &str, level: u32) -> String {
    format!(
        "{what} need feature level {needed}, and this cluster is at level {level}: `fleetline cluster \
         upgrade` shows when it rises",
        needed = Feature::MqttAccessRules.level()
    )
}

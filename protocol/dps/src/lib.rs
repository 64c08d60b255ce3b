//! The protocol of the Azure IoT Hub Device Provisioning Service (DPS), without I/O.
//!
//! | Module | Contents |
//! |---|---|
//! | [`names`] | ID scopes, registration IDs, and the address that combines them |
//! | [`keys`] | the tokens of devices, and the keys that are derived from a group's key |
//! | [`topics`] | the MQTT topics |
//! | [`registration`] | the JSON that devices send and receive |
//! | [`enrollment`] | the JSON of the service API |
//! | [`error`] | error codes and the error body |
//!
//! The front ends, `broker/services/provisioning` and the CLI use it. Reading is tolerant: unknown fields are ignored, and `null`
//! means that a field is missing. Writing omits missing fields.
//!
//! Invariant: `Debug` shows no key.
//!
//! Not here: deciding whether a device may register, and storage.
#![deny(missing_docs)]

pub mod enrollment;
pub mod error;
pub mod keys;
pub mod names;
pub mod registration;
pub mod topics;

pub use error::{DpsCode, DpsError};

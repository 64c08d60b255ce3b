//! The IoT Hub protocol without I/O: tokens, topics, property bags, names, errors, JSON models.
//!
//! The front ends call these modules to convert the text formats of the Azure SDKs to typed values and back. The
//! crate opens no socket, reads no clock and keeps no state. Time is an argument, and every function is pure.
//!
//! Invariants:
//! 1. No input panics. Input from a peer is checked against a limit before it is copied.
//! 2. [`topics::parse_publish`] and [`bag::parse_into`] borrow from the topic; they allocate only for a
//!    percent escape that really has to be decoded.
//! 3. Ids are compared byte by byte and never decoded twice, so `a%2Fb` and `a/b` stay two names. The one exception is
//!    a token that an identity's own key has signed ([`sas::SasToken::is_of`]).
//! 4. Secrets (keys, signatures) appear in no `Debug` output and in no error.
//!
//! Not here: authorization, twin documents (`broker/state/twins`), and MQTT and AMQP framing.
#![deny(missing_docs)]

pub mod access_fields;
pub mod bag;
pub mod connection_string;
pub mod errors;
pub mod jwt;
pub mod limits;
pub mod model;
pub mod mqtt_login;
pub mod names;
pub mod sas;
pub mod time;
pub mod topics;

//! Authentication, authorization and the audit log.
//!
//! ```text
//! credential ──login, oidc, console_token──► Principal ───┐
//!                                                         ├─► AuditTrail::decide ─┬► authorize
//! HTTP route, AMQP link, native call ──► Action, Resource ┘                       └► audit log
//! ```
//!
//! Invariants:
//! 1. [`authorize`] is the only function that compares a caller's permissions with an operation.
//! 2. Each protocol has one table that names the [`Action`] of each operation. For HTTP, that table consists of
//!    [`route::Route`] declarations.
//! 3. An audited operation gets its line from the same decision that allows or refuses it.
//!
//! This crate lies below `broker/hub`, and reads the hub's settings through [`settings::AccessSettings`]. It doesn't verify a
//! device's own key; the leader of the device's partition does that.
#![deny(missing_docs)]

mod action;
pub mod audit;
pub mod console_token;
pub mod decision;
pub mod device_ca;
mod error;
pub mod http_request;
pub mod ip_filter;
pub mod login;
pub mod networks;
pub mod oidc;
pub mod peer;
pub mod permissions;
pub mod policy;
pub mod policy_change;
mod principal;
pub mod revocation;
pub mod route;
pub mod settings;
mod typed_parameters;

pub use action::{Action, Rule};
pub use error::LoginError;
pub use principal::{NamedPolicy, Principal, Resource, authorize};

//! The cluster's certificate authority (CA), join tokens, and the TLS configurations that use them.
//!
//! A cluster has one [`Authority`]. Every node, administrator and client has a certificate from it, with one DNS name that
//! states its identity:
//!
//! ```text
//!  node-<id>.<cluster>.fleetline       a node, as a server and as a client
//!  admin.<cluster>.fleetline           may change settings
//!  client-<name>.<cluster>.fleetline   may use the streams
//! ```
//!
//! Invariants:
//! 1. A certificate has exactly one such name. A certificate with none or several has no identity.
//! 2. Host names of nodes can't end in `.fleetline`, and names in signing requests are ignored. The CA decides what a
//!    certificate says, never the requester.
//! 3. Only TLS 1.3 is used, without early data or resumption, so every connection proves its identity.
//! 4. Private keys are written atomically, with mode 0600.
//! 5. Secrets appear in no error, log line or debug output.
//!
//! Certificates from an external PKI must have the same form: exactly one such DNS name, plus a node's host names. The
//! extended key usage is client and server for a node, and only client for all others. They must not be CAs.
//! [`TlsBundle::check`] and [`TlsBundle::verify`] report what is wrong.
//!
//! Authorization and device credentials are handled in other crates.
#![deny(missing_docs)]

mod authority;
mod data_certs;
mod directory;
mod error;
mod identity;
mod join;
mod join_token;
mod lifetime;
mod reload;
mod rsa_key;
mod tls;

pub use authority::{Authority, CertificateRequest, LIFETIME_LEAF, serial_of_pem};
pub use data_certs::{DataCerts, read_pem};
pub use directory::CertFolder;
pub use error::{AuthError, TokenError};
pub use identity::{Identity, Limits, Role, identity_of, limits_of, node_name, serial_of};
pub use join::join_client;
pub use join_token::{Fingerprint, JoinToken, SecretHash, fingerprint_of};
pub use lifetime::{Lifetime, expiry_of, hosts_of};
pub use reload::{LiveKey, LiveTls, certified_key};
pub use rsa_key::RsaPair;
pub use tls::{ClientAuth, TlsBundle, front_client, front_client_anonymous, is_front_of, is_trusted};

#[cfg(test)]
extern crate self as fleetline_auth;
#[cfg(test)]
#[path = "../tests/main.rs"]
mod integration;

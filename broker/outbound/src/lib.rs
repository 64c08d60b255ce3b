//! Connections from a node to the outside: one address rule, one TLS configuration, and one HTTP client that applies both.
//!
//! Use this crate for every destination that comes from a hub setting, such as a SignalR upstream or an OIDC provider.
//! A client of another protocol than HTTP connects with [`AddressRule::connect`], and keeps its idle connections in a [`Pool`].
//!
//! Invariants:
//! 1. The [`AddressRule`] is applied to the addresses that are really connected. A name is resolved once for a connection,
//!    so it can't pass the check with one address and then lead to another.
//! 2. Redirects are not followed, and a response body has a size limit.
//! 3. No name is resolved and no request is sent while the rule's [`Pause`] is on.
//! 4. A silent address doesn't keep a host's other addresses from being tried.
//! 5. A request that times out closes the idle connections of its pool.
//!
//! Destinations that the node's operator configures (object stores, OTLP) use only the TLS configuration and
//! [`execute_while_progressing`].
//! Credentials and CAs that come from files are kept current by [`reload`].
//!
//! Not here: the setting that pauses a hub (`fleetline_hub::outbound`).
#![deny(missing_docs)]

mod address_rule;
mod connect;
mod error;
mod http_client;
mod pause;
mod pool;
mod progress;
pub mod reload;
mod tls;

pub use address_rule::{AddressRule, Refusal, Scope};
pub use connect::{ADDRESS_DELAY, first_success};
pub use error::{OutboundError, is_certificate_refusal};
pub use http_client::{HttpClient, HttpOptions};
pub use pause::Pause;
pub use pool::{Lease, Pool};
pub use progress::{DRAIN_TIME_MAX, execute_while_progressing};
pub use reqwest::Url;
pub use tls::{TlsError, check_authority, mutual_tls_config, tls_config, tls_config_from_file};

//! Calls to systems outside the hub: the HTTP client with its address rule, and the pause after a restore.
//!
//! Connect through `Cluster::address_rule`, which makes each call wait while the hub is paused. Use [`allowed`] and
//! [`is_paused`] to hold back work that isn't a call, such as a timer.

pub use fleetline_hub::outbound::{allowed, is_paused};
pub use fleetline_outbound::*;

//! Tries the addresses of a host name in order, without waiting for a silent address.
//!
//! Called by `join`, `seeds` and `peer_addresses`, which set the time limits.

use std::net::SocketAddr;

use fleetline_outbound::{ADDRESS_DELAY, first_success};

/// All addresses of `HOST:PORT`.
pub(super) async fn resolve(address: &str) -> Result<Vec<SocketAddr>, String> {
    Ok(tokio::net::lookup_host(address).await.map_err(|error| error.to_string())?.collect())
}

/// Asks at the addresses of a host name, and returns the first answer.
pub(super) async fn at_any_address<T, F>(
    targets: Vec<SocketAddr>,
    ask: impl Fn(SocketAddr) -> F,
) -> Result<T, String>
where
    F: Future<Output = Result<T, String>>,
{
    let attempts: Vec<F> = targets.into_iter().map(ask).collect();
    let answer = first_success(attempts, ADDRESS_DELAY).await;
    answer.map_err(|reason| reason.unwrap_or_else(|| "its name doesn't resolve".to_owned()))
}

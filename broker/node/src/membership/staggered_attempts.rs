//! Tries alternatives in order without waiting for a silent one: the members in a join token, and the addresses of a host name.
//!
//! Called by `join`, `seeds` and `peer_addresses`, which set the time limits.

use std::net::SocketAddr;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::timeout;

/// The delay before the next address of a host name is tried in parallel, as in RFC 8305.
const ADDRESS_DELAY: Duration = Duration::from_millis(250);

/// Starts the next attempt after a failure, or after `delay`. Returns the first success, or else the last error. The error is
/// `None` if there are no attempts.
pub(super) async fn first_success<T, F>(attempts: Vec<F>, delay: Duration) -> Result<T, Option<String>>
where
    F: Future<Output = Result<T, String>>,
{
    let mut left = attempts.into_iter();
    let mut running = FuturesUnordered::new();
    let mut reason = None;
    loop {
        running.extend(left.next());
        let wait = if left.len() > 0 { delay } else { Duration::MAX };
        match timeout(wait, running.next()).await {
            Ok(Some(Ok(answer))) => return Ok(answer),
            Ok(Some(Err(error))) => reason = Some(error),
            Ok(None) => return Err(reason),
            Err(_) => {}
        }
    }
}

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

//! Tries alternatives in order without waiting for a silent one, as in Happy Eyeballs (RFC 8305).

use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};

/// Starts the next attempt when an attempt has failed, or after `head_start`. Returns the first success, or all errors in
/// the order in which they occurred.
pub(crate) async fn first_success<T, E>(
    attempts: Vec<impl Future<Output = Result<T, E>>>,
    head_start: Duration,
) -> Result<T, Vec<E>> {
    let mut waiting = attempts.into_iter();
    let mut running = FuturesUnordered::new();
    let mut errors = Vec::new();
    loop {
        running.extend(waiting.next());
        let wait = if waiting.len() > 0 { head_start } else { Duration::MAX };
        match tokio::time::timeout(wait, running.next()).await {
            Ok(Some(Ok(value))) => return Ok(value),
            Ok(Some(Err(error))) => errors.push(error),
            Ok(None) => return Err(errors),
            Err(_) => {}
        }
    }
}

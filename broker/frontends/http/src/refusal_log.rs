//! Log lines for refused requests: malformed ones, those beyond a limit, and failed logins.
//!
//! Answers that programs expect in normal work, such as 404, 409 and 412, aren't logged. The query is left out, because it can
//! hold a signature.

use std::fmt::Display;
use std::net::SocketAddr;

use fleetline_hub::http::rest::RestError;
use fleetline_hub::log_limit::LogLimit;

/// Characters of a client's text in a log line.
const TEXT_CHARS_MAX: usize = 300;

/// Logs a refusal, rate-limited by client and reason.
pub(super) fn log(client: SocketAddr, path: &str, reason: &dyn Display) {
    static LOG: LogLimit = LogLimit::new();
    let cut = |text: &str| text.chars().take(TEXT_CHARS_MAX).collect::<String>();
    let reason = cut(&reason.to_string());
    if let Some(suppressed) = LOG.allow((client.ip(), &reason)) {
        tracing::warn!(%client, path = ?cut(path), ?reason, suppressed, "refused an HTTP request");
    }
}

/// Logs the error if the form or the size of the request caused it.
pub(super) fn log_if_malformed(client: SocketAddr, path: &str, error: &RestError) {
    if matches!(error.status.as_u16(), 400 | 405 | 408 | 413 | 415) {
        log(client, path, &error.text);
    }
}

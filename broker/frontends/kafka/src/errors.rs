//! Why a connection ends or a request is refused, with the log lines and metrics about both.

use std::io;
use std::net::SocketAddr;

use fleetline_hub::log_limit::LogLimit;
use fleetline_kafka::{ApiKey, ErrorCode, FrameError, RequestError};
use thiserror::Error;

/// The maximum number of characters of a reason in a log line. A reason can contain a client's text.
const LOGGED_CHARS_MAX: usize = 400;

static LOG_LIMIT: LogLimit = LogLimit::new();

/// Why a connection ends.
#[derive(Debug, Error)]
pub(crate) enum End {
    #[error("the client has closed the connection")]
    Closed,
    #[error(transparent)]
    Socket(#[from] io::Error),
    #[error("the client has sent no request for a long time")]
    Idle,
    #[error("the client doesn't read its responses")]
    NotReading,
    #[error("the client has stalled in a request or a response, while other connections wait for memory")]
    Stalled,
    #[error("the node is stopping")]
    Stopping,
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error("{0}")]
    Login(String),
    #[error("the client's key, permissions or address rule have changed")]
    Revoked,
    #[error("this node can't confirm that the client's key is still valid")]
    Unconfirmed,
    #[error("a batch with acks=0 was not stored")]
    Unacknowledged,
}

impl End {
    /// Counts the end of a connection, and logs it unless it is routine.
    pub(crate) fn report(&self, client: SocketAddr) {
        let (reason, is_routine) = match self {
            End::Closed => ("closed", true),
            End::Socket(_) => ("socket", true),
            End::Idle => ("idle", true),
            End::Stopping => ("stopping", true),
            End::NotReading => ("not_reading", false),
            End::Stalled => ("stalled", false),
            End::Frame(_) | End::Request(_) => ("malformed", false),
            End::Login(_) | End::Unconfirmed => ("login", false),
            End::Revoked => ("revoked", false),
            End::Unacknowledged => ("unacknowledged", false),
        };
        metrics::counter!("fleetline_kafka_ended_total", "reason" => reason).increment(1);
        if is_routine {
            tracing::debug!(%client, reason, "a Kafka connection has ended");
        } else if let Some(suppressed) = LOG_LIMIT.allow((client.ip(), reason)) {
            let text = self.to_string();
            tracing::warn!(%client, reason = ?cut(&text), suppressed, "closed the connection of a Kafka client");
        }
    }
}

/// The error for one topic or partition of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Refusal {
    pub(crate) code: ErrorCode,
    /// The cause. Not every response has a field for it.
    pub(crate) message: String,
}

impl Refusal {
    pub(crate) fn new(code: ErrorCode, message: impl Into<String>) -> Refusal {
        Refusal { code, message: message.into() }
    }

    /// Counts and logs the refusal.
    pub(crate) fn report(&self, client: SocketAddr, api: ApiKey, topic: &str) {
        let request = api.name();
        metrics::counter!("fleetline_kafka_refused_total", "request" => request).increment(1);
        if let Some(suppressed) = LOG_LIMIT.allow((client.ip(), request, self.code.0)) {
            let (topic, reason, code) = (cut(topic), cut(&self.message), self.code);
            tracing::warn!(%client, request, ?topic, %code, ?reason, suppressed, "sent an error to a Kafka client");
        }
    }
}

fn cut(text: &str) -> &str {
    text.char_indices().nth(LOGGED_CHARS_MAX).map_or(text, |(end, _)| &text[..end])
}

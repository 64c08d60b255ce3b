//! The error of an outbound connection or request.

use std::error::Error;

use fleetline_types::cause::{Cause, without_tags};

use crate::Refusal;

const PAUSED: &str = "outbound activity is paused since a restore; run `fleetline cluster resume`";

/// Why a destination gave no response. The texts never contain the URL, because its query may hold a secret.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OutboundError {
    /// The URL is malformed, or its scheme is neither `http` nor `https`.
    #[error("the URL is not a valid http:// or https:// URL")]
    InvalidUrl,
    /// The address rule forbids the destination. Nothing was sent.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The name lookup, the connection or the request failed. The destination may have received the request.
    #[error("{}", without_tags(.0))]
    Failed(String),
    /// The response body is longer than this many bytes.
    #[error("the response is larger than {0} bytes")]
    TooLarge(usize),
}

impl OutboundError {
    /// The error of a client that is [`failing_while_paused`](crate::HttpClient::failing_while_paused).
    pub fn paused() -> OutboundError {
        OutboundError::Failed(Cause::OutboundPaused.attach(PAUSED))
    }

    /// Whether this is [`OutboundError::paused`]: nothing was sent, and the destination hasn't failed.
    pub fn is_paused(&self) -> bool {
        matches!(self, OutboundError::Failed(text) if Cause::OutboundPaused.is_in(text))
    }

    /// Whether the destination's certificate is not accepted, so another attempt would fail too.
    pub fn is_certificate_refused(&self) -> bool {
        matches!(self, OutboundError::Failed(text) if Cause::CertificateRefused.is_in(text))
    }
}

impl From<std::io::Error> for OutboundError {
    fn from(error: std::io::Error) -> OutboundError {
        OutboundError::Failed(error.to_string())
    }
}

impl From<reqwest::Error> for OutboundError {
    /// reqwest's own text says little, so the causes are appended. A refusal by the resolver is among the causes.
    fn from(error: reqwest::Error) -> OutboundError {
        let error = error.without_url();
        let mut text = error.to_string();
        for cause in std::iter::successors(error.source(), |&cause| cause.source()) {
            if let Some(OutboundError::Refused(refusal)) = cause.downcast_ref() {
                return OutboundError::Refused(*refusal);
            }
            text = format!("{text}: {cause}");
        }
        let is_refused = is_certificate_refusal(&error);
        OutboundError::Failed(if is_refused { Cause::CertificateRefused.attach(text) } else { text })
    }
}

/// Whether TLS has failed because the server's certificate is not accepted.
pub fn is_certificate_refusal(error: &(dyn Error + 'static)) -> bool {
    // The source of an I/O error skips the error that it wraps.
    fn next<'a>(error: &&'a (dyn Error + 'static)) -> Option<&'a (dyn Error + 'static)> {
        match error.downcast_ref::<std::io::Error>() {
            Some(error) => error.get_ref().map(|inner| inner as _),
            None => (*error).source(),
        }
    }
    std::iter::successors(Some(error), next)
        .any(|error| matches!(error.downcast_ref(), Some(rustls::Error::InvalidCertificate(_))))
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[test]
    fn a_cause_is_recognized_but_not_shown() {
        let error = OutboundError::Failed(Cause::CertificateRefused.attach("refused"));
        assert!(error.is_certificate_refused() && !error.is_paused());
        assert_eq!(error.to_string(), "refused");
    }

    #[test]
    fn a_refused_certificate_is_found_inside_io_errors() {
        let wrapped =
            |error: rustls::Error| io::Error::other(io::Error::new(io::ErrorKind::InvalidData, error));
        assert!(is_certificate_refusal(&wrapped(rustls::CertificateError::Expired.into())));
        assert!(!is_certificate_refusal(&wrapped(rustls::Error::General("invalid peer certificate".into()))));
    }
}

//! Certificates from `fleetline client create` that expire soon.
//!
//! Nobody may need such a certificate any more. So its expiry is a failure only while the certificate is in use.

use crate::certificate::{DAY_S, NOTICE_S, expiry_text};
use crate::{Finding, State};

/// How long before its expiry a certificate is reported.
const BEFORE_EXPIRY_S: i64 = 90 * DAY_S;
/// How long after its expiry a certificate is still reported.
const AFTER_EXPIRY_S: i64 = 30 * DAY_S;

/// A certificate of a service or an administrator that is not revoked.
#[derive(Clone, Copy, Debug)]
pub struct ClientCertificate<'a> {
    /// The client's name.
    pub name: &'a str,
    /// The serial number.
    pub serial: &'a str,
    /// The seconds until the expiry. Negative afterwards.
    pub left_s: i64,
    /// Whether the client has a certificate that expires later.
    pub is_replaced: bool,
    /// Whether a connection with this certificate is open.
    pub is_connected: bool,
    /// Whether such a connection was open within about a day.
    pub is_in_use: bool,
}

impl ClientCertificate<'_> {
    /// Whether a certificate with this much time left can have a health issue.
    pub fn is_due(left_s: i64) -> bool {
        (-AFTER_EXPIRY_S..BEFORE_EXPIRY_S).contains(&left_s)
    }

    /// The certificate's health issue.
    pub fn finding(&self) -> Option<Finding> {
        let ClientCertificate { name, serial, left_s, is_replaced, is_connected, is_in_use } = *self;
        if !Self::is_due(left_s) || (is_replaced && !is_connected) {
            return None;
        }
        let fails_soon = is_in_use && !is_replaced && left_s < NOTICE_S;
        let state = if fails_soon { State::Degraded } else { State::Notice };
        let usage = if is_in_use { ", and was in use recently" } else { "" };
        let what = format!("the client certificate of {name} {}{usage}", expiry_text(left_s));
        let revoke = format!("run `fleetline client revoke {serial}`");
        let todo = if is_replaced {
            format!("give the client its newer certificate, and then {revoke}")
        } else {
            format!(
                "if the client is still needed, give it a new certificate from `fleetline client create`, with the same name \
                 and permissions. Then {revoke}"
            )
        };
        Some(Finding {
            subject: serial.to_owned(),
            ..Finding::new("client-certificate-ends", state, what, todo)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_certificate_in_use_becomes_a_failure() {
        use State::{Degraded, Notice};
        let states = |is_replaced, is_connected, is_in_use| {
            [90, 89, 14, 13, -1, -31].map(|days| {
                let (name, serial, left_s) = ("billing", "4f", days * DAY_S);
                let certificate =
                    ClientCertificate { name, serial, left_s, is_replaced, is_connected, is_in_use };
                certificate.finding().map(|finding| finding.state)
            })
        };
        let notices = [None, Some(Notice), Some(Notice), Some(Notice), Some(Notice), None];
        assert_eq!(states(false, false, false), notices);
        assert_eq!(
            states(false, false, true),
            [None, Some(Notice), Some(Notice), Some(Degraded), Some(Degraded), None]
        );
        assert_eq!(states(true, true, true), notices);
        assert_eq!(states(true, false, true), [None; 6]);
    }
}

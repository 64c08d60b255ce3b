//! Certificates that have expired or will expire soon.

use fleetline_types::NodeId;

use crate::{Finding, State};

pub(crate) const DAY_S: i64 = 24 * 60 * 60;
/// How long before its expiry a certificate is reported.
pub(crate) const NOTICE_S: i64 = 14 * DAY_S;
/// The notice period for the CA. It is rotated in steps, and every device must learn the new CA.
const AUTHORITY_NOTICE_S: i64 = 2 * 365 * DAY_S;

/// A certificate that a node depends on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[non_exhaustive]
#[strum(serialize_all = "lowercase")]
pub enum Certificate {
    /// The node's own certificate.
    Node,
    /// The cluster's certificate authority.
    Authority,
    /// The option `front_certificate`, which devices and services see.
    Front,
    /// The administrator's certificate in the node's data directory, which commands and backups use.
    Administrator,
}

impl Certificate {
    /// Its name in metrics.
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// The health issue of this certificate on `node`, if it expires soon. Times are seconds since 1970.
    pub fn finding(self, node: NodeId, until_s: i64, now_s: i64) -> Option<Finding> {
        let (id, subject, todo) = match self {
            Certificate::Node => (
                "certificate-ends",
                "its certificate",
                "install a new certificate; the node reloads it within 30 seconds",
            ),
            Certificate::Authority => (
                "authority-ends",
                "the certificate of the cluster CA",
                "run `fleetline cluster ca begin` to start a CA rotation without downtime",
            ),
            Certificate::Front => (
                "front-certificate-ends",
                "the certificate that devices and services see (front_certificate)",
                "replace the files of front_certificate and front_key; the node reloads them within 30 seconds",
            ),
            Certificate::Administrator => (
                "administrator-certificate-ends",
                "the administrator's certificate (client/client.pem), which commands and backups use,",
                "with your own PKI, replace client.pem and client.key; otherwise the node's log says why it wasn't renewed",
            ),
        };
        let is_of_hub = self == Certificate::Authority;
        let left = until_s.saturating_sub(now_s);
        let notice_s = if is_of_hub { AUTHORITY_NOTICE_S } else { NOTICE_S };
        if left >= notice_s {
            return None;
        }
        let state = State::of_expiry(left);
        let what = format!("{subject} {}", expiry_text(left));
        Some(Finding { node: (!is_of_hub).then_some(node.0), ..Finding::new(id, state, what, todo) })
    }
}

/// The health issue of the device CA `name`, if its certificate with this `subject` expires soon or has expired. Times are
/// seconds since 1970.
pub fn device_authority(name: &str, subject: &str, until_s: i64, now_s: i64) -> Option<Finding> {
    let left = until_s.saturating_sub(now_s);
    if left >= NOTICE_S {
        return None;
    }
    let what = format!("the certificate {subject} of the device CA {name} {}", expiry_text(left));
    let todo = "replace or remove the certificate in the hub setting `authorities`, and add a CA with a new key as a second \
        entry; until then it admits devices, even after it has expired";
    Some(Finding {
        subject: name.to_owned(),
        ..Finding::new("device-authority-ends", State::Degraded, what, todo)
    })
}

pub(crate) fn expiry_text(left_s: i64) -> String {
    match left_s {
        ..=0 => "has ended".to_owned(),
        1..DAY_S => "expires within a day".to_owned(),
        _ => format!("expires in {} days", left_s / DAY_S),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Devices can still log in, so the hub is not unavailable.
    #[test]
    fn an_expired_device_ca_is_reported() {
        assert_eq!(device_authority("plant", "CN=line", 14 * DAY_S, 0), None);
        for (until_s, text) in [(3 * DAY_S, "expires in 3 days"), (-1, "has ended")] {
            let found = device_authority("plant", "CN=line", until_s, 0).unwrap();
            assert_eq!((found.state, found.subject.as_str(), found.node), (State::Degraded, "plant", None));
            assert_eq!(found.what, format!("the certificate CN=line of the device CA plant {text}"));
        }
    }

    #[test]
    fn expiry_is_reported_two_weeks_ahead() {
        for (certificate, id) in [
            (Certificate::Node, "certificate-ends"),
            (Certificate::Front, "front-certificate-ends"),
            (Certificate::Administrator, "administrator-certificate-ends"),
        ] {
            let with = |left_s: i64| certificate.finding(NodeId(2), 1_000_000 + left_s, 1_000_000);
            assert_eq!(with(14 * DAY_S), None);
            for (left_s, state, text) in [
                (14 * DAY_S - 1, State::Degraded, "expires in 13 days"),
                (1, State::Degraded, "expires within a day"),
                (-10 * DAY_S, State::Unavailable, "has ended"),
            ] {
                let found = with(left_s).unwrap();
                assert_eq!((found.id.as_str(), found.state, found.node), (id, state, Some(2)));
                assert!(found.what.ends_with(text), "{found:?}");
            }
        }
    }
}

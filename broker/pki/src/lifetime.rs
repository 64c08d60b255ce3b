//! The validity period and the host names of a certificate, as needed for its renewal.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustls::pki_types::CertificateDer;
use x509_parser::prelude::GeneralName;

use crate::AuthError;
use crate::authority::{CLOCK_SKEW, LIFETIME_LEAF, ORGANIZATION, certificate_of_pem};
use crate::identity::{DOMAIN, parse};

/// The validity period of a certificate, in seconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lifetime {
    /// The first valid second. A node's certificate is valid from its CA's start, but counts as valid from an hour before it
    /// was issued.
    pub from: i64,
    /// The last valid second.
    pub until: i64,
}

impl Lifetime {
    /// The validity period of the first certificate in a PEM text.
    ///
    /// # Errors
    /// When it has none.
    pub fn of(certificate_pem: &str) -> Result<Lifetime, AuthError> {
        let der = certificate_of_pem(certificate_pem)?;
        let certificate = parse(&der)?;
        let validity = certificate.validity();
        let (mut from, until) = (validity.not_before.timestamp(), validity.not_after.timestamp());
        let is_ours =
            certificate.subject().iter_organization().any(|name| name.as_str().ok() == Some(ORGANIZATION));
        if is_ours && !certificate.is_ca() {
            from = from.max(until.saturating_sub_unsigned((LIFETIME_LEAF + CLOCK_SKEW).as_secs()));
        }
        Ok(Lifetime { from, until })
    }

    /// Whether two thirds of the period have passed, so that it is time to renew.
    pub fn is_due(&self, now: SystemTime) -> bool {
        self.has_passed(now, 2, 3)
    }

    /// Whether nine tenths of the period have passed, so that the renewal is overdue.
    pub fn is_late(&self, now: SystemTime) -> bool {
        self.has_passed(now, 9, 10)
    }

    fn has_passed(&self, now: SystemTime, part: i128, of: i128) -> bool {
        let now = now.duration_since(UNIX_EPOCH).map_or(0, |since| i128::from(since.as_secs()));
        let (from, until) = (i128::from(self.from), i128::from(self.until));
        (now - from) * of >= (until - from) * part
    }
}

/// The first moment at which a certificate is no longer valid. `None` if it can't be parsed.
pub fn expiry_of(certificate: &CertificateDer<'_>) -> Option<SystemTime> {
    let until = parse(certificate).ok()?.validity().not_after.timestamp();
    UNIX_EPOCH.checked_add(Duration::from_secs(u64::try_from(until).unwrap_or(0) + 1))
}

/// The host names and addresses in the first certificate of a PEM text, without its Fleetline name. A renewed certificate
/// must have them too.
///
/// # Errors
/// When it has no certificate.
pub fn hosts_of(certificate_pem: &str) -> Result<Vec<String>, AuthError> {
    let der = certificate_of_pem(certificate_pem)?;
    let certificate = parse(&der)?;
    let names =
        certificate.subject_alternative_name().map_err(|error| AuthError::malformed("certificate", error))?;
    let names = names.iter().flat_map(|names| &names.value.general_names);
    let hosts = names.filter_map(|name| match name {
        GeneralName::DNSName(name) if !name.ends_with(DOMAIN) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => match **bytes {
            [a, b, c, d] => Some(std::net::Ipv4Addr::new(a, b, c, d).to_string()),
            _ => <[u8; 16]>::try_from(*bytes).ok().map(|bytes| std::net::Ipv6Addr::from(bytes).to_string()),
        },
        _ => None,
    });
    Ok(hosts.collect())
}

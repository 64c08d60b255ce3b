//! A device CA of the setting `authorities`, parsed for use: its trust anchors and the certificates that it has revoked.
//!
//! The setting is validated by building a [`TrustedCa`], and the TLS listener verifies chains with the same type. So a value
//! that the hub accepts is also usable.
//!
//! A certificate is revoked if any list of its issuer has its serial number (RFC 5280 §6.3), whatever the order or the age of
//! the lists. An issuer without a list has revoked nothing. The lists come from the hub's owner, so their signatures are not
//! verified at each login.

use std::collections::{BTreeMap, BTreeSet};

use fleetline_types::utc::format_time;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer, TrustAnchor};
use x509_parser::certificate::X509Certificate;
use x509_parser::error::X509Error;
use x509_parser::oid_registry::OID_X509_EXT_ISSUER;
use x509_parser::prelude::FromDer as _;
use x509_parser::revocation_list::CertificateRevocationList;
use x509_parser::x509::ReasonCode;

const NOT_A_LIST: &str = "this is not a revocation list in PEM, which begins with -----BEGIN X509 CRL-----";

/// Revoked serial numbers by the DER name of their issuer.
#[derive(Debug, Default)]
pub struct RevocationLists(BTreeMap<Vec<u8>, BTreeSet<Vec<u8>>>);

impl RevocationLists {
    /// Parses any number of lists of version 1 or 2 in PEM. An empty text has none.
    ///
    /// # Errors
    /// Why a list can't be used.
    pub fn parse(pem: &str) -> Result<RevocationLists, String> {
        let mut lists = RevocationLists::default();
        for der in &lists_in(pem)? {
            let list = parse_list(der)?;
            let serials = lists.0.entry(list.issuer().as_raw().to_vec()).or_default();
            for entry in list.iter_revoked_certificates() {
                if entry.extensions().iter().any(|extension| extension.oid == OID_X509_EXT_ISSUER) {
                    return Err(format!(
                        "the list of {} is an indirect CRL, which is not supported: supply each CA's own list",
                        list.issuer()
                    ));
                }
                // A delta list names certificates that are no longer on hold.
                if entry.reason_code().is_none_or(|(_, reason)| reason != ReasonCode::RemoveFromCRL) {
                    serials.insert(without_leading_zeros(entry.raw_serial()).to_vec());
                }
            }
        }
        Ok(lists)
    }

    /// Whether a certificate is revoked. `issuer` is the DER name of its issuer.
    pub fn contains(&self, issuer: &[u8], serial: &[u8]) -> bool {
        self.0.get(issuer).is_some_and(|serials| serials.contains(without_leading_zeros(serial)))
    }

    /// Whether a certificate in DER is revoked. One that can't be parsed counts as revoked if there are lists.
    pub fn revokes(&self, certificate: &[u8]) -> bool {
        let is_listed = |(_, parsed): (_, X509Certificate<'_>)| {
            self.contains(parsed.issuer().as_raw(), parsed.raw_serial())
        };
        !self.0.is_empty() && X509Certificate::from_der(certificate).ok().is_none_or(is_listed)
    }
}

/// The trust anchors and revocation lists of one CA.
#[derive(Debug)]
pub struct TrustedCa {
    /// The CA's certificates, without those that its lists revoke.
    pub anchors: Vec<TrustAnchor<'static>>,
    /// The lists of the CA and of its intermediate CAs.
    pub revoked: RevocationLists,
}

impl TrustedCa {
    /// Parses the fields `pem` and `crl` of a CA.
    ///
    /// # Errors
    /// Why the CA can't be used.
    pub fn new(pem: &str, crl: &str) -> Result<TrustedCa, String> {
        let revoked = RevocationLists::parse(crl)?;
        let ders = certificates_in(pem);
        let mut usable: Vec<_> = ders
            .iter()
            .filter_map(|der| {
                let (_, certificate) = X509Certificate::from_der(der).ok()?;
                Some((certificate, webpki::anchor_from_trusted_cert(der).ok()?.to_owned()))
            })
            .collect();
        if usable.is_empty() {
            return Err("there is no certificate that TLS can use as a CA".to_owned());
        }
        // `pem` may be a bundle. A path ends at its first anchor, so revoked intermediate CAs and the CAs below them must not be anchors.
        let mut removed: Vec<Vec<u8>> = Vec::new();
        let is_revoked = |ca: &X509Certificate<'_>, removed: &[Vec<u8>]| {
            let issuer = ca.issuer().as_raw();
            issuer != ca.subject().as_raw()
                && (revoked.contains(issuer, ca.raw_serial()) || removed.iter().any(|name| name == issuer))
        };
        while let Some(at) = usable.iter().position(|(ca, _)| is_revoked(ca, &removed)) {
            removed.push(usable.remove(at).0.subject().as_raw().to_vec());
        }
        Ok(TrustedCa { anchors: usable.into_iter().map(|(_, anchor)| anchor).collect(), revoked })
    }

    /// Checks a CA that is about to be stored. Beyond [`TrustedCa::new`], this finds a list that has the CA's name but was
    /// signed with another key. The lists of intermediate CAs can't be checked, because their certificates aren't known.
    ///
    /// # Errors
    /// What is wrong.
    pub fn check(pem: &str, crl: &str) -> Result<(), String> {
        TrustedCa::new(pem, crl)?;
        let ders = certificates_in(pem);
        let cas = parse_all(&ders);
        for der in &lists_in(crl)? {
            let list = parse_list(der)?;
            let named = cas.iter().filter(|ca| ca.subject().as_raw() == list.issuer().as_raw());
            let results: Vec<_> = named.map(|ca| list.verify_signature(ca.public_key())).collect();
            if !results.is_empty()
                && results.iter().all(|one| *one == Err(X509Error::SignatureVerificationError))
            {
                return Err(format!(
                    "the revocation list of {} was not signed with this CA's key",
                    list.issuer()
                ));
            }
        }
        Ok(())
    }
}

/// The subject and the expiry, in seconds since 1970, of the certificate in a CA's `pem` that expires first. Trust anchors
/// have no dates, so it still admits devices afterwards.
pub fn first_to_expire(pem: &str) -> Option<(String, i64)> {
    let ders = certificates_in(pem);
    let expiries = parse_all(&ders)
        .into_iter()
        .map(|ca| (ca.subject().to_string(), ca.validity().not_after.timestamp()));
    expiries.min_by_key(|(_, until)| *until)
}

/// Describes the certificates and revocation lists in a PEM text for people. `None` if the text is something else.
pub(crate) fn summary(pem: &str) -> Option<String> {
    if !pem.contains("-----BEGIN ") {
        return None;
    }
    let time = |seconds: i64| format_time(u64::try_from(seconds).unwrap_or_default() * 1000);
    let ders = certificates_in(pem);
    let certificates = parse_all(&ders).into_iter().map(|ca| {
        let until = time(ca.validity().not_after.timestamp());
        format!("{}, expires {until}, serial {}", ca.subject(), ca.raw_serial_as_string())
    });
    let lists = lists_in(pem).unwrap_or_default();
    let lists = lists.iter().filter_map(|der| parse_list(der).ok()).map(|list| {
        let (issued, count) =
            (time(list.last_update().timestamp()), list.iter_revoked_certificates().count());
        format!("revocation list of {}, issued {issued}, {count} revoked", list.issuer())
    });
    let parts: Vec<String> = certificates.chain(lists).collect();
    (!parts.is_empty()).then(|| parts.join("; "))
}

/// The subjects of the certificates in `old` that `new` lacks. A renewal with the same subject and key counts as the same certificate.
pub fn dropped_subjects(old: &str, new: &str) -> Vec<String> {
    let (old, new) = (certificates_in(old), certificates_in(new));
    let (old, new) = (parse_all(&old), parse_all(&new));
    let is_kept = |ca: &X509Certificate<'_>| {
        new.iter().any(|other| {
            other.subject().as_raw() == ca.subject().as_raw() && other.public_key().raw == ca.public_key().raw
        })
    };
    old.iter().filter(|ca| !is_kept(ca)).map(|ca| ca.subject().to_string()).collect()
}

fn parse_all<'a>(ders: &'a [CertificateDer<'_>]) -> Vec<X509Certificate<'a>> {
    ders.iter().filter_map(|der| Some(X509Certificate::from_der(der).ok()?.1)).collect()
}

fn certificates_in(pem: &str) -> Vec<CertificateDer<'static>> {
    CertificateDer::pem_slice_iter(pem.as_bytes()).filter_map(Result::ok).collect()
}

fn lists_in(pem: &str) -> Result<Vec<CertificateRevocationListDer<'static>>, String> {
    match CertificateRevocationListDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>() {
        Ok(lists) if pem.trim().is_empty() || !lists.is_empty() => Ok(lists),
        _ => Err(NOT_A_LIST.to_owned()),
    }
}

fn parse_list(der: &[u8]) -> Result<CertificateRevocationList<'_>, String> {
    CertificateRevocationList::from_der(der).map(|(_, list)| list).map_err(|_| NOT_A_LIST.to_owned())
}

/// DER puts a zero before a positive number whose first bit is set. Not every CA does.
fn without_leading_zeros(serial: &[u8]) -> &[u8] {
    &serial[serial.iter().take_while(|byte| **byte == 0).count()..]
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The output of `openssl ca -gencrl` without `crlnumber`. `CN=root` has revoked the serial number 0xC8.
    const VERSION_1: &str = "-----BEGIN X509 CRL-----
MIGqMFIwCgYIKoZIzj0EAwIwDzENMAsGA1UEAwwEcm9vdBcNMjYxMjI2MTkyMDUx
WhcNMjcwMTI1MTkyMDUxWjAVMBMCAgDIFw0yNjAxMDEwMDAwMDBaMAoGCCqGSM49
BAMCA0gAMEUCIQCpItse+OiWDbZGMPQFH2fzdtUAKQjN7D7QLJE9xWJwhAIgVEEi
EClSr0zNPS1URCXoOZlhoMOTGlRdrQR/W6oRMH0=
-----END X509 CRL-----
";
    const ROOT: &[u8] = b"\x30\x0f\x31\x0d\x30\x0b\x06\x03\x55\x04\x03\x0c\x04root";

    #[test]
    fn lists_of_version_1_are_usable() {
        for text in [VERSION_1.to_owned(), VERSION_1.replace('\n', "\r\n")] {
            let lists = RevocationLists::parse(&text).unwrap();
            assert!(lists.contains(ROOT, &[0, 0xc8]) && lists.contains(ROOT, &[0xc8]));
            assert!(!lists.contains(ROOT, &[0xc9]) && !lists.contains(b"other", &[0xc8]));
        }
    }

    #[test]
    fn no_list_is_skipped_silently() {
        let truncated = format!("{VERSION_1}{}", &VERSION_1[..100]);
        for text in ["not a list", &truncated, &VERSION_1.replace("X509 CRL", "CERTIFICATE")] {
            assert!(RevocationLists::parse(text).is_err(), "{text}");
        }
    }
}

//! The TLS configuration of all connections from a node to the outside, whatever their protocol.
//!
//! A server is trusted if its certificate has the server's name, is valid now, and either chains to a trusted certificate or
//! is itself a trusted certificate. The second case is a self-signed certificate from `openssl req -x509`, which calls itself
//! a CA, so chain validation would refuse it.
//!
//! Not here: connections between nodes (`broker/pki`), and which addresses are allowed (`address_rule`).

use std::sync::{Arc, OnceLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WantsClientCert, verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::ring::default_provider;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::{self, PemObject as _};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, ConfigBuilder, DigitallySignedStruct, Error, RootCertStore,
    SignatureScheme,
};
use x509_parser::certificate::X509Certificate;

use crate::OutboundError;

/// Why the TLS settings of a destination can't be used. The texts quote no key.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TlsError {
    /// The text of the trusted certificates has none.
    #[error("no certificate in PEM format was found")]
    NoCertificate,
    /// A certificate's PEM is malformed.
    #[error("a certificate is not valid PEM: {0}")]
    CertificatePem(pem::Error),
    /// The client's key is missing or malformed.
    #[error("the key is not a private key in PEM format")]
    KeyPem,
    /// A certificate or a key is invalid, or they don't belong together.
    #[error("the certificate or its key can't be used: {0}")]
    Unusable(#[from] Error),
}

impl From<TlsError> for OutboundError {
    fn from(error: TlsError) -> OutboundError {
        OutboundError::Failed(error.to_string())
    }
}

/// The TLS configuration for a destination. It trusts only the certificates in the PEM text `authority`, or the system's CAs if
/// there is none. Malformed certificates are skipped; [`check_authority`] finds them.
///
/// # Errors
/// When the TLS provider supports no protocol version.
pub fn tls_config(authority: Option<&str>) -> Result<ClientConfig, OutboundError> {
    Ok(builder(authority)?.with_no_client_auth())
}

/// Like [`tls_config`], for a client that logs in with a certificate chain and its key, both in PEM.
///
/// # Errors
/// When the chain or the key can't be used.
pub fn mutual_tls_config(authority: Option<&str>, chain: &str, key: &str) -> Result<ClientConfig, TlsError> {
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(|_| TlsError::KeyPem)?;
    Ok(builder(authority)?.with_client_auth_cert(certificates_in(chain)?, key)?)
}

/// Checks the PEM text of trusted certificates.
///
/// # Errors
/// When it has no certificate, or a malformed certificate.
pub fn check_authority(authority: &str) -> Result<(), TlsError> {
    let mut roots = RootCertStore::empty();
    Ok(certificates_in(authority)?.into_iter().try_for_each(|certificate| roots.add(certificate))?)
}

fn certificates_in(pem: &str) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    let certificates = certificates.map_err(TlsError::CertificatePem)?;
    if certificates.is_empty() { Err(TlsError::NoCertificate) } else { Ok(certificates) }
}

fn builder(authority: Option<&str>) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, TlsError> {
    let verifier = authority.map_or_else(Verifier::of_system, |pem| Arc::new(Verifier::of_pem(pem)));
    let builder = ClientConfig::builder_with_provider(Arc::new(default_provider()));
    Ok(builder.with_safe_default_protocol_versions()?.dangerous().with_custom_certificate_verifier(verifier))
}

/// Decides which servers are trusted.
#[derive(Debug)]
struct Verifier {
    certificates: Vec<CertificateDer<'static>>,
    /// The same certificates, as the ends of chains.
    roots: RootCertStore,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    fn new(certificates: Vec<CertificateDer<'static>>) -> Verifier {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates.iter().cloned());
        Verifier { certificates, roots, algorithms: default_provider().signature_verification_algorithms }
    }

    fn of_pem(pem: &str) -> Verifier {
        Verifier::new(CertificateDer::pem_slice_iter(pem.as_bytes()).flatten().collect())
    }

    /// The system's CAs, or those in `SSL_CERT_FILE`. They are read once, at their first use, because that takes a while.
    fn of_system() -> Arc<Verifier> {
        static SYSTEM: OnceLock<Arc<Verifier>> = OnceLock::new();
        SYSTEM.get_or_init(|| Arc::new(Verifier::new(rustls_native_certs::load_native_certs().certs))).clone()
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let parsed = ParsedCertificate::try_from(end_entity)?;
        if self.certificates.iter().any(|trusted| trusted[..] == end_entity[..]) {
            let (_, certificate) =
                x509_parser::parse_x509_certificate(end_entity).map_err(|_| CertificateError::BadEncoding)?;
            check_validity(&certificate, now)?;
            if has_only_common_name(&certificate, server_name) {
                return Ok(ServerCertVerified::assertion());
            }
        } else {
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                &self.roots,
                intermediates,
                now,
                self.algorithms.all,
            )?;
        }
        verify_server_name(&parsed, server_name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signed, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Checks the dates and the purpose of a certificate that is trusted directly.
fn check_validity(certificate: &X509Certificate<'_>, now: UnixTime) -> Result<(), CertificateError> {
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    if now < certificate.validity().not_before.timestamp() {
        return Err(CertificateError::NotValidYet);
    }
    if now > certificate.validity().not_after.timestamp() {
        return Err(CertificateError::Expired);
    }
    match certificate.extended_key_usage().map_err(|_| CertificateError::BadEncoding)? {
        Some(usage) if !usage.value.server_auth && !usage.value.any => Err(CertificateError::InvalidPurpose),
        _ => Ok(()),
    }
}

/// Whether a certificate has no alternative names, and has the server's name as its common name. PostgreSQL's manual creates
/// such a certificate, and OpenSSL accepts it.
fn has_only_common_name(certificate: &X509Certificate<'_>, server_name: &ServerName<'_>) -> bool {
    let expected = server_name.to_str();
    let mut names = certificate.subject().iter_common_name().filter_map(|name| name.as_str().ok());
    matches!(certificate.subject_alternative_name(), Ok(None))
        && names.any(|name| name.eq_ignore_ascii_case(&expected))
}

#[cfg(test)]
mod tests;

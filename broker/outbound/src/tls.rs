//! The TLS configuration of all connections from a node to the outside, whatever their protocol.
//!
//! A server is trusted if its certificate has the server's name, is valid now, and either chains to a trusted certificate or
//! is itself a trusted certificate. The second case is a self-signed certificate from `openssl req -x509`, which calls itself
//! a CA, so chain validation would refuse it.
//!
//! Not here: connections between nodes (`broker/pki`), and which addresses are allowed (`address_rule`).

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WantsClientCert, verify_server_cert_signed_by_trust_anchor, verify_server_name};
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
use crate::reload::{FileWatch, Reloading};

/// How often a file with CAs is checked.
const FILE_INTERVAL: Duration = Duration::from_secs(2);
/// How often the system's CAs are checked. They can be hundreds of files.
const SYSTEM_INTERVAL: Duration = Duration::from_secs(20);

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

/// Like [`tls_config`], with the CAs that a PEM file holds at the time of each handshake. `option` is the option or variable that
/// names the file.
///
/// # Errors
/// When the file can't be read, or fails [`check_authority`].
pub fn tls_config_from_file(option: &str, path: PathBuf) -> io::Result<ClientConfig> {
    let verifier = Verifier::new(Trusted::of_file(option, path)?);
    Ok(builder_with(verifier).map_err(io::Error::other)?.with_no_client_auth())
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
    builder_with(authority.map_or_else(Verifier::of_system, Verifier::of_pem))
}

fn builder_with(verifier: Verifier) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, TlsError> {
    let verifier = Arc::new(verifier);
    let builder = ClientConfig::builder_with_provider(Arc::new(fleetline_crypto::provider()));
    Ok(builder.with_safe_default_protocol_versions()?.dangerous().with_custom_certificate_verifier(verifier))
}

/// A set of trusted certificates.
struct Trusted {
    certificates: Vec<CertificateDer<'static>>,
    /// The same certificates, as the ends of chains.
    roots: RootCertStore,
}

impl Trusted {
    fn new(certificates: Vec<CertificateDer<'static>>) -> Trusted {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates.iter().cloned());
        Trusted { certificates, roots }
    }

    fn of_pem(pem: &str) -> Trusted {
        Trusted::new(CertificateDer::pem_slice_iter(pem.as_bytes()).flatten().collect())
    }

    /// Follows a PEM file.
    fn of_file(option: &str, path: PathBuf) -> io::Result<Reloading<Trusted>> {
        let pem = fleetline_saved::read(&path)?;
        let parse =
            |pem: &String| check_authority(pem).map(|()| Trusted::of_pem(pem)).map_err(io::Error::other);
        let first = parse(&pem)?;
        // A pipe can be read only once.
        if !path.is_file() {
            return Ok(Reloading::fixed(first));
        }
        let read = move || fleetline_saved::read(&path);
        Ok(Reloading::start(FileWatch::new(option), FILE_INTERVAL, (pem, first), read, parse))
    }

    /// Follows the system's CAs, or those in `SSL_CERT_FILE` and `SSL_CERT_DIR`.
    fn of_system() -> Reloading<Trusted> {
        let first = rustls_native_certs::load_native_certs();
        // Some systems always have a file that can't be read. Any further error means a missing or truncated file.
        let known: Vec<String> = first.errors.iter().map(ToString::to_string).collect();
        let read = move || {
            let found = rustls_native_certs::load_native_certs();
            let new_error = found.errors.iter().map(ToString::to_string).find(|error| !known.contains(error));
            new_error.map_or(Ok(found.certs), Err)
        };
        let parse = |certificates: &Vec<CertificateDer<'static>>| {
            if certificates.is_empty() {
                return Err(TlsError::NoCertificate.to_string());
            }
            Ok(Trusted::new(certificates.clone()))
        };
        let first = (first.certs.clone(), Trusted::new(first.certs));
        Reloading::start(FileWatch::new("the system's CAs"), SYSTEM_INTERVAL, first, read, parse)
    }
}

/// Decides which servers are trusted.
#[derive(Debug)]
struct Verifier {
    trusted: Reloading<Trusted>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    fn new(trusted: Reloading<Trusted>) -> Verifier {
        Verifier { trusted, algorithms: fleetline_crypto::provider().signature_verification_algorithms }
    }

    fn of_pem(pem: &str) -> Verifier {
        Verifier::new(Reloading::fixed(Trusted::of_pem(pem)))
    }

    /// All clients share the system's CAs. They are read at their first use, because that takes a while.
    fn of_system() -> Verifier {
        static SYSTEM: OnceLock<Reloading<Trusted>> = OnceLock::new();
        Verifier::new(SYSTEM.get_or_init(Trusted::of_system).clone())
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
        let trusted = self.trusted.get();
        if trusted.certificates.iter().any(|known| known[..] == end_entity[..]) {
            let (_, certificate) =
                x509_parser::parse_x509_certificate(end_entity).map_err(|_| CertificateError::BadEncoding)?;
            check_validity(&certificate, now)?;
            if has_only_common_name(&certificate, server_name) {
                return Ok(ServerCertVerified::assertion());
            }
        } else {
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                &trusted.roots,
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

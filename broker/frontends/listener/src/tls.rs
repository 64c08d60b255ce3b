//! TLS for devices and services: versions 1.2 and 1.3, with optional client certificates.
//!
//! A device's certificate may be self-signed and known by its thumbprint, so the handshake only checks that the client has
//! the private key. The chain is validated at login, against the hub's CAs at that time (`chain_validation`).
//!
//! Sessions resume with tickets, so a fleet of any size needs no memory for them. Their keys exist only in this process, and
//! change every six hours. A ticket contains the client's chain, so the login checks a resumed connection like any other.

mod chain_validation;
mod old_versions;

use std::sync::Arc;

use data_encoding::HEXUPPER;
use fleetline_access::login::ShownCertificate;
use fleetline_devices::CertificateProof;
use ring::digest;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{CryptoProvider, verify_tls13_signature_with_raw_key};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, PeerMisbehaved, ServerConfig, SignatureScheme,
};
use thiserror::Error;
use webpki::RawPublicKeyEntity;

pub use chain_validation::{is_chained, validate_chain};

/// The most certificates in a client's chain.
const CHAIN_MAX: usize = 10;
/// The most bytes in a client's chain.
const CHAIN_BYTES_MAX: usize = 32 << 10;

/// Why TLS can't be set up.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("tls can't be set up: {0}")]
pub struct TlsError(String);

/// The server configuration for a certificate chain and its key in PEM.
///
/// # Errors
/// They can't be parsed, or the key doesn't match the certificate.
pub fn server_config(chain_pem: &str, key_pem: &str, alpn: &[&[u8]]) -> Result<Arc<ServerConfig>, TlsError> {
    let error = |error: &dyn std::fmt::Display| TlsError(error.to_string());
    let chain: Vec<CertificateDer<'static>> = CertificateDer::pem_slice_iter(chain_pem.as_bytes())
        .collect::<Result<_, _>>()
        .map_err(|found| error(&found))?;
    let key = PrivateKeyDer::from_pem_slice(key_pem.as_bytes()).map_err(|found| error(&found))?;
    let provider = Arc::new(fleetline_crypto::provider());
    let verifier = Arc::new(AnyClient { provider: provider.clone() });
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|found| error(&found))?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, key)
        .map_err(|found| error(&found))?;
    config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
    config.ticketer = rustls::crypto::ring::Ticketer::new().map_err(|found| error(&found))?;
    // A device has one connection, and gets a new ticket each time.
    config.send_tls13_tickets = 1;
    Ok(Arc::new(config))
}

/// Accepts any certificate whose private key the client has.
#[derive(Debug)]
struct AnyClient {
    provider: Arc<CryptoProvider>,
}

impl ClientCertVerifier for AnyClient {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let bytes =
            end_entity.len() + intermediates.iter().map(|certificate| certificate.len()).sum::<usize>();
        if intermediates.len() < CHAIN_MAX && bytes <= CHAIN_BYTES_MAX {
            Ok(ClientCertVerified::assertion())
        } else {
            Err(rustls::Error::General("certificate chain is too long".to_owned()))
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let key = public_key(cert)?;
        let key = RawPublicKeyEntity::try_from(&key).map_err(|_| CertificateError::BadEncoding)?;
        // In TLS 1.2 a scheme doesn't name the curve, so it has several algorithms.
        let mut schemes = self.provider.signature_verification_algorithms.mapping.iter();
        let (_, algorithms) = schemes
            .find(|(scheme, _)| *scheme == dss.scheme)
            .ok_or(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme)?;
        if algorithms
            .iter()
            .any(|algorithm| key.verify_signature(*algorithm, message, dss.signature()).is_ok())
        {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(CertificateError::BadSignature.into())
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature_with_raw_key(
            message,
            &public_key(cert)?,
            dss,
            &self.provider.signature_verification_algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// The key in a certificate of any X.509 version. The functions of rustls read only version 3.
fn public_key<'a>(certificate: &'a [u8]) -> Result<SubjectPublicKeyInfoDer<'a>, CertificateError> {
    let (_, parsed) =
        x509_parser::parse_x509_certificate(certificate).map_err(|_| CertificateError::BadEncoding)?;
    Ok(parsed.tbs_certificate.subject_pki.raw.into())
}

/// The thumbprints, name and chain that a client has presented. `None` without a certificate that can be parsed.
pub fn shown(chain: Option<&[CertificateDer<'_>]>) -> Option<Arc<ShownCertificate>> {
    let chain = chain?;
    let leaf = chain.first()?;
    let (_, parsed) = x509_parser::parse_x509_certificate(leaf).ok()?;
    let common_name = parsed.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
    let proof = CertificateProof {
        sha1: HEXUPPER.encode(digest::digest(&digest::SHA1_FOR_LEGACY_USE_ONLY, leaf).as_ref()),
        sha256: HEXUPPER.encode(digest::digest(&digest::SHA256, leaf).as_ref()),
        common_name: common_name.unwrap_or_default().to_owned(),
        chained: false,
    };
    let chain = chain.iter().map(|certificate| certificate.to_vec()).collect();
    Some(Arc::new(ShownCertificate { proof, chain }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_and_malformed_certificates() {
        assert!(shown(None).is_none() && shown(Some(&[])).is_none());
        assert!(shown(Some(&[CertificateDer::from(vec![1, 2, 3])])).is_none());
    }
}

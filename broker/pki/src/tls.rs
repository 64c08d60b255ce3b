//! rustls configurations from the cluster's certificates.
//!
//! All are TLS 1.3 only with the ring provider, trust nothing but the given authority, and neither
//! resume sessions nor take early data.

use std::fmt;
use std::sync::{Arc, LazyLock};
use std::time::{SystemTime, UNIX_EPOCH};

use rustls::client::Resumption;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{ClientConfig, RootCertStore, ServerConfig};

use crate::authority::certificate_of_pem;
use crate::reload::{Trust, certified_key};
use crate::{AuthError, Identity, LiveTls, Role, identity_of};

/// A certificate with its key, and the CA for verifying others.
#[derive(Clone, PartialEq, Eq)]
pub struct TlsBundle {
    /// The CA's certificate.
    pub authority_pem: String,
    /// The holder's certificate, optionally followed by intermediate certificates.
    pub certificate_pem: String,
    /// Its private key.
    pub key_pem: String,
}

/// Whether a front end asks its clients for certificates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientAuth {
    /// No certificate is requested. Clients authenticate in another way.
    None,
    /// A client may present a certificate from this CA. An invalid certificate is rejected.
    Optional,
    /// A client must present a certificate.
    Required,
}

impl TlsBundle {
    /// The identity in the certificate.
    ///
    /// # Errors
    /// See [`identity_of`].
    pub fn identity(&self) -> Result<Identity, AuthError> {
        identity_of(&certificate_of_pem(&self.certificate_pem)?)
    }

    /// Checks that the certificate is for `role` in `cluster`, and that the key matches it.
    ///
    /// # Errors
    /// The mismatch.
    pub fn check(&self, cluster: &str, role: &Role) -> Result<(), AuthError> {
        let certificate = certificate_of_pem(&self.certificate_pem)?;
        let identity = identity_of(&certificate)?;
        if identity.cluster != cluster {
            return Err(AuthError::WrongCluster { found: identity.cluster, expected: cluster.to_owned() });
        }
        if identity.role != *role {
            let found = identity.role.to_string();
            let expected = role.to_string();
            return Err(AuthError::WrongRole { found, expected });
        }
        certified_key(&self.certificate_pem, &self.key_pem).map(drop)
    }

    /// Checks that peers would accept the certificate: it is signed by the CA, currently valid, usable for its role, and not
    /// revoked by `crl_pem`.
    ///
    /// # Errors
    /// The reason why they wouldn't.
    pub fn verify(&self, crl_pem: Option<&str>, now: SystemTime) -> Result<(), AuthError> {
        let identity = self.identity()?;
        let chain = certificates(&self.certificate_pem)?;
        let (own, above) = chain.split_first().ok_or(AuthError::NotOneName(0))?;
        let trust = Trust::new(&self.authority_pem, crl_pem)?;
        let now = UnixTime::since_unix_epoch(now.duration_since(UNIX_EPOCH).unwrap_or_default());
        let refused =
            |error: rustls::Error| AuthError::Refused { name: identity.name(), reason: error.to_string() };
        trust.clients.verify_client_cert(own, above, now).map_err(refused)?;
        if matches!(identity.role, Role::Node(_)) {
            let name = identity.name();
            let name = ServerName::try_from(name.clone()).map_err(|_| AuthError::UnknownName(name))?;
            trust.servers.verify_server_cert(own, above, &name, &[], now).map_err(refused)?;
        }
        Ok(())
    }

    /// See [`LiveTls::peer_server`].
    ///
    /// # Errors
    /// When a part can't be read or the parts don't fit.
    pub fn peer_server(&self) -> Result<Arc<ServerConfig>, AuthError> {
        LiveTls::new(self, None)?.peer_server()
    }

    /// For connections of `raft/transport` to its peers.
    ///
    /// # Errors
    /// When a part can't be read or the parts don't fit.
    pub fn peer_client(&self) -> Result<Arc<ClientConfig>, AuthError> {
        front_client(self, &[])
    }

    /// See [`LiveTls::front_server`].
    ///
    /// # Errors
    /// When a part can't be read or the parts don't fit.
    pub fn front_server(&self, alpn: &[&[u8]], auth: ClientAuth) -> Result<Arc<ServerConfig>, AuthError> {
        LiveTls::new(self, None)?.front_server(alpn, auth)
    }

    /// The certificate chain. It includes the CA's certificate, because a joining node knows only its fingerprint.
    pub(crate) fn chain(&self) -> Result<Vec<CertificateDer<'static>>, AuthError> {
        let mut chain = certificates(&self.certificate_pem)?;
        for authority in certificates(&self.authority_pem)? {
            if !chain.contains(&authority) {
                chain.push(authority);
            }
        }
        Ok(chain)
    }
}

impl fmt::Debug for TlsBundle {
    /// Leaves the key out.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsBundle").field("identity", &self.identity()).finish_non_exhaustive()
    }
}

/// Whether one of these CAs directly signed a client's certificate, and the certificate is currently valid. The handshake
/// has checked that already. This is for connections that stay open while the CAs change.
pub fn is_trusted(certificate: &CertificateDer<'_>, authority_pem: &str, now: SystemTime) -> bool {
    let now = UnixTime::since_unix_epoch(now.duration_since(UNIX_EPOCH).unwrap_or_default());
    Trust::new(authority_pem, None)
        .is_ok_and(|trust| trust.clients.verify_client_cert(certificate, &[], now).is_ok())
}

/// Whether this CA signed a front end's certificate, and the certificate is currently valid.
pub fn is_front_of(certificate_pem: &str, authority_pem: &str, now: SystemTime) -> bool {
    let now = UnixTime::since_unix_epoch(now.duration_since(UNIX_EPOCH).unwrap_or_default());
    // Every such certificate has this name.
    let (Ok(certificate), Ok(name)) =
        (certificate_of_pem(certificate_pem), ServerName::try_from("localhost"))
    else {
        return false;
    };
    let verified = Trust::new(authority_pem, None)
        .map(|trust| trust.servers.verify_server_cert(&certificate, &[], &name, &[], now).is_ok());
    verified.unwrap_or(false)
}

/// For a client that shows the certificate in `bundle`.
///
/// # Errors
/// When a part can't be read or the parts don't fit.
pub fn front_client(bundle: &TlsBundle, alpn: &[&[u8]]) -> Result<Arc<ClientConfig>, AuthError> {
    let config = client_builder()?
        .with_root_certificates(roots(&bundle.authority_pem)?)
        .with_client_auth_cert(bundle.chain()?, private_key(&bundle.key_pem)?)
        .map_err(tls)?;
    Ok(finish_client(config, alpn))
}

/// For a client that verifies the server, and authenticates in another way.
///
/// # Errors
/// When the CA's certificate can't be read.
pub fn front_client_anonymous(authority_pem: &str, alpn: &[&[u8]]) -> Result<Arc<ClientConfig>, AuthError> {
    let config = client_builder()?.with_root_certificates(roots(authority_pem)?).with_no_client_auth();
    Ok(finish_client(config, alpn))
}

pub(crate) fn client_builder() -> Result<rustls::ConfigBuilder<ClientConfig, rustls::WantsVerifier>, AuthError>
{
    ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(tls)
}

pub(crate) fn finish_client(mut config: ClientConfig, alpn: &[&[u8]]) -> Arc<ClientConfig> {
    config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
    config.resumption = Resumption::disabled();
    config.enable_early_data = false;
    Arc::new(config)
}

pub(crate) fn provider() -> Arc<CryptoProvider> {
    Arc::new(fleetline_crypto::provider())
}

pub(crate) static ALGORITHMS: LazyLock<WebPkiSupportedAlgorithms> =
    LazyLock::new(|| provider().signature_verification_algorithms);

/// The methods with which a verifier of servers or clients checks a handshake's signature. They don't depend on whom it trusts.
macro_rules! handshake_signature_checks {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &rustls::pki_types::CertificateDer<'_>,
            signed: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
            rustls::crypto::verify_tls12_signature(message, certificate, signed, &$crate::tls::ALGORITHMS)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &rustls::pki_types::CertificateDer<'_>,
            signed: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
            rustls::crypto::verify_tls13_signature(message, certificate, signed, &$crate::tls::ALGORITHMS)
        }

        fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
            $crate::tls::ALGORITHMS.supported_schemes()
        }
    };
}
pub(crate) use handshake_signature_checks;

pub(crate) fn private_key(pem: &str) -> Result<PrivateKeyDer<'static>, AuthError> {
    PrivateKeyDer::from_pem_slice(pem.as_bytes())
        .map_err(|_| AuthError::malformed("private key", "no key in PEM form"))
}

pub(crate) fn roots(authority_pem: &str) -> Result<RootCertStore, AuthError> {
    let mut roots = RootCertStore::empty();
    for authority in certificates(authority_pem)? {
        roots.add(authority).map_err(tls)?;
    }
    Ok(roots)
}

/// All certificates in a PEM text; at least one.
pub(crate) fn certificates(pem: &str) -> Result<Vec<CertificateDer<'static>>, AuthError> {
    let malformed = |reason: String| AuthError::Malformed { what: "certificate", reason };
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    let found = found.map_err(|error| malformed(error.to_string()))?;
    if found.is_empty() { Err(malformed("no certificate in PEM form".into())) } else { Ok(found) }
}

pub(crate) fn tls(error: rustls::Error) -> AuthError {
    AuthError::Tls(error.to_string())
}

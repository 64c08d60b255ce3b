//! Finds out who listens at a peer address, with a TLS handshake and nothing else.
//!
//! Invariant: these connections offer no application protocol and send no hello. A hello from a later era would make the
//! other node stop for good.
//!
//! The caller limits the time.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, Error, SignatureScheme};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// The certificate that the listener at `address` shows. It is not verified, and proves nothing. `None` if nobody answers, or
/// if it is the certificate that `tls` presents.
pub async fn certificate_at(tls: &ClientConfig, address: &str) -> Option<CertificateDer<'static>> {
    let schemes = tls.crypto_provider().signature_verification_algorithms.supported_schemes();
    let own = tls.client_auth_cert_resolver.resolve(&[], &schemes);
    let mut config = tls.clone();
    config.dangerous().set_certificate_verifier(Arc::new(Unverified(schemes)));
    // An IP address isn't sent as a server name.
    let shown = handshake(config, address, IpAddr::from(Ipv4Addr::UNSPECIFIED).into()).await?;
    own.is_none_or(|own| own.cert.first() != Some(&shown)).then_some(shown)
}

/// Whether the listener at `address` proves that it has a certificate for `name` which `tls` trusts.
pub async fn is_certified_at(tls: &ClientConfig, address: &str, name: String) -> bool {
    let Ok(name) = ServerName::try_from(name) else { return false };
    handshake(tls.clone(), address, name).await.is_some()
}

async fn handshake(
    mut config: ClientConfig,
    address: &str,
    name: ServerName<'static>,
) -> Option<CertificateDer<'static>> {
    config.alpn_protocols.clear();
    config.resumption = rustls::client::Resumption::disabled();
    let tcp = TcpStream::connect(address).await.ok()?;
    let tls = TlsConnector::from(Arc::new(config)).connect(name, tcp).await.ok()?;
    tls.get_ref().1.peer_certificates()?.first().cloned()
}

/// Accepts every server.
#[derive(Debug)]
struct Unverified(Vec<SignatureScheme>);

impl ServerCertVerifier for Unverified {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.clone()
    }
}

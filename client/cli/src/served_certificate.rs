//! Recognizes a cluster by the certificate at its HTTPS address.
//!
//! Invariant: the certificate is not verified, so no data is sent. The result guards against mistakes, and authenticates nobody.

use std::net::TcpStream;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use fleetline_client::rest::tls_config;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::{ClientConnection, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

/// Covers name resolution, the connection and the handshake.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The organization of a cluster's built-in CA. The CA's common name is the cluster's name, also after a rotation.
const ORGANIZATION: &str = "fleetline";

/// Whether the address has a certificate from the built-in CA of the context's cluster. Blocks the thread.
///
/// `None` if the address is unreachable, or if either side has no built-in CA. The address may then be a proxy of the same hub.
pub(crate) fn is_of_same_cluster(context: &Path, host: &str, port: u16) -> Option<bool> {
    let pem = fleetline_saved::read(context.join("authority.pem")).ok()?;
    let own = CertificateDer::pem_slice_iter(pem.as_bytes()).find_map(|der| issuing_cluster(&der.ok()?))?;
    let host = host.trim_matches(['[', ']']).to_owned();
    let (sender, receiver) = mpsc::sync_channel(1);
    // Name resolution has no timeout of its own.
    std::thread::spawn(move || sender.send(served_cluster(host, port)));
    Some(receiver.recv_timeout(TIMEOUT).ok()?? == own)
}

fn served_cluster(host: String, port: u16) -> Option<String> {
    let mut socket = TcpStream::connect((host.as_str(), port)).ok()?;
    socket.set_read_timeout(Some(TIMEOUT)).ok()?;
    let mut config = Arc::unwrap_or_clone(tls_config(RootCertStore::empty()));
    let schemes = config.crypto_provider().signature_verification_algorithms.supported_schemes();
    config.dangerous().set_certificate_verifier(Arc::new(AnyCertificate(schemes)));
    let mut tls = ClientConnection::new(Arc::new(config), ServerName::try_from(host).ok()?).ok()?;
    // The handshake is completed, so that the node doesn't count a TLS failure.
    tls.complete_io(&mut socket).ok()?;
    tls.send_close_notify();
    _ = tls.write_tls(&mut socket);
    issuing_cluster(tls.peer_certificates()?.first()?)
}

fn issuing_cluster(der: &[u8]) -> Option<String> {
    let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
    let issuer = certificate.issuer();
    issuer.iter_organization().find(|name| name.as_str().is_ok_and(|name| name == ORGANIZATION))?;
    Some(issuer.iter_common_name().next()?.as_str().ok()?.to_owned())
}

#[derive(Debug)]
struct AnyCertificate(Vec<SignatureScheme>);

impl ServerCertVerifier for AnyCertificate {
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

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, KeyPair};

    use super::*;

    #[test]
    fn only_a_built_in_ca_names_a_cluster() {
        for (organization, expected) in [("fleetline", Some("plant")), ("Public CA", None)] {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::OrganizationName, organization);
            params.distinguished_name.push(DnType::CommonName, "plant");
            let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
            assert_eq!(issuing_cluster(certificate.der()).as_deref(), expected);
        }
    }
}

//! TLS sessions resume, however many clients a node has.

use std::sync::Arc;

use fleetline_gateway::tls::server_config;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, HandshakeKind, RootCertStore, ServerConfig, SupportedProtocolVersion};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// Connects, and returns the kind of handshake and the client's chain as the server sees them.
async fn connect(
    server: &Arc<ServerConfig>,
    client: &Arc<ClientConfig>,
) -> (HandshakeKind, Vec<CertificateDer<'static>>) {
    let (near, far) = tokio::io::duplex(64 << 10);
    let connecting = TlsConnector::from(client.clone()).connect("hub".try_into().unwrap(), near);
    let (near, far) = tokio::join!(connecting, TlsAcceptor::from(server.clone()).accept(far));
    let (mut near, mut far) = (near.unwrap(), far.unwrap());
    // The client receives its ticket before this byte.
    far.write_u8(1).await.unwrap();
    near.read_u8().await.unwrap();
    let session = far.get_ref().1;
    (session.handshake_kind().unwrap(), session.peer_certificates().unwrap().to_vec())
}

/// The login needs the chain, to check it against the thumbprints, CAs and revocations of that time.
#[tokio::test]
async fn a_fleet_resumes_with_its_certificates() {
    let hub = rcgen::generate_simple_self_signed(["hub".to_owned()]).unwrap();
    let device = rcgen::generate_simple_self_signed(["van".to_owned()]).unwrap();
    let chain = vec![device.cert.der().clone()];
    let start = || server_config(&hub.cert.pem(), &hub.signing_key.serialize_pem(), &[]).unwrap();
    let client = |version: &'static SupportedProtocolVersion| {
        let mut roots = RootCertStore::empty();
        roots.add(hub.cert.der().clone()).unwrap();
        let key = PrivateKeyDer::try_from(device.signing_key.serialize_der()).unwrap();
        let builder = ClientConfig::builder_with_provider(Arc::new(fleetline_crypto::provider()));
        let builder = builder.with_protocol_versions(&[version]).unwrap().with_root_certificates(roots);
        Arc::new(builder.with_client_auth_cert(chain.clone(), key).unwrap())
    };
    for version in [&rustls::version::TLS13, &rustls::version::TLS12] {
        let server = start();
        let fleet: Vec<_> = (0..300).map(|_| client(version)).collect();
        for kind in [HandshakeKind::Full, HandshakeKind::Resumed] {
            for device in &fleet {
                assert_eq!(connect(&server, device).await, (kind, chain.clone()));
            }
        }
        assert_eq!(connect(&start(), &fleet[0]).await.0, HandshakeKind::Full, "another node");
    }
}

//! Handshakes of clients that can verify only an RSA certificate.
//!
//! A new node generates its RSA key when the first such client arrives, because that takes about a second. The handshake waits
//! for it after the client's hello, so the first attempt succeeds.

use std::io;
use std::sync::Arc;

use futures::future::BoxFuture;
use rustls::server::{Acceptor, ClientHello};
use rustls::{ServerConfig, SignatureAlgorithm, SignatureScheme};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

/// Returns a future that is ready when the node has an RSA certificate, or won't get one.
pub type WaitForRsa = Arc<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>;

/// Does the server's side of a handshake.
pub(super) async fn accept<IO: AsyncRead + AsyncWrite + Unpin>(
    config: Arc<ServerConfig>,
    socket: IO,
    wait_for_rsa: Option<&WaitForRsa>,
) -> io::Result<TlsStream<IO>> {
    let begun = LazyConfigAcceptor::new(Acceptor::default(), socket).await?;
    let wait_for_rsa = wait_for_rsa.filter(|_| !takes_ecdsa(&config, &begun.client_hello()));
    if let Some(wait_for_rsa) = wait_for_rsa {
        wait_for_rsa().await;
    }
    begun.into_stream(config).await
}

/// In TLS 1.2 the cipher suite names the kind of key too.
fn takes_ecdsa(config: &ServerConfig, hello: &ClientHello<'_>) -> bool {
    let suites = config.crypto_provider().cipher_suites.iter();
    let mut offered = suites.filter(|suite| hello.cipher_suites().contains(&suite.suite()));
    hello.signature_schemes().contains(&SignatureScheme::ECDSA_NISTP256_SHA256)
        && offered.any(|suite| suite.usable_for_signature_algorithm(SignatureAlgorithm::ECDSA))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use futures::FutureExt;
    use rustls::crypto::ring::cipher_suite;
    use rustls::{ClientConfig, RootCertStore};
    use tokio_rustls::TlsConnector;

    use super::*;

    #[tokio::test]
    async fn only_clients_without_ecdsa_wait() {
        let own = rcgen::generate_simple_self_signed(["hub".to_owned()]).unwrap();
        let server =
            crate::tls::server_config(&own.cert.pem(), &own.signing_key.serialize_pem(), &[]).unwrap();
        for (suite, waits) in [
            (cipher_suite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256, true),
            (cipher_suite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256, false),
            (cipher_suite::TLS13_AES_128_GCM_SHA256, false),
        ] {
            let provider =
                rustls::crypto::CryptoProvider { cipher_suites: vec![suite], ..fleetline_crypto::provider() };
            let client = ClientConfig::builder_with_provider(Arc::new(provider))
                .with_protocol_versions(&[suite.version()])
                .unwrap()
                .with_root_certificates(RootCertStore::empty())
                .with_no_client_auth();
            let waited = Arc::new(AtomicBool::new(false));
            let note = waited.clone();
            let wait: WaitForRsa = Arc::new(move || {
                let note = note.clone();
                async move { note.store(true, Ordering::SeqCst) }.boxed()
            });
            let (near, far) = tokio::io::duplex(64 << 10);
            let connecting = TlsConnector::from(Arc::new(client)).connect("hub".try_into().unwrap(), near);
            drop(tokio::join!(connecting, accept(server.clone(), far, Some(&wait))));
            assert_eq!(waited.load(Ordering::SeqCst), waits, "{suite:?}");
        }
    }
}

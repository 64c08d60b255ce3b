//! Chooses the cryptography provider of all TLS and QUIC connections.

use rustls::crypto::CryptoProvider;

/// The algorithms of *ring*. They include no post-quantum key exchange.
#[expect(
    deprecated,
    reason = "rustls prefers aws-lc-rs, but the hub also uses ring directly and needs only one library"
)]
pub fn provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

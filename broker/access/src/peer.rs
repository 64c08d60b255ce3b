//! The other end of a connection: its address and its client certificate.

use std::fmt;
use std::net::{Ipv6Addr, SocketAddr, SocketAddrV6};
use std::sync::Arc;

use fleetline_devices::CertificateProof;

/// A client certificate from a TLS handshake. The client has proved that it has the private key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShownCertificate {
    /// The facts that the device's leader checks. The field `chained` is not set yet.
    pub proof: CertificateProof,
    /// The chain as presented, starting with the client's own certificate.
    pub chain: Vec<Vec<u8>>,
}

/// Says whether a certificate currently chains up to one of the hub's CAs.
pub type Chained = Arc<dyn Fn(&ShownCertificate) -> bool + Send + Sync>;

/// The client at the other end of a connection.
#[derive(Clone)]
pub struct PeerInfo {
    /// Its address.
    pub address: SocketAddr,
    /// The certificate that it presented in the TLS handshake, if any.
    pub certificate: Option<Arc<ShownCertificate>>,
    /// Verifies that certificate. It is called for each login, because the CAs can change.
    pub chained: Chained,
}

impl PeerInfo {
    /// The address of a connection in memory, from a node to itself. The IP rules don't apply to it. No socket has this scope.
    pub const IN_PROCESS: SocketAddr = SocketAddr::V6(SocketAddrV6::new(Ipv6Addr::LOCALHOST, 0, 0, u32::MAX));
}

impl fmt::Debug for PeerInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let certificate = self.certificate.as_ref().map(|shown| &shown.proof.common_name);
        f.debug_struct("PeerInfo").field("address", &self.address).field("certificate", &certificate).finish()
    }
}

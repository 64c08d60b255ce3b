//! The servers of one system with their MQTT listeners, started for one case and gone after it.
//!
//! `systems` starts them. Code that is specific to a system is in the module of its name, and in `hub`.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use tokio_rustls::TlsConnector;

use super::dial::{self, HOST, Login};
use crate::Outcome;
use crate::process::Servers;

/// The transport of a listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// MQTT over TCP.
    Plain,
    /// MQTT over TLS over TCP.
    Tls,
}

/// The brokers to start.
#[derive(Clone, Copy, Debug)]
pub struct Wanted {
    /// How many servers.
    pub nodes: usize,
    /// Of the listeners.
    pub transport: Transport,
    /// How many devices must be able to connect, from number 0 on.
    pub devices: usize,
    /// The partitions of a Fleetline hub.
    pub partitions: u32,
}

/// The store that can be asked which messages were kept.
pub enum Store {
    /// Nothing is kept.
    None,
    /// Messages in a stream.
    Nats(Box<async_nats::jetstream::Context>),
    /// Records in partitions.
    Fleetline(fleetline_client::Client),
}

/// Servers that run.
pub struct Brokers {
    /// Their processes.
    pub servers: Servers,
    /// MQTT listeners, one a node.
    pub addresses: Vec<SocketAddr>,
    /// How devices log in.
    pub login: Login,
    /// The CA to trust, if listeners use TLS.
    pub authority_pem: Option<String>,
    /// The store that can be asked which messages were kept.
    pub store: Store,
}

impl Brokers {
    /// The clients' TLS connector for the listeners; `None` for plain TCP.
    ///
    /// # Errors
    /// When the CA is no certificate.
    pub fn tls(&self) -> Outcome<Option<TlsConnector>> {
        self.authority_pem.as_deref().map(dial::trust).transpose()
    }
}

/// A server certificate and its key as files, for peers; it is its own CA.
pub struct Certificate {
    /// The certificate's text.
    pub pem: String,
    /// Its file.
    pub file: PathBuf,
    /// The key's file.
    pub key_file: PathBuf,
}

impl Certificate {
    /// Makes one for [`HOST`] with a P-256 key, as our own servers have.
    ///
    /// # Errors
    /// When files can't be written.
    pub fn make(dir: &Path) -> Outcome<Certificate> {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let pem = rcgen::CertificateParams::new([HOST.to_owned()])?.self_signed(&key)?.pem();
        let file = dir.join("cert.pem");
        let key_file = dir.join("key.pem");
        std::fs::write(&file, &pem)?;
        std::fs::write(&key_file, key.serialize_pem())?;
        Ok(Certificate { pem, file, key_file })
    }
}

/// Loopback addresses of those ports.
pub fn local(ports: &[u16]) -> Vec<SocketAddr> {
    ports.iter().map(|port| SocketAddr::from(([127, 0, 0, 1], *port))).collect()
}

//! Nodes of a test: certificates, QUIC listeners on loopback in runtimes of their own (so that one can be killed
//! without a word), and clients for them.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use fleetline_client::{Client, ClientOptions, NodeId};
use fleetline_hub::stream::Hub;
use fleetline_native_frontend::access::{Access, Authorizer, Caller};
use fleetline_native_frontend::forward::{Forwarding, Members};
use fleetline_native_frontend::limits::QuicLimits;
use fleetline_native_frontend::{QuicFront, QuicOptions};
use parking_lot::Mutex;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use tokio::runtime::Runtime;
use tokio::sync::watch;

use crate::integration::fake::{FakeNode, Store};

/// Credit that a node gives a reader at the most: less than readers ask for.
pub const READ_CREDIT_MAX: u64 = 1024 * 1024;

/// A CA, and the certificates that it signed.
pub struct Authority {
    pub pem: String,
    issuer: Issuer<'static, KeyPair>,
    server: (String, String),
    pub client: (String, String),
    pub admin: (String, String),
}

impl Authority {
    pub fn new() -> Authority {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(Vec::<String>::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let pem = params.self_signed(&key).unwrap().pem();
        let issuer = Issuer::new(params, key);
        let sign = |names: &[&str]| {
            let key = KeyPair::generate().unwrap();
            let names: Vec<String> = names.iter().map(|n| (*n).to_owned()).collect();
            let cert = CertificateParams::new(names).unwrap().signed_by(&key, &issuer).unwrap();
            (cert.pem(), key.serialize_pem())
        };
        let server = sign(&["localhost", "127.0.0.1"]);
        let client = sign(&["client"]);
        let admin = sign(&["admin"]);
        Authority { pem, issuer, server, client, admin }
    }

    fn roots(&self) -> RootCertStore {
        let mut roots = RootCertStore::empty();
        roots.add(certificate(&self.pem)).unwrap();
        roots
    }

    fn server_tls(&self) -> rustls::ServerConfig {
        let provider = Arc::new(fleetline_crypto::provider());
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(self.roots()), provider.clone())
            .allow_unauthenticated()
            .build()
            .unwrap();
        let key = PrivateKeyDer::from_pem_slice(self.server.1.as_bytes()).unwrap();
        rustls::ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_client_cert_verifier(verifier)
            .with_single_cert(vec![certificate(&self.server.0)], key)
            .unwrap()
    }
}

fn certificate(pem: &str) -> CertificateDer<'static> {
    CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()
}

/// No caller has access from this address.
pub const DENIED_ADDRESS: std::net::Ipv4Addr = std::net::Ipv4Addr::new(127, 0, 0, 66);

/// Knows the two certificates that the test's authority gave out.
struct Known {
    client: CertificateDer<'static>,
    admin: CertificateDer<'static>,
    expiry: Option<SystemTime>,
    revocations: watch::Receiver<u64>,
}

impl Authorizer for Known {
    fn caller(&self, certs: Option<&[CertificateDer<'_>]>, address: std::net::IpAddr) -> Caller {
        Caller::new(if address == DENIED_ADDRESS { Access::Anonymous } else { self.identify(certs) })
    }

    fn expiry(&self, _: &CertificateDer<'_>) -> Option<SystemTime> {
        self.expiry
    }

    fn changes(&self) -> Option<watch::Receiver<u64>> {
        Some(self.revocations.clone())
    }

    fn identify(&self, certs: Option<&[CertificateDer<'_>]>) -> Access {
        match certs.and_then(|certs| certs.first()) {
            Some(cert) if *cert == self.admin => Access::Admin,
            Some(cert) if *cert == self.client && *self.revocations.borrow() == 0 => Access::Client,
            _ => Access::Anonymous,
        }
    }
}

/// The real addresses of the running nodes, whatever they advertise.
#[derive(Default)]
pub struct Directory {
    addresses: Mutex<BTreeMap<NodeId, SocketAddr>>,
    /// Stays 0 until a node forwards a connection.
    pub lookups: AtomicUsize,
}

impl Members for Directory {
    fn locate(&self, node: NodeId) -> Option<(SocketAddr, String)> {
        self.lookups.fetch_add(1, Ordering::Relaxed);
        self.addresses.lock().get(&node).map(|address| (*address, "localhost".to_owned()))
    }
}

/// One node: a listener in a runtime of its own.
pub struct Node {
    pub id: NodeId,
    pub address: SocketAddr,
    running: Option<(Runtime, QuicFront)>,
}

/// A cluster of listeners over one store.
pub struct Nodes {
    pub store: Arc<Store>,
    pub authority: Authority,
    pub nodes: Vec<Node>,
    pub directory: Arc<Directory>,
    /// The limit of nodes that start from now on.
    pub streams_per_connection: u32,
    /// The idle timeout of nodes that start from now on.
    pub idle_timeout: Duration,
    /// When all certificates expire, for nodes that start from now on.
    pub expiry: Option<SystemTime>,
    revocations: watch::Sender<u64>,
}

impl Nodes {
    /// Starts `count` nodes for a hub of `partitions` partitions; the first leads all of them.
    pub fn start(count: u64, partitions: u32) -> Nodes {
        let mut nodes = Nodes {
            store: Store::new(partitions),
            authority: Authority::new(),
            nodes: Vec::new(),
            directory: Arc::default(),
            streams_per_connection: QuicLimits::default().streams_per_connection,
            idle_timeout: QuicLimits::default().idle_timeout,
            expiry: None,
            revocations: watch::Sender::new(0),
        };
        for id in 1..=count {
            nodes.launch(NodeId(id), "127.0.0.1:0".parse().unwrap());
        }
        nodes
    }

    /// Starts one node in front of another hub than the store.
    pub fn in_front_of(hub: Arc<dyn Hub>) -> Nodes {
        let mut nodes = Nodes::start(0, 1);
        nodes.launch_with(NodeId(1), "127.0.0.1:0".parse().unwrap(), hub);
        nodes
    }

    pub fn launch(&mut self, id: NodeId, listen: SocketAddr) {
        self.launch_with(id, listen, Arc::new(FakeNode { node: id, store: self.store.clone() }));
    }

    pub fn launch_with(&mut self, id: NodeId, listen: SocketAddr, hub: Arc<dyn Hub>) {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let options = QuicOptions {
            listen,
            tls: Arc::new(self.authority.server_tls()),
            reset_secret: [id.0 as u8; 32],
            limits: QuicLimits {
                read_wait: Duration::from_millis(200),
                read_credit_bytes_max: READ_CREDIT_MAX,
                streams_per_connection: self.streams_per_connection,
                idle_timeout: self.idle_timeout,
                ..QuicLimits::default()
            },
        };
        let known = Known {
            client: certificate(&self.authority.client.0),
            admin: certificate(&self.authority.admin.0),
            expiry: self.expiry,
            revocations: self.revocations.subscribe(),
        };
        let tls = Arc::new(self.authority.tls_as(Some(&self.authority.admin), b""));
        let forwarding = Forwarding { tls, members: self.directory.clone() };
        let front = {
            let _inside = runtime.enter();
            QuicFront::start(options, hub, Arc::new(known), Some(forwarding)).unwrap()
        };
        let address = front.local_addr();
        self.directory.addresses.lock().insert(id, address);
        self.store.set_node(id, address);
        self.nodes.push(Node { id, address, running: Some((runtime, front)) });
    }

    /// Revokes the client's certificate on all nodes.
    pub fn revoke_client(&self) {
        self.revocations.send_replace(1);
    }

    fn take(&mut self, id: u64) -> (Runtime, QuicFront) {
        let node = self.nodes.iter_mut().find(|node| node.id == NodeId(id)).unwrap();
        self.directory.addresses.lock().remove(&node.id);
        node.running.take().unwrap()
    }

    /// Stops a node without a word to anybody, as kill -9 does; its socket is closed.
    pub fn kill(&mut self, id: u64) {
        let (runtime, front) = self.take(id);
        // Without its runtime the front can't send what its drop would like to say.
        runtime.shutdown_timeout(Duration::from_secs(10));
        drop(front);
        self.store.set_alive(NodeId(id), false);
    }

    /// Stops a node's only thread until the result is dropped, as SIGSTOP does. Its socket stays open.
    pub fn freeze(&self, id: u64) -> impl Sized + use<> {
        let node = self.nodes.iter().find(|node| node.id == NodeId(id)).unwrap();
        let (thaw, signals) = std::sync::mpsc::sync_channel::<()>(0);
        node.running.as_ref().unwrap().0.spawn(async move { signals.iter().count() });
        thaw.send(()).unwrap();
        thaw
    }

    /// Shuts a node down in the proper way; blocks until it is done.
    pub fn shut_down(&mut self, id: u64) {
        let (runtime, front) = self.take(id);
        runtime.block_on(front.shutdown(Duration::from_secs(10)));
        self.store.set_alive(NodeId(id), false);
    }

    /// Kills the only node, and starts a node in front of `hub` at its address. Blocks until that is done.
    pub fn replace(&mut self, hub: Arc<dyn Hub>) {
        self.kill(1);
        let old = self.nodes.remove(0);
        self.launch_with(old.id, old.address, hub);
    }

    /// Starts a killed node again, at the same address and with the same secret.
    pub fn restart(&mut self, id: u64) {
        let at = self.nodes.iter().position(|node| node.id == NodeId(id)).unwrap();
        let old = self.nodes.remove(at);
        self.launch(old.id, old.address);
    }

    /// Options of a client with the given identity. No test waits for a time-out of a silent
    /// connection: it is longer than any delivery time-out.
    pub fn options(&self, identity: Option<&(String, String)>) -> ClientOptions {
        let endpoints = self.nodes.iter().map(|n| format!("localhost:{}", n.address.port())).collect();
        let mut options = ClientOptions::new(endpoints, self.authority.pem.clone());
        options.identity = identity.cloned();
        options.idle_timeout = Duration::from_secs(120);
        options.keep_alive = Duration::from_millis(50);
        options.backoff_max = Duration::from_millis(100);
        options
    }

    pub async fn client(&self) -> Client {
        Client::connect(self.options(Some(&self.authority.client))).await.unwrap()
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        for node in &mut self.nodes {
            if let Some((runtime, _front)) = node.running.take() {
                runtime.shutdown_background();
            }
        }
    }
}

impl Authority {
    /// TLS of a bare QUIC client, with or without the known client's certificate.
    pub fn client_tls(&self, known: bool, alpn: &[u8]) -> rustls::ClientConfig {
        self.tls_as(known.then_some(&self.client), alpn)
    }

    fn tls_as(&self, identity: Option<&(String, String)>, alpn: &[u8]) -> rustls::ClientConfig {
        let provider = Arc::new(fleetline_crypto::provider());
        let builder = rustls::ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_root_certificates(self.roots());
        let mut tls = if let Some((chain, key)) = identity {
            let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap();
            builder.with_client_auth_cert(vec![certificate(chain)], key).unwrap()
        } else {
            builder.with_no_client_auth()
        };
        tls.alpn_protocols = vec![alpn.to_vec()];
        tls
    }

    /// Another certificate of the same authority, which nobody knows.
    pub fn stranger(&self) -> (String, String) {
        let key = KeyPair::generate().unwrap();
        let params = CertificateParams::new(vec!["stranger".to_owned()]).unwrap();
        (params.signed_by(&key, &self.issuer).unwrap().pem(), key.serialize_pem())
    }
}

//! Forms a cluster from identically configured nodes: each has the same list of seeds and the same cluster key, which is a
//! CA that was created in advance. No join token has to be copied.
//!
//! `broker/server` calls [`gather`] for an empty data directory. The result says whether this node creates the cluster, or
//! which seeds it can join. The CA's key lets the node request a join token from them.
//!
//! A waiting node answers on the client port with a separate protocol, and sends its disk id. That is how a node recognises
//! itself among the seeds, under any host name.
//!
//! Invariants:
//! 1. Only the first seed creates a cluster, and only while all seeds report that they are empty. So a node that has lost
//!    its disk never creates a second cluster.
//! 2. A running node doesn't speak the protocol of waiting nodes, so it can't be mistaken for an empty node.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use fleetline_cluster::ControlState;
use fleetline_config::NodeConfig;
use fleetline_env::Entropy;
use fleetline_env::real::RealEntropy;
use fleetline_native::HubError;
use fleetline_native::connection::ALPN;
use fleetline_outbound::reload::{FileWatch, Reloading};
use fleetline_pki::{
    Authority, ClientAuth, Fingerprint, Role, TlsBundle, fingerprint_of, join_client, read_pem,
};
use fleetline_types::NodeId;
use futures::future::join_all;
use quinn::crypto::rustls::{HandshakeData, QuicClientConfig, QuicServerConfig};
use tokio::time::{sleep, timeout};

use super::reachability::check_reachable;
use super::staggered_attempts::{at_any_address, resolve};
use crate::addresses::certificate_hosts;
use crate::error::NodeError;
use crate::pki::ca_rotation::Authorities;
use crate::storage::data_dir::DataDir;

/// The ALPN protocol of waiting nodes.
const WAITING_ALPN: &[u8] = b"fleetline-waits/1";
/// How long a seed may take to answer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval between two rounds of requests.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long to wait until the port is released.
const PORT_RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum length of a disk id, in bytes.
const DISK_ID_BYTES_MAX: usize = 64;

/// The CA of a cluster that is formed from seeds.
pub struct ClusterKey {
    authority: Authority,
    fingerprint: Fingerprint,
}

/// The next step of an empty node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Next {
    /// Create the cluster.
    Begin,
    /// Join through these running seeds.
    Join(Vec<String>),
}

/// The state of a seed.
#[derive(Clone, Debug, PartialEq, Eq)]
enum SeedState {
    /// The seed is waiting too. Holds its disk id.
    Empty(String),
    /// The seed is a member of the cluster.
    Runs,
    /// The seed's certificate isn't signed by the CA in this node's cluster key.
    OtherKey,
    /// The seed didn't answer. Holds the reason.
    Nothing(String),
}

fn unusable(error: impl Display) -> NodeError {
    NodeError::Join(error.to_string())
}

impl ClusterKey {
    /// Creates the CA for a new cluster. Returns the content of the key file: certificate and key as PEM.
    ///
    /// # Errors
    /// If the system's random number generator fails.
    pub fn create() -> Result<String, NodeError> {
        let authority = Authority::create(&format!("{:016x}", RealEntropy.next_u64())).map_err(unusable)?;
        Ok(format!("{}{}", authority.certificate_pem(), authority.key_pem()))
    }

    /// Reads the file that the option `cluster_key` names.
    ///
    /// # Errors
    /// If the file can't be read, or is not a cluster key.
    pub fn read(path: &Path) -> Result<ClusterKey, NodeError> {
        let wrong = |error: &dyn Display| {
            NodeError::Join(format!(
                "cluster_key = {}: {error}; `fleetline cluster prepare` creates such a file",
                path.display()
            ))
        };
        let text = read_pem(path, true).map_err(|error| wrong(&error))?;
        // Keep the key out of the certificate part, which is public.
        let part = |label: &str| {
            let found = text.split("-----BEGIN ").find(|part| part.starts_with(label));
            found.map(|part| format!("-----BEGIN {part}")).ok_or_else(|| wrong(&format!("it has no {label}")))
        };
        let authority = Authority::from_pem(&part("CERTIFICATE")?, &part("PRIVATE KEY")?);
        let authority = authority.map_err(|error| wrong(&error))?;
        let fingerprint = fingerprint_of(authority.certificate_pem()).map_err(|error| wrong(&error))?;
        Ok(ClusterKey { authority, fingerprint })
    }

    /// The CA, for the node that creates the cluster.
    pub fn authority(&self) -> &Authority {
        &self.authority
    }

    /// Issues an administrator's certificate, for requesting a join token.
    ///
    /// # Errors
    /// If the system's random number generator fails.
    pub fn administrator(&self) -> Result<TlsBundle, NodeError> {
        self.authority.issue_client(&Role::Admin).map_err(unusable)
    }

    /// Whether the cluster signs its certificates with another CA. `false` while that CA is unknown.
    pub(crate) fn differs_from(&self, state: &ControlState) -> bool {
        let signing =
            Authorities::of(state).ok().and_then(|all| fingerprint_of(&all.signing.certificate).ok());
        signing.is_some_and(|fingerprint| fingerprint != self.fingerprint)
    }
}

/// The content of a `cluster_key` file for the current CA.
///
/// # Errors
/// `Invalid` when the cluster's certificates come from the operator's own PKI.
pub(crate) fn current_key(state: &ControlState) -> Result<String, HubError> {
    let signing = Authorities::of(state)?.signing;
    if signing.key.is_empty() {
        let text = "this cluster has no key, because its certificates come from tls_authority: nodes join with a token";
        return Err(HubError::Invalid(text.to_owned()));
    }
    Ok(format!("{}\n{}", signing.certificate.trim_end(), signing.key))
}

/// Polls all seeds until it is clear what this node should do, and answers their requests meanwhile.
/// Also returns the key that the seeds accepted. A new key in the file `cluster_key` takes effect while the node waits.
///
/// # Errors
/// If the data directory can't be used, the configuration is incomplete, or the client port is in use. Also those of
/// [`check_reachable`] and [`ClusterKey::read`].
pub async fn gather(config: &NodeConfig) -> Result<(Next, ClusterKey), NodeError> {
    let mut key = ClusterKey::read(&config.cluster_key)?;
    check_reachable(config, &config.seeds()).await?;
    let own = DataDir::open_with(config)?.disk_id().to_owned();
    loop {
        let waiting = Waiting::start(config, &key, own.clone())?;
        let outcome = tokio::select! {
            next = poll_until_decided(config, &key, &own) => ControlFlow::Break(next),
            new_key = replaced_key(&config.cluster_key, key.fingerprint) => ControlFlow::Continue(new_key),
        };
        waiting.end(config).await;
        match outcome {
            ControlFlow::Break(next) => return Ok((next, key)),
            ControlFlow::Continue(new_key) => key = new_key,
        }
        tracing::info!("cluster_key has changed; asking the seeds with the new key");
    }
}

/// Waits until the file holds a valid key of a different CA.
async fn replaced_key(path: &Path, current: Fingerprint) -> ClusterKey {
    let file = path.to_owned();
    let read = move || ClusterKey::read(&file).map(|key| key.fingerprint);
    let watch = FileWatch::new("cluster_key");
    let fingerprint = Reloading::start(watch, POLL_INTERVAL, (current, current), read, |found| Ok(*found));
    loop {
        sleep(POLL_INTERVAL).await;
        let has_changed = *fingerprint.get() != current;
        if has_changed && let Ok(key) = ClusterKey::read(path) {
            return key;
        }
    }
}

async fn poll_until_decided(config: &NodeConfig, key: &ClusterKey, own: &str) -> Next {
    let seeds = config.seeds();
    let mut last_reason = String::new();
    loop {
        let states = join_all(seeds.iter().map(|seed| ask(seed, key.fingerprint))).await;
        match decide(own, &seeds, &states) {
            Ok(next) => return next,
            Err(reason) if reason == last_reason => {}
            Err(reason) => {
                if states.contains(&SeedState::OtherKey) {
                    tracing::warn!("waiting to begin or join the cluster: {reason}");
                } else {
                    tracing::info!("waiting to begin or join the cluster: {reason}");
                }
                last_reason = reason;
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Decides from the seeds' answers. The error says what the node still waits for.
fn decide(own: &str, seeds: &[String], states: &[SeedState]) -> Result<Next, String> {
    let of = |wanted: fn(&SeedState) -> bool| -> Vec<String> {
        seeds.iter().zip(states).filter(|(_, state)| wanted(state)).map(|(seed, _)| seed.clone()).collect()
    };
    let running = of(|state| matches!(state, SeedState::Runs));
    if !running.is_empty() {
        return Ok(Next::Join(running));
    }
    let foreign = of(|state| matches!(state, SeedState::OtherKey));
    if !foreign.is_empty() {
        return Err(format!(
            "cluster_key doesn't match the certificate of {}. All nodes need the same key. If the cluster's authority was \
             replaced, `fleetline cluster key` prints the current key",
            foreign.join(", ")
        ));
    }
    let mut missing = seeds.iter().zip(states).filter_map(|(seed, state)| match state {
        SeedState::Nothing(reason) => Some(format!("{seed} ({reason})")),
        _ => None,
    });
    if let Some(first) = missing.next() {
        let others = missing.map(|other| format!(", {other}")).collect::<String>();
        return Err(format!(
            "no answer from {first}{others}; a new cluster is created only when all seeds answer"
        ));
    }
    let ids: Vec<&String> = states
        .iter()
        .filter_map(|state| if let SeedState::Empty(id) = state { Some(id) } else { None })
        .collect();
    if ids.iter().collect::<BTreeSet<_>>().len() < ids.len() {
        return Err("two of the seeds are the same node: name each once".to_owned());
    }
    match ids.first() {
        Some(id) if *id == own => Ok(Next::Begin),
        _ => Err(format!("{} will create it", seeds.first().map_or("nobody", String::as_str))),
    }
}

/// Asks one seed.
async fn ask(seed: &str, fingerprint: Fingerprint) -> SeedState {
    let asked = async {
        let targets = resolve(seed).await?;
        answer(seed, targets, fingerprint).await
    };
    match timeout(REQUEST_TIMEOUT, asked).await {
        Ok(Ok(state)) => state,
        Ok(Err(reason)) => SeedState::Nothing(reason),
        Err(_) => SeedState::Nothing("no answer".to_owned()),
    }
}

/// Asks a seed at the `targets` that its name resolves to.
async fn answer(seed: &str, targets: Vec<SocketAddr>, fingerprint: Fingerprint) -> Result<SeedState, String> {
    at_any_address(targets, |target| answer_at(seed, target, fingerprint)).await
}

async fn answer_at(seed: &str, target: SocketAddr, fingerprint: Fingerprint) -> Result<SeedState, String> {
    let text = |error: &dyn Display| error.to_string();
    let tls = join_client(fingerprint, &[WAITING_ALPN, ALPN]).map_err(|error| text(&error))?;
    let tls = QuicClientConfig::try_from(tls).map_err(|error| text(&error))?;
    let local = if target.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let local = local.parse().map_err(|error: std::net::AddrParseError| text(&error))?;
    let endpoint = quinn::Endpoint::client(local).map_err(|error| text(&error))?;
    let host = seed.rsplit_once(':').map_or(seed, |(host, _)| host).trim_matches(['[', ']']);
    let config = quinn::ClientConfig::new(Arc::new(tls));
    let connecting = endpoint.connect_with(config, target, host).map_err(|error| text(&error))?;
    let unknown_issuer = quinn::TransportErrorCode::crypto(rustls::AlertDescription::UnknownCA.into());
    let connection = match connecting.await {
        Err(quinn::ConnectionError::TransportError(error)) if error.code == unknown_issuer => {
            return Ok(SeedState::OtherKey);
        }
        connection => connection.map_err(|error| text(&error))?,
    };
    let agreed = connection.handshake_data().and_then(|any| any.downcast::<HandshakeData>().ok());
    if agreed.and_then(|agreed| agreed.protocol).as_deref() != Some(WAITING_ALPN) {
        return Ok(SeedState::Runs);
    }
    let mut stream = connection.accept_uni().await.map_err(|error| text(&error))?;
    let id = stream.read_to_end(DISK_ID_BYTES_MAX).await.map_err(|error| text(&error))?;
    connection.close(0u32.into(), b"");
    String::from_utf8(id).map(SeedState::Empty).map_err(|error| text(&error))
}

/// Answers other seeds that this node is empty.
struct Waiting {
    endpoint: quinn::Endpoint,
    _answers: tokio::task::JoinSet<()>,
}

impl Waiting {
    fn start(config: &NodeConfig, key: &ClusterKey, id: String) -> Result<Waiting, NodeError> {
        let node = Role::Node(NodeId(0));
        let bundle = key.authority.issue(&node, &certificate_hosts(config)).map_err(unusable)?;
        let tls = bundle.front_server(&[WAITING_ALPN], ClientAuth::None).map_err(unusable)?;
        let tls = QuicServerConfig::try_from(tls).map_err(unusable)?;
        let server = quinn::ServerConfig::with_crypto(Arc::new(tls));
        let endpoint = quinn::Endpoint::server(server, config.listen).map_err(|error| NodeError::Listen {
            address: format!("{} (clients)", config.listen),
            reason: error.to_string(),
        })?;
        let mut answers = tokio::task::JoinSet::new();
        answers.spawn(tell(endpoint.clone(), id));
        Ok(Waiting { endpoint, _answers: answers })
    }

    /// Releases the port.
    async fn end(self, config: &NodeConfig) {
        self.endpoint.close(0u32.into(), b"it begins");
        self.endpoint.wait_idle().await;
        drop(self);
        let free = async {
            while std::net::UdpSocket::bind(config.listen).is_err() {
                sleep(Duration::from_millis(10)).await;
            }
        };
        // If the port is still in use, the node's start reports that.
        drop(timeout(PORT_RELEASE_TIMEOUT, free).await);
    }
}

/// Answers sequentially. There are few seeds, and each asks twice per second.
async fn tell(endpoint: quinn::Endpoint, id: String) {
    while let Some(incoming) = endpoint.accept().await {
        let sending = async {
            let connection = incoming.await.ok()?;
            let mut stream = connection.open_uni().await.ok()?;
            stream.write_all(id.as_bytes()).await.ok()?;
            stream.finish().ok()?;
            connection.closed().await;
            Some(())
        };
        drop(timeout(REQUEST_TIMEOUT, sending).await);
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    /// Which node may create the cluster, and what is logged while none may.
    #[test]
    fn only_the_first_seed_creates_the_cluster() {
        let seeds = ["a:1", "b:1", "c:1"].map(str::to_owned);
        let empty = |id: &str| SeedState::Empty(id.to_owned());
        let silent = || SeedState::Nothing("no answer".to_owned());
        let decide_as = |own: &str, states: [SeedState; 3]| decide(own, &seeds, &states);
        assert_eq!(decide_as("x", [empty("x"), empty("y"), empty("z")]), Ok(Next::Begin));
        let waits = [
            decide_as("y", [empty("x"), empty("y"), empty("z")]),
            decide_as("new", [empty("x"), empty("y"), empty("z")]),
            decide_as("x", [empty("x"), silent(), empty("z")]),
            decide_as("x", [empty("x"), silent(), silent()]),
            decide_as("x", [empty("x"), empty("x"), empty("z")]),
            decide_as("x", [empty("x"), SeedState::OtherKey, silent()]),
        ];
        let reasons = [
            "a:1 will create it",
            "a:1 will create it",
            "b:1 (no answer); ",
            "c:1 (no answer); ",
            "the same node",
            "`fleetline cluster key`",
        ];
        for (decision, reason) in waits.into_iter().zip(reasons) {
            let error = decision.unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
        // This node has lost its disk, and the others still run the cluster.
        let running = decide_as("x", [empty("x"), silent(), SeedState::Runs]);
        assert_eq!(running, Ok(Next::Join(vec!["c:1".to_owned()])));
    }

    /// Two empty nodes find each other over the network, and ignore a third node with another cluster key.
    #[tokio::test]
    async fn empty_nodes_answer_each_other() {
        drop(fleetline_crypto::provider().install_default());
        let folder = tempfile::tempdir().unwrap();
        let key = |name: &str| {
            let path = folder.path().join(name);
            std::fs::write(&path, ClusterKey::create().unwrap()).unwrap();
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
            let key = ClusterKey::read(&path).unwrap();
            assert!(!key.authority.certificate_pem().contains("PRIVATE"));
            key
        };
        let (key, other) = (key("key"), key("other"));
        let config = NodeConfig { listen: "127.0.0.1:0".parse().unwrap(), ..NodeConfig::default() };
        let start = |key: &ClusterKey, id: &str| Waiting::start(&config, key, id.to_owned()).unwrap();
        let one = start(&key, "one");
        let foreign = start(&other, "foreign");
        let at = |waiting: &Waiting| waiting.endpoint.local_addr().unwrap().to_string();
        assert_eq!(ask(&at(&one), key.fingerprint).await, SeedState::Empty("one".to_owned()));
        assert_eq!(ask(&at(&foreign), key.fingerprint).await, SeedState::OtherKey);
        // The first address of a seed's name is silent.
        let silent = std::net::UdpSocket::bind(config.listen).unwrap();
        let targets = vec![silent.local_addr().unwrap(), one.endpoint.local_addr().unwrap()];
        assert_eq!(answer(&at(&one), targets, key.fingerprint).await, Ok(SeedState::Empty("one".to_owned())));
        let error = ClusterKey::read(&folder.path().join("missing")).err().unwrap().to_string();
        assert!(error.contains("cluster prepare"), "{error}");
    }
}

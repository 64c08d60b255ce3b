//! The new node's side of joining a cluster.
//!
//! The join token lists members and the fingerprint of their CA. [`fetch_authority`] connects to a member, and accepts the
//! CA certificate only if it has that fingerprint. `broker/server` then sends the join request with the normal client. A
//! member that is down doesn't answer at all, so the next member is tried in parallel.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use fleetline_config::NodeConfig;
use fleetline_native::connection::ALPN;
use fleetline_native::model::{JoinReply, JoinRequest};
use fleetline_outbound::first_success;
use fleetline_pki::{
    CertificateRequest, DataCerts, Fingerprint, JoinToken, TlsBundle, identity_of, join_client,
};
use fleetline_types::FEATURE_LEVEL;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use tokio::time::timeout;

use super::reachability::is_only_local;
use super::staggered_attempts::{at_any_address, resolve};
use crate::addresses::{client_address, peer_address};
use crate::error::NodeError;
use crate::storage::data_dir::{DataDir, Identity};
use crate::storage::incarnation::History;

/// How long a member may take to answer.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before the next member is tried in parallel.
const STAGGER_DELAY: Duration = Duration::from_millis(500);

fn join_error(reason: impl std::fmt::Display) -> NodeError {
    NodeError::Join(reason.to_string())
}

/// A join request, and the data that is needed to handle its reply.
pub struct JoinPlan {
    /// The request.
    pub request: JoinRequest,
    /// `None` if the operator's own PKI is used.
    key_pem: Option<String>,
    data: DataDir,
}

/// Prepares to join with the token `text`. Returns `None` if the data directory already belongs to a cluster; see
/// [`check_unused_token`].
///
/// # Errors
/// If the directory can't be used or was removed from its cluster, or if no key can be generated.
pub fn prepare_join(config: &NodeConfig, text: &str) -> Result<Option<(JoinToken, JoinPlan)>, NodeError> {
    let token = JoinToken::parse(text).map_err(join_error)?;
    let data = DataDir::open_with(config)?;
    if let Some(identity) = data.identity()? {
        History::read(&data)?.check_start(&identity)?;
        return Ok(None);
    }
    // With the operator's own PKI, the node already has its certificate, or gets it once its id is known.
    let csr =
        if config.has_own_pki() { None } else { Some(CertificateRequest::generate().map_err(join_error)?) };
    let (csr_pem, key_pem) = csr.map(|csr| (csr.csr_pem, csr.key_pem)).unzip();
    let request = JoinRequest {
        secret: text.to_owned(),
        csr_pem: csr_pem.unwrap_or_default(),
        client_address: client_address(config),
        peer_address: peer_address(config),
        zone: config.zone.clone(),
        disk_id: data.disk_id().to_owned(),
        feature_level: FEATURE_LEVEL,
    };
    Ok(Some((token, JoinPlan { request, key_pem, data })))
}

/// Checks the token of a node that already belongs to a cluster.
///
/// A token names only a CA, which the node's own cluster may have replaced since. So the token counts as foreign only if one
/// of its nodes has that CA and belongs to another cluster. Clusters that share an external PKI can't be told apart.
///
/// # Errors
/// If the token belongs to another cluster, or the directory can't be used.
pub async fn check_unused_token(config: &NodeConfig, text: &str) -> Result<(), NodeError> {
    let mut token = JoinToken::parse(text).map_err(join_error)?;
    let data = DataDir::open_with(config)?;
    let Some(identity) = data.identity()? else { return Ok(()) };
    let path =
        if config.has_own_pki() { config.tls_authority.clone() } else { data.path("certs/authority.pem") };
    let pem = std::fs::read(&path).map_err(|error| NodeError::data(&path, error))?;
    let mut trusted = CertificateDer::pem_slice_iter(&pem).flatten();
    if trusted.any(|certificate| Fingerprint::of_der(&certificate) == token.authority_fingerprint) {
        return Ok(());
    }
    token.addresses.retain(|address| *address != client_address(config));
    match ask_members(&token).await {
        Ok(Presented { cluster: Some(other), .. }) if other != identity.cluster => Err(join_error(format!(
            "the data directory belongs to cluster {}, and the token to another cluster ({other}). To restart node {} with \
             its data, remove --join or FLEETLINE_JOIN. To join the other cluster instead, move the directory aside and \
             start with an empty directory",
            identity.cluster, identity.node
        ))),
        _ => Ok(()),
    }
}

impl JoinPlan {
    /// Stores the cluster's reply. After this the node starts as a member.
    ///
    /// # Errors
    /// If the files can't be written.
    pub fn accept(self, reply: &JoinReply) -> Result<(), NodeError> {
        if let Some(key_pem) = self.key_pem {
            let authority_pem = reply.authority_pem.clone();
            let certificate_pem = reply.certificate_pem.clone();
            let bundle = TlsBundle { authority_pem, certificate_pem, key_pem };
            DataCerts::store(self.data.certs(), &bundle, None).map_err(join_error)?;
        }
        History { era: reply.era, ..History::default() }.write(&self.data)?;
        let peers = reply.nodes.iter().map(|node| (node.node.0, node.peer_address.clone())).collect();
        self.data.write_identity(&Identity {
            format: 1,
            cluster: reply.cluster.clone(),
            node: reply.node.0,
            partitions: reply.partitions,
            peers,
        })
    }
}

/// Fetches the CA certificate (PEM) from a member of the token's cluster.
///
/// # Errors
/// If no member can be reached, or the reachable members have a different CA.
pub async fn fetch_authority(token: &JoinToken) -> Result<String, NodeError> {
    Ok(ask_members(token).await?.authority_pem)
}

/// What a member's certificates say.
struct Presented {
    /// The CA that the token names.
    authority_pem: String,
    cluster: Option<String>,
}

async fn ask_members(token: &JoinToken) -> Result<Presented, NodeError> {
    let tls = join_client(token.authority_fingerprint, &[ALPN]).map_err(join_error)?;
    let asked = first_answer(&token.addresses, |address| {
        let tls = tls.clone();
        async move {
            let targets = resolve(&address).await?;
            fetch_from(&address, targets, tls, token.authority_fingerprint).await
        }
    });
    let on_loopback = if token.addresses.iter().all(|address| is_only_local(address)) {
        ". The token has only loopback addresses. If the cluster is on another machine, set the option advertise there, \
         restart that node, and get a new token"
    } else {
        ""
    };
    asked.await.map_err(|reason| {
        join_error(format!(
            "no member could be reached ({reason}); is it running? If the cluster's CA was rotated since this token was \
             created, get a new token (`fleetline cluster token`){on_loopback}"
        ))
    })
}

/// Tries the addresses with staggered starts. Returns the first success, or the last error.
async fn first_answer<T, F>(addresses: &[String], ask: impl Fn(String) -> F) -> Result<T, String>
where
    F: Future<Output = Result<T, String>>,
{
    let mut attempts = Vec::new();
    for address in addresses {
        let answer = ask(address.clone());
        attempts.push(async move {
            let answer =
                timeout(CONNECT_TIMEOUT, answer).await.unwrap_or_else(|_| Err("no answer".to_owned()));
            answer.map_err(|error| format!("{address}: {error}"))
        });
    }
    let answer = first_success(attempts, STAGGER_DELAY).await;
    answer.map_err(|reason| reason.unwrap_or_else(|| "the token names no address".to_owned()))
}

/// Asks a member at the `targets` that its `address` resolves to.
async fn fetch_from(
    address: &str,
    targets: Vec<SocketAddr>,
    tls: Arc<rustls::ClientConfig>,
    fingerprint: Fingerprint,
) -> Result<Presented, String> {
    at_any_address(targets, |target| fetch_at(address, target, tls.clone(), fingerprint)).await
}

async fn fetch_at(
    address: &str,
    target: SocketAddr,
    tls: Arc<rustls::ClientConfig>,
    fingerprint: Fingerprint,
) -> Result<Presented, String> {
    let text = |error: &dyn std::fmt::Display| error.to_string();
    let tls = quinn::crypto::rustls::QuicClientConfig::try_from(tls).map_err(|e| text(&e))?;
    let local = if target.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let endpoint = quinn::Endpoint::client(local.parse().map_err(|e: std::net::AddrParseError| text(&e))?)
        .map_err(|e| text(&e))?;
    let config = quinn::ClientConfig::new(Arc::new(tls));
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    let connecting = endpoint.connect_with(config, target, host).map_err(|e| text(&e))?;
    let connection = connecting.await.map_err(|e| text(&e))?;
    let chain =
        connection.peer_identity().and_then(|any| any.downcast::<Vec<CertificateDer<'static>>>().ok());
    connection.close(0u32.into(), b"");
    let chain = chain.ok_or("the member presented no certificate")?;
    let authority = chain.iter().find(|certificate| Fingerprint::of_der(certificate) == fingerprint);
    let authority_pem = to_pem(authority.ok_or("the member's chain lacks the CA in the token")?);
    let cluster = chain.first().and_then(|own| identity_of(own).ok()).map(|identity| identity.cluster);
    Ok(Presented { authority_pem, cluster })
}

/// Encodes a certificate as PEM.
fn to_pem(certificate: &[u8]) -> String {
    let lines: Vec<String> = certificate.chunks(48).map(|line| STANDARD.encode(line)).collect();
    format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use fleetline_pki::{Authority, ClientAuth, Role, fingerprint_of};
    use fleetline_types::NodeId;
    use quinn::crypto::rustls::QuicServerConfig;
    use tokio::time::Instant;

    use super::*;
    use crate::addresses::certificate_hosts;

    #[tokio::test]
    async fn a_member_is_reached_although_its_first_address_is_silent() {
        drop(fleetline_crypto::provider().install_default());
        let config = NodeConfig { listen: "127.0.0.1:0".parse().unwrap(), ..NodeConfig::default() };
        let authority = Authority::create("0123456789abcdef").unwrap();
        let fingerprint = fingerprint_of(authority.certificate_pem()).unwrap();
        let bundle = authority.issue(&Role::Node(NodeId(1)), &certificate_hosts(&config)).unwrap();
        let tls =
            QuicServerConfig::try_from(bundle.front_server(&[ALPN], ClientAuth::None).unwrap()).unwrap();
        let server = quinn::ServerConfig::with_crypto(Arc::new(tls));
        let member = quinn::Endpoint::server(server, config.listen).unwrap();
        let silent = std::net::UdpSocket::bind(config.listen).unwrap();
        let targets = vec![silent.local_addr().unwrap(), member.local_addr().unwrap()];
        let address = targets[1].to_string();
        let _accepted = tokio::spawn(async move { member.accept().await.unwrap().await });

        let tls = join_client(fingerprint, &[ALPN]).unwrap();
        let fetched = fetch_from(&address, targets, tls, fingerprint).await.unwrap();
        assert!(fingerprint_of(&fetched.authority_pem).unwrap() == fingerprint);
        assert_eq!(fetched.cluster.as_deref(), Some(authority.cluster()));
    }

    /// A member that is down costs half a second instead of a connection timeout. A refused connection costs nothing.
    #[tokio::test(start_paused = true)]
    async fn members_that_are_down_are_skipped() {
        let ask = |address: String| async move {
            match address.as_str() {
                "down" => std::future::pending().await,
                "wrong" => Err("another authority".to_owned()),
                _ => Ok(address),
            }
        };
        let table: [(&[&str], Result<&str, &str>, u64); 5] = [
            (&["down", "wrong", "a", "b"], Ok("a"), 500),
            (&["a"], Ok("a"), 0),
            (&["wrong"], Err("wrong: another authority"), 0),
            (&["wrong", "down"], Err("down: no answer"), 5000),
            (&[], Err("the token names no address"), 0),
        ];
        for (addresses, expected, millis) in table {
            let addresses = addresses.iter().map(|address| (*address).to_owned()).collect::<Vec<_>>();
            let begun = Instant::now();
            let answer = first_answer(&addresses, ask).await;
            assert_eq!(answer, expected.map(str::to_owned).map_err(str::to_owned));
            assert_eq!(begun.elapsed().as_millis() as u64 / 10 * 10, millis, "{addresses:?}");
        }
    }
}

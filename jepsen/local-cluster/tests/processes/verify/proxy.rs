//! A TLS proxy in front of a node, with a planted bug. It has its own certificate.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use fleetline_client::rest::RestOptions;
use fleetline_local_cluster::LocalCluster;
use fleetline_mqtt::{Limits, Packet, Version, decode, encode, frame_len};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::server::TlsStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

#[derive(Default)]
pub struct Bugs {
    /// The next MQTT message is acknowledged, but not passed on.
    pub lose_message: AtomicBool,
    /// The next read of a twin gets the first response that its connection has had for that twin.
    pub stale_twin: AtomicBool,
}

pub struct Proxy {
    pub bugs: Arc<Bugs>,
    /// The options of `fleetline verify` that make it use the proxy.
    pub options: String,
    _runtime: Runtime,
}

impl Proxy {
    pub fn start(cluster: &mut LocalCluster) -> Proxy {
        let (node, runtime) = (cluster.node(0).addresses(), Runtime::new().unwrap());
        let hub = RestOptions::from_context(cluster.context(), "iothubowner").unwrap();
        let own = rcgen::generate_simple_self_signed([hub.host_name.clone()]).unwrap();
        let ca_file = cluster.root().join("proxy.pem");
        std::fs::write(&ca_file, own.cert.pem()).unwrap();
        let config = ServerConfig::builder_with_provider(Arc::new(fleetline_crypto::provider()));
        let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let key = own.signing_key.serialize_der().try_into().unwrap();
        let tls =
            TlsAcceptor::from(Arc::new(config.with_single_cert(vec![own.cert.der().clone()], key).unwrap()));
        let bugs = Arc::<Bugs>::default();
        let (for_https, for_mqtt) = (bugs.clone(), bugs.clone());
        let https = listen(&runtime, tls.clone(), move |client| {
            relay_https(client, node.https, hub.clone(), for_https.clone())
        });
        let mqtt = listen(&runtime, tls, move |client| relay_mqtt(client, node.mqtt, for_mqtt.clone()));
        let options = format!("--https {https} --mqtt {mqtt} --ca-file {}", ca_file.display());
        Proxy { bugs, options, _runtime: runtime }
    }
}

fn listen<F: Future<Output = io::Result<()>> + Send + 'static>(
    runtime: &Runtime,
    tls: TlsAcceptor,
    relay: impl Fn(TlsStream<TcpStream>) -> F + Send + 'static,
) -> SocketAddr {
    let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
    let address = listener.local_addr().unwrap();
    runtime.spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            if let Ok(client) = tls.accept(client).await {
                tokio::spawn(relay(client));
            }
        }
    });
    address
}

async fn relay_https(
    client: TlsStream<TcpStream>,
    node: SocketAddr,
    hub: RestOptions,
    bugs: Arc<Bugs>,
) -> io::Result<()> {
    let node = TcpStream::connect(node).await?;
    let node = TlsConnector::from(hub.tls).connect(hub.host_name.try_into().unwrap(), node).await?;
    let (mut client, mut node) = (BufReader::new(client), BufReader::new(node));
    let mut first_responses = HashMap::new();
    loop {
        let request = read_http(&mut client).await?;
        node.write_all(request.as_bytes()).await?;
        let mut response = read_http(&mut node).await?;
        if request.starts_with("GET /twins/") && response.starts_with("HTTP/1.1 200") {
            let line = request.lines().next().unwrap().to_owned();
            let (first, versions) =
                first_responses.entry(line).or_insert_with(|| (response.clone(), Vec::new()));
            // Once this connection has passed on a newer version, the first one is certainly stale.
            if versions.len() > 1 && bugs.stale_twin.swap(false, Ordering::Relaxed) {
                response = first.clone();
            }
            let twin: serde_json::Value = serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1)?;
            versions.push(twin["version"].as_u64());
            versions.dedup();
        }
        client.write_all(response.as_bytes()).await?;
    }
}

async fn read_http(input: &mut BufReader<impl AsyncRead + Unpin>) -> io::Result<String> {
    let mut message = String::new();
    while !message.ends_with("\r\n\r\n") {
        if input.read_line(&mut message).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    let length = message.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    input.take(length.unwrap_or(0)).read_to_string(&mut message).await?;
    Ok(message)
}

/// The device has no subscription, so the node answers each packet with one packet of four bytes.
async fn relay_mqtt(mut client: TlsStream<TcpStream>, node: SocketAddr, bugs: Arc<Bugs>) -> io::Result<()> {
    let (mut node, limits) = (TcpStream::connect(node).await?, Limits::default());
    loop {
        let mut frame = Vec::new();
        while frame_len(&frame, &limits).unwrap() != Some(frame.len()) {
            frame.push(client.read_u8().await?);
        }
        let mut answer = Vec::new();
        match decode(&frame, Some(Version::V311), &limits) {
            Ok(Packet::Publish(publish)) if bugs.lose_message.swap(false, Ordering::Relaxed) => {
                encode::puback(&mut answer, Version::V311, publish.packet_id.unwrap(), 0);
            }
            _ => {
                node.write_all(&frame).await?;
                answer.extend(node.read_u32().await?.to_be_bytes());
            }
        }
        client.write_all(&answer).await?;
    }
}

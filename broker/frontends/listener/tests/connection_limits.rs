//! Connections of one address, and of many behind a load balancer.

use std::future::{pending, poll_fn};
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::Poll;

use fleetline_access::ip_filter::{Access, IpRule};
use fleetline_gateway::listen::{ConnectionLimits, HTTP_PLAIN, Listening, Tls, accept, bind};
use fleetline_gateway::tls::server_config;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::http::mount::PeerInfo;
use fleetline_hub::memory::{MemoryHub, MemoryOptions};
use fleetline_hub::settings::HubSettings;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_rustls::TlsConnector;

/// A hub that denies 10.66.0.0/16.
fn hub() -> Arc<dyn DeviceHub> {
    let ip_rules = vec![IpRule { mask: "10.66.0.0/16".to_owned(), allow: false }];
    let settings = HubSettings { access: Access { ip_rules, ..Access::default() }, ..HubSettings::default() };
    MemoryHub::new(MemoryOptions { settings, ..MemoryOptions::default() }).node(1)
}

/// A listener that answers with the client's address and the first word that it has received.
fn listen(tasks: &mut JoinSet<()>, name: &'static str, limits: &Arc<ConnectionLimits>) -> SocketAddr {
    let listener = bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = listener.local_addr().unwrap();
    let listening = Listening { hub: hub(), tls: None, name, handshakes_max: 1 };
    let greet = |mut socket: TcpStream, peer: PeerInfo| async move {
        let mut word = [0; 5];
        socket.write_all(format!("{}\n", peer.address.ip()).as_bytes()).await.unwrap();
        if socket.read_exact(&mut word).await.is_ok() {
            socket.write_all(&word).await.unwrap();
        }
        // As long as the client is there.
        while socket.read(&mut word).await.is_ok_and(|read| read > 0) {}
    };
    let limits = limits.clone();
    tasks.spawn(async move {
        accept(limits, None, listening, listener, pending(), greet, |_, _| async {}).await;
    });
    address
}

/// Sends a text, and returns the listener's answer, or nothing if it has closed the connection.
async fn connect(address: SocketAddr, first: &str) -> (BufReader<TcpStream>, String) {
    let mut client = TcpStream::connect(address).await.unwrap();
    client.write_all(first.as_bytes()).await.unwrap();
    let mut client = BufReader::new(client);
    let mut heard = String::new();
    // One that is refused may end with a reset.
    let _ = client.read_line(&mut heard).await;
    (client, heard.trim().to_owned())
}

fn from(address: &str) -> String {
    format!("PROXY TCP4 {address} 10.0.0.1 4000 8883\r\nhello")
}

/// A balancer's header is required, and its address counts for limits and IP rules.
#[tokio::test]
async fn balancers_say_whose_connection_it_is() {
    let mut tasks = JoinSet::new();
    let limits = ConnectionLimits::new(100, 2, "127.0.0.0/8".parse().unwrap());
    let [mqtt, amqp, http] =
        ["mqtt-plain", "amqp-plain", HTTP_PLAIN].map(|name| listen(&mut tasks, name, &limits));
    let (mut one, heard) = connect(mqtt, &from("10.1.2.3")).await;
    assert_eq!(heard, "10.1.2.3");
    let mut word = [0; 5];
    one.read_exact(&mut word).await.unwrap();
    assert_eq!(&word, b"hello");
    // All listeners count together.
    let (_two, heard) = connect(amqp, &from("10.1.2.3")).await;
    assert_eq!(heard, "10.1.2.3");
    assert_eq!(connect(mqtt, &from("10.1.2.3")).await.1, "");
    assert_eq!(connect(mqtt, &from("10.1.2.4")).await.1, "10.1.2.4");
    assert_eq!(connect(mqtt, &from("10.66.2.3")).await.1, "");
    assert_eq!(connect(mqtt, "PROXY UNKNOWN\r\nhello").await.1, "");
    assert_eq!(connect(mqtt, "hello, it's me").await.1, "");
    // On this listener each request has the address.
    assert_eq!(connect(http, "hello").await.1, "127.0.0.1");
    drop(one);
    while connect(mqtt, &from("10.1.2.3")).await.1.is_empty() {
        tokio::task::yield_now().await;
    }
}

/// Health checks of unknown clients complete their TLS handshakes, although the IP rules keep them from being served.
#[tokio::test]
async fn a_denied_unknown_client_gets_only_a_handshake() {
    let issued = rcgen::generate_simple_self_signed(["hub.example".to_owned()]).unwrap();
    let tls = server_config(&issued.cert.pem(), &issued.signing_key.serialize_pem(), &[]).unwrap();
    let listener = bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = listener.local_addr().unwrap();
    let listening = Listening { hub: hub(), tls: Some(tls), name: "mqtt", handshakes_max: 8 };
    let limits = ConnectionLimits::new(100, 2, "127.0.0.0/8".parse().unwrap());
    let greet = |mut stream: Tls, _: PeerInfo| async move {
        stream.write_all(b"served").await.unwrap();
        stream.shutdown().await.unwrap();
    };
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        accept(limits, None, listening, listener, pending(), |_, _| async {}, greet).await;
    });

    let mut roots = RootCertStore::empty();
    roots.add(issued.cert.der().clone()).unwrap();
    let config = ClientConfig::builder_with_provider(Arc::new(fleetline_crypto::provider()));
    let config = config.with_safe_default_protocol_versions().unwrap();
    let connector = TlsConnector::from(Arc::new(config.with_root_certificates(roots).with_no_client_auth()));
    for (header, expected) in
        [("PROXY TCP4 10.1.2.3 10.0.0.1 4 8883\r\n", "served"), ("PROXY UNKNOWN\r\n", "")]
    {
        let mut socket = TcpStream::connect(address).await.unwrap();
        socket.write_all(header.as_bytes()).await.unwrap();
        let name = ServerName::try_from("hub.example").unwrap();
        let mut stream = connector.connect(name, socket).await.unwrap();
        let mut heard = String::new();
        // A refusal ends without a TLS alert.
        let _ = stream.read_to_string(&mut heard).await;
        assert_eq!(heard, expected);
    }
}

/// A PROXY header from any other address is ordinary data.
#[tokio::test]
async fn others_are_not_believed() {
    let mut tasks = JoinSet::new();
    let limits = ConnectionLimits::new(1, 1, "10.0.0.0/8".parse().unwrap());
    let mqtt = listen(&mut tasks, "mqtt-plain", &limits);
    let (mut client, heard) = connect(mqtt, &from("10.1.2.3")).await;
    let mut word = [0; 5];
    client.read_exact(&mut word).await.unwrap();
    assert_eq!((heard.as_str(), &word), ("127.0.0.1", b"PROXY"));
    assert_eq!(connect(mqtt, "hello").await.1, "", "there is one place");
}

/// Connected devices get a turn while many others reconnect.
#[tokio::test]
async fn a_backlog_of_tls_connections_is_accepted_eight_at_a_time() {
    const WAITING: usize = 64;
    let issued = rcgen::generate_simple_self_signed(["hub.example".to_owned()]).unwrap();
    let tls = server_config(&issued.cert.pem(), &issued.signing_key.serialize_pem(), &[]).unwrap();
    let listener = bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = listener.local_addr().unwrap();
    let listening = Listening { hub: hub(), tls: Some(tls), name: "mqtt", handshakes_max: WAITING };
    let limits = ConnectionLimits::new(WAITING, WAITING, "10.0.0.0/8".parse().unwrap());
    let mut clients = Vec::new();
    for _ in 0..WAITING {
        clients.push(TcpStream::connect(address).await.unwrap());
    }

    let mut accepting =
        Box::pin(accept(limits, None, listening, listener, pending(), |_, _| async {}, |_, _| async {}));
    let runtime = tokio::runtime::Handle::current().metrics();
    let mut accepted = 0;
    poll_fn(|context| {
        // The runtime has one thread, so no other task starts or ends during this poll.
        let before = runtime.num_alive_tasks();
        assert!(accepting.as_mut().poll(context).is_pending());
        let started = runtime.num_alive_tasks() - before;
        assert!(started <= 8, "one poll started {started} tasks");
        accepted += started;
        if accepted < WAITING { Poll::Pending } else { Poll::Ready(()) }
    })
    .await;
    assert_eq!(accepted, clients.len());
}

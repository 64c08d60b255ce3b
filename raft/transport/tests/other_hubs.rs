//! What a node learns from handshakes with the nodes of another hub.

use std::sync::Arc;

use fleetline_raft_transport::tcp::{Encounter, TcpOptions, TcpTransport, certificate_at, is_certified_at};
use fleetline_raft_transport::{Lane, PeerAddress, PeerTransport};
use fleetline_types::NodeId;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::common::{Authority, CLUSTER, ECHO, message};

type Seen = Arc<Mutex<Vec<Encounter>>>;

fn start(
    authority: &Authority,
    node: u64,
    change: impl FnOnce(&mut TcpOptions),
) -> (Arc<TcpTransport>, Seen) {
    let seen = Seen::default();
    let sink = seen.clone();
    let (transport, _) = authority.start(node, |options| {
        options.on_encounter = Arc::new(move |encounter| sink.lock().push(encounter));
        change(options);
    });
    (transport, seen)
}

async fn call_node_1(caller: &TcpTransport, at: &TcpTransport) {
    caller.set_peer(NodeId(1), PeerAddress { address: at.local_addr().to_string() });
    assert!(caller.send(NodeId(1), Lane::Control, message(ECHO, 1, &[])).await.is_err());
}

#[tokio::test]
async fn both_sides_notice_a_new_hub_at_the_address_of_a_member() {
    let (new, seen_by_new) = start(&Authority::new(), 1, |options| options.cluster = "new".to_owned());
    let (old, seen_by_old) = start(&Authority::new(), 2, |_| {});
    call_node_1(&old, &new).await;
    let call = Encounter::ForeignCall { from: new.local_addr().ip(), cluster: CLUSTER.to_owned() };
    assert_eq!(*seen_by_new.lock(), [call]);
    assert_eq!(*seen_by_old.lock(), [Encounter::WrongCertificate(NodeId(1))]);
}

#[tokio::test]
async fn a_restored_node_notices_a_former_peer() {
    let authority = Authority::new();
    let (restored, seen) = start(&authority, 1, |options| {
        options.era = 1;
        options.is_era_final = Arc::new(|| false);
    });
    call_node_1(&start(&authority, 2, |_| {}).0, &restored).await;
    assert_eq!(*seen.lock(), [Encounter::EarlierEra(NodeId(2))]);
}

#[tokio::test]
async fn the_call_of_a_restored_node_stops_a_former_peer_only_when_its_era_is_final() {
    for is_final in [false, true] {
        let (authority, stops) = (Authority::new(), Arc::new(Mutex::new(false)));
        let sink = stops.clone();
        let (former, _) = start(&authority, 1, |options| {
            options.on_refused = Arc::new(move |_, _, _| *sink.lock() = true);
        });
        let (restored, _) = start(&authority, 2, |options| {
            (options.era, options.may_call_earlier_era) = (1, true);
            options.is_era_final = Arc::new(move || is_final);
        });
        call_node_1(&restored, &former).await;
        assert_eq!(*stops.lock(), is_final);
    }
}

#[tokio::test]
async fn other_tls_clients_are_no_encounter() {
    let (node, seen) = start(&Authority::new(), 1, |_| {});
    for (name, protocol) in [
        ("node-1.other.fleetline", "h2"),
        ("node-1.other.example", "fleetline-peer/2"),
        ("node-x.other.fleetline", "fleetline-peer/2"),
        ("node-1.a.b.fleetline", "fleetline-peer/2"),
        ("node-7.plant.fleetline", "fleetline-peer/2"),
    ] {
        let mut config = Authority::new().client(None);
        Arc::make_mut(&mut config).alpn_protocols = vec![protocol.into()];
        let tcp = TcpStream::connect(node.local_addr()).await.unwrap();
        assert!(TlsConnector::from(config).connect(name.try_into().unwrap(), tcp).await.is_err());
    }
    assert!(seen.lock().is_empty(), "{:?}", seen.lock());
}

#[tokio::test]
async fn a_listener_is_identified_without_a_hello() {
    let authority = Authority::new();
    let options = authority.options(2);
    let own = options.client_tls.clone();
    let handler = Arc::new(super::common::Recorder::default());
    let node = TcpTransport::start(options, handler.clone(), super::common::history(2)).unwrap();
    let address = node.local_addr().to_string();
    let (peer, stranger) = (authority.options(1).client_tls, Authority::new().client(None));
    let name = |node: u64| format!("node-{node}.{CLUSTER}.fleetline");

    let shown = certificate_at(&stranger, &address).await.unwrap();
    assert_eq!(authority.identify()(&shown), Some(NodeId(2)));
    assert_eq!(certificate_at(&own, &address).await, None);
    assert!(is_certified_at(&peer, &address, name(2)).await);
    assert!(!is_certified_at(&peer, &address, name(3)).await);
    assert!(!is_certified_at(&stranger, &address, name(2)).await);
    assert!(handler.heard().is_empty());
}

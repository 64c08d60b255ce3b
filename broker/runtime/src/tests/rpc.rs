//! Routing by number, the bytes on the wire, and nodes that fail or run an older release.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::memory::MemoryHub;
use fleetline_hub::stream::HubError;
use fleetline_types::NodeId;

use super::{PARTITION, hub};
use crate::Codec;
use crate::rpc::{Method, Router, ServiceId};

const SERVICE: ServiceId = ServiceId(900);
const GREET: Method<String, String> = Method::new(SERVICE, 7, Codec::TEXT, Codec::TEXT);
const SUM: Method<Vec<u64>, u64> = Method::unnumbered(SERVICE, Codec::json(), Codec::json());
const TIMEOUT: Duration = Duration::from_secs(1);

fn serve(hub: &Arc<MemoryHub>, node: u64) -> Arc<u64> {
    let state = Arc::new(node);
    Router::new(SERVICE, Arc::downgrade(&state))
        .on(GREET, async |node, from, text| Ok(format!("{text} from {from} to {node}")))
        .on(SUM, async |_, _, numbers| Ok(numbers.iter().sum()))
        .serve(&*hub.node(node));
    state
}

#[tokio::test(start_paused = true)]
async fn requests_are_routed_by_their_first_byte() {
    let hub = hub();
    let state = serve(&hub, 2);
    let node = hub.node(1);
    assert_eq!(GREET.encode(&"hi".to_owned()), b"\x07hi"[..]);
    assert_eq!(SUM.encode(&vec![1, 2]), b"[1,2]"[..]);
    let send = |body| node.call_service(NodeId(2), SERVICE, Bytes::from_static(body), TIMEOUT);
    assert_eq!(send(b"\x07hi").await.unwrap(), "hi from n1 to 2");
    assert_eq!(send(b"[1,2]").await.unwrap(), "3");
    assert!(matches!(send(b"\x08").await, Err(HubError::Unavailable(_))));
    assert!(matches!(send(b"\x07\xff").await, Err(HubError::Unavailable(_))));
    drop(state);
    assert!(matches!(send(b"[]").await, Err(HubError::Unavailable(_))));
}

#[tokio::test(start_paused = true)]
async fn each_node_has_its_own_outcome() {
    let hub = hub();
    let _states = [serve(&hub, 1), serve(&hub, 3)];
    // Node 2 runs a release without the method, and node 3 is frozen.
    let old = Arc::new(());
    Router::new(SERVICE, Arc::downgrade(&old)).serve(&*hub.node(2));
    hub.stall(3);
    let responses = GREET.call_all(&*hub.node(1), &"hi".to_owned(), TIMEOUT).await;
    assert!(
        matches!(
            responses[..],
            [
                (NodeId(1), Ok(_)),
                (NodeId(2), Err(HubError::Unavailable(_))),
                (NodeId(3), Err(HubError::Unknown(_)))
            ]
        ),
        "{responses:?}"
    );
    assert_eq!(GREET.call_others(&*hub.node(1), &String::new(), TIMEOUT).await.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_call_to_the_leader_follows_elections() {
    let hub = hub();
    let _states = [serve(&hub, 1), serve(&hub, 3)];
    let node = hub.node(2);
    let text = "hi".to_owned();
    let greet = || GREET.call_leader(&*node, PARTITION, &text, TIMEOUT);
    assert_eq!(greet().await.unwrap(), "hi from n2 to 1");
    hub.lead(PARTITION, None);
    assert!(matches!(greet().await, Err(HubError::Unavailable(_))));
    hub.lead(PARTITION, Some(3));
    assert_eq!(greet().await.unwrap(), "hi from n2 to 3");
}

#[tokio::test(start_paused = true)]
async fn a_call_abandons_a_frozen_leader_once_it_is_replaced() {
    let hub = hub();
    let _state = serve(&hub, 1);
    let node = hub.node(2);
    let text = "hi".to_owned();
    hub.stall(1);
    let begun = tokio::time::Instant::now();
    let elect = async {
        tokio::time::sleep(TIMEOUT * 5).await;
        hub.lead(PARTITION, Some(3));
    };
    let (response, ()) = tokio::join!(GREET.call_leader(&*node, PARTITION, &text, TIMEOUT * 60), elect);
    assert!(matches!(response, Err(HubError::Unknown(_))), "{response:?}");
    assert_eq!(begun.elapsed().as_secs(), 6);
}

//! Calls between real nodes, up to the limits of their TCP connections. The in-memory network doesn't limit unanswered requests.

use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use fleetline_cli::{Call, ContextArgs, HubArgs, Rest};
use fleetline_iothub::limits::METHOD_PAYLOAD_BYTES_MAX;
use fleetline_local_cluster::{ClusterOptions, Device, Layout, LocalCluster, Place, fleetline_binary};
use http::Method;
use serde_json::json;

const DEVICES: usize = 10;
/// Each round calls every device once. All rounds together have 75 MiB, and stay below a device's limit of 64 open methods.
const ROUNDS: usize = 60;
/// Longer than the timeouts of a call.
const TIME_LIMIT: Duration = Duration::from_secs(600);

/// The progress of a call.
#[derive(Debug, PartialEq, Eq)]
enum Event {
    Delivered,
    /// It has this response or error.
    Ended(String),
}

/// Node 1 forwards large methods to devices at node 2, which never answer. Node 2 would stop reading that connection at 64 MiB,
/// so it must refuse a method before then. The connection must still carry a login, and must never break.
#[test]
fn unanswered_methods_do_not_block_a_peer_connection() {
    let root = tempfile::tempdir().unwrap();
    // With the limit of a small container, node 1 would hold the requests back.
    let place = |number: usize| Place {
        enter: vec!["env".to_owned(), "FLEETLINE_MEMORY_LIMIT=8GiB".to_owned()],
        ..Place::plain(root.path().join(format!("n{number}")))
    };
    let layout =
        Layout { places: (1..=3).map(place).collect(), ..Layout::plain(fleetline_binary().unwrap()) };
    let mut cluster = LocalCluster::start_at(&ClusterOptions { nodes: 3, partitions: 1 }, layout).unwrap();
    cluster.fleetline(&["cluster", "transfer-leader", "0", "2"]).unwrap();
    cluster.wait_status(|status| status["partitions"][0]["leader"] == 2).unwrap();
    let [forwarder, leader] = [0, 1].map(|place| cluster.node(place).addresses());

    let (sender, events) = mpsc::channel();
    let names: Vec<String> = (0..DEVICES).map(|number| format!("slow{number}")).collect();
    for name in &names {
        let mut link = Device::create(&cluster, name).unwrap().connect(leader, TIME_LIMIT).unwrap();
        let sender = sender.clone();
        thread::spawn(move || link.ignore_methods(|| drop(sender.send(Event::Delivered))));
    }

    let args = HubArgs { https: Some(forwarder.https.to_string()), ..HubArgs::default() };
    let hub = args.find(&ContextArgs { context: cluster.context() }).unwrap();
    let method = json!({
        "methodName": "wait",
        "payload": "x".repeat(METHOD_PAYLOAD_BYTES_MAX - 2),
        "connectTimeoutInSeconds": 120,
        "responseTimeoutInSeconds": 300,
    });
    let calls: Vec<Call> = names
        .iter()
        .map(|name| {
            Call::new(Method::POST, &["twins", name.as_str(), "methods"]).json(&method).hub_waits(TIME_LIMIT)
        })
        .collect();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let (mut open, mut refused) = (0, 0);
    while refused == 0 {
        assert!(open < ROUNDS * DEVICES, "the calls have reached no limit");
        for call in &calls {
            let (hub, call, sender) = (hub.clone(), call.clone(), sender.clone());
            runtime.spawn(async move {
                let text = match Rest::new(hub).answer(&call).await {
                    Ok((status, reply)) => format!("{status}: {}", String::from_utf8_lossy(&reply.body)),
                    Err(error) => error.to_string(),
                };
                drop(sender.send(Event::Ended(text)));
            });
        }
        for event in events.iter().take(DEVICES) {
            match event {
                Event::Delivered => open += 1,
                Event::Ended(text) if text.contains("too many methods") => refused += 1,
                Event::Ended(text) => panic!("with {open} open calls: {text}"),
            }
        }
    }
    assert!(open * METHOD_PAYLOAD_BYTES_MAX >= 32 << 20, "only {open} calls are open");

    let mut link = Device::create(&cluster, "other").unwrap().connect(forwarder, TIME_LIMIT).unwrap();
    link.publish("x").unwrap();
    assert_eq!(events.try_recv().ok(), None, "an open call has ended, or a refused call was delivered");
}

//! Refused logins and abnormal disconnects that are spread over several nodes.

use std::sync::Arc;

use fleetline_devices::{CloseSession, DeviceKey, DisconnectReason, Op, OpenSession, PutDevice};
use fleetline_hub::devices::connections::Connections;
use fleetline_hub::memory::{MemoryHub, MemoryOptions};
use fleetline_types::NodeId;

use super::{hub, settle};
use crate::Service;
use crate::trouble::{Order, Trouble, TroubleService, Troubles, list, of_device};

fn start(hub: &Arc<MemoryHub>, node: u64) -> Arc<Connections> {
    let connections = Connections::new(1);
    hub.connect(node, connections.clone());
    tokio::spawn(TroubleService::new(hub.node(node), connections.clone()).run());
    connections
}

fn create(hub: &MemoryHub, device: &str) {
    let key = DeviceKey::device(device);
    let [new_primary_key, new_secondary_key] = ["A", "B"].map(|letter| letter.repeat(44));
    let put = PutDevice { key: key.clone(), new_primary_key, new_secondary_key, ..PutDevice::default() };
    hub.apply_to(&key, Op::PutDevice(put));
}

fn connect_and_end(hub: &MemoryHub, device: &str, reason: DisconnectReason) {
    let key = DeviceKey::device(device);
    let (auth_version, address) = (hub.view(&key).device.auth_version, "192.0.2.1".to_owned());
    let open = OpenSession { key: key.clone(), auth_version, address, ..OpenSession::default() };
    let epoch = hub.apply_to(&key, Op::OpenSession(open)).opened.unwrap().session.epoch;
    let close = CloseSession { key: key.clone(), epoch, reason: reason as i32, ..CloseSession::default() };
    hub.apply_to(&key, Op::CloseSession(close));
}

fn lines(entries: &[Trouble]) -> Vec<String> {
    let line =
        |entry: &Trouble| format!("{} {} {} {}", entry.device, entry.count, entry.cause, entry.address);
    entries.iter().map(line).collect()
}

#[tokio::test(start_paused = true)]
async fn refusals_are_added_up_and_a_node_without_the_service_is_named() {
    let hub = hub();
    let [one, two] = [1, 2].map(|node| start(&hub, node));
    create(&hub, "often");
    create(&hub, "lately");
    one.refusals().note_from("often", "192.0.2.1".parse().ok(), "expired", 1);
    two.refusals().note_from("often", "192.0.2.2".parse().ok(), "wrong key", 3);
    one.refusals().note_from("often", "192.0.2.1".parse().ok(), "expired", 2);
    two.refusals().note_from("lately", "192.0.2.3".parse().ok(), "disabled", 4);
    settle().await;
    (0..2000).for_each(|number| two.refusals().note(&format!("s{number}"), "unknown", 5));
    settle().await;

    let node = hub.node(1);
    let (often, lately) = ("often 3 wrong key 192.0.2.2", "lately 1 disabled 192.0.2.3");
    let newest = list(&*node, Order::Newest, 0, 10).await;
    assert_eq!(lines(&newest.refusals), [lately, often]);
    assert_eq!(newest.missing, [NodeId(3)]);
    assert_eq!(lines(&list(&*node, Order::MostFrequent, 0, 1).await.refusals), [often]);
    assert_eq!(lines(&list(&*node, Order::MostFrequent, 4, 10).await.refusals), [lately]);
    assert_eq!(of_device(&*node, "often", 0).await.refusals, newest.refusals[1..]);
    assert_eq!(of_device(&*node, "s1999", 0).await.refusals.len(), 1);
    assert_eq!(of_device(&*node, "", 0).await, Troubles { missing: vec![NodeId(3)], ..Troubles::default() });
}

#[tokio::test(start_paused = true)]
async fn disconnects_are_added_up_across_leaders() {
    let hub = MemoryHub::new(MemoryOptions { nodes: 2, events_flow: true, ..Default::default() });
    let _nodes = [1, 2].map(|node| start(&hub, node));
    let node = hub.node(1);
    create(&hub, "d");
    connect_and_end(&hub, "d", DisconnectReason::ConnectionLost);
    hub.lead(hub.partition_of("d"), Some(2));
    hub.advance(1000);
    connect_and_end(&hub, "d", DisconnectReason::KeepAliveTimeout);
    connect_and_end(&hub, "d", DisconnectReason::ClientDisconnect);
    let listed = list(&*node, Order::Newest, 0, 10).await;
    assert_eq!(lines(&listed.disconnects), ["d 2 keepAliveTimeout 192.0.2.1"]);
    assert_eq!(of_device(&*node, "d", 0).await, listed);
}

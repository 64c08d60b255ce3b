//! MQTT topics with `rumqttc`, the client that most programs in Rust have, while its node is killed.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use fleetline_local_cluster::{ClusterOptions, Layout, LocalCluster, fleetline_binary};
use rumqttc::{AsyncClient, Event, MqttOptions, Packet, QoS};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::time::{sleep, timeout};

const NAME: &str = "crab";
const PASSWORD: &str = "a secret";
const STEP_TIMEOUT: Duration = Duration::from_secs(120);

fn options(node: SocketAddr) -> MqttOptions {
    let mut options = MqttOptions::new(NAME, node.ip().to_string(), node.port());
    options.set_credentials(NAME, PASSWORD).set_clean_session(false);
    // More than are ever sent: behind a reconnection it drops messages whose packet ids are still in use.
    options.set_inflight(1000);
    options
}

/// A client that goes to the node of the moment whenever it has no connection, and the packets that come to it.
fn client(node: tokio::sync::watch::Receiver<SocketAddr>) -> (AsyncClient, UnboundedReceiver<Packet>) {
    let (client, mut events) = AsyncClient::new(options(*node.borrow()), 1000);
    let (tell, packets) = unbounded_channel();
    tokio::spawn(async move {
        loop {
            match events.poll().await {
                Ok(Event::Incoming(packet)) => drop(tell.send(packet)),
                Ok(Event::Outgoing(_)) => {}
                Err(error) => {
                    eprintln!("{error}");
                    events.mqtt_options = options(*node.borrow());
                    sleep(Duration::from_millis(100)).await;
                }
            }
        }
    });
    (client, packets)
}

async fn next_text(packets: &mut UnboundedReceiver<Packet>) -> Vec<u8> {
    loop {
        if let Packet::Publish(message) = packets.recv().await.unwrap() {
            return message.payload.to_vec();
        }
    }
}

/// Publishes a hundred messages with each QoS, and gives their texts.
async fn publish(client: &AsyncClient, mark: &str, all: &[QoS]) -> BTreeSet<Vec<u8>> {
    let mut sent = BTreeSet::new();
    for (number, qos) in (0..100).flat_map(|number| all.iter().map(move |qos| (number, *qos))) {
        let text = format!("{mark} {number} {qos:?}").into_bytes();
        client.publish("crabs/1", qos, false, text.clone()).await.unwrap();
        sent.insert(text);
    }
    sent
}

async fn receive(packets: &mut UnboundedReceiver<Packet>, mut missing: BTreeSet<Vec<u8>>) {
    while !missing.is_empty() {
        let Ok(text) = timeout(STEP_TIMEOUT, next_text(packets)).await else {
            panic!(
                "{:?} don't come",
                Vec::from_iter(missing.iter().map(|text| String::from_utf8_lossy(text)))
            );
        };
        missing.remove(&text);
    }
}

/// Its session goes on at another node, and everything comes. It subscribes with QoS 1: with 2 it would hang up on each PUBREL of
/// an earlier connection.
#[tokio::test]
async fn rumqttc_outlives_its_node() {
    let wanted = ClusterOptions { nodes: 3, partitions: 2 };
    let layout = Layout::plain(fleetline_binary().unwrap());
    let mut cluster = LocalCluster::start_at(&wanted, layout).unwrap();
    cluster.write_endpoints().unwrap();
    let rights = ["--publish", "crabs/#", "--subscribe", "crabs/#", "--password", PASSWORD];
    cluster.fleetline(&[&["mqtt", "client", "create", NAME][..], &rights].concat()).unwrap();
    let node = tokio::sync::watch::Sender::new(cluster.node(0).addresses().mqtt);
    let (client, mut packets) = client(node.subscribe());
    client.subscribe("crabs/#", QoS::AtLeastOnce).await.unwrap();
    let subscribed = async { while !matches!(packets.recv().await.unwrap(), Packet::SubAck(_)) {} };
    timeout(STEP_TIMEOUT, subscribed).await.unwrap();
    let all = [QoS::AtMostOnce, QoS::AtLeastOnce, QoS::ExactlyOnce];
    receive(&mut packets, publish(&client, "calm", &all).await).await;

    let mut sent = publish(&client, "before", &all[1..]).await;
    // Some are in flight in both directions.
    sent.remove(&timeout(STEP_TIMEOUT, next_text(&mut packets)).await.unwrap());
    node.send_replace(cluster.node(1).addresses().mqtt);
    cluster.node(0).kill().unwrap();
    sent.extend(publish(&client, "after", &all[1..]).await);
    receive(&mut packets, sent).await;
}

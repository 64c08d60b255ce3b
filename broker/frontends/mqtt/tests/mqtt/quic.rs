//! MQTT over QUIC: the listener and the streams of a connection. These tests use UDP on loopback, and so real time.

use std::future::pending;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use fleetline_access::ip_filter::IpRule;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::memory_pool::{Account, Purpose};
use fleetline_listener::listen::{ConnectionLimits, Listening, MQTT_QUIC, accept_quic};
use fleetline_mqtt::{Connect, Limits, Packet, QoS, SubscribeOptions, Version, Will, decode, encode};
use fleetline_mqtt_front::{QuicSettings, serve_quic};
use fleetline_native_frontend::limits::QuicLimits;
use fleetline_native_frontend::{EndpointOptions, open_endpoint};
use quinn::crypto::rustls::QuicClientConfig;
use quinn::{Connection, ConnectionError, Endpoint, RecvStream, SendStream};
use tokio::io::AsyncWriteExt;
use tokio::task::{JoinHandle, JoinSet};

use crate::integration::broker_clients::world_with_topics;
use crate::integration::client::{Client, events, id, publish, publish_with, settle};
use crate::integration::world::World;

const SETTINGS: QuicSettings = QuicSettings { window: 64 << 10, ping_interval: None };

/// Ends a test that would otherwise wait forever.
async fn guarded(test: impl Future<Output = ()>) {
    tokio::time::timeout(Duration::from_secs(300), Box::pin(test)).await.expect("the test hangs");
}

async fn until(condition: impl Fn() -> bool) {
    while !condition() {
        settle().await;
    }
}

/// A QUIC listener of a [`World`], and a client endpoint.
struct Quic {
    address: SocketAddr,
    client: Endpoint,
    _listener: JoinSet<()>,
}

impl Quic {
    fn new(world: &World) -> Quic {
        Quic::behind(world, "")
    }

    fn behind(world: &World, proxies: &str) -> Quic {
        let own = rcgen::generate_simple_self_signed(["hub".to_owned()]).unwrap();
        let tls =
            fleetline_listener::tls::server_config(&own.cert.pem(), &own.signing_key.serialize_pem(), &[])
                .unwrap();
        let listen = "127.0.0.1:0".parse().unwrap();
        let (limits, transport) = (&QuicLimits::default(), SETTINGS.transport());
        let options =
            EndpointOptions { listen, tls: &tls, alpn: b"mqtt", reset_key: b"key", limits, transport };
        let endpoint = open_endpoint(options).unwrap();
        let address = endpoint.local_addr().unwrap();
        let context = world.context.clone();
        let mut listener = JoinSet::new();
        listener.spawn(accept_quic(
            ConnectionLimits::new(100, 100, proxies.parse().unwrap()),
            Listening { hub: world.node.clone(), tls: None, name: MQTT_QUIC, handshakes_max: 16 },
            endpoint,
            pending(),
            move |connection, first, peer, moves| {
                serve_quic(context.clone(), SETTINGS, connection, first, peer, moves)
            },
        ));
        let mut roots = rustls::RootCertStore::empty();
        roots.add(own.cert.der().clone()).unwrap();
        let mut tls = rustls::ClientConfig::builder_with_provider(Arc::new(fleetline_crypto::provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        tls.alpn_protocols = vec![b"mqtt".to_vec()];
        let mut client = Endpoint::client(listen).unwrap();
        // An idle timeout would look like an end that the node has caused.
        let mut transport = quinn::TransportConfig::default();
        transport.max_idle_timeout(None);
        let mut config = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).unwrap()));
        config.transport_config(Arc::new(transport));
        client.set_default_client_config(config);
        Quic { address, client, _listener: listener }
    }

    /// Sends the client's packets through a relay. When its task ends, the client has lost coverage.
    async fn through_relay(&mut self) -> JoinHandle<()> {
        let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let node = std::mem::replace(&mut self.address, socket.local_addr().unwrap());
        let client = self.client.local_addr().unwrap();
        tokio::spawn(async move {
            let mut packet = [0; 2048];
            while let Ok((length, from)) = socket.recv_from(&mut packet).await {
                socket.send_to(&packet[..length], if from == node { client } else { node }).await.unwrap();
            }
        })
    }

    async fn connect(&self) -> Result<Connection, ConnectionError> {
        self.client.connect(self.address, "hub").unwrap().await
    }

    /// Logs the device `a` in.
    async fn device(&self, world: &World, keep_alive: u16) -> (Connection, Client) {
        let connection = self.connect().await.unwrap();
        let first = stream(&connection, Version::V5).await;
        let (first, answer) =
            world.login_on(first, "a", Version::V5, |connect| connect.keep_alive = keep_alive).await;
        assert!(answer.starts_with("connack 0x00"), "{answer}");
        (connection, first)
    }

    /// Logs an MQTT client in, which accepts topic aliases.
    async fn mqtt_client(&self, client_id: &str) -> (Connection, Client) {
        let connection = self.connect().await.unwrap();
        let mut first = stream(&connection, Version::V5).await;
        let mut connect = Connect {
            username: Some("plant"),
            password: Some(b"secret"),
            ..Connect::new(Version::V5, client_id)
        };
        connect.properties.topic_alias_maximum = 8;
        first.connect(&connect).await;
        assert!(first.next().await.starts_with("connack 0x00"));
        (connection, first)
    }
}

/// A test client on a new bidirectional stream.
async fn stream(connection: &Connection, version: Version) -> Client {
    let (send, receive) = connection.open_bi().await.unwrap();
    let (near, mut far) = tokio::io::duplex(4 << 20);
    tokio::spawn(async move {
        tokio::io::copy_bidirectional(&mut far, &mut tokio::io::join(receive, send)).await
    });
    Client::new(near, version)
}

/// Opens a bidirectional stream, and sends bytes on it.
async fn raw_stream(connection: &Connection, bytes: &[u8]) -> (SendStream, RecvStream) {
    let (mut send, receive) = connection.open_bi().await.unwrap();
    send.write_all(bytes).await.unwrap();
    (send, receive)
}

/// Limits the memory for input, so that it is counted.
fn limit_input(world: &World, bytes: usize) -> Account {
    let pool = world.node.memory_pool();
    pool.set_limit(Purpose::Input, bytes);
    pool.account(Purpose::Input)
}

fn telemetry(body: &[u8], packet_id: u16) -> Vec<u8> {
    publish(Version::V5, &events("a"), body, packet_id)
}

fn topic_and_size(packet: &Packet<'_>) -> String {
    let Packet::Publish(message) = packet else { return format!("{packet:?}") };
    format!("{:?} {:?} {}", message.topic, message.properties.topic_alias, message.payload.len())
}

#[tokio::test]
async fn answers_and_commands_use_the_stream_of_their_request() {
    guarded(async {
        let world = World::new().await;
        let quic = Quic::new(&world);
        let (connection, mut first) = quic.device(&world, 0).await;
        let mut commands = stream(&connection, Version::V5).await;
        let filters = [("devices/a/messages/devicebound/#", QoS::AtLeastOnce)];
        assert_eq!(commands.subscribe(1, &filters).await, "suback 1 [01]");
        let mut data = stream(&connection, Version::V5).await;
        for packet_id in 2..=4 {
            data.telemetry("a", &packet_id.to_string(), packet_id).await;
        }
        assert_eq!(data.take(3).await, ["puback 2", "puback 3", "puback 4"]);
        assert_eq!(world.records(), ["a 2", "a 3", "a 4"]);
        assert_eq!(data.ping().await, "pingresp");
        // The subscription outlives the client's half of its stream.
        commands.io.shutdown().await.unwrap();
        world.command("a", b"open");
        let command = commands.next().await;
        assert!(command.ends_with(" open"), "{command}");
        first.puback(command.split(' ').nth(1).unwrap().parse().unwrap()).await;
        first.telemetry("a", "5", 2).await;
        assert_eq!(first.next().await, "puback 2");
        assert_eq!(first.unsubscribe(3, &[filters[0].0]).await, "unsuback 3 [00]");
        assert_eq!(commands.next().await, "end");
    })
    .await;
}

#[tokio::test]
async fn an_incomplete_upload_delays_no_other_stream() {
    guarded(async {
        for is_on_first in [true, false] {
            let world = World::new().await;
            let quic = Quic::new(&world);
            let (connection, first) = quic.device(&world, 0).await;
            let input = limit_input(&world, 1 << 20);
            let second = stream(&connection, Version::V5).await;
            let (mut slow, mut other) = if is_on_first { (first, second) } else { (second, first) };
            let upload = telemetry(&[b'x'; 200_000], 1);
            slow.send(&upload[..150_000]).await;
            until(|| input.used() == 150_000).await;
            other.telemetry("a", "small", 2).await;
            assert_eq!(other.next().await, "puback 2");
            slow.send(&upload[150_000..]).await;
            assert_eq!(slow.next().await, "puback 1");
            assert!(world.records() == ["a small".to_owned(), format!("a {}", "x".repeat(200_000))]);
            until(|| input.used() == 0).await;
        }
    })
    .await;
}

/// Together the uploads exceed the limit on incomplete packets, so the node must complete them one after the other.
#[tokio::test]
async fn parallel_uploads_complete_while_memory_is_short() {
    guarded(async {
        let world = World::new().await;
        let quic = Quic::new(&world);
        let (connection, _first) = quic.device(&world, 0).await;
        let _others = limit_input(&world, 800_000).charge(1 << 20);
        let mut uploads = Vec::new();
        for (packet_id, letter) in (1..).zip(*b"vwxyz") {
            let mut upload = stream(&connection, Version::V5).await;
            upload.send(&telemetry(&[letter; 250_000], packet_id)).await;
            uploads.push((packet_id, upload));
        }
        for (packet_id, mut upload) in uploads {
            assert_eq!(upload.next().await, format!("puback {packet_id}"));
        }
        let mut records = world.records();
        records.sort();
        assert!(records == ["v", "w", "x", "y", "z"].map(|letter| format!("a {}", letter.repeat(250_000))));
    })
    .await;
}

#[tokio::test]
async fn incomplete_packets_are_limited() {
    guarded(async {
        let world = World::new().await;
        limit_input(&world, 1 << 20);
        let quic = Quic::new(&world);
        let (connection, mut first) = quic.device(&world, 0).await;
        let mut uploads = Vec::new();
        for packet_id in 1..=6 {
            let mut upload = stream(&connection, Version::V5).await;
            upload.send(&telemetry(&[b'x'; 250_000], packet_id)[..200_000]).await;
            uploads.push(upload);
        }
        assert!(first.until_end().await.is_empty());
    })
    .await;
}

#[tokio::test]
async fn a_stopped_stream_ends_the_connection_only_if_messages_are_lost() {
    guarded(async {
        for is_acknowledged in [true, false] {
            let world = World::new().await;
            let quic = Quic::new(&world);
            let (connection, mut first) = quic.device(&world, 0).await;
            let mut subscribe = Vec::new();
            let filter = ("devices/a/messages/devicebound/#", SubscribeOptions::with_qos(QoS::AtLeastOnce));
            encode::subscribe(&mut subscribe, Version::V5, id(1), None, &[filter]).unwrap();
            let (_send, mut receive) = raw_stream(&connection, &subscribe).await;
            receive.read_exact(&mut [0; 6]).await.unwrap();
            world.command("a", b"first");
            let command = receive.read_chunk(usize::MAX, true).await.unwrap().unwrap().bytes;
            // The acknowledgement arrives after the stop.
            receive.stop(0u32.into()).unwrap();
            assert_eq!(first.ping().await, "pingresp");
            if is_acknowledged {
                let Ok(Packet::Publish(command)) =
                    decode(&command, Some(Version::V5), &Limits::from_server())
                else {
                    panic!("not a command: {command:?}");
                };
                first.puback(command.packet_id.unwrap().get()).await;
                tokio::time::sleep(Duration::from_secs(3)).await;
                world.command("a", b"second");
                assert!(first.next().await.ends_with(" second"));
            } else {
                assert_eq!(first.next().await, "end");
            }
        }
    })
    .await;
}

#[tokio::test]
async fn a_slow_upload_outlasts_the_keep_alive() {
    guarded(async {
        let world = World::new().await;
        let quic = Quic::new(&world);
        let (_connection, mut first) = quic.device(&world, 3).await;
        for piece in telemetry(&[b'x'; 6000], 1).chunks(100) {
            first.send(piece).await;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        assert_eq!(first.next().await, "puback 1");
    })
    .await;
}

/// There are more messages than streams may be open, so the node must end each stream.
#[tokio::test]
async fn each_message_may_have_its_own_stream() {
    guarded(async {
        let world = World::new().await;
        let quic = Quic::new(&world);
        let (connection, mut first) = quic.device(&world, 0).await;
        for packet_id in 1..=200 {
            let mut own = stream(&connection, Version::V5).await;
            own.telemetry("a", "bidirectional", packet_id).await;
            own.io.shutdown().await.unwrap();
            assert_eq!(own.until_end().await, [format!("puback {packet_id}")]);
            let mut own = connection.open_uni().await.unwrap();
            own.write_all(&telemetry(b"unidirectional", packet_id)).await.unwrap();
            drop(own);
            assert_eq!(first.next().await, format!("puback {packet_id}"));
        }
        assert_eq!(world.records().len(), 400);
    })
    .await;
}

#[tokio::test]
async fn a_connection_outlives_its_data_streams() {
    guarded(async {
        let world = World::new().await;
        let quic = Quic::new(&world);
        let (connection, mut first) = quic.device(&world, 0).await;
        let input = limit_input(&world, 1 << 20);
        let (mut send, _receive) = raw_stream(&connection, &telemetry(&[b'x'; 20_000], 1)[..10_000]).await;
        until(|| input.used() == 10_000).await;
        send.reset(0u32.into()).unwrap();
        until(|| input.used() == 0).await;
        let (mut send, mut receive) = connection.open_bi().await.unwrap();
        receive.stop(0u32.into()).unwrap();
        send.write_all(&telemetry(b"unread", 2)).await.unwrap();
        assert_eq!(first.next().await, "puback 2");
        assert_eq!(world.records(), ["a unread"]);
    })
    .await;
}

#[tokio::test]
async fn a_bad_packet_on_a_data_stream_ends_the_connection() {
    guarded(async {
        let too_large: &[u8] = &[0x30, 0xff, 0xff, 0x7f];
        for (bytes, expected) in [(too_large, "disconnect 0x95"), (&[0x00, 0x00], "disconnect 0x81")] {
            let world = World::new().await;
            let quic = Quic::new(&world);
            let (connection, mut first) = quic.device(&world, 0).await;
            let _stream = raw_stream(&connection, bytes).await;
            assert_eq!(first.until_end().await, [expected]);
        }
    })
    .await;
}

/// The messages exceed the connection's window, so DISCONNECT arrives before most of them.
#[tokio::test]
async fn disconnect_waits_for_the_data_streams() {
    guarded(async {
        let world = World::new().await;
        let quic = Quic::new(&world);
        let (connection, mut first) = quic.device(&world, 0).await;
        let mut data = stream(&connection, Version::V5).await;
        data.send(&telemetry(&[b'x'; 2000], 0).repeat(100)).await;
        first.disconnect(0).await;
        assert!(first.until_end().await.is_empty());
        until(|| world.records().len() == 100).await;
    })
    .await;
}

/// The client connects again before it closes its old QUIC connection.
#[tokio::test]
async fn an_idle_data_stream_does_not_delay_disconnect() {
    guarded(async {
        let world = World::new().await;
        let quic = Quic::new(&world);
        let connection = quic.connect().await.unwrap();
        let mut first = stream(&connection, Version::V5).await;
        let topic = events("a");
        let will = Will { topic: &topic, payload: b"gone", ..Will::default() };
        let token = world.token("hub.example/devices/a", 3600);
        let login = Connect {
            username: Some("hub.example/a/?api-version=2021-04-12"),
            password: Some(token.as_bytes()),
            will: Some(will),
            ..Connect::new(Version::V5, "a")
        };
        first.connect(&login).await;
        assert!(first.next().await.starts_with("connack 0x00"));
        let mut data = stream(&connection, Version::V5).await;
        assert_eq!(data.ping().await, "pingresp");
        first.disconnect(0).await;
        let _next = quic.device(&world, 0).await;
        assert!(first.until_end().await.is_empty());
        assert!(world.wills().is_empty());
    })
    .await;
}

/// The messages are larger than the send window, so the node's writes block in the middle of a packet.
#[tokio::test]
async fn messages_follow_their_subscriptions_without_aliases() {
    guarded(async {
        let (world, _topics) = world_with_topics().await;
        let quic = Quic::new(&world);
        let (connection, mut first) = quic.mqtt_client("van").await;
        let mut maps = stream(&connection, Version::V5).await;
        assert_eq!(maps.subscribe(1, &[("site/1/maps/+", QoS::AtMostOnce)]).await, "suback 1 [00]");
        assert_eq!(first.subscribe(2, &[("site/1/news", QoS::AtMostOnce)]).await, "suback 2 [00]");
        let mut data = stream(&connection, Version::V5).await;
        for (topic, size) in
            [("site/1/maps/a", 200_000), ("site/1/news", 150_000), ("site/1/maps/a", 7), ("site/1/news", 8)]
        {
            let exactly_once = |message: &mut fleetline_mqtt::Publish<'_>| message.qos = QoS::ExactlyOnce;
            data.send(&publish_with(Version::V5, topic, &vec![0; size], 3, exactly_once)).await;
            assert!(data.next().await.starts_with("PubRec"));
            let mut release = Vec::new();
            encode::pubrel(&mut release, Version::V5, id(3), 0);
            data.send(&release).await;
            assert!(data.next().await.starts_with("PubComp"));
        }
        assert_eq!(maps.next_as(topic_and_size).await, r#""site/1/maps/a" None 200000"#);
        assert_eq!(maps.next_as(topic_and_size).await, r#""site/1/maps/a" None 7"#);
        assert_eq!(first.next_as(topic_and_size).await, r#""site/1/news" None 150000"#);
        assert_eq!(first.next_as(topic_and_size).await, r#""site/1/news" None 8"#);
    })
    .await;
}

#[tokio::test]
async fn unacknowledged_output_counts_against_the_pool() {
    guarded(async {
        for (limit, expected) in [(1 << 20, 128 << 10..=144 << 10), (1, 8 << 10..=24 << 10)] {
            let (world, _topics) = world_with_topics().await;
            let pool = world.node.memory_pool();
            pool.set_limit(Purpose::QuicOutput, limit);
            pool.set_limit(Purpose::Output, 1 << 20);
            let mut quic = Quic::new(&world);
            let relay = quic.through_relay().await;
            let (_connection, mut subscriber) = quic.mqtt_client("van").await;
            assert_eq!(subscriber.subscribe(1, &[("site/1/maps", QoS::AtMostOnce)]).await, "suback 1 [00]");
            let account = pool.account(Purpose::QuicOutput);
            until(|| account.used() == 0).await;
            relay.abort();
            let mut sender = world.open();
            let login = Connect {
                username: Some("plant"),
                password: Some(b"secret"),
                ..Connect::new(Version::V5, "maps")
            };
            sender.connect(&login).await;
            sender.publish("site/1/maps", &vec![0; 250_000], 0).await;
            until(|| pool.account(Purpose::Output).used() > 0).await;
            assert!(expected.contains(&account.used()), "{limit}: {}", account.used());
        }
    })
    .await;
}

#[tokio::test]
async fn the_ip_rules_treat_a_client_behind_a_balancer_as_unknown() {
    guarded(async {
        let world = World::new().await;
        let (direct, balanced) = (Quic::new(&world), Quic::behind(&world, "127.0.0.1"));
        balanced.device(&world, 0).await;
        let rule = IpRule { mask: "10.66.0.0/16".to_owned(), allow: false };
        world.hub.set(|settings| settings.access.ip_rules = vec![rule]);
        direct.device(&world, 0).await;
        assert!(matches!(balanced.connect().await, Err(ConnectionError::ConnectionClosed(_))));
    })
    .await;
}

#[tokio::test]
async fn datagrams_are_not_offered() {
    guarded(async {
        let world = World::new().await;
        assert_eq!(Quic::new(&world).connect().await.unwrap().max_datagram_size(), None);
    })
    .await;
}

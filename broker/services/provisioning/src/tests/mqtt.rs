//! Registrations through the MQTT front end.

use fleetline_dps::topics;
use fleetline_hub::devices::DeviceGateway;
use fleetline_hub::devices::ingest::{Ingest, IngestOptions};
use fleetline_mqtt::{
    Connect, Limits, Packet, PacketId, Publish, QoS, SubscribeOptions, Version, decode, encode, frame_len,
};
use fleetline_mqtt_frontend::{MqttContext, MqttLimits, serve};
use tokio::io::DuplexStream;

use super::*;
use crate::registration::REQUESTS_MAX;

struct Client {
    socket: DuplexStream,
    version: Version,
    input: Vec<u8>,
}

impl Client {
    async fn connect(world: &World, version: Version, key: &str) -> Client {
        let hub = world.second.devices.clone();
        let connections = world.second.connections.clone();
        let (ingest, _) = Ingest::start(&hub, &connections, IngestOptions::default());
        let context =
            MqttContext::new(Arc::new(DeviceGateway { hub, connections, ingest }), MqttLimits::default());
        context.serve_provisioning(world.second.clone());
        let (mut socket, server) = tokio::io::duplex(1 << 16);
        tokio::spawn(serve(context, server, peer()));
        let name = format!("{SCOPE}/registrations/pump/api-version=2019-03-31");
        let token = world.device("pump", key).token.unwrap();
        let connect = Connect {
            username: Some(&name),
            password: Some(token.as_bytes()),
            ..Connect::new(version, "pump")
        };
        let mut out = Vec::new();
        encode::connect(&mut out, &connect).unwrap();
        let qos = SubscribeOptions::with_qos(QoS::AtLeastOnce);
        encode::subscribe(
            &mut out,
            version,
            PacketId::new(1).unwrap(),
            None,
            &[(topics::RESPONSES, qos), ("#", qos)],
        )
        .unwrap();
        socket.write_all(&out).await.unwrap();
        Client { socket, version, input: Vec::new() }
    }

    async fn publish(&mut self, topic: &str, body: &str) {
        let packet_id = PacketId::new(2);
        let publish = Publish {
            qos: QoS::AtLeastOnce,
            packet_id,
            topic,
            payload: body.as_bytes(),
            ..Publish::default()
        };
        let mut out = Vec::new();
        encode::publish(&mut out, self.version, &publish).unwrap();
        self.socket.write_all(&out).await.unwrap();
    }

    /// The next packet in words.
    async fn next(&mut self) -> String {
        let limits = Limits::from_server();
        loop {
            if let Some(len) = frame_len(&self.input, &limits).unwrap().filter(|len| *len <= self.input.len())
            {
                let packet: Vec<u8> = self.input.drain(..len).collect();
                return match decode(&packet, Some(self.version), &limits).unwrap() {
                    Packet::ConnAck(connack) => format!("connack {}", connack.code),
                    Packet::SubAck(suback) => format!("suback {:?}", suback.codes),
                    Packet::PubAck(_) => "puback".to_owned(),
                    Packet::Publish(publish) => {
                        format!("{} {}", publish.topic, String::from_utf8_lossy(publish.payload))
                    }
                    other => format!("{other:?}"),
                };
            }
            if self.socket.read_buf(&mut self.input).await.unwrap() == 0 {
                return "closed".to_owned();
            }
        }
    }

    async fn accepted(mut self) -> Client {
        assert_eq!([self.next().await, self.next().await], ["connack 0", "suback [1, 128]"]);
        self
    }

    async fn request(&mut self, topic: &str, body: &str) -> (String, Value) {
        self.publish(topic, body).await;
        assert_eq!(self.next().await, "puback");
        let response = self.next().await;
        let (topic, body) = response.split_once(' ').unwrap();
        (topic.to_owned(), serde_json::from_str(body).unwrap())
    }
}

#[tokio::test(start_paused = true)]
async fn a_device_registers_and_polls() {
    let world = World::new();
    world.ok("PUT /enrollments/pump", &with_keys(KEY)).await;
    for (version, refusal) in [(Version::V311, "connack 5"), (Version::V5, "connack 135")] {
        assert_eq!(Client::connect(&world, version, OTHER_KEY).await.next().await, refusal);
        let mut client = Client::connect(&world, version, KEY).await.accepted().await;
        assert_eq!(client.request(&topics::register("1"), "{").await.0, "$dps/registrations/res/400/?$rid=1");
        let (topic, done) = client.request(&topics::register("2"), "").await;
        assert_eq!(
            (topic.as_str(), &done["status"]),
            ("$dps/registrations/res/202/?$rid=2&retry-after=1", &json!("assigned"))
        );
        let id = done["operationId"].as_str().unwrap();
        let poll = format!("$dps/registrations/GET/iotdps-get-operationstatus/?$rid=3&operationId={id}");
        assert_eq!(
            client.request(&poll, " ").await,
            ("$dps/registrations/res/200/?$rid=3".to_owned(), done.clone())
        );
        // A client that doesn't poll waits for the status 200.
        let (topic, _) = client.request("$dps/registrations/PUT/iotdps-register/?rid=4", "{}").await;
        assert_eq!(topic, "$dps/registrations/res/202/?$rid=&retry-after=1");
        assert_eq!(client.next().await, format!("$dps/registrations/res/200/?$rid= {done}"));
        client.publish("devices/pump/messages/events/", "21.5").await;
        assert_eq!(client.next().await, "closed");
        let refusals = world.ok("GET /hub/provisioning/refusals", &Value::Null).await;
        assert!(refusals.to_string().contains("the topic is not a request"), "{refusals}");
    }
    // An idle connection ends by itself.
    assert_eq!(Client::connect(&world, Version::V311, KEY).await.accepted().await.next().await, "closed");
}

#[tokio::test(start_paused = true)]
async fn the_result_for_a_disabled_device_can_be_polled() {
    let world = World::new();
    world.ok("PUT /enrollments/pump", &with_keys(KEY)).await;
    world.register(&world.device("pump", KEY)).await.unwrap();
    world.disable_identity("pump");
    let mut client = Client::connect(&world, Version::V311, KEY).await.accepted().await;
    let (topic, body) = client.request(&topics::register("2"), "{}").await;
    assert!(topic.contains("/res/202/") && body["status"] == "disabled", "{topic} {body}");
}

#[tokio::test(start_paused = true)]
async fn an_open_connection_is_throttled_and_loses_its_enrollment() {
    let world = World::new();
    world.ok("PUT /enrollments/pump", &with_keys(KEY)).await;
    let busy = world.second.requests.try_acquire_many(REQUESTS_MAX as u32).unwrap();
    let mut client = Client::connect(&world, Version::V311, KEY).await.accepted().await;
    let (topic, _) = client.request(&topics::register("1"), "").await;
    assert!(topic.starts_with("$dps/registrations/res/429/?$rid=1&retry-after="), "{topic}");
    drop(busy);
    world.ok("DELETE /enrollments/pump", &Value::Null).await;
    assert_eq!(client.request(&topics::register("2"), "").await.1["errorCode"], 401_002);
    assert_eq!(client.next().await, "closed");
    assert!(world.identity("pump").is_none());
}

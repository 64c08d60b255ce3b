//! One device case, told once and played over MQTT and over AMQP before the same hub. Only how a device
//! says a thing and hears it stands in the two drivers; what has to come of it stands in the case.

use fleetline_amqp::DeliveryState;
use fleetline_amqp::message::{Message, Properties};
use fleetline_amqp::value::Value;
use fleetline_devices::{CommandRow, DeviceKey};
use fleetline_hub::devices::hub::MethodAnswer;
use fleetline_mqtt::{Connect, QoS, Version};
use fleetline_mqtt_frontend::{self as mqtt, MqttContext, MqttLimits};
use serde_json::{Value as Json, json};

use crate::integration::client::{Client as AmqpClient, body, data, message};
use crate::integration::devices::{TwinLinks, call, reply, twin_links, twin_request};
use crate::integration::mqtt_client::{Client as MqttClient, settle};
use crate::integration::world::World;

/// An action of a device, or something that it receives.
enum Step {
    /// Sends telemetry, which is confirmed when it is stored.
    Say(&'static str),
    /// Changes its reported properties; the status of the answer.
    Report(&'static str, i64),
    /// A service changes desired properties; the device hears of it.
    Desire(&'static str),
    /// Reads its twin.
    Read(&'static str),
    /// Gets a command and gives its word on it.
    Command(&'static str, Word),
    /// Is called, and answers with a status and a text.
    Method(&'static str, i32, &'static str),
    /// Connects once more: the former connection ends, this one goes on.
    TakeOver,
    /// Is disabled while it is connected: the connection ends and its next login is refused.
    Disable,
}

#[derive(Clone, Copy, PartialEq)]
enum Word {
    Complete,
    /// It comes again, then it is completed.
    GiveBack,
    Reject,
}

const CASE: &[Step] = &[
    Step::Say("1"),
    Step::Report(r#"{"x":1}"#, 204),
    Step::Report("[]", 400),
    Step::Desire(r#"{"y":1}"#),
    Step::Desire(r#"{"y":null,"z":{"a":2}}"#),
    Step::Read(r#"{"desired":{"z":{"a":2},"$version":3},"reported":{"x":1,"$version":2}}"#),
    Step::Command("one", Word::Complete),
    Step::Command("two", Word::GiveBack),
    Step::Command("three", Word::Reject),
    Step::Method("reboot", 201, "true"),
    Step::Say("2"),
    Step::TakeOver,
    Step::Say("3"),
    Step::Desire(r#"{"y":4}"#),
    Step::Command("four", Word::Complete),
    Step::Method("stop", -5, "{}"),
    Step::Disable,
];

/// How a protocol's client says it.
trait Device: Sized {
    /// Logs the device `a` in and listens for commands, changes and calls. `None`: the login is refused.
    async fn log_in(world: &World) -> Option<Self>;
    /// Sends telemetry and waits until it is confirmed.
    async fn say(&mut self, text: &str);
    /// Asks for the twin, or patches it. Status and text of the answer.
    async fn twin(&mut self, patch: Option<&str>) -> (i64, String);
    /// The next change of desired properties.
    async fn desired(&mut self) -> String;
    /// The next command.
    async fn command(&mut self) -> String;
    /// Gives the device's word on it. What the protocol has no word for is said as well as it can be.
    async fn word(&mut self, world: &World, word: Word);
    /// The next call: its method and payload. Answers it.
    async fn answer(&mut self, status: i32, text: &str) -> (String, String);
    /// Waits until the front has ended the device's session, with this condition if the protocol is AMQP.
    async fn ended(self, condition: &str);
}

fn json_of(text: &str) -> Json {
    serde_json::from_str(text).unwrap()
}

async fn play<D: Device>() {
    let world = World::new().await;
    let key = DeviceKey::device("a");
    let mut device = D::log_in(&world).await.unwrap();
    let mut sent_bodies = Vec::new();
    let mut version = 1;
    for step in CASE {
        match step {
            Step::Say(text) => {
                device.say(text).await;
                sent_bodies.push(*text);
                assert_eq!(world.bodies(), sent_bodies);
            }
            Step::Report(patch, expected) => {
                assert_eq!(device.twin(Some(patch)).await.0, *expected, "{patch}");
            }
            Step::Desire(patch) => {
                world.desire("a", patch);
                version += 1;
                let mut expected = json_of(patch);
                expected["$version"] = json!(version);
                assert_eq!(json_of(&device.desired().await), expected);
            }
            Step::Read(expected) => {
                let (status, text) = device.twin(None).await;
                assert_eq!((status, json_of(&text)), (200, json_of(expected)));
            }
            Step::Command(text, word) => {
                let command = CommandRow { body: text.as_bytes().into(), ..CommandRow::default() };
                world.command("a", command);
                assert_eq!(device.command().await, *text);
                device.word(&world, *word).await;
                if *word == Word::GiveBack {
                    assert_eq!(device.command().await, *text);
                    device.word(&world, Word::Complete).await;
                }
                settle().await;
                assert_eq!(world.hub.view(&key).commands, 0, "{text}");
            }
            Step::Method(name, status, text) => {
                let connections = world.connections.clone();
                let call = call(&world, name, 10_000);
                let called = tokio::spawn(async move { connections.call(call).await });
                let heard = device.answer(*status, text).await;
                assert_eq!(heard, ((*name).to_owned(), r#"{"x":1}"#.to_owned()));
                let payload = text.as_bytes().into();
                let expected = MethodAnswer { outcome: MethodAnswer::DONE, status: *status, payload };
                assert_eq!(called.await.unwrap(), expected);
            }
            Step::TakeOver => {
                let newer = D::log_in(&world).await.unwrap();
                std::mem::replace(&mut device, newer).ended("com.microsoft:link-creation-conflict").await;
            }
            Step::Disable => {
                world.disable("a");
                device.ended("amqp:not-found").await;
                assert!(D::log_in(&world).await.is_none());
                assert!(!world.hub.view(&key).session.unwrap().connected);
                return;
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn over_mqtt() {
    play::<OverMqtt>().await;
}

#[tokio::test(start_paused = true)]
async fn over_amqp() {
    play::<OverAmqp>().await;
}

/// Lines of the client's; what isn't asked for yet is kept.
struct OverMqtt {
    client: MqttClient,
    kept: Vec<String>,
    last: u16,
    /// The packet id of the last command.
    command: u16,
}

impl OverMqtt {
    /// The next line that begins so; gives the rest.
    async fn find(&mut self, start: &str) -> String {
        let fits = |line: &String| line.starts_with(start);
        let line = match self.kept.iter().position(fits) {
            Some(at) => self.kept.remove(at),
            None => loop {
                let line = self.client.next().await;
                if fits(&line) {
                    break line;
                }
                assert_ne!(line, "end", "waiting for {start}");
                self.kept.push(line);
            },
        };
        line[start.len()..].to_owned()
    }

    fn next_id(&mut self) -> u16 {
        self.last += 1;
        self.last
    }
}

impl Device for OverMqtt {
    async fn log_in(world: &World) -> Option<OverMqtt> {
        let context = MqttContext::new(world.context.gateway.clone(), MqttLimits::default());
        let (near, far) = tokio::io::duplex(256 << 10);
        tokio::spawn(mqtt::serve(context, far, World::peer(None)));
        let mut client = MqttClient::new(near, Version::V311);
        let token = world.token("a");
        let mut connect = Connect::new(Version::V311, "a");
        connect.username = Some("hub.example/a/?api-version=2021-04-12");
        connect.password = Some(token.as_bytes());
        connect.clean_start = false;
        client.connect(&connect).await;
        if !client.next().await.starts_with("connack 0x00") {
            return None;
        }
        let filters = [
            ("devices/a/messages/devicebound/#", QoS::AtLeastOnce),
            ("$iothub/methods/POST/#", QoS::AtMostOnce),
            ("$iothub/twin/res/#", QoS::AtMostOnce),
            ("$iothub/twin/PATCH/properties/desired/#", QoS::AtMostOnce),
        ];
        let mut device = OverMqtt { client, kept: Vec::new(), last: 1, command: 0 };
        // Commands of a session that goes on may come before the answer.
        let answer = device.client.subscribe(1, &filters).await;
        device.kept.push(answer);
        assert_eq!(device.find("suback 1 ").await, "[01, 00, 00, 00]");
        Some(device)
    }

    async fn say(&mut self, text: &str) {
        let id = self.next_id();
        self.client.telemetry("a", text, id).await;
        self.find(&format!("puback {id}")).await;
    }

    async fn twin(&mut self, patch: Option<&str>) -> (i64, String) {
        let id = self.next_id();
        let topic = match patch {
            Some(_) => format!("$iothub/twin/PATCH/properties/reported/?$rid={id}"),
            None => format!("$iothub/twin/GET/?$rid={id}"),
        };
        self.client.publish(&topic, patch.unwrap_or_default().as_bytes(), 0).await;
        let answer = self.find("publish 0 $iothub/twin/res/").await;
        let (topic, text) = answer.split_once(' ').unwrap();
        let (status, rest) = topic.split_once("/?$rid=").unwrap();
        assert_eq!(rest.split('&').next(), Some(id.to_string().as_str()));
        (status.parse().unwrap(), text.to_owned())
    }

    async fn desired(&mut self) -> String {
        let change = self.find("publish 0 $iothub/twin/PATCH/properties/desired/?$version=").await;
        change.split_once(' ').unwrap().1.to_owned()
    }

    async fn command(&mut self) -> String {
        let publish = self.find("publish ").await;
        let words: Vec<&str> = publish.split(' ').collect();
        assert!(words[1].starts_with("devices/a/messages/devicebound/"), "{publish}");
        self.command = words[0].parse().unwrap();
        words[2].to_owned()
    }

    async fn word(&mut self, world: &World, word: Word) {
        match word {
            // PUBACK is the only word that there is.
            Word::Complete | Word::Reject => self.client.puback(self.command).await,
            // Unacknowledged commands are delivered again on the next connection.
            Word::GiveBack => *self = OverMqtt::log_in(world).await.unwrap(),
        }
    }

    async fn answer(&mut self, status: i32, text: &str) -> (String, String) {
        let call = self.find("publish 0 $iothub/methods/POST/").await;
        let (topic, payload) = call.split_once(' ').unwrap();
        let (name, rid) = topic.split_once("/?$rid=").unwrap();
        let answer = format!("$iothub/methods/res/{status}/?$rid={rid}");
        self.client.publish(&answer, text.as_bytes(), 0).await;
        (name.to_owned(), payload.to_owned())
    }

    async fn ended(mut self, _: &str) {
        self.client.until_end().await;
    }
}

struct OverAmqp {
    client: AmqpClient,
    events: u32,
    commands: u32,
    twin: TwinLinks,
    calls: u32,
    answers: u32,
    /// The delivery of the last command.
    command: u32,
}

impl Device for OverAmqp {
    async fn log_in(world: &World) -> Option<OverAmqp> {
        let mut client = world.client().await;
        client.cbs().await;
        if client.put_token(&world.token("a")).await != 200 {
            return None;
        }
        let events = client.sender("/devices/a/messages/events").await;
        let commands = client.receiver("/devices/a/messages/deviceBound", 10).await;
        let calls = client.receiver("/devices/a/methods/devicebound", 10).await;
        let answers = client.sender("/devices/a/methods/devicebound").await;
        let twin = twin_links(&mut client).await;
        let listen = twin_request("PUT", "/notifications/twin/properties/desired", "listen", None, "");
        client.give(0, twin.requests, 0, true, &listen).await;
        assert_eq!(reply(&mut client, &twin).await.1, Some(Value::Int(204)));
        // The leader hears that it takes calls.
        settle().await;
        Some(OverAmqp { client, events, commands, twin, calls, answers, command: 0 })
    }

    async fn say(&mut self, text: &str) {
        assert_eq!(self.client.deliver(self.events, &data(text)).await, "accepted");
    }

    async fn twin(&mut self, patch: Option<&str>) -> (i64, String) {
        let request = match patch {
            Some(patch) => twin_request("PATCH", "/properties/reported", "id", None, patch),
            None => twin_request("GET", "", "id", None, ""),
        };
        self.client.give(0, self.twin.requests, 0, true, &request).await;
        let (id, status, _, text) = reply(&mut self.client, &self.twin).await;
        assert_eq!(id.as_deref(), Some("id"));
        (status.unwrap().as_i64().unwrap(), text)
    }

    async fn desired(&mut self) -> String {
        let (id, _, _, text) = reply(&mut self.client, &self.twin).await;
        assert_eq!(id, None);
        text
    }

    async fn command(&mut self) -> String {
        let (id, _, payload) = self.client.delivery(self.commands).await;
        self.command = id;
        body(&payload)
    }

    async fn word(&mut self, _: &World, word: Word) {
        let state = match word {
            Word::Complete => DeliveryState::Accepted,
            Word::GiveBack => DeliveryState::Released,
            Word::Reject => DeliveryState::Rejected(None),
        };
        self.client.dispose(self.command, true, state).await;
    }

    async fn answer(&mut self, status: i32, text: &str) -> (String, String) {
        let (_, _, payload) = self.client.delivery(self.calls).await;
        let call = Message::parse(&payload).unwrap();
        let id = call.properties().unwrap().correlation_id;
        let name = call.application_properties.get("IoThub-methodname").unwrap();
        let name = name.as_text().unwrap().to_owned();
        let answer = message(|w| {
            w.properties(&Properties { correlation_id: id, ..Properties::default() })
                .application_properties(|w| {
                    w.string("IoThub-status");
                    w.int(status);
                })
                .data(text.as_bytes());
        });
        assert_eq!(self.client.deliver(self.answers, &answer).await, "accepted");
        (name, body(&payload))
    }

    async fn ended(mut self, condition: &str) {
        assert_eq!(self.client.detached(self.events).await, condition);
    }
}

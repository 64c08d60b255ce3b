//! Conversations of SDKs that no test runs, as `tests/exchanges` has them: packets are sent as those clients send them,
//! and the answers are compared word by word. The forms of lines stand in the README beside them.

use std::collections::VecDeque;
use std::time::Duration;

use fleetline_devices::{
    AuthKind, AuthRow, CommandRow, Condition, DeviceKey, DeviceSpec, Op, PatchTwin, PutDevice, SendCommand,
    SystemPropertyRow,
};
use fleetline_hub::devices::hub::{MethodAnswer, MethodCall};
use fleetline_iothub::bag::SystemProperty;
use fleetline_mqtt::{Connect, QoS, Version};
use tokio::task::JoinHandle;

use crate::integration::client::{Client, publish_with, settle};
use crate::integration::world::{DEVICE_KEY, World};

/// The state of a conversation so far.
struct Play {
    world: World,
    client: Client,
    /// The identity of the client.
    key: DeviceKey,
    calls: VecDeque<JoinHandle<MethodAnswer>>,
    /// The request IDs of all method calls so far.
    rids: Vec<i32>,
    /// The number before the hub's first packet ID on this connection. Transcripts count the hub's IDs from 1.
    id_base: Option<u16>,
}

fn key_of(id: &str) -> DeviceKey {
    match id.split_once('/') {
        Some((device, module)) => DeviceKey::module(device, module),
        None => DeviceKey::device(id),
    }
}

/// Whether `text` is `pattern`, in which `…` stands for anything.
fn matches_pattern(pattern: &str, text: &str) -> bool {
    let parts: Vec<&str> = pattern.split('…').collect();
    let [first, middle @ .., last] = parts.as_slice() else { return pattern == text };
    let Some(mut rest) = text.strip_prefix(first).and_then(|rest| rest.strip_suffix(last)) else {
        return false;
    };
    middle.iter().all(|part| match rest.split_once(part) {
        Some((_, behind)) => {
            rest = behind;
            true
        }
        None => false,
    })
}

impl Play {
    async fn new() -> Play {
        let world = World::new().await;
        let key = DeviceKey::module("a", "m");
        let auth = AuthRow {
            kind: AuthKind::Sas as i32,
            primary_key: DEVICE_KEY.into(),
            secondary_key: DEVICE_KEY.into(),
            ..AuthRow::default()
        };
        let spec = DeviceSpec { auth, ..DeviceSpec::default() };
        let put =
            PutDevice { key: key.clone(), spec, condition: Condition::absent(), ..PutDevice::default() };
        world.hub.apply_to(&key, Op::PutDevice(put));
        let client = world.open();
        Play { world, client, key, calls: VecDeque::new(), rids: Vec::new(), id_base: None }
    }

    async fn connect(&mut self, line: &str) {
        let (options, user) = line.split_once(" user=").unwrap();
        let mut words = options.split(' ');
        let id = words.next().unwrap();
        let mut option = |name: &str| words.next().unwrap().strip_prefix(name).unwrap();
        let clean = option("clean=") == "1";
        let keep = option("keep=").parse().unwrap();
        let token = self.world.token(option("token="), 3600);
        let mut connect = Connect::new(Version::V311, id);
        (connect.clean_start, connect.keep_alive) = (clean, keep);
        (connect.username, connect.password) = (Some(user), Some(token.as_bytes()));
        self.client = self.world.open();
        self.client.connect(&connect).await;
        self.key = key_of(id);
        self.id_base = None;
    }

    async fn say(&mut self, what: &str, rest: &str) {
        match what {
            "connect" => self.connect(rest).await,
            "subscribe" => {
                let (id, filters) = rest.split_once(' ').unwrap();
                let filters: Vec<(&str, QoS)> = filters
                    .split(' ')
                    .map(|filter| match filter.rsplit_once('=').unwrap() {
                        (filter, "0") => (filter, QoS::AtMostOnce),
                        (filter, _) => (filter, QoS::AtLeastOnce),
                    })
                    .collect();
                self.client.send_subscribe(id.parse().unwrap(), &filters).await;
            }
            "publish" => {
                let (head, body) = rest.split_once(" |").unwrap();
                let (dup, head) = head.strip_prefix("dup ").map_or((false, head), |head| (true, head));
                let (id, topic) = head.split_once(' ').unwrap();
                let body = body.trim_start().as_bytes();
                let packet =
                    publish_with(Version::V311, topic, body, id.parse().unwrap(), |packet| packet.dup = dup);
                self.client.send(&packet).await;
            }
            "puback" => self.client.puback(self.id_base.unwrap_or(0) + rest.parse::<u16>().unwrap()).await,
            "ping" => self.client.send(&[0xc0, 0]).await,
            "disconnect" => self.client.disconnect(0).await,
            _ => panic!("{what}"),
        }
    }

    async fn serve(&mut self, what: &str, rest: &str) {
        let hub = &self.world.hub;
        match what {
            "command" => {
                let (head, body) = rest.split_once(" | ").unwrap();
                let mut words = head.split(' ');
                let key = key_of(words.next().unwrap());
                let system = words.map(|word| {
                    let (name, value) = word.split_once('=').unwrap();
                    let id = SystemProperty::from_mqtt_key(name).unwrap().number();
                    SystemPropertyRow { id: id.into(), value: value.to_owned() }
                });
                let body = body.as_bytes().to_vec().into();
                let command = CommandRow { body, system: system.collect(), ..CommandRow::default() };
                hub.apply_to(&key, Op::SendCommand(SendCommand { key: key.clone(), command }));
            }
            "desired" => {
                let key = self.key.clone();
                let condition = Condition::any();
                let desired = rest.as_bytes().to_vec().into();
                let patch = PatchTwin { key, desired, condition, ..PatchTwin::default() };
                hub.apply_to(&self.key, Op::PatchTwin(patch));
            }
            "call" => {
                let (name, payload) = rest.split_once(' ').unwrap();
                let session = hub.view(&self.key).session.unwrap();
                let call = MethodCall {
                    key: self.key.clone(),
                    place: session.place,
                    epoch: session.epoch,
                    name: name.to_owned(),
                    payload: payload.as_bytes().to_vec().into(),
                    timeout_ms: 10_000,
                };
                let connections = self.world.connections.clone();
                self.calls.push_back(tokio::spawn(async move { connections.call(call).await }));
            }
            "answered" => {
                let answer = self.calls.pop_front().unwrap().await.unwrap();
                let text = format!("{} {}", answer.status, String::from_utf8_lossy(&answer.payload));
                assert_eq!((answer.outcome, text.as_str()), (MethodAnswer::DONE, rest));
            }
            "restart" => self.world.restart(true).await,
            "kill" => self.world.restart(false).await,
            "expiry" => loop {
                self.say("ping", "").await;
                assert_eq!(self.client.next().await, "pingresp");
                let pause = Duration::from_secs(20);
                if let Ok(line) = tokio::time::timeout(pause, self.client.next()).await {
                    assert_eq!(line, "end");
                    break;
                }
            },
            "stored" => {
                let record = hub.records().pop().unwrap();
                let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
                let mut found: String = record
                    .properties()
                    .map(|(name, value)| format!("{}={} ", text(&name), text(&value)))
                    .collect();
                found.push_str(&format!("| {}", text(&record.body)));
                assert_eq!(found, rest);
            }
            _ => panic!("{what}"),
        }
    }

    fn renumbered(&mut self, line: String) -> String {
        let publish = line.strip_prefix("publish ").and_then(|rest| rest.split_once(' '));
        let Some((id, rest)) = publish.filter(|(id, _)| *id != "0") else { return line };
        let id: u16 = id.parse().unwrap();
        format!("publish {} {rest}", id - *self.id_base.get_or_insert(id - 1))
    }

    async fn line(&mut self, line: &str) {
        let (side, rest) = line.split_once(' ').unwrap();
        let (what, argument) = rest.split_once(' ').unwrap_or((rest, ""));
        match side {
            "#" => {}
            ">" => {
                let rid = self.rids.last().map(i32::to_string).unwrap_or_default();
                self.say(what, &argument.replace("{rid}", &rid)).await;
            }
            "=" => self.serve(what, argument).await,
            "<" => {
                let received = self.client.next().await;
                let received = self.renumbered(received);
                assert!(
                    matches_pattern(&rest.replace("{rid}", "…"), &received),
                    "expected: {rest}\n    came: {received}"
                );
                if let Some((before, _)) = rest.split_once("{rid}") {
                    let rid: i32 = received[before.len()..].split(' ').next().unwrap().parse().unwrap();
                    assert!(!self.rids.contains(&rid), "the request ID {rid} is used twice");
                    self.rids.push(rid);
                }
            }
            _ => panic!("{line}"),
        }
    }
}

async fn play(text: &str) {
    let mut play = Play::new().await;
    for line in text.lines() {
        play.line(line).await;
    }
    // No further packet arrives, and no connection is left.
    settle().await;
    assert!(play.calls.is_empty());
    assert_eq!(play.world.hub.view(&DeviceKey::device("a")).commands, 0);
    assert_eq!(play.world.context.connections(), 0);
}

#[tokio::test(start_paused = true)]
async fn csharp() {
    play(include_str!("../exchanges/csharp.txt")).await;
}

#[tokio::test(start_paused = true)]
async fn c() {
    play(include_str!("../exchanges/c.txt")).await;
}

#[tokio::test(start_paused = true)]
async fn go() {
    play(include_str!("../exchanges/go.txt")).await;
}

/// The pattern matcher rejects texts that don't match.
#[test]
fn the_pattern_matcher_rejects_other_texts() {
    for (pattern, text, fit) in [
        ("a", "a", true),
        ("a", "ab", false),
        ("a…", "a", true),
        ("a…c…e", "abcde", true),
        ("a…c…e", "abde", false),
        ("a…e", "abcd", false),
    ] {
        assert_eq!(matches_pattern(pattern, text), fit, "{pattern} {text}");
    }
}

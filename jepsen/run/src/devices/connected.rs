//! Devices over MQTT: telemetry at QoS 1, takeovers, and methods that services call.
//!
//! ```text
//!   device ──┬─ new link ── node 2     sends again what the old one left unanswered, then goes on
//!            └─ old link ── node 1     may stay open: nothing of it is accepted any more
//!   service ── POST …/methods ── any node     reaches the device once at the most
//! ```
//! All records go to the journalled partition, where the checker knows the rules of devices that connect.
//!
//! Some have TLS (`tls.rs`) or QUIC (`quic.rs`). Not here: commands, see `commands.rs`.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use fleetline_checker::{Kind, Outcome, Record, hash_bytes};
use fleetline_cli::Call;
use http::Method;
use rumqttc::{AsyncClient, Event, EventLoop, MqttOptions, Outgoing, Packet, Publish, QoS};
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use super::{Answer, Asker, RETRY_DELAY, begin};
use crate::load::{JOURNALLED, Shared};
use crate::random::Random;

/// Records without an acknowledgement at the most, for each link.
const OPEN_MAX: u16 = 16;
/// How long a connection may take before another node is tried.
const CONNECT_WITHIN: Duration = Duration::from_secs(5);
/// A silent node is noticed after twice this.
const KEEP_ALIVE: Duration = Duration::from_secs(3);
/// How long a link is used, in ms.
pub(super) const USED: std::ops::Range<u64> = 500..20_000;
/// How long one goes on that was replaced, unless its node ends it.
const REPLACED_CONNECTION_LIFETIME: Duration = Duration::from_secs(5);
/// Where calls come from, and how a device answers.
pub(super) const CALLS: &str = "$iothub/methods/POST/";
pub(super) const ANSWERS: &str = "$iothub/methods/res/200/?$rid=";

/// How a device logs in.
#[derive(Clone, Debug)]
pub(super) struct Login {
    pub(super) device: String,
    pub(super) user: String,
    pub(super) password: String,
}

/// The state that the links of a device share.
#[derive(Clone)]
pub(super) struct Device {
    pub(super) shared: Shared,
    pub(super) login: Arc<Login>,
    /// The number of its next record.
    next: Arc<AtomicU64>,
    /// Between two records.
    pub(super) every: Duration,
    /// Counts its acknowledged MQTT messages. Several devices can share it.
    acked: Arc<AtomicU64>,
}

impl Device {
    pub(super) fn new(shared: &Shared, login: Login, every: Duration) -> Device {
        Device {
            shared: shared.clone(),
            login: Arc::new(login),
            next: Arc::default(),
            every,
            acked: Arc::default(),
        }
    }

    /// The same device, which adds its acknowledged messages to `acked`.
    pub(super) fn counted_in(self, acked: Arc<AtomicU64>) -> Device {
        Device { acked, ..self }
    }

    /// The text of its next record.
    pub(super) fn next_text(&self) -> String {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        format!("{}/{number}", self.login.device)
    }

    pub(super) fn record(&self, kind: Kind, process: u32) -> Record {
        Record { key: hash_bytes(self.login.device.as_bytes()), ..Record::new(kind, process, JOURNALLED.0) }
    }
}

/// Connects, sends and answers as a device until told to stop: now to this node, now to that.
pub(super) async fn live(device: Device, nodes: Vec<SocketAddr>, mut random: Random) {
    let mut unanswered: Vec<String> = Vec::new();
    let mut replaced = JoinSet::new();
    while !*device.shared.stop.borrow() {
        let Some(node) = random.pick(&nodes) else { return };
        let Some((mut link, mut events)) = Link::connect(&device, *node).await else {
            sleep(RETRY_DELAY).await;
            continue;
        };
        unanswered.drain(..).for_each(|text| link.send(text));
        let is_there = link.run(&mut events, Duration::from_millis(random.within(USED))).await;
        unanswered = link.open.iter().map(|open| open.text.clone()).collect();
        if is_there && random.below(2) == 0 {
            link.is_replaced = true;
            replaced.spawn(async move { link.run(&mut events, REPLACED_CONNECTION_LIFETIME).await });
        }
    }
    while replaced.join_next().await.is_some() {}
}

/// A record that isn't acknowledged.
struct Open {
    text: String,
    invoke: u64,
    invoked: Instant,
    /// Its packet identifier, once it is in flight.
    id: Option<u16>,
}

/// One connection. Messages that are unanswered when it is dropped have an unknown outcome.
struct Link {
    device: Device,
    process: u32,
    client: AsyncClient,
    /// In the order of sending.
    open: VecDeque<Open>,
    /// Whether another one is to take its place.
    is_replaced: bool,
}

impl Link {
    async fn connect(device: &Device, node: SocketAddr) -> Option<(Link, EventLoop)> {
        let login = &device.login;
        let mut options = MqttOptions::new(&login.device, node.ip().to_string(), node.port());
        options.set_credentials(&login.user, &login.password);
        options.set_keep_alive(KEEP_ALIVE).set_clean_session(true).set_inflight(OPEN_MAX);
        let (client, mut events) = AsyncClient::new(options, 4 * usize::from(OPEN_MAX));
        let (process, invoke) = begin(&device.shared);
        let greeted = timeout(CONNECT_WITHIN, events.poll()).await;
        let accepted = matches!(greeted, Ok(Ok(Event::Incoming(Packet::ConnAck(_)))));
        let outcome = if accepted { Outcome::Ok } else { Outcome::Unknown };
        let connect = Record { outcome, ..device.record(Kind::Connect, process) };
        device.shared.journal.lock().complete(invoke, connect);
        client.try_subscribe(format!("{CALLS}#"), QoS::AtMostOnce).ok().filter(|()| accepted)?;
        let device = device.clone();
        let open = VecDeque::new();
        Some((Link { device, process, client, open, is_replaced: false }, events))
    }

    /// Hands a record over, unless too many are open.
    fn send(&mut self, text: String) {
        let topic = format!("devices/{}/messages/events/", self.device.login.device);
        if self.open.len() < 2 * usize::from(OPEN_MAX)
            && self.client.try_publish(topic, QoS::AtLeastOnce, false, text.as_bytes()).is_ok()
        {
            let invoke = self.device.shared.journal.lock().now();
            self.open.push_back(Open { text, invoke, invoked: Instant::now(), id: None });
        }
    }

    /// Sends and answers for so long. Gives whether the connection is still there then.
    async fn run(&mut self, events: &mut EventLoop, lasts: Duration) -> bool {
        let end = Instant::now() + lasts;
        let mut due = interval(self.device.every);
        due.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while Instant::now() < end && !*self.device.shared.stop.borrow() {
            // Polled to its end: what a dropped one was sending would be forgotten.
            let mut event = pin!(events.poll());
            let event = loop {
                tokio::select! {
                    event = &mut event => break event,
                    _ = due.tick() => {
                        self.send(self.device.next_text());
                    }
                }
            };
            let Ok(event) = event else { return false };
            self.take_in(event);
        }
        true
    }

    fn take_in(&mut self, event: Event) {
        match event {
            // Telemetry has an identifier, answers have none.
            Event::Outgoing(Outgoing::Publish(id)) if id > 0 => {
                if let Some(open) = self.open.iter_mut().find(|open| open.id.is_none()) {
                    open.id = Some(id);
                }
            }
            Event::Incoming(Packet::PubAck(ack)) => {
                let place = self.open.iter().position(|open| open.id == Some(ack.pkid));
                if let Some(open) = place.and_then(|place| self.open.remove(place)) {
                    self.sent(&open, Outcome::Ok);
                    self.device.acked.fetch_add(1, Ordering::Relaxed);
                    self.device.shared.timeline.acked(JOURNALLED.0, 1, open.invoked.elapsed());
                }
            }
            Event::Incoming(Packet::Publish(call)) => self.answer(&call),
            _ => {}
        }
    }

    /// Notes what became of a record.
    fn sent(&self, open: &Open, outcome: Outcome) {
        let value = hash_bytes(open.text.as_bytes());
        let send = Record { value, outcome, ..self.device.record(Kind::Send, self.process) };
        let mut journal = self.device.shared.journal.lock();
        journal.complete(open.invoke, send);
        if self.is_replaced && outcome == Outcome::Ok {
            journal.complete(open.invoke, self.device.record(Kind::Act, self.process));
        }
    }

    /// Answers a call of a method.
    fn answer(&self, call: &Publish) {
        let request = call.topic.strip_prefix(CALLS).and_then(|rest| rest.split_once("?$rid="));
        let number: Option<u64> = serde_json::from_slice(&call.payload).ok();
        let (Some((_, request)), Some(number)) = (request, number) else {
            return self.device.shared.timeline.error("a call that nobody made reached a device");
        };
        let answer = format!("{number} by {}", self.process);
        let called = call_record(Kind::Called, self.process, &self.device.login.device, number);
        let called = Record { value: hash_bytes(answer.as_bytes()), ..called };
        let mut journal = self.device.shared.journal.lock();
        let invoke = journal.now();
        journal.complete(invoke, called);
        let answer = json!({ "answer": answer }).to_string();
        // When too much is open it isn't sent: the caller is told that nobody answered.
        drop(self.client.try_publish(format!("{ANSWERS}{request}"), QoS::AtMostOnce, false, answer));
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        for open in std::mem::take(&mut self.open) {
            self.sent(&open, Outcome::Unknown);
        }
    }
}

/// Either side of a call. Its key includes the device, so a call that reaches another device counts as made by nobody.
fn call_record(kind: Kind, process: u32, device: &str, number: u64) -> Record {
    let key = hash_bytes(format!("{device}/{number}").as_bytes());
    Record { key, ..Record::new(kind, process, JOURNALLED.0) }
}

/// Calls methods of `devices` until told to stop. `numbers` are its own among all who call.
pub(super) async fn call(
    shared: Shared,
    mut asker: Asker,
    devices: Vec<String>,
    numbers: impl Iterator<Item = u64>,
    mut random: Random,
) {
    for number in numbers {
        sleep(3 * shared.pause).await;
        let Some(device) = random.pick(&devices).filter(|_| !*shared.stop.borrow()) else { return };
        let body = json!({ "methodName": "count", "payload": number, "responseTimeoutInSeconds": 5 });
        let call = Call::new(Method::POST, &["twins", device, "methods"]).json(&body);
        let (process, invoke) = begin(&shared);
        let answer = asker.ask(call).await;
        let outcome = answer.outcome();
        let response = match answer {
            Answer::Done(reply) => reply.json().ok(),
            _ => None,
        };
        let text = response.as_ref().and_then(|reply| reply["payload"]["answer"].as_str());
        let value = text.map_or(0, |text| hash_bytes(text.as_bytes()));
        let call = call_record(Kind::Call, process, device, number);
        shared.journal.lock().complete(invoke, Record { value, outcome, ..call });
    }
}

#[cfg(test)]
mod tests {
    use fleetline_checker::{History, ViolationKind, method_violations};

    use super::*;

    #[test]
    fn a_call_that_reaches_another_device_is_found() {
        let violations = |reached: &str| {
            let call = Record { invoke: 1, complete: 4, ..call_record(Kind::Call, 1, "pump", 7) };
            let called = Record { invoke: 2, complete: 2, ..call_record(Kind::Called, 2, reached, 7) };
            method_violations(&History::from_records(vec![call, called]))
        };
        assert!(violations("pump").is_empty());
        assert!(violations("valve").iter().any(|found| found.kind == ViolationKind::PhantomCall));
    }
}

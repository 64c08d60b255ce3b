//! A client of MQTT 3.1.1 whose session outlives its connections, as the standard wants it to be. Campaigns and the
//! simulation use it, each over a [`Door`] of its own.
//!
//! Written here because the session itself is under test: the usual library forgets on a reconnection which messages of
//! QoS 2 it has, and uses packet ids again that aren't done.
//!
//! Invariants: an id is free once its message is done ([MQTT-2.3.1-4]); behind a reconnection everything open is sent again
//! in its order ([MQTT-4.4.0-1]); a message of QoS 2 is given once, until it is released ([MQTT-4.3.3-2]); it subscribes
//! again only where the server has no session of it.
//!
//! Not here: other versions, wills, more than one filter.
#![deny(missing_docs)]

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::time::Duration;

use fleetline_mqtt::{
    Connect, ConnectProperties, Limits, Packet, PacketId, Publish, QoS, SubscribeOptions, Version, decode,
    encode, frame_len, reason,
};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// Messages in flight, at the most.
const OPEN_MAX: usize = 100;
const KEEP_ALIVE_SECS: u16 = 5;
/// How often it says that it is there, and how long silence may last.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(2);
const IDLE_TIMEOUT: Duration = Duration::from_secs(6);
/// Between two connections.
const RECONNECT_DELAY: Duration = Duration::from_millis(50);
const SUBSCRIBE: PacketId = PacketId::MAX;

/// The way to a server.
pub trait Door: Clone + Send + 'static {
    /// A connection.
    type Io: AsyncRead + AsyncWrite + Unpin + Send + 'static;

    /// Connects, if somebody is there.
    fn open(self) -> impl Future<Output = Option<Self::Io>> + Send;
}

/// A message of a topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// The topic.
    pub topic: String,
    /// The message's text.
    pub text: String,
}

/// An event of the session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The subscription stands.
    Subscribed,
    /// A message has come.
    Came(Message),
    /// The same, because its topic retains it.
    Kept(Message),
    /// A message that was published is acknowledged.
    Done(String),
}

struct Open {
    topic: String,
    text: String,
    qos: QoS,
    retain: bool,
    /// Of QoS 2: the server has it.
    is_received: bool,
}

/// A connection, and whether the server knows the session.
type Connected<Io> = (Io, bool);

/// The client.
pub struct Session<D: Door> {
    name: String,
    password: &'static str,
    door: D,
    io: Option<D::Io>,
    /// How many connections it has had.
    connections: u64,
    /// The next connection, whoever asks meanwhile.
    connecting: Option<JoinHandle<Option<Connected<D::Io>>>>,
    input: Vec<u8>,
    output: Vec<u8>,
    filter: Option<(String, QoS)>,
    is_subscribed: bool,
    /// It answers messages of QoS 1.
    acknowledges: bool,
    /// By number in the order of publishing.
    open: BTreeMap<u64, (PacketId, Open)>,
    next: u64,
    last_id: u16,
    /// Of QoS 2, which the client has and which aren't released.
    held: HashSet<PacketId>,
    events: VecDeque<Event>,
    heard: Instant,
    last_sent: Instant,
}

impl<D: Door> Session<D> {
    /// Of this client; it connects when it is asked for what happens. Without a password it says nothing of who it is.
    pub fn new(name: String, password: &'static str, door: D) -> Session<D> {
        let now = Instant::now();
        Session {
            name,
            password,
            door,
            io: None,
            connections: 0,
            connecting: None,
            input: Vec::new(),
            output: Vec::new(),
            filter: None,
            is_subscribed: false,
            acknowledges: true,
            open: BTreeMap::new(),
            next: 0,
            last_id: 0,
            held: HashSet::new(),
            events: VecDeque::new(),
            heard: now,
            last_sent: now,
        }
    }

    /// Subscribes with its next connection.
    pub fn subscribe(&mut self, filter: &str, qos: QoS) {
        self.filter = Some((filter.to_owned(), qos));
    }

    /// From now on it acknowledges no message of QoS 1, but stays connected.
    pub fn stop_acknowledging(&mut self) {
        self.acknowledges = false;
    }

    /// Loses its connection. The server doesn't see that before what is given back is dropped.
    pub fn lose(&mut self) -> Option<D::Io> {
        self.io.take()
    }

    /// The number of its connection, while it has one.
    pub fn connection(&self) -> Option<u64> {
        self.io.as_ref().map(|_| self.connections)
    }

    /// Whether one more may be published.
    pub fn has_room(&self) -> bool {
        self.open.len() < OPEN_MAX
    }

    /// Whether all that was published is acknowledged, and all that has happened was told.
    pub fn is_done(&self) -> bool {
        self.open.is_empty() && self.events.is_empty()
    }

    /// Publishes, now or once there is a connection. Nobody waits for a message of QoS 0: without a connection it is lost.
    pub fn publish(&mut self, topic: &str, qos: QoS, retain: bool, text: String) {
        if qos == QoS::AtMostOnce {
            let publish = Publish { qos, retain, topic, payload: text.as_bytes(), ..Publish::default() };
            if self.io.is_some() {
                // Tests send what fits.
                drop(encode::publish(&mut self.output, Version::V311, &publish));
            }
            return;
        }
        let id = loop {
            self.last_id = self.last_id % 1000 + 1;
            let is_free = |id: &PacketId| self.open.values().all(|(open, _)| open != id);
            if let Some(id) = PacketId::new(self.last_id).filter(is_free) {
                break id;
            }
        };
        let open = Open { topic: topic.to_owned(), text, qos, retain, is_received: false };
        if self.io.is_some() {
            put(&mut self.output, id, &open, false);
        }
        self.open.insert(self.next, (id, open));
        self.next += 1;
    }

    /// Waits for the next event. May be given up at any time, and asked again.
    pub async fn next(&mut self) -> Event {
        loop {
            if let Some(event) = self.events.pop_front() {
                return event;
            }
            if self.io.is_none() {
                let name = self.name.clone();
                let password = self.password;
                let door = self.door.clone();
                let connecting = self.connecting.get_or_insert_with(|| {
                    tokio::spawn(async move {
                        sleep(RECONNECT_DELAY).await;
                        timeout(IDLE_TIMEOUT, connect(&name, password, door)).await.ok()?
                    })
                });
                let io = connecting.await;
                self.connecting = None;
                if let Ok(Some((io, is_known))) = io {
                    self.begin(io, is_known);
                }
                continue;
            }
            if self.turn().await.is_none() {
                self.io = None;
            }
        }
    }

    /// Sends again what is open, in its order.
    fn begin(&mut self, io: D::Io, is_known: bool) {
        (self.io, self.heard) = (Some(io), Instant::now());
        self.connections += 1;
        if !is_known {
            // [MQTT-3.2.2-2]: both start a new session.
            self.held.clear();
            self.is_subscribed = false;
        }
        self.input.clear();
        self.output.clear();
        if let Some((filter, qos)) = self.filter.as_ref().filter(|_| !self.is_subscribed) {
            let options = SubscribeOptions { qos: *qos, ..SubscribeOptions::default() };
            // A short filter fits.
            drop(encode::subscribe(&mut self.output, Version::V311, SUBSCRIBE, None, &[(filter, options)]));
        }
        for (id, open) in self.open.values() {
            if open.is_received {
                encode::pubrel(&mut self.output, Version::V311, *id, reason::SUCCESS)
            } else {
                put(&mut self.output, *id, open, true)
            }
        }
    }

    /// Writes what there is, reads what comes; `None` when the connection has ended.
    async fn turn(&mut self) -> Option<()> {
        let io = self.io.as_mut()?;
        while !self.output.is_empty() {
            let written = io.write(&self.output).await.ok().filter(|written| *written > 0)?;
            self.output.drain(..written);
            self.last_sent = Instant::now();
        }
        tokio::select! {
            read = io.read_buf(&mut self.input) => {
                read.ok().filter(|read| *read > 0)?;
                self.heard = Instant::now();
            }
            () = sleep_until(self.last_sent + KEEP_ALIVE_INTERVAL) => {
                encode::pingreq(&mut self.output);
                self.last_sent = Instant::now();
                (self.heard.elapsed() < IDLE_TIMEOUT).then_some(())?;
            }
        }
        let input = std::mem::take(&mut self.input);
        let limits = Limits::from_server();
        let mut at = 0;
        while let Some(length) = frame_len(&input[at..], &limits).ok()?.filter(|len| *len <= input.len() - at)
        {
            self.take_in(decode(&input[at..at + length], Some(Version::V311), &limits).ok()?);
            at += length;
        }
        self.input = input[at..].to_vec();
        Some(())
    }

    fn take_in(&mut self, packet: Packet<'_>) {
        let version = Version::V311;
        match packet {
            Packet::SubAck(ack) if ack.codes.iter().all(|code| *code < 0x80) => {
                self.is_subscribed = true;
                self.events.push_back(Event::Subscribed);
            }
            Packet::PubAck(ack) => self.done(ack.packet_id),
            Packet::PubComp(ack) => self.done(ack.packet_id),
            Packet::PubRec(ack) => {
                let open = self.open.values_mut().find(|(id, _)| *id == ack.packet_id);
                open.into_iter().for_each(|(_, open)| open.is_received = true);
                encode::pubrel(&mut self.output, version, ack.packet_id, reason::SUCCESS);
            }
            Packet::PubRel(ack) => {
                self.held.remove(&ack.packet_id);
                encode::pubcomp(&mut self.output, version, ack.packet_id, reason::SUCCESS);
            }
            Packet::Publish(publish) => {
                let is_new = match (publish.qos, publish.packet_id) {
                    (QoS::AtLeastOnce, Some(id)) => {
                        if self.acknowledges {
                            encode::puback(&mut self.output, version, id, reason::SUCCESS);
                        }
                        true
                    }
                    (QoS::ExactlyOnce, Some(id)) => {
                        encode::pubrec(&mut self.output, version, id, reason::SUCCESS);
                        self.held.insert(id)
                    }
                    _ => true,
                };
                if is_new {
                    let text = String::from_utf8_lossy(publish.payload).into_owned();
                    let message = Message { topic: publish.topic.to_owned(), text };
                    let event = if publish.retain { Event::Kept(message) } else { Event::Came(message) };
                    self.events.push_back(event);
                }
            }
            _ => {}
        }
    }

    fn done(&mut self, id: PacketId) {
        let number = self.open.iter().find(|(_, (open, _))| *open == id).map(|(number, _)| *number);
        if let Some((_, open)) = number.and_then(|number| self.open.remove(&number)) {
            self.events.push_back(Event::Done(open.text));
        }
    }
}

/// Connects and logs in.
async fn connect<D: Door>(name: &str, password: &str, door: D) -> Option<Connected<D::Io>> {
    let mut io = door.open().await?;
    let has_login = !password.is_empty();
    let connect = Connect {
        version: Version::V311,
        client_id: name,
        clean_start: false,
        keep_alive: KEEP_ALIVE_SECS,
        username: has_login.then_some(name),
        password: has_login.then_some(password.as_bytes()),
        will: None,
        properties: ConnectProperties::default(),
    };
    let mut output = Vec::new();
    encode::connect(&mut output, &connect).ok()?;
    io.write_all(&output).await.ok()?;
    let mut connack = [0; 4];
    io.read_exact(&mut connack).await.ok()?;
    (connack[0] == 0x20 && connack[3] == reason::SUCCESS).then_some((io, connack[2] & 1 == 1))
}

fn put(output: &mut Vec<u8>, id: PacketId, open: &Open, dup: bool) {
    let publish = Publish {
        dup,
        qos: open.qos,
        retain: open.retain,
        topic: &open.topic,
        packet_id: Some(id),
        payload: open.text.as_bytes(),
        ..Publish::default()
    };
    // A short text fits.
    drop(encode::publish(output, Version::V311, &publish));
}

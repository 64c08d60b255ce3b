//! Clients that publish a retained "online" message, and leave an "offline" will on the same topic, as many devices do.
//! A connection ends with a DISCONNECT, breaks, stays half-open on the server, or dies with its node.

use std::time::Duration;

use fleetline_checker::Outcome;
use fleetline_mqtt::{
    Connect, ConnectProperties, Limits, Packet, PacketId, Publish, QoS, Version, Will, decode, encode,
    frame_len, reason,
};
use fleetline_session::Door;
use fleetline_types::situation;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::RunContext;
use super::cluster::Balancer;
use super::seen::{Sent, WILLS, will_topic};
use crate::rng::Rng;

/// How long a server may take for an answer.
const REPLY_TIMEOUT: Duration = Duration::from_secs(6);
const KEEP_ALIVE_SECS: u16 = 5;
/// The delay of some wills, and the expiry of the clients' sessions, in seconds.
const DELAY_SECS: u32 = 3;
const SESSION_EXPIRY_SECS: u32 = 60;

/// The will of an ended connection, and its expected outcome.
struct PendingWill {
    sent: Sent,
    /// `None` if it is unknown whether the server has seen the CONNECT or the DISCONNECT.
    must_be_published: Option<bool>,
    /// The end of the will delay.
    delayed_until: Option<Instant>,
    /// A later connection attempt has an unknown outcome.
    may_have_reconnected: bool,
}

pub(super) fn start(run_context: &RunContext) -> Vec<JoinHandle<()>> {
    (0..WILLS).map(|number| tokio::spawn(run_client(run_context.clone(), number))).collect()
}

/// Runs one connection after another until the clients stop.
async fn run_client(run_context: RunContext, number: u64) {
    let mut rng = run_context.rng(4000 + number);
    let mut pending = Vec::new();
    let process = run_context.seen.process();
    for count in 0.. {
        if run_context.stopped() {
            break;
        }
        run_connection(&run_context, (number, count), process, &mut rng, &mut pending).await;
        let pause = if rng.below(2) == 0 { 500 } else { 6000 };
        sleep(Duration::from_millis(rng.below(pause))).await;
    }
    // Faults are over, and the client never comes back.
    for pending in pending {
        let outcome = pending.outcome(false);
        run_context.seen.record_published(&pending.sent, outcome, run_context.seen.stamp());
    }
}

impl PendingWill {
    /// The required outcome once the client has resumed its session, or never returns.
    fn outcome(&self, is_back: bool) -> Outcome {
        match (self.must_be_published, self.delayed_until) {
            (Some(false), _) => Outcome::Failed,
            (Some(true), Some(_)) if self.may_have_reconnected => Outcome::Unknown,
            // Back in time. A client that returns near the deadline may or may not have been too late.
            (Some(true), Some(until)) if is_back && Instant::now() < until => Outcome::Failed,
            (Some(true), Some(_)) if is_back => Outcome::Unknown,
            (Some(true), _) => Outcome::Ok,
            (None, _) => Outcome::Unknown,
        }
    }
}

/// Connects, publishes "online", waits, and ends the connection. `pending` holds the wills whose outcomes aren't
/// recorded yet.
async fn run_connection(
    run_context: &RunContext,
    (number, count): (u64, u64),
    process: u32,
    rng: &mut Rng,
    pending: &mut Vec<PendingWill>,
) {
    let seen = &run_context.seen;
    let topic = will_topic(number);
    let online = format!("will{number} {count} on");
    let offline = format!("will{number} {count} off");
    let delay = rng.below(2) as u32 * DELAY_SECS;
    // Each will is recorded under a separate process, because it may arrive after its client's next message.
    let will = |invoke: Option<u64>| {
        let mut sent = seen.begin_publish(seen.process(), &topic, &offline, 2, true);
        sent.publish.invoke = invoke.unwrap_or(sent.publish.invoke);
        sent
    };
    let begun = seen.stamp();
    let Some(io) = Balancer(run_context.cluster.clone()).open().await else { return };
    let mut connection = RawConnection::new(io);
    if connection.connect(&format!("will{number}"), &topic, &offline, delay).await.is_none() {
        pending.iter_mut().for_each(|pending| pending.may_have_reconnected = true);
        pending.push(PendingWill {
            sent: will(Some(begun)),
            must_be_published: None,
            delayed_until: None,
            may_have_reconnected: true,
        });
        return;
    }
    let before: Vec<(Outcome, PendingWill)> =
        pending.drain(..).map(|pending| (pending.outcome(true), pending)).collect();
    let birth = seen.begin_publish(process, &topic, &online, 1, true);
    let is_born = connection.publish(&topic, &online).await.is_some();
    for (outcome, before) in before {
        // The will may take effect until its client publishes the next message.
        seen.record_published(&before.sent, outcome, seen.stamp());
    }
    if is_born {
        seen.record_published(&birth, Outcome::Ok, seen.stamp());
    } else {
        seen.record_abandoned(&birth);
    }
    let ended =
        if is_born { connection.wait_for_close(Duration::from_millis(rng.below(3000))).await } else { true };
    let due = seen.stamp();
    let delayed_until = (delay > 0).then(|| Instant::now() + Duration::from_secs(delay.into()));
    let end = if ended { 1 } else { rng.below(3) };
    let must_be_published = match end {
        0 => {
            situation("a client with a will says good-bye");
            // The DISCONNECT has certainly arrived only if the server closes the connection.
            if connection.send_disconnect().await { Some(false) } else { None }
        }
        1 => Some(true),
        _ => {
            situation("a server learns late that a client with a will is gone");
            let io = connection.io;
            tokio::spawn(async move {
                sleep(Duration::from_secs(2)).await;
                drop(io);
            });
            Some(true)
        }
    };
    let due = due + u64::from(delay) * 1_000_000_000;
    pending.push(PendingWill {
        sent: will(Some(due)),
        must_be_published,
        delayed_until,
        may_have_reconnected: false,
    });
}

/// An MQTT 5 connection without a client library.
pub(super) struct RawConnection {
    io: DuplexStream,
    input: Vec<u8>,
}

impl RawConnection {
    pub(super) fn new(io: DuplexStream) -> RawConnection {
        RawConnection { io, input: Vec::new() }
    }

    /// Keeps the connection alive for `time`. Returns `false` if the server closes it.
    pub(super) async fn ping_for(&mut self, time: Duration) -> bool {
        let end = Instant::now() + time;
        let mut ping = Vec::new();
        encode::pingreq(&mut ping);
        while Instant::now() < end {
            sleep(Duration::from_secs(KEEP_ALIVE_SECS.into())).await;
            if self.request(&ping, |packet| matches!(packet, Packet::PingResp)).await.is_none() {
                return false;
            }
        }
        true
    }

    pub(super) async fn connect(&mut self, name: &str, topic: &str, offline: &str, delay: u32) -> Option<()> {
        let payload = offline.as_bytes();
        let qos = QoS::ExactlyOnce;
        let will = Will { topic, payload, qos, retain: true, delay, ..Will::default() };
        let connect = Connect {
            client_id: name,
            clean_start: false,
            keep_alive: KEEP_ALIVE_SECS,
            username: Some(name),
            will: Some(will),
            properties: ConnectProperties {
                session_expiry: SESSION_EXPIRY_SECS,
                ..ConnectProperties::default()
            },
            ..Connect::new(Version::V5, name)
        };
        let mut output = Vec::new();
        encode::connect(&mut output, &connect).ok()?;
        self.request(&output, |packet| matches!(packet, Packet::ConnAck(ack) if ack.code == reason::SUCCESS))
            .await
    }

    async fn publish(&mut self, topic: &str, text: &str) -> Option<()> {
        let publish = Publish {
            qos: QoS::AtLeastOnce,
            retain: true,
            topic,
            packet_id: PacketId::new(1),
            payload: text.as_bytes(),
            ..Publish::default()
        };
        let mut output = Vec::new();
        encode::publish(&mut output, Version::V5, &publish).ok()?;
        self.request(&output, |packet| matches!(packet, Packet::PubAck(_))).await
    }

    /// Sends a packet, and waits for the response. Returns `None` unless the response is `wanted`.
    async fn request(&mut self, output: &[u8], wanted: fn(&Packet<'_>) -> bool) -> Option<()> {
        self.io.write_all(output).await.ok()?;
        let answered = async {
            loop {
                let limits = Limits::from_server();
                if let Some(len) =
                    frame_len(&self.input, &limits).ok()?.filter(|len| self.input.len() >= *len)
                {
                    let packet: Vec<u8> = self.input.drain(..len).collect();
                    let packet = decode(&packet, Some(Version::V5), &limits).ok()?;
                    return wanted(&packet).then_some(());
                }
                self.io.read_buf(&mut self.input).await.ok().filter(|read| *read > 0)?;
            }
        };
        timeout(REPLY_TIMEOUT, answered).await.ok()?
    }

    /// Waits for at most `time`. Returns `true` if the server closes the connection.
    async fn wait_for_close(&mut self, time: Duration) -> bool {
        let ended = async { while let Ok(1..) = self.io.read_buf(&mut self.input).await {} };
        timeout(time, ended).await.is_ok()
    }

    /// Sends a DISCONNECT. Returns `true` if the server then closes the connection.
    async fn send_disconnect(&mut self) -> bool {
        let mut output = Vec::new();
        encode::disconnect(&mut output, Version::V5, reason::SUCCESS);
        self.io.write_all(&output).await.is_ok() && self.wait_for_close(REPLY_TIMEOUT).await
    }
}

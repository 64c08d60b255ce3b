//! The event loop of a device's connection.
//!
//! It is one future, which is polled when its socket, its link, its request or its timer is ready. It does all that it can,
//! writes once, and sleeps. Empty buffers are freed, so an idle connection holds little more than its session.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use fleetline_devices::Proof;
use fleetline_hub::devices::connections::{Link, Registered};
use fleetline_hub::devices::hub::MethodAnswer;
use fleetline_hub::devices::record_origin::Stamps;
use fleetline_hub::memory_pool::output::batch_bytes;
use fleetline_hub::session::{End, Ending};
use fleetline_hub::socket_io::{InputHandler, Stream, Wire};
use fleetline_hub::{session, socket_io};
use fleetline_iothub::errors::ErrorCode;
use fleetline_mqtt::{Version, encode, reason};
use fleetline_types::{PartitionId, TimestampMs};
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::time::{Instant, Sleep};

use super::login::Opened;
use super::session::{Done, Session, SessionLimits};
use super::session_end;
use super::telemetry::{Progress, Sink, handle};
use crate::close_reason::{Close, refused};
use crate::context::MqttContext;
use crate::limits::silence_allowed;
use crate::refusal_log::explain_device_fault;
use crate::token_expiry::TokenExpiry;

/// How long a closing connection waits for its last write.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long in-flight messages may take when the node stops.
const SHUTDOWN_ACK_TIMEOUT: Duration = Duration::from_secs(2);
/// The largest empty output buffer that a connection keeps while messages are in flight.
const BUSY_OUTPUT_BYTES_MAX: usize = 16 << 10;

/// A request that is in flight to the leader.
struct Running {
    /// It must be completed even if the connection ends.
    must_finish: bool,
    future: BoxFuture<'static, Result<Done, End>>,
}

/// A connection with an open session.
pub(crate) struct DeviceConnection<IO> {
    context: Arc<MqttContext>,
    wire: Wire<IO>,
    address: SocketAddr,
    registered: Registered,
    stamps: Stamps,
    proof: Option<Box<Proof>>,
    session: Session,
    partition: PartitionId,
    /// The beginning of a packet, or packets that have to wait.
    input: Vec<u8>,
    /// `input` holds a packet that waits for room.
    waits: bool,
    room: Option<BoxFuture<'static, ()>>,
    output: Vec<u8>,
    /// The unwritten bytes from which no further request is started. It is lower while many clients of the node don't read.
    output_bytes_max: usize,
    work: Option<Running>,
    last_received: Instant,
    idle_timeout: Duration,
    expires: Option<TokenExpiry>,
    /// The node is stopping. No more packets are accepted, and the connection ends after its last answer, or at this time.
    shutdown_deadline: Option<Instant>,
    timer: Pin<Box<Sleep>>,
}

impl<IO: Stream> DeviceConnection<IO> {
    pub(crate) fn new(
        context: Arc<MqttContext>,
        wire: Wire<IO>,
        address: SocketAddr,
        opened: Opened,
    ) -> DeviceConnection<IO> {
        let limits = SessionLimits {
            in_flight_max: context.limits.in_flight_max,
            deliveries_max: context.limits.deliveries_max.min(usize::from(opened.receive_maximum.max(1))),
            packet_bytes_max: opened.packet_bytes_max,
            is_sdk: opened.is_sdk,
            drops_early_calls: opened.is_node_sdk,
        };
        let key = opened.registered.link.key.clone();
        let partition = context.gateway.partition_of(&key.device);
        let now = Instant::now();
        // [MQTT-3.1.2-24]: one and a half times the keep-alive.
        let idle_timeout = match opened.keep_alive {
            0 => context.limits.silence_max,
            seconds => silence_allowed(seconds).min(context.limits.silence_max),
        };
        let expires =
            opened.expires.and_then(|until| TokenExpiry::new(&context, until, context.limits.expiry_grace));
        let first = expires.map_or(now + idle_timeout, |expires| expires.deadline.min(now + idle_timeout));
        let mut random = [0; 4];
        context.gateway.hub.random(&mut random);
        DeviceConnection {
            session: Session::new(opened.version, key, limits, &opened.session, u32::from_be_bytes(random)),
            registered: opened.registered,
            stamps: opened.stamps,
            proof: opened.proof,
            partition,
            waits: !opened.rest.is_empty(),
            input: opened.rest,
            room: None,
            output: Vec::new(),
            output_bytes_max: context.limits.output_bytes_max,
            work: None,
            last_received: now,
            idle_timeout,
            expires,
            shutdown_deadline: None,
            timer: Box::pin(tokio::time::sleep_until(first)),
            wire,
            context,
            address,
        }
    }

    /// Does all that can be done now; ready when the connection ends.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Close> {
        self.poll_all(cx).err().map_or(Poll::Pending, Poll::Ready)
    }

    fn poll_all(&mut self, cx: &mut Context<'_>) -> Result<(), Close> {
        self.output_bytes_max = self.context.limits.output_bytes_max.min(batch_bytes(self.wire.pool()));
        let mut acked;
        loop {
            self.check_link()?;
            let worked = self.poll_work(cx)?;
            let resumed = self.resume(cx)?;
            let read = socket_io::poll_read(self, cx)?;
            let stopped = self.is_stopped();
            acked = self.registered.link.acked();
            self.session.flush_acks(acked, &mut self.output);
            self.wire.poll_write(&mut self.output, cx)?;
            if self.shutdown_deadline.is_some() && self.session.is_acked(acked) {
                return Err(Close::error(reason::SERVER_SHUTTING_DOWN, "shutdown"));
            }
            let freed = stopped && !self.is_stopped();
            if !(worked || resumed || read || freed) {
                break;
            }
        }
        // A change since the link was checked must cause another poll.
        if self.registered.link.poll_changed(cx, acked).is_ready() {
            cx.waker().wake_by_ref();
        }
        self.poll_timer(cx)?;
        self.give_back();
        Ok(())
    }

    fn check_link(&mut self) -> Result<(), Close> {
        let link = self.registered.link.clone();
        if link.is_over() {
            return Err(Close::error(reason::SESSION_TAKEN_OVER, "session_over"));
        }
        let bits = link.take();
        if bits & Link::LAPSED != 0 {
            return Err(Close::error(reason::NOT_AUTHORIZED, "settings_changed"));
        }
        if bits & Link::SHUTDOWN != 0 && self.shutdown_deadline.is_none() {
            let shutdown_deadline = Instant::now() + SHUTDOWN_ACK_TIMEOUT;
            self.shutdown_deadline = Some(shutdown_deadline);
            self.timer.as_mut().reset(shutdown_deadline);
        }
        if bits & Link::CLOCK_STEPPED != 0 {
            self.expires = self.expires.and_then(|expires| expires.after_clock_step(&self.context));
            if let Some(expires) = self.expires.filter(|expires| expires.deadline < self.timer.deadline()) {
                self.timer.as_mut().reset(expires.deadline);
            }
        }
        if bits & Link::COMMANDS != 0 {
            self.session.want_commands();
        }
        if bits & Link::DESIRED != 0 {
            self.session.want_desired();
        }
        if bits & Link::METHODS != 0 {
            for job in link.take_methods() {
                if self.wire.left(&self.output) >= self.context.limits.output_bytes_max {
                    // Queue nothing more for a client that doesn't read.
                    drop(job.answer.send(MethodAnswer::without(MethodAnswer::BUSY)))
                } else {
                    self.session.on_method(job, &mut self.output)
                }
            }
        }
        Ok(())
    }

    /// Polls the request in flight, and starts the next request.
    fn poll_work(&mut self, cx: &mut Context<'_>) -> Result<bool, Close> {
        let mut worked = false;
        loop {
            if self.work.is_none() {
                if self.output_is_full() {
                    // Its answer would wait for a client that doesn't read.
                    return Ok(worked);
                }
                let Some(next) = self.session.next_work() else { return Ok(worked) };
                let hub = self.context.gateway.hub.clone();
                let link = self.registered.link.clone();
                let must_finish = next.must_finish();
                let future = Box::pin(session::perform(hub, self.partition, link, next));
                self.work = Some(Running { must_finish, future });
            }
            let Some(running) = self.work.as_mut() else { return Ok(worked) };
            match running.future.as_mut().poll(cx) {
                Poll::Pending => return Ok(worked),
                Poll::Ready(done) => {
                    self.work = None;
                    worked = true;
                    self.session.on_done(done?, &mut self.output)?;
                }
            }
        }
    }

    fn output_is_full(&self) -> bool {
        self.wire.left(&self.output) >= self.output_bytes_max
    }

    /// Whether reading is paused until output is written or requests finish.
    fn is_stopped(&self) -> bool {
        self.output_is_full() || !self.session.has_room()
    }

    /// Handles the packets that had to wait, if there may be room now.
    fn resume(&mut self, cx: &mut Context<'_>) -> Result<bool, Close> {
        if !self.waits || self.shutdown_deadline.is_some() || self.output_is_full() {
            return Ok(false);
        }
        if let Some(room) = self.room.as_mut() {
            if room.as_mut().poll(cx).is_pending() {
                return Ok(false);
            }
            self.room = None;
        }
        if !self.session.has_room() {
            return Ok(false);
        }
        let bytes = std::mem::take(&mut self.input);
        self.waits = false;
        self.handle_input(&bytes, cx)?;
        Ok(true)
    }

    /// Handles packets, and keeps what can't be handled yet.
    fn handle_input(&mut self, bytes: &[u8], cx: &mut Context<'_>) -> Result<(), Close> {
        let now = TimestampMs(self.context.gateway.hub.now_ms());
        let mut from = 0;
        loop {
            let sink = Sink {
                ingest: &self.context.gateway.ingest,
                partition: self.partition,
                link: &self.registered.link,
                stamps: &self.stamps,
                context: &self.context,
                address: self.address,
                now,
            };
            match handle(&mut self.session, &sink, &bytes[from..], &mut self.output)? {
                Progress::All(at) => {
                    self.input.extend_from_slice(&bytes[from + at..]);
                    return Ok(());
                }
                Progress::Blocked(at, partition_is_full) => {
                    from += at;
                    if partition_is_full && !self.wait_for_room(cx) {
                        continue;
                    }
                    self.input.extend_from_slice(&bytes[from..]);
                    self.waits = true;
                    return Ok(());
                }
            }
        }
    }

    /// Starts to wait for room in the partition, or for the device's rate limit. `false`: there is room already.
    fn wait_for_room(&mut self, cx: &mut Context<'_>) -> bool {
        let ingest = &self.context.gateway.ingest;
        let Some(mut room) = ingest.room_for(self.partition, &self.registered.link) else { return false };
        if room.as_mut().poll(cx).is_ready() {
            return false;
        }
        self.room = Some(room);
        true
    }

    fn poll_timer(&mut self, cx: &mut Context<'_>) -> Result<(), Close> {
        while self.timer.as_mut().poll(cx).is_ready() {
            let now = Instant::now();
            if (self.waits || !self.session.has_room()) && !self.output_is_full() {
                // The socket isn't read while packets wait for the partition, so the device can't show that it is alive.
                self.last_received = now;
            }
            if self.shutdown_deadline.is_some_and(|shutdown_deadline| shutdown_deadline <= now) {
                // SDKs wait for a missing answer for minutes, also after they have connected again.
                let text = "the node is stopping; the outcome of the request is unknown";
                let answer =
                    session::refusal(self.context.gateway.hub.as_ref(), ErrorCode::ServiceUnavailable, text);
                self.session.answer_open_requests(&answer, &mut self.output);
                return Err(Close::error(reason::SERVER_SHUTTING_DOWN, "shutdown"));
            }
            if self.expires.is_some_and(|expires| expires.deadline <= now) {
                return Err(Close::error(reason::MAXIMUM_CONNECT_TIME, "token_expired"));
            }
            let silent_at = self.last_received + self.idle_timeout;
            if silent_at <= now {
                return Err(Close::error(reason::KEEP_ALIVE_TIMEOUT, "keep_alive"));
            }
            let expires = self.expires.map(|expires| expires.deadline);
            let next = [expires, self.shutdown_deadline].into_iter().flatten().fold(silent_at, Instant::min);
            self.timer.as_mut().reset(next);
        }
        Ok(())
    }

    /// An idle connection keeps no buffers.
    fn give_back(&mut self) {
        if self.output.is_empty() && self.session.is_idle() {
            self.output = Vec::new();
            self.session.give_back();
        } else if self.output.is_empty() && self.output.capacity() > BUSY_OUTPUT_BYTES_MAX {
            self.output = Vec::new();
        }
        if self.input.is_empty() && self.input.capacity() > 0 {
            self.input = Vec::new();
        }
    }

    /// Tells the device why the connection ends, if its protocol version can, and ends the session.
    pub(crate) async fn end(mut self: Box<Self>, mut close: Close) {
        refused(close.why);
        self.registered.link.ends_because(close.disconnect_reason());
        if let Some(fault) = explain_device_fault(close.why) {
            self.context.report_device(&self.registered.link.key, self.address, &fault);
        }
        self.session.drop_methods();
        drop(self.registered.link.take_methods());
        tracing::trace!(device = self.session.key.text(), why = close.why, "connection ends");
        let hub = self.context.gateway.hub.clone();
        let needs_reason = self.session.version == Version::V5 || self.session.has_unsettled_command();
        if close.reason == reason::SESSION_TAKEN_OVER && needs_reason {
            let proof = self.proof.take();
            close.reason =
                session_end::reason_code(hub.as_ref(), self.partition, &self.registered.link, proof).await;
        }
        if self.session.version == Version::V5 && close.reason != reason::SUCCESS {
            encode::disconnect(&mut self.output, Version::V5, close.reason);
        }
        self.wire.finish(&self.output, CLOSE_TIMEOUT).await;
        let running = self.work.take().filter(|running| running.must_finish);
        let ending = Ending {
            running: running.map(|running| running.future.map(drop).boxed()),
            duties: self.session.take_duties(close.may_be_crash()),
            sent: self.session.sent(),
            graceful: close.graceful,
        };
        let link = &self.registered.link;
        let kept = close.expiry_secs;
        session::close_keeping(hub, self.partition, link, ending, kept).await;
    }
}

impl<IO: Stream> InputHandler for DeviceConnection<IO> {
    type Io = IO;
    type End = Close;

    fn wire(&mut self) -> &mut Wire<IO> {
        &mut self.wire
    }

    fn held_bytes(&self) -> usize {
        self.input.len()
    }

    fn has_room(&self) -> bool {
        !self.waits && !self.is_stopped()
    }

    fn received(&mut self, bytes: &[u8], cx: &mut Context<'_>) -> Result<(), Close> {
        self.last_received = Instant::now();
        if self.shutdown_deadline.is_some() {
            // The device sends unacknowledged messages again, to another node.
            return Ok(());
        }
        if self.input.is_empty() {
            return self.handle_input(bytes, cx);
        }
        let mut whole = std::mem::take(&mut self.input);
        whole.extend_from_slice(bytes);
        self.handle_input(&whole, cx)
    }
}

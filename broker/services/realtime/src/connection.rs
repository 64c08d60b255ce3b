//! The transport-independent part of a connection: its protocol session, its events and its outgoing messages.
//!
//! ```text
//!   websocket.rs              bytes of a WebSocket ─┐          ┌─► events: functions, upstreams
//!   long_polling.rs           POSTs and GETs ───────┤─► Core ──┤
//!                             outbox of the member ─┘          └─► joins, once the handshake is good
//! ```
//!
//! A connection is one task that owns a [`Core`]. The task feeds payloads in, calls [`Core::step`] until nothing
//! changes, writes the output, and sleeps. The connection joins its hub and its user's groups before it answers the
//! handshake, so it is reachable as soon as the client knows that it is open.
//!
//! Limits: while an event is being handled, at most [`backlog_max`](crate::RealtimeLimits::backlog_max) more wait, and
//! then reading stops ([`Core::is_busy`]). A resumable client gets messages as fast as it reads them. While it is
//! disconnected, messages wait once its replay buffer is full. The frames for one client alone are limited to
//! [`queue_bytes_max`](crate::RealtimeLimits::queue_bytes_max), plus the answer that exceeds the limit. Then nothing
//! is read or started, and a client that accepts nothing within the client timeout is dropped.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use fleetline_hub::memory_pool::MemoryPool;
use fleetline_realtime_protocol::negotiate::Transport;
use fleetline_realtime_protocol::session::{
    CloseReason, Event, Options, Output, Sent, Session, StatefulReconnect,
};
use fleetline_realtime_protocol::upstream::UpstreamEvent;
use fleetline_realtime_protocol::{Message, Protocol};
use futures::future::BoxFuture;

use crate::app_servers::AppServers;
use crate::client_events::{EventPayload, Events, Reply};
use crate::client_queue::End;
use crate::clock::{Clock, TokenExpiry};
use crate::log;
use crate::member::Member;
use crate::presence::{JoinFailed, Presence};
use crate::settings::Live;
use crate::stats::Stats;

mod calls;
mod client_streams;
pub(crate) mod long_polling;
mod relayed;
pub(crate) mod websocket;

use calls::Task;
use client_streams::Uploads;
use relayed::Relay;

/// How long a close request waits for earlier messages that the client doesn't read.
const END_WAIT_MS: u64 = 5_000;
/// Frames that may wait for a resumable client's socket. Further broadcasts stay in the outbox, so that the replay buffer evicts
/// only messages that were written long ago.
const FRAMES_AHEAD_MAX: usize = 64;

/// The result of the work in progress.
enum Done {
    Joined(Result<(), JoinFailed>),
    Delivered,
    Answer { id: String, reply: Reply },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Handshake,
    Joining,
    Open,
}

/// The state that all connections of a node share.
pub(crate) struct Shared {
    pub(crate) settings: Arc<Live>,
    pub(crate) presence: Arc<Presence>,
    pub(crate) events: Arc<Events>,
    pub(crate) app_servers: Arc<AppServers>,
    pub(crate) stats: Arc<Stats>,
    pub(crate) clock: Clock,
    pub(crate) pool: MemoryPool,
    pub(crate) backlog_max: usize,
    pub(crate) queue_bytes_max: usize,
    pub(crate) upload_bytes_max: usize,
}

impl Shared {
    /// Milliseconds of the clock of sessions and timers.
    pub(crate) fn now_ms(&self) -> u64 {
        self.clock.now_ms()
    }
}

/// The inputs for a new connection.
pub(crate) struct Start {
    pub(crate) shared: Arc<Shared>,
    pub(crate) member: Arc<Member>,
    pub(crate) options: Options,
    pub(crate) transport: Transport,
    pub(crate) reconnect: StatefulReconnect,
    /// Present if it has to end when its token expires.
    pub(crate) expiry: Option<Box<TokenExpiry>>,
}

/// A connection without its transport.
pub(crate) struct Core {
    shared: Arc<Shared>,
    member: Arc<Member>,
    session: Session,
    /// Present in default mode, where it takes the session's place.
    relay: Option<Box<Relay>>,
    protocol: Option<Protocol>,
    is_resumable: bool,
    phase: Phase,
    work: Option<BoxFuture<'static, Done>>,
    tasks: VecDeque<Task>,
    /// Calls that wait for streams of the client. Rare, so boxed.
    uploads: Option<Box<Uploads>>,
    /// An answer that waits until a resumable client is back. Rare, so boxed.
    stuck: Option<Box<(String, Reply)>>,
    /// The session's pending output, in order.
    out: VecDeque<Bytes>,
    /// Bytes of `out`.
    out_bytes: usize,
    /// Bytes that the transport has taken from `out` and not written.
    taken_bytes: usize,
    /// Since when its output has exceeded the limit without progress.
    over_since_ms: Option<u64>,
    ended: Option<CloseReason>,
    expiry: Option<Box<TokenExpiry>>,
    last_ping_ms: u64,
    keep_alive_ms: u64,
    client_timeout_ms: u64,
    /// When a close request stops waiting for earlier messages.
    end_at_ms: Option<u64>,
    /// Lets a shutdown wait for the disconnect event.
    _source: tokio::sync::watch::Receiver<()>,
}

impl Core {
    pub(crate) fn new(mut start: Start) -> Core {
        let now = start.shared.now_ms();
        if let Some(expiry) = &mut start.expiry {
            expiry.update(now);
        }
        Core {
            session: Session::new(start.options, start.transport, start.reconnect, now).evicting(),
            relay: start.member.tunnel.is_some().then(Box::default),
            _source: start.shared.events.sources.subscribe(),
            shared: start.shared,
            member: start.member,
            protocol: None,
            is_resumable: false,
            phase: Phase::Handshake,
            work: None,
            tasks: VecDeque::new(),
            uploads: None,
            stuck: None,
            out: VecDeque::new(),
            out_bytes: 0,
            taken_bytes: 0,
            over_since_ms: None,
            ended: None,
            expiry: start.expiry,
            last_ping_ms: now,
            keep_alive_ms: start.options.keep_alive_ms,
            client_timeout_ms: start.options.client_timeout_ms,
            end_at_ms: None,
        }
    }

    /// The protocol of its messages; JSON until the handshake names one.
    pub(crate) fn protocol(&self) -> Protocol {
        self.protocol.unwrap_or(Protocol::Json)
    }

    /// Whether the outbox may be written to its transport as it is.
    pub(crate) fn takes_broadcasts(&self) -> bool {
        self.phase == Phase::Open && !self.is_resumable && self.ended.is_none()
    }

    /// Whether it can come back on another socket.
    pub(crate) fn is_resumable(&self) -> bool {
        self.is_resumable
    }

    /// Whether nothing should be read for now.
    pub(crate) fn is_busy(&self) -> bool {
        self.phase == Phase::Joining
            || self.is_backed_up()
            || self.relay.as_deref().is_some_and(Relay::is_full)
    }

    fn is_backed_up(&self) -> bool {
        self.tasks.len() >= self.shared.backlog_max
    }

    /// Whether the frames for this client alone exceed their limit.
    pub(crate) fn is_over(&self) -> bool {
        self.out_bytes + self.taken_bytes > self.shared.queue_bytes_max
    }

    /// Why it ended. Write everything from [`Core::take_out`] first.
    pub(crate) fn ended(&self) -> Option<&CloseReason> {
        self.ended.as_ref()
    }

    /// The next thing to write. Nothing leaves between handshake and join.
    pub(crate) fn take_out(&mut self) -> Option<Bytes> {
        match self.phase {
            Phase::Joining => None,
            Phase::Handshake | Phase::Open => {
                let bytes = self.out.pop_front()?;
                self.out_bytes -= bytes.len();
                Some(bytes)
            }
        }
    }

    fn put_out(&mut self, bytes: Bytes) {
        self.out_bytes += bytes.len();
        self.out.push_back(bytes);
    }

    fn clear_out(&mut self) {
        self.out.clear();
        self.out_bytes = 0;
    }

    /// Whether something is to be written.
    pub(crate) fn has_out(&self) -> bool {
        self.phase != Phase::Joining && !self.out.is_empty()
    }

    /// Brings a payload of the transport.
    pub(crate) fn receive(&mut self, payload: Bytes) {
        match &mut self.relay {
            Some(relay) => relay.receive(payload),
            None => self.session.receive(self.shared.now_ms(), payload),
        }
    }

    /// Records a write: no ping is needed for a while, and the client is reading.
    pub(crate) fn on_written(&mut self) {
        self.last_ping_ms = self.shared.now_ms();
        self.over_since_ms = None;
        self.member.outbox.on_written();
        self.session.on_sent(self.last_ping_ms);
    }

    /// The socket is gone; ends the connection unless it can be resumed.
    pub(crate) fn on_socket_lost(&mut self) {
        self.clear_out();
        self.session.on_socket_lost(self.shared.now_ms());
    }

    /// Resumes on a new socket; `false` if the connection can't be resumed.
    pub(crate) fn on_new_socket(&mut self) -> bool {
        self.clear_out();
        self.session.on_new_socket(self.shared.now_ms()).is_ok()
    }

    /// The peer has violated the transport's protocol. The connection ends without a close message.
    pub(crate) fn on_broken(&mut self) {
        if self.ended.is_none() {
            self.ended = Some(CloseReason::SocketLost);
        }
    }

    /// When [`Core::step`] has to be called at the latest.
    pub(crate) fn deadline_ms(&self) -> Option<u64> {
        let ping = self.is_backed_up().then(|| self.last_ping_ms.saturating_add(self.keep_alive_ms));
        let over = self.over_since_ms.map(|since| since.saturating_add(self.client_timeout_ms));
        let session =
            self.session.deadline_ms().filter(|_| self.relay.is_none() || self.phase == Phase::Handshake);
        let expiry = self.expiry.as_ref().map(|expiry| expiry.due_ms());
        [session, expiry, self.end_at_ms, ping, over].into_iter().flatten().min()
    }

    /// Does everything that is possible now. Returns `true` if something changed, so that another step may do more.
    pub(crate) fn step(&mut self, cx: &mut Context<'_>) -> bool {
        if self.ended.is_some() {
            return false;
        }
        let now = self.shared.now_ms();
        if self.expiry.take_if(|expiry| expiry.update(now) <= now).is_some() {
            self.member.outbox.end(End::Expired);
        }
        if self.relay.is_some() {
            return self.step_relayed(cx, now);
        }
        self.keep_alive_behind_work(now);
        self.look_at_own_frames(now);
        self.session.on_deadline(now);
        let mut moved = self.poll_work(cx, now);
        moved |= self.drain(now);
        if self.is_resumable && self.phase == Phase::Open {
            moved |= self.push_broadcasts(now);
        }
        if self.stuck.is_some() && self.is_backed_up() {
            // The session isn't polled any more, so the client's return would go unnoticed.
            self.end_slow();
        }
        moved | self.look_for_end(cx, now)
    }

    /// Ends the connection on request, once the earlier messages are written or their time is up.
    fn look_for_end(&mut self, cx: &mut Context<'_>, now: u64) -> bool {
        let (end, waits) = self.member.outbox.ended(cx.waker());
        let Some(end) = end.filter(|_| self.ended.is_none() && self.phase != Phase::Joining) else {
            return false;
        };
        let at = *self.end_at_ms.get_or_insert(now.saturating_add(END_WAIT_MS));
        if waits && now < at && self.phase == Phase::Open {
            return false;
        }
        self.end_at_ms = None;
        self.close(end);
        // The connection ends even while its input isn't being read.
        self.stuck = None;
        while self.ended.is_none()
            && let Some(output) = self.session.poll(now)
        {
            self.on_output(output, now);
        }
        true
    }

    /// A session with waiting events isn't polled and sends no pings, so this sends a ping in its place.
    fn keep_alive_behind_work(&mut self, now: u64) {
        if !self.is_backed_up() || self.last_ping_ms.saturating_add(self.keep_alive_ms) > now {
            return;
        }
        self.last_ping_ms = now;
        if let Ok(ping) = Message::Ping.to_bytes(self.protocol()) {
            self.put_out(ping);
        }
        self.session.on_sent(now);
        // The client may be sending. It isn't read, because its earlier messages are waiting.
        self.session.receive(now, Bytes::new());
    }

    /// A client whose output exceeds the limit isn't read, so its silence doesn't count as a timeout. It times out if
    /// it accepts nothing.
    fn look_at_own_frames(&mut self, now: u64) {
        if !self.is_over() {
            self.over_since_ms = None;
            return;
        }
        let since = *self.over_since_ms.get_or_insert(now);
        if since.saturating_add(self.client_timeout_ms) <= now {
            self.over_since_ms = None;
            self.end_slow();
        }
        self.session.receive(now, Bytes::new());
    }

    fn end_slow(&mut self) {
        if self.member.outbox.end(End::Slow) {
            self.shared.stats.on_slow(&self.member);
        }
    }

    fn close(&mut self, end: End) {
        let (error, may_return) = match end {
            End::Slow => (Some("the client does not read fast enough".to_owned()), true),
            End::Ordered(reason) => (reason, false),
            End::Shutdown => (Some("the server is shutting down".to_owned()), true),
            // The app has sent its own close message, if it wanted one.
            End::Over if self.relay.is_some() && self.phase == Phase::Open => {
                self.ended = Some(CloseReason::ServerClosed);
                return;
            }
            End::Over => (None, false),
            End::Retry(reason) => {
                log::client_refused(&self.member, &reason);
                (Some(reason.to_owned()), true)
            }
            End::Expired => (Some("the access token has expired".to_owned()), true),
        };
        if self.relay.is_some() {
            self.close_relayed(error, may_return);
        } else {
            self.session.close(error, may_return);
        }
    }

    /// Takes the session's output while there is room for it.
    fn drain(&mut self, now: u64) -> bool {
        let mut moved = false;
        while self.ended.is_none() && !self.is_busy() {
            let Some(output) = self.session.poll(now) else { break };
            moved = true;
            self.on_output(output, now);
        }
        moved
    }

    fn on_output(&mut self, output: Output, now: u64) {
        match output {
            Output::Send(bytes) => {
                self.last_ping_ms = now;
                self.put_out(bytes);
            }
            Output::Event(event) => self.on_event(event),
            Output::Close(reason) => {
                if !matches!(
                    reason,
                    CloseReason::ServerClosed | CloseReason::ClientClosed { .. } | CloseReason::SocketLost
                ) {
                    log::client_refused(&self.member, &reason);
                }
                self.ended = Some(reason);
            }
        }
    }

    fn on_event(&mut self, event: Event) {
        match event {
            Event::Opened { protocol: Protocol::MessagePack, .. }
                if self.member.transport == Transport::ServerSentEvents =>
            {
                let error = "server-sent events carry text only";
                log::client_refused(&self.member, &error);
                self.session.close(Some(error.to_owned()), false);
            }
            Event::Opened { protocol, is_resumable } => {
                self.protocol = Some(protocol);
                self.is_resumable = is_resumable;
                self.member.set_resumable(is_resumable);
                self.phase = Phase::Joining;
                let shared = self.shared.clone();
                let member = self.member.clone();
                let join = async move { Done::Joined(shared.presence.join_hub(&member).await) };
                self.work = Some(Box::pin(join));
            }
            Event::Invocation(call) => self.on_call(call, false),
            Event::StreamInvocation(call) => self.on_call(call, true),
            Event::Drained => {
                if let Some(stuck) = self.stuck.take() {
                    let (id, reply) = *stuck;
                    self.answer(&id, reply);
                }
            }
            Event::StreamItem(item) => self.on_item(&item),
            Event::CompletionFromClient(completion) => self.on_completion(completion),
            // The items of a stream of ours are sent at once.
            Event::CancelInvocation { .. } => {}
            Event::Ping | Event::Ack { .. } | Event::Suspended | Event::Resumed => {}
        }
    }

    /// Continues the work in progress, and starts the next task.
    fn poll_work(&mut self, cx: &mut Context<'_>, now: u64) -> bool {
        let mut moved = false;
        loop {
            if self.work.is_none() && !self.begin_task() {
                return moved;
            }
            let Some(work) = self.work.as_mut() else { return moved };
            match Pin::new(work).poll(cx) {
                Poll::Pending => return moved,
                Poll::Ready(done) => {
                    self.work = None;
                    moved = true;
                    self.on_done(done, now);
                }
            }
        }
    }

    fn on_done(&mut self, done: Done, now: u64) {
        match done {
            Done::Delivered => {}
            Done::Answer { id, reply } => self.answer(&id, reply),
            Done::Joined(Ok(())) => {
                self.phase = Phase::Open;
                self.last_ping_ms = now;
                self.tasks.push_front(Task::Connected);
            }
            Done::Joined(Err(JoinFailed(error))) => {
                self.phase = Phase::Open;
                self.session.close(Some(error), true);
            }
        }
    }

    /// Hands broadcasts to the session of a resumable connection, which keeps them until they are
    /// acknowledged.
    fn push_broadcasts(&mut self, now: u64) -> bool {
        let mut moved = false;
        while self.out.len() < FRAMES_AHEAD_MAX
            && !self.is_over()
            && !self.is_busy()
            && self.member.outbox.take_if(|message| {
                message.encoded().is_none_or(|message| self.session.send(now, message) == Sent::Taken)
            })
        {
            moved = true;
            self.drain(now);
        }
        moved
    }

    /// Frees the buffers of an idle connection.
    pub(crate) fn give_back(&mut self) {
        if self.out.is_empty() && self.out.capacity() > 0 {
            self.out = VecDeque::new();
        }
    }

    /// Leaves the hub and all groups. The client's remaining calls still reach the user's code, followed by the
    /// disconnect event.
    pub(crate) async fn finish(mut self: Box<Self>) {
        self.member.outbox.close();
        self.member.mailbox.close();
        self.member.asked.close();
        self.shared.presence.leave(&self.member);
        if self.relay.is_some() {
            return self.finish_relayed().await;
        }
        if self.phase != Phase::Open {
            return;
        }
        if let Some(work) = self.work.take() {
            work.await;
        }
        while let Some(task) = self.tasks.pop_front() {
            if let Some(work) = self.work_of(task) {
                work.await;
            }
        }
        let event = UpstreamEvent::Disconnected { error: self.ended.as_ref().and_then(error_of) };
        if self.shared.events.wants(&self.member.hub, &event) {
            let member = self.member.clone();
            let protocol = self.protocol();
            let _ = self.shared.events.tell(EventPayload { member, protocol, event, is_stream: false }).await;
        }
    }
}

/// The error that the user's code gets for an unintended disconnect.
fn error_of(reason: &CloseReason) -> Option<String> {
    match reason {
        CloseReason::ServerClosed => None,
        CloseReason::ClientClosed { error } => error.clone(),
        // This is the normal end: clients close the socket without a message.
        CloseReason::SocketLost => None,
        reason => Some(reason.to_string()),
    }
}

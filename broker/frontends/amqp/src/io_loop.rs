//! A connection's I/O loop: socket reads and writes, wake-ups, requests and timers.
//!
//! It is a single future, which is polled when its socket, a device, a request or its timer is ready. It does all
//! possible work, writes the output, and sleeps.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use fleetline_amqp::{Error, condition};
use fleetline_devices::DisconnectReason;
use fleetline_hub::http::mount::PeerInfo;
use fleetline_hub::socket_io::{self, Broken, InputHandler, Stream, Wire};
use futures::StreamExt;
use futures::future::BoxFuture;
use tokio::time::{Instant, Sleep};

use crate::AmqpContext;
use crate::connection::{CONFIRM_WITHIN, Front};

/// The maximum number of results that are handled before the socket gets its turn.
const RESULTS_MAX: usize = 64;
/// How long a node that stops waits for the answers to the requests that it has accepted. The node ends soon after.
const LAST_ANSWERS: Duration = Duration::from_secs(2);
/// How long the last bytes may travel before a hang-up. Closing a socket with unread input discards its unsent output.
const LINGER: Duration = Duration::from_millis(250);

/// Why a connection ends, for the metric.
pub(crate) struct CloseReason(pub(crate) &'static str);

impl From<Broken> for CloseReason {
    fn from(broken: Broken) -> CloseReason {
        CloseReason(broken.why())
    }
}

/// A connection.
pub(crate) struct IoLoop<IO> {
    context: Arc<AmqpContext>,
    wire: Wire<IO>,
    front: Front,
    /// The beginning of a frame, or frames that have to wait.
    input: Vec<u8>,
    started: Instant,
    /// Resolves when the node starts to shut down.
    stopping: BoxFuture<'static, ()>,
    /// The deadline for the last answers.
    stop_at: Option<Instant>,
    /// Resolves when the hub's settings have changed and this connection should recheck them.
    review: BoxFuture<'static, ()>,
    /// The limit that paused reading when the loop last went to sleep.
    paused_by: Option<&'static str>,
    /// The deadline for the peer's `close`.
    close_deadline: Option<Instant>,
    timer: Pin<Box<Sleep>>,
}

impl<IO: Stream> IoLoop<IO> {
    pub(crate) fn new(context: Arc<AmqpContext>, io: IO, peer: PeerInfo) -> IoLoop<IO> {
        let now = Instant::now();
        let timer = Box::pin(tokio::time::sleep_until(now + context.limits.login_timeout));
        let mut stop = context.stop.subscribe();
        let closing = context.gateway.connections.closing();
        let is_late = closing.is_shut();
        let turn = closing.turn();
        let stopping = Box::pin(async move {
            // The sender lives as long as the context.
            let all = async { drop(stop.wait_for(|stop| *stop).await) };
            tokio::select! {
                () = turn, if !is_late => {}
                () = all, if !is_late => {}
                else => {}
            }
        });
        let review = Box::pin(context.gateway.connections.reviews().turn());
        IoLoop {
            front: Front::new(context.clone(), peer, 0),
            wire: Wire::within(context.gateway.hub.memory_pool(), io),
            context,
            input: Vec::new(),
            started: now,
            stopping,
            stop_at: None,
            review,
            paused_by: None,
            close_deadline: None,
            timer,
        }
    }

    fn now(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }

    /// Does all possible work. Returns the reason when the connection ends.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<CloseReason> {
        let output = self.front.shared.engine.output();
        if output.capacity() == 0 {
            *output = socket_io::buffer();
        }
        if let Err(reason) = self.poll_all(cx) {
            return Poll::Ready(reason);
        }
        self.front.count_read_ahead(self.wire.pool());
        let output = self.front.shared.engine.output();
        if output.is_empty() {
            socket_io::give_back(std::mem::take(output));
        }
        Poll::Pending
    }

    fn poll_all(&mut self, cx: &mut Context<'_>) -> Result<(), CloseReason> {
        self.front.shared.wake_queue.register(cx.waker());
        loop {
            self.poll_stopping(cx);
            self.poll_review(cx);
            self.poll_timer(cx)?;
            let woken = self.front.poll_woken();
            let worked = self.poll_requests(cx);
            let resumed = self.front.poll_parked(cx);
            let taken = self.handle_buffered();
            let read = socket_io::poll_read(self, cx)?;
            let sent = self.front.send_pending(self.wire.pool());
            let is_timer_stale = self.advance_stop();
            self.front.shared.log_errors();
            let unwritten = self.front.shared.engine.output_len();
            self.wire.poll_write(self.front.shared.engine.output(), cx)?;
            if let Some(why) = self.front.ended {
                return Err(CloseReason(why));
            }
            let freed = self.front.shared.engine.output_len() < unwritten;
            if !(woken || worked || resumed || taken || read || sent || is_timer_stale || freed) {
                self.count_pause();
                return Ok(());
            }
        }
    }

    /// Notices that the node is stopping. A client that is still logging in may finish first, because it could not
    /// interpret a close before its `open`.
    fn poll_stopping(&mut self, cx: &mut Context<'_>) {
        if !self.front.shared.is_stopping()
            && self.front.shared.engine.is_open()
            && self.stopping.as_mut().poll(cx).is_ready()
        {
            self.front.shared.begin_stop();
        }
    }

    /// Closes the connection of a node that stops, once the last answers are sent. Returns whether the timer has to be set again.
    fn advance_stop(&mut self) -> bool {
        if !self.front.shared.is_stopping() || self.front.shared.has_sent_close() {
            return false;
        }
        let is_new = self.stop_at.is_none();
        self.stop_at.get_or_insert_with(|| Instant::now() + LAST_ANSWERS);
        if !self.front.owes_answers() {
            self.front.finish_stop();
        }
        is_new || self.front.shared.has_sent_close()
    }

    fn poll_review(&mut self, cx: &mut Context<'_>) {
        while self.review.as_mut().poll(cx).is_ready() {
            self.review = Box::pin(self.context.gateway.connections.reviews().turn());
            self.front.review();
        }
    }

    /// Counts each pause in reading once, when the loop goes to sleep.
    fn count_pause(&mut self) {
        let paused_by = self.front.paused_by();
        if let Some(limit) = paused_by.filter(|_| self.paused_by.is_none()) {
            metrics::counter!("fleetline_amqp_stopped_total", "bound" => limit).increment(1);
        }
        self.paused_by = paused_by;
    }

    fn poll_requests(&mut self, cx: &mut Context<'_>) -> bool {
        let mut any = false;
        for _ in 0..RESULTS_MAX {
            let requests = &mut self.front.shared.requests;
            let first = requests.must_finish.poll_next_unpin(cx);
            let polled = match first {
                Poll::Ready(Some(_)) => first,
                _ => requests.cancellable.poll_next_unpin(cx),
            };
            let Poll::Ready(Some(done)) = polled else { return any };
            self.front.on_done(done);
            any = true;
        }
        any
    }

    /// Handles the buffered frames, and the events that requests have caused.
    fn handle_buffered(&mut self) -> bool {
        let bytes = std::mem::take(&mut self.input);
        let left = self.handle(&bytes);
        let any = left < bytes.len();
        self.input = bytes;
        let gone = self.input.len() - left;
        self.input.drain(..gone);
        socket_io::trim_within(self.wire.pool(), &mut self.input);
        any
    }

    /// Handles frames, and returns the number of unconsumed bytes at the end of `bytes`.
    fn handle(&mut self, bytes: &[u8]) -> usize {
        let now = self.now();
        let mut input = bytes;
        while !self.front.is_paused() && self.front.ended.is_none() {
            match self.front.shared.engine.next(now, &mut input) {
                Some(event) => self.front.on_event(event),
                None => break,
            }
        }
        input.len()
    }

    fn poll_timer(&mut self, cx: &mut Context<'_>) -> Result<(), CloseReason> {
        loop {
            let now = Instant::now();
            if self.front.shared.has_sent_close() && self.close_deadline.is_none() {
                // A peer that does not answer the close is disconnected after this time.
                self.close_deadline = Some(now + Front::CLOSE_TIMEOUT);
            }
            if !self.front.shared.has_sent_close() && self.stop_at.is_some_and(|until| until <= now) {
                self.front.finish_stop();
                continue;
            }
            if self.close_deadline.is_some_and(|until| until <= now) {
                return Err(CloseReason("stopped"));
            }
            if self.login_until().is_some_and(|until| until <= now) {
                // A client that keeps an idle connection opens a new one if it gets an error. Otherwise it would wait
                // on this connection.
                let text = match self.front.registration_timeout() {
                    Some(_) => "the device did not finish its registration in time",
                    None => "the client did not authenticate in time",
                };
                self.front.shared.close(Error::new(condition::CONNECTION_FORCED, text));
                return Err(CloseReason("login_timeout"));
            }
            let engine_now = self.now();
            if self.front.is_parked() {
                // Reading is paused while received messages wait for a partition, so the peer's silence must not
                // count as a timeout.
                self.front.shared.engine.not_listening(engine_now);
            }
            if self.front.shared.engine.deadline().is_some_and(|deadline| deadline <= engine_now) {
                let was_open = self.front.shared.engine.is_open();
                self.front.shared.engine.tick(engine_now);
                if was_open && !self.front.shared.engine.is_open() {
                    self.front.shared.end_reason.get_or_insert(DisconnectReason::KeepAliveTimeout);
                }
            }
            let now_secs = self.context.gateway.hub.credential_time_ms() / 1000;
            if self.front.shared.tokens.next_expiry().is_some_and(|expiry| expiry < now_secs) {
                self.front.expire_tokens();
            }
            let next = self.next_deadline(now);
            if self.timer.deadline() != next {
                self.timer.as_mut().reset(next);
            }
            if self.timer.as_mut().poll(cx).is_pending() {
                return Ok(());
            }
        }
    }

    /// The login deadline, while the client has not authenticated.
    fn login_until(&self) -> Option<Instant> {
        let limits = &self.context.limits;
        let time =
            if self.front.shared.engine.is_open() { limits.token_timeout } else { limits.login_timeout };
        (!self.front.shared.is_authenticated())
            .then(|| self.started + self.front.registration_timeout().unwrap_or(time))
    }

    /// The next time at which the timer must fire.
    fn next_deadline(&self, now: Instant) -> Instant {
        let mut next = now + Duration::from_secs(3600);
        if let Some(deadline) = self.front.shared.engine.deadline() {
            next = next.min(self.started + Duration::from_millis(deadline));
        }
        if let Some(expiry) = self.front.shared.tokens.next_expiry() {
            let left = (expiry + 1)
                .saturating_mul(1000)
                .saturating_sub(self.context.gateway.hub.credential_time_ms());
            next = next.min(now + Duration::from_millis(left.min(3_600_000)).max(Duration::from_millis(1)));
        }
        next = self.login_until().map_or(next, |until| next.min(until));
        self.close_deadline.or(self.stop_at).map_or(next, |until| next.min(until))
    }

    /// Writes the last bytes, and finishes what must be finished. The answer to the client's `close` waits for that.
    pub(crate) async fn end(mut self: Box<Self>) {
        self.front.shared.log_errors();
        if self.front.shared.engine.is_close_unanswered() {
            let finished = async {
                poll_fn(|cx| {
                    while self.poll_requests(cx) {}
                    if self.front.has_queued_messages() { Poll::Pending } else { Poll::Ready(()) }
                })
                .await;
                finish(&mut self.front).await;
            };
            // The remaining work is finished after the response.
            drop(tokio::time::timeout(CONFIRM_WITHIN, finished).await);
            self.front.shared.engine.confirm_close();
        }
        let IoLoop { mut front, mut wire, .. } = *self;
        if front.shared.has_hung_up() {
            // The stream isn't shut down, because the Java SDKs don't notice an orderly end of TLS without `close`.
            let write = poll_fn(|cx| match wire.poll_write(front.shared.engine.output(), cx) {
                Ok(_) => Poll::Pending,
                Err(_) => Poll::Ready(()),
            });
            drop(tokio::time::timeout(LINGER, write).await);
        } else if front.shared.has_half_closed() {
            let output = std::mem::take(front.shared.engine.output());
            let close = tokio::time::timeout(Front::CLOSE_TIMEOUT, half_close(wire, &output));
            return drop(tokio::join!(close, finish(&mut front)));
        } else {
            wire.finish(front.shared.engine.output(), Front::CLOSE_TIMEOUT).await;
        }
        drop(wire);
        finish(&mut front).await;
    }
}

/// Ends the output, and reads until the client closes its socket. Unread input would reset the connection.
async fn half_close<IO: Stream>(mut wire: Wire<IO>, output: &[u8]) {
    wire.finish(output, Front::CLOSE_TIMEOUT).await;
    let mut discard = Discard(wire);
    poll_fn(|cx| match socket_io::poll_read(&mut discard, cx) {
        Ok(_) => Poll::Pending,
        Err(_) => Poll::Ready(()),
    })
    .await;
}

/// Ignores all input.
struct Discard<IO>(Wire<IO>);

impl<IO: Stream> InputHandler for Discard<IO> {
    type Io = IO;
    type End = Broken;

    fn wire(&mut self) -> &mut Wire<IO> {
        &mut self.0
    }

    fn has_room(&self) -> bool {
        true
    }

    fn received(&mut self, _: &[u8], _: &mut Context<'_>) -> Result<(), Broken> {
        Ok(())
    }
}

/// Cancels a connection's requests, except those that must finish, and waits for those.
async fn finish(front: &mut Front) {
    front.shared.requests.cancellable.clear();
    front.finish();
    while let Some(done) = front.shared.requests.must_finish.next().await {
        front.on_done(done);
    }
    debug_assert!(front.is_finished(), "invariant: each device was closed by a request");
}

impl<IO: Stream> InputHandler for IoLoop<IO> {
    type Io = IO;
    type End = CloseReason;

    fn wire(&mut self) -> &mut Wire<IO> {
        &mut self.wire
    }

    fn held_bytes(&self) -> usize {
        self.input.len() + self.front.shared.engine.partial_len()
    }

    fn has_room(&self) -> bool {
        !self.front.is_paused() && self.front.ended.is_none()
    }

    /// Handles received bytes, and buffers an incomplete frame.
    fn received(&mut self, bytes: &[u8], _: &mut Context<'_>) -> Result<(), CloseReason> {
        self.front.on_socket_read();
        if self.input.is_empty() {
            let left = self.handle(bytes);
            self.input.extend_from_slice(&bytes[bytes.len() - left..]);
        } else {
            self.input.extend_from_slice(bytes);
            self.handle_buffered();
        }
        Ok(())
    }
}

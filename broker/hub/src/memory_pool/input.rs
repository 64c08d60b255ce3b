//! Limits the memory of large messages that are being received.
//!
//! Connections read freely until they together exceed the account [`Purpose::Input`]. From then on, a connection needs one of a few turns to
//! continue with a large message, and TCP slows the other senders down. Small messages never wait, and are not counted.
//!
//! Invariants:
//! 1. A connection with a turn can complete its message, so incomplete messages can't block each other.
//! 2. A sender that doesn't use its turn within [`TURN_TIMEOUT`] is disconnected, if memory is still short.
//! 3. A connection that isn't being read takes no turn, and passes its turn on after [`PAUSED_TURN`]. Its message stays in
//!    memory, so under pressure such messages may together be only as large as the account. Beyond that, rule 2 applies.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, ReadBuf};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, Sleep, sleep, timeout};

use super::{Account, MemoryPool, Purpose, Reservation, report_shed};

/// The size from which a message is large. It is also the size of a read while memory is short.
const LARGE_BYTES: usize = 8 << 10;
/// How long a sender may take for the rest of its message, and how long an HTTP request waits for a turn.
pub const TURN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a turn lasts if its connection isn't being read. A short wait for a busy partition must slow other senders down.
pub const PAUSED_TURN: Duration = Duration::from_secs(1);
/// How often a waiting connection checks whether it still needs a turn.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long an HTTP request keeps its turn.
const REQUEST_TURN: Duration = Duration::from_secs(2);
/// The connections that may continue with large messages while memory is short.
pub(super) const TURNS: usize = 4;

type Permit = OwnedSemaphorePermit;

/// Whether the pool has a limit for input.
#[inline]
pub(crate) fn is_limited(pool: &MemoryPool) -> bool {
    pool.counter(Purpose::Input).is_limited()
}

/// The use of other accounts doesn't matter here, so that no service slows devices down.
#[inline]
fn is_short(pool: &MemoryPool) -> bool {
    pool.counter(Purpose::Input).is_exceeded() || pool.is_under_pressure()
}

/// Waits for a turn. `None`: memory isn't short any more.
async fn wait_for_turn(pool: MemoryPool) -> Option<Permit> {
    let mut acquiring = pin!(pool.0.turns.clone().acquire_owned());
    while is_short(&pool) {
        if let Ok(permit) = timeout(RECHECK_INTERVAL, &mut acquiring).await {
            return permit.ok();
        }
    }
    None
}

/// The memory of a message whose size is known in advance. Dropping it frees the memory.
#[derive(Debug, Default)]
pub struct RequestMemory {
    _charge: Option<Reservation>,
    turn: Option<Permit>,
}

impl RequestMemory {
    /// Runs a request. A slow request stays counted, but gives up its turn so that it doesn't block other senders.
    pub async fn run<F: Future>(mut self, mut request: Pin<&mut F>) -> F::Output {
        if let Some(_turn) = self.turn.take()
            && let Ok(answer) = timeout(REQUEST_TURN, request.as_mut()).await
        {
            return answer;
        }
        request.await
    }
}

/// Waits until a message of this size may be received. `None`: the sender has to try again later.
pub async fn reserve(pool: &MemoryPool, bytes: usize) -> Option<RequestMemory> {
    if bytes < LARGE_BYTES || !is_limited(pool) {
        return Some(RequestMemory::default());
    }
    let Ok(turn) = Box::pin(timeout(TURN_TIMEOUT, wait_for_turn(pool.clone()))).await else {
        report_shed("a large request was told to try again");
        return None;
    };
    Some(RequestMemory { _charge: Some(pool.account(Purpose::Input).charge(bytes)), turn })
}

/// The received bytes that a connection's stream holds itself, such as the incomplete packets of several QUIC streams. Clones
/// share the number.
#[derive(Clone, Debug, Default)]
pub struct BufferedInput(Arc<AtomicUsize>);

impl BufferedInput {
    /// Sets the number of bytes.
    #[inline]
    pub fn set(&self, bytes: usize) {
        self.0.store(bytes, Relaxed);
    }

    /// Whether somebody else has a clone, and so can count the bytes.
    pub fn is_shared(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }
}

/// One connection's share of the memory for input.
#[derive(derive_more::Debug)]
#[debug("InputShare({:?})", large.as_ref().map(|large| large.charge.bytes()))]
pub struct InputShare {
    pool: MemoryPool,
    large: Option<Box<LargeMessage>>,
    /// The bytes that the connection holds besides `buffered`.
    held: usize,
    buffered: Option<BufferedInput>,
}

struct LargeMessage {
    charge: Reservation,
    turn: Turn,
}

enum Turn {
    None,
    Waiting(Pin<Box<dyn Future<Output = Option<Permit>> + Send + Sync>>),
    Taken { _permit: Permit, clock: TurnClock },
    Expired,
}

/// Measures how long a turn has lasted.
struct TurnClock {
    began: Instant,
    timer: Pin<Box<Sleep>>,
}

impl TurnClock {
    fn start() -> TurnClock {
        TurnClock { began: Instant::now(), timer: Box::pin(sleep(TURN_TIMEOUT)) }
    }

    /// If the turn is younger than `age`, the task is woken when it reaches that age.
    fn has_reached(&mut self, age: Duration, cx: &mut Context<'_>) -> bool {
        let deadline = self.began + age;
        if deadline <= Instant::now() {
            return true;
        }
        if self.timer.deadline() != deadline {
            self.timer.as_mut().reset(deadline);
        }
        self.timer.as_mut().poll(cx).is_ready()
    }
}

impl InputShare {
    /// The share of a new connection.
    pub fn new(pool: MemoryPool) -> InputShare {
        InputShare::including(pool, None)
    }

    /// Like [`InputShare::new`], and also counts the bytes that the connection's stream holds.
    pub fn including(pool: MemoryPool, buffered: Option<BufferedInput>) -> InputShare {
        InputShare { pool, large: None, held: 0, buffered }
    }

    /// The pool that it belongs to.
    #[inline]
    pub fn pool(&self) -> &MemoryPool {
        &self.pool
    }

    /// Records how many received bytes the connection holds. Its turn ends when it has handled a large message.
    #[inline]
    pub fn hold(&mut self, bytes: usize) {
        self.held = bytes;
        let bytes = bytes + self.buffered.as_ref().map_or(0, |buffered| buffered.0.load(Relaxed));
        match &mut self.large {
            _ if bytes < LARGE_BYTES || !is_limited(&self.pool) => self.large = None,
            Some(large) if bytes + LARGE_BYTES > large.charge.bytes() => large.charge.resize(bytes),
            _ => {
                let charge = self.pool.account(Purpose::Input).charge(bytes);
                self.large = Some(Box::new(LargeMessage { charge, turn: Turn::None }));
            }
        }
    }

    /// Must be called instead of a read whenever the connection's task goes to sleep without reading.
    ///
    /// # Errors
    /// The connection must close to free its memory.
    #[inline]
    pub fn pause(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let Some(large) = &mut self.large else { return Ok(()) };
        large.pause(&self.pool, cx);
        large.turn.check()
    }

    /// Runs a step during which the connection isn't read. The step is never cancelled: if the turn expires, the next read fails.
    pub fn pause_during<F: Future + Unpin>(&mut self, mut step: F) -> impl Future<Output = F::Output> {
        poll_fn(move |cx| {
            let polled = Pin::new(&mut step).poll(cx);
            if polled.is_pending()
                && let Some(large) = &mut self.large
            {
                large.pause(&self.pool, cx);
            }
            polled
        })
    }

    /// Reads as much as the pool allows, and returns the number of bytes, which is 0 at the end of the stream.
    pub(crate) fn poll_read<IO: AsyncRead + Unpin>(
        &mut self,
        io: &mut IO,
        buffer: &mut [u8],
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        let is_short = is_short(&self.pool);
        match &mut self.large {
            Some(large) if is_short => {
                large.turn.check()?;
                ready!(large.turn.poll_take(&self.pool, cx));
            }
            Some(large) => large.turn = Turn::None,
            None => {}
        }
        let mut buffer = ReadBuf::new(if is_short { &mut buffer[..LARGE_BYTES] } else { buffer });
        if Pin::new(io).poll_read(cx, &mut buffer)?.is_ready() {
            return Poll::Ready(Ok(buffer.filled().len()));
        }
        if self.buffered.is_some() {
            self.hold(self.held);
        }
        if let Some(large) = &mut self.large
            && let Turn::Taken { clock, .. } = &mut large.turn
            && clock.has_reached(TURN_TIMEOUT, cx)
        {
            large.turn = Turn::Expired;
            large.turn.check()?;
        }
        Poll::Pending
    }
}

impl LargeMessage {
    fn pause(&mut self, pool: &MemoryPool, cx: &mut Context<'_>) {
        match &mut self.turn {
            Turn::None | Turn::Expired => {}
            // The connection keeps its place in the queue, because most pauses are short.
            Turn::Waiting(waiting) => {
                if waiting.as_mut().poll(cx).is_ready() {
                    self.turn = Turn::None;
                }
            }
            Turn::Taken { clock, .. } => {
                if !clock.has_reached(PAUSED_TURN, cx) {
                    return;
                }
                let parked = &pool.0.parked;
                if !pool.is_under_pressure() || parked.counter.used() < pool.counter(Purpose::Input).limit() {
                    let parked = Account::new(pool.clone(), Purpose::Input, Some(parked.clone()));
                    self.charge = parked.charge(self.charge.bytes());
                    self.turn = Turn::None;
                } else if clock.has_reached(TURN_TIMEOUT, cx) {
                    self.turn = Turn::Expired;
                }
            }
        }
    }
}

impl Turn {
    /// Fails if the turn has expired.
    fn check(&self) -> io::Result<()> {
        if matches!(self, Turn::Expired) {
            report_shed("a client whose large message took too long was disconnected");
            return Err(io::ErrorKind::TimedOut.into());
        }
        Ok(())
    }

    fn poll_take(&mut self, pool: &MemoryPool, cx: &mut Context<'_>) -> Poll<()> {
        if matches!(self, Turn::None) {
            *self = Turn::Waiting(Box::pin(wait_for_turn(pool.clone())));
        }
        if let Turn::Waiting(waiting) = self {
            *self = match ready!(waiting.as_mut().poll(cx)) {
                Some(permit) => Turn::Taken { _permit: permit, clock: TurnClock::start() },
                None => Turn::None,
            };
        }
        Poll::Ready(())
    }
}

//! Limits the memory of large messages that are being received.
//!
//! Connections read freely until they together exceed [`INPUT`]. From then on, a connection needs one of a few turns to
//! continue with a large message, and TCP slows the other senders down. Small messages never wait, and are not counted.
//!
//! Invariants:
//! 1. A connection with a turn can complete its message, so incomplete messages can't block each other.
//! 2. A sender that doesn't use its turn within [`TURN_TIMEOUT`] is disconnected, if memory is still short.
//! 3. A connection that isn't being read takes no turn, and passes its turn on after [`PAUSED_TURN`]. Its message stays in
//!    memory, so under pressure such messages may together be only as large as [`INPUT`]. Beyond that, rule 2 applies.

use std::fmt;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, ReadBuf};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, Sleep, sleep, timeout};

use super::{Budget, Charge, INPUT, is_under_pressure, report_shed};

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

static TURNS: Semaphore = Semaphore::const_new(4);
/// The messages whose connections have passed their turn on. They count towards [`INPUT`] too.
static PARKED: Budget = Budget::new();

type Permit = SemaphorePermit<'static>;

fn is_short() -> bool {
    INPUT.is_exceeded() || is_under_pressure()
}

/// Waits for a turn. `None`: memory isn't short any more.
async fn wait_for_turn() -> Option<Permit> {
    let mut acquiring = pin!(TURNS.acquire());
    while is_short() {
        if let Ok(permit) = timeout(RECHECK_INTERVAL, &mut acquiring).await {
            return permit.ok();
        }
    }
    None
}

/// The memory of a message whose size is known in advance. Dropping it frees the memory.
#[derive(Debug, Default)]
pub struct Reservation {
    _charge: Option<Charge>,
    turn: Option<Permit>,
}

impl Reservation {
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
pub async fn reserve(bytes: usize) -> Option<Reservation> {
    if bytes < LARGE_BYTES || !INPUT.is_set() {
        return Some(Reservation::default());
    }
    let Ok(turn) = Box::pin(timeout(TURN_TIMEOUT, wait_for_turn())).await else {
        report_shed("a large request was told to try again");
        return None;
    };
    Some(Reservation { _charge: Some(INPUT.charge(bytes)), turn })
}

/// One connection's share of the budget.
#[derive(Default)]
pub struct InputShare(Option<Box<LargeMessage>>);

struct LargeMessage {
    charge: Charge,
    turn: Turn,
    parked: Option<Charge>,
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

impl fmt::Debug for InputShare {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("InputShare").field(&self.0.as_ref().map(|large| large.charge.bytes)).finish()
    }
}

impl InputShare {
    /// Records how many received bytes the connection holds. Its turn ends when it has handled a large message.
    #[inline]
    pub fn hold(&mut self, bytes: usize) {
        match &mut self.0 {
            _ if bytes < LARGE_BYTES || !INPUT.is_set() => self.0 = None,
            Some(large) if bytes + LARGE_BYTES > large.charge.bytes => large.charge = INPUT.charge(bytes),
            _ => {
                self.0 = Some(Box::new(LargeMessage {
                    charge: INPUT.charge(bytes),
                    turn: Turn::None,
                    parked: None,
                }))
            }
        }
    }

    /// Must be called instead of a read whenever the connection's task goes to sleep without reading.
    ///
    /// # Errors
    /// The connection must close to free its memory.
    #[inline]
    pub fn pause(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let Some(large) = &mut self.0 else { return Ok(()) };
        large.pause(cx);
        large.turn.check()
    }

    /// Runs a step during which the connection isn't read. The step is never cancelled: if the turn expires, the next read fails.
    pub fn pause_during<F: Future + Unpin>(&mut self, mut step: F) -> impl Future<Output = F::Output> {
        poll_fn(move |cx| {
            let polled = Pin::new(&mut step).poll(cx);
            if polled.is_pending()
                && let Some(large) = &mut self.0
            {
                large.pause(cx);
            }
            polled
        })
    }

    /// Reads as much as the budget allows, and returns the number of bytes, which is 0 at the end of the stream.
    pub(crate) fn poll_read<IO: AsyncRead + Unpin>(
        &mut self,
        io: &mut IO,
        buffer: &mut [u8],
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        let is_short = is_short();
        match &mut self.0 {
            Some(large) if is_short => {
                large.turn.check()?;
                ready!(large.turn.poll_take(cx));
            }
            Some(large) => large.turn = Turn::None,
            None => {}
        }
        let mut buffer = ReadBuf::new(if is_short { &mut buffer[..LARGE_BYTES] } else { buffer });
        if Pin::new(io).poll_read(cx, &mut buffer)?.is_ready() {
            return Poll::Ready(Ok(buffer.filled().len()));
        }
        if let Some(large) = &mut self.0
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
    fn pause(&mut self, cx: &mut Context<'_>) {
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
                if !is_under_pressure() || PARKED.used() < INPUT.cap(usize::MAX) {
                    self.parked.replace(PARKED.charge(self.charge.bytes));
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

    fn poll_take(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if matches!(self, Turn::None) {
            *self = Turn::Waiting(Box::pin(wait_for_turn()));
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

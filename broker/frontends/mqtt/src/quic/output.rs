//! Writes each packet to its stream, and counts the bytes that the client hasn't acknowledged yet.
//!
//! quinn keeps the buffers that it is given until they are acknowledged. Under a memory limit each buffer holds a reservation.
//! While their account is full, the connection has only a small send window. A silent client then blocks writes early, and the
//! front end treats it like a client with a full TCP socket.

use std::io;
use std::pin::pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use fleetline_hub::memory_pool::{Account, Reservation};
use fleetline_mqtt::{Limits, Sender, frame_len};
use quinn::{Connection, SendStream, WriteError};

use super::routes::{Routes, Target};

/// The send window while the account is full. It is also the most that is copied at a time.
const SMALL_WINDOW: usize = 8 << 10;
/// The memory that a buffer needs besides its bytes.
const BUFFER_OVERHEAD: usize = 128;

/// The sending side of a connection.
pub(super) struct Output {
    connection: Connection,
    first: SendStream,
    /// `None` without a memory limit.
    account: Option<Account>,
    send_window: u64,
    has_small_window: bool,
    /// The stream of `unsent` and `expected`.
    target: Target,
    /// Whether the target has taken a part of its packets.
    has_begun: bool,
    /// Bytes that were accepted from the front end, but that quinn has no room for.
    unsent: Bytes,
    /// The number of further bytes that belong to the target.
    expected: usize,
}

impl Output {
    pub(super) fn new(
        connection: Connection,
        first: SendStream,
        account: Account,
        send_window: u64,
    ) -> Output {
        Output {
            connection,
            first,
            account: (account.limit() < usize::MAX).then_some(account),
            send_window,
            has_small_window: false,
            target: Target::First,
            has_begun: false,
            unsent: Bytes::new(),
            expected: 0,
        }
    }

    /// Accepts as much as quinn has room for. `bytes` must end at the end of a packet.
    pub(super) fn poll_write(
        &mut self,
        routes: &mut Routes,
        bytes: &[u8],
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_flush(cx))?;
        let mut rest = bytes;
        while !rest.is_empty() {
            if self.expected == 0 {
                self.choose_target(routes, rest);
            }
            let part;
            (part, rest) = rest.split_at(rest.len().min(self.expected).min(SMALL_WINDOW));
            self.expected -= part.len();
            self.unsent = self.copy(part);
            if self.poll_flush(cx)?.is_pending() {
                break;
            }
        }
        Poll::Ready(Ok(bytes.len() - rest.len()))
    }

    /// Chooses the stream for the first of these packets, or for all of them.
    fn choose_target(&mut self, routes: &mut Routes, packets: &[u8]) {
        self.has_begun = false;
        self.expected = packets.len();
        if !routes.is_empty()
            && let Ok(Some(length)) = frame_len(packets, &Limits::of_size(packets.len(), Sender::Server))
        {
            self.expected = length;
            self.target = routes.take_target(&packets[..length]);
        }
    }

    fn copy(&mut self, bytes: &[u8]) -> Bytes {
        let Some(account) = &self.account else { return Bytes::copy_from_slice(bytes) };
        let is_full = !account.has_room();
        if is_full != self.has_small_window {
            self.has_small_window = is_full;
            self.connection.set_send_window(if is_full { SMALL_WINDOW as u64 } else { self.send_window });
        }
        Bytes::from_owner(Counted {
            bytes: bytes.into(),
            _memory: account.charge(bytes.len() + BUFFER_OVERHEAD),
        })
    }

    /// Ready when quinn has taken all accepted bytes.
    pub(super) fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            let is_stopped = match &self.target {
                Target::First => ready!(poll_send(&mut self.first, &mut self.unsent, cx)).map(|()| false)?,
                Target::Data(stream) => {
                    let mut stream = stream.lock();
                    if let Some(open) = stream.as_mut() {
                        match ready!(poll_send(open, &mut self.unsent, cx)) {
                            Err(WriteError::Stopped(_)) => *stream = None,
                            sent => sent?,
                        }
                    }
                    stream.is_none()
                }
                Target::Nowhere => {
                    self.unsent.clear();
                    false
                }
            };
            if is_stopped {
                self.target = if self.has_begun { Target::Nowhere } else { Target::First };
            } else {
                self.has_begun = true;
            }
        }
        // An empty slice could keep its buffer alive.
        self.unsent = Bytes::new();
        if self.expected == 0 {
            self.target = Target::First;
        }
        Poll::Ready(Ok(()))
    }

    /// Ends the first stream. Data streams end when they are dropped.
    pub(super) fn finish(&mut self) -> io::Result<()> {
        Ok(self.first.finish()?)
    }
}

/// Moves as much of `bytes` to the stream as it has room for.
fn poll_send(
    stream: &mut SendStream,
    bytes: &mut Bytes,
    cx: &mut Context<'_>,
) -> Poll<Result<(), WriteError>> {
    pin!(stream.write_chunks(std::slice::from_mut(bytes))).poll(cx).map_ok(drop)
}

struct Counted {
    bytes: Box<[u8]>,
    _memory: Reservation,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

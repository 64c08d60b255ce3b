//! Polls a connection's socket, without a task or a buffer per connection.
//!
//! An MQTT or AMQP connection is one future that does all available work and then sleeps. It reads and writes through
//! a [`Wire`]. Bytes are read into a thread-local buffer and parsed in place, so an idle connection holds no buffer.
//! Output stays in the front end's own buffer until the socket has accepted it.
//!
//! This module knows nothing about protocols, timeouts or TLS.

use std::cell::RefCell;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

use crate::memory_pool::MemoryPool;
use crate::memory_pool::input::{InputShare, is_limited};
use crate::memory_pool::output::{Stall, is_counted};

/// Anything that carries a connection's bytes.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send + 'static> Stream for T {}

/// Bytes read at a time.
const READ_BYTES: usize = 64 << 10;
/// The number of consecutive reads before the task yields.
const READS_MAX: usize = 8;
/// An empty buffer with a larger capacity is freed.
const KEPT_BYTES_MAX: usize = 4 * READ_BYTES;

thread_local! {
    static READ: RefCell<Vec<u8>> = RefCell::new(vec![0; READ_BYTES]);
    static SPARE: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// Appends the available bytes to `input`, and returns their number, which is 0 at the end of the stream. A pending
/// read holds no buffer.
///
/// # Errors
/// The stream has failed, or the peer has taken too long for a large message while memory is short.
pub fn poll_within<IO: AsyncRead + Unpin>(
    share: &mut InputShare,
    io: &mut IO,
    input: &mut Vec<u8>,
    cx: &mut Context<'_>,
) -> Poll<std::io::Result<usize>> {
    READ.with_borrow_mut(|buffer| {
        let count = ready!(share.poll_read(io, buffer, cx))?;
        input.extend_from_slice(&buffer[..count]);
        share.hold(input.len());
        Poll::Ready(Ok(count))
    })
}

/// Under a memory limit, frees the capacity that `input` has needed for a large message.
#[inline]
pub fn trim_within(pool: &MemoryPool, input: &mut Vec<u8>) {
    if input.capacity() > READ_BYTES / 2 && input.len() < input.capacity() / 4 && is_limited(pool) {
        input.shrink_to_fit();
    }
}

/// Borrows the thread's spare output buffer.
pub fn buffer() -> Vec<u8> {
    SPARE.take()
}

/// Returns an output buffer, so that an idle connection holds none.
pub fn give_back(mut buffer: Vec<u8>) {
    buffer.clear();
    if buffer.capacity() <= KEPT_BYTES_MAX {
        SPARE.set(buffer);
    }
}

/// Why a stream has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Broken {
    /// It failed, or takes no more bytes.
    Socket,
    /// The peer has ended it.
    EndOfStream,
}

impl Broken {
    /// The reason, for a metric.
    pub fn why(self) -> &'static str {
        match self {
            Broken::Socket => "socket",
            Broken::EndOfStream => "end_of_stream",
        }
    }
}

/// Consumes the bytes that a [`Wire`] reads.
pub trait InputHandler {
    /// The stream.
    type Io: AsyncRead + Unpin;
    /// Why the connection ends.
    type End: From<Broken>;

    /// The wire.
    fn wire(&mut self) -> &mut Wire<Self::Io>;

    /// Whether there is room for more input. Without room the stream isn't read, which slows the peer down.
    fn has_room(&self) -> bool;

    /// The received bytes that are still in memory, because their message is incomplete or has to wait.
    fn held_bytes(&self) -> usize {
        0
    }

    /// Consumes all of `bytes`.
    ///
    /// # Errors
    /// The connection must close.
    fn received(&mut self, bytes: &[u8], cx: &mut Context<'_>) -> Result<(), Self::End>;
}

/// Reads the available bytes, up to a limit per call. Returns `true` if it has read bytes without reaching that limit.
///
/// # Errors
/// The connection must close.
pub fn poll_read<L: InputHandler>(listener: &mut L, cx: &mut Context<'_>) -> Result<bool, L::End> {
    let mut any = false;
    for _ in 0..READS_MAX {
        let held = listener.held_bytes();
        listener.wire().share.hold(held);
        if !listener.has_room() {
            listener.wire().share.pause(cx).map_err(|_| Broken::Socket)?;
            return Ok(any);
        }
        let read = READ.with_borrow_mut(|buffer| {
            let wire = listener.wire();
            match wire.share.poll_read(&mut wire.io, buffer, cx) {
                Poll::Pending => Poll::Pending,
                Poll::Ready(Err(_)) => Poll::Ready(Err(Broken::Socket.into())),
                Poll::Ready(Ok(0)) => Poll::Ready(Err(Broken::EndOfStream.into())),
                Poll::Ready(Ok(count)) => Poll::Ready(listener.received(&buffer[..count], cx)),
            }
        });
        match read {
            Poll::Pending => return Ok(any),
            Poll::Ready(result) => result?,
        }
        any = true;
    }
    let held = listener.held_bytes();
    listener.wire().share.hold(held);
    // Yield to other tasks, and read the rest on the next poll.
    cx.waker().wake_by_ref();
    Ok(false)
}

/// A connection's stream, and how much of the output it has taken.
#[derive(Debug)]
pub struct Wire<IO> {
    io: IO,
    written: usize,
    /// Something was written that the stream may still hold.
    unflushed: bool,
    share: InputShare,
    stall: Stall,
}

impl<IO> Wire<IO> {
    /// Wraps a stream, whose large messages and blocked output count against `pool`.
    pub fn within(pool: MemoryPool, io: IO) -> Wire<IO> {
        Wire::with_share(InputShare::new(pool), io)
    }

    /// Like [`Wire::within`], with the pool of `share`.
    pub fn with_share(share: InputShare, io: IO) -> Wire<IO> {
        Wire { io, written: 0, unflushed: false, share, stall: Stall::default() }
    }

    /// The pool that it counts against.
    pub fn pool(&self) -> &MemoryPool {
        self.share.pool()
    }

    /// How much of `output` still has to be written.
    pub fn left(&self, output: &[u8]) -> usize {
        output.len() - self.written
    }
}

impl<IO: AsyncWrite + Unpin> Wire<IO> {
    /// Writes as much of `output` as the stream takes. Between calls `output` may only grow.
    ///
    /// # Errors
    /// The stream is broken, or the peer reads too slowly while memory is short.
    pub fn poll_write(&mut self, output: &mut Vec<u8>, cx: &mut Context<'_>) -> Result<(), Broken> {
        while self.written < output.len() {
            match Pin::new(&mut self.io).poll_write(cx, &output[self.written..]) {
                Poll::Pending => break,
                Poll::Ready(Ok(0)) | Poll::Ready(Err(_)) => return Err(Broken::Socket),
                Poll::Ready(Ok(written)) => self.written += written,
            }
            self.unflushed = true;
            self.stall.reset();
        }
        if self.written == output.len() {
            if output.capacity() > KEPT_BYTES_MAX {
                *output = Vec::new();
            } else {
                output.clear();
            }
            self.written = 0;
        } else {
            self.on_blocked(output, cx)?;
        }
        // A buffered stream (TLS) is flushed until the flush completes, because the next write may be far off. For a
        // plain socket this does nothing.
        if self.unflushed
            && let Poll::Ready(flushed) = Pin::new(&mut self.io).poll_flush(cx)
        {
            flushed.map_err(|_| Broken::Socket)?;
            self.unflushed = false;
        }
        Ok(())
    }

    /// Cuts off what is written, and counts the rest against the pool.
    fn on_blocked(&mut self, output: &mut Vec<u8>, cx: &mut Context<'_>) -> Result<(), Broken> {
        let pool = self.share.pool();
        let is_oversized = is_counted(pool) && output.capacity() > 2 * self.left(output);
        if is_oversized || self.written > READ_BYTES {
            output.drain(..self.written);
            self.written = 0;
        }
        if is_oversized {
            output.shrink_to_fit();
        }
        if is_counted(pool) && self.stall.is_over(pool, output.capacity(), cx) {
            return Err(Broken::Socket);
        }
        Ok(())
    }

    /// Writes the remaining output and shuts the stream down. Gives up after `limit` if the peer is gone or doesn't
    /// read.
    pub async fn finish(&mut self, output: &[u8], limit: Duration) {
        self.share.hold(0);
        let last = async {
            self.io.write_all(&output[self.written..]).await?;
            self.io.shutdown().await
        };
        drop(tokio::time::timeout(limit, last).await);
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use futures::task::noop_waker_ref;

    use super::*;

    /// Accepts the scripted number of bytes on each write, and then blocks.
    struct Taking(Vec<usize>, Vec<u8>);

    impl AsyncWrite for Taking {
        fn poll_write(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            let Some(count) = self.0.pop() else { return Poll::Pending };
            let count = count.min(bytes.len());
            self.1.extend_from_slice(&bytes[..count]);
            Poll::Ready(Ok(count))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    /// A write of zero bytes is an error, and doesn't cause an endless loop.
    #[test]
    fn a_stream_that_takes_nothing() {
        let cx = &mut Context::from_waker(noop_waker_ref());
        let mut wire = Wire::within(MemoryPool::default(), Taking(vec![0, 2], Vec::new()));
        assert_eq!(wire.poll_write(&mut b"abc".to_vec(), cx), Err(Broken::Socket));
        assert_eq!(wire.io.1, b"ab");
    }

    /// Every byte is written once and in order, however the writes are split and the buffer is compacted.
    #[test]
    fn writing_in_parts() {
        let cx = &mut Context::from_waker(noop_waker_ref());
        let bytes: Vec<u8> = (0..300_000u32).map(|at| (at % 251) as u8).collect();
        let mut wire = Wire::within(MemoryPool::default(), Taking(Vec::new(), Vec::new()));
        let mut output = Vec::new();
        for part in bytes.chunks(100_000) {
            output.extend_from_slice(part);
            for taken in [10, 60_000, 20_000] {
                wire.io.0 = vec![taken];
                wire.poll_write(&mut output, cx).unwrap();
            }
        }
        assert!(output.len() < 200_000, "what was written is cut off");
        wire.io.0 = vec![usize::MAX];
        wire.poll_write(&mut output, cx).unwrap();
        assert!(output.is_empty() && wire.left(&output) == 0);
        assert!(wire.io.1 == bytes);
    }
}

//! Closes a connection in stages if its client may still be sending a request's body (RFC 9112, section 9.6).
//!
//! Many clients read the response only after they have sent the whole body. If the server closes the socket earlier, such a client
//! gets a broken pipe instead of the refusal. So this stream first closes its sending side. It then discards its input until the
//! client closes too, within time limits. Every HTTP listener with a body limit wraps its connections.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

use super::body::BODY_TIMEOUT;

/// The connection ends if the client sends nothing for this long.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// Whether the body of a connection's last request may be unread.
#[derive(Clone, Debug, Default)]
pub struct UnreadBody(Arc<AtomicBool>);

impl UnreadBody {
    /// Call it before each response.
    pub fn set(&self, is_unread: bool) {
        self.0.store(is_unread, Ordering::Relaxed);
    }
}

/// A stream whose shutdown waits for the rest of an unread body.
#[derive(Debug)]
pub struct LingeringIo<I> {
    io: I,
    unread: UnreadBody,
    /// After the sending side is closed: the timer, and the latest end of the connection.
    lingering: Option<(Pin<Box<Sleep>>, Instant)>,
}

/// Wraps the stream of a connection.
pub fn wrap<I>(io: I) -> (LingeringIo<I>, UnreadBody) {
    let unread = UnreadBody::default();
    (LingeringIo { io, unread: unread.clone(), lingering: None }, unread)
}

impl<I: AsyncRead + Unpin> AsyncRead for LingeringIo<I> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_read(cx, buffer)
    }
}

impl<I: AsyncRead + AsyncWrite + Unpin> AsyncWrite for LingeringIo<I> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let LingeringIo { io, unread, lingering } = &mut *self;
        if lingering.is_none() {
            ready!(Pin::new(&mut *io).poll_shutdown(cx))?;
            if !unread.0.load(Ordering::Relaxed) {
                return Poll::Ready(Ok(()));
            }
        }
        let (timer, end) =
            lingering.get_or_insert_with(|| (Box::pin(sleep(SILENCE_MAX)), Instant::now() + BODY_TIMEOUT));
        let mut discarded = [0; 8 << 10];
        while Instant::now() < *end {
            let mut buffer = ReadBuf::new(&mut discarded);
            match Pin::new(&mut *io).poll_read(cx, &mut buffer) {
                Poll::Ready(Ok(())) if !buffer.filled().is_empty() => {
                    timer.as_mut().reset((Instant::now() + SILENCE_MAX).min(*end));
                }
                Poll::Ready(_) => break,
                Poll::Pending => return timer.as_mut().poll(cx).map(Ok),
            }
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    /// How many of 100 pieces a client can send after the server has begun to close.
    async fn pieces_sent(is_unread: bool, pause: Duration) -> usize {
        let (mut client, server) = duplex(1024);
        let (mut server, unread) = wrap(server);
        unread.set(is_unread);
        let closing = tokio::spawn(async move { server.shutdown().await });
        assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
        let mut sent = 0;
        while sent < 100 && client.write_all(&[0; 4096]).await.is_ok() {
            sent += 1;
            sleep(pause).await;
        }
        drop(client);
        closing.await.unwrap().unwrap();
        sent
    }

    #[tokio::test(start_paused = true)]
    async fn only_an_unread_body_is_awaited_and_not_forever() {
        for (is_unread, pause_ms, expected) in
            [(false, 1, 0), (true, 1, 100), (true, 6000, 1), (true, 3500, 18)]
        {
            assert_eq!(pieces_sent(is_unread, Duration::from_millis(pause_ms)).await, expected, "{pause_ms}");
        }
    }
}

//! A connection over a WebSocket: one future that reads, steps, writes, and sleeps.
//!
//! Broadcasts are written as shared frames, many in one system call. They are copied only if the stream has no
//! vectored writes. A partly written frame is finished before anything else. Reading uses a thread-local buffer, so an
//! idle connection holds no buffer.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use fleetline_hub::memory_pool::output::unless_stalled;
use fleetline_realtime_protocol::Protocol;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::time::{Sleep, sleep_until, timeout};

use super::Core;
use crate::framed_message::{Outgoing, opcode};
use crate::mailbox::Socket;
use crate::websocket_frame::{FrameReader, Opcode, Piece, close_code, frame, put_close, put_head};

/// Bytes read at a time.
const READ_BYTES: usize = 16 << 10;
/// The consecutive reads or writes before the task yields.
const TURNS_MAX: usize = 8;
/// Frames written at a time; as many slices as one system call may take is 1,024.
const SLICES_MAX: usize = 64;
/// Bytes that are joined for a stream that takes one slice at a time.
const JOIN_BYTES: usize = 64 << 10;
/// Frames of its own that may wait for a client before it isn't read any more.
const OWN_FRAMES_MAX: usize = 64;
/// A longer payload isn't copied into its frame, because many resumable clients may share it.
const COPIED_BYTES_MAX: usize = 512;
/// How long the last bytes may take, and how long the client's close frame is waited for.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

thread_local! {
    static READ: RefCell<Vec<u8>> = RefCell::new(vec![0; READ_BYTES]);
    static JOIN: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
    /// A spare queue with capacity, so that a connection that can write at once allocates nothing.
    static SPARE: Cell<VecDeque<Chunk>> = const { Cell::new(VecDeque::new()) };
}

/// An outgoing frame, or the head or the payload of one.
enum Chunk {
    /// Of this connection alone.
    Own(Bytes),
    /// Shared with others.
    Shared(Outgoing),
}

impl Chunk {
    fn bytes(&self, protocol: Protocol) -> &Bytes {
        match self {
            Chunk::Own(bytes) => bytes,
            Chunk::Shared(message) => message.frame(protocol),
        }
    }

    /// The memory that only this connection keeps alive, and its share of the rest.
    fn memory(&self) -> usize {
        match self {
            Chunk::Own(bytes) if bytes.is_unique() => bytes.len(),
            Chunk::Own(_) => 0,
            Chunk::Shared(message) => message.share(),
        }
    }
}

/// The task of a connection over WebSockets.
pub(crate) struct SocketTask {
    core: Core,
    /// None while a resumable client is away.
    socket: Option<Socket>,
    frames: FrameReader,
    writing: VecDeque<Chunk>,
    /// Bytes of the first chunk that are written.
    written: usize,
    /// The stream may hold bytes of its own back (TLS).
    needs_flush: bool,
    timer: Pin<Box<Sleep>>,
    timer_ms: u64,
    /// The time up to which the timer has fired.
    fired_ms: u64,
    /// The code of the close frame that the client sent, or of the one that it gets.
    close_code: u16,
    /// The client has closed; nothing more is read.
    is_closed_by_client: bool,
}

impl SocketTask {
    pub(crate) fn new(core: Core, socket: Socket) -> SocketTask {
        let timer_ms = core.deadline_ms().unwrap_or(u64::MAX);
        let timer = Box::pin(sleep_until(core.shared.clock.instant(timer_ms)));
        SocketTask {
            core,
            socket: Some(socket),
            frames: FrameReader::new(),
            writing: VecDeque::new(),
            written: 0,
            needs_flush: false,
            timer,
            timer_ms,
            fired_ms: 0,
            close_code: close_code::NORMAL,
            is_closed_by_client: false,
        }
    }

    /// Runs the connection to its end. The state for closing is allocated only then, because this future lives as long
    /// as the connection.
    pub(crate) async fn run(mut self: Box<Self>) {
        poll_fn(|cx| self.poll(cx)).await;
        Box::pin(self.end()).await;
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            let mut moved = self.core.step(cx);
            moved |= self.poll_socket_change();
            if self.is_closed_by_client && !moved && !self.core.is_busy() {
                // Everything before the close frame has been delivered.
                self.core.on_broken();
            }
            if self.core.ended().is_some() {
                return Poll::Ready(());
            }
            match self.poll_read(cx) {
                Ok(read) => moved |= read,
                Err(_) => moved |= self.lose_socket(),
            }
            match self.poll_write(cx) {
                Ok(written) => moved |= written,
                Err(_) => moved |= self.lose_socket(),
            }
            if !moved && self.poll_timer(cx).is_pending() {
                break;
            }
        }
        self.core.member.outbox.set_blocked(self.blocked_bytes());
        self.give_back();
        Poll::Pending
    }

    /// The memory of what the socket hasn't accepted.
    fn blocked_bytes(&self) -> usize {
        self.writing.iter().map(Chunk::memory).sum()
    }

    /// The client may have come back on another socket.
    fn poll_socket_change(&mut self) -> bool {
        if !self.core.is_resumable() {
            return false;
        }
        let Some(socket) = self.core.member.mailbox.take_socket() else { return false };
        if !self.core.on_new_socket() {
            return false;
        }
        self.reset();
        self.socket = Some(socket);
        true
    }

    fn lose_socket(&mut self) -> bool {
        let had = self.socket.take().is_some();
        self.reset();
        if had {
            self.core.on_socket_lost();
        }
        had
    }

    fn reset(&mut self) {
        self.needs_flush = false;
        self.frames = FrameReader::new();
        self.writing.clear();
        self.core.taken_bytes = 0;
        self.written = 0;
        self.is_closed_by_client = false;
    }

    fn poll_read(&mut self, cx: &mut Context<'_>) -> io::Result<bool> {
        let mut any = false;
        for _ in 0..TURNS_MAX {
            let is_full = self.core.is_over() || self.writing.len() > OWN_FRAMES_MAX;
            if is_full || self.core.is_busy() || self.is_closed_by_client {
                return Ok(any);
            }
            let Some(socket) = &mut self.socket else { return Ok(any) };
            let core = &mut self.core;
            let frames = &mut self.frames;
            let writing = &mut self.writing;
            let read = READ.with_borrow_mut(|buffer| -> Poll<io::Result<Option<u16>>> {
                let mut buffer = ReadBuf::new(buffer);
                ready!(Pin::new(socket).poll_read(cx, &mut buffer))?;
                if buffer.filled().is_empty() {
                    return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
                }
                Poll::Ready(take_in(buffer.filled_mut(), core, frames, writing, cx))
            });
            match read {
                Poll::Pending => return Ok(any),
                Poll::Ready(closed) => {
                    any = true;
                    if let Some(code) = closed? {
                        self.is_closed_by_client = true;
                        self.close_code = code;
                        return Ok(true);
                    }
                }
            }
        }
        // Yield to other tasks, and read the rest afterwards.
        cx.waker().wake_by_ref();
        Ok(false)
    }

    /// Writes what waits; `true` when something was written and more may come.
    fn poll_write(&mut self, cx: &mut Context<'_>) -> io::Result<bool> {
        if self.socket.is_none() {
            return Ok(false);
        }
        let mut any = false;
        for _ in 0..TURNS_MAX {
            self.fill(cx);
            if self.writing.is_empty() {
                return self.poll_flush(cx, any);
            }
            match self.poll_write_once(cx) {
                Poll::Pending => return self.poll_flush(cx, any),
                Poll::Ready(written) => written?,
            }
            any = true;
            self.core.on_written();
        }
        cx.waker().wake_by_ref();
        self.poll_flush(cx, true).map(|_| false)
    }

    /// Flushes a stream that has its own buffer (TLS) until it is empty. A plain socket needs nothing.
    fn poll_flush(&mut self, cx: &mut Context<'_>, any: bool) -> io::Result<bool> {
        self.needs_flush |= any;
        if self.needs_flush
            && let Some(socket) = &mut self.socket
            && let Poll::Ready(flushed) = Pin::new(socket).poll_flush(cx)
        {
            flushed?;
            self.needs_flush = false;
        }
        Ok(any)
    }

    /// Takes more to write once everything is written.
    fn fill(&mut self, cx: &mut Context<'_>) {
        if !self.writing.is_empty() && !self.core.has_out() {
            return;
        }
        if self.writing.capacity() == 0 {
            self.writing = SPARE.take();
        }
        while self.writing.len() <= OWN_FRAMES_MAX
            && let Some(payload) = self.core.take_out()
        {
            self.queue_own(payload);
        }
        if self.writing.is_empty() && self.core.takes_broadcasts() {
            let writing = &mut self.writing;
            let outbox = &self.core.member.outbox;
            outbox.take(SLICES_MAX, cx.waker(), |message| writing.push_back(Chunk::Shared(message)));
        }
    }

    fn queue_own(&mut self, payload: Bytes) {
        let opcode = opcode(self.core.protocol());
        let parts = if payload.len() > COPIED_BYTES_MAX {
            let mut head = Vec::new();
            put_head(&mut head, opcode, payload.len());
            [head.into(), payload]
        } else {
            [frame(opcode, &payload), Bytes::new()]
        };
        for part in parts.into_iter().filter(|part| !part.is_empty()) {
            self.core.taken_bytes += part.len();
            self.writing.push_back(Chunk::Own(part));
        }
    }

    fn poll_write_once(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Some(socket) = &mut self.socket else { return Poll::Pending };
        let protocol = self.core.protocol();
        let chunks = self.writing.iter().map(|chunk| &chunk.bytes(protocol)[..]);
        let first = self.written;
        let slices = chunks.enumerate().map(|(at, bytes)| if at == 0 { &bytes[first..] } else { bytes });
        let count = if self.writing.len() == 1 || socket.is_write_vectored() {
            let mut array = [IoSlice::new(&[]); SLICES_MAX];
            let mut len = 0;
            for (place, bytes) in array.iter_mut().zip(slices) {
                *place = IoSlice::new(bytes);
                len += 1;
            }
            ready!(Pin::new(socket).poll_write_vectored(cx, &array[..len]))?
        } else {
            ready!(JOIN.with_borrow_mut(|joined| {
                joined.clear();
                for bytes in slices {
                    if !joined.is_empty() && joined.len() + bytes.len() > JOIN_BYTES {
                        break;
                    }
                    joined.extend_from_slice(bytes);
                }
                let written = Pin::new(socket).poll_write(cx, joined);
                joined.shrink_to(JOIN_BYTES);
                written
            }))?
        };
        if count == 0 {
            return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
        }
        self.core.shared.stats.on_written(&self.core.member, count);
        self.advance(count, protocol);
        Poll::Ready(Ok(()))
    }

    /// Forgets what was written.
    fn advance(&mut self, count: usize, protocol: Protocol) {
        self.written += count;
        while let Some(chunk) = self.writing.front() {
            let len = chunk.bytes(protocol).len();
            if self.written < len {
                return;
            }
            self.written -= len;
            if let Some(Chunk::Own(frame)) = self.writing.pop_front() {
                self.core.taken_bytes -= frame.len();
            }
        }
    }

    /// Ready when the core has to be stepped because time has passed.
    fn poll_timer(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let wanted = self.wanted_ms();
        if wanted < self.timer_ms {
            self.arm(wanted);
        }
        while self.timer.as_mut().poll(cx).is_ready() {
            let wanted = self.wanted_ms();
            let now = self.core.shared.now_ms();
            if wanted <= now {
                self.fired_ms = now + 1;
                self.timer_ms = u64::MAX;
                return Poll::Ready(());
            }
            self.arm(wanted);
        }
        Poll::Pending
    }

    fn wanted_ms(&self) -> u64 {
        self.core.deadline_ms().unwrap_or(u64::MAX).max(self.fired_ms)
    }

    fn arm(&mut self, at_ms: u64) {
        self.timer_ms = at_ms;
        self.timer.as_mut().reset(self.core.shared.clock.instant(at_ms));
    }

    /// An idle connection keeps no buffers.
    fn give_back(&mut self) {
        self.core.give_back();
        if self.writing.is_empty() && self.writing.capacity() > 0 {
            SPARE.set(std::mem::take(&mut self.writing));
        }
    }

    /// Leaves the hub, and writes the remaining messages to the client.
    async fn end(mut self: Box<Self>) {
        // From now on, the hub no longer has this connection.
        self.core.shared.presence.leave(&self.core.member);
        // An app server must not see the same connection ID twice.
        if self.core.is_resumable() || self.core.member.tunnel.is_some() {
            self.core.shared.presence.bury(&self.core.member);
        }
        if let Some(socket) = self.socket.take() {
            while let Some(payload) = self.core.take_out() {
                self.queue_own(payload);
            }
            let memory = self.blocked_bytes();
            let goodbye = say_goodbye(socket, self.take_last_frames(), self.is_closed_by_client);
            let _ = timeout(CLOSE_TIMEOUT, unless_stalled(&self.core.shared.pool, memory, goodbye)).await;
        }
        Box::new(self.core).finish().await;
    }

    /// The rest of a partly written frame, the frames behind it, and a close frame.
    fn take_last_frames(&mut self) -> Vec<Bytes> {
        let protocol = self.core.protocol();
        let mut last: Vec<Bytes> =
            self.writing.drain(..).map(|chunk| chunk.bytes(protocol).clone()).collect();
        if let Some(first) = last.first_mut() {
            *first = first.slice(self.written..);
        }
        let mut close = Vec::new();
        put_close(&mut close, self.close_code);
        last.push(close.into());
        last
    }
}

/// Hands what was read to the session. The code of a close frame, if one came.
fn take_in(
    mut input: &mut [u8],
    core: &mut Core,
    frames: &mut FrameReader,
    writing: &mut VecDeque<Chunk>,
    cx: &mut Context<'_>,
) -> io::Result<Option<u16>> {
    loop {
        match frames.next(&mut input) {
            Ok(None) => return Ok(None),
            Ok(Some(Piece::Data(data))) => {
                core.receive(Bytes::copy_from_slice(data));
                // Input that is fed before the last payload is consumed gets copied.
                core.step(cx);
            }
            // RFC 6455 §5.5.3: a pong has the payload of its ping.
            Ok(Some(Piece::Ping(payload))) => {
                let pong = frame(Opcode::Pong, &payload);
                core.taken_bytes += pong.len();
                writing.push_back(Chunk::Own(pong));
            }
            Ok(Some(Piece::Pong)) => {}
            // RFC 6455 §5.5.1: "it typically echos the status code it received".
            Ok(Some(Piece::Close(code))) => return Ok(Some(code.unwrap_or(close_code::NORMAL))),
            Err(error) => {
                crate::log::client_refused(&core.member, &format_args!("WebSocket: {error}"));
                return Ok(Some(close_code::PROTOCOL));
            }
        }
    }
}

/// Writes the last bytes, and waits for the client's close frame. Closing with unread input would make the kernel
/// discard the unsent output.
async fn say_goodbye(mut socket: Socket, last: Vec<Bytes>, is_closed_by_client: bool) -> io::Result<()> {
    for bytes in last {
        socket.write_all(&bytes).await?;
    }
    socket.flush().await?;
    if !is_closed_by_client {
        let mut frames = FrameReader::new();
        let is_over = |bytes: &mut [u8]| {
            let mut input = bytes;
            loop {
                match frames.next(&mut input) {
                    Ok(None) => return false,
                    Ok(Some(Piece::Close(_))) | Err(_) => return true,
                    Ok(Some(_)) => {}
                }
            }
        };
        drain(&mut socket, is_over).await?;
    }
    socket.shutdown().await
}

async fn drain(socket: &mut Socket, mut is_over: impl FnMut(&mut [u8]) -> bool) -> io::Result<()> {
    poll_fn(|cx| {
        loop {
            let over = READ.with_borrow_mut(|buffer| -> Poll<io::Result<bool>> {
                let mut buffer = ReadBuf::new(buffer);
                ready!(Pin::new(&mut *socket).poll_read(cx, &mut buffer))?;
                Poll::Ready(Ok(buffer.filled().is_empty() || is_over(buffer.filled_mut())))
            });
            if ready!(over)? {
                return Poll::Ready(Ok(()));
            }
        }
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::Member;

    /// There may be 100,000 of them on a node.
    #[test]
    fn connections_are_small() {
        let sizes = [size_of::<SocketTask>(), size_of::<Core>(), size_of::<Member>()];
        assert!(sizes.iter().sum::<usize>() <= 2_048, "{sizes:?}");
    }
}

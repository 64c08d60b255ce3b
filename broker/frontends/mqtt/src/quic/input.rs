//! Merges the packets of all streams into one byte stream.
//!
//! Whole packets are read directly into the front end's buffer. An incomplete packet is collected beside its stream, so that other
//! streams can pass it. The front end counts these bytes with its own input, and decides when the connection is read.
//! While memory is short, only the large packet that is closest to its end is read. Flow control holds the others back.
//!
//! Some packets are *forwarded* piece by piece instead, so that the front end's limits apply to them: those before CONNACK, those of
//! a registration, and those that are malformed or too large.

use std::io;
use std::mem::{replace, take};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use fleetline_hub::log_limit::LogLimit;
use fleetline_hub::memory_pool::input::BufferedInput;
use fleetline_hub::memory_pool::{MemoryPool, Purpose};
use fleetline_mqtt::{Dialect, Limits, PacketType, Sender, encode};
use futures::stream::{BoxStream, SelectAll, select_all, unfold};
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use quinn::{Connection, RecvStream, SendStream};
use tokio::time::{Instant, Sleep, sleep};

use super::DATA_STREAMS_MAX;
use super::routes::{DataStream, Routes};
use crate::packet_head::type_of;

/// How often the front end is told that an incomplete packet makes progress. It is less than the shortest keep-alive.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// The size from which an incomplete packet may have to wait for another.
const LARGE_BYTES: usize = 8 << 10;
/// If DISCONNECT has overtaken a packet, it waits until the data streams have ended or are silent for this long.
const ENDING_SILENCE: Duration = Duration::from_millis(500);
/// The same while a packet is still incomplete.
const ENDING_SILENCE_IN_PACKET: Duration = Duration::from_secs(10);
/// How long acknowledgements may take after the client has stopped the stream of their messages.
const STOP_GRACE: Duration = Duration::from_secs(2);

/// What a client does with a data stream.
enum Event {
    Opened(Option<SendStream>, RecvStream),
    /// It has stopped reading the stream, or the stream has been dropped.
    Stopped(Weak<Mutex<Option<SendStream>>>),
}

/// The receiving side of a stream.
struct Reader {
    stream: RecvStream,
    /// Where answers go. `None`: to the first stream.
    answers: Option<DataStream>,
    /// The beginning of the next packet.
    incomplete: Vec<u8>,
    /// The length of that packet, once its header is complete.
    length: usize,
}

impl Reader {
    fn new(stream: RecvStream, answers: Option<DataStream>) -> Reader {
        Reader { stream, answers, incomplete: Vec::new(), length: 0 }
    }

    /// The missing bytes of a large packet.
    fn missing(&self) -> Option<usize> {
        (self.incomplete.len() >= LARGE_BYTES).then(|| self.length.saturating_sub(self.incomplete.len()))
    }
}

/// The result of a read from one stream.
enum Step {
    /// The front end's buffer has this many bytes of whole packets. With 0, bytes were only collected or queued.
    Read(usize),
    Idle,
    Ended,
}

/// The limits of a connection's input.
pub(super) struct InputLimits {
    pub(super) packet_bytes_max: usize,
    /// The size of all incomplete packets together.
    pub(super) incomplete_bytes_max: usize,
    /// The receive window of a stream.
    pub(super) window: u32,
    pub(super) pool: MemoryPool,
}

/// The receiving side of a connection.
pub(super) struct Input {
    connection: Connection,
    /// The data streams in the order of their opening, and then the first stream.
    readers: Vec<Reader>,
    /// The reader whose turn it is.
    turn: usize,
    events: SelectAll<BoxStream<'static, Event>>,
    has_data_streams: bool,
    /// Bytes that the front end gets next.
    queued: Bytes,
    /// The reader whose packet is being forwarded, and the number of bytes that are still to be read.
    forwarded: Option<(usize, usize)>,
    /// The first stream has ended, or its next packet is DISCONNECT. The data streams are read before that.
    is_ending: bool,
    /// A data stream had an incomplete packet at that time.
    has_overtaken: bool,
    /// Runs while the connection is ending and its data streams are silent.
    silence: Option<Pin<Box<Sleep>>>,
    /// Runs after the client has stopped a stream with unacknowledged messages.
    stop_grace: Option<Pin<Box<Sleep>>>,
    /// The number of streams that may have been held back for their large packets.
    held_back: usize,
    /// When the front end was last told about progress.
    reported: Option<Instant>,
    limits: InputLimits,
    buffered: BufferedInput,
}

impl Input {
    pub(super) fn new(
        connection: Connection,
        first: RecvStream,
        limits: InputLimits,
        buffered: BufferedInput,
    ) -> Input {
        let bidirectional = unfold(connection.clone(), |connection| async {
            let (send, receive) = connection.accept_bi().await.ok()?;
            Some((Event::Opened(Some(send), receive), connection))
        });
        let unidirectional = unfold(connection.clone(), |connection| async {
            let receive = connection.accept_uni().await.ok()?;
            Some((Event::Opened(None, receive), connection))
        });
        Input {
            connection,
            readers: vec![Reader::new(first, None)],
            turn: 0,
            events: select_all([bidirectional.boxed(), unidirectional.boxed()]),
            has_data_streams: false,
            queued: Bytes::new(),
            forwarded: None,
            is_ending: false,
            has_overtaken: false,
            silence: None,
            stop_grace: None,
            held_back: 0,
            reported: None,
            limits,
            buffered,
        }
    }

    /// Reads into `buffer`, which must not be empty. Returns the number of bytes, which is 0 at the end of the connection.
    pub(super) fn poll_read(
        &mut self,
        routes: &mut Routes,
        buffer: &mut [u8],
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        if routes.has_connack() {
            self.poll_events(routes, cx);
        }
        let read = self.poll_streams(routes, buffer, cx);
        let incomplete = self.incomplete_bytes();
        self.buffered.set(incomplete + self.queued.len());
        let reason = if incomplete > self.limits.incomplete_bytes_max {
            "its incomplete packets on all streams together are too large"
        } else if read.is_pending()
            && self.stop_grace.take_if(|grace| grace.poll_unpin(cx).is_ready()).is_some()
            && routes.has_lost_messages()
        {
            // MQTT repeats a message only on the next connection.
            "it has stopped a stream with unacknowledged messages"
        } else {
            return read;
        };
        self.log(reason);
        Poll::Ready(Err(io::Error::other(reason)))
    }

    fn poll_events(&mut self, routes: &mut Routes, cx: &mut Context<'_>) {
        while let Poll::Ready(Some(event)) = self.events.poll_next_unpin(cx) {
            match event {
                Event::Opened(send, receive) => self.add_stream(send, receive),
                Event::Stopped(stream) => {
                    let Some(stream) = stream.upgrade() else { continue };
                    routes.on_stopped(&stream);
                    if routes.has_lost_messages() {
                        self.stop_grace = Some(Box::pin(sleep(STOP_GRACE)));
                    }
                }
            }
        }
    }

    /// The incomplete packets, and what quinn may hold for the streams that are held back.
    fn incomplete_bytes(&mut self) -> usize {
        let collected: usize = self.readers.iter().map(|reader| reader.incomplete.len()).sum();
        if self.held_back > 0 {
            self.hold_back(self.held_back.min(self.large_packets().count().saturating_sub(1)));
        }
        collected + self.held_back * self.limits.window as usize
    }

    /// The missing bytes and the reader of each large packet.
    fn large_packets(&self) -> impl Iterator<Item = (usize, usize)> {
        self.readers.iter().enumerate().filter_map(|(index, reader)| Some((reader.missing()?, index)))
    }

    /// Decides whether a reader has to wait for the large packet of another reader.
    fn must_wait(&mut self, index: usize) -> bool {
        if self.readers[index].missing().is_none()
            || self.large_packets().min().is_some_and(|(_, next)| next == index)
        {
            return false;
        }
        let account = self.limits.pool.account(Purpose::Input);
        let is_short = account.used() > account.limit() || self.limits.pool.is_under_pressure();
        if is_short {
            self.hold_back(self.large_packets().count() - 1);
        }
        is_short
    }

    /// Each stream that isn't read can fill its window. The connection's window must leave room for the other streams.
    fn hold_back(&mut self, streams: usize) {
        if replace(&mut self.held_back, streams) != streams {
            self.connection.set_receive_window(self.limits.window.saturating_mul(streams as u32 + 1).into());
        }
    }

    fn add_stream(&mut self, send: Option<SendStream>, stream: RecvStream) {
        if !replace(&mut self.has_data_streams, true) {
            self.connection.set_max_concurrent_bi_streams((DATA_STREAMS_MAX + 1).into());
            self.connection.set_max_concurrent_uni_streams(DATA_STREAMS_MAX.into());
        }
        let answers = send.map(|send| {
            let stopped = send.stopped();
            let answers = Arc::new(Mutex::new(Some(send)));
            let weak = Arc::downgrade(&answers);
            // An error means that the connection has ended. Its last packets are still read.
            let event =
                stopped.map(|stopped| Event::Stopped(if stopped.is_ok() { weak } else { Weak::new() }));
            self.events.push(event.into_stream().boxed());
            answers
        });
        let first = self.readers.len() - 1;
        self.readers.insert(first, Reader::new(stream, answers));
        if let Some((index, _)) = self.forwarded.as_mut().filter(|(index, _)| *index == first) {
            *index += 1;
        }
    }

    /// Reads the streams in turn, until one has a whole packet or all are idle.
    fn poll_streams(
        &mut self,
        routes: &mut Routes,
        buffer: &mut [u8],
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        let mut has_progress = false;
        let mut idle = 0;
        loop {
            if !self.queued.is_empty() {
                return Poll::Ready(Ok(self.take_queued(buffer)));
            }
            if let Some((index, left)) = self.forwarded {
                return self.poll_forward(index, left, buffer, cx);
            }
            if idle < self.readers.len() {
                let index = self.turn % self.readers.len();
                self.turn = index + 1;
                match self.read(index, routes, buffer, cx) {
                    Step::Read(0) => (has_progress, idle) = (true, 0),
                    Step::Read(count) => return Poll::Ready(Ok(count)),
                    Step::Idle => idle += 1,
                    Step::Ended => idle = 0,
                }
            } else if self.is_ending && self.are_data_streams_done(cx) {
                self.forward(self.readers.len() - 1, usize::MAX);
            } else if !(take(&mut has_progress) && self.report_progress(routes)) {
                self.turn = 0;
                return Poll::Pending;
            }
        }
    }

    /// Whether DISCONNECT, or the end of the first stream, may go to the front end.
    fn are_data_streams_done(&mut self, cx: &mut Context<'_>) -> bool {
        let data_streams = &self.readers[..self.readers.len() - 1];
        let is_in_packet = data_streams.iter().any(|reader| !reader.incomplete.is_empty());
        self.has_overtaken |= is_in_packet;
        if !self.has_overtaken || data_streams.is_empty() {
            return true;
        }
        let wait = if is_in_packet { ENDING_SILENCE_IN_PACKET } else { ENDING_SILENCE };
        let is_done = self.silence.get_or_insert_with(|| Box::pin(sleep(wait))).poll_unpin(cx).is_ready();
        if is_done && is_in_packet {
            self.log("it has ended the connection with an incomplete packet on another stream");
        }
        is_done
    }

    /// Reads once from one stream.
    fn read(&mut self, index: usize, routes: &mut Routes, buffer: &mut [u8], cx: &mut Context<'_>) -> Step {
        let is_first = index == self.readers.len() - 1;
        if (is_first && self.is_ending) || self.must_wait(index) {
            return Step::Idle;
        }
        let reader = &mut self.readers[index];
        let count = match reader.stream.poll_read(cx, buffer) {
            Poll::Pending => return Step::Idle,
            Poll::Ready(Ok(count @ 1..)) => count,
            Poll::Ready(_) if is_first => {
                self.is_ending = true;
                return Step::Ended;
            }
            // A client cancels a packet by ending its data stream.
            Poll::Ready(_) => {
                self.readers.remove(index);
                self.turn = index;
                return Step::Ended;
            }
        };
        self.silence = None;
        let is_in_place = reader.incomplete.is_empty();
        if !is_in_place {
            reader.incomplete.extend_from_slice(&buffer[..count]);
        }
        let bytes = if is_in_place { &buffer[..count] } else { reader.incomplete.as_slice() };
        // The front end decides whether the client may use the flags of MQTT 3.1.
        let dialect = if is_first { Dialect::V31 } else { Dialect::Standard };
        let limits = Limits::of_size(self.limits.packet_bytes_max, Sender::Client);
        let mut whole = 0;
        let next_length = loop {
            match dialect.frame_len(&bytes[whole..], &limits) {
                Ok(Some(_)) if is_first && type_of(&bytes[whole..]) == Some(PacketType::Disconnect) => {
                    self.is_ending = true;
                    break Ok(None);
                }
                Ok(Some(length)) if whole + length <= bytes.len() => {
                    routes.on_received(&bytes[whole..whole + length], reader.answers.as_ref());
                    whole += length;
                }
                other => break other,
            }
        };
        if is_in_place {
            reader.incomplete.extend_from_slice(&buffer[whole..count]);
        } else if whole > 0 {
            let rest = reader.incomplete.split_off(whole);
            self.queued = replace(&mut reader.incomplete, rest).into();
        }
        match next_length {
            Err(_) => self.forward(index, usize::MAX),
            Ok(Some(length)) if !routes.has_connack() || !self.buffered.is_shared() => {
                routes.on_received(&reader.incomplete, reader.answers.as_ref());
                let left = length - reader.incomplete.len();
                self.forward(index, left);
            }
            Ok(length) => reader.length = length.unwrap_or(0),
        }
        Step::Read(if is_in_place { whole } else { 0 })
    }

    /// Queues the incomplete packet of a reader, and forwards the next `left` bytes of its stream.
    fn forward(&mut self, index: usize, left: usize) {
        let incomplete = take(&mut self.readers[index].incomplete);
        self.queued = [&self.queued[..], &incomplete].concat().into();
        self.forwarded = Some((index, left));
    }

    fn poll_forward(
        &mut self,
        index: usize,
        left: usize,
        buffer: &mut [u8],
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        let size = buffer.len().min(left);
        let count = ready!(self.readers[index].stream.poll_read(cx, &mut buffer[..size]))?;
        self.forwarded = (count < left).then_some((index, left - count));
        Poll::Ready(Ok(count))
    }

    fn take_queued(&mut self, buffer: &mut [u8]) -> usize {
        let count = buffer.len().min(self.queued.len());
        self.queued.copy_to_slice(&mut buffer[..count]);
        if self.queued.is_empty() {
            self.queued = Bytes::new();
        }
        count
    }

    /// A slow upload may outlast the keep-alive, and the front end sees nothing of it until it is complete. So the front end gets a
    /// PINGREQ, whose answer is discarded. Returns whether one was queued.
    fn report_progress(&mut self, routes: &mut Routes) -> bool {
        if !routes.has_connack() || self.reported.is_some_and(|at| at.elapsed() < PROGRESS_INTERVAL) {
            return false;
        }
        self.reported = Some(Instant::now());
        routes.discard_ping_response();
        let mut ping = Vec::new();
        encode::pingreq(&mut ping);
        self.queued = ping.into();
        true
    }

    /// Logs why the connection has to end.
    fn log(&self, reason: &'static str) {
        static LOG: LogLimit = LogLimit::new();
        let client = self.connection.remote_address();
        if let Some(suppressed) = LOG.allow((client.ip(), reason)) {
            tracing::warn!(%client, reason, suppressed, "disconnected an MQTT client over QUIC");
        }
    }
}

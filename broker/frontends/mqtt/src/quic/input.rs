//! Merges the packets of all streams into one byte stream.
//!
//! Whole packets are read directly into the front end's buffer. An incomplete packet is collected beside its stream, so that other
//! streams can pass it. Some packets are *forwarded* piece by piece instead, while other streams wait: those before CONNACK,
//! those that are malformed or too large, and large packets while memory is short. The front end's limits then apply to them.

use std::io;
use std::mem::take;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use fleetline_hub::memory_pool::{MemoryPool, Purpose, Reservation};
use fleetline_mqtt::{Dialect, Limits, PacketType, Sender, encode};
use futures::StreamExt;
use futures::stream::{BoxStream, SelectAll, select_all, unfold};
use parking_lot::Mutex;
use quinn::{Connection, RecvStream, SendStream};
use tokio::time::Instant;

use super::DATA_STREAMS_MAX;
use super::routes::{DataStream, Routes, type_of};

/// The incomplete packets of a connection count against the memory pool from this size.
const LARGE_BYTES: usize = 8 << 10;
/// How often the front end is told that an incomplete packet makes progress. It is less than the shortest keep-alive.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// The two sides of a stream that the client has opened.
type Opened = (Option<SendStream>, RecvStream);

/// The receiving side of a stream.
struct Reader {
    stream: RecvStream,
    /// Where answers go. `None`: to the first stream.
    answers: Option<DataStream>,
    /// The beginning of the next packet.
    incomplete: Vec<u8>,
}

/// The result of a read from one stream.
enum Step {
    /// The front end's buffer has this many bytes of whole packets. With 0, bytes were only collected or queued.
    Read(usize),
    Idle,
    Ended,
}

/// The receiving side of a connection.
pub(super) struct Input {
    connection: Connection,
    window: u32,
    /// The data streams in the order of their opening, and then the first stream.
    readers: Vec<Reader>,
    /// The reader whose turn it is.
    turn: usize,
    opened: SelectAll<BoxStream<'static, Opened>>,
    has_data_streams: bool,
    /// Bytes that the front end gets next.
    queued: Bytes,
    /// The reader whose packet is being forwarded, and the number of bytes that are still to be read.
    forwarded: Option<(usize, usize)>,
    /// The first stream has ended, or its next packet is DISCONNECT. The data streams are read before that.
    is_ending: bool,
    /// When the front end was last told about progress.
    reported: Option<Instant>,
    limits: Limits,
    pool: MemoryPool,
    memory: Reservation,
}

impl Input {
    pub(super) fn new(
        connection: Connection,
        first: RecvStream,
        pool: MemoryPool,
        window: u32,
        packet_bytes_max: usize,
    ) -> Input {
        let bidirectional = unfold(connection.clone(), |connection| async {
            let (send, receive) = connection.accept_bi().await.ok()?;
            Some(((Some(send), receive), connection))
        });
        let unidirectional = unfold(connection.clone(), |connection| async {
            let receive = connection.accept_uni().await.ok()?;
            Some(((None, receive), connection))
        });
        Input {
            connection,
            window,
            readers: vec![Reader { stream: first, answers: None, incomplete: Vec::new() }],
            turn: 0,
            opened: select_all([bidirectional.boxed(), unidirectional.boxed()]),
            has_data_streams: false,
            queued: Bytes::new(),
            forwarded: None,
            is_ending: false,
            reported: None,
            limits: Limits::of_size(packet_bytes_max, Sender::Client),
            memory: pool.account(Purpose::Input).charge(0),
            pool,
        }
    }

    /// Reads into `buffer`, which must not be empty. Returns the number of bytes, which is 0 at the end of the connection.
    pub(super) fn poll_read(
        &mut self,
        routes: &mut Routes,
        buffer: &mut [u8],
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        let mut has_progress = false;
        let mut idle = 0;
        if routes.has_connack() {
            self.accept_streams(cx);
        }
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
            } else if self.is_ending {
                self.forward(self.readers.len() - 1, usize::MAX);
            } else if !(take(&mut has_progress) && self.report_progress(routes)) {
                self.turn = 0;
                return Poll::Pending;
            }
        }
    }

    fn accept_streams(&mut self, cx: &mut Context<'_>) {
        while let Poll::Ready(Some((send, stream))) = self.opened.poll_next_unpin(cx) {
            if !std::mem::replace(&mut self.has_data_streams, true) {
                self.connection.set_max_concurrent_bi_streams((DATA_STREAMS_MAX + 1).into());
                self.connection.set_max_concurrent_uni_streams(DATA_STREAMS_MAX.into());
                // A stream that waits must leave room for a packet that is being forwarded.
                self.connection.set_receive_window(self.window.saturating_mul(2).into());
            }
            let answers = send.map(|send| Arc::new(Mutex::new(Some(send))));
            let first = self.readers.len() - 1;
            self.readers.insert(first, Reader { stream, answers, incomplete: Vec::new() });
            if let Some((index, _)) = self.forwarded.as_mut().filter(|(index, _)| *index == first) {
                *index += 1;
            }
        }
    }

    /// Reads once from one stream.
    fn read(&mut self, index: usize, routes: &mut Routes, buffer: &mut [u8], cx: &mut Context<'_>) -> Step {
        let is_first = index == self.readers.len() - 1;
        if is_first && self.is_ending {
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
                self.count_memory();
                return Step::Ended;
            }
        };
        let is_in_place = reader.incomplete.is_empty();
        if !is_in_place {
            reader.incomplete.extend_from_slice(&buffer[..count]);
        }
        let bytes = if is_in_place { &buffer[..count] } else { reader.incomplete.as_slice() };
        // The front end decides whether the client may use the flags of MQTT 3.1.
        let dialect = if is_first { Dialect::V31 } else { Dialect::Standard };
        let mut whole = 0;
        let next_length = loop {
            match dialect.frame_len(&bytes[whole..], &self.limits) {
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
        if is_in_place && whole == count {
            return Step::Read(count);
        }
        if is_in_place {
            reader.incomplete.extend_from_slice(&buffer[whole..count]);
        } else if whole > 0 {
            let rest = reader.incomplete.split_off(whole);
            self.queued = std::mem::replace(&mut reader.incomplete, rest).into();
        }
        self.count_memory();
        match next_length {
            Err(_) => self.forward(index, usize::MAX),
            Ok(Some(length)) if !routes.has_connack() || self.is_short_of_memory() => {
                let reader = &self.readers[index];
                routes.on_received(&reader.incomplete, reader.answers.as_ref());
                self.forward(index, length - reader.incomplete.len());
            }
            Ok(_) => {}
        }
        Step::Read(if is_in_place { whole } else { 0 })
    }

    /// Queues the incomplete packet of a reader, and forwards the next `left` bytes of its stream.
    fn forward(&mut self, index: usize, left: usize) {
        let incomplete = take(&mut self.readers[index].incomplete);
        self.queued =
            if self.queued.is_empty() { incomplete } else { [&self.queued[..], &incomplete].concat() }.into();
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
            self.count_memory();
        }
        count
    }

    fn count_memory(&mut self) {
        let held =
            self.queued.len() + self.readers.iter().map(|reader| reader.incomplete.len()).sum::<usize>();
        self.memory.resize(if held < LARGE_BYTES { 0 } else { held });
    }

    /// Collected packets leave half of the account to the front ends, which can disconnect a client that stalls.
    fn is_short_of_memory(&self) -> bool {
        let account = self.memory.account();
        self.memory.bytes() > 0 && (account.used() > account.limit() / 2 || self.pool.is_under_pressure())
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
}

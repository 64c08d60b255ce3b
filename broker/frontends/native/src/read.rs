//! Read streams: committed batches pushed to a client while its credit lasts.
//!
//! Credit is counted in bytes of batches. A batch is sent while credit is left, even if it is
//! larger than what is left (otherwise a large batch would never come); the client's bound is
//! therefore its credit and one read of the partition ([`crate::limits::QuicLimits::read_bytes_max`]).
//! The next read runs while the last one is being written, as long as no more than one read waits.
//!
//! For clients that need it, a read also waits for room on the connection before it is sent (`unread_limit`).
//!
//! Bodies are the stored bytes: they go from the hub to QUIC as `Bytes` and are never copied here.
//!
//! The stream ends with an error frame when the hub cannot continue, for example because the offset was deleted or
//! the replica has moved. The client then opens a new stream elsewhere at its current offset.

use std::collections::VecDeque;
use std::pin::Pin;

use bytes::Bytes;
use fleetline_batch::BatchHeader;
use fleetline_hub::memory_pool::MemoryPool;
use fleetline_hub::memory_pool::output::unless_stalled;
use fleetline_hub::stream::{Hub, ReadReply};
use fleetline_native::connection::ResetCode;
use fleetline_native::frame::{Frame, FrameKind, frame_bytes};
use fleetline_native::{HubError, ProtocolError, proto};
use fleetline_types::{Offset, PartitionId};
use quinn::SendStream;
use tokio::sync::SemaphorePermit;

use super::context::StreamContext;
use super::stream::{FrameReader, StreamEnd, error_frame, finish, finish_with};
use crate::connection_metrics::Meters;
use crate::limits::QuicLimits;
use crate::unread_limit::Share;

type Reading<'a> = Pin<Box<dyn Future<Output = Result<ReadReply, HubError>> + Send + 'a>>;
/// A read that waits for room on the connection. `None` if the node is short of memory and has given it up.
type Waiting<'a> = Pin<Box<dyn Future<Output = Option<(ReadReply, SemaphorePermit<'a>)>> + Send + 'a>>;

/// Serves the read stream that `first` opens, until either side ends it.
pub(super) async fn run(
    context: &StreamContext,
    first: Frame,
    reader: FrameReader,
    mut send: SendStream,
) -> Result<(), StreamEnd> {
    let open: proto::ReadOpen = first.decode_head()?;
    let partition = PartitionId(open.partition);
    let place = open.place()?;
    let shared = &*context.shared;
    let next = match shared.hub.resolve(partition, place).await {
        Ok(offset) => offset,
        Err(error) => return finish_with(&mut send, error_frame(&error)).await,
    };
    let credit = open.credit_bytes.min(shared.limits.read_credit_bytes_max);
    let mut stream = Stream {
        hub: &*shared.hub,
        pool: &shared.pool,
        limits: &shared.limits,
        meters: &shared.meters,
        partition,
        next,
        position: next,
        credit: credit as i64,
        share: context.unread.as_ref().map(|unread| unread.share(credit)),
        backlog: VecDeque::from([opened_at(next)]),
        backlog_bytes: 0,
        last: None,
    };
    let mut draining = shared.draining.clone();
    tokio::select! {
        ended = stream.pump(reader, &mut send) => ended?,
        _ = draining.wait_for(|draining| *draining) => {
            return give_up(&mut send);
        }
    }
    finish(&mut send).await;
    Ok(())
}

/// Tells the client its position. Clients refuse a batch that starts after their position, so this frame also precedes a batch
/// that follows unused offsets.
fn opened_at(offset: Offset) -> Bytes {
    frame_bytes(FrameKind::ReadOpened, &proto::ReadOpened { offset: offset.0 }, 0)
}

/// Resets the stream. It can end at any point, because readers resume after their last complete batch.
fn give_up(send: &mut SendStream) -> Result<(), StreamEnd> {
    let _ = send.reset(quinn::VarInt::from_u32(ResetCode::ShuttingDown.code()));
    Ok(())
}

async fn overdue(share: Option<&Share<'_>>) {
    match share {
        Some(share) => share.overdue().await,
        None => std::future::pending().await,
    }
}

/// The state of one read stream.
struct Stream<'a> {
    hub: &'a dyn Hub,
    pool: &'a MemoryPool,
    limits: &'a QuicLimits,
    meters: &'a Meters,
    partition: PartitionId,
    /// Where the next read begins.
    next: Offset,
    /// The offset that the client expects after the frames of the backlog.
    position: Offset,
    /// Bytes of batches that may still be read; below zero after a batch larger than what was left.
    credit: i64,
    share: Option<Share<'a>>,
    /// Frames and bodies that QUIC has not taken.
    backlog: VecDeque<Bytes>,
    /// Bytes of batches read since the backlog was last empty.
    backlog_bytes: u64,
    /// The error that ends the stream, once the backlog before it is written.
    last: Option<HubError>,
}

impl<'a> Stream<'a> {
    async fn pump(&mut self, mut reader: FrameReader, send: &mut SendStream) -> Result<(), StreamEnd> {
        let mut reading: Option<Reading<'a>> = None;
        let mut waiting: Option<Waiting<'a>> = None;
        loop {
            if reading.is_none() && waiting.is_none() && self.may_read() {
                reading = Some(self.read());
            }
            tokio::select! {
                written = unless_stalled(self.pool, self.backlog_bytes as usize, send.write_chunks(self.backlog.make_contiguous())),
                    if !self.backlog.is_empty() =>
                {
                    // Without a result, the node is short of memory.
                    let Some(written) = written else { return give_up(send) };
                    self.backlog.drain(..written?.chunks);
                    if self.backlog.is_empty() {
                        self.backlog_bytes = 0;
                        if self.last.is_some() {
                            return Ok(());
                        }
                    }
                }
                result = async { reading.as_mut().expect("guarded by is_some").await }, if reading.is_some() => {
                    reading = None;
                    waiting = self.send_or_wait(result);
                }
                admitted = async { waiting.as_mut().expect("guarded by is_some").await }, if waiting.is_some() => {
                    waiting = None;
                    let (Some((reply, room)), Some(share)) = (admitted, &mut self.share) else {
                        return give_up(send);
                    };
                    share.on_room(room);
                    self.on_read(Ok(reply));
                }
                () = overdue(self.share.as_ref()) => return give_up(send),
                frame = reader.next() => match frame? {
                    Some(frame) => self.on_credit(frame)?,
                    None => return Ok(()),
                },
            }
        }
    }

    fn may_read(&self) -> bool {
        self.credit > 0 && self.last.is_none() && self.backlog_bytes < self.limits.read_bytes_max
    }

    fn read(&self) -> Reading<'a> {
        let bytes = (self.credit as u64).min(self.limits.read_bytes_max);
        self.hub.read(self.partition, self.next, bytes, self.limits.read_wait)
    }

    fn send_or_wait(&mut self, result: Result<ReadReply, HubError>) -> Option<Waiting<'a>> {
        let bytes = result.as_ref().map_or(0, bytes_of);
        let room = self.share.as_ref().filter(|_| bytes > 0).and_then(|share| share.room_for(bytes));
        match (result, room) {
            (Ok(reply), Some(room)) => {
                let pool = self.pool;
                Some(Box::pin(
                    async move { Some((reply, unless_stalled(pool, bytes as usize, room).await??)) },
                ))
            }
            (result, _) => {
                self.on_read(result);
                None
            }
        }
    }

    fn on_read(&mut self, result: Result<ReadReply, HubError>) {
        let reply = match result {
            Ok(reply) => reply,
            Err(error) => {
                self.backlog.push_back(error_frame(&error));
                self.last = Some(error);
                return;
            }
        };
        self.next = reply.next;
        if let Some(share) = &mut self.share {
            share.on_sent(bytes_of(&reply));
        }
        for stored in reply.batches {
            if stored.base_offset > self.position {
                self.backlog.push_back(opened_at(stored.base_offset));
            }
            // The client refuses a batch without a valid header anyway.
            let count = BatchHeader::parse(&stored.batch).map_or(0, |header| header.count);
            self.position = stored.base_offset.plus(u64::from(count));
            let bytes = stored.batch.len();
            let head = proto::Batch {
                base_offset: stored.base_offset.0,
                enqueued_ms: stored.enqueued.0,
                high_watermark: reply.high_watermark.0,
            };
            self.backlog.push_back(frame_bytes(FrameKind::Batch, &head, bytes));
            self.backlog.push_back(stored.batch);
            self.credit -= bytes as i64;
            self.backlog_bytes += bytes as u64;
            self.meters.read_batches.increment(1);
            self.meters.read_bytes.increment(bytes as u64);
        }
        if self.credit <= 0 {
            self.meters.read_credit_exhausted.increment(1);
        }
    }

    fn on_credit(&mut self, frame: Frame) -> Result<(), StreamEnd> {
        if frame.kind != FrameKind::Credit {
            return Err(ProtocolError::UnexpectedFrame { expected: "credit", found: frame.kind }.into());
        }
        let more = frame.decode_head::<proto::Credit>()?.bytes.min(self.limits.read_credit_bytes_max);
        self.credit = (self.credit + more as i64).min(self.limits.read_credit_bytes_max as i64);
        if let Some(share) = &mut self.share {
            share.on_credit(more);
        }
        Ok(())
    }
}

fn bytes_of(reply: &ReadReply) -> u64 {
    reply.batches.iter().map(|stored| stored.batch.len() as u64).sum()
}

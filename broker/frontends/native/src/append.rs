//! Append streams: receive the batches of one partition, and acknowledge them in the same order.
//!
//! ```text
//!   QUIC stream ─► frame ─► window (≤ 64 batches, ≤ 4 MiB) ─► answers ─► QUIC stream
//!                  │          each an open `Hub::append`        │
//!                  └── not read while the window is full        └── all that are ready in one write
//! ```
//!
//! No task per batch: the window is a `FuturesOrdered` in the stream's own task. It polls new
//! futures in the order of their frames, so the hub sees batches in the client's order as long as
//! `Hub::append` takes its place in the partition's order when it is first polled.
//!
//! When a batch fails, the later batches of the window are already at the hub. They cannot overtake it, because an
//! idempotent producer's batch has a sequence number and the partition refuses a gap (`OutOfSequence`). At the first
//! error the client abandons the stream, and resends everything from the failed batch on a new stream. Duplicates are
//! recognized. Batches without a producer id have no ordering guarantee after a failure.
//!
//! The server never retries. It would have to preserve the order of its retries, and the client must be able to retry
//! anyway in case this node fails.

use bytes::{Bytes, BytesMut};
use fleetline_hub::devices::record_origin::check_unstamped;
use fleetline_hub::stream::Appended;
use fleetline_native::connection::ResetCode;
use fleetline_native::frame::{Frame, FrameKind, put_frame};
use fleetline_native::{FrameError, HubError, ProtocolError, error_map, proto};
use fleetline_types::PartitionId;
use futures::future::FutureExt;
use futures::stream::{FuturesOrdered, StreamExt};
use quinn::SendStream;

use super::context::StreamContext;
use super::stream::{FrameReader, StreamEnd, error_frame, finish, finish_with};
use crate::connection_metrics::{Held, Meters};

/// The bytes of unsent responses beyond which no more are collected. A client that does not read its responses stalls
/// only its own stream.
const ANSWER_BYTES_MAX: usize = 64 * 1024;

/// The result of one batch.
struct Done {
    sequence: u64,
    bytes: usize,
    result: Result<Appended, HubError>,
    _held: (Held, Held),
}

/// Serves the append stream that `first` opens, until the client finishes it.
pub(super) async fn run(
    context: &StreamContext,
    first: Frame,
    mut reader: FrameReader,
    mut send: SendStream,
) -> Result<(), StreamEnd> {
    let partition = PartitionId(first.decode_head::<proto::AppendOpen>()?.partition);
    let shared = &*context.shared;
    let limits = &shared.limits;
    let meters = &shared.meters;
    let mut draining = shared.draining.clone();
    let mut window = FuturesOrdered::new();
    let mut window_bytes = 0;
    let mut was_full = false;
    let mut answers = BytesMut::new();
    let mut writing = Bytes::new();
    let mut reading = true;
    let mut too_long = None;
    while reading || !window.is_empty() || !answers.is_empty() || !writing.is_empty() {
        if writing.is_empty() {
            writing = answers.split().freeze();
        }
        let has_room = window.len() < limits.append_window_batches
            && (window.is_empty() || window_bytes < limits.append_window_bytes);
        if !has_room && !was_full {
            meters.append_window_full.increment(1);
        }
        was_full = !has_room;
        tokio::select! {
            biased;
            Some(done) = window.next(), if !window.is_empty() && answers.len() < ANSWER_BYTES_MAX => {
                window_bytes -= put_answer(&mut answers, done, meters);
                while let Some(Some(done)) = window.next().now_or_never() {
                    window_bytes -= put_answer(&mut answers, done, meters);
                }
            }
            written = send.write_chunks(std::slice::from_mut(&mut writing)), if !writing.is_empty() => {
                written?;
            }
            frame = reader.next(), if reading && has_room => match frame {
                Ok(Some(frame)) => {
                    let (sequence, batch) = batch_of(frame)?;
                    window_bytes += batch.len();
                    window.push_back(append(context, partition, sequence, batch));
                }
                Ok(None) => reading = false,
                // A client that ignores the announced limit would resend the batch if the connection closed.
                Err(StreamEnd::Protocol(ProtocolError::Frame(FrameError::TooLong { len, .. }))) => {
                    reader.stop(ResetCode::Protocol);
                    reading = false;
                    too_long = Some(len);
                }
                Err(end) => return Err(end),
            },
            _ = draining.wait_for(|draining| *draining), if reading => {
                reader.stop(ResetCode::ShuttingDown);
                reading = false;
            }
        }
    }
    if let Some(len) = too_long {
        // All earlier batches are answered, so the client knows which batch this error is for.
        meters.append_errors.increment(1);
        let text = format!("batch has about {len} bytes, the limit is {}", limits.batch_bytes_max);
        return finish_with(&mut send, error_frame(&HubError::Invalid(text))).await;
    }
    finish(&mut send).await;
    Ok(())
}

fn batch_of(frame: Frame) -> Result<(u64, Bytes), StreamEnd> {
    if frame.kind != FrameKind::Append {
        return Err(ProtocolError::UnexpectedFrame { expected: "append", found: frame.kind }.into());
    }
    Ok((frame.decode_head::<proto::Append>()?.sequence, frame.body))
}

/// Appends one batch through the hub.
fn append(
    context: &StreamContext,
    partition: PartitionId,
    sequence: u64,
    batch: Bytes,
) -> impl Future<Output = Done> + Send + '_ {
    let shared = &*context.shared;
    let bytes = batch.len();
    shared.meters.append_batches.increment(1);
    shared.meters.append_bytes.increment(bytes as u64);
    let held = (
        Held::one(&shared.meters.append_batches_in_flight),
        Held::new(&shared.meters.append_bytes_in_flight, bytes as f64),
    );
    async move {
        let max = shared.limits.batch_bytes_max;
        let result = if bytes > max {
            Err(HubError::Invalid(format!("batch has {bytes} bytes, the limit is {max}")))
        } else if let Err(error) = check_unstamped(&batch) {
            Err(error)
        } else {
            shared.hub.append(partition, batch).await
        };
        Done { sequence, bytes, result, _held: held }
    }
}

/// Appends the response to one batch, and returns the bytes that leave the window.
fn put_answer(out: &mut BytesMut, done: Done, meters: &Meters) -> usize {
    match done.result {
        Ok(appended) => {
            put_frame(out, FrameKind::Appended, &proto::Appended::of(done.sequence, appended), 0);
        }
        Err(error) => {
            meters.append_errors.increment(1);
            let mut wire = error_map::to_wire(&error);
            wire.sequence = Some(done.sequence);
            put_frame(out, FrameKind::Error, &wire, 0);
        }
    }
    done.bytes
}

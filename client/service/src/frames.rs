//! Frames out of a QUIC stream, and why a stream ended.

use bytes::Bytes;
use fleetline_native::limits::FRAME_BYTES_MAX;
use fleetline_native::{Frame, FrameDecoder, FrameError, ProtocolError};
use fleetline_types::Offset;
use quinn::{ReadError, RecvStream, WriteError};
use thiserror::Error;
use tokio::time::Instant;

/// Bytes taken from QUIC in one piece.
const CHUNK_BYTES: usize = 256 * 1024;

/// Why a stream, or the connection below it, ended.
#[derive(Debug, Error)]
pub(crate) enum StreamEnd {
    #[error(transparent)]
    Protocol(#[from] ProtocolError),
    #[error("{0}")]
    Lost(String),
    /// A read stream that is as good as lost.
    #[error("nothing arrived from offset {next} on, although the partition continues to {end}")]
    Silent {
        next: Offset,
        end: Offset,
        /// The partition's leader is a different node than the stalled node.
        led_elsewhere: bool,
    },
}

impl From<FrameError> for StreamEnd {
    fn from(error: FrameError) -> StreamEnd {
        StreamEnd::Protocol(error.into())
    }
}

impl From<ReadError> for StreamEnd {
    fn from(error: ReadError) -> StreamEnd {
        match error {
            ReadError::ConnectionLost(error) => StreamEnd::Lost(format!("connection lost: {error}")),
            error => StreamEnd::Lost(error.to_string()),
        }
    }
}

impl From<WriteError> for StreamEnd {
    fn from(error: WriteError) -> StreamEnd {
        match error {
            WriteError::ConnectionLost(error) => StreamEnd::Lost(format!("connection lost: {error}")),
            error => StreamEnd::Lost(error.to_string()),
        }
    }
}

/// Frames of the receiving half of a stream.
pub(crate) struct FrameReader {
    recv: RecvStream,
    decoder: FrameDecoder,
    /// Bytes read and not yet decoded.
    pending: Bytes,
    heard: Instant,
}

impl FrameReader {
    pub(crate) fn new(recv: RecvStream) -> FrameReader {
        let decoder = FrameDecoder::new(FRAME_BYTES_MAX);
        let heard = Instant::now();
        FrameReader { recv, decoder, pending: Bytes::new(), heard }
    }

    /// When the last bytes came; before any did, when this was made.
    pub(crate) fn heard(&self) -> Instant {
        self.heard
    }

    /// The next frame. A node ends a stream only after an error frame or when it shuts down, so the
    /// end is an error here.
    ///
    /// Cancel-safe: bytes taken from QUIC are kept here.
    pub(crate) async fn next(&mut self) -> Result<Frame, StreamEnd> {
        loop {
            if let Some(frame) = self.decoder.decode(&mut self.pending)? {
                return Ok(frame);
            }
            self.fill().await?;
        }
    }

    /// Waits until the next frame has begun to arrive, without taking memory for it. Cancel-safe.
    pub(crate) async fn readable(&mut self) -> Result<(), StreamEnd> {
        if self.pending.is_empty() && self.decoder.is_at_boundary() {
            self.fill().await?;
        }
        Ok(())
    }

    async fn fill(&mut self) -> Result<(), StreamEnd> {
        let chunk = self.recv.read_chunk(CHUNK_BYTES, true).await?;
        let chunk = chunk.ok_or_else(|| StreamEnd::Lost("the node ended the stream".into()))?;
        (self.pending, self.heard) = (chunk.bytes, Instant::now());
        Ok(())
    }
}

//! Frames out of a QUIC stream, and why a stream ended.

use bytes::Bytes;
use fleetline_native::limits::FRAME_BYTES_MAX;
use fleetline_native::{Frame, FrameDecoder, FrameError, ProtocolError};
use fleetline_types::cause::Cause;
use fleetline_types::{NodeId, Offset};
use quinn::{ConnectionError, ReadError, RecvStream, WriteError};
use rustls::AlertDescription;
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
    /// The other replicas have shown that the node can't serve the request.
    #[error("node {0} is silent, and another node has taken over")]
    Replaced(NodeId),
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

impl From<ConnectionError> for StreamEnd {
    fn from(error: ConnectionError) -> StreamEnd {
        StreamEnd::Lost(format!("connection lost: {}", describe(&error)))
    }
}

/// The text of a connection's error, with the cause of a failed TLS handshake.
pub(crate) fn describe(error: &ConnectionError) -> String {
    let (code, is_local) = match error {
        ConnectionError::TransportError(error) => (u64::from(error.code), true),
        ConnectionError::ConnectionClosed(close) => (u64::from(close.error_code), false),
        _ => return error.to_string(),
    };
    let text = error.to_string();
    // QUIC reports a TLS alert as the code 0x100 plus the alert (RFC 9001, section 4.8).
    match code.checked_sub(0x100).and_then(|alert| u8::try_from(alert).ok()).map(AlertDescription::from) {
        Some(AlertDescription::UnknownCA | AlertDescription::DecryptError) if is_local => {
            Cause::UnknownCa.attach(Cause::CertificateRefused.attach(text))
        }
        Some(_) => Cause::CertificateRefused.attach(text),
        None => text,
    }
}

impl From<ReadError> for StreamEnd {
    fn from(error: ReadError) -> StreamEnd {
        match error {
            ReadError::ConnectionLost(error) => error.into(),
            error => StreamEnd::Lost(error.to_string()),
        }
    }
}

impl From<WriteError> for StreamEnd {
    fn from(error: WriteError) -> StreamEnd {
        match error {
            WriteError::ConnectionLost(error) => error.into(),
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

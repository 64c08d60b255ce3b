//! Reads and writes the frames of one connection.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use fleetline_kafka::{
    ApiKey, ApiVersionsResponse, ErrorCode, Request, RequestError, RequestHeader, Response, decode_request,
    encode_response, split_frame,
};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

use crate::errors::End;

/// The least room for a read. It is the size of a TLS record.
const READ_BYTES: usize = 16 << 10;
/// The most room for a read. A frame's declared size alone must not reserve much memory.
const RESERVE_BYTES_MAX: usize = 1 << 20;
/// How long a client may take to read a response.
const WRITE_TIMEOUT: Duration = Duration::from_secs(120);
/// How long the end of a connection may take.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// A decoded frame.
pub(crate) enum Incoming {
    Request(RequestHeader, Box<Request>),
    /// An ApiVersions request of a later version, with its correlation ID.
    LaterApiVersions(i32),
}

impl Incoming {
    pub(crate) fn decode(frame: Bytes) -> Result<Incoming, End> {
        match decode_request(frame) {
            Ok((header, request)) => Ok(Incoming::Request(header, Box::new(request))),
            Err(RequestError::UnsupportedVersion {
                api_key: ApiKey::ApiVersions, correlation_id, ..
            }) => Ok(Incoming::LaterApiVersions(correlation_id)),
            Err(error) => Err(error.into()),
        }
    }
}

/// A byte stream, and the bytes of frames that have not been taken yet.
pub(crate) struct Socket<IO> {
    io: IO,
    buffer: BytesMut,
}

impl<IO: AsyncRead + AsyncWrite + Unpin> Socket<IO> {
    pub(crate) fn new(io: IO) -> Socket<IO> {
        Socket { io, buffer: BytesMut::new() }
    }

    /// The next frame, without its size. Dropping the future loses no bytes.
    pub(crate) async fn read_frame(&mut self, max_bytes: usize) -> Result<Bytes, End> {
        loop {
            if let Some(frame) = split_frame(&mut self.buffer, max_bytes)? {
                return Ok(frame);
            }
            let declared =
                self.buffer.first_chunk::<4>().map_or(0, |size| u32::from_be_bytes(*size) as usize + 4);
            self.read(declared.saturating_sub(self.buffer.len())).await?;
        }
    }

    /// Completes when the client closes the connection. It notices that only while few requests are waiting.
    pub(crate) async fn closed(&mut self) -> End {
        while self.buffer.len() < READ_BYTES {
            if let Err(end) = self.read(0).await {
                return end;
            }
        }
        std::future::pending().await
    }

    async fn read(&mut self, missing: usize) -> Result<(), End> {
        if self.buffer.capacity() == self.buffer.len() {
            self.buffer.reserve(missing.clamp(READ_BYTES, RESERVE_BYTES_MAX));
        }
        match self.io.read_buf(&mut self.buffer).await? {
            0 => Err(End::Closed),
            _ => Ok(()),
        }
    }

    pub(crate) async fn respond(&mut self, header: &RequestHeader, response: Response) -> Result<(), End> {
        let frame = encode_response(header.correlation_id, header.version, &response);
        // A slow client must not keep two copies of a large response alive.
        drop(response);
        self.write(&frame).await
    }

    /// Answers an ApiVersions request of a later version. Every client can read version 0, and then asks again.
    pub(crate) async fn offer_versions(&mut self, correlation_id: i32) -> Result<(), End> {
        let response = ApiVersionsResponse::supported(ErrorCode::UNSUPPORTED_VERSION).into();
        self.write(&encode_response(correlation_id, 0, &response)).await
    }

    pub(crate) async fn write(&mut self, bytes: &[u8]) -> Result<(), End> {
        let written = async {
            self.io.write_all(bytes).await?;
            self.io.flush().await
        };
        Ok(timeout(WRITE_TIMEOUT, written).await.map_err(|_| End::NotReading)??)
    }

    pub(crate) async fn close(mut self) {
        drop(timeout(SHUTDOWN_TIMEOUT, self.io.shutdown()).await);
    }
}

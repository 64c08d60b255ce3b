//! Reads and writes the frames of one connection.
//!
//! A large request is read only after its memory is reserved, into a buffer that is freed with it. A connection that stalls
//! in such a request, or in a response, ends as soon as other connections wait for memory.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use fleetline_kafka::{
    ApiKey, ApiVersionsResponse, ErrorCode, Request, RequestError, RequestHeader, Response, decode_request,
    encode_response, split_frame,
};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::errors::End;
use crate::memory::{Account, Kind, Reservation};

/// The least room for a read. It is the size of a TLS record.
const READ_BYTES: usize = 16 << 10;
/// Requests up to this size need no reservation, so that heartbeats and commits never wait for memory.
const SMALL_FRAME_BYTES_MAX: usize = 32 << 10;
/// A transfer has stalled if it moves fewer than [`PROGRESS_BYTES`] in this time.
const STALL_TIME: Duration = Duration::from_secs(5);
const PROGRESS_BYTES: usize = 256 << 10;
/// How often a stalled connection checks whether others are waiting.
const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a client may read nothing of a response.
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

/// A frame without its size.
pub(crate) struct Frame {
    pub(crate) bytes: Bytes,
    /// Keep this until the request has been handled.
    pub(crate) memory: Option<Reservation>,
}

/// When a transfer last made enough progress, and how many bytes it had moved then.
struct Progress {
    at: Instant,
    bytes: usize,
}

impl Progress {
    fn new() -> Progress {
        Progress { at: Instant::now(), bytes: 0 }
    }

    /// Runs the next read or write of a transfer that has moved `bytes`. Returns the size of that step.
    async fn step(
        &mut self,
        account: Option<&Account>,
        bytes: usize,
        step: impl Future<Output = std::io::Result<usize>>,
    ) -> Result<usize, End> {
        if bytes >= self.bytes + PROGRESS_BYTES {
            *self = Progress { at: Instant::now(), bytes };
        }
        let stalled = async {
            sleep_until(self.at + STALL_TIME).await;
            while !account.is_some_and(Account::is_contended) {
                sleep(STALL_CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            moved = step => match moved? {
                0 => Err(End::Closed),
                moved => Ok(moved),
            },
            () = stalled => Err(End::Stalled),
        }
    }
}

/// A byte stream, and the bytes of frames that have not been taken yet.
pub(crate) struct Socket<IO> {
    io: IO,
    buffer: BytesMut,
    /// `None` before the login, when frames are small.
    account: Option<Arc<Account>>,
    /// Set while `buffer` belongs to one large frame.
    large: Option<(Reservation, Progress)>,
}

impl<IO: AsyncRead + AsyncWrite + Unpin> Socket<IO> {
    pub(crate) fn new(io: IO) -> Socket<IO> {
        Socket { io, buffer: BytesMut::new(), account: None, large: None }
    }

    pub(crate) fn set_account(&mut self, account: Arc<Account>) {
        self.account = Some(account);
    }

    /// The next frame. Dropping the future loses no bytes.
    pub(crate) async fn read_frame(&mut self, max_bytes: usize) -> Result<Frame, End> {
        loop {
            if let Some(bytes) = split_frame(&mut self.buffer, max_bytes)? {
                let memory = self.large.take().map(|(memory, _)| memory);
                if memory.is_some() {
                    // Even an empty rest would keep the frame's allocation alive.
                    self.buffer = BytesMut::from(&self.buffer[..]);
                }
                return Ok(Frame { bytes, memory });
            }
            let declared =
                self.buffer.first_chunk::<4>().map_or(0, |size| u32::from_be_bytes(*size) as usize + 4);
            if let Some((_, progress)) = &mut self.large {
                let received = self.buffer.len();
                progress.step(self.account.as_deref(), received, self.io.read_buf(&mut self.buffer)).await?;
            } else if declared > SMALL_FRAME_BYTES_MAX
                && let Some(account) = &self.account
            {
                self.large = Some((account.reserve(Kind::Requests, declared).await, Progress::new()));
                let start = std::mem::replace(&mut self.buffer, BytesMut::with_capacity(declared));
                self.buffer.extend_from_slice(&start);
            } else {
                self.read(declared.saturating_sub(self.buffer.len())).await?;
            }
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
            self.buffer.reserve(missing.max(READ_BYTES));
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
        let _memory = self.account.as_ref().map(|account| account.charge(Kind::Responses, frame.len()));
        self.write(&frame).await
    }

    /// Answers an ApiVersions request of a later version. Every client can read version 0, and then asks again.
    pub(crate) async fn offer_versions(&mut self, correlation_id: i32) -> Result<(), End> {
        let response = ApiVersionsResponse::supported(ErrorCode::UNSUPPORTED_VERSION).into();
        self.write(&encode_response(correlation_id, 0, &response)).await
    }

    pub(crate) async fn write(&mut self, bytes: &[u8]) -> Result<(), End> {
        let account = self.account.as_deref();
        let mut progress = Progress::new();
        let mut sent = 0;
        while sent < bytes.len() {
            let step = progress.step(account, sent, self.io.write(&bytes[sent..]));
            sent += timeout(WRITE_TIMEOUT, step).await.map_err(|_| End::NotReading)??;
        }
        let flushed = progress.step(account, sent, async { self.io.flush().await.map(|()| sent) });
        timeout(WRITE_TIMEOUT, flushed).await.map_err(|_| End::NotReading)?.map(drop)
    }

    pub(crate) async fn close(mut self) {
        drop((self.buffer, self.large));
        drop(timeout(SHUTDOWN_TIMEOUT, self.io.shutdown()).await);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_write_times_out_only_without_progress() {
        let (mut client, server) = tokio::io::duplex(8_000);
        let mut socket = Socket::new(server);
        let response = vec![0; 2_000_000];
        let read_slowly = async {
            for _ in 0..250 {
                sleep(Duration::from_secs(1)).await;
                client.read_exact(&mut [0; 8_000]).await.unwrap();
            }
        };
        let write = async { assert!(socket.write(&response).await.is_ok()) };
        tokio::join!(write, read_slowly);
        assert!(matches!(socket.write(&response).await, Err(End::NotReading)));
    }
}

//! Reads a whole body, within a size limit and a time limit.

use std::time::Duration;

use bytes::Bytes;
use fleetline_hub::http::body::BodyError;
use fleetline_hub::http::rest::RestError;
use fleetline_hub::memory_pool::MemoryPool;
use fleetline_hub::memory_pool::input::{self, RequestMemory};
use fleetline_hub::stream::HubError;
use fleetline_iothub::errors::ErrorCode;
use http_body_util::BodyExt;
use hyper::Request;
use hyper::body::{Body as _, Incoming};

/// Bytes of a refused body that are read and thrown away.
const DRAIN_MAX: usize = 4 << 20;
/// How long that may take.
const DRAIN_TIME: Duration = Duration::from_secs(3);
/// The memory that is reserved for a body of unknown size.
const CHUNKED_BYTES: u64 = 64 << 10;
/// The most memory that is reserved for a body. Most larger bodies are files, which are streamed.
const RESERVED_BYTES_MAX: u64 = 1 << 20;

/// Waits until the node has memory for the request's body, or answers "try again".
pub(super) async fn reserve(
    pool: &MemoryPool,
    request: Request<Incoming>,
) -> Result<(Request<Incoming>, RequestMemory), RestError> {
    let bytes = request.body().size_hint().upper().unwrap_or(CHUNKED_BYTES).min(RESERVED_BYTES_MAX);
    if let Some(reservation) = input::reserve(pool, bytes as usize).await {
        return Ok((request, reservation));
    }
    drain(request.into_body()).await;
    Err(HubError::Busy { reason: "the node is short of memory".to_owned(), retry_after_ms: 1000 }.into())
}

/// Discards what a client is still sending, within limits. Its retry can then use the same connection, which saves the memory
/// of a TLS handshake.
async fn drain(mut body: Incoming) {
    let all = async {
        let mut left = DRAIN_MAX;
        while let Some(Ok(frame)) = body.frame().await {
            let bytes = frame.data_ref().map_or(0, Bytes::len);
            if bytes > left {
                return;
            }
            left -= bytes;
        }
    };
    // The connection of a slower client is closed after the response.
    drop(tokio::time::timeout(DRAIN_TIME, all).await);
}

/// Reads the whole body.
pub(super) async fn read(mut body: Incoming, limit: usize, time: Duration) -> Result<Bytes, RestError> {
    let result = fleetline_hub::http::body::read(&mut body, limit, time).await;
    match result {
        Ok(bytes) => Ok(bytes),
        Err(BodyError::TooLarge { .. }) => {
            Err(RestError::too_large(format!("body is larger than {limit} bytes")))
        }
        Err(BodyError::Unreadable(error)) => Err(RestError::invalid(format!("body can't be read: {error}"))),
        Err(BodyError::TimedOut) => {
            let text = format!("body did not arrive within {} s", time.as_secs());
            Err(RestError::coded(ErrorCode::RequestTimedOut, text))
        }
    }
}

//! Sends a request that may take any time, and fails only when it stops making progress.
//!
//! reqwest's own read timeout includes the upload, so it ends a large request on a slow link. Here the body is handed over in
//! small chunks, and each chunk that the connection takes is progress. Socket buffers and proxies hide the progress of the
//! bytes that they hold, so those bytes get the time that they need on a very slow link.

use std::error::Error;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::time::{Instant, Sleep, sleep, timeout_at};

use crate::OutboundError;

/// The size of the chunks in which a request body is handed to the connection.
const CHUNK_BYTES: usize = 16 << 10;
/// The lowest rate at which the buffers between this process and the server are assumed to drain, in bytes per second.
const DRAIN_RATE_MIN: u64 = 32 << 10;
/// The time in which buffers of 8 MiB drain at the lowest rate. It suits callers for which no client waits.
pub const DRAIN_TIME_MAX: Duration = Duration::from_secs((8 << 20) / DRAIN_RATE_MIN);

/// Executes a request with a client that has no timeout of its own. The request, and later the body of its response, fail
/// after `idle` without progress. An upload gets up to `drain_max` more for the bytes that may be in buffers.
///
/// # Errors
/// When the request fails or stalls.
pub async fn execute_while_progressing(
    client: &reqwest::Client,
    mut request: reqwest::Request,
    idle: Duration,
    drain_max: Duration,
) -> Result<reqwest::Response, OutboundError> {
    let progress = Progress::new();
    // A small body stays as it is, so that reqwest can repeat it after a redirect.
    if let Some(inner) = request.body_mut().take_if(|body| body.size_hint().lower() > CHUNK_BYTES as u64) {
        let upload = Upload { inner, rest: Bytes::new(), progress: progress.clone() };
        *request.body_mut() = Some(reqwest::Body::wrap(upload));
    }
    let response = progress.watch(idle, drain_max, client.execute(request)).await??;
    let response = http::Response::<reqwest::Body>::from(response);
    Ok(response.map(|inner| reqwest::Body::wrap(Download { inner, idle, timer: None })).into())
}

fn stalled(waited: Duration) -> OutboundError {
    OutboundError::Failed(format!("timed out after {} s without progress", waited.as_secs()))
}

/// When the connection last took a chunk, and how many bytes it has taken in all.
#[derive(Clone)]
struct Progress(Arc<Mutex<(Instant, u64)>>);

impl Progress {
    fn new() -> Progress {
        Progress(Arc::new(Mutex::new((Instant::now(), 0))))
    }

    fn add(&self, bytes: usize) {
        let mut state = self.0.lock();
        *state = (Instant::now(), state.1 + bytes as u64);
    }

    fn get(&self) -> (Instant, u64) {
        *self.0.lock()
    }

    /// Waits for the response as long as the upload makes progress.
    async fn watch<T>(
        &self,
        idle: Duration,
        drain_max: Duration,
        response: impl Future<Output = T>,
    ) -> Result<T, OutboundError> {
        let mut response = pin!(response);
        loop {
            let (since, sent) = self.get();
            let limit = idle + Duration::from_secs(sent / DRAIN_RATE_MIN).min(drain_max);
            match timeout_at(since + limit, &mut response).await {
                Ok(response) => return Ok(response),
                Err(_) if self.get().1 == sent => return Err(stalled(limit)),
                Err(_) => {}
            }
        }
    }
}

/// A request body that reports its progress.
struct Upload {
    inner: reqwest::Body,
    /// The rest of the current frame of `inner`.
    rest: Bytes,
    progress: Progress,
}

impl Body for Upload {
    type Data = Bytes;
    type Error = reqwest::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let this = self.get_mut();
        while this.rest.is_empty() {
            match ready!(Pin::new(&mut this.inner).poll_frame(context)) {
                Some(Ok(frame)) => this.rest = frame.into_data().unwrap_or_default(),
                end => return Poll::Ready(end),
            }
        }
        let length = this.rest.len().min(CHUNK_BYTES);
        this.progress.add(length);
        Poll::Ready(Some(Ok(Frame::data(this.rest.split_to(length)))))
    }

    fn size_hint(&self) -> SizeHint {
        let inner = self.inner.size_hint().exact();
        inner.map(|inner| SizeHint::with_exact(inner + self.rest.len() as u64)).unwrap_or_default()
    }
}

/// A response body that fails when its reader has waited too long.
struct Download {
    inner: reqwest::Body,
    idle: Duration,
    /// Runs only while the reader waits, so that a slow reader isn't taken for a stalled server.
    timer: Option<Pin<Box<Sleep>>>,
}

impl Body for Download {
    type Data = Bytes;
    type Error = Box<dyn Error + Send + Sync>;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let this = self.get_mut();
        if let Poll::Ready(frame) = Pin::new(&mut this.inner).poll_frame(context) {
            this.timer = None;
            return Poll::Ready(frame.map(|frame| frame.map_err(Into::into)));
        }
        let idle = this.idle;
        ready!(this.timer.get_or_insert_with(|| Box::pin(sleep(idle))).as_mut().poll(context));
        Poll::Ready(Some(Err(stalled(idle).into())))
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::future::{pending, poll_fn};

    use super::*;

    const IDLE: Duration = Duration::from_secs(30);

    async fn next<B: Body<Data = Bytes> + Unpin>(body: &mut B) -> Option<Result<Frame<Bytes>, B::Error>> {
        poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).await
    }

    fn upload(bytes: usize, progress: &Progress) -> Upload {
        Upload { inner: vec![7_u8; bytes].into(), rest: Bytes::new(), progress: progress.clone() }
    }

    #[tokio::test(start_paused = true)]
    async fn an_upload_may_take_hours() {
        let progress = Progress::new();
        let mut body = upload(8 << 20, &progress);
        let slow_link = async {
            let mut left = 8 << 20;
            while let Some(frame) = next(&mut body).await {
                left -= frame.unwrap().into_data().unwrap().len() as u64;
                assert_eq!(body.size_hint().exact(), Some(left));
                sleep(IDLE / 2).await;
            }
            // The buffers drain.
            sleep(IDLE * 4).await;
            left
        };
        let begun = Instant::now();
        assert_eq!(progress.watch(IDLE, DRAIN_TIME_MAX, slow_link).await.unwrap(), 0);
        assert!(begun.elapsed() > Duration::from_secs(7200));
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_server_is_given_up() {
        for (bytes, drain_max, seconds) in [
            (0, DRAIN_TIME_MAX, 30),
            (1 << 20, DRAIN_TIME_MAX, 62),
            (9 << 20, DRAIN_TIME_MAX, 286),
            (9 << 20, IDLE, 60),
        ] {
            let progress = Progress::new();
            let mut body = upload(bytes, &progress);
            let silent = async {
                while next(&mut body).await.is_some() {}
                pending::<()>().await;
            };
            let begun = Instant::now();
            progress.watch(IDLE, drain_max, silent).await.unwrap_err();
            assert_eq!(begun.elapsed().as_secs(), seconds);
        }
    }

    /// Gives a byte at every second poll, and nothing after this many polls.
    struct Stuttering(u32);

    impl Body for Stuttering {
        type Data = Bytes;
        type Error = Infallible;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            context: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
            if self.0 == 0 {
                return Poll::Pending;
            }
            self.0 -= 1;
            if self.0.is_multiple_of(2) {
                return Poll::Ready(Some(Ok(Frame::data(Bytes::from_static(b"x")))));
            }
            context.waker().wake_by_ref();
            Poll::Pending
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_download_fails_for_a_silent_server_but_not_for_a_slow_reader() {
        let mut body = Download { inner: reqwest::Body::wrap(Stuttering(4)), idle: IDLE, timer: None };
        for _ in 0..2 {
            next(&mut body).await.unwrap().unwrap();
            sleep(IDLE * 2).await;
        }
        let begun = Instant::now();
        next(&mut body).await.unwrap().unwrap_err();
        assert_eq!(begun.elapsed().as_secs(), IDLE.as_secs());
    }
}

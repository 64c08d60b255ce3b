//! The case of header names, where clients depend on it.
//!
//! Header names are case-insensitive (RFC 9110 §5.1), and hyper writes them in lower case. The C SDK compares them byte
//! by byte, and finds a message's lock only in `ETag` and its content type only in `ContentType`. The head of a
//! response with such a header is therefore corrected as it is written to the socket, without changing its length. The
//! same applies to names that contain a property's name ([`Spellings`]). The client's bytes pass through a [`Scanner`],
//! which notes such names in requests.
//!
//! Only an announced head is changed. Body bytes that look like a response pass unchanged.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use http::{Response, StatusCode};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::request_header_case::{Scanner, Spellings};

/// Names that always have this spelling.
const NAMES: [&str; 3] = ["ETag", "ContentType", "ContentEncoding"];

#[derive(Debug, Default)]
struct Shared {
    scanner: Scanner,
    /// Set while the next head needs a correction, with its names beside [`NAMES`].
    announced: Option<Spellings>,
}

/// Connects the handler of requests to the stream.
#[derive(Clone, Debug)]
pub(super) struct Cased(Arc<Mutex<Shared>>);

impl Cased {
    /// To be called once for each request.
    pub(super) fn request_spellings(&self) -> Spellings {
        self.0.lock().scanner.take()
    }

    /// To be called before an answer is written.
    pub(super) fn expect_head<B>(&self, response: &Response<B>) {
        let spellings = response.extensions().get::<Spellings>().cloned();
        let has_name = NAMES.iter().any(|name| response.headers().contains_key(*name));
        let mut shared = self.0.lock();
        shared.announced = spellings.or_else(|| has_name.then(Spellings::default));
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            shared.scanner.stop();
        }
    }
}

/// A stream whose announced heads are corrected.
pub(super) struct CasedIo<I> {
    io: I,
    shared: Arc<Mutex<Shared>>,
    /// A corrected head, and how much of it is written.
    head: Option<(Vec<u8>, usize)>,
}

pub(super) fn wrap<I>(io: I) -> (CasedIo<I>, Cased) {
    let shared = Arc::<Mutex<Shared>>::default();
    (CasedIo { io, shared: shared.clone(), head: None }, Cased(shared))
}

/// The head at the beginning of `bytes` with its names corrected; `None` when none begins there.
fn corrected(bytes: &[u8], spellings: &Spellings) -> Option<Vec<u8>> {
    if !bytes.starts_with(b"HTTP/1.") {
        return None;
    }
    let end = bytes.windows(4).position(|window| window == b"\r\n\r\n")?;
    let mut head = bytes[..end + 4].to_vec();
    let mut unused: Vec<&str> = NAMES.into_iter().chain(spellings.0.iter().map(String::as_str)).collect();
    for line in head.split_mut(|byte| *byte == b'\n') {
        let Some(colon) = line.iter().position(|byte| *byte == b':') else { continue };
        let name = &mut line[..colon];
        if let Some(at) = unused.iter().position(|spelling| name.eq_ignore_ascii_case(spelling.as_bytes())) {
            name.copy_from_slice(unused.remove(at).as_bytes());
        }
    }
    Some(head)
}

impl<I: AsyncRead + Unpin> AsyncRead for CasedIo<I> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        std::task::ready!(Pin::new(&mut self.io).poll_read(cx, buffer))?;
        self.shared.lock().scanner.scan(&buffer.filled()[start..]);
        Poll::Ready(Ok(()))
    }
}

impl<I: AsyncWrite + Unpin> AsyncWrite for CasedIo<I> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = &mut *self;
        if this.head.is_none() {
            let announced = &mut this.shared.lock().announced;
            if let Some(head) = announced.as_ref().and_then(|spellings| corrected(bytes, spellings)) {
                *announced = None;
                this.head = Some((head, 0));
            }
        }
        let Some((head, done)) = &mut this.head else {
            return Pin::new(&mut this.io).poll_write(cx, bytes);
        };
        // The caller offers the same bytes again until they are taken.
        let written = std::task::ready!(Pin::new(&mut this.io).poll_write(cx, &head[*done..]))?;
        *done += written;
        if *done == head.len() {
            this.head = None;
        }
        Poll::Ready(Ok(written))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.head.is_some() || self.shared.lock().announced.is_some() {
            let first = slices.iter().find(|slice| !slice.is_empty());
            return self.poll_write(cx, first.map_or(&[], |slice| slice));
        }
        Pin::new(&mut self.io).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn announced_heads_are_corrected_and_bodies_are_not() {
        let head = "HTTP/1.1 200 OK\r\ncontent-type: x\r\netag: \"etag: 1\"\r\ncontenttype: y\r\n\r\n";
        let body = "HTTP/1.1 200 OK\r\netag: no\r\n\r\n";
        let (near, mut far) = tokio::io::duplex(16);
        let (mut io, cased) = wrap(near);
        let response = Response::builder().header("ETag", "x").body(()).unwrap();
        cased.expect_head(&response);
        let writing = tokio::spawn(async move {
            io.write_all(format!("{head}{body}").as_bytes()).await.unwrap();
            // One that isn't announced.
            io.write_all(head.as_bytes()).await.unwrap();
        });
        let mut text = String::new();
        far.read_to_string(&mut text).await.unwrap();
        writing.await.unwrap();
        let expected = head.replace("\r\netag:", "\r\nETag:").replace("contenttype", "ContentType");
        assert_eq!(text, format!("{expected}{body}{head}"));
    }
}

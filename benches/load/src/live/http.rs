//! Requests over connections that are kept: a caller of functions.

use std::net::SocketAddr;
use std::sync::Arc;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Mutex;

use crate::Outcome;
use crate::load::Target;

const BODY: &str = "ok";

/// Asks for one path, again and again, and wants `ok`.
#[derive(Clone)]
pub struct Caller {
    address: SocketAddr,
    request: Arc<[u8]>,
    /// Connections on which nothing is asked now.
    free: Arc<Mutex<Vec<TcpStream>>>,
}

impl Caller {
    /// Of that path.
    pub fn new(address: SocketAddr, path: &str) -> Caller {
        let request = format!("GET {path} HTTP/1.1\r\nHost: {address}\r\n\r\n").into_bytes().into();
        Caller { address, request, free: Arc::default() }
    }

    /// Opens a connection, so that the next request doesn't have to.
    ///
    /// # Errors
    /// When there is none to be had.
    pub async fn connect(&self) -> Outcome<()> {
        let stream = TcpStream::connect(self.address).await?;
        stream.set_nodelay(true)?;
        self.free.lock().await.push(stream);
        Ok(())
    }
}

impl Target for Caller {
    async fn send(&self, _: u64) -> Outcome<()> {
        let free = self.free.lock().await.pop();
        let mut stream = match free {
            Some(stream) => stream,
            None => TcpStream::connect(self.address).await?,
        };
        stream.write_all(&self.request).await?;
        let mut read = Vec::with_capacity(512);
        while !is_whole(&read)? {
            if stream.read_buf(&mut read).await? == 0 {
                return Err("the server closed the connection".into());
            }
        }
        self.free.lock().await.push(stream);
        Ok(())
    }
}

/// Whether that is the whole answer, which has to have a length.
fn is_whole(read: &[u8]) -> Outcome<bool> {
    let Some(end) = read.windows(4).position(|part| part == b"\r\n\r\n") else { return Ok(false) };
    let head = String::from_utf8_lossy(&read[..end]).to_ascii_lowercase();
    let body = &read[end + 4..];
    let length = head.lines().find_map(|line| line.strip_prefix("content-length:"));
    let length: usize =
        length.ok_or_else(|| format!("an answer without a length: {head}"))?.trim().parse()?;
    if head.starts_with("http/1.1 200 ") && length == BODY.len() {
        Ok(body == BODY.as_bytes())
    } else {
        Err(String::from_utf8_lossy(read).into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An answer is read to its end; another one is an error.
    #[test]
    fn responses_are_checked() {
        let whole = |text: &str| is_whole(text.as_bytes()).map_err(|error| error.to_string());
        let head = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n";
        assert_eq!(whole(head), Ok(false));
        assert_eq!(whole(&format!("{head}\r\no")), Ok(false));
        assert_eq!(whole(&format!("{head}\r\nok")), Ok(true));
        assert!(whole("HTTP/1.1 503 Busy\r\ncontent-length: 5\r\n\r\nlater").unwrap_err().contains("later"));
        assert!(whole("HTTP/1.1 200 OK\r\n\r\nok").unwrap_err().contains("without a length"));
    }
}

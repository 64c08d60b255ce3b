//! A publisher gives messages to a server so that it sends them to all clients: a WebSocket client of its own, or a
//! backend that posts.

use std::net::SocketAddr;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::OwnedWriteHalf;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::broadcast::Source;
use super::websocket::{self, Opening};
use crate::{Outcome, stamp};

/// How messages are given to a server; the text has room for a time (`stamp`).
pub enum Entrance {
    /// As a frame of a client that has begun like this.
    Frame(Opening, String),
    /// As an HTTP request, whole.
    Request(Vec<u8>),
}

/// A connection over which messages are given.
pub struct Publisher {
    stream: OwnedWriteHalf,
    message: Vec<u8>,
    time_at: usize,
    /// Reads what the server says to it, which nobody needs.
    reader: JoinHandle<()>,
}

impl Drop for Publisher {
    fn drop(&mut self) {
        self.reader.abort();
    }
}

impl Publisher {
    /// Connects.
    ///
    /// # Errors
    /// When the server can't be reached, or refuses a request.
    pub async fn open(address: SocketAddr, entrance: &Entrance) -> Outcome<Publisher> {
        let mut stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let message = match entrance {
            Entrance::Frame(opening, text) => {
                opening.open(&mut stream).await?;
                websocket::frame(text.as_bytes())?
            }
            Entrance::Request(request) => request.clone(),
        };
        let time_at = stamp::find(&message).ok_or("a message without a time")?;
        let (mut from, stream) = stream.into_split();
        let reader = tokio::spawn(async move {
            let mut bytes = [0; 4096];
            let mut is_refused = false;
            while let Ok(1..) = from.read(&mut bytes).await {
                // Once is enough: the messages that are missing are counted.
                if !is_refused && (bytes.starts_with(b"HTTP/1.1 4") || bytes.starts_with(b"HTTP/1.1 5")) {
                    is_refused = true;
                    eprintln!("  refused: {}", String::from_utf8_lossy(&bytes).trim_end_matches('\0'));
                }
            }
        });
        Ok(Publisher { stream, message, time_at, reader })
    }
}

impl Source for Publisher {
    async fn publish(&mut self, intended: Instant) -> Outcome<()> {
        stamp::put(&mut self.message, self.time_at, stamp::of(intended));
        Ok(self.stream.write_all(&self.message).await?)
    }
}

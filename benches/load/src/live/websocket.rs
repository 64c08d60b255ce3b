//! As much of WebSocket as clients of the measured servers need: the switch, and short frames to the server.
//!
//! Written here so that all systems get the same client, and one that costs little beside them. Frames from
//! the server are not taken apart: what counts in them is found by its time (`stamp`).

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::Outcome;

/// Bytes of an answer's head, and of what a server says first.
const ANSWER_BYTES_MAX: usize = 16 * 1024;
/// The end of an HTTP head.
const HEAD_END: &[u8] = b"\r\n\r\n";

/// How a client of one system opens its connection.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Opening {
    /// Path and query.
    pub path: String,
    /// Its first frame, if it has to say something, and the bytes that the answer has.
    pub greeting: Option<(String, String)>,
    /// A frame that it has to send now and then.
    pub alive: Option<String>,
}

impl Opening {
    /// Switches a fresh connection to WebSocket and says what is to be said.
    ///
    /// # Errors
    /// When the server doesn't want to.
    pub async fn open(&self, stream: &mut TcpStream) -> Outcome<()> {
        let request = format!(
            "GET {} HTTP/1.1\r\nHost: {}\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
             Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n",
            self.path,
            stream.peer_addr()?,
        );
        stream.write_all(request.as_bytes()).await?;
        let mut read = Vec::new();
        let head = read_until(stream, &mut read, HEAD_END).await?;
        if !read.starts_with(b"HTTP/1.1 101 ") {
            return Err(format!("no switch but {}", String::from_utf8_lossy(&read)).into());
        }
        read.drain(..head);
        if let Some((say, expect)) = &self.greeting {
            stream.write_all(&frame(say.as_bytes())?).await?;
            read_until(stream, &mut read, expect.as_bytes()).await?;
        }
        Ok(())
    }
}

/// Reads until `wanted` is there; gives the place behind it.
async fn read_until(stream: &mut TcpStream, read: &mut Vec<u8>, wanted: &[u8]) -> Outcome<usize> {
    loop {
        if let Some(at) = read.windows(wanted.len()).position(|part| part == wanted) {
            return Ok(at + wanted.len());
        }
        if read.len() > ANSWER_BYTES_MAX || stream.read_buf(read).await? == 0 {
            return Err(format!("the server said only {}", String::from_utf8_lossy(read)).into());
        }
    }
}

/// A text frame of a client (RFC 6455 5.2). Its mask is zero, which leaves the payload as it is.
///
/// # Errors
/// When it is longer than 65,535 bytes.
pub fn frame(payload: &[u8]) -> Outcome<Vec<u8>> {
    let length = u16::try_from(payload.len()).map_err(|_| format!("a frame of {} bytes", payload.len()))?;
    let mut out = vec![0x81];
    match length {
        0..126 => out.push(0x80 | length as u8),
        _ => {
            out.push(0x80 | 126);
            out.extend(length.to_be_bytes());
        }
    }
    out.extend([0; 4]);
    out.extend_from_slice(payload);
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Both forms of the length.
    #[test]
    fn frames_have_their_form() {
        assert_eq!(frame(b"hi").unwrap(), b"\x81\x82\0\0\0\0hi");
        let long = frame(&[b'x'; 300]).unwrap();
        assert_eq!((&long[..8], long.len()), (&b"\x81\xfe\x01\x2c\0\0\0\0"[..], 308));
        assert!(frame(&[0; 65_536]).is_err());
    }
}

//! Clients that subscribe: how they begin, and the acknowledgements that they owe.
//!
//! `live/listen` holds them. Only the headers of received packets are parsed; messages are counted by the times in them
//! (`stamp`).

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;

use super::packet::{
    CONNACK_BYTES, Connect, SUBACK_BYTES, check_connack, check_suback, remaining, subscribe,
};
use crate::Outcome;

/// The placeholder for the client's number in a filter.
pub const NUMBER: &str = "{n}";

/// The subscription of each client of a case.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Subscriber {
    /// Its filter; [`NUMBER`] is its own number.
    pub filter: String,
    /// Its QoS.
    pub qos: u8,
}

impl Subscriber {
    /// Logs in on a fresh connection and subscribes.
    ///
    /// # Errors
    /// When the server refuses.
    pub async fn open(&self, stream: &mut TcpStream, number: usize) -> Outcome<()> {
        let client = format!("sub{number}");
        let connect = Connect { client: &client, login: None, clean_session: true, keep_alive_s: 1700 };
        stream.write_all(&connect.encode()?).await?;
        let mut connack = [0; CONNACK_BYTES];
        stream.read_exact(&mut connack).await?;
        check_connack(connack)?;
        join(stream, &self.filter.replace(NUMBER, &number.to_string()), self.qos).await
    }
}

/// Subscribes, on a connection on which nothing else comes meanwhile.
///
/// # Errors
/// When the server refuses.
pub async fn join<S>(stream: &mut S, filter: &str, qos: u8) -> Outcome<()>
where
    S: AsyncRead + AsyncWrite + Unpin + ?Sized,
{
    stream.write_all(&subscribe(filter, qos)?).await?;
    let mut suback = [0; SUBACK_BYTES];
    stream.read_exact(&mut suback).await?;
    check_suback(suback, qos)
}

/// Finds what has to be acknowledged in what a connection brings, wherever reads cut it.
#[derive(Default)]
pub struct Answers {
    /// The beginning of a packet of which more has to come.
    head: Vec<u8>,
    /// Bytes of a packet that still come and say nothing.
    skip: usize,
    out: Vec<u8>,
}

/// Length of the packet that begins here, and its identifier if it is a message of QoS 1; `None` when more bytes are
/// needed to tell.
fn packet(bytes: &[u8]) -> Option<(usize, Option<[u8; 2]>)> {
    let (length, at) = remaining(bytes.get(1..)?)?;
    let whole = 1 + at + length;
    let at = 1 + at;
    if bytes[0] & 0xf6 != 0x32 {
        return Some((whole, None));
    }
    let topic = usize::from(u16::from_be_bytes([*bytes.get(at)?, *bytes.get(at + 1)?]));
    let id = bytes.get(at + 2 + topic..at + 4 + topic)?;
    Some((whole, id.try_into().ok()))
}

impl Answers {
    /// The acknowledgements of the messages whose heads end in `bytes`.
    pub fn to(&mut self, mut bytes: &[u8]) -> &[u8] {
        self.out.clear();
        while !bytes.is_empty() {
            let skipped = self.skip.min(bytes.len());
            self.skip -= skipped;
            bytes = &bytes[skipped..];
            let found = match (self.head.is_empty(), bytes.split_first()) {
                (_, None) => break,
                (true, _) => packet(bytes),
                (false, Some((next, rest))) => {
                    self.head.push(*next);
                    bytes = rest;
                    packet(&self.head)
                }
            };
            match found {
                Some((whole, id)) => {
                    self.skip = whole - self.head.len();
                    self.head.clear();
                    self.out.extend(id.into_iter().flat_map(|[high, low]| [0x40, 2, high, low]));
                }
                None if self.head.is_empty() => {
                    self.head.extend_from_slice(bytes);
                    break;
                }
                None => {}
            }
        }
        &self.out
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::super::packet::Publish;
    use super::*;

    /// Each message of QoS 1 is acknowledged once, wherever a read ends; others aren't.
    #[test]
    fn messages_are_acknowledged() {
        let mut traffic = vec![0xd0, 0];
        for (id, bytes) in [(1, 3), (0x1234, 300), (3, 0)] {
            Publish::new("some/topic", bytes).unwrap().append(&mut traffic, id, Instant::now());
            Publish::with("x", 0, b"abc").unwrap().append(&mut traffic, 9, Instant::now());
        }
        let expected = b"\x40\x02\0\x01\x40\x02\x12\x34\x40\x02\0\x03";
        for cut in 0..traffic.len() {
            let mut answers = Answers::default();
            let (first, second) = traffic.split_at(cut);
            let both = [answers.to(first).to_vec(), answers.to(second).to_vec()].concat();
            assert_eq!(both, expected, "{cut}");
        }
        let mut answers = Answers::default();
        let mut one_by_one = Vec::new();
        traffic.iter().for_each(|byte| one_by_one.extend_from_slice(answers.to(&[*byte])));
        assert_eq!(one_by_one, expected);
    }
}

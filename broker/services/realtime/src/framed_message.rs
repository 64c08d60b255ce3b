//! A message for many sockets, framed once per protocol.
//!
//! A server's frames aren't masked (RFC 6455 §5.1), so every client gets the same bytes. The header and the message
//! are encoded once, and fan-out only increments a reference count. Transports without frames skip the header.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use fleetline_realtime_protocol::{Encoded, Message, Protocol};

use crate::websocket_frame::{Opcode, frame, head_len};

/// The size of a message besides its text: names, brackets, counters.
const OVERHEAD: usize = 64;

/// A shared message.
#[derive(Clone, Debug)]
pub(crate) struct Outgoing(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    /// About how many bytes it has in either protocol.
    weight: usize,
    content: Content,
}

#[derive(Debug)]
enum Content {
    /// A message for clients of any protocol, with its frames.
    Encoded { encoded: Encoded, json: OnceLock<Bytes>, msgpack: OnceLock<Bytes> },
    /// An app server's bytes for clients of one protocol. They follow the frame's `head` bytes.
    Verbatim { frame: Bytes, head: usize },
}

impl Outgoing {
    pub(crate) fn new(encoded: Encoded) -> Outgoing {
        let weight = OVERHEAD
            + match encoded.as_message() {
                Message::Invocation(call) => call.target.len() + call.arguments.array().raw().len(),
                _ => 0,
            };
        let content = Content::Encoded { encoded, json: OnceLock::new(), msgpack: OnceLock::new() };
        Outgoing(Arc::new(Shared { weight, content }))
    }

    /// Complete messages that an app server has encoded. Only clients of that protocol may get them.
    pub(crate) fn verbatim(framing: Protocol, payload: &[u8]) -> Outgoing {
        let content =
            Content::Verbatim { frame: frame(opcode(framing), payload), head: head_len(payload.len()) };
        Outgoing(Arc::new(Shared { weight: OVERHEAD + payload.len(), content }))
    }

    /// Its size for the purpose of limits, whichever protocol its readers use.
    pub(crate) fn weight(&self) -> usize {
        self.0.weight
    }

    /// The memory for one holder: its reference, and its part of the weight.
    pub(crate) fn share(&self) -> usize {
        size_of::<Outgoing>() + self.0.weight / Arc::strong_count(&self.0)
    }

    /// The message, unless it is an app server's.
    pub(crate) fn encoded(&self) -> Option<&Encoded> {
        match &self.0.content {
            Content::Encoded { encoded, .. } => Some(encoded),
            Content::Verbatim { .. } => None,
        }
    }

    /// The whole frame of a WebSocket.
    pub(crate) fn frame(&self, protocol: Protocol) -> &Bytes {
        match &self.0.content {
            Content::Encoded { encoded, json, msgpack } => {
                let cell = if protocol == Protocol::Json { json } else { msgpack };
                cell.get_or_init(|| frame(opcode(protocol), &encoded.bytes(protocol)))
            }
            Content::Verbatim { frame, .. } => frame,
        }
    }

    /// The message without a frame.
    pub(crate) fn payload(&self, protocol: Protocol) -> Bytes {
        match &self.0.content {
            Content::Encoded { encoded, .. } => encoded.bytes(protocol),
            Content::Verbatim { frame, head } => frame.slice(*head..),
        }
    }
}

/// In which frames a protocol travels.
pub(crate) fn opcode(protocol: Protocol) -> Opcode {
    match protocol {
        Protocol::Json => Opcode::Text,
        Protocol::MessagePack => Opcode::Binary,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_head_and_message_once() {
        let encoded = Encoded::invocation("t", Bytes::from_static(b"[1]")).expect("json");
        let outgoing = Outgoing::new(encoded.clone());
        let json = outgoing.frame(Protocol::Json);
        assert_eq!(json[0], 0x81);
        assert_eq!(usize::from(json[1]), encoded.json().len());
        assert_eq!(json[2..], encoded.json()[..]);
        assert_eq!(json.as_ptr(), outgoing.clone().frame(Protocol::Json).as_ptr());
        let msgpack = outgoing.frame(Protocol::MessagePack);
        assert_eq!(msgpack[0], 0x82);
        assert_eq!(msgpack[2..], encoded.msgpack()[..]);
    }
}

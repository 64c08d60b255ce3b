//! The protocol between an app server (`AddAzureSignalR()`) and the service, in Azure SignalR Service's default mode.
//!
//! A server connection is a byte stream. Each message is a length prefix and a MessagePack array whose first item is the
//! message type. [`Frames`] splits the stream, [`AppMessage`] is what app servers send, and [`ServiceMessage`] is what
//! they receive. The hub messages of clients travel inside as opaque bytes ([`hub_stream`]).
//!
//! Not here: which app server gets a client, and WebSocket framing.

use bytes::Bytes;

use crate::{DecodeError, Decoder, Limits, Protocol};

pub(crate) mod claim_types;
pub mod hub_stream;
mod read;
mod write;

pub use read::{AppMessage, Check, Payloads, Recipients, Selection};
pub use write::{AckStatus, ServiceMessage};

/// The only version of the protocol.
pub const VERSION: i64 = 1;

/// Identifies an app server's call of a client method that returns a result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResultId<'a> {
    /// The invocation ID.
    pub invocation: &'a str,
    /// The client's connection ID.
    pub connection: &'a str,
    /// The ID of the calling app server. In a result from an app server, it is the sender's ID.
    pub server: &'a str,
}

/// Splits the bytes of a server connection into messages.
#[derive(Debug)]
pub struct Frames(Decoder);

impl Frames {
    /// A reader for messages of at most `message_bytes_max` bytes.
    pub fn new(message_bytes_max: usize) -> Frames {
        Frames(Decoder::new(Protocol::MessagePack, Limits { message_bytes_max, ..Limits::default() }))
    }

    /// Adds received bytes. They are copied unless [`Frames::next_frame`] has returned `None` since the last call.
    pub fn feed(&mut self, bytes: Bytes) {
        self.0.feed(bytes);
    }

    /// The next complete message, without its length prefix.
    ///
    /// # Errors
    /// The length is invalid or over the limit. The stream can't be read any further.
    pub fn next_frame(&mut self) -> Result<Option<Bytes>, DecodeError> {
        self.0.next_body()
    }
}

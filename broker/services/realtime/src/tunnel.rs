//! The state of a client in default mode that its own task shares with the delivery of app servers' messages.
//!
//! Invariant: only complete hub messages leave a tunnel, so that a broadcast never lands inside another message.

use std::sync::OnceLock;

use bytes::Bytes;
use fleetline_realtime_protocol::RECORD_SEPARATOR;
use fleetline_realtime_protocol::app_server::hub_stream;
use fleetline_types::NodeId;
use parking_lot::Mutex;

use crate::framed_message::Outgoing;
use crate::limits::APP_MESSAGE_BYTES_MAX;

/// The node at the other end of a tunnel, and the generation of the link to it when the tunnel was opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Route {
    pub(crate) node: NodeId,
    pub(crate) generation: u64,
}

/// A client's relation to its app server.
#[derive(Debug, Default)]
pub(crate) struct Tunnel {
    /// The name of the client's protocol, in lower case.
    pub(crate) protocol: OnceLock<String>,
    /// Where its server connection is.
    pub(crate) route: OnceLock<Route>,
    /// The app's handshake response, which must reach the client before anything in its outbox.
    pub(crate) response: OnceLock<Bytes>,
    /// The nodes whose app servers have asked this client for results.
    pub(crate) callers: Mutex<Vec<NodeId>>,
    /// The start of an incomplete message from the app.
    partial: Mutex<Vec<u8>>,
}

/// An incomplete message has exceeded the size limit.
#[derive(Debug)]
pub(crate) struct TooLong;

impl Tunnel {
    /// Takes bytes from the app, and returns the hub messages that they complete.
    pub(crate) fn receive(&self, bytes: &[u8]) -> Result<Option<Outgoing>, TooLong> {
        let mut partial = self.partial.lock();
        if partial.is_empty() {
            let (used, messages) = self.split(bytes);
            partial.extend_from_slice(&bytes[used..]);
            return Ok(messages);
        }
        if partial.len() + bytes.len() > APP_MESSAGE_BYTES_MAX {
            return Err(TooLong);
        }
        partial.extend_from_slice(bytes);
        let (used, messages) = self.split(&partial);
        if used > 0 {
            *partial = partial[used..].to_vec();
        }
        Ok(messages)
    }

    /// The length of the complete messages at the start, and those after the handshake response.
    fn split(&self, bytes: &[u8]) -> (usize, Option<Outgoing>) {
        let mut start = 0;
        if self.response.get().is_none() {
            let Some(end) = bytes.iter().position(|byte| *byte == RECORD_SEPARATOR) else { return (0, None) };
            start = end + 1;
            self.response.get_or_init(|| Bytes::copy_from_slice(&bytes[..start]));
        }
        let framing = hub_stream::framing(self.protocol.get().map_or("", String::as_str));
        let end = start + hub_stream::complete_len(framing, &bytes[start..]);
        (end, (end > start).then(|| Outgoing::verbatim(framing, &bytes[start..end])))
    }
}

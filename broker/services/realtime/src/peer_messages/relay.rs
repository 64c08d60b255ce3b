//! The messages between nodes in default mode (`app_servers/links.rs`).

use bytes::Bytes;
use prost::{Enumeration, Message};

/// Identifies an unbroken sequence of batches from one node to another.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Epoch {
    /// Differs each time the node's process starts.
    #[prost(uint64, tag = "1")]
    pub(crate) incarnation: u64,
    /// How often that process has reset the link.
    #[prost(uint64, tag = "2")]
    pub(crate) resets: u64,
}

/// Items in order. A batch without items is a heartbeat.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct RelayBatch {
    #[prost(message, required, tag = "1")]
    pub(crate) epoch: Epoch,
    #[prost(message, repeated, tag = "2")]
    pub(crate) items: Vec<Item>,
}

/// The answer to a batch.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct RelayAnswer {
    /// The epoch of the opposite direction.
    #[prost(message, required, tag = "1")]
    pub(crate) epoch: Epoch,
    /// An [`outcome`] for each item.
    #[prost(uint32, repeated, tag = "2")]
    pub(crate) outcomes: Vec<u32>,
}

/// The outcomes of an item.
pub(crate) mod outcome {
    /// The node doesn't have the client or the app server.
    pub(crate) const NONE: u32 = 0;
    pub(crate) const DONE: u32 = 1;
    /// A limit has prevented it.
    pub(crate) const FULL: u32 = 2;
    /// Added to the outcome of a probe if the connection is silent, so that it ranks behind all others.
    pub(crate) const SILENT: u32 = 1 << 31;
}

/// The operation that an item requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub(crate) enum Kind {
    Unknown = 0,
    /// Is there a server connection for `hub`, of `server` unless that is empty? If so, the outcome is one more than
    /// its number of clients, plus [`outcome::SILENT`] if its app server has missed pings.
    Probe = 1,
    /// Assign the client to such a connection, and send `body` there.
    Open = 2,
    /// `body` has bytes from the client.
    Data = 3,
    /// The client has gone. `body` is the error, if any.
    Close = 4,
    /// Send `body` to the client's app server, unless that is `server`.
    Announce = 5,
    /// The client will return no more results.
    ClientGone = 6,
    /// The client's server connection has ended.
    ServerGone = 7,
    /// `body` is a message from an app server of `hub`.
    Frame = 8,
    /// The same from a connection that only sends, for a hub in serverless mode.
    ServerlessFrame = 9,
}

/// One request.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Item {
    #[prost(enumeration = "Kind", tag = "1")]
    pub(crate) kind: i32,
    #[prost(string, tag = "2")]
    pub(crate) hub: String,
    /// A client's connection ID.
    #[prost(string, tag = "3")]
    pub(crate) connection: String,
    /// An app server's ID.
    #[prost(string, tag = "4")]
    pub(crate) server: String,
    #[prost(bytes = "bytes", tag = "5")]
    pub(crate) body: Bytes,
    /// The item is only the start of the next item's body.
    #[prost(bool, tag = "6")]
    pub(crate) is_partial: bool,
}

impl Item {
    /// An item about a client.
    pub(crate) fn about(kind: Kind, connection: &str) -> Item {
        Item { kind: kind.into(), connection: connection.to_owned(), ..Item::default() }
    }

    /// An item about a hub.
    pub(crate) fn of_hub(kind: Kind, hub: &str) -> Item {
        Item { kind: kind.into(), hub: hub.to_owned(), ..Item::default() }
    }
}

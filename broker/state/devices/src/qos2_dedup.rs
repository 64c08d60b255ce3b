//! Deduplication for QoS 2 messages and wills: a batch that is stored exactly once despite retries.
//!
//! ```text
//! entry head = 0x42, version u8 = 1, Once (prost)     entry body = the batch, as that of any append
//! ```
//!
//! Each record of the batch has a name. The entry atomically creates a document for each name and appends the batch.
//! If a document already exists, that record was stored before, so the entry does nothing and the other records must
//! be resent without it. The sender releases a name when it will never retry the record.
//!
//! An entry can arrive after its names were released, because it was retried elsewhere or another connection took
//! over. It would find no document and store the record again. To prevent that, connections are numbered and number
//! their entries, and an entry that follows a later entry does nothing.
//!
//! Only topic partitions have these entries, from feature level 2 on.

use bytes::Bytes;
use fleetline_codec::DecodeError;
use prost::Message;

use crate::command::{Condition, DeviceCommand, Op};
use crate::document::PutDocument;
use crate::strict_decode;

/// The first byte of the head of such an entry.
pub const ONCE_HEAD_KIND: u8 = 0x42;
const VERSION: u8 = 1;

/// The deduplication names of a batch's records.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Once {
    /// A name for each record, in order.
    #[prost(string, repeated, tag = "1")]
    pub names: Vec<String>,
    /// The proposing leader's time.
    #[prost(uint64, tag = "2")]
    pub now_ms: u64,
    /// The names to release. An entry that only releases names has no batch.
    #[prost(string, repeated, tag = "3")]
    pub released: Vec<String>,
    /// The document that holds the number of the client's last connection. If it is empty, the order is not checked.
    #[prost(string, tag = "4")]
    pub fence: String,
    /// The number of the sending connection.
    #[prost(uint64, tag = "5")]
    pub number: u64,
    /// The entry's sequence number within the connection. A retry keeps its number.
    #[prost(uint64, tag = "6")]
    pub turn: u64,
}

impl Once {
    /// The head of the entry.
    pub fn encode_head(&self) -> Bytes {
        let mut head = vec![ONCE_HEAD_KIND, VERSION];
        head.extend_from_slice(&self.encode_to_vec());
        head.into()
    }

    /// Whether an entry with this head is a deduplicated append.
    pub fn is_head(head: &[u8]) -> bool {
        head.first() == Some(&ONCE_HEAD_KIND)
    }

    /// Reads the head.
    ///
    /// # Errors
    /// The bytes are malformed, or have a version that this release doesn't know.
    pub fn decode_head(head: &[u8]) -> Result<Once, DecodeError> {
        match head {
            [ONCE_HEAD_KIND, VERSION, rest @ ..] => strict_decode::read("publication", rest),
            [ONCE_HEAD_KIND, found, ..] => Err(DecodeError::unknown_version("publication", *found, VERSION)),
            _ => Err(DecodeError::Invalid { what: "publication", reason: "of another kind" }),
        }
    }

    /// Whether the stored fence shows that a later entry was already applied.
    pub fn is_late(&self, fence: &[u8]) -> bool {
        let found = fence.split_first_chunk::<8>().zip(fence.last_chunk::<8>());
        let found = found.map(|((number, _), turn)| (u64::from_le_bytes(*number), u64::from_le_bytes(*turn)));
        found.is_some_and(|found| found > (self.number, self.turn))
    }

    /// The command that changes the documents.
    pub fn command(&self) -> DeviceCommand {
        let put = |name: &str, value: Vec<u8>, condition, delete| {
            Op::PutDocument(PutDocument { name: name.to_owned(), value: value.into(), condition, delete })
        };
        let position = || [self.number, self.turn].map(u64::to_le_bytes).concat();
        let fence =
            (!self.fence.is_empty()).then(|| put(&self.fence, position(), Condition::upsert(), false));
        let released = self.released.iter().map(|name| put(name, Vec::new(), Condition::upsert(), true));
        let made = self.names.iter().map(|name| put(name, Vec::new(), Condition::absent(), false));
        let bulk = Op::bulk(fence.into_iter().chain(released).chain(made));
        DeviceCommand { now_ms: self.now_ms, op: Some(bulk) }
    }
}

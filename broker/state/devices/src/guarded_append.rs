//! A batch that is appended only if a document can be changed. Routes use it to copy each message exactly once.
//!
//! ```text
//! entry head = 0x44, version u8 = 1, GuardedAppend without its batch (prost)     entry body = the batch
//! ```
//!
//! The writer keeps its position in the guard document, and changes it by compare-and-set. So a repeated or late request
//! finds another version of the document, and appends nothing.
//!
//! Partitions have these entries from feature level 3 on.

use bytes::Bytes;
use fleetline_batch::BatchHeader;
use fleetline_codec::DecodeError;
use prost::Message;

use crate::command::{DeviceCommand, Op};
use crate::document::PutDocument;
use crate::error::DeviceError;
use crate::strict_decode;

const HEAD_KIND: u8 = 0x44;
const VERSION: u8 = 1;
/// The maximum bytes of a guard's value, which is part of the entry's head. A head has less than 64 KiB.
const VALUE_BYTES_MAX: usize = 60 << 10;

/// Appends a batch if the change of a document succeeds.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct GuardedAppend {
    /// The change. Its value isn't encrypted in the log, so it must hold no secret.
    #[prost(message, required, tag = "1")]
    pub guard: PutDocument,
    /// The proposing leader's time.
    #[prost(uint64, tag = "2")]
    pub now_ms: u64,
    /// The batch. Its producer is ignored.
    #[prost(bytes = "bytes", tag = "3")]
    pub batch: Bytes,
}

impl GuardedAppend {
    /// Checks the request before it is proposed.
    ///
    /// # Errors
    /// The guard is too large, or the batch is damaged.
    pub fn check(&self) -> Result<(), DeviceError> {
        if self.guard.value.len() > VALUE_BYTES_MAX {
            return Err(DeviceError::invalid(format!("a guard's value has at most {VALUE_BYTES_MAX} bytes")));
        }
        BatchHeader::verify(&self.batch).map_err(|error| DeviceError::invalid(error.to_string()))?;
        self.command().check()
    }

    /// The command that changes the document.
    pub fn command(&self) -> DeviceCommand {
        DeviceCommand { now_ms: self.now_ms, op: Some(Op::PutDocument(self.guard.clone())) }
    }

    /// The head and the body of the entry.
    pub fn into_entry(mut self) -> (Bytes, Bytes) {
        let body = std::mem::take(&mut self.batch);
        let mut head = vec![HEAD_KIND, VERSION];
        head.extend_from_slice(&self.encode_to_vec());
        (head.into(), body)
    }

    /// Whether an entry with this head is a guarded append.
    pub fn is_head(head: &[u8]) -> bool {
        head.first() == Some(&HEAD_KIND)
    }

    /// Reads an entry.
    ///
    /// # Errors
    /// The bytes are malformed, or have a version that this release doesn't know.
    pub fn decode_entry(head: &[u8], body: &Bytes) -> Result<GuardedAppend, DecodeError> {
        let what = "guarded append";
        match head {
            [HEAD_KIND, VERSION, rest @ ..] => {
                let append: GuardedAppend = strict_decode::read(what, rest)?;
                Ok(GuardedAppend { batch: body.clone(), ..append })
            }
            [HEAD_KIND, found, ..] => Err(DecodeError::unknown_version(what, *found, VERSION)),
            _ => Err(DecodeError::Invalid { what, reason: "of another kind" }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Condition;

    #[test]
    fn the_stored_form_is_pinned() {
        let value = Bytes::from_static(b"v");
        let guard = PutDocument { name: "g".to_owned(), value, condition: Condition::tag(7), delete: false };
        let append = GuardedAppend { guard, now_ms: 5, batch: Bytes::from_static(b"batch") };
        let (head, body) = append.clone().into_entry();
        assert_eq!(&head[..], b"\x44\x01\x0a\x0c\x0a\x01g\x12\x01v\x1a\x04\x08\x02\x10\x07\x10\x05");
        assert_eq!(GuardedAppend::decode_entry(&head, &body).unwrap(), append);
        let with_unknown_field = [&head[..], &b"\x20\x01"[..]].concat();
        assert!(GuardedAppend::decode_entry(&with_unknown_field, &body).is_err());
        assert!(GuardedAppend::decode_entry(b"\x44\x02", &body).is_err());
        assert!(append.check().is_err(), "the batch is malformed");
    }
}

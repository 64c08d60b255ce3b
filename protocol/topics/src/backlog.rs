//! The names of the documents that keep waiting messages beyond retention, and their counters.
//!
//! `broker/services/topics` writes the documents from feature level 4 on. `broker/state/partition` counts them in a
//! [`BacklogUsage`], so that they have their own limit and never take the room of sessions.
//!
//! ```text
//! version u8 = 1, three u64 little-endian
//! ```

use bytes::Bytes;

/// The start of the names of the copied messages. The offset, a slash and the number of the part follow.
pub const COPIES: &str = "mqtt/backlog/copy/";
/// The document that holds the [`BacklogUsage`].
pub const BACKLOG_USAGE: &str = "mqtt/backlog/usage";

const VERSION: u8 = 1;
/// The bytes that each document of a copy counts in addition to its value.
const OVERHEAD_BYTES: u64 = 64;

/// The counters of one partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BacklogUsage {
    /// The documents of backlogs, including the one with these counters.
    pub documents: u64,
    /// The copied messages.
    pub messages: u64,
    /// The sum of the [`footprint`]s of their parts.
    pub bytes: u64,
}

/// Whether a document belongs to the backlogs.
pub fn is_backlog(name: &str) -> bool {
    name.starts_with("mqtt/backlog/")
}

/// The bytes that one part of a copy counts toward the byte limit.
pub fn footprint(part: &[u8]) -> u64 {
    part.len() as u64 + OVERHEAD_BYTES
}

impl BacklogUsage {
    /// Counts the change of a document of the backlogs.
    pub fn count(&mut self, name: &str, before: Option<&[u8]>, after: Option<&[u8]>) {
        let is_copy = name.starts_with(COPIES);
        let counted = |value: Option<&[u8]>| match value {
            Some(part) if is_copy => [1, u64::from(name.ends_with("/0")), footprint(part)],
            Some(_) => [1, 0, 0],
            None => [0; 3],
        };
        let (before, after) = (counted(before), counted(after));
        // The first change creates the document of the counters.
        self.documents = (self.documents.max(1) + after[0]).saturating_sub(before[0]);
        self.messages = (self.messages + after[1]).saturating_sub(before[1]);
        self.bytes = (self.bytes + after[2]).saturating_sub(before[2]);
    }

    /// The stored form.
    pub fn encode(&self) -> Bytes {
        let numbers = [self.documents, self.messages, self.bytes].map(u64::to_le_bytes);
        [&[VERSION][..], numbers.as_flattened()].concat().into()
    }

    /// Reads the stored form; `None` for other bytes.
    pub fn decode(value: &[u8]) -> Option<BacklogUsage> {
        let numbers: &[u8; 24] = value.strip_prefix(&[VERSION])?.try_into().ok()?;
        let numbers = numbers.as_chunks::<8>().0;
        let [documents, messages, bytes] = std::array::from_fn(|at| u64::from_le_bytes(numbers[at]));
        Some(BacklogUsage { documents, messages, bytes })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form_is_pinned() {
        let usage = BacklogUsage { documents: 3, messages: 1, bytes: 70 };
        let numbers = [3, 1, 70].map(|number| [number, 0, 0, 0, 0, 0, 0, 0]).concat();
        assert_eq!(usage.encode(), [&[1][..], &numbers].concat());
        assert_eq!(BacklogUsage::decode(&usage.encode()), Some(usage));
        assert_eq!(BacklogUsage::decode(&[&[2][..], &numbers].concat()), None);
    }

    #[test]
    fn a_message_counts_once_with_all_its_parts() {
        let mut usage = BacklogUsage::default();
        let part = Some(&b"123456"[..]);
        usage.count("mqtt/backlog/copy/7/0", None, part);
        usage.count("mqtt/backlog/copy/7/0", part, part);
        usage.count("mqtt/backlog/copy/7/1", None, part);
        usage.count("mqtt/backlog/queue/a", None, part);
        assert_eq!(usage, BacklogUsage { documents: 4, messages: 1, bytes: 140 });
        usage.count("mqtt/backlog/copy/7/0", part, None);
        assert_eq!(usage, BacklogUsage { documents: 3, messages: 0, bytes: 70 });
    }
}

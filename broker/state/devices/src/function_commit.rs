//! A function commit: one log entry with a consumer group's checkpoint and the changes that processing the records
//! caused.
//!
//! ```text
//! entry head = 0x41, version u8 = 1     entry body = Commit (prost)
//! ```
//!
//! The checkpoint is validated first (`broker/state/streams`). The whole commit is refused if it comes from a
//! superseded owner, or if its records do not directly follow the stored checkpoint. Its changes therefore happen
//! exactly once per record, despite failures and retries. As in a bulk operation, a single refused change (for a
//! missing device, for example) does not block the other changes.
//!
//! A group's last commit may delete its checkpoint. That commit has its own format version, because earlier releases
//! would misread it as an ordinary commit.

use bytes::Bytes;
use fleetline_codec::DecodeError;
use prost::Message;

use crate::command::{Bulk, DeviceCommand, DeviceReply, Op};
use crate::error::DeviceError;
use crate::level_limits;
use crate::strict_decode;

/// The first byte of the head of an entry that holds a commit.
pub const COMMIT_HEAD_KIND: u8 = 0x41;
const VERSION: u8 = 1;
/// The format version of a commit that deletes its checkpoint.
const VERSION_OF_FORGET: u8 = 2;

/// Checkpoint and changes.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Commit {
    /// The consumer group.
    #[prost(string, tag = "1")]
    pub group: String,
    /// The epoch of the owner's claim.
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
    /// The expected checkpoint, which is the first record that was processed or skipped. The commit is refused if the
    /// stored checkpoint differs.
    #[prost(uint64, tag = "3")]
    pub first: u64,
    /// The first record not yet processed.
    #[prost(uint64, tag = "4")]
    pub next: u64,
    /// Changes, in order.
    #[prost(message, required, tag = "5")]
    pub changes: Bulk,
    /// The proposing leader's time.
    #[prost(uint64, tag = "6")]
    pub now_ms: u64,
    /// Deletes the checkpoint, because the group no longer reads. Such a commit has no records and no changes.
    #[prost(bool, tag = "7")]
    pub forget: bool,
}

impl Commit {
    /// Removes the checkpoint that the owner of this epoch has left.
    pub fn forget(group: &str, epoch: u64) -> Commit {
        Commit { group: group.to_owned(), epoch, forget: true, ..Commit::default() }
    }

    /// The stored form: head and body of an entry.
    pub fn encode_entry(&self) -> (Bytes, Bytes) {
        let head: &'static [u8] =
            if self.forget { &[COMMIT_HEAD_KIND, VERSION_OF_FORGET] } else { &[COMMIT_HEAD_KIND, VERSION] };
        (Bytes::from_static(head), self.encode_to_vec().into())
    }

    /// Whether an entry with this head holds a commit.
    pub fn is_head(head: &[u8]) -> bool {
        head.first() == Some(&COMMIT_HEAD_KIND)
    }

    /// Reads the stored form.
    ///
    /// # Errors
    /// The bytes are malformed, or have a version or a change that this release doesn't know.
    pub fn decode_entry(head: &[u8], body: &[u8]) -> Result<Commit, DecodeError> {
        let forget = match head {
            [COMMIT_HEAD_KIND, VERSION] => false,
            [COMMIT_HEAD_KIND, VERSION_OF_FORGET] => true,
            [COMMIT_HEAD_KIND, found, ..] => {
                return Err(DecodeError::unknown_version("commit", *found, VERSION_OF_FORGET));
            }
            _ => return Err(DecodeError::Invalid { what: "commit", reason: "of another kind" }),
        };
        let commit: Commit = strict_decode::read("commit", body)?;
        if commit.forget != forget {
            return Err(DecodeError::Invalid { what: "commit", reason: "of another version" });
        }
        if commit.changes.ops.iter().all(|item| item.op.is_some()) {
            Ok(commit)
        } else {
            // A later release's operation: skipping it would make replicas differ.
            Err(DecodeError::UnknownKind { what: "device command", found: 0 })
        }
    }

    /// Its changes as a command.
    pub fn command(&self) -> DeviceCommand {
        DeviceCommand { now_ms: self.now_ms, op: Some(Op::Bulk(self.changes.clone())) }
    }

    /// Checks bounds that don't depend on state.
    ///
    /// # Errors
    /// A value exceeds its limit.
    pub fn check(&self) -> Result<(), DeviceError> {
        let bytes = self.encoded_len();
        if bytes > level_limits::COMMIT_BYTES_MAX {
            let text =
                format!("a commit has {bytes} bytes, at most {} are allowed", level_limits::COMMIT_BYTES_MAX);
            return Err(DeviceError::TooLarge(text));
        }
        if self.forget {
            return match (self.first, self.next, self.changes.ops.as_slice()) {
                (0, 0, []) => Ok(()),
                _ => Err(DeviceError::invalid(
                    "a commit that deletes its checkpoint must not contain records or changes",
                )),
            };
        }
        // Without a record its changes could be applied any number of times.
        if self.next <= self.first {
            return Err(DeviceError::invalid("a commit must advance its checkpoint"));
        }
        self.command().check()
    }
}

/// The reply to a commit.
#[derive(Clone, PartialEq, Message)]
pub struct CommitReply {
    /// The stream's encoded reply to the checkpoint. If it is a refusal, nothing was changed.
    #[prost(bytes = "bytes", tag = "1")]
    pub stream: Bytes,
    /// The reply to each change.
    #[prost(message, optional, tag = "2")]
    pub changes: Option<DeviceReply>,
}

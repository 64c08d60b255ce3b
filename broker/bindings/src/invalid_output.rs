//! The error of an output that can never be applied.

use fleetline_devices::{DeviceError, level_limits};

/// Why an output is invalid. The author of the function or workflow must change it.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidOutput {
    /// The text is not JSON.
    #[error("not JSON: {0}")]
    NotJson(serde_json::Error),
    /// A field of the JSON has the wrong type.
    #[error(transparent)]
    WrongField(#[from] serde_json::Error),
    /// A field that holds bytes is not Base64.
    #[error("not Base64: {0}")]
    NotBase64(#[from] base64::DecodeError),
    /// The binding takes no value of this type.
    #[error("this output doesn't accept {0}")]
    WrongType(String),
    /// The value lacks a part, or a part has the wrong form.
    #[error("{0}")]
    Malformed(&'static str),
    /// This section of a twin change is not an object.
    #[error("{0} is not an object")]
    NotAnObject(&'static str),
    /// This property is a list, an object or null.
    #[error("property {0} is not a text")]
    PropertyNotText(String),
    /// SignalR has no such group action.
    #[error("group action {0} is not known")]
    UnknownGroupAction(String),
    /// A command asks for an unknown kind of feedback.
    #[error("ack {0} must be none, positive, negative or full")]
    UnknownAck(String),
    /// A command asks for a lifetime above this limit.
    #[error("ttlSeconds must be at most {0}, which is maxTtlSeconds in the hub setting cloud-to-device")]
    LifetimeTooLong(u64),
    /// The named stream was deleted or never created.
    #[error("the stream {0:?} doesn't exist")]
    UnknownStream(String),
    /// There are more effects than this limit.
    #[error("more than {0} effects")]
    TooMany(usize),
    /// The hub rejects the form or the size of a change.
    #[error(transparent)]
    Rejected(#[from] DeviceError),
    /// The changes don't fit into one commit.
    #[error(
        "the effects are {changes} changes of {bytes} bytes, and at most {} of {} bytes fit into one commit",
        level_limits::BULK_MAX,
        level_limits::COMMIT_BYTES_MAX
    )]
    CommitTooLarge {
        /// The number of changes.
        changes: usize,
        /// The size of the commit.
        bytes: usize,
    },
}

//! The reply to a device command.
//!
//! Apply builds it, and it travels to the node that has proposed the command. Field numbers are never reused.

use prost::Message;

use crate::rows::{CommandRow, SessionRow, UploadRow};

/// A session as it was opened.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SessionOpened {
    /// The session, with its epoch and subscriptions.
    #[prost(message, required, tag = "1")]
    pub session: SessionRow,
    /// Whether an existing session was resumed.
    #[prost(bool, tag = "2")]
    pub present: bool,
    /// The desired properties' version, from which on changes are pushed.
    #[prost(uint64, tag = "3")]
    pub desired_version: u64,
    /// The names of the desired properties, as the text of `fleetline_twins::PropertyNames`. Set from feature level 4 on.
    #[prost(string, tag = "4")]
    pub desired_names: String,
    /// The names are too long for a reply, so the gateway must read them from the twin.
    #[prost(bool, tag = "5")]
    pub names_omitted: bool,
}

/// The reply to a device command. The command determines which fields are set. A refusal sets only `error`.
#[derive(Clone, PartialEq, Message)]
pub struct DeviceReply {
    /// Why nothing was changed.
    #[prost(message, optional, tag = "1")]
    pub error: Option<ErrorReply>,
    /// The identity as it is now (put).
    #[prost(message, optional, tag = "2")]
    pub device: Option<crate::rows::DeviceRow>,
    /// Whether the identity was created and not updated (put).
    #[prost(bool, tag = "3")]
    pub created: bool,
    /// The twin as it is now (patch of tags and desired).
    #[prost(message, optional, tag = "4")]
    pub twin: Option<crate::rows::TwinRow>,
    /// The new version (patch of reported properties), or a count (purge, settled feedback).
    #[prost(uint64, tag = "5")]
    pub number: u64,
    /// The opened session.
    #[prost(message, optional, tag = "6")]
    pub opened: Option<SessionOpened>,
    /// The message to deliver (lock, noted delivery), or the stored message (send).
    #[prost(message, optional, tag = "7")]
    pub command: Option<CommandRow>,
    /// Locked feedback.
    #[prost(message, repeated, tag = "8")]
    pub feedback: Vec<crate::rows::FeedbackRow>,
    /// One reply for each change (bulk).
    #[prost(message, repeated, tag = "9")]
    pub replies: Vec<DeviceReply>,
    /// The upload that was begun (finish).
    #[prost(message, optional, tag = "10")]
    pub upload: Option<UploadRow>,
}

/// The wire form of a refusal.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ErrorReply {
    /// The number of a `fleetline_iothub::errors::ErrorCode`.
    #[prost(uint32, tag = "1")]
    pub code: u32,
    /// The error message.
    #[prost(string, tag = "2")]
    pub text: String,
}

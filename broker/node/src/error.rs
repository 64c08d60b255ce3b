//! The errors that prevent a node from starting or running, and conversions to the errors of requests.

use std::fmt::Display;
use std::path::Path;

use fleetline_backup::ArchiveError;
use fleetline_native::HubError;
use fleetline_raft_driver::CallError;
use thiserror::Error;

/// Why a node can't start or had to stop.
#[derive(Debug, Error)]
pub enum NodeError {
    /// The data directory can't be used.
    #[error("data directory: {path}: {reason}")]
    Data {
        /// The path of the file.
        path: String,
        /// The description of the problem.
        reason: String,
    },
    /// The configuration can't be used.
    #[error("configuration: {0}")]
    Config(String),
    /// The log can't be opened.
    #[error("log: {0}")]
    Log(#[from] fleetline_log::LogError),
    /// The state store can't be opened.
    #[error("state: {0}")]
    State(#[from] fleetline_state::StateError),
    /// A group can't be started.
    #[error("group: {0}")]
    Group(#[from] fleetline_raft_group::GroupError),
    /// A port can't be opened.
    #[error("can't listen on {address}: {reason}")]
    Listen {
        /// The address.
        address: String,
        /// The cause.
        reason: String,
    },
    /// Certificates can't be created or read.
    #[error("certificates: {0}")]
    Certificates(String),
    /// The cluster could not be joined.
    #[error("can't join the cluster: {0}")]
    Join(String),
    /// The cluster has removed the node. It can never rejoin with this id.
    #[error(
        "node {node} was removed from cluster {cluster}, as it learned at {when}. To use this machine again, start with \
         an empty data directory: `fleetline serve --data DIR --join TOKEN`, with a token from `fleetline cluster token`"
    )]
    Removed {
        /// Its former id.
        node: u64,
        /// The cluster's id.
        cluster: String,
        /// When the node learned of its removal, in UTC.
        when: String,
    },
    /// An essential part of the node has stopped.
    #[error("node stops: {0}")]
    Stopped(String),
}

impl From<ArchiveError> for NodeError {
    fn from(error: ArchiveError) -> NodeError {
        match error {
            ArchiveError::File { path, reason } => NodeError::Data { path, reason },
            error => NodeError::Stopped(error.to_string()),
        }
    }
}

impl NodeError {
    /// Whether the log wasn't opened because its end is unreadable, and no other node has a copy.
    pub fn is_unreadable_log_end(&self) -> bool {
        matches!(self, NodeError::Log(error) if error.is_unreadable_end())
    }

    /// A certificate that can't be created or used.
    pub(crate) fn certificates(reason: impl Display) -> NodeError {
        NodeError::Certificates(reason.to_string())
    }

    /// An error about a file in the data directory.
    pub(crate) fn data(path: &Path, reason: impl Display) -> NodeError {
        NodeError::Data { path: path.display().to_string(), reason: reason.to_string() }
    }

    pub(crate) fn listen(address: impl Display, reason: impl Display) -> NodeError {
        NodeError::Listen { address: address.to_string(), reason: reason.to_string() }
    }
}

/// The error of a request that has failed for a reason inside this node.
pub(crate) fn internal(reason: impl Display) -> HubError {
    HubError::Internal(reason.to_string())
}

/// The error of a request whose call to another node has failed.
pub(crate) fn call_failed(error: CallError) -> HubError {
    match error {
        CallError::NotSent { node, reason } => HubError::Unavailable(format!("node {} ({reason})", node.0)),
        CallError::Unknown { .. } => HubError::Unknown(error.to_string()),
    }
}

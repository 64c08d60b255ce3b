//! Backups of a hub, in a directory or an object store.
//!
//! ```text
//! backups/<time>.json           the manifest, written last: the pieces of a backup, and their hashes
//! groups/<group>/<time>.fls     a piece: the rows at that time, and the log entries since the previous piece
//! groups/<group>/<time>-cut.fls a piece of the second round
//! running/<time>.json           exists while a backup is running
//! restores/part-<n>.json        exists while a restore in parts is running
//! ```
//!
//! A piece is a snapshot in the format of `storage/snapshot`. A later backup to the same location copies the rows and only
//! the new log entries. Pieces whose entries retention has removed are dropped.
//!
//! Groups are copied at different times, so a reader's checkpoint in one group can be newer than the group with its results.
//! A backup therefore notes the hub's time after it has copied all groups, and copies their new entries in a second round. A
//! restore applies these entries up to that time. The nodes keep these entries meanwhile (`log_holds`), and the backup fails if
//! some are deleted nevertheless.
//!
//! Invariants:
//!
//! 1. Files never change, and a file that no manifest names is garbage.
//! 2. A backup contains everything that was acknowledged before it started, except in the partitions that it names as skipped.
//! 3. A backup builds only on pieces of the same hub, era and key, and only after it has checked them.
//! 4. A damaged, missing or foreign file harms only the backups that need it.
//!
//! `broker/server` has the commands, and `broker/node` turns a backup into a data directory. Files that devices have
//! uploaded are not backed up.
#![deny(missing_docs)]

mod catalog;
mod create;
mod encryption;
mod fetch;
mod group_name;
mod log_holds;
mod manifest;
#[cfg(test)]
mod model_tests;
mod names;
#[cfg(test)]
mod partial_tests;
mod prune;
mod restore_source;
mod restore_surveys;
mod running_marker;
mod schedule;
pub mod store;
mod throttle;
mod verify_earlier_pieces;
mod writer;

pub use catalog::{Catalog, Choice, Unreadable, list};
pub use create::{CreateOptions, Made, create};
pub use fetch::{fetch, verify};
pub use group_name::group_name;
pub use log_holds::HOLD_ID_PREFIX;
pub use manifest::{Backup, Copy, Piece, SkippedPartition};
pub use prune::{Pruned, prune};
pub use restore_source::{RestoreOptions, RestoreSource};
pub use restore_surveys::SurveyFolder;
pub use schedule::Schedule;
pub use store::{open_backups, open_existing_backups};
pub use throttle::Throttle;
pub use verify_earlier_pieces::Check;

use std::sync::Arc;

use fleetline_native::model::{ArchivePiece, ArchiveRequest, Metadata, NodeInfo};
pub use fleetline_seal::Sealer;
use fleetline_types::streams::NamedStream;
use object_store::ObjectStore;
use thiserror::Error;

/// A backup location.
pub type Store = Arc<dyn ObjectStore>;

/// The nodes of the hub that is backed up.
pub trait Nodes: Sync {
    /// The cluster's metadata, from any node.
    fn metadata(&self) -> impl Future<Output = Result<Metadata, Refusal>> + Send;

    /// The id that the hub drew when it was founded; empty if it was founded by release 0.2.0 or earlier. It
    /// tells apart two hubs that have the same cluster id because they were founded with the same cluster key. `None`: not
    /// known.
    fn origin(&self) -> impl Future<Output = Result<Option<String>, Refusal>> + Send {
        async { Ok(None) }
    }

    /// The hub's named streams.
    fn named_streams(&self) -> impl Future<Output = Result<Vec<NamedStream>, Refusal>> + Send {
        async { Ok(Vec::new()) }
    }

    /// The largest retention size that a named stream sets for its partitions, or 0.
    fn stream_retention_bytes(&self) -> impl Future<Output = Result<u64, Refusal>> + Send {
        async {
            let streams = self.named_streams().await?;
            Ok(streams.iter().filter_map(|stream| stream.retention.bytes).max().unwrap_or(0))
        }
    }

    /// The time with which the hub stamps its entries, in milliseconds since 1970. `None` if the nodes don't report it. The
    /// backup then has no second round.
    fn time_ms(&self) -> impl Future<Output = Result<Option<u64>, Refusal>> + Send {
        async { Ok(None) }
    }

    /// Requests a part of a group from exactly this node.
    fn part(
        &self,
        node: &NodeInfo,
        request: ArchiveRequest,
    ) -> impl Future<Output = Result<ArchivePiece, Refusal>> + Send;

    /// Sends a request to hold or release the log (see [`HOLD_ID_PREFIX`]) to exactly this node, in the same way as a request
    /// for a part. The default implementation sends nothing.
    fn hold(
        &self,
        _node: &NodeInfo,
        _request: ArchiveRequest,
    ) -> impl Future<Output = Result<(), Refusal>> + Send {
        async { Ok(()) }
    }
}

/// Why a node doesn't supply a part.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Refusal {
    /// The node has no replica.
    #[error("it has no replica")]
    Missing,
    /// The node didn't answer, or is temporarily unavailable. The request can be retried.
    #[error("{0}")]
    Silent(String),
    /// The request failed permanently.
    #[error("{0}")]
    Failed(String),
}

/// Why a backup can't be created, stored or read.
#[derive(Debug, Error)]
pub enum ArchiveError {
    /// The cluster doesn't supply the data.
    #[error(transparent)]
    Cluster(#[from] Refusal),
    /// A request to the store failed.
    #[error("backup location: {0}")]
    Store(#[from] object_store::Error),
    /// A local file can't be read or written.
    #[error("{path}: {reason}")]
    File {
        /// The file's path.
        path: String,
        /// The operating system's error.
        reason: String,
    },
    /// The location's content can't be used.
    #[error("{0}")]
    Unusable(String),
}

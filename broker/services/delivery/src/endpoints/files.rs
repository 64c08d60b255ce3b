//! The endpoint kind `files`: batches of messages as files in a directory, an S3 bucket or an Azure container, exactly once.
//!
//! A file holds a range of one partition. The log is the buffer: the follower waits until the range is old or large enough,
//! stores the range and the file's name as a [`Plan`], and only then reads the range again and writes the file.
//!
//! Invariants:
//! 1. A plan is replaced, by compare-and-set, only by a follower that has passed its range. So ranges never overlap.
//! 2. A follower that finds a plan ahead of its checkpoint finishes that plan. A file appears whole or not at all, so the
//!    plan is finished if its file exists.
//! 3. A plan takes a name that no file has, so a replay or a restored hub overwrites nothing.
//! 4. A file lacks the messages of a sender that waits for room in the budget of dead letters. They follow later (`waiting`).

mod encoding;
mod follower;
mod name;
mod parquet_file;
mod storage;
#[cfg(test)]
mod tests;
pub(super) mod typed_value;
mod upload;
mod waiting;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fleetline_routes::setting::Files;
use fleetline_runtime::cursor::Checkpoint;
use fleetline_runtime::follower::Follower;
use fleetline_runtime::{Codec, Table};
use fleetline_types::Backoff;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

use self::follower::FileFollower;
use self::storage::Storage;
use crate::destination::{Context, OwnFollower};
use crate::source::Source;

/// The files that a node writes for one endpoint at the same time.
const UPLOADS_MAX: usize = 2;
const MINUTE_MS: u64 = 60_000;
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(60));

/// The latest plan of each endpoint, by the endpoint's name, in the source partition.
pub(crate) const PLANS: Table<Plan> = Table::new("route/file/", Codec::json());

/// A file that has been written, or that must be written next.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Plan {
    /// The endpoint's generation. The plan of another generation only reserves its name.
    generation: u64,
    /// The offset at which the range starts.
    first: u64,
    /// The offset after the range.
    next: u64,
    /// The file's name.
    name: String,
    /// The minute in the name, counted from 1970.
    minute: u64,
    /// The number in the name; 0 for the first file of a minute, whose name has no number.
    number: u32,
}

/// An endpoint that writes files.
#[derive(Clone)]
pub(super) struct FileEndpoint {
    context: Context,
    setting: Files,
    storage: Storage,
    uploads: Arc<Semaphore>,
}

impl FileEndpoint {
    pub(super) fn new(context: Context, setting: &Files) -> Result<FileEndpoint, String> {
        Ok(FileEndpoint {
            storage: Storage::new(&context, setting)?,
            context,
            setting: setting.clone(),
            uploads: Arc::new(Semaphore::new(UPLOADS_MAX)),
        })
    }
}

#[async_trait]
impl OwnFollower for FileEndpoint {
    async fn follow(&self, source: Source, checkpoint: Checkpoint) {
        let follower = Follower { start: source.start, backoff: BACKOFF, ..Follower::new("route-files") };
        follower.run(self.context.cluster.clone(), checkpoint, FileFollower::new(self.clone(), source)).await;
    }
}

//! Tests whether the log's device works, so that `failed_reads.rs` can tell a bad block from an outage.
//!
//! Invariant: every verdict comes from a new test, because an outage may have just begun. Any error counts as an outage.

use std::io;
use std::time::Duration;

use fleetline_env::{Monotonic, OpenMode};
use parking_lot::Mutex;

use crate::shared::Core;
use crate::{durable_mark, vote_copy};

/// The names of the empty file that tests the device. The later ones replace a name that is unusable. Every release ignores them.
const NAMES: [&str; 4] = ["probe-1", "probe-2", "probe-3", "probe-4"];
/// The time between two log lines about failed tests.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The tests of one log's device.
#[derive(Debug, Default)]
pub(super) struct DiskProbe {
    /// When a failure was last logged. Locked during a test, because tests would delete each other's file.
    logged: Mutex<Option<Monotonic>>,
}

impl DiskProbe {
    /// Whether the device works. Blocks.
    ///
    /// The read comes first, because a write during an outage makes ext4 abort its journal. It proves nothing on Btrfs, f2fs and
    /// ZFS, which serve small files from caches of their own. Only a synced change needs the device on every file system.
    pub(super) fn disk_answers(&self, core: &Core) -> bool {
        let mut logged = self.logged.lock();
        let Err(error) = read_small_file(core).and_then(|()| sync_new_file(core)) else { return true };
        let now = core.clock.monotonic();
        if logged.is_none_or(|logged| now.since(logged) >= LOG_INTERVAL) {
            *logged = Some(now);
            tracing::error!(
                dir = %core.dir().display(), %error,
                "reads of the log fail, and so does a test of its disk; readers wait until a file can be read, created \
                 and synced in this directory"
            );
        }
        false
    }
}

/// Tries `work` with each name until it succeeds. Returns the first error otherwise.
fn with_any<'a, T>(
    names: impl IntoIterator<Item = &'a str>,
    work: impl Fn(&str) -> io::Result<T>,
) -> io::Result<T> {
    let mut first_error = None;
    for name in names {
        match work(name) {
            Ok(done) => return Ok(done),
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    Err(first_error.unwrap_or_else(|| io::ErrorKind::NotFound.into()))
}

/// Reads one of the log's small files past the page cache.
fn read_small_file(core: &Core) -> io::Result<()> {
    with_any([durable_mark::FILE_NAME].into_iter().chain(vote_copy::NAMES), |name| {
        let file = core.files.with_room(|| core.disk.open(&core.dir().join(name), OpenMode::Read))?;
        file.drop_cached()?;
        if file.read_at(0, &mut [0])? > 0 { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
    })
}

/// Creates an empty file and makes it durable. It needs no data block, so a bad block doesn't prevent that. A completely full
/// disk can: XFS, Btrfs and ZFS reserve space for the metadata, and ext4 may need another block for the directory.
fn sync_new_file(core: &Core) -> io::Result<()> {
    let file = with_any(NAMES, |name| {
        let path = core.dir().join(name);
        // If the file stays, its creation fails.
        let _removed_or_not = core.disk.remove(&path);
        core.files.with_room(|| core.disk.open(&path, OpenMode::CreateNew))
    })?;
    file.sync_data()?;
    drop(file);
    core.files.with_room(|| core.disk.sync_dir(core.dir()))
}

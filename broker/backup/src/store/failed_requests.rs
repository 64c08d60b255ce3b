//! Remembers the kinds of requests that keep failing in real use. A store can pass a trial, and still refuse one operation or
//! one folder.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use object_store::path::Path;
use object_store::{Error, Result};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::failure::{is_about_one_name, is_refused};

/// How long failures are reported if no request of their kind follows.
const REPORTED_FOR: Duration = Duration::from_secs(300);

/// An operation that uploads can't do without.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
pub(super) enum Operation {
    #[display("writes")]
    Write,
    #[display("multipart uploads")]
    WriteParts,
    #[display("reads")]
    Read,
    #[display("listings")]
    List,
}

/// Requests of one kind that have failed with no success between them.
#[derive(Debug)]
pub(super) struct Streak {
    pub(super) count: usize,
    /// The last error. It can quote the store's response.
    pub(super) error: String,
    last: Instant,
}

#[derive(Debug, Default)]
pub(super) struct FailedRequests {
    /// By operation and top folder. The hub chooses the top folders, so there are only a few.
    streaks: Mutex<BTreeMap<(Operation, String), Streak>>,
    has_failed_write: AtomicBool,
}

impl FailedRequests {
    /// Notes the result of a request, and returns it.
    pub(super) fn note<T>(&self, operation: Operation, location: &Path, result: Result<T>) -> Result<T> {
        let folder = location.parts().next().map(|part| part.as_ref().to_owned()).unwrap_or_default();
        let mut streaks = self.streaks.lock();
        match &result {
            Err(error) if is_failure(operation, error) => {
                let is_write = matches!(operation, Operation::Write | Operation::WriteParts);
                self.has_failed_write.fetch_or(is_write, Ordering::Relaxed);
                let key = (operation, folder);
                let count = streaks.get(&key).map_or(0, |streak| streak.count) + 1;
                streaks.insert(key, Streak { count, error: error.to_string(), last: Instant::now() });
            }
            Ok(_) | Err(Error::NotFound { .. }) => drop(streaks.remove(&(operation, folder))),
            Err(_) => {}
        }
        result
    }

    /// Whether a write has failed since the last call.
    pub(super) fn take_failed_write(&self) -> bool {
        self.has_failed_write.swap(false, Ordering::Relaxed)
    }

    /// Describes a recent streak of more than one failure.
    pub(super) fn describe<T>(&self, describe: impl FnOnce(Operation, &str, &Streak) -> T) -> Option<T> {
        let streaks = self.streaks.lock();
        let ((operation, folder), streak) =
            streaks.iter().find(|(_, streak)| streak.count > 1 && is_recent(streak))?;
        Some(describe(*operation, folder, streak))
    }

    pub(super) fn clear(&self) {
        self.streaks.lock().clear();
    }
}

fn is_recent(streak: &Streak) -> bool {
    streak.last.elapsed() < REPORTED_FOR
}

/// A client can make a read fail, for example with a wrong range. The periodic check notices if all reads fail.
fn is_failure(operation: Operation, error: &Error) -> bool {
    match operation {
        Operation::Read => is_refused(error) && !is_about_one_name(error),
        Operation::List => !matches!(error, Error::NotFound { .. }) && !is_about_one_name(error),
        Operation::Write | Operation::WriteParts => !is_about_one_name(error),
    }
}

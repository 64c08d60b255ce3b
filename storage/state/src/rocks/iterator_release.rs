//! Releases iterators on another thread during a flush, so that a reader doesn't wait for the disk.
//!
//! RocksDB holds its database mutex while an atomic flush syncs the directory, and it needs that mutex to release an iterator.
//! Most readers run on the async runtime. On a slow disk, one short scan would stop the node's heartbeats for a whole sync.
//!
//! A reader still waits for that sync in three cases:
//! - Its thread hasn't read the column family since the flush began. RocksDB then needs the mutex for the new memtable.
//! - [`QUEUE_MAX`] iterators are queued.
//! - RocksDB has started the flush by itself.

use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};

use parking_lot::Mutex;
use rocksdb::{DB, DBRawIterator};

/// The maximum number of iterators that wait for their release. Each keeps a few blocks in the cache.
const QUEUE_MAX: usize = 1024;

self_cell::self_cell! {
    /// An iterator that can outlive its reader.
    pub(super) struct OwnedIterator {
        owner: Arc<DB>,
        #[covariant]
        dependent: DBRawIterator,
    }
}

/// Drops values, and passes them to another thread while a flush runs.
pub(super) struct Release<T> {
    /// One queue for each running flush.
    queues: Mutex<Vec<Arc<SyncSender<T>>>>,
}

impl<T: Send> Release<T> {
    pub(super) fn new() -> Release<T> {
        Release { queues: Mutex::default() }
    }

    pub(super) fn release(&self, value: T) {
        let queue = self.queues.lock().last().cloned();
        if let Some(queue) = queue {
            drop(queue.try_send(value));
        }
    }

    /// Runs a flush. All values that were released meanwhile have been dropped when this returns.
    pub(super) fn during<R>(&self, flush: impl FnOnce() -> R) -> R {
        let (queue, values) = sync_channel(QUEUE_MAX);
        std::thread::scope(|scope| {
            // Without the thread, the queue is closed, and readers drop their own values.
            let thread = std::thread::Builder::new().name("state-release".to_owned());
            drop(thread.spawn_scoped(scope, move || values.into_iter().for_each(drop)));
            let registered = Registered { release: self, queue: Arc::new(queue) };
            self.queues.lock().push(registered.queue.clone());
            flush()
        })
    }
}

/// Closes the queue of a flush, also after a panic. That ends its thread.
struct Registered<'a, T> {
    release: &'a Release<T>,
    queue: Arc<SyncSender<T>>,
}

impl<T> Drop for Registered<'_, T> {
    fn drop(&mut self) {
        self.release.queues.lock().retain(|queue| !Arc::ptr_eq(queue, &self.queue));
    }
}

#[cfg(test)]
mod tests {
    use std::thread::{ThreadId, current};

    use super::*;

    /// Notes the thread that drops it. Other threads than its creator first wait for `database`.
    struct Value<'a> {
        creator: ThreadId,
        database: &'a Mutex<()>,
        dropped_by: &'a Mutex<Vec<ThreadId>>,
    }

    impl Drop for Value<'_> {
        fn drop(&mut self) {
            if current().id() != self.creator {
                drop(self.database.lock());
            }
            self.dropped_by.lock().push(current().id());
        }
    }

    #[test]
    fn a_reader_drops_its_value_only_outside_a_flush_or_when_the_queue_is_full() {
        let (database, dropped_by) = (Mutex::new(()), Mutex::new(Vec::new()));
        let value = || Value { creator: current().id(), database: &database, dropped_by: &dropped_by };
        let release = Release::new();
        release.release(value());
        assert_eq!(std::mem::take(&mut *dropped_by.lock()), [current().id()]);

        release.during(|| {
            let _syncing = database.lock();
            // The end of an overlapping flush changes nothing.
            release.during(|| ());
            (0..QUEUE_MAX).for_each(|_| release.release(value()));
            assert_eq!(*dropped_by.lock(), []);
            // The thread may have taken one value from the queue.
            (0..2).for_each(|_| release.release(value()));
            assert_eq!(dropped_by.lock().first(), Some(&current().id()));
        });
        assert_eq!(std::mem::take(&mut *dropped_by.lock()).len(), QUEUE_MAX + 2);

        release.release(value());
        assert_eq!(*dropped_by.lock(), [current().id()]);
    }
}

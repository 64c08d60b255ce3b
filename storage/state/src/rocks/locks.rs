//! `parking_lot` with the calls that `shard` needs. The loom models replace this module with loom's types.

use std::time::Duration;

pub(super) use parking_lot::{Mutex, MutexGuard};

/// Longer than a write that isn't stalled.
const BRIEFLY: Duration = Duration::from_millis(1);

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

pub(super) fn lock_briefly<T>(mutex: &Mutex<T>) -> Option<MutexGuard<'_, T>> {
    mutex.try_lock().or_else(|| mutex.try_lock_for(BRIEFLY))
}

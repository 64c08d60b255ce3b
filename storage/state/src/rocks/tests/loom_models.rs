//! Checks every thread interleaving of a shard, by compiling its source against loom's mutex.

#[allow(clippy::duplicate_mod)]
#[path = "../shard.rs"]
mod shard;

use bytes::Bytes;
use fleetline_types::GroupId;
use loom::sync::{Arc, Mutex};
use loom::thread;

use self::shard::{Shard, Turn};
use crate::rocks::write_coalescing;
use crate::{KeyKind, StateBatch};

/// The calls of `rocks::locks`, on loom's types.
mod locks {
    pub(super) use loom::sync::{Mutex, MutexGuard};

    pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
        mutex.lock().unwrap()
    }

    pub(super) fn lock_briefly<T>(mutex: &Mutex<T>) -> Option<MutexGuard<'_, T>> {
        mutex.try_lock().ok()
    }
}

const GROUP: GroupId = GroupId(1);

/// A store with one row, whose values only rise.
#[derive(Default)]
struct Store {
    shard: Shard,
    stored: Mutex<u8>,
}

fn value_of(held: &write_coalescing::Held) -> Option<u8> {
    held.get(GROUP, KeyKind::Applied, b"").map(|value| value[0])
}

impl Store {
    /// Holds a value, or writes it after the held value.
    fn write(&self, value: u8, is_held: bool) {
        let turn = self.shard.turn(false).or_else(|| self.shard.turn(true)).unwrap();
        if is_held {
            let mut batch = StateBatch::default();
            batch.put(GROUP, KeyKind::Applied, Bytes::new(), vec![value]);
            assert!(turn.hold(&mut batch));
        } else {
            self.release(&turn);
            *self.stored.lock().unwrap() = value;
        }
    }

    fn release(&self, turn: &Turn<'_>) {
        let write = |value: Option<u8>| {
            *self.stored.lock().unwrap() = value.unwrap();
            Ok::<_, ()>(true)
        };
        assert_eq!(turn.release(value_of, write), Ok(true));
    }

    fn get(&self) -> u8 {
        self.shard.read(value_of).unwrap_or_else(|| *self.stored.lock().unwrap())
    }
}

#[test]
fn a_flush_neither_hides_nor_overwrites_a_write() {
    for is_held in [false, true] {
        loom::model(move || {
            let store = Arc::new(Store::default());
            store.write(1, true);
            let (flushing, writing) = (store.clone(), store.clone());
            let flush = thread::spawn(move || {
                flushing.release(&flushing.shard.turn(true).unwrap());
                assert!(*flushing.stored.lock().unwrap() >= 1, "the flush includes the earlier write");
            });
            let write = thread::spawn(move || writing.write(2, is_held));
            assert!(store.get() >= 1, "a reader sees the earlier write");
            flush.join().unwrap();
            write.join().unwrap();
            assert_eq!(store.get(), 2);
        });
    }
}

//! Checks every thread interleaving of the queue, by compiling its source against loom's mutex and condition variable.

#[allow(dead_code, clippy::duplicate_mod)] // the models call only some of its methods
#[path = "../queue.rs"]
mod queue;

use loom::sync::Arc;
use loom::thread;

use queue::ByteQueue;

/// The calls of `crate::locks`, on loom's types.
mod locks {
    pub(super) use loom::sync::MutexGuard;

    #[derive(Debug)]
    pub(super) struct Mutex<T>(loom::sync::Mutex<T>);

    impl<T> Mutex<T> {
        pub(super) fn new(value: T) -> Self {
            Mutex(loom::sync::Mutex::new(value))
        }

        pub(super) fn lock(&self) -> MutexGuard<'_, T> {
            self.0.lock().expect("no thread panics while it holds the queue")
        }
    }

    #[derive(Debug)]
    pub(super) struct Condvar(loom::sync::Condvar);

    impl Condvar {
        pub(super) fn new() -> Self {
            Condvar(loom::sync::Condvar::new())
        }

        pub(super) fn wait<'a, T>(&self, guard: MutexGuard<'a, T>) -> MutexGuard<'a, T> {
            self.0.wait(guard).expect("no thread panics while it holds the queue")
        }

        pub(super) fn notify_one(&self) {
            self.0.notify_one();
        }

        pub(super) fn notify_all(&self) {
            self.0.notify_all();
        }
    }
}

/// In every interleaving of two senders and the writer: nobody waits for ever, nothing is lost,
/// and each sender's items arrive in its order.
#[test]
fn senders_and_writer() {
    loom::model(|| {
        let queue = Arc::new(ByteQueue::new(10, true));
        let senders: Vec<_> = [1u32, 2]
            .into_iter()
            .map(|sender| {
                let queue = queue.clone();
                thread::spawn(move || {
                    queue.reserve(8);
                    queue.push(sender, 8).expect("the queue is open");
                })
            })
            .collect();
        let mut found = Vec::new();
        while found.len() < 2 {
            found.extend(queue.take(100, true));
        }
        for sender in senders {
            sender.join().expect("a sender that doesn't panic");
        }
        found.sort_unstable();
        assert_eq!(found, [1, 2]);
        assert_eq!(queue.waiting(), (0, 0));
    });
}

/// Closing wakes a sender that waits for room and a writer that waits for work.
#[test]
fn closing_wakes_everybody() {
    loom::model(|| {
        let queue = Arc::new(ByteQueue::new(10, true));
        queue.reserve(8);
        let sender = {
            let queue = queue.clone();
            thread::spawn(move || {
                queue.reserve(8);
                queue.push(1, 8).is_ok()
            })
        };
        let writer = {
            let queue = queue.clone();
            thread::spawn(move || queue.take(100, true).len())
        };
        queue.close();
        assert!(!sender.join().expect("no panic"));
        assert_eq!(writer.join().expect("no panic"), 0);
    });
}

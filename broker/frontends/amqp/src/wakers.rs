//! Per-device wakers, which record which part of a connection was woken.
//!
//! A connection may hold thousands of devices, which leaders and the ingest path wake. Each device has its own waker,
//! which records the device before it wakes the connection's task. A wake-up therefore polls one device instead of
//! all of them.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Wake, Waker};

use fleetline_amqp::LinkId;
use futures::task::AtomicWaker;
use parking_lot::Mutex;

/// The target of a wake-up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum WakeTarget {
    /// A device, by its number in the connection.
    Device(u64),
    /// A receiver of events.
    Reader(LinkId),
}

/// Those that were woken since the last look.
#[derive(Debug, Default)]
pub(crate) struct WakeQueue {
    queue: Mutex<Vec<Arc<Flag>>>,
    task: AtomicWaker,
}

/// Wakes the connection for one of them.
#[derive(Debug)]
pub(crate) struct Flag {
    who: WakeTarget,
    /// It is in the queue.
    queued: AtomicBool,
    ready: Weak<WakeQueue>,
}

impl WakeQueue {
    /// The flag whose waker records `who`.
    pub(crate) fn flag(self: &Arc<Self>, who: WakeTarget) -> Arc<Flag> {
        Arc::new(Flag { who, queued: AtomicBool::new(false), ready: Arc::downgrade(self) })
    }

    /// Registers the task that later wake-ups wake.
    pub(crate) fn register(&self, waker: &Waker) {
        self.task.register(waker);
    }

    /// Those that were woken; they may be woken again from here on.
    pub(crate) fn take(&self) -> Vec<WakeTarget> {
        let taken = std::mem::take(&mut *self.queue.lock());
        let unqueue = |flag: Arc<Flag>| {
            flag.queued.store(false, Ordering::Release);
            flag.who
        };
        taken.into_iter().map(unqueue).collect()
    }
}

impl Flag {
    /// A waker of it.
    pub(crate) fn waker(self: &Arc<Self>) -> Waker {
        Waker::from(self.clone())
    }
}

impl Wake for Flag {
    fn wake(self: Arc<Self>) {
        if self.queued.swap(true, Ordering::AcqRel) {
            return;
        }
        if let Some(ready) = self.ready.upgrade() {
            ready.queue.lock().push(self);
            ready.task.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each is noted once until it was taken.
    #[test]
    fn noted_once() {
        let ready = Arc::new(WakeQueue::default());
        let one = ready.flag(WakeTarget::Device(1));
        let two = ready.flag(WakeTarget::Device(2));
        for _ in 0..3 {
            one.waker().wake();
            two.waker().wake_by_ref();
        }
        assert_eq!(ready.take(), [WakeTarget::Device(1), WakeTarget::Device(2)]);
        assert!(ready.take().is_empty());
        two.waker().wake();
        assert_eq!(ready.take(), [WakeTarget::Device(2)]);
        let waker = one.waker();
        drop(ready);
        waker.wake();
    }
}

//! Runs the futures of one replica in one tokio task.
//!
//! An entry passes between openraft's tasks about ten times. As separate tokio tasks, they wake other threads and move between
//! cores, and each step waits behind the tasks of all other groups. Here a future that another future wakes runs on the same
//! thread, without tokio's scheduler. Different replicas still run on different cores.
//!
//! Called by [`crate::FleetRuntime`]. Invariants:
//! 1. A future runs to its end, even if all handles are dropped. A panic ends only that future.
//! 2. The task yields after [`POLLS_MAX`] polls, or when tokio's budget is used up.

use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::task::coop::has_budget_remaining;

/// Other tasks get their turn after this many polls.
const POLLS_MAX: usize = 64;

tokio::task_local! {
    static CURRENT: SharedTask;
}

/// A tokio task that exists while it has futures.
#[derive(Clone, Default)]
pub(crate) struct SharedTask(Arc<Mutex<Queue>>);

#[derive(Default)]
struct Queue {
    work: VecDeque<Work>,
    is_running: bool,
    /// Set only while the task waits, so that a wake-up from within the task doesn't reach tokio.
    waker: Option<Waker>,
}

enum Work {
    Start(BoxFuture<'static, ()>),
    /// The index of a future. If that future has ended, its successor gets a needless poll.
    Poll(usize),
}

fn push(queue: &Mutex<Queue>, work: Work) {
    let mut queue = queue.lock();
    queue.work.push_back(work);
    let waker = queue.waker.take();
    drop(queue);
    waker.into_iter().for_each(Waker::wake);
}

/// The waker of one future.
struct Signal {
    queue: Arc<Mutex<Queue>>,
    index: usize,
    is_queued: AtomicBool,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.is_queued.swap(true, Ordering::AcqRel) {
            push(&self.queue, Work::Poll(self.index));
        }
    }
}

struct Member {
    future: BoxFuture<'static, ()>,
    signal: Arc<Signal>,
    waker: Waker,
}

impl SharedTask {
    /// The shared task that runs the caller, or whose [`SharedTask::scope`] the caller is in.
    pub(crate) fn current() -> Option<SharedTask> {
        CURRENT.try_with(SharedTask::clone).ok()
    }

    pub(crate) fn scope<F: Future>(self, future: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, future)
    }

    /// Like [`tokio::spawn`], except that the handle can't abort the future.
    pub(crate) fn spawn<F>(&self, future: F) -> JoinHandle<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let (sender, outcome) = oneshot::channel();
        let future = AssertUnwindSafe(future).catch_unwind().map(|outcome| drop(sender.send(outcome)));
        push(&self.0, Work::Start(Box::pin(future)));
        if !std::mem::replace(&mut self.0.lock().is_running, true) {
            let mut runner = Runner { queue: self.0.clone(), members: Vec::new(), has_ended: false };
            tokio::spawn(self.clone().scope(poll_fn(move |context| runner.poll(context))));
        }
        // Only tokio can create the handle. This task sleeps until the future has ended.
        tokio::spawn(async move {
            match outcome.await {
                Ok(outcome) => outcome.unwrap_or_else(|panic| resume_unwind(panic)),
                // The runtime is shutting down, and cancels this task too.
                Err(_) => std::future::pending().await,
            }
        })
    }
}

struct Runner {
    queue: Arc<Mutex<Queue>>,
    members: Vec<Option<Member>>,
    has_ended: bool,
}

impl Drop for Runner {
    /// When the runtime shuts down, futures that have not started are dropped too. They may hold files and the queue itself.
    fn drop(&mut self) {
        if !self.has_ended {
            let queue = std::mem::take(&mut *self.queue.lock());
            drop(queue);
        }
    }
}

impl Runner {
    fn poll(&mut self, context: &Context<'_>) -> Poll<()> {
        for _ in (0..POLLS_MAX).take_while(|_| has_budget_remaining()) {
            let mut queue = self.queue.lock();
            let Some(work) = queue.work.pop_front() else {
                if self.members.iter().all(Option::is_none) {
                    queue.is_running = false;
                    self.has_ended = true;
                    return Poll::Ready(());
                }
                queue.waker = Some(context.waker().clone());
                return Poll::Pending;
            };
            drop(queue);
            let index = match work {
                Work::Start(future) => self.add(future),
                Work::Poll(index) => index,
            };
            let Some(Some(member)) = self.members.get_mut(index) else { continue };
            member.signal.is_queued.swap(false, Ordering::AcqRel);
            if member.future.poll_unpin(&mut Context::from_waker(&member.waker)).is_ready() {
                self.members[index] = None;
            }
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }

    fn add(&mut self, future: BoxFuture<'static, ()>) -> usize {
        let index = self.members.iter().position(Option::is_none).unwrap_or_else(|| {
            self.members.push(None);
            self.members.len() - 1
        });
        let signal = Arc::new(Signal { queue: self.queue.clone(), index, is_queued: AtomicBool::new(false) });
        self.members[index] = Some(Member { future, waker: signal.clone().into(), signal });
        index
    }
}

#[cfg(test)]
mod tests;

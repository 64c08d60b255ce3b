//! The low-priority threads that compute turns and evaluate triggers, so that no workflow delays devices.
//!
//! Workflows are served round-robin. The threads start with the first job. Each caller waits for its job, so the limits
//! on runs in memory and on requests also limit the queue.

use std::collections::{BTreeMap, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, OnceLock};

use parking_lot::{Condvar, Mutex};
use tokio::sync::oneshot;

use super::time_slice::Slice;

type Job = Box<dyn FnOnce() + Send>;

pub(super) struct Compute {
    /// Without threads, jobs run in the calling task.
    threads: usize,
    has_threads: OnceLock<bool>,
    shared: Arc<(Mutex<Queue>, Condvar)>,
}

#[derive(Default)]
struct Queue {
    jobs: BTreeMap<Arc<str>, VecDeque<Job>>,
    /// The keys of `jobs`, in the order in which they are served.
    order: VecDeque<Arc<str>>,
    is_closed: bool,
}

impl Queue {
    fn push(&mut self, workflow: &Arc<str>, job: Job) {
        let jobs = self.jobs.entry(workflow.clone()).or_default();
        if jobs.is_empty() {
            self.order.push_back(workflow.clone());
        }
        jobs.push_back(job);
    }

    fn pop(&mut self) -> Option<Job> {
        let workflow = self.order.pop_front()?;
        let jobs = self.jobs.get_mut(&workflow)?;
        let job = jobs.pop_front();
        if jobs.is_empty() {
            self.jobs.remove(&workflow);
        } else {
            self.order.push_back(workflow);
        }
        job
    }
}

impl Compute {
    /// With 0 `threads`, uses a quarter of the cores.
    pub(super) fn new(threads: usize) -> Compute {
        let quarter = || std::thread::available_parallelism().map_or(1, |cores| (cores.get() / 4).max(1));
        let threads = if threads == 0 { quarter() } else { threads };
        Compute { threads, has_threads: OnceLock::new(), shared: Arc::default() }
    }

    /// Uses no thread and no real time, so that a simulation is repeatable.
    #[cfg(test)]
    pub(super) fn inline() -> Compute {
        Compute { threads: 0, has_threads: OnceLock::new(), shared: Arc::default() }
    }

    /// Starts to measure a job's time.
    pub(super) fn slice(&self) -> Slice {
        if self.threads > 0 { Slice::start() } else { Slice::UNTIMED }
    }

    /// Runs a job for a workflow. A panic of the job continues in the caller.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        workflow: &Arc<str>,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        if !*self.has_threads.get_or_init(|| self.start_threads()) {
            return job();
        }
        let (sender, receiver) = oneshot::channel();
        let job = move || {
            if !sender.is_closed() {
                drop(sender.send(catch_unwind(AssertUnwindSafe(job))));
            }
        };
        self.shared.0.lock().push(workflow, Box::new(job));
        self.shared.1.notify_one();
        let result = receiver.await.expect("invariant: the threads run every job while the pool exists");
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    fn start_threads(&self) -> bool {
        let mut has_threads = false;
        for _ in 0..self.threads {
            let shared = self.shared.clone();
            match std::thread::Builder::new().name("workflows".to_owned()).spawn(move || serve(&shared)) {
                Ok(_) => has_threads = true,
                Err(error) => tracing::error!(%error, "a thread for workflows can't be started"),
            }
        }
        has_threads
    }
}

impl Drop for Compute {
    fn drop(&mut self) {
        self.shared.0.lock().is_closed = true;
        self.shared.1.notify_all();
    }
}

fn serve((queue, ready): &(Mutex<Queue>, Condvar)) {
    // Only Linux has a nice value for each thread. At the lowest priority, a busy node would starve its workflows.
    #[cfg(target_os = "linux")]
    if let Err(error) = rustix::process::nice(10) {
        tracing::debug!(%error, "the priority of a workflow thread can't be lowered");
    }
    let mut queue = queue.lock();
    while !queue.is_closed {
        match queue.pop() {
            Some(job) => parking_lot::MutexGuard::unlocked(&mut queue, job),
            None => ready.wait(&mut queue),
        }
    }
}

/// Turns a panic into an error, so that one run or record can't stop its whole partition.
pub(super) fn isolated<T>(work: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(work))
        .unwrap_or_else(|_| Err("internal error; see the node's log".to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workflows_are_served_round_robin() {
        let served = Arc::new(Mutex::new(String::new()));
        let mut queue = Queue::default();
        for workflow in ["a", "a", "a", "b", "b", "c"] {
            let served = served.clone();
            queue.push(&workflow.into(), Box::new(move || served.lock().push_str(workflow)));
        }
        std::iter::from_fn(|| queue.pop()).for_each(|job| job());
        assert_eq!(*served.lock(), "abcaba");
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn only_the_compute_threads_get_a_lower_priority() {
        let nice = || rustix::process::getpriority_process(None).unwrap();
        let before = nice();
        assert_eq!(Compute::new(1).run(&"a".into(), nice).await, (before + 10).min(19));
        assert_eq!(nice(), before);
    }
}

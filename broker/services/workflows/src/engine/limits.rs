//! The limits that the workflows of a node share: runs in memory, the pace of loops, and calls in flight.
//!
//! Invariant: one workflow or one slow host can't use up what the others need.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use fleetline_hub::memory_pool::{Account, MemoryPool, Purpose, Reservation};
use fleetline_runtime::open_calls::CallGate;
use metrics::{Gauge, gauge};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::decider::{Payload, Work};

const CALLS_MAX: usize = 1024;
const CALLS_PER_HOST_MAX: usize = 64;
const CALL_BYTES_MAX: usize = 64 << 20;
/// An estimate of the task, mailbox and bookkeeping of a run in memory.
const RUN_OVERHEAD_BYTES: usize = 16 << 10;
/// The shortest pause of a looping run.
pub(super) const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// The limits that tests lower. The node's memory pool can lower the bytes too.
#[derive(Clone, Copy)]
pub(super) struct Limits {
    /// The live runs of a partition. One workflow can have half of them.
    pub(super) live_runs: u64,
    /// The runs in a node's memory.
    pub(super) memory_bytes: usize,
    /// A node's open requests.
    pub(super) request_bytes: usize,
}

impl Limits {
    pub(super) const DEFAULT: Limits =
        Limits { live_runs: 100_000, memory_bytes: 64 << 20, request_bytes: 128 << 20 };

    pub(super) fn publish(&self, memory: &Memory) {
        gauge!("fleetline_workflow_live_runs_max").set(self.live_runs as f64);
        gauge!("fleetline_workflow_memory_bytes_max").set(memory.account.limit() as f64);
        gauge!("fleetline_workflow_calls_max").set(CALLS_MAX as f64);
    }
}

/// The most memory of one run, which is half of the node's limit.
pub(crate) fn run_bytes_max(pool: &MemoryPool) -> usize {
    pool.account(Purpose::WorkflowRuns).limit().saturating_mul(12)
}

/// Whether values of this size take more than a twelfth of the node's limit, and so need [`Purpose::WorkflowLargeRun`].
pub(crate) fn is_large_run(pool: &MemoryPool, bytes: usize) -> bool {
    bytes > run_bytes_max(pool) / 6
}

/// Accounts for the runs in memory, or for the open requests. A workflow may use as much as remains free, so the first gets half.
pub(super) struct Memory {
    account: Account,
    usage: Mutex<Usage>,
    gauge: Gauge,
}

struct Usage {
    total: Reservation,
    workflows: BTreeMap<Arc<str>, Share>,
}

#[derive(Default)]
struct Share {
    bytes: usize,
    /// When the last pause of the workflow's looping runs ends.
    paused_until: Option<Instant>,
    /// The KiB for journals that requests need while the workflow has no room.
    overdraft: Option<Arc<Semaphore>>,
}

impl Memory {
    pub(super) fn new(account: Account, gauge: Gauge) -> Arc<Memory> {
        let usage = Mutex::new(Usage { total: account.charge(0), workflows: BTreeMap::new() });
        Arc::new(Memory { account, usage, gauge })
    }

    /// The bytes that a workflow uses, and the bytes that are free.
    pub(super) fn used_and_free(&self, workflow: &str) -> (usize, usize) {
        let usage = self.usage.lock();
        (usage.workflows.get(workflow).map_or(0, |share| share.bytes), self.account.free())
    }

    /// Whether another run may be loaded. One run of each workflow always may.
    pub(super) fn has_room(&self, workflow: &str) -> bool {
        let (used, free) = self.used_and_free(workflow);
        used <= free
    }

    /// Leases exactly `bytes`, if the workflow has room.
    pub(super) fn try_lease(self: &Arc<Self>, workflow: &str, bytes: usize) -> Option<Lease> {
        self.has_room(workflow).then(|| self.lease_exactly(workflow.into(), bytes))
    }

    /// Leases the memory of a run, even without room.
    pub(super) fn lease(self: &Arc<Self>, workflow: Arc<str>, bytes: usize) -> Lease {
        self.lease_exactly(workflow, bytes + RUN_OVERHEAD_BYTES)
    }

    fn lease_exactly(self: &Arc<Self>, workflow: Arc<str>, bytes: usize) -> Lease {
        let mut lease = Lease { memory: self.clone(), workflow, bytes: 0, overdraft: None };
        lease.set(bytes);
        lease
    }
}

/// The memory of one run or request.
pub(super) struct Lease {
    memory: Arc<Memory>,
    pub(super) workflow: Arc<str>,
    pub(super) bytes: usize,
    overdraft: Option<OwnedSemaphorePermit>,
}

impl Lease {
    /// Waits until a journal of this size may be loaded for a request. A request can't wait for the runs in memory to
    /// end, because they may be waiting for that request. So each workflow can exceed its share by an eighth of the
    /// limit, or by one run.
    pub(super) async fn reserve(&mut self, bytes: usize) {
        if !self.has_room() {
            let total_kib = (self.memory.account.limit() / 8).div_ceil(1024);
            let overdraft = {
                let mut usage = self.memory.usage.lock();
                let share = usage.workflows.entry(self.workflow.clone()).or_default();
                share.overdraft.get_or_insert_with(|| Arc::new(Semaphore::new(total_kib))).clone()
            };
            let kib = (bytes + RUN_OVERHEAD_BYTES).div_ceil(1024).min(total_kib);
            self.overdraft = overdraft.acquire_many_owned(kib as u32).await.ok();
        }
        self.resize(bytes);
    }

    /// Returns the overdraft if the workflow has room again. Otherwise, a run that has one must leave memory.
    pub(super) fn keeps_overdraft(&mut self) -> bool {
        if self.overdraft.is_some() && self.has_room() {
            self.overdraft = None;
        }
        self.overdraft.is_some()
    }

    fn has_room(&self) -> bool {
        let (used, free) = self.memory.used_and_free(&self.workflow);
        used - self.bytes <= free
    }

    pub(super) fn resize(&mut self, bytes: usize) {
        self.set(bytes + RUN_OVERHEAD_BYTES);
    }

    fn set(&mut self, bytes: usize) {
        let mut usage = self.memory.usage.lock();
        let total = usage.total.bytes() - self.bytes + bytes;
        usage.total.resize(total);
        self.memory.gauge.set(total as f64);
        let share = usage.workflows.entry(self.workflow.clone()).or_default();
        share.bytes = share.bytes - self.bytes + bytes;
        if share.bytes == 0 {
            usage.workflows.remove(&self.workflow);
        }
        self.bytes = bytes;
    }

    /// Whether the workflow's other runs have grown so far beyond its share that this run should leave memory.
    pub(super) fn is_excessive(&self) -> bool {
        let (used, free) = self.memory.used_and_free(&self.workflow);
        used - self.bytes > 2 * free
    }

    /// Whether the other runs of all workflows leave room for this run.
    pub(super) fn fits(&self) -> bool {
        self.memory.account.used() - self.bytes < self.memory.account.allowance()
    }

    /// Whether so little memory is in use that a run may stay in memory while it waits.
    pub(super) fn is_plentiful(&self) -> bool {
        self.memory.account.used() < self.memory.account.allowance() / 8
    }

    /// When a looping run may continue after a turn that took `cost`. The pauses of a workflow's runs add up, so
    /// together they use a small part of a thread. That also limits their writes to the log that devices use.
    pub(super) fn pace(&self, cost: Duration) -> Instant {
        let pause = pause_after(cost);
        let now = Instant::now();
        let mut usage = self.memory.usage.lock();
        let until = &mut usage.workflows.entry(self.workflow.clone()).or_default().paused_until;
        *until.insert(until.map_or(now, |until| until.max(now)) + pause)
    }
}

/// Loops get 2% of the time, because a larger share shows in the 99th percentile of the devices' latency. Slow turns get
/// more, so that a loop still proceeds on an overloaded node.
pub(super) fn pause_after(cost: Duration) -> Duration {
    (cost * 49).clamp(PAUSE_MIN, PAUSE_MAX)
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// Makes calls wait while too many are in flight.
pub(super) struct CallLimits {
    calls: Semaphore,
    memory: Account,
    hosts: Mutex<BTreeMap<String, Weak<Semaphore>>>,
    waiting: Gauge,
    in_flight: Gauge,
}

/// Counts in a gauge until it is dropped.
struct Counted<'a>(&'a Gauge);

impl<'a> Counted<'a> {
    fn new(gauge: &'a Gauge) -> Self {
        gauge.increment(1);
        Counted(gauge)
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.decrement(1);
    }
}

impl CallLimits {
    pub(super) fn new(pool: &MemoryPool) -> Arc<CallLimits> {
        Arc::new(CallLimits {
            calls: Semaphore::new(CALLS_MAX),
            memory: pool.account(Purpose::WorkflowCalls).share(CALL_BYTES_MAX),
            hosts: Mutex::default(),
            waiting: gauge!("fleetline_workflow_calls_waiting"),
            in_flight: gauge!("fleetline_workflow_calls"),
        })
    }

    /// Makes a call, and returns its ID and its result. If `gate` is paused before the call's turn, a call that can wait is
    /// returned instead.
    pub(super) async fn call(self: Arc<Self>, work: Work, gate: CallGate) -> (u64, Result<Payload, Work>) {
        let Some(host) = &work.host else { return (work.id, Ok(work.future.await)) };
        let waiting = Counted::new(&self.waiting);
        // The host comes first, so that the queue of a slow host holds no shared permits.
        let host = self.host(host);
        // A large call takes several permits, so one host gets at most a quarter of the bytes.
        let permit_bytes = (self.memory.limit() / 4 / CALLS_PER_HOST_MAX).max(1);
        let permits = work.bytes.div_ceil(permit_bytes).clamp(1, CALLS_PER_HOST_MAX);
        let (bytes, responses) = (work.bytes, work.responses.clone());
        let queue = async {
            let host = host.acquire_many(permits as u32).await;
            let call = self.calls.acquire().await;
            (host, call, self.memory.reserve(bytes).await)
        };
        // The calls ahead of this call may be waiting for memory that its run frees only after the call.
        let skip = async move {
            match responses {
                Some(responses) => responses.until_others_wait().await,
                None => std::future::pending().await,
            }
        };
        let admitted = async {
            tokio::select! {
                biased;
                permits = queue => Some(permits),
                () = skip => None,
            }
        };
        let admitted = if work.can_wait { gate.unless_paused(admitted).await } else { Some(admitted.await) };
        let Some(_permits) = admitted else { return (work.id, Err(work)) };
        drop(waiting);
        let _in_flight = Counted::new(&self.in_flight);
        (work.id, Ok(work.future.await))
    }

    fn host(&self, name: &str) -> Arc<Semaphore> {
        let mut hosts = self.hosts.lock();
        if let Some(host) = hosts.get(name).and_then(Weak::upgrade) {
            return host;
        }
        if hosts.len().is_multiple_of(CALLS_MAX) {
            hosts.retain(|_, host| host.strong_count() > 0);
        }
        let host = Arc::new(Semaphore::new(CALLS_PER_HOST_MAX));
        hosts.insert(name.to_owned(), Arc::downgrade(&host));
        host
    }
}

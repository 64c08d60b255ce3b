//! A slot for one worker of an app on this node, with the permits that limit its concurrency.
//!
//! ```text
//!   none ──first invocation──► starting ──► up ──idle, or a new revision──► none
//!                                 │          ├─runtime updated─► none
//!                                 │          ├─worker gone─► none
//!                                 └─failed─► none, with a wait that grows
//!                                            └─lacks a function─► another one beside it, which takes over
//! ```
//!
//! Invariants:
//! 1. One worker takes the slot's invocations. A replaced worker finishes the invocations that it has.
//! 2. A start continues when its caller has gone. Otherwise callers with short timeouts could never get a worker.
//! 3. A worker is stopped only when it is idle, unless the app is removed or replaced, or its runtime is updated.
//!
//! The main worker of an app under local development starts at once and stays, so that a debugger can attach to it.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use fleetline_runtime::retry::Retry;
use fleetline_worker::LogLevel;
use fleetline_workers::{Worker, WorkerError};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::App;
use crate::context::Core;

/// How long the isolated worker may be idle. It runs in addition to the main worker.
const ISOLATED_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The state of a slot that has a worker.
const RUNNING: &str = "running";

/// See the module's header.
pub(super) struct WorkerSlot {
    slot: tokio::sync::Mutex<Slot>,
    turns: Arc<Semaphore>,
    /// The number of permits.
    turns_max: usize,
    last_used: Mutex<Instant>,
    renewal: Mutex<Replacement>,
    /// The worker's state, as shown to operators.
    state: Mutex<String>,
}

struct Slot {
    up: Option<Arc<RunningWorker>>,
    retry: Retry,
    not_before: Option<Instant>,
    /// The installation of the runtime to which the worker and the failures belong.
    installation: Option<u64>,
}

/// The start of a replacement for a worker that failed to load a function.
struct Replacement {
    retry: Retry,
    is_running: bool,
}

/// A running worker.
pub(super) struct RunningWorker {
    pub(super) worker: Arc<dyn Worker>,
    /// The worker's ID of each function, or the reason why the function didn't load.
    functions: HashMap<String, Result<String, String>>,
    /// Functions that the app has and this worker doesn't.
    lacks: Mutex<BTreeSet<String>>,
    guests: Mutex<InvocationCounts>,
}

/// Counts a worker's current and past invocations.
#[derive(Default)]
struct InvocationCounts {
    here: usize,
    came: u64,
}

/// An invocation in a worker.
pub(super) struct ActiveInvocation {
    up: Arc<RunningWorker>,
    found_others: bool,
    number: u64,
}

impl ActiveInvocation {
    /// Whether no other invocation has overlapped with this invocation.
    pub(super) fn was_alone(&self) -> bool {
        !self.found_others && self.up.guests.lock().came == self.number
    }
}

impl Drop for ActiveInvocation {
    fn drop(&mut self) {
        self.up.guests.lock().here -= 1;
    }
}

impl RunningWorker {
    /// The worker's id for a function, or why it has none.
    pub(super) fn id_of(&self, function: &str) -> Result<String, String> {
        self.functions.get(function).cloned().unwrap_or_else(|| Err("it isn't there".to_owned()))
    }

    /// An invocation begins.
    pub(super) fn enter(self: &Arc<Self>) -> ActiveInvocation {
        let mut guests = self.guests.lock();
        let found_others = guests.here > 0;
        guests.here += 1;
        guests.came += 1;
        ActiveInvocation { up: self.clone(), found_others, number: guests.came }
    }
}

impl WorkerSlot {
    pub(super) fn new(core: &Core, turns: usize) -> Arc<WorkerSlot> {
        Arc::new(WorkerSlot {
            slot: tokio::sync::Mutex::new(Slot {
                up: None,
                retry: core.retry(),
                not_before: None,
                installation: None,
            }),
            turns: Arc::new(Semaphore::new(turns)),
            turns_max: turns,
            last_used: Mutex::new(Instant::now()),
            renewal: Mutex::new(Replacement { retry: core.retry(), is_running: false }),
            state: Mutex::new("stopped".to_owned()),
        })
    }

    pub(super) fn state(&self) -> String {
        self.state.lock().clone()
    }

    pub(super) fn is_running(&self) -> bool {
        *self.state.lock() == RUNNING
    }

    fn set_state(&self, state: &str) {
        state.clone_into(&mut self.state.lock());
    }

    /// Records a failure, which delays the next start.
    fn set_failed(&self, slot: &mut Slot, reason: &str) {
        slot.not_before = Some(Instant::now() + slot.retry.next_delay());
        let reason: String = reason.chars().take(300).collect();
        self.set_state(&format!("failed: {reason}"));
    }

    /// Waits for a permit; `None` when the app stops.
    pub(super) async fn turn(self: &Arc<Self>) -> Option<Permit> {
        let permit = self.turns.clone().acquire_owned().await.ok()?;
        Some(Permit { place: self.clone(), _permit: permit })
    }

    fn is_idle(&self, after: Duration) -> bool {
        self.turns.available_permits() == self.turns_max && self.last_used.lock().elapsed() >= after
    }
}

/// A permit to invoke the worker. It is held until the worker has finished the invocation.
pub(super) struct Permit {
    place: Arc<WorkerSlot>,
    _permit: OwnedSemaphorePermit,
}

impl Drop for Permit {
    fn drop(&mut self) {
        *self.place.last_used.lock() = Instant::now();
    }
}

impl App {
    /// The slot's worker, which is started if necessary. While it replaces a crashed process, this waits as for a start.
    pub(super) async fn ensure(
        self: &Arc<Self>,
        place: &Arc<WorkerSlot>,
    ) -> Result<Arc<RunningWorker>, WorkerError> {
        let up = self.running_or_started(place).await?;
        up.worker.ready().await;
        let has_exited = up.worker.exited().borrow().is_some();
        if has_exited { self.running_or_started(place).await } else { Ok(up) }
    }

    /// Starts the main worker in the background, ahead of the first invocation.
    pub(crate) fn start_ahead(self: &Arc<Self>) {
        let app = self.clone();
        // A failure is logged.
        tokio::spawn(async move { drop(app.begin(&app.main).await) });
    }

    async fn running_or_started(
        self: &Arc<Self>,
        place: &Arc<WorkerSlot>,
    ) -> Result<Arc<RunningWorker>, WorkerError> {
        if let Some(up) = &place.slot.lock().await.up
            && up.worker.exited().borrow().is_none()
        {
            return Ok(up.clone());
        }
        let app = self.clone();
        let place = place.clone();
        let starting = tokio::spawn(async move { app.begin(&place).await });
        let failed = |error: tokio::task::JoinError| WorkerError::NotSent { reason: error.to_string() };
        starting.await.map_err(failed)?
    }

    async fn begin(&self, place: &WorkerSlot) -> Result<Arc<RunningWorker>, WorkerError> {
        let mut slot = place.slot.lock().await;
        if place.turns.is_closed() {
            return Err(WorkerError::NotSent { reason: "the app ends".to_owned() });
        }
        self.follow_installation(place, &mut slot);
        if let Some(up) = &slot.up {
            let gone = up.worker.exited().borrow().clone();
            match gone {
                None => return Ok(up.clone()),
                Some(reason) => {
                    self.core.say(&self.name, "", LogLevel::Error, format!("the worker has ended: {reason}"));
                    // The worker has already waited between its processes, so its successor starts at once.
                    slot.up = None;
                }
            }
        }
        if let Some(wait) = slot.not_before.and_then(|at| at.checked_duration_since(Instant::now())) {
            let reason = format!("the worker is started again in {} ms", wait.as_millis());
            return Err(WorkerError::NotSent { reason });
        }
        place.set_state("starting");
        let has_debugger = self.is_debugged && std::ptr::eq(place, &*self.main);
        if has_debugger {
            // The worker of the previous revision has the debugger's port.
            let mut has_taken_over = self.has_taken_over.subscribe();
            drop(has_taken_over.wait_for(|is_so| *is_so).await);
        }
        match self.start_up(has_debugger).await {
            Ok(up) => {
                slot.up = Some(up.clone());
                slot.retry.reset();
                slot.not_before = None;
                place.set_state(RUNNING);
                Ok(up)
            }
            Err(error) => {
                place.set_failed(&mut slot, &error.to_string());
                Err(error)
            }
        }
    }

    /// Starts a worker, and records the outcome.
    async fn start_up(&self, has_debugger: bool) -> Result<Arc<RunningWorker>, WorkerError> {
        let started = Instant::now();
        let outcome = self.start(has_debugger).await;
        self.note_start("", outcome.is_ok());
        self.cold_starts.fetch_add(1, Ordering::Relaxed);
        let app = self.name.clone();
        let worker = self.kind.clone();
        metrics::counter!("fleetline_function_cold_starts_total", "app" => app.clone(), "worker" => worker.clone())
            .increment(1);
        metrics::histogram!("fleetline_function_cold_start_seconds", "app" => app, "worker" => worker)
            .record(started.elapsed().as_secs_f64());
        let worker = match outcome {
            Ok(worker) => worker,
            Err(error) => {
                self.core.say(&self.name, "", LogLevel::Error, error.to_string());
                return Err(error);
            }
        };
        let functions = worker.functions().iter().map(|loaded| {
            let id = loaded.load_error.clone().map_or(Ok(loaded.metadata.id.clone()), Err);
            (loaded.metadata.name.clone(), id)
        });
        let functions: HashMap<String, Result<String, String>> = functions.collect();
        let mut lacks = BTreeSet::new();
        for spec in self.functions.iter().filter(|spec| spec.active().is_some()) {
            let is_there = functions.get(&spec.name).is_some_and(Result::is_ok);
            self.note_start(&spec.name, is_there);
            if !is_there {
                lacks.insert(spec.name.clone());
            }
        }
        let lacks = Mutex::new(lacks);
        let guests = Mutex::default();
        Ok(Arc::new(RunningWorker { worker, functions, lacks, guests }))
    }

    /// Replaces a worker that failed to load a function, once a new worker loads more functions. A dependency may have
    /// been unavailable during the first load. The other functions keep running meanwhile.
    pub(super) fn renew(self: &Arc<Self>, place: &Arc<WorkerSlot>, old: &Arc<RunningWorker>, function: &str) {
        // A second worker couldn't have the debugger's port.
        if self.is_debugged {
            return;
        }
        old.lacks.lock().insert(function.to_owned());
        let wait = {
            let mut renewal = place.renewal.lock();
            if std::mem::replace(&mut renewal.is_running, true) {
                return;
            }
            renewal.retry.next_delay()
        };
        let app = self.clone();
        let place = place.clone();
        let old = old.clone();
        tokio::spawn(async move {
            tokio::time::sleep(wait).await;
            let is_better = app.replace(&place, &old).await;
            let mut renewal = place.renewal.lock();
            renewal.is_running = false;
            if is_better {
                renewal.retry.reset();
            }
        });
    }

    async fn replace(&self, place: &WorkerSlot, old: &Arc<RunningWorker>) -> bool {
        let is_current = |slot: &Slot| slot.up.as_ref().is_some_and(|up| Arc::ptr_eq(up, old));
        if !is_current(&*place.slot.lock().await) {
            return true;
        }
        let Ok(new) = self.start_up(false).await else { return false };
        let mut slot = place.slot.lock().await;
        let is_better = new.lacks.lock().len() < old.lacks.lock().len();
        if !is_better || !is_current(&slot) || place.turns.is_closed() {
            drop(slot);
            new.worker.stop(Duration::ZERO).await;
            return is_better;
        }
        slot.up = Some(new);
        self.retire(old.clone());
        true
    }

    /// Stops a replaced worker when it has finished its invocations.
    fn retire(&self, old: Arc<RunningWorker>) {
        let limit = self.host.function_timeout;
        tokio::spawn(async move { old.worker.stop(limit).await });
    }

    /// Starts afresh when the runtime has been installed or updated. Earlier failures say nothing about the new files,
    /// and the sandbox of a running worker doesn't let it read them.
    fn follow_installation(&self, place: &WorkerSlot, slot: &mut Slot) {
        let current = self.installation();
        if current.is_none() || current == slot.installation {
            return;
        }
        slot.installation = current;
        slot.retry.reset();
        slot.not_before = None;
        self.failed_starts.lock().clear();
        place.set_state("stopped");
        if let Some(old) = slot.up.take() {
            let text = "the worker is replaced because its runtime was updated";
            self.core.say(&self.name, "", LogLevel::Information, text);
            self.retire(old);
        }
    }

    /// Stops workers that have been idle for too long, or whose runtime was updated. Called periodically.
    pub(crate) async fn rest(&self) {
        for place in [&self.main, &self.apart] {
            // A start holds the lock for long, and must not delay the other apps.
            if let Ok(mut slot) = place.slot.try_lock() {
                self.follow_installation(place, &mut slot);
            }
        }
        let idle = self.core.options.idle_stop;
        if self.local().is_none() {
            self.rest_at(&self.main, idle).await;
        }
        self.rest_at(&self.apart, idle.min(ISOLATED_IDLE_TIMEOUT)).await;
    }

    async fn rest_at(&self, place: &WorkerSlot, idle: Duration) {
        if !place.is_idle(idle) {
            return;
        }
        // A new invocation either waits for the lock, or already holds a permit and has been seen.
        let mut slot = place.slot.lock().await;
        if !place.is_idle(idle) {
            return;
        }
        if let Some(up) = slot.up.take() {
            place.set_state("stopped");
            drop(slot);
            let text = "the worker was stopped because it was idle";
            self.core.say(&self.name, "", LogLevel::Information, text);
            up.worker.stop(self.core.options.stop_grace).await;
        }
    }

    /// Stops the workers, because the app is removed or replaced.
    pub(crate) async fn stop(&self, grace: Duration) {
        let places = [&self.main, &self.apart];
        places.iter().for_each(|place| place.turns.close());
        let ends = places.map(|place| async move {
            let up = place.slot.lock().await.up.take();
            if let Some(up) = up {
                up.worker.stop(grace).await;
            }
            place.set_state("stopped");
        });
        futures::future::join_all(ends).await;
    }
}

//! The generations of an app's worker on this node.
//!
//! A slot's current generation takes the new invocations. Each invocation holds its generation, and a worker stops when
//! nothing holds it. So a replacement only swaps the slot's content, and the old generation ends within `functionTimeout`.
//! A deployment or a change of settings replaces the whole [`App`] with its slots (`hosting/supervisor.rs`).
//!
//! Invariants:
//! 1. A start continues when its caller has gone. Otherwise callers with short timeouts could never get a worker.
//! 2. Only a start that has failed, or has loaded too few functions, delays the next start.
//!
//! The main worker of an app under local development starts at once and stays, so that a debugger can attach to it.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use fleetline_runtime::retry::Retry;
use fleetline_worker::LogLevel;
use fleetline_workers::{Worker, WorkerError};
use parking_lot::Mutex;
use tokio_util::sync::DropGuard;

use super::App;
use crate::context::Core;

/// How long the isolated worker may be idle. It runs in addition to the main worker.
const ISOLATED_IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The place of one worker.
pub(super) struct Slot {
    state: Mutex<State>,
    starting: tokio::sync::Mutex<()>,
}

struct State {
    current: Option<Arc<Generation>>,
    backoff: Retry,
    not_before: Option<Instant>,
    /// Why the last start has failed.
    failure: Option<String>,
    /// The installation of the runtime to which the worker and the failures belong.
    installation: Option<u64>,
}

/// A running worker.
pub(super) struct Generation {
    pub(super) worker: Arc<dyn Worker>,
    /// The worker's ID of each function, or the reason why the function didn't load.
    functions: HashMap<String, Result<String, String>>,
    /// Functions that the app has and this worker doesn't.
    lacks: Mutex<BTreeSet<String>>,
    begun: AtomicU64,
    ended: AtomicU64,
    last_used: Mutex<Instant>,
    _stop: DropGuard,
}

impl Generation {
    /// The worker's ID for a function, or why it has none.
    pub(super) fn id_of(&self, function: &str) -> Result<String, String> {
        self.functions.get(function).cloned().unwrap_or_else(|| Err("it isn't there".to_owned()))
    }

    /// Runs an invocation. Also returns whether no other invocation has overlapped with it.
    pub(super) async fn run<T>(&self, invocation: impl Future<Output = T>) -> (T, bool) {
        let ended = self.ended.load(Ordering::SeqCst);
        self.begun.fetch_add(1, Ordering::SeqCst);
        let outcome = invocation.await;
        let was_alone = self.begun.load(Ordering::SeqCst) == ended + 1;
        self.ended.fetch_add(1, Ordering::SeqCst);
        *self.last_used.lock() = Instant::now();
        (outcome, was_alone)
    }
}

impl Slot {
    pub(super) fn new(core: &Core) -> Arc<Slot> {
        let backoff = core.retry();
        let state = State { current: None, backoff, not_before: None, failure: None, installation: None };
        Arc::new(Slot { state: Mutex::new(state), starting: tokio::sync::Mutex::default() })
    }

    /// The current generation, unless its worker has given up.
    fn live(&self) -> Option<Arc<Generation>> {
        self.state.lock().current.clone().filter(|current| current.worker.exited().borrow().is_none())
    }

    /// The worker's state, as shown to operators.
    pub(super) fn state(&self) -> String {
        let failure = self.state.lock().failure.clone();
        match failure {
            _ if self.live().is_some() => "running".to_owned(),
            _ if self.starting.try_lock().is_err() => "starting".to_owned(),
            Some(reason) => format!("failed: {}", &reason[..reason.floor_char_boundary(300)]),
            None => "stopped".to_owned(),
        }
    }
}

impl App {
    /// The slot's generation, which is started if necessary. While it replaces a process, this waits as for a start.
    pub(super) async fn generation(
        self: &Arc<Self>,
        slot: &Arc<Slot>,
    ) -> Result<Arc<Generation>, WorkerError> {
        if let Some(current) = slot.live() {
            current.worker.ready().await;
        }
        match slot.live().filter(|_| !self.stopped.is_cancelled()) {
            Some(current) => Ok(current),
            None => self.spawn_start(slot).await,
        }
    }

    /// Starts the main worker ahead of the first invocation. A failure is logged.
    pub(crate) async fn warm_up(self: &Arc<Self>) {
        drop(self.generation(&self.main).await);
    }

    /// The same in the background.
    pub(crate) fn start_ahead(self: &Arc<Self>) {
        drop(self.spawn_start(&self.main));
    }

    /// Whether the main worker is running.
    pub(crate) fn is_warm(&self) -> bool {
        self.main.live().is_some()
    }

    /// Tries to replace a generation that lacks a function, because a dependency may have been unavailable during its start.
    /// The other functions keep running meanwhile.
    pub(super) fn renew(self: &Arc<Self>, slot: &Arc<Slot>, old: &Generation, function: &str) {
        old.lacks.lock().insert(function.to_owned());
        // A second worker couldn't have the debugger's port.
        if !self.is_debugged && slot.starting.try_lock().is_ok() {
            drop(self.spawn_start(slot));
        }
    }

    fn spawn_start(
        self: &Arc<Self>,
        slot: &Arc<Slot>,
    ) -> impl Future<Output = Result<Arc<Generation>, WorkerError>> + use<> {
        let (app, slot) = (self.clone(), slot.clone());
        let start = async move { app.stopped.run_until_cancelled(app.start_generation(&slot)).await };
        let task = self.workers.spawn(start);
        let ends = || Err(WorkerError::NotSent { reason: "the app ends".to_owned() });
        async move { task.await.ok().flatten().unwrap_or_else(ends) }
    }

    /// Starts a generation, unless the current one has all functions. Of two generations, the one with more functions stays.
    async fn start_generation(&self, slot: &Arc<Slot>) -> Result<Arc<Generation>, WorkerError> {
        let _starting = slot.starting.lock().await;
        self.follow_installation(&mut slot.state.lock());
        let (old, wait, has_failed) = {
            let (old, state) = (slot.live(), slot.state.lock());
            let wait = state.not_before.and_then(|at| at.checked_duration_since(Instant::now()));
            (old, wait, state.failure.is_some())
        };
        match (&old, wait) {
            (Some(old), _) if wait.is_some() || old.lacks.lock().is_empty() => return Ok(old.clone()),
            (None, Some(wait)) if has_failed => {
                let reason = format!("the worker is started again in {} ms", wait.as_millis());
                return Err(WorkerError::NotSent { reason });
            }
            _ => {}
        }
        let started = self.start(self.is_debugged && Arc::ptr_eq(slot, &self.main)).await;
        let started = started.map(|worker| self.generation_of(worker));
        let mut state = slot.state.lock();
        state.failure = started.as_ref().err().map(ToString::to_string);
        let missing = |generation: &Generation| generation.lacks.lock().len();
        if started.as_ref().is_ok_and(|new| missing(new) == 0) {
            state.backoff.reset();
            state.not_before = None;
        } else {
            state.not_before = Some(Instant::now() + state.backoff.next_delay());
        }
        let new = started?;
        let best = old.filter(|old| missing(old) <= missing(&new)).unwrap_or(new);
        Ok(state.current.insert(best).clone())
    }

    fn generation_of(&self, worker: Arc<dyn Worker>) -> Arc<Generation> {
        let functions = worker.functions().iter().map(|loaded| {
            let id = loaded.load_error.clone().map_or(Ok(loaded.metadata.id.clone()), Err);
            (loaded.metadata.name.clone(), id)
        });
        let functions: HashMap<String, Result<String, String>> = functions.collect();
        let mut lacks = BTreeSet::new();
        for spec in self.functions.iter().filter(|spec| spec.active().is_some()) {
            let is_there = functions.get(&spec.name).is_some_and(Result::is_ok);
            self.note_start(&spec.name, is_there);
            lacks.extend((!is_there).then(|| spec.name.clone()));
        }
        let stop = self.stopped.child_token();
        let generation = Generation {
            worker: worker.clone(),
            functions,
            lacks: Mutex::new(lacks),
            begun: AtomicU64::new(0),
            ended: AtomicU64::new(0),
            last_used: Mutex::new(Instant::now()),
            _stop: stop.clone().drop_guard(),
        };
        self.workers.spawn(async move {
            stop.cancelled().await;
            worker.stop(Duration::ZERO).await;
        });
        Arc::new(generation)
    }

    /// Starts afresh when the runtime has been installed or updated. Earlier failures say nothing about the new files,
    /// and the sandbox of a running worker doesn't let it read them.
    fn follow_installation(&self, state: &mut State) {
        let installation = self.installation();
        if installation.is_none() || installation == state.installation {
            return;
        }
        (state.installation, state.not_before, state.failure) = (installation, None, None);
        state.backoff.reset();
        self.failed_starts.lock().clear();
        if state.current.take().is_some() {
            let text = "the worker is replaced because its runtime was updated";
            self.core.say(&self.name, "", LogLevel::Information, text);
        }
    }

    /// Retires workers that have been idle for too long, or whose runtime was updated. Called periodically.
    pub(crate) fn rest(&self) {
        let idle = self.core.options.idle_stop;
        let main = if self.local().is_some() { Duration::MAX } else { idle };
        for (slot, idle) in [(&self.main, main), (&self.isolated, idle.min(ISOLATED_IDLE_TIMEOUT))] {
            let Ok(_starting) = slot.starting.try_lock() else { continue };
            let mut state = slot.state.lock();
            self.follow_installation(&mut state);
            let is_idle = |current: &mut Arc<Generation>| {
                Arc::strong_count(current) == 1 && current.last_used.lock().elapsed() >= idle
            };
            if state.current.take_if(is_idle).is_some() {
                self.core.say(
                    &self.name,
                    "",
                    LogLevel::Information,
                    "the worker was stopped because it was idle",
                );
            }
        }
    }

    /// Stops all generations now, with the invocations that they still have.
    pub(crate) async fn stop(&self) {
        self.stopped.cancel();
        self.workers.close();
        self.workers.wait().await;
    }
}

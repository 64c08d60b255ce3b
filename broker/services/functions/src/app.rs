//! One app on one node: its functions, and the workers that run them on demand.
//!
//! ```text
//!   invoke ─► the function's limits ─┬─► main worker
//!                                    └─► isolated worker, one invocation at a time
//! ```
//!
//! `app/limits.rs` admits invocations, `app/generations.rs` starts and stops the workers, and `app/crashes.rs` decides which
//! invocations are isolated.
//!
//! Invariants:
//! 1. An invocation counts against its function's limit until the worker has finished it, even if its caller has gone.
//! 2. A worker never has two invocations with the same ID, even if the first caller has gone. So the result of an
//!    earlier call can't be mistaken for the result of a later call.
//! 3. A crash ends all invocations of the process. It is blamed on an invocation only if that invocation ran alone
//!    ([`CallError::Crashed`]).

mod crashes;
mod generations;
mod limits;
mod worker_kind;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use fleetline_bindings::blob_store::BlobRef;
use fleetline_bindings::delivery::Appender;
use fleetline_hub::memory_pool::{Account, Purpose, Reservation};
use fleetline_hub::named_streams::NamedStream;
use fleetline_hub::stream::HubError;
use fleetline_hub::traces;
use fleetline_worker::{Events, FunctionError, Invocation, InvocationResult, LogLevel, LogLine};
use fleetline_workers::{AppFolder, HttpStream, LocalRun, LogSink, Worker, WorkerError, WorkerKind};
use parking_lot::{Mutex, RwLock};
use serde_json::Value as Json;
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::Instrument;

pub(crate) use self::crashes::Crashes;
use self::generations::Slot;
use self::limits::Limits;
use crate::config::host_json::{HostJson, LogLevels};
use crate::config::invalid_values;
use crate::config::spec::FunctionSpec;
use crate::context::Core;
use crate::durable::is_client;
use crate::error::FunctionsError;
use crate::former_rules::Outdated;
use crate::options::{DEBUGGED_TIMEOUT, LocalOptions, PATH_PREFIX};
use crate::recent_results::RecentResults;
use crate::storage::function_metadata::StoredApp;
use crate::storage::manifest::{self, Keys, Manifest, Version};
use crate::storage::unpacked;

/// After this many consecutive failed worker starts, a node leaves the app's work to other nodes.
const FAILED_STARTS_MAX: u32 = 3;
/// How long the node then leaves the work to other nodes.
const START_FAILURE_COOLDOWN: Duration = Duration::from_secs(60);

/// Where an app's files come from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    /// The cluster's storage.
    Stored(BlobRef),
    /// A folder of this machine, for local development.
    Folder(PathBuf),
}

/// Options of one invocation.
#[derive(Default)]
pub(crate) struct InvokeOptions {
    /// Run it in the isolated worker, as [`Crashes`] decides.
    pub(crate) apart: bool,
    /// Its HTTP request, which counts as outstanding until the worker has finished.
    pub(crate) request: Option<Arc<Outstanding>>,
    /// The same request, for a worker that streams HTTP bodies.
    pub(crate) stream: Option<HttpStream>,
    /// The records, for a worker that takes them without conversion to JSON.
    pub(crate) events: Option<Arc<Events>>,
    /// Its trigger stops when this is `true` or closed. An invocation that hasn't started then ends with [`CallError::NotRun`].
    pub(crate) stop: Option<watch::Receiver<bool>>,
}

/// Why an invocation has no result.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CallError {
    /// The function failed, or its inputs or outputs are invalid.
    #[error("{}", .0.message)]
    Failed(FunctionError),
    /// It didn't run, or the service of a binding is unavailable. A later call may succeed.
    #[error("{0}")]
    NotRun(String),
    /// It can never run.
    #[error("{0}")]
    Refused(String),
    /// The hub has rejected an output. A retry would repeat the outputs that have taken effect.
    #[error("{0}")]
    OutputRejected(String),
    /// It took too long; it may have run.
    #[error("{0}")]
    TimedOut(String),
    /// The worker crashed; the invocation may have run. It caused the crash if no other invocation ran meanwhile. An overdue
    /// invocation has used up its time in a worker that some invocation had blocked.
    #[error("{reason}")]
    Crashed { reason: String, was_alone: bool, is_overdue: bool },
}

impl CallError {
    pub(crate) fn failed(message: String) -> CallError {
        CallError::Failed(FunctionError { message, ..FunctionError::default() })
    }

    /// The error as a failure of the function.
    pub(crate) fn into_failure(self) -> FunctionError {
        match self {
            CallError::Failed(error) => error,
            other => FunctionError { message: other.to_string(), ..FunctionError::default() },
        }
    }
}

/// An HTTP request of an app that is running or queued.
pub(crate) struct Outstanding {
    app: Arc<App>,
    count: Arc<AtomicUsize>,
    body: Mutex<Reservation>,
}

impl Outstanding {
    /// Reserves more bytes of the app's budget for request bodies. Returns `false` if the budget is exhausted.
    pub(crate) fn take_room(&self, bytes: usize) -> bool {
        let _turn = self.app.body_turn.lock();
        let mut body = self.body.lock();
        if body.account().used() + bytes > self.app.core.options.http_bodies_max {
            return false;
        }
        body.grow(bytes);
        // Small requests are served even while large requests fill the node's memory.
        body.bytes() < 8 << 10 || body.fits()
    }
}

impl Drop for Outstanding {
    fn drop(&mut self) {
        self.count.fetch_sub(1, Ordering::AcqRel);
    }
}

/// See the module's header.
pub(crate) struct App {
    pub(crate) core: Arc<Core>,
    pub(crate) name: String,
    pub(crate) revision: String,
    pub(crate) version: u64,
    pub(crate) deployed_ms: u64,
    pub(crate) kind: String,
    pub(crate) host: HostJson,
    /// What the deployment has recorded about this version.
    pub(crate) stored: StoredApp,
    pub(crate) functions: Vec<Arc<FunctionSpec>>,
    /// The latest results of each function in this revision.
    pub(crate) recent: BTreeMap<String, Arc<RecentResults>>,
    /// The bindings that its owner must edit. They are set before the app is hosted.
    pub(crate) outdated: OnceLock<Vec<Outdated>>,
    /// The values of its configuration that a new deployment would be refused for.
    pub(crate) invalid_values: Vec<String>,
    /// The functions that may have dead letters, including [`StoredApp::former_readers`].
    pub(crate) dead_letter_owners: BTreeSet<String>,
    /// See [`Manifest::private_groups`].
    pub(crate) private_groups: BTreeSet<String>,
    /// See [`Manifest::incarnation`].
    pub(crate) incarnation: Option<u64>,
    pub(crate) keys: RwLock<Keys>,
    /// The version of the app's setting from which `keys` were last refreshed.
    keys_version: parking_lot::Mutex<u64>,
    source: Source,
    /// It runs from a local directory, and its main worker may pause in a debugger.
    pub(crate) is_debugged: bool,
    /// Becomes `true` when the previous revision can't have the debugger's port any more.
    pub(crate) has_taken_over: watch::Sender<bool>,
    pub(crate) settings: BTreeMap<String, String>,
    main: Arc<Slot>,
    isolated: Arc<Slot>,
    /// The one permit for the isolated worker.
    isolation: Arc<Semaphore>,
    limits: Limits,
    /// The requests, triggers and invocations that need this revision. After a replacement, its workers wait for them.
    pub(crate) calls: TaskTracker,
    /// Ends the triggers that haven't finished in time.
    pub(crate) cutoff: CancellationToken,
    /// Ends the workers, and the triggers too.
    stopped: CancellationToken,
    /// The tasks that start and stop workers.
    workers: TaskTracker,
    /// Idle appenders for invocations that don't come from the stream. The pool grows to the peak concurrency.
    pub(crate) appenders: Mutex<Vec<Appender>>,
    /// The memory for the bodies of HTTP requests.
    bodies: Account,
    /// Lets one request at a time take room, so that two requests can't refuse each other.
    body_turn: Mutex<()>,
    /// The invocations in progress, with their function names.
    running: Arc<Mutex<HashMap<String, String>>>,
    cold_starts: AtomicU64,
    /// The number of consecutive starts that failed to load a function, and the time of the last failure. The empty
    /// name stands for the whole app.
    failed_starts: Mutex<BTreeMap<String, (u32, Instant)>>,
}

/// Reserves an invocation's ID while a worker runs it.
struct Running {
    all: Arc<Mutex<HashMap<String, String>>>,
    id: String,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.all.lock().remove(&self.id);
    }
}

/// Receives the log lines of an app's worker.
struct Sink {
    core: Arc<Core>,
    app: String,
    running: Arc<Mutex<HashMap<String, String>>>,
    levels: LogLevels,
}

impl LogSink for Sink {
    fn log(&self, line: LogLine) {
        let running = line.invocation.as_ref().and_then(|id| self.running.lock().get(id).cloned());
        // The category names of the Azure Functions host.
        let category = match &running {
            Some(function) if line.is_system => format!("Function.{function}"),
            Some(function) => format!("Function.{function}.User"),
            None => "Worker".to_owned(),
        };
        if self.levels.keep(&category, line.level) {
            self.core.log(&self.app, &running.unwrap_or_default(), line);
        }
    }
}

impl App {
    pub(crate) fn new(
        core: Arc<Core>,
        name: &str,
        revision: String,
        manifest: &Manifest,
        version: &Version,
        source: Source,
        stored: StoredApp,
    ) -> Arc<App> {
        let Manifest { settings, disabled, .. } = manifest;
        let mut host = HostJson::read(&stored.host, &core.options);
        let local = core.local_options(name).filter(|_| matches!(source, Source::Folder(_)));
        let is_debugged = local.is_some_and(|local| local.is_debugged || LocalRun::wants_debugger(settings));
        if is_debugged {
            host.function_timeout = DEBUGGED_TIMEOUT;
        }
        let functions: Vec<_> =
            FunctionSpec::all(stored.functions(), settings, disabled).into_iter().map(Arc::new).collect();
        let invalid_values = invalid_values::find(&functions, settings, &stored.host, &core.options);
        let readers = functions.iter().filter(|spec| spec.may_have_dead_letters()).map(|spec| &spec.name);
        let dead_letter_owners = readers.chain(stored.former_readers.keys()).cloned().collect();
        let limits = Limits::new(&functions, &host, settings, core.options.concurrency);
        let stopped = CancellationToken::new();
        Arc::new(App {
            limits,
            calls: TaskTracker::new(),
            cutoff: stopped.child_token(),
            stopped,
            workers: TaskTracker::new(),
            recent: functions.iter().map(|spec| (spec.name.clone(), Arc::default())).collect(),
            functions,
            outdated: OnceLock::new(),
            invalid_values,
            dead_letter_owners,
            private_groups: manifest.private_groups.clone(),
            incarnation: manifest.incarnation,
            host,
            stored,
            revision,
            version: version.version,
            deployed_ms: version.at_ms,
            kind: version.worker.clone(),
            source,
            is_debugged,
            has_taken_over: watch::Sender::new(false),
            settings: settings.clone(),
            keys: RwLock::new(manifest.keys.clone()),
            keys_version: Default::default(),
            main: Slot::new(&core),
            isolated: Slot::new(&core),
            isolation: Arc::new(Semaphore::new(1)),
            appenders: Mutex::default(),
            body_turn: Mutex::default(),
            bodies: core
                .devices
                .memory_pool()
                .account(Purpose::FunctionRequests)
                .guaranteed_share(usize::MAX),
            running: Arc::default(),
            cold_starts: AtomicU64::new(0),
            failed_starts: Mutex::default(),
            name: name.to_owned(),
            core,
        })
    }

    /// The app's options, if `fleetline functions start` runs it from a local directory.
    pub(crate) fn local(&self) -> Option<&LocalOptions> {
        self.core.local_options(&self.name).filter(|_| matches!(self.source, Source::Folder(_)))
    }

    /// The bindings that its owner must edit.
    pub(crate) fn outdated_bindings(&self) -> &[Outdated] {
        self.outdated.get().map_or(&[], Vec::as_slice)
    }

    /// The app's archive, unless it runs from a local directory.
    pub(crate) fn archive(&self) -> Option<&BlobRef> {
        if let Source::Stored(archive) = &self.source { Some(archive) } else { None }
    }

    /// The named streams that the app uses, each with its current definition. A deleted stream has none.
    pub(crate) fn current_streams(&self) -> Vec<(&str, Option<NamedStream>)> {
        self.stored.named_streams.iter().map(|name| (name.as_str(), self.core.stream(name))).collect()
    }

    /// Gives a deployed app the keys of its current setting, even while its next revision is still loading. Returns `false`
    /// if the app was deleted.
    pub(crate) fn refresh_keys(&self) -> bool {
        let mut version = self.keys_version.lock();
        let setting = self.core.cluster.setting(&format!("{}{}", manifest::PREFIX, self.name));
        if setting.version != *version {
            let Ok(Some(manifest)) = manifest::read(&setting) else { return false };
            *self.keys.write() = manifest.keys;
            *version = setting.version;
        }
        true
    }

    /// Whether the app's setting, as this node knows it, describes another revision or none.
    pub(crate) fn is_replaced(&self) -> bool {
        if matches!(self.source, Source::Folder(_)) {
            return false;
        }
        let setting = self.core.cluster.setting(&format!("{}{}", manifest::PREFIX, self.name));
        !matches!(manifest::read(&setting), Ok(Some(manifest)) if manifest.revision() == self.revision)
    }

    /// Whether this version was deleted, alone or with its app. The settings lease covers apps, so the answer includes every
    /// deletion that has begun to remove data. Fails if this node can't renew an expired lease.
    pub(crate) async fn is_deleted(&self) -> Result<bool, HubError> {
        let Some(archive) = self.archive() else { return Ok(false) };
        self.core.devices.leased_settings().await?;
        let setting = self.core.cluster.setting(&format!("{}{}", manifest::PREFIX, self.name));
        // A later app of this name repeats the version numbers, but not the IDs of blobs.
        Ok(!matches!(manifest::read(&setting), Ok(Some(manifest)) if manifest.blobs().contains(archive)))
    }

    pub(crate) fn function(&self, name: &str) -> Option<&Arc<FunctionSpec>> {
        self.functions.iter().find(|function| function.name.eq_ignore_ascii_case(name))
    }

    /// The worker's state as text, the number of cold starts, and the number of running invocations.
    pub(crate) fn worker_state(&self) -> (String, u64, usize) {
        let cold = self.cold_starts.load(Ordering::Relaxed);
        let mut state = self.main.state();
        if state == "stopped" && !self.can_run() {
            state = format!("stopped: {}", self.missing_workers("this node"));
        }
        (state, cold, self.running.lock().len())
    }

    /// Says that the workers for the app's language are missing on `nodes`, and how to install them.
    pub(crate) fn missing_workers(&self, nodes: &str) -> String {
        worker_kind::missing(&self.kind, nodes)
    }

    /// Whether this node should leave a function to other nodes for now: it has no worker of this kind, or the worker
    /// fails to start or to load the function.
    pub(crate) fn is_unable(&self, function: &str) -> bool {
        if !self.can_run() {
            return true;
        }
        let failed = self.failed_starts.lock();
        let mut counts = ["", function].into_iter().filter_map(|name| failed.get(name));
        counts.any(|(count, last)| *count >= FAILED_STARTS_MAX && last.elapsed() < START_FAILURE_COOLDOWN)
    }

    /// Records whether a start loaded a function. The empty name stands for the whole app.
    fn note_start(&self, function: &str, is_there: bool) {
        let mut failed = self.failed_starts.lock();
        if is_there {
            failed.remove(function);
            return;
        }
        let (count, last) = failed.entry(function.to_owned()).or_insert((0, Instant::now()));
        (*count, *last) = (*count + 1, Instant::now());
    }

    /// Counts an HTTP request for a function, or for another route if the name is empty. Returns the previous count.
    pub(crate) fn count_request(self: &Arc<Self>, function: &str) -> (usize, Outstanding) {
        let count = self.limits.requests(function).clone();
        let before = count.fetch_add(1, Ordering::AcqRel);
        (before, Outstanding { app: self.clone(), count, body: Mutex::new(self.bodies.charge(0)) })
    }

    /// Runs a trigger's work, and keeps this revision's workers for it. `None` if it was cut off.
    pub(crate) async fn until_cutoff<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let _token = self.calls.token();
        self.cutoff.run_until_cancelled(work).await
    }

    /// Whether the worker takes records without conversion to JSON (`broker/services/wasm`).
    pub(crate) fn takes_events(&self) -> bool {
        self.kind == "wasm"
    }

    /// Whether its worker keeps state for it (`broker/services/wasm`).
    pub(crate) fn keeps_state(&self) -> bool {
        self.kind == "wasm"
    }

    /// Runs a function once. Waits until its limits allow that, and starts a worker if none is running.
    pub(crate) async fn invoke(
        self: &Arc<Self>,
        spec: &FunctionSpec,
        mut invocation: Invocation,
        terms: InvokeOptions,
    ) -> Result<InvocationResult, CallError> {
        let span = tracing::info_span!(
            target: traces::TARGET,
            "function",
            otel.name = spec.name,
            faas.name = self.name,
            faas.invocation_id = invocation.id,
        );
        traces::follow(&span, invocation.trace_parent.as_deref());
        // The worker's spans are children of this span. If this span is disabled, they are children of the sender's
        // span.
        invocation.trace_parent = traces::parent(&span).or(invocation.trace_parent);
        self.invoke_once(spec, invocation, terms).instrument(span).await
    }

    async fn invoke_once(
        self: &Arc<Self>,
        spec: &FunctionSpec,
        mut invocation: Invocation,
        terms: InvokeOptions,
    ) -> Result<InvocationResult, CallError> {
        let InvokeOptions { apart, request, stream, events, stop } = terms;
        let token = self.calls.token();
        let unknown = || CallError::Refused(format!("the app has no function {}", spec.name));
        let slot = if apart { &self.isolated } else { &self.main };
        let preparing = async {
            let permits = self.limits.admit(&spec.name).await.ok_or_else(unknown)?;
            let isolation = if apart { self.isolation.clone().acquire_owned().await.ok() } else { None };
            let running = self.enter(&invocation.id, &spec.name)?;
            let up = self.generation(slot).await.map_err(|error| CallError::NotRun(error.to_string()))?;
            Ok::<_, CallError>((permits, isolation, running, up))
        };
        let stopped = async {
            match stop {
                Some(mut stop) => drop(stop.wait_for(|is_set| *is_set).await),
                None => std::future::pending().await,
            }
        };
        let (permits, isolation, running, up) = tokio::select! {
            biased;
            () = stopped => return Err(CallError::NotRun("its trigger has stopped".to_owned())),
            prepared = preparing => prepared?,
        };
        // The function loaded when the app was deployed, so this start of the worker is at fault.
        let missing = |reason: &str| {
            self.renew(slot, &up, &spec.name);
            CallError::NotRun(format!("the worker has started without function {}: {reason}", spec.name))
        };
        invocation.function = up.id_of(&spec.name).map_err(|reason| missing(&reason))?;
        let limit = self.host.function_timeout;
        let started = Instant::now();
        // A separate task keeps the permit and the ID reserved until the worker finishes, even if the caller goes
        // away.
        let host = up.clone();
        let call = tokio::spawn(async move {
            let _taken = (running, permits, isolation, request, token);
            let call = match (stream, events) {
                (Some(stream), _) => host.worker.invoke_stream(invocation, stream, limit),
                (None, Some(events)) => host.worker.invoke_events(invocation, events, limit),
                (None, None) => host.worker.invoke(invocation, limit),
            };
            host.run(call).await
        });
        let (outcome, was_alone) = match call.await {
            Ok(ended) => ended,
            Err(error) => (Err(WorkerError::Exited { reason: error.to_string() }), false),
        };
        let outcome = outcome.map_err(|error| match error {
            WorkerError::NotSent { .. } | WorkerError::NotStarted { .. } => {
                CallError::NotRun(error.to_string())
            }
            WorkerError::NotLoaded(reason) => missing(&reason),
            WorkerError::Refused(_) => CallError::Refused(error.to_string()),
            WorkerError::TimedOut { .. } => CallError::TimedOut(error.to_string()),
            WorkerError::Exited { .. } => CallError::Crashed {
                reason: error.to_string(),
                was_alone: was_alone && !self.stopped.is_cancelled(),
                is_overdue: started.elapsed() >= limit,
            },
        });
        if !matches!(outcome, Err(CallError::NotRun(_) | CallError::Refused(_))) {
            self.core.stats(&self.name, &spec.name).invoked(started.elapsed(), self.core.now_ms());
        }
        outcome
    }

    /// Reserves an invocation's ID.
    fn enter(&self, id: &str, function: &str) -> Result<Running, CallError> {
        let mut all = self.running.lock();
        if let Some(before) = all.get(id) {
            let reason = format!("an earlier call of {before} with the same id still runs");
            return Err(CallError::NotRun(reason));
        }
        all.insert(id.to_owned(), function.to_owned());
        Ok(Running { all: self.running.clone(), id: id.to_owned() })
    }

    /// Whether this node has a worker of the app's kind. A running worker stays in use while its runtime is replaced.
    pub(crate) fn can_run(&self) -> bool {
        self.installation().is_some() || self.is_warm()
    }

    fn worker_kind(&self) -> Option<&Arc<dyn WorkerKind>> {
        self.core.kinds.iter().find(|kind| kind.name() == self.kind)
    }

    /// See [`WorkerKind::installation`].
    fn installation(&self) -> Option<u64> {
        self.worker_kind()?.installation()
    }

    /// Starts a worker, and records the outcome.
    async fn start(&self, has_debugger: bool) -> Result<Arc<dyn Worker>, WorkerError> {
        if has_debugger {
            drop(self.has_taken_over.subscribe().wait_for(|is_so| *is_so).await);
        }
        let started = Instant::now();
        let outcome = self.launch(has_debugger).await;
        self.note_start("", outcome.is_ok());
        self.cold_starts.fetch_add(1, Ordering::Relaxed);
        let labels = [("app", self.name.clone()), ("worker", self.kind.clone())];
        metrics::counter!("fleetline_function_cold_starts_total", &labels).increment(1);
        metrics::histogram!("fleetline_function_cold_start_seconds", &labels)
            .record(started.elapsed().as_secs_f64());
        outcome.inspect_err(|error| self.core.say(&self.name, "", LogLevel::Error, error.to_string()))
    }

    async fn launch(&self, has_debugger: bool) -> Result<Arc<dyn Worker>, WorkerError> {
        let failed = |reason: String| WorkerError::NotStarted { kind: "function", reason };
        let root = match &self.source {
            Source::Folder(path) => path.clone(),
            Source::Stored(blob) => unpacked::fetch(&self.core, &self.name, blob)
                .await
                .map_err(|error| failed(error.to_string()))?,
        };
        let settings = worker_settings(&self.name, self.settings.clone());
        let app = AppFolder { root, settings, host_json: self.stored.host.clone() };
        let kind = self.worker_kind().filter(|kind| kind.installation().is_some());
        let kind = kind.ok_or_else(|| failed(self.missing_workers("this node")))?;
        if self.functions.iter().any(|spec| spec.trigger.is_ok() && spec.inputs().any(is_client)) {
            self.core.durable.listen(&self.core.kinds).await.map_err(|error| failed(error.to_string()))?;
        }
        start_worker(kind.as_ref(), app, self.sink(), self.local(), has_debugger).await
    }

    fn sink(&self) -> Arc<dyn LogSink> {
        let core = self.core.clone();
        let running = self.running.clone();
        let levels = self.host.log_levels.clone();
        Arc::new(Sink { core, app: self.name.clone(), running, levels })
    }
}

async fn start_worker(
    kind: &dyn WorkerKind,
    app: AppFolder,
    sink: Arc<dyn LogSink>,
    local: Option<&LocalOptions>,
    has_debugger: bool,
) -> Result<Arc<dyn Worker>, WorkerError> {
    let Some(local) = local else { return kind.start(app, sink).await };
    kind.start_local(app, sink, LocalRun { python_packages: local.python_packages.clone(), has_debugger })
        .await
}

/// Says why no node has run a function. `app` is `None` if this node doesn't host the app.
pub(crate) fn no_node_runs(app: Option<&App>) -> String {
    app.map_or_else(
        || "no reachable node hosts the app".to_owned(),
        |app| app.missing_workers("all reachable nodes"),
    )
}

/// The JSON in a file of an app. Visual Studio saves these files with a byte order mark.
pub(crate) fn saved_json(name: &str, bytes: &[u8]) -> Result<Json, FunctionsError> {
    fleetline_worker::app_json(bytes)
        .map_err(|error| FunctionsError::Invalid(format!("{name} can't be read: {error}")))
}

/// Reads `host.json`; an app without one has the defaults.
pub(crate) async fn host_json(root: &std::path::Path) -> Result<Json, FunctionsError> {
    match tokio::fs::read(root.join("host.json")).await {
        Ok(bytes) => saved_json("host.json", &bytes),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            Ok(Json::Object(serde_json::Map::new()))
        }
        Err(error) => Err(error.into()),
    }
}

/// The settings that a worker gets. Only the hub may set those that identify the app.
pub(crate) fn worker_settings(app: &str, mut settings: BTreeMap<String, String>) -> BTreeMap<String, String> {
    settings.insert(fleetline_workers::APP.to_owned(), app.to_owned());
    settings.insert(PATH_PREFIX.to_owned(), format!("/apps/{app}"));
    settings
}

/// Discovers an app's functions by starting its worker once. Returns the kind of that worker too.
pub(crate) async fn index(
    core: &Arc<Core>,
    app: &str,
    folder: AppFolder,
) -> Result<(String, StoredApp), FunctionsError> {
    let host_json = folder.host_json.clone();
    let choose = {
        let (core, folder) = (core.clone(), folder.clone());
        tokio::task::spawn_blocking(move || worker_kind::choose(&core, &folder))
    };
    let kind = choose.await.map_err(|error| FunctionsError::Disk(error.to_string()))??;
    let sink: Arc<dyn LogSink> = Arc::new(Sink {
        core: core.clone(),
        app: app.to_owned(),
        running: Arc::default(),
        levels: LogLevels::default(),
    });
    let worker = start_worker(kind.as_ref(), folder, sink, core.local_options(app), false).await?;
    let stored = StoredApp::new(host_json, worker.functions(), worker.streams_http());
    worker.stop(Duration::ZERO).await;
    Ok((kind.name().to_owned(), stored?))
}

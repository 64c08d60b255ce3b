//! An app's pool of worker processes: load balancing and restarts.
//!
//! The app counts as started once its first process is up. The other processes follow ten seconds apart. A call goes
//! to the process with the fewest running calls. A process that exits or has a timeout is replaced at once. After
//! too many failures the app is abandoned, which [`Worker::exited`] reports. The engine decides when to try again.
//!
//! A replaced process ends within the time limit of its calls. Its successor can't have a timeout sooner than that, so
//! replaced processes don't pile up.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fleetline_worker::{Invocation, InvocationResult, LogLevel, Value};
use futures::FutureExt;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::host::Host;
use crate::http_streaming::ended_early;
use crate::language::Language;
use crate::log_forwarding::Lines;
use crate::options::MOST_PROCESSES;
use crate::restarts::History;
use crate::session::{End, Runner, Session, after};
use crate::worker::{AppFolder, HttpStream, LoadedFunction, LocalRun, Worker, WorkerError};

/// An app that runs in processes.
pub(crate) struct Pool {
    shared: Arc<Shared>,
    functions: Vec<LoadedFunction>,
    streams_http: bool,
    /// Aborted, and so killed, when the pool is dropped.
    slots: Mutex<JoinSet<()>>,
}

struct Shared {
    host: Arc<Host>,
    language: Language,
    app: AppFolder,
    local: Option<LocalRun>,
    lines: Arc<Lines>,
    sessions: watch::Sender<Vec<Arc<Session>>>,
    history: Mutex<History>,
    stop: watch::Sender<Option<Instant>>,
    exited: watch::Sender<Option<String>>,
}

impl Pool {
    pub(crate) async fn start(
        host: Arc<Host>,
        language: Language,
        app: AppFolder,
        local: Option<LocalRun>,
        lines: Arc<Lines>,
    ) -> Result<Self, WorkerError> {
        let count = process_count(&app);
        let history = Mutex::new(History::new(host.options.restarts, count));
        let shared = Arc::new(Shared {
            host,
            language,
            app,
            local,
            lines,
            sessions: watch::Sender::default(),
            history,
            stop: watch::channel(None).0,
            exited: watch::channel(None).0,
        });
        let not_started = |reason| WorkerError::NotStarted { kind: language.name(), reason };
        let (runner, functions) = shared.start_one().await.map_err(not_started)?;
        let streams_http = runner.session.http.is_some();
        let (mut slots, mut first) = (JoinSet::new(), Some(runner));
        for slot in (0..).take(count) {
            let wait = shared.host.options.limits.between.saturating_mul(slot);
            slots.spawn(Arc::clone(&shared).run_slot(first.take(), wait));
        }
        Ok(Self { shared, functions, streams_http, slots: Mutex::new(slots) })
    }
}

/// Publishes `value`, unless the channel has one already.
fn set_once<T>(channel: &watch::Sender<Option<T>>, value: T) {
    channel.send_if_modified(|current| {
        let is_first = current.is_none();
        current.get_or_insert(value);
        is_first
    });
}

/// `FUNCTIONS_WORKER_PROCESS_COUNT` of the app's settings, 1 to 10, default 1.
fn process_count(app: &AppFolder) -> usize {
    let setting = app.settings.get("FUNCTIONS_WORKER_PROCESS_COUNT");
    setting.and_then(|text| text.trim().parse().ok()).unwrap_or(1).clamp(1, MOST_PROCESSES)
}

impl Shared {
    async fn start_one(&self) -> Result<(Runner, Vec<LoadedFunction>), String> {
        let started =
            self.host.start_process(self.language, &self.app, self.local.clone(), &self.lines).await?;
        self.sessions.send_modify(|sessions| {
            sessions.retain(|session| session.is_open());
            sessions.push(Arc::clone(&started.0.session));
        });
        Ok(started)
    }

    /// Keeps one process open for calls, from `wait` on, until the app is stopped or given up.
    async fn run_slot(self: Arc<Self>, mut first: Option<Runner>, mut wait: Duration) {
        let (mut processes, mut stop) = (JoinSet::new(), self.stop.subscribe());
        loop {
            // The first process already exists, so it must be stopped even if the app was stopped meanwhile.
            let started = match first.take() {
                Some(runner) => Ok(runner),
                None => tokio::select! {
                    biased;
                    _ = stop.wait_for(Option::is_some) => break,
                    started = sleep(wait).then(|()| self.start_one()) => started.map(|(runner, _)| runner),
                },
            };
            let (replace, due) = oneshot::channel();
            let end = match started {
                Ok(runner) => {
                    processes.spawn(runner.run(stop.clone(), replace));
                    due.await.unwrap_or_else(|error| End::Failed(error.to_string()))
                }
                Err(reason) => End::Failed(reason),
            };
            while processes.try_join_next().is_some() {}
            let Some(next) = self.wait_after(end) else { break };
            wait = next;
        }
        while processes.join_next().await.is_some() {}
    }

    /// The wait before the next process; `None` if there is none.
    fn wait_after(&self, end: End) -> Option<Duration> {
        let reason = match end {
            End::Stopped => return None,
            End::AskedRestart => return Some(self.host.options.restarts.first_wait),
            End::TimedOut => "an invocation ran out of time".to_owned(),
            End::Failed(reason) if self.history.lock().failed(std::time::Instant::now()) => {
                let text =
                    format!("the workers stop after too many failures, until the next invocation: {reason}");
                self.lines.say(LogLevel::Error, text.clone());
                set_once(&self.exited, text);
                return None;
            }
            End::Failed(reason) => reason,
        };
        self.lines.say(LogLevel::Warning, format!("restarting a worker: {reason}"));
        Some(Duration::ZERO)
    }

    /// The open process with the fewest calls, of those that have loaded the function if there are any.
    fn session_for(&self, invocation: &Invocation) -> Result<Arc<Session>, WorkerError> {
        let sessions = self.sessions.borrow();
        let open = sessions.iter().filter(|session| session.is_open());
        let session = open.min_by_key(|session| (!session.has(&invocation.function), session.load()));
        session.cloned().ok_or_else(|| WorkerError::NotSent { reason: "no worker process is up".to_owned() })
    }
}

#[async_trait]
impl Worker for Pool {
    fn kind(&self) -> &'static str {
        self.shared.language.name()
    }

    fn functions(&self) -> &[LoadedFunction] {
        &self.functions
    }

    async fn invoke(&self, invocation: Invocation, limit: Duration) -> Result<InvocationResult, WorkerError> {
        let session = self.shared.session_for(&invocation)?;
        let is_http = invocation.inputs.iter().any(|(_, value)| matches!(value, Value::Http(_)));
        if is_http && session.http.is_some() {
            // The function would wait for its request until its time limit.
            let text = "the app takes HTTP requests as streams, which it didn't when it was deployed";
            return Err(WorkerError::Refused(text.to_owned()));
        }
        session.begin(invocation, limit)?.await.unwrap_or_else(|_| Err(ended_early()))
    }

    async fn ready(&self) {
        let (mut sessions, mut exited) = (self.shared.sessions.subscribe(), self.exited());
        tokio::select! {
            biased;
            _ = sessions.wait_for(|sessions| sessions.iter().any(|session| session.is_open())) => {}
            _ = exited.wait_for(Option::is_some) => {}
        }
    }

    fn streams_http(&self) -> bool {
        self.streams_http
    }

    async fn invoke_stream(
        &self,
        invocation: Invocation,
        stream: HttpStream,
        limit: Duration,
    ) -> Result<InvocationResult, WorkerError> {
        let session = self.shared.session_for(&invocation)?;
        let Some(address) = session.http else {
            let text = "the app takes HTTP requests as a whole, which it didn't when it was deployed";
            return Err(WorkerError::Refused(text.to_owned()));
        };
        session.pass(address, invocation, stream, limit).await
    }

    fn exited(&self) -> watch::Receiver<Option<String>> {
        self.shared.exited.subscribe()
    }

    async fn stop(&self, grace: Duration) {
        set_once(&self.shared.stop, after(Instant::now(), grace));
        let mut slots = std::mem::take(&mut *self.slots.lock());
        while slots.join_next().await.is_some() {}
        let text = "the app was stopped".to_owned();
        set_once(&self.shared.exited, text);
    }
}

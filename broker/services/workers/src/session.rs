//! The session with a running worker process: its pending invocations, their results, and its shutdown.
//!
//! [`Session`] is the shared side (the pool's callers begin calls on it), [`Runner`] the one task that owns
//! the process and its stream. A call is in the table from before it is sent until its answer, its time
//! limit, or the end of the process: whichever comes first takes it out and answers it, so each is
//! answered once, whether its caller still waits or not.
//!
//! A timed-out call cannot be stopped within the language runtime. So its process takes no more calls, and is killed
//! when its other calls have ended. The call may only have waited for another call that blocks the event loop or the last
//! thread. Then nobody is blamed: the process is killed, and all its calls end as after a crash.

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::Duration;

use fleetline_worker::convert::{dotnet_invocation_request, invocation_request, invocation_result, log_line};
use fleetline_worker::rpc::{self, Content, StreamingMessage};
use fleetline_worker::{Capabilities, Invocation, InvocationResult};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::{Instant, sleep_until};

use crate::channel::{Channel, Outbox, Received};
use crate::language::Language;
use crate::log_forwarding::Lines;
use crate::memory_limit::Watched;
use crate::options::{MESSAGE_MARGIN, Options};
use crate::process::{Process, describe};
use crate::start::Started;
use crate::worker::WorkerError;

/// Time in which the answers are read that a process wrote before it ended.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// The exit code by which a worker asks to be started again.
const RESTART_CODE: i32 = 200;

type Reply = oneshot::Sender<Result<InvocationResult, WorkerError>>;

/// The side of a process that callers see.
pub(crate) struct Session {
    outbox: Outbox,
    pub(crate) language: Language,
    capabilities: Capabilities,
    /// Where it takes HTTP requests, if it wants them as streams.
    pub(crate) http: Option<SocketAddr>,
    ids: HashMap<String, String>,
    in_flight: usize,
    message_bytes: usize,
    calls: Mutex<Calls>,
    /// Wakes the task: a nearer deadline, or the last call has ended.
    wake: Notify,
}

#[derive(Default)]
struct Calls {
    /// No further calls are begun.
    is_closed: bool,
    by_id: HashMap<String, Call>,
    /// Invariant: exactly the ids of `by_id`.
    deadlines: BTreeSet<(Instant, String)>,
}

struct Call {
    reply: Reply,
    deadline: Instant,
    limit: Duration,
}

impl Calls {
    fn insert(&mut self, id: String, call: Call) {
        self.deadlines.insert((call.deadline, id.clone()));
        self.by_id.insert(id, call);
    }

    fn remove(&mut self, id: &str) -> Option<Call> {
        let call = self.by_id.remove(id)?;
        self.deadlines.remove(&(call.deadline, id.to_owned()));
        Some(call)
    }

    fn nearest(&self) -> Option<Instant> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }
}

/// Why a process takes no more calls.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum End {
    /// It ended by itself.
    Failed(String),
    /// It ended by itself and asks to be started again.
    AskedRestart,
    /// It was ended because a call has run out of time.
    TimedOut,
    /// The process was asked to stop.
    Stopped,
}

/// Tells all processes of an app to end: until when their calls may run.
pub(crate) type StopSignal = watch::Receiver<Option<Instant>>;

impl Session {
    pub(crate) fn new(started: &Started, options: &Options) -> Self {
        Self {
            outbox: started.channel.outbox(),
            language: started.language,
            capabilities: started.capabilities,
            http: started.http,
            ids: started.ids.clone(),
            in_flight: options.in_flight,
            message_bytes: options.message_bytes,
            calls: Mutex::default(),
            wake: Notify::new(),
        }
    }

    /// Whether it has loaded a function.
    pub(crate) fn has(&self, function: &str) -> bool {
        self.ids.contains_key(function)
    }

    /// Whether it takes further calls.
    pub(crate) fn is_open(&self) -> bool {
        !self.calls.lock().is_closed
    }

    /// Calls that it has.
    pub(crate) fn load(&self) -> usize {
        self.calls.lock().by_id.len()
    }

    /// Sends an invocation; the receiver gets its result.
    pub(crate) fn begin(
        &self,
        invocation: Invocation,
        limit: Duration,
    ) -> Result<oneshot::Receiver<Result<InvocationResult, WorkerError>>, WorkerError> {
        let Some(own_id) = self.ids.get(&invocation.function) else {
            return Err(WorkerError::NotLoaded(format!("there is no function {}", invocation.function)));
        };
        let id = invocation.id.clone();
        let (reply, result) = oneshot::channel();
        let call = Call { reply, deadline: after(Instant::now(), limit), limit };
        let sent = match &self.outbox {
            Outbox::Grpc(_) => {
                let message = self.message(invocation, own_id)?;
                self.enter(&id, call)?;
                self.send(message)
            }
            Outbox::Http(requests) => {
                self.enter(&id, call)?;
                requests.try_send(invocation).is_ok()
            }
        };
        if !sent {
            self.calls.lock().remove(&id);
            return Err(not_sent("the worker takes no more messages"));
        }
        Ok(result)
    }

    fn message(&self, invocation: Invocation, own_id: &str) -> Result<StreamingMessage, WorkerError> {
        let request = match self.language {
            Language::Dotnet => dotnet_invocation_request(invocation, own_id, self.capabilities),
            _ => invocation_request(invocation, own_id, self.capabilities),
        };
        let message = StreamingMessage::from(Content::InvocationRequest(request));
        let size = message.encoded_len();
        let most = self.message_bytes - MESSAGE_MARGIN;
        if size > most {
            return Err(WorkerError::Refused(format!("it has {size} bytes, allowed are {most}")));
        }
        Ok(message)
    }

    /// Queues a message for the gRPC stream, and returns whether that succeeded.
    fn send(&self, message: StreamingMessage) -> bool {
        let Outbox::Grpc(outbound) = &self.outbox else { return false };
        outbound.upgrade().is_some_and(|outbound| outbound.try_send(message).is_ok())
    }

    /// Asks the worker to cancel an invocation, which still ends with its result or its time limit.
    pub(crate) fn cancel(&self, invocation_id: String) {
        if self.capabilities.cancels {
            self.send(
                Content::InvocationCancel(rpc::InvocationCancel { invocation_id, grace_period: None }).into(),
            );
        }
    }

    fn enter(&self, id: &str, call: Call) -> Result<(), WorkerError> {
        let mut calls = self.calls.lock();
        if calls.is_closed {
            return Err(not_sent("the process is ending"));
        }
        if calls.by_id.len() >= self.in_flight {
            return Err(not_sent(&format!("all processes have {} invocations", self.in_flight)));
        }
        if calls.by_id.contains_key(id) {
            return Err(WorkerError::Refused(format!("an invocation with the id {id} is running")));
        }
        let is_nearer = calls.nearest().is_none_or(|nearest| call.deadline < nearest);
        calls.insert(id.to_owned(), call);
        drop(calls);
        if is_nearer {
            self.wake.notify_one();
        }
        Ok(())
    }

    /// Answers a call, if it is still there.
    pub(crate) fn answer(&self, id: &str, result: Result<InvocationResult, WorkerError>) {
        let call = self.calls.lock().remove(id);
        if let Some(call) = call {
            // The caller may have given up, so a failed send is ignored.
            let _ = call.reply.send(result);
        }
        if !self.is_open() {
            self.wake.notify_one();
        }
    }

    /// Fails all calls that have timed out.
    fn end_overdue(&self) {
        let (now, mut calls) = (Instant::now(), self.calls.lock());
        while let Some((_, id)) = calls.deadlines.first().filter(|(deadline, _)| *deadline <= now).cloned() {
            if let Some(call) = calls.remove(&id) {
                let _ = call.reply.send(Err(WorkerError::TimedOut { limit: call.limit }));
            }
        }
    }

    fn close(&self) {
        self.calls.lock().is_closed = true;
    }

    /// Answers what is left.
    fn abandon(&self, reason: &str) {
        let calls = std::mem::replace(&mut *self.calls.lock(), Calls { is_closed: true, ..Calls::default() });
        for call in calls.by_id.into_values() {
            let _ = call.reply.send(Err(WorkerError::Exited { reason: reason.to_owned() }));
        }
    }
}

/// The instant `time` after `now`. A limit that the clock cannot represent is treated as unlimited.
pub(crate) fn after(now: Instant, time: Duration) -> Instant {
    const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);
    now + time.min(YEAR)
}

fn not_sent(reason: &str) -> WorkerError {
    WorkerError::NotSent { reason: reason.to_owned() }
}

/// The task's side of a process.
pub(crate) struct Runner {
    pub(crate) session: Arc<Session>,
    pub(crate) process: Process,
    pub(crate) channel: Channel,
    pub(crate) lines: Arc<Lines>,
    pub(crate) watched: Watched,
    pub(crate) terminate: Duration,
    /// How many calls the process can run at a time. Further calls wait inside it.
    pub(crate) threads: usize,
}

impl Runner {
    /// Runs until the process has ended and all its calls are answered. `replace` says when a successor is due.
    pub(crate) async fn run(mut self, stop: StopSignal, replace: oneshot::Sender<End>) {
        let mut replace = Some(replace);
        let end = self.serve(stop, &mut replace).await;
        self.session.close();
        if end == End::Stopped && self.session.capabilities.terminates {
            let seconds = i64::try_from(self.terminate.as_secs()).unwrap_or(i64::MAX);
            let grace_period = Some(prost_types::Duration { seconds, nanos: 0 });
            self.session.send(Content::WorkerTerminate(rpc::WorkerTerminate { grace_period }).into());
            self.read_rest(self.terminate).await;
        }
        self.session.abandon(match &end {
            End::Failed(reason) => reason,
            End::AskedRestart => "the worker asked to be started again",
            End::TimedOut => "an invocation blocked the worker process until a time limit was reached",
            End::Stopped => "the app was stopped",
        });
        drop(self.channel);
        self.process.finish().await;
        drop(replace.map(|replace| replace.send(end)));
    }

    async fn serve(&mut self, mut stop: StopSignal, replace: &mut Option<oneshot::Sender<End>>) -> End {
        let never = after(Instant::now(), Duration::MAX);
        let (mut stop_by, mut status_by) = (None, None);
        while self.session.is_open() || self.session.load() > 0 {
            let due = status_by.or(self.session.calls.lock().nearest()).unwrap_or(never);
            tokio::select! {
                received = self.channel.receive(false) => match received {
                    Some(received) => if self.take(received) && status_by.take().is_some() {
                        self.session.end_overdue();
                    },
                    None => return self.exited().await,
                },
                _ = self.process.ended() => return self.exited().await,
                what = self.watched.exceeded.wait() => return self.failed(&format!("the worker process {what}")),
                // An error means that the pool is gone, which counts as a request to stop immediately.
                until = async { stop.wait_for(Option::is_some).await.ok().and_then(|until| *until) }, if stop_by.is_none() => {
                    self.session.close();
                    stop_by = Some(until.unwrap_or_else(Instant::now));
                }
                () = sleep_until(stop_by.unwrap_or(never)) => return End::Stopped,
                () = sleep_until(due) => {
                    // The call may have been answered outside of this task.
                    if status_by.is_none() && self.session.calls.lock().nearest() != Some(due) {
                        continue;
                    }
                    if status_by.is_some() || self.session.load() > self.threads {
                        return End::TimedOut;
                    }
                    self.session.close();
                    let has_others = self.session.load() > 1;
                    drop(replace.take_if(|_| has_others).map(|replace| replace.send(End::TimedOut)));
                    if has_others && self.session.capabilities.status {
                        self.session.send(Content::WorkerStatusRequest(rpc::WorkerStatusRequest {}).into());
                        status_by = Some(Instant::now() + self.terminate);
                    } else {
                        self.session.end_overdue();
                    }
                }
                () = self.session.wake.notified() => {}
            }
        }
        if stop_by.is_some() { End::Stopped } else { End::TimedOut }
    }

    fn failed(&self, reason: &str) -> End {
        End::Failed(self.process.tail.explain(reason))
    }

    /// The process or its stream has ended. The exit status says more, and comes a moment after the end of the stream.
    async fn exited(&mut self) -> End {
        self.session.close();
        match self.read_rest(DRAIN_TIMEOUT).await {
            Some(status) if status.code() == Some(RESTART_CODE) => End::AskedRestart,
            Some(status) => self.failed(&format!("the worker process {}", describe(status))),
            None => self.failed("the worker closed its stream"),
        }
    }

    /// Reads messages until both the stream and the process have ended, for at most `limit`.
    async fn read_rest(&mut self, limit: Duration) -> Option<ExitStatus> {
        let (mut status, mut is_silent, mut until) = (None, false, Instant::now() + limit);
        while !is_silent || status.is_none() {
            tokio::select! {
                received = self.channel.receive(status.is_some()), if !is_silent => {
                    is_silent = received.map(|received| self.take(received)).is_none();
                }
                ended = self.process.ended(), if status.is_none() => {
                    (status, until) = (Some(ended), until.min(Instant::now() + DRAIN_TIMEOUT));
                }
                () = sleep_until(until) => break,
            }
        }
        status
    }

    /// Handles a message, and returns whether it answers a status request.
    fn take(&self, received: Received) -> bool {
        let content = match received {
            Received::Message(message) => message.content,
            Received::Result(id, result) => {
                self.session.answer(&id, result);
                None
            }
        };
        match content {
            Some(Content::WorkerStatusResponse(_)) => return true,
            Some(Content::RpcLog(log)) => {
                if let Some(line) = log_line(log, self.lines.line_bytes()) {
                    self.lines.take(line);
                }
            }
            Some(Content::InvocationResponse(mut response)) => {
                // .NET reports some of a function's own exceptions as cancellations, which would be retried forever.
                if self.session.language == Language::Dotnet
                    && let Some(result) = &mut response.result
                    && result.status() == rpc::status_result::Status::Cancelled
                {
                    result.set_status(rpc::status_result::Status::Failure);
                }
                let id = response.invocation_id.clone();
                self.session.answer(&id, Ok(invocation_result(response)));
            }
            _ => {}
        }
        false
    }
}

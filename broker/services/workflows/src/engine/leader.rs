//! The life cycle of the engine in a partition that this node leads, and the dispatch of requests to it.
//!
//! A partition is claimed only when it has rows, a trigger or a request. After a refused commit or a panic, all of its
//! tasks are cancelled and it is claimed again.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use fleetline_hub::log_limit::LogLimit;
use fleetline_hub::memory_pool::Purpose;
use fleetline_hub::stream::HubError;
use fleetline_runtime::retry::{Retry, is_transient};
use fleetline_types::{PartitionId, Term};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::handle::ANSWER_TIMEOUT;
use super::limits::Memory;
use super::messages::{Answer, EngineError, Operation, Request};
use super::partition::{Partition, changed};
use super::resources::Resources;
use super::{deletion, requests, retention, timers, triggers};

/// An open request counts as its size plus this overhead.
const REQUEST_OVERHEAD_BYTES: usize = 8 << 10;
/// How long a request waits for the claim, before its caller looks for the leader again.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY: Retry = Retry::backoff(Duration::from_millis(50), Duration::from_secs(5));
/// An epoch that lasts this long ends a series of restarts.
const STABLE_AFTER: Duration = Duration::from_secs(30);

/// The partitions that this node leads.
pub(super) struct Leaders {
    resources: Arc<Resources>,
    led: Mutex<BTreeMap<PartitionId, Weak<Leadership>>>,
    requests: Arc<Memory>,
}

/// One term in one partition.
struct Leadership {
    requested: Notify,
    claimed: watch::Receiver<Option<Arc<Partition>>>,
}

impl Leaders {
    pub(super) fn new(resources: Arc<Resources>) -> Leaders {
        let account = resources.pool.account(Purpose::WorkflowRequests).share(resources.limits.request_bytes);
        let requests = Memory::new(account, metrics::Gauge::noop());
        Leaders { resources, led: Mutex::default(), requests }
    }

    /// The partitions whose engine is running.
    pub(super) fn claimed(&self) -> Vec<Arc<Partition>> {
        self.led.lock().values().filter_map(|led| led.upgrade()?.claimed.borrow().clone()).collect()
    }

    /// Executes a request. An error means that nothing has changed, and names the partition.
    pub(super) async fn answer(self: Arc<Self>, request: Request) -> Result<Answer, String> {
        let id = PartitionId(request.partition);
        let not_led = || format!("partition {id}");
        let failed = |error| Ok(Answer { error: Some(error), ..Answer::default() });
        let bytes = prost::Message::encoded_len(&request) + REQUEST_OVERHEAD_BYTES;
        // Callers can wait for minutes, and must not keep out other workflows or the callbacks that end their wait.
        let share = match &request.operation {
            Some(Operation::Start(start)) => start.workflow.as_str(),
            Some(Operation::Response(())) => "$responses",
            Some(Operation::Signal(_)) => "$signals",
            _ => "$operations",
        };
        let Some(permit) = self.requests.try_lease(share, bytes) else {
            return failed(EngineError::Busy("too many requests to workflows are open".to_owned()));
        };
        if id.stream_number().is_some() && matches!(request.operation, Some(Operation::Triggers(()))) {
            let hub = self.resources.cluster.hub();
            let reports = self.resources.stream_progress.reports(&*hub, id).await;
            return Ok(Answer { triggers: reports.map_err(|_| not_led())?, ..Answer::default() });
        }
        let leadership = self.led.lock().get(&id).and_then(Weak::upgrade).ok_or_else(not_led)?;
        let mut claimed = leadership.claimed.clone();
        if claimed.borrow().is_none() {
            match request.operation {
                Some(Operation::Triggers(())) => return Ok(Answer::default()),
                _ => leadership.requested.notify_one(),
            }
        }
        drop(leadership);
        let claim = async move { claimed.wait_for(Option::is_some).await.ok()?.clone() };
        let partition = timeout(CLAIM_TIMEOUT, claim).await.ok().flatten().ok_or_else(not_led)?;

        // The request becomes a task, because a caller that goes away must not cancel it half-way.
        let limit = Duration::from_millis(request.wait_ms) + ANSWER_TIMEOUT;
        let (sender, answer) = oneshot::channel();
        partition.clone().spawn(async move {
            let _ = sender.send(requests::answer(&partition, request).await);
            drop(permit);
        });
        match timeout(limit, answer).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(_)) => failed(EngineError::interrupted()),
            Err(_) => failed(EngineError::Unknown(format!(
                "outcome unknown: partition {id} did not commit in time"
            ))),
        }
    }

    /// Executes a partition's runs until this future is dropped.
    pub(super) async fn lead(self: Arc<Self>, id: PartitionId, term: Term) {
        static LOG: LogLimit = LogLimit::new();
        let (publish, claimed) = watch::channel(None);
        let leadership = Arc::new(Leadership { requested: Notify::new(), claimed });
        self.led.lock().insert(id, Arc::downgrade(&leadership));
        tokio::select! {
            biased;
            () = leadership.requested.notified() => {}
            () = self.has_triggers(id) => {}
            () = self.has_rows(id) => {}
        }
        let mut retry = RETRY;
        let mut restarts = self.resources.failures.partitions.attempts(id);
        loop {
            let mut epoch = Box::pin(self.run_epoch(id, term, &publish));
            let error = match timeout(STABLE_AFTER, &mut epoch).await {
                Ok(error) => error,
                Err(_) => {
                    retry.reset();
                    restarts = self.resources.failures.partitions.attempts(id);
                    epoch.await
                }
            };
            publish.send_replace(None);
            if is_transient(&error) || matches!(error, HubError::Fenced { .. }) {
                tracing::debug!(partition = %id, %error, "the workflow engine claims its partition again");
            } else if LOG.allow(id).is_some() {
                tracing::warn!(partition = %id, %error, "the workflow engine restarts from the stored runs");
            }
            restarts.failed(format_args!("the engine keeps restarting: {error}"));
            retry.wait().await;
        }
    }

    /// Returns as soon as an enabled workflow has a trigger in the partition.
    async fn has_triggers(&self, id: PartitionId) {
        let mut catalog = self.resources.apps.watch();
        while !triggers::any_in(&self.resources, id) {
            changed(&mut catalog).await;
        }
    }

    /// Returns only if an earlier leader has left runs or trigger state.
    async fn has_rows(&self, id: PartitionId) {
        let runs = self.resources.handle.runs(id);
        let mut retry = RETRY;
        let mut failure = self.resources.failures.partitions.attempts(id);
        loop {
            match runs.summary("").await {
                Ok((_, rows)) if rows.iter().any(|row| row.workflow != super::stored::CLOCK_ROW) => return,
                Ok(_) => break,
                // An unavailable partition has its own finding, and may have no runs.
                Err(error) if error.is_retryable() && !matches!(error, HubError::Damaged(_)) => {}
                Err(error) => failure.failed(format_args!("the stored runs can't be read: {error}")),
            }
            retry.wait().await;
        }
        drop(failure);
        std::future::pending().await
    }

    async fn run_epoch(
        &self,
        id: PartitionId,
        term: Term,
        publish: &watch::Sender<Option<Arc<Partition>>>,
    ) -> HubError {
        let (partition, committer, mut spawned) =
            match Partition::claim(self.resources.clone(), id, term).await {
                Ok(claimed) => claimed,
                Err(error) => return error,
            };
        let mut tasks = JoinSet::new();
        tasks.spawn(timers::run(partition.clone()));
        tasks.spawn(triggers::recurrence::run(partition.clone()));
        tasks.spawn(triggers::streams::run(partition.clone()));
        tasks.spawn(triggers::alarm_batches::run(partition.clone()));
        tasks.spawn(retention::run(partition.clone()));
        tasks.spawn(deletion::run(partition.clone()));
        publish.send_replace(Some(partition.clone()));
        let supervise = async {
            loop {
                tokio::select! {
                    biased;
                    Some(ended) = tasks.join_next() => if let Err(error) = ended {
                        return HubError::Internal(error.to_string());
                    },
                    Some(task) = spawned.recv() => drop(tasks.spawn(task)),
                }
            }
        };
        tokio::select! {
            biased;
            error = committer.run(&partition.runs) => error,
            error = supervise => error,
        }
    }
}

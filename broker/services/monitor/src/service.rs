//! [`Monitors`], the service that runs a monitor for each device partition that this node leads, and for the topic partitions
//! whose home it is.
//!
//! Each partition has one task. It alternates between the log and the requests in its mailbox, and loads a new monitor after an
//! error, after a change of the rules, and periodically.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::AskError;
use fleetline_hub::log_limit::LogLimit;
use fleetline_hub::stream::HubError;
use fleetline_iothub::errors::ErrorCode;
use fleetline_runtime::Service;
use fleetline_runtime::cursor::Start;
use fleetline_runtime::discards::{Discards, backlog_of};
use fleetline_runtime::documents::hub_error;
use fleetline_runtime::health::{Description, Finding, Outages, issue};
use fleetline_runtime::leader::{leading_term, supervise};
use fleetline_runtime::readers::{Reader, ReaderKind, Readers, SettingChange};
use fleetline_runtime::retry::Retry;
use fleetline_runtime::rpc::{Router, ServiceId};
use fleetline_runtime::settings::WatchSetting;
use fleetline_settings::definitions::alarm_rules::ALARM_RULES;
use fleetline_types::{Offset, PartitionId};
use futures::future::{join, join_all};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use crate::calls::{Answer, CALL, Failure, Request};
use crate::documents::{HEADS, head_key};
use crate::evaluator::INCIDENTS_MAX;
use crate::first_read::{earliest_time, store_start};
use crate::monitor::{Handover, Monitor, SAVE_INTERVAL_MS, Status};
use crate::rules::Reach;
use crate::topics;

/// The requests that can wait for one monitor.
const REQUESTS_MAX: usize = 256;
/// The waiting requests that are answered before the next page.
const REQUESTS_PER_PAGE: usize = 32;
const RETRY: Retry = Retry::backoff(Duration::from_millis(100), Duration::from_secs(3));
/// After a partition has refused new documents, no incident is opened for this time.
const FULL_TIME: Duration = Duration::from_secs(30);
/// A longer lag is a health issue.
const LAG_MAX: Duration = Duration::from_secs(60);

static FULL_LOG: LogLimit = LogLimit::new();

type Envelope = (Request, oneshot::Sender<Answer>);

/// The task of a partition, which has ended if its mailbox is closed.
struct Task {
    mailbox: mpsc::Sender<Envelope>,
    status: Arc<Mutex<Status>>,
}

pub(crate) struct Monitors {
    cluster: Arc<dyn Cluster>,
    started_ms: u64,
    /// The origin of the ticks that monitors share.
    epoch: Instant,
    tasks: Mutex<BTreeMap<PartitionId, Task>>,
    failures: Outages,
}

impl Monitors {
    /// The service of a node. It answers other nodes from now on.
    pub(crate) fn new(cluster: Arc<dyn Cluster>) -> Arc<Monitors> {
        let failures = Outages::new("monitor-failing", |_, reason| {
            Description::new(
                format!("alarms and the activity times of devices are delayed: {reason}"),
                "resolve the other health issues first; the monitors then continue where they stopped",
            )
        });
        let started_ms = cluster.devices().now_ms();
        let service = Arc::new(Monitors {
            cluster,
            started_ms,
            epoch: Instant::now(),
            tasks: Mutex::default(),
            failures,
        });
        Router::new(ServiceId::MONITOR, Arc::downgrade(&service))
            .on(CALL, |service, _, (partition, request)| async move {
                Ok(service.answer(PartitionId(partition), request).await)
            })
            .serve(&*service.cluster);
        service
    }

    async fn answer(&self, partition: PartitionId, request: Request) -> Answer {
        let device_partitions = self.cluster.devices().partitions();
        let is_guest = |guest: &PartitionId| {
            request.includes_topics() && topics::home_of(*guest, device_partitions) == partition
        };
        let guests: Vec<_> = topics::partitions(&*self.cluster).filter(is_guest).collect();
        let mut reply = self.forward(partition, request.clone()).await?;
        let of_guests: Vec<_> =
            guests.into_iter().map(|guest| self.forward(guest, request.clone())).collect();
        for other in join_all(of_guests).await {
            reply.merge(other?, &request);
        }
        Ok(reply)
    }

    async fn forward(&self, partition: PartitionId, request: Request) -> Answer {
        let (sender, receiver) = oneshot::channel();
        let is_sent = self
            .tasks
            .lock()
            .get(&partition)
            .is_some_and(|task| task.mailbox.try_send((request, sender)).is_ok());
        if !is_sent {
            return Err(Failure::Busy(format!(
                "the monitor of partition {} is starting or overloaded",
                partition.0
            )));
        }
        let stopped = |_| Err(Failure::Unknown(format!("partition {} has changed its leader", partition.0)));
        receiver.await.unwrap_or_else(stopped)
    }

    async fn lead(
        self: Arc<Self>,
        partition: PartitionId,
        mut mailbox: mpsc::Receiver<Envelope>,
        status: Arc<Mutex<Status>>,
    ) {
        let (mut handover, mut retry, mut attempts) = (Handover::default(), RETRY, None);
        loop {
            let mut has_worked = || {
                attempts = None;
                retry.reset();
            };
            let error =
                match self.drive(partition, &mut handover, &mut mailbox, &status, &mut has_worked).await {
                    Ok(()) => continue,
                    Err(error) => error,
                };
            tracing::debug!(%partition, %error, "the monitor is loaded again");
            handover.failing_since.get_or_insert_with(Instant::now);
            if is_quota(&error) {
                handover.full_until = Some(Instant::now() + FULL_TIME);
                if let Some(suppressed) = FULL_LOG.allow(partition.0) {
                    tracing::warn!(%partition, %error, suppressed, "a full partition refuses new alarms");
                }
            }
            attempts.get_or_insert_with(|| self.failures.attempts("monitors")).failed(&error);
            retry.wait().await;
        }
    }

    /// Loads a monitor, and runs it until it must be replaced.
    async fn drive(
        &self,
        partition: PartitionId,
        handover: &mut Handover,
        mailbox: &mut mpsc::Receiver<Envelope>,
        status: &Mutex<Status>,
        has_worked: &mut (impl FnMut() + Send),
    ) -> Result<(), AskError> {
        let mut rules = ALARM_RULES.watch(self.cluster.clone());
        let mut monitor = Monitor::load(self.cluster.clone(), partition, self.started_ms, handover).await?;
        'working: while !monitor.is_due_for_reload() {
            // Requests come first, so that alarms can be listed while nothing can be written.
            for _ in 0..REQUESTS_PER_PAGE {
                let Ok(envelope) = mailbox.try_recv() else { break };
                serve(&mut monitor, envelope).await?;
            }
            monitor.work().await?;
            has_worked();
            handover.failing_since = None;
            *status.lock() = monitor.status();
            let mut pause = pin!(monitor.pause(self.epoch));
            loop {
                let envelope = tokio::select! {
                    biased;
                    _ = rules.changed() => break 'working,
                    () = &mut pause => break,
                    Some(envelope) = mailbox.recv() => envelope,
                };
                serve(&mut monitor, envelope).await?;
            }
        }
        *handover = monitor.hand_over().await?;
        Ok(())
    }

    /// Visits the status and the number of waiting requests of each running task.
    fn each_status(&self, mut visit: impl FnMut(&Status, usize)) {
        for task in self.tasks.lock().values().filter(|task| !task.mailbox.is_closed()) {
            visit(&task.status.lock(), REQUESTS_MAX - task.mailbox.capacity());
        }
    }
}

/// After an error, the monitor must be discarded.
async fn serve(monitor: &mut Monitor, (request, reply): Envelope) -> Result<(), AskError> {
    if reply.is_closed() {
        return Ok(());
    }
    let (answer, outcome) = match monitor.prepare(&request).await {
        Err(error) => (Err(Failure::Busy(error.to_string())), Err(error)),
        Ok(()) => match monitor.answer(request).await {
            Ok(answer) => (answer, Ok(())),
            Err(AskError::Hub(error)) if !error.is_definite() => {
                (Err(Failure::Unknown("the alarm may have changed".to_owned())), Err(error.into()))
            }
            Err(error) => (Err(Failure::Busy(error.to_string())), Err(error)),
        },
    };
    // The caller may have given up.
    let _ = reply.send(answer);
    outcome
}

fn is_quota(error: &AskError) -> bool {
    matches!(error, AskError::Refused(refusal) if refusal.code == ErrorCode::IotHubQuotaExceeded.number())
}

#[async_trait]
impl Readers for Monitors {
    fn kind(&self) -> ReaderKind {
        ReaderKind::AlarmRules
    }

    /// A deleted rule never evaluates the messages that wait for the monitors.
    async fn discarded_by(&self, change: SettingChange<'_>) -> Discards {
        if change.name != ALARM_RULES.name {
            return Discards::default();
        }
        let (hub, removed) = (self.cluster.hub(), change.removed(""));
        let mut discards = Vec::new();
        for has_topic in [false, true] {
            let mut names = Vec::new();
            for (name, rule) in &removed {
                if rule["topic"].as_str().is_some_and(|topic| !topic.is_empty()) == has_topic {
                    names.push(*name);
                }
            }
            if !names.is_empty() {
                let is_read: fn(PartitionId) -> bool =
                    if has_topic { |id| id.number_of_topics().is_some() } else { |id| id.is_of_devices() };
                let amount = backlog_of(&*hub, self, "", is_read).await;
                discards.push(Discards::of(format_args!("the alarm rules {}", names.join(", ")), &amount));
            }
        }
        discards.into_iter().collect()
    }

    async fn of_partition(&self, partition: PartitionId) -> Result<Vec<Reader>, HubError> {
        if partition.stream_number().is_some() {
            return Ok(Vec::new());
        }
        let devices = self.cluster.devices();
        let settings = devices.settings();
        let unreadable = || HubError::Internal("the setting alarm-rules can't be parsed".to_owned());
        let rules = settings.try_get(&ALARM_RULES).ok_or_else(unreadable)?;
        let reach = if partition.is_of_devices() { Reach::Devices } else { Reach::Topics };
        if !rules.values().any(|rule| reach.is_read_by(rule)) {
            return Ok(Vec::new());
        }
        let home = topics::home_of(partition, devices.partitions());
        let head =
            HEADS.get_unconfirmed(&*devices, home, &head_key(partition)).await.map_err(hub_error)?.value;
        // The first rule for topics starts at about the current time.
        let head = head.filter(|head| reach == Reach::Devices || !head.rules.is_empty());
        let start =
            if reach == Reach::Devices { Start::At(earliest_time(&*self.cluster)) } else { Start::Latest };
        // A monitor stores its position only once a minute. On another node, it counts as caught up while it keeps doing so.
        let processed = if leading_term(&*devices, home).is_some() {
            self.tasks.lock().get(&partition).and_then(|task| task.status.lock().position)
        } else {
            let recent = head.as_ref().filter(|head| devices.now_ms() < head.saved_ms + 2 * SAVE_INTERVAL_MS);
            recent.map(|_| Offset(u64::MAX))
        };
        Ok(vec![Reader { stored: head.map(|head| Offset(head.next)), processed, ..Reader::new("", start) }])
    }
}

#[async_trait]
impl Service for Monitors {
    async fn run(self: Arc<Self>) {
        let devices = self.cluster.devices();
        let led = || {
            let own = (0..devices.partitions()).map(PartitionId);
            let term = |partition| leading_term(&*devices, topics::home_of(partition, devices.partitions()));
            own.chain(topics::partitions(&*self.cluster))
                .filter_map(|partition| Some((partition, term(partition)?)))
                .collect()
        };
        let monitors = supervise(&*self.cluster, led, |&partition, _| {
            let (sender, mailbox) = mpsc::channel(REQUESTS_MAX);
            let status = Arc::new(Mutex::new(Status::default()));
            self.tasks.lock().insert(partition, Task { mailbox: sender, status: status.clone() });
            self.clone().lead(partition, mailbox, status)
        });
        join(store_start(&*self.cluster), monitors).await;
    }

    fn readers(self: Arc<Self>) -> Vec<Arc<dyn Readers>> {
        vec![self]
    }

    fn health_issues(&self) -> Vec<Finding> {
        let (mut lag, mut shortage) = (Duration::ZERO, None);
        self.each_status(|status, _| {
            if status.is_in_use {
                shortage = shortage.or(status.shortage);
                // A lost lease has its own issue, with a different remedy.
                if !status.awaits_lease {
                    lag = lag.max(status.lag);
                }
            }
        });
        let mut issues = self.failures.issues();
        if lag > LAG_MAX {
            let what = "alarms are more than a minute late: the rules are evaluated too slowly";
            issues.push(issue(
                "monitor-lagging",
                "monitors",
                what,
                "simplify the alarm rules, or add CPU or nodes",
            ));
        }
        if let Some(shortage) = shortage {
            let what = format!("further devices and incidents get no alarms: {}", shortage.reason);
            issues.push(issue("monitor-full", "monitors", what, shortage.remedy));
        }
        issues
    }

    fn is_series_obsolete(&self, labels: &BTreeMap<&str, &str>) -> bool {
        let exists = |rule: &str| self.cluster.devices().settings().get(&ALARM_RULES).contains_key(rule);
        labels.get("rule").is_some_and(|rule| !exists(rule))
    }

    fn record_metrics(&self) {
        let mut active: BTreeMap<String, u64> = BTreeMap::new();
        let (mut lag, mut incidents, mut requests) = (Duration::ZERO, 0, 0);
        self.each_status(|status, waiting| {
            for (rule, count) in &status.active_by_rule {
                *active.entry(rule.clone()).or_default() += count;
            }
            (lag, incidents, requests) =
                (lag.max(status.lag), status.incidents.max(incidents), waiting.max(requests));
        });
        for (rule, count) in active {
            metrics::gauge!("fleetline_alarms_active", "rule" => rule).set(count as f64);
        }
        metrics::gauge!("fleetline_monitor_lag_seconds").set(lag.as_secs_f64());
        metrics::gauge!("fleetline_monitor_incidents").set(incidents as f64);
        metrics::gauge!("fleetline_monitor_incidents_max").set(INCIDENTS_MAX as f64);
        metrics::gauge!("fleetline_monitor_requests").set(requests as f64);
        metrics::gauge!("fleetline_monitor_requests_max").set(REQUESTS_MAX as f64);
    }
}

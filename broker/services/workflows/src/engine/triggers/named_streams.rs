//! Starts runs for the records of named streams, for triggers whose connection has `receiveFrom`.
//!
//! A stream can be deleted, so its partitions hold no runs. The leader of each partition reads it for each workflow, and starts
//! the runs as a caller does, with an idempotency key for each record.
//!
//! Invariants:
//! 1. A checkpoint passes a record only after its runs are stored. If its trigger can't be evaluated, that is a failed run.
//! 2. Each time that a workflow starts over in a stream, it gets a new consumer group and new keys. Only confirmed settings create or
//!    delete a group.
//!
//! Not here: telemetry and MQTT messages, whose runs start in the entry that moves the checkpoint (`streams`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fleetline_runtime::cursor::{Checkpoint, Cursor, CursorStore, Start as FirstRecord};
use fleetline_runtime::leader::{leading_term, supervise_on};
use fleetline_runtime::losses;
use fleetline_runtime::page::Page;
use fleetline_runtime::readers::{ReaderId, ReaderKind};
use fleetline_runtime::retry::Retry;
use fleetline_types::streams::StreamCatalog;
use fleetline_types::{PartitionId, Term, TimestampMs};
use fleetline_workflow::Trigger;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::records::Event;
use crate::apps::{APP_SETTING_PREFIX, Source};
use crate::engine::handle::Start;
use crate::engine::messages::EngineError;
use crate::engine::partition::changed;
use crate::engine::resources::{Deployed, Resources};
use crate::engine::stream_progress::Progress;

const GROUP_PREFIX: &str = "$workflow/";
const READ_BYTES: u64 = 64 << 10;
const READ_WAIT: Duration = Duration::from_secs(5);
const RETRY: Retry = Retry::backoff(Duration::from_millis(50), Duration::from_secs(5));
/// How often a missing stream is reported. Health forgets a stall after a minute.
const REPORT_INTERVAL: Duration = Duration::from_secs(20);

/// A workflow that reads a stream.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Subscription {
    workflow: String,
    /// When the workflow last started over in this stream.
    since_ms: u64,
    /// In lower case.
    stream: String,
}

impl Subscription {
    fn all_of(deployed: &Deployed) -> BTreeSet<Subscription> {
        let workflow = &deployed.workflow;
        let streams = workflow.compiled.triggers.iter().filter_map(|trigger| deployed.app.stream_of(trigger));
        let subscription = |stream: &str| Subscription {
            workflow: workflow.id.clone(),
            since_ms: workflow.state.start_of(&Source::of_stream(stream)).since_ms,
            stream: stream.to_ascii_lowercase(),
        };
        streams.filter(|_| workflow.state.has_positions()).map(subscription).collect()
    }

    fn group(&self) -> String {
        format!("{GROUP_PREFIX}{}/{}", self.workflow, self.since_ms)
    }
}

/// The work in a partition that this node leads.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Task {
    Read(Subscription, PartitionId),
    ReportMissingStream(Subscription),
    /// It runs again whenever the stream's subscriptions change.
    DeleteUnusedGroups {
        stream: String,
        partition: PartitionId,
        used: BTreeSet<String>,
    },
}

/// Runs until it is dropped.
pub(in crate::engine) async fn run(resources: &Arc<Resources>) {
    let start = |task: &Task, term: &Term| work(resources.clone(), task.clone(), *term);
    supervise_on(&*resources.cluster, resources.apps.watch(), || wanted(resources), start).await;
}

/// The consumer group and the source of a workflow that reads this partition of a named stream.
pub(super) fn group_in(
    streams: &StreamCatalog,
    deployed: &Deployed,
    partition: PartitionId,
) -> Option<(String, Source)> {
    let stream = streams.iter().find(|stream| stream.partition_ids().any(|other| other == partition))?;
    let subscription = Subscription::all_of(deployed)
        .into_iter()
        .find(|found| found.stream.eq_ignore_ascii_case(&stream.name))?;
    Some((subscription.group(), Source::of_stream(&stream.name)))
}

fn wanted(resources: &Resources) -> BTreeMap<Task, Term> {
    let devices = &*resources.devices;
    // A deleted app leaves an empty setting, so its groups are still deleted.
    if resources.cluster.settings_with(APP_SETTING_PREFIX).is_empty() {
        return BTreeMap::new();
    }
    let mut unread: Vec<Subscription> =
        resources.with_positions().iter().flat_map(Subscription::all_of).collect();
    let mut tasks = BTreeMap::new();
    let settings = devices.settings();
    for definition in settings.streams().iter() {
        let stream = definition.name.to_ascii_lowercase();
        let readers: Vec<Subscription> =
            unread.iter().filter(|reader| reader.stream == stream).cloned().collect();
        unread.retain(|reader| reader.stream != stream);
        for partition in definition.partition_ids() {
            let Some(term) = leading_term(devices, partition) else { continue };
            tasks.extend(readers.iter().map(|reader| (Task::Read(reader.clone(), partition), term)));
            let used = readers.iter().map(Subscription::group).collect();
            tasks.insert(Task::DeleteUnusedGroups { stream: stream.clone(), partition, used }, term);
        }
    }
    unread
        .retain(|reader| resources.known(&reader.workflow).is_some_and(|known| known.workflow.state.enabled));
    for subscription in unread {
        if let Some(term) = leading_term(devices, resources.handle.home_partition(&subscription.workflow)) {
            tasks.insert(Task::ReportMissingStream(subscription), term);
        }
    }
    tasks
}

async fn work(resources: Arc<Resources>, task: Task, term: Term) {
    let mut retry = RETRY;
    match task {
        Task::Read(subscription, partition) => {
            resources.unpaused().await;
            let progress = resources.stream_progress.register(partition, &subscription.workflow);
            let reader = Reader { resources: &resources, subscription: &subscription, partition, progress };
            while let Err(error) = reader.read(term).await {
                reader.report(&error);
                retry.wait().await;
            }
        }
        Task::ReportMissingStream(Subscription { workflow, stream, .. }) => loop {
            resources.failures.stalls.failed(&workflow, format_args!("the stream {stream:?} doesn't exist"));
            sleep(REPORT_INTERVAL).await;
        },
        Task::DeleteUnusedGroups { stream, partition, used } => {
            while let Err(error) = delete_unused_groups(&resources, &stream, partition, term, &used).await {
                tracing::debug!(%partition, %error, "deleting the checkpoints of workflows failed, and will be retried");
                retry.wait().await;
            }
        }
    }
}

async fn delete_unused_groups(
    resources: &Resources,
    stream: &str,
    partition: PartitionId,
    term: Term,
    used: &BTreeSet<String>,
) -> Result<(), EngineError> {
    let mut result = Ok(());
    for group in resources.cluster.hub().group_list(partition).await? {
        let name = group.strip_prefix(GROUP_PREFIX).and_then(|name| name.rsplit_once('/'));
        let Some((workflow, _)) = name.filter(|_| !used.contains(&group)) else { continue };
        let current = match resources.confirmed(workflow).await {
            Ok(deployed) => deployed.as_ref().map(Subscription::all_of).unwrap_or_default(),
            // An app that can't be loaded must not keep the groups of other apps.
            Err(error) => {
                result = Err(error);
                continue;
            }
        };
        if !current.iter().any(|subscription| subscription.stream == stream && subscription.group() == group)
        {
            let mut checkpoint = Checkpoint::new(&*resources.cluster, &group, partition, term);
            checkpoint.load().await?;
            checkpoint.forget(&*resources.devices).await?;
        }
    }
    result
}

/// One subscription in one partition.
struct Reader<'a> {
    resources: &'a Resources,
    subscription: &'a Subscription,
    partition: PartitionId,
    progress: Arc<Mutex<Progress>>,
}

impl Reader<'_> {
    /// Returns only after an error. The next call continues at the checkpoint.
    async fn read(&self, term: Term) -> Result<(), EngineError> {
        let (cluster, workflow) = (&*self.resources.cluster, self.subscription.workflow.as_str());
        let deployed = self.subscribed(self.resources.confirmed(workflow).await?)?;
        let start = deployed.workflow.state.start_of(&Source::of_stream(&self.subscription.stream));
        // The reader must not keep this version in memory.
        drop(deployed);
        let first = FirstRecord::At(TimestampMs(start.first_ms()));
        let checkpoint = Checkpoint::new(cluster, &self.subscription.group(), self.partition, term);
        let mut cursor = Cursor::open(cluster, checkpoint, first).await?;
        let (hub, reader) = (cluster.hub(), || ReaderId::new(ReaderKind::Workflow, workflow));
        loop {
            self.progress.lock().position = Some(cursor.next);
            self.enabled().await;
            let page = Page::read(&*hub, self.partition, cursor.next, READ_BYTES, READ_WAIT).await?;
            let read_at = Instant::now();
            if page.skipped > 0 {
                losses::record(cluster, &reader(), self.partition, page.asked..page.first).await?;
            }
            let stream = &self.subscription.stream;
            let events: Vec<Event> =
                page.records().map(|record| Event::of_stream(stream, self.partition, record)).collect();
            for event in &events {
                cursor.next = event.message.offset;
                self.progress.lock().position = Some(cursor.next);
                let mut retry = RETRY;
                while let Err(error) = self.start_runs(event).await {
                    // A limit of the workflow is no fault, and has its own health issue.
                    if !matches!(error, EngineError::Busy(_)) {
                        self.report(&error);
                    }
                    // The keys of the page's earlier records may expire during a long wait.
                    if !cursor.is_saved() {
                        cursor.save().await?;
                    }
                    retry.wait().await;
                    self.enabled().await;
                }
                losses::withdraw(cluster, reader, self.partition, cursor.next..cursor.next.plus(1), read_at)
                    .await;
            }
            cursor.next = page.next;
            if !cursor.is_saved() {
                cursor.save().await?;
            }
        }
    }

    /// Waits while the workflow is disabled.
    async fn enabled(&self) {
        let mut catalog = self.resources.apps.watch();
        while self
            .resources
            .known(&self.subscription.workflow)
            .is_some_and(|known| !known.workflow.state.enabled)
        {
            changed(&mut catalog).await;
        }
    }

    /// The workflow, if it still has this subscription. Otherwise the reader is about to be cancelled.
    fn subscribed(&self, deployed: Option<Deployed>) -> Result<Deployed, EngineError> {
        let deployed = deployed.filter(|deployed| Subscription::all_of(deployed).contains(self.subscription));
        deployed.ok_or_else(|| EngineError::Conflict("the workflow has changed".to_owned()))
    }

    async fn start_runs(&self, event: &Event) -> Result<(), EngineError> {
        let deployed = self.subscribed(self.resources.known(&self.subscription.workflow))?;
        if !deployed.workflow.state.enabled {
            return Err(EngineError::Busy("the workflow is disabled".to_owned()));
        }
        if !self.resources.apps.is_current(&deployed.app) {
            // The old triggers could pass a record that the new ones want.
            return Err(EngineError::Busy("a change of the app is being loaded".to_owned()));
        }
        for trigger in &deployed.workflow.compiled.triggers {
            let stream = deployed.app.stream_of(trigger);
            if stream.is_some_and(|stream| stream.eq_ignore_ascii_case(&self.subscription.stream)) {
                self.fire(&deployed, trigger, event).await?;
            }
        }
        Ok(())
    }

    async fn fire(&self, deployed: &Deployed, trigger: &Trigger, event: &Event) -> Result<(), EngineError> {
        let (resources, workflow) = (self.resources, self.subscription.workflow.as_str());
        let host = resources.devices.settings().host_name.clone();
        let Some(outputs) = event.outputs(&trigger.kind, workflow, &host) else { return Ok(()) };
        let (partition, offset) = (self.partition.0, event.message.offset.0);
        // A restore can give an offset to another record, which then has another time.
        let key = format!(
            "$stream/{}/{partition}/{offset}/{}",
            self.subscription.since_ms, event.message.enqueued.0
        );
        let start = Start {
            app: &deployed.app,
            workflow: &deployed.workflow,
            trigger: &trigger.name,
            outputs: &outputs,
            key: Some(&key),
            wait: Duration::ZERO,
        };
        let error = match resources.handle.start(start).await {
            Err(EngineError::Invalid(error)) => error,
            outcome => return outcome.map(drop),
        };
        // The run's partition may know a newer version, in which the trigger has another name.
        if self.subscribed(resources.confirmed(workflow).await?)?.app.version != deployed.app.version {
            return Err(EngineError::Conflict("the workflow has a new version".to_owned()));
        }
        resources.handle.start_failed(start, error).await
    }

    fn report(&self, error: &EngineError) {
        let Subscription { workflow, stream, .. } = self.subscription;
        self.resources
            .failures
            .workflows
            .failed(workflow, format_args!("the records of the stream {stream:?} wait: {error}"));
    }
}

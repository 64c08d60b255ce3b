//! Reads a partition's records once for all workflows, and starts their runs.
//!
//! Invariants: each workflow has its own checkpoint, which passes a record in the entry that starts the record's runs.
//! With `collectFor`, it passes a record after its alarm is stored in the workflow's collection.
//! A record that starts nothing costs no write. A workflow that is disabled or at a limit falls behind without
//! delaying the others. A record whose trigger can't be evaluated starts a failed run.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use fleetline_expression::Value;
use fleetline_runs::CursorMove;
use fleetline_runtime::cursor::{Checkpoint, CursorStore, Start};
use fleetline_runtime::losses;
use fleetline_runtime::page::Page;
use fleetline_runtime::readers::{ReaderId, ReaderKind};
use fleetline_types::{Gaps, Offset, TimestampMs};
use fleetline_workflow::{Concurrency, Firing, Host, TriggerKind, TriggerResult};
use futures::future::join_all;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::records::{Event, hub_triggers, reads};
use super::{alarm_batches, fire};
use crate::apps::Source;
use crate::engine::commits::{Background, Submission};
use crate::engine::compute::isolated;
use crate::engine::interpreter::TurnHost;
use crate::engine::messages::{CollectedAlarm, EngineError};
use crate::engine::partition::{Partition, TriggerUpdate, changed, received};
use crate::engine::planted_bugs::Bug;
use crate::engine::resources::Deployed;
use crate::engine::start::{NewRuns, Origin, admit, capacity, start, take_first_turns};
use crate::trigger_state::RecordMark;

const READ_BYTES: u64 = 64 << 10;
const IDLE_READ_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a cursor is stored while its records start nothing, and how soon a failed subscription is retried.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// The records whose runs are submitted before the reader waits for their commit. With small records, several such
/// entries fit into a follower's 64 KiB read buffer, which stays allocated while its log caches any of them.
const MATCHES_AT_ONCE: u64 = 24;
/// The alarms that a trigger with `collectFor` hands over in one request.
const ALARMS_AT_ONCE: u64 = 256;

type Subscribers = BTreeMap<String, Subscriber>;

pub(in crate::engine) async fn run(partition: Arc<Partition>) {
    partition.resources.unpaused().await;
    let hub = partition.resources.cluster.hub();
    let mut catalog = partition.resources.apps.watch();
    let mut ended = partition.ended.subscribe();
    let mut subscribers = Subscribers::new();
    let mut reconcile_at = Some(Instant::now());
    let mut last_read = None;
    loop {
        if reconcile_at.is_some_and(|at| at <= Instant::now()) {
            catalog.mark_unchanged();
            let is_complete = reconcile(&partition, &mut subscribers).await;
            reconcile_at = (!is_complete).then(|| Instant::now() + SAVE_INTERVAL);
        }
        ended.mark_unchanged();
        let mut positions = BTreeSet::new();
        let mut is_blocked = false;
        let mut has_chores = reconcile_at.is_some();
        for subscriber in subscribers.values_mut() {
            subscriber.finish_hand_over();
            subscriber.save_if_due(&partition);
            has_chores |= subscriber.saved != subscriber.next;
            if subscriber.capacity(&partition) > 0 {
                positions.insert(subscriber.next);
            } else {
                is_blocked = true;
            }
        }
        // Workflows at different positions take turns, from the newest position to the oldest.
        let from =
            last_read.and_then(|last| positions.range(..last).next_back()).or(positions.last()).copied();
        last_read = from;
        let wait = if has_chores { SAVE_INTERVAL } else { IDLE_READ_TIMEOUT };
        let read_wait = if positions.first() == from.as_ref() { wait } else { Duration::ZERO };
        let read = partition
            .until_read(|| Page::read(&*hub, partition.id, from.unwrap_or(Offset(0)), READ_BYTES, read_wait));
        let unblocked = async {
            while !subscribers.values().any(|other| {
                other.has_handed_over()
                    || (!positions.contains(&other.next) && other.capacity(&partition) > 0)
            }) {
                changed(&mut ended).await;
            }
        };
        let page = tokio::select! {
            biased;
            () = changed(&mut catalog) => {
                reconcile_at = Some(Instant::now());
                continue;
            }
            page = read, if from.is_some() => page,
            () = unblocked, if is_blocked => continue,
            () = sleep(wait), if from.is_none() && (is_blocked || has_chores) => continue,
        };
        distribute(&partition, &mut subscribers, page).await;
    }
}

/// Passes a page to all workflows whose position is in it.
async fn distribute(partition: &Arc<Partition>, subscribers: &mut Subscribers, page: Page) {
    let (first, next, gaps) = (page.first, page.next, page.gaps.clone());
    let covered = page.asked..next;
    let mut readers: Vec<_> =
        subscribers.values_mut().filter(|subscriber| covered.contains(&subscriber.next)).collect();
    let Some(workflow) = readers.first().map(|reader| reader.workflow.clone()) else { return };
    let decode = move || page.records().filter_map(|record| Event::new(page.partition, record)).collect();
    let events: Arc<[Event]> = partition.resources.compute.run(&workflow, decode).await;
    let (events, gaps) = (&events, &gaps);
    let mut processing = Vec::new();
    for reader in &mut readers {
        processing.push(async move {
            if reader.skip_gap(partition, first, gaps).await {
                reader.process(partition, events, next).await;
            } else {
                sleep(SAVE_INTERVAL).await;
            }
        });
    }
    join_all(processing).await;
}

/// Makes the subscribers and the checkpoints match the catalog. Returns `false` if that must be tried again.
async fn reconcile(partition: &Partition, subscribers: &mut Subscribers) -> bool {
    let wanted =
        partition.resources.with_positions().into_iter().filter(|deployed| reads(deployed, partition.id));
    let mut workflows: BTreeMap<_, _> =
        wanted.map(|deployed| (deployed.workflow.id.clone(), Some(deployed))).collect();
    for (name, state) in &partition.state.lock().workflows {
        if state.triggers.stream_since_ms.is_some() {
            workflows.entry(name.clone()).or_default();
        }
    }
    let source = Source::of_partition(partition.id);
    let mut changes = Vec::new();
    for (name, deployed) in workflows {
        match (subscribers.remove(&name), deployed) {
            (Some(old), Some(deployed))
                if old.since_ms == deployed.workflow.state.start_of(&source).since_ms =>
            {
                subscribers.insert(name, Subscriber { deployed, ..old });
            }
            (old, deployed) => changes.push(async move {
                if old.is_some() {
                    // The checkpoint must not be read or deleted while a move of it is in flight.
                    received(partition.submit(Submission::default())).await;
                }
                (subscribe(partition, &name, deployed).await, name)
            }),
        }
    }
    let mut is_complete = true;
    for (result, name) in join_all(changes).await {
        match result {
            Ok(subscriber) => subscribers.extend(subscriber.map(|subscriber| (name, subscriber))),
            Err(error) => {
                partition.state.lock().workflow(&name).report.last_error =
                    Some(format!("the trigger couldn't start: {error}"));
                is_complete = false;
            }
        }
    }
    is_complete
}

pub(super) fn group(workflow: &str) -> String {
    format!("$workflow/{workflow}")
}

/// Claims and positions a workflow's checkpoint, or deletes it if the workflow no longer reads the partition.
async fn subscribe(
    partition: &Partition,
    name: &str,
    known: Option<Deployed>,
) -> Result<Option<Subscriber>, EngineError> {
    let resources = &partition.resources;
    let stored_since_ms = partition.state.lock().workflow(name).triggers.stream_since_ms;
    let source = Source::of_partition(partition.id);
    let continues =
        |deployed: &Deployed| Some(deployed.workflow.state.start_of(&source).since_ms) == stored_since_ms;
    let deployed = match known.filter(continues) {
        Some(known) => Some(known),
        // An outdated catalog must not move or delete a checkpoint.
        None => resources.confirmed(name).await?.filter(|deployed| reads(deployed, partition.id)),
    };
    let mut checkpoint = Checkpoint::new(&*resources.cluster, &group(name), partition.id, partition.term);
    let mut stored = checkpoint.load().await?;
    let Some(deployed) = deployed else {
        checkpoint.forget(&*resources.devices).await?;
        partition.state.lock().workflow(name).position = None;
        received(partition.submit_with(
            Submission::default(),
            name,
            TriggerUpdate::Stream { since_ms: None },
        ))
        .await;
        return Ok(None);
    };
    let start = deployed.workflow.state.start_of(&source);
    let next = if let Some(stored) = stored.filter(|_| continues(&deployed)) {
        stored
    } else {
        let from = Start::At(TimestampMs(start.first_ms()));
        let mut next = from.resolve(&*resources.cluster, partition.id).await?;
        if start.from_ms.is_none() {
            // The previous version may have read on for a moment. Its records must not start runs again.
            next = next.max(stored.unwrap_or(next));
        } else if stored > Some(next) {
            // A checkpoint never moves back.
            checkpoint.forget(&*resources.devices).await?;
            stored = checkpoint.load().await?;
        }
        let cursor = Some(CursorMove { group: group(name), first: stored.unwrap_or(next).0, next: next.0 });
        let update = TriggerUpdate::Stream { since_ms: Some(start.since_ms) };
        received(partition.submit_with(Submission { cursor, ..Submission::default() }, name, update)).await;
        next
    };
    partition.state.lock().workflow(name).report.last_error = None;
    Ok(Some(Subscriber {
        workflow: name.into(),
        deployed,
        since_ms: start.since_ms,
        next,
        saved: next,
        saved_at: Instant::now(),
        saving: Background::default(),
        hand_over: None,
    }))
}

/// A workflow that reads the partition.
struct Subscriber {
    workflow: Arc<str>,
    deployed: Deployed,
    /// When the workflow last started over in this partition.
    since_ms: u64,
    /// The first record that hasn't been processed.
    next: Offset,
    /// The checkpoint after all submitted moves.
    saved: Offset,
    saved_at: Instant,
    saving: Background,
    /// The receipt for alarms on their way to the collection, and the position after them.
    hand_over: Option<(oneshot::Receiver<()>, Offset)>,
}

/// A record that meets a trigger's conditions.
struct Match {
    offset: Offset,
    enqueued: TimestampMs,
    origin: Origin,
    /// The firings of triggers with `oneRunPerDevice`, to which the origin's key belongs.
    keyed: Vec<Firing>,
    others: Vec<Firing>,
}

impl Match {
    /// Whether it has only failed runs.
    fn has_failed(&self) -> bool {
        self.keyed.is_empty() && self.others.iter().all(|firing| firing.result != TriggerResult::Fired)
    }
}

impl Subscriber {
    /// Records wait in the stream, so no runs need to be queued.
    fn concurrency(&self) -> Option<Concurrency> {
        let runs =
            hub_triggers(&self.deployed).filter_map(|trigger| Some(trigger.concurrency?.runs)).min()?;
        Some(Concurrency { runs, waiting: 0 })
    }

    /// How many records with runs it can take at once. It is 0 while a change of the app is being loaded, because the old
    /// triggers could pass records that the new ones want.
    fn capacity(&self, partition: &Partition) -> u64 {
        let is_current = partition.resources.apps.is_current(&self.deployed.app);
        if !self.deployed.workflow.state.enabled || !is_current || self.hand_over.is_some() {
            return 0;
        }
        if self.collects() {
            // Only a failed trigger starts a run here.
            return capacity(partition, &mut partition.state.lock(), &self.workflow, None)
                .map_or(0, |_| ALARMS_AT_ONCE);
        }
        let free = capacity(partition, &mut partition.state.lock(), &self.workflow, self.concurrency());
        free.unwrap_or(0).min(MATCHES_AT_ONCE)
    }

    /// A trigger with `collectFor` is its workflow's only trigger.
    fn collects(&self) -> bool {
        self.deployed.workflow.compiled.triggers.first().is_some_and(|trigger| trigger.collect_ms().is_some())
    }

    /// Sends alarms to the collection in the background, because its partition may be unavailable.
    fn begin_hand_over(&mut self, partition: &Arc<Partition>, matches: Vec<Match>, next: Offset) {
        let alarm = |Match { offset, enqueued, others, .. }| {
            let record = RecordMark { since_ms: self.since_ms, offset: offset.0, enqueued_ms: enqueued.0 };
            let body = others.first()?.outputs["body"]["alarms"].items().first()?.to_json().into();
            Some(CollectedAlarm { record, body })
        };
        let alarms = matches.into_iter().filter_map(alarm).collect();
        self.hand_over = Some((alarm_batches::hand_over(partition, &self.deployed, alarms), next));
    }

    fn has_handed_over(&self) -> bool {
        self.hand_over.as_ref().is_some_and(|(receipt, _)| !receipt.is_empty())
    }

    fn finish_hand_over(&mut self) {
        if let Some((_, next)) = self.hand_over.take_if(|(receipt, _)| receipt.try_recv().is_ok()) {
            self.next = self.next.max(next);
        }
    }

    fn move_to(&self, next: Offset) -> Submission {
        let cursor = CursorMove { group: group(&self.workflow), first: self.saved.0, next: next.0 };
        Submission { cursor: Some(cursor), ..Submission::default() }
    }

    fn mark_saved(&mut self, next: Offset) {
        self.saved = next;
        self.saved_at = Instant::now();
    }

    fn save_if_due(&mut self, partition: &Partition) {
        partition.state.lock().workflow(&self.workflow).position = Some(self.next);
        if self.saved != self.next && self.saved_at.elapsed() >= SAVE_INTERVAL {
            let submission = self.move_to(self.next);
            if self.saving.submit_if_idle(|| partition.submit(submission)) {
                self.mark_saved(self.next);
            }
        }
    }

    /// Passes the records before `first`, which are deleted or lost, once that loss is stored. Returns whether it can go on.
    async fn skip_gap(&mut self, partition: &Partition, first: Offset, gaps: &Gaps) -> bool {
        if gaps.count(self.next..first) == 0 {
            return true;
        }
        let reader = ReaderId::new(ReaderKind::Workflow, &self.workflow);
        let stored =
            losses::record(&*partition.resources.cluster, &reader, partition.id, self.next..first).await;
        match &stored {
            Ok(()) => self.next = first,
            Err(error) => {
                let cause = format_args!("the loss of its records can't be stored: {error}");
                partition.resources.failures.stalls.failed(&*self.workflow, cause);
            }
        }
        stored.is_ok()
    }

    /// Processes the records up to `end`, or until the workflow reaches a limit.
    async fn process(&mut self, partition: &Arc<Partition>, events: &Arc<[Event]>, end: Offset) {
        while self.next < end {
            let limit = self.capacity(partition) as usize;
            if limit == 0 {
                return;
            }
            let first = events.partition_point(|event| event.message.offset < self.next);
            let (shared, deployed, page) = (partition.clone(), self.deployed.clone(), events.clone());
            let job = move || evaluate(&shared, &deployed, &page[first..], limit);
            let (mut matches, mut rest) = partition.resources.compute.run(&self.workflow, job).await;
            if let Some(has_failed) = matches.first().filter(|_| self.collects()).map(Match::has_failed) {
                // Alarms and failed runs move the checkpoint in different ways, so they take turns.
                if let Some(change) = matches.iter().position(|other| other.has_failed() != has_failed) {
                    rest = Some(matches[change].offset);
                    matches.truncate(change);
                }
                if !has_failed {
                    return self.begin_hand_over(partition, matches, rest.unwrap_or(end));
                }
            }
            let refused = self.start_runs(partition, events, matches).await;
            self.next = refused.or(rest).unwrap_or(end);
        }
    }

    /// Starts runs and waits for their commit. Returns the offset of the first record that a limit has refused.
    async fn start_runs(
        &mut self,
        partition: &Arc<Partition>,
        events: &[Event],
        matches: Vec<Match>,
    ) -> Option<Offset> {
        // The rows don't have the keys of uncommitted runs.
        let mut seen_keys = BTreeSet::new();
        let mut admitted = VecDeque::new();
        let mut refused = None;
        for found in matches {
            // A failed run ends at once, so it waits for no other run.
            let concurrency = self.concurrency().filter(|_| !found.has_failed());
            let Match { offset, enqueued, mut origin, keyed: mut firings, others } = found;
            if !origin.key.is_empty()
                && (!seen_keys.insert(origin.key.clone())
                    || self.arrived_during_run(partition, &origin.key, enqueued).await)
            {
                firings.clear();
                origin.key.clear();
            }
            firings.extend(others);
            if firings.is_empty() {
                continue;
            }
            // Behind a limit, records are read after the run has ended, so even a stateless run must leave its end.
            origin.detail.keeps_key = concurrency.is_some();
            let mut new = NewRuns::new(self.workflow.clone(), concurrency);
            new.add_firings(partition, &self.deployed, &origin, firings);
            let Ok(admission) = admit(partition, new, Submission::default()) else {
                refused = Some(offset);
                break;
            };
            admitted.push_back((Offset(offset.0 + 1), admission));
        }
        let mut last_receipt = None;
        while !admitted.is_empty() {
            for (next, turns) in take_first_turns(partition, &self.workflow, &mut admitted).await {
                if Bug::CursorMovesWithoutRun.is_planted() {
                    received(partition.submit(self.move_to(next))).await;
                    self.mark_saved(next);
                }
                last_receipt =
                    Some(match turns.submit(partition, &self.workflow, self.move_to(next).cursor, None) {
                        Ok(receipt) => receipt,
                        Err(error) => self.start_failed_run(partition, events, next, &error).await,
                    });
                self.mark_saved(next);
            }
        }
        if let Some(receipt) = last_receipt {
            received(receipt).await;
        }
        refused
    }

    /// Keeps the record before `next`, whose runs don't fit into one entry. Returns the receipt.
    async fn start_failed_run(
        &self,
        partition: &Arc<Partition>,
        events: &[Event],
        next: Offset,
        error: &str,
    ) -> oneshot::Receiver<()> {
        let host = partition.resources.devices.settings().host_name.clone();
        let event = events.iter().rfind(|event| event.message.offset < next);
        let firings: Vec<Firing> = hub_triggers(&self.deployed)
            .filter_map(|trigger| {
                Some(trigger.failed(event?.outputs(&trigger.kind, &self.workflow, &host)?, error))
            })
            .take(1)
            .collect();
        let origin =
            Origin { device: event.and_then(Event::device).unwrap_or_default(), ..Origin::default() };
        loop {
            let mut new = NewRuns::new(self.workflow.clone(), None);
            new.add_firings(partition, &self.deployed, &origin, firings.clone());
            if let Ok(receipt) = start(partition, new, self.move_to(next), None).await {
                return receipt;
            }
            sleep(SAVE_INTERVAL).await;
        }
    }

    /// Whether the key's newest run is live, or has ended after a record was stored.
    async fn arrived_during_run(&self, partition: &Partition, key: &str, enqueued: TimestampMs) -> bool {
        let newest = partition.until_read(|| partition.runs.by_key(&self.workflow, key)).await;
        // A run that ended before the trigger started over must not suppress records that are replayed.
        let since_ms = enqueued.0.max(self.since_ms);
        newest.is_some_and(|head| !head.status().has_ended() || head.updated_ms > since_ms)
    }
}

/// Evaluates triggers for one time slice, or until `limit` runs are found. Also returns the first offset that is left.
fn evaluate(
    partition: &Partition,
    deployed: &Deployed,
    events: &[Event],
    limit: usize,
) -> (Vec<Match>, Option<Offset>) {
    let workflow = &deployed.workflow;
    let settings = partition.resources.devices.settings();
    let mut host = TurnHost::new(&partition.resources, Some(deployed), partition.now_ms());
    let triggers: Vec<_> = hub_triggers(deployed).collect();
    let mut matches = Vec::new();
    let mut runs = 0;
    let mut events = events.iter();
    for event in events.by_ref() {
        let mut found = Match {
            offset: event.message.offset,
            enqueued: event.message.enqueued,
            origin: Origin::default(),
            keyed: Vec::new(),
            others: Vec::new(),
        };
        for trigger in &triggers {
            let outputs = isolated(|| Ok(event.outputs(&trigger.kind, &workflow.id, &settings.host_name)));
            let firings = match outputs {
                Ok(Some(outputs)) => fire(deployed, trigger, outputs, &mut host),
                Ok(None) => continue,
                Err(error) => vec![trigger.failed(Value::Null, &error)],
            };
            runs += firings.len();
            let is_keyed = matches!(trigger.kind, TriggerKind::Hub { one_run_per_device: true, .. });
            for firing in firings {
                // A failed trigger must not keep the device's next record from starting a run.
                if is_keyed && firing.result == TriggerResult::Fired {
                    found.origin.key = format!("device:{}", String::from_utf8_lossy(event.message.key()));
                    found.keyed.push(firing);
                } else {
                    found.others.push(firing);
                }
            }
        }
        if !found.keyed.is_empty() || !found.others.is_empty() {
            found.origin.device = event.device().unwrap_or_default();
            matches.push(found);
        }
        if runs >= limit || host.should_yield() {
            break;
        }
    }
    (matches, events.next().map(|event| event.message.offset))
}

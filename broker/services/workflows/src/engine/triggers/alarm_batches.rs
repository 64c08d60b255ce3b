//! Collects the alarms of all partitions for a trigger with `collectFor`, and starts one run for them.
//!
//! Each partition's reader (`streams`) hands its alarms to the partition of the workflow's name, which stores them in the
//! workflow's trigger state.
//!
//! Invariants:
//! 1. Each alarm counts once. A reader repeats its alarms until they are stored, and the collection ignores known records.
//! 2. A collection is emptied in the entry that starts its run.

use std::sync::Arc;
use std::time::Duration;

use fleetline_expression::Value;
use fleetline_runtime::retry::Retry;
use fleetline_workflow::Concurrency;
use fleetline_workflow::connectors::HubTrigger;
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::start_runs;
use crate::apps::kind_of_records;
use crate::engine::commits::Submission;
use crate::engine::messages::{CollectRequest, CollectedAlarm, EngineError};
use crate::engine::partition::{Partition, TriggerUpdate, received};
use crate::engine::resources::Deployed;
use crate::engine::start::capacity;
use crate::engine::stored::{pack, unpack};
use crate::trigger_state::{Collection, RecordMark};

/// Further alarms are only counted.
const LISTED_MAX: u64 = 250;
const LIST_BYTES_MAX: usize = 256 << 10;
/// How often the collections with alarms are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const RETRY: Retry = Retry::backoff(Duration::from_millis(50), Duration::from_secs(5));

impl Collection {
    fn add(&mut self, source: u32, mut alarms: Vec<CollectedAlarm>, now_ms: u64) {
        if let Some(last) = self.last_records.get(&source) {
            alarms.retain(|alarm| !last.covers(alarm.record));
        }
        let Some(newest) = alarms.last() else { return };
        self.last_records.insert(source, newest.record);
        if self.count == 0 {
            self.opened_ms = now_ms;
        }
        if self.listed == self.count {
            let mut list = unpack(&self.list).unwrap_or_default().to_vec();
            for CollectedAlarm { body, .. } in &alarms {
                if self.listed == LISTED_MAX || list.len() + body.len() >= LIST_BYTES_MAX {
                    break;
                }
                list.extend_from_slice(body);
                list.push(b'\n');
                self.listed += 1;
            }
            self.list = pack(&list);
        }
        self.count += alarms.len() as u64;
    }

    fn alarms(&self) -> Vec<Value> {
        let list = unpack(&self.list).unwrap_or_default();
        list.split(|byte| *byte == b'\n').filter_map(|line| Value::from_json(line).ok()).collect()
    }
}

impl RecordMark {
    /// Whether a reader that has come this far has passed `other`.
    fn covers(self, other: RecordMark) -> bool {
        self.since_ms == other.since_ms
            && other.offset <= self.offset
            && other.enqueued_ms <= self.enqueued_ms
    }
}

/// Sends alarms to their workflow's collection until they are stored, or until the receipt is dropped.
pub(super) fn hand_over(
    partition: &Arc<Partition>,
    deployed: &Deployed,
    alarms: Vec<CollectedAlarm>,
) -> oneshot::Receiver<()> {
    let request = CollectRequest {
        workflow: deployed.workflow.id.clone(),
        version: deployed.app.version,
        incarnation: deployed.incarnation(),
        source: partition.id.0,
        alarms,
    };
    let (mut sender, receipt) = oneshot::channel();
    let shared = partition.clone();
    partition.spawn(async move {
        let send = async {
            let mut retry = RETRY;
            let mut failure = shared.resources.failures.workflows.attempts(&request.workflow);
            while let Err(error) = shared.resources.handle.collect(request.clone()).await {
                failure.failed(format_args!("its alarms can't be collected: {error}"));
                retry.wait().await;
            }
        };
        tokio::select! {
            biased;
            () = sender.closed() => return,
            () = send => {}
        }
        let _ = sender.send(());
        shared.ended.send_replace(());
    });
    receipt
}

/// Stores the alarms that a reader has handed over.
pub(in crate::engine) async fn add(
    partition: &Partition,
    request: CollectRequest,
) -> Result<(), EngineError> {
    let CollectRequest { workflow, version, incarnation, source, alarms } = request;
    partition.check_disk()?;
    let is_same = |known: &Deployed| known.incarnation() == incarnation && known.app.version == version;
    let known = match partition.resources.known(&workflow).filter(is_same) {
        Some(known) => Some(known),
        // An outdated version may lack `collectFor`, and would start a run for each alarm.
        None => Box::pin(partition.resources.confirmed(&workflow)).await?,
    };
    if known.is_none_or(|known| known.incarnation() != incarnation) {
        return Err(EngineError::NotFound(format!("workflow {workflow} does not exist")));
    }
    let collecting = partition.collecting.lock().await;
    let mut collection = stored(partition, &workflow);
    collection.add(source, alarms, partition.now_ms());
    // Known alarms wait for a commit too, because their first commit may still be in flight.
    let receipt =
        partition.submit_with(Submission::default(), &workflow, TriggerUpdate::Collection(collection));
    drop(collecting);
    partition.collected.notify_one();
    received(receipt).await;
    Ok(())
}

fn stored(partition: &Partition, workflow: &str) -> Collection {
    let state = partition.state.lock();
    state.workflows.get(workflow).and_then(|state| state.triggers.collection.clone()).unwrap_or_default()
}

/// Starts the runs of the partition's collections when their periods have passed.
pub(in crate::engine) async fn run(partition: Arc<Partition>) {
    let resources = &partition.resources;
    loop {
        resources.unpaused().await;
        let mut open = Vec::new();
        for (name, state) in &partition.state.lock().workflows {
            if state.triggers.collection.as_ref().is_some_and(|collection| collection.count > 0) {
                open.push(name.clone());
            }
        }
        if open.is_empty() {
            partition.collected.notified().await;
            continue;
        }
        // A disabled workflow keeps its alarms.
        let is_ready =
            |known: &Deployed| known.workflow.state.enabled && resources.apps.is_current(&known.app);
        for workflow in open {
            if let Some(deployed) = resources.known(&workflow).filter(is_ready)
                && let Some(receipt) = start_if_due(&partition, deployed).await
            {
                received(receipt).await;
            }
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Returns the receipt if it has emptied the collection. At a limit of the workflow, the collection keeps growing.
async fn start_if_due(partition: &Arc<Partition>, deployed: Deployed) -> Option<oneshot::Receiver<()>> {
    let workflow = deployed.workflow.clone();
    let _collecting = partition.collecting.lock().await;
    let collection = stored(partition, &workflow.id);
    let emptied = || {
        let last_records = collection.last_records.clone();
        TriggerUpdate::Collection(Collection { last_records, ..Collection::default() })
    };
    let mut triggers = workflow.compiled.triggers.iter().enumerate();
    let Some((index, trigger)) =
        triggers.find(|(_, trigger)| kind_of_records(&trigger.kind) == Some(HubTrigger::Alarm))
    else {
        return Some(partition.submit_with(Submission::default(), &workflow.id, emptied()));
    };
    // A time that is far ahead came from a wrong clock, and must not hold the alarms back.
    if partition.now_ms().abs_diff(collection.opened_ms) < trigger.collect_ms().unwrap_or(0) {
        return None;
    }
    let concurrency = trigger.concurrency.map(|limit| Concurrency { runs: limit.runs, waiting: 0 });
    capacity(partition, &mut partition.state.lock(), &workflow.id, concurrency).ok()?;
    let mut bodies = collection.alarms();
    // After a deployment has removed the option, each alarm gets its own run.
    if trigger.collect_ms().is_some() {
        let count = Value::Int(collection.count as i64);
        bodies = vec![Value::object([("count", count), ("alarms", bodies.into_iter().collect())])];
    }
    let events = bodies.into_iter().map(|body| Value::object([("body", body)])).collect();
    start_runs(partition, (&deployed, index), events, concurrency, || Some(emptied())).await.ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn alarm(since_ms: u64, offset: u64, enqueued_ms: u64, bytes: usize) -> CollectedAlarm {
        let body = format!("\"{}\"", "x".repeat(bytes)).into();
        CollectedAlarm { record: RecordMark { since_ms, offset, enqueued_ms }, body }
    }

    #[test]
    fn a_record_counts_again_only_after_a_restore_or_in_a_replay() {
        let mut collection = Collection::default();
        for (source, alarms, count) in [
            (0, vec![alarm(1, 5, 50, 1), alarm(1, 6, 60, 1)], 2),
            (0, vec![alarm(1, 5, 50, 1), alarm(1, 6, 60, 1), alarm(1, 7, 60, 1)], 3),
            (1, vec![alarm(1, 5, 50, 1)], 4),
            (0, vec![alarm(1, 6, 90, 1)], 5),
            (0, vec![alarm(2, 5, 50, 1)], 6),
        ] {
            collection.add(source, alarms, 0);
            assert_eq!((collection.count, collection.alarms().len() as u64), (count, count));
        }
    }

    #[test]
    fn large_alarms_end_the_list_early() {
        let mut collection = Collection::default();
        for (offset, bytes) in (0..).zip([100_000, 100_000, 100_000, 1]) {
            collection.add(0, vec![alarm(1, offset, 1, bytes)], 0);
        }
        assert_eq!((collection.count, collection.alarms().len()), (4, 2));
    }
}

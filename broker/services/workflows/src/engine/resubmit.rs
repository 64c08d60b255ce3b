//! Starts the successor of an earlier run, and links both runs.
//!
//! Invariants:
//! 1. A run names its successor for as long as the run itself is stored, whatever happens to the successor.
//! 2. The runs that follow from one trigger event form a chain, in which only the newest run has no successor.
//!
//! A successor is normally in its predecessor's partition, and one entry stores it with the link. A concurrency limit can
//! put it elsewhere. The link then follows in a second entry, and until then the successor is found by its key.

use std::sync::Arc;
use std::time::Duration;

use fleetline_runs::{Link, RunHead, RunId};
use fleetline_workflow::Run;

use super::child_runs;
use super::commits::Submission;
use super::messages::{Answer, EngineError, Operation, StartRequest};
use super::partition::{Partition, received};
use super::requests::{KeyLock, build, enabled, reserve};
use super::start::{NewRuns, Origin, start};
use super::stored::{self, Detail};

/// The key of a successor is this prefix and the ID of the resubmitted run.
const KEY_PREFIX: &str = "resubmit:";

/// The run that was resubmitted to start this run.
pub(crate) fn predecessor(head: &RunHead) -> Option<RunId> {
    // Users choose the whole key of a Durable Functions instance.
    head.key
        .strip_prefix(KEY_PREFIX)
        .filter(|_| !stored::has_own_decider(&head.workflow))
        .and_then(RunId::parse)
}

pub(super) async fn execute(
    partition: &Arc<Partition>,
    mut request: StartRequest,
    old: RunId,
) -> Result<Answer, EngineError> {
    let mut to_link = Vec::new();
    request.key = format!("{KEY_PREFIX}{old}");
    let _key_lock = KeyLock::acquire(partition, &request).await;
    let head = partition.resources.handle.head(old).await?;
    if request.once && is_parent_resubmitted(partition, &head).await? {
        return Ok(Answer::default());
    }
    let linked = head.successor;
    let keyed = partition.runs.by_key(&request.workflow, &request.key).await?.map(|head| head.id);
    match linked.or(keyed) {
        Some(_) if request.once && linked.is_some() => return Ok(Answer::default()),
        Some(successor) if request.once => {
            return link_elsewhere(partition, Link { run: old, successor }).await.map(|()| Answer::default());
        }
        Some(successor) => to_link.extend(end_of_chain(partition, successor).await?),
        None => {}
    }
    to_link.push(old);
    let new = successor_of(partition, request, old).await?;
    let Some(successor) = new.runs.first().map(|run| run.head.id) else { return Ok(Answer::default()) };
    let (links, elsewhere): (Vec<Link>, Vec<Link>) = to_link
        .into_iter()
        .map(|run| Link { run, successor })
        .partition(|link| link.run.partition() == partition.id);
    received(start(partition, new, Submission { links, ..Submission::default() }, None).await?).await;
    for link in elsewhere {
        link_elsewhere(partition, link).await?;
    }
    Ok(Answer { runs: vec![successor], ..Answer::default() })
}

/// The successor of a parent calls the child workflow itself.
async fn is_parent_resubmitted(partition: &Partition, child: &RunHead) -> Result<bool, EngineError> {
    let Some(parent) = child_runs::parent(child) else { return Ok(false) };
    let parent = partition.resources.handle.runs(parent.partition()).head(parent).await?;
    Ok(parent.is_some_and(|parent| parent.successor.is_some()))
}

/// The newest run that follows from `run`, unless a run on the way was deleted.
async fn end_of_chain(partition: &Partition, mut run: RunId) -> Result<Option<RunId>, EngineError> {
    // A successor is always started after the runs that name it, so there is no cycle.
    while let Some(head) = partition.resources.handle.runs(run.partition()).head(run).await? {
        match head.successor {
            Some(next) => run = next,
            None => return Ok(Some(run)),
        }
    }
    Ok(None)
}

async fn link_elsewhere(partition: &Partition, Link { run, successor }: Link) -> Result<(), EngineError> {
    let linked = partition.resources.handle.tell(run, Operation::Link(successor), Duration::ZERO).await;
    linked.map(drop).map_err(|error| {
        EngineError::Unknown(format!(
            "run {successor} has started, but run {run} may not name it yet: {error}"
        ))
    })
}

async fn successor_of(
    partition: &Arc<Partition>,
    request: StartRequest,
    old: RunId,
) -> Result<NewRuns, EngineError> {
    let deployed = enabled(partition, &request).await?;
    let _memory = reserve(partition, &partition.resources.handle.head(old).await?).await;
    let journal = partition.resources.handle.read(old).await?;
    if journal.head.workflow != request.workflow {
        return Err(EngineError::no_run(old));
    }
    let plan = partition.resources.handle.plan(&journal.head).await?;
    build(partition, request.workflow.as_str().into(), move |partition, new| {
        let is_of_alarms = Detail::of(&journal.head).is_of_alarms;
        let detail =
            Detail { is_of_alarms, removes_notes: is_of_alarms, keeps_key: true, ..Detail::default() };
        let origin = Origin { key: request.key, device: journal.head.device, detail };
        let firing = Run::fold(plan.clone(), &journal.turns).map_err(stored::damaged)?.firing().clone();
        let current = &deployed.workflow;
        new.concurrency = current.compiled.trigger(&firing.trigger).and_then(|trigger| trigger.concurrency);
        let Some(action) = &request.from_action else {
            new.add_firings(partition, &deployed, &origin, vec![firing]);
            return Ok(());
        };
        let head = new.head(partition, &origin);
        let (id, now_ms) = (head.id.to_string(), head.updated_ms as i64);
        let run = if request.uses_current {
            let version =
                (current.compiled.plan.clone(), &*current.version.to_string(), &*current.compiled.secrets);
            Run::resubmit_corrected(plan, &journal.turns, version, action, &id, now_ms)?
        } else {
            Run::resubmit_from(plan, &journal.turns, action, &id, now_ms)?
        };
        new.add(partition, &deployed, &origin, head, run);
        Ok(())
    })
    .await
}

//! Starts the successor of an earlier run, and links both runs.
//!
//! Invariants:
//! 1. A run names its successor for as long as the run itself is stored, whatever happens to the successor.
//! 2. The runs that follow from one trigger event form a chain, in which only the newest run has no successor.
//!
//! A successor is normally in its predecessor's partition, and one entry stores it with the link. A concurrency limit can
//! put it elsewhere. The link then follows in a second entry, and until then the successor is found by its key.
//!
//! Not here: whether a successor has taken over its predecessor's work (`takeover`).

use std::sync::Arc;
use std::time::Duration;

use fleetline_runs::{Link, RunId};
use fleetline_workflow::Run;

use super::commits::Submission;
use super::interpreter::TurnHost;
use super::messages::{Answer, EngineError, Operation, StartRequest};
use super::partition::{Partition, received};
use super::requests::{KeyLock, enabled, reserve};
use super::start::{NewRuns, Origin, build, start};
use super::stored::{self, Detail};
use super::takeover::{self, KEY_PREFIX};

pub(super) async fn execute(
    partition: &Arc<Partition>,
    mut request: StartRequest,
    old: RunId,
) -> Result<Answer, EngineError> {
    request.key = format!("{KEY_PREFIX}{old}");
    let _key_lock = KeyLock::acquire(partition, &request).await;
    let handle = &partition.resources.handle;
    let mut head = handle.head(old).await?;
    let keyed = partition.runs.by_key(&request.workflow, &request.key).await?.map(|head| head.id);
    if let Some(successor) = keyed.filter(|keyed| Some(*keyed) > head.successor) {
        link_elsewhere(partition, Link { run: old, successor }).await?;
        head.successor = Some(successor);
    }
    if request.once
        && (takeover::has_happened(handle, &head).await?
            || takeover::has_happened_through_parent(handle, &head).await?)
    {
        return Ok(Answer::default());
    }
    let newest = match head.successor {
        Some(successor) => end_of_chain(partition, successor).await?,
        None => None,
    };
    let to_link = newest.into_iter().chain([old]);
    let new = successor_of(partition, request, old, newest.or(head.successor)).await?;
    let runs: Vec<RunId> = new.runs.iter().map(|run| run.head.id).collect();
    let Some(&successor) = runs.first() else { return Ok(Answer::default()) };
    let (links, elsewhere): (Vec<Link>, Vec<Link>) =
        to_link.map(|run| Link { run, successor }).partition(|link| link.run.partition() == partition.id);
    received(start(partition, new, Submission { links, ..Submission::default() }, None).await?).await;
    for link in elsewhere {
        link_elsewhere(partition, link).await?;
    }
    Ok(Answer { runs, ..Answer::default() })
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
    earlier_attempt: Option<RunId>,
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
        let detail = Detail {
            is_of_alarms,
            removes_notes: is_of_alarms,
            keeps_key: true,
            earlier_attempt,
            ..Detail::default()
        };
        let mut origin = Origin { key: request.key, device: journal.head.device, detail };
        let earlier = Run::fold(plan.clone(), &journal.turns).map_err(stored::damaged)?;
        let (current, name) = (&deployed.workflow, &earlier.firing().trigger);
        let mut host = TurnHost::new(&partition.resources, Some(&deployed), partition.now_ms());
        // A workflow's only trigger may have been renamed.
        let only = current.compiled.triggers.first().filter(|_| current.compiled.triggers.len() == 1);
        let trigger = current.compiled.trigger(name).or(only);
        new.concurrency = trigger.and_then(|trigger| trigger.concurrency);
        let Some(action) = &request.from_action else {
            let firings = if earlier.has_failed_trigger() {
                let trigger = trigger.ok_or_else(|| format!("the current version has no trigger {name}"))?;
                trigger.fire_again(&current.compiled.plan, &earlier, &mut host)?
            } else {
                vec![earlier.firing().clone()]
            };
            new.add_firings(partition, &deployed, &origin, firings);
            return Ok(());
        };
        drop(earlier);
        let head = new.head(partition, &origin);
        let (id, now_ms) = (head.id.to_string(), head.updated_ms as i64);
        let run = if request.uses_current {
            let (corrected, version) = (current.compiled.plan.clone(), current.version.to_string());
            Run::resubmit_corrected(
                plan,
                &journal.turns,
                (corrected, &version, &mut host),
                action,
                &id,
                now_ms,
            )?
        } else {
            Run::resubmit_from(plan, &journal.turns, action, &id, now_ms)?
        };
        origin.detail.kept_child_calls = run.child_calls();
        new.add(partition, &deployed, &origin, head, run);
        Ok(())
    })
    .await
}

//! Decides whether a successor has taken over a run's work. Bulk resubmission skips such a run, and it is no open failure.
//!
//! A link never goes away, so this follows the links when it is asked. A successor takes over while it is live, and when it has
//! succeeded, failed or been deleted. A failed successor is then the open failure. A cancelled successor hands the work back.
//!
//! Invariant: of the runs that follow from one trigger event, at most one failed run is open.

use fleetline_runs::{RunFilter, RunHead, RunId, RunStatus};
use fleetline_workflow::CallId;
use futures::future::join_all;

use super::child_runs;
use super::handle::{Handle, RunPage};
use super::messages::EngineError;
use super::stored::{self, Detail};

/// The runs whose successors are read at a time.
const PAGE: u32 = 250;
/// How many such pages one request examines.
const PAGES_MAX: usize = 40;
/// The key of a successor is this prefix and the ID of the resubmitted run.
pub(super) const KEY_PREFIX: &str = "resubmit:";

/// The run that was resubmitted to start this run.
pub(crate) fn predecessor(head: &RunHead) -> Option<RunId> {
    // Users choose the whole key of a Durable Functions instance.
    head.key
        .strip_prefix(KEY_PREFIX)
        .filter(|_| !stored::has_own_decider(&head.workflow))
        .and_then(RunId::parse)
}

async fn find(handle: &Handle, run: RunId) -> Result<Option<RunHead>, EngineError> {
    Ok(handle.runs(run.partition()).head(run).await?)
}

/// Whether a run was stopped from outside. A run whose `Terminate` action cancels it has done its work.
fn was_stopped(head: &RunHead) -> bool {
    head.status() == RunStatus::Cancelled && !Detail::of(head).has_cancelled_itself
}

fn has_failed(head: &RunHead) -> bool {
    matches!(head.status(), RunStatus::Failed | RunStatus::TimedOut)
}

/// The run to which the newest run of a chain hands its work back, if it does.
async fn reopened_by(handle: &Handle, mut newest: RunHead) -> Result<Option<RunHead>, EngineError> {
    if !was_stopped(&newest) {
        return Ok(None);
    }
    // A run that was resubmitted twice stays repaired if the second attempt is cancelled.
    let mut earlier = Detail::of(&newest).earlier_attempt;
    while let Some(run) = earlier {
        match find(handle, run).await? {
            Some(head) if was_stopped(&head) || has_failed(&head) => {
                earlier = Detail::of(&head).earlier_attempt
            }
            _ => return Ok(None),
        }
    }
    while let Some(run) = predecessor(&newest) {
        let Some(head) = find(handle, run).await? else { break };
        if !was_stopped(&head) || predecessor(&head).is_none() {
            return Ok(Some(head));
        }
        newest = head;
    }
    Ok(None)
}

/// Whether a successor has taken over the run's work.
pub(super) async fn has_happened(handle: &Handle, head: &RunHead) -> Result<bool, EngineError> {
    let Some(mut run) = head.successor else { return Ok(false) };
    // A successor is always started after the runs that name it, so there is no cycle.
    loop {
        let Some(successor) = find(handle, run).await?.filter(was_stopped) else { return Ok(true) };
        match successor.successor {
            Some(next) => run = next,
            None => {
                return Ok(reopened_by(handle, successor)
                    .await?
                    .is_none_or(|reopened| reopened.id != head.id));
            }
        }
    }
}

/// Whether a successor of a child's parent calls the child workflow again. It doesn't if it has kept the result of that call.
pub(super) async fn has_happened_through_parent(
    handle: &Handle,
    child: &RunHead,
) -> Result<bool, EngineError> {
    let Some((parent, call)) = child_runs::parent(child) else { return Ok(false) };
    let Some(parent) = find(handle, parent).await?.filter(|parent| parent.successor.is_some()) else {
        return Ok(false);
    };
    let plan = handle.plan(&parent).await?;
    let action = plan.action_name(CallId(call).step()).unwrap_or_default().to_lowercase();
    let mut next = parent.successor;
    while let Some(run) = next {
        let Some(successor) = find(handle, run).await? else { return Ok(true) };
        let has_kept =
            Detail::of(&successor).kept_child_calls.iter().any(|kept| kept.to_lowercase() == action);
        if !has_kept && !was_stopped(&successor) {
            return Ok(true);
        }
        next = successor.successor;
    }
    Ok(false)
}

impl Handle {
    /// Like [`Handle::list`], but a successor counts for the filter only if it has taken over. Also fills [`RunPage::reopened`].
    pub(crate) async fn list_with_takeovers(&self, mut filter: RunFilter) -> RunPage {
        let (wanted, limit) = (filter.has_successor, filter.limit.max(1) as usize);
        filter.has_successor = wanted.filter(|is_taken_over| *is_taken_over);
        let mut found = RunPage::default();
        for _ in 0..PAGES_MAX {
            let page = self.list(filter.clone()).await;
            let answers = join_all(page.runs.iter().map(|head| has_happened(self, head))).await;
            found.unavailable.extend(page.unavailable);
            found.next = page.next;
            for (head, answer) in page.runs.into_iter().zip(answers) {
                if found.runs.len() == limit {
                    found.next = found.runs.last().map(|last| last.id);
                    break;
                }
                found.unavailable.extend(head.successor.filter(|_| answer.is_err()).map(|run| run.partition));
                let is_taken_over = answer.unwrap_or(true);
                if wanted.is_none_or(|wanted| wanted == is_taken_over) {
                    found.reopened.extend(head.successor.filter(|_| !is_taken_over).map(|_| head.id));
                    found.runs.push(head);
                }
            }
            if wanted.is_none()
                || found.next.is_none()
                || found.runs.len() == limit
                || !found.unavailable.is_empty()
            {
                break;
            }
            filter = RunFilter { before: found.next, limit: PAGE, ..filter };
        }
        found.unavailable.sort_unstable();
        found.unavailable.dedup();
        found
    }

    /// The failed runs of a workflow that are open again, because their successors were cancelled. The partitions count a failure
    /// as resubmitted as soon as it has a link.
    pub(crate) async fn count_reopened(&self, workflow: &str) -> u64 {
        if stored::has_own_decider(workflow) {
            return 0;
        }
        let mut filter = RunFilter {
            workflow: workflow.to_owned(),
            statuses: vec![RunStatus::Cancelled.into()],
            has_successor: Some(false),
            limit: PAGE,
            ..RunFilter::default()
        };
        let mut count = 0;
        for _ in 0..PAGES_MAX {
            let page = self.list(filter.clone()).await;
            let is_reopening = |newest: RunHead| async move {
                let Ok(Some(head)) = reopened_by(self, newest).await else { return false };
                has_failed(&head) && head.successor.is_some() && has_happened(self, &head).await == Ok(false)
            };
            let answers = join_all(page.runs.into_iter().map(is_reopening)).await;
            count += answers.into_iter().map(u64::from).sum::<u64>();
            filter.before = page.next;
            if page.next.is_none() {
                break;
            }
        }
        count
    }
}

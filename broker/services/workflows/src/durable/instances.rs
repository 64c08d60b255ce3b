//! Starts, finds, lists and purges the orchestration instances of an app, from any node.

use std::sync::Arc;

use fleetline_functions::APP_SETTING_PREFIX;
use fleetline_hub::cluster::Cluster;
use fleetline_runs::{RunFilter, RunHead, RunId, RunStatus};
use futures::{StreamExt, stream};

use super::instance::Instance;
use super::journal::{End, Signal, Start, to_json};
use crate::engine::{EngineError, Handle, Journal};

const WORKFLOW_PREFIX: &str = "$durable/";
const ID_BYTES_MAX: usize = 256;
/// The runs that are listed at a time.
const PAGE_SIZE: u32 = 256;
/// The runs that one request reads or deletes concurrently.
pub(super) const RUNS_AT_ONCE: usize = 16;

/// The function app of an instance.
pub(super) fn app_of(head: &RunHead) -> &str {
    head.workflow.strip_prefix(WORKFLOW_PREFIX).unwrap_or_default()
}

fn workflow_of(app: &str) -> String {
    format!("{WORKFLOW_PREFIX}{app}")
}

/// Terminates and purges the instances of a deleted app. Each page is listed before the current settings are checked, and is
/// purged by its runs' IDs. A node that freezes therefore spares the instances of a new app with this name.
pub(crate) async fn purge_deleted_app(cluster: Arc<dyn Cluster>, app: &str) -> Result<(), EngineError> {
    let instances = Instances { engine: Handle::new(cluster.clone()) };
    let mut selection = Selection::default();
    loop {
        let page = instances.next_page(app, &mut selection).await?;
        cluster.latest_settings().await?;
        // A deleted app leaves an empty setting.
        if !cluster.setting(&format!("{APP_SETTING_PREFIX}{app}")).value.is_empty() {
            return Ok(());
        }
        instances.purge_page(page).await?;
        if selection.before.is_none() {
            return Ok(());
        }
    }
}

/// The number of an app's instances that haven't ended.
pub(crate) async fn count_live_instances(cluster: Arc<dyn Cluster>, app: &str) -> Result<u64, EngineError> {
    let instances = Instances { engine: Handle::new(cluster) };
    let mut selection = Selection { statuses: RunStatus::LIVE.to_vec(), ..Selection::default() };
    let mut count = 0;
    loop {
        count += instances.next_page(app, &mut selection).await?.len() as u64;
        if selection.before.is_none() {
            return Ok(count);
        }
    }
}

/// An instance as it is stored.
pub(super) struct Stored {
    pub(super) head: RunHead,
    pub(super) instance: Instance,
}

impl Stored {
    pub(super) fn of(journal: &Journal) -> Result<Stored, String> {
        let mut instance = Instance::fold(&journal.turns)?;
        // The journal doesn't record an end that the engine has forced.
        if instance.end.is_none() && journal.head.status().has_ended() {
            let reason = journal.engine_error.clone().unwrap_or_default();
            let is_cancelled = journal.head.status() == RunStatus::Cancelled;
            instance.end = Some(if is_cancelled { End::Terminated(reason) } else { End::Failed(reason) });
            instance.updated_ms = journal.head.updated_ms;
        }
        Ok(Stored { head: journal.head.clone(), instance })
    }
}

/// Selects instances. An empty field matches every instance.
#[derive(Default, PartialEq, Eq)]
pub(super) struct Selection {
    pub(super) statuses: Vec<RunStatus>,
    pub(super) id_prefix: String,
    pub(super) since_ms: Option<u64>,
    pub(super) before: Option<RunId>,
}

#[derive(Clone)]
pub(super) struct Instances {
    pub(super) engine: Handle,
}

impl Instances {
    /// Starts an instance, which replaces an ended instance with this ID.
    pub(super) async fn start(&self, app: &str, id: &str, start: &Start) -> Result<RunId, EngineError> {
        check_id(id)?;
        match self.engine.start_instance(&workflow_of(app), id, to_json(start).into()).await {
            Err(EngineError::Conflict(_)) => {
                let conflict = || EngineError::Conflict(format!("an instance with ID '{id}' already exists"));
                self.started_by(app, id, start).await?.ok_or_else(conflict)
            }
            Err(error @ EngineError::Unknown(_)) => {
                self.started_by(app, id, start).await.ok().flatten().ok_or(error)
            }
            started => started,
        }
    }

    /// The run of the instance with this ID, if this very request has started it.
    pub(super) async fn started_by(
        &self,
        app: &str,
        id: &str,
        start: &Start,
    ) -> Result<Option<RunId>, EngineError> {
        match self.get(app, id).await {
            Ok(stored) => Ok((stored.instance.start.nonce == start.nonce).then_some(stored.head.id)),
            Err(EngineError::NotFound(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub(super) async fn find(&self, app: &str, id: &str) -> Result<RunId, EngineError> {
        check_id(id)?;
        let head = self.engine.find_instance(&workflow_of(app), id).await?;
        head.map(|head| head.id)
            .ok_or_else(|| EngineError::NotFound(format!("no instance with ID '{id}' was found")))
    }

    pub(super) async fn get(&self, app: &str, id: &str) -> Result<Stored, EngineError> {
        self.read(self.find(app, id).await?).await
    }

    pub(super) async fn read(&self, run: RunId) -> Result<Stored, EngineError> {
        Stored::of(&self.engine.read(run).await?).map_err(EngineError::Unavailable)
    }

    /// Returns when the signal's effect is stored.
    pub(super) async fn signal(&self, app: &str, id: &str, signal: &Signal) -> Result<(), EngineError> {
        let run = self.find(app, id).await?;
        self.engine.signal(run, to_json(signal).into()).await.map_err(|error| match error {
            EngineError::Ended(_) => EngineError::Ended(format!("the instance '{id}' has ended")),
            EngineError::Conflict(_) => EngineError::Busy(format!(
                "the instance '{id}' has too many events that its orchestrator hasn't waited for"
            )),
            error => error,
        })
    }

    /// The next page of runs, newest first, which may be empty. Moves `selection.before`, which is `None` after the
    /// last page.
    pub(super) async fn next_page(
        &self,
        app: &str,
        selection: &mut Selection,
    ) -> Result<Vec<RunHead>, EngineError> {
        let filter = RunFilter {
            workflow: workflow_of(app),
            statuses: selection.statuses.iter().map(|status| *status as i32).collect(),
            since_ms: selection.since_ms.unwrap_or(0),
            before: selection.before,
            limit: PAGE_SIZE,
            ..RunFilter::default()
        };
        let mut page = self.engine.list(filter).await;
        if !page.unavailable.is_empty() {
            return Err(EngineError::Unavailable(format!(
                "the partitions {:?} don't answer",
                page.unavailable
            )));
        }
        selection.before = page.next;
        page.runs.retain(|head| head.key.starts_with(&selection.id_prefix));
        Ok(page.runs)
    }

    /// Deletes the selected instances, and returns their number. A live instance is terminated first.
    pub(super) async fn purge_all(&self, app: &str, mut selection: Selection) -> Result<u64, EngineError> {
        let mut count = 0;
        loop {
            let page = self.next_page(app, &mut selection).await?;
            count += self.purge_page(page).await?;
            if selection.before.is_none() {
                return Ok(count);
            }
        }
    }

    async fn purge_page(&self, page: Vec<RunHead>) -> Result<u64, EngineError> {
        let mut count = 0;
        let mut purges = stream::iter(page).map(|head| self.purge(head)).buffer_unordered(RUNS_AT_ONCE);
        while let Some(purged) = purges.next().await {
            match purged {
                Ok(()) => count += 1,
                Err(EngineError::NotFound(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(count)
    }

    async fn purge(&self, head: RunHead) -> Result<(), EngineError> {
        if !head.status().has_ended() {
            match self.engine.cancel(head.id).await {
                Ok(()) | Err(EngineError::Ended(_)) => {}
                Err(error) => return Err(error),
            }
        }
        self.engine.purge(head.id).await
    }
}

/// The packages put an ID into URLs without escaping it. IDs that start with `@` name entities.
fn check_id(id: &str) -> Result<(), EngineError> {
    let is_forbidden = |c: char| c.is_control() || matches!(c, '/' | '\\' | '#' | '?');
    if id.len() > ID_BYTES_MAX || id.starts_with('@') || id.contains(is_forbidden) {
        return Err(EngineError::Invalid(format!(
            "an instance ID has at most {ID_BYTES_MAX} bytes, doesn't start with @, and has no /, \\, #, ? or control character"
        )));
    }
    Ok(())
}

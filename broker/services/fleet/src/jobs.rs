//! Scheduled jobs (`/jobs/v2`): a twin update or a direct method for every device that matches a condition.
//!
//! | Module | Runs on | Does |
//! |---|---|---|
//! | `api`, `request` | any node | creates, shows and cancels jobs |
//! | `schedule` | the catalog's leader | starts jobs that are due, and removes old jobs |
//! | `progress` | the catalog's leader | watches each running job, and ends it |
//! | `targets` | each partition's leader | runs the job's pass, which patches twins or marks devices as waiting for a call |
//! | `calls` | each partition's leader | calls the waiting devices |
//!
//! Invariants:
//! 1. A twin is patched exactly once, and a method is called at most once.
//! 2. A job shows `cancelled` only after its pass has been stopped in every partition.
//! 3. A job from before a restore or a recovery never continues.

mod announcements;
mod api;
mod calls;
mod identities;
mod job;
mod named;
mod progress;
mod request;
mod schedule;
mod targets;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use async_trait::async_trait;
use fleetline_hub::devices::hub::AskError;
use fleetline_hub::http::mount::HttpMount;
use fleetline_runtime::health::{Finding, Outages};
use fleetline_runtime::{Codec, Service, Table};
use tokio::sync::watch;

use self::job::Job;
use crate::catalog::{Catalog, Snapshot};
use crate::fleet::Fleet;

/// The jobs by their IDs. Queries of `devices.jobs` read these documents, too.
pub(crate) const JOBS: Table<Job> = Table::new("fleet/job/", Codec::json());

/// The jobs of one node.
pub(crate) struct Jobs {
    fleet: Arc<Fleet>,
    catalog: Arc<Catalog<Job>>,
    /// The jobs that this node has found stalled while it led the catalog, by their IDs.
    stalled: Outages,
    /// The numbers of the running jobs that only wait for offline devices. Only the catalog's leader knows them.
    idle: watch::Sender<BTreeSet<u64>>,
}

impl Jobs {
    pub(crate) fn new(fleet: &Arc<Fleet>) -> Arc<Jobs> {
        Arc::new(Jobs {
            fleet: fleet.clone(),
            catalog: Catalog::new(fleet, "job", JOBS),
            stalled: progress::stalls(),
            idle: watch::Sender::new(BTreeSet::new()),
        })
    }

    /// Changes a job, unless its ID now belongs to another job.
    async fn change(
        &self,
        id: &str,
        number: u64,
        change: impl Fn(&mut Job, &Snapshot<Job>),
    ) -> Result<(), AskError> {
        let update = |job: Option<&Job>, all: &Snapshot<Job>| {
            let mut job = job.cloned();
            job.iter_mut().filter(|job| job.number == number).for_each(|job| change(job, all));
            Ok(job)
        };
        self.catalog.update(id, update).await.map(drop)
    }

    /// Whether a job may change devices.
    fn is_active(&self, job: &Job) -> bool {
        job.started_ms.is_some() && job.outcome.is_none() && job.era == self.fleet.era()
    }

    /// Whether a job is active, or still has to be ended.
    fn needs_watching(&self, job: &Job) -> bool {
        job.results.is_none() && (job.started_ms.is_some() || job.era != self.fleet.era())
    }
}

/// The jobs that satisfy a predicate.
fn jobs_where(snapshot: &Snapshot<Job>, predicate: impl Fn(&Job) -> bool) -> BTreeMap<String, Arc<Job>> {
    snapshot
        .items
        .iter()
        .filter(|(_, job)| predicate(job))
        .map(|(id, job)| (id.clone(), job.clone()))
        .collect()
}

#[async_trait]
impl Service for Jobs {
    async fn run(self: Arc<Self>) {
        tokio::join!(
            self.catalog.follow(),
            self.catalog.on_leader(|_| BTreeMap::from([((), ())]), |(), ()| schedule::run(self.clone())),
            self.catalog.on_leader(
                |snapshot| jobs_where(snapshot, |job| self.needs_watching(job)),
                |id, job| progress::watch(self.clone(), id.clone(), job.clone()),
            ),
            self.catalog.on_each_partition(
                |snapshot| jobs_where(snapshot, |job| self.is_active(job)),
                |partition, _, id, job| targets::run(self.clone(), partition, id.clone(), job.clone()),
            ),
        );
    }

    fn http_routes(self: Arc<Self>) -> Option<Arc<dyn HttpMount>> {
        Some(self)
    }

    fn health_issues(&self) -> Vec<Finding> {
        self.stalled.issues()
    }
}

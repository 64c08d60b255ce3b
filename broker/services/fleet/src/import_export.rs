//! Import and export of the registry in Azure IoT Hub's format `devices.txt`.
//!
//! ```text
//! fleetline device import ── piece ──► routes ─┐
//!                                              ├─► parse ──► import ──► partitions
//! blob container ◄── container ◄── runner ─────┘
//! ```
//! A file is handled in pieces of whole lines, so its size doesn't matter. Both callers check all pieces before they apply any, and
//! apply all devices before the modules. `export` writes the lines for both. `effects` compares lines with the
//! stored identities, for the preview.
//!
//! Jobs are items of a catalog. They run one at a time, on the leader of the catalog partition.

mod container;
mod effects;
mod export;
mod import;
mod job;
mod parse;
mod routes;
mod runner;
mod stored;
#[cfg(test)]
mod tests;
mod unknown_fields;

use std::sync::Arc;

use async_trait::async_trait;
use fleetline_hub::http::mount::HttpMount;
use fleetline_outbound::HttpClient;
use fleetline_runtime::service::Service;
use tokio::sync::Semaphore;

use crate::catalog::{Catalog, Snapshot};
use crate::fleet::Fleet;
pub(crate) use job::JOBS;
use job::Job;

/// How many pieces of files a node holds in memory for REST requests. Further requests wait before their body is read.
const PIECES_MAX: usize = 4;
/// How many more pieces it holds for slow uploads, which have passed their turn on. It refuses further slow uploads.
const SLOW_PIECES_MAX: usize = 8;
/// How many pages of exports a node builds at a time. They have their own limit, so that slow uploads don't delay exports.
const PAGES_MAX: usize = 4;

/// The service for imports and exports.
pub(crate) struct Transfer {
    fleet: Arc<Fleet>,
    jobs: Arc<Catalog<Job>>,
    http: HttpClient,
    pieces: Semaphore,
    slow_pieces: Semaphore,
    pages: Semaphore,
}

impl Transfer {
    pub(crate) fn new(fleet: &Arc<Fleet>) -> Arc<Transfer> {
        Arc::new(Transfer {
            fleet: fleet.clone(),
            jobs: Catalog::new(fleet, "transfer", JOBS),
            http: HttpClient::new(fleet.cluster.address_rule(), container::HTTP_OPTIONS),
            pieces: Semaphore::new(PIECES_MAX),
            slow_pieces: Semaphore::new(SLOW_PIECES_MAX),
            pages: Semaphore::new(PAGES_MAX),
        })
    }
}

#[async_trait]
impl Service for Transfer {
    async fn run(self: Arc<Self>) {
        // A job's task is replaced when the job is cancelled.
        let unfinished = |jobs: &Snapshot<Job>| {
            let unfinished = jobs.items.iter().filter(|(_, job)| !job.is_finished());
            unfinished.map(|(id, job)| (id.clone(), job.is_cancelling)).collect()
        };
        let task = |id: &String, _: &bool| self.clone().run_job(id.clone());
        tokio::join!(self.jobs.follow(), self.jobs.on_leader(unfinished, task));
    }

    fn http_routes(self: Arc<Self>) -> Option<Arc<dyn HttpMount>> {
        Some(self)
    }
}

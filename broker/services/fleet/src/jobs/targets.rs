//! The pass of a job in one partition. It patches the twins of a twin job, and marks the devices of a method job as waiting.
//!
//! A device belongs to a job if it matches the condition when the pass reaches its key.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use fleetline_devices::{Condition, DeviceKey, FleetAsk, NoteResult, Op, PatchTwin, job_state};
use fleetline_hub::devices::hub::AskError;
use fleetline_hub::stream::HubError;
use fleetline_types::PartitionId;

use super::job::{Job, Work};
use super::{Jobs, calls, request};
use crate::pass::{self, End, Item, Step, Steps};

/// Does a job's work in a partition that this node leads.
pub(super) async fn run(jobs: Arc<Jobs>, partition: PartitionId, id: String, job: Arc<Job>) {
    let mut targets = Targets { jobs: &jobs, partition, id: &id, job: &job };
    if pass::run_steps(&jobs.fleet, partition, job.pass(), &mut targets).await == End::Done {
        calls::run(&jobs.fleet, partition, &job).await;
    }
}

struct Targets<'a> {
    jobs: &'a Jobs,
    partition: PartitionId,
    id: &'a str,
    job: &'a Job,
}

impl Targets<'_> {
    /// The position of a removed job is empty again. A node that has been frozen since then must not start that job again.
    async fn confirm_start(&self) -> Result<(), AskError> {
        let snapshot = self.jobs.catalog.read().await?;
        match snapshot.items.get(self.id) {
            Some(job) if job.number == self.job.number && self.jobs.is_active(job) => Ok(()),
            _ => Err(HubError::Unavailable(format!("job {:?}", self.id)).into()),
        }
    }

    /// The next identities, and the position after them.
    async fn keys(&self, from: &Bytes, limit: usize) -> Result<(Vec<DeviceKey>, Option<Bytes>), AskError> {
        let fleet = &self.jobs.fleet;
        if let Some(retried) = &self.job.retry_of {
            let failed = FleetAsk::results(retried.number, job_state::FAILED, from.clone(), limit as u32);
            let page = fleet.ask(self.partition, failed).await?;
            let next = Some(page.next).filter(|next| !next.is_empty());
            return Ok((page.results.into_iter().map(|result| result.key).collect(), next));
        }
        let (table, filter) =
            request::target(&self.job.condition).map_err(|error| HubError::Invalid(error.to_string()))?;
        let page = fleet.select(self.partition, table, &filter, from, limit).await?;
        Ok((page.views.into_iter().map(|view| view.device.key).collect(), page.next))
    }
}

#[async_trait]
impl Steps for Targets<'_> {
    async fn next(&mut self, from: &Bytes, limit: usize) -> Result<Step, AskError> {
        if from.is_empty() {
            self.confirm_start().await?;
        }
        let (keys, next) = self.keys(from, limit).await?;
        let patch = match &self.job.work {
            Work::Twin { tags, desired } => Some(PatchTwin {
                tags: tags.clone().into(),
                desired: desired.clone().into(),
                condition: Condition::any(),
                ..PatchTwin::default()
            }),
            Work::Method { .. } => None,
        };
        let item = |key: DeviceKey| {
            let position = key.row_key().into();
            let op = match &patch {
                Some(patch) => Op::PatchTwin(PatchTwin { key, ..patch.clone() }),
                None => Op::NoteResult(NoteResult::new(self.job.number, key, Some(0), job_state::WAITING)),
            };
            Item { position, ops: vec![op] }
        };
        Ok(Step { items: keys.into_iter().map(item).collect(), next })
    }
}

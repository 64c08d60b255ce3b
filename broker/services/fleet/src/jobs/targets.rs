//! The pass of a job in one partition. It patches the twins of a twin job, and marks the devices of a method job as waiting.
//!
//! A device belongs to a job if it matches the condition when the pass reaches its key. A later device with the same ID doesn't
//! take its place, not even in a retry. Nor does it take the place of a device that the condition [names](super::named).

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use fleetline_devices::{Condition, FleetAsk, NoteResult, Op, PatchTwin, job_state};
use fleetline_hub::devices::hub::AskError;
use fleetline_hub::stream::HubError;
use fleetline_types::PartitionId;

use super::identities::{self, Identity, Target};
use super::job::{Job, Work};
use super::named::PREDECESSOR;
use super::{Jobs, calls, request};
use crate::partition_pass::{self, End, Item, Step, Steps};

/// Does a job's work in a partition that this node leads.
pub(super) async fn run(jobs: Arc<Jobs>, partition: PartitionId, id: String, job: Arc<Job>) {
    let mut targets = Targets { jobs: &jobs, partition, id: &id, job: &job };
    if partition_pass::run_steps(&jobs.fleet, partition, job.pass(), &mut targets).await == End::Done {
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
    async fn select(&self, from: &Bytes, limit: usize) -> Result<(Vec<Target>, Option<Bytes>), AskError> {
        let fleet = &self.jobs.fleet;
        let catalog = self.jobs.catalog.current();
        let mut job = self.job;
        while let Some(retried) = &job.retry_of {
            let ask = FleetAsk::results(retried.number, 0, from.clone(), limit as u32);
            let mut results = fleet.ask(self.partition, ask).await?.results;
            if let Some(last) = results.last() {
                let next = Bytes::from([last.key.row_key(), vec![0]].concat());
                results.retain(|result| result.row.state != job_state::COMPLETED);
                let identities = identities::look_up(fleet, self.partition, &results).await?;
                let targets =
                    results.into_iter().zip(identities).filter_map(|(result, identity)| match identity {
                        Identity::Exists { generation, .. } => Some(Target { key: result.key, generation }),
                        Identity::Deleted => {
                            Some(Target { key: result.key, generation: result.row.generation })
                        }
                        Identity::Replaced => None,
                    });
                return Ok((targets.collect(), Some(next)));
            }
            let Some(other) = retried.cut_short_in(&catalog) else { return Ok((Vec::new(), None)) };
            job = other;
        }
        let (table, filter) =
            request::target(&job.condition).map_err(|error| HubError::Invalid(error.to_string()))?;
        let page = fleet.select(self.partition, table, &filter, from, limit).await?;
        let rows = page.views.into_iter().map(|view| view.device);
        let mut targets: Vec<_> =
            rows.map(|row| Target { key: row.key, generation: row.generation }).collect();
        if let Some(named) = &job.named {
            named.mark_replacements(fleet, self.partition, &mut targets).await?;
        }
        Ok((targets, page.next))
    }
}

#[async_trait]
impl Steps for Targets<'_> {
    async fn next(&mut self, from: &Bytes, limit: usize) -> Result<Step, AskError> {
        if from.is_empty() {
            self.confirm_start().await?;
        }
        let (targets, next) = self.select(from, limit).await?;
        let patch = match &self.job.work {
            Work::Twin { tags, desired } => Some(PatchTwin {
                tags: tags.clone().into(),
                desired: desired.clone().into(),
                condition: Condition::any(),
                ..PatchTwin::default()
            }),
            Work::Method { .. } => None,
        };
        let item = |Target { key, generation }| {
            let position = key.row_key().into();
            let op = match &patch {
                _ if generation == PREDECESSOR => {
                    let text = "the device was deleted after the job had been created, and its replacement is skipped";
                    let mut note = calls::not_found(self.job.number, key, 0, text);
                    note.result.generation = generation;
                    Op::NoteResult(note)
                }
                Some(patch) => Op::PatchTwin(PatchTwin { key, ..patch.clone() }),
                None => {
                    let mut note = NoteResult::new(self.job.number, key, Some(0), job_state::WAITING);
                    note.result.generation = generation;
                    Op::NoteResult(note)
                }
            };
            Item { position, ops: vec![op] }
        };
        Ok(Step { items: targets.into_iter().map(item).collect(), next })
    }
}

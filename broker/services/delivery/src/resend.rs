//! Delivers the parked messages of one endpoint and partition when they are due, and deletes expired dead letters.
//!
//! A parked message is delivered at least once: its document is deleted after the delivery. Operators change the documents from any
//! node and then wake this task. The wake-up can be lost, so the documents are also read again once a minute.

use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::stream::HubError;
use fleetline_routes::{Origin, Output};
use fleetline_runtime::documents::Versioned;
use fleetline_runtime::page::Page;
use fleetline_types::{Offset, PartitionId};
use tokio::time::{Instant, sleep};

use crate::active::{ActiveEndpoint, Pipeline, Target};
use crate::destination::Batch;
use crate::failure::Failure;
use crate::gate;
use crate::parked::{Parked, Parking, Retry};
use crate::selection::Selector;

const RELOAD_INTERVAL: Duration = Duration::from_secs(60);

/// Handles the parked messages of one endpoint and partition.
pub(crate) struct Resender {
    pub(crate) endpoint: Arc<ActiveEndpoint>,
    pub(crate) partition: PartitionId,
    pub(crate) origin: Origin,
    pub(crate) parking: Arc<Parking>,
}

impl Resender {
    /// Never returns.
    pub(crate) async fn run(self) {
        let mut wakeups = self.endpoint.wakeups.subscribe();
        let mut backoff = gate::BACKOFF;
        let mut loaded_at = Instant::now();
        loop {
            if loaded_at.elapsed() >= RELOAD_INTERVAL {
                self.parking.invalidate().await;
                loaded_at = Instant::now();
            }
            let outcome = self.handle_next().await;
            let pause = match &outcome {
                Ok(pause) => {
                    backoff.reset();
                    pause.map(|pause| pause.min(RELOAD_INTERVAL))
                }
                Err(failure) => Some(gate::pause(&mut backoff, failure.retry_after())),
            };
            tokio::select! {
                biased;
                _ = wakeups.changed() => self.parking.invalidate().await,
                () = self.parking.added.notified(), if outcome.is_ok() => {}
                () = sleep(pause.unwrap_or_default()), if pause.is_some() => {}
            }
        }
    }

    /// Handles the first message if it is due. Returns the time until the next call; `None` if nothing is parked.
    async fn handle_next(&self) -> Result<Option<Duration>, Failure> {
        let Some((key, due_ms)) = self.parking.next_due().await? else { return Ok(None) };
        let now_ms = self.endpoint.cluster.devices().now_ms();
        if due_ms > now_ms {
            return Ok(Some(Duration::from_millis(due_ms - now_ms)));
        }
        let Some(plan) = self.endpoint.usable_plan() else { return Ok(Some(RELOAD_INTERVAL)) };
        let pipeline = plan.pipeline.as_ref().map_err(Failure::endpoint)?;
        let Versioned { version, value } = self.parking.get(&key).await?;
        let is_due = |at_ms: Option<u64>| at_ms.is_some_and(|at_ms| at_ms <= now_ms);
        match value {
            Some(parked) if is_due(parked.next_attempt_ms) => {
                let remaining = self.resend(pipeline, parked).await?;
                self.parking.replace(&key, version, remaining.as_ref()).await?;
            }
            Some(parked) if is_due(parked.expiry_ms()) => {
                self.parking.replace(&key, version, None).await?;
                tracing::info!(endpoint = &*self.endpoint.name, key, "a dead letter has expired");
            }
            _ => self.parking.invalidate().await,
        }
        Ok(Some(Duration::ZERO))
    }

    /// Returns the message if it stays parked. A failure of the endpoint doesn't count as an attempt.
    async fn resend(&self, pipeline: &Pipeline, mut parked: Parked) -> Result<Option<Parked>, Failure> {
        let mut outputs = self.evaluate_again(pipeline, &parked).await?;
        if outputs.is_empty() {
            outputs.extend(parked.output.clone());
        }
        let outcome = self.deliver(&pipeline.target, &outputs).await;
        let Err(failure) = outcome else { return Ok(None) };
        let retry = match failure {
            Failure::Refused { .. } => Retry::Never,
            Failure::Suspect(_) => Retry::Later,
            Failure::Endpoint { .. } | Failure::Gone(_) => {
                self.endpoint.progress.resend_failed(&failure);
                return Err(failure);
            }
        };
        parked.fail(&failure.reason(), retry, self.endpoint.cluster.devices().now_ms());
        Ok(Some(parked))
    }

    async fn deliver(&self, target: &Target, mut outputs: &[Output]) -> Result<(), Failure> {
        if outputs.is_empty() {
            return Err(Failure::refused(
                "the message was too large to keep, and the log or the routes no longer provide it",
            ));
        }
        if let Some(defect) = outputs.iter().find_map(|output| output.defect.as_ref()) {
            return Err(Failure::refused(defect));
        }
        let Target::Batches(outlet) = target else {
            return Err(Failure::refused("this kind of endpoint can't resend messages: replay the endpoint"));
        };
        while !outputs.is_empty() {
            let (batch, rest) = outputs.split_at(outlet.batch_len(outputs));
            let _permit = outlet.admit().await;
            outlet.deliver(Batch { partition: self.partition, outputs: batch, is_resend: true }).await?;
            outputs = rest;
        }
        Ok(())
    }

    /// The outputs as today's routes make them, if the log still has their record. A corrected route thereby repairs its dead letters.
    async fn evaluate_again(&self, pipeline: &Pipeline, parked: &Parked) -> Result<Vec<Output>, HubError> {
        let Some(offset) = parked.offset.map(Offset) else { return Ok(Vec::new()) };
        let (hub, devices) = (self.endpoint.cluster.hub(), self.endpoint.cluster.devices());
        let mut page = Page::read(&*hub, self.partition, offset, 1, Duration::ZERO).await?;
        if page.skipped > 0 {
            return Ok(Vec::new());
        }
        page.next = page.next.min(Offset(offset.0 + 1));
        let selection = Selector::new(&*devices, &pipeline.rules, &self.origin).select(&page, offset).await?;
        Ok(selection.outputs.into_iter().filter(|output| parked.stands_for(output)).collect())
    }
}

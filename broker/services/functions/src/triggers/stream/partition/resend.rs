//! Processes resent poison records. Each gets its own invocation between two batches, and doesn't move the checkpoint.

use std::pin::pin;

use fleetline_bindings::placement::Outside;
use fleetline_hub::stream::HubError;
use tokio::sync::mpsc;

use super::{Checked, Ended, GivenUp, Run};
use crate::bindings::records::StreamRecord;
use crate::triggers::stream::batch::Filled;
use crate::triggers::stream::dead_letters::{Resent, target};
use crate::triggers::stream::retries::attempt_without_retries;

impl Run {
    /// Processes resent dead letters until the next batch has been read.
    pub(super) async fn resend_during(
        &mut self,
        filling: impl Future<Output = Filled>,
        resent: &mut mpsc::Receiver<Resent>,
    ) -> Result<Filled, Ended> {
        let mut filling = pin!(filling);
        loop {
            // Not biased, so that neither a backlog nor many dead letters can starve the other.
            let Resent { record, outcome } = tokio::select! {
                filled = &mut filling => return Ok(filled),
                Some(letter) = resent.recv() => letter,
            };
            let mut processing = Box::pin(self.process_again(&record));
            // The read goes on meanwhile, because it may hold something that the outputs need.
            let (result, filled) = tokio::select! {
                result = &mut processing => (result, None),
                filled = &mut filling => ((&mut processing).await, Some(filled)),
            };
            drop(outcome.send(result?));
            if let Some(filled) = filled {
                return Ok(filled);
            }
        }
    }

    /// Processes a resent dead letter. The inner error is the reason why it stays a dead letter.
    async fn process_again(&mut self, record: &StreamRecord) -> Result<Result<(), String>, Ended> {
        let job = self.job(std::slice::from_ref(record), &self.state);
        let outcome = attempt_without_retries(&self.function, job, &mut self.stop.clone()).await;
        let Checked { mut commit, mut outside, writes, state, .. } =
            match self.check(outcome, &self.state, self.position + 1)? {
                Ok(checked) => checked,
                Err(GivenUp::Poison(reason) | GivenUp::TooLarge { reason, .. }) => return Ok(Err(reason)),
            };
        if let Err(reason) = self.try_write(&writes).await? {
            return Ok(Err(reason));
        }
        // These go first, so that the state stays unchanged if the hub rejects one of them.
        for item in &mut commit.changes.ops {
            let op = item.op.take_if(|op| target(op).is_some());
            outside.extend(op.map(|op| Outside::Change(self.partition, Box::new(op))));
        }
        commit.changes.ops.retain(|item| item.op.is_some());
        if let Some(rejected) = self.deliver(outside).await?.into_iter().next() {
            return Ok(Err(rejected.reason));
        }
        match self.owner().apply_without_checkpoint(commit.changes).await {
            Ok(()) => self.state.apply(&state),
            Err(HubError::Invalid(reason)) => return Ok(Err(reason)),
            Err(error) => {
                tracing::debug!(partition = %self.partition, %error, "a resent dead letter is left for the next claim");
                return Err(Ended::Fenced);
            }
        }
        Ok(Ok(()))
    }
}

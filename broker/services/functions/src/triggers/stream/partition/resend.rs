//! Processes resent dead letters. Each gets its own invocation while the run waits, and doesn't move the checkpoint.

use std::pin::pin;

use fleetline_bindings::placement::Outside;
use fleetline_devices::{Bulk, BulkItem};
use fleetline_hub::stream::HubError;
use tokio::sync::mpsc;

use super::{Checked, Ended, Run};
use crate::bindings::keyed_state::KeyedState;
use crate::bindings::records::StreamRecord;
use crate::triggers::stream::dead_letters::{Resent, target};
use crate::triggers::stream::retries::Tries;

impl Run {
    /// Processes resent dead letters until `waiting` has finished.
    pub(super) async fn resend_during<T>(
        &self,
        waiting: impl Future<Output = T>,
        state: &mut KeyedState,
        resent: &mut mpsc::Receiver<Resent>,
    ) -> Result<T, Ended> {
        let mut waiting = pin!(waiting);
        loop {
            // Not biased, so that neither a backlog nor many dead letters can starve the other.
            let Resent { record, outcome } = tokio::select! {
                finished = &mut waiting => return Ok(finished),
                Some(letter) = resent.recv() => letter,
            };
            let mut processing = Box::pin(self.process_again(&record, state));
            // The wait goes on meanwhile, because it may hold something that the outputs need.
            let (result, finished) = tokio::select! {
                result = &mut processing => (result, None),
                finished = &mut waiting => ((&mut processing).await, Some(finished)),
            };
            drop(outcome.send(result?));
            if let Some(finished) = finished {
                return Ok(finished);
            }
        }
    }

    /// Processes a resent dead letter. The inner error is the reason why it stays a dead letter.
    async fn process_again(
        &self,
        record: &StreamRecord,
        state: &mut KeyedState,
    ) -> Result<Result<(), String>, Ended> {
        let mut tries = Tries::of_dead_letter(&self.function);
        let Checked { own, mut outside, writes, state: changes, .. } =
            match self.invoke(std::slice::from_ref(record), state, &mut tries).await? {
                Ok(checked) => checked,
                Err(failure) => return Ok(Err(failure.reason)),
            };
        if let Err(reason) = self.try_write(&writes).await? {
            return Ok(Err(reason));
        }
        // These go first, so that the state stays unchanged if the hub rejects one of them.
        let (for_devices, others): (Vec<_>, Vec<_>) = own.into_iter().partition(|op| target(op).is_some());
        outside.extend(for_devices.into_iter().map(|op| Outside::Change(self.partition, Box::new(op))));
        let ops = others.into_iter().map(|op| BulkItem { op: Some(op) }).collect();
        if let Some(rejected) = self.deliver(outside).await?.into_iter().next() {
            return Ok(Err(rejected.reason));
        }
        match self.owner().apply_without_checkpoint(Bulk { ops }).await {
            Ok(()) => state.apply(&changes),
            Err(HubError::Invalid(reason)) => return Ok(Err(reason)),
            Err(error) => {
                tracing::debug!(partition = %self.partition, %error, "a resent dead letter is left for the next claim");
                return Err(Ended::Fenced);
            }
        }
        Ok(Ok(()))
    }
}

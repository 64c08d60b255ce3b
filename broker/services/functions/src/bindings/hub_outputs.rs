//! Delivers the outputs for the hub that aren't part of a commit, and returns those that the hub rejects.
//!
//! A command waits for room in the queue of a device that is receiving (`queue_room`). SignalR outputs are best effort, so their
//! failures are only logged and counted.

mod queue_room;

use std::sync::OnceLock;
use std::time::Duration;

use fleetline_bindings::delivery::{Appender, Delivery, DeliveryError};
use fleetline_bindings::placement::Outside;
use fleetline_devices::{DeviceError, DeviceKey, ErrorReply, Op, level_limits};
use fleetline_hub::devices::hub::AskError;
use fleetline_iothub::errors::ErrorCode;
use fleetline_runtime::retry::Retry;
use fleetline_types::PartitionId;

pub(crate) use self::queue_room::{Delay, QUEUE_MAX, Room};
use crate::context::Core;

/// The delays between requests to a partition without a leader.
const RETRY: Retry = Retry::backoff(Duration::from_millis(100), Duration::from_secs(2));

/// An output that the hub has rejected.
pub(crate) struct Rejected {
    /// Its position among the outputs of its invocation.
    pub(crate) index: usize,
    /// The output, if it changes a partition's state, as commands and twin patches do.
    pub(crate) change: Option<Op>,
    pub(crate) reason: String,
}

impl Rejected {
    /// The reason for a command that doesn't fit into this device's queue.
    pub(crate) fn full_queue_reason(key: &DeviceKey) -> String {
        DeviceError::QueueFull(key.text()).to_string()
    }

    /// The device, if this is a command that didn't fit into its queue.
    pub(crate) fn full_queue(&self) -> Option<&DeviceKey> {
        let Some(Op::SendCommand(send)) = &self.change else { return None };
        (self.reason == Rejected::full_queue_reason(&send.key)).then_some(&send.key)
    }

    /// Names the output, without its content.
    pub(crate) fn describe(&self) -> String {
        match &self.change {
            Some(Op::SendCommand(send)) => format!("the command for {}", send.key.text()),
            Some(Op::PatchTwin(patch)) => format!("the twin patch for {}", patch.key.text()),
            _ => "a record for a stream".to_owned(),
        }
    }
}

/// The sender of one function's outputs. Its methods fail only if `must_stop` ends a wait.
pub(crate) struct HubOutputs<'a, S> {
    pub(crate) core: &'a Core,
    pub(crate) app: &'a str,
    pub(crate) function: &'a str,
    pub(crate) must_stop: S,
    /// The delay of the partition whose records wait behind these outputs.
    pub(crate) delay: Option<&'a Delay>,
}

impl<S: Fn() -> bool + Send + Sync> HubOutputs<'_, S> {
    /// Delivers outputs in order. A rejected output doesn't prevent the later outputs.
    pub(crate) async fn deliver(
        &self,
        appender: &Appender,
        outputs: Vec<Outside>,
    ) -> Result<Vec<Rejected>, DeliveryError> {
        let mut rejected = Vec::new();
        for (index, output) in outputs.into_iter().enumerate() {
            if let Outside::Change(partition, op) = output {
                if let Err(reason) = self.change(partition, &op).await? {
                    rejected.push(self.reject(index, Some(*op), reason));
                }
                continue;
            }
            let is_best_effort = matches!(output, Outside::Message { .. } | Outside::Group { .. });
            let reason = OnceLock::new();
            let delivery = Delivery {
                sender: &self.core.outputs,
                on_refused: &|text| drop(reason.set(text.to_owned())),
                appender,
                must_stop: &self.must_stop,
            };
            delivery.all(vec![output]).await?;
            let failure = reason.into_inner().map(|reason| self.reject(index, None, reason));
            rejected.extend(failure.filter(|_| !is_best_effort));
        }
        Ok(rejected)
    }

    /// Applies one change. The inner error is the reason why the hub has rejected it.
    pub(crate) async fn change(
        &self,
        partition: PartitionId,
        op: &Op,
    ) -> Result<Result<(), String>, DeliveryError> {
        loop {
            let answer = self.until_answered(|| self.core.devices.change(partition, op.clone())).await?;
            match (answer, op) {
                (Ok(_), _) => return Ok(Ok(())),
                (Err(AskError::Refused(error)), Op::SendCommand(send)) if is_queue_full(&error) => {
                    if self.wait_for_room(partition, &send.key, 1).await?.free == 0 {
                        return Ok(Err(Rejected::full_queue_reason(&send.key)));
                    }
                }
                (Err(error), _) => return Ok(Err(error.to_string())),
            }
        }
    }

    /// Counts and logs a rejected output. The default lifetime of a command for a full queue begins now, as it would in that queue.
    pub(crate) fn reject(&self, index: usize, mut change: Option<Op>, reason: String) -> Rejected {
        if let Some(Op::SendCommand(send)) = &mut change
            && send.command.expires_ms == 0
            && reason == Rejected::full_queue_reason(&send.key)
        {
            send.command.expires_ms = self.core.now_ms() + level_limits::COMMAND_TTL_MS;
        }
        self.core.output_refused(self.app, self.function, &reason);
        Rejected { index, change, reason }
    }

    /// Repeats a request until it succeeds or fails permanently.
    async fn until_answered<T, F: Future<Output = Result<T, AskError>>>(
        &self,
        mut ask: impl FnMut() -> F,
    ) -> Result<Result<T, AskError>, DeliveryError> {
        let mut retry = RETRY.idempotent();
        loop {
            match ask().await {
                Err(AskError::Hub(error)) if retry.may_repeat(&error) => {
                    if (self.must_stop)() {
                        return Err(DeliveryError::Stopped(error.to_string()));
                    }
                }
                answer => return Ok(answer),
            }
            retry.wait().await;
        }
    }
}

pub(crate) fn is_queue_full(error: &ErrorReply) -> bool {
    error.code == ErrorCode::DeviceMaximumQueueDepthExceeded.number()
}

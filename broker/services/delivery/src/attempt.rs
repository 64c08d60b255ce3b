//! One attempt to deliver the outputs that a follower has selected.
//!
//! The outputs are spread over lanes by their keys. Each lane sends its batches in order, and splits a refused batch until it has
//! found the output to park. The first failure ends the attempt. So does a time limit, which lets the follower save its checkpoint
//! and give its memory to other followers.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fleetline_hub::stream::HubError;
use fleetline_routes::Output;
use fleetline_types::PartitionId;
use futures::future::join_all;
use tokio::time::Instant;

use crate::destination::Batch;
use crate::failure::Failure;
use crate::gate::Gate;
use crate::outlet::Outlet;
use crate::parked::{Parking, Retry};

/// After this time, no further batch is started.
const ATTEMPT_TIME: Duration = Duration::from_secs(1);
/// How many later outputs one attempt tries while it looks for an output that the endpoint accepts.
const PROBES_MAX: usize = 10;
/// If this many consecutive outputs cause server errors, the endpoint is at fault and not the outputs.
const SUSPECTS_MAX: usize = 100;

/// Why an attempt has ended early.
pub(crate) enum Stop {
    /// The endpoint has failed.
    Failed(Failure),
    /// An output couldn't be parked.
    Hub(HubError),
}

impl From<HubError> for Stop {
    fn from(error: HubError) -> Stop {
        Stop::Hub(error)
    }
}

/// Outputs that are delivered in order.
#[derive(Default)]
pub(crate) struct Lane {
    pub(crate) outputs: Vec<Output>,
    /// How many of the first outputs have been delivered or parked.
    pub(crate) finished: usize,
}

impl Lane {
    /// Spreads outputs over at most `count` lanes. The first output is in the first lane.
    pub(crate) fn split(outputs: Vec<Output>, count: usize) -> Vec<Lane> {
        if count <= 1 {
            return vec![Lane { outputs, finished: 0 }];
        }
        let mut lanes: Vec<Lane> = std::iter::repeat_with(Lane::default).take(count).collect();
        for output in outputs {
            let mut hasher = DefaultHasher::new();
            output.message.key().hash(&mut hasher);
            lanes[(hasher.finish() % count as u64) as usize].outputs.push(output);
        }
        lanes.retain(|lane| !lane.outputs.is_empty());
        lanes.sort_by_key(|lane| lane.outputs[0].message.offset);
        lanes
    }
}

/// The state that the lanes of one attempt share.
pub(crate) struct Attempt<'a> {
    partition: PartitionId,
    outlet: &'a Outlet,
    gate: &'a Gate,
    parking: &'a Parking,
    is_probe: bool,
    deadline: Instant,
    has_failed: AtomicBool,
}

impl<'a> Attempt<'a> {
    pub(crate) fn new(
        partition: PartitionId,
        outlet: &'a Outlet,
        gate: &'a Gate,
        parking: &'a Parking,
        is_probe: bool,
    ) -> Self {
        let deadline = Instant::now() + ATTEMPT_TIME;
        Attempt { partition, outlet, gate, parking, is_probe, deadline, has_failed: AtomicBool::new(false) }
    }

    /// Delivers all lanes concurrently. If several lanes fail, the result is that of the lane with the oldest output.
    pub(crate) async fn deliver(&self, lanes: &mut [Lane]) -> Result<(), Stop> {
        let mut running = Vec::with_capacity(lanes.len());
        for lane in lanes {
            running.push(self.deliver_lane(lane));
        }
        join_all(running).await.into_iter().collect()
    }

    async fn deliver_lane(&self, lane: &mut Lane) -> Result<(), Stop> {
        let mut limit = usize::MAX;
        while lane.finished < lane.outputs.len() {
            let _permit = self.outlet.admit().await;
            if self.is_over(lane) {
                break;
            }
            if let Err(stop) = self.deliver_batch(lane, &mut limit).await {
                self.has_failed.store(true, Ordering::Relaxed);
                return Err(stop);
            }
        }
        Ok(())
    }

    /// The time limit applies only after the lane's first output, so that the search for a refused output always ends.
    fn is_over(&self, lane: &Lane) -> bool {
        self.has_failed.load(Ordering::Relaxed)
            || (!self.is_probe && self.gate.is_closed())
            || (lane.finished > 0 && Instant::now() >= self.deadline)
    }

    /// Sends at most `limit` of the next outputs. A refusal lowers the limit, and a success raises it again.
    async fn deliver_batch(&self, lane: &mut Lane, limit: &mut usize) -> Result<(), Stop> {
        let rest = &lane.outputs[lane.finished..];
        let count = self.outlet.batch_len(&rest[..rest.len().min(*limit)]);
        match self.send(&rest[..count]).await {
            Ok(()) => {
                lane.finished += count;
                *limit = limit.saturating_mul(2);
            }
            Err(Failure::Refused { reason, .. }) if count == 1 => {
                self.parking.park(&rest[0], &reason, Retry::Never).await?;
                lane.finished += 1;
            }
            Err(Failure::Refused { index, .. }) => {
                *limit = index.filter(|index| *index < count).unwrap_or(count / 2).max(1);
            }
            Err(failure) => return Err(Stop::Failed(failure)),
        }
        Ok(())
    }

    /// Sends a batch. An output with a defect is refused without a call; [`Outlet::batch_len`] puts it into a batch of its own.
    async fn send(&self, outputs: &[Output]) -> Result<(), Failure> {
        if let Some(defect) = &outputs[0].defect {
            return Err(Failure::refused(defect));
        }
        self.outlet.deliver(Batch { partition: self.partition, outputs, is_resend: false }).await?;
        self.gate.open();
        Ok(())
    }

    /// Finds out whether the lane's first output is the cause of repeated server errors.
    ///
    /// If that output fails alone and a later output succeeds, all outputs before the later output are parked for retries.
    /// `tried` counts the later outputs that have failed in this and earlier attempts.
    pub(crate) async fn isolate(&self, lane: &mut Lane, tried: &mut usize) -> Result<(), Stop> {
        let _permit = self.outlet.admit().await;
        let reason = match self.deliver_batch(lane, &mut 1).await {
            Err(Stop::Failed(Failure::Suspect(reason))) => reason,
            outcome => return outcome,
        };
        for _ in 0..PROBES_MAX {
            let index = *tried + 1;
            if index >= lane.outputs.len().min(SUSPECTS_MAX) {
                *tried = 0;
                break;
            }
            match self.send(&lane.outputs[index..=index]).await {
                Ok(()) => {
                    while lane.finished < index {
                        self.parking.park(&lane.outputs[lane.finished], &reason, Retry::Later).await?;
                        lane.finished += 1;
                    }
                    lane.finished += 1;
                    return Ok(());
                }
                Err(Failure::Suspect(_) | Failure::Refused { .. }) => *tried += 1,
                Err(failure) => return Err(Stop::Failed(failure)),
            }
        }
        Err(Stop::Failed(Failure::Suspect(reason)))
    }
}

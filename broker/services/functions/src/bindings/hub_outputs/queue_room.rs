//! Finds the room in a device's command queue, and waits for more while the device is receiving.
//!
//! The queue itself shows whether its device is receiving: nothing has left a full queue since its newest command arrived. So all
//! functions and nodes come to the same result without remembering anything, and they wait for a stuck device only once.
//! Only a device that is steadily too slow needs some memory, which is the [`Delay`] of the partition that waits for it.

use std::time::Duration;

use fleetline_bindings::delivery::DeliveryError;
use fleetline_devices::{Ask, DeviceAnswer, DeviceError, DeviceKey, Request, level_limits};
use fleetline_hub::devices::hub::{AskError, answered};
use fleetline_runtime::retry::Retry;
use fleetline_types::PartitionId;
use parking_lot::Mutex;

use super::HubOutputs;

/// The commands that a queue holds.
pub(crate) const QUEUE_MAX: usize = level_limits::QUEUE_MAX as usize;
/// A device that settles no command for this long is stuck.
const STUCK_MS: u64 = 10_000;
/// A connected device is too slow to wait for if it leaves a command in its queue for this long, or delays a partition by this much.
const BEHIND_MS: u64 = 120_000;
/// The delays between two reads of a queue.
const POLLS: Retry = Retry::backoff(Duration::from_millis(10), Duration::from_millis(250));

/// The state of a command queue.
pub(crate) struct Room {
    /// The number of commands that fit.
    pub(crate) free: usize,
    /// `false` if the device is unknown or disabled.
    pub(crate) has_queue: bool,
    /// `true` if the device is unknown.
    pub(crate) is_missing: bool,
    /// Whether more room is worth waiting for.
    pub(crate) is_receiving: bool,
    /// Why further commands are rejected.
    pub(crate) reason: String,
    /// When the newest command arrived. It is 0 if that wasn't read.
    newest_ms: u64,
}

impl Room {
    /// The room for a command that has to wait behind earlier commands.
    pub(crate) fn full(key: &DeviceKey) -> Room {
        Room { has_queue: true, ..Room::none(DeviceError::QueueFull(key.text())) }
    }

    fn missing(reason: DeviceError) -> Room {
        Room { is_missing: true, ..Room::none(reason) }
    }

    fn none(reason: impl ToString) -> Room {
        Room {
            free: 0,
            has_queue: false,
            is_missing: false,
            is_receiving: false,
            reason: reason.to_string(),
            newest_ms: 0,
        }
    }
}

/// How far the waits for devices have put a partition behind. Waiting adds to it, and the time between its records subtracts from
/// it. So it stays small during a backlog, as long as the devices take commands faster than their records have arrived.
#[derive(Default)]
pub(crate) struct Delay(Mutex<DelayState>);

#[derive(Default)]
struct DelayState {
    delay_ms: u64,
    /// Concurrent waits count once.
    waited_until_ms: u64,
    reached_ms: u64,
}

impl Delay {
    /// Records that the partition has reached a record of this time.
    pub(crate) fn reach(&self, enqueued_ms: u64) {
        let mut state = self.0.lock();
        state.delay_ms = state.delay_ms.saturating_sub(enqueued_ms.saturating_sub(state.reached_ms));
        state.reached_ms = state.reached_ms.max(enqueued_ms);
    }

    /// Records a wait until now, and returns the delay.
    fn add_wait(&self, started_ms: u64, now_ms: u64) -> u64 {
        let mut state = self.0.lock();
        state.delay_ms += now_ms.saturating_sub(started_ms.max(state.waited_until_ms));
        state.waited_until_ms = now_ms;
        state.delay_ms
    }
}

impl<S: Fn() -> bool + Send + Sync> HubOutputs<'_, S> {
    /// The room that a queue has now, for a caller that has `wanted` commands.
    pub(crate) async fn room(
        &self,
        partition: PartitionId,
        key: &DeviceKey,
        wanted: usize,
    ) -> Result<Room, DeliveryError> {
        let ask = Ask { key: key.clone(), limit: level_limits::QUEUE_MAX, ..Ask::default() };
        let view = match self.read(partition, Request::Get(ask.clone())).await? {
            Ok(mut answer) => answer.views.pop(),
            Err(error) => return Ok(Room::none(error)),
        };
        let view = match view {
            None if key.is_module() => return Ok(Room::missing(DeviceError::ModuleNotFound(key.text()))),
            None => return Ok(Room::missing(DeviceError::NotFound(key.text()))),
            Some(view) if view.device.spec.disabled => {
                return Ok(Room::none(DeviceError::TakesNothing(key.text())));
            }
            Some(view) => view,
        };
        let connected_ms = view.session.filter(|session| session.connected).map(|session| session.changed_ms);
        let mut room = Room {
            free: QUEUE_MAX.saturating_sub(view.commands as usize),
            is_receiving: connected_ms.is_some(),
            ..Room::full(key)
        };
        let Some(connected_ms) = connected_ms.filter(|_| room.free < wanted) else { return Ok(room) };
        let queued = self.read(partition, Request::Commands(ask)).await?.unwrap_or_default().commands;
        if let Some((oldest, newest)) = queued.first().zip(queued.last()) {
            let now_ms = self.core.now_ms();
            let is_stuck = queued.len() >= QUEUE_MAX && now_ms >= newest.enqueued_ms + STUCK_MS;
            let is_behind = now_ms >= oldest.enqueued_ms.max(connected_ms) + BEHIND_MS;
            room.is_receiving = !is_stuck && !is_behind;
            room.newest_ms = newest.enqueued_ms;
        }
        Ok(room)
    }

    /// Waits until `wanted` commands fit into a queue, or its device isn't receiving. `wanted` must not exceed [`QUEUE_MAX`].
    pub(crate) async fn wait_for_room(
        &self,
        partition: PartitionId,
        key: &DeviceKey,
        wanted: usize,
    ) -> Result<Room, DeliveryError> {
        let started_ms = self.core.now_ms();
        let (mut progress_ms, mut free, mut polls) = (started_ms, 0, POLLS);
        loop {
            let room = self.room(partition, key, wanted).await?;
            let now_ms = self.core.now_ms();
            let delay_ms = self.delay.map_or(0, |delay| delay.add_wait(started_ms, now_ms));
            if room.free >= wanted || !room.is_receiving {
                return Ok(room);
            }
            // A queue that isn't full doesn't show when it last shrank. Other senders may take the room before it is seen.
            progress_ms = if room.free > free { now_ms } else { progress_ms.max(room.newest_ms) };
            free = room.free;
            if now_ms >= (progress_ms + STUCK_MS).min(started_ms + BEHIND_MS) || delay_ms >= BEHIND_MS {
                return Ok(Room { is_receiving: false, ..room });
            }
            if (self.must_stop)() {
                return Err(DeliveryError::Stopped(room.reason));
            }
            polls.wait().await;
        }
    }

    async fn read(
        &self,
        partition: PartitionId,
        request: Request,
    ) -> Result<Result<DeviceAnswer, AskError>, DeliveryError> {
        self.until_answered(|| async { answered(self.core.devices.ask(partition, request.clone()).await?) })
            .await
    }
}

//! [`Overflow`], the commands that wait for room in their devices' queues, so that their partition needn't wait.
//!
//! Each command is stored as a dead letter (`output`), and so has its budget, its listing and its deletion. But it needs no operator.
//!
//! Invariants:
//! 1. While a device has a waiting command, its later commands wait too. They are sent oldest first, also in a resend.
//! 2. A command is sent only after the checkpoint has passed its record. So all earlier commands are known, and no run repeats it.
//! 3. As in its queue, a command ends when its lifetime has passed or its device is deleted, and that outcome is counted.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use fleetline_delivery::owners::{Failure, Output, ParkedMessages};
use fleetline_devices::{DeviceKey, Op};
use fleetline_hub::stream::HubError;
use fleetline_runtime::retry::Retry;
use fleetline_types::partition_of_key;
use fleetline_worker::LogLevel;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::output;
use crate::app::App;
use crate::bindings::hub_outputs::{HubOutputs, Rejected};
use crate::ids::dead_letter_owner;
use crate::triggers::stream::Stop;

/// The pause after each device, which limits the reads if many devices are absent.
const DEVICE_PAUSE: Duration = Duration::from_millis(10);
/// The longest pause between two rounds over all devices.
const ROUND_PAUSE_MAX: Duration = Duration::from_secs(1);
/// How far the clock of a device's partition can be ahead of this node's clock.
const CLOCK_SKEW_MS: u64 = 60_000;

/// The place of a waiting command.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    /// The offset of its record. It differs from `offset` after a restore.
    record: u64,
    offset: u64,
    index: u32,
}

/// See the module's header.
pub(in crate::triggers::stream) struct Overflow {
    app: Arc<App>,
    function: String,
    parked: ParkedMessages,
    stop: Stop,
    /// The commands of each device, with their expiry times. No inner map is empty.
    waiting: Mutex<HashMap<DeviceKey, BTreeMap<Position, u64>>>,
    checkpoint: AtomicU64,
    committed: Notify,
    sending: tokio::sync::Mutex<()>,
}

impl Overflow {
    pub(super) fn new(app: Arc<App>, function: String, parked: ParkedMessages, stop: Stop) -> Overflow {
        Overflow {
            app,
            function,
            parked,
            stop,
            waiting: Mutex::default(),
            checkpoint: AtomicU64::new(0),
            committed: Notify::new(),
            sending: tokio::sync::Mutex::default(),
        }
    }

    /// Takes over the commands of earlier runs.
    pub(in crate::triggers::stream) async fn load(&self, checkpoint: u64) -> Result<(), HubError> {
        let select = |record: Option<u64>, letter: &Output| {
            let (offset, index) = (letter.message.offset.0, letter.index);
            let position = Position { record: record.unwrap_or(0), offset, index };
            Some((output::waits_for(letter)?, position, output::expiry_ms(output::decode(letter).as_ref())))
        };
        for (key, position, expiry_ms) in self.parked.select(select).await? {
            self.waiting.lock().entry(key).or_default().insert(position, expiry_ms);
        }
        self.pass(checkpoint);
        Ok(())
    }

    /// Whether a new command for this device must wait.
    pub(in crate::triggers::stream) fn holds(&self, key: &DeviceKey) -> bool {
        self.waiting.lock().contains_key(key)
    }

    /// Makes an output of the invocation at `offset` wait, if it was rejected for a full queue. The caller stores its dead letter.
    pub(in crate::triggers::stream) fn add(&self, offset: u64, rejected: &Rejected) {
        if let Some(key) = rejected.full_queue()
            && let Some(index) = output::letter_index(rejected.index)
        {
            let position = Position { record: offset, offset, index };
            self.waiting
                .lock()
                .entry(key.clone())
                .or_default()
                .insert(position, output::expiry_ms(rejected.change.as_ref()));
        }
    }

    /// Why records wait at a full budget, and the remedy. `None` if no command waits.
    pub(super) fn describe_full_budget(&self) -> Option<String> {
        let waiting = self.waiting.lock();
        let (key, commands) = waiting.iter().max_by_key(|(_, commands)| commands.len())?;
        let (device, count) = (key.text(), commands.len());
        Some(format!(
            "its budget of dead letters is full, and {count} commands wait for the device {device}; connect or delete that device, or \
             run `fleetline dead-letter delete function:{} --all`",
            dead_letter_owner(&self.app.name, &self.function)
        ))
    }

    /// Records that the dead letters of all records before `checkpoint` are stored. It moves back while deferred records run.
    pub(in crate::triggers::stream) fn pass(&self, checkpoint: u64) {
        self.checkpoint.store(checkpoint, Ordering::SeqCst);
        self.committed.notify_one();
    }

    /// Sends the commands as their queues get room. Never returns.
    pub(super) async fn run(&self) {
        let mut pauses = Retry::backoff(
            DEVICE_PAUSE,
            self.app.core.options.scale_interval.clamp(DEVICE_PAUSE, ROUND_PAUSE_MAX),
        );
        loop {
            let devices: Vec<DeviceKey> = self.waiting.lock().keys().cloned().collect();
            if devices.is_empty() {
                self.committed.notified().await;
                continue;
            }
            for key in devices {
                match self.send(&key).await {
                    Ok(0) => {}
                    Ok(_) => pauses.reset(),
                    Err(error) => {
                        tracing::debug!(?error, "sending a waiting command failed, and will be retried")
                    }
                }
                sleep(DEVICE_PAUSE).await;
            }
            sleep(pauses.next_delay()).await;
        }
    }

    /// Sends a device's commands for an operator. Returns `false` if the hub rejects this command although its queue has room.
    pub(super) async fn resend(&self, key: &DeviceKey, letter: &Output) -> Result<bool, Failure> {
        self.send(key).await?;
        let (offset, index) = (letter.message.offset.0, letter.index);
        let is_letter = |position: &Position| (position.offset, position.index) == (offset, index);
        if self.waiting.lock().get(key).is_some_and(|all| all.keys().any(is_letter)) {
            return Err(Failure::refused(Rejected::full_queue_reason(key)));
        }
        Ok(self.parked.get(offset, index).await?.is_none())
    }

    /// Sends a device's oldest commands while they fit, and returns how many no longer wait.
    async fn send(&self, key: &DeviceKey) -> Result<usize, Failure> {
        let _alone = self.sending.lock().await;
        let (core, must_stop) = (&*self.app.core, || self.stop.is_set());
        let outputs =
            HubOutputs { core, app: &self.app.name, function: &self.function, must_stop, delay: None };
        let partition = partition_of_key(key.device.as_bytes(), core.devices.partitions());
        let mut room = outputs.room(partition, key, 0).await.map_err(Failure::endpoint)?;
        let mut count = if room.is_missing {
            self.end(key, u64::MAX, "purged").await?
        } else {
            self.end(key, core.now_ms(), "expired").await?
        };
        while let Some(position) = self.oldest(key) {
            let letter = self.parked.get(position.offset, position.index).await?;
            // An operator may have deleted it.
            if let Some(op @ Op::SendCommand(_)) = letter.as_ref().and_then(output::decode) {
                if room.free == 0 {
                    break;
                }
                match outputs.change(partition, &op).await.map_err(Failure::endpoint)? {
                    Ok(()) => {
                        room.free -= 1;
                        self.delete(position).await?;
                    }
                    Err(reason) => {
                        let room = outputs.room(partition, key, 0).await.map_err(Failure::endpoint)?;
                        let expires = output::expiry_ms(Some(&op)) <= core.now_ms() + CLOCK_SKEW_MS;
                        // Any other command can never be sent. It stays a dead letter.
                        if expires || !room.has_queue || reason == Rejected::full_queue_reason(key) {
                            break;
                        }
                    }
                }
            }
            self.remove(key, position);
            count += 1;
        }
        Ok(count)
    }

    /// Ends a device's commands that expire by `until_ms` with this outcome, and returns how many no longer wait.
    async fn end(&self, key: &DeviceKey, until_ms: u64, outcome: &'static str) -> Result<usize, HubError> {
        let checkpoint = self.checkpoint.load(Ordering::SeqCst);
        let mut positions = Vec::new();
        for (position, expiry_ms) in self.waiting.lock().get(key).into_iter().flatten() {
            if position.record < checkpoint && *expiry_ms <= until_ms {
                positions.push(*position);
            }
        }
        let (mut count, mut ended) = (0, 0);
        for position in positions {
            if self.stop.is_set() {
                break;
            }
            // An operator may have deleted it.
            if self.parked.get(position.offset, position.index).await?.is_some() {
                self.delete(position).await?;
                metrics::counter!("fleetline_command_outcomes_total", "outcome" => outcome).increment(1);
                ended += 1;
            }
            self.remove(key, position);
            count += 1;
        }
        if ended > 0 {
            let text = format!("{ended} waiting commands for {} have ended as {outcome}", key.text());
            self.app.core.say(&self.app.name, &self.function, LogLevel::Warning, text);
        }
        Ok(count)
    }

    /// Deletes the letter of a sent command. Giving up would send the command again.
    async fn delete(&self, position: Position) -> Result<(), HubError> {
        let mut retry = self.app.core.retry();
        loop {
            match self.parked.delete(position.offset, position.index).await {
                Err(_) if !self.stop.is_set() => retry.wait().await,
                outcome => return outcome,
            }
        }
    }

    fn oldest(&self, key: &DeviceKey) -> Option<Position> {
        let oldest = *self.waiting.lock().get(key)?.keys().next()?;
        (oldest.record < self.checkpoint.load(Ordering::SeqCst) && !self.stop.is_set()).then_some(oldest)
    }

    fn remove(&self, key: &DeviceKey, position: Position) {
        let mut waiting = self.waiting.lock();
        if waiting.get_mut(key).is_some_and(|all| all.remove(&position).is_some() && all.is_empty()) {
            waiting.remove(key);
        }
    }

    /// Returns when no command is between its delivery and the deletion of its letter. After the stop signal, none follows.
    pub(in crate::triggers::stream) async fn finish(&self) {
        drop(self.sending.lock().await);
    }
}

//! Waits for a device whose command queue is full and doesn't drain, as for any other outage.
//!
//! The wait ends when the queue has room, or when the function succeeds with a record whose commands fit. The device is then
//! *absent*: the commands that don't fit become dead letters (`store`), until it has worked off most of its queue.
//!
//! Successes in other partitions don't end the wait, because it doesn't delay them.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use fleetline_bindings::placement::Outside;
use fleetline_devices::{DeviceKey, Op};
use fleetline_types::PartitionId;
use tokio::time::{Instant, sleep};

use super::waiting::Woken;
use super::{Checked, Ended, Progress, Run};
use crate::bindings::hub_outputs::{QUEUE_MAX, Room};
use crate::bindings::records::StreamRecord;
use crate::triggers::stream::lookahead::Lookahead;

/// Beyond this number, the known queues are forgotten, and read again.
const QUEUES_MAX: usize = 10_000;
/// The delay between two reads of a full queue.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The commands of one invocation for each device, with the device's partition.
type Commands = HashMap<DeviceKey, (PartitionId, usize)>;

/// The command queues that a run has used.
#[derive(Default)]
pub(super) struct Queues {
    /// The room at the last read, less the run's commands since then.
    free: HashMap<DeviceKey, usize>,
    absent: HashSet<DeviceKey>,
}

impl Queues {
    fn note(&mut self, key: &DeviceKey, room: &Room) {
        if self.free.len() >= QUEUES_MAX {
            self.free.clear();
        }
        // Waiting doesn't help a device that is unknown or disabled.
        let free = if room.has_queue { room.free } else { QUEUE_MAX };
        self.free.insert(key.clone(), free);
        if free > QUEUE_MAX / 2 {
            self.absent.remove(key);
        }
    }

    fn take(&mut self, commands: &Commands) {
        for (key, (_, count)) in commands {
            if let Some(free) = self.free.get_mut(key) {
                *free = free.saturating_sub(*count);
            }
        }
    }
}

impl Run {
    fn commands_of(&self, checked: &Checked) -> Commands {
        let outside = checked.outside.iter().filter_map(|output| match output {
            Outside::Change(partition, op) => Some((*partition, &**op)),
            _ => None,
        });
        let mut commands = Commands::new();
        for (partition, op) in checked.own.iter().map(|op| (self.partition, op)).chain(outside) {
            if let Op::SendCommand(send) = op {
                commands.entry(send.key.clone()).or_insert((partition, 0)).1 += 1;
            }
        }
        commands
    }

    /// Takes the room for an invocation's commands, if they are known to fit.
    pub(super) async fn take_room(&self, checked: &Checked, queues: &mut Queues) -> Result<bool, Ended> {
        let commands = self.commands_of(checked);
        let outputs = self.outputs();
        let unknown: Vec<_> = commands.iter().filter(|(key, _)| !queues.free.contains_key(*key)).collect();
        let mut reads = Vec::with_capacity(unknown.len());
        for (key, (partition, _)) in &unknown {
            reads.push(outputs.room(*partition, key, 0));
        }
        for ((key, _), room) in unknown.iter().zip(futures::future::try_join_all(reads).await?) {
            queues.note(key, &room);
        }
        let fits =
            commands.iter().all(|(key, (_, count))| queues.free.get(key).is_some_and(|free| free >= count));
        if fits {
            queues.take(&commands);
        }
        Ok(fits)
    }

    /// Waits until the commands of these records can be sent, or their devices are absent. All earlier results must be stored.
    pub(super) async fn wait_for_queues(
        &self,
        records: &[StreamRecord],
        checked: &Checked,
        progress: &mut Progress,
    ) -> Result<(), Ended> {
        let function = &*self.function;
        let (commands, started) = (self.commands_of(checked), Instant::now());
        let (sender, start) = (function.sender_of(&records[0]), records[records.len() - 1].offset + 1);
        let wait = function.core.options.witness_wait;
        let mut lookahead = Lookahead::new(function, self.partition, sender, start, wait).near_only();
        let mut report = function.core.outages.waits(&function.app.name, &function.spec.name);
        let (mut delays, mut has_witness) = (self.pauses(), false);
        loop {
            let full = self.full_queues(&commands, started, &mut progress.queues).await?;
            // A batch's commands for other devices must not wait.
            let serves_others = records.len() > 1 && full.len() < commands.len();
            if full.is_empty() || has_witness || serves_others {
                progress.queues.absent.extend(full);
                progress.queues.take(&commands);
                return Ok(());
            }
            report.failed(format_args!("the command queue of the device {} is full", full[0].text()));
            let (partition, count) = commands[&full[0]];
            let has_room = async {
                loop {
                    sleep(POLL_INTERVAL.min(function.core.options.scale_interval)).await;
                    let room = self.outputs().room(partition, &full[0], count).await;
                    if !room.is_ok_and(|room| is_full(&room, count, false)) {
                        return;
                    }
                }
            };
            if self.pause(&mut lookahead, &mut delays, has_room, progress).await? == Woken::Event
                || progress.ahead.is_full()
            {
                continue;
            }
            let witness = lookahead.next_witness();
            if self.run_ahead(witness, &mut lookahead, progress).await? == Some(true)
                && let Some(result) = witness.and_then(|offset| progress.ahead.get(offset))
            {
                let wanted = self.commands_of(result);
                has_witness = !full.iter().any(|key| wanted.contains_key(key))
                    && self.full_queues(&wanted, started, &mut progress.queues).await?.is_empty();
            }
        }
    }

    /// The devices that can't take their commands, and that aren't known to be absent.
    async fn full_queues(
        &self,
        commands: &Commands,
        started: Instant,
        queues: &mut Queues,
    ) -> Result<Vec<DeviceKey>, Ended> {
        let (outputs, mut full) = (self.outputs(), Vec::new());
        let has_waited = started.elapsed() >= self.function.core.options.witness_wait;
        for (key, (partition, count)) in commands {
            let room = outputs.wait_for_room(*partition, key, 1).await?;
            queues.note(key, &room);
            if is_full(&room, *count, has_waited) && !queues.absent.contains(key) {
                full.push(key.clone());
            }
        }
        Ok(full)
    }
}

/// Whether `count` commands must wait. A device that polls is never connected, so in the end an empty queue must do.
fn is_full(room: &Room, count: usize, has_waited: bool) -> bool {
    let drains = room.is_receiving && room.free > 0;
    room.has_queue && room.free < count && !drains && !(has_waited && room.free == QUEUE_MAX)
}

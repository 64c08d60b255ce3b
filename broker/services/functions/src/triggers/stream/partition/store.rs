//! Commits the results of invocations, in the order of their records.
//!
//! A commit takes only the commands that fit into their queues, so it may have to wait for a device. The commands for an absent device
//! are stored before the checkpoint moves, and wait (`dead_letters/overflow.rs`). The hub can still reject a change in a commit, such as an
//! invalid twin patch, or a command whose room another sender has taken. That is known, and handled, only after the commit.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use fleetline_bindings::placement::{self, Outside};
use fleetline_devices::{Commit, DeviceKey, ErrorReply, Op};
use futures::future::try_join_all;
use tokio::sync::mpsc;

use super::{Ended, Run, Settled};
use crate::bindings::hub_outputs::{QUEUE_MAX, Rejected, Room, is_queue_full};
use crate::bindings::records::StreamRecord;
use crate::triggers::stream::backlogs::SenderId;

/// How long a finished invocation waits for later invocations, to share a commit with them.
const COMMIT_DELAY: Duration = Duration::from_millis(50);

impl Run {
    /// Commits the results that follow `position` as they finish, and returns the new position. With `deferred`, the records
    /// are from the backlogs of those senders, and the checkpoint stays.
    pub(super) async fn store_in_order(
        &self,
        mut position: u64,
        deferred: Option<&BTreeSet<SenderId>>,
        mut finished: mpsc::Receiver<Settled<'_>>,
    ) -> Result<u64, Ended> {
        while let Some(first) = finished.recv().await {
            let mut results = vec![first];
            let collecting = async {
                while let Some(result) = finished.recv().await {
                    results.push(result);
                }
            };
            let _ = tokio::time::timeout(COMMIT_DELAY, collecting).await;
            position = self.store(position, deferred, results).await?;
        }
        Ok(position)
    }

    /// Commits the results that follow `position`, and returns the new position.
    async fn store(
        &self,
        mut position: u64,
        deferred: Option<&BTreeSet<SenderId>>,
        mut results: Vec<Settled<'_>>,
    ) -> Result<u64, Ended> {
        if let Some(last) = results.last()
            && deferred.is_none()
            && results.iter().all(|result| result.may_wait && result.rejected.is_empty())
        {
            return self.checkpoint.advance(last.next).await.map(|()| last.next);
        }
        while !results.is_empty() {
            let fitting = fitting_into_entry(&results, deferred.is_some());
            let admitted = self.admit_commands(&mut results[..fitting]).await?;
            let (mut ops, mut sources, mut rejected) = (Vec::new(), Vec::new(), Vec::new());
            let (mut next, mut poisoned, mut invocations) = (position, 0, Vec::new());
            for result in results.drain(..admitted) {
                for (index, op) in result.own {
                    ops.push(op);
                    sources.push((result.records, index));
                }
                for output in result.rejected {
                    rejected.push((result.records, output));
                }
                poisoned += result.poisoned;
                next = result.next;
                invocations.push(result.records);
            }
            if !rejected.is_empty() {
                self.check_is_owner().await?;
                if !self.dead_letters.add_rejected(&rejected, &self.stop).await {
                    return Err(Ended::Released);
                }
            }
            let (commit, errors) = match deferred {
                None => self.checkpoint.commit(next, ops).await?,
                Some(senders) => {
                    let errors = self.commit_deferred(senders, &invocations, next, ops.clone()).await?;
                    (self.owner().make(position, next, ops), errors)
                }
            };
            if poisoned > 0 {
                self.function.stats.poisoned(poisoned);
            }
            self.keep_rejected_changes(commit, &sources, errors).await;
            self.dead_letters.overflow.pass(next);
            position = next;
        }
        Ok(position)
    }

    /// Returns how many results can be committed now, which is at least one. Their commands then fit into the queues.
    async fn admit_commands(&self, results: &mut [Settled<'_>]) -> Result<usize, Ended> {
        let (outputs, overflow) = (self.outputs(), &self.dead_letters.overflow);
        let (held, wanted): (HashMap<_, _>, HashMap<_, _>) =
            count_commands(results).into_iter().partition(|(key, _)| overflow.holds(key));
        let mut reads = Vec::with_capacity(wanted.len());
        for (key, count) in &wanted {
            reads.push(outputs.room(self.partition, key, *count));
        }
        let found = try_join_all(reads).await?;
        let mut rooms: HashMap<DeviceKey, Room> = wanted.into_keys().zip(found).collect();
        rooms.extend(held.keys().map(|key| (key.clone(), Room::full(key))));
        for (position, result) in results.iter_mut().enumerate() {
            let mut is_last = false;
            for (key, count) in count_commands(std::slice::from_ref(result)) {
                if !rooms.get(&key).is_some_and(|room| room.is_receiving && room.free < count) {
                    continue;
                }
                if position > 0 {
                    return Ok(position);
                }
                if count > QUEUE_MAX {
                    self.send_before_commit(result, &key).await?;
                    // The later results read the room again.
                    is_last = true;
                } else {
                    let room = outputs.wait_for_room(self.partition, &key, count).await?;
                    rooms.insert(key, room);
                }
            }
            for (index, op) in std::mem::take(&mut result.own) {
                let room = command_target(&op).and_then(|key| rooms.get_mut(key));
                match room {
                    Some(room) if room.free == 0 => {
                        let rejected = outputs.reject(index, Some(op), room.reason.clone());
                        overflow.add(result.records[0].offset, &rejected);
                        result.rejected.push(rejected);
                        continue;
                    }
                    Some(room) => room.free -= 1,
                    None => {}
                }
                result.own.push((index, op));
            }
            if is_last {
                return Ok(position + 1);
            }
        }
        Ok(results.len())
    }

    /// Sends a result's commands for one device at least once, because no queue could take them in one commit.
    async fn send_before_commit(&self, result: &mut Settled<'_>, key: &DeviceKey) -> Result<(), Ended> {
        for (index, op) in std::mem::take(&mut result.own) {
            if command_target(&op) != Some(key) {
                result.own.push((index, op));
            } else {
                let output = Outside::Change(self.partition, Box::new(op));
                result.rejected.extend(self.deliver_in_order(result.records, index, output).await?);
            }
        }
        Ok(())
    }

    /// Handles the changes that an applied commit has rejected. `sources` has the records and the index of each of its changes.
    async fn keep_rejected_changes(
        &self,
        mut commit: Commit,
        sources: &[(&[StreamRecord], usize)],
        errors: Vec<(usize, ErrorReply)>,
    ) {
        let outputs = self.outputs();
        let mut rejected = Vec::new();
        for (at, error) in errors {
            let Some(op) = commit.changes.ops.get_mut(at).and_then(|item| item.op.take()) else { continue };
            let (records, index) = sources[at];
            let reason = match command_target(&op) {
                Some(key) if is_queue_full(&error) => Rejected::full_queue_reason(key),
                _ => error.text,
            };
            let output = outputs.reject(index, Some(op), reason);
            self.dead_letters.overflow.add(records[0].offset, &output);
            rejected.push((records, output));
        }
        if !rejected.is_empty() && !self.dead_letters.add_rejected(&rejected, &self.stop).await {
            outputs.core.outputs_lost(outputs.app, outputs.function, rejected.len()).await;
        }
    }
}

/// How many of the first results fit into one entry. The first result always fits. Deferred records need one further change.
fn fitting_into_entry(results: &[Settled<'_>], is_deferred: bool) -> usize {
    let (mut count, mut bytes) = (usize::from(is_deferred), 0);
    let is_beyond = |result: &Settled<'_>| {
        count += result.own.len();
        bytes += result.own.iter().map(|(_, op)| placement::size(op)).sum::<usize>();
        !placement::fits(count, bytes)
    };
    results.iter().position(is_beyond).unwrap_or(results.len()).max(1)
}

fn command_target(op: &Op) -> Option<&DeviceKey> {
    if let Op::SendCommand(send) = op { Some(&send.key) } else { None }
}

/// The number of commands for each device.
fn count_commands(results: &[Settled<'_>]) -> HashMap<DeviceKey, usize> {
    let mut counts = HashMap::new();
    for key in results.iter().flat_map(|result| &result.own).filter_map(|(_, op)| command_target(op)) {
        *counts.entry(key.clone()).or_default() += 1;
    }
    counts
}

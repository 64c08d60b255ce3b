//! The work of a partition's leader: it follows changed devices, and runs a pass for each changed configuration.
//!
//! A pass visits the twins that have the configuration's assignment, and then the twins that match its target. It applies
//! all current configurations to each of them, so a pass for an outdated revision does no harm.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use fleetline_devices::assignment_state::{APPLIED, REFUSED, TARGETED};
use fleetline_devices::{AssignmentChange, Configure, Counted, DeviceReply, DeviceView, FleetAsk, Op};
use fleetline_hub::devices::hub::AskError;
use fleetline_types::{PartitionId, Term};
use tokio::sync::Notify;

use super::changed_devices::{self, ChangedDevices, observe};
use super::document::Content;
use super::twin_changes::{Definition, Definitions};
use super::{Configurations, has_active};
use crate::device_changes::{self, DEVICES_PER_PLAN};
use crate::fleet::Fleet;
use crate::partition_pass::{self, Item, PassSpec, Step, Steps};
use crate::time_slice::TimeSlice;

/// The consumer group of the follower.
const GROUP: &str = "$configurations";
/// The first byte of a pass's position while it visits matching twins. It is 0 while it visits assigned twins.
const MATCHING: u8 = 1;

/// Never returns. `is_active` says whether a configuration exists that isn't deleted; the task is replaced when it changes.
pub(super) async fn lead(service: Arc<Configurations>, partition: PartitionId, term: Term, is_active: bool) {
    // This also brings the node's copy of the catalog up to date, which may be behind that of the previous leader.
    let mut retry = partition_pass::RETRY;
    while let Err(error) = drop_unknown_assignments(&service, partition).await {
        partition_pass::log_retry("reading the configurations", partition, &error);
        retry.wait().await;
    }
    // If the copy was behind, this task is about to be replaced, and must leave the checkpoint alone.
    drop(service.catalog.watch().wait_for(|snapshot| has_active(snapshot) == is_active).await);
    let restarted = Arc::new(Notify::new());
    let passes = run_passes(&service, partition, &restarted);
    if is_active {
        device_changes::prepare(&service.fleet, GROUP, partition, term).await;
        let devices = ChangedDevices::new(service.clone(), partition, restarted.clone());
        tokio::join!(device_changes::run(&service.fleet, GROUP, partition, term, devices), passes);
    } else {
        device_changes::forget(&service.fleet, GROUP, partition, term).await;
        passes.await;
    }
}

/// Removes the assignments of configurations that the catalog doesn't have, and leaves their properties. A restore can
/// cause them, because it doesn't take all partitions from the same instant.
async fn drop_unknown_assignments(service: &Configurations, partition: PartitionId) -> Result<(), AskError> {
    let fleet = &service.fleet;
    // The counts are read first, so the catalog is at least as new as any assignment.
    let counts = fleet.ask(partition, FleetAsk::counts(Counted::Assignment, Vec::new())).await?.counts;
    let known: BTreeSet<u64> =
        service.catalog.read().await?.items.values().map(|stored| stored.number).collect();
    let is_configuration = |state| [TARGETED, APPLIED, REFUSED].contains(&state);
    for count in counts.iter().filter(|count| is_configuration(count.state) && !known.contains(&count.number))
    {
        let remove = |view: &DeviceView| {
            let assignments = vec![AssignmentChange::remove(count.number)];
            Op::Configure(Configure { key: view.device.key.clone(), assignments, ..Configure::default() })
        };
        let mut next = Some(Bytes::new());
        while let Some(from) = next {
            let page = fleet
                .ask(partition, FleetAsk::assigned(count.number, vec![count.state], None, from, 200))
                .await?;
            // The assignments of rollouts have no name.
            let is_named = |view: &&DeviceView| {
                view.twin.assignment(count.number).is_some_and(|found| !found.name.is_empty())
            };
            let ops: Vec<Op> = page.views.iter().filter(is_named).map(remove).collect();
            fleet.change_all(partition, ops).await?;
            next = Some(page.next).filter(|next| !next.is_empty());
        }
    }
    Ok(())
}

/// Runs the unfinished passes one after the other, the most recently changed configuration first. Never returns.
async fn run_passes(service: &Configurations, partition: PartitionId, restarted: &Notify) {
    let mut catalog = service.catalog.watch();
    let mut done: BTreeSet<(u64, u64)> = BTreeSet::new();
    loop {
        catalog.mark_unchanged();
        let definitions = service.definitions();
        let key = |definition: &Definition| (definition.stored.number, definition.stored.revision);
        done = definitions.all.iter().map(key).filter(|key| done.contains(key)).collect();
        let mut unfinished: Vec<&Definition> =
            definitions.all.iter().filter(|definition| !done.contains(&key(definition))).collect();
        unfinished.sort_by_key(|definition| Reverse(definition.stored.updated_ms));
        let run_all = async {
            for definition in unfinished {
                let (number, revision) = key(definition);
                let mut steps =
                    Pass { fleet: &service.fleet, partition, definitions: &definitions, definition };
                partition_pass::run_steps(
                    &service.fleet,
                    partition,
                    PassSpec::new(number, revision),
                    &mut steps,
                )
                .await;
                done.insert((number, revision));
            }
            std::future::pending::<()>().await;
        };
        let is_restarted = tokio::select! {
            biased;
            () = restarted.notified() => true,
            Ok(()) = catalog.changed() => false,
            () = run_all => false,
        };
        if is_restarted {
            done.clear();
        }
    }
}

/// The pass of one configuration.
struct Pass<'a> {
    fleet: &'a Fleet,
    partition: PartitionId,
    definitions: &'a Definitions,
    definition: &'a Definition,
}

impl Pass<'_> {
    /// The next twins of a phase, and the row key at which the phase continues.
    async fn select(
        &self,
        phase: u8,
        from: Bytes,
        limit: usize,
    ) -> Result<(Vec<DeviceView>, Option<Bytes>), AskError> {
        let stored = &self.definition.stored;
        if phase != MATCHING {
            let assigned = FleetAsk::assigned(stored.number, Vec::new(), None, from, limit as u32);
            let page = self.fleet.ask(self.partition, assigned).await?;
            return Ok((page.views, Some(page.next).filter(|next| !next.is_empty())));
        }
        let Some(target) = &self.definition.target else { return Ok((Vec::new(), None)) };
        let page = self.fleet.select(self.partition, stored.content.source(), target, &from, limit).await?;
        Ok((page.views, page.next))
    }

    /// The changes for a device twin. They don't take effect after a newer report, which the follower handles.
    fn device_changes(&self, view: &DeviceView) -> Vec<Op> {
        let mut ops = self.definitions.changes(view, &[]);
        if let (true, [Op::Configure(configure)]) = (self.definitions.uses_reported, ops.as_mut_slice()) {
            configure.if_reported_version = view.twin.reported_version();
        }
        ops
    }
}

#[async_trait]
impl Steps for Pass<'_> {
    async fn next(&mut self, from: &Bytes, limit: usize) -> Result<Step, AskError> {
        let (phase, from) = from.first().map_or((0, Bytes::new()), |phase| (*phase, from.slice(1..)));
        let position = |key: &[u8]| Bytes::from([&[phase], key].concat());
        let for_devices = matches!(self.definition.stored.content, Content::Device(_));
        let limit = if for_devices { limit } else { limit.min(DEVICES_PER_PLAN) };
        let (views, next) = self.select(phase, from, limit).await?;
        let items = if for_devices {
            let (mut items, mut slice) = (Vec::new(), TimeSlice::start());
            for view in &views {
                slice.yield_if_over().await;
                let ops = self.device_changes(view);
                if !ops.is_empty() {
                    items.push(Item { position: position(&view.device.key.row_key()), ops });
                }
            }
            items
        } else {
            let mut ids: Vec<String> = views.into_iter().map(|view| view.device.key.device).collect();
            ids.dedup();
            let changes =
                changed_devices::changes(self.fleet, self.partition, self.definitions, &ids).await?;
            changes.into_iter().map(|(id, ops)| Item { position: position(id.as_bytes()), ops }).collect()
        };
        let next_phase = (phase != MATCHING).then_some(Bytes::from_static(&[MATCHING]));
        Ok(Step { items, next: next.map(|key| position(&key)).or(next_phase) })
    }

    async fn applied(&mut self, ops: &[Op], replies: &[DeviceReply]) {
        for (op, reply) in ops.iter().zip(replies) {
            observe(op, reply);
        }
    }
}

//! Runs of a hub with one node, which has no peer to repair from.
//!
//! Its disk fails and is damaged, and its clock steps. An operator runs the recovery when the node's health asks for it.
//! The hub must end up serving, and may lose only the records whose frames were damaged (`ledger.rs`).
//!
//! Not here: damage to the state store, which a single node can't survive once its log is trimmed.

use std::sync::Arc;
use std::time::Duration;

use fleetline_types::situation;
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::disk_faults::{self, Damage};
use crate::ledger::{self, LedgerClients};
use crate::node::clocks;
use crate::options::{Fault, Options};
use crate::report::Report;
use crate::rng::Rng;
use crate::stream::REQUEST_TIMEOUT;
use crate::watch::Watch;
use crate::{faults, recovery};

/// The first bytes of each frame of the log, the length of its header, and the position of its payload's length.
const FRAME_MAGIC: &[u8] = b"FLG1";
const FRAME_HEADER_BYTES: usize = 48;
const FRAME_LENGTH_AT: usize = 8;
/// How long a started node takes to notice what it has lost.
const NOTICE_TIME: Duration = Duration::from_millis(200);

pub(crate) async fn run(options: &Options, watch: &Arc<Watch>) -> Result<Report, String> {
    let (cluster, clients) = ledger::start_hub(options, watch).await?;
    let hub = Hub { cluster: &cluster, clients: &clients };
    let inject_fault = async |rng: &mut Rng, (fault, _): (Fault, u64), downtime: Duration| {
        hub.inject_fault(rng, fault, downtime).await?;
        // Sometimes the next fault comes before the operator.
        if rng.below(4) > 0 { hub.operate(rng).await } else { Ok(()) }
    };
    let faults = faults::run_with(&cluster, inject_fault).await?;
    cluster.stop.set(true);
    sleep(REQUEST_TIMEOUT).await;
    // The last start leaves nothing in a cache.
    cluster.reboot(0);
    cluster.start(0).await?;
    hub.operate(&mut cluster.rng(96)).await?;
    for clients in &clients {
        clients.check_serving().await?;
        clients.check_records(0).await?;
    }
    if clocks::may_step(&cluster) {
        clocks::check_lasting_step(&cluster).await?;
    }
    Ok(LedgerClients::report(&clients, &cluster, faults))
}

struct Hub<'a> {
    cluster: &'a Cluster,
    clients: &'a [LedgerClients],
}

impl Hub<'_> {
    async fn inject_fault(&self, rng: &mut Rng, fault: Fault, downtime: Duration) -> Result<(), String> {
        let node = self.cluster.node(0);
        // Nothing happens while the only node is away.
        let downtime = downtime / 4;
        match fault {
            Fault::Rot if rng.below(4) == 0 => self.flip_flushed_record(rng).await,
            Fault::Rot => self.rot(rng).await,
            Fault::BadBlock => {
                node.disk_damaged.set(true);
                disk_faults::bad_block(self.cluster, rng, node, downtime, |damage| self.note(damage)).await
            }
            _ => faults::inject(self.cluster, rng, (fault, 0), downtime).await,
        }
    }

    fn needs_recovery(&self) -> bool {
        self.cluster.node(0).running().is_some_and(|running| recovery::is_needed(self.cluster, &running))
    }

    /// Runs the recovery if the node asks for it. One recovery must be enough.
    async fn operate(&self, rng: &mut Rng) -> Result<(), String> {
        sleep(NOTICE_TIME).await;
        if !self.needs_recovery() {
            return Ok(());
        }
        situation("a single node asks for a recovery");
        self.clients.iter().for_each(|clients| clients.may_lose.set(true));
        self.cluster.shut_down(0);
        recovery::run(self.cluster, rng, 0).await?;
        self.cluster.start(0).await?;
        sleep(NOTICE_TIME).await;
        if self.needs_recovery() {
            return Err("P17: the node still asks for a recovery after its recovery".to_owned());
        }
        Ok(())
    }

    /// Damages a file of the log while the node runs, after a kill, or after an orderly stop.
    async fn rot(&self, rng: &mut Rng) -> Result<(), String> {
        let node = self.cluster.node(0);
        node.disk_damaged.set(true);
        // The mark of a sync is written with the next one. Data lost before that can't be distinguished from a torn
        // write.
        node.running().iter().for_each(|running| running.log.write_pending_and_mark());
        match rng.below(4) {
            0 => {}
            1 => self.cluster.shut_down(0),
            _ => self.cluster.die(0, false, rng.next()),
        }
        let runs = node.running().is_some();
        let disk = node.disk.borrow().clone();
        if let Some(damage) = disk_faults::damage(&disk, rng, runs) {
            self.note(&damage);
        }
        if runs { Ok(()) } else { self.cluster.start(0).await }
    }

    /// Flips a bit in an acknowledged record after an orderly stop. The node must continue without an operator.
    async fn flip_flushed_record(&self, rng: &mut Rng) -> Result<(), String> {
        let node = self.cluster.node(0);
        self.operate(rng).await?;
        for clients in self.clients {
            // Entries that wait for an election aren't applied, so the stop can't flush them.
            let Ok((_, leader)) = clients.leader() else { return Ok(()) };
            if !matches!(tokio::time::timeout(REQUEST_TIMEOUT, leader.read_barrier()).await, Ok(Ok(()))) {
                return Ok(());
            }
        }
        self.cluster.shut_down(0);
        let disk = node.disk.borrow().clone();
        let mut segments = disk_faults::segments(&disk);
        let path =
            segments.swap_remove(segments.len() - 1 - rng.below(segments.len().min(2) as u64) as usize);
        let before = disk.contents(&path).unwrap_or_default();
        let acknowledged = ledger::labels(&before).filter(|(_, partition, number)| {
            self.clients[partition.0 as usize].ledger.borrow().is_acknowledged(*number)
        });
        let label_positions: Vec<u64> = acknowledged.map(|(at, ..)| at as u64).collect();
        if let Some(&at) = label_positions.get(rng.below(label_positions.len() as u64) as usize) {
            situation("a flushed record of a single node is damaged");
            node.disk_damaged.set(true);
            disk.corrupt(&path, at, 1).map_err(|error| error.to_string())?;
            self.note(&Damage { path, before, range: at..at + 1 });
        }
        self.cluster.start(0).await?;
        sleep(NOTICE_TIME).await;
        if self.needs_recovery() {
            return Err("P17: one damaged record stops a node that was stopped in order".to_owned());
        }
        Ok(())
    }

    /// Notes the records whose frames overlap the damage.
    fn note(&self, Damage { path, before, range }: &Damage) {
        if !disk_faults::is_segment(path) {
            return;
        }
        let mut starts: Vec<usize> =
            (0..before.len()).filter(|at| before[*at..].starts_with(FRAME_MAGIC)).collect();
        starts.push(before.len());
        for pair in starts.windows(2) {
            let frame = &before[pair[0]..pair[1]];
            let length = frame.get(FRAME_LENGTH_AT..).and_then(<[u8]>::first_chunk);
            let length = length.map_or(0, |bytes| u32::from_le_bytes(*bytes) as usize);
            let frame = &frame[..frame.len().min(FRAME_HEADER_BYTES + length)];
            if (pair[0] as u64) < range.end && range.start < (pair[0] + frame.len()) as u64 {
                for (_, partition, number) in ledger::labels(frame) {
                    if let Some(clients) = self.clients.get(partition.0 as usize) {
                        clients.ledger.borrow_mut().destroy(number);
                    }
                }
            }
        }
    }
}

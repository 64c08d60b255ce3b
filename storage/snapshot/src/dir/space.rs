//! Shares the free disk space among the snapshots that a node receives and installs.
//!
//! A transfer reserves its size, plus room for one step of its installation (`install_steps`), before it begins. A
//! transfer that finds no room is refused, and keeps its place in a queue for as long as its sender asks again.
//!
//! Invariants:
//! 1. A transfer never takes room that an earlier one waits for. One that could not fit anyway delays nobody.
//! 2. The staging file of a transfer with a reservation is never deleted. The others are, when their space is needed.
//!
//! Not here: freeing the replica's own obsolete log, and closing idle transfers (`raft/driver`).

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use fleetline_log::Purpose;
use fleetline_types::{GroupId, mutant, situation};

use crate::dir::install_steps::step_room;
use crate::{SnapshotDir, SnapshotError};

/// A waiting transfer loses its place when its sender hasn't asked for this long.
const WAITER_TIMEOUT: Duration = Duration::from_secs(120);
/// A shorter lack of space isn't reported, because the replicas may still be freeing their obsolete logs.
const REPORTED_AFTER: Duration = Duration::from_secs(20);

/// Disk space that is set aside for one incoming snapshot, until this is dropped.
#[derive(Debug)]
pub struct Reservation {
    _claim: Arc<Claim>,
}

/// A replica that can't catch up, because its snapshot doesn't fit on the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Shortage {
    /// The replica's group.
    pub group: GroupId,
    /// How many more bytes have to be free.
    pub missing_bytes: u64,
}

#[derive(Debug)]
struct Claim {
    /// The size that the sender has announced.
    total: u64,
    staged: AtomicU64,
}

impl Claim {
    /// The bytes that the transfer is still going to take.
    fn outstanding(&self) -> u64 {
        let staged = self.staged.load(Ordering::Relaxed);
        let total = self.total.max(staged);
        total.saturating_add(step_room(total)) - staged
    }
}

#[derive(Debug)]
struct Waiter {
    group: GroupId,
    needed: u64,
    asked: Instant,
    /// Since when the end of other transfers can't make enough room, and how many bytes are missing.
    short: Option<(Instant, u64)>,
}

/// The space reservations, and the transfers that wait for space.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    transfers: BTreeMap<GroupId, Weak<Claim>>,
    /// The bytes that running installations are about to write.
    writes: Vec<Weak<u64>>,
    /// In the order of arrival.
    waiting: Vec<Waiter>,
    /// Installations that have stopped, with the bytes that their next step needs.
    stalled: BTreeMap<GroupId, u64>,
}

impl Ledger {
    fn claims_except(&mut self, group: GroupId) -> Vec<Arc<Claim>> {
        self.transfers.retain(|_, claim| claim.strong_count() > 0);
        let others = self.transfers.iter().filter(|(other, _)| **other != group);
        others.filter_map(|(_, claim)| claim.upgrade()).collect()
    }

    fn being_written(&mut self) -> u64 {
        self.writes.retain(|bytes| bytes.strong_count() > 0);
        sum(self.writes.iter().filter_map(Weak::upgrade).map(|bytes| *bytes))
    }

    fn promise(&mut self, bytes: u64) -> Arc<u64> {
        let promise = Arc::new(bytes);
        self.writes.push(Arc::downgrade(&promise));
        promise
    }

    fn wait(&mut self, group: GroupId, needed: u64, missing: u64, now: Instant) {
        let place = self.waiting.iter().position(|waiter| waiter.group == group);
        let since = place.and_then(|place| self.waiting[place].short).map_or(now, |(since, _)| since);
        let waiter = Waiter { group, needed, asked: now, short: (missing > 0).then_some((since, missing)) };
        match place {
            Some(place) => self.waiting[place] = waiter,
            None => self.waiting.push(waiter),
        }
    }

    /// Notes the length of a group's staging file.
    pub(crate) fn staged(&self, group: GroupId, bytes: u64) {
        if let Some(claim) = self.transfers.get(&group).and_then(Weak::upgrade) {
            claim.staged.store(bytes, Ordering::Relaxed);
        }
    }

    /// The group has no snapshot to install any more.
    pub(crate) fn end_install(&mut self, group: GroupId) {
        self.stalled.remove(&group);
    }
}

fn sum(bytes: impl Iterator<Item = u64>) -> u64 {
    bytes.fold(0, u64::saturating_add)
}

impl SnapshotDir {
    /// Reserves the space to receive and install a snapshot of `total_bytes`, or of an unknown size if that is 0. It
    /// replaces the group's earlier reservation.
    ///
    /// # Errors
    /// `DiskFull` if the transfer has to wait. It keeps its place if this is called again soon. Also `Io`.
    pub fn reserve(
        &self,
        group: GroupId,
        total_bytes: u64,
        now: Instant,
    ) -> Result<Reservation, SnapshotError> {
        let mut ledger = self.ledger.lock();
        let claim = Arc::new(Claim { total: total_bytes, staged: AtomicU64::new(self.staged_bytes(group)) });
        let needed = claim.outstanding();
        let others = ledger.claims_except(group);
        ledger.waiting.retain(|waiter| now.saturating_duration_since(waiter.asked) < WAITER_TIMEOUT);

        let free_bytes = self.free_bytes()?;
        let unclaimed = self.unclaimed(&ledger, group)?;
        let reclaimable = sum(unclaimed.iter().map(|(_, bytes)| *bytes));
        let room = free_bytes.saturating_add(reclaimable).saturating_sub(self.reserve_bytes());
        // A node can't work without the control group.
        let is_next = group == GroupId::CONTROL || ledger.transfers.contains_key(&group);
        let earlier = ledger.waiting.iter().take_while(|waiter| !is_next && waiter.group != group);
        let awaited = sum(earlier.filter(|waiter| waiter.short.is_none()).map(|waiter| waiter.needed));
        let promised = sum(others.iter().map(|claim| claim.outstanding()).chain([ledger.being_written()]));
        let wanted = sum([needed, promised, awaited].into_iter());
        // Snapshots of unknown size come one at a time.
        let has_turn = total_bytes > 0 || is_next || others.iter().all(|claim| claim.total > 0);

        if (room == 0 || wanted > room || !has_turn) && !mutant("snapshots count on the same free space") {
            situation("a snapshot waits for disk space");
            let in_use = sum(others.iter().map(|claim| claim.total));
            let at_best = sum([free_bytes, reclaimable, in_use].into_iter());
            let missing = needed.max(1).saturating_add(self.reserve_bytes()).saturating_sub(at_best);
            ledger.wait(group, needed, missing, now);
            return Err(SnapshotError::DiskFull { free_bytes, reserve_bytes: self.reserve_bytes() });
        }
        self.reclaim(unclaimed, sum([needed, promised, self.reserve_bytes()].into_iter()))?;
        ledger.waiting.retain(|waiter| waiter.group != group);
        ledger.transfers.insert(group, Arc::downgrade(&claim));
        Ok(Reservation { _claim: claim })
    }

    /// The replicas whose snapshots don't fit on the disk. Those that only wait for their turn are not among them.
    pub fn shortages(&self, now: Instant) -> Vec<Shortage> {
        let free_bytes = self.free_bytes().unwrap_or(0);
        let ledger = self.ledger.lock();
        let waiting = ledger.waiting.iter().filter_map(|waiter| {
            let (since, missing_bytes) = waiter.short?;
            let lasts = waiter.asked.saturating_duration_since(since) >= REPORTED_AFTER;
            let is_current = now.saturating_duration_since(waiter.asked) < WAITER_TIMEOUT;
            (lasts && is_current).then_some(Shortage { group: waiter.group, missing_bytes })
        });
        let stalled = ledger.stalled.iter().map(|(group, bytes)| Shortage {
            group: *group,
            missing_bytes: (bytes + self.install_floor()).saturating_sub(free_bytes),
        });
        waiting.chain(stalled).filter(|shortage| shortage.missing_bytes > 0).collect()
    }

    /// Checks, without reading the snapshot, whether an installation that has stopped for lack of space can continue.
    ///
    /// # Errors
    /// `DiskFull` if it can't. Also `Io`.
    pub fn check_install_room(&self, group: GroupId) -> Result<(), SnapshotError> {
        let stalled = self.ledger.lock().stalled.get(&group).copied();
        stalled.map_or(Ok(()), |bytes| self.room_for_step(group, bytes).map(drop))
    }

    /// Sets `bytes` aside for an installation in one piece, if nobody else needs them.
    pub(crate) fn room_for_all(&self, group: GroupId, bytes: u64) -> Result<Option<Arc<u64>>, SnapshotError> {
        let mut ledger = self.ledger.lock();
        let promised = sum(ledger.claims_except(group).iter().map(|claim| claim.outstanding()));
        let wanted = sum([bytes, promised, ledger.being_written(), self.reserve_bytes()].into_iter());
        let fits = wanted <= self.free_bytes()? || mutant("a snapshot is installed without room for it");
        Ok(fits.then(|| ledger.promise(bytes)))
    }

    /// Sets `bytes` aside for one step of an installation. It goes before transfers, because it frees what it takes.
    pub(crate) fn room_for_step(&self, group: GroupId, bytes: u64) -> Result<Arc<u64>, SnapshotError> {
        let mut ledger = self.ledger.lock();
        let wanted = sum([bytes, ledger.being_written(), self.install_floor()].into_iter());
        self.reclaim(self.unclaimed(&ledger, group)?, wanted)?;
        let free_bytes = self.free_bytes()?;
        if free_bytes < wanted {
            situation("an installation waits for disk space");
            ledger.stalled.insert(group, bytes);
            return Err(SnapshotError::DiskFull { free_bytes, reserve_bytes: wanted });
        }
        ledger.end_install(group);
        Ok(ledger.promise(bytes))
    }

    /// The part of the reserve that an installation leaves free.
    fn install_floor(&self) -> u64 {
        Purpose::Readers.part_of(self.reserve_bytes())
    }

    /// The other groups that have a staging file but no reservation, with the file's size, smallest first.
    fn unclaimed(&self, ledger: &Ledger, except: GroupId) -> Result<Vec<(GroupId, u64)>, SnapshotError> {
        let is_claimed = |group: &GroupId| ledger.transfers.get(group).is_some_and(|c| c.strong_count() > 0);
        let names = self.names()?;
        let groups =
            names.iter().filter_map(|name| name.strip_suffix(".staging")?.strip_prefix('g')?.parse().ok());
        let groups = groups.map(GroupId).filter(|group| *group != except && !is_claimed(group));
        let mut files: Vec<_> = groups.map(|group| (group, self.staged_bytes(group))).collect();
        files.sort_by_key(|(_, bytes)| *bytes);
        Ok(files)
    }

    /// Deletes staging files until `wanted` bytes are free.
    fn reclaim(&self, unclaimed: Vec<(GroupId, u64)>, wanted: u64) -> Result<(), SnapshotError> {
        for (group, _) in unclaimed {
            if self.free_bytes()? >= wanted {
                break;
            }
            self.discard_staged(group)?;
        }
        Ok(())
    }
}

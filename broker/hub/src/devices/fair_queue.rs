//! Divides a full partition's batches fairly among devices, by deficit round robin with an overdraft.
//!
//! Nothing is counted while every record finds room. Counting starts with the first record that doesn't, and stops
//! after a batch that no device had to wait for. Meanwhile each device may add [`FairQueue::quantum`] bytes to a
//! batch, and any excess is deducted from its next share. An eighth of each batch is left for new devices, so a light
//! sender usually finds room at once. A device that found no room although it had some share left gets a reservation
//! in the next batch.
//!
//! ```text
//! record ──may_push──► batch        refused ──► the device waits for the next batch ──next_batch──► new shares
//! ```
//!
//! Invariants:
//! 1. Devices that always have more to send get nearly the same number of bytes, whatever their order and record
//!    sizes.
//! 2. A refused device makes progress: if no share is enough for a record, the shares grow until one is.
//!
//! The ingest calls this under its lock, and does the waiting. `rate_limits` has the limits that also apply while
//! there is room.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

/// A device's share of a full partition's batches. It is changed under the partition's lock.
#[derive(Debug, Default)]
pub(crate) struct DeviceShare {
    /// The batch that `left` refers to, or 0 for none.
    batch: AtomicU64,
    /// The bytes that the device may still add to that batch. Negative if it has exceeded its share.
    left: AtomicI64,
    /// The last batch that had no room for it.
    refused: AtomicU64,
    /// The batch in which `reserved` bytes are reserved for the device.
    reserved_in: AtomicU64,
    reserved: AtomicU64,
}

/// The fair-queuing state of one partition.
#[derive(Debug, Default)]
pub(super) struct FairQueue {
    bytes_max: usize,
    /// Counts batches, from 1 on.
    batch: u64,
    /// A device had to wait for this batch or the previous batch.
    is_full: bool,
    quantum: i64,
    /// The bytes of this batch that are reserved for devices that found no room in the previous batch. `reserved_next` is
    /// the same for the next batch.
    reserved: usize,
    reserved_next: usize,
    /// The number of devices that wait for the next batch. `most_left` is the largest remaining share among them.
    waiting: usize,
    most_left: i64,
}

fn get(value: &AtomicU64) -> u64 {
    value.load(Ordering::Relaxed)
}

fn set(value: &AtomicU64, to: u64) {
    value.store(to, Ordering::Relaxed);
}

impl FairQueue {
    /// A queue for batches of this size.
    pub(super) fn new(bytes_max: usize) -> FairQueue {
        FairQueue { bytes_max, batch: 1, most_left: i64::MIN, ..FairQueue::default() }
    }

    /// Whether shares are counted. If not, the caller can skip the other methods.
    pub(super) fn is_full(&self) -> bool {
        self.is_full
    }

    /// Whether a device waits for the next batch.
    pub(super) fn has_waiters(&self) -> bool {
        self.waiting > 0
    }

    /// The bytes of a batch that are divided among the waiting devices.
    fn budget(&self) -> usize {
        self.bytes_max - self.bytes_max / 8
    }

    /// The device's remaining share of this batch, after deducting its earlier excess. An unused share doesn't carry
    /// over.
    fn left(&self, share: &DeviceShare) -> i64 {
        let left = share.left.load(Ordering::Relaxed);
        match self.batch.saturating_sub(get(&share.batch)) {
            0 => left,
            later => (left.min(0) + self.quantum.saturating_mul(later as i64)).min(self.quantum),
        }
    }

    fn reserved_for(&self, share: &DeviceShare) -> usize {
        if get(&share.reserved_in) == self.batch { get(&share.reserved) as usize } else { 0 }
    }

    /// Whether a record of this size may join the batch, which already has `len` bytes. If the record then doesn't
    /// fit, the caller must still call [`FairQueue::refuse`].
    pub(super) fn may_push(&self, share: &DeviceShare, bytes: usize, len: usize) -> bool {
        let reserved_for_others = self.reserved - self.reserved_for(share);
        // A record that is larger than a batch never leaves room, so it would wait forever.
        let leaves_room = len + bytes + reserved_for_others <= self.bytes_max || bytes > self.bytes_max;
        self.left(share) > 0 && (reserved_for_others == 0 || leaves_room)
    }

    /// The batch has taken a record of the device.
    pub(super) fn pushed(&mut self, share: &DeviceShare, bytes: usize) {
        let left = self.left(share) - bytes as i64;
        share.left.store(left, Ordering::Relaxed);
        set(&share.batch, self.batch);
        self.reserved -= self.reserved_for(share);
        set(&share.reserved_in, 0);
    }

    /// Notes that the device waits for the next batch with a record of this size.
    pub(super) fn refuse(&mut self, share: &DeviceShare, bytes: usize) {
        if !self.is_full {
            self.is_full = true;
            self.quantum = self.budget() as i64;
        }
        if get(&share.refused) == self.batch {
            return;
        }
        set(&share.refused, self.batch);
        self.waiting += 1;
        let left = self.left(share);
        self.most_left = self.most_left.max(left);
        // The device has some share left, so it only came late. A reservation makes the next batch independent of its
        // timing.
        if left > 0 && (self.reserved_next == 0 || self.reserved_next + bytes <= self.budget()) {
            self.reserved_next += bytes;
            set(&share.reserved, bytes as u64);
            set(&share.reserved_in, self.batch + 1);
        }
    }

    /// Starts the next batch. `was_empty` says that the previous batch stayed empty, because no share was large
    /// enough.
    pub(super) fn next_batch(&mut self, was_empty: bool) {
        if !self.is_full {
            return;
        }
        self.is_full = self.waiting > 0;
        self.quantum = (self.budget() / self.waiting.max(1)).max(1) as i64;
        let deficit = self.most_left.min(0).unsigned_abs();
        self.batch += if was_empty { deficit / self.quantum.unsigned_abs() + 1 } else { 1 };
        self.reserved = std::mem::take(&mut self.reserved_next);
        (self.waiting, self.most_left) = (0, i64::MIN);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BATCH: usize = 10_000;

    /// A device that keeps its position in the order, and pushes as much as it may.
    struct Device {
        share: DeviceShare,
        record: usize,
        /// The number of records that it still has to send.
        has: usize,
        sent: usize,
    }

    impl Device {
        fn new(record: usize, has: usize) -> Device {
            Device { share: DeviceShare::default(), record, has, sent: 0 }
        }
    }

    /// Fills a batch. Each device pushes once, in order, until it is refused.
    fn fill(shares: &mut FairQueue, devices: &mut [Device]) -> usize {
        let mut len = 0;
        for device in devices {
            while device.has > 0 {
                let may = !shares.is_full() || shares.may_push(&device.share, device.record, len);
                if !may || len + device.record > BATCH {
                    shares.refuse(&device.share, device.record);
                    break;
                }
                if shares.is_full() {
                    shares.pushed(&device.share, device.record);
                }
                len += device.record;
                device.sent += device.record;
                device.has -= 1;
            }
        }
        shares.next_batch(len == 0);
        len
    }

    /// A flooding device that is always first leaves room for occasional senders, and gets all the rest.
    #[test]
    fn light_senders_rarely_wait() {
        let mut shares = FairQueue::new(BATCH);
        let mut devices: Vec<Device> = (0..11).map(|_| Device::new(100, 0)).collect();
        devices[0].has = usize::MAX;
        let mut filled = 0;
        for batch in 0..100 {
            let quiet = 1 + batch % 10;
            let waited = devices[1..].iter().filter(|device| device.has > 0).count();
            assert_eq!(waited, 0, "in batch {batch} a device waits for the second time");
            devices[quiet].has += 1;
            filled += fill(&mut shares, &mut devices);
            if batch > 0 {
                assert_eq!(devices[quiet].has, 0, "there is room for it at once");
            } else {
                filled += fill(&mut shares, &mut devices);
            }
        }
        assert!(filled > 101 * BATCH * 8 / 10, "{filled}");
        assert!(shares.is_full());
        devices[0].has = 0;
        fill(&mut shares, &mut devices);
        assert!(!shares.is_full(), "it ends with the flood");
    }

    /// Flooding devices get the same number of bytes, whatever their order and record sizes.
    #[test]
    fn flooding_devices_get_equal_shares() {
        for sizes in
            [&[100, 100, 100, 100][..], &[10, 100, 1000, 4000], &[4000, 1000, 100, 10], &[7000, 7000, 1]]
        {
            let mut shares = FairQueue::new(BATCH);
            let mut devices: Vec<Device> = sizes.iter().map(|size| Device::new(*size, usize::MAX)).collect();
            let filled: usize = (0..1000).map(|_| fill(&mut shares, &mut devices)).sum();
            let even = filled / devices.len();
            for device in &devices {
                assert!(
                    (even * 8 / 10..=even * 12 / 10).contains(&device.sent),
                    "{sizes:?}: {}",
                    device.sent
                );
            }
            assert!(filled > 1000 * BATCH / 2, "{sizes:?}: {filled}");
        }
    }

    /// With more devices than fit into a batch, even the last device gets its turn.
    #[test]
    fn no_device_starves_when_a_batch_is_too_small_for_all() {
        let mut shares = FairQueue::new(BATCH);
        let mut devices: Vec<Device> = (0..50).map(|_| Device::new(500, usize::MAX)).collect();
        for _ in 0..1000 {
            fill(&mut shares, &mut devices);
        }
        let sent = devices.iter().map(|device| device.sent);
        let least = sent.clone().min().unwrap();
        let most = sent.max().unwrap();
        assert!(least * 2 >= most && least > 0, "{least} {most}");
    }

    /// A device with a large deficit doesn't wait when it is the only sender.
    #[test]
    fn a_lone_device_does_not_wait_for_its_deficit() {
        let mut shares = FairQueue::new(BATCH);
        let mut devices: Vec<Device> = (0..100).map(|_| Device::new(9000, 1)).collect();
        devices[0].has = usize::MAX;
        while devices[1..].iter().any(|device| device.has > 0) {
            fill(&mut shares, &mut devices);
        }
        let before = devices[0].sent;
        for _ in 0..20 {
            fill(&mut shares, &mut devices);
        }
        assert!(devices[0].sent - before >= 9 * 9000, "{}", devices[0].sent - before);
    }
}

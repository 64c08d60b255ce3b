//! Upload quotas: the bytes that each device has stored, and its writes in progress.
//!
//! Each writing request has a [`Writing`], which counts every byte before it is stored, so all writers of a device share its
//! limits. The store is listed once per device. After that, blocks are counted here, and the ten-thousandth block costs no more
//! than the first.
//!
//! Invariants:
//! 1. A failed writer's bytes are released.
//! 2. Each sweep drops the accounts of idle devices. They are rebuilt from the store.
//!
//! Each node that shares a store counts its own writes, plus what existed at the device's first write. The next sweep corrects
//! the count. Free disk space is checked in `disk_space`.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering};

use futures::{TryFutureExt, TryStreamExt};
use http::StatusCode;
use object_store::ObjectStore;
use object_store::path::Path;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OnceCell, SemaphorePermit};

use super::errors::StorageError;
use super::{BLOCKS, CONTAINER, ObjectFront, ObjectLimits, blocks};

/// The accounts of devices that have written lately.
#[derive(Debug, Default)]
pub(super) struct Accounts {
    open: Mutex<HashMap<String, Arc<Account>>>,
    /// Bytes of all files and blocks: the last count plus later writes. A count races with writers, and the next count corrects
    /// it.
    total: AtomicI64,
    counted: OnceCell<()>,
    /// Blocks are known by their hash here: 16 bytes each instead of their names.
    hasher: RandomState,
}

/// The account of one device.
#[derive(Debug, Default)]
struct Account {
    writers: AtomicUsize,
    held: OnceCell<Mutex<Held>>,
}

/// A device's stored data.
#[derive(Debug, Default)]
struct Held {
    /// Bytes of files and blocks.
    bytes: u64,
    /// Uncommitted blocks, by their file's block directory.
    waiting: HashMap<Path, Waiting>,
}

/// The blocks that wait for one file.
#[derive(Debug, Default)]
struct Waiting {
    bytes: u64,
    sizes: HashMap<u64, u64>,
    /// New blocks that are being written.
    coming: usize,
}

/// The part of a file that is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Part {
    /// A whole file, and how many bytes it replaces.
    File(u64),
    /// A block, by its name.
    Block(u64),
    /// A file that is joined from blocks, and the bytes that it replaces.
    Joined(u64),
}

impl Accounts {
    /// The short name of a block.
    pub(super) fn block(&self, location: &Path) -> Part {
        Part::Block(self.hasher.hash_one(location.filename().unwrap_or_default()))
    }

    fn of(&self, device: &str) -> Arc<Account> {
        self.open.lock().entry(device.to_owned()).or_default().clone()
    }

    /// Stores a new total of all files and blocks.
    pub(super) fn set_total(&self, bytes: u64) {
        self.total.store(i64::try_from(bytes).unwrap_or(i64::MAX), Ordering::Relaxed);
        metrics::gauge!("fleetline_upload_bytes").set(bytes as f64);
    }

    fn change_total(&self, taken: u64, given: u64) -> i64 {
        let change = taken as i64 - given as i64;
        let total = self.total.fetch_add(change, Ordering::Relaxed) + change;
        if self.counted.initialized() {
            metrics::gauge!("fleetline_upload_bytes").set(total.max(0) as f64);
        }
        total
    }

    /// Forgets devices that don't write now.
    pub(super) fn forget_idle(&self) {
        self.open.lock().retain(|_, account| Arc::strong_count(account) > 1);
    }

    /// A file was removed.
    pub(super) fn removed(&self, blob: &str, bytes: u64) {
        self.change_total(0, bytes);
        if let Some(held) = self.known(blob).as_ref().and_then(|account| account.held.get()) {
            let mut held = held.lock();
            held.bytes = held.bytes.saturating_sub(bytes);
        }
    }

    /// The blocks of a file were removed, or joined into the file.
    pub(super) fn forgot_blocks(&self, blob: &str) {
        if let Some(held) = self.known(blob).as_ref().and_then(|account| account.held.get()) {
            let mut held = held.lock();
            let gone = held.waiting.remove(&blocks(blob)).map_or(0, |waiting| waiting.bytes);
            held.bytes = held.bytes.saturating_sub(gone);
            self.change_total(0, gone);
        }
    }

    fn known(&self, blob: &str) -> Option<Arc<Account>> {
        self.open.lock().get(device_of(blob)).cloned()
    }
}

/// The device that a file belongs to.
pub(super) fn device_of(blob: &str) -> &str {
    blob.split('/').next().unwrap_or_default()
}

impl Held {
    /// Lists a device's data in the store. Files are listed only if a quota applies to them.
    async fn load(front: &ObjectFront, device: &str) -> object_store::Result<Held> {
        let mut held = Held::default();
        if front.limits.device_bytes_max < u64::MAX {
            let files = front.store.list(Some(&Path::from_iter([CONTAINER, device])));
            held.bytes = files.try_fold(0, async |sum, meta| Ok(sum + meta.size)).await?;
        }
        let mut blocks = front.store.list(Some(&Path::from_iter([BLOCKS, device])));
        while let Some(meta) = blocks.try_next().await? {
            let Part::Block(id) = front.accounts.block(&meta.location) else { continue };
            let waiting = held.waiting.entry(meta.location.parent().unwrap_or_default()).or_default();
            waiting.sizes.insert(id, meta.size);
            waiting.bytes += meta.size;
            held.bytes += meta.size;
        }
        Ok(held)
    }
}

/// A file or block that is being written. Its bytes count while this value exists, and permanently after [`Writing::stored`].
pub(super) struct Writing<'a> {
    front: &'a ObjectFront,
    place: Option<SemaphorePermit<'a>>,
    account: Arc<Account>,
    /// Where blocks of its file wait.
    folder: Path,
    part: Part,
    /// Whether it is a new block.
    is_new: bool,
    /// The counted bytes that a joined file releases: its blocks, and the file that it replaces.
    released: u64,
    written: u64,
    counted: u64,
    is_stored: bool,
}

impl<'a> Writing<'a> {
    /// Starts a write if the node and the device are below their limits for concurrent writers.
    pub(super) async fn begin(
        front: &'a ObjectFront,
        blob: &str,
        part: Part,
    ) -> Result<Writing<'a>, StorageError> {
        let limits = &front.limits;
        let account = front.accounts.of(device_of(blob));
        // The device's limit is checked first, so that a refused device takes none of the node's permits.
        let writers = account.writers.fetch_add(1, Ordering::Relaxed);
        let place = if writers < limits.writers_per_device { front.writers.try_acquire().ok() } else { None };
        let Some(place) = place else {
            account.writers.fetch_sub(1, Ordering::Relaxed);
            refused("writers");
            let text = "too many files are being written, try again";
            return Err(StorageError::unavailable(text));
        };
        front.count_writers();
        let mut writing = Writing {
            front,
            place: Some(place),
            account,
            folder: blocks(blob),
            part,
            is_new: false,
            released: 0,
            written: 0,
            counted: 0,
            is_stored: false,
        };
        if limits.bytes_max < u64::MAX {
            front.accounts.counted.get_or_try_init(|| front.count()).await?;
        }
        let held = Held::load(front, device_of(blob)).map_ok(Mutex::new);
        writing.account.held.get_or_try_init(|| held).await?;
        writing.is_new = writing.enter(limits)?;
        if let Part::Joined(replaced) = part {
            let waiting = writing.held().and_then(|held| Some(held.waiting.get(&writing.folder)?.bytes));
            writing.released = replaced + waiting.unwrap_or(0);
        }
        Ok(writing)
    }

    fn held(&self) -> Option<MutexGuard<'_, Held>> {
        Some(self.account.held.get()?.lock())
    }

    /// Reserves a slot among the file's blocks if this is a new block. Returns whether it did.
    fn enter(&self, limits: &ObjectLimits) -> Result<bool, StorageError> {
        let (Part::Block(id), Some(mut held)) = (self.part, self.held()) else { return Ok(false) };
        let waiting = held.waiting.entry(self.folder.clone()).or_default();
        if waiting.sizes.contains_key(&id) {
            return Ok(false);
        }
        if waiting.sizes.len() + waiting.coming >= limits.blocks_max {
            return Err(StorageError::bad(
                "BlockCountExceedsLimit",
                "this file has too many uncommitted blocks",
            ));
        }
        waiting.coming += 1;
        Ok(true)
    }

    /// Announces this many bytes, and fails at once if they won't fit.
    pub(super) fn expect(&mut self, bytes: u64) -> Result<(), StorageError> {
        self.count_up_to(bytes)
    }

    /// Counts bytes before they are kept.
    pub(super) fn take(&mut self, bytes: u64) -> Result<(), StorageError> {
        self.written += bytes;
        self.count_up_to(self.written)
    }

    fn count_up_to(&mut self, bytes: u64) -> Result<(), StorageError> {
        let Some(more @ 1..) = bytes.checked_sub(self.counted) else { return Ok(()) };
        let limits = &self.front.limits;
        let Some(mut held) = self.held() else { return Ok(()) };
        let of_file = match self.part {
            Part::Block(_) => held.waiting.get(&self.folder).map_or(0, |waiting| waiting.bytes),
            _ => self.counted,
        };
        if of_file.saturating_add(more) > limits.blob_bytes_max {
            let text = format!("a file may have at most {} bytes", limits.blob_bytes_max);
            return Err(StorageError::new(StatusCode::PAYLOAD_TOO_LARGE, "RequestBodyTooLarge", text));
        }
        // A joined file needs room only beyond what it releases. It has more bytes if its list repeats a block.
        let exceeds = |used: u64, max: u64| bytes > self.released && used.saturating_sub(self.released) > max;
        if exceeds(held.bytes.saturating_add(more), limits.device_bytes_max) {
            refused("device");
            let text = format!("files of one device may have {} bytes, remove some", limits.device_bytes_max);
            return Err(StorageError::full(text));
        }
        let total = self.front.accounts.change_total(more, 0);
        if exceeds(u64::try_from(total).unwrap_or(0), limits.bytes_max) {
            self.front.accounts.change_total(0, more);
            refused("total");
            return Err(StorageError::full("the storage quota for uploaded files is used up"));
        }
        held.bytes += more;
        if let (Part::Block(_), Some(waiting)) = (self.part, held.waiting.get_mut(&self.folder)) {
            waiting.bytes += more;
        }
        drop(held);
        self.counted += more;
        Ok(())
    }

    /// Marks the data as stored, and returns its size.
    pub(super) fn stored(mut self) -> u64 {
        self.is_stored = true;
        self.written
    }
}

impl Drop for Writing<'_> {
    fn drop(&mut self) {
        // Releases the bytes that won't be stored: all bytes after a failure, unused announced bytes, and the replaced file.
        let mut given =
            if self.is_stored { self.counted - self.written.min(self.counted) } else { self.counted };
        if let Some(mut held) = self.held() {
            if let (Part::File(replaced) | Part::Joined(replaced), true) = (self.part, self.is_stored) {
                given += replaced;
            }
            if let (Part::Block(id), Some(waiting)) = (self.part, held.waiting.get_mut(&self.folder)) {
                waiting.coming -= usize::from(self.is_new);
                if self.is_stored {
                    given += waiting.sizes.insert(id, self.written).unwrap_or(0);
                }
                waiting.bytes = waiting.bytes.saturating_sub(given);
            }
            held.bytes = held.bytes.saturating_sub(given);
        }
        self.front.accounts.change_total(0, given);
        self.account.writers.fetch_sub(1, Ordering::Relaxed);
        drop(self.place.take());
        self.front.count_writers();
    }
}

/// Counts a refusal by its reason.
pub(super) fn refused(reason: &'static str) {
    metrics::counter!("fleetline_upload_refused_total", "reason" => reason).increment(1);
}

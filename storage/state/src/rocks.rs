//! The state store on RocksDB, without its write-ahead log.
//!
//! Created by `broker/node`. The Raft log is the write-ahead log. Rows become durable only when a flush writes all
//! column families atomically (`atomic_flush`), together with the applied index from which to replay. RocksDB's own
//! flushes of full memtables are atomic too. Rounds that only append to a stream are coalesced (`write_coalescing`).
//!
//! ```text
//!   family "default":  "format" → u32                              version of this layout
//!   family "index":    rows of KeyKind::StreamIndex                one row per run of entries
//!   family "state":    all other rows
//!   key:               group u32 BE | kind u8 | key bytes          kind 0xff is never given
//! ```
//!
//! Scans set bounds of (group, kind) instead of a prefix extractor: every seek is then in total order, and range
//! tombstones of retention end at those bounds.
//!
//! Invariants:
//! 1. No write goes to a WAL; no two families are ever flushed apart.
//! 2. Memory stays near `block_cache_bytes + memtable_bytes`: the store stalls when memtables can't be
//!    flushed as fast as they fill (`writes`).
//! 3. A flush includes every batch that was accepted before it began. While there is a spare copy, a flush also
//!    updates it (`spare_copy`).
//!
//! Not here: what rows mean, when to flush (`raft/group`), backup.

use std::fmt;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use fleetline_types::GroupId;
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, BottommostLevelCompaction, Cache, ChecksumType, ColumnFamily,
    ColumnFamilyDescriptor, CompactOptions, DB, DBCompressionType, DBRawIterator, Error, ErrorKind,
    FlushOptions, LruCacheOptions, Options, Range, ReadOptions, WriteBatch,
};

use crate::{KeyKind, Row, StateBatch, StateError, StateSnapshot, StateStats, StateStore, Visitor};

mod damage;
mod empty_queues;
mod iterator_release;
mod locks;
#[cfg(test)]
#[path = "rocks/tests/loom_models.rs"]
mod loom_models;
mod manifest;
mod merge;
mod shard;
mod spare_copy;
mod spare_files;
#[cfg(test)]
mod spare_tests;
mod view;
mod write_coalescing;
mod writes;

use damage::{Damage, During};
use empty_queues::EmptyQueues;
use iterator_release::{OwnedIterator, Release};
pub use spare_copy::SpareCopy;
use write_coalescing::{Held, is_held};
use writes::Writes;

/// The layout that this program reads and writes.
const FORMAT: u32 = 1;
const FORMAT_KEY: &[u8] = b"format";
/// All families; flushed as one.
const FAMILIES: [&str; 3] = ["default", STATE, INDEX];
const STATE: &str = "state";
const INDEX: &str = "index";
/// The cache gets more than four shards only while each keeps this size. A file's index and filter are one block each, and have
/// to fit into a shard, or each row that is read unpacks all of them; RocksDB's own shards have a MiB.
const CACHE_SHARD_BYTES: usize = 32 << 20;
/// The form of RocksDB's tables. Its own default changes with its releases, and what is written must open in our
/// release before, too: a later form belongs to a feature level.
const TABLE_FORMAT: i32 = 7;
/// The share of a memtable for its Bloom filter: ten bits for a row of 64 bytes.
const MEMTABLE_FILTER_RATIO: f64 = 0.02;
/// Each memtable allocates its whole filter, even while it is nearly empty.
const MEMTABLE_FILTER_BYTES_MAX: f64 = 256.0 * 1024.0;

/// How to open the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RocksOptions {
    /// The folder; created when missing.
    pub dir: PathBuf,
    /// Bytes of the cache for blocks, indexes and filters. Too low: reads go to the disk.
    pub block_cache_bytes: usize,
    /// Bytes of rows in memory before RocksDB flushes by itself. Too low: many small files and more
    /// compaction. Too high: a longer replay after a crash.
    pub memtable_bytes: usize,
    /// Tables that are open at a time; each costs a file descriptor. Too low: they are opened again and again.
    pub files_open_max: i32,
}

impl RocksOptions {
    /// 64 MiB of cache, 64 MiB of memtables, 512 open tables.
    pub fn new(dir: impl Into<PathBuf>) -> RocksOptions {
        let block_cache_bytes = 64 << 20;
        let memtable_bytes = 64 << 20;
        RocksOptions { dir: dir.into(), block_cache_bytes, memtable_bytes, files_open_max: 512 }
    }
}

/// Keyed state in RocksDB. See the module.
pub struct RocksState {
    db: Arc<DB>,
    writes: Writes,
    empty_queues: EmptyQueues,
    iterators: Release<OwnedIterator>,
    /// Bytes written since the last flush that was asked for.
    unflushed_bytes: AtomicU64,
    damage: Arc<Damage>,
    spare: Option<SpareCopy>,
}

impl fmt::Debug for RocksState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RocksState").field("dir", &self.db.path()).finish_non_exhaustive()
    }
}

impl RocksState {
    /// Opens the store, creating it when the folder is empty.
    ///
    /// # Errors
    /// `InUse` when a process (this one too) has it open; `Damaged` for corruption; `Store` for a format that this
    /// program doesn't know, and for other failures, including all I/O errors.
    pub fn open(options: &RocksOptions) -> Result<RocksState, StateError> {
        if let Some(damage) = manifest::endless_damage(&options.dir) {
            return Err(StateError::Damaged(damage));
        }
        let dir = &options.dir;
        std::fs::create_dir_all(dir).map_err(|error| {
            StateError::Store(format!("directory {} can't be created: {error}", dir.display()))
        })?;
        let family = family_options(options).map_err(store)?;
        let families = FAMILIES.map(|name| {
            let mut family = family.clone();
            // Most lookups are for rows that haven't changed since the last flush. The index is read by seeks.
            if name == STATE {
                let ratio_max = MEMTABLE_FILTER_BYTES_MAX / write_buffer_bytes(options) as f64;
                family.set_memtable_whole_key_filtering(true);
                family.set_memtable_prefix_bloom_ratio(MEMTABLE_FILTER_RATIO.min(ratio_max));
            }
            ColumnFamilyDescriptor::new(name, family)
        });
        let database = database_options(options).map_err(store)?;
        let db = DB::open_cf_descriptors(&database, dir, families).map_err(|error| {
            if is_lock_error(&error) { StateError::InUse(dir.display().to_string()) } else { store(error) }
        })?;
        let state = RocksState {
            db: Arc::new(db),
            writes: Writes::new(),
            empty_queues: EmptyQueues::default(),
            iterators: Release::new(),
            unflushed_bytes: AtomicU64::new(0),
            damage: Arc::new(Damage::new(dir)),
            spare: None,
        };
        state.check_format()?;
        Ok(state)
    }

    /// Makes each flush update `spare`, while that exists.
    pub fn with_spare(mut self, spare: SpareCopy) -> RocksState {
        self.spare = Some(spare);
        self
    }

    /// The spare copy that was given to [`RocksState::with_spare`].
    pub fn spare(&self) -> Option<&SpareCopy> {
        self.spare.as_ref()
    }

    /// Writes the spare copy unless it exists. Flushes don't wait for most of this work. Don't call it concurrently with itself
    /// or with [`SpareCopy::remove`]. Blocks.
    ///
    /// # Errors
    /// If the store is damaged, or the copy doesn't fit or can't be written. There is no spare copy then.
    pub fn create_spare(&self, owner: &str) -> Result<(), StateError> {
        // The tables of earlier releases have no checksum that could be verified while copying.
        self.spare.iter().try_for_each(|spare| spare.create(&self.db, owner, || self.read_tables()))
    }

    /// Checks one file of the spare copy, and the store's copy of that file. Consecutive numbers reach all files. A damaged table
    /// is rewritten from its other copy. After other damage the spare copy is removed. Blocks.
    pub fn check_spare(&self, number: usize) {
        if let Some(spare) = &self.spare {
            spare.check(&self.db, number);
        }
    }

    /// The groups that have rows.
    ///
    /// # Errors
    /// If the rows can't be read.
    pub fn groups(&self) -> Result<Vec<GroupId>, StateError> {
        self.release_all()?;
        let mut groups = Vec::new();
        let mut rows = self.db.raw_iterator_cf(family(&self.db, STATE));
        rows.seek_to_first();
        while let Some(number) = rows.key().and_then(<[u8]>::first_chunk).copied() {
            let group = GroupId(u32::from_be_bytes(number));
            groups.push(group);
            rows.seek(end_key(group));
        }
        rows.status().map_err(|error| damage::sorted(error, During::Read))?;
        Ok(groups)
    }

    /// Rewrites all tables except the stream index, so that no replaced or deleted row remains in them. Reads and
    /// writes all the data, and temporarily needs the same space again.
    ///
    /// # Errors
    /// `Store` when it could not be done, as on a full disk.
    pub fn compact(&self) -> Result<(), StateError> {
        let errors = || self.db.property_int_value("rocksdb.background-errors").map_err(store);
        let before = errors()?;
        let mut options = CompactOptions::default();
        options.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
        let all = None::<&[u8]>;
        self.db.compact_range_cf_opt(family(&self.db, STATE), all, all, &options);
        if errors()? == before {
            Ok(())
        } else {
            Err(StateError::Store("could not compact the tables; is the disk full?".to_owned()))
        }
    }

    /// Reads every table, and checks its checksums. If all are intact, recorded damage is forgotten.
    ///
    /// # Errors
    /// `Damaged` if a table is corrupt or can't be read; `Store` for other failures.
    pub fn verify(&self) -> Result<(), StateError> {
        self.read_tables()?;
        self.damage.clear();
        Ok(())
    }

    fn read_tables(&self) -> Result<(), StateError> {
        for name in FAMILIES {
            let mut options = ReadOptions::default();
            // Readers skip deleted ranges, but a compaction would meet their damage.
            #[allow(deprecated)]
            options.set_ignore_range_deletions(true);
            self.read_all(name, options)?;
        }
        Ok(())
    }

    fn is_readable(&self, group: GroupId) -> bool {
        [STATE, INDEX].into_iter().all(|name| {
            let mut bounds = ReadOptions::default();
            bounds.set_iterate_lower_bound(first_key(group));
            bounds.set_iterate_upper_bound(end_key(group));
            self.read_all(name, bounds).is_ok()
        })
    }

    fn read_all(&self, name: &str, mut options: ReadOptions) -> Result<(), StateError> {
        options.fill_cache(false);
        let mut rows = self.db.raw_iterator_cf_opt(family(&self.db, name), options);
        rows.seek_to_first();
        while rows.valid() {
            rows.next();
        }
        rows.status().map_err(|error| damage::sorted(error, During::Read))
    }

    /// Damage that was recorded for the store in this directory. [`RocksState::verify`] shows whether it is real.
    pub fn known_damage(dir: &Path) -> Option<String> {
        damage::noted(dir)
    }

    fn check_format(&self) -> Result<(), StateError> {
        match self.db.get(FORMAT_KEY).map_err(store)? {
            Some(found) if found == FORMAT.to_be_bytes() => Ok(()),
            Some(found) => Err(StateError::Store(format!(
                "directory {} has state format {found:?}, but this program supports {FORMAT}; use the release that wrote it",
                self.db.path().display()
            ))),
            None if self.is_empty()? => {
                let mut batch = WriteBatch::default();
                batch.put(FORMAT_KEY, FORMAT.to_be_bytes());
                self.db.write_without_wal(batch).map_err(store)?;
                self.flush()
            }
            None => Err(StateError::Damaged(format!(
                "directory {} has rows but no format row",
                self.db.path().display()
            ))),
        }
    }

    fn is_empty(&self) -> Result<bool, StateError> {
        for name in [STATE, INDEX] {
            let mut rows = self.db.raw_iterator_cf(family(&self.db, name));
            rows.seek_to_first();
            rows.status().map_err(store)?;
            if rows.valid() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Calls `read` with an iterator over the rows of (group, kind) before `to`, and with the result of `pick` for the held rows
    /// at that moment.
    fn with_rows_below<T: Default, R>(
        &self,
        (group, kind): (GroupId, KeyKind),
        to: Option<&[u8]>,
        mut bounds: ReadOptions,
        pick: impl FnOnce(&Held) -> T,
        read: impl FnOnce(&mut DBRawIterator<'_>, T) -> R,
    ) -> R {
        bounds.set_iterate_lower_bound(stored_key(group, kind as u8, b""));
        bounds.set_iterate_upper_bound(match to {
            Some(to) => stored_key(group, kind as u8, to),
            None => stored_key(group, kind as u8 + 1, b""),
        });
        let rows =
            || OwnedIterator::new(self.db.clone(), |db| db.raw_iterator_cf_opt(family_of(db, kind), bounds));
        let (mut rows, held) = if is_held(kind) {
            self.writes.shard(group).read(|held| (rows(), pick(held)))
        } else {
            (rows(), T::default())
        };
        let result = rows.with_dependent_mut(|_, rows| read(rows, held));
        self.iterators.release(rows);
        result
    }

    /// Passes the rows of (group, kind) with `from <= key < to` to `visitor`.
    fn visit_rows(
        &self,
        (group, kind): (GroupId, KeyKind),
        (from, to): (&[u8], Option<&[u8]>),
        options: ReadOptions,
        visitor: &mut Visitor<'_>,
    ) -> Result<(), StateError> {
        if to.is_some_and(|to| from >= to) {
            return Ok(());
        }
        let pick = |held: &Held| -> Vec<_> {
            let rows = held.starting_at(group, kind, from);
            let rows = rows.take_while(|(row, _)| to.is_none_or(|to| row.key[..] < *to));
            rows.map(|(row, value)| (row.clone(), value.clone())).collect()
        };
        self.with_rows_below((group, kind), to, options, pick, |rows, held| {
            rows.seek(stored_key(group, kind as u8, from));
            merge::visit(std::slice::from_mut(rows), &held, |_, key, value| visitor(key, value))?;
            rows.status().map_err(|error| self.damage.in_rows(group, error))
        })
    }

    /// At most `limit` rows of (group, kind) with `from <= key < to`.
    fn read_rows(
        &self,
        owner: (GroupId, KeyKind),
        range: (&[u8], Option<&[u8]>),
        limit: usize,
    ) -> Result<Vec<Row>, StateError> {
        let mut found = Vec::new();
        if limit > 0 {
            self.visit_rows(owner, range, ReadOptions::default(), &mut |key, value| {
                found.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
                Ok(if found.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
            })?;
        }
        Ok(found)
    }

    fn property(&self, name: &str) -> u64 {
        let of = |family| self.db.property_int_value_cf(family, name).ok().flatten();
        FAMILIES.iter().filter_map(|family_name| self.db.cf_handle(family_name)).filter_map(of).sum()
    }
}

impl Drop for RocksState {
    /// RocksDB flushes when it is closed.
    fn drop(&mut self) {
        if let Err(error) = self.release_all() {
            tracing::debug!(%error, "could not write the last rounds; they are applied again at the next start");
        }
    }
}

impl StateStore for RocksState {
    fn get(&self, group: GroupId, kind: KeyKind, key: &[u8]) -> Result<Option<Bytes>, StateError> {
        if is_held(kind)
            && let Some(value) = self.writes.shard(group).read(|held| held.get(group, kind, key))
        {
            return Ok(Some(value));
        }
        let found = self.db.get_cf(family_of(&self.db, kind), stored_key(group, kind as u8, key));
        Ok(found.map_err(|error| self.damage.in_rows(group, error))?.map(Bytes::from))
    }

    fn scan(&self, group: GroupId, kind: KeyKind, from: &[u8], limit: usize) -> Result<Vec<Row>, StateError> {
        let read = || self.read_rows((group, kind), (from, None), limit);
        if kind == KeyKind::CommandQueue && from.is_empty() && limit > 0 {
            self.empty_queues.scan(group, read)
        } else {
            read()
        }
    }

    fn scan_to(
        &self,
        group: GroupId,
        kind: KeyKind,
        from: &[u8],
        to: &[u8],
        limit: usize,
    ) -> Result<Vec<Row>, StateError> {
        self.read_rows((group, kind), (from, Some(to)), limit)
    }

    fn visit(
        &self,
        group: GroupId,
        kind: KeyKind,
        from: &[u8],
        to: &[u8],
        visitor: &mut Visitor<'_>,
    ) -> Result<(), StateError> {
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        self.visit_rows((group, kind), (from, Some(to)), options, visitor)
    }

    fn last_at_or_below(&self, group: GroupId, kind: KeyKind, key: &[u8]) -> Result<Option<Row>, StateError> {
        let pick = |held: &Held| {
            held.at_or_below(group, kind, key).map(|(row, value)| (row.key.clone(), value.clone()))
        };
        self.with_rows_below((group, kind), None, ReadOptions::default(), pick, |rows, held| {
            rows.seek_for_prev(stored_key(group, kind as u8, key));
            rows.status().map_err(|error| self.damage.in_rows(group, error))?;
            let Some((key, value)) = rows.item() else { return Ok(held) };
            let key = split_key(key)?.1;
            let held = held.filter(|(held_key, _)| held_key[..] >= *key);
            Ok(held.or_else(|| Some((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)))))
        })
    }

    fn write(&self, mut batch: StateBatch) -> Result<(), StateError> {
        let is_written = self.write_batch(&mut batch, true)?;
        assert!(is_written, "invariant: a write that may wait is never refused");
        Ok(())
    }

    fn try_write(&self, batch: &mut StateBatch) -> Result<bool, StateError> {
        self.write_batch(batch, false)
    }

    fn flush(&self) -> Result<(), StateError> {
        let written = self.unflushed_bytes.load(Ordering::Relaxed);
        self.release_all()?;
        let families = FAMILIES.map(|name| family(&self.db, name));
        let mut options = FlushOptions::default();
        options.set_wait(true);
        let flush = || self.db.flush_cfs_opt(&families.each_ref(), &options);
        self.iterators.during(flush).map_err(|error| self.damage.in_store(error))?;
        // Two flushes at once may both have seen the same bytes.
        let less = |now: u64| Some(now.saturating_sub(written));
        let _ = self.unflushed_bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, less);
        self.spare
            .iter()
            .try_for_each(|spare| spare.update(&self.db))
            .map_err(|error| self.damage.note(error))
    }

    fn snapshot(&self, group: GroupId) -> Result<Box<dyn StateSnapshot>, StateError> {
        Ok(Box::new(view::RocksView::open(self, group)))
    }

    fn damaged(&self) -> Vec<GroupId> {
        self.damage.groups()
    }

    fn recheck(&self, group: GroupId) -> bool {
        let repair = |spare: &SpareCopy| spare.repair_store(&self.db) && self.is_readable(group);
        let is_readable = self.is_readable(group) || self.spare.as_ref().is_some_and(repair);
        if is_readable {
            self.damage.forget(group);
        }
        is_readable
    }

    fn fall_back_to_spare(&self, group: GroupId) -> Result<(), StateError> {
        if self.spare.as_ref().is_some_and(SpareCopy::exists) && self.damaged().contains(&group) {
            return Err(self
                .damage
                .note(StateError::Damaged(format!("the rows of group {group} can't be read"))));
        }
        Ok(())
    }

    fn stored_bytes(&self, group: GroupId) -> Option<u64> {
        let (from, to) = (first_key(group), end_key(group));
        let size = |name| self.db.get_approximate_sizes_cf(family(&self.db, name), &[Range::new(&from, &to)]);
        Some([STATE, INDEX].into_iter().flat_map(size).sum())
    }

    fn stats(&self) -> StateStats {
        let on_disk = self.property("rocksdb.total-sst-files-size");
        let in_memory = self.property("rocksdb.cur-size-all-mem-tables");
        StateStats {
            bytes: on_disk + in_memory,
            unflushed_bytes: self.unflushed_bytes.load(Ordering::Relaxed),
        }
    }
}

fn database_options(options: &RocksOptions) -> Result<Options, Error> {
    // The manifest gets a checksum of each table, which is verified when the table is copied to the spare.
    let mut database = Options::default()
        .get_options_from_string("file_checksum_gen_factory=FileChecksumGenCrc32cFactory")?;
    // Each update of the spare copies the whole manifest. RocksDB raises this limit for a store with many tables.
    database.set_max_manifest_file_size(256 << 10);
    database.create_if_missing(true);
    database.create_missing_column_families(true);
    database.set_atomic_flush(true);
    database.set_paranoid_checks(true);
    database.set_db_write_buffer_size(options.memtable_bytes);
    database.set_max_open_files(options.files_open_max);
    database.set_max_background_jobs(background_jobs(
        std::thread::available_parallelism().map_or(1, usize::from),
    ));
    database.set_avoid_unnecessary_blocking_io(true);
    // One large sync at the end would delay the log's syncs.
    database.set_bytes_per_sync(1 << 20);
    database.set_keep_log_file_num(4);
    database.set_max_log_file_size(8 << 20);
    Ok(database)
}

fn family_options(options: &RocksOptions) -> Result<Options, Error> {
    let mut blocks = BlockBasedOptions::default();
    blocks.set_format_version(TABLE_FORMAT);
    blocks.set_checksum_type(ChecksumType::XXH3);
    blocks.set_index_type(BlockBasedIndexType::BinarySearch);
    let mut cache = LruCacheOptions::default();
    cache.set_capacity(options.block_cache_bytes);
    cache.set_num_shard_bits(cache_shard_bits(options.block_cache_bytes));
    blocks.set_block_cache(&Cache::new_lru_cache_opts(&cache));
    blocks.set_bloom_filter(10.0, false);
    blocks.set_cache_index_and_filter_blocks(true);
    blocks.set_pin_l0_filter_and_index_blocks_in_cache(true);
    // Without this, the indexes and filters of deleted files fill the cache.
    let mut family = Options::default().get_options_from_string("uncache_aggressiveness=300")?;
    // A compaction keeps eight bytes for each key of the file that it writes. Deeper levels get larger files, to limit their number.
    family.set_target_file_size_base(16 << 20);
    family.set_target_file_size_multiplier(2);
    family.set_block_based_table_factory(&blocks);
    family.set_compression_type(DBCompressionType::Lz4);
    family.set_bottommost_compression_type(DBCompressionType::Zstd);
    family.set_level_compaction_dynamic_level_bytes(true);
    // About the size of a full level 0. With the default of 256 MiB, every fourth flush rewrites up to that much data.
    family.set_max_bytes_for_level_base((options.memtable_bytes as u64 / 2).max(32 << 20));
    family.set_write_buffer_size(write_buffer_bytes(options));
    family.set_max_write_buffer_number(3);
    Ok(family)
}

/// A job for every four cores. Flushes and compactions need at least one job each.
fn background_jobs(cores: usize) -> i32 {
    (cores / 4).clamp(2, 8) as i32
}

fn cache_shard_bits(cache_bytes: usize) -> i32 {
    (cache_bytes / CACHE_SHARD_BYTES).clamp(4, 64).ilog2() as i32
}

/// Two families fill memtables; with the one being flushed that is the budget.
fn write_buffer_bytes(options: &RocksOptions) -> usize {
    (options.memtable_bytes / 4).max(64 << 10)
}

/// RocksDB has no error kind of its own for a lock that is held.
fn is_lock_error(error: &Error) -> bool {
    let text = error.to_string();
    error.kind() == ErrorKind::IOError && (text.contains("lock hold by") || text.contains("While lock file"))
}

fn family_of(db: &DB, kind: KeyKind) -> &ColumnFamily {
    family(db, if kind == KeyKind::StreamIndex { INDEX } else { STATE })
}

fn family<'a>(db: &'a DB, name: &str) -> &'a ColumnFamily {
    db.cf_handle(name).expect("all families are opened with the database")
}

fn stored_key(group: GroupId, kind: u8, key: &[u8]) -> Vec<u8> {
    let mut stored = Vec::with_capacity(5 + key.len());
    stored.extend_from_slice(&group.0.to_be_bytes());
    stored.push(kind);
    stored.extend_from_slice(key);
    stored
}

fn first_key(group: GroupId) -> Vec<u8> {
    stored_key(group, 0, b"")
}

/// Behind all rows of `group`.
fn end_key(group: GroupId) -> Vec<u8> {
    stored_key(group, u8::MAX, b"")
}

/// The kind byte and the key within (group, kind).
fn split_key(stored: &[u8]) -> Result<(u8, &[u8]), StateError> {
    match stored {
        [_, _, _, _, kind, key @ ..] => Ok((*kind, key)),
        short => {
            Err(StateError::Malformed { kind: 0, reason: format!("its key has only {} bytes", short.len()) })
        }
    }
}

fn store(error: Error) -> StateError {
    damage::sorted(error, During::Open)
}

#[cfg(test)]
mod tests {
    use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};

    use super::*;

    /// The keys that RocksDB compares during `work`.
    fn comparisons(work: impl FnOnce()) -> u64 {
        set_perf_stats(PerfStatsLevel::EnableCount);
        let mut counts = PerfContext::default();
        counts.reset();
        work();
        counts.metric(PerfMetric::UserKeyComparisonCount)
    }

    /// Writes rows with ascending keys to ten groups in turn.
    fn write_rows(state: &RocksState, kind: KeyKind, numbers: std::ops::Range<u32>) {
        let mut batch = StateBatch::default();
        for number in numbers {
            batch.put(GroupId(number % 10), kind, number.to_be_bytes().to_vec(), vec![7; 10]);
        }
        state.write(batch).unwrap();
    }

    #[test]
    fn jobs_and_cache_shards_grow_with_the_machine() {
        assert_eq!([1, 8, 16, 128].map(background_jobs), [2, 2, 4, 8]);
        assert_eq!([4, 255, 256, 1 << 20].map(|mib| 1 << cache_shard_bits(mib << 20)), [4, 4, 8, 64]);
    }

    #[test]
    fn each_group_has_its_own_size() {
        let dir = tempfile::tempdir().unwrap();
        let state = RocksState::open(&RocksOptions::new(dir.path())).unwrap();
        write_rows(&state, KeyKind::Twin, 0..100_000);
        state.flush().unwrap();
        let all = state.property("rocksdb.total-sst-files-size");
        let [fifth, absent] = [5, 20].map(|group| state.stored_bytes(GroupId(group)).unwrap());
        assert!((all / 20..all / 5).contains(&fifth) && absent == 0, "{fifth} and {absent} of {all}");
    }

    #[test]
    fn the_memtable_is_not_searched_for_rows_that_it_lacks() {
        let dir = tempfile::tempdir().unwrap();
        let state = RocksState::open(&RocksOptions::new(dir.path())).unwrap();
        write_rows(&state, KeyKind::Outbox, 0..10_000);
        let compared = comparisons(|| {
            for number in 0..1000_u32 {
                assert!(state.get(GroupId(5), KeyKind::Twin, &number.to_be_bytes()).unwrap().is_none());
            }
        });
        assert!(compared < 1000, "{compared} comparisons");
    }

    #[test]
    fn a_group_without_command_queues_is_scanned_once() {
        let dir = tempfile::tempdir().unwrap();
        let state = RocksState::open(&RocksOptions::new(dir.path())).unwrap();
        let queues = |from: &[u8], limit: usize| {
            state.scan(GroupId(1), KeyKind::CommandQueue, from, limit).unwrap().len()
        };
        write_rows(&state, KeyKind::Outbox, 0..10);
        assert!(comparisons(|| assert_eq!(queues(b"", 9), 0)) > 0);
        write_rows(&state, KeyKind::Outbox, 10..20);
        assert_eq!(comparisons(|| assert_eq!(queues(b"", 9), 0)), 0);
        write_rows(&state, KeyKind::CommandQueue, 0..10);
        assert_eq!([queues(b"z", 9), queues(b"", 0), queues(b"", 9), queues(b"", 9)], [0, 0, 1, 1]);
    }

    #[test]
    fn deleted_files_leave_the_cache() {
        let dir = tempfile::tempdir().unwrap();
        let state = RocksState::open(&RocksOptions::new(dir.path())).unwrap();
        let rewrite = || {
            let mut batch = StateBatch::default();
            for number in 0..10_000 {
                batch.put(GroupId(1), KeyKind::Twin, format!("site/{number}"), vec![7; 10]);
            }
            state.write(batch).unwrap();
            state.flush().unwrap();
            state.compact().unwrap();
            state.property("rocksdb.block-cache-usage")
        };
        let first = rewrite();
        // Files are deleted in the background, so some rounds still see the files that they replaced.
        let later = (0..20).map(|_| rewrite()).collect::<Vec<_>>()[10..].iter().copied().min().unwrap();
        assert!(later < 5 * first, "the cache grew from {first} to {later} bytes");
    }

    /// The index and filter of a large file stay in the cache.
    #[test]
    fn a_row_of_a_large_file_is_a_small_read() {
        let dir = tempfile::tempdir().unwrap();
        let group = GroupId(1);
        let options = RocksOptions { block_cache_bytes: 8 << 20, ..RocksOptions::new(dir.path()) };
        let state = RocksState::open(&options).unwrap();
        let mut batch = StateBatch::default();
        for number in 0..500_000 {
            batch.put(group, KeyKind::Twin, format!("site/{number}"), vec![7; 10]);
        }
        state.write(batch).unwrap();
        state.flush().unwrap();
        state.compact().unwrap();
        set_perf_stats(PerfStatsLevel::EnableCount);
        let mut counts = PerfContext::default();
        counts.reset();
        for number in 0..100 {
            let key = format!("site/{}", number * 997);
            assert!(state.get(group, KeyKind::Twin, key.as_bytes()).unwrap().is_some());
        }
        let each = counts.metric(PerfMetric::BlockReadByte) / 100;
        assert!((1..32 << 10).contains(&each), "{each} bytes are read for a row");
    }
}

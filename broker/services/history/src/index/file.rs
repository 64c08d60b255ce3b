//! The files of the index. Each is immutable, and is named `<partition>-<start>-<end>.idx`.
//!
//! ```text
//! file   = header · table · buckets                                                         little-endian
//! header = "FLHI" · version u8 · flags u8 · partition u32 · seed u64 · start u64 · end u64
//!        · anchor (offset u64, time u64, crc u32) · entries u32 · buckets u32 · length u32 · crc32c
//! flags  = 1 if merged + 2 if it has entries for lost records
//! table  = (buckets + 1) × position u32
//! bucket = { hash u32 · count varint · count × distance varint } · crc32c
//! ```
//!
//! The high bits of a hash select its bucket, so a lookup takes two small reads. A distance counts from the previous offset of
//! that hash, or from the file's start. A bucket's checksum also covers its number and the file's identity, so it detects a
//! damaged table too.
//!
//! Files are written in place, and only merged files are synced. A file that a crash has torn is damaged like any other. So is
//! a file of a later version, because the index can always be built again.

use std::io::{self, ErrorKind, IoSlice};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use fleetline_codec::{DecodeError, Reader, Writer, checksum, checksum_append};
use fleetline_env::descriptors::is_lacking;
use fleetline_env::{Disk, DiskFile, OpenMode};
use fleetline_types::PartitionId;

use crate::index::span::{Anchor, Entry, KeyHasher, LOST_HASH, Span};

const MAGIC: &[u8] = b"FLHI";
const VERSION: u8 = 1;
const FLAG_MERGED: u8 = 1;
const FLAG_LOSSES: u8 = 2;
const HEADER_BYTES: usize = 70;
/// The average number of entries in a bucket.
const BUCKET_ENTRIES: usize = 256;

/// Why a file can't be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FileError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Decode(#[from] DecodeError),
    #[error("{0}")]
    Damaged(&'static str),
}

impl FileError {
    /// The fault of the file. Fails if the process only lacks a file descriptor, which says nothing about the file.
    pub(crate) fn into_damage(self) -> io::Result<FileError> {
        match self {
            FileError::Io(error) if is_lacking(&error) => Err(error),
            damage => Ok(damage),
        }
    }
}

/// The description of a file, which stays in memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) partition: PartitionId,
    pub(crate) range: Range<u64>,
    pub(crate) anchor: Anchor,
    pub(crate) is_merged: bool,
    /// Whether an entry has [`LOST_HASH`].
    pub(crate) has_losses: bool,
    pub(crate) entries: u32,
    pub(crate) bytes: u32,
    seed: u64,
    buckets: u32,
}

impl Header {
    pub(crate) fn name(&self) -> String {
        format!("{}-{}-{}.idx", self.partition.0, self.range.start, self.range.end)
    }

    fn bucket_of(&self, hash: u32) -> u32 {
        ((u64::from(hash) * u64::from(self.buckets)) >> 32) as u32
    }

    fn bucket_checksum(&self, number: u32, bytes: &[u8]) -> u32 {
        let identity = [self.seed, self.partition.0.into(), self.range.start, self.range.end, number.into()];
        checksum_append(checksum(identity.map(u64::to_le_bytes).as_flattened()), bytes)
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(HEADER_BYTES);
        let mut writer = Writer::new(&mut out);
        let flags = u8::from(self.is_merged) * FLAG_MERGED + u8::from(self.has_losses) * FLAG_LOSSES;
        writer.bytes(MAGIC).u8(VERSION).u8(flags).u32(self.partition.0).u64(self.seed);
        writer.u64(self.range.start).u64(self.range.end);
        writer.u64(self.anchor.offset).u64(self.anchor.enqueued_ms).u32(self.anchor.checksum);
        writer.u32(self.entries).u32(self.buckets).u32(self.bytes);
        let crc = checksum(&out);
        out.extend_from_slice(&crc.to_le_bytes());
        out
    }

    fn decode(bytes: &[u8]) -> Result<Header, FileError> {
        let mut reader = Reader::new(verified(bytes, checksum)?);
        if reader.bytes("magic", MAGIC.len())? != MAGIC || reader.u8("version")? != VERSION {
            return Err(FileError::Damaged("its format is unknown"));
        }
        let flags = reader.u8("flags")?;
        if flags & !(FLAG_MERGED | FLAG_LOSSES) != 0 {
            return Err(FileError::Damaged("its format is unknown"));
        }
        Ok(Header {
            is_merged: flags & FLAG_MERGED != 0,
            has_losses: flags & FLAG_LOSSES != 0,
            partition: PartitionId(reader.u32("partition")?),
            seed: reader.u64("seed")?,
            range: reader.u64("start")?..reader.u64("end")?,
            anchor: Anchor {
                offset: reader.u64("anchor offset")?,
                enqueued_ms: reader.u64("anchor time")?,
                checksum: reader.u32("anchor checksum")?,
            },
            entries: reader.u32("entries")?,
            buckets: reader.u32("buckets")?,
            bytes: reader.u32("length")?,
        })
    }

    /// The positions of a bucket, from its place in the table.
    fn bucket_range(&self, slots: &[u8]) -> Result<Range<usize>, FileError> {
        let mut reader = Reader::new(slots);
        let (start, end) = (reader.u32("bucket start")?, reader.u32("bucket end")?);
        if start > end || end > self.bytes {
            return Err(FileError::Damaged("a bucket is outside the file"));
        }
        Ok(start as usize..end as usize)
    }

    fn visit_bucket(&self, number: u32, bytes: &[u8], mut visit: impl FnMut(Entry)) -> Result<(), FileError> {
        let mut reader = Reader::new(verified(bytes, |content| self.bucket_checksum(number, content))?);
        while !reader.is_empty() {
            let hash = reader.u32("hash")?;
            let mut offset = self.range.start;
            for _ in 0..reader.varint("count")? {
                offset = offset.saturating_add(reader.varint("distance")?);
                visit((hash, offset));
            }
        }
        Ok(())
    }
}

/// The bytes before a trailing checksum.
fn verified(bytes: &[u8], crc_of: impl FnOnce(&[u8]) -> u32) -> Result<&[u8], FileError> {
    match bytes.split_last_chunk::<4>() {
        Some((content, crc)) if crc_of(content) == u32::from_le_bytes(*crc) => Ok(content),
        _ => Err(FileError::Damaged("a checksum is wrong")),
    }
}

fn slot_position(bucket: u32) -> usize {
    HEADER_BYTES + 4 * bucket as usize
}

fn read_exactly(file: &dyn DiskFile, range: Range<usize>) -> Result<Vec<u8>, FileError> {
    let mut bytes = vec![0; range.len()];
    if file.read_at(range.start as u64, &mut bytes)? < bytes.len() {
        return Err(FileError::Damaged("it is too short"));
    }
    Ok(bytes)
}

/// The partition in a file's name.
pub(crate) fn partition_of(name: &str) -> Option<PartitionId> {
    name.strip_suffix(".idx")?.split('-').next()?.parse().ok().map(PartitionId)
}

/// The directory with the files of all partitions. Its methods block, so call them through [`Folder::run`].
#[derive(Clone)]
pub(crate) struct Folder {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) path: PathBuf,
    pub(crate) hasher: KeyHasher,
}

impl Folder {
    /// Runs `work` on a thread that may block.
    pub(crate) async fn run<T: Send + 'static>(&self, work: impl FnOnce(&Folder) -> T + Send + 'static) -> T {
        let folder = self.clone();
        match tokio::task::spawn_blocking(move || work(&folder)).await.map_err(|error| error.try_into_panic())
        {
            Ok(result) => result,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            // The runtime is shutting down, and will drop this task.
            Err(Err(_)) => std::future::pending().await,
        }
    }

    /// The free space of the disk. Creates the directory if it is missing.
    pub(crate) fn free_bytes(&self) -> io::Result<u64> {
        match self.disk.free_bytes(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                self.disk.create_dir_all(&self.path)?;
                self.disk.free_bytes(&self.path)
            }
            free => free,
        }
    }

    /// Deletes the index files that `is_needed` rejects. It gets a file's partition and name. Continues after a file that
    /// can't be deleted, and returns its error.
    pub(crate) fn retain(&self, is_needed: impl Fn(PartitionId, &str) -> bool) -> io::Result<()> {
        let mut names = self.disk.list(&self.path)?;
        names.retain(|name| partition_of(name).is_some_and(|partition| !is_needed(partition, name)));
        let mut result = Ok(());
        for name in names {
            result = result.and(self.disk.remove(&self.path.join(name)));
        }
        result
    }

    /// Writes a span as a file. It replaces a file with the same range.
    pub(crate) fn write(&self, partition: PartitionId, span: Span, is_merged: bool) -> io::Result<Header> {
        let Span { range, mut entries, anchor, .. } = span;
        entries.sort_unstable();
        entries.dedup();
        let mut header = Header {
            partition,
            range,
            anchor,
            is_merged,
            has_losses: entries.binary_search_by_key(&LOST_HASH, |entry| entry.0).is_ok(),
            entries: entries.len() as u32,
            bytes: 0,
            seed: self.hasher.seed,
            buckets: (entries.len() / BUCKET_ENTRIES + 1) as u32,
        };
        let first_bucket = slot_position(header.buckets + 1);
        let mut table = (first_bucket as u32).to_le_bytes().to_vec();
        let mut buckets: Vec<u8> = Vec::with_capacity(entries.len() * 4);
        let mut hashes = entries.chunk_by(|a, b| a.0 == b.0).peekable();
        for number in 0..header.buckets {
            let start = buckets.len();
            while let Some(same) = hashes.next_if(|same| header.bucket_of(same[0].0) == number) {
                let mut writer = Writer::new(&mut buckets);
                writer.u32(same[0].0).varint(same.len() as u64);
                let mut previous = header.range.start;
                for (_, offset) in same {
                    writer.varint(offset - previous);
                    previous = *offset;
                }
            }
            let crc = header.bucket_checksum(number, &buckets[start..]);
            buckets.extend_from_slice(&crc.to_le_bytes());
            table.extend_from_slice(&((first_bucket + buckets.len()) as u32).to_le_bytes());
        }
        header.bytes = (first_bucket + buckets.len()) as u32;

        let file = self.disk.open(&self.path.join(header.name()), OpenMode::OpenOrCreate)?;
        file.write_at(0, &[IoSlice::new(&header.encode()), IoSlice::new(&table), IoSlice::new(&buckets)])?;
        if file.len()? > u64::from(header.bytes) {
            file.set_len(header.bytes.into())?;
        }
        if is_merged {
            // Its inputs are deleted next.
            file.sync_data()?;
            self.disk.sync_dir(&self.path)?;
        }
        Ok(header)
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.disk.open(&self.path.join(name), OpenMode::Read)
    }

    /// Reads and checks a file's header.
    pub(crate) fn header(&self, name: &str) -> Result<Header, FileError> {
        let file = self.open(name)?;
        let header = Header::decode(&read_exactly(&*file, 0..HEADER_BYTES)?)?;
        if header.seed != self.hasher.seed || header.name() != name {
            return Err(FileError::Damaged("it was written for another directory or range"));
        }
        if file.len()? != u64::from(header.bytes) {
            return Err(FileError::Damaged("its length is wrong"));
        }
        Ok(header)
    }

    /// Appends the offsets of a hash to `offsets`.
    pub(crate) fn look_up(
        &self,
        header: &Header,
        hash: u32,
        offsets: &mut Vec<u64>,
    ) -> Result<(), FileError> {
        let file = self.open(&header.name())?;
        let number = header.bucket_of(hash);
        let slots = read_exactly(&*file, slot_position(number)..slot_position(number + 2))?;
        let bucket = read_exactly(&*file, header.bucket_range(&slots)?)?;
        header.visit_bucket(number, &bucket, |(found, offset)| {
            offsets.extend((found == hash).then_some(offset))
        })
    }

    /// Appends all entries of a file to `entries`.
    pub(crate) fn read_entries(&self, header: &Header, entries: &mut Vec<Entry>) -> Result<(), FileError> {
        let bytes = read_exactly(&*self.open(&header.name())?, 0..header.bytes as usize)?;
        (0..header.buckets).try_for_each(|number| {
            let slots = bytes.get(slot_position(number)..).unwrap_or_default();
            header.visit_bucket(number, &bytes[header.bucket_range(slots)?], |entry| entries.push(entry))
        })
    }
}

//! Keeps second copies of the recent changes of groups that have only one voter.
//!
//! Until the state store has flushed a change, its log entry is the only record of it. If that entry is damaged, later
//! conditional commands can't be replayed exactly: the log also holds refused requests, and their outcome depended on the lost
//! change. A spare copy repairs the entry instead. Record batches have no spare.
//!
//! ```text
//! file    frame …
//! frame   length u32 | checksum u32 | content, encrypted if the node has a data key
//! content version u8 = 1 | spare …
//! spare   group u32 | first uncopied index u64 | term u64 | index u64 | kind u8 | head | body
//! ```
//!
//! Called by apply, by a group's start, and by `fleetline recover`. All groups share the files, and so their syncs.
//!
//! Invariants:
//! 1. Only committed entries are copied.
//! 2. When a [`Spare::Durable`](crate::Spare::Durable) command is answered, the spares of all earlier entries are synced.
//! 3. The files are optional. A failure to write or read them stops nothing, and earlier releases ignore them.

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::path::PathBuf;
use std::sync::{Arc, mpsc};

use bytes::Bytes;
use fleetline_codec::{DecodeError, Reader, Writer, checksum};
use fleetline_env::{Disk, DiskFile, OpenMode};
use fleetline_log::{LogEntry, LogError, NodeLog, Payload};
use fleetline_seal::Sealer;
use fleetline_types::{GroupId, LogId, LogIndex, Term};
use parking_lot::Mutex;

use crate::convert::{EntryKind, expect_version};

/// From this size on, apply waits until the buffered spares are written.
const BUFFER_BYTES_MAX: usize = 256 << 10;
const FRAME_HEAD_BYTES: usize = 8;
const EXTENSION: &str = ".spare";
/// Authenticated with each encrypted frame.
const SEAL_PLACE: &[u8] = b"spare entries";

#[derive(Clone, Debug)]
struct Copied {
    /// The entries from this index up to `entry` are record batches.
    batches_from: LogIndex,
    entry: LogEntry,
}

/// The last index of each group in a file.
type LastIndexes = BTreeMap<GroupId, LogIndex>;

#[derive(Debug, Default)]
struct Buffer {
    spares: Vec<u8>,
    last: LastIndexes,
}

#[derive(Debug)]
struct OpenFile {
    name: String,
    file: Arc<dyn DiskFile>,
    length: u64,
    is_synced: bool,
}

#[derive(Debug, Default)]
struct Files {
    open: Option<OpenFile>,
    /// Files of earlier starts are added when they are first read.
    last: BTreeMap<String, LastIndexes>,
    is_failing: bool,
}

/// The spare entries of a node.
#[derive(Debug)]
pub struct SpareEntries {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    sealer: Option<Arc<Sealer>>,
    buffer: Mutex<Buffer>,
    /// Held across disk calls, so only blocking threads take it.
    files: Mutex<Files>,
}

impl SpareEntries {
    /// The spares in `dir`, which is created when it is first needed.
    pub fn new(disk: Arc<dyn Disk>, dir: PathBuf, sealer: Option<Arc<Sealer>>) -> SpareEntries {
        SpareEntries { disk, dir, sealer, buffer: Mutex::default(), files: Mutex::default() }
    }

    /// Buffers a copy. Returns whether the buffer is full, so that the caller must call [`SpareEntries::write`].
    pub(crate) fn add(&self, group: GroupId, batches_from: LogIndex, entry: &LogEntry) -> bool {
        let mut buffer = self.buffer.lock();
        buffer.last.insert(group, entry.id.index);
        Writer::new(&mut buffer.spares)
            .u32(group.0)
            .u64(batches_from.0)
            .u64(entry.id.term.0)
            .u64(entry.id.index.0)
            .u8(entry.kind)
            .prefixed(&entry.payload.head)
            .prefixed(&entry.payload.body);
        buffer.spares.len() >= BUFFER_BYTES_MAX
    }

    /// Writes the buffered copies of all groups. Blocks.
    pub(crate) fn write(&self, sync: bool) {
        let mut files = self.files.lock();
        let written = self.write_buffer(&mut files, sync);
        if let Err(error) = &written {
            files.open = None;
            if !files.is_failing {
                tracing::warn!(%error, "spare copies of recent changes can't be written; the hub continues without them");
            }
        }
        files.is_failing = written.is_err();
    }

    fn write_buffer(&self, files: &mut Files, sync: bool) -> io::Result<()> {
        let Buffer { spares, last } = std::mem::take(&mut *self.buffer.lock());
        if !spares.is_empty() {
            let open = match &mut files.open {
                Some(open) => open,
                none => none.insert(self.create()?),
            };
            files.last.entry(open.name.clone()).or_default().extend(last);
            let content = match &self.sealer {
                Some(sealer) => sealer.seal(SEAL_PLACE, &[&[1], &spares]),
                None => [&[1], &spares[..]].concat().into(),
            };
            let mut head = Vec::with_capacity(FRAME_HEAD_BYTES);
            let length = u32::try_from(content.len()).map_err(io::Error::other)?;
            Writer::new(&mut head).u32(length).u32(checksum(&content));
            open.is_synced = false;
            open.file.write_at(open.length, &[IoSlice::new(&head), IoSlice::new(&content)])?;
            open.length += (head.len() + content.len()) as u64;
        }
        if let Some(open) = files.open.as_mut().filter(|open| sync && !open.is_synced) {
            open.file.sync_data()?;
            open.is_synced = true;
        }
        Ok(())
    }

    fn create(&self) -> io::Result<OpenFile> {
        if self.disk.list(&self.dir).is_err() {
            self.disk.create_dir_all(&self.dir)?;
        }
        let number = self.names().last().and_then(|name| number_of(name)).map_or(0, |last| last + 1);
        let name = format!("{number:020}{EXTENSION}");
        let file = self.disk.open(&self.dir.join(&name), OpenMode::CreateNew)?;
        self.disk.sync_dir(&self.dir)?;
        Ok(OpenFile { name, file, length: 0, is_synced: true })
    }

    /// The files, oldest first.
    fn names(&self) -> Vec<String> {
        let names = self.disk.list(&self.dir).unwrap_or_default();
        names.into_iter().filter(|name| number_of(name).is_some()).collect()
    }

    /// Writes the buffer, and deletes the files whose entries the state store has flushed. Call it periodically. Blocks.
    pub fn discard(&self, is_flushed: impl Fn(GroupId, LogIndex) -> bool) {
        self.write(true);
        let mut files = self.files.lock();
        // Another thread may have written since. Later syncs must still cover that write.
        files.open.take_if(|open| open.is_synced);
        for name in self.names() {
            let is_open = files.open.as_ref().is_some_and(|open| open.name == name);
            let last = files.last.entry(name.clone()).or_insert_with(|| {
                self.read(&name).into_iter().map(|(group, spare)| (group, spare.entry.id.index)).collect()
            });
            let is_obsolete = !is_open && last.iter().all(|(group, index)| is_flushed(*group, *index));
            if is_obsolete && self.disk.remove(&self.dir.join(&name)).is_ok() {
                files.last.remove(&name);
            }
        }
    }

    /// Repairs the entries of all groups that are known to be damaged and have a spare. Blocks.
    ///
    /// # Errors
    /// If the log can't be written.
    pub fn repair_all(&self, log: &dyn NodeLog) -> Result<(), LogError> {
        let mut damaged = log.groups().into_iter().filter(|group| !log.damaged(*group, 1).is_empty());
        damaged.try_for_each(|group| self.of_group(group).repair(log, group).map(drop))
    }

    /// Reads the spares of a group. Blocks.
    pub fn of_group(&self, group: GroupId) -> GroupSpares {
        let all = self.names().into_iter().flat_map(|name| self.read(&name));
        let own = all.filter(|(of, _)| *of == group).map(|(_, spare)| (spare.entry.id.index, spare));
        let mut spares = BTreeMap::new();
        for (index, spare) in own {
            // After a recovery, new entries reuse the indexes of a lost end of the log. Their term is higher.
            let term = spare.entry.id.term;
            let outdated = |other: &Copied| other.entry.id.term < term;
            if spares.last_key_value().is_some_and(|(last, other)| *last >= index && outdated(other)) {
                spares.split_off(&index);
            }
            spares.insert(index, spare);
        }
        GroupSpares(spares)
    }

    /// Reads a file up to its first damaged frame. Searching for a later frame could take a user's bytes for a frame.
    fn read(&self, name: &str) -> Vec<(GroupId, Copied)> {
        let mut spares = Vec::new();
        let Ok(file) = self.disk.open(&self.dir.join(name), OpenMode::Read) else { return spares };
        let mut at = 0;
        while let Some(content) = read_frame(file.as_ref(), at) {
            at += (FRAME_HEAD_BYTES + content.len()) as u64;
            let content = match &self.sealer {
                Some(sealer) if Sealer::is_sealed(&content) => sealer.open(SEAL_PLACE, &content),
                _ => Some(content),
            };
            let Some(Ok(decoded)) = content.map(|content| decode(&content)) else { break };
            spares.extend(decoded);
        }
        spares
    }
}

fn number_of(name: &str) -> Option<u64> {
    name.strip_suffix(EXTENSION)?.parse().ok()
}

fn read_frame(file: &dyn DiskFile, at: u64) -> Option<Bytes> {
    let mut head = [0; FRAME_HEAD_BYTES];
    let start = at + file.read_at(at, &mut head).ok()? as u64;
    let mut head = Reader::new(&head);
    let (length, expected) = (head.u32("length").ok()?, head.u32("checksum").ok()?);
    if length == 0 || start + u64::from(length) > file.len().ok()? {
        return None;
    }
    let mut content = vec![0; length as usize];
    file.read_at(start, &mut content).ok()?;
    (checksum(&content) == expected).then(|| content.into())
}

fn decode(content: &Bytes) -> Result<Vec<(GroupId, Copied)>, DecodeError> {
    let mut reader = Reader::new(content);
    expect_version(&mut reader, "spare entries")?;
    let mut spares = Vec::new();
    while !reader.is_empty() {
        let group = GroupId(reader.u32("group")?);
        let batches_from = LogIndex(reader.u64("first uncopied index")?);
        let id = LogId { term: Term(reader.u64("term")?), index: LogIndex(reader.u64("index")?) };
        let kind = reader.u8("kind")?;
        let head = Bytes::copy_from_slice(reader.prefixed("head", content.len())?);
        let body = Bytes::copy_from_slice(reader.prefixed("body", content.len())?);
        let entry = LogEntry { id, kind, payload: Payload { head, body } };
        spares.push((group, Copied { batches_from, entry }));
    }
    Ok(spares)
}

/// The spares of one group, as read from the disk.
#[derive(Clone, Debug, Default)]
pub struct GroupSpares(BTreeMap<LogIndex, Copied>);

impl GroupSpares {
    /// Repairs the entries that are known to be damaged and have a spare. Returns their number. Blocks.
    ///
    /// # Errors
    /// If the log can't be written.
    pub fn repair(&self, log: &dyn NodeLog, group: GroupId) -> Result<usize, LogError> {
        let (sender, results) = mpsc::channel();
        for damaged in log.damaged(group, usize::MAX) {
            let Some(spare) = self.0.get(&damaged.index) else { continue };
            let sender = sender.clone();
            match log.repair(group, spare.entry.clone(), Box::new(move |result| drop(sender.send(result)))) {
                // The spare has another term, so it is from before a recovery.
                Err(LogError::Misuse(_)) => {}
                queued => queued?,
            }
        }
        drop(sender);
        let repaired = results.into_iter().collect::<Result<Vec<()>, _>>()?.len();
        if repaired > 0 {
            tracing::warn!(%group, entries = repaired, "damaged log entries were repaired from their spare copies");
        }
        Ok(repaired)
    }

    /// Appends the spares that directly continue the log, whose end was lost. Returns their number. Blocks.
    ///
    /// # Errors
    /// If the log can't be written.
    pub fn restore_end(&self, log: &dyn NodeLog, group: GroupId) -> Result<usize, LogError> {
        self.append(log, group, false)
    }

    /// Like [`GroupSpares::restore_end`]. With `skips_batches`, blank entries take the place of lost batches, so that the later
    /// spares are restored too. Only a forced recovery may do that, because another node may have the batches.
    pub(crate) fn append(
        &self,
        log: &dyn NodeLog,
        group: GroupId,
        skips_batches: bool,
    ) -> Result<usize, LogError> {
        let Some(mut last) = log.state(group).last else { return Ok(0) };
        let mut entries = Vec::new();
        for Copied { batches_from, entry } in self.0.range(last.index.next()..).map(|(_, spare)| spare) {
            let first = if skips_batches { *batches_from } else { entry.id.index };
            if first > last.index.next() || entry.id.term < last.term {
                break;
            }
            entries.extend((last.index.0 + 1..entry.id.index.0).map(|index| LogEntry {
                id: LogId::new(last.term.0, index),
                kind: EntryKind::Blank as u8,
                payload: Payload::default(),
            }));
            entries.push(entry.clone());
            last = entry.id;
        }
        debug_assert!(
            entries.is_sorted_by(|a, b| a.id.index.next() == b.id.index && a.id.term <= b.id.term),
            "invariant: restored entries have no hole, and their terms never go back"
        );
        let count = entries.len();
        if count > 0 {
            let (sender, result) = mpsc::channel();
            log.append(group, entries, Box::new(move |result| drop(sender.send(result))))?;
            result.into_iter().collect::<Result<(), _>>()?;
            tracing::warn!(%group, entries = count, "the last log entries were restored from their spare copies");
        }
        Ok(count)
    }

    /// Whether this entry stands in for a lost batch. A real blank entry has a spare of its own.
    pub(crate) fn is_placeholder(&self, entry: &LogEntry) -> bool {
        entry.kind == EntryKind::Blank as u8 && self.show_batch(entry.id.index, entry.id.term)
    }

    /// Whether a later spare shows that the entry at `index` was a record batch. The entry before it has the term `after`.
    pub(crate) fn show_batch(&self, index: LogIndex, after: Term) -> bool {
        let next = self.0.range(index.next()..).next();
        next.is_some_and(|(_, spare)| spare.batches_from <= index && spare.entry.id.term >= after)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use fleetline_env::memory::MemDisk;
    use fleetline_env::real::RealEntropy;
    use fleetline_log::memory::MemLog;

    use super::*;
    use crate::kit::GROUP;

    fn entry(term: u64, index: u64) -> LogEntry {
        let body = format!("secret {term} {index}").into();
        LogEntry {
            id: LogId::new(term, index),
            kind: EntryKind::Command as u8,
            payload: Payload { head: "h".into(), body },
        }
    }

    fn on(disk: &MemDisk) -> SpareEntries {
        SpareEntries::new(Arc::new(disk.clone()), "spares".into(), None)
    }

    /// Copies entries, given as `(term, index, batches_from)`, in one frame.
    fn copy(spares: &SpareEntries, entries: &[(u64, u64, u64)]) {
        for (term, index, batches_from) in entries {
            spares.add(GROUP, LogIndex(*batches_from), &entry(*term, *index));
        }
        spares.write(true);
    }

    fn ids(spares: &SpareEntries) -> Vec<(u64, u64)> {
        spares
            .of_group(GROUP)
            .0
            .values()
            .map(|spare| (spare.entry.id.term.0, spare.entry.id.index.0))
            .collect()
    }

    #[test]
    fn only_the_lost_entry_repairs_the_log() {
        let (disk, log) = (MemDisk::new(), MemLog::new());
        log.append(GROUP, (0..5).map(|index| entry(2, index)).collect(), Box::new(drop)).unwrap();
        copy(&on(&disk), &[(1, 1, 1), (2, 2, 2)]);
        (1..4).for_each(|index| log.damage(GROUP, LogIndex(index)));
        assert_eq!(on(&disk).of_group(GroupId(9)).repair(&log, GROUP).unwrap(), 0);
        assert_eq!(on(&disk).of_group(GROUP).repair(&log, GROUP).unwrap(), 1);
        assert_eq!(log.damaged(GROUP, 9), [LogId::new(2, 1), LogId::new(2, 3)]);
        assert_eq!(log.read(GROUP, LogIndex(2)..LogIndex(3), 99).unwrap(), [entry(2, 2)]);
    }

    #[test]
    fn a_lost_end_is_restored_up_to_its_first_batch() {
        for (term, expected) in [(2, 3), (3, 1)] {
            let (spares, log) = (on(&MemDisk::new()), MemLog::new());
            log.append(GROUP, vec![entry(term, 0), entry(term, 1)], Box::new(drop)).unwrap();
            copy(&spares, &[(2, 1, 1), (2, 2, 2), (2, 3, 3), (2, 5, 4)]);
            spares.of_group(GROUP).restore_end(&log, GROUP).unwrap();
            assert_eq!(log.state(GROUP).last, Some(LogId::new(term, expected)));
        }
    }

    /// Entry 7 was a change whose spare is missing.
    #[test]
    fn only_batches_get_placeholders() {
        let (spares, log) = (on(&MemDisk::new()), MemLog::new());
        log.append(GROUP, vec![entry(2, 0), entry(2, 1)], Box::new(drop)).unwrap();
        copy(&spares, &[(2, 3, 1), (2, 6, 4), (2, 9, 8)]);
        let spares = spares.of_group(GROUP);
        assert_eq!(spares.append(&log, GROUP, true).unwrap(), 5);
        let entries = log.read(GROUP, LogIndex(0)..LogIndex(9), 999).unwrap();
        let placeholders = entries.iter().filter(|entry| spares.is_placeholder(entry));
        assert_eq!(placeholders.map(|entry| entry.id.index.0).collect::<Vec<_>>(), [2, 4, 5]);
        assert_eq!(entries.last(), Some(&entry(2, 6)));
    }

    #[test]
    fn a_spare_shows_which_earlier_entries_were_batches() {
        let spares = on(&MemDisk::new());
        copy(&spares, &[(2, 4, 2), (2, 8, 7)]);
        let spares = spares.of_group(GROUP);
        let batches: Vec<u64> =
            (0..10).filter(|index| spares.show_batch(LogIndex(*index), Term(2))).collect();
        assert_eq!(batches, [2, 3, 7]);
        assert!(!spares.show_batch(LogIndex(3), Term(3)));
    }

    #[test]
    fn a_later_term_replaces_the_spares_of_a_lost_end() {
        let disk = MemDisk::new();
        copy(&on(&disk), &[(1, 1, 1), (1, 2, 2), (1, 3, 3), (1, 4, 4)]);
        copy(&on(&disk), &[(1, 1, 1)]);
        assert_eq!(ids(&on(&disk)).len(), 4);
        copy(&on(&disk), &[(5, 3, 3)]);
        assert_eq!(ids(&on(&disk)), [(1, 1), (1, 2), (5, 3)]);
    }

    #[test]
    fn files_are_kept_until_their_entries_are_flushed() {
        let disk = MemDisk::new();
        copy(&on(&disk), &[(1, 1, 1), (1, 2, 2)]);
        let spares = on(&disk);
        copy(&spares, &[(1, 3, 3)]);
        for (flushed, left) in [(1, 3), (2, 1), (3, 0)] {
            spares.discard(|_, index| index.0 <= flushed);
            assert_eq!(ids(&spares).len(), left);
        }
        assert!(spares.names().is_empty() && spares.files.lock().last.is_empty());
    }

    #[test]
    fn no_damaged_byte_is_trusted_and_none_is_plain_with_a_key() {
        let disk = MemDisk::new();
        let sealer = Arc::new(Sealer::new([7; 32], Arc::new(RealEntropy)));
        let spares = SpareEntries::new(Arc::new(disk.clone()), "spares".into(), Some(sealer));
        copy(&spares, &[(1, 1, 1)]);
        copy(&spares, &[(1, 2, 2)]);
        assert_eq!(ids(&spares), [(1, 1), (1, 2)]);
        let file = disk.open(&Path::new("spares").join(&spares.names()[0]), OpenMode::ReadWrite).unwrap();
        let mut stored = vec![0; file.len().unwrap() as usize];
        file.read_at(0, &mut stored).unwrap();
        assert!(!stored.windows(6).any(|window| window == b"secret"));
        for (at, byte) in stored.iter().enumerate() {
            file.write_at(at as u64, &[IoSlice::new(&[byte ^ 1])]).unwrap();
            assert_eq!(ids(&spares).len(), at / (stored.len() / 2), "byte {at}");
            file.write_at(at as u64, &[IoSlice::new(&[*byte])]).unwrap();
        }
    }
}

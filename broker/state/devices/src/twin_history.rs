//! The earlier versions of twins, so that routes evaluate a record with the twin that its sender had when it was stored.
//!
//! The delivery service lists the paths that routes read, with [`watch`]. From feature level 4 on, an entry that changes such a
//! path keeps that part of the old twin together with the end of the stream. A deletion keeps all parts. Without that list,
//! nothing is kept. [`FleetAsk::twins_at`](crate::FleetAsk::twins_at) reads the history.
//!
//! Each of the [`PARTS`] has its own history and size limit, so the reports of devices can't displace old tags. A part is kept
//! whole, because a replay or a corrected `select` can read paths that weren't watched when it changed.
//!
//! Everything is stored as documents. Their names hold *positions* instead of offsets. So a restore or a recovery only has to
//! change the `Ledger`, which converts between the two.
//!
//! Invariants:
//! 1. The watched paths of the twin at a stored offset never change, unless that offset is before [`TwinAt::exact_from`].
//! 2. An old part is deleted when retention has deleted the records before it, or when its history exceeds the size limit.
//! 3. A deletion because of the size limit raises [`TwinAt::exact_from`] only for the few identities with the same hash.

use std::ops::Range;

use bytes::Bytes;
use fleetline_state::{KeyKind, StateBatch, StateError};
use fleetline_twins::Section;
use fleetline_types::{Feature, Gaps, Offset, PartitionId, partition_of_key};
use prost::Message;
use serde_json::{Map, Value, json};

use crate::after_restore::documents::{AfterRestore, DocumentKind, Offsets};
use crate::command::Condition;
use crate::document::PutDocument;
use crate::json::malformed;
use crate::query::DeviceQuery;
use crate::request::TwinAt;
use crate::rows::{DeviceKey, DocumentRow, TwinRow};
use crate::state::{DeviceState, decode, scan_prefix};

/// The watched paths, as a JSON array of arrays of names.
pub(crate) const WATCH: &str = "twin-history/watch";
/// Followed by an index in [`PARTS`]: the [`Ledger`] of that part. It exists while the part has old versions.
const LEDGER: &str = "twin-history/ledger/";
/// Followed by that index, device, module and position: the [`OldPart`] of the records before that position.
const OLD: &str = "twin-history/old/";
/// Followed by that index, position, device and module: the size of that [`OldPart`], as a protobuf number.
const ORDER: &str = "twin-history/order/";
/// Followed by that index and the hash of an identity: the latest position of an [`OldPart`] that the size limit has deleted, as
/// a protobuf number. These documents end with the [`Ledger`].
const EVICTED: &str = "twin-history/evicted/";
/// The number of those hashes.
const HASHES: u32 = 4096;

/// The most bytes of old versions of one part in one partition.
const BYTES_MAX: u64 = if cfg!(test) { 64 << 10 } else { 256 << 20 };
/// The bytes that an old part is charged for its two names and rows.
const OVERHEAD_BYTES: u64 = 256;
/// How many old parts are read at a time, and about how many one entry deletes because of retention.
const PRUNE_PAGE: usize = 16;
const PRUNE_STEP: usize = 4096;

/// The parts of a twin that routes can read. Each watched path starts with one of them.
pub const PARTS: [&[&str]; 3] = [&["tags"], &["properties", "desired"], &["properties", "reported"]];

/// A restore and a recovery keep the history.
pub const DOCUMENTS: &[DocumentKind] = &[
    DocumentKind { prefix: WATCH, after_restore: AfterRestore::Keep },
    DocumentKind { prefix: LEDGER, after_restore: AfterRestore::Rewrite(move_ledger) },
    DocumentKind { prefix: OLD, after_restore: AfterRestore::Keep },
    DocumentKind { prefix: ORDER, after_restore: AfterRestore::Keep },
    DocumentKind { prefix: EVICTED, after_restore: AfterRestore::Keep },
];

/// The size of a part's history, and the relation between positions and offsets.
#[derive(Clone, PartialEq, Eq, Message)]
struct Ledger {
    /// The offset of the stream's first record.
    #[prost(uint64, tag = "1")]
    start: u64,
    /// The position of that record.
    #[prost(uint64, tag = "2")]
    start_position: u64,
    /// The old parts before this position are deleted.
    #[prost(uint64, tag = "3")]
    floor: u64,
    #[prost(uint64, tag = "4")]
    bytes: u64,
    /// The start and the end of each gap that the stream has got while this ledger existed. Their offsets have no positions.
    #[prost(uint64, repeated, tag = "5")]
    gaps: Vec<u64>,
}

impl Ledger {
    fn gaps(&self) -> Gaps {
        self.gaps.as_chunks().0.iter().map(|&[start, end]| Offset(start)..Offset(end)).collect()
    }

    fn position(&self, offset: u64) -> u64 {
        let later = self.gaps().count(Offset(self.start)..Offset(offset));
        self.start_position.saturating_add(later).saturating_sub(self.start.saturating_sub(offset))
    }

    fn offset(&self, position: u64) -> u64 {
        let later = self.gaps().forward(Offset(self.start), position.saturating_sub(self.start_position));
        later.0.saturating_sub(self.start_position.saturating_sub(position))
    }
}

#[derive(Clone, PartialEq, Eq, Message)]
struct OldPart {
    /// As in [`TwinRow`]; `None` if the identity didn't exist.
    #[prost(bytes = "bytes", optional, tag = "1")]
    stored: Option<Bytes>,
}

fn move_ledger(value: &Bytes, partition: PartitionId, offsets: &dyn Offsets) -> Option<Bytes> {
    let mut ledger = Ledger::decode(&value[..]).ok()?;
    ledger.start = offsets.boundary(partition.0, ledger.start);
    if let Some(gap) = offsets.gap(partition.0) {
        ledger.gaps = ledger.gaps().with(gap).iter().flat_map(|gap| [gap.start.0, gap.end.0]).collect();
    }
    Some(ledger.encode_to_vec().into())
}

/// The write that makes a partition keep the history of these paths, such as `["tags", "site"]`, and of no others.
pub fn watch(paths: &[Vec<String>]) -> PutDocument {
    let value = if paths.is_empty() { Bytes::new() } else { json!(paths).to_string().into() };
    PutDocument { name: WATCH.to_owned(), value, condition: Condition::upsert(), delete: paths.is_empty() }
}

/// The [`PARTS`] of a twin as one JSON object.
///
/// # Errors
/// If the stored tags or properties are malformed.
pub fn to_json(twin: &TwinRow) -> Result<Value, StateError> {
    let properties = Value::from_iter([("desired", part(twin, 1)?), ("reported", part(twin, 2)?)]);
    Ok(Value::from_iter([("tags", part(twin, 0)?), ("properties", properties)]))
}

fn stored_parts(twin: &TwinRow) -> [&Bytes; 3] {
    [&twin.tags, &twin.desired, &twin.reported]
}

/// The value of the part with this index in [`PARTS`].
fn part(twin: &TwinRow, index: usize) -> Result<Value, StateError> {
    let stored = stored_parts(twin)[index];
    match index {
        _ if stored.is_empty() => Ok(json!({})),
        0 => serde_json::from_slice(stored).map_err(malformed),
        _ => Section::decode(stored).map(|section| section.service_json().into()).map_err(malformed),
    }
}

/// The paths inside the part with this index, without the names that lead to the part.
fn inside(paths: &[Vec<String>], index: usize) -> impl Iterator<Item = &[String]> {
    let root = PARTS[index];
    paths.iter().filter_map(move |path| {
        let (start, rest) = path.split_at_checked(root.len())?;
        start.iter().zip(root).all(|(name, part)| name.eq_ignore_ascii_case(part)).then_some(rest)
    })
}

/// The first offset for which an answer is certain to have the right values at these paths.
pub fn exact_from(found: &TwinAt, paths: &[Vec<String>]) -> u64 {
    let offsets = (0..PARTS.len()).zip(&found.exact_from);
    let read = offsets.filter(|(index, _)| inside(paths, *index).next().is_some());
    read.map(|(_, offset)| *offset).max().unwrap_or(0)
}

/// Whether two values differ on the way along a path. Routes ignore the case of names, so all spellings count.
fn differ_at(old: &Value, new: &Value, names: &[String]) -> bool {
    let Some((name, rest)) = names.split_first() else { return old != new };
    let keys = [old, new].into_iter().filter_map(Value::as_object).flat_map(Map::keys);
    // Unicode's rules for case change over time, and replicas must agree.
    let may_match = |key: &&String| key.eq_ignore_ascii_case(name) || !key.is_ascii() || !name.is_ascii();
    keys.filter(may_match).any(|key| match (old.get(key), new.get(key)) {
        (Some(old), Some(new)) => differ_at(old, new, rest),
        _ => true,
    })
}

/// Whether the twins have different values at one of these paths, in the part with this index.
fn differ(paths: &[Vec<String>], index: usize, old: &TwinRow, new: &TwinRow) -> Result<bool, StateError> {
    if inside(paths, index).next().is_none() || stored_parts(old)[index] == stored_parts(new)[index] {
        return Ok(false);
    }
    let (old, new) = (part(old, index)?, part(new, index)?);
    Ok(inside(paths, index).any(|names| differ_at(&old, &new, names)))
}

/// The start of the names of the old versions of an identity's part. IDs contain no slash.
fn old_prefix(index: usize, key: &DeviceKey) -> String {
    format!("{OLD}{index}/{}/{}/", key.device, key.module)
}

fn ledger_name(index: usize) -> String {
    format!("{LEDGER}{index}")
}

/// `identity` is the device and the module, with a slash between them.
fn evicted_name(index: usize, identity: &str) -> String {
    format!("{EVICTED}{index}/{}", partition_of_key(identity.as_bytes(), HASHES).0)
}

fn bad_name() -> StateError {
    StateError::Malformed {
        kind: KeyKind::Document as u8,
        reason: "the name of an old part of a twin".to_owned(),
    }
}

/// Tells the history which records the stream has. Call it before each entry.
pub fn set_stream(state: &mut DeviceState, start: Offset, next: Offset) {
    state.twin_history.stream = start.0..next.0;
}

/// Deletes the old parts that no record needs, after an entry has moved the stream's start.
///
/// # Errors
/// When rows can't be read.
pub fn trim(state: &mut DeviceState, start: Offset, out: &mut StateBatch) -> Result<(), StateError> {
    if !Feature::RouteHistory.is_enabled_at(state.level) {
        return Ok(());
    }
    for index in 0..PARTS.len() {
        let Some(ledger) = read_ledger(state, index)? else { continue };
        let moved = Ledger { start: start.0, start_position: ledger.position(start.0), ..ledger };
        prune(state, index, moved, out)?;
    }
    Ok(())
}

/// Keeps the parts of `old` that routes could tell from those of `new`. `None` stands for no twin.
pub(crate) fn record(
    state: &mut DeviceState,
    key: &DeviceKey,
    old: Option<&TwinRow>,
    new: Option<&TwinRow>,
    out: &mut StateBatch,
) -> Result<(), StateError> {
    if !Feature::RouteHistory.is_enabled_at(state.level) {
        return Ok(());
    }
    if state.twin_history.paths.is_none() {
        let stored = state.document(WATCH)?.and_then(|row| serde_json::from_slice(&row.value).ok());
        state.twin_history.paths = Some(stored.unwrap_or_default());
    }
    for index in 0..PARTS.len() {
        if is_change(state, index, key, old, new)? {
            let kept = OldPart { stored: old.map(|twin| stored_parts(twin)[index].clone()) };
            keep(state, index, key, &kept, out)?;
        }
    }
    Ok(())
}

fn keep(
    state: &mut DeviceState,
    index: usize,
    key: &DeviceKey,
    kept: &OldPart,
    out: &mut StateBatch,
) -> Result<(), StateError> {
    let Range { start, end } = state.twin_history.stream.clone();
    let mut ledger = read_ledger(state, index)?.unwrap_or(Ledger { start, ..Ledger::default() });
    let position = ledger.position(end);
    let name = format!("{}{position:020}", old_prefix(index, key));
    // No record was stored since the previous change.
    if state.document(&name)?.is_some() {
        return Ok(());
    }
    let size = kept.encoded_len() as u64 + OVERHEAD_BYTES;
    ledger.bytes += size;
    write(state, name, Some(kept.encode_to_vec()), out)?;
    let order = format!("{ORDER}{index}/{position:020}/{}/{}", key.device, key.module);
    write(state, order, Some(size.encode_to_vec()), out)?;
    prune(state, index, ledger, out)
}

fn is_change(
    state: &DeviceState,
    index: usize,
    key: &DeviceKey,
    old: Option<&TwinRow>,
    new: Option<&TwinRow>,
) -> Result<bool, StateError> {
    let paths = state.twin_history.paths.as_deref().unwrap_or_default();
    match (old, new) {
        _ if paths.is_empty() => Ok(false),
        (Some(old), Some(new)) => differ(paths, index, old, new),
        (Some(_), None) => Ok(true),
        // Only an identity that has existed before can have earlier records.
        (None, _) => Ok(!state.documents(&old_prefix(index, key), "", 1)?.is_empty()),
    }
}

fn read_ledger(state: &DeviceState, index: usize) -> Result<Option<Ledger>, StateError> {
    state.document(&ledger_name(index))?.map(|row| decode(KeyKind::Document, &row.value)).transpose()
}

/// Deletes the oldest versions of a part while they have expired or its history is too large, and stores the ledger.
fn prune(
    state: &mut DeviceState,
    index: usize,
    mut ledger: Ledger,
    out: &mut StateBatch,
) -> Result<(), StateError> {
    let order = format!("{ORDER}{index}/");
    let mut from = format!("{order}{:020}", ledger.floor);
    let mut deleted = 0;
    while ledger.bytes > BYTES_MAX || (ledger.floor < ledger.start_position && deleted < PRUNE_STEP) {
        let page = state.documents(&order, &from, PRUNE_PAGE)?;
        let mut is_done = page.is_empty();
        for (name, row) in page {
            let (digits, sender) = name[order.len()..].split_once('/').ok_or_else(bad_name)?;
            let position: u64 = digits.parse().map_err(|_| bad_name())?;
            is_done = position >= ledger.start_position && ledger.bytes <= BYTES_MAX;
            if is_done {
                break;
            }
            write(state, format!("{OLD}{index}/{sender}/{digits}"), None, out)?;
            if position >= ledger.start_position {
                write(state, evicted_name(index, sender), Some(position.encode_to_vec()), out)?;
            }
            ledger.bytes = ledger.bytes.saturating_sub(decode::<u64>(KeyKind::Document, &row.value)?);
            ledger.floor = position;
            deleted += 1;
            from.clone_from(&name);
            write(state, name, None, out)?;
        }
        if is_done {
            ledger.floor = ledger.floor.max(ledger.start_position);
            break;
        }
    }
    if ledger.bytes == 0 {
        for (name, _) in state.documents(&format!("{EVICTED}{index}/"), "", HASHES as usize)? {
            write(state, name, None, out)?;
        }
    }
    write(state, ledger_name(index), (ledger.bytes > 0).then(|| ledger.encode_to_vec()), out)
}

/// Writes or deletes a document. The limits of documents don't apply, because the history has a limit of its own.
fn write(
    state: &mut DeviceState,
    name: String,
    value: Option<Vec<u8>>,
    out: &mut StateBatch,
) -> Result<(), StateError> {
    let before = u64::from(state.get(KeyKind::Document, name.as_bytes())?.is_some());
    let after = u64::from(value.is_some());
    state.change_head(|head| head.documents = (head.documents + after).saturating_sub(before));
    match value {
        Some(value) => {
            let row = DocumentRow { version: 0, value: value.into(), changed_ms: 0 };
            state.put(out, KeyKind::Document, name.into_bytes(), &row);
        }
        None => state.delete(out, KeyKind::Document, name.into_bytes()),
    }
    Ok(())
}

/// The twin that an identity had when the record at `offset` was stored. The events of a deletion reach the stream after it, so
/// a deleted identity has its last twin.
pub(crate) fn twin_at(query: DeviceQuery<'_>, key: &DeviceKey, offset: u64) -> Result<TwinAt, StateError> {
    // The current twin is read first. If it changes meanwhile, the later reads find its old version.
    let current = query.twin(key)?;
    let [tags, desired, reported] = [0, 1, 2].map(|index| {
        let stored = current.as_ref().map(|twin| stored_parts(twin)[index].clone());
        part_at(query, index, key, offset, stored)
    });
    let parts = [tags?, desired?, reported?];
    let until = parts.iter().map(|part| part.until).min().unwrap_or(u64::MAX);
    let exact_from = parts.iter().map(|part| part.exact_from).collect();
    let exists = parts.iter().any(|part| part.stored.is_some());
    let [tags, desired, reported] = parts.map(|part| part.stored.unwrap_or_default());
    let twin = exists.then(|| TwinRow { tags, desired, reported, ..TwinRow::default() });
    Ok(TwinAt { twin, until, exact_from })
}

/// One part of a [`TwinAt`].
struct PartAt {
    stored: Option<Bytes>,
    until: u64,
    exact_from: u64,
}

fn part_at(
    query: DeviceQuery<'_>,
    index: usize,
    key: &DeviceKey,
    offset: u64,
    current: Option<Bytes>,
) -> Result<PartAt, StateError> {
    let stored_ledger = || -> Result<Option<Ledger>, StateError> {
        let row = query.row::<DocumentRow>(KeyKind::Document, ledger_name(index).as_bytes())?;
        row.map(|row| decode(KeyKind::Document, &row.value)).transpose()
    };
    let old_part = |row: &[u8]| -> Result<Option<Bytes>, StateError> {
        let row: DocumentRow = decode(KeyKind::Document, row)?;
        Ok(decode::<OldPart>(KeyKind::Document, &row.value)?.stored)
    };
    let mut found = PartAt { stored: current, until: u64::MAX, exact_from: 0 };
    let Some(ledger) = stored_ledger()? else { return Ok(found) };
    let (prefix, position) = (old_prefix(index, key), ledger.position(offset));
    let later = format!("{prefix}{:020}", position.saturating_add(1));
    let DeviceQuery { store, group } = query;
    let next = scan_prefix(store, group, KeyKind::Document, later.as_bytes(), prefix.as_bytes(), 1)?.pop();
    if let Some((name, row)) = next {
        let digits = std::str::from_utf8(&name[prefix.len()..]).map_err(|_| bad_name())?;
        found.until = ledger.offset(digits.parse().map_err(|_| bad_name())?);
        found.stored = old_part(&row)?;
    }
    if found.stored.is_none() {
        let own = format!("{prefix}{position:020}");
        let previous = store.last_at_or_below(group, KeyKind::Document, own.as_bytes())?;
        if let Some((_, row)) = previous.filter(|(name, _)| name.starts_with(prefix.as_bytes())) {
            found.stored = old_part(&row)?;
        }
    }
    // A full history may have deleted the wanted version since the ledger was read.
    let ledger = stored_ledger()?.unwrap_or(ledger);
    found.exact_from = ledger.offset(ledger.floor.min(ledger.start_position));
    if ledger.floor > ledger.start_position {
        let name = evicted_name(index, &format!("{}/{}", key.device, key.module));
        let row = query.row::<DocumentRow>(KeyKind::Document, name.as_bytes())?;
        let evicted = row.map(|row| decode::<u64>(KeyKind::Document, &row.value)).transpose()?;
        if let Some(position) = evicted.filter(|position| *position >= ledger.start_position) {
            // The last twin of a deleted identity also applies to later records.
            found.exact_from = if found.stored.is_some() { ledger.offset(position) } else { u64::MAX };
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_forms_are_pinned() {
        let ledger = Ledger { start: 5, start_position: 6, floor: 7, bytes: 8, gaps: vec![9, 10] };
        assert_eq!(ledger.encode_to_vec(), [0x08, 5, 0x10, 6, 0x18, 7, 0x20, 8, 0x2a, 2, 9, 10]);
        assert_eq!(evicted_name(2, "d/"), "twin-history/evicted/2/2895");
        assert_eq!(OldPart { stored: Some(Bytes::from_static(b"{}")) }.encode_to_vec(), b"\x0a\x02{}");
        assert_eq!(watch(&[vec!["tags".to_owned(), "a".to_owned()]]).value, r#"[["tags","a"]]"#);
    }

    /// A recovery that moves the records from 20 on to 1000.
    struct Recovered;

    impl Offsets for Recovered {
        fn position(&self, _: u32, offset: u64) -> u64 {
            if (20..1000).contains(&offset) { offset + 980 } else { offset }
        }

        fn record(&self, partition: u32, offset: u64) -> Option<u64> {
            Some(self.position(partition, offset))
        }

        fn gap(&self, _: u32) -> Option<Range<Offset>> {
            Some(Offset(20)..Offset(1000))
        }
    }

    #[test]
    fn records_on_both_sides_of_a_new_gap_keep_their_positions() {
        for start in [10, 20] {
            let before = Ledger { start, start_position: 50, ..Ledger::default() };
            let mut stored = Bytes::from(before.encode_to_vec());
            for _ in 0..2 {
                stored = move_ledger(&stored, PartitionId(0), &Recovered).unwrap();
                let after = Ledger::decode(&stored[..]).unwrap();
                for offset in [5, 19, 20, 25] {
                    assert_eq!(after.position(Recovered.position(0, offset)), before.position(offset));
                }
                let back = [5, 19, 25].map(|offset| after.offset(before.position(offset)));
                assert_eq!(back, [5, 19, 1005]);
            }
        }
    }
}

//! The earlier versions of twins, so that routes evaluate a record with the twin that its sender had when it was stored.
//!
//! The delivery service lists the paths that routes read, with [`watch`]. From feature level 4 on, an entry that changes such a
//! path, or deletes an identity, keeps the old twin together with the end of the stream. Without that list, nothing is kept.
//! [`FleetAsk::twins_at`](crate::FleetAsk::twins_at) reads the history.
//!
//! Everything is stored as documents. Their names hold *positions* instead of offsets. A restore moves all offsets by the same
//! step, so it only has to change the `Ledger`, which converts between the two.
//!
//! Invariants:
//! 1. The watched paths of the twin at a stored offset never change, unless that offset is before [`TwinAt::exact_from`].
//! 2. An old twin is deleted when retention has deleted the records before it, or when the history exceeds its size limit.

use std::ops::Range;

use bytes::Bytes;
use fleetline_state::{KeyKind, StateBatch, StateError};
use fleetline_twins::Section;
use fleetline_types::{Feature, Offset, PartitionId};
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
/// The [`Ledger`]. It exists while there are old twins.
const LEDGER: &str = "twin-history/ledger";
/// Followed by device, module and position: the [`OldTwin`] of the records before that position.
const OLD: &str = "twin-history/old/";
/// Followed by position, device and module: the size of that [`OldTwin`], as a protobuf number.
const ORDER: &str = "twin-history/order/";

/// The most bytes of old twins in one partition.
const BYTES_MAX: u64 = if cfg!(test) { 64 << 10 } else { 256 << 20 };
/// The bytes that an old twin is charged for its two names and rows.
const OVERHEAD_BYTES: u64 = 256;
/// How many old twins are read at a time, and about how many one entry deletes because of retention.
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
];

/// The size of the history, and the relation between positions and offsets.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
struct Ledger {
    /// The offset of the stream's first record.
    #[prost(uint64, tag = "1")]
    start: u64,
    /// The position of that record.
    #[prost(uint64, tag = "2")]
    start_position: u64,
    /// The old twins before this position are deleted.
    #[prost(uint64, tag = "3")]
    floor: u64,
    #[prost(uint64, tag = "4")]
    bytes: u64,
}

impl Ledger {
    fn position(&self, offset: u64) -> u64 {
        offset.saturating_add(self.start_position).saturating_sub(self.start)
    }

    fn offset(&self, position: u64) -> u64 {
        position.saturating_add(self.start).saturating_sub(self.start_position)
    }
}

#[derive(Clone, PartialEq, Eq, Message)]
struct OldTwin {
    /// `None` if the identity didn't exist.
    #[prost(message, optional, tag = "1")]
    twin: Option<TwinRow>,
}

fn move_ledger(value: &Bytes, partition: PartitionId, offsets: &dyn Offsets) -> Option<Bytes> {
    let ledger = Ledger::decode(&value[..]).ok()?;
    Some(Ledger { start: offsets.position(partition.0, ledger.start), ..ledger }.encode_to_vec().into())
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

fn only_parts(twin: &TwinRow) -> TwinRow {
    let [tags, desired, reported] = stored_parts(twin).map(Bytes::clone);
    TwinRow { tags, desired, reported, ..TwinRow::default() }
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

/// Whether the twins have different values at one of these paths.
fn differ(paths: &[Vec<String>], old: &TwinRow, new: &TwinRow) -> Result<bool, StateError> {
    for (index, root) in PARTS.into_iter().enumerate() {
        let is_inside = |path: &&Vec<String>| {
            path.len() >= root.len()
                && path.iter().zip(root).all(|(name, part)| name.eq_ignore_ascii_case(part))
        };
        let mut inside = paths.iter().filter(is_inside).map(|path| &path[root.len()..]).peekable();
        if stored_parts(old)[index] == stored_parts(new)[index] || inside.peek().is_none() {
            continue;
        }
        let (old, new) = (part(old, index)?, part(new, index)?);
        if inside.any(|names| differ_at(&old, &new, names)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The start of the names of an identity's old twins. IDs contain no slash.
fn old_prefix(key: &DeviceKey) -> String {
    format!("{OLD}{}/{}/", key.device, key.module)
}

fn bad_name() -> StateError {
    StateError::Malformed { kind: KeyKind::Document as u8, reason: "the name of an old twin".to_owned() }
}

/// The history's state in memory.
#[derive(Default)]
pub(crate) struct Context {
    /// The offsets of the retained records.
    stream: Range<u64>,
    /// The value of [`WATCH`]; `None` until it is needed.
    pub(crate) paths: Option<Vec<Vec<String>>>,
}

/// Tells the history which records the stream has. Call it before each entry.
pub fn set_stream(state: &mut DeviceState, start: Offset, next: Offset) {
    state.twin_history.stream = start.0..next.0;
}

/// Deletes the old twins that no record needs, after an entry has moved the stream's start.
///
/// # Errors
/// When rows can't be read.
pub fn trim(state: &mut DeviceState, start: Offset, out: &mut StateBatch) -> Result<(), StateError> {
    if state.level < Feature::RouteHistory.level() {
        return Ok(());
    }
    let Some(ledger) = read_ledger(state)? else { return Ok(()) };
    prune(state, Ledger { start: start.0, start_position: ledger.position(start.0), ..ledger }, out)
}

/// Keeps `old` if routes could tell it from `new`. `None` stands for no twin.
pub(crate) fn record(
    state: &mut DeviceState,
    key: &DeviceKey,
    old: Option<&TwinRow>,
    new: Option<&TwinRow>,
    out: &mut StateBatch,
) -> Result<(), StateError> {
    if state.level < Feature::RouteHistory.level() || !is_change(state, key, old, new)? {
        return Ok(());
    }
    let Range { start, end } = state.twin_history.stream.clone();
    let mut ledger = read_ledger(state)?.unwrap_or(Ledger { start, ..Ledger::default() });
    let position = ledger.position(end);
    let name = format!("{}{position:020}", old_prefix(key));
    // No record was stored since the previous change.
    if state.document(&name)?.is_some() {
        return Ok(());
    }
    let kept = OldTwin { twin: old.map(only_parts) };
    let size = kept.encoded_len() as u64 + OVERHEAD_BYTES;
    ledger.bytes += size;
    write(state, name, Some(kept.encode_to_vec()), out)?;
    let order = format!("{ORDER}{position:020}/{}/{}", key.device, key.module);
    write(state, order, Some(size.encode_to_vec()), out)?;
    prune(state, ledger, out)
}

fn is_change(
    state: &mut DeviceState,
    key: &DeviceKey,
    old: Option<&TwinRow>,
    new: Option<&TwinRow>,
) -> Result<bool, StateError> {
    if state.twin_history.paths.is_none() {
        let stored = state.document(WATCH)?.and_then(|row| serde_json::from_slice(&row.value).ok());
        state.twin_history.paths = Some(stored.unwrap_or_default());
    }
    let paths = state.twin_history.paths.as_deref().unwrap_or_default();
    match (old, new) {
        _ if paths.is_empty() => Ok(false),
        (Some(old), Some(new)) => differ(paths, old, new),
        (Some(_), None) => Ok(true),
        // Only an identity that has existed before can have earlier records.
        (None, _) => Ok(!state.documents(&old_prefix(key), "", 1)?.is_empty()),
    }
}

fn read_ledger(state: &DeviceState) -> Result<Option<Ledger>, StateError> {
    state.document(LEDGER)?.map(|row| decode(KeyKind::Document, &row.value)).transpose()
}

/// Deletes the oldest twins while they have expired or the history is too large, and stores the ledger.
fn prune(state: &mut DeviceState, mut ledger: Ledger, out: &mut StateBatch) -> Result<(), StateError> {
    let mut from = format!("{ORDER}{:020}", ledger.floor);
    let mut deleted = 0;
    while ledger.bytes > BYTES_MAX || (ledger.floor < ledger.start_position && deleted < PRUNE_STEP) {
        let page = state.documents(ORDER, &from, PRUNE_PAGE)?;
        let mut is_done = page.is_empty();
        for (name, row) in page {
            let (digits, sender) = name[ORDER.len()..].split_once('/').ok_or_else(bad_name)?;
            let position: u64 = digits.parse().map_err(|_| bad_name())?;
            is_done = position >= ledger.start_position && ledger.bytes <= BYTES_MAX;
            if is_done {
                break;
            }
            write(state, format!("{OLD}{sender}/{digits}"), None, out)?;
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
    write(state, LEDGER.to_owned(), (ledger.bytes > 0).then(|| ledger.encode_to_vec()), out)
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
    let current = query.twin(key)?.as_ref().map(only_parts);
    let mut found = TwinAt { twin: current, until: u64::MAX, exact_from: 0 };
    let Some(row) = query.row::<DocumentRow>(KeyKind::Document, LEDGER.as_bytes())? else { return Ok(found) };
    let ledger: Ledger = decode(KeyKind::Document, &row.value)?;
    found.exact_from = ledger.offset(ledger.floor);
    let old_twin = |row: &[u8]| -> Result<Option<TwinRow>, StateError> {
        let row: DocumentRow = decode(KeyKind::Document, row)?;
        Ok(decode::<OldTwin>(KeyKind::Document, &row.value)?.twin)
    };
    let (prefix, position) = (old_prefix(key), ledger.position(offset));
    let later = format!("{prefix}{:020}", position.saturating_add(1));
    let DeviceQuery { store, group } = query;
    let next = scan_prefix(store, group, KeyKind::Document, later.as_bytes(), prefix.as_bytes(), 1)?.pop();
    if let Some((name, row)) = next {
        let digits = std::str::from_utf8(&name[prefix.len()..]).map_err(|_| bad_name())?;
        found.until = ledger.offset(digits.parse().map_err(|_| bad_name())?);
        found.twin = old_twin(&row)?;
    }
    if found.twin.is_none() {
        let own = format!("{prefix}{position:020}");
        let previous = store.last_at_or_below(group, KeyKind::Document, own.as_bytes())?;
        if let Some((_, row)) = previous.filter(|(name, _)| name.starts_with(prefix.as_bytes())) {
            found.twin = old_twin(&row)?;
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_forms_are_pinned() {
        let ledger = Ledger { start: 5, start_position: 6, floor: 7, bytes: 8 };
        assert_eq!(ledger.encode_to_vec(), [0x08, 5, 0x10, 6, 0x18, 7, 0x20, 8]);
        let twin = TwinRow { tags: Bytes::from_static(b"{}"), version: 3, ..TwinRow::default() };
        assert_eq!(OldTwin { twin: Some(only_parts(&twin)) }.encode_to_vec(), b"\x0a\x04\x0a\x02{}");
        assert_eq!(watch(&[vec!["tags".to_owned(), "a".to_owned()]]).value, r#"[["tags","a"]]"#);
    }
}

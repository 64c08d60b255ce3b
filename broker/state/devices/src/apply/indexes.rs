//! Writes identity and twin rows together with their index rows, and builds new indexes.
//!
//! Invariant: every write of an identity or twin goes through `put_identity` or `put_twin`. From feature level 3 on, both
//! maintain all indexes, including incomplete ones. A build therefore has to read each twin only once.
//!
//! Apply never reads index entries, so they bypass the round's overlay.

use bytes::Bytes;
use fleetline_state::{KeyKind, StateBatch, StateError};
use fleetline_types::mutant;

use crate::command::{DeviceReply, REINDEX_MAX, SetIndexes};
use crate::index::{DeclaredIndex, Entries, FIRST_DECLARED, IndexesRow, identity_entries};
use crate::rows::{DeviceKey, DeviceRow, TwinRow};
use crate::state::DeviceState;
use crate::twin_history;

impl DeviceState {
    /// Replaces the row `old` of an identity with `new`. `None` stands for no row.
    pub(super) fn put_identity(
        &mut self,
        key: &DeviceKey,
        old: Option<&DeviceRow>,
        new: Option<&DeviceRow>,
        out: &mut StateBatch,
    ) {
        debug_assert!(
            old.zip(new).is_none_or(|(old, new)| old.etag < new.etag && old.generation == new.generation),
            "invariant: a change of an identity raises its ETag, and keeps its generation"
        );
        let row_key = key.row_key();
        if self.has_fleet_level() {
            let [old, new] = [old, new].map(|row| row.map(identity_entries).unwrap_or_default());
            self.replace_entries(&row_key, &old, new, out);
        }
        match new {
            Some(row) => self.put(out, KeyKind::Device, row_key, row),
            None => self.delete(out, KeyKind::Device, row_key),
        }
    }

    /// Replaces the twin `old` with `new`. `None` stands for no twin.
    pub(super) fn put_twin(
        &mut self,
        key: &DeviceKey,
        old: Option<&TwinRow>,
        new: Option<&TwinRow>,
        out: &mut StateBatch,
    ) -> Result<(), StateError> {
        debug_assert!(
            old.zip(new).is_none_or(|(old, new)| old.version <= new.version),
            "invariant: the version of a twin never goes back"
        );
        twin_history::record(self, key, old, new, out)?;
        let row_key = key.row_key();
        if self.has_fleet_level() {
            let entries = |twin: Option<&TwinRow>, other: Option<&TwinRow>| {
                twin.map(|twin| self.indexes.twin_entries(twin, other)).unwrap_or_default()
            };
            self.replace_entries(&row_key, &entries(old, new), entries(new, old), out);
            let [old, new] = [old, new].map(|twin| twin.map_or(&[][..], |twin| &twin.assignments));
            self.count_assignments(old, new, out)?;
        }
        match new {
            Some(twin) => self.put(out, KeyKind::Twin, row_key, twin),
            None => self.delete(out, KeyKind::Twin, row_key),
        }
        Ok(())
    }

    /// Writes only the difference.
    fn replace_entries(&self, row_key: &[u8], old: &Entries, new: Entries, out: &mut StateBatch) {
        for prefix in old.keys().filter(|prefix| !new.contains_key(*prefix)) {
            if !mutant("an index row outlives its value") {
                out.delete(self.group, KeyKind::Index, [&prefix[..], row_key].concat());
            }
        }
        for (prefix, value) in new.into_iter().filter(|(prefix, value)| old.get(prefix) != Some(value)) {
            out.put(self.group, KeyKind::Index, [&prefix[..], row_key].concat(), value);
        }
    }

    pub(super) fn set_indexes(&mut self, set: &SetIndexes, out: &mut StateBatch) -> DeviceReply {
        let mut indexes = self.indexes.clone();
        for removed in indexes.declared.extract_if(.., |index| !set.paths.contains(&index.path)) {
            self.delete_prefix(out, KeyKind::Index, vec![removed.number as u8]);
            indexes.removals += 1;
        }
        let mut number = FIRST_DECLARED;
        for path in &set.paths {
            if indexes.declared.iter().all(|index| index.path != *path) {
                while indexes.declared.iter().any(|index| index.number == number) {
                    number += 1;
                }
                indexes.declared.push(DeclaredIndex { number, path: path.clone(), complete: false });
                indexes.build_from = Bytes::new();
            }
        }
        self.put_indexes(indexes, out);
        DeviceReply::default()
    }

    /// Adds the next `twins` twins to the incomplete indexes, as [`crate::Reindex`] does.
    ///
    /// A partition calls this when it reaches feature level 3. Its built-in indexes are then complete at once, unless it already
    /// has many twins.
    ///
    /// # Errors
    /// When rows can't be read.
    pub fn reindex(&mut self, twins: u32, out: &mut StateBatch) -> Result<DeviceReply, StateError> {
        if self.indexes.is_complete() {
            return Ok(DeviceReply::default());
        }
        let limit = if twins == 0 { REINDEX_MAX } else { twins.min(REINDEX_MAX) } as usize;
        let mut indexes = self.indexes.clone();
        let page = self.scan_from::<TwinRow>(KeyKind::Twin, b"", &indexes.build_from, limit)?;
        for (row_key, twin) in &page {
            let mut entries = indexes.twin_entries(twin, None);
            if !indexes.built_in_complete {
                let identity: Option<DeviceRow> = self.row(KeyKind::Device, row_key)?;
                entries.extend(identity.iter().flat_map(identity_entries));
            }
            entries.retain(|prefix, _| !indexes.has_all_rows(prefix[0]));
            self.replace_entries(row_key, &Entries::new(), entries, out);
        }
        match page.last().filter(|_| page.len() == limit) {
            Some((last, _)) => indexes.build_from = [&last[..], &[0]].concat().into(),
            None => {
                indexes.built_in_complete = true;
                indexes.declared.iter_mut().for_each(|index| index.complete = true);
                indexes.build_from = Bytes::new();
            }
        }
        let number = u64::from(!indexes.is_complete());
        self.put_indexes(indexes, out);
        Ok(DeviceReply { number, ..DeviceReply::default() })
    }

    fn put_indexes(&mut self, indexes: IndexesRow, out: &mut StateBatch) {
        if indexes != self.indexes {
            self.put(out, KeyKind::Index, Vec::new(), &indexes);
            self.indexes = indexes;
        }
    }
}

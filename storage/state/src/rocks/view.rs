//! A consistent view of one group while writes go on.
//!
//! A view can stay open for as long as a snapshot is sent. It therefore keeps only a RocksDB snapshot, and creates new
//! iterators for each read. An iterator would keep all memtables and files of its time.
//!
//! Invariant: an open view keeps the database open, also when its `RocksState` is gone.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use fleetline_types::GroupId;
use rocksdb::{DB, ReadOptions, Snapshot};

use super::damage::Damage;
use super::{INDEX, RocksState, STATE, end_key, family, first_key, merge, stored_key};
use crate::{KeyKind, RowKey, StateError, StateSnapshot};

self_cell::self_cell! {
    struct OwnedSnapshot {
        owner: Arc<DB>,
        #[covariant]
        dependent: Snapshot,
    }
}

pub(super) struct RocksView {
    snapshot: OwnedSnapshot,
    /// The group's rows that RocksDB didn't have yet.
    held: Vec<(RowKey, Bytes)>,
    damage: Arc<Damage>,
    group: GroupId,
    /// The last row that was read.
    after: Option<(KeyKind, Bytes)>,
}

impl RocksView {
    pub(super) fn open(state: &RocksState, group: GroupId) -> RocksView {
        let (snapshot, held) = state.writes.shard(group).read(|held| {
            let own = held.rows().iter().filter(|(row, _)| row.group == group);
            let own = own.map(|(row, value)| (row.clone(), value.clone())).collect();
            (OwnedSnapshot::new(state.db.clone(), |db| db.snapshot()), own)
        });
        RocksView { snapshot, held, damage: state.damage.clone(), group, after: None }
    }
}

impl StateSnapshot for RocksView {
    fn next_rows(&mut self, max_bytes: usize) -> Result<Vec<(KeyKind, Bytes, Bytes)>, StateError> {
        let from = match &self.after {
            Some((kind, key)) => stored_key(self.group, *kind as u8, &[&key[..], &[0]].concat()),
            None => first_key(self.group),
        };
        let mut families = [STATE, INDEX].map(|name| {
            let mut bounds = ReadOptions::default();
            bounds.set_iterate_upper_bound(end_key(self.group));
            // A pass over everything must not push the hot blocks out of the cache.
            bounds.fill_cache(false);
            let family = family(self.snapshot.borrow_owner(), name);
            let mut rows = self.snapshot.borrow_dependent().raw_iterator_cf_opt(family, bounds);
            rows.seek(&from);
            rows
        });
        let read = self.held.partition_point(|(row, _)| Some((row.kind, row.key.clone())) <= self.after);
        let mut found = Vec::new();
        let mut bytes = 0;
        merge::visit(&mut families, &self.held[read..], |kind, key, value| {
            let kind = KeyKind::from_byte(kind).ok_or_else(|| StateError::Malformed {
                kind,
                reason: "this program doesn't know the kind".into(),
            })?;
            bytes += key.len() + value.len();
            found.push((kind, Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
            Ok(if bytes < max_bytes { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        })?;
        families
            .iter()
            .try_for_each(|rows| rows.status())
            .map_err(|error| self.damage.in_rows(self.group, error))?;
        if let Some((kind, key, _)) = found.last() {
            self.after = Some((*kind, key.clone()));
        }
        Ok(found)
    }

    fn seek(&mut self, after: Option<(KeyKind, Bytes)>) -> Result<(), StateError> {
        self.after = after;
        Ok(())
    }
}

//! Encrypts individual state rows that may contain keys.

use std::sync::Arc;

use bytes::Bytes;
use fleetline_state::{
    KeyKind, Row, RowKey, StateBatch, StateError, StateOp, StateSnapshot, StateStats, StateStore, Visitor,
};
use fleetline_types::GroupId;

use crate::Sealer;

/// Rows that are sealed at a time.
const RESEALED_AT_ONCE: usize = 1000;
/// The number of rows that [`try_settings`] looks at.
const TRIED_ROWS: usize = 8;

/// Whether rows of this kind are encrypted: credentials and confidential user data. The other rows hold positions and
/// counters, which change with every batch, or data that the stream's records reveal anyway.
fn is_sealed(kind: KeyKind) -> bool {
    match kind {
        // Policies, the CA, settings and the keys of apps.
        KeyKind::Setting | KeyKind::JoinToken => true,
        // Keys of devices; archives and state of apps.
        KeyKind::Device | KeyKind::Document => true,
        KeyKind::Command | KeyKind::Upload => true,
        // The answers of methods.
        KeyKind::JobResult => true,
        KeyKind::Applied
        | KeyKind::StreamIndex
        | KeyKind::StreamHead
        | KeyKind::Producer
        | KeyKind::ConsumerGroup
        | KeyKind::Checkpoint
        | KeyKind::Node
        | KeyKind::Placement
        | KeyKind::Twin
        | KeyKind::Session
        | KeyKind::Fence
        | KeyKind::FenceLog
        | KeyKind::DeviceHead
        | KeyKind::CommandQueue
        | KeyKind::Feedback
        | KeyKind::Index
        | KeyKind::Count
        | KeyKind::CompactedRecord
        | KeyKind::Activity
        | KeyKind::Outbox => false,
    }
}

/// A state whose rows with keys can't be read on the disk.
#[derive(Clone, derive_more::Debug)]
pub struct SealedState {
    rows: Arc<dyn StateStore>,
    #[debug(skip)]
    sealer: Arc<Sealer>,
}

/// Group, kind and key of a row.
fn place(group: GroupId, kind: KeyKind, key: &[u8]) -> Vec<u8> {
    let mut place = Vec::with_capacity(6 + key.len());
    place.push(b'R');
    place.extend_from_slice(&group.0.to_be_bytes());
    place.push(kind as u8);
    place.extend_from_slice(key);
    place
}

/// The value of a row as it was written.
fn open(
    sealer: &Sealer,
    group: GroupId,
    kind: KeyKind,
    key: &[u8],
    value: Bytes,
) -> Result<Bytes, StateError> {
    if !is_sealed(kind) || !Sealer::is_sealed(&value) {
        return Ok(value);
    }
    let text = || format!("could not decrypt a row of kind {} in group {group}", kind as u8);
    sealer.open(&place(group, kind, key), &value).ok_or_else(|| StateError::Damaged(text()))
}

/// Whether each of the control group's first sealed settings can be decrypted. `rows` is the store below the encryption.
pub(crate) fn try_settings(sealer: &Sealer, rows: &dyn StateStore) -> impl Iterator<Item = bool> {
    let (group, kind) = (GroupId::CONTROL, KeyKind::Setting);
    let settings = rows.scan(group, kind, &[], TRIED_ROWS).unwrap_or_default().into_iter();
    let encrypted = settings.filter(|(_, value)| Sealer::is_sealed(value));
    encrypted.map(move |(key, value)| open(sealer, group, kind, &key, value).is_ok())
}

impl SealedState {
    /// Seals what is written from now on.
    pub fn new(rows: Arc<dyn StateStore>, sealer: Arc<Sealer>) -> SealedState {
        SealedState { rows, sealer }
    }

    fn open_row(&self, group: GroupId, kind: KeyKind, (key, value): Row) -> Result<Row, StateError> {
        let value = open(&self.sealer, group, kind, &key, value)?;
        Ok((key, value))
    }

    fn open_all(&self, group: GroupId, kind: KeyKind, rows: Vec<Row>) -> Result<Vec<Row>, StateError> {
        if is_sealed(kind) {
            rows.into_iter().map(|row| self.open_row(group, kind, row)).collect()
        } else {
            Ok(rows)
        }
    }

    fn seal(&self, op: StateOp) -> StateOp {
        match op {
            StateOp::Put(RowKey { group, kind, key }, value) if is_sealed(kind) => {
                let sealed = self.sealer.seal(&place(group, kind, &key), &[&value]);
                StateOp::Put(RowKey { group, kind, key }, sealed)
            }
            other => other,
        }
    }
}

impl StateStore for SealedState {
    fn get(&self, group: GroupId, kind: KeyKind, key: &[u8]) -> Result<Option<Bytes>, StateError> {
        let found = self.rows.get(group, kind, key)?;
        found.map(|value| open(&self.sealer, group, kind, key, value)).transpose()
    }

    fn scan(&self, group: GroupId, kind: KeyKind, from: &[u8], limit: usize) -> Result<Vec<Row>, StateError> {
        self.open_all(group, kind, self.rows.scan(group, kind, from, limit)?)
    }

    fn scan_to(
        &self,
        group: GroupId,
        kind: KeyKind,
        from: &[u8],
        to: &[u8],
        limit: usize,
    ) -> Result<Vec<Row>, StateError> {
        self.open_all(group, kind, self.rows.scan_to(group, kind, from, to, limit)?)
    }

    fn visit(
        &self,
        group: GroupId,
        kind: KeyKind,
        from: &[u8],
        to: &[u8],
        visitor: &mut Visitor<'_>,
    ) -> Result<(), StateError> {
        if !is_sealed(kind) {
            return self.rows.visit(group, kind, from, to, visitor);
        }
        self.rows.visit(group, kind, from, to, &mut |key, value| {
            visitor(key, &open(&self.sealer, group, kind, key, Bytes::copy_from_slice(value))?)
        })
    }

    fn last_at_or_below(&self, group: GroupId, kind: KeyKind, key: &[u8]) -> Result<Option<Row>, StateError> {
        let found = self.rows.last_at_or_below(group, kind, key)?;
        found.map(|row| self.open_row(group, kind, row)).transpose()
    }

    fn write(&self, batch: StateBatch) -> Result<(), StateError> {
        self.rows.write(StateBatch { ops: batch.ops.into_iter().map(|op| self.seal(op)).collect() })
    }

    fn try_write(&self, batch: &mut StateBatch) -> Result<bool, StateError> {
        self.rows
            .try_write(&mut StateBatch { ops: batch.ops.iter().map(|op| self.seal(op.clone())).collect() })
    }

    fn flush(&self) -> Result<(), StateError> {
        self.rows.flush()
    }

    fn snapshot(&self, group: GroupId) -> Result<Box<dyn StateSnapshot>, StateError> {
        let rows = self.rows.snapshot(group)?;
        Ok(Box::new(OpenedRows { rows, group, sealer: self.sealer.clone() }))
    }

    fn damaged(&self) -> Vec<GroupId> {
        self.rows.damaged()
    }

    fn recheck(&self, group: GroupId) -> bool {
        self.rows.recheck(group)
    }

    fn fall_back_to_spare(&self, group: GroupId) -> Result<(), StateError> {
        self.rows.fall_back_to_spare(group)
    }

    fn stored_bytes(&self, group: GroupId) -> Option<u64> {
        self.rows.stored_bytes(group)
    }

    fn stats(&self) -> StateStats {
        self.rows.stats()
    }
}

/// A view for snapshots: peers get rows in plain form.
struct OpenedRows {
    rows: Box<dyn StateSnapshot>,
    group: GroupId,
    sealer: Arc<Sealer>,
}

impl StateSnapshot for OpenedRows {
    fn next_rows(&mut self, max_bytes: usize) -> Result<Vec<(KeyKind, Bytes, Bytes)>, StateError> {
        let mut rows = self.rows.next_rows(max_bytes)?;
        for (kind, key, value) in &mut rows {
            *value = open(&self.sealer, self.group, *kind, key, std::mem::take(value))?;
        }
        Ok(rows)
    }

    fn seek(&mut self, after: Option<(KeyKind, Bytes)>) -> Result<(), StateError> {
        self.rows.seek(after)
    }
}

/// Encrypts a group's rows that were stored before encryption was enabled. `rows` is the store that `sealed` wraps.
/// There must be no concurrent writer.
///
/// # Errors
/// The store's error.
pub fn reseal(rows: &dyn StateStore, sealed: &SealedState, group: GroupId) -> Result<(), StateError> {
    for kind in KeyKind::ALL.into_iter().filter(|kind| is_sealed(*kind)) {
        let mut from = Vec::new();
        loop {
            let some = rows.scan(group, kind, &from, RESEALED_AT_ONCE)?;
            let Some((last, _)) = some.last() else { break };
            from = [&last[..], &[0]].concat();
            let mut batch = StateBatch::default();
            for (key, value) in some.into_iter().filter(|(_, value)| !Sealer::is_sealed(value)) {
                batch.put(group, kind, key, value);
            }
            sealed.write(batch)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use fleetline_env::memory::SeededEntropy;
    use fleetline_state::memory::MemState;

    use super::*;

    const G: GroupId = GroupId(7);

    fn put(store: &dyn StateStore, kind: KeyKind, key: &'static str, value: impl Into<Bytes>) {
        let mut batch = StateBatch::default();
        batch.put(G, kind, key, value);
        store.write(batch).unwrap();
    }

    fn values(store: &dyn StateStore, kind: KeyKind) -> Vec<Bytes> {
        store.scan(G, kind, b"", 10).unwrap().into_iter().map(|(_, value)| value).collect()
    }

    /// Readers see what was written, the store below nothing of it; what was there before is sealed when that is asked
    /// for.
    #[test]
    fn rows() {
        let below: Arc<dyn StateStore> = Arc::new(MemState::new());
        put(&*below, KeyKind::Device, "before", "old secret");
        let sealer = Arc::new(Sealer::new([1; 32], Arc::new(SeededEntropy::new(1))));
        let state = SealedState::new(below.clone(), sealer);
        put(&state, KeyKind::Device, "d", "secret");
        put(&state, KeyKind::Twin, "d", "no secret");
        let readable = || values(&*below, KeyKind::Device).iter().filter(|v| v.ends_with(b"secret")).count();
        assert_eq!((values(&state, KeyKind::Device).len(), readable()), (2, 1));
        assert_eq!(values(&*below, KeyKind::Twin), ["no secret"]);
        reseal(&*below, &state, G).unwrap();
        assert_eq!(values(&state, KeyKind::Device), ["old secret", "secret"]);
        assert_eq!(readable(), 0);
        // A value that was put elsewhere doesn't open.
        let sealed = below.get(G, KeyKind::Device, b"d").unwrap().unwrap();
        put(&*below, KeyKind::Device, "e", sealed);
        assert!(matches!(state.get(G, KeyKind::Device, b"e"), Err(StateError::Damaged(_))));
    }
}

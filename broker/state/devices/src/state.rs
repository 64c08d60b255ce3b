//! The applied state of a partition's devices: counters in memory, everything else in rows.
//!
//! A node holds millions of devices, so rows are read only when a command needs them. The changes of the current
//! round are not in the store yet. They are in `overlay`, which is searched first and cleared once the round is
//! stored ([`DeviceState::published`]).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use fleetline_state::{KeyKind, Row, StateBatch, StateError, StateStore};
use fleetline_types::{Feature, GroupId, PartitionId, mutant};
use prost::Message;

use crate::effect::{Discard, Effect};
use crate::error::DeviceError;
use crate::index::IndexesRow;
use crate::level_limits::DeviceLimits;
use crate::lost_entries::{Doubt, LostEntries};
use crate::message_expiry::Expiries;
use crate::rows::{DeviceHead, DeviceKey, DeviceRow, QueueRow, SessionRow, TwinRow};
use crate::strict_decode;

/// Rows read at a time.
const PAGE: usize = 256;

/// A refusal, or a store that can't be read.
#[derive(Debug, derive_more::From)]
pub(crate) enum Fail {
    Refused(DeviceError),
    State(StateError),
}

/// A partition's devices.
pub struct DeviceState {
    pub(crate) group: GroupId,
    store: Arc<dyn StateStore>,
    /// The limits of the partition's feature level.
    pub(crate) limits: DeviceLimits,
    /// The partition's feature level.
    pub(crate) level: u32,
    pub(crate) indexes: IndexesRow,
    pub(crate) head: DeviceHead,
    head_changed: bool,
    overlay: BTreeMap<(KeyKind, Vec<u8>), Option<Bytes>>,
    /// The key prefixes whose rows this round has deleted. Rows in `overlay` are newer.
    deleted_prefixes: Vec<(KeyKind, Vec<u8>)>,
    pub(crate) effects: Vec<Effect>,
    pub(crate) discards: Vec<Discard>,
    /// Number of the change that is being applied: grows, and is the same on every replica.
    pub(crate) at: u64,
    /// The proposer's time.
    pub(crate) now: u64,
    /// The cached expiry times of queued cloud-to-device messages.
    pub(crate) expiries: Expiries,
    /// The keys of all feedback, by identity. It is filled on demand, for the entry that is being applied.
    pub(crate) feedback: Option<BTreeMap<DeviceKey, Vec<Vec<u8>>>>,
    pub(crate) lost: LostEntries,
    pub(crate) twin_history: TwinHistoryContext,
}

/// The part of [`crate::twin_history`] that is in memory.
#[derive(Default)]
pub(crate) struct TwinHistoryContext {
    /// The offsets of the retained records.
    pub(crate) stream: Range<u64>,
    /// The watched paths; `None` until they are needed.
    pub(crate) paths: Option<Vec<Vec<String>>>,
}

impl DeviceState {
    /// Reads the counters of `partition`'s devices.
    ///
    /// # Errors
    /// When the row can't be read.
    pub fn load(store: Arc<dyn StateStore>, partition: PartitionId) -> Result<DeviceState, StateError> {
        let group = GroupId::of_partition(partition);
        let mut state = DeviceState {
            group,
            store,
            limits: DeviceLimits::default(),
            level: 1,
            indexes: IndexesRow::default(),
            head: DeviceHead::default(),
            head_changed: false,
            overlay: BTreeMap::new(),
            deleted_prefixes: Vec::new(),
            effects: Vec::new(),
            discards: Vec::new(),
            at: 0,
            now: 0,
            expiries: Expiries::default(),
            feedback: None,
            lost: LostEntries::default(),
            twin_history: TwinHistoryContext::default(),
        };
        state.head = state.row(KeyKind::DeviceHead, b"")?.unwrap_or_default();
        state.indexes = state.row(KeyKind::Index, b"")?.unwrap_or_default();
        Ok(state)
    }

    /// Notes that a recovery skips these entries, because they are lost.
    pub fn entries_lost(&mut self, lost: Range<fleetline_types::LogIndex>) {
        self.lost.add(lost);
    }

    /// Notes that a recovery skips these entries, which held record batches.
    pub fn batches_lost(&mut self, lost: Range<fleetline_types::LogIndex>) {
        self.lost.add_batches(lost);
    }

    /// Notes that a change of `subject` is refused. Does nothing unless a recovery has skipped a change.
    pub fn note_dropped(&mut self, subject: impl std::fmt::Display) {
        if self.lost.any() {
            self.lost.note_doubt(Doubt::Dropped, subject.to_string());
        }
    }

    /// The items that the operator must check after a recovery, and why. Each call returns what was noted since the
    /// last call.
    pub fn take_doubts(&mut self) -> BTreeSet<(Doubt, String)> {
        std::mem::take(&mut self.lost.doubts)
    }

    /// Sets the limits for later commands, which are those of the partition's feature level.
    pub fn set_limits(&mut self, limits: DeviceLimits) {
        self.limits = limits;
    }

    /// Sets the feature level, which determines the operations that are accepted and the rows that are written.
    pub fn set_level(&mut self, level: u32) {
        self.level = level;
    }

    pub(crate) fn has_fleet_level(&self) -> bool {
        Feature::Fleet.is_enabled_at(self.level)
    }

    /// The limits that currently apply to commands.
    pub fn limits(&self) -> DeviceLimits {
        self.limits
    }

    /// The counters as of the last applied command.
    pub fn head(&self) -> DeviceHead {
        self.head
    }

    /// Writes the round's changes that no command has written itself.
    pub fn end_of_round(&mut self, out: &mut StateBatch) {
        if std::mem::take(&mut self.head_changed) {
            out.put(self.group, KeyKind::DeviceHead, Bytes::new(), self.head.encode_to_vec());
        }
    }

    /// Takes what the round has dropped. Call it before [`DeviceState::published`], which clears the list.
    pub fn take_discards(&mut self) -> Vec<Discard> {
        std::mem::take(&mut self.discards)
    }

    /// Ends a round whose changes are in the store. Returns the effects that the leader must perform.
    pub fn published(&mut self) -> Vec<Effect> {
        debug_assert!(!self.head_changed, "invariant: a round stores its counters before it is published");
        self.overlay.clear();
        self.deleted_prefixes.clear();
        self.discards.clear();
        std::mem::take(&mut self.effects)
    }

    pub(crate) fn change_head(&mut self, change: impl FnOnce(&mut DeviceHead)) {
        let before = self.head;
        change(&mut self.head);
        debug_assert!(
            self.head.outbox_next >= before.outbox_next,
            "invariant: the number of an event is never reused"
        );
        debug_assert!(
            self.head.outbox_done <= self.head.outbox_next || before.outbox_done > before.outbox_next,
            "invariant: only existing events leave the outbox"
        );
        debug_assert!(
            self.head.deleted_etag >= before.deleted_etag,
            "invariant: the ETag of a deleted identity is never reused"
        );
        self.head_changed = true;
    }

    pub(crate) fn get(&self, kind: KeyKind, key: &[u8]) -> Result<Option<Bytes>, StateError> {
        match self
            .overlay
            .get(&(kind, key.to_vec()))
            .filter(|_| !mutant("changes of the same round aren't seen"))
        {
            Some(changed) => Ok(changed.clone()),
            None if self
                .deleted_prefixes
                .iter()
                .any(|(of, prefix)| *of == kind && key.starts_with(prefix)) =>
            {
                Ok(None)
            }
            None => self.store.get(self.group, kind, key),
        }
    }

    pub(crate) fn row<M: Message + Default>(
        &self,
        kind: KeyKind,
        key: &[u8],
    ) -> Result<Option<M>, StateError> {
        self.get(kind, key)?.map(|row| decode(kind, &row)).transpose()
    }

    pub(crate) fn put(&mut self, out: &mut StateBatch, kind: KeyKind, key: Vec<u8>, row: &impl Message) {
        let row: Bytes = row.encode_to_vec().into();
        out.put(self.group, kind, key.clone(), row.clone());
        self.overlay.insert((kind, key), Some(row));
    }

    pub(crate) fn delete(&mut self, out: &mut StateBatch, kind: KeyKind, key: Vec<u8>) {
        out.delete(self.group, kind, key.clone());
        self.overlay.insert((kind, key), None);
    }

    /// Deletes all rows whose key begins with `prefix`. Scans of the same round still see them, so this is only for kinds that
    /// apply doesn't scan.
    pub(crate) fn delete_prefix(&mut self, out: &mut StateBatch, kind: KeyKind, prefix: Vec<u8>) {
        // Only a job's number can consist of 0xff bytes. A row key follows it, which is UTF-8 and has no such byte.
        let end = prefix_end(&prefix).unwrap_or_else(|| [&prefix[..], &[u8::MAX]].concat());
        out.delete_range(self.group, kind, prefix.clone(), end);
        self.overlay.retain(|(of, key), _| *of != kind || !key.starts_with(&prefix));
        self.deleted_prefixes.push((kind, prefix));
    }

    /// Rows whose key begins with `prefix`, in order, at most `limit`.
    pub(crate) fn scan<M: Message + Default>(
        &self,
        kind: KeyKind,
        prefix: &[u8],
        limit: usize,
    ) -> Result<Vec<(Vec<u8>, M)>, StateError> {
        self.scan_from(kind, prefix, prefix, limit)
    }

    /// The same scan, starting at the key `from`, which must not sort before `prefix`.
    pub(crate) fn scan_from<M: Message + Default>(
        &self,
        kind: KeyKind,
        prefix: &[u8],
        from: &[u8],
        limit: usize,
    ) -> Result<Vec<(Vec<u8>, M)>, StateError> {
        debug_assert!(
            self.deleted_prefixes.iter().all(|(of, _)| *of != kind),
            "invariant: apply doesn't scan a kind of rows that it deletes by prefix"
        );
        let changed = self.overlay.range((kind, from.to_vec())..);
        let changed = changed.take_while(|((found, key), _)| *found == kind && key.starts_with(prefix));
        // Rows after the first `limit` undeleted rows of the overlay can't be in the result.
        let mut added = 0;
        let changed = changed.take_while(|(_, row)| {
            added += usize::from(row.is_some());
            added <= limit
        });
        let changed: Vec<_> = changed.map(|((_, key), row)| (key, row)).collect();
        // Rows that the overlay removes don't count.
        let enough = limit.saturating_add(changed.iter().filter(|(_, row)| row.is_none()).count());
        let mut rows = BTreeMap::new();
        let mut from = from.to_vec();
        while rows.len() < enough {
            let wanted = (enough - rows.len()).min(PAGE);
            let page = scan_prefix(self.store.as_ref(), self.group, kind, &from, prefix, wanted)?;
            let is_last = page.len() < wanted;
            for (key, row) in page {
                from = [key.as_ref(), &[0]].concat();
                rows.insert(key.to_vec(), row);
            }
            if is_last {
                break;
            }
        }
        for (key, row) in changed {
            match row {
                Some(row) => rows.insert(key.clone(), row.clone()),
                None => rows.remove(key),
            };
        }
        let decoded = rows.into_iter().take(limit);
        decoded.map(|(key, row)| Ok((key, decode(kind, &row)?))).collect()
    }

    pub(crate) fn device(&self, key: &DeviceKey) -> Result<Option<DeviceRow>, StateError> {
        self.row(KeyKind::Device, &key.row_key())
    }

    /// The identity, or the refusal that says what is missing.
    pub(crate) fn existing(&self, key: &DeviceKey) -> Result<DeviceRow, Fail> {
        match self.device(key)? {
            Some(row) => Ok(row),
            None => Err(missing(key).into()),
        }
    }

    /// The identity, if it is enabled and its credentials still have the version that the proposer checked.
    pub(crate) fn authorize(&self, key: &DeviceKey, auth_version: u64) -> Result<DeviceRow, Fail> {
        let row = self.existing(key)?;
        let mut current = row.auth_version;
        let mut disabled = row.spec.disabled;
        if key.is_module() {
            let device = self.existing(&DeviceKey::device(&key.device))?;
            current = current.max(device.auth_version);
            disabled |= device.spec.disabled;
        }
        if disabled && !mutant("a disabled device may connect") {
            return Err(DeviceError::Disabled(key.text()).into());
        }
        if current == auth_version || self.lost.explain_change(current, auth_version) {
            Ok(row)
        } else {
            Err(DeviceError::AuthChanged(key.text()).into())
        }
    }

    pub(crate) fn twin(&self, key: &DeviceKey) -> Result<Option<TwinRow>, StateError> {
        self.row(KeyKind::Twin, &key.row_key())
    }

    pub(crate) fn session(&self, key: &DeviceKey) -> Result<Option<SessionRow>, StateError> {
        self.row(KeyKind::Session, &key.row_key())
    }

    /// The session, if it is connected and has this epoch.
    pub(crate) fn live_session(&self, key: &DeviceKey, epoch: u64) -> Result<SessionRow, Fail> {
        match self.session(key)? {
            Some(session)
                if session.connected && (session.epoch == epoch || mutant("an old session may act")) =>
            {
                Ok(session)
            }
            _ => Err(DeviceError::Fenced { device: key.text(), given: epoch }.into()),
        }
    }

    pub(crate) fn queue(&self, key: &DeviceKey) -> Result<QueueRow, StateError> {
        Ok(self.row(KeyKind::CommandQueue, &key.row_key())?.unwrap_or_default())
    }
}

/// At most `limit` rows whose key begins with `prefix`, from `from` on. Rows with other prefixes aren't read.
pub(crate) fn scan_prefix(
    store: &dyn StateStore,
    group: GroupId,
    kind: KeyKind,
    from: &[u8],
    prefix: &[u8],
    limit: usize,
) -> Result<Vec<Row>, StateError> {
    match prefix_end(prefix) {
        Some(end) => store.scan_to(group, kind, from, &end, limit),
        None => store.scan(group, kind, from, limit),
    }
}

/// The first key after all keys that begin with `prefix`, if there is such a key.
fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|byte| *byte < u8::MAX)?;
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    Some(end)
}

pub(crate) fn missing(key: &DeviceKey) -> DeviceError {
    if key.is_module() { DeviceError::ModuleNotFound(key.text()) } else { DeviceError::NotFound(key.text()) }
}

pub(crate) fn decode<M: Message + Default>(kind: KeyKind, row: &[u8]) -> Result<M, StateError> {
    strict_decode::read("row", row)
        .map_err(|error| StateError::Malformed { kind: kind as u8, reason: error.to_string() })
}

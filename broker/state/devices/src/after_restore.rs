//! Changes the rows of devices after a restore or a recovery.
//!
//! Versions and etags are raised (see `versions`), because a device ignores a change whose version is lower than a
//! version it has seen. A recovery changes nothing else. A restore also discards connections, locks, wills and
//! uploads. By default it drops queued cloud-to-device messages and notifies their senders, because a replayed
//! message could repeat an action such as opening a lock.
//!
//! If a backup newer than the restored backup exists, its revocations are applied too. A device that was disabled,
//! deleted or given new keys cannot connect with its old keys. A disabled device that only the newer backup has is
//! created as disabled, because otherwise it could register again through its enrollment group. An IoT Edge gateway doesn't
//! regain the children that it has lost.
//!
//! Called by `broker/state/partition`. Not here: rows of the stream.

pub mod documents;
mod versions;

use std::collections::BTreeMap;

use bytes::Bytes;
use fleetline_codec::DecodeError;
use fleetline_state::{KeyKind, Row, StateBatch, StateError, StateStore};
use fleetline_twins::Section;
use fleetline_types::{GroupId, mutant};
use prost::Message;

use crate::command::ARRIVING_REASON;
use crate::identity_etags::by_clock;
use crate::index::identity_entries;
use crate::level_limits::DeviceLimits;
use crate::rows::{
    AckMode, CommandRow, DeviceHead, DeviceKey, DeviceRow, DeviceSpec, FeedbackRow, Outcome, SessionRow,
    TwinRow,
};
use crate::state::decode;

/// How far versions and etags go up when they are already higher than the clock would make them.
pub const STEP: u64 = 1_000_000;
/// More fences than a recovery loses, and far fewer than the two billion that make a number ambiguous.
const LOST_FENCES_MAX: u32 = 1 << 26;
/// Rows that are changed in one batch. A document may have a MiB.
const PAGE: usize = 128;

/// The identities in a newer backup, by row key.
pub type Newer = BTreeMap<Bytes, DeviceSpec>;

/// The options of a restore.
#[derive(Debug, Default)]
pub struct Wishes {
    /// Keeps queued cloud-to-device messages.
    pub keep_commands: bool,
    /// The identities in a newer backup.
    pub newer: Option<Newer>,
    /// Milliseconds since 1970.
    pub now_ms: u64,
    /// The last entry of the log.
    pub last_entry: u64,
}

/// Rewrites the device rows of one partition after a restore.
pub struct Renewal {
    group: GroupId,
    wishes: Wishes,
    head: DeviceHead,
    disabled: u64,
    /// The creation times of identities whose twins haven't been renewed yet, by row key.
    created_ms: BTreeMap<Bytes, u64>,
    /// The index rows of the parents that identities have lost.
    stale_index: Vec<Vec<u8>>,
    /// The last device that the newer backup lacks. The rows of its modules follow its own row.
    last_deleted: String,
    purged: Vec<FeedbackRow>,
    sequences: Vec<u64>,
    /// Commands that were dropped.
    pub dropped: u64,
    /// Identities that can no longer connect, because a newer backup has revoked their access.
    pub revoked: Vec<String>,
}

/// The identity of a row key that ends with a number.
fn owner(key: &[u8]) -> DeviceKey {
    let prefix = &key[..key.len().saturating_sub(8)];
    let mut parts = prefix.split(|byte| *byte == 0).map(|part| String::from_utf8_lossy(part).into_owned());
    DeviceKey { device: parts.next().unwrap_or_default(), module: parts.next().unwrap_or_default() }
}

/// Calls `change` with each page of the rows whose key starts with `prefix`, and writes its changes as one batch.
fn each_page(
    store: &dyn StateStore,
    group: GroupId,
    kind: KeyKind,
    prefix: &[u8],
    mut change: impl FnMut(Vec<Row>, &mut StateBatch) -> Result<(), StateError>,
) -> Result<(), StateError> {
    let mut from = prefix.to_vec();
    loop {
        let mut rows = store.scan(group, kind, &from, PAGE)?;
        rows.retain(|(key, _)| key.starts_with(prefix));
        let Some((last, _)) = rows.last() else { return Ok(()) };
        from = [last.as_ref(), &[0]].concat();
        let mut out = StateBatch::default();
        change(rows, &mut out)?;
        store.write(out)?;
    }
}

/// Skips the numbers of all fences that a recovery may have lost, because gateways that kept running may know them. Each such
/// gateway then ends its sessions of the partition, as after any fence that it has missed.
///
/// # Errors
/// When a row can't be read or written.
pub fn skip_lost_fences(store: &dyn StateStore, group: GroupId) -> Result<(), StateError> {
    let head = store.get(group, KeyKind::DeviceHead, b"")?.unwrap_or_default();
    let head: DeviceHead = decode(KeyKind::DeviceHead, &head)?;
    let fence = crate::fence_numbers::next(head.fence.wrapping_add(LOST_FENCES_MAX));
    for kind in [KeyKind::FenceLog, KeyKind::Fence] {
        each_page(store, group, kind, b"", |rows, out| {
            rows.into_iter().for_each(|(key, _)| out.delete(group, kind, key));
            Ok(())
        })?;
    }
    let head = DeviceHead { fence, fence_oldest: fence, ..head };
    let mut out = StateBatch::default();
    out.put(group, KeyKind::DeviceHead, Bytes::new(), head.encode_to_vec());
    store.write(out)
}

/// Raises the twin versions and etags of a partition in `store`, and changes nothing else. May be repeated.
///
/// # Errors
/// When a row can't be read or written.
pub fn raise_versions(store: &dyn StateStore, group: GroupId, now_ms: u64) -> Result<(), StateError> {
    let mut renewal = Renewal::new(group, Wishes { now_ms, ..Wishes::default() });
    renewal.replace_rows(store, &[KeyKind::Device, KeyKind::Twin])
}

fn section(bytes: &Bytes, raised: impl Fn(u64) -> u64) -> Result<Bytes, StateError> {
    if bytes.is_empty() {
        return Ok(Bytes::new());
    }
    let malformed =
        |error: DecodeError| StateError::Malformed { kind: KeyKind::Twin as u8, reason: error.to_string() };
    let mut section = Section::decode(bytes).map_err(malformed)?;
    section.version = raised(section.version);
    Ok(section.encode().into())
}

impl Renewal {
    /// Starts the rewrite of a partition.
    pub fn new(group: GroupId, wishes: Wishes) -> Renewal {
        Renewal {
            group,
            wishes,
            head: DeviceHead::default(),
            disabled: 0,
            created_ms: BTreeMap::new(),
            stale_index: Vec::new(),
            last_deleted: String::new(),
            purged: Vec::new(),
            sequences: Vec::new(),
            dropped: 0,
            revoked: Vec::new(),
        }
    }

    /// Renews a partition whose rows are in `store` as the backup has them.
    ///
    /// # Errors
    /// When a row can't be read or written.
    pub fn in_place(&mut self, store: &dyn StateStore) -> Result<(), StateError> {
        use KeyKind::{Command, CommandQueue, Device, DeviceHead, Session, Twin, Upload};
        self.replace_rows(store, &[Device, Twin, Session, DeviceHead, Command, CommandQueue, Upload])?;
        let mut out = StateBatch::default();
        self.end(store, &mut out)?;
        store.write(out)
    }

    fn replace_rows(&mut self, store: &dyn StateStore, kinds: &[KeyKind]) -> Result<(), StateError> {
        let group = self.group;
        for &kind in kinds {
            each_page(store, group, kind, b"", |rows, out| {
                rows.into_iter().try_for_each(|(key, row)| {
                    out.delete(group, kind, key.clone());
                    self.row(kind, key, row, out)
                })
            })?;
        }
        Ok(())
    }

    /// Writes the new form of a row. Rows must come in the order of their kinds. Rows of other state machines are
    /// unchanged.
    ///
    /// # Errors
    /// When the row can't be read.
    pub fn row(
        &mut self,
        kind: KeyKind,
        key: Bytes,
        row: Bytes,
        out: &mut StateBatch,
    ) -> Result<(), StateError> {
        let row = match kind {
            KeyKind::Device => self.device(&key, decode(kind, &row)?).encode_to_vec().into(),
            KeyKind::Twin => {
                let twin: TwinRow = decode(kind, &row)?;
                let created_ms = self.created_ms.remove(&key).unwrap_or_default();
                let raised = |version| versions::raised(version, created_ms, self.wishes.now_ms);
                let desired = section(&twin.desired, raised)?;
                let reported = section(&twin.reported, raised)?;
                let version = raised(twin.version);
                let reports = raised(twin.shown_version()).saturating_sub(version);
                // A gateway that has missed changes reads the whole twin.
                TwinRow { desired, reported, version, reports, recent: Vec::new(), ..twin }
                    .encode_to_vec()
                    .into()
            }
            KeyKind::Session => {
                let session: SessionRow = decode(kind, &row)?;
                let changed_ms = if session.connected { self.wishes.now_ms } else { session.changed_ms };
                SessionRow { connected: false, will: None, changed_ms, ..session }.encode_to_vec().into()
            }
            KeyKind::DeviceHead => {
                self.head = DeviceHead { connected: 0, ..decode(kind, &row)? };
                return Ok(());
            }
            KeyKind::Command if self.wishes.keep_commands => {
                let command: CommandRow = decode(kind, &row)?;
                CommandRow { lock_token: String::new(), locked_until_ms: 0, ..command }.encode_to_vec().into()
            }
            KeyKind::Command => {
                let command = decode(kind, &row)?;
                self.drop_command(&key, command);
                return Ok(());
            }
            KeyKind::CommandQueue if !self.wishes.keep_commands => return Ok(()),
            KeyKind::Upload => return Ok(()),
            _ => row,
        };
        out.put(self.group, kind, key, row);
        Ok(())
    }

    fn device(&mut self, key: &Bytes, mut row: DeviceRow) -> DeviceRow {
        let now_ms = self.wishes.now_ms;
        row.etag = versions::raised(row.etag, row.created_ms, now_ms).max(by_clock(now_ms));
        self.created_ms.insert(Bytes::copy_from_slice(key), row.created_ms);
        let was_disabled = row.spec.disabled;
        // The next registration would enable such an identity.
        let was_arriving = row.spec.status_reason == ARRIVING_REASON;
        if let Some(spec) = self.wishes.newer.as_ref().and_then(|newer| newer.get(key)).cloned() {
            self.narrow_scopes(key, &mut row, &spec);
        }
        if let Some(newer) = &mut self.wishes.newer {
            let token_hash = newer.get(key).map(|spec| spec.update_token_hash.clone()).unwrap_or_default();
            if !row.spec.update_token_hash.is_empty() && row.spec.update_token_hash != token_hash {
                row.spec.update_token_hash = token_hash;
                self.revoked
                    .push(format!("{}: its imported hawkBit token was revoked or replaced", row.key.text()));
            }
            let reason = match newer.remove(key) {
                // The modules of a disabled device can't connect until the device is enabled. No command enables a
                // module.
                None if row.key.is_module() && row.key.device == self.last_deleted => None,
                None => {
                    if !row.key.is_module() {
                        self.last_deleted.clone_from(&row.key.device);
                    }
                    Some("deleted after the backup from which the hub was restored")
                }
                Some(spec) => {
                    let is_locked_out = spec.disabled
                        && (!was_disabled || (was_arriving && spec.status_reason != ARRIVING_REASON));
                    if spec.auth != row.spec.auth {
                        row.spec.auth = spec.auth;
                        self.revoked.push(format!("{}: uses the keys from the newer backup", row.key.text()));
                    }
                    is_locked_out.then_some("disabled after the backup from which the hub was restored")
                }
            };
            let is_forgiven = mutant("who lost its rights after a backup has them again");
            if let Some(reason) = reason.filter(|_| !is_forgiven) {
                (row.spec.disabled, row.spec.status_reason) = (true, reason.to_owned());
                self.revoked.push(format!("{}: {reason}", row.key.text()));
            }
        }
        self.disabled += u64::from(row.spec.disabled && !row.key.is_module());
        row
    }

    /// Removes a device from the IoT Edge scopes that it has left, and removes a gateway's scope if the gateway has
    /// lost it.
    fn narrow_scopes(&mut self, key: &[u8], row: &mut DeviceRow, newer: &DeviceSpec) {
        let (mut parents, newer_parents) = (row.parents(), newer.parents());
        let mut left_index = identity_entries(row);
        if parents.iter().any(|parent| !newer_parents.contains(parent)) {
            parents.retain(|parent| newer_parents.contains(parent));
            if !row.spec.edge && !parents.contains(&row.spec.device_scope) {
                row.spec.device_scope.clear();
            }
            row.spec.parent_scopes = parents;
            self.revoked.push(format!("{}: stays removed from its IoT Edge gateway", row.key.text()));
        }
        if row.spec.edge && !newer.edge {
            (row.spec.edge, row.spec.device_scope) = (false, String::new());
            self.revoked.push(format!("{}: is no longer an IoT Edge device", row.key.text()));
        } else if row.spec.edge && !newer.device_scope.is_empty() && newer.device_scope != row.scope() {
            row.spec.device_scope.clone_from(&newer.device_scope);
            self.revoked.push(format!("{}: uses the IoT Edge scope from the newer backup", row.key.text()));
        }
        let kept = identity_entries(row);
        left_index.retain(|prefix, _| !kept.contains_key(prefix));
        self.stale_index.extend(left_index.into_keys().map(|prefix| [&prefix[..], key].concat()));
    }

    /// Creates the disabled devices that only the newer backup has. They have no tags or scopes, and so no index rows.
    fn create_disabled(&mut self, out: &mut StateBatch) {
        const REASON: &str = "created and disabled after the backup from which the hub was restored";
        let Wishes { now_ms, last_entry, .. } = self.wishes;
        // The real creation time is unknown. The earliest time gives the highest versions.
        let version = versions::raised(1, 0, now_ms);
        let section: Bytes = Section { version, ..Section::new(now_ms) }.encode().into();
        let tags = Bytes::from_static(b"{}");
        let twin =
            TwinRow { tags, desired: section.clone(), reported: section, version, ..TwinRow::default() };
        for (row_key, spec) in self.wishes.newer.take().unwrap_or_default() {
            let key = DeviceKey::from_row_key(&row_key).filter(|key| spec.disabled && !key.is_module());
            let Some(key) = key else { continue };
            self.revoked.push(format!("{}: {REASON}", key.text()));
            let status_reason = REASON.to_owned();
            let row = DeviceRow {
                key,
                spec: DeviceSpec { disabled: true, status_reason, auth: spec.auth, ..DeviceSpec::default() },
                generation: format!("{now_ms}{last_entry:05}"),
                etag: version.max(by_clock(now_ms)),
                status_changed_ms: now_ms,
                auth_version: last_entry << 8,
                created_ms: now_ms,
            };
            out.put(self.group, KeyKind::Device, row_key.clone(), row.encode_to_vec());
            out.put(self.group, KeyKind::Twin, row_key, twin.encode_to_vec());
            self.head.devices += 1;
            self.disabled += 1;
        }
    }

    fn drop_command(&mut self, key: &[u8], command: CommandRow) {
        self.dropped += 1;
        let wants = matches!(AckMode::try_from(command.ack), Ok(AckMode::Negative | AckMode::Full));
        if wants && (self.purged.len() as u64) < DeviceLimits::default().feedback_max {
            self.sequences.push(command.sequence);
            self.purged.push(FeedbackRow {
                key: owner(key),
                message_id: command.message_id,
                outcome: Outcome::Purged as i32,
                time_ms: self.wishes.now_ms,
                ..FeedbackRow::default()
            });
        }
    }

    /// Writes the state that depends on all rows. `store` must contain the rows that were written before.
    ///
    /// # Errors
    /// When a row can't be read.
    pub fn end(&mut self, store: &dyn StateStore, out: &mut StateBatch) -> Result<(), StateError> {
        for (mut feedback, sequence) in self.purged.drain(..).zip(self.sequences.drain(..)) {
            if let Some(row) = store.get(self.group, KeyKind::Device, &feedback.key.row_key())? {
                feedback.generation = decode::<DeviceRow>(KeyKind::Device, &row)?.generation;
            }
            let number = [self.wishes.last_entry.to_be_bytes(), sequence.to_be_bytes()].concat();
            out.put(self.group, KeyKind::Feedback, number, feedback.encode_to_vec());
            self.head.feedback += 1;
        }
        for key in self.stale_index.drain(..) {
            out.delete(self.group, KeyKind::Index, key);
        }
        self.create_disabled(out);
        if self.head != DeviceHead::default() {
            self.head.disabled = self.disabled;
            out.put(self.group, KeyKind::DeviceHead, Bytes::new(), self.head.encode_to_vec());
        }
        Ok(())
    }
}

/// Records an identity row of a newer backup, for comparison with the restored backup.
///
/// # Errors
/// When the row can't be read.
pub fn note_newer(newer: &mut Newer, kind: KeyKind, key: &Bytes, row: &[u8]) -> Result<(), StateError> {
    if kind == KeyKind::Device {
        let row: DeviceRow = decode(kind, row)?;
        // A gateway's default scope depends on its generation, which the spec lacks.
        newer.insert(key.clone(), DeviceSpec { device_scope: row.scope(), ..row.spec });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use fleetline_state::memory::MemState;
    use serde_json::json;

    use super::*;
    use crate::rows::{AuthRow, QueueRow};

    const GROUP: GroupId = GroupId(1);

    fn device(id: &str, key: &str) -> DeviceRow {
        let auth = AuthRow { primary_key: key.to_owned(), ..AuthRow::default() };
        let spec = DeviceSpec { auth, ..DeviceSpec::default() };
        DeviceRow {
            key: DeviceKey::device(id),
            spec,
            generation: "g".to_owned(),
            etag: 3,
            ..DeviceRow::default()
        }
    }

    #[test]
    fn a_gateway_that_knows_lost_fences_learns_that_it_has_missed_some() {
        let (store, partition) = (MemState::new(), GROUP.partition().unwrap());
        let query = crate::query::DeviceQuery::new(&store, partition);
        assert_eq!(query.fences(500, 10).unwrap(), Some(Vec::new()));
        skip_lost_fences(&store, GROUP).unwrap();
        assert_eq!(query.fences(500, 10).unwrap(), None);
        assert_eq!(query.fences(query.head().unwrap().fence, 10).unwrap(), Some(Vec::new()));
    }

    /// Restores these rows.
    fn renewed(rows: &[(KeyKind, Vec<u8>, Vec<u8>)], wishes: Wishes) -> (MemState, Renewal) {
        let store = MemState::new();
        let mut renewal = Renewal::new(GROUP, wishes);
        let mut out = StateBatch::default();
        for (kind, key, row) in rows {
            out.put(GROUP, *kind, key.clone(), row.clone());
        }
        store.write(out).unwrap();
        renewal.in_place(&store).unwrap();
        (store, renewal)
    }

    fn read<M: Message + Default>(store: &MemState, kind: KeyKind, key: &[u8]) -> Option<M> {
        store.get(GROUP, kind, key).unwrap().map(|row| decode(kind, &row).unwrap())
    }

    /// No version is reused, no session is connected, and the senders of dropped messages get feedback.
    #[test]
    fn a_restore_raises_versions_and_drops_connections_and_messages() {
        let key = DeviceKey::device("d");
        let mut desired = Section::new(1);
        let patch = json!({ "a": 1 });
        let limits = fleetline_twins::DocumentLimits::DESIRED;
        desired.merge(patch.as_object().unwrap(), 2, &limits, true).unwrap();
        let twin = TwinRow { desired: desired.encode().into(), version: 7, ..TwinRow::default() };
        let session = SessionRow { epoch: 5, connected: true, ..SessionRow::default() };
        let command = |sequence, ack: AckMode| CommandRow {
            sequence,
            ack: ack as i32,
            message_id: format!("m{sequence}"),
            ..CommandRow::default()
        };
        let head = DeviceHead { devices: 1, connected: 1, ..DeviceHead::default() };
        let rows = [
            (KeyKind::Device, key.row_key(), device("d", "k").encode_to_vec()),
            (KeyKind::Twin, key.row_key(), twin.encode_to_vec()),
            (KeyKind::Session, key.row_key(), session.encode_to_vec()),
            (KeyKind::DeviceHead, Vec::new(), head.encode_to_vec()),
            (KeyKind::Command, key.numbered(8), command(8, AckMode::Full).encode_to_vec()),
            (KeyKind::Command, key.numbered(9), command(9, AckMode::Positive).encode_to_vec()),
            (KeyKind::CommandQueue, key.row_key(), QueueRow { count: 2, next_expiry_ms: 1 }.encode_to_vec()),
        ];
        let (store, renewal) = renewed(&rows, Wishes { now_ms: 99, last_entry: 50, ..Wishes::default() });
        let found: DeviceRow = read(&store, KeyKind::Device, &key.row_key()).unwrap();
        let raised = versions::raised(1, 0, 99);
        assert_eq!(found.etag, raised);
        let found: TwinRow = read(&store, KeyKind::Twin, &key.row_key()).unwrap();
        let section = Section::decode(&found.desired).unwrap();
        assert_eq!((found.version, section.version, section.document), (raised, raised, desired.document));
        let found: SessionRow = read(&store, KeyKind::Session, &key.row_key()).unwrap();
        assert_eq!((found.connected, found.epoch, found.changed_ms), (false, 5, 99));
        let found: DeviceHead = read(&store, KeyKind::DeviceHead, b"").unwrap();
        assert_eq!((found.devices, found.connected, found.feedback), (1, 0, 1));
        assert!(store.scan(GROUP, KeyKind::CommandQueue, b"", 9).unwrap().is_empty());
        let feedback = store.scan(GROUP, KeyKind::Feedback, b"", 9).unwrap();
        let feedback: FeedbackRow = decode(KeyKind::Feedback, &feedback[0].1).unwrap();
        assert_eq!(
            (feedback.key, feedback.generation.as_str(), feedback.message_id.as_str()),
            (key.clone(), "g", "m8")
        );
        assert_eq!(renewal.dropped, 2);

        let (store, renewal) = renewed(&rows, Wishes { keep_commands: true, ..Wishes::default() });
        assert_eq!((store.scan(GROUP, KeyKind::Command, b"", 9).unwrap().len(), renewal.dropped), (2, 0));
    }

    /// The second restore takes the same backup, and knows nothing of the changes after the first.
    #[test]
    fn each_restore_issues_new_etags() {
        const CREATED_MS: u64 = 1_800_000_000_000;
        for etag in [3, by_clock(CREATED_MS)] {
            let row = DeviceRow { etag, created_ms: CREATED_MS, ..device("d", "k") };
            let rows = [(KeyKind::Device, b"d".to_vec(), row.encode_to_vec())];
            let [first, second] = [CREATED_MS + 60_000, CREATED_MS + 61_000].map(|now_ms| {
                let (store, _) = renewed(&rows, Wishes { now_ms, ..Wishes::default() });
                read::<DeviceRow>(&store, KeyKind::Device, b"d").unwrap().etag
            });
            assert!(first > by_clock(CREATED_MS + 59_000) && second > first + 100_000, "{first}, {second}");
        }
    }

    /// Access that was revoked after the restored backup stays revoked.
    #[test]
    fn revoked_access_stays_revoked() {
        let rows: Vec<_> = ["same", "rolled", "disabled", "deleted"]
            .map(|id| (KeyKind::Device, DeviceKey::device(id).row_key(), device(id, "old").encode_to_vec()))
            .into();
        let mut newer = Newer::new();
        let disabled = DeviceSpec { disabled: true, ..device("", "old").spec };
        for (id, spec) in
            [("same", device("", "old").spec), ("rolled", device("", "new").spec), ("disabled", disabled)]
        {
            newer.insert(DeviceKey::device(id).row_key().into(), spec);
        }
        let (store, renewal) = renewed(&rows, Wishes { newer: Some(newer), ..Wishes::default() });
        let found = |id: &str| {
            let row: DeviceRow = read(&store, KeyKind::Device, &DeviceKey::device(id).row_key()).unwrap();
            (row.spec.disabled, row.spec.auth.primary_key)
        };
        assert_eq!(found("same"), (false, "old".to_owned()));
        assert_eq!(found("rolled"), (false, "new".to_owned()));
        assert!(found("disabled").0 && found("deleted").0);
        assert_eq!(renewal.revoked.len(), 3);
    }

    /// A stolen device is usually both disabled and given new keys. Enabling it must not admit the old keys.
    #[test]
    fn replaced_keys_do_not_return_with_any_status() {
        for (was_disabled, disabled) in [(false, false), (false, true), (true, false), (true, true)] {
            let mut row = device("d", "old");
            row.spec.disabled = was_disabled;
            let spec = DeviceSpec { disabled, ..device("d", "new").spec };
            let wishes = Wishes { newer: Some([(Bytes::from("d"), spec)].into()), ..Wishes::default() };
            let (store, _) = renewed(&[(KeyKind::Device, b"d".to_vec(), row.encode_to_vec())], wishes);
            let row: DeviceRow = read(&store, KeyKind::Device, b"d").unwrap();
            assert_eq!(
                (row.spec.disabled, row.spec.auth.primary_key.as_str()),
                (was_disabled || disabled, "new")
            );
        }
    }

    #[test]
    fn a_deleted_module_is_disabled_unless_its_device_is_deleted_too() {
        let cases = [("gone", "", true), ("gone", "m", false), ("kept", "", false), ("kept", "m", true)];
        let rows = cases.map(|(id, module, _)| {
            let row = DeviceRow { key: DeviceKey::module(id, module), ..device(id, "k") };
            (KeyKind::Device, row.key.row_key(), row.encode_to_vec())
        });
        let newer = [(Bytes::from("kept"), device("kept", "k").spec)].into();
        let (store, _) = renewed(&rows, Wishes { newer: Some(newer), ..Wishes::default() });
        for (id, module, disabled) in cases {
            let row: DeviceRow =
                read(&store, KeyKind::Device, &DeviceKey::module(id, module).row_key()).unwrap();
            assert_eq!(row.spec.disabled, disabled, "{id}/{module}");
        }
    }

    #[test]
    fn a_device_that_was_locked_out_after_its_move_is_no_longer_arriving() {
        for (newer_reason, is_arriving) in [("stolen", false), (ARRIVING_REASON, true)] {
            let mut row = device("d", "k");
            (row.spec.disabled, row.spec.status_reason) = (true, ARRIVING_REASON.to_owned());
            let spec = DeviceSpec { status_reason: newer_reason.to_owned(), ..row.spec.clone() };
            let wishes = Wishes { newer: Some([(Bytes::from("d"), spec)].into()), ..Wishes::default() };
            let (store, _) = renewed(&[(KeyKind::Device, b"d".to_vec(), row.encode_to_vec())], wishes);
            let row: DeviceRow = read(&store, KeyKind::Device, b"d").unwrap();
            assert_eq!((row.spec.disabled, row.spec.status_reason == ARRIVING_REASON), (true, is_arriving));
        }
    }

    #[test]
    fn a_gateway_does_not_regain_its_children() {
        const SCOPE: &str = "ms-azure-iot-edge://gateway-g";
        const OTHER: &str = "ms-azure-iot-edge://other-g";
        let child = |id: &str, parents: &[&str]| {
            let mut row = device(id, "k");
            row.spec.parent_scopes = parents.iter().map(|parent| (*parent).to_owned()).collect();
            row.spec.device_scope = row.spec.parent_scopes.first().cloned().unwrap_or_default();
            row
        };
        let gateway = |id: &str, generation: &str| {
            let mut row = device(id, "k");
            (row.spec.edge, row.generation) = (true, generation.to_owned());
            row
        };
        // The restored row, the row of the newer backup, and the scope afterwards.
        let cases = [
            (child("stays", &[SCOPE]), child("stays", &[SCOPE]), SCOPE),
            (child("removed", &[SCOPE]), child("removed", &[]), ""),
            (child("moved", &[SCOPE]), child("moved", &[OTHER]), ""),
            (child("added", &[]), child("added", &[SCOPE]), ""),
            (gateway("gateway", "g"), gateway("gateway", "g"), SCOPE),
            (gateway("demoted", "g"), device("demoted", "k"), ""),
            (gateway("replaced", "g"), gateway("replaced", "h"), "ms-azure-iot-edge://replaced-h"),
        ];
        let (mut rows, mut newer) = (Vec::new(), Newer::new());
        for (old, new, _) in &cases {
            let key = old.key.row_key();
            for prefix in identity_entries(old).into_keys() {
                rows.push((KeyKind::Index, [&prefix[..], &key[..]].concat(), Vec::new()));
            }
            note_newer(&mut newer, KeyKind::Device, &Bytes::from(key.clone()), &new.encode_to_vec()).unwrap();
            rows.push((KeyKind::Device, key, old.encode_to_vec()));
        }
        let (store, renewal) = renewed(&rows, Wishes { newer: Some(newer), ..Wishes::default() });
        for (old, _, scope) in &cases {
            let row: DeviceRow = read(&store, KeyKind::Device, &old.key.row_key()).unwrap();
            assert_eq!(
                (row.scope().as_str(), row.is_in_scope(SCOPE)),
                (*scope, *scope == SCOPE),
                "{:?}",
                old.key
            );
        }
        let index = store.scan(GROUP, KeyKind::Index, b"", 9).unwrap();
        assert!(index.len() == 1 && index[0].0.ends_with(b"stays"), "{index:?}");
        assert_eq!(renewal.revoked.len(), 4);
    }

    #[test]
    fn a_revoked_or_replaced_hawkbit_token_does_not_return() {
        for newer_hash in ["old", "new", ""] {
            let mut row = device("d", "k");
            let spec = DeviceSpec { update_token_hash: newer_hash.into(), ..row.spec.clone() };
            row.spec.update_token_hash = "old".into();
            let wishes = Wishes { newer: Some([(Bytes::from("d"), spec)].into()), ..Wishes::default() };
            let (store, renewal) = renewed(&[(KeyKind::Device, b"d".to_vec(), row.encode_to_vec())], wishes);
            let row: DeviceRow = read(&store, KeyKind::Device, b"d").unwrap();
            assert_eq!(row.spec.update_token_hash, newer_hash.as_bytes());
            assert_eq!(renewal.revoked.is_empty(), newer_hash == "old");
        }
    }

    /// Without an identity, a device that was locked out could register again through its enrollment group.
    #[test]
    fn a_disabled_device_that_only_the_newer_backup_has_is_created() {
        let enabled = device("", "k").spec;
        let disabled = DeviceSpec { disabled: true, ..enabled.clone() };
        let specs = [("stolen", disabled.clone()), ("stolen\0module", disabled), ("new", enabled)];
        let newer = specs.map(|(key, spec)| (Bytes::from(key), spec)).into();
        let (store, renewal) = renewed(&[], Wishes { newer: Some(newer), ..Wishes::default() });
        assert_eq!(store.scan(GROUP, KeyKind::Device, b"", 9).unwrap().len(), 1);
        let row: DeviceRow = read(&store, KeyKind::Device, b"stolen").unwrap();
        assert_eq!((row.spec.disabled, row.spec.auth.primary_key.as_str()), (true, "k"));
        let twin: TwinRow = read(&store, KeyKind::Twin, b"stolen").unwrap();
        assert!(Section::decode(&twin.desired).unwrap().version > STEP);
        let head: DeviceHead = read(&store, KeyKind::DeviceHead, b"").unwrap();
        assert_eq!((head.devices, head.disabled, renewal.revoked.len()), (1, 1, 1));
    }

    /// A row key that ends with a number maps back to its identity.
    #[test]
    fn numbered_row_keys_identify_their_owner() {
        for key in [DeviceKey::device("d"), DeviceKey::module("d", "m")] {
            assert_eq!(owner(&key.numbered(u64::MAX)), key);
            assert_eq!(owner(&key.numbered(0)), key);
        }
    }

    #[test]
    fn the_shown_version_of_a_twin_with_many_reports_rises() {
        let section = Bytes::from(Section::new(1).encode());
        let twin = TwinRow {
            desired: section.clone(),
            reported: section,
            version: 7,
            reports: 900 * STEP,
            ..TwinRow::default()
        };
        let rows = [
            (KeyKind::Device, b"d".to_vec(), device("d", "k").encode_to_vec()),
            (KeyKind::Twin, b"d".to_vec(), twin.encode_to_vec()),
        ];
        let (store, _) = renewed(&rows, Wishes::default());
        let found: TwinRow = read(&store, KeyKind::Twin, b"d").unwrap();
        assert_eq!(found.shown_version(), twin.shown_version() + STEP);
    }
}
